//! Tracks the replicas that need repair.
//!
//! A running replica with unreadable records may still vote and acknowledge entries, because its
//! vote and the IDs of its entries are in memory. It only cannot send those records to others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::group::GroupId;
use crate::host::{GroupError, Host};

const VERIFY_BATCH_BYTES: u64 = 1 << 20;

/// The keyspaces that have damaged records, or whose replica has failed or cannot start.
#[derive(Debug, Default)]
pub struct DamagedKeyspaces(Mutex<BTreeMap<KeyspaceId, Condition>>);

#[derive(Debug, PartialEq, Eq)]
enum Condition {
    /// The positions of the damaged records.
    Records(BTreeSet<Seq>),
    Failed,
    /// The replica has stopped and must not be replaced: it needs a newer release, or has committed
    /// entries that its leader lacks.
    Halted,
}

impl DamagedKeyspaces {
    /// Marks a keyspace until it is removed.
    pub fn insert(&self, keyspace: KeyspaceId) {
        let mut keyspaces = self.0.lock();
        if keyspaces.get(&keyspace) != Some(&Condition::Halted) {
            keyspaces.insert(keyspace, Condition::Failed);
        }
    }

    /// Marks a keyspace until the record at `position` is released.
    pub fn insert_record(&self, keyspace: KeyspaceId, position: Seq) {
        let mut keyspaces = self.0.lock();
        let condition = keyspaces.entry(keyspace).or_insert(Condition::Records(BTreeSet::new()));
        if let Condition::Records(positions) = condition {
            positions.insert(position);
        }
    }

    pub(crate) fn mark_halted(&self, keyspace: KeyspaceId) {
        self.0.lock().insert(keyspace, Condition::Halted);
    }

    pub fn remove(&self, keyspace: KeyspaceId) {
        self.0.lock().remove(&keyspace);
    }

    pub fn contains(&self, keyspace: KeyspaceId) -> bool {
        self.0.lock().get(&keyspace).is_some_and(|condition| *condition != Condition::Halted)
    }

    pub fn contains_record(&self, keyspace: KeyspaceId, position: Seq) -> bool {
        let keyspaces = self.0.lock();
        let condition = keyspaces.get(&keyspace);
        matches!(condition, Some(Condition::Records(known)) if known.contains(&position))
    }

    pub fn to_set(&self) -> BTreeSet<KeyspaceId> {
        let keyspaces = self.0.lock();
        let damaged = keyspaces.iter().filter(|(_, condition)| **condition != Condition::Halted);
        damaged.map(|(keyspace, _)| *keyspace).collect()
    }

    fn clear_released(&self, keyspace: KeyspaceId, is_released: impl Fn(Seq) -> bool) {
        let mut keyspaces = self.0.lock();
        let Some(Condition::Records(positions)) = keyspaces.get_mut(&keyspace) else { return };
        while positions.first().is_some_and(|position| is_released(*position)) {
            positions.pop_first();
        }
        if positions.is_empty() {
            keyspaces.remove(&keyspace);
        }
    }
}

impl Host {
    /// Clears the mark of `keyspace` if its damaged records have been released. Returns whether the
    /// keyspace still needs repair.
    pub fn recheck_damage(&self, keyspace: KeyspaceId) -> bool {
        let (damaged, journal) = (self.damaged_keyspaces(), &self.shared.storage.log);
        damaged.clear_released(keyspace, |position| journal.is_released(keyspace, position));
        damaged.contains(keyspace)
    }

    pub fn damaged_keyspaces(&self) -> &DamagedKeyspaces {
        &self.shared.storage.watermark.damaged
    }

    /// Reads everything that a new member would need: the log, the snapshot and the live bodies.
    /// The journal reports any damage that the reads find.
    pub async fn verify_replica(&self, id: GroupId) -> io::Result<()> {
        let group = self.group(id).map_err(|error| io::Error::other(error.to_string()))?;
        let journal = Arc::clone(&self.shared.storage.log);
        runtime::task::spawn_blocking(move || journal.check_files()).await??;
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
        let (damaged, keyspace) = (DamagedKeyspaces::default(), KeyspaceId(9));
        damaged.insert_record(keyspace, Seq(1));
        damaged.insert_record(keyspace, Seq(2));
        damaged.clear_released(keyspace, |position| position == Seq(1));
        assert!(damaged.contains(keyspace));
        damaged.clear_released(keyspace, |_| true);
        assert!(!damaged.contains(keyspace));
        damaged.insert(keyspace);
        damaged.insert_record(keyspace, Seq(3));
        damaged.clear_released(keyspace, |_| true);
        assert!(damaged.contains(keyspace));
    }

    #[test]
    fn outdated_replica_is_not_repaired() {
        let (damaged, keyspace) = (DamagedKeyspaces::default(), KeyspaceId(9));
        damaged.mark_halted(keyspace);
        damaged.insert(keyspace);
        assert!(!damaged.contains(keyspace) && damaged.to_set().is_empty());
    }
}
