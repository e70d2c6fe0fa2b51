//! Selection of the bodies that a quorum queue reads from the journal in one batch.

use std::collections::BTreeMap;

use model::id::Seq;

use super::{ENTRY_BYTES, READ_MESSAGES};
use crate::replicated::containers::{Containers, Place};

/// Bytes of messages in one batch, unless a single message is larger.
pub(super) const READ_BYTES: u64 = ENTRY_BYTES as u64;
/// A record is read whole even if one message of it is needed. At most this many such records
/// are in a batch.
const PARTIAL_RECORDS: usize = 4;

/// A batch that is bounded in messages and bytes.
#[derive(Debug, Default)]
pub(super) struct ReadBatch {
    places: Vec<(Seq, Place)>,
    bytes: u64,
    /// For each partly selected record, the number of its other messages.
    partial: BTreeMap<Seq, u32>,
}

impl ReadBatch {
    /// Adds a message of `size` bytes unless the batch would exceed `limit` or is full; returns
    /// whether more may be added. The first message always fits.
    pub(super) fn add(&mut self, containers: &Containers, seq: Seq, size: u64, limit: u64) -> bool {
        let Some(place) = containers.place(seq) else { return true };
        let is_full = self.places.len() >= READ_MESSAGES
            || self.bytes + size > limit
            || (self.partial.len() >= PARTIAL_RECORDS
                && !self.partial.contains_key(&place.position));
        if is_full && !self.places.is_empty() {
            return false;
        }
        let others = self.partial.entry(place.position).or_insert_with(|| {
            let first = place.ordinal.map(|ordinal| Seq(seq.0 - u64::from(ordinal)));
            first.and_then(|first| containers.count(first)).unwrap_or(1)
        });
        *others = others.saturating_sub(1);
        if *others == 0 {
            self.partial.remove(&place.position);
        }
        self.bytes += size;
        self.places.push((seq, place));
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The places in journal order, and an estimate of the memory that reading them takes.
    pub(super) fn finish(mut self) -> (Vec<(Seq, Place)>, u64) {
        self.places.sort_unstable_by_key(|(_, place)| *place);
        self.places.dedup();
        (self.places, self.bytes + self.partial.len() as u64 * READ_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many messages fit if every `step`th one is needed from records of two.
    fn selected(size: u64, step: usize) -> usize {
        let mut containers = Containers::default();
        for index in 1..=1_000 {
            containers.entry(index, Seq(index), Seq(2 * index - 1), 2);
        }
        let mut batch = ReadBatch::default();
        let seqs = (1..=2_000).step_by(step).map(Seq);
        seqs.take_while(|seq| batch.add(&containers, *seq, size, READ_BYTES)).count()
    }

    #[test]
    fn a_read_is_bounded_in_bytes_and_records() {
        assert_eq!(selected(100, 1), READ_MESSAGES);
        assert_eq!(selected(READ_BYTES / 8, 1), 8);
        assert_eq!(selected(16 << 20, 1), 1);
        assert_eq!(selected(100, 2), PARTIAL_RECORDS);
    }
}
