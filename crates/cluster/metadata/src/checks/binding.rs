//! Validation of bind and unbind requests.

use amq_protocol_types::AMQPValue;
use model::id::ConnectionId;
use model::mqtt;

use crate::access::{Access, Right};
use crate::checks::check_not_default_exchange;
use crate::checks::queue::check_exclusive;
use crate::objects::binding::{Binding, Destination};
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::{arguments, routes};

impl State {
    /// Validates `queue.bind` or `exchange.bind`. Returns `true` if the binding already exists, so
    /// no command is needed.
    ///
    /// # Errors
    /// 403 if access is refused, 404 if the source or destination is missing, 405 if the queue is
    /// exclusive to another connection, 406 if the exchange type rejects the binding.
    pub fn check_bind(
        &self,
        binding: &Binding,
        connection: Option<ConnectionId>,
        access: Option<&Access>,
    ) -> Result<bool> {
        self.check_vhost_not_deleted(&binding.vhost)?;
        self.check_binding_rights(binding, access)?;
        let source = self.require_exchange(&binding.vhost, &binding.source)?;
        match &binding.destination {
            Destination::Queue(name) => {
                let queue = self.require_queue(&binding.vhost, name)?;
                queue.check_client_access()?;
                // Exclusivity is enforced only for client requests.
                if access.is_some() {
                    check_exclusive(queue, connection)?;
                }
            }
            Destination::Exchange(name) => {
                self.require_exchange(&binding.vhost, name)?;
                if let Some(access) = access.filter(|_| !self.has_binding(binding)) {
                    access.check_forwarding(self, name, None)?;
                }
            }
        }
        check_for_exchange_type(source, binding)?;
        Ok(self.has_binding(binding))
    }

    /// Validates `queue.unbind` or `exchange.unbind` and returns whether the binding exists. A
    /// missing binding is not an error.
    ///
    /// # Errors
    /// 403 if access is refused, 405 if the queue is exclusive to another connection.
    pub fn check_unbind(
        &self,
        binding: &Binding,
        connection: Option<ConnectionId>,
        access: Option<&Access>,
    ) -> Result<bool> {
        self.check_binding_rights(binding, access)?;
        if !self.has_binding(binding) {
            return Ok(false);
        }
        if let Destination::Queue(name) = &binding.destination
            && access.is_some()
            && let Some(queue) = self.queue(&binding.vhost, name)
        {
            check_exclusive(queue, connection)?;
        }
        Ok(true)
    }

    fn check_binding_rights(&self, binding: &Binding, access: Option<&Access>) -> Result {
        if let Some(access) = access {
            match &binding.destination {
                Destination::Queue(name) => access.check_queue(self, Right::Write, name)?,
                Destination::Exchange(name) => access.check_exchange(Right::Write, name)?,
            }
            // A membership is a subscription of the member's session.
            binding.member_queue().map_or(Ok(()), |queue| access.check_session(self, &queue))?;
        }
        if let Destination::Exchange(name) = &binding.destination {
            check_not_default_exchange(name)?;
        }
        check_not_default_exchange(&binding.source)?;
        if let Some(access) = access {
            self.check_binding_source(access, binding)?;
        }
        Ok(())
    }

    /// Checks that the user may read the messages that a binding selects.
    pub fn check_binding_source(&self, access: &Access, binding: &Binding) -> Result {
        let Binding { source, routing_key: key, .. } = binding;
        let filter = access.is_mqtt_client().then(|| {
            arguments::string(&binding.arguments, mqtt::FILTER_ARGUMENT)
                .map_or_else(|| mqtt::filter_of_key(key), |it| mqtt::without_group(&it).to_owned())
        });
        self.check_routing_key(access, Right::Read, source, key, filter.as_deref())
    }

    /// Checks a right on an exchange and, if that is a topic exchange, on a key and on the MQTT
    /// topic or filter for which the key stands.
    pub fn check_routing_key(
        &self,
        access: &Access,
        right: Right,
        exchange: &str,
        key: &str,
        mqtt_topic: Option<&str>,
    ) -> Result {
        access.check_exchange(right, exchange)?;
        let record = self.exchange(&access.vhost, exchange);
        if record.is_none_or(|record| record.routing_kind() != ExchangeKind::Topic) {
            return Ok(());
        }
        access.check_topic(right, exchange, key)?;
        mqtt_topic.map_or(Ok(()), |topic| access.check_mqtt_topic(right, exchange, topic))
    }
}

/// Applies the exchange type's restrictions on binding keys and arguments.
fn check_for_exchange_type(source: &Exchange, binding: &Binding) -> Result {
    match source.routing_kind() {
        ExchangeKind::Topic => check_wildcards(&binding.routing_key),
        ExchangeKind::Headers => check_x_match(binding),
        ExchangeKind::ConsistentHash => check_weight(binding),
        ExchangeKind::Direct
        | ExchangeKind::Fanout
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::FederationUpstream
        | ExchangeKind::Delayed => Ok(()),
        ExchangeKind::LocalRandom => check_empty_key(&binding.routing_key),
    }
}

/// Every `#` stays active for the rest of a routing key, so it multiplies the work of matching.
fn check_wildcards(key: &str) -> Result {
    match key.split('.').filter(|word| *word == "#").count() {
        0..=2 => Ok(()),
        count => Err(Refusal::precondition(format!(
            "Topic binding key '{key}' uses {count} '#' wildcards, at most 2 are allowed"
        ))),
    }
}

fn check_x_match(binding: &Binding) -> Result {
    match binding.arguments.inner().get("x-match") {
        None => Ok(()),
        Some(value @ (AMQPValue::LongString(_) | AMQPValue::ShortString(_))) => {
            match arguments::format_value(value).as_str() {
                "all" | "any" | "all-with-x" | "any-with-x" => Ok(()),
                other => Err(Refusal::precondition(format!(
                    "Invalid x-match field value <<\"{other}\">>; expected all, any, all-with-x, or \
                     any-with-x"
                ))),
            }
        }
        Some(other) => Err(Refusal::precondition(format!(
            "Invalid x-match field type {} (value {}); expected longstr",
            arguments::type_name(other),
            arguments::format_value(other)
        ))),
    }
}

fn check_empty_key(key: &str) -> Result {
    if key.is_empty() {
        return Ok(());
    }
    Err(Refusal::precondition(format!("Non empty binding '{key}' key not permitted")))
}

fn check_weight(binding: &Binding) -> Result {
    if routes::rendezvous::parse_weight(&binding.routing_key).is_some() {
        return Ok(());
    }
    let key = &binding.routing_key;
    Err(Refusal::precondition(if key.parse::<i64>().is_ok() {
        "The binding key must be greater than 0".to_owned()
    } else {
        format!("The binding key must be an integer: <<\"{key}\">>")
    }))
}
