//! Loads the node's two copies of the metadata, the key-value store and the Raft log, and repairs
//! one from the other.
//!
//! | Log | Store | Action |
//! |---|---|---|
//! | intact | at an entry of the log | load the store, apply the later entries |
//! | intact | ahead of the log | the journal has lost data; continue as for a damaged log |
//! | intact | anything else | rebuild the store from the log |
//! | damaged, sole member | intact | replace the damaged part with a snapshot of the store |
//! | damaged, other members | ignored | [`resync`](cluster::resync) |

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

use cluster::stored_metadata::AppliedMetadata;
use cluster::{METADATA_GROUP, identity};
use journal::error::ReadError;
use journal::op::Op;
use metadata::store::{KvStore, StoreError};
use raft::bootstrap::Bootstrap;
use raft::offline::{LogEnd, OfflineError, OfflineLog};
use raft::recovered::RecoveredLog;
use runtime::disk;

use crate::start::{OpenedStorage, StartError, highest_seq, integrity};

/// The input for starting the local member of the metadata group.
pub(super) struct LocalMetadata {
    pub(super) kv: Arc<dyn KvStore>,
    /// The contents of `kv`, if `log` continues them.
    pub(super) stored: Option<AppliedMetadata>,
    /// `None` if the node must first form, join or resynchronise with a cluster.
    pub(super) log: Option<RecoveredLog>,
}

/// Opens the store and recovers the log. For a sole member this takes the place of a resync.
pub(super) async fn load(opened: &mut OpenedStorage) -> Result<LocalMetadata, StartError> {
    let dir = opened.config.data_dir.join("metadata");
    let existed = disk::current().exists(&dir);
    let kv = opened.platform.open_store(&dir);
    let stored = match &kv {
        Ok(kv) => read_store(opened, &**kv),
        Err(error) => Err(StoreError { reason: error.to_string() }),
    };
    if let Ok(stored) = &stored {
        detect_rollback(opened, stored)?;
    }
    let mut log = if opened.identity.sole_member {
        let log = recover_sole_log(opened, stored.as_ref()).await?;
        identity::update(&opened.config.data_dir, |identity| identity.resync = false)?;
        opened.identity.resync = false;
        Some(log)
    } else if opened.cluster_id.is_some() && !opened.identity.needs_resync() {
        let log = recover_log(opened)?;
        match verify_log(opened, &log) {
            Ok(_) | Err(OfflineError::Empty) => Some(log),
            Err(OfflineError::Read(_, error @ ReadError::Io(_))) if !error.is_damage() => {
                return Err(StartError(format!(
                    "failed to read the metadata log: {error}; start the node again"
                )));
            }
            Err(error) => {
                tracing::error!(%error, "the metadata log is damaged; check this node's disk");
                identity::update(&opened.config.data_dir, |identity| {
                    identity.metadata_damaged = true;
                })?;
                opened.identity.metadata_damaged = true;
                None
            }
        }
    } else {
        None
    };
    let kv = match kv {
        Ok(kv) if stored.is_ok() || !existed => kv,
        unusable => {
            drop(unusable);
            rename_to_damaged(&dir).map_err(|error| {
                StartError(format!("failed to set {} aside: {error}; delete it", dir.display()))
            })?;
            opened.platform.open_store(&dir).map_err(StartError::new)?
        }
    };
    let stored = match stored {
        Ok(stored) if log.as_mut().is_some_and(|log| log.resume_at(stored.last)) => Some(stored),
        Ok(_) => {
            tracing::info!("rebuilding the metadata store, whose position is not in the Raft log");
            None
        }
        Err(error) if opened.identity.formed => {
            tracing::warn!(%error, "rebuilding the metadata store from the Raft log");
            None
        }
        Err(_) => None,
    };
    Ok(LocalMetadata { kv, stored, log })
}

fn read_store(opened: &OpenedStorage, kv: &dyn KvStore) -> Result<AppliedMetadata, StoreError> {
    let stored = AppliedMetadata::load(kv, opened.local.node)?;
    let record = stored.state.node(opened.local.node);
    if record.is_some_and(|node| node.supersedes(opened.local.boot, &opened.identity.boot_nonces)) {
        let reason = "the metadata store belongs to another copy of the data directory".into();
        return Err(StoreError { reason });
    }
    Ok(stored)
}

/// Records a loss if a journal without any damage lacks entries that the store has applied. This
/// reveals an earlier copy of the journal whose position file is missing or as old as the copy.
pub(super) fn detect_rollback(
    opened: &mut OpenedStorage,
    stored: &AppliedMetadata,
) -> Result<(), StartError> {
    let is_damaged =
        opened.identity.needs_resync() || !opened.recovery.report().quarantined.is_empty();
    let log = OfflineLog::new(METADATA_GROUP.keyspace(), recover_log(opened)?);
    if !is_damaged && log.is_ok_and(|log| stored.is_ahead_of(log.end())) {
        let (data_dir, loss) = (&opened.config.data_dir, "it is older than the metadata store");
        integrity::record_loss(data_dir, &data_dir.join("journal"), loss)?;
        opened.identity.resync = true;
    }
    Ok(())
}

/// Renames `dir` to `metadata.damaged`, replacing an earlier directory of that name.
fn rename_to_damaged(dir: &Path) -> io::Result<()> {
    let (disk, target) = (disk::current(), dir.with_extension("damaged"));
    if disk.exists(&target) {
        disk.remove_dir(&target)?;
    }
    if disk.exists(dir) { disk.rename(dir, &target) } else { Ok(()) }
}

/// Collects the records of the metadata Raft group from the journal.
pub(super) fn recover_log(opened: &OpenedStorage) -> Result<RecoveredLog, StartError> {
    let (recovery, keyspace) = (&opened.recovery, METADATA_GROUP.keyspace());
    let mut recovered = RecoveredLog::new(highest_seq(recovery, keyspace));
    recovery
        .visit(keyspace, &mut recovered)
        .map_err(|error| StartError(format!("journal: {error}")))?;
    Ok(recovered)
}

/// Reads all records that a start needs and returns the last entry.
fn verify_log(opened: &OpenedStorage, log: &RecoveredLog) -> Result<LogEnd, OfflineError> {
    let log = OfflineLog::new(METADATA_GROUP.keyspace(), log.clone())?;
    log.replay(&*opened.journal, |_| Ok::<_, Infallible>(()))?;
    Ok(log.end())
}

/// Reads the store of a stopped node.
pub(super) fn read_offline_store(opened: &OpenedStorage) -> Result<AppliedMetadata, StartError> {
    let dir = opened.config.data_dir.join("metadata");
    let kv = opened.platform.open_store(&dir).map_err(StartError::new)?;
    read_store(opened, &*kv).map_err(StartError::new)
}

/// Returns the journal operations that repair the log from the store for `recover-metadata`, or
/// none if the log is readable and not behind the store.
///
/// The repaired log names this node as the only member, so the node must be marked for a resync,
/// which keeps it from starting with that log.
pub(super) fn plan_offline_repair(
    opened: &OpenedStorage,
    stored: &AppliedMetadata,
) -> Result<Vec<Op>, StartError> {
    let mut log = recover_log(opened)?;
    if verify_log(opened, &log).is_ok_and(|end| !stored.is_ahead_of(end)) {
        return Ok(Vec::new());
    }
    let keyspace = METADATA_GROUP.keyspace();
    log.replace_prefix(keyspace, opened.local.node, stored.last, &stored.to_snapshot())
        .map_err(StartError::new)
}

/// Creates, recovers or repairs the log of a cluster of one.
async fn recover_sole_log(
    opened: &OpenedStorage,
    stored: Result<&AppliedMetadata, &StoreError>,
) -> Result<RecoveredLog, StartError> {
    let (mut log, local_id) = (recover_log(opened)?, opened.local.node);
    let damage = match verify_log(opened, &log) {
        Ok(end) if stored.is_ok_and(|stored| stored.is_ahead_of(end)) => {
            format!("the entries after {} are missing", end.index)
        }
        Ok(_) => return Ok(log.with_vote_restored()),
        Err(OfflineError::Empty) if !opened.identity.formed => {
            tracing::info!("first boot with an empty data directory");
            return Ok(log.with_bootstrap(Bootstrap { members: vec![local_id], has_leader: false }));
        }
        Err(error) => error.to_string(),
    };
    let unrepairable = |reason: String| {
        StartError(format!(
            "the metadata log in data_dir {} is damaged ({damage}) and cannot be repaired from the \
             metadata store ({reason}); restore a backup, or start with an empty directory",
            opened.config.data_dir.display()
        ))
    };
    let stored = stored.map_err(|error| unrepairable(error.to_string()))?;
    let ops = log
        .replace_prefix(METADATA_GROUP.keyspace(), local_id, stored.last, &stored.to_snapshot())
        .map_err(|error| unrepairable(error.to_string()))?;
    tracing::warn!(%damage, "repairing the metadata log from the metadata store");
    let lsn = opened.journal.submit(ops);
    let mut durable = opened.durable.clone();
    tokio::select! {
        _ = durable.wait_for(|durable| *durable >= lsn) => {}
        error = opened.wait_for_failure() => return Err(error),
    }
    verify_log(opened, &log).map_err(|error| unrepairable(error.to_string()))?;
    Ok(log.with_vote_restored())
}
