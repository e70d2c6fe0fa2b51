//! Validation of exchange declarations and deletions.

use std::sync::Arc;

use crate::access::{Access, Right};
use crate::checks::equivalence::{check_argument, check_property};
use crate::checks::{check_not_default_exchange, check_not_reserved, string_argument};
use crate::command::DeclareExchange;
use crate::objects::exchange::{Exchange, ExchangeKind, SCHEDULE_EXCHANGE};
use crate::refusal::{Refusal, Result};
use crate::routes::federation::MAX_HOPS_KEY;
use crate::state::State;
use crate::{arguments, quoted};

impl State {
    /// Validates `exchange.declare`. Returns the existing exchange if it is equivalent, or `None`
    /// if [`crate::command::Command::DeclareExchange`] is needed to create it. Permissions are
    /// checked only if `access` is given.
    ///
    /// # Errors
    /// 403 if access is refused or the name is reserved, 406 if the declaration is invalid or
    /// inequivalent.
    pub fn check_declare_exchange(
        &self,
        declare: &DeclareExchange,
        access: Option<&Access>,
    ) -> Result<Option<Arc<Exchange>>> {
        self.check_vhost_not_deleted(&declare.vhost)?;
        let kind = ExchangeKind::parse(&declare.kind).ok_or_else(|| {
            Refusal::precondition(format!("unknown exchange type '{}'", declare.kind))
        })?;
        check_not_default_exchange(&declare.name)?;
        if let Some(access) = access {
            access.check_exchange(Right::Configure, &declare.name)?;
        }
        if let Some(existing) = self.exchange(&declare.vhost, &declare.name) {
            check_equivalent(existing, declare, kind)?;
            return Ok(Some(Arc::clone(existing)));
        }
        if !(is_own_schedule(&declare.name, access) && declare.is_delayed()) {
            check_not_reserved("exchange", &declare.name)?;
        }
        check_new_exchange(self, declare, kind, access)?;
        if let Some(queue) = declare.delay_queue() {
            if self.queue(&queue.vhost, &queue.name).is_some() {
                return Err(Refusal::precondition(format!(
                    "{} needs the name of {}; delete that queue first",
                    quoted::exchange(&declare.vhost, &declare.name),
                    quoted::queue(&queue.vhost, &queue.name)
                )));
            }
            self.check_declare_queue(&queue, None)?;
        }
        Ok(None)
    }

    /// Validates a passive `exchange.declare`, which requires any one of the three rights.
    ///
    /// # Errors
    /// 403 if access is refused, 404 if the exchange does not exist.
    pub fn check_passive_exchange(
        &self,
        vhost: &str,
        name: &str,
        access: Option<&Access>,
    ) -> Result<Arc<Exchange>> {
        check_not_default_exchange(name)?;
        if let Some(access) = access {
            access.check_exchange_any(name)?;
        }
        self.require_exchange(vhost, name).cloned()
    }

    pub(super) fn require_exchange(&self, vhost: &str, name: &str) -> Result<&Arc<Exchange>> {
        self.exchange(vhost, name)
            .ok_or_else(|| Refusal::not_found(format!("no {}", quoted::exchange(vhost, name))))
    }

    /// Validates `exchange.delete`. Returns `None` if the exchange does not exist.
    ///
    /// # Errors
    /// 403 if access is refused, 406 if `if_unused` is set and the exchange is the source of a
    /// binding.
    pub fn check_delete_exchange(
        &self,
        vhost: &str,
        name: &str,
        if_unused: bool,
        access: Option<&Access>,
    ) -> Result<Option<Arc<Exchange>>> {
        check_not_default_exchange(name)?;
        if name.starts_with("amq.") && !is_own_schedule(name, access) {
            return Err(Refusal::access_refused(format!(
                "deletion of system {} not allowed",
                quoted::exchange(vhost, name)
            )));
        }
        if let Some(access) = access {
            access.check_exchange(Right::Configure, name)?;
        }
        let Some(existing) = self.exchange(vhost, name) else { return Ok(None) };
        if if_unused && self.bindings_from(vhost, name).next().is_some() {
            return Err(Refusal::in_use(format!("{} in use", quoted::exchange(vhost, name))));
        }
        Ok(Some(Arc::clone(existing)))
    }
}

/// Whether the broker or a restore, but no client, acts on the exchange for scheduled messages.
fn is_own_schedule(name: &str, access: Option<&Access>) -> bool {
    name == SCHEDULE_EXCHANGE && access.is_none()
}

fn check_equivalent(existing: &Exchange, declare: &DeclareExchange, kind: ExchangeKind) -> Result {
    let object = quoted::exchange(&existing.vhost, &existing.name);
    check_property("type", &object, &existing.kind, &kind)?;
    check_property("durable", &object, &existing.durable, &declare.durable)?;
    check_property("auto_delete", &object, &existing.auto_delete, &declare.auto_delete)?;
    check_property("internal", &object, &existing.internal, &declare.internal)?;
    if kind == ExchangeKind::FederationUpstream {
        check_argument(MAX_HOPS_KEY, &object, &existing.arguments, &declare.arguments)?;
    }
    check_argument("alternate-exchange", &object, &existing.arguments, &declare.arguments)
}

fn check_new_exchange(
    state: &State,
    declare: &DeclareExchange,
    kind: ExchangeKind,
    access: Option<&Access>,
) -> Result {
    let object = quoted::exchange(&declare.vhost, &declare.name);
    if let Some(alternate) = string_argument(&declare.arguments, "alternate-exchange", &object)?
        && let Some(access) = access
    {
        access.check_exchange(Right::Read, &declare.name)?;
        access.check_exchange(Right::Write, &alternate)?;
        access.check_forwarding(state, &alternate, None)?;
    }
    match kind.routing_kind(&declare.arguments) {
        None => Err(Refusal::precondition(
            "Invalid argument, 'x-delayed-type' must be an existing exchange type",
        )),
        Some(ExchangeKind::Delayed) => Err(Refusal::precondition(
            "Invalid argument, 'x-delayed-message' can't be used for 'x-delayed-type'",
        )),
        Some(ExchangeKind::ConsistentHash) => check_hash_source(declare, &object),
        Some(ExchangeKind::FederationUpstream) => {
            let hops = arguments::integer(&declare.arguments, MAX_HOPS_KEY);
            let missing = || Refusal::precondition(format!("Argument {MAX_HOPS_KEY} missing"));
            hops.map(drop).ok_or_else(missing)
        }
        Some(_) => Ok(()),
    }
}

/// A consistent-hash exchange hashes the routing key, a header, or one of three properties.
fn check_hash_source(declare: &DeclareExchange, object: &str) -> Result {
    let header = declare.arguments.inner().get("hash-header");
    let property = declare.arguments.inner().get("hash-property");
    if header.is_some() && property.is_some() {
        return Err(Refusal::precondition("hash-header and hash-property are mutually exclusive"));
    }
    string_argument(&declare.arguments, "hash-header", object)?;
    if let Some(value) = property {
        let name = arguments::format_value(value);
        if !matches!(name.as_str(), "message_id" | "correlation_id" | "timestamp") {
            return Err(Refusal::precondition(format!("Unsupported property: {name}")));
        }
    }
    Ok(())
}
