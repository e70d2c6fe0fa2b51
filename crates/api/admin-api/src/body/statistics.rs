//! Statistics that have a rate and a history.

use model::counters::{ByteCounters, ChurnCounters, ExchangeCounters, MessageCounters};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::view::node::NodeStats;
use crate::view::queue::QueueDepth;

/// The name of a statistic, and the function that reads it.
pub type Field<T> = (&'static str, fn(&T) -> u64);

/// A group of statistics with the same source.
pub trait Statistics {
    type Source: 'static;
    const KIND: Kind;
    const FIELDS: &[Field<Self::Source>];

    /// Reads the values from `source`, and their rates from `samples`.
    fn new(source: &Self::Source, samples: &SamplePair<Self::Source>) -> Self;
}

/// Whether a value can fall. The rate of a counter is 0 if it does, because its source restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Counters,
    Gauges,
}

/// Defines groups of statistics, each with the name of its rate and the function that reads it.
macro_rules! statistics {
    ($(
        $(#[$meta:meta])*
        $name:ident: $kind:ident of $source:ty {
            $($(#[$field_meta:meta])* $field:ident, $details:ident = $read:expr;)*
        }
    )*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: u64, pub $details: Rate,)*
        }

        impl Statistics for $name {
            type Source = $source;
            const KIND: Kind = Kind::$kind;
            const FIELDS: &[Field<$source>] = &[$((stringify!($field), $read)),*];

            fn new(source: &$source, samples: &SamplePair<$source>) -> Self {
                let read = |read: fn(&$source) -> u64| read(source);
                Self { $($field: read($read), $details: samples.rate(Self::KIND, $read),)* }
            }
        }
    )*};
}

statistics! {
    /// Published messages.
    PublishStats: Counters of MessageCounters {
        /// Messages published.
        publish, publish_details = |counters| counters.publish;
    }

    /// The outcomes of publishes.
    RoutingStats: Counters of MessageCounters {
        /// Publisher confirms sent.
        confirm, confirm_details = |counters| counters.confirm;
        /// Unroutable messages returned to the publisher.
        return_unroutable, return_unroutable_details = |counters| counters.return_unroutable;
        /// Unroutable messages dropped.
        drop_unroutable, drop_unroutable_details = |counters| counters.drop_unroutable;
    }

    /// Deliveries and acknowledgements.
    DeliveryStats: Counters of MessageCounters {
        /// Deliveries to consumers that acknowledge.
        deliver, deliver_details = |counters| counters.deliver;
        /// Deliveries to consumers that do not acknowledge.
        deliver_no_ack, deliver_no_ack_details = |counters| counters.deliver_no_ack;
        /// Messages fetched with acknowledgement.
        get, get_details = |counters| counters.get;
        /// Messages fetched without acknowledgement.
        get_no_ack, get_no_ack_details = |counters| counters.get_no_ack;
        /// Fetches from an empty queue.
        get_empty, get_empty_details = |counters| counters.get_empty;
        /// All deliveries and fetched messages.
        deliver_get, deliver_get_details = MessageCounters::deliver_get;
        /// Deliveries with the redelivered flag.
        redeliver, redeliver_details = |counters| counters.redeliver;
        /// Messages acknowledged.
        ack, ack_details = |counters| counters.ack;
    }

    /// The disk activity of queues.
    DiskStats: Counters of MessageCounters {
        /// Messages read from disk.
        disk_reads, disk_reads_details = |counters| counters.disk_reads;
        /// Messages written to disk.
        disk_writes, disk_writes_details = |counters| counters.disk_writes;
    }

    /// The message counters of an exchange.
    ExchangeStats: Counters of ExchangeCounters {
        /// Messages published to the exchange.
        publish_in, publish_in_details = |counters| counters.publish_in;
        /// Messages that the exchange routed.
        publish_out, publish_out_details = |counters| counters.publish_out;
        /// Publisher confirms sent.
        confirm, confirm_details = |counters| counters.confirm;
        /// Unroutable messages returned to the publisher.
        return_unroutable, return_unroutable_details = |counters| counters.return_unroutable;
        /// Unroutable messages dropped.
        drop_unroutable, drop_unroutable_details = |counters| counters.drop_unroutable;
    }

    /// The messages in one or more queues.
    QueueTotals: Gauges of QueueDepth {
        /// Messages in any state.
        messages, messages_details = |depth| depth.total;
        /// Messages ready for delivery.
        messages_ready, messages_ready_details = |depth| depth.ready;
        /// Messages delivered but not yet acknowledged.
        messages_unacknowledged, messages_unacknowledged_details = |depth| depth.unsettled;
    }

    /// The traffic of clients.
    Traffic: Counters of ByteCounters {
        /// Bytes received.
        recv_oct, recv_oct_details = |bytes| bytes.received;
        /// Bytes sent.
        send_oct, send_oct_details = |bytes| bytes.sent;
    }

    /// The traffic between two nodes.
    LinkTraffic: Counters of ByteCounters {
        /// Bytes received.
        recv_bytes, recv_bytes_details = |bytes| bytes.received;
        /// Bytes sent.
        send_bytes, send_bytes_details = |bytes| bytes.sent;
    }

    /// Objects opened and closed since the nodes started.
    Churn: Counters of ChurnCounters {
        connection_created, connection_created_details = |churn| churn.connection_created;
        connection_closed, connection_closed_details = |churn| churn.connection_closed;
        channel_created, channel_created_details = |churn| churn.channel_created;
        channel_closed, channel_closed_details = |churn| churn.channel_closed;
        /// Queue declarations, including those of queues that exist.
        queue_declared, queue_declared_details = |churn| churn.queue_declared;
        queue_created, queue_created_details = |churn| churn.queue_created;
        queue_deleted, queue_deleted_details = |churn| churn.queue_deleted;
    }

    /// The resources that a node uses.
    NodeUsage: Gauges of NodeStats {
        /// Resident memory in bytes.
        mem_used, mem_used_details = |node| node.memory_used;
        /// Open file descriptors.
        fd_used, fd_used_details = |node| node.fd_used;
        /// Client sockets.
        sockets_used, sockets_used_details = |node| node.sockets_used;
        /// Free bytes in the file system of the data directory.
        disk_free, disk_free_details = |node| node.disk_free;
    }

    /// The activity of a node's journals.
    JournalActivity: Counters of NodeStats {
        /// Journal writes.
        io_write_count, io_write_count_details = |node| node.journal.writes;
        /// Bytes written to journals.
        io_write_bytes, io_write_bytes_details = |node| node.journal.written_bytes;
        /// Journal reads.
        io_read_count, io_read_count_details = |node| node.journal.reads;
        /// Bytes read from journals.
        io_read_bytes, io_read_bytes_details = |node| node.journal.read_bytes;
        /// Journal syncs.
        io_sync_count, io_sync_count_details = |node| node.journal.syncs;
    }
}

/// Message counters. Those that do not apply to the object are absent. A queue also omits groups
/// that are all 0.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MessageStats {
    #[serde(flatten)]
    publish: Option<PublishStats>,
    #[serde(flatten)]
    routing: Option<RoutingStats>,
    #[serde(flatten)]
    delivery: Option<DeliveryStats>,
    #[serde(flatten)]
    disk: Option<DiskStats>,
}

impl MessageStats {
    pub fn new(counters: &MessageCounters, samples: &SamplePair<MessageCounters>) -> Self {
        let disk = Some(DiskStats::new(counters, samples));
        Self { disk, ..Self::for_channel(counters, samples) }
    }

    pub fn for_channel(counters: &MessageCounters, samples: &SamplePair<MessageCounters>) -> Self {
        Self {
            publish: Some(PublishStats::new(counters, samples)),
            routing: Some(RoutingStats::new(counters, samples)),
            delivery: Some(DeliveryStats::new(counters, samples)),
            disk: None,
        }
    }

    pub fn for_queue(counters: &MessageCounters, samples: &SamplePair<MessageCounters>) -> Self {
        Self {
            publish: unless_zero(counters, samples),
            routing: None,
            delivery: unless_zero(counters, samples),
            disk: unless_zero(counters, samples),
        }
    }
}

fn unless_zero<S: Statistics>(source: &S::Source, samples: &SamplePair<S::Source>) -> Option<S> {
    S::FIELDS.iter().any(|(_, read)| read(source) > 0).then(|| S::new(source, samples))
}

/// The rate of the field that has the same name without `_details`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Rate {
    /// Change per second between the last two samples.
    pub rate: f64,
    #[serde(flatten)]
    pub history: Option<Box<RateHistory>>,
}

/// The history of a statistic, if the request asks for it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RateHistory {
    /// Newest first. Present only if the request asks for history.
    pub samples: Vec<Sample>,
    /// The mean of the samples.
    pub avg: f64,
    /// Change per second over all samples.
    pub avg_rate: f64,
}

/// A past value of a statistic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Sample {
    pub sample: i64,
    /// Milliseconds since the Unix epoch.
    pub timestamp: u64,
}

/// Values from two consecutive samples. The default has a rate of 0.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SamplePair<T> {
    pub before: T,
    pub after: T,
    /// The time between the samples; 0 until two exist.
    pub elapsed_ms: u64,
}

impl<T> SamplePair<T> {
    /// Applies `extract` to both values. The rate is 0 if it returns `None` for either.
    pub fn map<U: Default>(&self, extract: impl Fn(&T) -> Option<U>) -> SamplePair<U> {
        match (extract(&self.before), extract(&self.after)) {
            (Some(before), Some(after)) => {
                SamplePair { before, after, elapsed_ms: self.elapsed_ms }
            }
            _ => SamplePair::default(),
        }
    }

    /// The change per second of the value that `read` returns.
    #[expect(clippy::cast_precision_loss, reason = "rates are shown with a few digits")]
    pub fn rate(&self, kind: Kind, read: fn(&T) -> u64) -> Rate {
        let change = read(&self.after) as f64 - read(&self.before) as f64;
        let is_unknown = self.elapsed_ms == 0 || (kind == Kind::Counters && change < 0.0);
        let rate = if is_unknown { 0.0 } else { change * 1000.0 / self.elapsed_ms as f64 };
        Rate { rate, history: None }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn counter_groups_of_a_queue_are_omitted_while_zero() {
        let stats = |counters| json!(MessageStats::for_queue(&counters, &SamplePair::default()));
        let (zero, rate) = (MessageCounters::default(), json!({"rate": 0.0}));
        assert_eq!(stats(zero), json!({}));
        let expected = json!({
            "disk_reads": 0, "disk_reads_details": rate,
            "disk_writes": 1, "disk_writes_details": rate,
        });
        assert_eq!(stats(MessageCounters { disk_writes: 1, confirm: 1, ..zero }), expected);
    }

    #[test]
    fn rate_is_zero_if_a_counter_fell_or_a_sample_is_missing() {
        let rate = |kind, before, after| {
            let samples = SamplePair { before, after, elapsed_ms: 500 };
            json!(samples.map(|value| *value).rate(kind, |value: &u64| *value).rate)
        };
        assert_eq!(rate(Kind::Counters, Some(2), Some(5)), 6.0);
        assert_eq!(rate(Kind::Gauges, Some(5), Some(2)), -6.0);
        assert_eq!(rate(Kind::Counters, Some(5), Some(2)), 0.0);
        assert_eq!(rate(Kind::Gauges, None, Some(5)), 0.0);
        assert_eq!(rate(Kind::Gauges, Some(5), None), 0.0);
    }
}
