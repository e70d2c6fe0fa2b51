//! In-memory index: which segment holds each live record, and usage accounting per segment.
//!
//! ```text
//! keyspace ─ (page, segment) ─ bitmap of the live records
//! segment ── page ─ table, in the segment's summary: the offset, length and metadata of each record
//! ```
//!
//! Each page costs about 130 bytes for each segment that has records of it, which is half a byte per
//! record of a full page. [`crate::table`] reads the tables.
//!
//! A *tombstone* is any record that makes an earlier record dead: a release, a drop or a relocated
//! copy.
//!
//! Invariants: a key is live in at most one segment per layer, and a segment's `live_records` is the
//! sum over its bitmaps. A segment with a tombstone for a record in segment S lists S in
//! `tombstones_for` until S is recycled.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use model::id::{KeyspaceId, Seq};

use crate::disk::File;
use crate::op::Key;
use crate::summary::{
    Bitmap, Layer, PAGE_LEN, PageId, Row, StoredTable, Summary, SummaryBuilder, Usage,
};

/// The memory of a bitmap with its key, in a tree whose nodes are about half full.
const BITMAP_BYTES: usize = 90;

/// The number of a segment file, starting at 1.
pub(crate) type Slot = u32;
/// Allows 32 TiB at the default segment size.
pub(crate) const MAX_SLOT: Slot = (1 << 20) - 1;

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

/// Where the tables of a segment are.
#[derive(Debug)]
pub(crate) enum Tables {
    InMemory(SummaryBuilder),
    /// Sorted by page.
    OnDisk(Box<[StoredTable]>),
}

impl Default for Tables {
    fn default() -> Self {
        Self::InMemory(SummaryBuilder::default())
    }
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
    /// The file is known to have been written up to this offset, in any generation. The rest may
    /// only be allocated.
    pub(crate) filled: u64,
    /// Set if a live record is corrupt, unreadable or too large for the configured segment size.
    pub(crate) skip_compaction: bool,
    /// Set if even the record keys cannot be read, which rules out releasing the dead records
    /// again in a newer segment.
    pub(crate) unreadable: bool,
    /// The segment takes no more records, and is compacted and removed.
    pub(crate) damaged: bool,
    /// Includes metadata updates.
    pub(crate) live_records: u64,
    pub(crate) usage: Usage,
    /// The last write that made a record in this segment obsolete. That write must be synced before
    /// the segment is freed.
    pub(crate) retire_after: u64,
    /// Sorted slots of the other segments for which this segment holds tombstones.
    pub(crate) tombstones_for: Vec<Slot>,
    pub(crate) tables: Tables,
    /// The result of a scan that met read errors, and how often it has been used.
    pub(crate) partial_scan: Option<Box<(SummaryBuilder, u32)>>,
    /// The offset of the last shared body that `usage` has counted.
    last_body: u32,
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

    /// The summary of a segment that is being written or scanned.
    pub(crate) fn builder(&mut self) -> &mut SummaryBuilder {
        match &mut self.tables {
            Tables::InMemory(builder) => builder,
            Tables::OnDisk(_) => panic!("a segment with a stored summary takes no records"),
        }
    }

    /// The pages that have a table in this segment.
    pub(crate) fn pages(&self) -> Vec<PageId> {
        match &self.tables {
            Tables::InMemory(builder) => builder.pages().collect(),
            Tables::OnDisk(tables) => tables.iter().map(|table| table.page).collect(),
        }
    }

    /// Switches to the tables of `summary`, which has been written after the records.
    pub(crate) fn use_stored(&mut self, summary: &Summary) {
        self.tables = Tables::OnDisk(summary.tables(self.written).collect());
    }

    /// Sets the size of the live records from that of `records` of them.
    pub(crate) fn scale_usage(&mut self, bytes: u64, records: u64) {
        self.usage.bytes = bytes.saturating_mul(self.live_records) / records.max(1);
        self.usage.is_estimate =
            self.live_records > 0 && (self.usage.is_estimate || records != self.live_records);
    }

    fn heap_bytes(&self) -> usize {
        let tables = match &self.tables {
            Tables::InMemory(builder) => builder.heap_bytes(),
            Tables::OnDisk(tables) => size_of_val(&**tables),
        };
        tables + self.tombstones_for.capacity() * size_of::<Slot>()
    }
}

/// Non-empty bitmaps by page number and segment.
type Pages = BTreeMap<(u64, Slot), Bitmap>;

fn keys_of_pages(numbers: RangeInclusive<u64>) -> RangeInclusive<(u64, Slot)> {
    (*numbers.start(), 0)..=(*numbers.end(), MAX_SLOT)
}

/// One keyspace's records.
#[derive(Debug)]
pub(crate) struct IndexedKeyspace {
    pub(crate) id: KeyspaceId,
    /// The highest sequence number seen, including released records.
    pub(crate) highest_seq: u64,
    pub(crate) records: u64,
    /// Indexed by [`Layer`].
    layers: [Pages; 2],
    /// One-based position of this keyspace in the writer's `ReleaseBatch`, or 0 if absent.
    pub(crate) release_batch_pos: u32,
}

impl IndexedKeyspace {
    fn new(id: KeyspaceId) -> Self {
        Self { id, highest_seq: 0, records: 0, layers: Default::default(), release_batch_pos: 0 }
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
    /// Number of segments that were found damaged.
    pub(crate) damaged_segments: u64,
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

    fn pages(&self, keyspace: KeyspaceId, layer: Layer) -> Option<&Pages> {
        Some(&self.keyspace(*self.by_id.get(&keyspace)?).layers[layer as usize])
    }

    /// The segments that hold live records of a page.
    pub(crate) fn bitmaps(&self, page: PageId) -> impl Iterator<Item = (Slot, Bitmap)> {
        let pages = self.pages(page.keyspace, page.layer).into_iter();
        let found =
            pages.flat_map(move |pages| pages.range(keys_of_pages(page.number..=page.number)));
        found.map(|(&(_, slot), &live)| (slot, live))
    }

    pub(crate) fn live_in(&self, page: PageId, slot: Slot) -> Bitmap {
        let pages = self.pages(page.keyspace, page.layer);
        pages.and_then(|pages| pages.get(&(page.number, slot))).copied().unwrap_or_default()
    }

    /// The live records of a keyspace, by page number.
    pub(crate) fn live_pages(&self, keyspace: KeyspaceId) -> BTreeMap<u64, Bitmap> {
        let mut merged = BTreeMap::<u64, Bitmap>::new();
        for (&(number, _), &live) in self.pages(keyspace, Layer::Records).into_iter().flatten() {
            merged.entry(number).and_modify(|all| *all = *all | live).or_insert(live);
        }
        merged
    }

    /// The number of the first page from `number` on that has live records.
    pub(crate) fn next_page(&self, keyspace: KeyspaceId, number: u64) -> Option<u64> {
        let ((number, _), _) = self.pages(keyspace, Layer::Records)?.range((number, 0)..).next()?;
        Some(*number)
    }

    /// The segment that holds a live record, or its latest metadata update.
    pub(crate) fn slot_of(&self, key: Key, layer: Layer) -> Option<Slot> {
        let mut bitmaps = self.bitmaps(PageId::of(key, layer));
        bitmaps.find(|(_, live)| live.contains(key.1.0 as u8)).map(|(slot, _)| slot)
    }

    /// Indexes a record that was appended to `slot`. A put replaces any older record with the same
    /// key and its metadata update. An update of a record that does not exist is dead.
    pub(crate) fn insert(&mut self, slot: Slot, page: PageId, row: &Row) {
        let segment = &mut self.segments[slot as usize];
        segment.builder().add_row(page, row);
        let bytes = row.live_bytes(row.is_shared && row.offset <= segment.last_body);
        if row.is_shared {
            segment.last_body = segment.last_body.max(row.offset);
        }
        self.insert_page(slot, page, Bitmap::of(row.seq), row.seq.0 as u8, bytes);
    }

    /// Makes the records `live` of `slot`, which take `bytes`, the latest ones of their keys. `last`
    /// is the highest position that the segment has used.
    pub(crate) fn insert_page(
        &mut self,
        slot: Slot,
        page: PageId,
        mut live: Bitmap,
        last: u8,
        bytes: u64,
    ) {
        if page.layer == Layer::Updates {
            let records = self.bitmaps(PageId { layer: Layer::Records, ..page });
            live = live & records.fold(Bitmap::default(), |all, (_, live)| all | live);
            if live.is_empty() {
                return;
            }
        }
        let keyspace_index = self.find_or_add(page.keyspace);
        let keyspace = self.keyspace(keyspace_index);
        let used = Bitmap::within(page.number, &(Seq(0)..=Seq(keyspace.highest_seq)));
        if !(live & used).is_empty() {
            self.remove(keyspace_index, page.layer, page.number..=page.number, |_| live, slot);
        }
        let keyspace = &mut self.keyspaces[keyspace_index as usize];
        let segment = &mut self.segments[slot as usize];
        segment.live_records += live.len();
        segment.usage.bytes += bytes;
        if page.layer == Layer::Records {
            keyspace.highest_seq = keyspace.highest_seq.max(page.seq(last).0);
            keyspace.records += live.len();
            self.live_records += live.len();
        }
        let (pages, key) = (&mut keyspace.layers[page.layer as usize], (page.number, slot));
        match pages.last_entry() {
            Some(mut last) if *last.key() == key => *last.get_mut() = *last.get() | live,
            _ if live.is_empty() => {}
            _ => drop(pages.entry(key).and_modify(|old| *old = *old | live).or_insert(live)),
        }
    }

    /// Removes the positions `mask` of the pages `numbers` because of a tombstone in
    /// `tombstone_slot`, and returns the number of records. A record takes its update with it.
    fn remove(
        &mut self,
        keyspace_index: u32,
        from_layer: Layer,
        numbers: RangeInclusive<u64>,
        mask: impl Fn(u64) -> Bitmap,
        tombstone_slot: Slot,
    ) -> u64 {
        let keyspace = &mut self.keyspaces[keyspace_index as usize];
        let mut records = 0;
        for layer in [Layer::Records, Layer::Updates].into_iter().filter(|it| *it >= from_layer) {
            let clear = |&(number, slot): &(u64, Slot), live: &mut Bitmap| {
                let dead = *live & mask(number);
                if dead.is_empty() {
                    return false;
                }
                let segment = &mut self.segments[slot as usize];
                segment.live_records -= dead.len();
                segment.scale_usage(segment.usage.bytes, segment.live_records + dead.len());
                segment.retire_after = self.write_seq;
                self.segment_emptied |= segment.live_records == 0;
                // An update needs no tombstone: on replay, a stale one either finds no record or
                // precedes its replacement.
                if layer == Layer::Records {
                    records += dead.len();
                    if slot != tombstone_slot {
                        self.segments[tombstone_slot as usize].add_tombstone_for(slot);
                    }
                }
                *live = *live - dead;
                live.is_empty()
            };
            keyspace.layers[layer as usize]
                .extract_if(keys_of_pages(numbers.clone()), clear)
                .for_each(drop);
        }
        keyspace.records -= records;
        self.live_records -= records;
        records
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
        let (numbers, seqs) = (first.0 / PAGE_LEN..=last.0 / PAGE_LEN, first..=last);
        let mask = |number| Bitmap::within(number, &seqs);
        self.remove(keyspace_index, Layer::Records, numbers, mask, tombstone_slot)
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

    /// Encodes the summary of a segment whose tables are in memory.
    pub(crate) fn summarize(&self, slot: Slot) -> Summary {
        let segment = &self.segments[slot as usize];
        let Tables::InMemory(builder) = &segment.tables else { panic!("it has a summary already") };
        builder.finish(segment.seed, segment.usage, |page, last| {
            let live = self.live_in(page, slot);
            let highest_seq = self.keyspace(*self.by_id.get(&page.keyspace)?).highest_seq;
            // Recovery must find the highest sequence number even if its record is dead.
            (!live.is_empty() || page.layer == Layer::Records && page.seq(last).0 == highest_seq)
                .then_some(live)
        })
    }

    pub(crate) fn mark_damaged(&mut self, slot: Slot) {
        let damaged = &mut self.segments[slot as usize].damaged;
        self.damaged_segments += u64::from(!std::mem::replace(damaged, true));
    }

    /// Clears the accounting for a segment whose file has been freed.
    pub(crate) fn on_retired(&mut self, slot: Slot) {
        for segment in &mut self.segments {
            segment.tombstones_for.retain(|&other| other != slot);
        }
        let segment = &mut self.segments[slot as usize];
        assert_eq!(segment.live_records, 0, "a segment with live records was freed");
        segment.tombstones_for = Vec::new();
        (segment.tables, segment.partial_scan) = (Tables::default(), None);
        (segment.retire_after, segment.usage, segment.last_body) = (0, Usage::default(), 0);
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.usage.bytes).sum()
    }

    /// Estimated heap usage of the index.
    pub(crate) fn heap_bytes(&self) -> usize {
        let layers = self.keyspaces.iter().flat_map(|keyspace| &keyspace.layers);
        layers.map(Pages::len).sum::<usize>() * BITMAP_BYTES
            + self.keyspaces.capacity() * size_of::<IndexedKeyspace>()
            + self.by_id.capacity() * 24
            + self.segments.iter().map(Segment::heap_bytes).sum::<usize>()
            + self.segments.capacity() * size_of::<Segment>()
    }
}
