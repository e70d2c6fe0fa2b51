//! Lost consumers, clean stops and timeouts blame only the message that has failed.

use std::collections::{BTreeMap, BTreeSet};

use model::id::{ConsumerId, Seq};
use model::settings::{DelayedRetry, Multiplier, RetryType, Safeguards};
use model::time::{Millis, Timestamp};
use proptest::collection::vec;
use proptest::prelude::*;
use queue_core::command::{Command, Outcome, Subscription};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::queue::browse::Stage;
use queue_core::settings::{Semantics, Settings};

use crate::fixture::{Fixture, detach, redeliver, subscription};
use crate::parking::parking;

fn limited(semantics: Semantics, limit: u32) -> Settings {
    Settings {
        delivery_limit: Some(limit),
        dead_letter: true,
        safeguards: Some(Safeguards::default()),
        ..Settings::new(semantics)
    }
}

/// Retries after a minute.
fn backing_off(semantics: Semantics, limit: u32) -> Settings {
    let mut settings = limited(semantics, limit);
    let retry = DelayedRetry::linear(RetryType::Failed, Millis(60_000), Millis(60_000));
    settings.scheduling.retry = Some(DelayedRetry { multiplier: Multiplier::new(2.0), ..retry });
    settings
}

fn all_settings(limit: u32) -> impl Iterator<Item = Settings> {
    let both = move |semantics| [limited(semantics, limit), backing_off(semantics, limit)];
    [Semantics::Classic, Semantics::Quorum].into_iter().flat_map(both)
}

/// Consumer 1 holds the messages from 1 to `count`.
fn holding(settings: Settings, count: u64) -> Fixture {
    let mut fixture = Fixture::new(settings);
    fixture.publish_many(count);
    fixture.consume(subscription(1));
    fixture
}

fn failures(fixture: &Fixture) -> Vec<u32> {
    fixture.queue.browse(Seq(0)).map(|(_, meta, _)| meta.delivery_count).collect()
}

fn held(fixture: &Fixture, consumer: u64) -> Vec<u64> {
    fixture.queue.unsettled_deliveries(ConsumerId(consumer)).map(|it| it.seq.0).collect()
}

fn snapshot(queue: &Queue) -> Vec<u8> {
    let mut bytes = Vec::new();
    queue.encode(&mut bytes);
    bytes
}

/// How a worker ends when it meets the culprit.
#[derive(Debug, Clone, Copy)]
enum End {
    Crash,
    CancelAndClose,
    /// As pika does.
    RejectAndCancel,
    /// As aio-pika does.
    CancelAndNack,
}

/// A process that restarts until the queue is empty.
#[derive(Debug, Clone, Copy)]
struct Worker {
    consumers: u64,
    prefetch: u16,
    /// It starts all messages at once, so that the culprit ends it before any other has finished.
    is_concurrent: bool,
    /// The duration of each job, in milliseconds.
    job_time: u64,
    end: End,
}

impl Worker {
    /// Returns the dead letters.
    fn run(self, settings: Settings, count: u64, culprit: u64) -> Vec<u64> {
        let mut fixture = Fixture::new(settings);
        fixture.publish_many(count);
        for life in 0..200 {
            let ids: Vec<u64> = (0..self.consumers).map(|index| life * 10 + index).collect();
            for &id in &ids {
                fixture.consume_prefetch(id, self.prefetch);
            }
            if !self.work(&mut fixture, &ids, culprit) {
                return fixture.queue.dead_letters().map(|(seq, _)| seq.0).collect();
            }
            self.stop(&mut fixture, &ids, culprit);
            fixture.queue = Queue::decode(&snapshot(&fixture.queue)).unwrap();
        }
        panic!("the culprit never reaches the limit");
    }

    /// Returns whether the worker has met the culprit.
    fn work(self, fixture: &mut Fixture, ids: &[u64], culprit: u64) -> bool {
        while fixture.queue.present_count() > 0 {
            let before: Vec<_> = ids.iter().map(|id| (*id, held(fixture, *id))).collect();
            fixture.advance(if fixture.counts().1 == 0 { 1_000 } else { self.job_time });
            let at_once = if self.is_concurrent { usize::MAX } else { 1 };
            let started = before
                .iter()
                .flat_map(|(id, seqs)| seqs.iter().take(at_once).map(|seq| (*id, *seq)));
            if started.clone().any(|(_, seq)| seq == culprit) {
                return true;
            }
            for (id, seq) in started {
                fixture.settle(id, seq, Outcome::Accept);
            }
        }
        false
    }

    fn stop(self, fixture: &mut Fixture, ids: &[u64], culprit: u64) {
        for &id in ids {
            let give_back = |fixture: &mut Fixture, outcome| {
                for seq in held(fixture, id).into_iter().filter(|seq| *seq != culprit) {
                    fixture.settle(id, seq, outcome);
                }
            };
            if matches!(self.end, End::RejectAndCancel) {
                give_back(fixture, Outcome::Retry);
            }
            if !matches!(self.end, End::Crash) {
                fixture.cancel(id);
            }
            match self.end {
                End::RejectAndCancel => give_back(fixture, Outcome::Retry),
                End::CancelAndNack => give_back(fixture, Outcome::Nack),
                End::Crash | End::CancelAndClose => {}
            }
        }
        fixture.apply(detach(ids, &[], true));
    }
}

#[test]
fn only_the_culprit_reaches_the_limit_however_its_worker_ends() {
    let ends = [End::Crash, End::CancelAndClose, End::RejectAndCancel, End::CancelAndNack];
    for (end, limit) in ends.into_iter().flat_map(|end| [0, 1, 2, 5, 20].map(|it| (end, it))) {
        for settings in all_settings(limit) {
            for (prefetch, is_concurrent, job_time, culprit) in
                [(10, false, 10, 1), (0, false, 10, 7), (10, true, 10, 7), (10, true, 30_000, 15)]
            {
                let worker = Worker { consumers: 1, prefetch, is_concurrent, job_time, end };
                let dead = worker.run(settings.clone(), 40, culprit);
                assert_eq!(dead, [culprit], "{worker:?} {settings:?}");
            }
        }
    }
}

#[test]
fn only_the_culprit_reaches_the_limit_among_the_consumers_of_one_connection() {
    for settings in [0, 2, 20].into_iter().flat_map(all_settings) {
        for (prefetch, culprit) in [(1, 1), (1, 5), (3, 8)] {
            let (is_concurrent, end) = (true, End::Crash);
            let worker = Worker { consumers: 5, prefetch, is_concurrent, job_time: 10, end };
            let dead = worker.run(settings.clone(), 300, culprit);
            assert_eq!(dead, [culprit], "{worker:?} {settings:?}");
        }
    }
}

#[test]
fn the_first_two_losses_count_as_in_rabbitmq_and_then_messages_come_singly() {
    let mut fixture = holding(limited(Semantics::Quorum, 20), 3);
    fixture.disconnect(1);
    assert_eq!(fixture.consume(subscription(2)), [1, 2, 3].map(|seq| redeliver(2, seq, 1)));
    fixture.disconnect(2);
    assert_eq!(fixture.consume(subscription(3)), [redeliver(3, 1, 2)]);
    assert_eq!(fixture.publish(), []);
    fixture.disconnect(3);
    assert_eq!(failures(&fixture), [3, 2, 2, 0]);
}

#[test]
fn nothing_changes_before_cluster_version_2_or_without_a_limit() {
    let limited = limited(Semantics::Quorum, 20);
    let unlimited = Settings { delivery_limit: None, ..limited.clone() };
    for settings in [unlimited, Settings { safeguards: None, ..limited }] {
        let mut fixture = holding(settings, 2);
        for consumer in 1..6 {
            assert_eq!(held(&fixture, consumer), [1, 2]);
            fixture.cancel(consumer);
            fixture.disconnect(consumer);
            fixture.consume(subscription(consumer + 1));
        }
        assert_eq!(failures(&fixture), [5, 5]);
    }
}

#[test]
fn all_trials_together_hold_up_a_consumer_for_five_seconds() {
    let mut fixture = holding(backing_off(Semantics::Quorum, 20), 100);
    fixture.disconnect(1);
    fixture.consume(subscription(2));
    for seq in 1..=4 {
        fixture.advance(1_000);
        assert_eq!(held(&fixture, 2), [seq]);
        fixture.settle(2, seq, Outcome::Accept);
    }
    assert_eq!(fixture.advance(999), []);
    assert_eq!(fixture.advance(1).len(), 95);
}

#[test]
fn a_suspect_waits_until_a_consumer_holds_nothing() {
    let mut fixture = holding(backing_off(Semantics::Quorum, 20), 2);
    fixture.consume(Subscription { priority: 1, ..subscription(2) });
    fixture.publish();
    assert_eq!(fixture.disconnect(1), []);
    assert_eq!(fixture.settle(2, 3, Outcome::Accept)[1..], [redeliver(2, 1, 0)]);
}

#[test]
fn a_clean_stop_costs_neither_an_attempt_nor_a_delay() {
    for end in [End::CancelAndClose, End::RejectAndCancel, End::CancelAndNack] {
        for settings in all_settings(20) {
            let mut fixture = holding(settings, 5);
            let worker =
                Worker { consumers: 1, prefetch: 0, is_concurrent: false, job_time: 0, end };
            worker.stop(&mut fixture, &[1], 1);
            fixture.consume(subscription(2));
            assert_eq!(failures(&fixture), [0; 5], "{end:?}");
            assert_eq!(fixture.counts(), (0, 5), "{end:?}");
        }
    }
}

#[test]
fn workers_that_stop_after_each_job_fail_no_other() {
    for end in [End::CancelAndClose, End::RejectAndCancel, End::CancelAndNack] {
        for (settings, prefetch) in
            all_settings(0).flat_map(|it| [1, 2, 10, 0].map(|n| (it.clone(), n)))
        {
            let mut fixture = Fixture::new(settings);
            fixture.publish_many(200);
            let worker = Worker { consumers: 1, prefetch, is_concurrent: false, job_time: 0, end };
            for id in 0..200 {
                fixture.consume_prefetch(id, prefetch);
                let first = held(&fixture, id)[0];
                fixture.settle(id, first, Outcome::Accept);
                worker.stop(&mut fixture, &[id], 0);
                fixture.advance(1_000);
                assert_eq!(fixture.queue.dead_letter_count(), 0, "{worker:?} after {id} jobs");
            }
        }
    }
}

#[test]
fn workers_that_stop_after_rejecting_a_job_fail_no_other() {
    for settings in [0, 1, 2, 20].into_iter().flat_map(all_settings) {
        for (prefetch, outcome) in
            [(1, Outcome::Retry), (10, Outcome::Retry), (1, Outcome::Discard)]
        {
            let mut fixture = Fixture::new(settings.clone());
            fixture.publish_many(6);
            let end = End::RejectAndCancel;
            let worker = Worker { consumers: 1, prefetch, is_concurrent: false, job_time: 0, end };
            for id in 0..200 {
                fixture.consume_prefetch(id, prefetch);
                if let Some(&seq) = held(&fixture, id).first() {
                    fixture.settle(id, seq, if seq == 1 { outcome } else { Outcome::Accept });
                }
                worker.stop(&mut fixture, &[id], 0);
                fixture.advance(60_000);
            }
            let dead: Vec<u64> = fixture.queue.dead_letters().map(|(seq, _)| seq.0).collect();
            assert_eq!(dead, [1], "{worker:?} {outcome:?} {settings:?}");
        }
    }
}

#[test]
fn a_message_that_stops_one_experienced_worker_after_another_reaches_the_limit() {
    for end in [End::CancelAndClose, End::RejectAndCancel] {
        let mut fixture = Fixture::new(limited(Semantics::Quorum, 2));
        for id in 1..=40 {
            fixture.consume_prefetch(id, 1);
            fixture.publish();
        }
        for id in 1..=40 {
            fixture.settle(id, id, Outcome::Accept);
        }
        fixture.publish();
        while let Some(id) = (1..=40).find(|id| held(&fixture, *id) == [41]) {
            let worker =
                Worker { consumers: 1, prefetch: 1, is_concurrent: false, job_time: 0, end };
            worker.stop(&mut fixture, &[id], 0);
        }
        assert_eq!(fixture.queue.dead_letter_count(), 1, "{end:?}");
    }
}

#[test]
fn a_rejection_at_the_limit_is_final_once_no_cancel_can_take_it_back() {
    let mut fixture = holding(limited(Semantics::Quorum, 0), 2);
    fixture.settle(1, 1, Outcome::Retry);
    assert_eq!(fixture.advance(500), []);
    fixture.advance(1);
    assert_eq!(fixture.queue.dead_letter_count(), 1);
}

#[test]
fn a_stop_with_one_message_is_a_failure_unless_the_consumer_has_worked() {
    for (count, expected) in [(1, 1), (2, 0)] {
        let mut fixture = holding(backing_off(Semantics::Quorum, 20), count);
        fixture.settle_range(1, 1, count - 1, Outcome::Accept);
        fixture.cancel(1);
        fixture.disconnect(1);
        assert_eq!(failures(&fixture), [expected]);
    }
}

#[test]
fn a_stop_does_not_take_back_earlier_failures() {
    let work_on: [fn(&mut Fixture) -> Vec<Effect>; 2] =
        [|fixture| fixture.advance(501), |fixture| fixture.settle(1, 3, Outcome::Accept)];
    for work_on in work_on {
        let mut fixture = holding(backing_off(Semantics::Quorum, 20), 3);
        fixture.settle(1, 1, Outcome::Retry);
        work_on(&mut fixture);
        fixture.cancel(1);
        assert_eq!((failures(&fixture)[0], fixture.queue.delayed_count()), (1, 1));
    }
    let mut fixture = holding(limited(Semantics::Quorum, 20), 2);
    fixture.settle(1, 1, Outcome::Retry);
    fixture.settle(1, 1, Outcome::Retry);
    fixture.cancel(1);
    assert_eq!(failures(&fixture), [2, 0]);
}

#[test]
fn a_timeout_is_a_failure_of_the_earliest_delivery_only() {
    let mut grouped = parking(9);
    (grouped.delivery_limit, grouped.scheduling.retry) = (Some(20), None);
    for (settings, expected) in [
        (grouped, 1),
        (backing_off(Semantics::Quorum, 20), 1),
        (backing_off(Semantics::Classic, 20), 1),
        (limited(Semantics::Classic, 20), 1),
        (limited(Semantics::Quorum, 20), 0),
    ] {
        let mut fixture = holding(Settings { consumer_timeout: Some(Millis(100)), ..settings }, 2);
        for _ in 0..2 {
            fixture.advance(10);
            fixture.publish();
        }
        fixture.advance(95);
        // A client without cancel notifications loses its channel.
        fixture.apply(detach(&[1], &[], expected == 1));
        assert_eq!(failures(&fixture), [expected, 0, 0, 0]);
    }
}

/// Numbers select among the consumers and their messages.
#[derive(Debug, Clone)]
enum Step {
    Publish(Option<u64>),
    Consume(Subscription),
    Cancel(u64),
    Detach(u64, u64, bool),
    Settle(u64, usize, Outcome),
    Grant(u64),
    Sent(u64),
    Move(u64),
    RetryParked,
    Advance(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let consumer = || 0..4_u64;
    let outcomes = vec![Outcome::Accept, Outcome::Retry, Outcome::Nack, Outcome::Return];
    let options = (consumer(), 0..4_u16, 0..10_u8).prop_map(|(id, prefetch, kind)| Subscription {
        prefetch,
        requires_grants: kind == 0,
        no_ack: kind == 1,
        window_bytes: if kind == 2 { 150 } else { 0 },
        credit_bytes: if kind == 2 { 80 } else { 0 },
        priority: (kind == 3).into(),
        timeout: (kind == 4).then_some(Millis(3_000)),
        ..subscription(id)
    });
    prop_oneof![
        8 => proptest::option::weighted(0.8, 0..6_u64).prop_map(Step::Publish),
        8 => options.prop_map(Step::Consume),
        2 => consumer().prop_map(Step::Cancel),
        5 => (consumer(), consumer(), proptest::bool::weighted(0.9))
            .prop_map(|(one, other, failed)| Step::Detach(one, other, failed)),
        8 => (consumer(), 0..4_usize, proptest::sample::select(outcomes))
            .prop_map(|(id, index, outcome)| Step::Settle(id, index, outcome)),
        1 => consumer().prop_map(Step::Grant),
        1 => consumer().prop_map(Step::Sent),
        1 => (1..20_u64).prop_map(Step::Move),
        1 => Just(Step::RetryParked),
        3 => prop_oneof![0..600_u64, 0..70_000_u64].prop_map(Step::Advance),
    ]
}

fn perform(fixture: &mut Fixture, step: &Step) -> Vec<Effect> {
    match *step {
        Step::Publish(key) => fixture.enqueue(key, 10, None, None),
        Step::Consume(subscription) => fixture.consume(subscription),
        Step::Cancel(id) => fixture.cancel(id),
        Step::Detach(one, other, failed) => fixture.apply(detach(&[one, other], &[], failed)),
        Step::Settle(id, index, outcome) => {
            let seqs = held(fixture, id);
            let seq = seqs.get(index % seqs.len().max(1)).copied().unwrap_or(0);
            fixture.settle(id, seq, outcome)
        }
        Step::Grant(id) => fixture.grant(id, 2),
        Step::Sent(id) => {
            fixture.apply(Command::Sent { consumer: ConsumerId(id), messages: 1, bytes: 10 })
        }
        Step::Move(seq) => {
            let mut effects = fixture.apply(Command::Acquire { seq: Seq(seq) });
            effects.extend(fixture.apply(detach(&[], &[seq], false)));
            effects
        }
        Step::RetryParked => {
            let seq = fixture.queue.parked().next().unwrap_or(Seq(1));
            fixture.apply(Command::RetryParked { seq })
        }
        Step::Advance(ms) => fixture.advance(ms),
    }
}

/// Checks that each message is in the queue or was acknowledged, and that a parked group delivers
/// nothing. `replica` passes through a snapshot before each step.
fn check(settings: &Settings, steps: &[Step]) {
    let (mut fixture, mut replica) =
        (Fixture::new(settings.clone()), Fixture::new(settings.clone()));
    for step in steps {
        replica.queue = Queue::decode(&snapshot(&replica.queue)).unwrap();
        assert_eq!(perform(&mut fixture, step), perform(&mut replica, step), "{step:?}");
        assert_eq!(snapshot(&fixture.queue), snapshot(&replica.queue), "{step:?}");
        let queue = &fixture.queue;
        let parked: BTreeMap<_, _> = queue.parked().map(|seq| (queue.group_of(seq), seq)).collect();
        for (seq, meta, stage) in queue.browse(Seq(0)) {
            let is_over_limit = Some(meta.delivery_count) > settings.delivery_limit;
            assert!(is_over_limit || !queue.is_parked(seq));
            assert!(!is_over_limit || matches!(stage, Stage::DeadLetter | Stage::Delayed));
            assert!(stage != Stage::Unsettled || !parked.contains_key(&queue.group_of(seq)));
        }
    }
    // No isolation is left behind: one healthy consumer receives everything, in the end.
    fixture.apply(detach(&[0, 1, 2, 3], &[], false));
    fixture.advance(501);
    let parked: BTreeSet<Seq> = fixture.queue.parked().collect();
    for seq in parked {
        fixture.apply(Command::RetryParked { seq });
    }
    fixture.consume(subscription(9));
    fixture.now += 60_000;
    fixture.tick();
    while let Some(&seq) = held(&fixture, 9).first() {
        fixture.settle(9, seq, Outcome::Accept);
    }
    assert_eq!(fixture.queue.present_count(), 0);
    assert!(fixture.queue.next_deadline().is_none_or(|at| at > Timestamp(fixture.now)));
}

proptest! {
    #[test]
    fn blame_is_deterministic_across_snapshots_and_never_stalls(
        (kind, limit, single_active) in (0..5_usize, 0..5_u32, proptest::bool::weighted(0.2)),
        steps in vec(step(), 0..150),
    ) {
        let parking = Settings { delivery_limit: Some(limit), ..parking(9) };
        let settings = all_settings(limit).nth(kind).unwrap_or(parking);
        check(&Settings { single_active_consumer: single_active, ..settings }, &steps);
    }
}
