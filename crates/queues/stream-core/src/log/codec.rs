//! Encoding of a [`StreamLog`] for snapshots. Each segment is described relative to its
//! predecessor, which keeps the numbers small and the segments in order.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::id::ConsumerId;
use model::{DecodeError, codec};
use serde::{Deserialize, Serialize};

use super::{Segment, StreamLog};

const ORIGIN: Segment =
    Segment { offset: 0, seq: 0, count: 0, bytes: 0, second: 0, preceding_count: 0 };

#[derive(Serialize, Deserialize)]
struct Step {
    skipped_offsets: u64,
    skipped_seqs: u64,
    seconds: u64,
    count: u64,
    bytes: u64,
}

/// The segments, the offsets skipped after them, the tracked offsets and the starting offsets.
type Stored = (Vec<Step>, u64, BTreeMap<String, u64>, BTreeMap<ConsumerId, u64>);

impl StreamLog {
    pub fn encode(&self) -> Bytes {
        let mut last = ORIGIN;
        let to_step = |segment: Segment| {
            let previous = std::mem::replace(&mut last, segment);
            Step {
                skipped_offsets: segment.offset - previous.end_offset(),
                skipped_seqs: segment.seq - (previous.seq + previous.count),
                seconds: segment.second - previous.second,
                count: segment.count,
                bytes: segment.bytes,
            }
        };
        let steps: Vec<Step> = self.segments().map(to_step).collect();
        codec::encode(&(steps, self.next_offset - last.end_offset(), &self.tracked, &self.starts))
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// Returns an error if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (steps, skipped_offsets, tracked, starts): Stored = codec::decode(bytes)?;
        let (mut log, mut last) = (Self { tracked, starts, ..Self::default() }, ORIGIN);
        for step in steps {
            last = Segment {
                offset: add(last.end_offset(), step.skipped_offsets)?,
                seq: add(last.seq + last.count, step.skipped_seqs)?,
                second: add(last.second, step.seconds)?,
                count: add(0, step.count)?,
                bytes: step.bytes,
                preceding_count: last.preceding_count + last.count,
            };
            if last.count == 0 {
                return Err(DecodeError("empty stream segment"));
            }
            log.bytes = add(log.bytes, last.bytes)?;
            log.push(last);
        }
        log.next_offset = add(last.end_offset(), skipped_offsets)?;
        Ok(log)
    }
}

/// Keeps the sum below 2^63, so that two results can be added without overflow.
fn add(base: u64, step: u64) -> Result<u64, DecodeError> {
    let sum = base.checked_add(step).filter(|sum| i64::try_from(*sum).is_ok());
    sum.ok_or(DecodeError("integer out of range"))
}
