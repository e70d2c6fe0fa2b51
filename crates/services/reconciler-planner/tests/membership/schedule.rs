//! Scheduler tests.

use std::collections::BTreeMap;

use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};
use reconciler_planner::blocker::Blocker;
use reconciler_planner::observed::NodeLabel;
use reconciler_planner::plan::Plan;
use reconciler_planner::scheduler::{
    Event, MANDATORY_CONCURRENCY, MAX_DEBOUNCE_INTERVALS, Outcome, Scheduler, SchedulerConfig, Task,
};
use reconciler_planner::step::{Action, Step, StepReason};

const INTERVAL: u64 = 3_600_000;
const TRIGGER_INTERVAL: u64 = 10_000;

const CONFIG: SchedulerConfig = SchedulerConfig {
    enabled: true,
    interval: Millis(INTERVAL),
    trigger_interval: Millis(TRIGGER_INTERVAL),
    concurrency: 2,
};

/// A scheduler with a simulated clock.
struct Harness {
    scheduler: Scheduler,
    now: u64,
}

impl Harness {
    fn new(config: SchedulerConfig) -> Self {
        Self { scheduler: Scheduler::new(Timestamp(0), config, 0), now: 0 }
    }

    /// A scheduler that leads `queues` queues and has checked each once.
    fn with_idle_queues(queues: u64) -> Self {
        let mut harness = Self::new(CONFIG);
        for queue in 0..queues {
            harness.on_event(Event::LeadershipGained(QueueId(queue)));
        }
        harness.advance_to_deadline();
        assert_eq!(harness.check_all(&idle()), (0..queues).collect::<Vec<_>>());
        harness
    }

    fn on_event(&mut self, event: Event) {
        self.scheduler.on_event(Timestamp(self.now), event, 0);
    }

    /// Returns the next task other than a scan. Scans find nothing.
    fn next_task(&mut self) -> Option<Task> {
        match self.scheduler.next_task(Timestamp(self.now))? {
            Task::Scan => {
                self.on_event(Event::Scanned(BTreeMap::new()));
                self.next_task()
            }
            task => Some(task),
        }
    }

    /// Waits for the next scan, in which each of `queues` needs `steps`. Returns the time waited.
    fn scan(&mut self, queues: std::ops::Range<u64>, steps: &[Step]) -> u64 {
        let started = self.now;
        loop {
            match self.scheduler.next_task(Timestamp(self.now)) {
                None => self.now = self.scheduler.deadline().0,
                Some(Task::Scan) => break,
                Some(task) => panic!("{task:?}"),
            }
        }
        self.on_event(Event::Scanned(queues.map(|id| (QueueId(id), steps.to_vec())).collect()));
        self.now - started
    }

    fn advance_to_deadline(&mut self) {
        self.now = self.scheduler.next_check().expect("a deadline is set").0;
    }

    /// Responds to every due check with `plan`, and returns the queue IDs.
    fn check_all(&mut self, plan: &Plan) -> Vec<u64> {
        let mut checked = Vec::new();
        while let Some(task) = self.next_task() {
            let Task::Check(queue) = task else { panic!("{task:?}") };
            checked.push(queue.0);
            self.on_event(Event::Checked(queue, Box::new(plan.clone())));
        }
        checked
    }

    fn check(&mut self, plan: &Plan) -> Option<u64> {
        let Some(Task::Check(queue)) = self.next_task() else { return None };
        self.on_event(Event::Checked(queue, Box::new(plan.clone())));
        Some(queue.0)
    }

    fn perform(&mut self) -> Option<(u64, Step)> {
        match self.next_task()? {
            Task::Perform(queue, step) => Some((queue.0, step)),
            task @ (Task::Check(_) | Task::Scan) => panic!("{task:?}"),
        }
    }

    fn finish(&mut self, queue: u64, outcome: Outcome) {
        self.on_event(Event::Finished(QueueId(queue), outcome));
    }
}

fn step() -> Step {
    let node = NodeLabel { id: NodeId(7), name: None };
    Step { action: Action::Add { node }, reason: StepReason::BelowTarget { size: 2, target: 3 } }
}

fn idle() -> Plan {
    Plan { size: 3, voters: 3, target: 3, ..Plan::default() }
}

fn below_target() -> Plan {
    Plan { size: 2, voters: 2, target: 3, steps: vec![step()], ..Plan::default() }
}

fn blocked_plan(blocker: Blocker) -> Plan {
    Plan { size: 2, voters: 2, target: 3, blockers: vec![blocker], ..Plan::default() }
}

#[test]
fn passes_run_at_interval() {
    let mut harness = Harness::new(CONFIG);
    assert_eq!(harness.scheduler.next_check(), Some(Timestamp(INTERVAL)));
    let mut with_queues = Harness::with_idle_queues(3);
    // The queues were checked on gaining leadership, before the first pass.
    assert_eq!(with_queues.now, TRIGGER_INTERVAL);
    with_queues.advance_to_deadline();
    assert_eq!(with_queues.now, INTERVAL);
    assert_eq!(with_queues.check_all(&idle()), [0, 1, 2]);
    with_queues.advance_to_deadline();
    assert_eq!(with_queues.now, 2 * INTERVAL);
    harness.advance_to_deadline();
    assert_eq!(harness.check_all(&idle()), [0; 0]);
    assert_eq!(harness.scheduler.stats().passes, 1);
}

#[test]
fn jitter_is_limited_to_ten_percent() {
    for (jitter, expected) in [(0, 1000), (100, 1100), (-100, 900), (1000, 1100), (37, 1037)] {
        let mut scheduler = Scheduler::new(Timestamp(0), CONFIG, 0);
        let at = scheduler.next_check().expect("a pass is scheduled");
        scheduler.on_event(at, Event::NodeUp(NodeId(1)), jitter);
        assert_eq!(scheduler.next_task(at), Some(Task::Scan));
        assert_eq!(scheduler.next_task(at), None);
        let next = scheduler.next_check().expect("a pass is scheduled");
        assert_eq!(next.0 - at.0, INTERVAL / 1000 * expected, "{jitter}");
    }
}

#[test]
fn triggers_are_debounced() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::Trigger);
    assert_eq!(harness.scheduler.next_check(), Some(Timestamp(harness.now + TRIGGER_INTERVAL)));
    harness.now += TRIGGER_INTERVAL - 1;
    harness.on_event(Event::Trigger);
    // The first trigger's deadline has been superseded.
    harness.now += 1;
    assert_eq!(harness.next_task(), None);
    harness.advance_to_deadline();
    assert_eq!(harness.check_all(&idle()), [0, 1]);
}

/// A steady stream of triggers must not postpone the pass forever.
#[test]
fn debounce_delay_is_bounded() {
    let mut harness = Harness::with_idle_queues(1);
    let started = harness.now;
    while harness.next_task().is_none() {
        harness.on_event(Event::Trigger);
        harness.now += TRIGGER_INTERVAL / 4;
        assert!(
            harness.now <= started + (MAX_DEBOUNCE_INTERVALS + 1) * TRIGGER_INTERVAL,
            "the pass was starved"
        );
    }
    assert_eq!(harness.now, started + MAX_DEBOUNCE_INTERVALS * TRIGGER_INTERVAL);
}

#[test]
fn triggers_coalesce_into_one_pass() {
    let mut harness = Harness::with_idle_queues(1);
    for _ in 0..5 {
        harness.on_event(Event::Trigger);
    }
    harness.advance_to_deadline();
    assert_eq!(harness.check_all(&idle()), [0]);
    assert_eq!(harness.scheduler.next_check(), Some(Timestamp(harness.now + INTERVAL)));
}

#[test]
fn newly_led_queue_is_checked_individually() {
    let mut harness = Harness::with_idle_queues(3);
    harness.on_event(Event::LeadershipGained(QueueId(1)));
    harness.now += TRIGGER_INTERVAL / 2;
    // Repeated events do not postpone the recheck.
    harness.on_event(Event::LeadershipGained(QueueId(1)));
    harness.now += TRIGGER_INTERVAL / 2;
    assert_eq!(harness.check_all(&idle()), [1]);
    harness.on_event(Event::LeadershipGained(QueueId(2)));
    harness.on_event(Event::LeadershipLost(QueueId(2)));
    harness.now += TRIGGER_INTERVAL;
    assert_eq!(harness.check_all(&idle()), [0; 0]);
}

#[test]
fn queue_is_rechecked_after_step() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::LeadershipGained(QueueId(1)));
    harness.advance_to_deadline();
    assert_eq!(harness.check(&below_target()), Some(1));
    assert_eq!(harness.perform(), Some((1, step())));
    assert_eq!(harness.next_task(), None);
    harness.now += 700;
    harness.finish(1, Outcome::Done);
    harness.advance_to_deadline();
    assert_eq!(harness.check_all(&idle()), [1]);
    let counts = harness.scheduler.stats();
    assert_eq!(counts.done, BTreeMap::from([("add", 1)]));
}

#[test]
fn concurrency_is_limited() {
    let mut harness = Harness::with_idle_queues(5);
    harness.on_event(Event::RunNow);
    let mut running = Vec::new();
    for _ in 0..CONFIG.concurrency {
        harness.check(&below_target()).expect("a slot is free");
        running.push(harness.perform().expect("a step is ready").0);
    }
    assert_eq!((harness.next_task(), &running), (None, &vec![0, 1]), "all slots are in use");
    assert_eq!(harness.scheduler.stats().waiting, 3);
    harness.now += 7;
    harness.finish(0, Outcome::Done);
    assert_eq!(harness.check(&idle()), Some(2));
    assert_eq!(harness.check(&idle()), Some(3));
    assert_eq!(harness.check(&idle()), Some(4));
    assert_eq!(harness.scheduler.stats().running, 1);
    // The pass has ended although a step still runs.
    assert_eq!(harness.scheduler.stats().last_duration, Some(Millis(7)));
    assert_eq!(harness.scheduler.stats().passes, 1);
}

#[test]
fn queue_with_running_step_is_skipped() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::RunNow);
    harness.check(&below_target());
    harness.perform();
    harness.on_event(Event::RunNow);
    assert_eq!(harness.check_all(&idle()), [1, 1], "two consecutive passes");
    assert_eq!(harness.scheduler.stats().passes, 2);
    harness.finish(0, Outcome::Done);
    harness.now += TRIGGER_INTERVAL;
    assert_eq!(harness.check_all(&idle()), [0]);
}

#[test]
fn failures_back_off_and_avoid_node() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::LeadershipGained(QueueId(1)));
    harness.advance_to_deadline();
    assert_eq!(harness.next_task(), Some(Task::Check(QueueId(1))));
    let mut waited = Vec::new();
    for _ in 0..14 {
        harness.on_event(Event::Checked(QueueId(1), Box::new(below_target())));
        harness.perform().expect("a step is ready");
        harness.finish(1, Outcome::Failed);
        let failed_at = harness.now;
        assert_eq!(harness.scheduler.failed_nodes(Timestamp(failed_at), QueueId(1)), [NodeId(7)]);
        assert_eq!(harness.scheduler.failed_nodes(Timestamp(failed_at), QueueId(0)), []);
        // A pass still checks the other queue during the backoff.
        harness.on_event(Event::Trigger);
        loop {
            match harness.next_task() {
                None => harness.advance_to_deadline(),
                Some(Task::Check(QueueId(0))) => {
                    harness.on_event(Event::Checked(QueueId(0), Box::new(idle())));
                }
                Some(task) => {
                    assert_eq!(task, Task::Check(QueueId(1)));
                    break;
                }
            }
        }
        waited.push(harness.now - failed_at);
    }
    assert_eq!(waited[..3], [TRIGGER_INTERVAL, 2 * TRIGGER_INTERVAL, 4 * TRIGGER_INTERVAL]);
    assert!(waited.iter().all(|span| *span <= INTERVAL + TRIGGER_INTERVAL), "{waited:?}");
    assert_eq!(harness.scheduler.stats().failed, BTreeMap::from([("add", 14)]));
}

/// Runs until a step starts for queue 1 and returns the elapsed milliseconds. Other queues need no
/// change.
fn run_until_step(harness: &mut Harness) -> u64 {
    let started = harness.now;
    for _ in 0..10_000 {
        match harness.next_task() {
            None => harness.advance_to_deadline(),
            Some(Task::Check(queue)) => {
                let plan = if queue.0 == 1 { below_target() } else { idle() };
                harness.on_event(Event::Checked(queue, Box::new(plan)));
            }
            Some(Task::Scan) => unreachable!("the harness responds to scans"),
            Some(Task::Perform(queue, _)) => {
                assert_eq!(queue, QueueId(1));
                return harness.now - started;
            }
        }
    }
    panic!("no step is scheduled");
}

/// A harness in which the step for queue 1 has failed `times` times in a row.
fn after_failures(times: u32) -> Harness {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::LeadershipGained(QueueId(1)));
    for attempt in 0..times {
        let waited = run_until_step(&mut harness);
        assert_eq!(waited, TRIGGER_INTERVAL << attempt.saturating_sub(1));
        harness.finish(1, Outcome::Failed);
    }
    assert_eq!(harness.scheduler.failed_nodes(Timestamp(harness.now), QueueId(1)), [NodeId(7)]);
    harness
}

#[test]
fn unstarted_step_is_not_a_failure() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::LeadershipGained(QueueId(1)));
    for _ in 0..5 {
        assert_eq!(run_until_step(&mut harness), TRIGGER_INTERVAL, "no backoff");
        harness.finish(1, Outcome::NotStarted);
        assert_eq!(harness.scheduler.failed_nodes(Timestamp(harness.now), QueueId(1)), []);
    }
    let counts = harness.scheduler.stats();
    assert_eq!((counts.failed, counts.done), (BTreeMap::new(), BTreeMap::new()));
    // A step that never started does not reset the failure count either.
    let mut harness = after_failures(4);
    assert_eq!(run_until_step(&mut harness), TRIGGER_INTERVAL << 3);
    harness.finish(1, Outcome::NotStarted);
    assert_eq!(run_until_step(&mut harness), TRIGGER_INTERVAL);
    harness.finish(1, Outcome::Failed);
    assert_eq!(run_until_step(&mut harness), TRIGGER_INTERVAL << 4);
}

#[test]
fn backoff_resets_on_request_reload_or_node_up() {
    for (event, expected) in [
        (Event::RunNow, 0),
        (Event::Reloaded(CONFIG), TRIGGER_INTERVAL),
        (Event::NodeUp(NodeId(7)), TRIGGER_INTERVAL),
    ] {
        let mut harness = after_failures(6);
        harness.now += 1;
        harness.on_event(event.clone());
        assert_eq!(
            harness.scheduler.failed_nodes(Timestamp(harness.now), QueueId(1)),
            [],
            "{event:?}"
        );
        assert!(run_until_step(&mut harness) <= expected, "{event:?}");
        // The next failure starts at the minimum backoff.
        harness.finish(1, Outcome::Failed);
        assert_eq!(run_until_step(&mut harness), TRIGGER_INTERVAL, "{event:?}");
    }
}

#[test]
fn unrelated_node_up_keeps_backoff() {
    let mut harness = after_failures(6);
    harness.on_event(Event::NodeUp(NodeId(8)));
    assert_eq!(harness.scheduler.failed_nodes(Timestamp(harness.now), QueueId(1)), [NodeId(7)]);
    assert_eq!(run_until_step(&mut harness), TRIGGER_INTERVAL << 5);
}

#[test]
fn only_transient_skips_are_rechecked() {
    for (blocker, soon) in [
        (Blocker::Changing, true),
        (Blocker::LogTooLarge { bytes: 2, limit: 1 }, true),
        (Blocker::NoSpace { node: NodeLabel { id: NodeId(7), name: None }, bytes: 2 }, true),
        (Blocker::NoCandidate { size: 2, target: 3 }, false),
    ] {
        let mut harness = Harness::with_idle_queues(3);
        harness.on_event(Event::LeadershipGained(QueueId(1)));
        harness.advance_to_deadline();
        let kind = blocker.kind();
        assert_eq!(harness.check_all(&blocked_plan(blocker)), [1]);
        let counts = harness.scheduler.stats();
        assert_eq!(counts.blocked, BTreeMap::from([(kind, 1)]));
        harness.now += TRIGGER_INTERVAL;
        assert_eq!(harness.check_all(&idle()), if soon { vec![1] } else { vec![] });
    }
}

#[test]
fn disabled_scheduler_checks_nothing_until_enabled() {
    let off = SchedulerConfig { enabled: false, ..CONFIG };
    let mut harness = Harness::new(off);
    for event in [Event::LeadershipGained(QueueId(4)), Event::Trigger, Event::RunNow] {
        harness.on_event(event);
        assert_eq!((harness.scheduler.next_check(), harness.next_task()), (None, None));
    }
    harness.on_event(Event::Reloaded(CONFIG));
    harness.advance_to_deadline();
    assert_eq!(harness.now, TRIGGER_INTERVAL);
    let blocked = blocked_plan(Blocker::NoCandidate { size: 2, target: 3 });
    assert_eq!(harness.check_all(&blocked), [4]);
    harness.on_event(Event::RunNow);
    harness.on_event(Event::Reloaded(off));
    assert_eq!((harness.scheduler.next_check(), harness.next_task()), (None, None));
    assert_eq!(harness.scheduler.stats().blocked, BTreeMap::new());
}

#[test]
fn queue_removal_during_task_is_tolerated() {
    let mut harness = Harness::with_idle_queues(1);
    harness.on_event(Event::RunNow);
    assert_eq!(harness.check(&below_target()), Some(0));
    harness.perform().expect("a step is ready");
    harness.on_event(Event::LeadershipLost(QueueId(0)));
    harness.finish(0, Outcome::Failed);
    harness.on_event(Event::LeadershipGained(QueueId(0)));
    harness.advance_to_deadline();
    assert_eq!(harness.check(&idle()), Some(0));
    // The queue is removed while it is being checked.
    harness.on_event(Event::RunNow);
    assert_eq!(harness.next_task(), Some(Task::Check(QueueId(0))));
    harness.on_event(Event::LeadershipLost(QueueId(0)));
    harness.on_event(Event::Checked(QueueId(0), Box::new(below_target())));
    assert_eq!(harness.next_task(), None);
    assert_eq!(harness.scheduler.stats().waiting, 0);
}

/// Leadership may change between the start of a pass and the queue's check.
#[test]
fn leadership_loss_frees_concurrency_slot() {
    let mut harness = Harness::with_idle_queues(8);
    harness.on_event(Event::RunNow);
    // Lose more queues than there are slots.
    for _ in 0..5 {
        let Some(Task::Check(queue)) = harness.next_task() else {
            panic!("expected an Check task")
        };
        harness.on_event(Event::LeadershipLost(queue));
    }
    assert_eq!(harness.check_all(&idle()), [5, 6, 7]);
    assert_eq!(harness.scheduler.stats().passes, 1, "the pass has finished");
    harness.on_event(Event::RunNow);
    assert_eq!(harness.check_all(&idle()), [5, 6, 7]);
    assert_eq!(harness.scheduler.stats().passes, 2);
}

#[test]
fn pass_issues_one_task_per_idle_queue() {
    let mut harness = Harness::with_idle_queues(10_000);
    harness.on_event(Event::RunNow);
    let plan = idle();
    assert_eq!(harness.check_all(&plan).len(), 10_000);
    let counts = harness.scheduler.stats();
    assert_eq!((counts.passes, counts.queues, counts.checked), (1, 10_000, 20_000));
    assert_eq!(harness.scheduler.next_check(), Some(Timestamp(harness.now + INTERVAL)));
}

fn mandatory_step(node: u64) -> Step {
    let node = NodeLabel { id: NodeId(node), name: None };
    Step { action: Action::Promote { node }, reason: StepReason::Unpromoted }
}

/// A scheduler that leads `queues` queues with reconciliation disabled, right after a scan.
fn disabled(queues: u64) -> Harness {
    let mut harness = Harness::new(SchedulerConfig { enabled: false, ..CONFIG });
    for queue in 0..queues {
        harness.on_event(Event::LeadershipGained(QueueId(queue)));
    }
    harness.scan(0..0, &[]);
    harness
}

#[test]
fn events_start_a_scan_promptly_even_when_disabled() {
    let mut harness = disabled(1);
    for event in [Event::LeadershipGained(QueueId(1)), Event::Trigger, Event::RunNow] {
        harness.on_event(event.clone());
        harness.now += 50;
        // A second event does not postpone the scan.
        harness.on_event(event);
        assert_eq!(harness.scan(0..0, &[]), 50);
    }
}

#[test]
fn idle_scans_become_rarer_with_many_queues() {
    for (queues, interval) in [(1, 5_000), (4_000, 12_000), (20_000, 30_000)] {
        let mut harness = disabled(queues);
        assert_eq!(harness.scan(0..1, &[mandatory_step(2)]), interval);
        harness.perform().expect("a step is ready");
        harness.finish(0, Outcome::NotStarted);
        assert_eq!(harness.scan(0..0, &[]), 5_000, "the previous scan found a step");
    }
}

#[test]
fn failed_mandatory_steps_take_turns_without_backoff() {
    let (mut harness, steps) = (disabled(1), [mandatory_step(2), mandatory_step(3)]);
    for attempt in 0..10 {
        assert_eq!(harness.scan(0..1, &steps), 5_000);
        assert_eq!(harness.perform(), Some((0, steps[attempt % 2].clone())));
        harness.finish(0, Outcome::Failed);
    }
    harness.scan(0..1, &steps);
    harness.perform().expect("a step is ready");
    harness.finish(0, Outcome::Done);
    assert_eq!(harness.scan(0..0, &[]), 100, "the next step follows at once");
    let counts = harness.scheduler.stats();
    assert_eq!((counts.failed["promote"], counts.done["promote"]), (10, 1));
}

#[test]
fn slow_mandatory_step_delays_neither_scans_nor_other_queues() {
    let limit = MANDATORY_CONCURRENCY as u64;
    let (mut harness, steps) = (disabled(limit + 2), [mandatory_step(2)]);
    let start_all = |harness: &mut Harness| -> Vec<u64> {
        std::iter::from_fn(|| Some(harness.perform()?.0)).collect()
    };
    harness.scan(0..limit + 2, &steps);
    assert_eq!(start_all(&mut harness), (0..limit).collect::<Vec<_>>());
    assert_eq!(harness.scan(0..limit + 2, &steps), 5_000, "scans need no slot");
    harness.finish(1, Outcome::NotStarted);
    harness.finish(2, Outcome::NotStarted);
    assert_eq!(start_all(&mut harness), [1, 2], "queue 0 is still running");
    harness.finish(3, Outcome::NotStarted);
    harness.on_event(Event::LeadershipLost(QueueId(3)));
    assert_eq!(start_all(&mut harness), [limit]);
}

#[test]
fn optional_and_mandatory_steps_do_not_compete_for_slots() {
    let mut harness = Harness::with_idle_queues(6);
    harness.scan(0..3, &[mandatory_step(2)]);
    assert_eq!(std::iter::from_fn(|| harness.perform()).count(), 3);
    harness.on_event(Event::RunNow);
    for queue in [3, 4] {
        assert_eq!(harness.check(&below_target()), Some(queue));
        harness.perform().expect("a step is ready");
    }
    harness.scan(4..6, &[mandatory_step(2)]);
    assert_eq!(harness.perform(), Some((5, mandatory_step(2))), "queue 4 is busy");
}

#[test]
fn optional_step_waits_for_mandatory_steps_unless_they_fail() {
    let mut harness = Harness::with_idle_queues(1);
    let plan = Plan { steps: vec![mandatory_step(2), step()], ..below_target() };
    harness.on_event(Event::RunNow);
    assert_eq!(harness.check_all(&plan), [0]);
    for _ in 0..2 {
        harness.scan(0..1, &plan.steps[..1]);
        assert_eq!(harness.perform(), Some((0, mandatory_step(2))));
        harness.finish(0, Outcome::Failed);
    }
    assert_eq!(harness.check(&plan), Some(0));
    assert_eq!(harness.perform(), Some((0, step())));
}

#[test]
fn check_that_finds_a_mandatory_step_starts_a_scan() {
    let mut harness = Harness::with_idle_queues(1);
    harness.on_event(Event::Trigger);
    harness.advance_to_deadline();
    assert_eq!(harness.check_all(&Plan { steps: vec![mandatory_step(2)], ..idle() }), [0]);
    assert_eq!(harness.scan(0..0, &[]), 100);
}
