//! Byte credit of consumers, and bursts beyond their windows.

use model::id::{ConsumerId, Seq};
use model::time::Millis;
use queue::command::{Arrival, Command, Reply, Subscription};
use queue::effect::Effect;
use queue::queue::Queue;
use queue::settings::{Overflow, Settings};

use crate::rig::{Rig, classic, deliver, quorum, terms};

const CONSUMER: ConsumerId = ConsumerId(1);

/// A window of ten and credit for one message of [`publish`].
fn limited() -> Subscription {
    Subscription { window_bytes: 10_000, credit_bytes: 1_000, ..terms(1) }
}

/// Publishes a message of size 1,000, and passes the queue through a snapshot.
fn publish(rig: &mut Rig) -> Vec<Effect> {
    let effects = rig.publish_with(1_000 - Subscription::DELIVERY_OVERHEAD, None, None);
    reload(rig);
    effects
}

fn reload(rig: &mut Rig) {
    let mut bytes = Vec::new();
    rig.queue.encode(&mut bytes);
    rig.queue = Queue::decode(&bytes).unwrap();
}

fn request(last: u64, bytes: u64) -> Effect {
    Effect::CreditRequest { consumer: CONSUMER, last: Seq(last), bytes }
}

fn credit(rig: &mut Rig, last: u64) -> Vec<Effect> {
    rig.apply(Command::Credit { consumer: CONSUMER, last: Seq(last) })
}

#[test]
fn deliveries_beyond_standing_credit_wait_for_a_grant() {
    let mut rig = Rig::new(quorum());
    rig.consume(Subscription { prefetch: 4, ..limited() });
    let effects: Vec<_> = (0..5).flat_map(|_| publish(&mut rig)).collect();
    assert_eq!(effects, [deliver(1, 1), request(2, 1_000)]);
    assert_eq!(rig.counts(), (1, 4));
    assert_eq!(credit(&mut rig, 2), [deliver(1, 2), request(4, 2_000)]);
    assert_eq!(credit(&mut rig, 2), [], "a repeated grant releases nothing");
    assert_eq!(rig.queue.credit_request(CONSUMER), Some(request(4, 2_000)));
    let sent = Command::Sent { consumer: CONSUMER, messages: 2, bytes: 2 * 936 };
    assert_eq!(rig.apply(sent), [deliver(1, 3)]);
    assert_eq!(credit(&mut rig, 4), [deliver(1, 4)]);
}

#[test]
fn waiting_messages_return_in_order_without_a_failure() {
    for settings in [classic(), quorum()] {
        for no_ack in [false, true] {
            let mut rig = Rig::new(settings.clone());
            rig.consume(Subscription { no_ack, ..limited() });
            for _ in 0..12 {
                publish(&mut rig);
            }
            rig.cancel(1);
            rig.gone(1);
            reload(&mut rig);
            assert_eq!(rig.queue.head(Seq(2)).unwrap().delivery_count, 0);
            assert_eq!(rig.order(), (1 + u64::from(no_ack)..=12).collect::<Vec<_>>());
        }
    }
}

#[test]
fn the_consumer_timeout_covers_waiting_messages() {
    for settings in [classic(), quorum()] {
        let mut rig = Rig::new(settings);
        rig.consume(Subscription { credit_bytes: 1, timeout: Some(Millis(50)), ..limited() });
        publish(&mut rig);
        assert_eq!(rig.pass(50), [Effect::TimedOut { consumer: CONSUMER, returned: 1 }]);
        assert_eq!(rig.counts(), (1, 0));
    }
}

#[test]
fn large_properties_need_credit_also_after_a_restart() {
    let mut rig = Rig::new(classic());
    let arrival =
        Arrival { seq: Seq(1), bytes: 0, properties_bytes: 100_000, priority: None, ttl: None };
    rig.apply(Command::Enqueue(arrival));
    reload(&mut rig);
    let head = rig.queue.head(Seq(1)).unwrap().encode();
    let mut rig = Rig::new(classic());
    rig.queue.restore_message(Seq(1), &head, false).unwrap();
    assert_eq!(rig.consume(limited()), [request(1, (128 << 10) + 64)]);
}

#[test]
fn a_burst_is_dropped_only_beside_a_stalled_consumer() {
    for base in [classic(), quorum()] {
        for settings in [
            Settings { message_ttl: Some(Millis(0)), ..base.clone() },
            Settings { max_length: Some(3), ..base.clone() },
            Settings { max_length_bytes: Some(3_000), ..base.clone() },
            Settings { max_length: Some(3), overflow: Overflow::RejectPublish, ..base },
        ] {
            let mut rig = Rig::new(settings);
            rig.consume(limited());
            for _ in 0..40 {
                publish(&mut rig);
                assert_eq!(rig.reply, Reply::Enqueued);
            }
            assert_eq!(rig.queue.ready() + rig.queue.unsettled(), 40);
            rig.pass(10_000);
            publish(&mut rig);
            assert_eq!(rig.queue.ready() + rig.queue.unsettled(), 40);
        }
    }
}

#[test]
fn a_burst_respects_prefetch_and_is_bounded() {
    for (prefetch, assigned) in [(20, 20), (0, 200)] {
        let mut rig = Rig::new(Settings { message_ttl: Some(Millis(0)), ..classic() });
        rig.consume(Subscription { prefetch, ..limited() });
        for _ in 0..300 {
            rig.publish_with(1 << 20, None, None);
        }
        assert_eq!(rig.counts(), (0, assigned));
    }
}
