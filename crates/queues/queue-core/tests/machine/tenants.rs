//! One message group never hurts another, and keeps its order through changes and replays.

use std::collections::BTreeSet;

use model::id::Seq;
use model::scheduling::{GroupBy, GroupId, GroupMode, GroupRules, Grouping, WaitReason};
use model::settings::{DelayedRetry, Multiplier, RetryType, Safeguards};
use model::time::Millis;
use queue_core::command::{Outcome, Reply};
use queue_core::effect::Effect;
use queue_core::queue::select::{MAX_DELAYED, MAX_DELAYED_PER_GROUP};
use queue_core::settings::Settings;

use crate::fixture::{Fixture, deliver, quorum, redeliver, release};

pub(crate) fn guarded() -> Settings {
    Settings { safeguards: Some(Safeguards::default()), ..quorum() }
}

fn grouped(rules: GroupRules) -> Settings {
    let mut settings = guarded();
    settings.scheduling.groups = Some(Box::new(Grouping { by: GroupBy::RoutingKey, rules }));
    let retry = DelayedRetry::linear(RetryType::Failed, Millis(100), Millis(100));
    settings.scheduling.retry = Some(DelayedRetry { multiplier: Multiplier::new(2.0), ..retry });
    settings
}

pub(crate) fn fair() -> Settings {
    grouped(GroupRules { mode: GroupMode::Fair, ..GroupRules::UNLIMITED })
}

pub(crate) fn ordered() -> Settings {
    grouped(GroupRules { concurrency: Some(1), ..GroupRules::UNLIMITED })
}

/// Fetches and fails every message that the queue will deliver. Returns their number.
fn fail_all(fixture: &mut Fixture) -> usize {
    let mut count = 0;
    while let Reply::GetOk { seq, .. } = fixture.get() {
        fixture.settle_command(None, seq.0, seq.0, Outcome::Retry, false);
        count += 1;
    }
    count
}

fn present(fixture: &Fixture) -> Vec<u64> {
    fixture.queue.live_seqs().map(|seq| seq.0).collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn the_retries_of_one_group_leave_room_for_the_first_attempts_of_others() {
    let mut fixture = Fixture::new(fair());
    for _ in 0..=MAX_DELAYED {
        fixture.publish_keys(&[7]);
    }
    assert_eq!(fail_all(&mut fixture), MAX_DELAYED_PER_GROUP);
    fixture.reload();
    assert_eq!(fixture.consume_prefetch(1, 1), []);
    assert_eq!(fixture.publish_keys(&[8]), [deliver(1, MAX_DELAYED + 2)]);
    fixture.settle(1, MAX_DELAYED + 2, Outcome::Accept);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 1)]);
}

#[test]
fn waiting_retries_count_towards_the_length_of_their_group() {
    let rules = GroupRules { mode: GroupMode::Fair, max_length: Some(2), ..GroupRules::UNLIMITED };
    let mut fixture = Fixture::new(grouped(rules));
    fixture.publish_keys(&[7, 7]);
    assert_eq!(fail_all(&mut fixture), 2);
    fixture.publish_keys(&[7]);
    assert_eq!(fixture.reply, Reply::Rejected);
    fixture.publish_keys(&[8]);
    assert_eq!(fixture.reply, Reply::Enqueued);
}

#[test]
fn a_length_limit_drops_from_the_largest_group() {
    let mut fixture = Fixture::new(Settings { max_length: Some(5), ..fair() });
    fixture.publish();
    fixture.publish_keys(&[8, 7, 7, 7]);
    fixture.reload();
    assert_eq!(fixture.publish_keys(&[7, 7]), [release(3, 3), release(4, 4)]);
    assert_eq!(fixture.publish_keys(&[9]), [release(5, 5)]);
    assert_eq!(present(&fixture), [1, 2, 6, 7, 8]);

    fixture.publish_many(3);
    assert_eq!(present(&fixture), [2, 7, 8, 10, 11], "messages without a key are one group");
}

#[test]
fn a_byte_limit_drops_from_the_group_with_the_most_bytes() {
    let mut fixture = Fixture::new(Settings { max_length_bytes: Some(100), ..fair() });
    fixture.publish_keys(&[8, 8, 8]);
    fixture.enqueue(Some(7), 40, None, None);
    assert_eq!(fixture.enqueue(Some(7), 40, None, None), [release(4, 4)]);
}

#[test]
fn a_length_limit_drops_the_waiting_retries_of_a_failing_group_first() {
    let mut fixture = Fixture::new(Settings { max_length: Some(4), ..fair() });
    fixture.publish_keys(&[7, 7, 7, 7]);
    fail_all(&mut fixture);
    fixture.reload();
    assert_eq!(fixture.publish_keys(&[8]), [release(1, 1)]);
    assert_eq!((fixture.queue.ready_count(), fixture.queue.delayed_count()), (1, 3));
}

#[test]
fn a_paused_group_waits_and_the_others_continue() {
    let mut fixture = Fixture::new(Settings { paused_groups: [GroupId(7)].into(), ..ordered() });
    fixture.publish_keys(&[7, 8]);
    fixture.reload();
    assert_eq!(fixture.consume_prefetch(1, 9), [deliver(1, 2)]);
    assert_eq!(fixture.configure(ordered()), [deliver(1, 1)]);
}

#[test]
fn a_backlog_is_finished_before_the_messages_that_arrive_after_ordering_began() {
    let mut fixture = Fixture::new(guarded());
    fixture.publish_many(2);
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 1)]);
    fixture.configure(ordered());
    fixture.publish_keys(&[7, 8]);
    assert_eq!(fixture.consume_prefetch(2, 9), [deliver(2, 2)]);
    fixture.reload();
    assert_eq!(fixture.queue.waiting_for(), Some(WaitReason::Backlog));

    assert_eq!(fixture.settle(2, 2, Outcome::Accept), [release(2, 2)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), []);
    assert_eq!(fixture.advance(100), [redeliver(2, 1, 1)]);
    let mut effects = fixture.settle(2, 1, Outcome::Accept);
    effects.extend(fixture.advance(0));
    effects.retain(|effect| matches!(effect, Effect::Deliver { .. }));
    assert_eq!(effects.len(), 2, "{effects:?}");
}

#[test]
fn replayed_messages_precede_their_group_in_their_own_order() {
    let mut fixture = Fixture::new(ordered());
    fixture.publish_keys(&[7, 7]);
    assert_eq!(fixture.consume_prefetch(1, 9), [deliver(1, 1)]);
    assert_eq!([fixture.replay(7), fixture.replay(7)], [[], []]);
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1), deliver(1, 3)]);
    assert_eq!(fixture.settle(1, 3, Outcome::Retry), []);
    fixture.reload();
    assert_eq!(fixture.advance(100), [redeliver(1, 3, 1)]);
    assert_eq!(fixture.settle(1, 3, Outcome::Accept), [release(3, 3), deliver(1, 4)]);
    assert_eq!(fixture.settle(1, 4, Outcome::Accept), [release(4, 4), deliver(1, 2)]);
    assert_eq!(fixture.queue.group_of(Seq(2)), Some(GroupId(7)));
}
