//! Queue statistics.

use model::balance::Balance;
use model::counters::MessageCounters;
use model::is_zero;
use model::scheduling::{GroupTotals, WaitReason};
use model::stream::StreamStats;
use serde::{Deserialize, Serialize};

use super::report::QueueSum;

/// The runtime statistics of a queue, without metadata such as its name, arguments and policy.
///
/// Zero values are not serialized, because most queues in a large deployment are empty.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueStats {
    /// Messages ready for delivery.
    #[serde(skip_serializing_if = "is_zero")]
    pub ready: u64,
    /// Messages delivered but not yet settled.
    #[serde(skip_serializing_if = "is_zero")]
    pub unsettled: u64,
    /// Body bytes of `ready`.
    #[serde(skip_serializing_if = "is_zero")]
    pub ready_bytes: u64,
    /// Body bytes of `unsettled`.
    #[serde(skip_serializing_if = "is_zero")]
    pub unsettled_bytes: u64,
    /// The priorities of a quorum queue that have ready messages, and their number. Excludes
    /// requeued messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ready_by_priority: Vec<(u8, u64)>,
    /// Requeued messages waiting for their redelivery delay, or the pending messages of a delay
    /// queue.
    #[serde(skip_serializing_if = "is_zero")]
    pub delayed: u64,
    /// Body bytes of `delayed`.
    #[serde(skip_serializing_if = "is_zero")]
    pub delayed_bytes: u64,
    /// Pending dead letters: they stay until their target queues have confirmed them.
    #[serde(skip_serializing_if = "is_zero")]
    pub dead_letters: u64,
    /// Body bytes of `dead_letters`.
    #[serde(skip_serializing_if = "is_zero")]
    pub dead_letter_bytes: u64,
    /// Keys that make a publish a duplicate. `None` unless deduplication is in effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deduplication_keys: Option<u64>,
    /// Publishes dropped as duplicates since the queue was created. The count is replicated, so
    /// unlike `counters` it survives restarts and leader changes.
    #[serde(skip_serializing_if = "is_zero")]
    pub duplicates: u64,
    /// Messages that a TTL, a length limit or a purge has removed.
    #[serde(skip_serializing_if = "is_zero")]
    pub evicted: u64,
    /// `None` for an internal queue, or if the queue is unavailable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<Balance>,
    /// Why the ready messages are not being delivered. `None` if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<WaitReason>,
    /// For how long each of [`WaitReason::LIMITS`] has held back messages. `None` if all are zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limited_seconds: Option<[u64; WaitReason::LIMITS.len()]>,
    /// Present while the queue has message groups. Its time is a wall-clock time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<GroupTotals>,
    /// How many of the last 64 publishes lacked the key by which the queue groups messages.
    #[serde(skip_serializing_if = "is_zero")]
    pub recent_without_key: u64,
    /// Messages in any state that survive a restart.
    #[serde(skip_serializing_if = "is_zero")]
    pub persistent: u64,
    /// Body bytes of `persistent`.
    #[serde(skip_serializing_if = "is_zero")]
    pub persistent_bytes: u64,
    /// Messages whose body is in memory.
    #[serde(skip_serializing_if = "is_zero")]
    pub in_memory: u64,
    /// Body bytes of `in_memory`.
    #[serde(skip_serializing_if = "is_zero")]
    pub in_memory_bytes: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub consumers: u64,
    /// The fraction of time, from 0 to 1, in which the queue could deliver immediately.
    pub consumer_capacity: f64,
    /// Memory usage in bytes, excluding message bodies.
    #[serde(skip_serializing_if = "is_zero")]
    pub memory: u64,
    /// When the queue became idle; `None` while it is active.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_since_ms: Option<u64>,
    /// The `timestamp` property of the oldest message of a classic queue, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub head_message_timestamp: Option<u64>,
    /// When the oldest ready message was enqueued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_ready_ms: Option<u64>,
    /// When the oldest unsettled message was delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_unsettled_ms: Option<u64>,
    /// The ID of a message that consumers keep requeueing, and its number of requeues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redelivery_loop: Option<(u64, u32)>,
    /// Since when a target queue has confirmed none of the dead letters of a quorum queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarding_stalled_ms: Option<u64>,
    /// Seconds from proposal to commit of the last entry of a quorum queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit_latency: Option<f64>,
    /// How much of a classic queue has been copied into its future Raft group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conversion_percent: Option<u8>,
    /// Present for a stream, whose retained messages all count as `ready`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamStats>,
    #[serde(skip_serializing_if = "QueueState::is_running")]
    pub state: QueueState,
    #[serde(skip_serializing_if = "MessageCounters::is_zero")]
    pub counters: MessageCounters,
    /// Changes when `counters` and `evicted` start again from zero. Zero if unknown.
    #[serde(skip_serializing_if = "is_zero")]
    pub counters_id: u64,
}

/// Message counts of one or more queues.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueDepth {
    pub ready: u64,
    pub unsettled: u64,
    /// All messages, including delayed ones and pending dead letters.
    pub total: u64,
}

impl QueueDepth {
    pub fn from_stats(stats: &QueueStats) -> Self {
        Self { ready: stats.ready, unsettled: stats.unsettled, total: stats.messages() }
    }

    pub fn from_sum(sum: &QueueSum) -> Self {
        Self { ready: sum.ready, unsettled: sum.unsettled, total: sum.messages }
    }

    /// Adds the depth of another queue.
    pub fn add(&mut self, other: Self) {
        self.ready += other.ready;
        self.unsettled += other.unsettled;
        self.total += other.total;
    }
}

/// The availability of a queue.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum QueueState {
    #[default]
    Running,
    /// A quorum queue without a majority.
    Minority,
    /// The home node or leader is unavailable.
    Down,
}

impl QueueStats {
    /// The number of messages in any state.
    pub fn messages(&self) -> u64 {
        self.ready + self.unsettled + self.delayed + self.dead_letters
    }

    /// Body bytes of all messages.
    pub fn message_bytes(&self) -> u64 {
        self.ready_bytes + self.unsettled_bytes + self.delayed_bytes + self.dead_letter_bytes
    }

    /// Whether the ready messages wait for a pause or a limit, so that more consumers would not help.
    pub fn is_held_by_limit(&self) -> bool {
        self.waiting_for.is_some_and(|reason| reason != WaitReason::Consumers)
    }

    /// The number of dropped duplicates, if deduplication is in effect.
    pub fn messages_deduplicated(&self) -> Option<u64> {
        self.deduplication_keys.and(Some(self.duplicates))
    }
}

impl QueueState {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
    fn is_running(&self) -> bool {
        *self == Self::Running
    }

    /// The name used by RabbitMQ.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
