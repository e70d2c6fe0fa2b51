//! Delayed retry and other timing rules specific to quorum queues.

use model::id::ConsumerId;
use model::scheduling::Scheduling;
use model::settings::{DelayedRetry, Overflow, RetryType};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, Outcome, Reply, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::settings::Settings;

use crate::fixture::{
    Fixture, classic, dead_lettered, deliver, quorum, redeliver, release, subscription,
};

fn retry_settings(retry_type: RetryType) -> Settings {
    let retry = Some(DelayedRetry::linear(retry_type, Millis(100), Millis(250)));
    Settings { scheduling: Scheduling { retry, ..Scheduling::default() }, ..quorum() }
}

fn timed_out(consumer: u64, returned: u64) -> Effect {
    Effect::TimedOut { consumer: ConsumerId(consumer), returned }
}

#[test]
fn retry_delay_grows_with_delivery_count() {
    let mut fixture = Fixture::new(retry_settings(RetryType::Failed));
    fixture.publish();
    fixture.consume_prefetch(1, 1);
    for (count, delay) in [(1, 100), (2, 200), (3, 250), (4, 250)] {
        assert_eq!(fixture.settle(1, 1, Outcome::Retry), []);
        assert_eq!(
            (fixture.counts(), fixture.queue.delayed_count(), fixture.queue.delayed_bytes()),
            ((0, 0), 1, 10)
        );
        assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(fixture.now + delay)));
        assert_eq!(fixture.advance(delay - 1), []);
        assert_eq!(fixture.advance(1), [redeliver(1, 1, count)]);
        assert_eq!((fixture.queue.delayed_count(), fixture.queue.delayed_bytes()), (0, 0));
    }
    assert_eq!(
        fixture.settle(1, 1, Outcome::Return),
        [redeliver(1, 1, 4)],
        "Return is not delayed"
    );
    assert_eq!(fixture.disconnect(1), [], "a disconnect counts as a failure");
    assert_eq!(fixture.queue.delayed_count(), 1);
}

#[test]
fn retry_type_selects_delayed_requeues() {
    let mut fixture = Fixture::new(retry_settings(RetryType::Returned));
    fixture.publish();
    fixture.consume(Subscription { prefetch: 1, timeout: Some(Millis(500)), ..subscription(1) });
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), [redeliver(1, 1, 1)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Return), []);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 1)]);
    assert_eq!(fixture.advance(500), [timed_out(1, 1)]);
    assert_eq!(fixture.queue.delayed_count(), 1);

    let mut fixture = Fixture::new(retry_settings(RetryType::All));
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 2);
    assert_eq!(fixture.settle(1, 2, Outcome::Return), []);
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), []);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 1), redeliver(1, 2, 0)], "in seq order");
}

#[test]
fn due_messages_are_delivered_first_by_due_time() {
    let mut fixture = Fixture::new(retry_settings(RetryType::All));
    fixture.publish_many(3);
    fixture.consume_prefetch(1, 3);
    fixture.settle(1, 3, Outcome::Return);
    fixture.now += 1;
    fixture.settle_range(1, 1, 2, Outcome::Return);
    fixture.cancel(1);
    fixture.publish_priority(31);
    assert_eq!(fixture.advance(200), []);
    assert_eq!(fixture.consume(subscription(2)).len(), 4);
    let order: Vec<u64> =
        fixture.queue.unsettled_deliveries(ConsumerId(2)).map(|delivery| delivery.seq.0).collect();
    assert_eq!(order, [3, 1, 2, 4]);
}

#[test]
fn due_messages_are_requeued_without_tick() {
    let mut fixture = Fixture::new(retry_settings(RetryType::All));
    fixture.publish();
    fixture.consume(subscription(1));
    fixture.settle(1, 1, Outcome::Return);
    fixture.now += 100;
    assert_eq!(fixture.publish(), [redeliver(1, 1, 0), deliver(1, 2)]);
    fixture.settle_range(1, 1, 2, Outcome::Return);
    fixture.now += 100;
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [redeliver(1, 1, 0), redeliver(1, 2, 0)]);
}

#[test]
fn delivery_limit_applies_before_delay() {
    let settings =
        Settings { delivery_limit: Some(1), dead_letter: true, ..retry_settings(RetryType::All) };
    let mut fixture = Fixture::new(settings);
    fixture.publish();
    fixture.consume(subscription(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), []);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 1)]);
    assert_eq!(
        fixture.settle(1, 1, Outcome::Retry),
        [dead_lettered(1, DeadLetterReason::DeliveryLimit)]
    );
}

#[test]
fn delayed_message_expires_only_when_due() {
    let mut fixture =
        Fixture::new(Settings { dead_letter: true, ..retry_settings(RetryType::All) });
    fixture.publish_ttl(50);
    fixture.consume(subscription(1));
    fixture.settle(1, 1, Outcome::Return);
    assert_eq!(fixture.advance(99), []);
    assert_eq!(fixture.advance(1), [dead_lettered(1, DeadLetterReason::Expired)]);
}

#[test]
fn delayed_messages_count_towards_length_limits() {
    let limited =
        |overflow| Settings { max_length: Some(2), overflow, ..retry_settings(RetryType::All) };
    for overflow in [Overflow::DropHead, Overflow::RejectPublish] {
        let mut fixture = Fixture::new(limited(overflow));
        fixture.publish_many(2);
        fixture.consume_prefetch(1, 2);
        fixture.settle_range(1, 1, 2, Outcome::Return);
        fixture.cancel(1);
        let effects = fixture.publish();
        match overflow {
            Overflow::DropHead => assert_eq!(effects, [release(3, 3)], "nothing else is ready"),
            _ => assert_eq!((fixture.reply, effects), (Reply::Rejected, vec![])),
        }
        assert_eq!((fixture.counts(), fixture.queue.delayed_count()), ((0, 0), 2));
        fixture.configure(Settings { max_length: Some(1), ..limited(overflow) });
        assert_eq!(fixture.queue.delayed_count(), 2, "only ready messages are dropped");
    }
    let mut fixture =
        Fixture::new(Settings { max_length_bytes: Some(25), ..retry_settings(RetryType::All) });
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 2);
    fixture.settle_range(1, 1, 2, Outcome::Return);
    fixture.cancel(1);
    assert_eq!(fixture.publish(), [release(3, 3)]);
}

#[test]
fn purge_and_delete_include_delayed_messages() {
    let mut fixture = Fixture::new(retry_settings(RetryType::All));
    fixture.publish_many(4);
    fixture.consume_prefetch(1, 2);
    fixture.settle(1, 2, Outcome::Return);
    fixture.cancel(1);
    let if_empty = Command::Delete { if_unused: false, if_empty: Some(0) };
    let purged = fixture.apply(Command::Purge);
    let unsettled = fixture.queue.unsettled_count();
    assert_eq!((fixture.reply, unsettled), (Reply::Count(2), 2));
    assert_eq!(purged, [release(2, 2), release(4, 4)]);
    fixture.settle_range(1, 1, 3, Outcome::Return);
    fixture.apply(if_empty);
    assert_eq!(fixture.reply, Reply::NotEmpty);
    fixture.apply(Command::Delete { if_unused: true, if_empty: None });
    assert_eq!((fixture.reply, fixture.queue.delayed_count()), (Reply::Count(2), 0));
    assert_eq!(fixture.queue.next_deadline(), None);
}

#[test]
fn classic_queue_delays_a_retry() {
    let scheduling = retry_settings(RetryType::All).scheduling;
    let mut fixture = Fixture::new(Settings { scheduling, ..classic() });
    fixture.publish();
    fixture.consume(subscription(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Return), []);
    assert_eq!(fixture.advance(100), [redeliver(1, 1, 0)]);
}

#[test]
fn disabling_delayed_retry_keeps_existing_delays() {
    let mut fixture = Fixture::new(retry_settings(RetryType::All));
    fixture.publish_many(2);
    fixture.consume(subscription(1));
    fixture.settle(1, 1, Outcome::Return);
    fixture.configure(quorum());
    assert_eq!(fixture.settle(1, 2, Outcome::Return), [redeliver(1, 2, 0)]);
    assert_eq!(fixture.advance(99), []);
    assert_eq!(fixture.advance(1), [redeliver(1, 1, 0)]);
}

#[test]
fn quorum_timeout_requeues_only_overdue_messages() {
    let settings = Settings { consumer_timeout: Some(Millis(100)), ..quorum() };
    let mut fixture = Fixture::new(settings);
    fixture.consume(subscription(1));
    fixture.publish();
    fixture.advance(60);
    fixture.publish();
    assert_eq!(fixture.advance(40), [timed_out(1, 1)]);
    assert_eq!((fixture.counts(), fixture.queue.unsettled_count_for(ConsumerId(1))), ((1, 1), 1));
    assert_eq!(fixture.settle(1, 2, Outcome::Accept), [release(2, 2)], "message 2 is not overdue");
    assert_eq!(fixture.publish(), [], "the consumer is still blocked");
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [redeliver(1, 1, 0), deliver(1, 3)]);
    // Deliveries made at different times time out separately.
    fixture.advance(10);
    fixture.publish();
    assert_eq!(fixture.advance(200), [timed_out(1, 2), timed_out(1, 1)]);
    assert_eq!(fixture.settle_range(1, 1, 3, Outcome::Accept), []);
    assert_eq!(fixture.settle(1, 4, Outcome::Return).len(), 3);
}

#[test]
fn timed_out_active_consumer_is_replaced_and_can_resume() {
    let mut fixture = Fixture::new(Settings {
        single_active_consumer: true,
        consumer_timeout: Some(Millis(100)),
        ..quorum()
    });
    fixture.consume(subscription(1));
    fixture.publish();
    fixture.consume(subscription(2));
    assert_eq!(fixture.advance(100), [timed_out(1, 1), redeliver(2, 1, 0)]);
    assert_eq!(fixture.active(), Some(2));
    assert_eq!(fixture.advance(100), [timed_out(2, 1)]);
    assert_eq!(fixture.active(), None);
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [redeliver(1, 1, 0)]);
    assert_eq!(fixture.active(), Some(1));
    assert_eq!(fixture.settle(2, 1, Outcome::Accept), []);
    assert_eq!(fixture.active(), Some(1), "consumer 1 stays active");
}

#[test]
fn unsettled_messages_postpone_quorum_queue_expiry() {
    for (settings, postpones_expiry) in [(quorum(), true), (classic(), false)] {
        let mut fixture = Fixture::new(Settings { expires: Some(Millis(1_000)), ..settings });
        fixture.publish_many(2);
        fixture.consume_prefetch(1, 1);
        fixture.cancel(1);
        if postpones_expiry {
            assert_eq!(fixture.advance(5_000), []);
            fixture.settle(1, 1, Outcome::Accept);
            assert_eq!(fixture.advance(999), []);
            assert_eq!(fixture.advance(1), [Effect::Expired]);
            fixture.get();
            assert_eq!(fixture.advance(5_000), []);
            fixture.settle_command(None, 2, 2, Outcome::Accept, false);
            assert_eq!(fixture.advance(999), []);
            assert_eq!(fixture.advance(1), [Effect::Expired]);
        } else {
            assert_eq!(fixture.advance(1_000), [Effect::Expired]);
        }
    }
}

#[test]
fn node_loss_requeues_without_failure() {
    let mut fixture = Fixture::new(Settings { delivery_limit: Some(0), ..quorum() });
    fixture.publish_many(2);
    fixture.consume(subscription(1));
    fixture.consume(subscription(2));
    // Cancel first, so that the messages are not redelivered to the same consumer.
    assert_eq!(fixture.cancel(1), []);
    let expected = [redeliver(2, 1, 0), redeliver(2, 2, 0)];
    assert_eq!(fixture.settle_range(1, 0, u64::MAX, Outcome::Return), expected);
    assert_eq!(fixture.queue.consumer_count(), 1);
}
