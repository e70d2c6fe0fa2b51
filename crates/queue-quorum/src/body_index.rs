//! Index from a quorum queue's live messages to the journal records that hold their bodies.
//!
//! A Raft log entry holds many messages and is one journal record. After the entry is purged from
//! the log, the record remains as a *container* for as long as it has live messages. When few are
//! left, compaction moves each into its own record, so that disk usage stays proportional to the
//! queue's contents.
//!
//! Members purge and compact independently. A snapshot therefore lists every entry with live
//! messages, however they are stored, and each member matches its own records against that list.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};

use model::DecodeError;
use model::id::Seq;
use raft::api::{BodyRecord, BodySpan, EntryBodies};

use crate::entry_span::EntrySpan;

/// A container is compacted once at least `1 / COMPACTION_DIVISOR` of its messages are released.
const COMPACTION_DIVISOR: u64 = 2;

/// The messages of one log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Container {
    span: EntrySpan,
    live: u32,
    /// The record with the entry's payload. `None` after compaction, here or on the member that
    /// sent a snapshot, or if the record was released by an entry that is not applied yet.
    position: Option<Seq>,
    /// The record still belongs to the Raft log.
    in_log: bool,
    /// A read failed, so the container is excluded from compaction.
    unreadable: bool,
}

impl Container {
    /// The record's position, if the index may release the record.
    fn owned_position(&self) -> Option<Seq> {
        self.position.filter(|_| !self.in_log)
    }

    fn needs_compaction(&self) -> bool {
        let (count, live) = (u64::from(self.span.count), u64::from(self.live));
        self.owned_position().is_some()
            && !self.unreadable
            && live > 0
            && (count - live) * COMPACTION_DIVISOR >= count
    }
}

/// The location of a message body in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BodyLocation {
    /// The record's position in the keyspace.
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
    /// Keys of the containers that need compaction.
    candidates: BTreeSet<u64>,
    live_messages: u64,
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

    pub(crate) fn live_messages(&self) -> u64 {
        self.live_messages
    }

    /// The number of entries that have live messages or are still in the log.
    pub(crate) fn container_count(&self) -> u64 {
        self.by_first.len() as u64
    }

    /// Adds a committed entry.
    pub(crate) fn add_entry(&mut self, span: EntrySpan, position: Seq) {
        self.log.push_back((span.index, position, (span.count > 0).then_some(span.first.0)));
        self.add_container(span, span.count, Some(position));
    }

    fn add_container(&mut self, span: EntrySpan, live: u32, log_position: Option<Seq>) {
        if live > 0 {
            let (position, in_log) = (log_position, log_position.is_some());
            let container = Container { span, live, position, in_log, unreadable: false };
            self.by_first.insert(span.first.0, container);
            self.live_messages += u64::from(live);
        }
    }

    /// Adds a single-message record, and frees any earlier one for the same message.
    fn add_single(&mut self, seq: Seq, position: Seq) {
        self.free.extend(self.singles.insert(seq.0, position));
    }

    /// Replaces the record of a container, and frees the record that is no longer needed.
    fn set_record(&mut self, first: u64, position: Option<Seq>, in_log: bool) {
        let Some(container) = self.by_first.get_mut(&first) else {
            return self.free.extend(position.filter(|_| !in_log));
        };
        self.free.extend(container.owned_position());
        (container.position, container.in_log) = (position, in_log);
        self.on_container_changed(first);
    }

    /// Updates the compaction candidates, and frees the record and the container once they are
    /// unused.
    fn on_container_changed(&mut self, first: u64) {
        let Some(container) = self.by_first.get_mut(&first) else { return };
        // The messages of a damaged record are restored as single-message records.
        if container.owned_position().is_some()
            && self.singles.range(first..container.span.end()).count() >= container.live as usize
        {
            self.free.extend(container.position.take());
        }
        if container.needs_compaction() {
            self.candidates.insert(first);
        } else {
            self.candidates.remove(&first);
        }
        if container.live == 0 && !container.in_log {
            self.free.extend(container.position);
            self.by_first.remove(&first);
        }
    }

    /// Releases the messages `first..=last`. Each message must be released only once.
    pub(crate) fn release(&mut self, first: Seq, last: Seq) {
        let singles = self.singles.extract_if(first.0..=last.0, |_, _| true);
        self.free.extend(singles.map(|(_, position)| position));
        let mut changed = Vec::new();
        for (&start, container) in self.by_first.range_mut(..=last.0).rev() {
            let end = container.span.end() - 1;
            if end < first.0 {
                break;
            }
            let overlap = last.0.min(end) + 1 - first.0.max(start);
            let released = u32::try_from(overlap).unwrap_or(u32::MAX).min(container.live);
            container.live -= released;
            self.live_messages -= u64::from(released);
            if !container.in_log {
                changed.push(start);
            }
        }
        for start in changed {
            self.on_container_changed(start);
        }
    }

    /// Records that the log has been purged up to and including `index`.
    pub(crate) fn on_purged(&mut self, index: u64) {
        while self.log.front().is_some_and(|(entry_index, ..)| *entry_index <= index) {
            let Some((_, position, first)) = self.log.pop_front() else { return };
            match first.and_then(|first| self.by_first.get(&first)) {
                Some(container) if container.position == Some(position) => {
                    self.set_record(container.span.first.0, Some(position), false);
                }
                Some(_) | None => self.free.push(position),
            }
        }
    }

    /// Returns the location of a live message.
    pub(crate) fn locate(&self, seq: Seq) -> Option<BodyLocation> {
        if let Some(&position) = self.singles.get(&seq.0) {
            return Some(BodyLocation { position, ordinal: None });
        }
        let (&first, container) = self.by_first.range(..=seq.0).next_back()?;
        let (position, ordinal) = (container.position?, u32::try_from(seq.0 - first).ok()?);
        (ordinal < container.span.count)
            .then_some(BodyLocation { position, ordinal: Some(ordinal) })
    }

    /// Returns a container to compact that starts at or after `from`, as first sequence number and
    /// message count. The caller relocates the live messages and then calls [`Self::on_compacted`].
    pub(crate) fn compaction_candidate(&self, from: Seq) -> Option<(Seq, u32)> {
        let first = Seq(*self.candidates.range(from.0..).next()?);
        Some((first, self.count(first)?))
    }

    /// Number of messages, including released ones, in the container that starts at `first`.
    pub(crate) fn count(&self, first: Seq) -> Option<u32> {
        self.by_first.get(&first.0).map(|container| container.span.count)
    }

    /// Excludes a container from compaction, so that it does not block the others.
    pub(crate) fn mark_unreadable(&mut self, first: Seq) {
        if let Some(container) = self.by_first.get_mut(&first.0) {
            container.unreadable = true;
            self.on_container_changed(first.0);
        }
    }

    /// Replaces the record of a container with single-message records, given as sequence number and
    /// position. Frees those whose message has been released in the meantime.
    pub(crate) fn on_compacted(
        &mut self,
        first: Seq,
        relocated: impl IntoIterator<Item = (Seq, Seq)>,
        is_live: impl Fn(Seq) -> bool,
    ) {
        self.set_record(first.0, None, false);
        self.add_standalone_records(relocated, is_live);
    }

    /// Adds the single-message records of live messages, and frees the others.
    pub(crate) fn add_standalone_records(
        &mut self,
        records: impl IntoIterator<Item = (Seq, Seq)>,
        is_live: impl Fn(Seq) -> bool,
    ) {
        let mut changed = BTreeSet::new();
        for (seq, position) in records {
            if is_live(seq) {
                self.add_single(seq, position);
                changed.extend(self.by_first.range(..=seq.0).next_back().map(|(first, _)| *first));
            } else {
                self.free.push(position);
            }
        }
        for first in changed {
            self.on_container_changed(first);
        }
    }

    /// Takes the positions of the records that can be released, in ascending order.
    pub(crate) fn take_free(&mut self) -> Vec<Seq> {
        let mut free = std::mem::take(&mut self.free);
        free.sort_unstable();
        free
    }

    /// The entries with live messages, in log order.
    pub(crate) fn spans(&self) -> impl Iterator<Item = EntrySpan> {
        self.by_first
            .values()
            .filter(|container| container.live > 0)
            .map(|container| container.span)
    }

    /// Returns the records of the first entry in `indexes` that has live messages.
    pub(crate) fn export(&self, indexes: Range<u64>) -> Option<EntryBodies> {
        self.export_span(indexes).map(|(_, bodies)| bodies)
    }

    pub(crate) fn export_span(&self, indexes: Range<u64>) -> Option<(BodySpan, EntryBodies)> {
        // Log indexes ascend with the keys, so bisect the keys.
        let (mut low, mut high) = (0, *self.by_first.last_key_value()?.0 + 1);
        while low < high {
            let middle = u64::midpoint(low, high);
            match self.by_first.range(middle..).next() {
                Some((first, container)) if container.span.index < indexes.start => low = first + 1,
                Some(_) | None => high = middle,
            }
        }
        let containers = self.by_first.range(low..).map(|(_, container)| container);
        let Container { span, live, position, .. } = *containers
            .take_while(|container| container.span.index < indexes.end)
            .find(|container| container.live > 0)?;
        let singles = self.singles.range(span.first.0..span.end());
        let mut records: Vec<(u64, Seq)> =
            singles.map(|(&seq, &position)| (encode_body_key(Seq(seq), false), position)).collect();
        if let Some(position) = position.filter(|_| records.len() < live as usize) {
            records = vec![(encode_body_key(span.first, true), position)];
        }
        let EntrySpan { index, term, first, count } = span;
        Some((BodySpan { term, first, count }, EntryBodies { index, records }))
    }

    /// Rebuilds the index for a snapshot with the entries `spans` and the messages `live_ranges`.
    /// Of `records` and the records that the index owns, those without live messages are freed.
    /// Fails, without changing the index, if a live message is in no span.
    pub(crate) fn install(
        &mut self,
        spans: &[EntrySpan],
        mut records: Vec<BodyRecord>,
        live_ranges: impl Iterator<Item = RangeInclusive<Seq>>,
        is_live: impl Fn(Seq) -> bool,
    ) -> Result<(), DecodeError> {
        let mut live_counts = vec![0; spans.len()];
        for range in live_ranges {
            let (mut seq, end) = (range.start().0, range.end().0.saturating_add(1));
            while seq < end {
                let offset = spans.partition_point(|span| span.end() <= seq);
                let Some(span) = spans.get(offset).filter(|span| span.first.0 <= seq) else {
                    return Err(DecodeError("a live message belongs to no log entry"));
                };
                let next = end.min(span.end());
                live_counts[offset] += u32::try_from(next - seq).unwrap_or(span.count);
                seq = next;
            }
        }
        let Self { by_first, singles, free, .. } = std::mem::take(self);
        self.free = free;
        // The last of several copies is used. Keep the owned copy, which may be being read.
        let containers = by_first.into_values().filter_map(|container| {
            Some((encode_body_key(container.span.first, true), container.owned_position()?))
        });
        let singles =
            singles.into_iter().map(|(seq, position)| (encode_body_key(Seq(seq), false), position));
        let owned = containers.chain(singles);
        records.extend(owned.map(|(key, position)| BodyRecord::Standalone { key, position }));

        for (span, live) in spans.iter().zip(live_counts) {
            self.add_container(*span, live, None);
        }
        let mut singles = Vec::new();
        for record in records {
            match record {
                BodyRecord::Entry { index, term, position } => {
                    // Entries with the same index and term have the same payload. An entry of
                    // another term was never committed.
                    let id = |span: &EntrySpan| (span.index, span.term);
                    let offset = spans.binary_search_by_key(&(index, term), id).ok();
                    let first = offset.map(|offset| spans[offset].first.0);
                    self.log.push_back((index, position, first));
                    if let Some(first) = first {
                        self.set_record(first, Some(position), true);
                    }
                }
                BodyRecord::Standalone { key, position } => match decode_body_key(key) {
                    (first, true) => self.set_record(first.0, Some(position), false),
                    (seq, false) => singles.push((seq, position)),
                },
            }
        }
        self.add_standalone_records(singles, is_live);
        // The record of a restored entry follows those of later entries.
        self.log.make_contiguous().sort_by_key(|(index, ..)| *index);
        Ok(())
    }
}

/// Encodes the key that identifies a body record in compaction and snapshot transfer. The lowest
/// bit distinguishes a container from a single message.
pub(crate) fn encode_body_key(first: Seq, is_container: bool) -> u64 {
    (first.0 << 1) | u64::from(is_container)
}

pub(crate) fn decode_body_key(key: u64) -> (Seq, bool) {
    (Seq(key >> 1), key & 1 == 1)
}
