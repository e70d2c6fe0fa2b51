//! The header that preserves the MQTT topic of a message.

use model::message::Message;
use model::mqtt::{routing_key, topic_of_key};

use crate::properties::MessageExt as _;

/// Present only if the topic cannot be derived from the routing key.
pub const TOPIC_HEADER: &str = "x-mqtt-topic";
/// The header with the routing key of the response topic.
pub const RESPONSE_KEY: &str = "x-reply-to-topic";
/// The header with correlation data that is no short text.
pub const CORRELATION_DATA: &str = "x-correlation-id";

/// The topic under which MQTT clients receive a message. It may be invalid.
///
/// Any publisher can set the header, so it counts only if it agrees with the routing key, for which
/// the permissions were checked.
pub fn topic(message: &Message) -> String {
    let key = message.routing_key();
    let header = message.header(TOPIC_HEADER).and_then(|value| str::from_utf8(value.bytes).ok());
    header
        .filter(|topic| routing_key(topic) == key)
        .map_or_else(|| topic_of_key(key), str::to_owned)
}
