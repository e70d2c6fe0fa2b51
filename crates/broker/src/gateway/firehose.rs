//! The firehose: copies of what the clients of a traced vhost publish and get.
//!
//! ```text
//!  published to exchange x ─► amq.rabbitmq.trace, publish.x ─┐
//!  delivered from queue q  ─► amq.rabbitmq.trace, deliver.q ─┴─► queues that are bound there
//! ```
//!
//! A copy has the body of its message; its properties, and where it came from or goes, are in the
//! headers of the copy. Nobody waits for copies, and they are not copied again.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldArray, FieldTable, LongString};
use amqp::request::{ChannelId, Delivery, Publish};
use metadata::routes::targets::Target;
use model::message::Message;
use wire::properties::Properties;
use wire::table;

use crate::copies::Copies;
use crate::gateway::Gateway;
use crate::node::tool_name;
use crate::router::{Facts, MessageContent};
use crate::shard::command::Done;

const EXCHANGE: &str = "amq.rabbitmq.trace";
/// The length that stands before an encoded table.
const TABLE_LEN: usize = 4;

impl Gateway {
    /// Copies a message that is published, if its vhost is traced.
    pub(super) fn trace_publish(&mut self, publish: &Publish, targets: &[Target]) {
        let Some(place) = self.place.as_ref().filter(|place| place.is_traced) else { return };
        let queues = targets.iter().filter_map(|target| place.state.queue_by_id(target.id));
        let queues: Vec<AMQPValue> = queues.map(|queue| text(queue.name.as_bytes())).collect();
        let routed = AMQPValue::FieldArray(FieldArray::from(queues));
        let to = format!("publish.{}", publish.message.exchange());
        self.copy(&publish.message, &to, publish.channel, ("routed_queues", routed));
    }

    /// Copies a message that a client gets, if its vhost is traced.
    pub(super) fn trace_delivery(&mut self, delivery: &Delivery) {
        // A connection that only consumes has nothing else to look around for.
        self.refresh();
        let Some(place) = self.place.as_ref().filter(|place| place.is_traced) else { return };
        let Some(queue) = place.state.queue_by_id(delivery.queue) else { return };
        let to = format!("deliver.{}", queue.name);
        let redelivered = AMQPValue::LongInt(delivery.redelivered.into());
        self.copy(&delivery.message, &to, delivery.channel, ("redelivered", redelivered));
    }

    fn copy(
        &mut self,
        message: &Message,
        key: &str,
        channel: ChannelId,
        (name, value): (&str, AMQPValue),
    ) {
        let Some(place) = self.place.as_ref().filter(|_| message.exchange() != EXCHANGE) else {
            return;
        };
        let Some(exchange) = place.routes.exchange(EXCHANGE).cloned() else { return };
        let properties = Properties::scan(message.properties()).unwrap_or_default();
        let mut headers = FieldTable::default();
        headers.insert("exchange_name".into(), text(message.exchange().as_bytes()));
        headers.insert("routing_keys".into(), keys(message, &properties));
        headers.insert("properties".into(), AMQPValue::FieldTable(listed(&properties)));
        headers.insert("node".into(), text(tool_name(&self.node.config.node.name).as_bytes()));
        headers.insert("vhost".into(), text(place.vhost.as_bytes()));
        headers.insert("connection".into(), text(self.record.name.as_bytes()));
        headers.insert("channel".into(), AMQPValue::LongInt(channel.into()));
        headers.insert("user".into(), text(place.access.user.name.as_bytes()));
        headers.insert(name.into(), value);
        let headers = table::encode(&headers);
        let properties =
            Properties { headers: Some(&headers[TABLE_LEN..]), ..Properties::default() };

        let routes = Arc::clone(&place.routes);
        // A queue's name may fill the key without what stands before it.
        let key = key.get(..key.floor_char_boundary(255)).unwrap_or_default();
        self.routes.clear();
        routes.route(&exchange, key, &MessageContent::new(&properties), &mut self.routes);
        let targets = self.routes.targets().to_vec();
        let copy = Message::from_parts(EXCHANGE, key, &properties.encode(), message.body());
        let facts = Facts { persistent: false, priority: None, ttl: None };
        self.spread(copy, &facts, &targets, Done::Nothing);
    }
}

fn text(text: &[u8]) -> AMQPValue {
    AMQPValue::LongString(LongString::from(text))
}

/// All keys that it was routed by, but for those that nobody may see.
fn keys(message: &Message, properties: &Properties<'_>) -> AMQPValue {
    let carbon = Copies::of(properties.headers.unwrap_or_default()).carbon;
    let keys = std::iter::once(message.routing_key()).chain(carbon.iter().map(String::as_str));
    let keys: Vec<AMQPValue> = keys.map(|key| text(key.as_bytes())).collect();
    AMQPValue::FieldArray(FieldArray::from(keys))
}

/// The properties that are set, by RabbitMQ's names for them.
fn listed(properties: &Properties<'_>) -> FieldTable {
    let mut table = FieldTable::default();
    let texts = [
        ("content_type", properties.content_type),
        ("content_encoding", properties.content_encoding),
        ("correlation_id", properties.correlation_id),
        ("reply_to", properties.reply_to),
        ("expiration", properties.expiration),
        ("message_id", properties.message_id),
        ("type", properties.kind),
        ("user_id", properties.user_id),
        ("app_id", properties.app_id),
        ("cluster_id", properties.cluster_id),
    ];
    for (name, value) in texts {
        if let Some(value) = value {
            table.insert(name.into(), text(value));
        }
    }
    for (name, value) in
        [("delivery_mode", properties.delivery_mode), ("priority", properties.priority)]
    {
        if let Some(value) = value {
            table.insert(name.into(), AMQPValue::LongInt(value.into()));
        }
    }
    if let Some(time) = properties.timestamp {
        table.insert("timestamp".into(), AMQPValue::Timestamp(time));
    }
    if let Some(Ok(headers)) = properties.headers.map(table::parse) {
        table.insert("headers".into(), AMQPValue::FieldTable(headers));
    }
    table
}
