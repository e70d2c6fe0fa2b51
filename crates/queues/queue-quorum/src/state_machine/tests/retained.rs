//! Tests of the store of retained MQTT messages.

use model::mqtt::{TopicCursor, routing_key};
use queue_shard::rpc::command::PublishedMessage;
use queue_shard::settings::RetainedSettings;

use super::*;

fn store(max_length: Option<u64>, max_length_bytes: Option<u64>) -> TypeSettings {
    TypeSettings::Retained(RetainedSettings { max_length, max_length_bytes })
}

/// The fixture publishes at time 1.
fn expiring(topic: &str, body: &str, ttl: Option<u64>) -> QueueCommand {
    let QueueCommand::Publish(publish) = publish() else { unreachable!() };
    let message = Message::from_parts("amq.topic", &routing_key(topic), &[0, 0], body.as_bytes());
    QueueCommand::Publish(PublishedMessage { message, ttl: ttl.map(Millis), ..publish })
}

fn retain(topic: &str, body: &str) -> QueueCommand {
    expiring(topic, body, None)
}

fn find(fixture: &Fixture, filter: &str, after: &str, now: u64) -> Vec<u64> {
    let Store::Retained(store) = fixture.machine.store() else { unreachable!() };
    let cursor = TopicCursor { filter: filter.to_owned(), after: after.to_owned() };
    store.find(&cursor, Timestamp(now)).map(|(seq, ..)| seq.0).collect()
}

fn released(outputs: &[Output]) -> Vec<u64> {
    let seqs = outputs.iter().filter_map(|output| match output {
        Output::Effect(Effect::Release { first, last }) => Some(first.0..=last.0),
        _ => None,
    });
    seqs.flatten().collect()
}

#[test]
fn a_message_replaces_that_of_its_topic_and_an_empty_one_deletes_it() {
    let mut fixture = Fixture::with_settings(&store(None, None));
    fixture.apply_next(A, &[retain("a", "1"), retain("b", "22"), retain("c", "333")]);
    fixture.reload();
    let commands = [retain("a", "4444"), retain("b", ""), retain("unknown", "")];
    let outputs = fixture.apply_next(A, &commands);
    assert_eq!((released(&outputs), applied_and_refused(&outputs).1), (vec![1, 2], vec![]));
    assert!(released(&fixture.apply(A, 4, &commands)).is_empty(), "resent commands have no effect");
    fixture.reload();
    assert_eq!(find(&fixture, "#", "", 1), [4, 3]);
    let store = fixture.machine.store();
    assert_eq!((store.message_count(), store.body_bytes()), (2, 7));
}

#[test]
fn a_purge_releases_every_topic_once() {
    let mut fixture = Fixture::with_settings(&store(None, None));
    let expires = expiring("b", "x", Some(5));
    fixture.apply_next(A, &[retain("a", "x"), retain("c", "x"), expires, retain("c", "y")]);
    let outputs = fixture.apply_next(A, &[QueueCommand::Purge]);
    assert_eq!(released(&outputs), [1, 3, 4]);
    assert_eq!(replies(&outputs), ["Purged(3)"]);
    assert_eq!((fixture.machine.store().body_bytes(), fixture.machine.next_deadline()), (0, None));
    fixture.apply_next(A, &[retain("a", "z")]);
    assert!(released(&fixture.apply(A, 5, &[QueueCommand::Purge])).is_empty(), "it was resent");
    fixture.reload();
    assert_eq!(find(&fixture, "#", "", 1), [5]);
}

#[test]
fn filters_find_their_topics_in_order_from_the_cursor() {
    let mut fixture = Fixture::with_settings(&store(None, None));
    let topics = ["$s/a", "/a", "a", "a-b", "a/", "a/b", "a/b/c", "ab", "b/b"];
    fixture.apply_next(A, &topics.map(|topic| retain(topic, "x")));
    for (filter, after, expected) in [
        ("#", "", &[2, 3, 4, 5, 6, 7, 8, 9][..]),
        ("#", "a/b/c", &[8, 9]),
        ("$s/#", "", &[1]),
        ("a", "", &[3]),
        ("a", "a", &[]),
        ("a/#", "", &[3, 5, 6, 7]),
        ("a/#", "a", &[5, 6, 7]),
        ("a/+", "", &[5, 6]),
        ("+/b", "", &[6, 9]),
        ("+/a", "", &[2]),
    ] {
        assert_eq!(find(&fixture, filter, after, 1), expected, "{filter} after {after:?}");
    }
}

#[test]
fn a_long_search_ends_with_the_topic_at_which_to_continue() {
    let mut fixture = Fixture::with_settings(&store(None, None));
    let others: Vec<_> = (1..=5000).map(|number| retain(&format!("{number:04}/a"), "x")).collect();
    fixture.apply_next(A, &others);
    fixture.apply_next(A, &[retain("z/b", "x")]);
    assert_eq!(find(&fixture, "+/b", "", 1), [4096]);
    assert_eq!(find(&fixture, "+/b", "4096/a", 1), [5001]);
    assert_eq!(find(&fixture, "z/+", "", 1), [5001], "a prefix needs no search");
}

#[test]
fn an_expired_message_is_hidden_at_once_and_removed_by_a_tick() {
    let mut fixture = Fixture::with_settings(&store(None, None));
    let [a, b, c] =
        [("a", 99), ("b", 1500), ("c", 50)].map(|(it, ttl)| expiring(it, "x", Some(ttl)));
    fixture.apply_next(A, &[a, b, c, retain("c", "x")]);
    fixture.reload();
    assert_eq!(find(&fixture, "#", "", 99), [1, 2, 4]);
    assert_eq!(find(&fixture, "#", "", 100), [2, 4]);
    for (now, seq) in [(1000, 1), (2000, 2)] {
        assert_eq!(fixture.machine.next_deadline(), Some(Timestamp(now)));
        fixture.machine.timestamp = Timestamp(now);
        let outputs = fixture.apply_internal(QueueCommand::Tick);
        assert_eq!(released(&outputs), [seq]);
        assert!(outputs.iter().any(|output| matches!(output, Output::Discarded { count: 1, .. })));
    }
    assert_eq!((fixture.machine.next_deadline(), find(&fixture, "#", "", 0)), (None, vec![4]));
}

#[test]
fn a_full_store_refuses_only_what_brings_it_further_beyond_a_limit() {
    for (limits, topic, body, is_accepted) in [
        (store(Some(3), None), "c", "x", true),
        (store(Some(2), None), "c", "x", false),
        (store(Some(1), None), "a", "longer", true),
        (store(Some(0), None), "c", "", true),
        (store(None, Some(5)), "a", "xxx", true),
        (store(None, Some(5)), "a", "xxxx", false),
        (store(None, Some(5)), "c", "xx", false),
        (store(None, Some(1)), "a", "yy", true),
    ] {
        let mut fixture = Fixture::with_settings(&store(None, None));
        fixture.apply_next(A, &[retain("a", "xx"), retain("b", "xx")]);
        fixture.configure(&limits);
        fixture.reload();
        let (_, refused) = applied_and_refused(&fixture.apply_next(A, &[retain(topic, body)]));
        assert_eq!(refused.is_empty(), is_accepted, "{limits:?} {topic} {body}");
        assert!(is_accepted || find(&fixture, "#", "", 1) == [1, 2]);
    }
}
