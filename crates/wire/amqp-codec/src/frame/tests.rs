use amq_protocol::frame::{AMQPFrame, WriteContext, gen_frame};
use proptest::prelude::*;

use super::*;
use crate::testing::mutate;

fn kinds() -> impl Strategy<Value = FrameKind> {
    prop::sample::select(vec![
        FrameKind::Method,
        FrameKind::Header,
        FrameKind::Body,
        FrameKind::Heartbeat,
    ])
}

fn encode_frames(frames: &[(FrameKind, u16, Vec<u8>)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (kind, channel, payload) in frames {
        write(&mut out, *kind, *channel, payload);
    }
    out
}

fn decode_all(bytes: &[u8], frame_max: u32) -> (Vec<Frame>, Option<FrameError>, usize) {
    let mut buffer = BytesMut::from(bytes);
    let mut frames = Vec::new();
    loop {
        match decode(&mut buffer, frame_max) {
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => return (frames, None, buffer.len()),
            Err(error) => return (frames, Some(error), buffer.len()),
        }
    }
}

#[test]
fn golden_bytes() {
    assert_eq!(encode_frames(&[(FrameKind::Heartbeat, 0, vec![])]), HEARTBEAT);
    assert_eq!(
        encode_frames(&[(FrameKind::Body, 0x0102, b"hi".to_vec())]),
        [3, 1, 2, 0, 0, 0, 2, b'h', b'i', 0xCE]
    );
}

#[test]
fn error_texts_match_rabbitmq() {
    let check = |bytes: &[u8], text: &str| {
        let (_, error, rest) = decode_all(bytes, 4096);
        assert_eq!(error.unwrap().to_string(), text);
        assert_eq!(rest, bytes.len(), "the buffer is unchanged");
    };
    check(&[1, 0, 1, 0, 0, 16, 1], "type 1, all octets = <<>>: {frame_too_large,4097,4088}");
    check(
        &[3, 0, 1, 0, 0, 0, 2, b'h', b'"', 0],
        r#"type 3, all octets = <<"h\"">>: {invalid_frame_end_marker,0}"#,
    );
    check(&[4, 0, 0, 0, 0, 0, 1, 0, 0xCE], "type 4, all octets = <<0>>: unknown_frame");
    let mut long = vec![4, 0, 0, 0, 0, 0, 17];
    long.extend_from_slice(&[1; 17]);
    long.push(0xCE);
    check(&long, "type 4, first 16 octets = <<1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1>>: unknown_frame");
}

#[test]
fn payloads_up_to_frame_max_are_accepted() {
    let bytes = encode_frames(&[(FrameKind::Body, 1, vec![7; 4096])]);
    assert!(matches!(decode_all(&bytes, 4096), (frames, None, 0) if frames.len() == 1));
    let bytes = encode_frames(&[(FrameKind::Body, 1, vec![7; 4097])]);
    assert!(matches!(
        decode_all(&bytes, 4096).1,
        Some(FrameError::TooLarge { size: 4097, max: 4088, .. })
    ));
    assert!(matches!(decode_all(&bytes, 0), (frames, None, 0) if frames.len() == 1));
}

#[test]
fn decodes_protocol_headers() {
    let check = |bytes: &[u8], expected: Option<ProtocolHeader>| {
        assert_eq!(decode_protocol_header(&mut BytesMut::from(bytes)), expected);
    };
    check(&PROTOCOL_HEADER, Some(ProtocolHeader::Amqp));
    check(&[b'A', b'M', b'Q', b'P', 1, 1, 0, 9], Some(ProtocolHeader::Amqp));
    check(b"GET / HT", Some(ProtocolHeader::Unknown(*b"GET / HT")));
    check(b"AMQP\x00\x01\x00\x00", Some(ProtocolHeader::Unknown(*b"AMQP\x00\x01\x00\x00")));
    check(b"AMQP\x00", None);
}

proptest! {
    /// Frames round-trip wherever the input is split, and body frames match `amq-protocol`.
    #[test]
    fn round_trip(
        frames in prop::collection::vec(
            (kinds(), any::<u16>(), prop::collection::vec(any::<u8>(), 0..40)), 0..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let bytes = encode_frames(&frames);
        let cut = cut.index(bytes.len() + 1);
        let mut buffer = BytesMut::new();
        let mut decoded = Vec::new();
        for part in [&bytes[..cut], &bytes[cut..]] {
            buffer.extend_from_slice(part);
            while let Some(frame) = decode(&mut buffer, 0).unwrap() {
                decoded.push((frame.kind, frame.channel, frame.payload.to_vec()));
            }
        }
        prop_assert!(buffer.is_empty());
        prop_assert_eq!(&decoded, &frames);
        for (kind, channel, payload) in frames {
            if kind == FrameKind::Body {
                let mut actual = Vec::new();
                write(&mut actual, kind, channel, &payload);
                let frame = AMQPFrame::Body(channel, payload);
                let reference =
                    gen_frame(&frame)(WriteContext::from(Vec::new())).unwrap().write;
                prop_assert_eq!(actual, reference);
            }
        }
    }

    #[test]
    fn corrupt_input_does_not_panic(
        frames in prop::collection::vec(
            (kinds(), any::<u16>(), prop::collection::vec(any::<u8>(), 0..40)), 0..4),
        changes in prop::collection::vec(any::<(u16, u8)>(), 0..6),
        frame_max in prop::sample::select(vec![0, 16, 4096]),
    ) {
        let mut bytes = encode_frames(&frames);
        mutate(&mut bytes, &changes);
        let (frames, error, rest) = decode_all(&bytes, frame_max);
        let consumed: usize = frames.iter().map(|frame| frame.payload.len() + OVERHEAD).sum();
        prop_assert_eq!(consumed + rest, bytes.len());
        if let Some(error) = error {
            prop_assert!(error.to_string().starts_with("type "));
        }
    }
}
