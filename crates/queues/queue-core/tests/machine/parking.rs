//! Parked message groups.

use model::balance::Exit;
use model::id::Seq;
use model::scheduling::{GroupBy, GroupId, GroupRules, GroupSelection, Grouping};
use model::settings::{AtLimit, DelayedRetry, Multiplier, RetryType, Safeguards};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, NewMessage, Outcome, Reply, RestoredState};
use queue_core::effect::DeadLetterReason;
use queue_core::queue::select::MAX_DELAYED;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, dead_lettered, deliver, quorum, redeliver, release};

/// Parks at the first failure.
pub(crate) fn parking(max_groups: u32) -> Settings {
    let safeguards = Safeguards { at_delivery_limit: AtLimit::Park, ..Safeguards::default() };
    let mut settings =
        Settings { delivery_limit: Some(0), safeguards: Some(safeguards), ..quorum() };
    let rules = GroupRules { concurrency: Some(1), max_groups, ..GroupRules::UNLIMITED };
    settings.scheduling.groups = Some(Box::new(Grouping { by: GroupBy::RoutingKey, rules }));
    let retry = DelayedRetry::linear(RetryType::Failed, Millis(100), Millis(100));
    settings.scheduling.retry = Some(DelayedRetry { multiplier: Multiplier::new(2.0), ..retry });
    settings
}

/// Message 1 has parked group 7, in which message 2 waits. The queue has passed through a snapshot.
fn parked(max_groups: u32) -> Fixture {
    let mut fixture = Fixture::new(parking(max_groups));
    fixture.publish_keys(&[7, 7]);
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 1)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), []);
    fixture.reload();
    fixture
}

#[test]
fn a_message_at_its_limit_stops_its_group_and_no_other() {
    let mut fixture = parked(1);
    assert_eq!(fixture.queue.next_deadline(), None);
    assert_eq!(fixture.advance(1 << 40), []);
    assert_eq!(fixture.publish_keys(&[8]), [deliver(1, 3)]);
    let [group] = fixture.queue.list_groups(GroupSelection::Parked, 9)[..] else { panic!() };
    assert_eq!((group.id, group.parked, group.due_at), (GroupId(7), Some(Seq(1)), None));
    let totals = fixture.queue.group_totals().unwrap();
    assert_eq!((totals.parked, totals.blocked_since), (1, None));
    assert_eq!(fixture.queue.group_members(GroupId(7), Seq(0)).unwrap().seqs, [Seq(1), Seq(2)]);
}

#[test]
fn groups_that_were_parked_in_the_same_millisecond_are_listed_in_queue_order() {
    let mut fixture = Fixture::new(parking(u32::MAX));
    fixture.publish_keys(&[8, 7, 7]);
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 1)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Nack), [deliver(1, 2)]);
    assert_eq!(fixture.settle(1, 2, Outcome::Nack), []);
    let groups = fixture.queue.list_groups(GroupSelection::Parked, 9);
    assert!(groups.iter().map(|group| group.id).eq([GroupId(8), GroupId(7)]), "{groups:?}");
}

#[test]
fn parked_messages_do_not_count_as_waiting_retries() {
    let mut fixture = Fixture::new(parking(u32::MAX));
    fixture.consume_prefetch(1, 1);
    for seq in 1..=MAX_DELAYED + 1 {
        assert_eq!(fixture.publish_keys(&[seq]), [deliver(1, seq)]);
        fixture.settle(1, seq, Outcome::Nack);
    }
}

#[test]
fn a_retry_delivers_the_parked_message_first_and_without_its_failures() {
    let mut fixture = parked(9);
    assert_eq!(fixture.apply(Command::RetryParked { seq: Seq(2) }), []);
    assert_eq!(fixture.reply, Reply::Count(0));
    assert_eq!(fixture.apply(Command::RetryParked { seq: Seq(1) }), [redeliver(1, 1, 0)]);
    assert_eq!((fixture.reply, fixture.queue.parked().count()), (Reply::Count(1), 0));
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1), deliver(1, 2)]);
}

#[test]
fn deleting_or_purging_the_parked_message_frees_its_group() {
    let mut fixture = parked(9);
    let effects = fixture.apply(Command::DeleteMessage { seq: Seq(1) });
    assert_eq!(effects, [release(1, 1), deliver(1, 2)]);
    assert_eq!(fixture.queue.take_removals().unwrap().counts[Exit::Deleted as usize], 1);

    let mut fixture = parked(9);
    fixture.apply(Command::Purge);
    assert_eq!(fixture.queue.parked().count(), 0);
    assert_eq!(fixture.publish_keys(&[7]), [deliver(1, 3)]);
}

#[test]
fn a_message_without_a_key_is_set_aside() {
    let mut fixture = Fixture::new(parking(9));
    fixture.publish();
    fixture.consume_prefetch(1, 1);
    let effects = fixture.settle(1, 1, Outcome::Retry);
    assert_eq!(effects, [dead_lettered(1, DeadLetterReason::DeliveryLimit)]);
}

#[test]
fn a_restored_message_parks_its_group_again() {
    let mut fixture = Fixture::new(parking(9));
    fixture.consume_prefetch(1, 1);
    // The second backup has a copy of the first message.
    for (seq, delivery_count) in [(1, 1), (2, 0), (3, 1)] {
        let message = NewMessage {
            seq: Seq(seq),
            bytes: 1,
            properties_bytes: 0,
            priority: None,
            ttl: None,
            group: Some(GroupId(7)),
            restored: Some(RestoredState { delivery_count, ..RestoredState::default() }),
        };
        let mut effects = Vec::new();
        fixture.queue.apply(Timestamp(fixture.now), Command::Enqueue(message), &mut effects);
        assert_eq!(effects, []);
    }
    assert!(fixture.queue.parked().eq([Seq(1)]));
    assert_eq!((fixture.queue.ready_count(), fixture.queue.delayed_count()), (2, 1));
}
