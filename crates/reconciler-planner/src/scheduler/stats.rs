//! Scheduler statistics.

use std::collections::{BTreeMap, BTreeSet};

use model::id::QueueId;
use model::time::{Millis, Timestamp};

use crate::blocker::{Blocker, BlockerKind};
use crate::plan::Plan;
use crate::scheduler::Outcome;
use crate::step::ActionKind;

/// Reconciliation statistics of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SchedulerStats {
    /// Number of queues led by this node.
    pub queues: u64,
    /// Queues that had fewer voters than their target when last checked.
    pub below_target: u64,
    /// Number of blocked queues by blocker.
    pub blocked: BTreeMap<BlockerKind, u64>,
    /// Steps completed since the node started.
    pub done: BTreeMap<ActionKind, u64>,
    /// Steps that failed since the node started.
    pub failed: BTreeMap<ActionKind, u64>,
    /// Steps in progress.
    pub running: u64,
    /// Queues waiting to be checked.
    pub waiting: u64,
    /// Queue checks since the node started.
    pub checked: u64,
    /// Passes over all queues since the node started.
    pub passes: u64,
    /// End time of the last pass.
    pub last_pass: Option<Timestamp>,
    /// Duration of the last pass.
    pub last_duration: Option<Millis>,
    /// Start time of the next pass. `None` if disabled, or not yet scheduled during a pass.
    pub next_pass: Option<Timestamp>,
}

/// Accumulates [`SchedulerStats`].
#[derive(Debug, Clone, Default)]
pub struct StatsCollector {
    counts: SchedulerStats,
    below_target: BTreeSet<QueueId>,
    blocked: BTreeMap<QueueId, Vec<BlockerKind>>,
}

impl StatsCollector {
    pub(super) fn snapshot(&self) -> SchedulerStats {
        let mut blocked = BTreeMap::new();
        for kind in self.blocked.values().flatten() {
            *blocked.entry(*kind).or_insert(0) += 1;
        }
        SchedulerStats {
            below_target: self.below_target.len() as u64,
            blocked,
            ..self.counts.clone()
        }
    }

    pub(super) fn on_checked(&mut self, queue: QueueId, plan: &Plan) {
        self.counts.checked += 1;
        if plan.is_below_target() {
            self.below_target.insert(queue);
        } else {
            self.below_target.remove(&queue);
        }
        let mut kinds: Vec<_> = plan.blockers.iter().map(Blocker::kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        if kinds.is_empty() {
            self.blocked.remove(&queue);
        } else {
            self.blocked.insert(queue, kinds);
        }
    }

    pub(super) fn on_finished(&mut self, kind: ActionKind, outcome: Outcome) {
        let counts = match outcome {
            Outcome::Done => &mut self.counts.done,
            Outcome::Failed => &mut self.counts.failed,
            Outcome::NotStarted => return,
        };
        *counts.entry(kind).or_insert(0) += 1;
    }

    pub(super) fn on_pass_finished(&mut self, now: Timestamp, started: Timestamp) {
        self.counts.passes += 1;
        self.counts.last_pass = Some(now);
        self.counts.last_duration = Some(Millis(now.0.saturating_sub(started.0)));
    }

    pub(super) fn remove_queue(&mut self, queue: QueueId) {
        self.below_target.remove(&queue);
        self.blocked.remove(&queue);
    }

    /// Clears the per-queue gauges and keeps the counters.
    pub(super) fn on_disabled(&mut self) {
        self.below_target.clear();
        self.blocked.clear();
    }
}
