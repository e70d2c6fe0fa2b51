//! Decides when each queue is checked, and limits the number of concurrent steps.
//!
//! ```text
//!          interval or trigger          a slot is free
//!  idle ────────────────────────► pass ────────────────► Task::Check(queue)
//!    ▲                            │ ▲                        │ Checked(plan)
//!    │    all queues checked     │ ├──────── no step ───────┤
//!    └────────────────────────────┘ │                        ▼
//!                                   └─ Finished(outcome) ─ Task::Perform(queue, step)
//! ```
//!
//! A pass checks every queue led by this node, pausing at the concurrency limit. Passes run
//! periodically and after *triggers* (changes that may affect all queues), which are debounced with
//! a bounded delay. A queue that had a step or a transient blocker is rechecked individually.
//!
//! Failed steps are retried with exponential backoff per queue, and the node on which an addition
//! failed is temporarily avoided for that queue. The backoff is reset when that node comes back up,
//! the config changes or an operator requests a pass. A step that never started is retried without
//! backoff.

use std::collections::{BTreeMap, BTreeSet};

use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};

use crate::plan::Plan;
use crate::step::Step;

pub mod stats;

use stats::{SchedulerStats, StatsCollector};

/// Maximum number of trigger intervals by which repeated triggers can postpone a pass.
pub const MAX_DEBOUNCE_INTERVALS: u64 = 10;

/// Intervals and concurrency limit of the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchedulerConfig {
    pub enabled: bool,
    /// Time between periodic passes, before jitter. At least 1 s.
    pub interval: Millis,
    /// Delay from a trigger to the next pass, and before rechecking a queue. Between 100 ms and
    /// `interval`.
    pub trigger_interval: Millis,
    /// Maximum number of concurrent steps, at least 1.
    pub concurrency: usize,
}

/// An input to the scheduler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    LeadershipGained(QueueId),
    /// This node no longer leads the queue, or the queue was deleted.
    LeadershipLost(QueueId),
    /// A change that may affect all queues: node availability, cluster membership, maintenance
    /// mode, policies or settings.
    Trigger,
    /// A change that affects one queue.
    QueueChanged(QueueId),
    /// A node came back up. Resets the backoff of queues whose steps failed on it.
    NodeUp(NodeId),
    /// Requests an immediate pass.
    RunNow,
    Reloaded(SchedulerConfig),
    /// The result of [`Task::Check`].
    Checked(QueueId, Box<Plan>),
    /// The result of [`Task::Perform`].
    Finished {
        queue: QueueId,
        step: Step,
        outcome: Outcome,
    },
}

/// The result of performing a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The step failed, or its result is unknown.
    Failed,
    /// A transient condition prevented the step: the leadership check timed out, or another change
    /// was in progress.
    NotStarted,
}

/// Work for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Compute a plan for the queue and report [`Event::Checked`].
    Check(QueueId),
    /// Perform the step and report [`Event::Finished`].
    Perform(QueueId, Step),
}

/// Schedules reconciliation of the queues led by this node.
///
/// The driver reports events with [`Self::on_event`], drains [`Self::next_task`] and sleeps until
/// [`Self::deadline`].
#[derive(Debug, Clone)]
pub struct Scheduler {
    config: SchedulerConfig,
    queues: BTreeMap<QueueId, QueueState>,
    /// Queues that are due to be checked.
    pending: BTreeSet<QueueId>,
    checking: BTreeSet<QueueId>,
    running: BTreeSet<QueueId>,
    /// Planned steps that the driver has not taken yet.
    ready: BTreeMap<QueueId, Step>,
    /// Individual rechecks, ordered by due time.
    rechecks: BTreeSet<(Timestamp, QueueId)>,
    /// `None` if no pass is scheduled.
    next_pass: Option<Timestamp>,
    /// Start of the current debounce window.
    first_trigger: Option<Timestamp>,
    /// `None` between passes.
    pass_started: Option<Timestamp>,
    /// Adjustment of the pass interval in thousandths, from -100 to 100.
    jitter: i16,
    stats: StatsCollector,
}

/// Scheduling state of a queue led by this node.
#[derive(Debug, Clone, Default)]
struct QueueState {
    /// Number of consecutive failures.
    failures: u32,
    /// End of the current backoff.
    not_before: Timestamp,
    /// Nodes on which adding a member failed, with the time until which they are avoided.
    failed_nodes: BTreeMap<NodeId, Timestamp>,
    /// The time of this queue's entry in `Scheduler::rechecks`.
    recheck_at: Option<Timestamp>,
}

impl QueueState {
    fn reset_backoff(&mut self) {
        self.failures = 0;
        self.not_before = Timestamp(0);
        self.failed_nodes.clear();
    }
}

impl Scheduler {
    /// Creates a scheduler without queues. The first pass starts after the interval, adjusted by
    /// `jitter` thousandths (-100 to 100).
    pub fn new(now: Timestamp, config: SchedulerConfig, jitter: i16) -> Self {
        let mut scheduler = Self {
            config,
            queues: BTreeMap::new(),
            pending: BTreeSet::new(),
            checking: BTreeSet::new(),
            running: BTreeSet::new(),
            ready: BTreeMap::new(),
            rechecks: BTreeSet::new(),
            next_pass: None,
            first_trigger: None,
            pass_started: None,
            jitter,
            stats: StatsCollector::default(),
        };
        scheduler.schedule_next_pass(now);
        scheduler
    }

    /// Handles an event. Pass a fresh random `jitter` with each call (see [`Scheduler::new`]).
    pub fn on_event(&mut self, now: Timestamp, event: Event, jitter: i16) {
        self.jitter = jitter.clamp(-100, 100);
        match event {
            Event::LeadershipGained(queue) => {
                self.queues.entry(queue).or_default();
                self.schedule_recheck(now, queue);
            }
            Event::LeadershipLost(queue) => self.remove_queue(queue),
            Event::Trigger => self.trigger(now),
            Event::QueueChanged(queue) => self.schedule_recheck(now, queue),
            Event::NodeUp(node) => {
                for (queue, state) in &mut self.queues {
                    if state.failed_nodes.remove(&node).is_none() {
                        continue;
                    }
                    state.reset_backoff();
                    let sooner = now + self.config.trigger_interval;
                    if let Some(at) = state.recheck_at.filter(|at| *at > sooner) {
                        // The recheck was delayed by the backoff; bring it forward.
                        self.rechecks.remove(&(at, *queue));
                        self.rechecks.insert((sooner, *queue));
                        state.recheck_at = Some(sooner);
                    }
                }
            }
            Event::RunNow => {
                if self.config.enabled {
                    // An explicit request overrides any backoff.
                    self.queues.values_mut().for_each(QueueState::reset_backoff);
                    self.next_pass = Some(now);
                }
            }
            Event::Reloaded(config) => self.reload(now, config),
            Event::Checked(queue, plan) => self.on_checked(now, queue, &plan),
            Event::Finished { queue, step, outcome } => {
                self.on_finished(now, queue, &step, outcome);
            }
        }
        self.finish_pass_if_done(now);
    }

    /// Returns the next due task. Call repeatedly until it returns `None`.
    pub fn next_task(&mut self, now: Timestamp) -> Option<Task> {
        self.enqueue_due(now);
        if let Some((queue, step)) = self.ready.pop_first() {
            self.running.insert(queue);
            return Some(Task::Perform(queue, step));
        }
        if self.running.len() + self.checking.len() >= self.config.concurrency.max(1) {
            return None;
        }
        while let Some(queue) = self.pending.pop_first() {
            let Some(state) = self.queues.get(&queue) else { continue };
            if self.running.contains(&queue) {
                // The queue is rechecked when its step finishes.
                continue;
            }
            if state.not_before > now {
                let until = state.not_before;
                self.schedule_at(queue, until);
                continue;
            }
            self.checking.insert(queue);
            return Some(Task::Check(queue));
        }
        self.finish_pass_if_done(now);
        None
    }

    /// The time at which to call [`Scheduler::next_task`] if no event arrives.
    pub fn deadline(&self) -> Option<Timestamp> {
        let next_recheck = self.rechecks.first().map(|(at, _)| *at);
        // Passes do not overlap.
        let next_pass = self.next_pass.filter(|_| self.pass_started.is_none());
        [next_recheck, next_pass].into_iter().flatten().min()
    }

    /// The nodes currently avoided for `queue` after failed steps.
    pub fn failed_nodes(&self, now: Timestamp, queue: QueueId) -> Vec<NodeId> {
        let state = self.queues.get(&queue);
        let failed = state.into_iter().flat_map(|state| &state.failed_nodes);
        failed.filter(|(_, until)| **until > now).map(|(node, _)| *node).collect()
    }

    pub fn is_leader(&self, queue: QueueId) -> bool {
        self.queues.contains_key(&queue)
    }

    pub fn stats(&self) -> SchedulerStats {
        SchedulerStats {
            queues: self.queues.len() as u64,
            running: self.running.len() as u64,
            waiting: self.pending.len() as u64,
            next_pass: self.next_pass,
            ..self.stats.snapshot()
        }
    }

    fn trigger(&mut self, now: Timestamp) {
        if !self.config.enabled {
            return;
        }
        let first = *self.first_trigger.get_or_insert(now);
        let delay = self.config.trigger_interval;
        let latest = first + Millis(delay.0.saturating_mul(MAX_DEBOUNCE_INTERVALS));
        let at = (now + delay).min(latest);
        self.next_pass = Some(at);
    }

    fn reload(&mut self, now: Timestamp, config: SchedulerConfig) {
        self.config = config;
        self.first_trigger = None;
        if config.enabled {
            self.queues.values_mut().for_each(QueueState::reset_backoff);
            self.next_pass = None;
            self.trigger(now);
            return;
        }
        // Running steps are left for the driver to finish.
        self.next_pass = None;
        self.pass_started = None;
        self.pending.clear();
        self.ready.clear();
        self.rechecks.clear();
        for state in self.queues.values_mut() {
            *state = QueueState::default();
        }
        self.stats.on_disabled();
    }

    fn schedule_recheck(&mut self, now: Timestamp, queue: QueueId) {
        self.schedule_at(queue, now + self.config.trigger_interval);
    }

    fn schedule_at(&mut self, queue: QueueId, until: Timestamp) {
        if !self.config.enabled {
            return;
        }
        let Some(state) = self.queues.get_mut(&queue) else { return };
        // Keep the earlier time, so that repeated events cannot postpone the recheck indefinitely.
        if state.recheck_at.is_some_and(|at| at <= until) {
            return;
        }
        if let Some(at) = state.recheck_at.replace(until) {
            self.rechecks.remove(&(at, queue));
        }
        self.rechecks.insert((until, queue));
    }

    fn remove_queue(&mut self, queue: QueueId) {
        if let Some(at) = self.queues.remove(&queue).and_then(|state| state.recheck_at) {
            self.rechecks.remove(&(at, queue));
        }
        self.pending.remove(&queue);
        // The driver may respond to `Check` with `LeadershipLost`, which must free the slot.
        self.checking.remove(&queue);
        self.ready.remove(&queue);
        self.stats.remove_queue(queue);
    }

    /// Enqueues due rechecks, and starts a pass if one is due.
    fn enqueue_due(&mut self, now: Timestamp) {
        while let Some((at, queue)) = self.rechecks.first().copied().filter(|(at, _)| *at <= now) {
            self.rechecks.remove(&(at, queue));
            if let Some(state) = self.queues.get_mut(&queue) {
                state.recheck_at = None;
                self.pending.insert(queue);
            }
        }
        if self.pass_started.is_none() && self.next_pass.is_some_and(|next_pass| next_pass <= now) {
            self.pass_started = Some(now);
            self.next_pass = None;
            self.first_trigger = None;
            self.pending.extend(self.queues.keys().copied());
        }
    }

    fn on_checked(&mut self, now: Timestamp, queue: QueueId, plan: &Plan) {
        let was_checking = self.checking.remove(&queue);
        if !was_checking || !self.config.enabled || !self.queues.contains_key(&queue) {
            return;
        }
        self.stats.on_checked(queue, plan);
        if let Some(step) = &plan.step {
            self.ready.insert(queue, step.clone());
        }
        if !plan.is_idle() {
            self.schedule_recheck(now, queue);
        }
    }

    fn on_finished(&mut self, now: Timestamp, queue: QueueId, step: &Step, outcome: Outcome) {
        self.running.remove(&queue);
        self.stats.on_finished(step.action.kind(), outcome);
        let (min_delay, max_delay) = (self.config.trigger_interval, self.config.interval);
        let Some(state) = self.queues.get_mut(&queue) else { return };
        match outcome {
            Outcome::Done => {
                state.failures = 0;
                state.not_before = Timestamp(0);
                state.failed_nodes.retain(|_, until| *until > now);
                self.schedule_recheck(now, queue);
            }
            Outcome::NotStarted => self.schedule_recheck(now, queue),
            Outcome::Failed => {
                let factor = 1_u64 << state.failures.min(20);
                let delay = Millis(min_delay.0.saturating_mul(factor).min(max_delay.0));
                state.failures += 1;
                state.not_before = now + delay;
                if let Some(node) = step.action.target_node() {
                    // Avoid the node for longer than the backoff, so that the retry picks another
                    // node.
                    let delay = Millis(delay.0.saturating_mul(2).min(max_delay.0));
                    state.failed_nodes.insert(node, now + delay);
                }
                let until = state.not_before;
                self.schedule_at(queue, until);
            }
        }
    }

    /// Ends the pass once every queue has been checked, without waiting for running steps.
    fn finish_pass_if_done(&mut self, now: Timestamp) {
        if !self.pending.is_empty() || !self.checking.is_empty() || !self.ready.is_empty() {
            return;
        }
        let Some(started) = self.pass_started.take() else { return };
        self.stats.on_pass_finished(now, started);
        // A trigger during the pass may have scheduled the next pass already.
        if self.next_pass.is_none() {
            self.schedule_next_pass(now);
        }
    }

    fn schedule_next_pass(&mut self, now: Timestamp) {
        if !self.config.enabled {
            self.next_pass = None;
            return;
        }
        let delay = i128::from(self.config.interval.0);
        let delay = delay + delay * i128::from(self.jitter) / 1000;
        self.next_pass = Some(now + Millis(u64::try_from(delay).unwrap_or(u64::MAX)));
    }
}
