//! Bulk or log puts that are waiting for disk space.
//!
//! The puts keep their order. Releases and drops cancel them and metadata updates modify them in
//! place, so obsolete data never reaches the disk.

use std::collections::BTreeMap;

use model::id::{KeyspaceId, Seq};

use crate::op::{Key, Payload, PutClass, RecordMeta};

/// A put that has not been written yet.
#[derive(Debug)]
pub(crate) struct BlockedPut {
    pub(crate) key: Key,
    pub(crate) class: PutClass,
    pub(crate) meta: RecordMeta,
    pub(crate) payload: Payload,
}

/// The blocked puts of one class, ordered by LSN.
#[derive(Debug, Default)]
pub(crate) struct BlockedPuts {
    /// New puts of the class join this queue until a segment is available.
    pub(crate) is_paused: bool,
    puts: BTreeMap<u64, BlockedPut>,
    lsn_by_key: BTreeMap<Key, u64>,
}

impl BlockedPuts {
    pub(crate) fn is_empty(&self) -> bool {
        self.puts.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.puts.len()
    }

    /// Returns the oldest put and its LSN.
    pub(crate) fn first(&self) -> Option<(u64, &BlockedPut)> {
        self.puts.first_key_value().map(|(&lsn, put)| (lsn, put))
    }

    pub(crate) fn push(&mut self, lsn: u64, put: BlockedPut) {
        self.lsn_by_key.insert(put.key, lsn);
        self.puts.insert(lsn, put);
    }

    pub(crate) fn pop(&mut self) -> Option<BlockedPut> {
        let (_, put) = self.puts.pop_first()?;
        self.lsn_by_key.remove(&put.key);
        Some(put)
    }

    pub(crate) fn update_meta(&mut self, key: Key, meta: RecordMeta) {
        if let Some(put) = self.lsn_by_key.get(&key).and_then(|lsn| self.puts.get_mut(lsn)) {
            put.meta = meta;
        }
    }

    /// Cancels the puts in `first..=last` that were submitted before `before_lsn`. Returns their
    /// total payload size.
    pub(crate) fn release(
        &mut self,
        before_lsn: u64,
        keyspace: KeyspaceId,
        first: Seq,
        last: Seq,
    ) -> usize {
        if self.puts.is_empty() || first > last {
            return 0;
        }
        let range = self.lsn_by_key.range((keyspace, first)..=(keyspace, last));
        let range = range.filter(|&(_, &lsn)| lsn < before_lsn);
        let cancelled: Vec<_> = range.map(|(&key, &lsn)| (key, lsn)).collect();
        let mut bytes = 0;
        for (key, lsn) in cancelled {
            self.lsn_by_key.remove(&key);
            let put = self.puts.remove(&lsn).expect("both maps hold the same puts");
            bytes += put.payload.len();
        }
        bytes
    }
}
