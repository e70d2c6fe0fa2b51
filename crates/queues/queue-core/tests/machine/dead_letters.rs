//! Pending dead letters stay in their queue until they are forwarded.

use model::id::Seq;
use model::settings::Overflow;
use model::time::Millis;
use queue_core::command::{Command, Outcome, Reply};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, classic, dead_lettered, deliver, quorum, release};

fn at_least_once() -> Settings {
    Settings {
        dead_letter: true,
        at_least_once: true,
        overflow: Overflow::RejectPublish,
        max_length: Some(2),
        delivery_limit: Some(0),
        ..quorum()
    }
}

fn ack_dead_letter(fixture: &mut Fixture, seq: u64) -> Vec<Effect> {
    fixture.apply(Command::AckDeadLetter { seq: Seq(seq) })
}

#[test]
fn dead_letters_count_towards_limit_until_acked() {
    let mut fixture = Fixture::new(at_least_once());
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 2);
    assert_eq!(
        fixture.settle(1, 1, Outcome::Discard),
        [dead_lettered(1, DeadLetterReason::Rejected)]
    );
    assert_eq!(
        fixture.settle(1, 2, Outcome::Retry),
        [dead_lettered(2, DeadLetterReason::DeliveryLimit)]
    );
    assert_eq!((fixture.counts(), fixture.queue.dead_letter_count()), ((0, 0), 2));
    let dead_letters: Vec<_> = fixture.queue.dead_letters().collect();
    assert_eq!(
        dead_letters,
        [(Seq(1), DeadLetterReason::Rejected), (Seq(2), DeadLetterReason::DeliveryLimit)]
    );
    assert_eq!(fixture.queue.dead_letter_reason(Seq(2)), Some(DeadLetterReason::DeliveryLimit));
    assert!(fixture.queue.message_meta(Seq(1)).is_some(), "the body is still needed");
    fixture.publish();
    assert_eq!(fixture.reply, Reply::Rejected, "dead letters fill the queue");
    assert_eq!(ack_dead_letter(&mut fixture, 1), [release(1, 1)]);
    assert_eq!(fixture.publish(), [deliver(1, 4)]);
    assert_eq!(ack_dead_letter(&mut fixture, 1), [], "already released");
    assert_eq!(ack_dead_letter(&mut fixture, 4), [], "not a dead letter");
    assert_eq!(ack_dead_letter(&mut fixture, 2), [release(2, 2)]);
    assert_eq!(fixture.queue.dead_letter_count(), 0);
}

#[test]
fn snapshot_includes_dead_letters() {
    let mut fixture = Fixture::new(at_least_once());
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 2);
    fixture.settle(1, 2, Outcome::Discard);
    fixture.settle(1, 1, Outcome::Retry);
    let mut bytes = Vec::new();
    fixture.queue.encode(&mut bytes);
    let decoded = Queue::decode(&bytes).unwrap();
    assert!(decoded.dead_letters().eq(fixture.queue.dead_letters()));
    let mut reencoded = Vec::new();
    decoded.encode(&mut reencoded);
    assert_eq!(reencoded, bytes);
    // A snapshot may end before its balance.
    let valid = (0..bytes.len()).filter(|length| Queue::decode(&bytes[..*length]).is_ok());
    assert_eq!(valid.count(), 1);
}

/// Queues with the default strategy that dead-letter all but their newest message.
fn default_strategy() -> [Settings; 2] {
    [classic(), quorum()].map(|base| Settings { dead_letter: true, max_length: Some(1), ..base })
}

#[test]
fn default_strategy_excludes_dead_letters_from_limit() {
    for settings in default_strategy() {
        let mut fixture = Fixture::new(settings);
        fixture.publish_many(3);
        assert_eq!((fixture.counts(), fixture.queue.dead_letter_count()), ((1, 0), 2));
        fixture.restart();
        assert!(
            fixture
                .queue
                .dead_letters()
                .eq([(Seq(1), DeadLetterReason::MaxLen), (Seq(2), DeadLetterReason::MaxLen)])
        );
        assert_eq!(fixture.tick(), [], "no message is dead-lettered twice");
    }
}

#[test]
fn purge_removes_pending_dead_letters() {
    let mut fixture = Fixture::new(at_least_once());
    fixture.publish_ttl(0);
    fixture.publish_ttl(0);
    assert_eq!(fixture.apply(Command::Purge), [Effect::DeadLettersPurged, release(1, 2)]);
    fixture.publish();
    assert_eq!((fixture.reply, fixture.queue.dead_letter_count()), (Reply::Enqueued, 0));
}

#[test]
fn pending_dead_letters_postpone_queue_expiry() {
    for settings in default_strategy() {
        let mut fixture = Fixture::new(Settings { expires: Some(Millis(10)), ..settings });
        fixture.publish_ttl(0);
        assert_eq!(fixture.advance(100), []);
        ack_dead_letter(&mut fixture, 1);
        assert_eq!(fixture.advance(0), [Effect::Expired]);
    }
}
