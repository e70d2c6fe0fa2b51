//! The statistics of connections and queues that can be added up.

use std::time::Duration;

use derive_more::{AddAssign, SubAssign};
use serde::{Deserialize, Serialize};

/// Sums over connections and their channels.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, AddAssign, SubAssign,
)]
#[serde(default)]
pub struct ClientGauges {
    pub connections: u64,
    pub channels: u64,
    pub consumers: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub received_frames: u64,
    pub sent_frames: u64,
    /// Bytes that wait to be sent.
    pub pending_bytes: u64,
    pub unacknowledged: u64,
    pub unconfirmed: u64,
    pub uncommitted: u64,
    pub acks_uncommitted: u64,
    pub prefetch: u64,
    pub global_prefetch: u64,
}

/// Sums over queues, and their extremes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueGauges {
    pub sums: QueueSums,
    /// When the oldest ready message arrived, except in a stream.
    pub oldest_ready_at: Option<u64>,
    pub oldest_unsettled_at: Option<u64>,
    /// The highest of any queue.
    pub commit_latency: Option<Duration>,
}

/// See [`QueueGauges`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, AddAssign)]
pub struct QueueSums {
    pub queues: u64,
    /// Messages in any state.
    pub messages: u64,
    pub bytes: u64,
    pub ready: u64,
    pub ready_bytes: u64,
    pub unsettled: u64,
    pub unsettled_bytes: u64,
    pub persistent: u64,
    pub persistent_bytes: u64,
    pub in_memory: u64,
    pub in_memory_bytes: u64,
    pub consumers: u64,
    /// In thousandths.
    pub consumer_capacity: u64,
    /// An estimate in bytes, without message bodies.
    pub memory: u64,
    pub disk_reads: u64,
    pub disk_writes: u64,
}

/// The messages of a queue in any state, the ready ones, the unsettled ones, and its consumers.
pub type QueueCounts = [u64; 4];

impl QueueGauges {
    pub fn counts(&self) -> QueueCounts {
        [self.sums.messages, self.sums.ready, self.sums.unsettled, self.sums.consumers]
    }

    pub fn add(&mut self, other: &Self) {
        let oldest = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).min();
        self.sums += other.sums;
        self.oldest_ready_at = oldest(self.oldest_ready_at, other.oldest_ready_at);
        self.oldest_unsettled_at = oldest(self.oldest_unsettled_at, other.oldest_unsettled_at);
        self.commit_latency = self.commit_latency.max(other.commit_latency);
    }
}
