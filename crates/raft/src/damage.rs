//! Tracks the replicas that need repair.
//!
//! A running replica with unreadable records may still vote and acknowledge entries, because its
//! vote and the IDs of its entries are in memory. It only cannot send those records to others.

use std::collections::BTreeSet;
use std::io;

use model::id::StreamId;
use parking_lot::Mutex;

use crate::group::GroupId;
use crate::host::{GroupError, Host};

const VERIFY_BATCH_BYTES: u64 = 1 << 20;

/// The journal streams that have damaged records, or whose replica has failed or cannot start.
#[derive(Debug, Default)]
pub struct DamagedStreams(Mutex<BTreeSet<StreamId>>);

impl DamagedStreams {
    pub fn insert(&self, stream: StreamId) {
        self.0.lock().insert(stream);
    }

    pub fn remove(&self, stream: StreamId) {
        self.0.lock().remove(&stream);
    }

    pub fn contains(&self, stream: StreamId) -> bool {
        self.0.lock().contains(&stream)
    }

    pub fn to_set(&self) -> BTreeSet<StreamId> {
        self.0.lock().clone()
    }
}

impl Host {
    pub fn damaged_streams(&self) -> &DamagedStreams {
        &self.shared.storage.watermark.damaged
    }

    /// Reads everything that a new member would need: the log, the snapshot and the live bodies.
    /// The journal reports any damage that the reads find.
    pub async fn verify_replica(&self, id: GroupId) -> io::Result<()> {
        let group = self.group(id).map_err(|error| io::Error::other(error.to_string()))?;
        let end = group.log.last().map_or(0, |last| last.index + 1);
        // The log comes first, because an entry that is purged meanwhile leaves its bodies behind.
        let mut next = 0;
        loop {
            let entries = group.log.read(next..end, VERIFY_BATCH_BYTES).await?;
            let Some(last) = entries.last() else { break };
            next = last.log_id.index + 1;
        }
        group.log.read_snapshot().await?;
        let (mut next, mut unreadable) = (0, None);
        'export: loop {
            let bodies = group.state_machine.call(|machine| Some(machine.export_bodies(next..end)));
            let Some(bodies) = bodies.ok_or(io::ErrorKind::Interrupted)? else { return Ok(()) };
            let positions: Vec<_> = bodies.records.iter().map(|(_, position)| *position).collect();
            let payloads = group.log.read_payloads(positions.clone()).await?;
            for (position, payload) in positions.into_iter().zip(payloads) {
                let Err(error) = payload else { continue };
                if unreadable.replace(position) == Some(position) {
                    return Err(error);
                }
                // The body may have been settled or relocated during the read.
                continue 'export;
            }
            next = bodies.index + 1;
        }
    }

    /// Writes the vote and a snapshot from memory, and purges all applied entries. This repairs a
    /// group whose snapshots reference no bodies, if it has applied an entry since the last one.
    pub async fn rewrite_log(&self, id: GroupId) -> Result<(), GroupError> {
        let group = self.group(id)?;
        group.log.rewrite_vote_and_commit();
        group.take_snapshot().await?;
        let Some(snapshot) = group.log.snapshot_id() else { return Ok(()) };
        group.purge(snapshot.index).await
    }
}
