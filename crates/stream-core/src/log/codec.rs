//! Encoding of a [`StreamLog`] for snapshots. All numbers are varints.
//!
//! ```text
//!  count · (skipped offsets · skipped sequence numbers · seconds since the previous · messages · bytes)*
//!  offsets skipped after the last segment
//!  count · (name length · name · offset)*
//!  count · (consumer · first offset)*
//! ```

use model::id::ConsumerId;
use queue_core::error::DecodeError;
use queue_core::varint::{self, Reader};

use super::{Segment, StreamLog};

const ORIGIN: Segment =
    Segment { offset: 0, seq: 0, count: 0, bytes: 0, second: 0, preceding_count: 0 };

impl StreamLog {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |numbers: &[u64], bytes: &[u8]| {
            for number in numbers {
                varint::put(&mut out, *number);
            }
            out.extend_from_slice(bytes);
        };
        put(&[self.segments.len() as u64], &[]);
        let mut last = ORIGIN;
        for segment in &self.segments {
            let offsets = segment.offset - last.end_offset();
            let seqs = segment.seq - (last.seq + last.count);
            put(&[offsets, seqs, segment.second - last.second, segment.count, segment.bytes], &[]);
            last = *segment;
        }
        put(&[self.next_offset - last.end_offset(), self.tracked.len() as u64], &[]);
        for (name, offset) in &self.tracked {
            put(&[name.len() as u64], name.as_bytes());
            put(&[*offset], &[]);
        }
        put(&[self.starts.len() as u64], &[]);
        for (consumer, offset) in &self.starts {
            put(&[consumer.0, *offset], &[]);
        }
        out
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// Returns an error if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let (mut log, mut last) = (Self::default(), ORIGIN);
        for _ in 0..reader.take()? {
            last = Segment {
                offset: add(last.end_offset(), reader.take()?)?,
                seq: add(last.seq + last.count, reader.take()?)?,
                second: add(last.second, reader.take()?)?,
                count: add(0, reader.take()?)?,
                bytes: reader.take()?,
                preceding_count: last.preceding_count + last.count,
            };
            if last.count == 0 {
                return Err(DecodeError::Value("empty stream segment"));
            }
            log.bytes = add(log.bytes, last.bytes)?;
            log.segments.push_back(last);
        }
        log.next_offset = add(last.end_offset(), reader.take()?)?;
        for _ in 0..reader.take()? {
            let len = reader.take_as()?;
            let name = str::from_utf8(reader.bytes(len)?)
                .map_err(|_| DecodeError::Value("consumer name is not UTF-8"))?;
            log.tracked.insert(name.to_owned(), reader.take()?);
        }
        for _ in 0..reader.take()? {
            log.starts.insert(ConsumerId(reader.take()?), reader.take()?);
        }
        reader.finish()?;
        Ok(log)
    }
}

/// Keeps the sum below 2^63, so that two results can be added without overflow.
fn add(base: u64, step: u64) -> Result<u64, DecodeError> {
    let sum = base.checked_add(step).filter(|sum| i64::try_from(*sum).is_ok());
    sum.ok_or(DecodeError::Value("integer out of range"))
}
