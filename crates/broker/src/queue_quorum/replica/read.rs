//! Selection of the bodies that a quorum queue reads from the journal in one batch.

use std::collections::BTreeMap;

use model::id::Seq;

use super::{MAX_READ_MESSAGES, TARGET_ENTRY_BYTES};
use crate::queue_quorum::body_index::{BodyIndex, BodyLocation};

/// Bytes of messages in one batch, unless a single message is larger.
pub(super) const MAX_READ_BYTES: u64 = TARGET_ENTRY_BYTES as u64;
/// A record is read whole even if one message of it is needed. At most this many such records
/// are in a batch.
const MAX_PARTIAL_RECORDS: usize = 4;

/// A batch that is bounded in messages and bytes.
#[derive(Debug, Default)]
pub(super) struct ReadBatch {
    locations: Vec<(Seq, BodyLocation)>,
    bytes: u64,
    /// For each partly selected record, the number of its other messages.
    partial: BTreeMap<Seq, u32>,
}

impl ReadBatch {
    /// Adds a message of `size` bytes unless the batch would exceed `limit` or is full; returns
    /// whether more may be added. The first message always fits.
    pub(super) fn add(&mut self, body_index: &BodyIndex, seq: Seq, size: u64, limit: u64) -> bool {
        let Some(location) = body_index.locate(seq) else { return true };
        let is_full = self.locations.len() >= MAX_READ_MESSAGES
            || self.bytes + size > limit
            || (self.partial.len() >= MAX_PARTIAL_RECORDS
                && !self.partial.contains_key(&location.position));
        if is_full && !self.locations.is_empty() {
            return false;
        }
        let others = self.partial.entry(location.position).or_insert_with(|| {
            let first = location.ordinal.map(|ordinal| Seq(seq.0 - u64::from(ordinal)));
            first.and_then(|first| body_index.count(first)).unwrap_or(1)
        });
        *others = others.saturating_sub(1);
        if *others == 0 {
            self.partial.remove(&location.position);
        }
        self.bytes += size;
        self.locations.push((seq, location));
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.locations.is_empty()
    }

    /// Returns the locations in journal order, and an estimate of the memory needed to read them.
    pub(super) fn finish(mut self) -> (Vec<(Seq, BodyLocation)>, u64) {
        self.locations.sort_unstable_by_key(|(_, location)| *location);
        self.locations.dedup();
        (self.locations, self.bytes + self.partial.len() as u64 * MAX_READ_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many messages fit if every `step`th one is needed from records of two.
    fn count_selected(size: u64, step: usize) -> usize {
        let mut body_index = BodyIndex::default();
        for index in 1..=1_000 {
            body_index.add_entry(index, Seq(index), Seq(2 * index - 1), 2);
        }
        let mut batch = ReadBatch::default();
        let seqs = (1..=2_000).step_by(step).map(Seq);
        seqs.take_while(|seq| batch.add(&body_index, *seq, size, MAX_READ_BYTES)).count()
    }

    #[test]
    fn read_is_bounded_in_bytes_and_records() {
        assert_eq!(count_selected(100, 1), MAX_READ_MESSAGES);
        assert_eq!(count_selected(MAX_READ_BYTES / 8, 1), 8);
        assert_eq!(count_selected(16 << 20, 1), 1);
        assert_eq!(count_selected(100, 2), MAX_PARTIAL_RECORDS);
    }
}
