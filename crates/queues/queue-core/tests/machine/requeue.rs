//! Order and counters of messages that are requeued when their holders go away.

use model::id::{ConsumerId, Seq};
use queue_core::command::{Outcome, Subscription};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, classic, detach, quorum, subscription};

fn delivered(effects: &[Effect]) -> Vec<u64> {
    let seq = |effect: &Effect| match effect {
        Effect::Deliver { seq, .. } => Some(seq.0),
        _ => None,
    };
    effects.iter().filter_map(seq).collect()
}

#[test]
fn messages_of_several_consumers_and_gets_are_redelivered_in_queue_order() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings);
        fixture.consume_prefetch(1, 2);
        fixture.consume_prefetch(2, 2);
        fixture.publish_many(5);
        fixture.get();
        fixture.cancel(2);
        fixture.consume_prefetch(3, 0);
        assert_eq!(delivered(&fixture.apply(detach(&[1, 2], &[5], true))), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn consumers_that_detach_together_count_as_one_failed_delivery() {
    for settings in [classic(), quorum()] {
        let delivery_limit = Some(1);
        let mut fixture =
            Fixture::new(Settings { single_active_consumer: true, delivery_limit, ..settings });
        for consumer in 1..=3 {
            fixture.consume_prefetch(consumer, 2);
        }
        fixture.consume_prefetch(4, 0);
        fixture.publish_many(4);
        assert_eq!(delivered(&fixture.apply(detach(&[1, 2, 3], &[], true))), [1, 2, 3, 4]);
    }
}

#[test]
fn successive_node_losses_preserve_messages_and_order() {
    for settings in [classic(), quorum()] {
        let delivery_limit = Some(0);
        let mut fixture =
            Fixture::new(Settings { single_active_consumer: true, delivery_limit, ..settings });
        for (consumer, prefetch) in [(1, 3), (2, 1), (3, 0)] {
            fixture.consume_prefetch(consumer, prefetch);
        }
        fixture.publish_many(4);
        assert_eq!(delivered(&fixture.lose_node(1)), [1]);
        assert_eq!(delivered(&fixture.lose_node(2)), [1, 2, 3, 4]);
    }
}

#[test]
fn a_requeued_high_priority_message_stays_ahead() {
    for settings in [classic(), quorum()] {
        for failed in [false, true] {
            let mut fixture = Fixture::new(Settings { max_priority: Some(9), ..settings.clone() });
            fixture.publish_priority(1);
            fixture.publish_priority(9);
            fixture.consume_prefetch(1, 0);
            fixture.apply(detach(&[1], &[], failed));
            assert_eq!(fixture.ready_order(), [2, 1]);
        }
    }
}

#[test]
fn acquired_count_tracks_requeues_and_survives_snapshot() {
    let mut fixture = Fixture::new(quorum());
    fixture.publish();
    fixture.consume_prefetch(1, 0);
    for (count, outcome) in [(0, Outcome::Return), (1, Outcome::Retry)] {
        assert_eq!(fixture.queue.acquired_count(Some(ConsumerId(1)), Seq(1)), count);
        fixture.settle(1, 1, outcome);
    }
    fixture.lose_node(1);
    let mut snapshot = Vec::new();
    fixture.queue.encode(&mut snapshot);
    fixture.queue = Queue::decode(&snapshot).unwrap();
    fixture.get();
    assert_eq!(fixture.queue.acquired_count(None, Seq(1)), 3);
}

#[test]
fn the_waiting_consumer_with_the_highest_priority_becomes_active() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..settings });
        for (consumer, priority) in [(1, 9), (2, 1), (3, 5), (4, 5)] {
            fixture.consume(Subscription { priority, ..subscription(consumer) });
        }
        fixture.disconnect(1);
        assert_eq!(fixture.queue.active_consumer(), Some(ConsumerId(3)));
    }
}
