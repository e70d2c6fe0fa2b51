//! Offline access to a group's log: replay, and forced shrink to the sole surviving member.
//!
//! ```text
//!  snapshot │ log entries, committed or not │ membership: this node │ optional first entry
//!           └───────── all are kept ────────┴────────────────── new term ─────────────────┘
//! ```
//!
//! Without a majority it is impossible to tell which entries were committed. Every entry committed
//! with this member's acknowledgement is in its log, so all entries are kept. Entries committed
//! without this member are lost. The caller must ensure that former members never communicate with
//! the new group, because both sides could commit independently.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use bytes::Bytes;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::op::{Op, PutClass};
use model::DecodeError;
use model::id::{KeyspaceId, NodeId, Seq};
use serde::{Deserialize, Serialize};

use crate::api::CommittedEntry;
use crate::codec::encode_membership;
use crate::record::{EntryKind, RecordHeader};
use crate::recovered::{RecoveredEntry, RecoveredLog};
use crate::snapshot;
use crate::types::{LogId, Membership, SnapshotMeta, StoredMembership, log_id, vote};

const READ_BATCH_ENTRIES: usize = 256;

/// The log of a group that is not running.
#[derive(Debug)]
pub struct OfflineLog {
    keyspace: KeyspaceId,
    recovered: RecoveredLog,
}

/// The index and term of the last log entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
}

/// An item produced by [`OfflineLog::replay`].
#[derive(Debug)]
pub enum ReplayItem {
    /// The snapshot's index and state. Comes first if there is a snapshot.
    Snapshot(u64, Bytes),
    /// The next batch of entries, in order.
    Entries(Vec<CommittedEntry>),
}

/// The reason a log cannot be opened or replayed.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("{0}")]
    Corrupt(String),
    #[error("the Raft log has no entries")]
    Empty,
    #[error("failed to read record {0}: {1}")]
    Read(Seq, ReadError),
    #[error("failed to decode snapshot: {0}")]
    Snapshot(DecodeError),
    /// The callback of [`OfflineLog::replay`] failed.
    #[error(transparent)]
    Apply(Box<dyn Error + Send + Sync>),
}

impl OfflineLog {
    /// Opens the log recovered from `keyspace`. Fails if the log is corrupt or empty.
    pub fn new(keyspace: KeyspaceId, mut recovered: RecoveredLog) -> Result<Self, OfflineError> {
        if let Some(corruption) = recovered.validate() {
            return Err(OfflineError::Corrupt(corruption.to_owned()));
        }
        let log = Self { keyspace, recovered };
        log.last().ok_or(OfflineError::Empty)?;
        Ok(log)
    }

    fn last(&self) -> Option<LogId> {
        self.snapshot_ahead().or(self.recovered.last())
    }

    /// A crash between storing a received snapshot and purging leaves the snapshot ahead of the log.
    fn snapshot_ahead(&self) -> Option<LogId> {
        let (id, _) = self.recovered.snapshot?;
        self.recovered.last().is_none_or(|last| last != id && last.index <= id.index).then_some(id)
    }

    pub fn end(&self) -> LogEnd {
        let last = self.last().expect("the constructor rejects empty logs");
        LogEnd { index: last.index, term: last.leader_id.term }
    }

    /// Passes the snapshot and all later entries to `visit`. Blocks on disk reads.
    pub fn replay<E: Into<Box<dyn Error + Send + Sync>>>(
        &self,
        log: &dyn JournalHandle,
        mut visit: impl FnMut(ReplayItem) -> Result<(), E>,
    ) -> Result<(), OfflineError> {
        let mut visit = |item| visit(item).map_err(|error| OfflineError::Apply(error.into()));
        let mut snapshot_index = None;
        if let Some((id, position)) = self.recovered.snapshot {
            let bytes = self.read(log, &[position])?.remove(0);
            let stored = snapshot::decode(bytes).map_err(OfflineError::Snapshot)?;
            snapshot_index = Some(id.index);
            visit(ReplayItem::Snapshot(id.index, stored.state))?;
        }
        let is_after_snapshot = |entry: &RecoveredEntry| Some(entry.id.index) > snapshot_index;
        let entries: Vec<RecoveredEntry> =
            self.recovered.entries().filter(is_after_snapshot).collect();
        for batch in entries.chunks(READ_BATCH_ENTRIES) {
            let positions: Vec<Seq> = batch.iter().map(|entry| entry.position).collect();
            let payloads = self.read(log, &positions)?;
            let to_entry = |(record, payload): (&RecoveredEntry, Bytes)| CommittedEntry {
                index: record.id.index,
                term: record.id.leader_id.term,
                position: record.position,
                payload: match record.kind {
                    EntryKind::Normal => payload,
                    EntryKind::Blank | EntryKind::Membership => Bytes::new(),
                },
            };
            visit(ReplayItem::Entries(batch.iter().zip(payloads).map(to_entry).collect()))?;
        }
        Ok(())
    }

    fn read(&self, log: &dyn JournalHandle, positions: &[Seq]) -> Result<Vec<Bytes>, OfflineError> {
        let mut results = Vec::with_capacity(positions.len());
        log.read(self.keyspace, positions, &mut results);
        let to_payload = |(position, result): (&Seq, Result<Bytes, _>)| {
            result.map_err(|error| OfflineError::Read(*position, error))
        };
        positions.iter().zip(results).map(to_payload).collect()
    }

    /// Returns the journal operations that make `local_id` the only member. `first_entry` is
    /// appended after the membership change. Can be repeated; each call starts a new term.
    pub fn force_shrink(&self, local_id: NodeId, first_entry: Option<Bytes>) -> Vec<Op> {
        let LogEnd { index, term } = self.end();
        let vote_term = self.recovered.vote.map_or(0, |(vote, _)| vote.leader_id.term);
        // Exceed every term this member has seen, so that no earlier leader has written in it.
        let term = term.max(vote_term) + 1;
        let encoded = encode_membership(&sole_membership(local_id));
        let kind = EntryKind::Membership;
        let mut records = vec![
            (RecordHeader::Vote(vote(term, local_id.0, false)), Bytes::new()),
            (RecordHeader::Entry { kind, id: log_id(term, index + 1) }, encoded),
        ];
        if let Some(id) = self.snapshot_ahead() {
            // Otherwise the log would have a gap before the new entries.
            records.insert(1, (RecordHeader::Purged(id), Bytes::new()));
        }
        if let Some(first_entry) = first_entry {
            let (kind, id) = (EntryKind::Normal, log_id(term, index + 2));
            records.push((RecordHeader::Entry { kind, id }, first_entry));
        }
        let keyspace = self.keyspace;
        let positions = self.recovered.highest + 1..;
        let put = |(position, (header, payload)): (u64, (RecordHeader, Bytes))| {
            header.put(keyspace, Seq(position), PutClass::Reserved, payload)
        };
        // The previous vote is superseded.
        let release_vote = |(_, at)| Op::Release { keyspace, first: at, last: at };
        positions.zip(records).map(put).chain(self.recovered.vote.map(release_vote)).collect()
    }
}

fn sole_membership(local_id: NodeId) -> Membership {
    Membership::new(vec![BTreeSet::from([local_id.0])], BTreeMap::from([(local_id.0, ())]))
        .expect("the voter is a member")
}

/// Support for a state machine that keeps its own copy of the applied state.
impl RecoveredLog {
    /// Returns whether the log continues a state that has applied the entries up to `applied`. If
    /// so, those entries are marked as committed, because the saved commit index may lag.
    pub fn resume_at(&mut self, applied: LogEnd) -> bool {
        let id = log_id(applied.term, applied.index);
        if let Some((snapshot, _)) = self.snapshot
            && snapshot.index >= id.index
        {
            return snapshot == id;
        }
        let has_entry = self.entries().any(|entry| entry.id == id);
        match &mut self.committed {
            Some((committed, _)) if has_entry => {
                *committed = id.max(*committed);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Replaces the log up to `applied` with a snapshot of `state`. `local_id` must be the only
    /// member of the group. The returned operations must be durable before the group starts.
    ///
    /// # Errors
    /// Fails if entries after `applied` are missing from the middle of the log.
    pub fn replace_prefix(
        &mut self,
        keyspace: KeyspaceId,
        local_id: NodeId,
        applied: LogEnd,
        state: &Bytes,
    ) -> Result<Vec<Op>, OfflineError> {
        let id = log_id(applied.term, applied.index);
        if let Some((purged, _)) = self.purged.filter(|(purged, _)| purged.index > id.index) {
            return Err(OfflineError::Corrupt(format!("entries are purged up to {purged}")));
        }
        let last_membership = StoredMembership::new(Some(id), sole_membership(local_id));
        let meta = SnapshotMeta { last_log_id: Some(id), last_membership };
        let mut ops = Vec::new();
        for (header, payload) in [
            (RecordHeader::Snapshot(id), snapshot::encode(&meta, state)),
            (RecordHeader::Purged(id), Bytes::new()),
        ] {
            let seq = Seq(self.highest + 1);
            self.add_record(seq, header.encode().as_slice(), 0);
            ops.push(header.put(keyspace, seq, PutClass::Reserved, payload));
        }
        self.validate().map_or(Ok(ops), |reason| Err(OfflineError::Corrupt(reason.to_owned())))
    }
}
