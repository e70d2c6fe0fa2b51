//! The in-memory index of a log's entries, and the cache of their payloads. It performs no I/O.
//!
//! ```text
//!  purged   first index                   applied            next index
//!    |        |                              |                   |
//!    | purged |  slots: term, position       |  + payload        |
//!             |  (payload if budget allows)  |                   |
//! ```
//!
//! Indexes are contiguous. An appended payload must stay cached until its record is durable, because
//! the journal cannot read it earlier. Every cached payload is charged to the node's
//! [`EntryCacheBudget`]; the log returns the remaining charge when it is dropped.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use journal::op::Lsn;
use model::id::Seq;

use super::encode_payload;
use crate::cache_budget::EntryCacheBudget;
use crate::record::EntryKind;
use crate::recovered::{RecoveredEntry, RecoveredLog};
use crate::types::{Entry, LogId, Payload, log_id};

/// The entries that are not purged.
#[derive(Default)]
pub(super) struct Entries {
    /// Log index of the first slot.
    first_index: u64,
    slots: VecDeque<EntrySlot>,
    /// Total payload size of all entries.
    bytes: u64,
    /// No payload is cached below this index.
    cached_from: u64,
    /// This log's charge to the budget.
    cached_bytes: usize,
}

/// Index data for one log entry. Other modules get only shared references to it.
pub(super) struct EntrySlot {
    pub(super) term: u64,
    pub(super) position: Seq,
    /// The entry is durable once the watermark reaches this LSN.
    pub(super) lsn: Lsn,
    pub(super) kind: EntryKind,
    pub(super) bytes: u32,
    cached: Option<Payload>,
}

/// An entry that must be read from the journal, with its offset in the result.
pub(super) struct CacheMiss {
    pub(super) offset: usize,
    pub(super) id: LogId,
    pub(super) kind: EntryKind,
    pub(super) position: Seq,
}

/// Payload bytes that a hibernating group keeps cached.
const HIBERNATION_CACHE_BYTES: usize = 1024;

/// Per-entry overhead charged to the cache budget.
pub(super) const SLOT_BYTES: usize = size_of::<EntrySlot>();

impl EntrySlot {
    pub(super) fn id(&self, index: u64) -> LogId {
        log_id(self.term, index)
    }
}

impl Entries {
    /// Indexes the recovered entries, which are durable and not cached.
    pub(super) fn recover(recovered: &RecoveredLog) -> Self {
        let slot = |RecoveredEntry { id, kind, position, bytes }| {
            let term = id.leader_id.term;
            EntrySlot { term, position, lsn: Lsn(0), kind, bytes, cached: None }
        };
        let slots: VecDeque<EntrySlot> = recovered.entries().map(slot).collect();
        let bytes = slots.iter().map(|slot| u64::from(slot.bytes)).sum();
        let first_index = recovered.first_index();
        let cached_from = first_index + slots.len() as u64;
        Self { first_index, slots, bytes, cached_from, cached_bytes: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.slots.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    pub(super) fn next_index(&self) -> u64 {
        self.first_index + self.slots.len() as u64
    }

    pub(super) fn slot(&self, index: u64) -> Option<&EntrySlot> {
        let offset = index.checked_sub(self.first_index)?;
        self.slots.get(usize::try_from(offset).ok()?)
    }

    pub(super) fn last(&self) -> Option<&EntrySlot> {
        self.slots.back()
    }

    pub(super) fn last_id(&self) -> Option<LogId> {
        self.last().map(|slot| slot.id(self.next_index() - 1))
    }

    /// Returns the entries at or after `first`, with their indexes.
    pub(super) fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &EntrySlot)> {
        (first.max(self.first_index)..).map_while(|index| Some((index, self.slot(index)?)))
    }

    /// Returns the entries that [`Self::read_cached`] would return, and their size.
    pub(super) fn prefix(&self, range: Range<u64>, max_bytes: u64) -> (Range<u64>, u64) {
        let start = range.start.max(self.first_index);
        let (mut end, mut bytes) = (start, 0);
        while end < range.end
            && let Some(slot) = self.slot(end)
            && (end == start || bytes + u64::from(slot.bytes) <= max_bytes)
        {
            (end, bytes) = (end + 1, bytes + u64::from(slot.bytes));
        }
        (start..end, bytes)
    }

    /// Returns the entries in `range`, with `None` and a [`CacheMiss`] for each uncached entry.
    pub(super) fn read_cached(
        &self,
        range: Range<u64>,
        max_bytes: u64,
    ) -> (Vec<Option<Entry>>, Vec<CacheMiss>) {
        let (range, _) = self.prefix(range, max_bytes);
        let (mut entries, mut missing) = (Vec::new(), Vec::new());
        for index in range {
            let Some(slot) = self.slot(index) else { break };
            let (id, kind, position) = (slot.id(index), slot.kind, slot.position);
            if slot.cached.is_none() {
                missing.push(CacheMiss { offset: entries.len(), id, kind, position });
            }
            entries.push(slot.cached.clone().map(|payload| Entry { log_id: id, payload }));
        }
        (entries, missing)
    }

    /// Sets the index of the first entry of an empty log.
    pub(super) fn start_at(&mut self, index: u64) {
        (self.first_index, self.cached_from) = (index, index);
    }

    /// Appends an entry and returns the type and payload of its record. [`Self::finish_append`] must
    /// follow before the log is unlocked.
    pub(super) fn push(
        &mut self,
        id: LogId,
        position: Seq,
        payload: Payload,
    ) -> (EntryKind, Bytes) {
        assert_eq!(id.index, self.next_index(), "log indexes must be contiguous");
        let (kind, encoded) = encode_payload(&payload);
        let bytes = u32::try_from(encoded.len()).expect("a proposal is smaller than 1 GiB");
        let (term, cached) = (id.leader_id.term, Some(payload));
        self.bytes += u64::from(bytes);
        self.slots.push_back(EntrySlot { term, position, lsn: Lsn(0), kind, bytes, cached });
        (kind, encoded)
    }

    /// Sets the LSN of the last `count` entries and charges their payloads to the budget.
    pub(super) fn finish_append(&mut self, count: usize, lsn: Lsn, budget: &EntryCacheBudget) {
        let mut added = 0;
        for slot in self.slots.iter_mut().rev().take(count) {
            slot.lsn = lsn;
            added += slot.bytes as usize + SLOT_BYTES;
        }
        self.cached_bytes += added;
        budget.add(added);
    }

    /// Sets the LSN of the bootstrap entry, which is submitted after it was appended.
    pub(super) fn set_first_lsn(&mut self, lsn: Lsn) {
        if let Some(slot) = self.slots.front_mut() {
            slot.lsn = lsn;
        }
    }

    /// Returns the position of the entry that is stored at `position`, so that it can be replaced.
    pub(super) fn position_mut(&mut self, position: Seq) -> Option<&mut Seq> {
        self.slots.iter_mut().map(|slot| &mut slot.position).rfind(|at| **at == position)
    }

    /// Removes the entries at or after index `first`, and returns their positions in log order.
    pub(super) fn truncate(&mut self, first: u64, budget: &EntryCacheBudget) -> Vec<Seq> {
        let mut removed = Vec::new();
        while self.next_index() > first && !self.slots.is_empty() {
            self.evict_payload(self.slots.len() - 1, budget);
            if let Some(slot) = self.slots.pop_back() {
                self.bytes -= u64::from(slot.bytes);
                removed.push(slot.position);
            }
        }
        self.cached_from = self.cached_from.min(self.next_index());
        removed.reverse();
        removed
    }

    /// Removes the entries through index `last`, which may be beyond the end of the log.
    pub(super) fn purge(&mut self, last: u64, budget: &EntryCacheBudget) {
        while self.first_index <= last && !self.slots.is_empty() {
            self.evict_payload(0, budget);
            self.bytes -= self.slots.pop_front().map_or(0, |slot| u64::from(slot.bytes));
            self.first_index += 1;
        }
        self.slots.shrink_to(2 * self.slots.len());
        self.first_index = self.first_index.max(last + 1);
        self.cached_from = self.cached_from.max(self.first_index);
    }

    /// Drops the oldest payloads through `index` until at most `limit` bytes are cached. Stops at the
    /// first entry whose LSN is above `durable`.
    pub(super) fn evict(
        &mut self,
        index: u64,
        durable: Lsn,
        limit: usize,
        budget: &EntryCacheBudget,
    ) {
        while self.cached_from <= index
            && self.cached_bytes > limit
            && self.slot(self.cached_from).is_some_and(|slot| slot.lsn <= durable)
        {
            let offset = usize::try_from(self.cached_from - self.first_index);
            self.evict_payload(offset.expect("the slot offset fits in usize"), budget);
            self.cached_from += 1;
        }
    }

    /// Drops all payloads after the first [`HIBERNATION_CACHE_BYTES`]. All entries must be durable.
    pub(super) fn trim_cache(&mut self, budget: &EntryCacheBudget) {
        let mut kept = 0;
        for offset in 0..self.slots.len() {
            kept += self.slots[offset].bytes as usize;
            if kept > HIBERNATION_CACHE_BYTES {
                self.evict_payload(offset, budget);
            }
        }
        // The retained payloads are evicted normally once the log grows.
        self.cached_from = self.first_index;
        self.slots.shrink_to_fit();
    }

    fn evict_payload(&mut self, offset: usize, budget: &EntryCacheBudget) {
        if self.slots[offset].cached.take().is_some() {
            let bytes = self.slots[offset].bytes as usize + SLOT_BYTES;
            self.cached_bytes -= bytes;
            budget.sub(bytes);
        }
    }
}
