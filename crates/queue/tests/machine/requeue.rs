//! Order and counters of messages that are requeued when their holders go away.

use model::id::{ConsumerId, Seq};
use queue::command::{Outcome, Subscription};
use queue::effect::Effect;
use queue::queue::Queue;
use queue::settings::Settings;

use crate::rig::{Rig, classic, detach, quorum, terms};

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
        let mut rig = Rig::new(settings);
        rig.consume_prefetch(1, 2);
        rig.consume_prefetch(2, 2);
        rig.publish_many(5);
        rig.get();
        rig.cancel(2);
        rig.consume_prefetch(3, 0);
        assert_eq!(delivered(&rig.apply(detach(&[1, 2], &[5], true))), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn consumers_that_detach_together_count_as_one_failed_delivery() {
    for settings in [classic(), quorum()] {
        let delivery_limit = Some(1);
        let mut rig =
            Rig::new(Settings { single_active_consumer: true, delivery_limit, ..settings });
        for consumer in 1..=3 {
            rig.consume_prefetch(consumer, 2);
        }
        rig.consume_prefetch(4, 0);
        rig.publish_many(4);
        assert_eq!(delivered(&rig.apply(detach(&[1, 2, 3], &[], true))), [1, 2, 3, 4]);
    }
}

#[test]
fn losing_nodes_one_after_another_keeps_the_messages_and_their_order() {
    for settings in [classic(), quorum()] {
        let delivery_limit = Some(0);
        let mut rig =
            Rig::new(Settings { single_active_consumer: true, delivery_limit, ..settings });
        for (consumer, prefetch) in [(1, 3), (2, 1), (3, 0)] {
            rig.consume_prefetch(consumer, prefetch);
        }
        rig.publish_many(4);
        assert_eq!(delivered(&rig.unreachable(1)), [1]);
        assert_eq!(delivered(&rig.unreachable(2)), [1, 2, 3, 4]);
    }
}

#[test]
fn a_requeued_high_priority_message_stays_ahead() {
    for settings in [classic(), quorum()] {
        for failed in [false, true] {
            let mut rig = Rig::new(Settings { max_priority: Some(9), ..settings.clone() });
            rig.publish_priority(1);
            rig.publish_priority(9);
            rig.consume_prefetch(1, 0);
            rig.apply(detach(&[1], &[], failed));
            assert_eq!(rig.order(), [2, 1]);
        }
    }
}

#[test]
fn every_requeue_raises_the_acquired_count_and_snapshots_keep_it() {
    let mut rig = Rig::new(quorum());
    rig.publish();
    rig.consume_prefetch(1, 0);
    for (count, outcome) in [(0, Outcome::Return), (1, Outcome::Retry)] {
        assert_eq!(rig.queue.acquired_count(Some(ConsumerId(1)), Seq(1)), count);
        rig.settle(1, 1, outcome);
    }
    rig.unreachable(1);
    let mut snapshot = Vec::new();
    rig.queue.encode(&mut snapshot);
    rig.queue = Queue::decode(&snapshot).unwrap();
    rig.get();
    assert_eq!(rig.queue.acquired_count(None, Seq(1)), 3);
}

#[test]
fn the_waiting_consumer_with_the_highest_priority_becomes_active() {
    for settings in [classic(), quorum()] {
        let mut rig = Rig::new(Settings { single_active_consumer: true, ..settings });
        for (consumer, priority) in [(1, 9), (2, 1), (3, 5), (4, 5)] {
            rig.consume(Subscription { priority, ..terms(consumer) });
        }
        rig.gone(1);
        assert_eq!(rig.queue.active(), Some(ConsumerId(3)));
    }
}
