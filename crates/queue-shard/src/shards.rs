//! Maps queues to shard inboxes.

use std::sync::Arc;

use model::id::QueueId;

use crate::command::{Batch, Command, InternalEvent};
use crate::inbox::Inbox;

/// The inboxes of the node's shards. A queue never moves to another shard.
#[derive(Debug)]
pub struct Shards {
    inboxes: Vec<Arc<Inbox>>,
}

impl Shards {
    /// Creates `count` inboxes, but at least one.
    pub fn new(count: usize) -> Self {
        Self { inboxes: (0..count.max(1)).map(|_| Arc::default()).collect() }
    }

    pub fn len(&self) -> usize {
        self.inboxes.len()
    }

    /// Returns the index of the shard that owns a queue.
    pub fn index_of(&self, queue: QueueId) -> usize {
        usize::try_from(queue.0 % self.inboxes.len() as u64).unwrap_or_default()
    }

    pub fn inbox(&self, index: usize) -> &Arc<Inbox> {
        &self.inboxes[index]
    }

    /// Posts to the shard that owns a queue.
    pub fn post(&self, queue: QueueId, batch: Batch) {
        self.inboxes[self.index_of(queue)].post(batch);
    }

    /// Sends a queue an event that its type defines.
    pub fn post_event(&self, queue: QueueId, event: impl InternalEvent) {
        self.post(queue, Batch::single(Command::internal(queue, event)));
    }

    pub fn wake_all(&self) {
        for inbox in &self.inboxes {
            inbox.wake();
        }
    }
}
