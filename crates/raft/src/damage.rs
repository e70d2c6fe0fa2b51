//! Tracks the replicas that need repair.
//!
//! A running replica with unreadable records may still vote and acknowledge entries, because its
//! vote and the IDs of its entries are in memory. It only cannot send those records to others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use model::id::{Seq, StreamId};
use parking_lot::Mutex;

use crate::group::GroupId;
use crate::host::{GroupError, Host};

const VERIFY_BATCH_BYTES: u64 = 1 << 20;

/// The journal streams that have damaged records, or whose replica has failed or cannot start.
#[derive(Debug, Default)]
pub struct DamagedStreams(Mutex<BTreeMap<StreamId, Condition>>);

#[derive(Debug, PartialEq, Eq)]
enum Condition {
    /// The positions of the damaged records.
    Records(BTreeSet<Seq>),
    Failed,
    /// The replica has stopped because it needs a newer release, as a replacement would.
    NeedsUpgrade,
}

impl DamagedStreams {
    /// Marks a stream until it is removed.
    pub fn insert(&self, stream: StreamId) {
        let mut streams = self.0.lock();
        if streams.get(&stream) != Some(&Condition::NeedsUpgrade) {
            streams.insert(stream, Condition::Failed);
        }
    }

    /// Marks a stream until the record at `position` is released.
    pub fn insert_record(&self, stream: StreamId, position: Seq) {
        let mut streams = self.0.lock();
        let condition = streams.entry(stream).or_insert(Condition::Records(BTreeSet::new()));
        if let Condition::Records(positions) = condition {
            positions.insert(position);
        }
    }

    pub(crate) fn mark_needs_upgrade(&self, stream: StreamId) {
        self.0.lock().insert(stream, Condition::NeedsUpgrade);
    }

    pub fn remove(&self, stream: StreamId) {
        self.0.lock().remove(&stream);
    }

    pub fn contains(&self, stream: StreamId) -> bool {
        self.0.lock().get(&stream).is_some_and(|condition| *condition != Condition::NeedsUpgrade)
    }

    pub fn contains_record(&self, stream: StreamId, position: Seq) -> bool {
        let streams = self.0.lock();
        matches!(streams.get(&stream), Some(Condition::Records(known)) if known.contains(&position))
    }

    pub fn to_set(&self) -> BTreeSet<StreamId> {
        let streams = self.0.lock();
        let damaged =
            streams.iter().filter(|(_, condition)| **condition != Condition::NeedsUpgrade);
        damaged.map(|(stream, _)| *stream).collect()
    }

    fn clear_released(&self, stream: StreamId, is_released: impl Fn(Seq) -> bool) {
        let mut streams = self.0.lock();
        let Some(Condition::Records(positions)) = streams.get_mut(&stream) else { return };
        while positions.first().is_some_and(|position| is_released(*position)) {
            positions.pop_first();
        }
        if positions.is_empty() {
            streams.remove(&stream);
        }
    }
}

impl Host {
    /// Clears the mark of `stream` if its damaged records have been released. Returns whether the
    /// stream still needs repair.
    pub fn recheck_damage(&self, stream: StreamId) -> bool {
        let (damaged, journal) = (self.damaged_streams(), &self.shared.storage.log);
        damaged.clear_released(stream, |position| journal.is_released(stream, position));
        damaged.contains(stream)
    }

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
        group.compact_log().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_ends_with_the_last_damaged_record_unless_the_replica_has_failed() {
        let (damaged, stream) = (DamagedStreams::default(), StreamId(9));
        damaged.insert_record(stream, Seq(1));
        damaged.insert_record(stream, Seq(2));
        damaged.clear_released(stream, |position| position == Seq(1));
        assert!(damaged.contains(stream));
        damaged.clear_released(stream, |_| true);
        assert!(!damaged.contains(stream));
        damaged.insert(stream);
        damaged.insert_record(stream, Seq(3));
        damaged.clear_released(stream, |_| true);
        assert!(damaged.contains(stream));
    }

    #[test]
    fn outdated_replica_is_not_repaired() {
        let (damaged, stream) = (DamagedStreams::default(), StreamId(9));
        damaged.mark_needs_upgrade(stream);
        damaged.insert(stream);
        assert!(!damaged.contains(stream) && damaged.to_set().is_empty());
    }
}
