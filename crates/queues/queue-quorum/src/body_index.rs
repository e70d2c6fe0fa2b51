//! Index from a quorum queue's live messages to the journal records that hold their bodies.
//!
//! A Raft log entry holds many messages and is one journal record. After the entry is purged from
//! the log, the record remains as a *container* for as long as it has live messages. When few are
//! left, compaction moves each into its own record, so that disk usage stays proportional to the
//! queue's contents.
//!
//! A slow publisher creates an entry for each message, so the index is packed.
//!
//! Members purge and compact independently. A snapshot therefore lists every entry with live
//! messages, however they are stored, and each member matches its own records against that list.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use model::DecodeError;
use model::id::Seq;
use model::packed::{PackedMap, Row};
use raft::api::{BodyRecord, BodyRecords, BodySpan, EntryBodies};

use crate::entry_span::{EntrySpan, EntrySpans};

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

impl Row<6> for Container {
    fn to_columns(self) -> [u64; 6] {
        let [first, index, count, term] = self.span.to_columns();
        let flags = u64::from(self.in_log) | u64::from(self.unreadable) << 1;
        let released = count - u64::from(self.live);
        [first, index, self.position.map_or(0, |it| it.0 + 1), count, released << 2 | flags, term]
    }

    fn from_columns([first, index, position, count, state, term]: [u64; 6]) -> Self {
        let span = EntrySpan::from_columns([first, index, count, term]);
        let live = span.count.saturating_sub(u32::try_from(state >> 2).unwrap_or(u32::MAX));
        let position = position.checked_sub(1).map(Seq);
        Self { span, live, position, in_log: state & 1 != 0, unreadable: state & 2 != 0 }
    }
}

/// The containers at one time. Cheap to take from a [`BodyIndex`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Containers(PackedMap<Container, 6>);

impl Containers {
    /// The entries with live messages, in log order.
    pub(crate) fn spans(&self) -> impl Iterator<Item = EntrySpan> {
        self.0.iter().filter(|container| container.live > 0).map(|container| container.span)
    }
}

impl Container {
    /// The record's position, if the index may release the record.
    fn owned_position(&self) -> Option<Seq> {
        self.position.filter(|_| !self.in_log)
    }

    fn locate(&self, seq: Seq) -> Option<BodyLocation> {
        let ordinal = u32::try_from(seq.0.checked_sub(self.span.first.0)?).ok()?;
        (ordinal < self.span.count)
            .then_some(BodyLocation { position: self.position?, ordinal: Some(ordinal) })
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
    by_first: PackedMap<Container, 6>,
    /// Sequence number and position of each single-message record.
    singles: PackedMap<[u64; 2], 2>,
    /// Entries not yet purged: log index, position and first sequence number, or 0.
    log: PackedMap<[u64; 3], 3, 2>,
    /// Keys of the containers that need compaction.
    candidates: BTreeSet<u64>,
    live_messages: u64,
    /// Positions of records that can be released.
    free: Vec<Seq>,
    /// Total size of the live bodies, as last reported by the replica.
    body_bytes: u64,
    /// Whether the queue has message groups, as last reported by the replica.
    pub(crate) has_groups: bool,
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
        self.by_first.len()
    }

    /// Adds a committed entry.
    pub(crate) fn add_entry(&mut self, span: EntrySpan, position: Seq) {
        self.log.insert([span.index, position.0, if span.count > 0 { span.first.0 } else { 0 }]);
        if span.count > 0 {
            let (live, position) = (span.count, Some(position));
            self.by_first.insert(Container {
                span,
                live,
                position,
                in_log: true,
                unreadable: false,
            });
            self.live_messages += u64::from(live);
        }
    }

    /// The single-message records of the messages `seqs`, as sequence number and position.
    fn singles_in(&self, seqs: Range<u64>) -> impl Iterator<Item = [u64; 2]> {
        self.singles.iter_from([seqs.start]).take_while(move |[seq, _]| *seq < seqs.end)
    }

    fn store(&mut self, container: Container) {
        match self.on_changed(container) {
            Some(container) => self.by_first.insert(container),
            None => self.by_first.remove([container.span.first.0]),
        };
    }

    /// Updates the compaction candidates, and frees the record of a container once it is unused.
    /// Returns the container, unless that is unused too.
    fn on_changed(&mut self, mut container: Container) -> Option<Container> {
        let (first, end) = (container.span.first.0, container.span.end());
        // The messages of a damaged record are restored as single-message records.
        if container.owned_position().is_some()
            && self.singles_in(first..end).count() >= container.live as usize
        {
            self.free.extend(container.position.take());
        }
        if container.needs_compaction() {
            self.candidates.insert(first);
        } else {
            self.candidates.remove(&first);
        }
        (container.live > 0 || container.in_log).then_some(container)
    }

    /// Releases the messages of ascending, inclusive ranges. Each message must be released only once.
    pub(crate) fn release(&mut self, ranges: &[(Seq, Seq)]) {
        // Storing a container encodes its block again, so it collects all its ranges first.
        let mut open: Option<Container> = None;
        for &(Seq(first), Seq(last)) in ranges.iter().rev() {
            while let Some([seq, position]) = self.singles.floor([last]).filter(|it| it[0] >= first)
            {
                self.singles.remove([seq]);
                self.free.push(Seq(position));
            }
            let mut next = Some(last);
            while let Some(at) = next {
                if let Some(done) = open.take_if(|it| it.span.first.0 > at) {
                    self.store(done);
                }
                let found = open.or_else(|| self.by_first.floor([at]));
                let Some(mut container) = found.filter(|it| it.span.end() > first) else { break };
                let (start, end) = (container.span.first.0, container.span.end() - 1);
                let overlap = last.min(end) + 1 - first.max(start);
                let released = u32::try_from(overlap).unwrap_or(u32::MAX).min(container.live);
                container.live -= released;
                self.live_messages -= u64::from(released);
                (open, next) = (Some(container), (start > first).then(|| start - 1));
            }
        }
        if let Some(done) = open {
            self.store(done);
        }
    }

    /// Records that the log has been purged up to and including `index`.
    pub(crate) fn on_purged(&mut self, index: u64) {
        // The first sequence number of each purged entry, by position.
        let mut purged = BTreeMap::new();
        self.log.update_range([0, 0]..=[index, u64::MAX], |[_, position, first]| {
            purged.insert(Seq(position), first);
            None
        });
        let firsts = || purged.values().copied().filter(|first| *first > 0);
        if let (Some(low), Some(high)) = (firsts().min(), firsts().max()) {
            let mut by_first = std::mem::take(&mut self.by_first);
            by_first.update_range([low]..=[high], |container| {
                match container.position.and_then(|position| purged.remove(&position)) {
                    Some(_) => self.on_changed(Container { in_log: false, ..container }),
                    None => Some(container),
                }
            });
            self.by_first = by_first;
        }
        self.free.extend(purged.into_keys());
    }

    /// Returns the location of a live message.
    pub(crate) fn locate(&self, seq: Seq) -> Option<BodyLocation> {
        if let Some([_, position]) = self.singles.get([seq.0]) {
            return Some(BodyLocation { position: Seq(position), ordinal: None });
        }
        self.by_first.floor([seq.0])?.locate(seq)
    }

    /// Returns a function like [`Self::locate`] that is faster for consecutive messages.
    pub(crate) fn locator(&self) -> impl FnMut(Seq) -> Option<BodyLocation> {
        let mut last: Option<Container> = None;
        move |seq| {
            if !self.singles.is_empty() {
                return self.locate(seq);
            }
            last.and_then(|container| container.locate(seq)).or_else(|| {
                last = self.by_first.floor([seq.0]);
                last?.locate(seq)
            })
        }
    }

    /// Returns a container to compact that starts at or after `from`, as first sequence number and
    /// message count. The caller relocates the live messages and then calls [`Self::on_compacted`].
    pub(crate) fn compaction_candidate(&self, from: Seq) -> Option<(Seq, u32)> {
        let first = Seq(*self.candidates.range(from.0..).next()?);
        Some((first, self.count(first)?))
    }

    /// Number of messages, including released ones, in the container that starts at `first`.
    pub(crate) fn count(&self, first: Seq) -> Option<u32> {
        self.by_first.get([first.0]).map(|container| container.span.count)
    }

    /// Excludes a container from compaction, so that it does not block the others.
    pub(crate) fn mark_unreadable(&mut self, first: Seq) {
        if let Some(container) = self.by_first.get([first.0]) {
            self.store(Container { unreadable: true, ..container });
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
        if let Some(container) = self.by_first.get([first.0]) {
            self.free.extend(container.owned_position());
            self.store(Container { position: None, in_log: false, ..container });
        }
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
                self.free.extend(self.singles.insert([seq.0, position.0]).map(|[_, old]| Seq(old)));
                changed.extend(self.by_first.floor([seq.0]).map(|container| container.span.first));
            } else {
                self.free.push(position);
            }
        }
        for first in changed {
            if let Some(container) = self.by_first.get([first.0]) {
                self.store(container);
            }
        }
    }

    /// Takes the positions of the records that can be released, in ascending order.
    pub(crate) fn take_free(&mut self) -> Vec<Seq> {
        let mut free = std::mem::take(&mut self.free);
        free.sort_unstable();
        free
    }

    pub(crate) fn containers(&self) -> Containers {
        Containers(self.by_first.clone())
    }

    /// Returns the records of the first entry in `indexes` that has live messages.
    pub(crate) fn export(&self, indexes: Range<u64>) -> Option<EntryBodies> {
        self.export_span(indexes).map(|(_, bodies)| bodies)
    }

    pub(crate) fn export_span(&self, indexes: Range<u64>) -> Option<(BodySpan, EntryBodies)> {
        let containers = self.by_first.iter_after(|it: Container| it.span.index < indexes.start);
        let Container { span, live, position, .. } = containers
            .take_while(|container| container.span.index < indexes.end)
            .find(|container| container.live > 0)?;
        let singles = self.singles_in(span.first.0..span.end());
        let mut records: Vec<(u64, Seq)> = singles
            .map(|[seq, position]| (encode_body_key(Seq(seq), false), Seq(position)))
            .collect();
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
        spans: &EntrySpans,
        records: &BodyRecords,
        live_ranges: impl Iterator<Item = RangeInclusive<Seq>>,
        is_live: impl Fn(Seq) -> bool,
    ) -> Result<(), DecodeError> {
        let live = count_live(spans, live_ranges)?;
        let old = std::mem::take(self);
        self.free = old.free;
        // The last of several copies is used. Keep the owned copy, which may be being read.
        let containers = old.by_first.iter().filter_map(|container| {
            Some((encode_body_key(container.span.first, true), container.owned_position()?))
        });
        let singles =
            old.singles.iter().map(|[seq, at]| (encode_body_key(Seq(seq), false), Seq(at)));
        let owned = containers.chain(singles);
        let owned = owned.map(|(key, position)| BodyRecord::Standalone { key, position });

        // Entries with the same index and term have the same payload. An entry of another term was
        // never committed.
        let by_id: PackedMap<[u64; 3], 3, 2> =
            spans.iter().map(|span| [span.index, span.term, span.first.0]).collect();
        // Appending to a packed map is much faster than changing its rows, so the records are first
        // sorted by container: first sequence number, position, and 1 for a record of the log.
        let (mut found, mut singles) = (PackedMap::<[u64; 3], 3>::default(), Vec::new());
        let owned_position =
            |[_, position, in_log]: [u64; 3]| (in_log == 0).then_some(Seq(position));
        for record in records.iter().chain(owned) {
            let replaced = match record {
                BodyRecord::Entry { index, term, position } => {
                    let first = by_id.get([index, term]).map(|[.., first]| first);
                    self.log.insert([index, position.0, first.unwrap_or(0)]);
                    first.and_then(|first| found.insert([first, position.0, 1]))
                }
                BodyRecord::Standalone { key, position } => match decode_body_key(key) {
                    (first, true) => found.insert([first.0, position.0, 0]),
                    (seq, false) => {
                        singles.push((seq, position));
                        None
                    }
                },
            };
            self.free.extend(replaced.and_then(owned_position));
        }
        let mut found = found.iter().peekable();
        for mut container in live.iter() {
            while let Some(row) = found.next_if(|[first, ..]| *first <= container.span.first.0) {
                if row[0] == container.span.first.0 {
                    (container.position, container.in_log) = (Some(Seq(row[1])), row[2] == 1);
                } else {
                    self.free.extend(owned_position(row));
                }
            }
            self.live_messages += u64::from(container.live);
            self.store(container);
        }
        self.free.extend(found.filter_map(owned_position));
        self.add_standalone_records(singles, is_live);
        Ok(())
    }
}

/// Returns a container without a record for each span that has some of the messages `live_ranges`.
fn count_live(
    spans: &EntrySpans,
    live_ranges: impl Iterator<Item = RangeInclusive<Seq>>,
) -> Result<PackedMap<Container, 6>, DecodeError> {
    let (mut containers, mut current) = (PackedMap::default(), None::<Container>);
    for range in live_ranges {
        let (mut seq, end) = (range.start().0, range.end().0.saturating_add(1));
        while seq < end {
            let contains = |span: &EntrySpan| (span.first.0..span.end()).contains(&seq);
            containers.extend(current.take_if(|container| !contains(&container.span)));
            let container = if let Some(container) = &mut current {
                container
            } else {
                let span = spans.floor([seq]).filter(contains);
                let span = span.ok_or(DecodeError("a live message belongs to no log entry"))?;
                let new =
                    Container { span, live: 0, position: None, in_log: false, unreadable: false };
                current.insert(containers.get([span.first.0]).unwrap_or(new))
            };
            let next = end.min(container.span.end());
            let added = u32::try_from(next - seq).unwrap_or(u32::MAX);
            container.live = container.live.saturating_add(added).min(container.span.count);
            seq = next;
        }
    }
    containers.extend(current);
    Ok(containers)
}

/// Encodes the key that identifies a body record in compaction and snapshot transfer. The lowest
/// bit distinguishes a container from a single message.
pub(crate) fn encode_body_key(first: Seq, is_container: bool) -> u64 {
    (first.0 << 1) | u64::from(is_container)
}

pub(crate) fn decode_body_key(key: u64) -> (Seq, bool) {
    (Seq(key >> 1), key & 1 == 1)
}
