//! The history of a queue: the last messages that it has delivered and is done with, without their
//! bodies (`docs/design/queue-features.md`).

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize};

use crate::codec::{self, byte_string};
use crate::id::Seq;
use crate::time::Timestamp;
use crate::unacknowledged::Holder;

/// The most records that a queue may keep (`x-history-length`).
pub const MAX_LENGTH: u32 = 1_000_000;
/// Records are stored, copied and forgotten in blocks of this size.
const BLOCK_BYTES: usize = 32 << 10;

/// Identifies a delivered message and its recipient.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Trace<'a> {
    pub holder: Holder,
    pub routing_key: &'a str,
    /// The message's IDs and short headers, encoded as its properties.
    #[serde(serialize_with = "byte_string::serialize")]
    pub properties: &'a [u8],
}

/// A message that has left its queue.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Record<'a> {
    pub seq: Seq,
    /// On the queue's clock.
    pub left_at: Timestamp,
    /// The number of an [`Exit`](crate::balance::Exit).
    pub exit: u8,
    /// The number of failed deliveries.
    pub failures: u32,
    pub error: Option<&'a str>,
    /// The encoded [`Trace`] of its last delivery.
    #[serde(serialize_with = "byte_string::serialize")]
    pub trace: &'a [u8],
}

/// Encoded records, oldest first. They are compressed, because every snapshot copies them.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Block {
    count: u64,
    #[serde(with = "byte_string")]
    bytes: Bytes,
}

/// A ring of records. A clone shares all full blocks, so a search needs no access to the queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    full: VecDeque<Block>,
    /// The number of records in `full`.
    full_count: u64,
    #[serde(serialize_with = "byte_string::serialize", deserialize_with = "deserialize_open")]
    open: BytesMut,
    open_count: u64,
}

fn deserialize_open<'de, D: Deserializer<'de>>(from: D) -> Result<BytesMut, D::Error> {
    <&[u8]>::deserialize(from).map(BytesMut::from)
}

impl History {
    /// Adds a record, and forgets the blocks that are not needed for the last `length`.
    pub fn push(&mut self, record: &Record<'_>, length: u32) {
        codec::put_frame(&mut self.open, |out| codec::put(out, record));
        self.open_count += 1;
        if self.open.len() >= BLOCK_BYTES {
            let count = std::mem::take(&mut self.open_count);
            let bytes = Bytes::copy_from_slice(&lz4_flex::block::compress_prepend_size(&self.open));
            self.full.push_back(Block { count, bytes });
            self.full_count += count;
            self.open.clear();
        }
        self.truncate(length);
    }

    /// Forgets the blocks that are not needed for the last `length` records.
    pub fn truncate(&mut self, length: u32) {
        while self.full.front().is_some_and(|it| self.len() - it.count >= length.into()) {
            self.pop_block();
        }
    }

    /// Forgets the oldest records until the others take about `max_bytes`.
    pub fn shrink(&mut self, max_bytes: u64) {
        while self.bytes() > max_bytes {
            self.pop_block();
        }
    }

    fn pop_block(&mut self) {
        self.full_count -= self.full.pop_front().map_or(0, |block| block.count);
    }

    fn len(&self) -> u64 {
        self.full_count + self.open_count
    }

    /// The approximate size of the full blocks before compression, on which all replicas agree.
    pub fn bytes(&self) -> u64 {
        (self.full.len() * BLOCK_BYTES) as u64
    }

    /// Passes the last `length` records to `visit`, oldest first.
    pub fn for_each(&self, length: u32, mut visit: impl FnMut(Record<'_>)) {
        let blocks = self
            .full
            .iter()
            .flat_map(|it| lz4_flex::block::decompress_size_prepended(&it.bytes))
            .map(Bytes::from);
        let frames = blocks
            .chain([self.open.clone().freeze()])
            .flat_map(|mut rest| std::iter::from_fn(move || codec::take_frame(&mut rest).ok()));
        let excess = usize::try_from(self.len().saturating_sub(length.into())).unwrap_or(0);
        for frame in frames.skip(excess) {
            codec::decode(&frame).into_iter().for_each(&mut visit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(count: u64, length: u32) -> History {
        let mut history = History::default();
        for seq in (0..count).map(Seq) {
            let (left_at, trace) = (Timestamp(1), &[7; 100]);
            history
                .push(&Record { seq, left_at, exit: 0, failures: 0, error: None, trace }, length);
        }
        codec::decode(&codec::encode(&history)).unwrap()
    }

    fn seqs(history: &History, length: u32) -> Vec<u64> {
        let mut seqs = Vec::new();
        history.for_each(length, |record| seqs.push(record.seq.0));
        seqs
    }

    #[test]
    fn keeps_exactly_the_last_records_in_bounded_memory() {
        for (count, length) in [(5, 10), (5, 2), (10_000, 1), (10_000, 1_000)] {
            let history = filled(count, length);
            let expected: Vec<u64> = (count.saturating_sub(length.into())..count).collect();
            assert_eq!(seqs(&history, length), expected);
            assert!(history.bytes() <= u64::from(length) * 120 + BLOCK_BYTES as u64);
        }
    }

    #[test]
    fn shrinking_forgets_the_oldest_records() {
        let mut history = filled(10_000, 10_000);
        history.shrink(100_000);
        let seqs = seqs(&history, 10_000);
        assert!((800..1_300).contains(&seqs.len()), "{}", seqs.len());
        assert_eq!(seqs.last(), Some(&9_999));
    }
}
