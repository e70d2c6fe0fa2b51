//! Validation of requests that declare, use or delete a queue.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use model::id::ConnectionId;
use model::version::V2;

use crate::access::{Access, Right};
use crate::checks::equivalence::{check_argument, check_property};
use crate::checks::{
    arguments as queue_arguments, check_not_reserved, invalid_property, string_argument,
};
use crate::command::DeclareQueue;
use crate::limits::Limits;
use crate::objects::limit::VhostLimit;
use crate::objects::queue::{Queue, QueueKind};
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::{arguments, deduplication, quoted, scheduling, spelling};

impl State {
    /// Validates `queue.declare`. Returns the existing queue if it is equivalent, or `None` if
    /// [`crate::command::Command::DeclareQueue`] is needed to create it. Permissions are checked
    /// only if `access` is given.
    ///
    /// # Errors
    /// 403 if access is refused or the name is reserved, 405 if the exclusive owner differs, 406 if
    /// the declaration is invalid, inequivalent or over the queue limit.
    pub fn check_declare_queue(
        &self,
        declare: &DeclareQueue,
        access: Option<&Access>,
    ) -> Result<Option<Arc<Queue>>> {
        self.check_vhost_not_deleted(&declare.vhost)?;
        if !declare.generated {
            check_not_reserved("queue", &declare.name)?;
        }
        if let Some(access) = access {
            access.check_queue(self, Right::Configure, &declare.name)?;
        }
        if let Some(existing) = self.queue(&declare.vhost, &declare.name) {
            // Any node, and a restore, may need the store at the same time.
            if !existing.is_set_aside_store() {
                existing.check_client_access()?;
                check_equivalent(existing, declare)?;
            }
            return Ok(Some(Arc::clone(existing)));
        }
        self.check_new_queue(declare, access)?;
        Ok(None)
    }

    /// Validates a passive `queue.declare`, which requires any one of the three rights.
    ///
    /// # Errors
    /// 403 if access is refused, 404 if the queue does not exist, 405 if it is exclusive to another
    /// connection.
    pub fn check_passive_queue(
        &self,
        vhost: &str,
        name: &str,
        connection: Option<ConnectionId>,
        access: Option<&Access>,
    ) -> Result<Arc<Queue>> {
        if let Some(access) = access {
            access.check_queue_any(self, name)?;
        }
        self.check_existing_queue(vhost, name, connection)
    }

    /// Looks up the queue for `basic.consume`, `basic.get` or `queue.purge`. HTTP requests pass no
    /// `connection` and cannot use exclusive queues.
    ///
    /// # Errors
    /// 403 without read permission, 404 if the queue does not exist, 405 if it is exclusive to
    /// another connection.
    pub fn check_use_queue(
        &self,
        vhost: &str,
        name: &str,
        connection: Option<ConnectionId>,
        access: Option<&Access>,
    ) -> Result<Arc<Queue>> {
        if let Some(access) = access {
            access.check_queue(self, Right::Read, name)?;
        }
        let queue = self.check_existing_queue(vhost, name, connection)?;
        queue.check_client_access()?;
        Ok(queue)
    }

    /// Validates `queue.purge`, and returns the queue.
    ///
    /// # Errors
    /// Those of [`Self::check_use_queue`], except that an operator may purge an internal store.
    pub fn check_purge_queue(
        &self,
        vhost: &str,
        name: &str,
        connection: Option<ConnectionId>,
        access: Option<&Access>,
    ) -> Result<Arc<Queue>> {
        let Some(store) = self.queue(vhost, name).filter(|queue| is_store(queue)) else {
            return self.check_use_queue(vhost, name, connection, access);
        };
        let reader = access.filter(|_| store.is_retained_store());
        reader.map_or(Ok(()), |access| access.check_queue(self, Right::Read, name))?;
        check_operator(store, "purge", access)?;
        Ok(Arc::clone(store))
    }

    /// Looks up a queue whose deliveries an operator pauses, resumes or configures.
    ///
    /// # Errors
    /// 403 for an internal queue, 404 if the queue does not exist, 405 if it is exclusive, 406 for a
    /// stream.
    pub fn check_controlled_queue(&self, vhost: &str, name: &str) -> Result<Arc<Queue>> {
        let queue = self.check_use_queue(vhost, name, None, None)?;
        if queue.kind.capabilities().destructive_reads {
            return Ok(queue);
        }
        Err(Refusal::precondition(format!(
            "{} is a stream; only classic and quorum queues can be paused or changed",
            quoted::queue(vhost, name)
        )))
    }

    /// Validates `queue.delete`. Returns `None` if the queue does not exist. The caller must check
    /// `if-unused` and `if-empty` against the running queue.
    ///
    /// # Errors
    /// 403 if access is refused, 405 if the queue is exclusive to another connection.
    pub fn check_delete_queue(
        &self,
        vhost: &str,
        name: &str,
        connection: Option<ConnectionId>,
        access: Option<&Access>,
    ) -> Result<Option<Arc<Queue>>> {
        if let Some(access) = access {
            access.check_queue(self, Right::Configure, name)?;
        }
        let Some(queue) = self.queue(vhost, name) else { return Ok(None) };
        if is_store(queue) {
            check_operator(queue, "delete", access)?;
        }
        if queue.delayed_exchange.is_some() {
            queue.check_client_access().map_err(|refusal| {
                Refusal::access_refused(format!("{}; delete the exchange instead", refusal.text))
            })?;
        }
        check_exclusive(queue, connection)?;
        Ok(Some(Arc::clone(queue)))
    }

    fn check_existing_queue(
        &self,
        vhost: &str,
        name: &str,
        connection: Option<ConnectionId>,
    ) -> Result<Arc<Queue>> {
        let queue = self.require_queue(vhost, name)?;
        check_exclusive(queue, connection)?;
        Ok(Arc::clone(queue))
    }

    pub(super) fn require_queue(&self, vhost: &str, name: &str) -> Result<&Arc<Queue>> {
        self.queue(vhost, name)
            .ok_or_else(|| Refusal::not_found(format!("no {}", quoted::queue(vhost, name))))
    }

    fn check_new_queue(&self, declare: &DeclareQueue, access: Option<&Access>) -> Result {
        let object = quoted::queue(&declare.vhost, &declare.name);
        let exchange = string_argument(&declare.arguments, "x-dead-letter-exchange", &object)?;
        if let (Some(exchange), Some(access)) = (exchange, access) {
            access.check_queue(self, Right::Read, &declare.name)?;
            access.check_exchange(Right::Write, &exchange)?;
            let key = arguments::string(&declare.arguments, "x-dead-letter-routing-key");
            access.check_forwarding(self, &exchange, key.as_deref())?;
        }
        let arguments = self.resolve_queue_arguments(declare);
        queue_arguments::check(&object, &arguments)?;
        let kind = queue_arguments::requested_kind(&arguments);
        if !kind.capabilities().temporary {
            check_not_temporary(&object, kind, declare)?;
        }
        queue_arguments::check_stream_sizes(&arguments)?;
        deduplication::check(&object, &arguments, kind)?;
        self.resolve_journal(declare, &arguments)?;
        if let Some(limit) = self.vhost_limit(&declare.vhost, VhostLimit::MaxQueues)
            && &*declare.name != model::set_aside::QUEUE
            && self.listed_queue_count(&declare.vhost) as u64 >= limit
        {
            return Err(Refusal::precondition(format!(
                "cannot declare queue '{}': queue limit in vhost '{}' ({limit}) is reached",
                declare.name, declare.vhost
            )));
        }
        Ok(())
    }

    /// Validates the [scheduling] arguments of a new queue. [`State::apply`] must not do this,
    /// because the logs of version 0.3.0 have declared queues with any values for them.
    pub(crate) fn check_scheduling_arguments(
        &self,
        declare: &DeclareQueue,
        limits: Limits,
    ) -> Result {
        let DeclareQueue { vhost, name, arguments, .. } = declare;
        if self.queue(vhost, name).is_some() {
            return Ok(());
        }
        let (object, kind) = (quoted::queue(vhost, name), self.resolve_queue_kind(declare));
        let valid = scheduling::check(&object, arguments, kind)?;
        if scheduling::needs_version_2(&valid) {
            self.require_version(V2, scheduling::V2_SETTINGS)?;
        }
        // An import or a restore must reproduce the queue, so there `doctor` reports these.
        let policies = self.vhosts.get(vhost).map_or_default(|it| it.match_queue(kind, name));
        let keys = policies.iter().take(2).flatten().flat_map(|it| it.policy.definition.clone());
        let mut ignored = spelling::ignored_arguments(arguments, kind, &keys.collect());
        if valid.contains_key(scheduling::HISTORY_LENGTH) && !self.may_start_in_group(declare) {
            ignored.push((spelling::HISTORY_LENGTH.into(), spelling::NO_HISTORY.into()));
        }
        match ignored.first().filter(|_| matches!(limits, Limits::Client)) {
            Some((key, advice)) => {
                Err(Refusal::precondition(format!("invalid arg '{key}' for {object}: {advice}")))
            }
            None => Ok(()),
        }
    }

    /// Returns the type of a new queue, taking the vhost's default into account.
    pub fn resolve_queue_kind(&self, declare: &DeclareQueue) -> QueueKind {
        queue_arguments::requested_kind(&self.resolve_queue_arguments(declare))
    }

    /// Returns the arguments to store for a new queue. An unspecified `x-queue-type` is set to the
    /// vhost's default type if that type is supported, or to `classic` if the queue's properties
    /// rule out the default.
    pub fn resolve_queue_arguments(&self, declare: &DeclareQueue) -> FieldTable {
        let mut arguments = declare.arguments.clone();
        let default = self.vhost(&declare.vhost).and_then(|vhost| vhost.default_queue_type.clone());
        if let Some(name) = default
            && queue_arguments::requests_default_kind(&arguments)
            && let Some(kind) = QueueKind::parse(&name)
        {
            let is_eligible = kind.capabilities().temporary
                || (declare.durable && !declare.auto_delete && declare.exclusive_owner.is_none());
            let name = if is_eligible { name } else { QueueKind::Classic.as_str().to_owned() };
            arguments.insert("x-queue-type".into(), AMQPValue::LongString(name.into()));
        }
        arguments
    }
}

/// Rejects properties that quorum queues and streams do not support, in RabbitMQ's order.
fn check_not_temporary(object: &str, kind: QueueKind, declare: &DeclareQueue) -> Result {
    if declare.generated && declare.name.starts_with("amq.gen-") {
        return Err(Refusal::precondition(format!(
            "Cannot declare a server-named queue for type rabbit_{kind}_queue"
        )));
    }
    if declare.auto_delete {
        return Err(invalid_property("auto-delete", object));
    }
    if declare.exclusive_owner.is_some() {
        return Err(invalid_property("exclusive-owner", object));
    }
    if !declare.durable {
        return Err(invalid_property("non-durable", object));
    }
    Ok(())
}

fn is_store(queue: &Queue) -> bool {
    queue.is_retained_store() || queue.is_set_aside_store()
}

/// A store has the messages of all topics or queues, so permissions would be pointless if any client
/// could empty it.
fn check_operator(store: &Queue, action: &str, access: Option<&Access>) -> Result {
    let (article, role) =
        if store.is_retained_store() { ("a", "policymaker") } else { ("an", "administrator") };
    let is_operator = |tag: &String| tag == "administrator" || tag == role;
    if access.is_none_or(|it| it.user.tags.iter().any(is_operator)) {
        return Ok(());
    }
    let queue = quoted::queue(&store.vhost, &store.name);
    Err(Refusal::access_refused(format!("only {article} {role} may {action} {queue}")))
}

/// Rejects access to another connection's exclusive queue.
pub(super) fn check_exclusive(queue: &Queue, connection: Option<ConnectionId>) -> Result {
    if queue.exclusive_owner.is_none() || queue.exclusive_owner == connection {
        return Ok(());
    }
    Err(resource_locked(queue))
}

fn resource_locked(queue: &Queue) -> Refusal {
    Refusal::locked(format!(
        "cannot obtain exclusive access to locked {}. It could be originally declared on another \
         connection or the exclusive property value does not match that of the original \
         declaration.",
        quoted::queue(&queue.vhost, &queue.name)
    ))
}

fn check_equivalent(existing: &Queue, declare: &DeclareQueue) -> Result {
    if existing.exclusive_owner != declare.exclusive_owner {
        return Err(resource_locked(existing));
    }
    let object = quoted::queue(&existing.vhost, &existing.name);
    let durable = declare.durable && declare.exclusive_owner.is_none();
    check_property("durable", &object, &existing.durable, &durable)?;
    check_property("auto_delete", &object, &existing.auto_delete, &declare.auto_delete)?;
    for key in queue_arguments::EQUIVALENCE_KEYS {
        let (current, received) = (&existing.arguments, &declare.arguments);
        if *key == "x-queue-type" && queue_arguments::matches_kind(received, existing.kind) {
            continue;
        }
        if *key == deduplication::ENABLED && deduplication::have_same_flag(current, received) {
            continue;
        }
        if *key == queue_arguments::MAX_AGE_KEY
            && let Some(age) = queue_arguments::max_age(received)
            && queue_arguments::max_age(current) == Some(age)
        {
            continue;
        }
        if !queue_arguments::is_allowed(existing.kind, key) || existing.override_of(key).is_some() {
            continue;
        }
        check_argument(key, &object, current, received)?;
    }
    // The application may declare the value that an operator has replaced, or the new one.
    for key in scheduling::KEYS.iter().filter(|key| existing.override_of(key.argument).is_none()) {
        let check = |current: &FieldTable| {
            check_argument(key.argument, &object, current, &declare.arguments)
        };
        // A stored argument that is invalid has no effect, so it may be repeated or omitted.
        check(&existing.arguments).or_else(|_| {
            check(&scheduling::without_invalid_arguments(&existing.arguments, existing.kind))
        })?;
    }
    Ok(())
}
