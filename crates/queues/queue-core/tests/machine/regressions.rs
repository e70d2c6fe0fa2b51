//! Queue-level scenarios derived from known bugs in other brokers.

use model::id::{ConsumerId, Seq};
use model::settings::Overflow;
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, Outcome, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::settings::Settings;

use crate::fixture::{
    Fixture, classic, dead_lettered, deliver, quorum, redeliver, release, subscription,
    without_meta_changes,
};

#[test]
fn cancel_leaves_messages_unacknowledged() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(3);
    fixture.consume(subscription(1));
    fixture.cancel(1);
    assert_eq!(fixture.counts(), (0, 3));
    assert_eq!(fixture.settle_range(1, 1, 3, Outcome::Accept), [release(1, 3)]);
    assert_eq!(fixture.counts(), (0, 0));
}

#[test]
fn cancel_neither_loses_nor_duplicates_deliveries() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings);
        fixture.publish_many(10);
        fixture.consume_prefetch(1, 5);
        fixture.cancel(1);
        let others = fixture.consume_prefetch(2, 5);
        assert_eq!(others, [6, 7, 8, 9, 10].map(|seq| deliver(2, seq)));
        assert_eq!(fixture.settle_range(1, 1, 5, Outcome::Accept), [release(1, 5)]);
        assert_eq!(fixture.settle_range(2, 6, 10, Outcome::Accept), [release(6, 10)]);
        assert_eq!(fixture.counts(), (0, 0));
    }
}

#[test]
fn purge_and_publish_interleave() {
    let mut fixture = Fixture::new(classic());
    for _ in 0..100 {
        fixture.publish_many(10);
        assert_eq!(fixture.apply(Command::Purge).len(), 1);
    }
    assert_eq!(fixture.counts(), (0, 0));
}

#[test]
fn expired_low_priority_message_is_not_delivered() {
    let mut fixture =
        Fixture::new(Settings { max_priority: Some(9), dead_letter: true, ..classic() });
    fixture.publish_with(10, Some(1), Some(100));
    fixture.publish_with(10, Some(9), Some(60_000));
    fixture.now += 100;
    let effects = fixture.consume_prefetch(1, 1);
    assert_eq!(effects, [dead_lettered(1, DeadLetterReason::Expired), deliver(1, 2)]);
    assert_eq!(fixture.counts(), (0, 1));
}

#[test]
fn short_ttl_behind_long_ttl_expires_at_head() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_ttl(60_000);
    fixture.publish_ttl(1_000);
    assert_eq!(fixture.advance(2_000), []);
    assert_eq!(fixture.counts(), (2, 0), "only the head of the queue expires");
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 1), release(2, 2)]);
    assert_eq!(
        fixture.settle(1, 1, Outcome::Accept),
        [release(1, 1)],
        "message 2 is never delivered"
    );
}

/// Redeclaring counts as use for both queue types. RabbitMQ documents this for all queues and
/// implements it for classic queues.
#[test]
fn redeclare_postpones_queue_expiry() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { expires: Some(Millis(5_000)), ..settings });
        let mut expired = false;
        for _ in 0..10 {
            expired |= fixture.advance(2_000).contains(&Effect::Expired);
            fixture.apply(Command::Touch);
        }
        assert!(!expired, "redeclaring counts as use");
        assert!(fixture.advance(5_000).contains(&Effect::Expired));
    }
}

#[test]
fn max_length_ignores_unsettled_messages() {
    let mut fixture = Fixture::new(Settings { max_length: Some(10), ..classic() });
    fixture.publish_many(10);
    fixture.consume_prefetch(1, 10);
    fixture.publish_many(10);
    assert_eq!(fixture.counts(), (10, 10));
    fixture.publish();
    assert_eq!(fixture.counts(), (10, 10));
    assert_eq!(
        fixture.settle_range(1, 1, 10, Outcome::Accept)[0],
        release(1, 10),
        "no unsettled message was dropped"
    );
}

#[test]
fn dead_letters_keep_queue_order_for_every_reason() {
    const COUNT: u64 = 1_000;
    let assert_dead_letters = |effects: &[Effect], reason| {
        let seqs = effects.iter().filter_map(|effect| match effect {
            Effect::DeadLetter { seq, reason: actual } => {
                assert_eq!(*actual, reason);
                Some(seq.0)
            }
            _ => None,
        });
        assert!(seqs.eq(1..=COUNT), "{reason:?}");
    };
    for settings in [classic(), quorum()] {
        let settings = Settings { dead_letter: true, ..settings };

        let mut fixture = Fixture::new(Settings { max_length: Some(0), ..settings.clone() });
        let effects: Vec<_> = (0..COUNT).flat_map(|_| fixture.publish()).collect();
        assert_dead_letters(&effects, DeadLetterReason::MaxLen);

        let mut fixture = Fixture::new(settings.clone());
        fixture.publish_many(COUNT);
        let lowered = fixture.configure(Settings { max_length: Some(0), ..settings.clone() });
        assert_dead_letters(&lowered, DeadLetterReason::MaxLen);

        let mut fixture =
            Fixture::new(Settings { message_ttl: Some(Millis(10)), ..settings.clone() });
        fixture.publish_many(COUNT);
        assert_dead_letters(&fixture.advance(10), DeadLetterReason::Expired);

        let mut fixture = Fixture::new(settings.clone());
        fixture.publish_many(COUNT);
        fixture.consume(subscription(1));
        assert_dead_letters(
            &fixture.settle_range(1, 1, COUNT, Outcome::Discard),
            DeadLetterReason::Rejected,
        );

        let mut fixture = Fixture::new(Settings { delivery_limit: Some(0), ..settings });
        fixture.publish_many(COUNT);
        fixture.consume(subscription(1));
        assert_dead_letters(&fixture.disconnect(1), DeadLetterReason::DeliveryLimit);
    }
}

#[test]
fn removed_length_limit_no_longer_applies() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(5);
    fixture.configure(Settings { max_length: Some(5), ..classic() });
    assert_eq!(fixture.publish(), [release(1, 1)]);
    fixture.configure(Settings { message_ttl: Some(Millis(60_000)), ..classic() });
    fixture.publish_many(5);
    assert_eq!(fixture.counts(), (10, 0));
    fixture.configure(Settings {
        max_length: Some(5),
        overflow: Overflow::RejectPublish,
        ..classic()
    });
    assert_eq!(fixture.counts(), (10, 0), "reject-publish keeps existing messages");
}

#[test]
fn delivery_count_survives_restart() {
    for settings in [classic(), quorum()] {
        let settings = Settings { delivery_limit: Some(3), dead_letter: true, ..settings };
        let mut fixture = Fixture::new(settings);
        fixture.publish();
        fixture.consume_prefetch(1, 1);
        assert_eq!(
            without_meta_changes(fixture.settle(1, 1, Outcome::Retry)),
            [redeliver(1, 1, 1)]
        );
        assert_eq!(
            without_meta_changes(fixture.settle(1, 1, Outcome::Retry)),
            [redeliver(1, 1, 2)]
        );
        fixture.restart();
        assert_eq!(fixture.consume_prefetch(2, 1), [redeliver(2, 1, 2)]);
        assert_eq!(
            without_meta_changes(fixture.settle(2, 1, Outcome::Retry)),
            [redeliver(2, 1, 3)]
        );
        assert_eq!(
            fixture.settle(2, 1, Outcome::Retry),
            [dead_lettered(1, DeadLetterReason::DeliveryLimit)]
        );
    }
}

#[test]
fn connection_loss_requeues_all_messages() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(20);
    for consumer in 1..=500 {
        fixture.consume_prefetch(consumer, 7);
        assert_eq!(fixture.counts(), (13, 7));
        if consumer % 2 == 0 {
            fixture.disconnect(consumer);
        } else {
            // Cancel first and requeue afterwards, as a session does.
            fixture.cancel(consumer);
            fixture.settle_range(consumer, 1, 3, Outcome::Lost);
            fixture.settle_range(consumer, 4, 7, Outcome::Lost);
            fixture.settle_range(consumer, 1, 7, Outcome::Lost);
        }
        assert_eq!(fixture.counts(), (20, 0));
    }
    assert_eq!(fixture.ready_order(), (1..=20).collect::<Vec<_>>());
}

#[test]
fn delete_does_not_dead_letter() {
    let mut fixture = Fixture::new(Settings { dead_letter: true, ..classic() });
    fixture.publish_many(3);
    fixture.consume_prefetch(1, 1);
    let effects = fixture.apply(Command::Delete { if_unused: false, if_empty: None });
    assert_eq!(effects, [Effect::ConsumerCancelled { consumer: ConsumerId(1) }]);
}

#[test]
fn delivery_resumes_when_timed_out_consumer_settles() {
    for (settings, count) in [(classic(), 1), (quorum(), 0)] {
        let mut fixture = Fixture::new(Settings {
            single_active_consumer: true,
            consumer_timeout: Some(Millis(3_000)),
            ..settings
        });
        fixture.consume(subscription(1));
        fixture.consume(subscription(2));
        fixture.publish();
        let first = fixture.advance(3_000);
        let timed_out = |consumer| Effect::TimedOut { consumer: ConsumerId(consumer), returned: 1 };
        assert_eq!(first[0], timed_out(1));
        assert_eq!(first.last(), Some(&redeliver(2, 1, count)));
        assert_eq!(fixture.active(), Some(2));
        let second = fixture.advance(3_000);
        assert_eq!(second[0], timed_out(2));
        assert!(!second.iter().any(|effect| matches!(effect, Effect::Deliver { .. })));
        assert_eq!(fixture.active(), None, "all have timed out");
        assert_eq!(fixture.counts(), (1, 0));
        let resumed = fixture.settle(1, 1, Outcome::Accept);
        assert_eq!(resumed, [redeliver(1, 1, 2 * count)]);
        assert_eq!(fixture.active(), Some(1));
    }
}

#[test]
fn active_consumer_node_loss_redelivers_first_without_failure() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..settings });
        fixture.consume_prefetch(1, 2);
        fixture.consume(subscription(2));
        fixture.publish_many(3);
        let effects = fixture.lose_node(1);
        let expected = [redeliver(2, 1, 0), redeliver(2, 2, 0), deliver(2, 3)];
        assert_eq!(effects, expected);
        assert_eq!(fixture.active(), Some(2));
    }
}

#[test]
fn next_active_consumer_receives_requeued_messages_first() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..settings });
        fixture.consume_prefetch(1, 2);
        fixture.consume(subscription(2));
        fixture.publish_many(4);
        let effects = fixture.disconnect(1);
        let expected = [redeliver(2, 1, 1), redeliver(2, 2, 1), deliver(2, 3), deliver(2, 4)];
        assert_eq!(effects, expected);
        assert_eq!(fixture.active(), Some(2));
    }
}

#[test]
fn equal_consumers_get_equal_shares() {
    let mut fixture = Fixture::new(classic());
    for consumer in 1..=3 {
        fixture.consume_prefetch(consumer, 10);
    }
    let mut shares = [0; 4];
    let mut effects: Vec<Effect> = (0..300).flat_map(|_| fixture.publish()).collect();
    while !effects.is_empty() {
        let mut next = Vec::new();
        for effect in effects {
            if let Effect::Deliver { consumer, seq, .. } = effect {
                shares[usize::try_from(consumer.0).unwrap()] += 1;
                next.extend(fixture.settle(consumer.0, seq.0, Outcome::Accept));
            }
        }
        effects = next;
    }
    assert_eq!(shares, [0, 100, 100, 100]);
}

#[test]
fn low_priority_consumer_receives_only_while_higher_are_blocked() {
    let mut fixture = Fixture::new(classic());
    for (consumer, priority) in [(1, 0), (2, 1), (3, 2)] {
        fixture.consume(Subscription { priority, prefetch: 4, ..subscription(consumer) });
    }
    let mut receivers = Vec::new();
    for _ in 0..13 {
        for effect in fixture.publish() {
            if let Effect::Deliver { consumer, .. } = effect {
                receivers.push(consumer.0);
            }
        }
    }
    assert_eq!(receivers, [3, 3, 3, 3, 2, 2, 2, 2, 1, 1, 1, 1]);
    assert_eq!(fixture.settle(1, 9, Outcome::Accept), [release(9, 9), deliver(1, 13)]);
    fixture.settle(3, 1, Outcome::Accept);
    fixture.settle(1, 13, Outcome::Accept);
    assert_eq!(fixture.publish(), [deliver(3, 14)]);
}

#[test]
fn requeued_head_is_redelivered_next() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings);
        fixture.publish_many(3);
        fixture.consume_prefetch(1, 1);
        assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(1, 1, 0)]);
        assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1), deliver(1, 2)]);
    }
}

/// A session stops granting while it is above a lowered prefetch limit. The queue must not keep
/// signalling demand.
#[test]
fn demand_is_not_repeated_without_grant() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(Subscription { requires_grants: true, ..subscription(1) });
    fixture.publish();
    fixture.grant(1, 1);
    let demand = Effect::Demand { consumer: ConsumerId(1) };
    assert_eq!(fixture.publish(), [demand]);
    for _ in 0..100 {
        assert_eq!(fixture.publish(), []);
        assert_eq!(fixture.tick(), []);
    }
    fixture.settle(1, 1, Outcome::Accept);
    assert_eq!(fixture.grant(1, 1), [deliver(1, 2), demand]);
}

#[test]
fn timed_out_message_goes_to_another_consumer() {
    for (settings, count) in [(classic(), 1), (quorum(), 0)] {
        let mut fixture = Fixture::new(settings);
        let with_timeout = |consumer| Subscription {
            timeout: Some(Millis(3_000)),
            prefetch: 1,
            ..subscription(consumer)
        };
        fixture.consume(with_timeout(1));
        fixture.publish();
        fixture.consume(with_timeout(2));
        let effects = fixture.advance(3_000);
        assert_eq!(effects[0], Effect::TimedOut { consumer: ConsumerId(1), returned: 1 });
        assert_eq!(effects.last(), Some(&redeliver(2, 1, count)));
        assert_eq!(fixture.now, 4_000);
        fixture.cancel(1);
        assert_eq!(fixture.settle(1, 1, Outcome::Accept), [], "too late");
        assert_eq!(fixture.settle(2, 1, Outcome::Accept), [release(1, 1)]);
    }
}

/// Acknowledging other messages does not extend the timeout of an unsettled message.
#[test]
fn consumer_timeout_applies_per_message() {
    let mut fixture = Fixture::new(Settings { consumer_timeout: Some(Millis(1_000)), ..classic() });
    fixture.consume_prefetch(1, 2);
    fixture.publish();
    for seq in 2..11 {
        fixture.publish();
        assert_eq!(fixture.advance(100), []);
        fixture.settle(1, seq, Outcome::Accept);
    }
    let effects = fixture.advance(100);
    assert_eq!(effects[0], Effect::TimedOut { consumer: ConsumerId(1), returned: 1 });
    assert_eq!(fixture.queue.oldest_ready(), Some(Seq(1)));
}

/// The driver detaches the consumers of a failed node.
#[test]
fn detach_requeues_every_unsettled_message() {
    let mut fixture = Fixture::new(quorum());
    fixture.publish_many(1_000);
    fixture.consume(subscription(1));
    assert_eq!(fixture.counts(), (0, 1_000));
    fixture.disconnect(1);
    assert_eq!(fixture.counts(), (1_000, 0));
    fixture.consume(subscription(2));
    assert_eq!(fixture.settle_range(2, 1, 1_000, Outcome::Accept), [release(1, 1_000)]);
    assert_eq!(fixture.counts(), (0, 0));
}

#[test]
fn consumer_churn_does_not_leak_state() {
    let mut fixture = Fixture::new(classic());
    for consumer in 1..=20_000 {
        assert_eq!(fixture.consume(subscription(consumer)), []);
        assert_eq!(fixture.cancel(consumer), []);
    }
    assert_eq!(format!("{:?}", fixture.queue).len(), {
        let mut fresh = Fixture::new(classic());
        fresh.consume(subscription(20_000));
        fresh.cancel(20_000);
        // Only the subscription counter differs.
        format!("{:?}", fresh.queue).len() + "20000".len() - "1".len()
    });
}

#[test]
fn cancelling_active_consumer_activates_next() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..classic() });
    fixture.consume(subscription(1));
    fixture.consume(subscription(2));
    assert_eq!(fixture.queue.active_consumer(), Some(ConsumerId(1)));
    assert_eq!(fixture.cancel(1), []);
    assert_eq!(fixture.queue.active_consumer(), Some(ConsumerId(2)));
}

#[test]
fn preempting_consumer_receives_requeued_message() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..quorum() });
    fixture.consume(subscription(1));
    fixture.publish();
    assert_eq!(fixture.consume(Subscription { priority: 5, ..subscription(2) }), []);
    assert_eq!(fixture.active(), Some(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(2, 1, 0)]);
    assert_eq!(fixture.active(), Some(2));
}

#[test]
fn state_machine_is_deterministic() {
    let mut fixtures = [Fixture::new(quorum()), Fixture::new(quorum())];
    let states = fixtures.each_mut().map(|fixture| {
        fixture.publish_many(50);
        fixture.consume_prefetch(1, 20);
        fixture.settle_range(1, 3, 9, Outcome::Retry);
        fixture.publish_ttl(100);
        fixture.advance(500);
        format!("{:?}", fixture.queue)
    });
    assert_eq!(states[0], states[1]);
    assert_eq!(fixtures[0].queue.next_deadline(), None::<Timestamp>);
}

#[test]
fn changing_expires_restarts_idle_period() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings.clone());
        fixture.advance(5_000);
        for expires in [1_000, 100] {
            fixture.configure(Settings { expires: Some(Millis(expires)), ..settings.clone() });
            assert_eq!(fixture.advance(expires - 1), []);
        }
        assert_eq!(fixture.advance(1), [Effect::Expired]);
    }
}
