//! Bounds the memory of publishes that wait for an unresponsive queue.
//!
//! They outlive their connections, and a publisher that reconnects gets a new window. So they share
//! one pool, and while that is full, each such queue holds its further publishes.

use std::sync::Arc;

use model::id::QueueId;
use model::time::{Millis, Timestamp};
use runtime::memory::Reservation;

use crate::cluster_status::ClusterStatus;
use crate::context::ShardContext;
use crate::rpc::client::QueueClient;

/// How long a publish waits before its queue counts as stalled.
const STALL_THRESHOLD: Millis = Millis(1000);
/// The time between two sums of the waiting publishes.
const COUNT_INTERVAL: Millis = Millis(100);

/// A queue whose oldest publish has waited for longer than [`STALL_THRESHOLD`].
#[derive(Debug)]
pub(super) struct Stall {
    memory: Reservation,
    next_count_at: Timestamp,
    hold: Option<Hold>,
}

/// Holds the publishes to a queue until it is dropped.
#[derive(Debug)]
struct Hold(Arc<dyn ClusterStatus>, QueueId);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.set_stalled(self.1, false);
    }
}

/// Begins, updates or ends the stall of a queue. Call at the end of each batch.
pub(super) fn update(
    stall: &mut Option<Stall>,
    cx: &ShardContext,
    queue: QueueId,
    client: &QueueClient,
) {
    if client.waiting_publishes().next().is_none_or(|(_, since)| cx.now < since + STALL_THRESHOLD) {
        *stall = None;
        return;
    }
    let pool = &cx.memory.budget.stalled;
    let new = || Stall { memory: pool.charge(0), next_count_at: cx.now, hold: None };
    let stall = stall.get_or_insert_with(new);
    if cx.now < stall.next_count_at {
        return;
    }
    stall.next_count_at = cx.now + COUNT_INTERVAL;
    stall.memory.resize(client.waiting_publishes().map(|(bytes, _)| bytes as u64).sum());
    if !pool.is_full() {
        stall.hold = None;
    } else if stall.hold.is_none() {
        cx.cluster.set_stalled(queue, true);
        stall.hold = Some(Hold(Arc::clone(&cx.cluster), queue));
    }
}
