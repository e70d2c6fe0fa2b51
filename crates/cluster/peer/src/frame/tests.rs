use proptest::prelude::*;

use super::*;
use crate::golden;

fn frame(kind: FrameKind, channel: u8, correlation_id: u64, payload: &[u8]) -> Frame {
    Frame { kind, channel, correlation_id, payload: Bytes::copy_from_slice(payload) }
}

fn encode(frames: &[Frame]) -> BytesMut {
    let mut out = BytesMut::new();
    for frame in frames {
        frame.put_header(&mut out);
        out.put_slice(&frame.payload);
    }
    out
}

#[test]
fn small_frame_does_not_keep_the_read_buffer_alive() {
    let mut input =
        encode(&[10, 1 << 17].map(|len| frame(FrameKind::Message, 1, 0, &vec![0; len])));
    let buffer = input.as_ptr_range();
    let mut is_shared =
        || buffer.contains(&split_frame(&mut input, FrameKind::Message).payload.as_ptr());
    assert_eq!([is_shared(), is_shared()], [false, true]);
}

/// Decodes `bytes`, fed in chunks of the given sizes.
fn decode(bytes: &[u8], chunk_sizes: &[usize]) -> (Vec<Frame>, Result<usize, FrameError>) {
    let mut input = BytesMut::new();
    let mut frames = Vec::new();
    let mut rest = bytes;
    let mut chunk_sizes = chunk_sizes.iter().cycle();
    loop {
        loop {
            match peek_frame(&input) {
                Ok(FrameStatus::Complete(kind)) => frames.push(split_frame(&mut input, kind)),
                Ok(FrameStatus::Partial(missing)) => {
                    assert!(missing > 0);
                    break;
                }
                Err(error) => return (frames, Err(error)),
            }
        }
        if rest.is_empty() {
            return (frames, Ok(input.len()));
        }
        let count = rest.len().min(*chunk_sizes.next().unwrap());
        input.extend_from_slice(&rest[..count]);
        rest = &rest[count..];
    }
}

fn frames() -> impl Strategy<Value = Vec<Frame>> {
    let payload = prop::collection::vec(any::<u8>(), 0..300);
    let frame = (0..8u8, any::<u8>(), any::<u64>(), payload).prop_map(
        |(code, channel, correlation, payload)| match FrameKind::from_wire(code + 1).unwrap() {
            kind @ (FrameKind::Message
            | FrameKind::Request
            | FrameKind::Response
            | FrameKind::Status
            | FrameKind::Fragment) => frame(kind, channel, correlation, &payload),
            kind @ (FrameKind::Dropped | FrameKind::Ping | FrameKind::Pong) => {
                frame(kind, channel, correlation, b"")
            }
        },
    );
    prop::collection::vec(frame, 0..20)
}

proptest! {
    #[test]
    fn frames_round_trip(frames in frames(), chunk_sizes in prop::collection::vec(1..200usize, 1..9)) {
        let bytes = encode(&frames);
        prop_assert_eq!(bytes.len(), frames.iter().map(Frame::len).sum::<usize>());
        prop_assert_eq!(decode(&bytes, &chunk_sizes), (frames, Ok(0)));
    }

    #[test]
    fn truncated_frame_needs_more_input(frames in frames(), cut in any::<prop::sample::Index>()) {
        let bytes = encode(&frames);
        let kept = cut.index(bytes.len() + 1);
        let (read, rest) = decode(&bytes[..kept], &[64]);
        let rest = rest.expect("a partial frame is not an error");
        prop_assert_eq!(read.as_slice(), &frames[..read.len()]);
        prop_assert_eq!(read.iter().map(Frame::len).sum::<usize>() + rest, kept);
    }

    #[test]
    fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..600), piece in 1..50usize) {
        let (frames, _) = decode(&bytes, &[piece]);
        prop_assert!(frames.iter().map(Frame::len).sum::<usize>() <= bytes.len());
    }
}

#[test]
fn invalid_header_is_rejected_before_payload() {
    let max = 10 + MAX_FRAGMENT_BYTES;
    let bytes = max + 1;
    let too_long = u32::try_from(bytes).unwrap().to_be_bytes();
    assert_eq!(peek_frame(&too_long), Err(FrameError::TooLong { bytes, max }));
    assert_eq!(peek_frame(b"GET / HTTP/1.1"), Err(FrameError::TooLong { bytes: 0x4745_5420, max }));
    assert_eq!(peek_frame(&[0, 0, 0, 9]), Err(FrameError::TooShort(9)));
    assert_eq!(peek_frame(&[0, 0, 0, 10, 9]), Err(FrameError::UnknownKind(9)));
    assert_eq!(peek_frame(&[0, 0, 0, 11, 5]), Err(FrameError::UnexpectedPayload(FrameKind::Ping)));
    let longest = u32::try_from(max).unwrap().to_be_bytes();
    assert_eq!(peek_frame(&[&longest[..], &[1]].concat()), Ok(FrameStatus::Partial(max - 1)));
    assert_eq!(peek_frame(&[]), Ok(FrameStatus::Partial(HEADER_LEN)));
}

#[test]
fn fragments_are_reassembled_up_to_payload_limit() {
    let mut reassembler = Reassembler::default();
    let unfragmented = Bytes::from_static(b"alone");
    let joined = reassembler.finish(unfragmented.clone()).unwrap();
    assert_eq!(joined.as_ptr(), unfragmented.as_ptr(), "an unfragmented payload is not copied");
    reassembler.push(b"one ").unwrap();
    reassembler.push(b"two ").unwrap();
    assert_eq!(reassembler.finish(Bytes::from_static(b"three")).unwrap(), "one two three");
    assert_eq!(
        reassembler.finish(unfragmented.clone()).unwrap(),
        unfragmented,
        "the buffer is reset"
    );
    let Reassembler(buffer) = &mut reassembler;
    buffer.resize(MAX_PAYLOAD_BYTES, 0);
    assert_eq!(reassembler.push(b"x"), Err(FrameError::PayloadTooLarge(MAX_PAYLOAD_BYTES + 1)));
    assert_eq!(
        reassembler.finish(unfragmented),
        Err(FrameError::PayloadTooLarge(MAX_PAYLOAD_BYTES + 5))
    );
}

#[test]
fn frames_match_golden() {
    let mut lines = Vec::new();
    for kind in (0..=u8::MAX).filter_map(FrameKind::from_wire) {
        let sample = match kind {
            FrameKind::Ping | FrameKind::Pong => frame(kind, 0, 0, b""),
            FrameKind::Status => frame(kind, 0, 0, b"payload"),
            FrameKind::Dropped => frame(kind, 8, 9, b""),
            FrameKind::Message => frame(kind, PRIORITY | 2, 0, b"payload"),
            FrameKind::Request | FrameKind::Response | FrameKind::Fragment => {
                frame(kind, 8, 9, b"payload")
            }
        };
        let bytes = encode(std::slice::from_ref(&sample)).freeze();
        assert_eq!(decode(&bytes, &[100]), (vec![sample], Ok(0)));
        lines.push((format!("{kind:?}"), bytes));
    }
    golden::assert_bytes("frames", &lines);
}
