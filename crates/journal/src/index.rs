//! In-memory index: the location of every live record, and usage accounting per segment.
//!
//! ```text
//! keyspace ─ chunk (64 entries) ─ location: u64 ─┬─ segment slot         24 bits
//!                                                ├─ offset / 8           27 bits
//!                                                ├─ padded length / 8    12 bits, all ones: the
//!                                                │                       length is in `Segment`
//!                                                └─ shared               1 bit
//! ```
//!
//! A record costs 8 bytes plus 0.75 bytes of chunk overhead. Sequence numbers may be sparse,
//! because empty chunks are not allocated.
//!
//! A *tombstone* is any record that makes an earlier record dead: a release, a drop or a relocated
//! copy.
//!
//! Invariants: a segment's `live_records` and `live_bytes` are sums over the locations that point
//! into it. A segment with a tombstone for a record in segment S lists S in `tombstones_for` until
//! S is recycled.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use model::id::{KeyspaceId, Seq};

use crate::disk::File;
use crate::format::padded;
use crate::op::Key;

/// Sequence numbers per chunk.
const CHUNK_LEN: u64 = 64;
/// Size charged for a ref record, whose actual length is not tracked.
const REF_BYTES: u64 = 64;
const UNITS_UNKNOWN: u64 = 0xfff;

/// The number of a segment file, starting at 1.
pub(crate) type Slot = u32;
/// Allows 32 TiB at the default segment size. A [`Location`] could address 16 times as much.
pub(crate) const MAX_SLOT: Slot = (1 << 20) - 1;

/// The packed position of a record on disk (layout in the module docs). Zero means no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Location(u64);

impl Location {
    pub(crate) const NONE: Self = Self(0);

    fn new(slot: Slot, offset: u32, length: u64, shared: bool) -> Self {
        let units = (length / 8).min(UNITS_UNKNOWN);
        Self(u64::from(slot) << 40 | u64::from(offset / 8) << 13 | units << 1 | u64::from(shared))
    }

    pub(crate) fn slot(self) -> Slot {
        (self.0 >> 40) as Slot
    }

    pub(crate) fn offset(self) -> u32 {
        ((self.0 >> 13) as u32 & 0x7ff_ffff) * 8
    }

    /// Whether the location points to a shared body.
    pub(crate) fn is_shared(self) -> bool {
        self.0 & 1 != 0
    }

    pub(crate) fn is_at(self, slot: Slot, offset: u32) -> bool {
        self.slot() == slot && self.offset() == offset
    }

    pub(crate) fn is_none(self) -> bool {
        self.0 == 0
    }

    fn units(self) -> u64 {
        self.0 >> 1 & UNITS_UNKNOWN
    }
}

/// Lifecycle state of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum SegmentState {
    /// No such file.
    #[default]
    Absent,
    /// Preallocated and empty.
    Free,
    /// The writer is appending to the segment.
    Current,
    /// Closed for appends.
    Sealed,
    /// The segment worker is freeing, removing or creating the file. It has no live records.
    Retiring,
}

/// One segment file.
#[derive(Debug, Default)]
pub(crate) struct Segment {
    pub(crate) state: SegmentState,
    pub(crate) file: Option<Arc<dyn File>>,
    /// Length of the file.
    pub(crate) bytes: u64,
    pub(crate) generation: u64,
    pub(crate) seed: u32,
    /// Records at or after this offset are still in the write buffer.
    pub(crate) written: u32,
    /// Set if a live record is corrupt, unreadable or too large for the configured segment size.
    pub(crate) skip_compaction: bool,
    /// Set if even the record keys cannot be read, which rules out releasing the dead records
    /// again in a newer segment.
    pub(crate) unreadable: bool,
    /// Set by the scrub. The segment takes no more records, and is compacted and removed.
    pub(crate) damaged: bool,
    pub(crate) live_records: u64,
    pub(crate) live_bytes: u64,
    /// The last write that made a record in this segment obsolete. That write must be synced before
    /// the segment is freed.
    pub(crate) retire_after: u64,
    /// Sorted slots of the other segments for which this segment holds tombstones.
    pub(crate) tombstones_for: Vec<Slot>,
    /// Offset and padded length of each record of 32 KiB or more, sorted by offset.
    large_records: Vec<(u32, u32)>,
    /// Sorted by offset.
    shared_bodies: Vec<SharedBody>,
}

/// A body record that ref records point to.
#[derive(Debug, Clone, Copy)]
struct SharedBody {
    offset: u32,
    length: u32,
    ref_count: u32,
}

impl Segment {
    pub(crate) fn absent() -> Self {
        Self { written: u32::MAX, ..Self::default() }
    }

    pub(crate) fn is_free(&self) -> bool {
        self.state == SegmentState::Free && !self.damaged
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.state == SegmentState::Sealed
    }

    pub(crate) fn add_tombstone_for(&mut self, slot: Slot) {
        if let Err(pos) = self.tombstones_for.binary_search(&slot) {
            self.tombstones_for.insert(pos, slot);
        }
    }

    fn body_mut(&mut self, offset: u32) -> Option<&mut SharedBody> {
        let pos = self.shared_bodies.binary_search_by_key(&offset, |body| body.offset).ok()?;
        Some(&mut self.shared_bodies[pos])
    }

    fn record_len(&self, location: Location) -> u64 {
        if location.units() < UNITS_UNKNOWN {
            return location.units() * 8;
        }
        let offset = location.offset();
        let found = if location.is_shared() {
            self.shared_bodies
                .binary_search_by_key(&offset, |body| body.offset)
                .map(|pos| self.shared_bodies[pos].length)
        } else {
            self.large_records
                .binary_search_by_key(&offset, |&(offset, _)| offset)
                .map(|pos| self.large_records[pos].1)
        };
        u64::from(found.expect("the segment tracks the length of every large record"))
    }

    fn add(&mut self, location: Location, length: u64) {
        self.live_records += 1;
        let offset = location.offset();
        if location.is_shared() {
            let body = self.body_mut(offset).expect("a body is indexed before its refs");
            body.ref_count += 1;
            let first = body.ref_count == 1;
            self.live_bytes += REF_BYTES + if first { length } else { 0 };
            return;
        }
        self.live_bytes += length;
        if location.units() == UNITS_UNKNOWN {
            let length = u32::try_from(length).expect("records stay below 1 GiB");
            if let Err(pos) = self.large_records.binary_search_by_key(&offset, |record| record.0) {
                self.large_records.insert(pos, (offset, length));
            }
        }
    }

    fn remove(&mut self, location: Location) {
        self.live_records -= 1;
        if location.is_shared() {
            let body = self.body_mut(location.offset()).expect("the shared body is indexed");
            body.ref_count -= 1;
            let freed_bytes = if body.ref_count == 0 { u64::from(body.length) } else { 0 };
            self.live_bytes -= REF_BYTES + freed_bytes;
        } else {
            self.live_bytes -= self.record_len(location);
        }
    }

    fn heap_bytes(&self) -> usize {
        self.tombstones_for.capacity() * size_of::<Slot>()
            + self.large_records.capacity() * size_of::<(u32, u32)>()
            + self.shared_bodies.capacity() * size_of::<SharedBody>()
    }
}

#[derive(Debug)]
struct Chunk {
    /// The first sequence number divided by [`CHUNK_LEN`].
    number: u64,
    locations: Box<[Location; CHUNK_LEN as usize]>,
    /// Location of the latest metadata update of each record.
    meta_updates: Option<Box<[Location; CHUNK_LEN as usize]>>,
    records: u32,
}

impl Chunk {
    fn take_meta_update(&mut self, pos: usize) -> Location {
        let Some(updates) = &mut self.meta_updates else { return Location::NONE };
        std::mem::take(&mut updates[pos])
    }
}

/// One keyspace's records.
#[derive(Debug)]
pub(crate) struct IndexedKeyspace {
    pub(crate) id: KeyspaceId,
    /// The highest sequence number seen, including released records.
    pub(crate) highest_seq: u64,
    pub(crate) records: u64,
    /// Non-empty chunks, sorted by number.
    chunks: VecDeque<Chunk>,
    /// One-based position of this keyspace in the writer's `ReleaseBatch`, or 0 if absent.
    pub(crate) release_batch_pos: u32,
}

impl IndexedKeyspace {
    fn new(id: KeyspaceId) -> Self {
        Self { id, highest_seq: 0, records: 0, chunks: VecDeque::new(), release_batch_pos: 0 }
    }

    /// Returns the position of chunk `number`, or its insertion point as the error.
    fn find_chunk(&self, number: u64) -> Result<usize, usize> {
        let (Some(front), Some(back)) = (self.chunks.front(), self.chunks.back()) else {
            return Err(0);
        };
        if back.number == number {
            return Ok(self.chunks.len() - 1);
        }
        if back.number < number {
            return Err(self.chunks.len());
        }
        if number < front.number {
            return Err(0);
        }
        // Index directly if the keyspace has no gaps; otherwise use binary search.
        let guess = usize::try_from(number - front.number).unwrap_or(usize::MAX);
        if self.chunks.get(guess).is_some_and(|chunk| chunk.number == number) {
            return Ok(guess);
        }
        self.chunks.binary_search_by_key(&number, |chunk| chunk.number)
    }

    fn entry_mut(&mut self, seq: u64) -> (&mut Chunk, usize) {
        let number = seq / CHUNK_LEN;
        let pos = self.find_chunk(number).unwrap_or_else(|pos| {
            let locations = Box::new([Location::NONE; CHUNK_LEN as usize]);
            self.chunks.insert(pos, Chunk { number, locations, meta_updates: None, records: 0 });
            pos
        });
        (&mut self.chunks[pos], (seq % CHUNK_LEN) as usize)
    }

    pub(crate) fn location(&self, seq: u64) -> Location {
        let Ok(pos) = self.find_chunk(seq / CHUNK_LEN) else { return Location::NONE };
        self.chunks[pos].locations[(seq % CHUNK_LEN) as usize]
    }

    pub(crate) fn meta_update_location(&self, seq: u64) -> Location {
        let Ok(pos) = self.find_chunk(seq / CHUNK_LEN) else { return Location::NONE };
        let Some(updates) = &self.chunks[pos].meta_updates else { return Location::NONE };
        updates[(seq % CHUNK_LEN) as usize]
    }

    /// Returns the first record whose sequence number is at least `from`.
    pub(crate) fn first_from(&self, from: u64) -> Option<(u64, Location)> {
        let (Ok(mut pos) | Err(mut pos)) = self.find_chunk(from / CHUNK_LEN);
        let mut chunk_pos = if self.chunks.get(pos)?.number == from / CHUNK_LEN {
            (from % CHUNK_LEN) as usize
        } else {
            0
        };
        loop {
            let chunk = self.chunks.get(pos)?;
            for (index, &location) in chunk.locations.iter().enumerate().skip(chunk_pos) {
                if !location.is_none() {
                    return Some((chunk.number * CHUNK_LEN + index as u64, location));
                }
            }
            pos += 1;
            chunk_pos = 0;
        }
    }

    fn heap_bytes(&self) -> usize {
        let meta_updates = self.chunks.iter().filter(|chunk| chunk.meta_updates.is_some()).count();
        self.chunks.capacity() * size_of::<Chunk>()
            + (self.chunks.len() + meta_updates) * (CHUNK_LEN as usize * size_of::<Location>() + 16)
    }
}

/// All keyspaces and segments of a journal.
#[derive(Debug, Default)]
pub(crate) struct Index {
    keyspaces: Vec<IndexedKeyspace>,
    by_id: HashMap<KeyspaceId, u32>,
    /// Reusable positions in `keyspaces`.
    free_slots: Vec<u32>,
    last_lookup: Option<(KeyspaceId, u32)>,
    /// Indexed by slot. Slot 0 is unused.
    pub(crate) segments: Vec<Segment>,
    /// Sequence number of the write being assembled.
    pub(crate) write_seq: u64,
    pub(crate) live_records: u64,
    /// Set when a segment loses its last live record.
    pub(crate) segment_emptied: bool,
    /// See [`Journal::set_space_short`](crate::journal::Journal::set_space_short).
    pub(crate) is_space_short: bool,
    /// Number of corrupt records encountered.
    pub(crate) quarantined: u64,
    /// Damaged live records that the listener has not been notified of.
    pub(crate) damaged_records: BTreeSet<Key>,
}

impl Index {
    pub(crate) fn new() -> Self {
        Self { segments: vec![Segment::absent()], write_seq: 1, ..Self::default() }
    }

    /// Returns the position of the keyspace in `keyspaces`, and caches the lookup.
    pub(crate) fn find_keyspace(&mut self, id: KeyspaceId) -> Option<u32> {
        if let Some((_, keyspace_index)) = self.last_lookup.filter(|&(cached, _)| cached == id) {
            return Some(keyspace_index);
        }
        let keyspace_index = *self.by_id.get(&id)?;
        self.last_lookup = Some((id, keyspace_index));
        Some(keyspace_index)
    }

    fn find_or_add(&mut self, id: KeyspaceId) -> u32 {
        if let Some(keyspace_index) = self.find_keyspace(id) {
            return keyspace_index;
        }
        let keyspace_index = if let Some(keyspace_index) = self.free_slots.pop() {
            self.keyspaces[keyspace_index as usize] = IndexedKeyspace::new(id);
            keyspace_index
        } else {
            self.keyspaces.push(IndexedKeyspace::new(id));
            u32::try_from(self.keyspaces.len() - 1).expect("fewer than four billion keyspaces")
        };
        self.by_id.insert(id, keyspace_index);
        self.last_lookup = Some((id, keyspace_index));
        keyspace_index
    }

    pub(crate) fn keyspace(&self, keyspace_index: u32) -> &IndexedKeyspace {
        &self.keyspaces[keyspace_index as usize]
    }

    pub(crate) fn keyspace_mut(&mut self, keyspace_index: u32) -> &mut IndexedKeyspace {
        &mut self.keyspaces[keyspace_index as usize]
    }

    /// Keyspaces in the order of their ids.
    pub(crate) fn sorted_keyspaces(&self) -> Vec<&IndexedKeyspace> {
        let mut keyspaces: Vec<_> = self.by_id.values().map(|&pos| self.keyspace(pos)).collect();
        keyspaces.sort_by_key(|keyspace| keyspace.id);
        keyspaces
    }

    pub(crate) fn location(&self, (keyspace, seq): Key) -> Location {
        self.by_id.get(&keyspace).map_or(Location::NONE, |&pos| self.keyspace(pos).location(seq.0))
    }

    pub(crate) fn meta_update_location(&self, (keyspace, seq): Key) -> Location {
        self.by_id
            .get(&keyspace)
            .map_or(Location::NONE, |&pos| self.keyspace(pos).meta_update_location(seq.0))
    }

    /// Reports the live records whose payload or latest metadata update `is_damaged`. Visits the
    /// whole index.
    pub(crate) fn report_damage(&mut self, is_damaged: impl Fn(Location) -> bool) {
        for keyspace in &self.keyspaces {
            for chunk in &keyspace.chunks {
                for locations in std::iter::once(&chunk.locations).chain(&chunk.meta_updates) {
                    let damaged = (0..CHUNK_LEN).filter(|pos| is_damaged(locations[*pos as usize]));
                    let key = |pos| (keyspace.id, Seq(chunk.number * CHUNK_LEN + pos));
                    self.damaged_records.extend(damaged.map(key));
                }
            }
        }
    }

    /// Whether the record at `location` has been written to its file.
    pub(crate) fn is_written(&self, location: Location) -> bool {
        location.offset() < self.segments[location.slot() as usize].written
    }

    /// Returns the padded length of the record at `location`.
    pub(crate) fn record_len(&self, location: Location) -> u64 {
        self.segments[location.slot() as usize].record_len(location)
    }

    /// Marks the record at `location` as dead because of a tombstone in `tombstone_slot`.
    ///
    /// A metadata update needs no tombstone, so callers pass its own slot: on replay, a stale
    /// update either finds no record or precedes its replacement.
    fn mark_dead(
        segments: &mut [Segment],
        segment_emptied: &mut bool,
        write_seq: u64,
        tombstone_slot: Slot,
        location: Location,
    ) {
        let slot = location.slot();
        let segment = &mut segments[slot as usize];
        segment.remove(location);
        segment.retire_after = write_seq;
        *segment_emptied |= segment.live_records == 0;
        if slot != tombstone_slot {
            segments[tombstone_slot as usize].add_tombstone_for(slot);
        }
    }

    fn set(&mut self, key: Key, location: Location, length: u64) {
        self.segments[location.slot() as usize].add(location, length);
        let keyspace_index = self.find_or_add(key.0);
        let keyspace = &mut self.keyspaces[keyspace_index as usize];
        keyspace.highest_seq = keyspace.highest_seq.max(key.1.0);
        let (chunk, chunk_pos) = keyspace.entry_mut(key.1.0);
        let old = std::mem::replace(&mut chunk.locations[chunk_pos], location);
        if old.is_none() {
            chunk.records += 1;
            keyspace.records += 1;
            self.live_records += 1;
            return;
        }
        let update = chunk.take_meta_update(chunk_pos);
        let Self { segments, segment_emptied, write_seq, .. } = self;
        Self::mark_dead(segments, segment_emptied, *write_seq, location.slot(), old);
        if !update.is_none() {
            Self::mark_dead(segments, segment_emptied, *write_seq, update.slot(), update);
        }
    }

    /// Indexes a put, replacing any older record with the same key and its metadata update.
    /// `length` may or may not include padding.
    pub(crate) fn insert_put(&mut self, key: Key, slot: Slot, offset: u32, length: usize) {
        let length = padded(length) as u64;
        self.set(key, Location::new(slot, offset, length, false), length);
    }

    /// Registers a shared body for later calls to [`Index::insert_ref`].
    pub(crate) fn insert_body(&mut self, slot: Slot, offset: u32, length: usize) {
        let length = u32::try_from(padded(length)).expect("records stay below 1 GiB");
        let shared = &mut self.segments[slot as usize].shared_bodies;
        if let Err(pos) = shared.binary_search_by_key(&offset, |body| body.offset) {
            shared.insert(pos, SharedBody { offset, length, ref_count: 0 });
        }
    }

    /// Indexes a ref. Returns `false` if there is no body at `body_offset`.
    pub(crate) fn insert_ref(&mut self, key: Key, slot: Slot, body_offset: u32) -> bool {
        let Some(body) = self.segments[slot as usize].body_mut(body_offset) else { return false };
        let length = u64::from(body.length);
        self.set(key, Location::new(slot, body_offset, length, true), length);
        true
    }

    /// Indexes a metadata update. Returns `false` and changes nothing if the record does not exist.
    pub(crate) fn insert_meta_update(
        &mut self,
        key: Key,
        slot: Slot,
        offset: u32,
        length: usize,
    ) -> bool {
        let Some(keyspace_index) = self.find_keyspace(key.0) else { return false };
        let keyspace = &mut self.keyspaces[keyspace_index as usize];
        let Ok(pos) = keyspace.find_chunk(key.1.0 / CHUNK_LEN) else { return false };
        let chunk = &mut keyspace.chunks[pos];
        let chunk_pos = (key.1.0 % CHUNK_LEN) as usize;
        if chunk.locations[chunk_pos].is_none() {
            return false;
        }
        let length = padded(length) as u64;
        let location = Location::new(slot, offset, length, false);
        let meta_updates = chunk
            .meta_updates
            .get_or_insert_with(|| Box::new([Location::NONE; CHUNK_LEN as usize]));
        let old = std::mem::replace(&mut meta_updates[chunk_pos], location);
        self.segments[slot as usize].add(location, length);
        if !old.is_none() {
            let Self { segments, segment_emptied, write_seq, .. } = self;
            Self::mark_dead(segments, segment_emptied, *write_seq, old.slot(), old);
        }
        true
    }

    /// Removes the records in `first..=last` and returns their count.
    pub(crate) fn release(
        &mut self,
        keyspace: KeyspaceId,
        first: Seq,
        last: Seq,
        tombstone_slot: Slot,
    ) -> u64 {
        let Some(keyspace_index) = self.find_keyspace(keyspace) else { return 0 };
        let keyspace = &mut self.keyspaces[keyspace_index as usize];
        let Self { segments, segment_emptied, write_seq, .. } = self;
        let mut released = 0;
        let (Ok(mut pos) | Err(mut pos)) = keyspace.find_chunk(first.0 / CHUNK_LEN);
        while let Some(chunk) = keyspace.chunks.get_mut(pos) {
            let start = chunk.number * CHUNK_LEN;
            if start > last.0 {
                break;
            }
            let from = first.0.saturating_sub(start) as usize;
            let to = (last.0 - start).min(CHUNK_LEN - 1) as usize;
            for chunk_pos in from..=to {
                let location = std::mem::take(&mut chunk.locations[chunk_pos]);
                if location.is_none() {
                    continue;
                }
                Self::mark_dead(segments, segment_emptied, *write_seq, tombstone_slot, location);
                let update = chunk.take_meta_update(chunk_pos);
                if !update.is_none() {
                    Self::mark_dead(segments, segment_emptied, *write_seq, update.slot(), update);
                }
                chunk.records -= 1;
                released += 1;
            }
            if chunk.records == 0 {
                keyspace.chunks.remove(pos);
            } else {
                pos += 1;
            }
        }
        if keyspace.chunks.is_empty() && keyspace.chunks.capacity() > 64 {
            keyspace.chunks = VecDeque::new();
        }
        keyspace.records -= released;
        self.live_records -= released;
        released
    }

    /// Removes a keyspace and returns its record count.
    pub(crate) fn drop_keyspace(&mut self, id: KeyspaceId, tombstone_slot: Slot) -> u64 {
        let released = self.release(id, Seq(0), Seq(u64::MAX), tombstone_slot);
        if let Some(keyspace_index) = self.find_keyspace(id) {
            self.by_id.remove(&id);
            self.keyspaces[keyspace_index as usize] = IndexedKeyspace::new(id);
            self.free_slots.push(keyspace_index);
            self.last_lookup = None;
        }
        released
    }

    /// Clears the accounting for a segment whose file has been freed.
    pub(crate) fn on_retired(&mut self, slot: Slot) {
        for segment in &mut self.segments {
            segment.tombstones_for.retain(|&other| other != slot);
        }
        let segment = &mut self.segments[slot as usize];
        assert_eq!(segment.live_records, 0, "a segment with live records was freed");
        segment.tombstones_for = Vec::new();
        segment.large_records = Vec::new();
        segment.shared_bodies = Vec::new();
        segment.retire_after = 0;
        segment.live_bytes = 0;
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.live_bytes).sum()
    }

    /// Estimated heap usage of the index.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.keyspaces.iter().map(IndexedKeyspace::heap_bytes).sum::<usize>()
            + self.keyspaces.capacity() * size_of::<IndexedKeyspace>()
            + self.by_id.capacity() * 24
            + self.segments.iter().map(Segment::heap_bytes).sum::<usize>()
            + self.segments.capacity() * size_of::<Segment>()
    }
}
