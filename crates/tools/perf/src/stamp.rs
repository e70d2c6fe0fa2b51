//! The timestamp and ID at the start of each message body.
//!
//! ```text
//!  size ≥ 16   [sent_at: u64, ns since the Unix epoch][id: u64]
//!  size ≥ 8    [id: u64]
//!  id          [run_id: 12 bits][publisher: 12 bits][seq: 40 bits]
//! ```

use std::time::SystemTime;

/// Identifies a message across runs and publishers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageId {
    /// Less than 4096.
    pub run_id: u16,
    /// The publisher's index, less than 4096.
    pub publisher: u16,
    /// The per-publisher sequence number, starting at 0 and less than 2^40.
    pub seq: u64,
}

/// The bytes that a stamp with both fields occupies.
pub const MAX_LEN: usize = 16;
const SEQ_BITS: u32 = 40;

impl MessageId {
    pub fn pack(self) -> u64 {
        u64::from(self.run_id) << 52
            | u64::from(self.publisher) << SEQ_BITS
            | self.seq & ((1 << SEQ_BITS) - 1)
    }

    pub fn unpack(packed: u64) -> Self {
        let low_12_bits = |value: u64| u16::try_from(value & 0xfff).expect("twelve bits");
        Self {
            run_id: low_12_bits(packed >> 52),
            publisher: low_12_bits(packed >> SEQ_BITS),
            seq: packed & ((1 << SEQ_BITS) - 1),
        }
    }
}

/// Writes both fields, only the ID, or nothing, depending on the length of `body`.
#[inline]
pub fn write(body: &mut [u8], sent_at: u64, id: u64) {
    if let Some(prefix) = body.first_chunk_mut::<MAX_LEN>() {
        *prefix = (u128::from(sent_at) << 64 | u128::from(id)).to_be_bytes();
    } else if let Some(prefix) = body.first_chunk_mut::<8>() {
        *prefix = id.to_be_bytes();
    }
}

/// Returns the send time and packed ID stored by [`write()`].
#[inline]
pub fn read(body: &[u8]) -> (Option<u64>, Option<u64>) {
    match body.as_chunks().0 {
        [sent_at, id, ..] => (Some(u64::from_be_bytes(*sent_at)), Some(u64::from_be_bytes(*id))),
        [id] => (None, Some(u64::from_be_bytes(*id))),
        [] => (None, None),
    }
}

/// Nanoseconds since the Unix epoch. Uses the wall clock because publishers and consumers may be
/// separate processes.
#[inline]
pub fn now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        let id = MessageId { run_id: 4095, publisher: 7, seq: (1 << 40) - 1 };
        assert_eq!(MessageId::unpack(id.pack()), id);
        for (size, expected) in [
            (7, (None, None)),
            (8, (None, Some(id.pack()))),
            (15, (None, Some(id.pack()))),
            (16, (Some(99), Some(id.pack()))),
            (1024, (Some(99), Some(id.pack()))),
        ] {
            let mut body = vec![0; size];
            write(&mut body, 99, id.pack());
            assert_eq!(read(&body), expected, "size {size}");
        }
    }
}
