//! The start and the end of a connection, and malformed packets.

use client_api::request::{Error, Event};
use mqtt::Config;

use crate::harness::{Harness, PERSISTENT, sized, string};

/// Sends `CONNECT` with these flags, properties and fields after the client ID.
fn connect(level: u8, flags: u8, properties: &[u8], id: &str, fields: &[u8]) -> Harness {
    let mut harness = Harness::new(level, Config::default());
    let name = string(if level == 3 { "MQIsdp" } else { "MQTT" });
    let head = [name, vec![level, flags, 0, 0]].concat();
    harness.send(0x10, &head, properties, &[&string(id), fields].concat());
    harness
}

const USER: &[u8] = b"\0\x01u";

#[test]
fn the_expiry_decides_whether_the_session_is_stored() {
    let stored =
        |seconds| format!("{seconds}s; declare qos1 {seconds}000ms; consume qos1 Prefetch(266)");
    for (level, flags, properties, id, expected) in [
        (3, 0x82, &[][..], "c", "clean=true 0s".to_owned()),
        (4, 0x82, &[], "", "clean=true 0s".to_owned()),
        (4, 0x80, &[], "c", format!("clean=false {}", stored(86_400))),
        (5, 0x80, &[], "", "clean=false 0s".to_owned()),
        (5, 0x82, PERSISTENT, "c", format!("clean=true {}", stored(60))),
    ] {
        let mut harness = connect(level, flags, properties, id, b"\0\x03v:u");
        assert_eq!(harness.requests(), format!("login; open v; channel; session {expected}"));
        assert_eq!(harness.responses(), "CONNACK 0x0");
        let has_assigned_id = harness.properties.windows(3).any(|it| it == b"\x12\0\x16");
        assert_eq!(has_assigned_id, level == 5 && id.is_empty());
    }
}

#[test]
fn an_invalid_connect_is_refused_before_the_login() {
    let long = "x".repeat(234);
    for (level, flags, properties, id, fields, code) in [
        (6, 0x82, &[][..], "c", USER, Some(0x01)),
        (3, 0x82, &[], "", USER, Some(0x02)),
        (4, 0x80, &[], "", USER, Some(0x02)),
        (4, 0x02, &[], "c", &[], Some(0x04)),
        (4, 0x42, &[], "c", USER, None),
        (4, 0x83, &[], "c", USER, None),
        (4, 0x82, &[], "c", b"\0\x01u!", None),
        (5, 0x82, &[], &long, USER, Some(0x85)),
        (5, 0x82, &[], "c\0", USER, Some(0x81)),
        (5, 0x8a, &[], "c", USER, Some(0x81)),
        (5, 0x82, &[], "c", &[], Some(0x81)),
        (5, 0x82, b"\x21\0\0", "c", USER, Some(0x81)),
        (5, 0x82, b"\x15\0\x01m", "c", USER, Some(0x8c)),
        (5, 0x86, &[], "c", b"\0\0\x01#\0\0\0\x01u", Some(0x90)),
    ] {
        let mut harness = connect(level, flags, properties, id, fields);
        let expected = code.map_or("closed".to_owned(), |it| format!("CONNACK {it:#x}; closed"));
        assert_eq!(harness.responses(), expected, "{level} {flags:#x} {id:?} {fields:x?}");
        assert_eq!(harness.requests(), "");
    }
    assert_eq!(Harness::new(4, Config::default()).write(b"G").responses(), "closed");
}

#[test]
fn a_refusal_of_the_broker_becomes_the_code_of_connack() {
    for (refusal, codes) in [
        (("login", 403), [0x04, 0x86]),
        (("open", 530), [0x05, 0x87]),
        (("session", 403), [0x05, 0x87]),
        (("session", 541), [0x03, 0x88]),
        (("consume", 404), [0x03, 0x88]),
    ] {
        for (level, code) in (4..).zip(codes) {
            let mut harness = Harness::new(level, Config::default());
            harness.refusals.push(refusal);
            assert_eq!(
                harness.log_in(PERSISTENT).responses(),
                format!("CONNACK {code:#x}; closed")
            );
            assert!(!harness.lose_connection().requests().contains("will=true"));
        }
    }
}

#[test]
fn a_client_that_may_not_store_its_session_can_publish() {
    let mut harness = Harness::new(4, Config::default());
    harness.refusals.push(("declare", 403));
    harness.log_in(&[]).publish(0, 0, "a", &[], "");
    assert!(harness.requests().ends_with("declare qos1 86400000ms; publish a"));
    assert_eq!(harness.responses(), "CONNACK 0x0");
}

#[test]
fn the_will_is_published_unless_the_client_disconnects_normally() {
    let will = [&sized(b"\x18\0\0\0\x05"), &string("a/b"), &string("gone"), USER].concat();
    for (properties, last_packet, expected) in [
        (PERSISTENT, &b""[..], "true 60s"),
        (PERSISTENT, b"\xe0\0", "false 60s"),
        (PERSISTENT, b"\xe0\x01\x04", "true 60s"),
        (PERSISTENT, b"\xe0\x07\0\x05\x11\0\0\0\0", "false 0s"),
        (PERSISTENT, b"\xe0\x07\0\x05\x11\xff\xff\xff\xff", "false 86400s"),
        (&[], b"\xe0\x07\0\x05\x11\0\0\0\x01", "true 0s"),
    ] {
        let mut harness = connect(5, 0xae, properties, "c", &will);
        let will = harness.will.take().unwrap();
        let message = &will.publish.message;
        assert_eq!((message.routing_key(), message.body()), ("a.b", &b"gone"[..]));
        assert!(will.publish.is_retained() && will.delay_secs == 5);
        harness.requests();
        let requests = harness.write(last_packet).lose_connection().requests();
        assert_eq!(requests, format!("release []; close will={expected}"));
    }
}

#[test]
fn a_takeover_is_reported_to_the_client() {
    let mut harness = Harness::connect(5, &[]);
    harness.post(Event::Close(Error::locked("taken over")));
    assert_eq!(harness.responses(), "DISCONNECT 0x8e; closed");
}

#[test]
fn a_disconnect_that_a_takeover_has_overtaken_cancels_the_will() {
    for (error, unread, publishes_will) in [
        (Error::locked(model::mqtt::TAKEN_OVER), &b"\xc0\0\xe0\0"[..], false),
        (Error::locked(model::mqtt::TAKEN_OVER), b"\xe0\x01\x04\xe0\0", true),
        (Error::locked(model::mqtt::TAKEN_OVER), b"\xc0\0\xe0", true),
        (Error::access_refused("revoked"), b"\xe0\0", true),
    ] {
        let mut harness = Harness::connect(5, PERSISTENT);
        let requests = harness.post(Event::Close(error)).write(unread).lose_connection().requests();
        assert_eq!(requests, format!("release []; close will={publishes_will} 60s"));
    }
}

#[test]
fn a_malformed_packet_closes_the_connection() {
    let (malformed, protocol_error) = (0x81, 0x82);
    // `%` stands for the empty properties of MQTT 5.
    for (first, body, code) in [
        (0x00, &b""[..], malformed),
        (0x36, b"\0\x01a\0\x01%", malformed),     // QoS 3
        (0x38, b"\0\x01a%", malformed),           // DUP with QoS 0
        (0x32, b"\0\x01a\0\0%", malformed),       // packet ID 0
        (0x30, b"\0\x09a", malformed),            // a topic beyond the packet
        (0x30, b"\0\x01\xff%", malformed),        // not UTF-8
        (0x30, b"\0\0%", protocol_error),         // no topic
        (0x30, b"\0\x03a/+%", 0x90),              // a wildcard
        (0x30, b"\0\x01\0%", malformed),          // a null character
        (0x40, b"\0", malformed),                 // a truncated PUBACK
        (0x60, b"\0\x01", malformed),             // PUBREL without its flag
        (0x80, b"\0\x01%\0\x01a\0", malformed),   // SUBSCRIBE without its flag
        (0x82, b"\0\x01%\0\x01a\x03", malformed), // QoS 3
        (0x82, b"\0\x01%\0\x01a\x40", malformed), // a reserved option
        (0x82, b"\0\x01%\0\x01a", malformed),     // no options
        (0x82, b"\0\x01%\0\x03#/a\0", malformed), // an invalid filter
        (0x82, b"\0\x01%", 0),                    // no filter
        (0xa2, b"\0\x01%", 0),                    // no filter
        (0xc0, b"\0", malformed),                 // PINGREQ with a payload
        (0xd0, b"", protocol_error),              // PINGRESP
    ] {
        for level in [4, 5] {
            let body = body.iter().filter(|byte| level == 5 || **byte != b'%');
            let body: Vec<_> = body.map(|byte| if *byte == b'%' { 0 } else { *byte }).collect();
            let mut harness = Harness::connect(level, &[]);
            let responses = harness.write(&[first]).write(&sized(&body)).responses();
            let expected = match (level, code) {
                (4, _) => "closed".to_owned(),
                (_, 0) => "DISCONNECT 0x8".to_owned(),
                _ => format!("DISCONNECT {code:#x}; closed"),
            };
            assert!(responses.starts_with(&expected), "{level} {first:#x} {body:x?}: {responses}");
            assert_eq!(harness.requests(), "release []");
        }
    }
    assert_eq!(Harness::connect(5, &[]).log_in(&[]).responses(), "DISCONNECT 0x82; closed");
}
