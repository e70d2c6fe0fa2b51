//! Scheduler tests.

use std::collections::BTreeMap;

use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};
use reconciler_planner::blocker::{self, Blocker};
use reconciler_planner::observed::NodeLabel;
use reconciler_planner::plan::Plan;
use reconciler_planner::scheduler::{
    Event, MAX_DEBOUNCE_INTERVALS, Outcome, Scheduler, SchedulerConfig, Task,
};
use reconciler_planner::step::{Action, ActionKind, Step, StepReason};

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

    fn next_task(&mut self) -> Option<Task> {
        self.scheduler.next_task(Timestamp(self.now))
    }

    fn advance_to_deadline(&mut self) {
        self.now = self.scheduler.deadline().expect("a deadline is set").0;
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
            task @ Task::Check(_) => panic!("{task:?}"),
        }
    }

    fn finish(&mut self, queue: u64, outcome: Outcome) {
        self.on_event(Event::Finished { queue: QueueId(queue), step: step(), outcome });
    }
}

fn step() -> Step {
    let node = NodeLabel { id: NodeId(7), name: None };
    Step { action: Action::Add { node }, reason: StepReason::BelowTarget { size: 2, target: 3 } }
}

fn idle() -> Plan {
    Plan { size: 3, voters: 3, target: 3, step: None, blockers: Vec::new() }
}

fn below_target() -> Plan {
    Plan { size: 2, voters: 2, target: 3, step: Some(step()), blockers: Vec::new() }
}

fn blocked_plan(blocker: Blocker) -> Plan {
    Plan { size: 2, voters: 2, target: 3, step: None, blockers: vec![blocker] }
}

#[test]
fn passes_run_at_interval() {
    let mut harness = Harness::new(CONFIG);
    assert_eq!(harness.scheduler.deadline(), Some(Timestamp(INTERVAL)));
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
        let at = scheduler.deadline().expect("a pass is scheduled");
        scheduler.on_event(at, Event::QueueChanged(QueueId(1)), jitter);
        assert_eq!(scheduler.next_task(at), None);
        let next = scheduler.deadline().expect("a pass is scheduled");
        assert_eq!(next.0 - at.0, INTERVAL / 1000 * expected, "{jitter}");
    }
}

#[test]
fn triggers_are_debounced() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::Trigger);
    assert_eq!(harness.scheduler.deadline(), Some(Timestamp(harness.now + TRIGGER_INTERVAL)));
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
    assert_eq!(harness.scheduler.deadline(), Some(Timestamp(harness.now + INTERVAL)));
}

#[test]
fn changed_queue_is_checked_individually() {
    let mut harness = Harness::with_idle_queues(3);
    harness.on_event(Event::QueueChanged(QueueId(1)));
    harness.on_event(Event::QueueChanged(QueueId(9)));
    harness.now += TRIGGER_INTERVAL / 2;
    // Repeated events do not postpone the recheck.
    harness.on_event(Event::QueueChanged(QueueId(1)));
    harness.now += TRIGGER_INTERVAL / 2;
    assert_eq!(harness.check_all(&idle()), [1]);
    harness.on_event(Event::QueueChanged(QueueId(2)));
    harness.on_event(Event::LeadershipLost(QueueId(2)));
    harness.now += TRIGGER_INTERVAL;
    assert_eq!(harness.check_all(&idle()), [0; 0]);
}

#[test]
fn queue_is_rechecked_after_step() {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::QueueChanged(QueueId(1)));
    harness.advance_to_deadline();
    assert_eq!(harness.check(&below_target()), Some(1));
    assert_eq!(harness.perform(), Some((1, step())));
    assert_eq!(harness.next_task(), None);
    harness.now += 700;
    harness.finish(1, Outcome::Done);
    harness.advance_to_deadline();
    assert_eq!(harness.check_all(&idle()), [1]);
    let counts = harness.scheduler.stats();
    assert_eq!(counts.done, BTreeMap::from([(ActionKind::Add, 1)]));
    assert_eq!(counts.below_target, 0);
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
    harness.on_event(Event::QueueChanged(QueueId(1)));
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
    assert_eq!(harness.scheduler.stats().failed, BTreeMap::from([(ActionKind::Add, 14)]));
}

/// Runs until a step starts for queue 1 and returns the elapsed milliseconds. Other queues need no
/// change.
fn run_until_step(harness: &mut Harness) -> u64 {
    let started = harness.now;
    loop {
        match harness.next_task() {
            None => harness.advance_to_deadline(),
            Some(Task::Check(queue)) => {
                let plan = if queue.0 == 1 { below_target() } else { idle() };
                harness.on_event(Event::Checked(queue, Box::new(plan)));
            }
            Some(Task::Perform(queue, _)) => {
                assert_eq!(queue, QueueId(1));
                return harness.now - started;
            }
        }
    }
}

/// A harness in which the step for queue 1 has failed `times` times in a row.
fn after_failures(times: u32) -> Harness {
    let mut harness = Harness::with_idle_queues(2);
    harness.on_event(Event::QueueChanged(QueueId(1)));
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
    harness.on_event(Event::QueueChanged(QueueId(1)));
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
        (Blocker::Unconfirmed, true),
        (Blocker::LogTooLarge { bytes: 2, limit: 1 }, true),
        (Blocker::NoSpace { node: NodeLabel { id: NodeId(7), name: None }, bytes: 2 }, true),
        (Blocker::NoCandidate { size: 2, target: 3 }, false),
    ] {
        let mut harness = Harness::with_idle_queues(3);
        harness.on_event(Event::QueueChanged(QueueId(1)));
        harness.advance_to_deadline();
        let kind = blocker.kind();
        assert_eq!(harness.check_all(&blocked_plan(blocker)), [1]);
        let counts = harness.scheduler.stats();
        assert_eq!(counts.blocked, BTreeMap::from([(kind, 1)]));
        assert_eq!(counts.below_target, 1);
        harness.now += TRIGGER_INTERVAL;
        assert_eq!(harness.check_all(&idle()), if soon { vec![1] } else { vec![] });
    }
}

#[test]
fn disabled_scheduler_is_idle_until_enabled() {
    let off = SchedulerConfig { enabled: false, ..CONFIG };
    let mut harness = Harness::new(off);
    for event in [
        Event::LeadershipGained(QueueId(4)),
        Event::Trigger,
        Event::RunNow,
        Event::QueueChanged(QueueId(4)),
    ] {
        harness.on_event(event);
        assert_eq!((harness.scheduler.deadline(), harness.next_task()), (None, None));
    }
    harness.on_event(Event::Reloaded(CONFIG));
    harness.advance_to_deadline();
    assert_eq!(harness.now, TRIGGER_INTERVAL);
    let blocked = blocked_plan(Blocker::NoCandidate { size: 2, target: 3 });
    assert_eq!(harness.check_all(&blocked), [4]);
    harness.on_event(Event::RunNow);
    harness.on_event(Event::Reloaded(off));
    assert_eq!((harness.scheduler.deadline(), harness.next_task()), (None, None));
    assert_eq!(harness.scheduler.stats().blocked, BTreeMap::<blocker::BlockerKind, u64>::new());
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
    assert_eq!(harness.scheduler.deadline(), Some(Timestamp(harness.now + INTERVAL)));
}
