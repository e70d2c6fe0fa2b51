//! Pending dead letters stay in their queue until they are forwarded.

use model::id::Seq;
use model::time::Millis;
use queue::command::{Command, Outcome, Reply};
use queue::effect::{Effect, Reason};
use queue::queue::Queue;
use queue::settings::{Overflow, Settings};

use crate::rig::{Rig, classic, dead, deliver, quorum, release};

fn keeping() -> Settings {
    Settings {
        dead_letter: true,
        at_least_once: true,
        overflow: Overflow::RejectPublish,
        max_length: Some(2),
        delivery_limit: Some(0),
        ..quorum()
    }
}

fn bury(rig: &mut Rig, seq: u64) -> Vec<Effect> {
    rig.apply(Command::Bury { seq: Seq(seq) })
}

#[test]
fn what_is_dead_stays_and_counts_until_it_is_buried() {
    let mut rig = Rig::new(keeping());
    rig.publish_many(2);
    rig.consume_prefetch(1, 2);
    assert_eq!(rig.settle(1, 1, Outcome::Discard), [dead(1, Reason::Rejected)]);
    assert_eq!(rig.settle(1, 2, Outcome::Retry), [dead(2, Reason::DeliveryLimit)]);
    assert_eq!((rig.counts(), rig.queue.dead()), ((0, 0), 2));
    let deaths: Vec<_> = rig.queue.deaths().collect();
    assert_eq!(deaths, [(Seq(1), Reason::Rejected), (Seq(2), Reason::DeliveryLimit)]);
    assert_eq!(rig.queue.death(Seq(2)), Some(Reason::DeliveryLimit));
    assert!(rig.queue.head(Seq(1)).is_some(), "its body is needed");
    rig.publish();
    assert_eq!(rig.reply, Reply::Rejected, "there is no room for another one");
    assert_eq!(bury(&mut rig, 1), [release(1, 1)]);
    assert_eq!(rig.publish(), [deliver(1, 4)]);
    assert_eq!(bury(&mut rig, 1), [], "it is gone");
    assert_eq!(bury(&mut rig, 4), [], "it lives");
    assert_eq!(bury(&mut rig, 2), [release(2, 2)]);
    assert_eq!(rig.queue.dead(), 0);
}

#[test]
fn the_dead_are_in_the_snapshot() {
    let mut rig = Rig::new(keeping());
    rig.publish_many(2);
    rig.consume_prefetch(1, 2);
    rig.settle(1, 2, Outcome::Discard);
    rig.settle(1, 1, Outcome::Retry);
    let mut bytes = Vec::new();
    rig.queue.encode(&mut bytes);
    let read = Queue::decode(&bytes).unwrap();
    assert!(read.deaths().eq(rig.queue.deaths()));
    let mut again = Vec::new();
    read.encode(&mut again);
    assert_eq!(again, bytes);
    for length in 0..bytes.len() {
        assert!(Queue::decode(&bytes[..length]).is_err());
    }
}

/// Queues with the default strategy that dead-letter all but their newest message.
fn default_strategy() -> [Settings; 2] {
    [classic(), quorum()].map(|base| Settings { dead_letter: true, max_length: Some(1), ..base })
}

#[test]
fn the_default_strategy_keeps_dead_letters_outside_the_length_limit() {
    for settings in default_strategy() {
        let mut rig = Rig::new(settings);
        rig.publish_many(3);
        assert_eq!((rig.counts(), rig.queue.dead()), ((1, 0), 2));
        rig.restart();
        assert!(rig.queue.deaths().eq([(Seq(1), Reason::MaxLen), (Seq(2), Reason::MaxLen)]));
        assert_eq!(rig.tick(), [], "they are not dead-lettered a second time");
    }
}

#[test]
fn a_purge_removes_pending_dead_letters() {
    let mut rig = Rig::new(keeping());
    rig.publish_ttl(0);
    rig.publish_ttl(0);
    assert_eq!(rig.apply(Command::Purge), [Effect::DeadLettersPurged, release(1, 2)]);
    rig.publish();
    assert_eq!((rig.reply, rig.queue.dead()), (Reply::Enqueued, 0));
}

#[test]
fn pending_dead_letters_postpone_queue_expiry() {
    for settings in default_strategy() {
        let mut rig = Rig::new(Settings { expires: Some(Millis(10)), ..settings });
        rig.publish_ttl(0);
        assert_eq!(rig.pass(100), []);
        bury(&mut rig, 1);
        assert_eq!(rig.pass(0), [Effect::Expired]);
    }
}
