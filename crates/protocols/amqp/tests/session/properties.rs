//! Property tests: no input causes a panic, and read boundaries do not affect the result.

use amqp_codec::frame::{self, FrameKind};
use bytes::BytesMut;
use connection_driver::session::Session as _;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::harness::{Harness, ReceivedFrame};

/// Generates almost valid frames: mostly known types, few channels and existing method IDs, mixed
/// with publishes and `connection.close`. A byte may be overwritten, and the end may be missing.
fn frames() -> impl Strategy<Value = Vec<u8>> {
    let kind = prop_oneof![8 => Just(1_u8), 1 => Just(2), 1 => Just(3), 1 => any::<u8>()];
    let ids = prop_oneof![
        4 => (Just(60_u16), prop::sample::select(vec![10_u16, 20, 30, 40, 70, 80, 90, 100, 110, 120])),
        2 => (Just(50), prop::sample::select(vec![10, 20, 30, 40, 50])),
        1 => (Just(40), prop::sample::select(vec![10, 20, 30, 40])),
        1 => (Just(20), prop::sample::select(vec![10, 20, 40, 41])),
        1 => (prop::sample::select(vec![85, 90, 10, 30]), (0_u16..8).prop_map(|n| n * 10)),
        1 => (any::<u16>(), any::<u16>()),
    ];
    let arguments =
        prop::collection::vec(prop_oneof![4 => Just(0_u8), 2 => 0..6_u8, 1 => any::<u8>()], 0..30);
    let frame =
        (kind, 0..3_u16, ids, arguments).prop_map(|(kind, channel, (class, method), arguments)| {
            let mut payload = BytesMut::new();
            payload.extend_from_slice(&class.to_be_bytes());
            payload.extend_from_slice(&method.to_be_bytes());
            payload.extend_from_slice(&arguments);
            let mut bytes = BytesMut::new();
            match FrameKind::from_byte(kind) {
                Some(kind) => frame::write(&mut bytes, kind, channel, &payload),
                None => bytes.extend_from_slice(&[kind, 0, 1, 0, 0, 0, 0, frame::END]),
            }
            bytes.to_vec()
        });
    let publish = (0..20_usize, 0..4_u8).prop_map(|(size, flags)| {
        let mut bytes = BytesMut::new();
        amqp_codec::publish::write(&mut bytes, 1, "", "", false, &[0, 0], &vec![0; size], 4096);
        // The last byte of the method holds `mandatory` and `immediate`.
        bytes[frame::HEADER_LEN + 8] = flags;
        bytes.to_vec()
    });
    let close = Just(vec![1, 0, 0, 0, 0, 0, 4, 0, 10, 0, 50, frame::END]);
    let frames = prop::collection::vec(prop_oneof![6 => frame, 3 => publish, 1 => close], 1..12);
    (frames, any::<Option<(Index, u8)>>(), any::<Option<Index>>()).prop_map(
        |(frames, overwrite, end)| {
            let mut bytes = frames.concat();
            if let Some((index, byte)) = overwrite {
                *index.get_mut(&mut bytes) = byte;
            }
            if let Some(end) = end {
                bytes.truncate(end.index(bytes.len()) + 1);
            }
            bytes
        },
    )
}

fn run_session(bytes: &[u8], read_sizes: &[usize]) -> (Vec<String>, Vec<ReceivedFrame>) {
    let mut harness = Harness::open();
    harness.take_frames();
    let mut rest = bytes;
    for read_size in read_sizes.iter().cycle() {
        if rest.is_empty() {
            break;
        }
        let (chunk, remaining) = rest.split_at(rest.len().min(*read_size));
        harness.feed(chunk);
        rest = remaining;
    }
    let frames = harness.take_frames();
    harness.session.on_disconnected();
    harness.feed(b"");
    assert!(harness.session.wants_close());
    (harness.requests.iter().map(|request| format!("{request:?}")).collect(), frames)
}

proptest! {
    #[test]
    fn result_is_independent_of_read_boundaries(
        bytes in frames(),
        read_sizes in prop::collection::vec(1..40_usize, 1..6),
    ) {
        prop_assert_eq!(run_session(&bytes, &[bytes.len()]), run_session(&bytes, &read_sizes));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        run_session(&bytes, &[bytes.len().max(1)]);
    }
}
