//! The derived binary encoding of peer messages, log entries and snapshots, which is postcard's.
//!
//! It names neither fields nor variants, so their order is part of a format. Append new variants.

use bytes::{Buf, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::DecodeError;

/// Appends the encoding of `value` to `out`.
pub fn put<T: Serialize + ?Sized>(out: &mut BytesMut, value: &T) {
    postcard::serialize_with_flavor(value, Append(out)).expect("every sequence has a known length");
}

/// Returns the encoding of `value`.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Bytes {
    let mut out = BytesMut::new();
    put(&mut out, value);
    out.freeze()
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
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        _ => Err(DecodeError("trailing bytes")),
    }
}

impl From<postcard::Error> for DecodeError {
    fn from(error: postcard::Error) -> Self {
        match error {
            postcard::Error::DeserializeUnexpectedEnd => Self("unexpected end of input"),
            _ => Self("invalid value or unknown variant"),
        }
    }
}

struct Append<'a>(&'a mut BytesMut);

impl Flavor for Append<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
