//! The derived binary encoding of peer messages, log entries and snapshots, which is postcard's.
//!
//! It names neither fields nor variants, so their order is part of a format. Append new variants.

use std::cell::RefCell;
use std::convert::Infallible;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postcard::ser_flavors::{Flavor, Size};
use postcard::{DeserializerError, UnexpectedEnd};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::DecodeError;

/// The input names a variant that this build does not know, or a value fails its own validation.
pub const UNKNOWN_VALUE: DecodeError = DecodeError("unknown variant or invalid value");

const ENCODABLE: &str = "the value has no skipped variant and no sequence of unknown length";

thread_local! {
    /// The argument of a running [`decode_shared`]. Derived code cannot pass it to the fields.
    static SHARED_INPUT: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Appends the encoding of `value` to `out`.
///
/// # Panics
/// Panics if the value contains a `#[serde(skip)]` variant, as do [`encode`] and [`encoded_len`].
pub fn put<T: Serialize + ?Sized>(out: &mut BytesMut, value: &T) {
    postcard::serialize_with_flavor(value, Append(out)).expect(ENCODABLE);
}

/// Returns the encoding of `value`.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Bytes {
    let mut out = BytesMut::with_capacity(encoded_len(value));
    put(&mut out, value);
    out.freeze()
}

/// Returns the length of the encoding of `value` in bytes.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    postcard::serialize_with_flavor(value, Size::default()).expect(ENCODABLE)
}

/// Decodes the value at the front of `bytes`, and ignores the rest.
///
/// # Errors
/// Fails if the input is truncated or invalid.
pub fn peek<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    Ok(postcard::from_bytes(bytes)?)
}

/// Decodes a value and removes it from the front of `bytes`.
///
/// # Errors
/// Fails if the input is truncated or invalid.
pub fn take<T: DeserializeOwned>(bytes: &mut Bytes) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    bytes.advance(bytes.len() - rest.len());
    Ok(value)
}

/// Decodes a value that takes all of `bytes`.
///
/// # Errors
/// Fails if the input is truncated, invalid or too long.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        _ => Err(DecodeError("trailing bytes")),
    }
}

/// Like [`decode`], but messages and [`byte_string`] fields are slices of `bytes` instead of copies.
///
/// # Errors
/// Fails if the input is truncated, invalid or too long.
pub fn decode_shared<T: DeserializeOwned>(bytes: Bytes) -> Result<T, DecodeError> {
    SHARED_INPUT.set(bytes);
    let value = SHARED_INPUT.with_borrow(|bytes| decode(bytes));
    SHARED_INPUT.set(Bytes::new());
    value
}

/// Returns a buffer that contains the fields `parts`, which are in order, and their ranges in it.
/// The buffer is a slice of the input during [`decode_shared`], and a copy otherwise.
pub(crate) fn share<const N: usize>(parts: [&[u8]; N]) -> (Bytes, [Range<usize>; N]) {
    let offset = |part: &[u8], base: &[u8]| part.as_ptr().addr().wrapping_sub(base.as_ptr().addr());
    SHARED_INPUT.with_borrow(|input| {
        let (first, last) = (parts[0], parts[N - 1]);
        let span = offset(first, input)..offset(last, input).wrapping_add(last.len());
        if input.get(span.clone()).is_some() {
            let range = |part| offset(part, first)..offset(part, first) + part.len();
            return (input.slice(span), parts.map(range));
        }
        let mut end = 0;
        let ranges = parts.map(|part| {
            end += part.len();
            end - part.len()..end
        });
        (parts.concat().into(), ranges)
    })
}

/// Encodes a [`Bytes`] field in one piece: `#[serde(with = "codec::byte_string")]`.
pub mod byte_string {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        Ok(super::share([<&[u8]>::deserialize(from)?]).0)
    }
}

/// Writes the output of `encode` after its length, a little-endian `u32`. A reader can thus skip
/// the frame without understanding it.
pub fn put_frame(out: &mut BytesMut, encode: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_u32_le(0);
    encode(out);
    let length = u32::try_from(out.len() - start - 4).expect("a frame is smaller than 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Removes a frame from the front of `bytes`, and returns its content without copying.
///
/// # Errors
/// Fails if the frame is truncated.
pub fn take_frame(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let length = bytes.try_get_u32_le()? as usize;
    if bytes.len() < length {
        return Err(DecodeError("truncated frame"));
    }
    Ok(bytes.split_to(length))
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for DecodeError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(postcard::DecodeError::Pop(_)) => {
                Self("unexpected end of input")
            }
            DeserializerError::Custom(_) => UNKNOWN_VALUE,
            _ => Self("invalid integer, flag or text"),
        }
    }
}

struct Append<'a>(&'a mut BytesMut);

impl Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Message;

    #[derive(Debug, Serialize, Deserialize)]
    struct Sample(#[serde(with = "byte_string")] Bytes, Vec<Message>);

    fn sample() -> Bytes {
        let messages = vec![
            Message::from_parts("e", "k", &[0, 0], b"body").mark_dead_lettered(),
            Message::from_parts("", "", &[], b""),
        ];
        encode(&Sample(Bytes::from_static(b"data"), messages))
    }

    #[test]
    fn only_decode_shared_avoids_copies() {
        let bytes = sample();
        let is_shared = |part: &[u8]| bytes.as_ptr_range().contains(&part.as_ptr());
        for (decoded, expected) in [(decode_shared(bytes.clone()), true), (decode(&bytes), false)] {
            let decoded: Sample = decoded.unwrap();
            assert_eq!(encode(&decoded), bytes);
            assert_eq!(is_shared(&decoded.0), expected);
            assert!(decoded.1.iter().all(|message| is_shared(message.route()) == expected));
        }
        assert!(bytes.is_unique(), "the input is released");
    }

    #[test]
    fn damaged_input_is_rejected_without_panic() {
        let bytes = sample();
        for offset in 0..bytes.len() {
            assert!(decode_shared::<Sample>(bytes.slice(..offset)).is_err(), "cut at {offset}");
            for byte in 0..=u8::MAX {
                let mut changed = bytes.to_vec();
                changed[offset] = byte;
                drop(decode_shared::<Sample>(changed.into()));
            }
        }
        assert!(decode::<Vec<u64>>(&encode(&(u64::MAX >> 1))).is_err(), "a huge count");
    }
}
