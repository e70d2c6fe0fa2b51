//! The firehose tracer: republishes the messages published and delivered in a traced virtual host.
//!
//! ```text
//!  published to exchange x ─► amq.rabbitmq.trace, publish.x ─┐
//!  delivered from queue q  ─► amq.rabbitmq.trace, deliver.q ─┴─► bound queues
//! ```
//!
//! A trace message has the original body. Its headers carry the original properties and the routing
//! details. Trace messages are neither confirmed nor traced themselves.

use amq_protocol_types::{AMQPValue, FieldArray, FieldTable, LongString};
use client_api::request::{ChannelId, Delivery, Publish};
use message::properties::{MessageExt as _, Properties};
use message::table;
use metadata::routes::targets::Target;
use model::address::qualified_node_name;
use model::message::Message;
use queue_shard::cc_bcc::ExtraRoutingKeys;
use queue_shard::command::ConfirmTarget;
use queue_shard::router::{DeliveryOptions, MessageContent};

use crate::Gateway;

const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";
/// Size of the length prefix of an encoded table, in bytes.
const TABLE_PREFIX_LEN: usize = 4;

impl Gateway {
    /// Traces a publish if tracing is enabled for the virtual host.
    pub(super) fn trace_publish(&mut self, publish: &Publish, targets: &[Target]) {
        let Some(session) = self.phase.as_open().filter(|session| session.is_traced) else {
            return;
        };
        let queues = targets.iter().filter_map(|target| session.state.queue_by_id(target.id));
        let queues: Vec<AMQPValue> = queues.map(|queue| text(queue.name.as_bytes())).collect();
        let header = ("routed_queues", AMQPValue::FieldArray(FieldArray::from(queues)));
        let routing_key = format!("publish.{}", publish.message.exchange());
        self.publish_trace(&publish.message, &routing_key, publish.channel, header);
    }

    /// Traces a delivery if tracing is enabled for the virtual host.
    pub(super) fn trace_delivery(&mut self, delivery: &Delivery) {
        // A connection that only consumes would otherwise never see the tracing flag change.
        self.refresh_metadata();
        let Some(session) = self.phase.as_open().filter(|session| session.is_traced) else {
            return;
        };
        let Some(queue) = session.state.queue_by_id(delivery.queue) else { return };
        let routing_key = format!("deliver.{}", queue.name);
        let header = ("redelivered", AMQPValue::LongInt(delivery.redelivered.into()));
        self.publish_trace(&delivery.message, &routing_key, delivery.channel, header);
    }

    fn publish_trace(
        &mut self,
        message: &Message,
        key: &str,
        channel: ChannelId,
        (name, value): (&str, AMQPValue),
    ) {
        let Some(session) = self.phase.as_open().filter(|_| message.exchange() != TRACE_EXCHANGE)
        else {
            return;
        };
        let Some(exchange) = session.routes.exchange(TRACE_EXCHANGE) else { return };
        let properties = message.properties();
        let mut headers = FieldTable::default();
        headers.insert("exchange_name".into(), text(message.exchange().as_bytes()));
        headers.insert("routing_keys".into(), visible_routing_keys(message, &properties));
        headers.insert("properties".into(), AMQPValue::FieldTable(properties_table(&properties)));
        headers.insert("node".into(), text(qualified_node_name(&self.cx.cluster.name).as_bytes()));
        headers.insert("vhost".into(), text(session.vhost.as_bytes()));
        headers.insert("connection".into(), text(self.record.name.as_bytes()));
        headers.insert("channel".into(), AMQPValue::LongInt(channel.into()));
        headers.insert("user".into(), text(session.access.user.name.as_bytes()));
        headers.insert(name.into(), value);
        let headers = table::encode(&headers);
        let properties =
            Properties { headers: Some(&headers[TABLE_PREFIX_LEN..]), ..Properties::default() };

        // With its prefix, a long name can exceed the 255 bytes of a routing key.
        let key = key.get(..key.floor_char_boundary(255)).unwrap_or_default();
        // Like alarms, the time budget cannot hold up the deliveries that cause traces.
        if self.routing.is_paused() {
            return;
        }
        let content = MessageContent::new(&properties);
        self.routing.set_watched(self.cx.totals.taps.is_watched(&session.vhost));
        let targets = &self.routing.route(session, exchange, &[key], &content).1.to_vec();
        let copy = Message::from_parts(TRACE_EXCHANGE, key, &properties.encode(), message.body());
        // Consumers cause traces too, and cannot be blocked.
        if self.connection_hold().or_else(|| self.queue_hold(targets, false)).is_some()
            || self.outbox.add_copies(session, copy.encoded_len() * targets.len()).is_err()
        {
            return;
        }
        self.offer_to_taps(&copy, targets);
        let options = DeliveryOptions::default();
        self.outbox.stage_enqueues(&session.state, copy, &options, targets, ConfirmTarget::None);
    }
}

fn text(text: &[u8]) -> AMQPValue {
    AMQPValue::LongString(LongString::from(text))
}

/// The routing key and the `CC` keys; `BCC` keys are omitted.
fn visible_routing_keys(message: &Message, properties: &Properties<'_>) -> AMQPValue {
    let cc = ExtraRoutingKeys::from_headers(properties.headers.unwrap_or_default()).cc;
    let keys = std::iter::once(message.routing_key()).chain(cc.iter().map(String::as_str));
    let keys: Vec<AMQPValue> = keys.map(|key| text(key.as_bytes())).collect();
    AMQPValue::FieldArray(FieldArray::from(keys))
}

/// The properties that are set, under RabbitMQ's names.
fn properties_table(properties: &Properties<'_>) -> FieldTable {
    let mut table = FieldTable::default();
    let strings = [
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
    for (name, value) in strings {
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
    // They are two levels deeper in a trace message, which must be valid like any other.
    let fits = |headers: &&[u8]| table::validate_entries(headers, table::MAX_DEPTH - 2).is_ok();
    if let Some(headers) = properties.headers.filter(fits).and_then(|_| properties.header_table()) {
        table.insert("headers".into(), AMQPValue::FieldTable(headers));
    }
    table
}
