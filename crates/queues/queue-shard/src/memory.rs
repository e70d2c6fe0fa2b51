//! Memory reservations by the queues of a shard. A shard cannot block, so a queue that finds a pool
//! full is put on a wait list and resumed in a later batch, in FIFO order.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use model::id::QueueId;
use runtime::memory::{MemoryBudget, Pool, Reservation, Reserve};

use super::context::ShardContext;
use crate::inbox::Inbox;

/// The pools that queues wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolKind {
    Reads,
    DeadLetters,
}

/// A shard's access to the memory budget of the node.
#[derive(Debug, Default)]
pub struct ShardMemory {
    pub budget: MemoryBudget,
    waiting: [WaitList; 2],
}

#[derive(Debug, Default)]
struct WaitList {
    order: VecDeque<QueueId>,
    members: BTreeSet<QueueId>,
    /// The queue that is being resumed, which goes ahead of the list.
    resumed: Option<QueueId>,
    /// A zero-byte request that wakes the shard when the pool has capacity.
    probe: Option<Reserve>,
}

impl ShardMemory {
    pub fn new(budget: MemoryBudget) -> Self {
        Self { budget, waiting: Default::default() }
    }

    /// Whether `queue` is on the wait list, in which case it will be resumed.
    pub fn is_waiting(&self, kind: PoolKind, queue: QueueId) -> bool {
        self.waiting[kind as usize].members.contains(&queue)
    }

    fn pool_and_wait_list(&mut self, kind: PoolKind) -> (&Pool, &mut WaitList) {
        let pool = match kind {
            PoolKind::Reads => &self.budget.reads,
            PoolKind::DeadLetters => &self.budget.dead_letters,
        };
        (pool, &mut self.waiting[kind as usize])
    }
}

impl std::task::Wake for Inbox {
    fn wake(self: Arc<Self>) {
        Inbox::wake(&self);
    }
}

impl ShardContext {
    /// Reserves `bytes` for `queue`. If this returns `None`, the queue receives `QueueOp::Resume`
    /// once the pool has capacity.
    pub fn reserve(&mut self, kind: PoolKind, queue: QueueId, bytes: u64) -> Option<Reservation> {
        let (pool, list) = self.memory.pool_and_wait_list(kind);
        let is_first = list.order.is_empty() || list.resumed == Some(queue);
        let reservation = is_first.then(|| pool.try_reserve(bytes)).flatten();
        if reservation.is_none() && list.members.insert(queue) {
            list.order.push_back(queue);
            // The next batch registers the shard's waker with the pool.
            self.inbox.wake();
        }
        reservation
    }

    /// Pops the next waiting queue if the pool has capacity; otherwise the pool will wake the
    /// shard.
    pub(super) fn next_to_resume(&mut self, kind: PoolKind) -> Option<QueueId> {
        let (pool, list) = self.memory.pool_and_wait_list(kind);
        list.resumed = None;
        let queue = *list.order.front()?;
        let waker = Waker::from(Arc::clone(&self.inbox));
        let probe = Pin::new(list.probe.get_or_insert_with(|| pool.reserve(0)));
        if probe.poll(&mut Context::from_waker(&waker)).is_pending() {
            return None;
        }
        list.probe = None;
        list.members.remove(&queue);
        list.resumed = list.order.pop_front();
        list.resumed
    }
}
