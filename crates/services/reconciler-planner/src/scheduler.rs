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
//! Failed optional steps are retried with exponential backoff per queue, and the node on which an addition
//! failed is temporarily avoided for that queue. The backoff is reset when that node comes back up,
//! the config changes or an operator requests a pass. A step that never started is retried without
//! backoff.
//!
//! Mandatory steps must not wait for any of this. A *scan* looks for them in all queues, right after
//! most events and otherwise every few seconds, even if reconciliation is disabled. They have slots
//! of their own, and one that fails is retried by the next scan. A queue runs one step at a time.

use std::collections::{BTreeMap, BTreeSet};

use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};

use crate::blocker::Blocker;
use crate::plan::Plan;
use crate::step::Step;

pub mod stats;

use stats::SchedulerStats;

/// Maximum number of trigger intervals by which repeated triggers can postpone a pass.
pub const MAX_DEBOUNCE_INTERVALS: u64 = 10;
/// Maximum number of concurrent mandatory steps.
pub const MANDATORY_CONCURRENCY: usize = 8;
/// Scanning many queues is expensive, so the time between scans grows with their number.
const SCAN_INTERVAL_PER_QUEUE: Millis = Millis(3);
const MIN_SCAN_INTERVAL: Millis = Millis(5_000);
const MAX_SCAN_INTERVAL: Millis = Millis(30_000);
/// An event starts a scan after this fraction of the interval, which is 100 ms for few queues.
const SCAN_DEBOUNCE_DIVISOR: u64 = 50;

/// Intervals and concurrency limit of the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchedulerConfig {
    /// Whether passes run. Scans always do.
    pub enabled: bool,
    /// Time between periodic passes, before jitter. At least 1 s.
    pub interval: Millis,
    /// Delay from a trigger to the next pass, and before rechecking a queue. Between 100 ms and
    /// `interval`.
    pub trigger_interval: Millis,
    /// Maximum number of concurrent optional steps, at least 1.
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
    /// A node came back up. Resets the backoff of queues whose steps failed on it.
    NodeUp(NodeId),
    /// Requests an immediate pass.
    RunNow,
    Reloaded(SchedulerConfig),
    /// The result of [`Task::Check`].
    Checked(QueueId, Box<Plan>),
    /// The result of [`Task::Scan`]: the mandatory steps of each queue that has any.
    Scanned(BTreeMap<QueueId, Vec<Step>>),
    /// The result of [`Task::Perform`].
    Finished(QueueId, Outcome),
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
    /// Plan the mandatory steps of all queues and report [`Event::Scanned`].
    Scan,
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
    /// The step that each queue is running.
    running: BTreeMap<QueueId, Step>,
    /// Optional steps that the driver has not taken yet.
    ready: BTreeMap<QueueId, Step>,
    /// The mandatory steps of the last scan that wait for a slot.
    mandatory: BTreeMap<QueueId, Vec<Step>>,
    /// Number of failed mandatory steps of each queue that still needs one.
    mandatory_failures: BTreeMap<QueueId, usize>,
    next_scan: Timestamp,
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
    /// Only the counters are kept up to date.
    stats: SchedulerStats,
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
    /// The result of the last check.
    blockers: BTreeSet<&'static str>,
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
            running: BTreeMap::new(),
            mandatory: BTreeMap::new(),
            mandatory_failures: BTreeMap::new(),
            next_scan: now + MIN_SCAN_INTERVAL,
            ready: BTreeMap::new(),
            rechecks: BTreeSet::new(),
            next_pass: None,
            first_trigger: None,
            pass_started: None,
            jitter,
            stats: SchedulerStats::default(),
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
                self.request_scan(now);
            }
            Event::LeadershipLost(queue) => self.remove_queue(queue),
            Event::Trigger => {
                self.trigger(now);
                self.request_scan(now);
            }
            Event::NodeUp(node) => {
                let mut failed = Vec::new();
                for (queue, state) in &mut self.queues {
                    if state.failed_nodes.contains_key(&node) {
                        state.reset_backoff();
                        failed.push(*queue);
                    }
                }
                for queue in failed {
                    self.schedule_recheck(now, queue);
                }
            }
            Event::RunNow => {
                self.request_scan(now);
                if self.config.enabled {
                    // An explicit request overrides any backoff.
                    self.queues.values_mut().for_each(QueueState::reset_backoff);
                    self.next_pass = Some(now);
                }
            }
            Event::Reloaded(config) => self.reload(now, config),
            Event::Checked(queue, plan) => self.on_checked(now, queue, &plan),
            Event::Scanned(steps) => self.on_scanned(now, steps),
            Event::Finished(queue, outcome) => self.on_finished(now, queue, outcome),
        }
        self.finish_pass_if_done(now);
    }

    /// Returns the next due task. Call repeatedly until it returns `None`.
    pub fn next_task(&mut self, now: Timestamp) -> Option<Task> {
        self.enqueue_due(now);
        let mandatory = self.running.values().filter(|step| step.is_mandatory()).count();
        if let Some((queue, step)) =
            self.ready.pop_first().or_else(|| self.next_mandatory(mandatory))
        {
            self.running.insert(queue, step.clone());
            return Some(Task::Perform(queue, step));
        }
        if self.next_scan <= now {
            self.next_scan = now + self.scan_interval();
            return Some(Task::Scan);
        }
        if self.running.len() - mandatory + self.checking.len() >= self.config.concurrency.max(1) {
            return None;
        }
        while let Some(queue) = self.pending.pop_first() {
            let Some(state) = self.queues.get(&queue) else { continue };
            if self.running.contains_key(&queue) {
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
    pub fn deadline(&self) -> Timestamp {
        self.next_check().map_or(self.next_scan, |at| at.min(self.next_scan))
    }

    /// The time of the next pass or recheck, if one is scheduled.
    pub fn next_check(&self) -> Option<Timestamp> {
        let next_recheck = self.rechecks.first().map(|(at, _)| *at);
        // Passes do not overlap.
        let next_pass = self.next_pass.filter(|_| self.pass_started.is_none());
        [next_recheck, next_pass].into_iter().flatten().min()
    }

    /// The nodes on which an optional step of `queue` failed recently.
    pub fn failed_nodes(&self, now: Timestamp, queue: QueueId) -> Vec<NodeId> {
        let state = self.queues.get(&queue);
        let failed = state.into_iter().flat_map(|state| &state.failed_nodes);
        failed.filter(|(_, until)| **until > now).map(|(node, _)| *node).collect()
    }

    pub fn is_leader(&self, queue: QueueId) -> bool {
        self.queues.contains_key(&queue)
    }

    pub fn stats(&self) -> SchedulerStats {
        let mut blocked = BTreeMap::new();
        for kind in self.queues.values().flat_map(|state| &state.blockers) {
            *blocked.entry(*kind).or_insert(0) += 1;
        }
        SchedulerStats {
            queues: self.queues.len() as u64,
            blocked,
            running: self.running.len() as u64,
            waiting: self.pending.len() as u64,
            next_pass: self.next_pass,
            ..self.stats.clone()
        }
    }

    fn scan_interval(&self) -> Millis {
        let interval = Millis(SCAN_INTERVAL_PER_QUEUE.0 * self.queues.len() as u64);
        interval.clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)
    }

    fn request_scan(&mut self, now: Timestamp) {
        let delay = Millis(self.scan_interval().0 / SCAN_DEBOUNCE_DIVISOR);
        self.next_scan = self.next_scan.min(now + delay);
    }

    fn on_scanned(&mut self, now: Timestamp, steps: BTreeMap<QueueId, Vec<Step>>) {
        self.mandatory_failures
            .retain(|queue, _| steps.contains_key(queue) || self.running.contains_key(queue));
        if !steps.is_empty() {
            self.next_scan = self.next_scan.min(now + MIN_SCAN_INTERVAL);
        }
        self.mandatory = steps;
    }

    /// Takes a waiting mandatory step, unless the `running` ones use all slots.
    fn next_mandatory(&mut self, running: usize) -> Option<(QueueId, Step)> {
        if running >= MANDATORY_CONCURRENCY {
            return None;
        }
        // A later scan finds the steps of a queue that is busy now.
        let mut waiting = std::iter::from_fn(|| self.mandatory.pop_first());
        let (queue, steps) = waiting.find(|(queue, _)| !self.running.contains_key(queue))?;
        // The steps take turns, so that one that keeps failing does not hold up the others.
        let failures = self.mandatory_failures.get(&queue).copied().unwrap_or(0);
        Some((queue, steps.into_iter().cycle().nth(failures)?))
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
        self.mandatory.remove(&queue);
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
        let is_wanted = self.checking.remove(&queue) && self.config.enabled;
        let Some(state) = self.queues.get_mut(&queue).filter(|_| is_wanted) else { return };
        self.stats.checked += 1;
        state.blockers = plan.blockers.iter().map(Blocker::kind).collect();
        // Mandatory steps go first, unless they fail: the optional step may be what they need.
        let has_failed = self.mandatory_failures.contains_key(&queue);
        match if has_failed { plan.steps.last() } else { plan.steps.first() } {
            Some(step) if !step.is_mandatory() => drop(self.ready.insert(queue, step.clone())),
            Some(_) if !has_failed => self.request_scan(now),
            Some(_) | None => {}
        }
        if !plan.is_idle() {
            self.schedule_recheck(now, queue);
        }
    }

    fn on_finished(&mut self, now: Timestamp, queue: QueueId, outcome: Outcome) {
        let Some(step) = self.running.remove(&queue) else { return };
        match outcome {
            Outcome::Done => *self.stats.done.entry(step.action.kind()).or_insert(0) += 1,
            Outcome::Failed => *self.stats.failed.entry(step.action.kind()).or_insert(0) += 1,
            Outcome::NotStarted => {}
        }
        let (min_delay, max_delay) = (self.config.trigger_interval, self.config.interval);
        let Some(state) = self.queues.get_mut(&queue) else { return };
        match outcome {
            Outcome::Done if step.is_mandatory() => {
                self.request_scan(now);
                self.schedule_recheck(now, queue);
            }
            Outcome::Failed if step.is_mandatory() => {
                let failures = self.mandatory_failures.entry(queue).or_insert(0);
                *failures += 1;
                // Slow retries could keep the queue busy whenever a later check is due.
                let at = if *failures > 1 { now } else { now + min_delay };
                self.schedule_at(queue, at);
            }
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
                for node in step.action.target_nodes() {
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
        self.stats.passes += 1;
        self.stats.last_pass = Some(now);
        self.stats.last_duration = Some(Millis(now.0.saturating_sub(started.0)));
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
