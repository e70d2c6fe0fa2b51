//! A consumer that receives messages beyond its prefetch.

use model::id::{ConsumerId, Seq};
use model::time::Millis;
use queue_core::command::{Command, Detach, Outcome, Reply};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, classic, deliver, quorum, release};

const RECALL: Effect = Effect::Recall { consumer: ConsumerId(1) };

/// Consumer 1 has a prefetch of 1 and message 1, and its node holds messages 2 to 4 of 6.
fn running(settings: Settings) -> Fixture {
    let mut fixture = Fixture::new(settings);
    fixture.publish_many(6);
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 1)]);
    assert_eq!(run_ahead(&mut fixture), [2, 3, 4].map(|seq| deliver(1, seq)));
    fixture
}

fn run_ahead(fixture: &mut Fixture) -> Vec<Effect> {
    fixture.apply(Command::RunAhead { consumer: ConsumerId(1), count: 3 })
}

fn take_back(fixture: &mut Fixture, seen: &[u64]) -> Vec<Effect> {
    let mut snapshot = Vec::new();
    fixture.queue.encode(&mut snapshot);
    fixture.queue = Queue::decode(&snapshot).unwrap();
    let seen = seen.iter().map(|seq| (Seq(*seq), Seq(*seq))).collect();
    fixture.apply(Command::TakeBack { consumer: ConsumerId(1), seen })
}

type Cause<'a> = &'a dyn Fn(&mut Fixture) -> Vec<Effect>;

#[test]
fn messages_that_are_taken_back_keep_their_place_and_are_not_redelivered() {
    for settings in [classic(), quorum()] {
        let mut fixture = running(settings);
        assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1), deliver(1, 5)]);
        assert_eq!((fixture.queue.ahead_count(), fixture.queue.ahead_bytes()), (3, 30));
        assert_eq!(take_back(&mut fixture, &[2]), []);
        assert_eq!((fixture.reply, fixture.counts()), (Reply::Count(3), (4, 1)));
        assert_eq!(fixture.consume_prefetch(2, 0), [3, 4, 5, 6].map(|seq| deliver(2, seq)));
    }
}

#[test]
fn an_unseen_delivery_within_the_prefetch_is_repeated() {
    let mut fixture = running(classic());
    assert_eq!(take_back(&mut fixture, &[]), [deliver(1, 1)]);
    assert_eq!(fixture.counts(), (5, 1));
}

#[test]
fn whatever_should_precede_the_held_messages_recalls_them() {
    let settings = Settings { max_priority: Some(9), ..classic() };
    let causes: [Cause<'_>; 5] = [
        &|it| it.publish_priority(5),
        &|it| it.consume_prefetch(2, 1),
        &|it| it.apply(Command::Recall),
        &|it| it.configure(Settings { max_length: Some(100), ..settings.clone() }),
        &|it| it.settle(1, 1, Outcome::Return),
    ];
    for (index, cause) in causes.iter().enumerate() {
        let mut fixture = running(settings.clone());
        assert!(cause(&mut fixture).contains(&RECALL), "cause {index}");
        assert_eq!(fixture.queue.pending_recall(ConsumerId(1)), Some(RECALL));
        assert_eq!(fixture.publish(), [], "cause {index}");
    }
}

#[test]
fn a_message_that_expires_soon_stays_in_the_queue() {
    let mut fixture = Fixture::new(Settings { message_ttl: Some(Millis(500)), ..classic() });
    fixture.publish_many(3);
    fixture.consume_prefetch(1, 1);
    assert_eq!(run_ahead(&mut fixture), []);
    assert_eq!(fixture.advance(500), [release(2, 3)]);
}

#[test]
fn a_new_consumer_gets_the_recalled_messages_first() {
    let mut fixture = running(classic());
    assert_eq!(fixture.consume_prefetch(2, 0), [RECALL]);
    assert_eq!(take_back(&mut fixture, &[1]), [2, 3, 4, 5, 6].map(|seq| deliver(2, seq)));
}

#[test]
fn a_new_consumer_waits_only_briefly_and_then_sees_that_the_messages_are_late() {
    let mut fixture = running(classic());
    fixture.consume_prefetch(2, 0);
    assert_eq!(fixture.advance(1000), [5, 6].map(|seq| deliver(2, seq)));
    let late = take_back(&mut fixture, &[1]);
    let is_flagged = |effect: &Effect| matches!(effect, Effect::Deliver { redelivered: true, .. });
    assert!(late.len() == 3 && late.iter().all(is_flagged), "{late:?}");
}

#[test]
fn a_short_consumer_timeout_prevents_running_ahead() {
    let mut fixture = Fixture::new(Settings { consumer_timeout: Some(Millis(5000)), ..quorum() });
    fixture.publish_many(3);
    fixture.consume_prefetch(1, 1);
    assert_eq!(run_ahead(&mut fixture), [RECALL]);
}

#[test]
fn a_get_waits_for_the_recalled_messages_and_marks_none() {
    let mut fixture = running(classic());
    assert_eq!(fixture.apply(Command::Recall), [RECALL]);
    assert_eq!(fixture.reply, Reply::Recalling);
    take_back(&mut fixture, &[1]);
    fixture.apply(Command::Recall);
    assert_eq!(fixture.reply, Reply::Done);
    fixture.apply(Command::Get { no_ack: false });
    assert!(matches!(fixture.reply, Reply::GetOk { seq: Seq(2), redelivered: false, .. }));
}

#[test]
fn messages_count_as_unsettled_once_their_node_has_ignored_a_recall() {
    let mut fixture = running(classic());
    fixture.apply(Command::Recall);
    fixture.advance(1000);
    fixture.apply(Command::Recall);
    assert_eq!((fixture.reply, fixture.queue.ahead_count()), (Reply::Done, 0));
    fixture.apply(Command::Get { no_ack: false });
    assert!(matches!(fixture.reply, Reply::GetOk { seq: Seq(5), .. }));
}

#[test]
fn a_purge_keeps_overdue_messages_because_the_consumer_may_have_any_of_them() {
    let mut fixture = running(quorum());
    fixture.apply(Command::Recall);
    fixture.advance(1000);
    assert_eq!(fixture.apply(Command::Purge), [release(5, 6)]);
    assert_eq!((fixture.reply, fixture.counts()), (Reply::Count(2), (0, 4)));
    let detach = Detach { consumers: [ConsumerId(1)].into(), ..Detach::default() };
    fixture.apply(Command::Detach(detach.into()));
    assert_eq!(fixture.ready_order(), [1, 2, 3, 4]);
}
