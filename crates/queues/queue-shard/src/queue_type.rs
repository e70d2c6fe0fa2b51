//! The interface between a shard and the queues that it runs.

use std::fmt;
use std::sync::Arc;

use journal::op::Lsn;
use model::flow::FlowCause;
use model::id::{QueueId, Seq};
use model::time::Timestamp;

use crate::command::{ConfirmTarget, Enqueue, QueueOp, ShardEvent};
use crate::connection_handle::ConnectionHandle;
use crate::context::ShardContext;
use crate::rpc::client::QueueClient;
use crate::spec::QueueSpec;
use crate::view::QueueView;

/// All queues of one type on one shard. No method may block.
///
/// A queue that has work left for the end of the batch calls [`ShardContext::mark_dirty`]. The
/// shard then calls [`Self::flush`], submits the journal write and calls [`Self::on_submitted`].
pub trait QueueType: fmt::Debug + Send {
    /// Whether this type runs the queue described by `spec`.
    fn accepts(&self, spec: &QueueSpec) -> bool;

    /// Starts running a queue, unless it is running already.
    fn open(&mut self, cx: &mut ShardContext, spec: QueueSpec);

    /// Stops running a queue whose placement this type no longer accepts. Returns the client through
    /// which this node's connections continue to use it, or `None` if the queue is not running.
    fn hand_over(&mut self, cx: &mut ShardContext, spec: &QueueSpec) -> Option<QueueClient>;

    /// Gives a queue that has just been opened the client that another type has handed over.
    fn take_over(&mut self, cx: &mut ShardContext, id: QueueId, client: QueueClient);

    /// Adds a message to a queue.
    fn publish(
        &mut self,
        cx: &mut ShardContext,
        publisher: Publisher<'_>,
        enqueue: Enqueue,
    ) -> Enqueued;

    /// Applies an operation to a queue.
    fn handle(&mut self, cx: &mut ShardContext, id: QueueId, op: QueueOp);

    /// Handles an event that may affect any queue.
    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent);

    /// Sends the buffered output of a dirty queue and appends its journal operations to
    /// [`ShardContext::ops`]. Returns whether they store messages that confirms must wait for.
    fn flush(&mut self, cx: &mut ShardContext, id: QueueId) -> bool;

    /// Called for each flushed queue after the journal write has been submitted at `lsn`.
    fn on_submitted(&mut self, cx: &mut ShardContext, id: QueueId, lsn: Lsn);

    /// Called once per batch, when no queue has unsubmitted journal operations.
    fn on_batch_end(&mut self);

    /// Evicts durable bodies from memory, down to `max_bytes` per queue.
    fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64);

    /// The number of running queues.
    fn queue_count(&self) -> usize;

    /// The queues whose statistics this node reports.
    fn queue_ids(&self) -> Vec<QueueId>;

    /// The statistics of a queue, or `None` if it is not among [`QueueType::queue_ids`].
    fn view(&self, cx: &ShardContext, id: QueueId) -> Option<QueueView>;

    /// See [`queue_core::queue::Queue::wants_messages`]. `None` unless this node leads or hosts the queue.
    fn wants_messages(&self, id: QueueId) -> Option<bool>;

    /// See [`queue_core::queue::Queue::is_outrun`]. Asked only of the type whose queues have no log.
    fn is_outrun(&mut self, _: Timestamp, _: QueueId) -> bool {
        false
    }

    /// See [`ShardView::deleted`](crate::view::ShardView::deleted).
    fn deleted_views(&self, _: &ShardContext) -> Vec<(Arc<str>, QueueView)> {
        Vec::new()
    }

    /// The highest sequence number that each queue may have delivered, for queues that need it to
    /// set the `redelivered` flag after a clean restart.
    fn highest_delivered(&self) -> Vec<(QueueId, Seq)>;
}

/// The sender of a message.
#[derive(Debug, Clone, Copy)]
pub struct Publisher<'a> {
    /// The publishing connection, if any.
    pub connection: Option<&'a Arc<ConnectionHandle>>,
    /// Whether the message counts against the connection's in-flight bytes.
    pub is_charged: bool,
}

/// The result of [`QueueType::publish`].
#[derive(Debug)]
pub enum Enqueued {
    /// The shard reports the result to `target`. With `needs_sync`, the message is in the batch's
    /// journal write and is not confirmed until that write is durable.
    Decided { target: ConfirmTarget, refusal: Option<FlowCause>, needs_sync: bool },
    /// The queue type reports the result and releases `bytes` in-flight bytes.
    Deferred { bytes: usize },
}
