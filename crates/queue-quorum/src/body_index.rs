//! Index from a quorum queue's live messages to the journal records that hold their bodies.
//!
//! A Raft log entry holds many messages and is one journal record. After the entry is purged from
//! the log, the record remains as a *container* for as long as it has live messages. When few are
//! left, compaction moves each into its own record, so that disk usage stays proportional to the
//! queue's contents.

use std::collections::{BTreeMap, VecDeque};

use model::id::Seq;

/// A container is compacted once at least `1 / COMPACTION_DIVISOR` of its messages are released.
const COMPACTION_DIVISOR: u64 = 2;

/// A journal record that holds consecutive messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Container {
    position: Seq,
    count: u32,
    live: u32,
    /// Log index of the entry; 0 if the record came with a snapshot transfer.
    index: u64,
    /// The entry has been purged from the log.
    purged: bool,
    /// A read failed, so the container is excluded from compaction.
    unreadable: bool,
}

/// The description of a container that is used to write and install snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ContainerRecord {
    pub(crate) position: Seq,
    /// Log index of the entry; 0 if the record came with a snapshot transfer.
    pub(crate) index: u64,
    /// Number of messages in the record, including released ones.
    pub(crate) count: u32,
}

/// The location of a message body in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BodyLocation {
    /// The record's position in the stream.
    pub(crate) position: Seq,
    /// Zero-based index of the message in the record; `None` for a single-message record.
    pub(crate) ordinal: Option<u32>,
}

/// Locates message bodies and tracks which journal records can be released.
#[derive(Debug, Default)]
pub(crate) struct BodyIndex {
    /// Containers by the sequence number of their first message.
    by_first: BTreeMap<u64, Container>,
    /// Positions of single-message records, by sequence number.
    singles: BTreeMap<u64, Seq>,
    /// Entries not yet purged: log index, position and first sequence number, if any.
    log: VecDeque<(u64, Seq, Option<u64>)>,
    /// Positions of records that can be released.
    free: Vec<Seq>,
    /// Total size of the live bodies, as last reported by the replica.
    body_bytes: u64,
}

impl BodyIndex {
    pub(crate) fn set_body_bytes(&mut self, body_bytes: u64) {
        self.body_bytes = body_bytes;
    }

    pub(crate) fn body_bytes(&self) -> u64 {
        self.body_bytes
    }

    /// Adds a committed entry with `count` messages, starting at `first`.
    pub(crate) fn add_entry(&mut self, index: u64, position: Seq, first: Seq, count: u32) {
        let first_seq = (count > 0).then_some(first.0);
        self.log.push_back((index, position, first_seq));
        if count > 0 {
            let (purged, unreadable) = (false, false);
            let container = Container { position, count, live: count, index, purged, unreadable };
            self.by_first.insert(first.0, container);
        }
    }

    /// Adds a single-message record, and frees any earlier one for the same message.
    pub(crate) fn add_single(&mut self, seq: Seq, position: Seq) {
        if let Some(old) = self.singles.insert(seq.0, position) {
            self.free.push(old);
        }
    }

    /// Adds a record with `live` live messages while installing a snapshot. A log entry (non-zero
    /// index) is kept until it is purged, even without live messages.
    pub(crate) fn restore_record(
        &mut self,
        first: Option<Seq>,
        record: ContainerRecord,
        live: u32,
    ) {
        let ContainerRecord { position, index, count } = record;
        let first_seq = first.filter(|_| live > 0).map(|first| first.0);
        if index > 0 {
            self.log.push_back((index, position, first_seq));
        } else if first_seq.is_none() {
            self.free.push(position);
        }
        if let Some(first) = first_seq {
            let purged = index == 0;
            // A crash during a snapshot transfer can leave the same messages in two records. A
            // duplicate that is still part of the log is kept until it is purged.
            if let Some(duplicate) = self.by_first.remove(&first) {
                let needed = self.log.iter_mut().find(|(_, at, _)| *at == duplicate.position);
                match needed.filter(|_| !duplicate.purged) {
                    Some((.., first_seq)) => *first_seq = None,
                    None => self.free.push(duplicate.position),
                }
            }
            let unreadable = false;
            let container = Container { position, count, live, index, purged, unreadable };
            self.by_first.insert(first, container);
        }
    }

    /// Releases the messages `first..=last`. Each message must be released only once.
    pub(crate) fn release(&mut self, first: Seq, last: Seq) {
        let singles = self.singles.extract_if(first.0..=last.0, |_, _| true);
        self.free.extend(singles.map(|(_, position)| position));
        let from = self.by_first.range(..=first.0).next_back().map_or(first.0, |(from, _)| *from);
        let mut emptied = Vec::new();
        for (&start, container) in self.by_first.range_mut(from..=last.0) {
            let end = start + u64::from(container.count) - 1;
            if end < first.0 {
                continue;
            }
            let overlap = first.0.max(start)..=last.0.min(end);
            let dead = overlap.end() + 1 - overlap.start();
            container.live -= u32::try_from(dead).unwrap_or(u32::MAX).min(container.live);
            if container.live == 0 && container.purged {
                emptied.push(start);
            }
        }
        for start in emptied {
            self.free.extend(self.by_first.remove(&start).map(|container| container.position));
        }
    }

    /// Records that the log has been purged up to and including `index`.
    pub(crate) fn on_purged(&mut self, index: u64) {
        while self.log.front().is_some_and(|(entry_index, ..)| *entry_index <= index) {
            let Some((_, position, first_seq)) = self.log.pop_front() else { return };
            match first_seq
                .and_then(|first| self.by_first.get_mut(&first).map(|container| (first, container)))
            {
                Some((_, container)) if container.live > 0 => container.purged = true,
                Some((first, _)) => {
                    self.by_first.remove(&first);
                    self.free.push(position);
                }
                None => self.free.push(position),
            }
        }
    }

    /// Returns the location of a live message.
    pub(crate) fn locate(&self, seq: Seq) -> Option<BodyLocation> {
        if let Some(&position) = self.singles.get(&seq.0) {
            return Some(BodyLocation { position, ordinal: None });
        }
        let (&first, container) = self.by_first.range(..=seq.0).next_back()?;
        let ordinal = u32::try_from(seq.0 - first).ok()?;
        (ordinal < container.count)
            .then_some(BodyLocation { position: container.position, ordinal: Some(ordinal) })
    }

    /// Returns up to `limit` containers to compact, as first sequence number and message count. The
    /// caller relocates the live messages and then calls [`Self::on_compacted`].
    pub(crate) fn compaction_candidates(&self, limit: usize) -> Vec<(Seq, u32)> {
        self.by_first
            .iter()
            .filter(|(_, container)| {
                container.purged
                    && !container.unreadable
                    && container.count > 1
                    && u64::from(container.count - container.live) * COMPACTION_DIVISOR
                        >= u64::from(container.count)
            })
            .take(limit)
            .map(|(&first, container)| (Seq(first), container.count))
            .collect()
    }

    /// Number of messages, including released ones, in the container that starts at `first`.
    pub(crate) fn count(&self, first: Seq) -> Option<u32> {
        self.by_first.get(&first.0).map(|container| container.count)
    }

    /// Excludes a container from compaction, so that it does not block the others.
    pub(crate) fn mark_unreadable(&mut self, first: Seq) {
        if let Some(container) = self.by_first.get_mut(&first.0) {
            container.unreadable = true;
        }
    }

    /// Frees records that were never added to the index.
    pub(crate) fn free_records(&mut self, positions: &[Seq]) {
        self.free.extend_from_slice(positions);
    }

    /// Replaces a container with single-message records, given as sequence number and position.
    pub(crate) fn on_compacted(&mut self, first: Seq, survivors: &[(Seq, Seq)]) {
        if let Some(container) = self.by_first.remove(&first.0) {
            self.free.push(container.position);
        }
        for &(seq, position) in survivors {
            self.add_single(seq, position);
        }
    }

    /// Takes the positions of the records that can be released, in ascending order.
    pub(crate) fn take_free(&mut self) -> Vec<Seq> {
        let mut free = std::mem::take(&mut self.free);
        free.sort_unstable();
        free
    }

    /// Containers with live messages, each with its first sequence number.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Seq, ContainerRecord)> + '_ {
        let live = self.by_first.iter().filter(|(_, container)| container.live > 0);
        live.map(|(&first, &Container { position, index, count, .. })| {
            (Seq(first), ContainerRecord { position, index, count })
        })
    }

    /// Single-message records, as sequence number and position.
    pub(crate) fn singles(&self) -> impl Iterator<Item = (Seq, Seq)> + '_ {
        self.singles.iter().map(|(&seq, &position)| (Seq(seq), position))
    }

    /// Clears the index before a snapshot is installed. Records still in the log are not freed,
    /// because the installation adds those it needs again.
    pub(crate) fn clear(&mut self) {
        let Self { by_first, singles, log, free, body_bytes } = self;
        *body_bytes = 0;
        let purged = by_first.values().filter(|container| container.purged);
        free.extend(purged.map(|container| container.position));
        free.extend(singles.values().copied());
        by_first.clear();
        singles.clear();
        log.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn record_is_freed_after_purge_and_release() {
        let mut body_index = BodyIndex::default();
        body_index.add_entry(1, Seq(10), Seq(1), 2);
        body_index.add_entry(2, Seq(11), Seq(3), 0);
        body_index.release(Seq(1), Seq(1));
        assert_eq!(body_index.take_free(), []);
        body_index.on_purged(2);
        assert_eq!(body_index.take_free(), [Seq(11)], "record 10 still has a live message");
        assert_eq!(body_index.compaction_candidates(9), [(Seq(1), 2)]);
        assert_eq!(
            body_index.locate(Seq(2)),
            Some(BodyLocation { position: Seq(10), ordinal: Some(1) })
        );
        body_index.on_compacted(Seq(1), &[(Seq(2), Seq(12))]);
        assert_eq!(
            body_index.locate(Seq(2)),
            Some(BodyLocation { position: Seq(12), ordinal: None })
        );
        body_index.release(Seq(2), Seq(2));
        assert_eq!(body_index.take_free(), [Seq(10), Seq(12)]);
    }

    #[test]
    fn duplicate_records_are_both_freed() {
        let mut body_index = BodyIndex::default();
        let first = Some(Seq(1));
        body_index.restore_record(
            first,
            ContainerRecord { position: Seq(3), index: 7, count: 2 },
            2,
        );
        body_index.restore_record(
            first,
            ContainerRecord { position: Seq(9), index: 0, count: 2 },
            2,
        );
        assert_eq!(
            body_index.locate(Seq(1)),
            Some(BodyLocation { position: Seq(9), ordinal: Some(0) })
        );
        body_index.on_purged(7);
        assert_eq!(body_index.take_free(), [Seq(3)], "the purged duplicate is freed");
        body_index.release(Seq(1), Seq(2));
        assert_eq!(body_index.take_free(), [Seq(9)]);
        body_index.restore_record(
            first,
            ContainerRecord { position: Seq(11), index: 0, count: 2 },
            1,
        );
        body_index.restore_record(
            first,
            ContainerRecord { position: Seq(12), index: 0, count: 2 },
            1,
        );
        assert_eq!(body_index.take_free(), [Seq(11)]);
    }

    #[test]
    fn unreadable_container_does_not_block_compaction() {
        let mut body_index = BodyIndex::default();
        for (index, first) in [(1, 1), (2, 3)] {
            body_index.add_entry(index, Seq(10 + index), Seq(first), 2);
            body_index.release(Seq(first), Seq(first));
        }
        body_index.on_purged(2);
        assert_eq!(body_index.compaction_candidates(1), [(Seq(1), 2)]);
        body_index.mark_unreadable(Seq(1));
        assert_eq!(body_index.compaction_candidates(9), [(Seq(3), 2)]);
        body_index.release(Seq(2), Seq(2));
        assert_eq!(
            body_index.take_free(),
            [Seq(11)],
            "an unreadable record is freed once it is empty"
        );
    }

    proptest! {
        /// Every record is freed exactly once, and never while it holds a live message.
        #[test]
        fn matches_reference_model(
            counts in prop::collection::vec(0u32..5, 1..30),
            steps in prop::collection::vec((0u8..3, any::<prop::sample::Index>(), 0u64..4), 0..100),
        ) {
            let mut body_index = BodyIndex::default();
            let (mut live, mut next) = (BTreeSet::new(), 1u64);
            for (index, &count) in (1u64..).zip(&counts) {
                body_index.add_entry(index, Seq(index), Seq(next), count);
                live.extend(next..next + u64::from(count));
                next += u64::from(count);
            }
            let (mut next_position, mut freed) = (counts.len() as u64 + 1, BTreeSet::new());
            let mut purged = 0;
            for (kind, index, width) in steps {
                match kind {
                    0 => {
                        let Some(&first) = live.iter().nth(index.index(live.len().max(1))) else {
                            continue;
                        };
                        let mut last = first;
                        while last < first + width && live.contains(&(last + 1)) {
                            last += 1;
                        }
                        body_index.release(Seq(first), Seq(last));
                        live.retain(|seq| !(first..=last).contains(seq));
                    }
                    1 => {
                        purged = purged.max(index.index(counts.len() + 1) as u64);
                        body_index.on_purged(purged);
                    }
                    _ => {
                        for (first, count) in body_index.compaction_candidates(1) {
                            let survivors: Vec<_> = (first.0..first.0 + u64::from(count))
                                .filter(|seq| live.contains(seq))
                                .map(|seq| {
                                    next_position += 1;
                                    (Seq(seq), Seq(next_position))
                                })
                                .collect();
                            body_index.on_compacted(first, &survivors);
                        }
                    }
                }
                for position in body_index.take_free() {
                    prop_assert!(freed.insert(position.0), "freed twice");
                }
                for &seq in &live {
                    let location = body_index.locate(Seq(seq)).expect("a live message has a location");
                    prop_assert!(!freed.contains(&location.position.0));
                }
            }
            for seq in live {
                body_index.release(Seq(seq), Seq(seq));
            }
            body_index.on_purged(counts.len() as u64);
            freed.extend(body_index.take_free().into_iter().map(|position| position.0));
            for index in 1..=counts.len() as u64 {
                prop_assert!(freed.contains(&index), "record {} is never freed", index);
            }
        }
    }
}
