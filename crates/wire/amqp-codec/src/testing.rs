//! Proptest strategies and helpers for the codec tests.

#[path = "../../../../tests/strategies/properties.rs"]
mod properties;

use bytes::BytesMut;
use model::message::Message;
use proptest::prelude::*;

pub(crate) use self::properties::*;

pub(crate) fn body() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        1 => Just(Vec::new()),
        4 => prop::collection::vec(any::<u8>(), 1..64),
        2 => (any::<u8>(), 1..40_000_usize).prop_map(|(seed, length)| {
            (0..length).map(|at| seed.wrapping_add(at.to_le_bytes()[0] ^ at.to_le_bytes()[1])).collect()
        }),
    ]
}

pub(crate) fn message() -> impl Strategy<Value = Message> {
    (short_string(), short_string(), basic_properties(), body()).prop_map(
        |(exchange, key, properties, body)| {
            Message::from_parts(&exchange, &key, &encode_properties(&properties), &body)
        },
    )
}

pub(crate) fn frame_max() -> impl Strategy<Value = u32> {
    prop_oneof![Just(0), Just(4096), Just(131_072), 40_u32..9000]
}

pub(crate) fn drain_output(output: &mut crate::output::OutputBuffer) -> BytesMut {
    use bytes::{Buf, BufMut};
    let mut drained = BytesMut::new();
    while output.has_remaining() {
        let chunk = output.chunk();
        let length = chunk.len();
        drained.put_slice(chunk);
        output.advance(length);
    }
    drained
}
