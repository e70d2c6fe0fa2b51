//! Message counters of a quorum queue. They are replicated, so they survive a change of leader.

use queue_shard::totals::Counters;
use serde::{Deserialize, Serialize};

/// Counts since the queue was created. See [`Counters`] for the fields.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Stats {
    pub(crate) enqueued: u64,
    pub(crate) delivered: u64,
    pub(super) delivered_no_ack: u64,
    pub(super) gets: u64,
    pub(super) gets_no_ack: u64,
    pub(super) gets_empty: u64,
    pub(super) redelivered: u64,
    pub(super) acknowledged: u64,
}

impl Stats {
    /// Combines the replicated counters with a replica's local ones.
    pub fn merge(&self, local: &Counters) -> Counters {
        Counters {
            enqueued: self.enqueued,
            disk_writes: self.enqueued,
            delivered: self.delivered,
            delivered_no_ack: self.delivered_no_ack,
            gets: self.gets,
            gets_no_ack: self.gets_no_ack,
            gets_empty: self.gets_empty + local.gets_empty,
            redelivered: self.redelivered,
            acknowledged: self.acknowledged,
            ..*local
        }
    }
}
