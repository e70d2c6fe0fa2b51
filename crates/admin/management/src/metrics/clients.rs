//! Connection and channel metrics, per object or summed over the node.

use admin_api::view::connection::{ChannelInfo, ConnectionInfo};
use model::counters::MessageCounters;
use model::gauges::ClientGauges;

use super::family::{MetricFamilies, to_f64};

/// A metric's name suffix, help text and accessor.
type MetricDef<T> = (&'static str, &'static str, fn(&T) -> u64);

const CONNECTION_TOTALS: [MetricDef<ClientGauges>; 4] = [
    ("incoming_bytes_total", "Total number of bytes received on a connection", |stats| {
        stats.received_bytes
    }),
    ("outgoing_bytes_total", "Total number of bytes sent on a connection", |stats| {
        stats.sent_bytes
    }),
    ("incoming_packets_total", "Total number of frames received on a connection", |stats| {
        stats.received_frames
    }),
    ("outgoing_packets_total", "Total number of frames sent on a connection", |stats| {
        stats.sent_frames
    }),
];

const CONNECTION_GAUGES: [MetricDef<ClientGauges>; 2] = [
    ("channels", "Channels on a connection", |stats| stats.channels),
    ("pending_packets", "Number of bytes waiting to be sent on a connection", |stats| {
        stats.pending_bytes
    }),
];

/// The names lack only `rabbitmq_`.
const CHANNEL_GAUGES: [MetricDef<ClientGauges>; 7] = [
    ("channel_consumers", "Consumers on a channel", |stats| stats.consumers),
    ("channel_messages_unacked", "Delivered but not yet acknowledged messages", |stats| {
        stats.unacknowledged
    }),
    ("channel_messages_unconfirmed", "Published but not yet confirmed messages", |stats| {
        stats.unconfirmed
    }),
    (
        "channel_messages_uncommitted",
        "Messages received in a transaction but not yet committed",
        |stats| stats.uncommitted,
    ),
    (
        "channel_acks_uncommitted",
        "Message acknowledgements in a transaction not yet committed",
        |stats| stats.acks_uncommitted,
    ),
    (
        "channel_prefetch",
        "Total limit of unacknowledged messages for all consumers on a channel",
        |stats| stats.global_prefetch,
    ),
    ("consumer_prefetch", "Prefetch limit of each new consumer on a channel", |stats| {
        stats.prefetch
    }),
];

/// Used both per channel and for node-wide totals.
const CHANNEL_TOTALS: [MetricDef<MessageCounters>; 11] = [
    ("messages_published_total", "Total number of messages published on a channel", |stats| {
        stats.publish
    }),
    (
        "messages_confirmed_total",
        "Total number of messages published on a channel and confirmed",
        |stats| stats.confirm,
    ),
    (
        "messages_unroutable_returned_total",
        "Total number of messages published as mandatory and returned as unroutable",
        |stats| stats.return_unroutable,
    ),
    (
        "messages_unroutable_dropped_total",
        "Total number of messages published as non-mandatory and dropped as unroutable",
        |stats| stats.drop_unroutable,
    ),
    (
        "get_ack_total",
        "Total number of messages fetched with basic.get in manual acknowledgement mode",
        |stats| stats.get,
    ),
    (
        "get_total",
        "Total number of messages fetched with basic.get in automatic acknowledgement mode",
        |stats| stats.get_no_ack,
    ),
    ("get_empty_total", "Total number of times basic.get operations fetched no message", |stats| {
        stats.get_empty
    }),
    (
        "messages_delivered_ack_total",
        "Total number of messages delivered to consumers in manual acknowledgement mode",
        |stats| stats.deliver,
    ),
    (
        "messages_delivered_total",
        "Total number of messages delivered to consumers in automatic acknowledgement mode",
        |stats| stats.deliver_no_ack,
    ),
    ("messages_redelivered_total", "Total number of messages redelivered to consumers", |stats| {
        stats.redeliver
    }),
    ("messages_acked_total", "Total number of messages acknowledged by consumers", |stats| {
        stats.ack
    }),
];

/// Writes one series per connection.
pub fn write_connections(families: &mut MetricFamilies, connections: &[ConnectionInfo]) {
    for (name, help, value) in CONNECTION_TOTALS {
        let series = connections
            .iter()
            .map(|stats| (vec![("connection", &*stats.name)], value(&stats.gauges())));
        families.counters(&format!("rabbitmq_connection_{name}"), help, series);
    }
    for (name, help, value) in CONNECTION_GAUGES {
        let series = connections
            .iter()
            .map(|stats| (vec![("connection", &*stats.name)], to_f64(value(&stats.gauges()))));
        families.gauges(&format!("rabbitmq_connection_{name}"), help, series);
    }
}

/// Writes one series per channel.
pub fn write_channels(families: &mut MetricFamilies, channels: &[ChannelInfo]) {
    let names: Vec<String> = channels.iter().map(ChannelInfo::name).collect();
    let labelled = || channels.iter().zip(&names);
    for (name, help, value) in CHANNEL_GAUGES {
        let series = labelled()
            .map(|(stats, name)| (vec![("channel", &**name)], to_f64(value(&stats.gauges()))));
        families.gauges(&format!("rabbitmq_{name}"), help, series);
    }
    for (name, help, value) in CHANNEL_TOTALS {
        let series =
            labelled().map(|(stats, name)| (vec![("channel", &**name)], value(&stats.counters)));
        families.counters(&format!("rabbitmq_channel_{name}"), help, series);
    }
}

/// Writes sums over the open connections and channels. `messages` includes closed channels, so the
/// message counters never decrease.
pub fn write_sums(families: &mut MetricFamilies, sum: &ClientGauges, messages: &MessageCounters) {
    for (name, help, value) in CONNECTION_TOTALS {
        families.counter(&format!("rabbitmq_connection_{name}"), help, value(sum));
    }
    for (name, help, value) in CONNECTION_GAUGES {
        families.gauge(&format!("rabbitmq_connection_{name}"), help, value(sum));
    }
    for (name, help, value) in CHANNEL_GAUGES {
        families.gauge(&format!("rabbitmq_{name}"), help, value(sum));
    }
    for (name, help, value) in CHANNEL_TOTALS {
        families.counter(&format!("rabbitmq_channel_{name}"), help, value(messages));
    }
    // Every publish goes to an exchange.
    for (name, help, value) in CHANNEL_TOTALS.iter().take(4) {
        let help = help.replace("on a channel", "into an exchange");
        families.counter(&format!("rabbitmq_exchange_{name}"), &help, value(messages));
    }
}
