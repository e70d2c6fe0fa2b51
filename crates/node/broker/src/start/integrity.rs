//! Integrity checks that run before anything in the data directory is modified, and loss reports.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::identity::{self, NodeIdentity};
use cluster::rollback::BootHistory;
use journal::error::OpenError;
use journal::loss::{self, CheckResult};
use journal::position::{self, JournalPosition};
use journal_pair::abandoned::{self, AbandonedJournal};
use journal_pair::loss_log;
use metadata::objects::member::{Member, MemberStage};
use metadata::state::State;
use model::id::NodeId;
use queue_shard::discards::Discards;
use runtime::disk;
use tokio::sync::watch;

use crate::start::StartError;

/// Makes the node's journal in `dir` ready to open. Returns its UID, and where earlier boots have
/// left the journals. If it has lost data, the loss is recorded first, and a cluster node is marked
/// for [`resync`](cluster::resync).
///
/// # Errors
/// The directory has another format version, is in use or cannot be read; it is unchanged then.
pub(super) fn prepare_journal(
    data_dir: &Path,
    dir: &Path,
) -> Result<(u64, BootHistory), StartError> {
    let stored = identity::read(data_dir)?;
    // The history is discarded after a rollback, which would otherwise be detected again.
    let history = match &stored {
        Some(stored) if stored.rolled_back => Err("it is older than other nodes have seen"),
        _ => BootHistory::load(&*disk::current(), data_dir, stored.as_ref())
            .ok_or("it may be an earlier copy, because both boot-positions files are lost"),
    };
    let rollback = history.as_ref().err().copied();
    let (uid, end) = check_node_journal(data_dir, dir, stored.as_ref(), rollback)?;
    let mut ends = Vec::from_iter(end);
    // If other nodes have joined since, the node's own journal shows that.
    if stored.as_ref().is_some_and(|stored| !stored.sole_member) {
        ends.extend(check_named_journals(data_dir, rollback.is_some())?);
    }
    let history =
        history.unwrap_or_default().record(&*disk::current(), data_dir, stored.as_ref(), ends);
    let history = history.map_err(|error| {
        StartError(format!("failed to write boot-positions in {}: {error}", data_dir.display()))
    })?;
    if rollback.is_some() {
        // A second entry is never withdrawn. The node may have voted before a peer revealed this.
        record_loss(data_dir, dir, "the same applies to the whole data directory")?;
        identity::update(data_dir, |identity| identity.rolled_back = false)?;
    }
    Ok((uid, history))
}

/// Returns the ends of the complete named journals. After a rollback, it marks them as incomplete
/// instead. Their drivers report and repair all losses.
fn check_named_journals(
    data_dir: &Path,
    is_rolled_back: bool,
) -> Result<Vec<JournalPosition>, StartError> {
    let io_error = |path: &Path, error| StartError(format!("{}: {error}", path.display()));
    let journals = abandoned::list_dirs(data_dir)
        .map_err(|error| io_error(&data_dir.join("journals"), error))?;
    let (disk, mut ends) = (disk::current(), Vec::new());
    for (dir, position_file) in journals.iter().filter_map(AbandonedJournal::data_paths) {
        match loss::check(&*disk, &dir, Some(&position_file)) {
            Ok(Some(found)) if is_rolled_back => {
                position::mark_incomplete(&*disk, &position_file, found.end)
                    .map_err(|error| io_error(&position_file, error))?;
            }
            Ok(Some(found)) if found.losses.is_empty() => ends.push(found.end),
            Err(error @ OpenError::Io { .. }) if is_rolled_back => {
                return Err(StartError::new(error));
            }
            _ => {}
        }
    }
    Ok(ends)
}

/// Records and accepts any loss. Returns the journal's UID, and its end if there was no loss.
fn check_node_journal(
    data_dir: &Path,
    dir: &Path,
    stored: Option<&NodeIdentity>,
    rollback: Option<&str>,
) -> Result<(u64, Option<JournalPosition>), StartError> {
    let expected = stored.and_then(|stored| stored.journal);
    let position_file = position_file(data_dir);
    let loss = match (
        loss::check(&*disk::current(), dir, Some(&position_file)).map_err(StartError::new)?,
        expected,
    ) {
        (None, None) => None,
        (None, Some(_)) => Some("the directory is missing or empty".to_owned()),
        (Some(found), Some(uid)) if found.end.uid != uid => {
            Some("it was replaced by another journal".to_owned())
        }
        (Some(_), _) if rollback.is_some() => rollback.map(str::to_owned),
        (Some(CheckResult { end, losses }), _) if losses.is_empty() => {
            return Ok((end.uid, Some(end)));
        }
        (Some(found), _) => Some(loss::describe(&found.losses)),
    };
    if let Some(loss) = loss {
        if stored.is_none() {
            return Err(lost_identity_error(data_dir));
        }
        record_loss(data_dir, dir, &loss)?;
    }
    let accepted = loss::accept(&*disk::current(), dir, Some(&position_file));
    Ok((accepted.map_err(StartError::new)?, None))
}

/// The position file of the node's journal.
pub(super) fn position_file(data_dir: &Path) -> PathBuf {
    journal::data_dir::position_file(data_dir, "journal")
}

/// Records that the node's journal in `dir` has lost data, and marks a cluster node for a resync.
pub(super) fn record_loss(data_dir: &Path, dir: &Path, loss: &str) -> Result<(), StartError> {
    loss_log::record(data_dir, dir, loss)
        .map_err(|error| StartError(format!("failed to record the loss: {error}")))?;
    Ok(identity::update(data_dir, |identity| identity.resync = identity.cluster_id != 0)?)
}

pub(super) fn lost_identity_error(data_dir: &Path) -> StartError {
    StartError(format!(
        "data_dir {} has lost its identity file; restore it, or start with an empty directory and \
         let the node join again",
        data_dir.display()
    ))
}

/// Logs a data loss that the operator has not acknowledged, with the durable queues whose only copy
/// is in the node's journal.
pub(super) fn report_loss(data_dir: &Path, state: &State, local_id: NodeId) {
    const MAX_LISTED_QUEUES: usize = 50;
    let Some(loss) = loss_log::unacknowledged(data_dir) else { return };
    let mut queues = unreplicated_queues(state, local_id);
    let unreplicated_queues = queues.len();
    queues.truncate(MAX_LISTED_QUEUES);
    tracing::error!(unreplicated_queues, ?queues, "{loss}");
}

/// Withdraws the loss for which the node has just resynchronised, if other nodes have copies of
/// everything in its journal. Members that await their replacement are reported as lost members.
pub(super) async fn withdraw_repaired_loss(data_dir: &Path, state: &State, local_id: NodeId) {
    if !unreplicated_queues(state, local_id).is_empty() {
        return;
    }
    let data_dir = data_dir.to_owned();
    let withdraw = move || loss_log::withdraw_only_entry(&data_dir);
    // After a failure, the loss simply remains for the operator to acknowledge.
    if let Ok(Ok(true)) = runtime::task::spawn_blocking(withdraw).await {
        tracing::warn!(
            "the journal that lost data held only replicated queues, so the loss needs no \
             acknowledgement; check this node's disk"
        );
    }
}

fn unreplicated_queues(state: &State, local_id: NodeId) -> Vec<String> {
    state
        .all_queues()
        .filter(|queue| queue.durable && queue.keyspace(local_id).is_some())
        .filter(|queue| {
            if queue.has_raft_group() {
                !queue
                    .members
                    .iter()
                    .any(|member| member.node != local_id && has_copy(state, member))
            } else {
                queue.is_local_to(local_id)
            }
        })
        .map(|queue| format!("'{}' in vhost '{}'", queue.name, queue.vhost))
        .collect()
}

/// Whether `member` is known to hold a copy of its queue. Initial members count: they vote from the
/// start, and stay in that stage while the queue is unused.
fn has_copy(state: &State, member: &Member) -> bool {
    !matches!(member.stage, MemberStage::Unstarted | MemberStage::Lost)
        && state.node(member.node).is_some_and(|node| !node.lost)
}

/// Adds the messages that queues discard as unreadable to the loss log. Runs until shutdown.
pub(super) async fn record_discards(data_dir: PathBuf, discards: Arc<Discards>) {
    const RETRY_DELAY: Duration = Duration::from_secs(5);
    let mut recorded = 0;
    loop {
        let total = discards.wait_for_unreadable(recorded).await;
        let (data_dir, count) = (data_dir.clone(), total - recorded);
        let record = move || loss_log::record_discards(&data_dir, count);
        let result = runtime::task::spawn_blocking(record).await;
        if let Err(error) = result.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
            tracing::error!(%error, "failed to add discarded messages to the loss log; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        } else {
            recorded = total;
        }
    }
}

/// Publishes the unacknowledged loss, so that health checks do not wait for the disk. Runs until
/// shutdown.
pub(super) async fn watch_loss_log(data_dir: PathBuf, loss: watch::Sender<Option<String>>) {
    const POLL_INTERVAL: Duration = Duration::from_millis(500);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let data_dir = data_dir.clone();
        let check = move || loss_log::unacknowledged(&data_dir);
        if let Ok(current) = runtime::task::spawn_blocking(check).await {
            loss.send_replace(current);
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};
    use metadata::objects::node::NodeRole;
    use model::id::QueueId;

    use super::*;

    #[test]
    fn unstarted_and_lost_members_and_those_on_former_nodes_are_not_copies() {
        let mut state = State::default();
        // Node 1 was wiped and has rejoined as node 2. Node 3 is not in the cluster.
        for id in [1, 2] {
            let put = PutNode {
                id,
                name: "n".into(),
                address: String::new(),
                role: NodeRole::Full,
                boot: 1,
                boot_nonces: Vec::new(),
                boot_ends: Vec::new(),
                zone: None,
                max_version: None,
            };
            state.apply(Command::PutNode(put)).unwrap();
        }
        for (node, stage, expected) in [
            (2, MemberStage::Initial, true),
            (2, MemberStage::Started, true),
            (2, MemberStage::Unstarted, false),
            (2, MemberStage::Lost, false),
            (1, MemberStage::Started, false),
            (3, MemberStage::Started, false),
        ] {
            let member = Member { stage, ..Member::initial(QueueId(1), NodeId(node)) };
            assert_eq!(has_copy(&state, &member), expected, "node {node}, {stage:?}");
        }
    }
}
