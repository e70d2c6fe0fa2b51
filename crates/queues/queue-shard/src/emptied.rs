//! The durable queues that have lost their only copy, and were created again without messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::id::QueueId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Long enough for an operator who looks once a day.
const RETENTION: Duration = Duration::from_hours(24);

/// When this node saw each queue return.
#[derive(Debug, Default)]
pub struct EmptiedQueues(Mutex<BTreeMap<QueueId, Instant>>);

impl EmptiedQueues {
    pub fn record(&self, queue: QueueId) {
        self.0.lock().insert(queue, Instant::now());
    }

    /// The IDs of those within the last day.
    pub fn recent(&self) -> BTreeSet<u64> {
        let mut queues = self.0.lock();
        queues.retain(|_, at| at.elapsed() < RETENTION);
        queues.keys().map(|id| id.0).collect()
    }
}
