//! Tests of the cursor against a model of a stream.

use admin_api::links::LinkSpec;
use message::properties::Properties;
use model::stream::RESTORE_OFFSETS_PER_SECOND;
use serde_json::{Value, json};
use stream_core::log::LOST_OFFSETS;

use super::*;

const STARTED_AT: u64 = 77;
const REMOTE: &str = "amqp://remote";

fn new_cursor(uri: &str, args: &Value, at: StreamPosition) -> StreamCursor {
    let definition = json!({
        "src-uri": uri, "src-queue": "a", "src-consumer-args": args,
        "dest-uri": "amqp://", "dest-queue": "b",
    });
    StreamCursor::new(&LinkSpec::of_shovel("s", &definition).unwrap().source, at, STARTED_AT)
}

fn from_first(uri: &str, at: StreamPosition) -> StreamCursor {
    new_cursor(uri, &json!({"x-stream-offset": "first"}), at)
}

fn message(offset: u64, body: &str) -> Message {
    let headers = [b"\x0fx-stream-offsetl".as_slice(), &offset.to_be_bytes()].concat();
    let properties = Properties { headers: Some(&headers), ..Properties::default() }.encode();
    Message::from_parts("", "", &properties, body.as_bytes())
}

fn deliver(cursor: &mut StreamCursor, message: &Message) -> Verdict {
    cursor.on_delivery(message, message.body().len() as u64)
}

/// Reads a stream with the given offsets to its end, and returns those that are forwarded.
fn read(cursor: &mut StreamCursor, offsets: &[u64], body: &str) -> Vec<u64> {
    let mut forwarded = Vec::new();
    'subscription: for _ in 0..10 {
        let start = cursor.subscribe(Duration::ZERO).unwrap().offset().unwrap_or(0);
        for &offset in offsets.iter().filter(|offset| **offset >= start) {
            let message = message(offset, body);
            match deliver(cursor, &message) {
                Verdict::Forward => {
                    cursor.on_confirmed(&message);
                    forwarded.push(offset);
                }
                Verdict::Discard => {}
                Verdict::Resubscribe => continue 'subscription,
            }
        }
        return forwarded;
    }
    panic!("the cursor subscribes again and again");
}

/// The saved position after the offsets 0 to 2 with the body `old`.
fn saved(queue_id: Option<u64>) -> StreamPosition {
    let mut cursor = from_first(REMOTE, StreamPosition::default());
    read(&mut cursor, &[0, 1, 2], "old");
    StreamPosition { queue_id, ..cursor.resume_position() }
}

#[test]
fn stream_without_an_id_is_recognised_by_the_last_message() {
    let restored = 3 + 7 * RESTORE_OFFSETS_PER_SECOND;
    // The stream's offsets and body, then the forwarded offsets, the skipped count and a warning.
    let cases = [
        (vec![0, 1, 2, 3], "old", vec![3], 0, ""),
        (vec![0, 1, 2, 9], "old", vec![9], 0, ""),
        (vec![2, restored], "old", vec![restored], 0, ""),
        (vec![restored], "old", vec![restored], 0, ""),
        (vec![3, 4], "old", vec![3, 4], 0, ""),
        (vec![7, 8], "old", vec![7, 8], 4, "4 so far"),
        (vec![0, 1, 2, 3], "new", vec![0, 1, 2, 3], 0, "declared again"),
        (vec![0, 3], "new", vec![0, 3], 0, "declared again"),
    ];
    for (offsets, body, forwarded, skipped, warning) in cases {
        let mut cursor = from_first(REMOTE, saved(None));
        assert_eq!(read(&mut cursor, &offsets, body), forwarded, "{offsets:?}");
        assert_eq!(cursor.skipped(), skipped, "{offsets:?}");
        let logged = cursor.poll(VERIFY_TIMEOUT).unwrap_or_default();
        assert!(logged.contains(warning) && logged.is_empty() == warning.is_empty(), "{logged}");
        assert_eq!(cursor.blocked_reason(), None);
    }
}

#[test]
fn shorter_remote_stream_is_reported_until_it_reaches_the_offset() {
    let mut cursor = from_first(REMOTE, saved(None));
    assert!(read(&mut cursor, &[0], "new").is_empty());
    assert_eq!((cursor.blocked_reason(), cursor.deadline()), (None, Some(VERIFY_TIMEOUT)));
    cursor.poll(VERIFY_TIMEOUT);
    assert!(cursor.blocked_reason().is_some() && cursor.deadline().is_none());
    assert_eq!(read(&mut cursor, &[0, 1, 2], "new"), [0, 1, 2]);
}

#[test]
fn unconfirmed_message_is_verified_and_forwarded_again() {
    let mut cursor = from_first(REMOTE, StreamPosition::default());
    cursor.subscribe(Duration::ZERO);
    deliver(&mut cursor, &message(1, "old"));
    for (body, forwarded) in [("old", vec![1, 2]), ("new", vec![0, 1, 2])] {
        let mut restarted = from_first(REMOTE, cursor.resume_position());
        assert_eq!(read(&mut restarted, &[0, 1, 2], body), forwarded);
    }
}

#[test]
fn message_that_was_too_large_is_recognised_once_its_body_is_read() {
    let mut cursor = from_first(REMOTE, saved(None));
    read(&mut cursor, &[0, 1, 2], "old");
    cursor.on_delivery(&message(3, ""), 3);
    cursor.on_unforwardable(&message(3, ""));
    let mut restarted = from_first(REMOTE, cursor.restart_position());
    assert_eq!(read(&mut restarted, &[0, 1, 2, 3, 4], "old"), [3, 4]);
}

#[test]
fn retention_that_overtakes_a_subscription_is_counted() {
    let mut cursor = from_first(REMOTE, StreamPosition::default());
    cursor.subscribe(Duration::ZERO);
    assert_eq!(deliver(&mut cursor, &message(0, "")), Verdict::Forward);
    for _ in 0..2 {
        assert_eq!(deliver(&mut cursor, &message(5, "")), Verdict::Resubscribe);
        cursor.subscribe(Duration::ZERO);
    }
    assert_eq!(cursor.subscribe(Duration::ZERO), None, "a message is unconfirmed");
    cursor.on_confirmed(&message(0, ""));
    assert_eq!((read(&mut cursor, &[5, 6], ""), cursor.skipped()), (vec![5, 6], 4));
}

#[test]
fn local_stream_is_recognised_by_its_id() {
    for (saved_id, forwarded) in [(Some(1), vec![3]), (None, vec![3]), (Some(2), vec![0, 1, 2, 3])]
    {
        let mut cursor = from_first("amqp://", saved(saved_id));
        cursor.on_opened(0, Some(1));
        assert_eq!(read(&mut cursor, &[0, 1, 2, 3], "old"), forwarded);
        assert_eq!(cursor.resume_position().queue_id, Some(1));
        assert_eq!(cursor.poll(Duration::ZERO).is_some(), saved_id == Some(2));
    }
}

#[test]
fn gaps_in_a_local_stream_are_counted_unless_it_is_filtered() {
    let filtered = json!({"x-stream-offset": 0, "x-stream-filter": "a"});
    for (arguments, skipped) in [(json!({"x-stream-offset": 0}), 3), (filtered, 0)] {
        let mut cursor = new_cursor("amqp://", &arguments, StreamPosition::default());
        cursor.on_opened(0, Some(1));
        let offsets = [1, 5, 6 + LOST_OFFSETS];
        assert_eq!(read(&mut cursor, &offsets, ""), offsets);
        assert_eq!(cursor.skipped(), skipped);
    }
}

#[test]
fn source_without_a_defined_offset_is_tracked_until_it_proves_to_be_a_queue() {
    let mut cursor = new_cursor(REMOTE, &json!({}), StreamPosition::default());
    let subscribe = |cursor: &mut StreamCursor| cursor.subscribe(Duration::ZERO).unwrap();
    assert_eq!(subscribe(&mut cursor), Position::Initial);
    cursor.on_source_failed("connection reset");
    assert_eq!(subscribe(&mut cursor), Position::Initial);
    assert_eq!(deliver(&mut cursor, &message(9, "")), Verdict::Resubscribe);
    assert_eq!(subscribe(&mut cursor), Position::Time(STARTED_AT));
    for offset in [4, 20] {
        assert_eq!(deliver(&mut cursor, &message(offset, "")), Verdict::Forward);
    }
    cursor.on_source_failed("connection reset");
    assert_eq!(subscribe(&mut cursor), Position::Offset(4));

    cursor.on_source_failed("PRECONDITION_FAILED - invalid arg 'x-stream-offset' for queue 'a'");
    assert_eq!(subscribe(&mut cursor), Position::Initial);
    assert_eq!(deliver(&mut cursor, &message(4, "")), Verdict::Forward);
    assert_eq!(cursor.resume_position(), StreamPosition::default());
}

#[test]
fn dropped_messages_are_forgotten_whatever_their_offsets() {
    let mut cursor = from_first(REMOTE, StreamPosition::default());
    let messages = [9, 8, 7].map(|offset| message(offset, ""));
    for message in &messages {
        deliver(&mut cursor, message);
    }
    messages.iter().rev().for_each(|message| cursor.rewind_to(message));
    assert!(cursor.unconfirmed.is_empty());
}
