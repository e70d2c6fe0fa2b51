//! Tracks the replicas that need repair.
//!
//! A running replica with unreadable records may still vote and acknowledge entries, because its
//! vote and the IDs of its entries are in memory. It only cannot send those records to others.

use std::collections::BTreeSet;

use model::id::StreamId;
use parking_lot::Mutex;

use crate::group::GroupId;
use crate::host::{GroupError, Host};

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
