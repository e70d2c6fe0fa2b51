//! Byte credit of consumers, and bursts beyond their windows.

use model::id::{ConsumerId, Seq};
use model::settings::Overflow;
use model::time::Millis;
use queue_core::command::{Command, NewMessage, Reply, Subscription};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, classic, deliver, quorum, subscription};

const CONSUMER: ConsumerId = ConsumerId(1);

/// A subscription with a window of ten [`publish`] messages and base credit for one.
fn limited_subscription() -> Subscription {
    Subscription { window_bytes: 10_000, credit_bytes: 1_000, ..subscription(1) }
}

/// Publishes a message of size 1,000, and passes the queue through a snapshot.
fn publish(fixture: &mut Fixture) -> Vec<Effect> {
    let effects = fixture.publish_with(1_000 - Subscription::DELIVERY_OVERHEAD, None, None);
    reload(fixture);
    effects
}

fn reload(fixture: &mut Fixture) {
    let mut bytes = Vec::new();
    fixture.queue.encode(&mut bytes);
    fixture.queue = Queue::decode(&bytes).unwrap();
}

fn credit_request(last: u64, bytes: u64) -> Effect {
    Effect::CreditRequest { consumer: CONSUMER, last: Seq(last), bytes }
}

fn grant_credit(fixture: &mut Fixture, last: u64) -> Vec<Effect> {
    fixture.apply(Command::Credit { consumer: CONSUMER, last: Seq(last) })
}

#[test]
fn deliveries_beyond_base_credit_wait_for_a_grant() {
    let mut fixture = Fixture::new(quorum());
    fixture.consume(Subscription { prefetch: 4, ..limited_subscription() });
    let effects: Vec<_> = (0..5).flat_map(|_| publish(&mut fixture)).collect();
    assert_eq!(effects, [deliver(1, 1), credit_request(2, 1_000)]);
    assert_eq!(fixture.counts(), (1, 4));
    assert_eq!(grant_credit(&mut fixture, 2), [deliver(1, 2), credit_request(4, 2_000)]);
    assert_eq!(grant_credit(&mut fixture, 2), [], "a repeated grant releases nothing");
    assert_eq!(fixture.queue.credit_request(CONSUMER), Some(credit_request(4, 2_000)));
    let sent = Command::Sent { consumer: CONSUMER, messages: 2, bytes: 2 * 936 };
    assert_eq!(fixture.apply(sent), [deliver(1, 3)]);
    assert_eq!(grant_credit(&mut fixture, 4), [deliver(1, 4)]);
}

#[test]
fn waiting_messages_return_in_order_without_a_failure() {
    for settings in [classic(), quorum()] {
        for no_ack in [false, true] {
            let mut fixture = Fixture::new(settings.clone());
            fixture.consume(Subscription { no_ack, ..limited_subscription() });
            for _ in 0..12 {
                publish(&mut fixture);
            }
            fixture.cancel(1);
            fixture.disconnect(1);
            reload(&mut fixture);
            assert_eq!(fixture.queue.message_meta(Seq(2)).unwrap().delivery_count, 0);
            assert_eq!(fixture.ready_order(), (1 + u64::from(no_ack)..=12).collect::<Vec<_>>());
        }
    }
}

#[test]
fn consumer_timeout_covers_messages_awaiting_credit() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings);
        fixture.consume(Subscription {
            credit_bytes: 1,
            timeout: Some(Millis(50)),
            ..limited_subscription()
        });
        publish(&mut fixture);
        assert_eq!(fixture.advance(50), [Effect::TimedOut { consumer: CONSUMER, returned: 1 }]);
        assert_eq!(fixture.counts(), (1, 0));
    }
}

#[test]
fn large_properties_need_credit_also_after_a_restart() {
    let mut fixture = Fixture::new(classic());
    let incoming = NewMessage {
        seq: Seq(1),
        bytes: 0,
        properties_bytes: 100_000,
        priority: None,
        ttl: None,
        group: None,
        restored: None,
    };
    fixture.apply(Command::Enqueue(incoming));
    reload(&mut fixture);
    let meta = fixture.queue.message_meta(Seq(1)).unwrap();
    let mut fixture = Fixture::new(classic());
    fixture.queue.restore_message(Seq(1), &meta, None, false).unwrap();
    assert_eq!(fixture.consume(limited_subscription()), [credit_request(1, (128 << 10) + 64)]);
}

#[test]
fn burst_is_dropped_only_if_consumer_stalls() {
    for base in [classic(), quorum()] {
        for settings in [
            Settings { message_ttl: Some(Millis(0)), ..base.clone() },
            Settings { max_length: Some(3), ..base.clone() },
            Settings { max_length_bytes: Some(3_000), ..base.clone() },
            Settings { max_length: Some(3), overflow: Overflow::RejectPublish, ..base },
        ] {
            let mut fixture = Fixture::new(settings);
            fixture.consume(limited_subscription());
            for _ in 0..40 {
                publish(&mut fixture);
                assert_eq!(fixture.reply, Reply::Enqueued);
            }
            assert_eq!(fixture.queue.ready_count() + fixture.queue.unsettled_count(), 40);
            fixture.advance(10_000);
            publish(&mut fixture);
            assert_eq!(fixture.queue.ready_count() + fixture.queue.unsettled_count(), 40);
        }
    }
}

#[test]
fn burst_respects_prefetch_and_is_bounded() {
    for (prefetch, assigned) in [(20, 20), (0, 200)] {
        let mut fixture = Fixture::new(Settings { message_ttl: Some(Millis(0)), ..classic() });
        fixture.consume(Subscription { prefetch, ..limited_subscription() });
        for _ in 0..300 {
            fixture.publish_with(1 << 20, None, None);
        }
        assert_eq!(fixture.counts(), (0, assigned));
    }
}
