//! Delay queues.

use model::id::Seq;
use model::settings::Overflow;
use model::time::Timestamp;
use queue_core::command::{Command, Reply};
use queue_core::effect::DeadLetterReason::Expired;
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, dead_lettered, quorum, release};

fn settings() -> Settings {
    let overflow = Overflow::RejectPublish;
    Settings { is_delay_queue: true, dead_letter: true, at_least_once: true, overflow, ..quorum() }
}

#[test]
fn messages_fall_due_in_order_and_only_at_a_tick() {
    let mut fixture = Fixture::new(settings());
    for delay in [35, 12, 500] {
        assert_eq!(fixture.publish_ttl(delay), []);
    }
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_020)));
    fixture.now = 1_011;
    assert_eq!(fixture.apply(Command::Tick), []);
    fixture.now = 1_040;
    assert_eq!((fixture.publish_ttl(500), fixture.queue.ready_count()), (vec![], 0));
    assert_eq!(fixture.apply(Command::Tick), [2, 1].map(|seq| dead_lettered(seq, Expired)));
    assert_eq!(fixture.apply(Command::AckDeadLetter { seq: Seq(2) }), [release(2, 2)]);
}

#[test]
fn only_a_pending_message_can_be_cancelled() {
    let mut fixture = Fixture::new(settings());
    fixture.publish_ttl(0);
    fixture.publish_ttl(10);
    fixture.apply(Command::Tick);
    let cancel = |seq| Command::CancelDelayed { seq: Seq(seq) };
    assert_eq!((fixture.apply(cancel(1)), fixture.reply), (vec![], Reply::Count(0)));
    assert_eq!((fixture.apply(cancel(2)), fixture.reply), (vec![release(2, 2)], Reply::Count(1)));
    assert_eq!(fixture.queue.next_deadline(), None);
}

#[test]
fn an_overdue_backlog_takes_several_ticks() {
    let mut fixture = Fixture::new(settings());
    fixture.publish_many(5_000);
    let first = fixture.apply(Command::Tick).len();
    assert!(first < 5_000 && fixture.queue.next_deadline() <= Some(Timestamp(fixture.now)));
    assert_eq!(first + fixture.apply(Command::Tick).len(), 5_000);
}

#[test]
fn due_messages_count_towards_the_length_limit() {
    let mut fixture = Fixture::new(Settings { max_length: Some(1), ..settings() });
    fixture.publish_ttl(0);
    fixture.apply(Command::Tick);
    assert_eq!((fixture.publish_ttl(5), fixture.reply), (vec![], Reply::Rejected));
}

#[test]
fn snapshot_and_salvage_keep_due_times() {
    let mut fixture = Fixture::new(settings());
    fixture.publish_ttl(70);
    fixture.publish_ttl(30);
    let mut snapshot = Vec::new();
    fixture.queue.encode(&mut snapshot);
    let mut salvaged = Queue::new(settings(), Timestamp(0));
    for (seq, meta, _) in fixture.queue.browse(Seq(0)) {
        salvaged.restore_message(seq, &meta.encode(), false).unwrap();
    }
    for queue in [Queue::decode(&snapshot).unwrap(), salvaged] {
        let pending = queue.scheduled_after((Timestamp(0), Seq(0)));
        let pending: Vec<_> = pending.map(|(seq, meta)| (seq.0, meta.expires_at)).collect();
        assert_eq!(pending, [(2, Some(Timestamp(1_030))), (1, Some(Timestamp(1_070)))]);
    }
}
