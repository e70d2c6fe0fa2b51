//! Reservations by the queues of a shard. A shard cannot block, so a queue that finds a pool full
//! is put on a wait list and resumed in a later turn, in FIFO order.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use budget::{MemoryBudget, Pool, Reservation, Reserve};
use model::id::QueueId;

use super::desk::Desk;
use super::{Shard, busy};
use crate::inbox::Inbox;

/// The pools that queues wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Reads,
    DeadLetters,
}

/// A shard's access to the memory budget of the node.
#[derive(Debug, Default)]
pub(crate) struct ShardMemory {
    pub(crate) budget: MemoryBudget,
    waiting: [WaitList; 2],
}

#[derive(Debug, Default)]
struct WaitList {
    order: VecDeque<QueueId>,
    members: BTreeSet<QueueId>,
    /// The queue that is being resumed, which goes ahead of the list.
    resumed: Option<QueueId>,
    /// An empty request that wakes the shard when the pool has room.
    probe: Option<Reserve>,
}

impl ShardMemory {
    pub(crate) fn new(budget: MemoryBudget) -> Self {
        Self { budget, waiting: Default::default() }
    }

    /// Whether `queue` is on the wait list, in which case it will be resumed.
    pub(crate) fn is_waiting(&self, purpose: Purpose, queue: QueueId) -> bool {
        self.waiting[purpose as usize].members.contains(&queue)
    }

    fn parts(&mut self, purpose: Purpose) -> (&Pool, &mut WaitList) {
        let pool = match purpose {
            Purpose::Reads => &self.budget.reads,
            Purpose::DeadLetters => &self.budget.dead_letters,
        };
        (pool, &mut self.waiting[purpose as usize])
    }
}

impl std::task::Wake for Inbox {
    fn wake(self: Arc<Self>) {
        Inbox::wake(&self);
    }
}

impl Desk {
    /// Reserves `bytes` for `queue`. After `None`, the queue's `resume` method is called once the
    /// pool has room.
    pub(crate) fn reserve(
        &mut self,
        purpose: Purpose,
        queue: QueueId,
        bytes: u64,
    ) -> Option<Reservation> {
        let (pool, list) = self.memory.parts(purpose);
        let is_first = list.order.is_empty() || list.resumed == Some(queue);
        let reservation = is_first.then(|| pool.try_reserve(bytes)).flatten();
        if reservation.is_none() && list.members.insert(queue) {
            list.order.push_back(queue);
            // The next turn registers the shard with the pool.
            self.inbox.wake();
        }
        reservation
    }

    /// The next waiting queue if the pool has room; otherwise the pool will wake the shard.
    fn next_to_resume(&mut self, purpose: Purpose) -> Option<QueueId> {
        let (pool, list) = self.memory.parts(purpose);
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

impl Shard {
    /// Resumes queues that wait for memory, while their pool has room.
    pub(super) fn resume_waiting(&mut self) {
        for purpose in [Purpose::Reads, Purpose::DeadLetters] {
            while let Some(id) = self.desk.next_to_resume(purpose) {
                match busy(&mut self.cluster, &mut self.busy, id) {
                    Some(queue) => queue.resume(&mut self.desk),
                    None => self.follow_up(id, super::Slot::resume),
                }
            }
        }
    }
}
