//! `message_stats` and other totals with their rates.

use admin_api::view::counters::{ExchangeCounters, MessageCounters};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::sampler::{QueueDepth, Rates, Sample, SamplePair, rate_details};

/// The JSON key of a counter, the key of its rate, and its accessor.
pub(super) type Field<T> = (&'static str, &'static str, fn(&T) -> u64);

/// Message counters, named as in RabbitMQ.
pub(super) const MESSAGE_FIELDS: [Field<MessageCounters>; 14] = [
    ("publish", "publish_details", |counters| counters.publish),
    ("confirm", "confirm_details", |counters| counters.confirm),
    ("return_unroutable", "return_unroutable_details", |counters| counters.return_unroutable),
    ("drop_unroutable", "drop_unroutable_details", |counters| counters.drop_unroutable),
    ("deliver", "deliver_details", |counters| counters.deliver),
    ("deliver_no_ack", "deliver_no_ack_details", |counters| counters.deliver_no_ack),
    ("get", "get_details", |counters| counters.get),
    ("get_no_ack", "get_no_ack_details", |counters| counters.get_no_ack),
    ("get_empty", "get_empty_details", |counters| counters.get_empty),
    ("deliver_get", "deliver_get_details", MessageCounters::deliver_get),
    ("redeliver", "redeliver_details", |counters| counters.redeliver),
    ("ack", "ack_details", |counters| counters.ack),
    ("disk_reads", "disk_reads_details", |counters| counters.disk_reads),
    ("disk_writes", "disk_writes_details", |counters| counters.disk_writes),
];

/// Queue counters, grouped as in RabbitMQ, which omits a group while all its counters are zero.
pub(super) const QUEUE_FIELD_GROUPS: [&[Field<MessageCounters>]; 3] = {
    let (_, rest) = MESSAGE_FIELDS.split_at(4);
    let (delivery, disk) = rest.split_at(8);
    let (publish, _) = MESSAGE_FIELDS.split_at(1);
    [publish, delivery, disk]
};

/// Exchange counters, named as in RabbitMQ.
pub(super) const EXCHANGE_FIELDS: [Field<ExchangeCounters>; 5] = [
    ("publish_in", "publish_in_details", |counters| counters.publish_in),
    ("publish_out", "publish_out_details", |counters| counters.publish_out),
    ("confirm", "confirm_details", |counters| counters.confirm),
    ("return_unroutable", "return_unroutable_details", |counters| counters.return_unroutable),
    ("drop_unroutable", "drop_unroutable_details", |counters| counters.drop_unroutable),
];

/// Queue lengths, named as in RabbitMQ.
pub(super) const DEPTH_FIELDS: [Field<QueueDepth>; 3] = [
    ("messages", "messages_details", |depth| depth.total),
    ("messages_ready", "messages_ready_details", |depth| depth.ready),
    ("messages_unacknowledged", "messages_unacknowledged_details", |depth| depth.unsettled),
];

/// The Erlang-specific `garbage_collection` object, which tools require.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct GcStats {
    fullsweep_after: u32,
    max_heap_size: u32,
    min_bin_vheap_size: u32,
    min_heap_size: u32,
    minor_gcs: u32,
}

/// Erlang's default values, which some tools compare against.
pub(super) const PLACEHOLDER_GC_STATS: GcStats = GcStats {
    fullsweep_after: 65_535,
    max_heap_size: 0,
    min_bin_vheap_size: 46_422,
    min_heap_size: 233,
    minor_gcs: 0,
};

/// `message_stats` of a channel: all totals except the last two, which concern the disk.
pub(super) fn for_channel(
    counters: &MessageCounters,
    rates: &Rates,
    sampled: impl Fn(&Sample) -> Option<&MessageCounters>,
) -> Value {
    fields(&MESSAGE_FIELDS[..MESSAGE_FIELDS.len() - 2], counters, rates, sampled)
}

/// `message_stats` of an exchange.
pub(super) fn for_exchange(
    counters: &ExchangeCounters,
    rates: &Rates,
    sampled: impl Fn(&Sample) -> Option<&ExchangeCounters>,
) -> Value {
    fields(&EXCHANGE_FIELDS, counters, rates, sampled)
}

/// `message_stats` summed over several objects.
pub(super) fn for_totals<T>(
    counters: &MessageCounters,
    samples: &SamplePair<T>,
    summed: impl Fn(&T) -> &MessageCounters,
) -> Value {
    let mut object = Map::new();
    for (name, details_key, value) in MESSAGE_FIELDS {
        let rate = samples.signed_rate(|sum| value(summed(sum))).max(0.0);
        object.insert(name.to_owned(), Value::from(value(counters)));
        object.insert(details_key.to_owned(), rate_details(rate));
    }
    Value::Object(object)
}

fn fields<T>(
    fields: &[Field<T>],
    counters: &T,
    rates: &Rates,
    sampled: impl Fn(&Sample) -> Option<&T>,
) -> Value {
    let mut object = Map::new();
    for (name, details_key, value) in fields {
        let rate = rates.counter_rate(|sample| sampled(sample).map(value));
        object.insert((*name).to_owned(), Value::from(value(counters)));
        object.insert((*details_key).to_owned(), rate_details(rate));
    }
    Value::Object(object)
}
