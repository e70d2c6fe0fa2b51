//! Writes and reads the fields of a snapshot, most of which are [varints](model::varint).

use model::codec;
use model::time::Timestamp;
pub(crate) use model::varint::put;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::DecodeError;

const INVALID_INTEGER: DecodeError = DecodeError::Value("integer truncated or out of range");

/// Writes `value - base` in zigzag encoding.
pub(crate) fn put_delta(out: &mut Vec<u8>, base: u64, value: u64) {
    model::varint::put_delta(out, value.wrapping_sub(base));
}

pub(crate) fn put_len(out: &mut Vec<u8>, len: usize) {
    put(out, len as u64);
}

/// Writes the derived encoding of `value`, preceded by its length.
pub(crate) fn put_derived(out: &mut Vec<u8>, value: &impl Serialize) {
    let bytes = codec::encode(value);
    put_len(out, bytes.len());
    out.extend_from_slice(&bytes);
}

/// A cursor that decodes varints and raw bytes from a slice.
pub(crate) struct Reader<'a> {
    remaining: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { remaining: bytes }
    }

    pub(crate) fn byte(&mut self) -> Result<u8, DecodeError> {
        let (byte, remaining) = self.remaining.split_first().ok_or(DecodeError::Truncated)?;
        self.remaining = remaining;
        Ok(*byte)
    }

    /// Reads a flags byte, rejecting bits outside `mask`.
    pub(crate) fn flags(&mut self, mask: u8) -> Result<u8, DecodeError> {
        let flags = self.byte()?;
        if flags & !mask == 0 { Ok(flags) } else { Err(DecodeError::Flags(flags)) }
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (bytes, remaining) =
            self.remaining.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.remaining = remaining;
        Ok(bytes)
    }

    pub(crate) fn take(&mut self) -> Result<u64, DecodeError> {
        model::varint::take(&mut self.remaining).ok_or(INVALID_INTEGER)
    }

    /// Reads a value written by [`put_delta`].
    pub(crate) fn take_delta(&mut self, base: u64) -> Result<u64, DecodeError> {
        let delta = model::varint::take_delta(&mut self.remaining).ok_or(INVALID_INTEGER)?;
        Ok(base.wrapping_add(delta))
    }

    /// Reads a varint that must fit in `T`.
    pub(crate) fn take_as<T: TryFrom<u64>>(&mut self) -> Result<T, DecodeError> {
        T::try_from(self.take()?).map_err(|_| DecodeError::Value("integer out of range"))
    }

    pub(crate) fn timestamp(&mut self) -> Result<Timestamp, DecodeError> {
        self.take().map(Timestamp)
    }

    /// Reads a value written by [`put_derived`].
    pub(crate) fn take_derived<T: DeserializeOwned>(&mut self) -> Result<T, DecodeError> {
        let len = self.take_as()?;
        codec::decode(self.bytes(len)?).map_err(|error| DecodeError::Value(error.0))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Fails if there are trailing bytes.
    pub(crate) fn finish(&self) -> Result<(), DecodeError> {
        match self.remaining.len() {
            0 => Ok(()),
            trailing => Err(DecodeError::Length(trailing)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip() {
        let mut numbers = vec![0, u64::MAX];
        for shift in 0..64 {
            numbers.extend([(1 << shift) - 1, 1 << shift, (1 << shift) + 1]);
        }
        let mut out = Vec::new();
        for &number in &numbers {
            put(&mut out, number);
            put_delta(&mut out, 1 << 40, number);
        }
        let mut reader = Reader::new(&out);
        for &number in &numbers {
            assert_eq!(reader.take(), Ok(number));
            assert_eq!(reader.take_delta(1 << 40), Ok(number));
        }
        assert_eq!(reader.finish(), Ok(()));
        assert_eq!(reader.take(), Err(INVALID_INTEGER));
    }

    #[test]
    fn small_deltas_take_one_byte() {
        for number in 1_000_000 - 64..1_000_000 + 64 {
            let mut out = Vec::new();
            put_delta(&mut out, 1_000_000, number);
            assert_eq!(out.len(), 1);
        }
    }

    #[test]
    fn overlong_varint_is_rejected() {
        let mut bytes = [0xff; 10];
        bytes[9] = 2;
        assert_eq!(Reader::new(&bytes).take(), Err(INVALID_INTEGER));
        assert!(Reader::new(&[0x80; 11]).take().is_err());
        assert_eq!(Reader::new(&[0x80; 9]).take(), Err(INVALID_INTEGER));
        assert_eq!(Reader::new(&[1, 2]).finish(), Err(DecodeError::Length(2)));
    }
}
