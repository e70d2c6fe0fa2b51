//! Restores unreadable records from the copies of other members.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use journal::op::{Payload, PutClass};
use model::id::{KeyspaceId, Seq};
use serde::{Deserialize, Serialize};

use crate::api::{BodySpan, EntryBodies};
use crate::group::GroupId;
use crate::host::Host;
use crate::offline::LogEnd;
use crate::record::{EntryKind, RecordHeader};
use crate::recovered::RecoveredEntry;
use crate::types::log_id;

/// The term and type of an entry, returned with its payload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryHeader {
    pub term: u64,
    /// The entry's type, as in a stored record.
    pub kind: u8,
}

impl EntryHeader {
    pub fn proposal(term: u64) -> Self {
        Self { term, kind: EntryKind::Normal.code() }
    }

    pub(crate) fn to_record(self, index: u64) -> io::Result<RecordHeader> {
        let kind = EntryKind::from_code(self.kind).map_err(io::Error::other)?;
        Ok(RecordHeader::RestoredEntry { kind, id: log_id(self.term, index) })
    }
}

/// Returns entry `index` if it provably belongs to the same log as `anchor`: either one leader
/// created both, or the log that `get` reads contains both (Raft's log matching property).
pub(crate) fn find_matching(
    get: impl Fn(u64) -> Option<RecoveredEntry>,
    index: u64,
    anchor: LogEnd,
) -> Option<(EntryHeader, Seq)> {
    let entry = get(index)?;
    let header = EntryHeader { term: entry.id.leader_id.term, kind: entry.kind.code() };
    let has_anchor = get(anchor.index).is_some_and(|own| own.id.leader_id.term == anchor.term);
    (header.term == anchor.term || has_anchor).then_some((header, entry.position))
}

impl Host {
    /// The keyspace of a started group.
    pub fn keyspace(&self, id: GroupId) -> Option<KeyspaceId> {
        Some(self.group(id).ok()?.log.keyspace())
    }

    /// Locates entry `index` if it provably belongs to the same log as `anchor`.
    pub fn find_entry(
        &self,
        id: GroupId,
        index: u64,
        anchor: LogEnd,
    ) -> Option<(EntryHeader, Seq)> {
        self.group(id).ok()?.log.find_entry(index, anchor)
    }

    /// The ID and position of the entries that a restart would apply.
    pub fn entries_after_snapshot(&self, id: GroupId) -> Vec<(LogEnd, Seq)> {
        self.group(id).map_or_default(|group| group.log.entries_after_snapshot())
    }

    /// Locates the live bodies of the first entry in `indexes` that has any.
    pub fn find_bodies(&self, id: GroupId, indexes: Range<u64>) -> Option<(BodySpan, EntryBodies)> {
        let group = self.group(id).ok()?;
        group.state_machine.call(|machine| machine.export_span(indexes))
    }

    /// Durably stores a copy of an entry, unless the entry has left the log.
    pub async fn restore_entry(
        &self,
        id: GroupId,
        entry: LogEnd,
        payload: Bytes,
    ) -> io::Result<()> {
        let group = self.group(id).map_err(io::Error::other)?;
        group.log.restore_entry(log_id(entry.term, entry.index), payload).await
    }

    /// Durably stores bodies under their keys and passes the records to the state machine.
    pub async fn restore_bodies(&self, id: GroupId, bodies: Vec<(u64, Bytes)>) -> io::Result<()> {
        let group = self.group(id).map_err(io::Error::other)?;
        let keys: Vec<u64> = bodies.iter().map(|(key, _)| *key).collect();
        let bodies = bodies.into_iter().map(|(key, body)| (key, Payload::Bytes(body))).collect();
        let (positions, lsn) = group.log.store_bodies(PutClass::Log, bodies);
        group.log.wait_durable(lsn).await?;
        let records = keys.into_iter().zip(positions).collect();
        group.state_machine.call(|machine| machine.on_bodies_restored(records));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovered::RecoveredLog;

    fn log_with(ids: &[(u64, u64)]) -> RecoveredLog {
        let mut log = RecoveredLog::default();
        for &(term, index) in ids {
            let header = RecordHeader::Entry { kind: EntryKind::Normal, id: log_id(term, index) };
            log.add_record(Seq(index + 1), header.encode().as_slice(), 0);
        }
        log
    }

    #[test]
    fn entry_of_a_diverged_log_does_not_match() {
        let log = log_with(&[(1, 0), (1, 1), (2, 2)]);
        let get = |index: u64| log.stored.get([index]);
        let matches = |term, index| find_matching(get, 1, LogEnd { term, index }).is_some();
        assert!(matches(1, 1) && matches(1, 9) && matches(2, 2));
        assert!(!matches(2, 1) && !matches(3, 2));
    }

    #[test]
    fn restored_entries_fill_gaps_and_replace_records_without_truncating() {
        let mut log = log_with(&[(1, 0), (1, 2)]);
        for (position, index) in [(4, 1), (5, 0)] {
            let header = EntryHeader::proposal(1).to_record(index).unwrap();
            log.add_record(Seq(position), header.encode().as_slice(), 0);
        }
        let positions: Vec<u64> = log.entries().map(|entry| entry.position.0).collect();
        assert_eq!((positions, log.stale), (vec![5, 4, 3], vec![Seq(1)]));
    }
}
