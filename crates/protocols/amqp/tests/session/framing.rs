//! Tests of malformed frames and content assembly.

use amq_protocol::protocol::{AMQPClass, channel, connection};
use amqp::config::SessionConfig;
use amqp_codec::frame::{self, FrameKind};
use bytes::BytesMut;
use client_api::request::{Event, Request};
use connection_driver::protocol::Limits;
use connection_driver::session::Session as _;

use crate::harness::{Harness, ReceivedFrame, capabilities, close_ok};

fn frame(kind: FrameKind, channel: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    frame::write(&mut bytes, kind, channel, payload);
    bytes.to_vec()
}

fn publish_method() -> Vec<u8> {
    frame(FrameKind::Method, 1, &[0, 60, 0, 40, 0, 0, 1, b'x', 1, b'k', 0])
}

fn header(size: u64) -> Vec<u8> {
    let mut payload = vec![0, 60, 0, 0];
    payload.extend(size.to_be_bytes());
    payload.extend([0, 0]);
    frame(FrameKind::Header, 1, &payload)
}

#[track_caller]
fn assert_closes(bytes: &[u8], code: u16, text: &str) {
    let mut harness = Harness::open();
    harness.feed(bytes);
    harness.expect_close(code, text);
    // Subsequent input is discarded.
    harness.feed(b"\x01\0\x01\0\0\0\x05\0\x14\0\x0a\0\xce");
    assert_eq!(harness.take_frames(), []);
    assert!(!harness.session.wants_close());
}

#[test]
fn heartbeat_is_only_valid_on_channel_zero() {
    assert_closes(
        &[8, 0, 1, 0, 0, 0, 0, 0xce],
        505,
        "UNEXPECTED_FRAME - type 8, all octets = <<>>",
    );
    let mut harness = Harness::open();
    harness.feed(&frame::HEARTBEAT);
    assert_eq!(harness.take_frames(), []);
}

#[test]
fn malformed_frames_close_connection() {
    assert_closes(
        &[1, 0, 1, 0xff, 0, 0, 0],
        501,
        "FRAME_ERROR - type 1, all octets = <<>>: {frame_too_large,4278190080,131064}",
    );
    assert_closes(
        &[1, 0, 1, 0, 0, 0, 4, b'a', b'b', b'c', b'd', 0xcf],
        501,
        "FRAME_ERROR - type 1, all octets = <<\"abcd\">>: {invalid_frame_end_marker,207}",
    );
    assert_closes(
        &[9, 0, 1, 0, 0, 0, 1, 0, 0xce],
        501,
        "FRAME_ERROR - type 9, all octets = <<0>>: unknown_frame",
    );
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 60]),
        501,
        "FRAME_ERROR - type 1, all octets = <<0,60>>: unknown_frame",
    );
    assert_closes(
        &frame(FrameKind::Body, 0, b"x"),
        505,
        "UNEXPECTED_FRAME - type 3, all octets = <<\"x\">>",
    );
}

#[test]
fn close_after_invalid_frame_is_answered_for_any_read_size() {
    let unknown_type = vec![4, 0, 1, 0, 0, 0, 0, 0xce];
    let invalid_end = vec![1, 0, 1, 0, 0, 0, 1, 0, 0xcf];
    let too_large = frame(FrameKind::Body, 1, &vec![0; 131_073]);
    let close = [1, 0, 0, 0, 0, 0, 4, 0, 10, 0, 50, 0xce];
    let close_ok = AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {}));
    for invalid in [unknown_type, invalid_end, too_large] {
        let bytes = [&invalid[..], &close].concat();
        for read_size in [7, invalid.len(), bytes.len()] {
            let mut harness = Harness::open();
            bytes.chunks(read_size).for_each(|chunk| harness.feed(chunk));
            let frames = harness.take_frames();
            assert_eq!(frames[1..], [ReceivedFrame::Method(0, close_ok.clone())], "{read_size}");
            assert!(harness.session.wants_close());
        }
    }
}

#[test]
fn invalid_publish_is_refused_before_its_content_is_complete() {
    let immediate = frame(FrameKind::Method, 1, &[0, 60, 0, 40, 0, 0, 0, 0, 2]);
    assert_closes(&[immediate, header(1)].concat(), 540, "NOT_IMPLEMENTED - immediate=true");
    let truncated = frame(FrameKind::Method, 1, &[0, 60, 0, 40, 0]);
    assert_closes(&truncated, 501, "FRAME_ERROR - cannot decode <<0>>");
    let mut invalid_end = [publish_method(), header(1)].concat();
    *invalid_end.last_mut().unwrap() = 0;
    assert_closes(
        &invalid_end,
        501,
        "FRAME_ERROR - type 2, all octets = <<0,60,0,0,0,0,0,0,0,0,0,1,0,0>>: \
         {invalid_frame_end_marker,0}",
    );
}

#[test]
fn malformed_methods_close_connection() {
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 99, 0, 1]),
        503,
        "COMMAND_INVALID - unknown method 99.1",
    );
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 60, 0, 99]),
        503,
        "COMMAND_INVALID - unknown method 60.99",
    );
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 50, 0, 10, 0]),
        501,
        "FRAME_ERROR - cannot decode <<0>>",
    );
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 50, 0, 10, 0, 0, 1, b'q', 4, 0, 0, 0, 0, b'x']),
        501,
        "FRAME_ERROR - cannot decode <<0,0,1,113,4,0,0,0,0,120>>",
    );
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 50, 0, 10, 0, 0, 1, b'q', 4, 0, 0, 0, 3, 1, b'k', b'Z']),
        502,
        "SYNTAX_ERROR - field table holds a value of unknown type 'Z'",
    );
    assert_closes(
        &frame(FrameKind::Header, 2, &[0; 14]),
        505,
        "UNEXPECTED_FRAME - expected method frame, got non method frame instead",
    );
    // Only servers send `queue.declare-ok`.
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 50, 0, 11, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        503,
        "COMMAND_INVALID - unimplemented method",
    );
}

#[test]
fn names_must_be_utf8() {
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 50, 0, 10, 0, 0, 1, 0xff, 0, 0, 0, 0, 0]),
        501,
        "FRAME_ERROR - Malformed UTF-8 in shortstr",
    );
}

#[test]
fn out_of_order_content_closes_connection() {
    assert_closes(
        &header(1),
        505,
        "UNEXPECTED_FRAME - expected method frame, got non method frame instead",
    );
    assert_closes(
        &[publish_method(), frame(FrameKind::Body, 1, b"x")].concat(),
        505,
        "UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead",
    );
    assert_closes(
        &[publish_method(), publish_method()].concat(),
        505,
        "UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead",
    );
    assert_closes(
        &[
            publish_method(),
            frame(FrameKind::Header, 1, &[0, 50, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0]),
        ]
        .concat(),
        505,
        "UNEXPECTED_FRAME - expected content header for class 60, got one for class 50 instead",
    );
    assert_closes(
        &[publish_method(), header(5), frame(FrameKind::Body, 1, b"123"), header(2)].concat(),
        505,
        "UNEXPECTED_FRAME - expected content body, got non content body frame instead",
    );
    assert_closes(
        &[publish_method(), header(2), frame(FrameKind::Body, 1, b"123")].concat(),
        501,
        "FRAME_ERROR - content body frame exceeds remaining content size",
    );
    assert_closes(
        &frame(FrameKind::Method, 1, &[0, 60, 0, 40, 0, 0, 0, 0, 2]),
        540,
        "NOT_IMPLEMENTED - immediate=true",
    );
}

#[test]
fn bodies_are_reassembled_from_any_split() {
    for frame_sizes in [vec![], vec![5_usize], vec![1, 1, 3], vec![0, 5], vec![4096, 4096, 17]] {
        let size: usize = frame_sizes.iter().sum();
        let body: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
        let mut bytes = [publish_method(), header(size as u64)].concat();
        let mut offset = 0;
        for chunk in frame_sizes {
            bytes.extend(frame(FrameKind::Body, 1, &body[offset..offset + chunk]));
            offset += chunk;
        }
        // Feed the input at once, byte by byte, and split in two at each offset below 80.
        let mut read_sizes = vec![vec![bytes.len()], vec![1; bytes.len()]];
        read_sizes.extend(
            (1..bytes.len().min(80)).map(|read_size| vec![read_size, bytes.len() - read_size]),
        );
        for read_sizes in read_sizes {
            let mut harness = Harness::open();
            let mut rest = &bytes[..];
            for read_size in read_sizes {
                let (current, remaining) = rest.split_at(read_size);
                harness.feed(current);
                rest = remaining;
            }
            assert_eq!(harness.requests.len(), 1, "body of {size}");
            let Request::Publish(publish) = &harness.requests[0] else {
                panic!("{:?}", harness.requests[0]);
            };
            assert_eq!(publish.message.body(), body);
            assert_eq!(publish.message.exchange(), "x");
            assert_eq!(publish.message.routing_key(), "k");
        }
    }
}

#[test]
fn contents_of_two_channels_interleave() {
    let mut harness = Harness::open();
    harness.open_channel(2);
    harness.requests.clear();
    let on_channel_two = |bytes: Vec<u8>| {
        let mut bytes = bytes;
        bytes[2] = 2;
        bytes
    };
    harness.feed(&publish_method());
    harness.feed(&on_channel_two(publish_method()));
    harness.feed(&header(2));
    harness.feed(&on_channel_two(header(3)));
    harness.feed(&on_channel_two(frame(FrameKind::Body, 1, b"abc")));
    harness.feed(&frame(FrameKind::Body, 1, b"xy"));
    let bodies: Vec<_> = harness
        .requests
        .iter()
        .map(|request| match request {
            Request::Publish(publish) => (publish.channel, publish.message.body().to_vec()),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(bodies, [(2, b"abc".to_vec()), (1, b"xy".to_vec())]);
}

#[test]
fn oversized_messages_are_refused_at_the_header() {
    let config = SessionConfig {
        limits: Limits { message_size: 10, ..Limits::default() },
        ..SessionConfig::default()
    };
    let mut harness = Harness::open_with(config, &capabilities());
    harness.take_frames();
    harness.feed(&[publish_method(), header(10), frame(FrameKind::Body, 1, &[0; 10])].concat());
    assert_eq!(harness.take_frames(), []);
    // First a complete message, then a header without its body.
    for (size, body) in [(11, frame(FrameKind::Body, 1, &[0; 11])), (u64::MAX, Vec::new())] {
        harness.feed(&[publish_method(), header(size), body].concat());
        harness.expect_channel_close(
            1,
            406,
            &format!(
                "PRECONDITION_FAILED - message size {size} is larger than configured max size 10"
            ),
        );
        harness.feed(&frame(FrameKind::Body, 1, b"discarded"));
        harness.send_method(1, close_ok());
        harness.open_channel(1);
    }
}

#[test]
fn outgoing_frames_respect_frame_max() {
    let config = SessionConfig {
        limits: Limits { frame_size: 4096, ..Limits::default() },
        ..SessionConfig::default()
    };
    let mut harness = Harness::open_with(config, &capabilities());
    let consumer = harness.consume("c", true);
    let body: Vec<u8> = (0..20_000).map(|index| (index % 251) as u8).collect();
    harness.event(Event::Deliver(crate::harness::delivery(1, Some(consumer), 1, &body)));
    let frames = harness.take_frames();
    let mut received = Vec::new();
    for frame in &frames[2..] {
        match frame {
            ReceivedFrame::Body(1, chunk) => {
                assert!(chunk.len() <= 4088);
                received.extend_from_slice(chunk);
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(received, body);
    assert_eq!(frames.len(), 2 + 5);
}

#[test]
fn properties_larger_than_a_frame_are_delivered_unchanged() {
    use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
    let deliver = |headers: &FieldTable| {
        let config = SessionConfig {
            limits: Limits { frame_size: 4096, ..Limits::default() },
            ..SessionConfig::default()
        };
        let mut harness = Harness::open_with(config, &capabilities());
        let consumer = harness.consume("c", true);
        let table = message::table::encode(headers);
        let properties = message::properties::Properties {
            headers: Some(&table[4..]),
            delivery_mode: Some(2),
            ..Default::default()
        };
        let mut delivery = crate::harness::delivery(1, Some(consumer), 1, b"body");
        delivery.message =
            model::message::Message::from_parts("x", "k", &properties.encode(), b"body");
        harness.event(Event::Deliver(delivery));
        let frames = harness.take_frames();
        assert_eq!(frames[2], ReceivedFrame::Body(1, b"body".to_vec()));
        assert_eq!(frames[1], ReceivedFrame::Header(1, 4, properties.encode()));
    };
    let mut headers = FieldTable::default();
    headers.insert("mine".into(), AMQPValue::LongInt(5));
    let death = AMQPValue::LongString(vec![b'd'; 5000].into());
    headers.insert("x-death".into(), AMQPValue::FieldArray(FieldArray::from(vec![death])));
    deliver(&headers);
    headers.insert("mine".into(), AMQPValue::LongString(vec![b'm'; 5000].into()));
    deliver(&headers);
}

#[test]
fn input_is_discarded_until_connection_close_ok() {
    let mut harness = Harness::open();
    harness.feed(&[8, 0, 1, 0, 0, 0, 0, 0xce]);
    harness.take_frames();
    harness.requests.clear();
    harness.publish(1, "", "q", b"lost");
    harness.send_method(0, AMQPClass::Connection(connection::AMQPMethod::Open(Default::default())));
    harness.send_method(1, AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
    assert!(harness.requests.is_empty());
    assert_eq!(harness.take_frames(), []);
    harness.send_method(
        0,
        AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {})),
    );
    assert!(harness.session.wants_close());
}

#[test]
fn missing_close_ok_times_out() {
    let mut harness = Harness::open();
    harness.tick(1000);
    harness.feed(&[8, 0, 1, 0, 0, 0, 0, 0xce]);
    harness.tick(30_999);
    assert!(!harness.session.wants_close());
    harness.tick(31_000);
    assert!(harness.session.wants_close());
}
