//! Tests of message deduplication.

use model::settings::{Deduplication, DeduplicationWindow, Overflow};
use queue_shard::rpc::command::PublishedMessage;

use super::*;

fn plain() -> Settings {
    Settings::new(Semantics::Quorum)
}

fn deduplicating(queue: Settings, window: Option<(u32, Option<u64>)>) -> TypeSettings {
    let window = window.map(|(size, ttl)| DeduplicationWindow { size, ttl: ttl.map(Millis) });
    let deduplication = Some(Deduplication { header: "id".to_owned(), window });
    TypeSettings::Quorum { queue, deduplication }
}

fn settings(window: Option<(u32, Option<u64>)>) -> TypeSettings {
    deduplicating(plain(), window)
}

fn keyed(key: &str) -> QueueCommand {
    publish_with_headers(&[("id", key)])
}

impl Fixture {
    /// Publishes each key, and returns those that were enqueued.
    fn enqueued(&mut self, keys: &str) -> String {
        let is_stored = |output: &Output| matches!(output, Output::Stored { .. });
        keys.matches(|_| true)
            .filter(|key| self.apply_next(A, &[keyed(key)]).iter().any(is_stored))
            .collect()
    }
}

#[test]
fn duplicate_is_confirmed_but_not_enqueued() {
    let mut fixture = Fixture::with_settings(&settings(Some((9, None))));
    fixture.apply_next(A, &[keyed("a"), publish(), publish(), keyed(""), keyed("")]);
    let outputs = fixture.apply_next(B, &[keyed("a")]);
    assert!(
        matches!(
            outputs[..],
            [Output::Duplicate(_), Output::Dropped { .. }, Output::Applied { .. }]
        ),
        "{outputs:?}"
    );
    assert_eq!(fixture.machine.queue().unwrap().ready_count(), 5, "messages without a key pass");
}

#[test]
fn window_outlives_messages_and_snapshots_until_it_is_full() {
    let mut fixture = Fixture::with_settings(&settings(Some((2, None))));
    assert_eq!(fixture.enqueued("aba"), "ab");
    fixture.apply_next(A, &[QueueCommand::Purge]);
    fixture.reload();
    assert_eq!(fixture.enqueued("bacba"), "ca");
    assert_eq!(fixture.machine.duplicate_count, 4);
}

#[test]
fn window_forgets_its_oldest_keys_on_request_and_grows_again() {
    let mut fixture = Fixture::with_settings(&settings(Some((9, None))));
    assert_eq!(fixture.enqueued("abc"), "abc");
    fixture.apply_next(B, &[QueueCommand::ForgetKeys { keep: 1 }]);
    assert_eq!(fixture.enqueued("abcabc"), "ab");
}

#[test]
fn key_expires_from_its_first_publish() {
    let mut fixture = Fixture::with_settings(&settings(Some((9, Some(10)))));
    assert_eq!(fixture.enqueued("a"), "a");
    assert_eq!(fixture.machine.trim_deadline(), Some(Timestamp(1011)));
    fixture.machine.timestamp = Timestamp(11);
    assert_eq!(fixture.enqueued("ab"), "b");
    fixture.machine.timestamp = Timestamp(12);
    assert_eq!(fixture.enqueued("ab"), "a");
}

#[test]
fn refused_publish_can_be_retried() {
    for window in [None, Some((9, None))] {
        let overflow = Overflow::RejectPublish;
        let full = Settings { max_length: Some(0), overflow, ..plain() };
        let mut fixture = Fixture::with_settings(&deduplicating(full, window));
        assert_eq!(fixture.enqueued("a"), "");
        fixture.configure(&settings(window));
        assert_eq!(fixture.enqueued("aa"), "a");
    }
}

#[test]
fn key_without_a_window_is_held_until_the_message_is_acknowledged() {
    let mut fixture = Fixture::with_settings(&settings(None));
    fixture.apply_next(A, &[consume(A, 1, 1)]);
    assert_eq!(fixture.enqueued("aa"), "a");
    fixture.reload();
    fixture.apply_next(A, &[settle(Some(1), 1, Outcome::Return)]);
    assert_eq!(fixture.enqueued("a"), "");
    fixture.apply_next(A, &[settle(Some(1), 1, Outcome::Accept)]);
    assert_eq!(fixture.machine.deduplication_key_count(), 0);
    assert_eq!(fixture.enqueued("aa"), "a");
}

#[test]
fn key_without_a_window_is_freed_when_the_message_is_dropped_or_dead_lettered() {
    for dead_letter in [false, true] {
        let limited = Settings { max_length: Some(1), dead_letter, ..plain() };
        assert_eq!(Fixture::with_settings(&deduplicating(limited, None)).enqueued("abba"), "aba");

        let expiring = Settings { message_ttl: Some(Millis(5)), dead_letter, ..plain() };
        let mut fixture = Fixture::with_settings(&deduplicating(expiring, None));
        assert_eq!(fixture.enqueued("aa"), "a");
        fixture.machine.timestamp = Timestamp(7);
        assert_eq!(fixture.enqueued("aa"), "a");
    }
}

#[test]
fn returning_messages_are_not_duplicates() {
    let mut fixture = Fixture::with_settings(&settings(Some((9, None))));
    let QueueCommand::Publish(original) = keyed("a") else { unreachable!() };
    let restored = Some(queue_core::command::RestoredState::default());
    let commands = [
        keyed("a"),
        QueueCommand::Publish(PublishedMessage {
            admission: Admission::Replayed,
            ..original.clone()
        }),
        QueueCommand::Publish(PublishedMessage { admission: Admission::Moved, ..original.clone() }),
        QueueCommand::Publish(PublishedMessage {
            admission: Admission::MovedIfRoom,
            ..original.clone()
        }),
        QueueCommand::Publish(PublishedMessage { restored, ..original }),
    ];
    fixture.apply_next(A, &commands);
    assert_eq!(fixture.machine.queue().unwrap().ready_count(), 5);
}

#[test]
fn a_death_header_exempts_a_message_only_in_cluster_version_1() {
    for (version, count) in [(INITIAL, 2), (LATEST, 1)] {
        let mut fixture = Fixture::with_settings(&settings(Some((9, None))));
        fixture.machine.version = version;
        fixture.apply_next(A, &[keyed("a"), publish_with_headers(&[("id", "a"), ("x-death", "")])]);
        assert_eq!(fixture.machine.queue().unwrap().ready_count(), count);
    }
}

/// Whether the queue keeps a delayed message that was published by the time `published_by`.
fn keeps_delayed(fixture: &mut Fixture, published_by: u64) -> bool {
    let QueueCommand::Publish(it) = keyed("a") else { unreachable!() };
    let admission = Admission::Delayed { published_by: Timestamp(published_by) };
    let publish = PublishedMessage { is_forwarded: true, admission, ..it };
    let outputs = fixture.apply_next(A, &[QueueCommand::Publish(publish)]);
    outputs.iter().any(|output| matches!(output, Output::Stored { .. }))
}

#[test]
fn delayed_copy_is_a_duplicate_until_the_original_is_delivered() {
    for window in [None, Some((9, None))] {
        let mut fixture = Fixture::with_settings(&settings(window));
        assert!(keeps_delayed(&mut fixture, 0));
        fixture.reload();
        assert!(!keeps_delayed(&mut fixture, 5));
        fixture.apply_next(A, &[consume(A, 1, 1)]);
        assert!(keeps_delayed(&mut fixture, 5), "the consumer may have published it");
    }
}

#[test]
fn delayed_copy_is_a_duplicate_if_it_was_published_before_the_original_arrived() {
    let mut fixture = Fixture::with_settings(&settings(Some((9, None))));
    fixture.machine.timestamp = Timestamp(60_000);
    assert!(keeps_delayed(&mut fixture, 0));
    fixture.apply_next(A, &[consume(A, 1, 1), settle(Some(1), 1, Outcome::Accept)]);
    fixture.reload();
    assert!(!keeps_delayed(&mut fixture, 58_000));
    assert!(keeps_delayed(&mut fixture, 59_500), "the clocks of two nodes differ slightly");
}

#[test]
fn resizing_keeps_keys_and_disabling_forgets_them() {
    let mut fixture = Fixture::with_settings(&settings(Some((9, None))));
    assert_eq!(fixture.enqueued("abc"), "abc");
    fixture.configure(&settings(Some((2, None))));
    assert_eq!(fixture.enqueued("cba"), "a");
    fixture.configure(&Settings::new(Semantics::Quorum));
    assert_eq!(fixture.enqueued("aa"), "aa");
    fixture.configure(&settings(Some((2, None))));
    assert_eq!(fixture.enqueued("aa"), "a");
}

#[test]
fn salvaged_queue_accepts_a_lost_message_again() {
    let settings = settings(Some((9, None)));
    let mut fixture = Fixture::with_settings(&settings);
    assert_eq!(fixture.enqueued("a"), "a");
    let empty = Store::new(&settings, Timestamp(1));
    fixture.machine = fixture.machine.with_store(settings, empty, Seq(9));
    assert_eq!(fixture.enqueued("aa"), "a");
}
