//! The commands of workers, early retries and the history.

use std::collections::BTreeSet;

use model::balance::Exit;
use model::id::{ConsumerId, Seq};
use model::job::{DeliveryNote, Note};
use model::scheduling::GroupId;
use model::settings::{AtLimit, Safeguards};
use model::time::{Millis, Timestamp};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use queue_core::command::{Command, Outcome, Reply};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::settings::Settings;

use crate::fixture::{Fixture, dead_lettered, deliver, redeliver, release};
use crate::tenants::{fair, guarded, ordered};

fn retry_after(ms: u64) -> Outcome {
    Outcome::Reschedule { is_failure: true, delay: Some(Millis(ms)) }
}

fn note(fixture: &mut Fixture, consumer: u64, seq: u64, note: Note) -> Vec<Effect> {
    let holder = Some(ConsumerId(consumer));
    fixture.apply(Command::Note(vec![DeliveryNote { holder, seq: Seq(seq), note }]))
}

fn error(text: &str) -> Note {
    Note::Error(text.to_owned())
}

fn trace() -> Note {
    Note::Trace("trace".into())
}

fn retry_now(fixture: &mut Fixture, group: Option<u64>, seqs: &[u64]) -> (Vec<Seq>, Vec<Effect>) {
    let (seqs, mut effects) = (seqs.iter().copied().map(Seq).collect(), Vec::new());
    let now = Timestamp(fixture.now);
    (fixture.queue.retry_now(now, group.map(GroupId), seqs, &mut effects), effects)
}

/// The message, exit, failures and error of each record.
fn history(fixture: &Fixture) -> Vec<(u64, Exit, u32, Option<String>)> {
    let mut records = Vec::new();
    if let Some(history) = fixture.queue.history() {
        history.for_each(fixture.queue.settings().history_length, |it| {
            let error = it.error.map(str::to_owned);
            records.push((it.seq.0, Exit::ALL[usize::from(it.exit)], it.failures, error));
        });
    }
    records
}

/// Consumer 1 holds one message of each of `keys`.
fn holding(settings: Settings, keys: &[u64]) -> Fixture {
    let mut fixture = Fixture::new(settings);
    fixture.consume_prefetch(1, 9);
    fixture.publish_keys(keys);
    fixture
}

fn parking(parks_rejected: bool) -> Settings {
    let at_delivery_limit = AtLimit::Park;
    let safeguards = Safeguards { at_delivery_limit, parks_rejected, ..Safeguards::default() };
    Settings { safeguards: Some(safeguards), ..ordered() }
}

#[test]
fn a_retry_waits_as_long_as_the_worker_says_and_keeps_its_group_waiting() {
    let mut fixture = holding(ordered(), &[7, 7]);
    assert_eq!(fixture.settle(1, 1, retry_after(5_000)), []);
    assert_eq!(fixture.advance(4_999), []);
    assert_eq!(fixture.advance(1), [redeliver(1, 1, 1)]);

    assert_eq!(fixture.settle(1, 1, Outcome::Reschedule { is_failure: true, delay: None }), []);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 2)], "the back-off of the queue");
}

#[test]
fn a_returned_job_never_reaches_the_delivery_limit() {
    let mut fixture = holding(Settings { delivery_limit: Some(0), ..fair() }, &[7]);
    for _ in 0..3 {
        fixture.settle(1, 1, Outcome::Reschedule { is_failure: false, delay: Some(Millis(10)) });
        assert_eq!(fixture.advance(10), [redeliver(1, 1, 0)]);
    }
    assert_eq!(fixture.settle(1, 1, retry_after(10)), [release(1, 1)]);
}

#[test]
fn a_waiting_job_gets_its_retry_even_if_the_delivery_limit_is_lowered() {
    let mut fixture = holding(Settings { delivery_limit: Some(9), ..fair() }, &[7, 8]);
    for _ in 0..3 {
        fixture.settle_range(1, 1, 2, retry_after(10));
        fixture.advance(10);
    }
    fixture.settle(1, 1, retry_after(10));
    fixture.configure(Settings { delivery_limit: Some(1), ..fair() });
    fixture.settle(1, 2, Outcome::Reschedule { is_failure: false, delay: Some(Millis(11)) });
    assert_eq!(fixture.advance(11), [redeliver(1, 1, 1), redeliver(1, 2, 1)]);
    assert_eq!(fixture.settle(1, 1, retry_after(10)), [release(1, 1)]);
}

#[test]
fn the_last_error_stays_with_a_message_until_its_dead_letter_is_confirmed() {
    let mut fixture = holding(fair(), &[7]);
    note(&mut fixture, 1, 1, error("timeout"));
    note(&mut fixture, 2, 1, error("from a stranger"));
    fixture.settle(1, 1, retry_after(10));
    note(&mut fixture, 1, 1, error("too late"));
    fixture.reload();
    fixture.advance(10);
    assert_eq!(fixture.queue.last_error(Seq(1)), Some("timeout"));

    note(&mut fixture, 1, 1, error("gone"));
    let effects = fixture.settle(1, 1, Outcome::GiveUp);
    assert_eq!(effects, [dead_lettered(1, DeadLetterReason::Rejected)], "without an exchange too");
    assert_eq!(fixture.queue.last_error(Seq(1)), Some("gone"));
    fixture.apply(Command::AckDeadLetter { seq: Seq(1) });
    assert_eq!(fixture.queue.last_error(Seq(1)), None);
}

#[test]
fn a_job_in_progress_renews_its_timeout_and_that_of_the_jobs_behind_it() {
    let settings = Settings { consumer_timeout: Some(Millis(100)), ..fair() };
    let mut fixture = holding(settings, &[7, 8]);
    for _ in 0..5 {
        assert_eq!(fixture.advance(90), []);
        note(&mut fixture, 1, 1, Note::Working);
    }
    assert_eq!(fixture.advance(99), []);
    assert_ne!(fixture.advance(2), []);

    let mut fixture = holding(fixture.queue.settings().clone(), &[7, 8]);
    fixture.advance(90);
    note(&mut fixture, 1, 2, Note::Working);
    assert_ne!(fixture.advance(11), [], "the first job has been forgotten");
}

#[test]
fn an_ordered_group_is_parked_by_a_failure_and_optionally_by_a_rejection() {
    for (parks_rejected, outcome) in [(false, Outcome::GiveUp), (true, Outcome::Discard)] {
        let mut fixture = holding(parking(parks_rejected), &[7, 7]);
        assert_eq!(fixture.settle(1, 1, outcome), []);
        assert!(fixture.queue.parked().eq([Seq(1)]));
        assert_eq!(retry_now(&mut fixture, None, &[]), (vec![], vec![]));
    }
    let mut fixture = holding(parking(false), &[7, 7]);
    assert_eq!(fixture.settle(1, 1, Outcome::Discard), [release(1, 1), deliver(1, 2)]);
}

#[test]
fn a_skipped_message_becomes_a_dead_letter_if_the_queue_has_an_exchange() {
    let mut fixture = holding(Settings { dead_letter: true, ..parking(true) }, &[7, 7]);
    fixture.settle(1, 1, Outcome::Discard);
    assert_eq!(fixture.apply(Command::SkipParked { seq: Seq(2) }), []);
    let effects = fixture.apply(Command::SkipParked { seq: Seq(1) });
    assert_eq!(effects, [dead_lettered(1, DeadLetterReason::Rejected), deliver(1, 2)]);
}

#[test]
fn an_operator_ends_the_wait_of_a_message_a_group_or_all() {
    let mut fixture = holding(fair(), &[7, 8, 8, 9]);
    fixture.settle_range(1, 1, 4, retry_after(60_000));
    assert_eq!(retry_now(&mut fixture, None, &[3, 99]), (vec![Seq(3)], vec![redeliver(1, 3, 1)]));
    assert_eq!(retry_now(&mut fixture, Some(8), &[]), (vec![Seq(2)], vec![redeliver(1, 2, 1)]));
    assert_eq!(retry_now(&mut fixture, None, &[]).0, [Seq(1), Seq(4)]);
    assert_eq!(fixture.counts(), (0, 4));
}

#[test]
fn the_history_has_the_last_delivered_messages_and_how_each_left() {
    let mut fixture = holding(Settings { history_length: 3, ..fair() }, &[7, 7, 7, 7]);
    for seq in 1..=4 {
        note(&mut fixture, 1, seq, trace());
    }
    fixture.settle(1, 1, Outcome::Accept);
    note(&mut fixture, 1, 2, error("timeout"));
    fixture.settle(1, 2, retry_after(10));
    fixture.settle(1, 3, Outcome::Discard);
    fixture.advance(10);
    fixture.settle(1, 2, Outcome::Accept);
    fixture.settle(1, 4, retry_after(10));
    fixture.apply(Command::Purge);
    fixture.reload();
    let expected = [
        (3, DeadLetterReason::Rejected.exits()[0], 0, None),
        (2, Exit::Acknowledged, 1, Some("timeout".to_owned())),
        (4, Exit::Purged, 1, None),
    ];
    assert_eq!(history(&fixture), expected);

    fixture.configure(fair());
    fixture.configure(Settings { history_length: 3, ..fair() });
    assert_eq!(history(&fixture), []);
}

#[derive(Debug, Clone)]
enum Step {
    Publish(Option<u64>, u32),
    Replay(u64),
    /// The index selects among the messages that have been published.
    Settle(usize, Outcome),
    Note(usize, Note),
    Skip(usize),
    Delete(usize),
    RetryNow(Option<u64>),
    Purge,
    Advance(u64),
    Configure(Settings),
}

fn settings() -> impl Strategy<Value = Settings> {
    let base = proptest::sample::select(vec![guarded(), fair(), ordered(), parking(true)]);
    let limits = (option::of(1..9_u64), option::weighted(0.2, 20..200_u64));
    let rest = (option::weighted(0.3, 0..3_u64), option::of(0..3_u32), any::<bool>());
    (base, limits, rest).prop_map(|(base, limits, (paused, delivery_limit, dead_letter))| {
        Settings {
            max_length: limits.0,
            max_length_bytes: limits.1,
            paused_groups: paused.map(GroupId).into_iter().collect(),
            history_length: 1_000,
            delivery_limit,
            dead_letter,
            ..base
        }
    })
}

fn step() -> impl Strategy<Value = Step> {
    let reschedule = (any::<bool>(), option::of((0..50_u64).prop_map(Millis)));
    let outcome = prop_oneof![
        2 => Just(Outcome::Accept),
        1 => Just(Outcome::Discard),
        1 => Just(Outcome::GiveUp),
        4 => reschedule.prop_map(|(is_failure, delay)| Outcome::Reschedule { is_failure, delay }),
    ];
    let note = proptest::sample::select(vec![error("e"), trace(), Note::Working]);
    let (key, pick) = (|| option::weighted(0.8, 0..3_u64), any::<usize>);
    prop_oneof![
        12 => (key(), 1..40_u32).prop_map(|(key, bytes)| Step::Publish(key, bytes)),
        2 => (0..3_u64).prop_map(Step::Replay),
        12 => (pick(), outcome).prop_map(|(pick, outcome)| Step::Settle(pick, outcome)),
        8 => (pick(), note).prop_map(|(pick, note)| Step::Note(pick, note)),
        2 => pick().prop_map(Step::Skip),
        1 => pick().prop_map(Step::Delete),
        1 => key().prop_map(Step::RetryNow),
        1 => Just(Step::Purge),
        3 => (0..60_u64).prop_map(Step::Advance),
        2 => settings().prop_map(Step::Configure),
    ]
}

fn perform(fixture: &mut Fixture, step: Step) -> Vec<Effect> {
    let live: Vec<Seq> = fixture.queue.live_seqs().collect::<BTreeSet<_>>().into_iter().collect();
    let seq = |pick: usize| live.get(pick % live.len().max(1)).copied().unwrap_or(Seq(1));
    let is_keyed = fixture.queue.settings().scheduling.groups.is_some();
    match step {
        Step::Publish(key, bytes) => fixture.enqueue(key.filter(|_| is_keyed), bytes, None, None),
        Step::Replay(key) if is_keyed => fixture.replay(key),
        Step::Replay(_) => Vec::new(),
        Step::Settle(pick, outcome) => fixture.settle(1, seq(pick).0, outcome),
        Step::Note(pick, it) => note(fixture, 1, seq(pick).0, it),
        Step::Skip(pick) => fixture.apply(Command::SkipParked { seq: seq(pick) }),
        Step::Delete(pick) => fixture.apply(Command::DeleteMessage { seq: seq(pick) }),
        Step::RetryNow(group) => retry_now(fixture, group, &[]).1,
        Step::Purge => fixture.apply(Command::Purge),
        Step::Advance(ms) => fixture.advance(ms),
        Step::Configure(settings) => fixture.configure(settings),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn a_snapshot_changes_nothing_and_every_message_can_finish(
        settings in settings(),
        steps in vec(step(), 1..120),
    ) {
        let [mut fixture, mut replica] = [(); 2].map(|()| Fixture::new(settings.clone()));
        fixture.consume_prefetch(1, 4);
        replica.consume_prefetch(1, 4);
        for step in steps {
            replica.reload();
            prop_assert_eq!(perform(&mut fixture, step.clone()), perform(&mut replica, step));
            prop_assert!(fixture.queue.balance().adds_up_to(fixture.queue.present_count()));
        }
        prop_assert_eq!(history(&fixture), history(&replica));

        let settings = fixture.queue.settings().clone();
        fixture.configure(Settings { paused_groups: BTreeSet::new(), ..settings });
        for _ in 0..120 {
            for seq in fixture.queue.parked().collect::<Vec<_>>() {
                fixture.apply(Command::SkipParked { seq });
                prop_assert_eq!(fixture.reply, Reply::Count(1));
            }
            fixture.settle_range(1, 0, u64::MAX, Outcome::Accept);
            fixture.advance(100);
        }
        prop_assert_eq!(fixture.queue.present_count(), 0);
        for (seq, _) in fixture.queue.dead_letters().collect::<Vec<_>>() {
            fixture.apply(Command::AckDeadLetter { seq });
        }
        prop_assert!((0..120).all(|seq| fixture.queue.last_error(Seq(seq)).is_none()));
    }
}
