//! Counters, grouped and named as in RabbitMQ.

use serde::{Deserialize, Serialize};

use crate::discards::DiscardCounters;
use crate::id::QueueId;
use crate::is_zero;
use crate::latency::LatencyHistogram;

/// Message counters of a channel, queue, virtual host or node.
///
/// For a queue, `confirm`, `return_unroutable` and `drop_unroutable` are always 0. Zero values are
/// not serialized.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageCounters {
    /// Messages published by clients or, for a queue, routed to it.
    #[serde(skip_serializing_if = "is_zero")]
    pub publish: u64,
    /// Publishes confirmed to the publisher.
    #[serde(skip_serializing_if = "is_zero")]
    pub confirm: u64,
    /// Unroutable `mandatory` publishes, which were returned.
    #[serde(skip_serializing_if = "is_zero")]
    pub return_unroutable: u64,
    /// Unroutable publishes that were dropped.
    #[serde(skip_serializing_if = "is_zero")]
    pub drop_unroutable: u64,
    /// Deliveries with manual acknowledgement.
    #[serde(skip_serializing_if = "is_zero")]
    pub deliver: u64,
    /// Deliveries with automatic acknowledgement.
    #[serde(skip_serializing_if = "is_zero")]
    pub deliver_no_ack: u64,
    /// Messages fetched by `basic.get` with manual acknowledgement.
    #[serde(skip_serializing_if = "is_zero")]
    pub get: u64,
    /// Messages fetched by `basic.get` with automatic acknowledgement.
    #[serde(skip_serializing_if = "is_zero")]
    pub get_no_ack: u64,
    /// `basic.get` calls on an empty queue.
    #[serde(skip_serializing_if = "is_zero")]
    pub get_empty: u64,
    /// Deliveries with the `redelivered` flag.
    #[serde(skip_serializing_if = "is_zero")]
    pub redeliver: u64,
    /// Messages acknowledged by consumers.
    #[serde(skip_serializing_if = "is_zero")]
    pub ack: u64,
    /// Bodies read back from disk.
    #[serde(skip_serializing_if = "is_zero")]
    pub disk_reads: u64,
    /// Messages written to disk.
    #[serde(skip_serializing_if = "is_zero")]
    pub disk_writes: u64,
}

impl MessageCounters {
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    pub fn add(&mut self, other: &Self) {
        self.publish += other.publish;
        self.confirm += other.confirm;
        self.return_unroutable += other.return_unroutable;
        self.drop_unroutable += other.drop_unroutable;
        self.deliver += other.deliver;
        self.deliver_no_ack += other.deliver_no_ack;
        self.get += other.get;
        self.get_no_ack += other.get_no_ack;
        self.get_empty += other.get_empty;
        self.redeliver += other.redeliver;
        self.ack += other.ack;
        self.disk_reads += other.disk_reads;
        self.disk_writes += other.disk_writes;
    }

    /// All messages delivered to consumers or fetched by `basic.get`.
    pub fn deliver_get(&self) -> u64 {
        self.deliver + self.deliver_no_ack + self.get + self.get_no_ack
    }
}

/// Message counters of clients, split by queue type where applicable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClientCounters {
    /// Publishes, confirms and unroutable messages.
    pub publishes: MessageCounters,
    /// Deliveries, gets and acknowledgements on classic queues.
    pub classic: MessageCounters,
    /// Deliveries, gets and acknowledgements on quorum queues.
    pub quorum: MessageCounters,
    /// Deliveries and acknowledgements on streams.
    pub stream: MessageCounters,
}

impl ClientCounters {
    pub fn add(&mut self, other: &Self) {
        self.publishes.add(&other.publishes);
        self.classic.add(&other.classic);
        self.quorum.add(&other.quorum);
        self.stream.add(&other.stream);
    }

    pub fn total(&self) -> MessageCounters {
        let mut total = self.publishes;
        total.add(&self.classic);
        total.add(&self.quorum);
        total.add(&self.stream);
        total
    }
}

/// Bytes that this node has received and sent over the network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ByteCounters {
    pub received: u64,
    pub sent: u64,
}

impl ByteCounters {
    pub fn add(&mut self, other: &Self) {
        self.received += other.received;
        self.sent += other.sent;
    }
}

/// Message counters of an exchange.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExchangeCounters {
    /// Messages received, directly or from another exchange.
    pub publish_in: u64,
    /// Messages routed to at least one queue. The others are unroutable.
    pub routed: u64,
    /// Messages routed to queues, counted once per queue.
    pub publish_out: u64,
    /// The part of `publish_out` that a queue refused, or did not confirm in time.
    pub refused: u64,
    /// The part of `publish_out` that a queue dropped as a duplicate.
    pub duplicate: u64,
    /// Publishes confirmed to the publisher.
    pub confirm: u64,
    /// Unroutable publishes that were returned.
    pub return_unroutable: u64,
    /// Unroutable publishes that were dropped.
    pub drop_unroutable: u64,
}

impl ExchangeCounters {
    pub fn add(&mut self, other: &Self) {
        self.publish_in += other.publish_in;
        self.routed += other.routed;
        self.publish_out += other.publish_out;
        self.refused += other.refused;
        self.duplicate += other.duplicate;
        self.confirm += other.confirm;
        self.return_unroutable += other.return_unroutable;
        self.drop_unroutable += other.drop_unroutable;
    }
}

/// The messages that the clients of a node have published to a queue through one exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueExchangeCounter {
    pub queue: QueueId,
    /// In the queue's virtual host.
    pub exchange: String,
    pub published: u64,
}

/// Connection, channel and queue churn on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChurnCounters {
    /// Connections opened (after `connection.open`).
    pub connection_created: u64,
    pub connection_closed: u64,
    pub channel_created: u64,
    pub channel_closed: u64,
    /// Successful non-passive `queue.declare` calls.
    pub queue_declared: u64,
    /// Declarations that created a queue.
    pub queue_created: u64,
    /// Queues deleted for any reason.
    pub queue_deleted: u64,
}

impl ChurnCounters {
    pub fn add(&mut self, other: &Self) {
        self.connection_created += other.connection_created;
        self.connection_closed += other.connection_closed;
        self.channel_created += other.channel_created;
        self.channel_closed += other.channel_closed;
        self.queue_declared += other.queue_declared;
        self.queue_created += other.queue_created;
        self.queue_deleted += other.queue_deleted;
    }
}

/// Authentication attempts for one protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthCounters {
    pub succeeded: u64,
    pub failed: u64,
}

/// Upper bounds of [`MessageSizes::buckets`], in bytes. The last bucket is unbounded.
pub const MESSAGE_SIZE_BOUNDS: [u64; 8] =
    [100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000, 50_000_000, 100_000_000];

/// A histogram of published body sizes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageSizes {
    /// Messages per bucket (not cumulative): up to each bound of [`MESSAGE_SIZE_BOUNDS`], then
    /// the rest.
    pub buckets: [u64; 9],
    /// Bytes of all bodies.
    pub sum: u64,
}

/// Node-wide counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GlobalCounters {
    /// Activity of this node's clients, regardless of where their queues are hosted.
    pub clients: ClientCounters,
    /// Activity of queues while this node hosted or led them, including deleted queues.
    pub queues: MessageCounters,
    /// Published messages on channels in confirm mode.
    pub received_confirm: u64,
    /// Published messages, counted once per target queue.
    pub routed_copies: u64,
    /// Discarded and dead-lettered messages.
    pub discards: DiscardCounters,
    pub churn: ChurnCounters,
    /// AMQP logins.
    pub auth: AuthCounters,
    /// HTTP requests that carried credentials.
    pub http_auth: AuthCounters,
    /// Sizes of published bodies.
    pub sizes: MessageSizes,
    /// Open channels that have published.
    pub publishers: u64,
}

impl GlobalCounters {
    /// The `message_stats` of the node: its clients' counters and its queues' disk activity.
    pub fn messages(&self) -> MessageCounters {
        let MessageCounters { disk_reads, disk_writes, .. } = self.queues;
        MessageCounters { disk_reads, disk_writes, ..self.clients.total() }
    }
}

/// Sums over the node's own journal and its open copies of named journals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct JournalStats {
    /// Segment files on disk, the reserve included.
    pub segments: u64,
    /// Total size of the segment files.
    pub disk_bytes: u64,
    /// Bytes of records that have not been released.
    pub live_bytes: u64,
    pub written_bytes: u64,
    pub writes: u64,
    /// Records that have not been released.
    pub live_records: u64,
    pub syncs: u64,
    /// Total time spent in syncs, in microseconds.
    pub sync_micros: u64,
    /// The durations that add up to `sync_micros`. Not sent to other nodes.
    #[serde(skip)]
    pub sync_latency: LatencyHistogram,
    /// Total time spent in writes, in microseconds.
    #[serde(default)]
    pub write_micros: u64,
    /// Total time spent in reads, in microseconds.
    #[serde(default)]
    pub read_micros: u64,
    pub reads: u64,
    pub read_bytes: u64,
    pub scrubbed_bytes: u64,
    pub scrub_passes: u64,
    /// Files that the scrub found corrupt, truncated or deleted.
    pub damaged_files: u64,
}
