//! Messages from the client, and their stored form.

use client_api::request::Event;
use message::properties::Properties;
use message::table::{self, Value};
use model::message::Message;
use mqtt::Config;

use crate::harness::{Harness, PERSISTENT, QOS_1, message, string};

const DUP: u8 = 8;

fn user_properties(pairs: &[(&str, &str)]) -> Vec<u8> {
    pairs
        .iter()
        .flat_map(|(name, value)| [vec![0x26], string(name), string(value)].concat())
        .collect()
}

fn header_names(message: &Message) -> String {
    let headers = Properties::find_headers(message.encoded_properties()).unwrap_or_default();
    let names = table::entries(headers).map(|(name, _)| str::from_utf8(name).unwrap());
    names.collect::<Vec<_>>().join(" ")
}

#[test]
fn properties_survive_a_round_trip_with_only_the_headers_that_they_need() {
    let exact = "x-mqtt-user-properties";
    for (properties, headers) in [
        (vec![], ""),
        (b"\x02\0\0\0\x09\x01\x01\x09\0\x02id\x03\0\x01t".to_vec(), "x-mqtt-utf8"),
        (b"\x09\0\x02\xff\0".to_vec(), "x-correlation-id"),
        (b"\x08\0\x03a/b".to_vec(), "x-reply-to-topic"),
        (b"\x08\0\x03a.b".to_vec(), "x-reply-to-topic x-mqtt-response-topic"),
        (user_properties(&[("b", "1"), ("a", "")]), "b a"),
        (user_properties(&[("a", "1"), ("a", "2")]), &format!("a {exact}")),
        (user_properties(&[("x-delay", "1")]), &format!("x-delay {exact}")),
        (user_properties(&[("CC", "q"), ("x-mqtt-qos", "2"), (&"n".repeat(256), "")]), exact),
    ] {
        let mut harness = Harness::connect(5, &[]).with_subscription("#", 2);
        let message = harness.publish(2, 1, "t", &properties, "x").published.remove(0).message;
        assert_eq!(header_names(&message), headers);
        assert_eq!(harness.deliver(QOS_1, 1, &message).responses(), "t=x q1 #1");
        assert_eq!(harness.properties, properties);
    }
}

#[test]
fn topics_and_qos_survive_a_round_trip() {
    for (topic, qos, key, suffix) in [
        ("a/b", 0, "a.b", ""),
        ("/a//", 1, ".a..", " q1 #1"),
        ("a.b/c", 2, "a.b.c", " q2 #1"),
        ("é/*", 0, "é.*", ""),
    ] {
        for level in [4, 5] {
            let message = message(topic, qos, "x");
            assert_eq!((message.exchange(), message.routing_key()), ("amq.topic", key));
            let mut harness = Harness::connect(level, &[]).with_subscription("#", 2);
            assert_eq!(
                harness.deliver(QOS_1, 1, &message).responses(),
                format!("{topic}=x{suffix}")
            );
        }
    }
}

#[test]
fn the_expiry_interval_counts_down() {
    for (published, elapsed_ms, delivered) in [(9, 4000, 5), (9, 60_000, 1), (0, 0, 1)] {
        let mut harness = Harness::connect(5, &[]).with_subscription("#", 1);
        let properties = [user_properties(&[("a", "b")]), vec![2, 0, 0, 0, published]].concat();
        let message = harness.publish(2, 1, "t", &properties, "").published.remove(0).message;
        harness.session.on_tick(elapsed_ms, 0, true);
        harness.deliver(QOS_1, 1, &message).responses();
        assert_eq!(harness.properties[..5], [2, 0, 0, 0, delivered]);
    }
}

#[test]
fn headers_from_other_protocols_are_validated() {
    let mut headers = Vec::new();
    for (name, value) in [
        ("x-mqtt-topic", &b"forbidden"[..]),
        ("x-mqtt-response-topic", b"a/#"),
        ("x-mqtt-user-properties", b"\0\x01a\0\x01b\0\x01\xff\0\0"),
    ] {
        table::append(&mut headers, name, Value::string(value));
    }
    let properties = Properties {
        headers: Some(&headers),
        content_type: Some(b"a\nb"),
        delivery_mode: Some(1),
        ..Properties::default()
    };
    let from_amqp = |key| Message::from_parts("amq.topic", key, &properties.encode(), b"x");
    let mut harness = Harness::connect(5, &[]).with_subscription("#", 1);
    for (seq, key) in (1..).zip(["a.b", "", "a.+", "a\n"]) {
        harness.deliver(QOS_1, seq, &from_amqp(key));
    }
    assert_eq!(harness.responses(), "a/b=x");
    assert_eq!(harness.properties, user_properties(&[("a", "b")]));
    assert_eq!(
        harness.requests(),
        "Accept [1]; invalid_topic; Accept [2]; invalid_topic; Accept [3]; invalid_topic; Accept [4]"
    );
}

#[test]
fn a_message_without_a_delivery_mode_is_kept_until_it_is_acknowledged() {
    let message = Message::from_parts("amq.topic", "a", &Properties::default().encode(), b"x");
    let mut harness = Harness::connect(5, &[]).with_subscription("#", 1);
    harness.deliver(QOS_1, 1, &message);
    assert_eq!(harness.responses(), "a=x q1 #1");
}

#[test]
fn topic_aliases_are_resolved_and_properties_are_checked() {
    let mut harness = Harness::connect(5, &[]);
    for topic in ["a", "", "b", ""] {
        harness.publish(0, 0, topic, b"\x23\0\x10", "");
    }
    assert_eq!(harness.requests(), "publish a; publish a; publish b; publish b");
    for (topic, properties, code) in [
        ("", &b"\x23\0\x01"[..], 0x82),
        ("a", b"\x23\0\x11", 0x94),
        ("a", b"\x0b\x01", 0x82),
        ("a", b"\x08\0\x01#", 0x82),
        ("a", b"\x03\0\x01\0", 0x81),
        ("a", b"\x26\0\0\0\x01\n", 0x81),
        ("a\u{1}", b"", 0x81),
        ("a\u{ffff}", b"", 0x81),
        (&"a".repeat(256), b"", 0x90),
    ] {
        let responses = Harness::connect(5, &[]).publish(0, 0, topic, properties, "").responses();
        assert_eq!(responses, format!("DISCONNECT {code:#x}; closed"), "{properties:x?}");
    }
}

#[test]
fn only_a_limit_is_reported_as_quota_exceeded() {
    use model::flow::FlowReason;
    for (reason, expected) in [
        (FlowReason::QueueFull, "PUBACK #1 0x97"),
        (FlowReason::DiskShortage, "PUBACK #1 0x97"),
        (FlowReason::QueueUnavailable, "PUBACK #1 0x83"),
        (FlowReason::NoMajority, "PUBACK #1 0x83"),
    ] {
        let mut harness = Harness::connect(5, &[]);
        assert_eq!(harness.publish(2, 1, "a", &[], "").nack(1, reason).responses(), expected);
    }
}

#[test]
fn mqtt_3_withholds_the_acknowledgement_or_closes_where_mqtt_5_refuses_a_publish() {
    let mut harness = Harness::connect(4, &[]);
    harness.publish(2, 1, "a", &[], "").nack(1, model::flow::FlowReason::NoMajority);
    assert_eq!(harness.responses(), "closed");
    for (level, expected) in
        [(4, "PUBACK #1; PUBACK #3"), (5, "PUBACK #1 0x10; PUBREC #2 0x97; PUBACK #3")]
    {
        let mut harness = Harness::connect(level, &[]);
        for (id, flags) in (1..).zip([2, 4, 2]) {
            harness.publish(flags, id, "a", &[], "");
        }
        assert_eq!(harness.confirm(3, true).confirm(2, false).responses(), "");
        harness.post(Event::ConfirmedUnrouted { channel: 1, number: 1 });
        assert_eq!(harness.responses(), expected);
    }
    for (level, disconnect_on_unauthorized, flags, expected) in [
        (5, true, 0, "DISCONNECT 0x87; closed"),
        (5, false, 2, "PUBACK #1 0x87"),
        (4, false, 2, "closed"),
        (4, false, 0, ""),
    ] {
        let config = Config { disconnect_on_unauthorized, ..Config::default() };
        let mut harness = Harness::new(level, config);
        harness.log_in(&[]).responses();
        harness.refusals.push(("publish", 403));
        assert_eq!(harness.publish(flags, 1, "a", &[], "").responses(), expected);
    }
}

#[test]
fn a_message_with_qos_2_is_published_once_until_its_release() {
    let mut harness = Harness::connect(5, &[]);
    harness.publish(4, 7, "a", &[], "").publish(4 | DUP, 7, "a", &[], "");
    assert_eq!(harness.confirm(1, true).responses(), "PUBREC #7");
    harness.publish(4 | DUP, 7, "a", &[], "").ack("PUBREL", 7).ack("PUBREL", 7);
    assert_eq!(harness.responses(), "PUBREC #7; PUBCOMP #7; PUBCOMP #7 0x92");
    // A refusal frees the ID too.
    harness.publish(4, 7, "b", &[], "").confirm(3, false).publish(4, 7, "c", &[], "");
    assert_eq!(harness.requests(), "publish a; publish b; publish c");
}

#[test]
fn a_release_that_precedes_the_confirm_waits_for_it_and_frees_the_id() {
    let mut harness = Harness::connect(5, &[]);
    assert_eq!(harness.publish(4, 7, "a", &[], "").ack("PUBREL", 7).responses(), "");
    assert_eq!(harness.confirm(1, true).responses(), "PUBREC #7; PUBCOMP #7");
    assert_eq!(harness.publish(4, 7, "b", &[], "").requests(), "publish a; publish b");
}

#[test]
fn the_next_connection_knows_the_messages_with_qos_2_that_were_stored() {
    for (confirm, flags, is_duplicate) in [
        (Some(true), DUP, true),
        (Some(true), 0, false),
        (Some(false), DUP, false),
        (None, DUP, false),
    ] {
        let mut harness = Harness::connect(5, PERSISTENT);
        harness.publish(4, 7, "a", &[], "").write(b"\xe0\0");
        assert!(harness.session.awaits_confirms());
        if let Some(accepted) = confirm {
            assert!(!harness.confirm(1, accepted).session.awaits_confirms());
        }
        harness.reconnect().reconnect().responses();
        let responses = harness.publish(4 | flags, 7, "a", &[], "").responses();
        assert_eq!(responses, if is_duplicate { "PUBREC #7" } else { "" });
        assert_eq!(harness.published.len(), if is_duplicate { 1 } else { 2 });
    }
}

#[test]
fn mqtt_5_refuses_a_long_topic_without_closing_the_connection() {
    let mut harness = Harness::connect(5, &[]);
    assert_eq!(harness.publish(2, 1, &"a".repeat(256), &[], "").responses(), "PUBACK #1 0x90");
    assert_eq!(harness.requests(), "");
}

#[test]
fn oversized_properties_are_refused() {
    let properties = user_properties(&[("", "")]).repeat(40_000);
    let responses = Harness::connect(5, &[]).publish(0, 0, "a", &properties, "").responses();
    assert_eq!(responses, "DISCONNECT 0x95; closed");
}

#[test]
fn the_receive_maximum_is_enforced() {
    let mut harness = Harness::connect(5, &[]);
    for id in 1..=1024 {
        harness.publish(4, id, "a", &[], "").confirm(id.into(), true);
        assert_eq!(harness.responses(), format!("PUBREC #{id}"));
    }
    assert_eq!(harness.publish(4, 1025, "a", &[], "").responses(), "DISCONNECT 0x93; closed");
}
