//! The frame format, and the start and the end of a connection.

use client_api::request::Event;
use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use model::message::Message;

use crate::harness::Harness;

#[test]
fn the_version_the_vhost_and_heartbeats_are_negotiated() {
    for (headers, vhost, expected) in [
        ("", "/", "heart-beat:0,0|version:1.0|"),
        ("|accept-version:1.1, 1.0,2.0|host:v", "v", "version:1.1|"),
        (r"|accept-version:1.2|host:a\tb", r"a\tb", "version:1.2|"),
        ("|heart-beat:1,5000", "/", "heart-beat:5000,1000|"),
    ] {
        let mut harness = Harness::new();
        let output = harness.send(&format!("STOMP|login:u|receipt:1{headers}")).output();
        assert!(output.contains(expected) && !output.contains("RECEIPT"), "{output}");
        assert_eq!(harness.requests(), format!("login; open {vhost}; channel"));
    }
}

#[test]
fn any_failure_before_the_login_closes_the_connection() {
    let padded = format!("CONNECT|login:u|padding:{}", "x".repeat(8192));
    for (frame, refusal, expected) in [
        ("SEND|destination:q", None, "Illegal command"),
        ("CONNECT|login:u|accept-version:2.0", None, "Version mismatch"),
        ("CONNECT|login:u|heart-beat:-1,0", None, "Invalid header"),
        ("CONNECT", None, "Bad CONNECT"),
        (&padded, None, "Bad frame"),
        ("CONNECT|login:u", Some(("login", 403)), "Bad CONNECT"),
        ("CONNECT|login:u", Some(("open", 530)), "Bad CONNECT"),
        ("CONNECT|login:u", Some(("channel", 530)), "not_allowed"),
    ] {
        let mut harness = Harness::new();
        harness.refusals.extend(refusal);
        let responses = harness.send(frame).send("SEND|destination:q").responses();
        assert_eq!(responses, format!("ERROR {expected}; closed"));
        assert!(harness.published.is_empty());
    }
}

#[test]
fn frames_may_be_split_at_any_byte() {
    let stream = b"\r\n\nSEND\r\ndestination:q\r\n\r\none\n\n\0\0\n\
        SEND\ndestination:q\ncontent-length:3\ncontent-length:9\n\n\0\n\0\0\
        SEND\ndestination:q\n\n\0";
    for size in 1..=stream.len() {
        let mut harness = Harness::connect("1.2");
        for chunk in stream.chunks(size) {
            harness.write(chunk);
        }
        let bodies: Vec<_> = harness.published.iter().map(Message::body).collect();
        assert_eq!(bodies, [&b"one\n\n"[..], b"\0\n\0", b""], "{size}");
        assert_eq!((&*harness.responses(), harness.session.input_usage().held), ("", 0));
    }
}

#[test]
fn a_malformed_frame_closes_the_connection() {
    let many_headers = format!("SEND\n{}\n\0", "a:b\n".repeat(513));
    let endless_head = format!("SEND\na:{}", "x".repeat(131_072));
    let endless_body = format!("SEND\n\n{}", "x".repeat(1001));
    for (bytes, expected) in [
        (&b"SEND\nno colon\n\n\0"[..], "Bad frame"),
        (b"SEND\na:\\t\n\n\0", "Bad frame"),
        (b"SEND\na:\\\n\n\0", "Bad frame"),
        (b"SEND\na:\xff\n\n\0", "Bad frame"),
        (b"SEND\na:b\n\0", "Bad frame"),
        (b"SEND\ncontent-length:-1\n\n", "Bad frame"),
        (b"SEND\ncontent-length:1\n\nab", "Bad frame"),
        (many_headers.as_bytes(), "Bad frame"),
        (endless_head.as_bytes(), "Bad frame"),
        (endless_body.as_bytes(), "precondition_failed"),
        (b"SEND\ncontent-length:1001\n\n", "precondition_failed"),
        (b"SEND\ncontent-length:18446744073709551615\n\n", "precondition_failed"),
        (b"send\n\n\0", "Bad command"),
        (b"CONNECT\n\n\0", "Bad command"),
    ] {
        let mut harness = Harness::connect("1.2");
        let context = bytes[..bytes.len().min(40)].escape_ascii();
        assert_eq!(
            harness.write(bytes).responses(),
            format!("ERROR {expected}; closed"),
            "{context}"
        );
        assert_eq!(harness.requests(), "release []");
    }
}

fn delivered(version: &str, message: &Message) -> String {
    let mut harness = Harness::connect(version);
    harness.send("SUBSCRIBE|id:s|destination:q").deliver(1, 1, message).output()
}

#[test]
fn headers_are_escaped_as_the_version_requires() {
    for (version, stored, sent) in [
        ("1.0", r"\r\n\c\\:", r"|a\cb:\r\n:\0|"),
        ("1.1", "\r\n:\\:", "|a\\cb:\r\\n\\c\\\\0|"),
        ("1.2", "\r\n:\\:", r"|a\cb:\r\n\c\\0|"),
    ] {
        let mut harness = Harness::connect(version);
        harness.send(r"SEND|destination:q|h:\r\n\c\\:|h:second");
        assert_eq!(harness.published[0].header("h"), Some(Value::string(stored.as_bytes())));

        let mut headers = Vec::new();
        table::append(&mut headers, "a:b", Value::string(b"\r\n:\\0"));
        let properties = Properties { headers: Some(&headers), ..Properties::default() }.encode();
        let output = delivered(version, &Message::from_parts("", "q", &properties, b""));
        assert!(output.contains(sent), "{version} {output:?}");
    }
}

#[test]
fn properties_and_headers_survive_a_round_trip() {
    let headers = "h: v |app-id:a|user-id:u|type:t|timestamp:5|amqp-message-id:m|expiration:9|\
        reply-to:/queue/r|correlation-id:c|priority:3|persistent:true|content-encoding:e|\
        content-type:text/plain";
    let mut harness = Harness::connect("1.2");
    harness.send(&format!("SEND|destination:/topic/a%2Fb|receipt:1|{headers}"));
    assert_eq!(
        delivered("1.2", &harness.published[0]),
        format!(
            "MESSAGE|subscription:s|destination:/topic/a%2Fb|message-id:1-1|redelivered:false|\
             {headers}|content-length:0||\0|"
        )
    );
}

#[test]
fn a_publisher_cannot_forge_the_headers_of_the_frame() {
    let mut headers = Vec::new();
    let reserved = ["ack", "content-length", "subscription", "user-id"];
    let similar = ["user-id ", "\tuser-id", "\u{feff}user-id", "a\ruser-id", "x-routed-by\u{a0}"];
    for name in reserved.into_iter().chain(similar) {
        table::append(&mut headers, name, Value::string(b"forged"));
    }
    table::append(&mut headers, "number", Value { tag: b'b', bytes: &[7] });
    table::append(&mut headers, "binary", Value::string(b"\xff"));
    let properties =
        Properties { headers: Some(&headers), reply_to: Some(b"r"), ..Properties::default() };
    assert_eq!(
        delivered("1.2", &Message::from_parts("e", "k\nack:\0", &properties.encode(), b"body")),
        "MESSAGE|subscription:s|destination:/exchange/e/k\\nack\\c\u{fffd}|message-id:1-1|\
         redelivered:false|number:7|reply-to:/reply-queue/r|content-length:4||body\0|"
    );
}

#[test]
fn the_receipt_of_disconnect_follows_the_earlier_ones() {
    let mut harness = Harness::connect("1.2");
    harness.send("SEND|destination:/topic/a|receipt:1").send("DISCONNECT|receipt:2");
    assert_eq!(harness.send("SEND|destination:/topic/b").responses(), "");
    assert_eq!(harness.requests(), "publish amq.topic,a; release []; Closing");
    harness.post(Event::ConfirmedUnrouted { channel: 1, number: 1 });
    assert_eq!(harness.responses(), "RECEIPT 1; RECEIPT 2; closed");
    assert_eq!(harness.session.close_reason(), None);
}
