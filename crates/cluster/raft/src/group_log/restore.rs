//! Locates and replaces the entry records of a running group; see [`crate::restore`].

use std::io;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};

use super::GroupLog;
use super::entries::EntrySlot;
use crate::offline::LogEnd;
use crate::record::RecordHeader;
use crate::recovered::RecoveredEntry;
use crate::restore::{EntryHeader, find_matching};
use crate::types::{LogId, log_id};

impl GroupLog {
    pub(crate) fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    pub(crate) fn find_entry(&self, index: u64, anchor: LogEnd) -> Option<(EntryHeader, Seq)> {
        let state = self.state.lock();
        let get = |index: u64| {
            let &EntrySlot { term, kind, position, bytes, .. } = state.entries.slot(index)?;
            Some(RecoveredEntry { id: log_id(term, index), kind, position, bytes })
        };
        find_matching(get, index, anchor)
    }

    pub(crate) fn entries_after_snapshot(&self) -> Vec<(LogEnd, Seq)> {
        let state = self.state.lock();
        let first = state.snapshots.id().map_or(0, |id| id.index + 1);
        let slots = state.entries.iter_from(first);
        slots.map(|(index, slot)| (LogEnd { term: slot.term, index }, slot.position)).collect()
    }

    /// The state machine tracks the record of a committed entry, so the copy of such an entry takes
    /// effect, and can be released, only after a restart.
    pub(crate) async fn restore_entry(&self, id: LogId, payload: Bytes) -> io::Result<()> {
        let (old, position, lsn) = {
            let mut state = self.state.lock();
            let slot = state.entries.slot(id.index).filter(|slot| slot.id(id.index) == id);
            let Some(&EntrySlot { kind, position: old, .. }) = slot else { return Ok(()) };
            let position = state.allocate_position();
            let header = RecordHeader::RestoredEntry { kind, id };
            let op = header.put(self.keyspace, position, self.class, payload);
            (old, position, self.submit(&mut state, vec![op]))
        };
        self.wait_durable(lsn).await?;
        let mut state = self.state.lock();
        let is_committed = state.committed.is_some_and(|(last, _)| last.index >= id.index);
        let unused = match state.entries.position_mut(old) {
            Some(_) if is_committed => return Ok(()),
            Some(current) => std::mem::replace(current, position),
            None => position,
        };
        drop(state);
        self.release(&[unused]);
        Ok(())
    }
}
