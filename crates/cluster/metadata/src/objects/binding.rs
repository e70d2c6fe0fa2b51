//! Bindings from an exchange to a queue or another exchange.

mod phash2;

use amq_protocol_types::FieldTable;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use model::mqtt::{MEMBER_ARGUMENT, OPTIONS_ARGUMENT, SHARED_QUEUE_PREFIX, parse_session_queue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::arguments;
use crate::objects::Name;

/// A binding, identified by all its fields. Arguments are compared by value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Binding {
    pub vhost: Name,
    /// The source exchange.
    pub source: Name,
    pub destination: Destination,
    /// The binding key.
    pub routing_key: Name,
    #[serde(with = "crate::arguments::text")]
    pub arguments: FieldTable,
}

/// The destination of a binding, in the same vhost as the source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    Queue(Name),
    Exchange(Name),
}

impl Destination {
    /// The name of the queue or exchange.
    pub fn name(&self) -> &Name {
        match self {
            Self::Queue(name) | Self::Exchange(name) => name,
        }
    }

    /// Returns `queue` or `exchange`, as in the HTTP API.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        }
    }
}

impl Binding {
    /// If the binding makes an MQTT session a member of a shared subscription, the session's queue.
    /// The binding is removed with that queue.
    pub fn member_queue(&self) -> Option<Name> {
        let is_shared = matches!(&self.destination, Destination::Queue(name) if name.starts_with(SHARED_QUEUE_PREFIX));
        let member = is_shared.then(|| arguments::string(&self.arguments, MEMBER_ARGUMENT))??;
        // Otherwise a deletion could cascade without bound.
        (!member.starts_with(SHARED_QUEUE_PREFIX)).then(|| member.into())
    }

    /// The QoS of the subscription, if the destination is the main queue of an MQTT session.
    pub(crate) fn mqtt_qos(&self) -> Option<u8> {
        parse_session_queue(self.destination.name()).filter(|(_, index)| *index == 1)?;
        let options = self.arguments.inner().get(OPTIONS_ARGUMENT);
        let qos = options.and_then(|it| arguments::integer(it.as_field_table()?, "qos"));
        Some(qos.and_then(|qos| qos.try_into().ok()).unwrap_or(1))
    }

    /// Returns RabbitMQ's key for the bindings with the same source and destination, which tools
    /// store: the form-encoded routing key, `key~hash` if there are arguments, or `~` if both are
    /// empty. The hash has 32 bits, so two bindings can have the same key.
    pub fn properties_key(&self) -> String {
        let key = percent_encode(&self.routing_key).replace("%20", "+");
        if self.arguments.inner().is_empty() {
            return if key.is_empty() { "~".into() } else { key };
        }
        format!("{key}~{}", URL_SAFE_NO_PAD.encode(phash2::table(0, &self.arguments).to_be_bytes()))
    }

    /// Like [`Self::properties_key`], but without collisions. It is part of the stored format.
    pub fn unique_key(&self) -> String {
        let key = percent_encode(&self.routing_key);
        if self.arguments.inner().is_empty() {
            return if key.is_empty() { "~".into() } else { key };
        }
        let hash = Sha256::digest(arguments::canonical(&self.arguments).as_bytes());
        format!("{key}~{}", URL_SAFE_NO_PAD.encode(&hash[..16]))
    }
}

/// Keeps RFC 3986's unreserved characters, except for the separator `~`.
fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use amq_protocol_types::{AMQPValue, DecimalValue, FieldArray};

    use super::*;
    use crate::fixture::{integer, table, text, to_queue};

    fn with_argument(value: AMQPValue) -> Binding {
        Binding { arguments: table([("x", value)]), ..to_queue("e", "", "q") }
    }

    /// The expected keys were computed by RabbitMQ.
    #[test]
    fn properties_key_equals_that_of_rabbitmq() {
        for (key, expected) in [("", "~"), ("a/b c~", "a%2Fb+c%7E"), ("%20+é", "%2520%2B%C3%A9")] {
            assert_eq!(to_queue("e", key, "q").properties_key(), expected);
        }
        let arguments = table([("x-match", text("all")), ("a", text("1"))]);
        assert_eq!(Binding { arguments, ..to_queue("e", "k", "q") }.properties_key(), "k~CHJYCA");

        let long = AMQPValue::LongLongInt;
        let array = |items: Vec<AMQPValue>| AMQPValue::FieldArray(FieldArray::from(items));
        let nested =
            table([("a", AMQPValue::Boolean(false)), ("b", AMQPValue::FieldTable(table([])))]);
        for (value, expected) in [
            (text(""), "~bRwPzQ"),
            (text("eleven byte"), "~RgusjQ"),
            (text("twelve bytes"), "~hgxjPA"),
            (text("a text of more than two blocks"), "~uckHDw"),
            (AMQPValue::ByteArray(vec![0xff_u8].into()), "~TA0P1g"),
            (integer(1), "~4gSN_A"),
            (long(1), "~9nmLZQ"),
            (long(-1), "~U_Pclw"),
            (long((1 << 27) - 1), "~_cPdeQ"),
            (long(1 << 27), "~ySVc-A"),
            (long(-(1 << 27)), "~l44wjg"),
            (long(i64::MIN), "~fy-W6A"),
            (AMQPValue::Timestamp(u64::MAX), "~LVX_qQ"),
            (AMQPValue::Double(1.5), "~jFOrkw"),
            (AMQPValue::Double(-0.0), "~23AHEw"),
            (AMQPValue::Float(1.5), "~GSbKvw"),
            (AMQPValue::Boolean(true), "~TmR75w"),
            (AMQPValue::Void, "~V7ZvzA"),
            (AMQPValue::DecimalValue(DecimalValue { scale: 2, value: 256 }), "~X3ETnw"),
            (array(vec![long(1), array(Vec::new())]), "~LIfDDw"),
            (AMQPValue::FieldTable(nested), "~L5Cr_Q"),
        ] {
            assert_eq!(with_argument(value).properties_key(), expected);
        }
    }

    #[test]
    fn unique_key_tells_colliding_bindings_apart() {
        let [first, second] = ["177385600", "715093619"].map(|value| with_argument(text(value)));
        assert_eq!(first.properties_key(), second.properties_key());
        assert_ne!(first.unique_key(), second.unique_key());
        assert_eq!(to_queue("e", "a b", "q").unique_key(), "a%20b");
    }
}
