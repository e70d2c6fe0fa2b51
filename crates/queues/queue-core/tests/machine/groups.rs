//! Message groups.

use std::collections::BTreeSet;

use model::id::{ConsumerId, Seq};
use model::scheduling::{
    GroupBy, GroupId, GroupMode, GroupRules, GroupSelection, GroupState, GroupTotals, Grouping,
    Rate, WaitReason,
};
use model::settings::{DelayedRetry, RetryType};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, Outcome, Reply, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::settings::Settings;

use crate::fixture::{
    Fixture, dead_lettered, deliver, detach, quorum, redeliver, release, subscription,
};

const ORDERED: GroupRules = GroupRules { concurrency: Some(1), ..GroupRules::UNLIMITED };
const FAIR: GroupRules = GroupRules { mode: GroupMode::Fair, ..GroupRules::UNLIMITED };

/// Failed deliveries are retried after 100 ms.
fn grouped(rules: GroupRules) -> Settings {
    let mut settings = quorum();
    settings.scheduling.groups = Some(Box::new(Grouping { by: GroupBy::RoutingKey, rules }));
    settings.scheduling.retry =
        Some(DelayedRetry::linear(RetryType::Failed, Millis(100), Millis(100)));
    settings
}

/// A queue with one message for each of `keys`.
fn filled(settings: Settings, keys: &[u64]) -> Fixture {
    let mut fixture = Fixture::new(settings);
    fixture.publish_keys(keys);
    fixture
}

/// Fetches and acknowledges the messages one at a time.
fn drain(fixture: &mut Fixture) -> Vec<u64> {
    let next = || {
        fixture.apply(Command::Get { no_ack: true });
        if let Reply::GetOk { seq, .. } = fixture.reply { Some(seq.0) } else { None }
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn ordered_serves_the_oldest_message_and_fair_takes_turns() {
    let keys = [1, 1, 1, 2, 2, 3];
    assert_eq!(drain(&mut filled(grouped(ORDERED), &keys)), [1, 2, 3, 4, 5, 6]);
    assert_eq!(drain(&mut filled(grouped(FAIR), &keys)), [1, 4, 6, 2, 5, 3]);
}

#[test]
fn a_tenant_with_slow_jobs_gets_half_of_the_workers_time() {
    let mut fixture = filled(grouped(FAIR), &[1, 2].repeat(6_000));
    let (end, mut slow_time) = (fixture.now + 100_000, 0);
    let mut effects: Vec<_> = (0..10).flat_map(|id| fixture.consume_prefetch(id, 1)).collect();
    let mut running = BTreeSet::new();
    while fixture.now < end {
        for effect in effects {
            if let Effect::Deliver { consumer, seq, .. } = effect {
                let is_slow = seq.0 % 2 == 1;
                let done_at = fixture.now + if is_slow { 10_000 } else { 100 };
                slow_time += if is_slow { done_at.min(end) - fixture.now } else { 0 };
                running.insert((done_at, consumer.0, seq.0));
            }
        }
        let (done_at, consumer, seq) = running.pop_first().unwrap();
        fixture.now = done_at;
        effects = fixture.settle(consumer, seq, Outcome::Accept);
    }
    assert!((450_000..550_000).contains(&slow_time), "{slow_time} of 1,000,000 ms");
}

#[test]
fn a_requeued_message_returns_to_its_position() {
    let mut fixture = filled(grouped(ORDERED), &[1, 1, 2]);
    assert_eq!(fixture.consume_prefetch(1, 2), [deliver(1, 1), deliver(1, 3)]);
    fixture.cancel(1);
    fixture.settle(1, 3, Outcome::Return);
    fixture.settle(1, 1, Outcome::Return);
    assert_eq!(drain(&mut fixture), [1, 2, 3]);
}

#[test]
fn a_group_waits_for_a_retry_only_with_a_concurrency_of_one() {
    let mut fixture = filled(grouped(ORDERED), &[1, 1]);
    fixture.consume_prefetch(1, 1);
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), []);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 1)]);

    let mut fixture = filled(grouped(GroupRules { concurrency: Some(2), ..FAIR }), &[1; 3]);
    fixture.consume(subscription(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), [deliver(1, 3)]);
}

#[test]
fn a_late_acknowledgement_does_not_free_a_group() {
    let mut fixture = filled(grouped(ORDERED), &[1, 1]);
    fixture.consume(Subscription { timeout: Some(Millis(50)), ..subscription(1) });
    fixture.consume(subscription(2));
    let timed_out = Effect::TimedOut { consumer: ConsumerId(1), returned: 1 };
    assert_eq!(fixture.advance(50), [timed_out, redeliver(2, 1, 0)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), []);
}

#[test]
fn a_cancelled_consumer_occupies_its_group_until_it_settles() {
    let mut fixture = filled(Settings { dead_letter: true, ..grouped(ORDERED) }, &[1, 1]);
    fixture.consume(subscription(1));
    fixture.cancel(1);
    assert_eq!(fixture.consume(subscription(2)), []);
    assert_eq!((fixture.get(), fixture.counts()), (Reply::Empty, (1, 1)));
    assert_eq!(fixture.queue.waiting_for(), Some(WaitReason::Groups));
    // A dead letter does not hold up its group.
    let effects = fixture.settle(1, 1, Outcome::Discard);
    assert_eq!(effects, [dead_lettered(1, DeadLetterReason::Rejected), deliver(2, 2)]);
}

#[test]
fn a_move_occupies_its_group() {
    let mut fixture = filled(grouped(ORDERED), &[1, 1]);
    fixture.apply(Command::Acquire { seq: Seq(2) });
    assert_eq!(fixture.consume(subscription(1)), []);
    assert_eq!(fixture.apply(detach(&[], &[2], false)), [deliver(1, 1)]);
}

#[test]
fn only_messages_without_a_key_have_priorities_and_no_group_limits() {
    let mut fixture = Fixture::new(grouped(ORDERED));
    for (key, priority) in [(Some(1), 0), (Some(2), 9), (None, 0), (None, 9), (Some(1), 9)] {
        fixture.enqueue(key, 10, Some(priority), None);
    }
    assert_eq!(fixture.consume(subscription(1)), [1, 2, 4, 3].map(|seq| deliver(1, seq)));
}

#[test]
fn messages_expire_at_the_oldest_end_and_when_they_are_offered() {
    let mut fixture = Fixture::new(grouped(ORDERED));
    fixture.consume(subscription(1));
    assert_eq!(fixture.enqueue(Some(1), 10, None, Some(0)), [deliver(1, 1)]);
    for (key, ttl) in [(1, Some(50)), (1, None), (2, None), (2, Some(10)), (2, None)] {
        fixture.enqueue(Some(key), 10, None, ttl);
    }
    assert_eq!(fixture.advance(50), [release(2, 2)]);
    assert_eq!(fixture.settle(1, 4, Outcome::Accept), [release(4, 5), deliver(1, 6)]);
}

#[test]
fn length_limits_refuse_for_one_group_and_drop_the_oldest_of_all() {
    let rules = GroupRules { max_length: Some(2), ..FAIR };
    let mut fixture = filled(Settings { max_length: Some(3), ..grouped(rules) }, &[1, 2, 2]);
    assert_eq!((fixture.publish_keys(&[2]), fixture.reply), (vec![], Reply::Rejected));
    assert_eq!(fixture.publish_keys(&[3]), [release(1, 1)]);
}

#[test]
fn an_empty_group_remembers_its_rate() {
    let mut fixture = Fixture::new(grouped(GroupRules { rate: Rate::parse("1/s"), ..FAIR }));
    fixture.consume(subscription(1));
    fixture.publish_keys(&[1]);
    fixture.settle(1, 1, Outcome::Accept);
    assert_eq!(fixture.queue.next_deadline(), None);
    assert_eq!(fixture.publish_keys(&[1, 2]), [deliver(1, 3)]);
    assert_eq!(fixture.advance(979), []);
    assert_eq!(fixture.advance(1), [deliver(1, 2)]);
}

#[test]
fn the_look_ahead_is_limited_in_keys_and_not_in_messages() {
    let mut fixture = filled(grouped(GroupRules { max_groups: 2, ..ORDERED }), &vec![1; 5_000]);
    fixture.consume(subscription(1));
    assert_eq!(fixture.publish_keys(&[2, 3]), [deliver(1, 5_001)]);
    assert!(fixture.queue.group_totals().unwrap().is_table_full);
    assert_eq!(fixture.queue.next_deadline(), None);
    let effects = fixture.settle(1, 5_001, Outcome::Accept);
    assert_eq!(effects, [release(5_001, 5_001), deliver(1, 5_002)]);
}

#[test]
fn without_its_settings_a_queue_drains_oldest_first_and_forgets_its_groups() {
    let mut fixture = filled(grouped(GroupRules { concurrency: Some(1), ..FAIR }), &[1, 1, 2]);
    fixture.configure(quorum());
    fixture.publish_keys(&[2]);
    assert_eq!([3, 4].map(|seq| fixture.queue.group_of(Seq(seq))), [Some(GroupId(2)), None]);
    assert_eq!(fixture.consume(subscription(1)), [1, 2, 3, 4].map(|seq| deliver(1, seq)));
    fixture.settle_range(1, 1, 4, Outcome::Accept);
    assert!(!fixture.queue.is_limited());
}

#[test]
fn groups_are_listed_by_size_by_blocked_time_or_by_key() {
    let mut fixture = filled(grouped(ORDERED), &[1, 2, 2, 2, 1, 3]);
    fixture.publish();
    fixture.consume_prefetch(1, 1);
    fixture.now = 1_030;
    fixture.settle(1, 1, Outcome::Retry);
    let retrying = GroupState {
        id: GroupId(1),
        ready: 1,
        unsettled: 0,
        delayed: 1,
        oldest: Seq(1),
        oldest_unsettled: None,
        due_at: Some(Timestamp(1_130)),
        blocked_since: Some(Timestamp(1_000)),
        parked: None,
        is_paused: false,
    };
    let working = GroupState {
        id: GroupId(2),
        ready: 2,
        unsettled: 1,
        delayed: 0,
        oldest: Seq(2),
        oldest_unsettled: Some(Seq(2)),
        due_at: None,
        blocked_since: Some(Timestamp(1_030)),
        parked: None,
        is_paused: false,
    };
    let queue = &fixture.queue;
    assert_eq!(queue.list_groups(GroupSelection::Largest, 2), [working, retrying]);
    assert_eq!(queue.list_groups(GroupSelection::Blocked, 9), [retrying, working]);
    assert_eq!(queue.list_groups(GroupSelection::One(GroupId(2)), 9), [working]);
    assert_eq!(queue.list_groups(GroupSelection::One(GroupId(4)), 9), []);
    let totals = GroupTotals {
        groups: 3,
        eligible: 1,
        without_key: 1,
        is_table_full: false,
        blocked_since: retrying.blocked_since,
        parked: 0,
    };
    assert_eq!(queue.group_totals(), Some(totals));
    assert_eq!(queue.group_members(GroupId(1), Seq(0)).unwrap().seqs, [Seq(1), Seq(5)]);
    assert_eq!(queue.group_members(GroupId(2), Seq(3)).unwrap().seqs[0], Seq(3));
}
