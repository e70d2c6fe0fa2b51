//! Maps queues to shard inboxes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::id::QueueId;
use tokio::sync::oneshot;

use crate::command::{Batch, Command, InternalEvent};
use crate::inbox::Inbox;
use crate::rpc::command::QueueCommand;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::Reply;

/// The inboxes of the node's shards. A queue never moves to another shard.
#[derive(Debug)]
pub struct Shards {
    inboxes: Vec<Arc<Inbox>>,
    accepts_peers: AtomicBool,
}

impl Shards {
    /// Creates `count` inboxes, but at least one.
    pub fn new(count: usize) -> Self {
        let inboxes = (0..count.max(1)).map(|_| Arc::default()).collect();
        Self { inboxes, accepts_peers: AtomicBool::new(false) }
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

    /// Posts a command and returns the receiver of its reply, which is closed if the node is
    /// stopping or the reply is lost.
    pub fn request(&self, queue: QueueId, command: QueueCommand) -> oneshot::Receiver<Reply> {
        let (reply_to, reply_rx) = ReplyTo::channel();
        self.post(queue, Batch::single(Command::request(queue, command, reply_to)));
        reply_rx
    }

    /// Sends a queue an event that its type defines.
    pub fn post_event(&self, queue: QueueId, event: impl InternalEvent) {
        self.post(queue, Batch::single(Command::internal(queue, event)));
    }

    /// Posts input from another node, or drops it before [`Self::accept_peers`]. A node can stay
    /// connected without running shards for any length of time, while its peers keep resending.
    pub fn post_from_peer(&self, queue: QueueId, command: Command) {
        if self.accepts_peers.load(Ordering::Acquire) {
            self.post(queue, Batch::single(command));
        }
    }

    /// Call when the commands that open the queues have been posted, just before the shards start.
    pub fn accept_peers(&self) {
        self.accepts_peers.store(true, Ordering::Release);
    }

    /// Wakes the shards that wait for the node's journal. Call after its durable watermark advances.
    pub fn on_sync(&self) {
        for inbox in &self.inboxes {
            inbox.on_sync();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::command::QueueOp;

    #[test]
    fn input_from_peers_is_dropped_until_the_shards_start() {
        let (shards, queue, mut batches) = (Shards::new(1), QueueId(100), VecDeque::new());
        shards.post_from_peer(queue, Command::Queue(queue, QueueOp::Tick));
        shards.inbox(0).drain_into(&mut batches);
        assert!(batches.is_empty());
        shards.accept_peers();
        shards.post_from_peer(queue, Command::Queue(queue, QueueOp::Tick));
        shards.inbox(0).drain_into(&mut batches);
        assert_eq!(batches.len(), 1);
    }
}
