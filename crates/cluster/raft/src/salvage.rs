//! Replaces a damaged log with a snapshot that the state machine builds from the readable records.
//!
//! Nothing is released before that snapshot is durable, so an interrupted salvage can be repeated.
//! The caller must ensure that no other member ever communicates with the salvaged group.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use journal::error::ReadError;
use journal::op::{Lsn, Op, PutClass};
use model::id::{KeyspaceId, Seq};
use tokio::sync::oneshot;

use crate::api::{BodyRecord, BodyRecords};
use crate::force_shrink::TERM_GAP;
use crate::group_log::decode_payload;
use crate::host::Host;
use crate::offline::LogEnd;
use crate::record::{EntryKind, RecordHeader};
use crate::recovered::{RecoveredEntry, RecoveredLog};
use crate::restore::{EntryHeader, find_matching};
use crate::snapshot::{self, StoredSnapshot};
use crate::types::{Payload, vote};
use crate::watermark::Durability;

const BATCH_BYTES: usize = 4 << 20;

/// The records of a group that has not been started.
#[derive(Debug)]
pub struct StoredLog {
    host: Host,
    keyspace: KeyspaceId,
    recovered: RecoveredLog,
    unsynced_bytes: usize,
    stored_lsn: Lsn,
}

/// The record of a log entry, which may have been purged.
#[derive(Debug, Clone, Copy)]
pub struct StoredEntry {
    pub index: u64,
    pub term: u64,
    pub position: Seq,
    /// False for no-op and membership entries.
    pub is_proposal: bool,
}

impl Host {
    /// Returns no results if the journal is closing.
    async fn read_batch(
        &self,
        keyspace: KeyspaceId,
        positions: Vec<Seq>,
    ) -> Vec<Result<Bytes, ReadError>> {
        let (sender, receiver) = oneshot::channel();
        let callback = Box::new(move |payloads| drop(sender.send(payloads)));
        let journal = Arc::clone(&self.shared.storage.log);
        journal.read_in_background(keyspace, positions, callback);
        receiver.await.unwrap_or_default()
    }

    /// Returns the payload of a record, or `None` if it is damaged.
    pub async fn read_record(
        &self,
        keyspace: KeyspaceId,
        position: Seq,
    ) -> io::Result<Option<Bytes>> {
        match self.read_batch(keyspace, vec![position]).await.pop() {
            Some(Ok(payload)) => Ok(Some(payload)),
            Some(Err(error)) if error.is_damage() => Ok(None),
            Some(Err(error)) => Err(io::Error::other(error)),
            None => Err(io::ErrorKind::Interrupted.into()),
        }
    }
}

impl StoredLog {
    pub fn new(host: Host, keyspace: KeyspaceId, recovered: RecoveredLog) -> Self {
        Self { host, keyspace, recovered, unsynced_bytes: 0, stored_lsn: Lsn(0) }
    }

    pub fn into_recovered(self) -> RecoveredLog {
        self.recovered
    }

    /// Checks for damage before the group starts, because starting releases records that a salvage
    /// needs.
    pub async fn find_damage(&mut self) -> Option<String> {
        if let Some(corruption) = self.recovered.validate() {
            return Some(corruption.to_owned());
        }
        let snapshot = self.recovered.snapshot;
        let first = snapshot.map_or(0, |(id, _)| id.index + 1);
        let mut batches = vec![snapshot.iter().map(|(_, at)| *at).collect::<Vec<Seq>>()];
        let mut bytes = 0;
        for entry in self.recovered.entries().filter(|entry| entry.id.index >= first) {
            if bytes >= BATCH_BYTES {
                batches.push(Vec::new());
                bytes = 0;
            }
            batches.last_mut()?.push(entry.position);
            bytes += entry.bytes as usize;
        }
        batches.retain(|batch| !batch.is_empty());
        for batch in batches {
            let results = self.host.read_batch(self.keyspace, batch).await;
            if results.iter().any(|result| result.as_ref().is_err_and(ReadError::is_damage)) {
                return Some("a record is damaged on disk".to_owned());
            }
        }
        None
    }

    /// Returns whether the log proves that this node is the only member. This needs a readable
    /// latest membership, and a readable snapshot if entries have been purged.
    pub async fn proves_sole_membership(&self) -> io::Result<bool> {
        let snapshot = self.read_stored_snapshot().await?;
        if snapshot.is_none() && !self.has_first_entry() {
            return Ok(false);
        }
        let covered = snapshot.as_ref().and_then(|stored| stored.meta.last_log_id);
        let mut members = snapshot.map(|stored| stored.meta.last_membership.membership().clone());
        for entry in self.recovered.entries().collect::<Vec<_>>() {
            if entry.kind == EntryKind::Membership && Some(entry.id) > covered {
                let bytes = self.read(entry.position).await?;
                members = match bytes.map(|bytes| decode_payload(entry.kind, bytes)) {
                    Some(Ok(Payload::Membership(newer))) => Some(newer),
                    _ => None,
                };
            }
        }
        let local_id = self.host.shared.options.local_id.0;
        Ok(members.is_some_and(|members| {
            members.voter_ids().chain(members.non_write_voter_ids()).all(|id| id == local_id)
        }))
    }

    /// Whether entry 0 is stored, which proves that nothing was purged. The purge marker may have
    /// been lost.
    fn has_first_entry(&self) -> bool {
        self.recovered.entries().next().is_some_and(|entry| entry.id.index == 0)
    }

    /// Whether a snapshot is stored, or entries may have been purged.
    pub fn may_have_had_snapshot(&self) -> bool {
        self.recovered.snapshot.is_some() || !self.has_first_entry()
    }

    /// See [`Host::read_record`].
    pub async fn read(&self, position: Seq) -> io::Result<Option<Bytes>> {
        self.host.read_record(self.keyspace, position).await
    }

    pub fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    /// The index after the purged entries.
    pub fn first_index(&self) -> u64 {
        self.recovered.first_index()
    }

    /// The last entry that is stored or that the snapshot covers.
    pub fn end(&self) -> Option<LogEnd> {
        let last_entry = self.recovered.last_entry().map(|entry| entry.id);
        let last = last_entry.max(self.recovered.snapshot.map(|(id, _)| id))?;
        Some(LogEnd { term: last.leader_id.term, index: last.index })
    }

    /// See [`Host::find_entry`].
    pub fn find_entry(&self, index: u64, anchor: LogEnd) -> Option<(EntryHeader, Seq)> {
        let log = &self.recovered;
        let get = |wanted: u64| log.stored.get([wanted]);
        // An entry that a received snapshot covers may be left over from a diverged log.
        let is_covered =
            log.snapshot.or(log.purged).is_some_and(|(id, _)| index.min(anchor.index) <= id.index);
        find_matching(get, index, anchor)
            .filter(|(header, _)| !is_covered || header.term == anchor.term)
    }

    async fn read_stored_snapshot(&self) -> io::Result<Option<StoredSnapshot>> {
        let Some((_, position)) = self.recovered.snapshot else { return Ok(None) };
        self.read(position).await?.map(snapshot::decode).transpose().map_err(io::Error::other)
    }

    /// Returns the last entry and the state of the snapshot, unless it is missing or damaged.
    pub async fn read_snapshot(&self) -> io::Result<Option<(LogEnd, Bytes)>> {
        Ok(self.read_stored_snapshot().await?.and_then(|stored| {
            let id = stored.meta.last_log_id?;
            Some((LogEnd { term: id.leader_id.term, index: id.index }, stored.state))
        }))
    }

    /// All entries in log order, possibly with gaps.
    pub fn entries(&self) -> Vec<StoredEntry> {
        let to_stored = |entry: RecoveredEntry| StoredEntry {
            index: entry.id.index,
            term: entry.id.leader_id.term,
            position: entry.position,
            is_proposal: entry.kind == EntryKind::Normal,
        };
        self.recovered.stored.iter().map(to_stored).collect()
    }

    /// Key and position of the bodies in records of their own.
    pub fn bodies(&self) -> &[(u64, Seq)] {
        &self.recovered.bodies
    }

    /// The records that a snapshot may reference.
    pub fn body_records(&self) -> BodyRecords {
        let entries =
            self.entries().into_iter().map(|StoredEntry { index, term, position, .. }| {
                BodyRecord::Entry { index, term, position }
            });
        let bodies =
            self.bodies().iter().map(|&(key, position)| BodyRecord::Standalone { key, position });
        entries.chain(bodies).collect()
    }

    /// An index after all stored entries, and a term that lost records cannot have reached.
    pub fn unused_id(&self) -> LogEnd {
        let log = &self.recovered;
        let markers = [log.purged, log.committed, log.snapshot].into_iter().flatten();
        let (mut term, mut index) = (log.vote.map_or(0, |(vote, _)| vote.leader_id.term), 0_u64);
        for id in markers.map(|(id, _)| id).chain(log.entries().map(|entry| entry.id)) {
            (term, index) = (id.leader_id.term.max(term), id.index.max(index));
        }
        LogEnd { term: term + TERM_GAP, index: index + 1 }
    }

    /// Stores a body for the new snapshot. Waits while the disk is full.
    pub async fn store_body(&mut self, key: u64, body: Bytes) -> io::Result<()> {
        self.store(&RecordHeader::Body { key }, body).await
    }

    /// Stores another member's copy of entry `index`. Waits while the disk is full.
    pub async fn restore_entry(
        &mut self,
        index: u64,
        header: EntryHeader,
        payload: Bytes,
    ) -> io::Result<()> {
        let header = header.to_record(index)?;
        self.store(&header, payload).await
    }

    /// Waits until the stored records are durable, and therefore readable.
    pub async fn sync(&self) -> io::Result<()> {
        self.host.shared.storage.watermark.wait_for(Durability::Log, self.stored_lsn).await
    }

    async fn store(&mut self, header: &RecordHeader, payload: Bytes) -> io::Result<()> {
        self.unsynced_bytes += payload.len();
        let ops = vec![self.put_op(header, payload)];
        if self.unsynced_bytes >= BATCH_BYTES {
            return self.write_durably(ops).await;
        }
        self.stored_lsn = self.host.shared.storage.log.submit(ops);
        Ok(())
    }

    /// Replaces the log with a snapshot of `state` whose only member is this node. `end` must not
    /// precede [`Self::unused_id`].
    pub async fn replace(&mut self, end: LogEnd, state: &Bytes) -> io::Result<()> {
        let local_id = self.host.shared.options.local_id;
        let header = RecordHeader::Vote(vote(end.term, local_id.0, false));
        let ops = vec![self.put_op(&header, Bytes::new())];
        // The snapshot must not survive a crash without its bodies and the vote of its term.
        self.write_durably(ops).await?;
        self.recovered.corruption = None;
        let ops = self.recovered.replace_prefix(self.keyspace, local_id, end, state);
        let ops = ops.map_err(io::Error::other)?;
        self.write_durably(ops).await
    }

    fn put_op(&mut self, header: &RecordHeader, payload: Bytes) -> Op {
        let seq = Seq(self.recovered.highest + 1);
        self.recovered.add_record(seq, header.encode().as_slice(), 0);
        header.put(self.keyspace, seq, PutClass::Log, payload)
    }

    async fn write_durably(&mut self, ops: Vec<Op>) -> io::Result<()> {
        self.unsynced_bytes = 0;
        let storage = &self.host.shared.storage;
        storage.watermark.wait_for(Durability::Log, storage.log.submit(ops)).await
    }
}
