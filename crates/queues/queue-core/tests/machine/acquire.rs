//! Messages that are held by sequence number for a move.

use model::id::Seq;
use model::time::Millis;
use queue_core::command::{Command, Outcome, Reply};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::queue::browse::{HolderId, Stage};
use queue_core::settings::Settings;

use crate::fixture::{Fixture, classic, deliver, detach, quorum, release, subscription};

fn acquire(fixture: &mut Fixture, seq: u64) -> bool {
    assert_eq!(fixture.apply(Command::Acquire { seq: Seq(seq) }), []);
    fixture.reply == Reply::Acquired
}

#[test]
fn acquired_message_is_withheld_from_consumers_and_other_moves() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..settings });
        fixture.publish_many(3);
        assert!(acquire(&mut fixture, 2));
        assert!(!acquire(&mut fixture, 2));
        assert_eq!(fixture.queue.highest_delivered(), None);
        assert!(fixture.consume(subscription(1)).ends_with(&[deliver(1, 1), deliver(1, 3)]));
        assert!(!acquire(&mut fixture, 3), "a consumer holds it");
        assert_eq!(fixture.apply(Command::RemoveAcquired { seq: Seq(3) }), []);
        assert_eq!(fixture.settle_command(None, 2, 2, Outcome::Accept, false), []);
        assert_eq!(fixture.apply(Command::RemoveAcquired { seq: Seq(2) }), [release(2, 2)]);
        assert_eq!(fixture.counts(), (0, 2));
    }
}

#[test]
fn acquired_message_is_listed_as_unsettled_but_not_as_delivered() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(2);
    assert!(acquire(&mut fixture, 2));
    let queue = &fixture.queue;
    let browsed = queue.browse(Seq(1)).map(|(_, meta, stage)| (meta.delivered, stage));
    assert!(browsed.eq([(false, Stage::Ready), (false, Stage::Unsettled)]));
    assert!(
        queue.browse_unsettled(Seq(1)).map(|(seq, _, by)| (seq.0, by)).eq([(2, HolderId::Move)])
    );
    assert!(queue.delivered_at(HolderId::Move, Seq(2)).is_some());
}

#[test]
fn detached_message_returns_unchanged_after_a_snapshot() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { delivery_limit: Some(0), ..settings });
        fixture.publish_many(3);
        assert!(acquire(&mut fixture, 2));
        let mut snapshot = Vec::new();
        fixture.queue.encode(&mut snapshot);
        fixture.queue = Queue::decode(&snapshot).unwrap();
        assert_eq!(fixture.apply(detach(&[], &[2], true)), []);
        assert_eq!(fixture.consume(subscription(1)), [1, 2, 3].map(|seq| deliver(1, seq)));
    }
}

#[test]
fn expired_message_behind_the_head_is_not_acquired() {
    let mut fixture = Fixture::new(classic());
    fixture.publish();
    fixture.publish_ttl(5);
    fixture.advance(5);
    assert!(!acquire(&mut fixture, 2));
    assert_eq!(fixture.apply(Command::Acquire { seq: Seq(1) }), [release(2, 2)]);
}

#[test]
fn queue_with_an_acquired_message_is_neither_empty_nor_idle() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(Settings { expires: Some(Millis(100)), ..settings });
        fixture.publish();
        assert!(acquire(&mut fixture, 1));
        fixture.apply(Command::Delete { if_unused: false, if_empty: Some(0) });
        assert_eq!(fixture.reply, Reply::NotEmpty);
        assert_eq!(fixture.advance(1_000), []);
        fixture.apply(Command::RemoveAcquired { seq: Seq(1) });
        assert_eq!(fixture.advance(100), [Effect::Expired]);
    }
}
