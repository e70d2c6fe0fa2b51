//! Decides when a log needs a snapshot, and stores and reads it.
//!
//! A snapshot holds no bodies, but refers to entry and body records, so it is written only after
//! they are durable. It replaces its predecessor only once it is durable itself. A local snapshot
//! and a received one can be saved concurrently; the higher log ID wins, here and in recovery.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use journal::op::Lsn;
use model::id::Seq;
use openraft::type_config::TypeConfigExt;

use super::entries::SLOT_BYTES;
use super::{GroupLog, reserve};
use crate::api::{BodyRecord, BodyRecords, StateMachine};
use crate::recovered::RecoveredLog;
use crate::snapshot::{self, StoredSnapshot};
use crate::types::{LogId, SnapshotMeta, Types};

/// The stored snapshot, and the growth of the log since the last one was requested. Only this module
/// changes the fields.
#[derive(Default)]
pub(super) struct Snapshots {
    /// The last entry that the durable snapshot covers, and the position of its record.
    stored: Option<(LogId, Seq)>,
    /// Recovered or received records outside the log, kept until the snapshot is installed.
    bodies: BodyRecords,
    /// Index at which a snapshot was last requested.
    request_index: u64,
    bytes_since_request: u64,
    /// Size of the last snapshot stored since the group was started.
    pub(super) last_bytes: u64,
    /// A received snapshot is waiting for disk space.
    pub(super) awaits_space: bool,
    /// The [`StateMachine::snapshot_cost`] at the last snapshot, if that did not fit on a full disk.
    pub(super) skipped_cost: Option<u64>,
}

impl Snapshots {
    pub(super) fn recover(recovered: &RecoveredLog) -> Self {
        let first_index = recovered.first_index();
        let purged_entries = recovered.stored.iter().take_while(|it| it.id.index < first_index);
        let purged_entries = purged_entries.map(|entry| BodyRecord::Entry {
            index: entry.id.index,
            term: entry.id.leader_id.term,
            position: entry.position,
        });
        let bodies = purged_entries.chain(standalone_records(&recovered.bodies)).collect();
        let stored = recovered.snapshot;
        let request_index = stored.map_or(0, |(id, _)| id.index);
        let after_snapshot = recovered.entries().filter(|entry| entry.id.index > request_index);
        let bytes_since_request = after_snapshot.map(|entry| u64::from(entry.bytes)).sum();
        Self { stored, bodies, request_index, bytes_since_request, ..Self::default() }
    }

    pub(super) fn id(&self) -> Option<LogId> {
        self.stored.map(|(id, _)| id)
    }

    pub(super) fn on_appended(&mut self, bytes: u64) {
        self.bytes_since_request += bytes;
    }

    fn on_requested(&mut self, index: u64) {
        (self.request_index, self.bytes_since_request) = (index, 0);
    }

    /// Returns the record to release: the previous one, or this one if a newer snapshot was received
    /// while it was written.
    fn on_stored(&mut self, id: LogId, position: Seq, bytes: u64) -> Option<Seq> {
        self.last_bytes = bytes;
        match self.stored {
            Some((newer, _)) if newer > id => Some(position),
            _ => self.stored.replace((id, position)).map(|(_, old)| old),
        }
    }
}

impl GroupLog {
    pub(crate) fn snapshot_id(&self) -> Option<LogId> {
        self.state.lock().snapshots.id()
    }

    /// Returns the highest index that is covered by the snapshot and outside the retention limits.
    pub(crate) fn purgeable_index(&self) -> Option<u64> {
        let limits = &self.storage.limits;
        let state = self.state.lock();
        let mut up_to = state.snapshots.id()?.index;
        let (mut entries, mut bytes) = (0, 0);
        while let Some(slot) = state.entries.slot(up_to) {
            entries += 1;
            bytes += u64::from(slot.bytes);
            if entries > limits.retain_entries || bytes > limits.retain_bytes {
                return Some(up_to);
            }
            up_to = up_to.checked_sub(1)?;
        }
        None
    }

    /// Evicts durable entries through the applied `index` and returns whether a snapshot is due.
    pub(crate) fn on_applied(self: &Arc<Self>, index: u64) -> bool {
        self.evict(index);
        let limits = &self.storage.limits;
        let (entries, bytes, snapshot_bytes) = {
            let snapshots = &self.state.lock().snapshots;
            let entries = index.saturating_sub(snapshots.request_index);
            (entries, snapshots.bytes_since_request, snapshots.last_bytes)
        };
        // The log must also grow by as much as a snapshot costs, so that the cost per entry does
        // not depend on the size of the state.
        let growth = bytes + entries * SLOT_BYTES as u64;
        let is_due = (entries >= limits.snapshot_entries || bytes >= limits.snapshot_bytes)
            && growth >= snapshot_bytes
            && growth >= self.state_machine.call(StateMachine::snapshot_cost);
        if is_due {
            self.state.lock().snapshots.on_requested(index);
        }
        is_due
    }

    /// Durably replaces the stored snapshot. Returns `false`, and keeps the old snapshot, if the new
    /// one does not fit on a full disk.
    pub(crate) async fn save_snapshot(
        &self,
        meta: &SnapshotMeta,
        state: &Bytes,
    ) -> io::Result<bool> {
        let Some(id) = meta.last_log_id else { return Ok(true) };
        let payload = snapshot::encode(meta, state);
        let snapshot_bytes = payload.len() as u64;
        // The snapshot references bodies in log entries, so it must not overtake entries that are
        // blocked on a full disk.
        let entries_lsn = self.state.lock().entries.slot(id.index).map_or(Lsn(0), |slot| slot.lsn);
        self.wait_durable(entries_lsn).await?;
        let position = self.try_put_snapshot(id, payload).await?;
        let cost = position.is_none().then(|| self.state_machine.call(StateMachine::snapshot_cost));
        self.state.lock().snapshots.skipped_cost = cost;
        let Some(position) = position else { return Ok(false) };
        // Publish the position only now that the record is readable.
        let unused = self.state.lock().snapshots.on_stored(id, position, snapshot_bytes);
        self.release(unused.as_slice());
        Ok(true)
    }

    /// Durably stores a snapshot received from another node, with the key and position of the
    /// bodies that came with it. Entries and older bodies stay until the state machine releases them.
    pub(crate) async fn save_received_snapshot(
        &self,
        meta: &SnapshotMeta,
        data: &Bytes,
        bodies: &[(u64, Seq)],
    ) -> io::Result<()> {
        let Some(id) = meta.last_log_id else { return Ok(()) };
        // The snapshot relies on the received bodies, the applied entries and the truncation of
        // conflicting entries, so it must not survive a crash without them.
        self.wait_synced().await?;
        while !self.save_snapshot(meta, data).await? {
            self.state.lock().snapshots.awaits_space = true;
            Types::sleep(reserve::RETRY_INTERVAL).await;
            if self.state.lock().deleted {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        let snapshots = &mut self.state.lock().snapshots;
        snapshots.awaits_space = false;
        snapshots.on_requested(id.index);
        snapshots.bodies.extend(standalone_records(bodies));
        Ok(())
    }

    /// Reads the latest snapshot from the journal.
    pub(crate) async fn read_snapshot(&self) -> io::Result<Option<StoredSnapshot>> {
        let stored_at = || self.state.lock().snapshots.stored.map(|(_, position)| position);
        loop {
            let Some(position) = stored_at() else { return Ok(None) };
            let payload = self.read_payloads(vec![position]).await?.pop();
            let payload = payload.unwrap_or_else(|| {
                Err(io::Error::other("the journal returned no snapshot record"))
            });
            match payload {
                Ok(payload) => {
                    return snapshot::decode(payload).map(Some).map_err(io::Error::other);
                }
                // A newer snapshot replaced the record during the read; retry.
                Err(_) if stored_at().is_some_and(|at| at != position) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the recovered or received records and adds the log entries through `up_to`; see
    /// [`StateMachine::install_snapshot`].
    pub(crate) fn take_bodies(&self, up_to: u64) -> BodyRecords {
        let mut state = self.state.lock();
        let mut bodies = std::mem::take(&mut state.snapshots.bodies);
        let slots = state.entries.iter_from(0).take_while(|(index, _)| *index <= up_to);
        bodies.extend(slots.map(|(index, slot)| BodyRecord::Entry {
            index,
            term: slot.term,
            position: slot.position,
        }));
        bodies
    }
}

fn standalone_records(bodies: &[(u64, Seq)]) -> impl Iterator<Item = BodyRecord> {
    bodies.iter().map(|&(key, position)| BodyRecord::Standalone { key, position })
}
