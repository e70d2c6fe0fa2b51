use amq_protocol::frame::{AMQPContentHeader, AMQPFrame, gen_frame};
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{self, AMQPMethod, parse_properties};
use proptest::prelude::*;

use super::*;
use crate::content::{ContentHeader, MessageAssembler};
use crate::testing::{body, frame_max, message, mutate, short_string};

fn messages_equal(left: &Message, right: &Message) -> bool {
    left.route() == right.route()
        && left.encoded_properties() == right.encoded_properties()
        && left.body() == right.body()
}

fn encode_publish(channel: u16, mandatory: bool, message: &Message, frame_max: u32) -> BytesMut {
    let mut out = BytesMut::new();
    write(
        &mut out,
        channel,
        message.exchange(),
        message.routing_key(),
        mandatory,
        message.encoded_properties(),
        message.body(),
        frame_max,
    );
    out
}

/// Decodes a publish frame by frame.
fn decode_slow(mut bytes: BytesMut, frame_max: u32) -> (u16, bool, Message) {
    let mut next = || frame::decode(&mut bytes, frame_max).unwrap().unwrap();
    let method = next();
    let publish = parse(&method.payload).unwrap();
    let header = next();
    let content = ContentHeader::parse(&header.payload).unwrap();
    let mut assembler = MessageAssembler::new(&publish, &content);
    while !assembler.is_complete() {
        let chunk = next();
        assert_eq!(chunk.kind, FrameKind::Body);
        assembler.push(&chunk.payload).unwrap();
    }
    let (channel, mandatory) = (method.channel, publish.mandatory);
    let message = assembler.finish();
    assert!(bytes.is_empty());
    (channel, mandatory, message)
}

#[test]
fn golden_bytes() {
    let message = Message::from_parts("e", "kk", &[0x10, 0, 2], b"hi");
    let expected = [
        &[1, 0, 1, 0, 0, 0, 12, 0, 60, 0, 40, 0, 0, 1, b'e', 2, b'k', b'k', 1, 0xCE][..],
        &[2, 0, 1, 0, 0, 0, 15, 0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0x10, 0, 2, 0xCE],
        &[3, 0, 1, 0, 0, 0, 2, b'h', b'i', 0xCE],
    ]
    .concat();
    assert_eq!(encode_publish(1, true, &message, 0), expected);
}

#[test]
fn fast_path_skips_incomplete_or_invalid_publish() {
    let message = Message::from_parts("e", "k", &[0, 0], b"body");
    let complete = encode_publish(1, false, &message, 0);
    for cut in 0..complete.len() {
        let mut buffer = BytesMut::from(&complete[..cut]);
        assert!(decode_complete(&mut buffer, 0).is_none(), "cut at {cut}");
        assert_eq!(buffer, complete[..cut]);
    }
    let decodes_with = |at: usize, byte: u8| {
        let mut buffer = complete.clone();
        buffer[at] = byte;
        decode_complete(&mut buffer, 0).is_some()
    };
    let method_len = 7 + 11 + 1;
    assert!(decodes_with(0, 1), "nothing changed");
    assert!(!decodes_with(2, 2), "method of another channel");
    assert!(!decodes_with(10, 41), "another method");
    assert!(!decodes_with(14, 0xff), "exchange is not UTF-8");
    assert!(!decodes_with(method_len, 3), "no header frame");
    assert!(!decodes_with(method_len + 8, 50), "header of another class");
    assert!(!decodes_with(method_len + 10, 1), "weight");
    assert!(!decodes_with(method_len + 18, 5), "body size");
    assert!(decode_complete(&mut complete.clone(), 8).is_none(), "longer than frame_max");
}

#[test]
fn wrong_arguments_are_syntax_errors() {
    let text = |payload: &[u8]| parse(payload).unwrap_err().to_string();
    assert_eq!(text(&[0, 60, 0, 40, 0, 0, 3, b'e']), "arguments of method 60.40 malformed");
    assert_eq!(text(&[0, 60, 0, 40, 0, 0, 1, 0xff, 0, 0]), "arguments of method 60.40 malformed");
    assert_eq!(
        text(&[0, 60, 0, 40, 0, 0, 0, 0, 0, 0]),
        "arguments of method 60.40 followed by more bytes"
    );
}

proptest! {
    /// Both decoding paths round-trip, and the encoding matches `amq-protocol`.
    #[test]
    fn round_trip(
        message in message(),
        channel in any::<u16>(),
        mandatory in any::<bool>(),
        frame_max in frame_max(),
    ) {
        // Header frames are never split, so `frame_max` applies only to the body.
        let bytes = encode_publish(channel, mandatory, &message, frame_max);
        let (slow_channel, slow_mandatory, slow) = decode_slow(bytes.clone(), 0);
        prop_assert_eq!((slow_channel, slow_mandatory), (channel, mandatory));
        prop_assert!(messages_equal(&slow, &message));
        let fits_one_frame = message.body().len() <= content::max_payload_len(frame_max);
        let mut buffer = bytes.clone();
        match decode_complete(&mut buffer, 0) {
            Some(fast) => {
                prop_assert!(fits_one_frame && buffer.is_empty());
                prop_assert_eq!((fast.channel, fast.mandatory), (channel, mandatory));
                prop_assert!(!fast.immediate);
                prop_assert!(messages_equal(&fast.message, &message));
            }
            None => prop_assert!(!fits_one_frame),
        }
        let properties = parse_properties(message.encoded_properties()).unwrap().1;
        let method = AMQPClass::Basic(AMQPMethod::Publish(basic::Publish {
            exchange: message.exchange().into(),
            routing_key: message.routing_key().into(),
            mandatory,
            immediate: false,
        }));
        let header = AMQPContentHeader {
            class_id: 60,
            body_size: message.body().len() as u64,
            properties,
        };
        let mut frames = vec![
            AMQPFrame::Method(channel, method),
            AMQPFrame::Header(channel, header),
        ];
        for chunk in message.body().chunks(content::max_payload_len(frame_max)) {
            frames.push(AMQPFrame::Body(channel, chunk.to_vec()));
        }
        let mut reference = Vec::new();
        for frame in &frames {
            reference = gen_frame(frame)(reference.into()).unwrap().write;
        }
        prop_assert_eq!(&bytes[..], &reference[..]);
    }

    /// Also checks that the fast path accepts nothing that the slow path rejects.
    #[test]
    fn corrupt_input_does_not_panic(
        (exchange, key, body) in (short_string(), short_string(), body()),
        changes in prop::collection::vec(any::<(u16, u8)>(), 0..6),
    ) {
        let message = Message::from_parts(&exchange, &key, &[0x10, 0, 1], &body);
        let mut bytes = encode_publish(1, false, &message, 0).to_vec();
        mutate(&mut bytes, &changes);
        let mut buffer = BytesMut::from(&bytes[..]);
        if let Some(complete) = decode_complete(&mut buffer, 0) {
            let consumed = bytes.len() - buffer.len();
            let (_, _, slow) = decode_slow(BytesMut::from(&bytes[..consumed]), 0);
            prop_assert!(messages_equal(&slow, &complete.message));
        } else {
            prop_assert_eq!(&buffer[..], &bytes[..]);
        }
    }
}
