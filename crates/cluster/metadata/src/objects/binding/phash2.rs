//! Erlang's portable hash, `erlang:phash2` with a range of 2³², of a field table as RabbitMQ
//! represents it: a list of `{Name, Type, Value}`, in which an array is a list of `{Type, Value}`.
//! Erlang guarantees that the result is the same in every release.
//!
//! The hash starts at 0 and visits the term depth first. Each function here adds one term to it,
//! with the mixing function of Bob Jenkins' `lookup2`. Each kind of term has a number, and is salted
//! with that multiple of the golden ratio:
//!
//! ```text
//!  1 small integer    3 atom     10 negative integer    12 float
//!  2 end of a list    9 tuple    11 positive integer    13 binary
//! ```

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments::{as_bytes, as_float, as_integer, type_name};

const GOLDEN_RATIO: u32 = 0x9e37_79b9;
const END_OF_LIST: u32 = 2;
const TUPLE: u32 = 9;

/// Adds the fields in the order of their names. RabbitMQ keeps the client's order in a nested table,
/// which is the same if the table came from JSON.
pub(super) fn table(mut hash: u32, fields: &FieldTable) -> u32 {
    for (name, value) in fields {
        hash = type_and_value(binary(add(hash, TUPLE, 3), name.as_str().as_bytes()), value);
    }
    add(hash, END_OF_LIST, 2)
}

fn type_and_value(hash: u32, value: &AMQPValue) -> u32 {
    let hash = atom(hash, type_name(value));
    match (value, as_integer(value), as_float(value), as_bytes(value)) {
        (_, Some(number), ..) => integer(hash, number < 0, number.unsigned_abs()),
        // The addition turns -0.0 into 0.0.
        (_, _, Some(number), _) => add(hash, 12, (number + 0.0).to_bits().rotate_left(32)),
        (.., Some(bytes)) => binary(hash, bytes),
        (AMQPValue::Boolean(flag), ..) => atom(hash, &flag.to_string()),
        (AMQPValue::Timestamp(seconds), ..) => integer(hash, false, *seconds),
        (AMQPValue::FieldTable(fields), ..) => table(hash, fields),
        (AMQPValue::DecimalValue(it), ..) => {
            integer(integer(add(hash, TUPLE, 2), false, it.scale.into()), false, it.value.into())
        }
        (AMQPValue::FieldArray(array), ..) => {
            let add_item = |hash, item| type_and_value(add(hash, TUPLE, 2), item);
            add(array.as_slice().iter().fold(hash, add_item), END_OF_LIST, 2)
        }
        _ => atom(hash, "undefined"),
    }
}

/// An integer is small if it fits 28 bits with its sign.
fn integer(hash: u32, is_negative: bool, magnitude: u64) -> u32 {
    if magnitude >= (1 << 27) + u64::from(is_negative) {
        return add(hash, if is_negative { 10 } else { 11 }, magnitude);
    }
    let hash = add(hash, 1, magnitude);
    if is_negative { add(hash, 1, (1 << 32) - magnitude) } else { hash }
}

/// An atom stands for the PJW hash of its name.
fn atom(hash: u32, name: &str) -> u32 {
    let wrap = |sum: u64| (sum ^ ((sum >> 24) & 0xf0)) & 0x0fff_ffff;
    add(hash, 3, name.bytes().fold(0_u64, |sum, byte| wrap((sum << 4) + u64::from(byte))))
}

fn binary(hash: u32, bytes: &[u8]) -> u32 {
    let hash = hash.wrapping_add(GOLDEN_RATIO.wrapping_mul(13));
    let ((blocks, rest), mut last) = (bytes.as_chunks::<12>(), [0_u8; 12]);
    let mut state = blocks.iter().fold([GOLDEN_RATIO, GOLDEN_RATIO, hash], mix);
    // The last block leaves the lowest byte of its third word to the length.
    last[..rest.len()].copy_from_slice(rest);
    last[8..].rotate_right(1);
    state[2] = state[2].wrapping_add(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    if bytes.is_empty() { hash } else { mix(state, &last)[2] }
}

fn add(hash: u32, kind: u32, value: u64) -> u32 {
    let (salt, mut block) = (GOLDEN_RATIO.wrapping_mul(kind), [0_u8; 12]);
    block[..8].copy_from_slice(&value.to_le_bytes());
    mix([salt, salt, hash], &block)[2]
}

/// Adds three little-endian words to the state, and scrambles it.
fn mix(mut state: [u32; 3], block: &[u8; 12]) -> [u32; 3] {
    for (word, bytes) in state.iter_mut().zip(block.as_chunks::<4>().0) {
        *word = word.wrapping_add(u32::from_le_bytes(*bytes));
    }
    for (round, shift) in [13_u32, 8, 13, 12, 16, 5, 3, 10, 15].into_iter().enumerate() {
        let shifted = if round % 3 == 1 { state[2] << shift } else { state[2] >> shift };
        let mixed = state[0].wrapping_sub(state[1]).wrapping_sub(state[2]) ^ shifted;
        state = [state[1], state[2], mixed];
    }
    state
}
