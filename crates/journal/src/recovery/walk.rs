//! Iteration over recovered records in per-keyspace sequence order.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::format::{Entry, RecordFields};
use crate::index::{Index, Location, Slot};
use crate::op::{Key, RecordMeta};
use crate::recovery::replay::SegmentSource;
use crate::scan::read_segment;
use crate::segment_worker::read_meta_update;

/// Walks the records in log order. Compaction can move a record past its successors, so the walker
/// looks such records up early to preserve sequence order.
pub(super) struct RecordWalker<'a> {
    index: &'a Mutex<Index>,
    sources: &'a [SegmentSource],
    /// The next sequence number to visit, by keyspace index. Concurrent reuse of a keyspace index
    /// is harmless because new puts are not visited.
    cursors: Vec<u64>,
    /// Cache for out-of-order lookups, oldest first.
    tables: VecDeque<(Slot, SegmentTable)>,
    /// Slot of the last metadata update read, and the number of consecutive updates in that slot.
    update_run: (Slot, u32),
}

/// Metadata and payload lengths of a segment's live records, and its live metadata updates.
#[derive(Default)]
struct SegmentTable {
    records: BTreeMap<Key, (RecordMeta, u32)>,
    meta_updates: BTreeMap<Key, RecordMeta>,
}

const MAX_CACHED_TABLES: usize = 4;
/// Number of consecutive metadata updates in one segment after which its table is loaded. Updates
/// scattered across the journal are cheaper to read individually.
const TABLE_LOAD_THRESHOLD: u32 = 32;

impl<'a> RecordWalker<'a> {
    pub(super) fn new(index: &'a Mutex<Index>, sources: &'a [SegmentSource]) -> Self {
        Self { index, sources, cursors: Vec::new(), tables: VecDeque::new(), update_run: (0, 0) }
    }

    /// If `entry` is live, visits its unvisited predecessors in the keyspace and then the entry
    /// itself.
    pub(super) fn on_entry(
        &mut self,
        source: &SegmentSource,
        entry: &Entry<'_>,
        visit: &mut impl FnMut(KeyspaceId, Seq, &[u8], u32),
    ) -> io::Result<()> {
        let (key, meta, offset, payload_len) = match entry.fields {
            RecordFields::Put { key, meta, payload_len, .. } => {
                (key, meta, entry.offset, payload_len)
            }
            RecordFields::Ref { key, meta, body_offset, payload_len, .. } => {
                (key, meta, body_offset, payload_len)
            }
            _ => return Ok(()),
        };
        let Some((keyspace_index, meta_update, cursor, is_next)) =
            self.find_unvisited(key, source.slot, offset)
        else {
            return Ok(());
        };
        if !is_next {
            self.visit_range(key.0, cursor, key.1.0, visit)?;
        }
        self.cursors[keyspace_index as usize] = key.1.0.saturating_add(1);
        let latest_meta = self.latest_meta(key, meta_update)?;
        visit(key.0, key.1, latest_meta.as_ref().map_or(meta, RecordMeta::as_slice), payload_len);
        Ok(())
    }

    /// Checks that the record is live at `offset` and unvisited. Returns the keyspace index, the
    /// location of the metadata update, the keyspace's cursor, and whether the record is next in
    /// its keyspace.
    fn find_unvisited(
        &mut self,
        key: Key,
        slot: Slot,
        offset: u32,
    ) -> Option<(u32, Location, u64, bool)> {
        let mut index = self.index.lock();
        let keyspace_index = index.find_keyspace(key.0)?;
        let keyspace = index.keyspace(keyspace_index);
        if self.cursors.len() <= keyspace_index as usize {
            self.cursors.resize(keyspace_index as usize + 1, 0);
        }
        let cursor = self.cursors[keyspace_index as usize];
        let location = keyspace.location(key.1.0);
        if key.1.0 < cursor || location.is_none() || !location.is_at(slot, offset) {
            return None;
        }
        let is_next = keyspace.first_from(cursor).is_some_and(|(seq, _)| seq == key.1.0);
        Some((keyspace_index, keyspace.meta_update_location(key.1.0), cursor, is_next))
    }

    /// Visits the records of `keyspace` in `from..to`, in whichever segments they are.
    fn visit_range(
        &mut self,
        keyspace: KeyspaceId,
        mut from: u64,
        to: u64,
        visit: &mut impl FnMut(KeyspaceId, Seq, &[u8], u32),
    ) -> io::Result<()> {
        loop {
            let (seq, location, meta_update) = {
                let mut index = self.index.lock();
                let Some(keyspace_index) = index.find_keyspace(keyspace) else { return Ok(()) };
                let keyspace = index.keyspace(keyspace_index);
                match keyspace.first_from(from) {
                    Some((seq, location)) if seq < to => {
                        (seq, location, keyspace.meta_update_location(seq))
                    }
                    _ => return Ok(()),
                }
            };
            let key = (keyspace, Seq(seq));
            let record =
                self.load_table(location.slot())?.and_then(|table| table.records.get(&key));
            if let Some(&(meta, payload_len)) = record {
                let latest_meta = self.latest_meta(key, meta_update)?;
                visit(keyspace, Seq(seq), latest_meta.unwrap_or(meta).as_slice(), payload_len);
            }
            from = seq + 1;
        }
    }

    /// Reads a metadata update. Returns `None` if it is absent, corrupt or was written after the
    /// journal was opened.
    fn latest_meta(&mut self, key: Key, meta_update: Location) -> io::Result<Option<RecordMeta>> {
        if meta_update.is_none() {
            return Ok(None);
        }
        let slot = meta_update.slot();
        let run = if self.update_run.0 == slot { self.update_run.1.saturating_add(1) } else { 1 };
        self.update_run = (slot, run);
        if run > TABLE_LOAD_THRESHOLD || self.tables.iter().any(|&(other, _)| other == slot) {
            let table = self.load_table(slot)?;
            return Ok(table.and_then(|table| table.meta_updates.get(&key).copied()));
        }
        match self.sources.iter().find(|source| source.slot == slot) {
            Some(source) => {
                read_meta_update(&source.tolerant_reader(), meta_update.offset(), source.seed)
            }
            None => Ok(None),
        }
    }

    fn load_table(&mut self, slot: Slot) -> io::Result<Option<&SegmentTable>> {
        if let Some(pos) = self.tables.iter().position(|&(other, _)| other == slot) {
            return Ok(Some(&self.tables[pos].1));
        }
        let Some(source) = self.sources.iter().find(|source| source.slot == slot) else {
            return Ok(None);
        };
        let mut table = SegmentTable::default();
        let index = self.index;
        read_segment(
            &source.tolerant_reader(),
            &source.header,
            source.seed,
            false,
            &mut |entry| {
                let (key, meta, offset, payload_len) = match entry.fields {
                    RecordFields::Put { key, meta, payload_len, .. } => {
                        (key, meta, entry.offset, payload_len)
                    }
                    RecordFields::Ref { key, meta, body_offset, payload_len, .. } => {
                        (key, meta, body_offset, payload_len)
                    }
                    RecordFields::MetaUpdate { key, meta } => {
                        if index.lock().meta_update_location(key).is_at(slot, entry.offset) {
                            table.meta_updates.insert(key, RecordMeta::new(meta));
                        }
                        return;
                    }
                    _ => return,
                };
                if index.lock().location(key).is_at(slot, offset) {
                    table.records.insert(key, (RecordMeta::new(meta), payload_len));
                }
            },
        )?;
        if self.tables.len() == MAX_CACHED_TABLES {
            self.tables.pop_front();
        }
        self.tables.push_back((slot, table));
        Ok(self.tables.back().map(|(_, table)| table))
    }
}
