//! State shared by the queues of a shard: outgoing events, the next journal write, memory
//! accounting and handles to other components.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use journal::op::{Lsn, Op};
use model::id::QueueId;
use model::time::{Millis, Timestamp};
use queue_core::effect::Effect;
use runtime::account::BackgroundBudget;
use runtime::memory::MemoryBudget;
use tokio::sync::mpsc::UnboundedSender;

use crate::body_cache::{self, MemoryUsage};
use crate::cluster_status::ClusterStatus;
use crate::command::Batch;
use crate::confirms::PendingConfirms;
use crate::discards::{DiscardLog, Discards};
use crate::inbox::Inbox;
use crate::memory::ShardMemory;
use crate::outboxes::Outboxes;
use crate::router::Router;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::Reply;
use crate::shards::Shards;
use crate::storage::ShardStorage;
use crate::totals::{Counters, Totals};

/// Number of read buffers that may stay pinned regardless of the cache budget, so that short-lived
/// messages are not copied.
const MIN_PINNED_BUFFERS: u64 = 16;
/// See [`ShardContext::should_spill`].
const IDLE_SHARE_DIVISOR: u64 = 128;

/// A request from a shard to the queue reaper.
#[derive(Debug)]
pub enum ReaperRequest {
    /// An auto-delete queue has lost its last consumer.
    Unused,
    /// The queue has been idle for longer than `x-expires`.
    Expired,
    /// The queue has accepted its deletion, and must be removed from the metadata. It would start
    /// again after `term`: the boot of its home node, or the activation of its journal. A queue with
    /// a Raft group never does, and reports 0.
    Stopped { term: u64 },
    /// The queue has messages to set aside, and its virtual host has no store for them.
    NeedsStore,
}

/// The shard state that is passed to every queue operation.
#[derive(Debug)]
pub struct ShardContext {
    /// The time at the start of the current batch.
    pub now: Timestamp,
    pub discards: Arc<Discards>,
    pub(crate) discard_log: DiscardLog,
    pub outboxes: Outboxes,
    /// Operations for the next journal write.
    pub ops: Vec<Op>,
    /// Scratch buffer for state machine effects; empty between commands.
    pub effects: Vec<Effect>,
    /// Counts not yet added to the node's totals.
    pub pending_counters: Counters,
    /// Memory used by the bodies of all queues of the shard.
    pub usage: MemoryUsage,
    /// The limits for `usage`.
    pub budget: MemoryUsage,
    /// The number of messages at the head of a classic queue's backlog that are not paged out.
    pub resident_messages: usize,
    /// The queue that pins each read buffer, oldest first.
    pub pinned_buffers: VecDeque<QueueId>,
    /// How far deliveries to one consumer may be ahead of its socket, in bytes.
    pub consumer_window: u32,
    pub memory: ShardMemory,
    pub journal: Arc<dyn ShardStorage>,
    pub inbox: Arc<Inbox>,
    pub shards: Arc<Shards>,
    pub router: Arc<Router>,
    pub cluster: Arc<dyn ClusterStatus>,
    /// How long a publish may wait for the leader of a quorum or remote classic queue.
    pub publish_timeout: Millis,
    /// How long a quorum queue may wait before it replicates consumer acknowledgements.
    pub ack_delay: Millis,
    pub reaper_requests: UnboundedSender<(QueueId, ReaperRequest)>,
    pub totals: Arc<Totals>,
    /// The confirms of the current batch, each with whether it must wait for a journal sync.
    pub batch_confirms: Vec<(PendingConfirms, bool)>,
    /// The replies that wait until the current batch and all earlier ones are durable.
    pub batch_replies: Vec<(ReplyTo, Reply)>,
    /// Commands that a queue has held back. The shard applies them after the current operation.
    pub resumed: Vec<Batch>,
    /// The durable watermark up to which confirms have been sent.
    pub durable_lsn: Lsn,
    /// Whether bodies were read from the journal, which may have overfilled the cache.
    pub bodies_loaded: bool,
    /// Shared by the virtual hosts without limits.
    background: Arc<BackgroundBudget>,
    /// The queues to flush at the end of the batch.
    pub(super) dirty: Vec<QueueId>,
    pub(super) deadlines: BTreeSet<(Timestamp, QueueId)>,
}

/// The limits and services of a shard. See [`ShardContext`] for the fields.
#[derive(Debug)]
pub struct ShardConfig {
    pub totals: Arc<Totals>,
    pub budget: MemoryUsage,
    pub resident_messages: usize,
    pub consumer_window: u32,
    pub memory: MemoryBudget,
    pub journal: Arc<dyn ShardStorage>,
    pub inbox: Arc<Inbox>,
    pub shards: Arc<Shards>,
    pub router: Arc<Router>,
    pub cluster: Arc<dyn ClusterStatus>,
    pub publish_timeout: Millis,
    pub ack_delay: Millis,
    pub reaper_requests: UnboundedSender<(QueueId, ReaperRequest)>,
}

impl ShardContext {
    /// Creates the context of an empty shard.
    pub fn new(config: ShardConfig) -> Self {
        Self {
            now: config.journal.now(),
            discards: Arc::clone(&config.totals.discards),
            discard_log: DiscardLog::default(),
            outboxes: Outboxes::default(),
            ops: Vec::new(),
            effects: Vec::new(),
            pending_counters: Counters::default(),
            usage: MemoryUsage::default(),
            pinned_buffers: VecDeque::new(),
            memory: ShardMemory::new(config.memory),
            budget: config.budget,
            resident_messages: config.resident_messages,
            consumer_window: config.consumer_window,
            journal: config.journal,
            inbox: config.inbox,
            shards: config.shards,
            router: config.router,
            cluster: config.cluster,
            publish_timeout: config.publish_timeout,
            ack_delay: config.ack_delay,
            reaper_requests: config.reaper_requests,
            totals: config.totals,
            batch_confirms: Vec::new(),
            batch_replies: Vec::new(),
            resumed: Vec::new(),
            durable_lsn: Lsn::default(),
            bodies_loaded: false,
            background: Arc::default(),
            dirty: Vec::new(),
            deadlines: BTreeSet::new(),
        }
    }

    /// The budget to which the queues of `vhost` charge their background work.
    pub fn background(&self, vhost: &str) -> Arc<BackgroundBudget> {
        Arc::clone(self.memory.budget.account(vhost).background().unwrap_or(&self.background))
    }

    /// Schedules a queue for flushing, unless `is_dirty` is set. The queue clears the flag when it
    /// is flushed.
    #[inline]
    pub fn mark_dirty(&mut self, queue: QueueId, is_dirty: &mut bool) {
        if !std::mem::replace(is_dirty, true) {
            self.dirty.push(queue);
        }
    }

    /// Replaces a queue's `current` deadline. The queue clears `current` when the deadline fires.
    pub fn set_deadline(
        &mut self,
        queue: QueueId,
        current: &mut Option<Timestamp>,
        next: Option<Timestamp>,
    ) {
        if *current != next {
            if let Some(old) = std::mem::replace(current, next) {
                self.deadlines.remove(&(old, queue));
            }
            self.deadlines.extend(next.map(|next| (next, queue)));
        }
    }

    /// Cancels the deadline and the pending flush of a removed queue.
    pub fn unschedule(&mut self, queue: QueueId, mut deadline: Option<Timestamp>) {
        self.set_deadline(queue, &mut deadline, None);
        self.dirty.retain(|dirty| *dirty != queue);
    }

    /// Whether a queue with `held` bytes of memory-only bodies must spill new transient messages
    /// to the journal.
    ///
    /// A queue may hold only a share of what is free, so that backlogs leave room for the queues
    /// that flow. Those without consumers get the least, because they may never give it back.
    pub fn should_spill(&self, held: u64, has_consumers: bool) -> bool {
        let (used, budget) = (self.usage.memory_only, self.budget.memory_only);
        let Some(free) = budget.checked_sub(used) else { return true };
        let is_plentiful = used <= budget / 4;
        held > if has_consumers || is_plentiful { free } else { free / IDLE_SHARE_DIVISOR }
    }

    /// Bytes that may be read ahead without overfilling the cache.
    pub fn cache_free_bytes(&self) -> u64 {
        self.budget.cached.saturating_sub(self.usage.cached)
    }

    /// Whether cached journalled bodies exceed their budget.
    pub(crate) fn should_evict(&self) -> bool {
        self.usage.cached > self.budget.cached
    }

    /// If too many read buffers are pinned, removes the oldest pin and returns the queue that must
    /// copy its bodies out of that buffer. Pinned buffers may use as much memory as the cache
    /// budget.
    pub(crate) fn pop_excess_pin(&mut self) -> Option<QueueId> {
        let max_buffers =
            (self.budget.cached / body_cache::READ_BUFFER_BYTES as u64).max(MIN_PINNED_BUFFERS);
        if self.pinned_buffers.len() as u64 <= max_buffers {
            return None;
        }
        self.pinned_buffers.pop_front()
    }

    pub fn ask_reaper(&self, queue: QueueId, request: ReaperRequest) {
        // The send fails only during shutdown.
        drop(self.reaper_requests.send((queue, request)));
    }
}
