//! Moves the classic queues of this node into the named journals that their policies select,
//! so that they can be given a backup.
//!
//! The records are copied, the metadata assigns the queues to the journal, and the old keyspaces
//! are dropped when the queues are restored. The next start repeats an interrupted move.
//!
//! A running queue must not be moved, so a node that may have proposed a move starts no queue until
//! it knows the outcome. Once this boot is recorded in the metadata, a move that an earlier boot
//! proposed has either been applied or never will be.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use cluster::METADATA_GROUP;
use cluster::controller::ClusterController;
use cluster::metadata_store::MetadataStore;
use cluster::proposal::Proposal;
use journal::atomic_file;
use journal::journal::Journal;
use journal_pair::import::copy_queues;
use journal_pair::loss_log;
use metadata::command::{Command, JournalChange};
use queue_shard::discards::{DiscardReason, Origin, Source};
use raft::api::CommittedEntry;
use raft::offline::{OfflineLog, ReplayItem};
use raft::recovered::RecoveredLog;
use runtime::disk;

use crate::platform::ServiceState;
use crate::start::{OpenedStorage, StartError};
use crate::subsystem_config;

/// Exists in the data directory while a proposed move may be missing from the local metadata log.
const MARKER_FILE: &str = "moving-queues";
/// How long a node with queues to move waits for a majority before it starts without moving them.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the index of the last entry that moves queues. If the log cannot be replayed, returns
/// its last index, because any entry may be a move.
pub(super) fn find_last_move(opened: &OpenedStorage, log: &RecoveredLog) -> Option<u64> {
    let log = OfflineLog::new(METADATA_GROUP.keyspace(), log.clone()).ok()?;
    let mut last = None;
    let replayed = log.replay(&*opened.journal, |item| {
        if let ReplayItem::Entries(entries) = item {
            last = last.max(entries.into_iter().rfind(is_move).map(|entry| entry.index));
        }
        Ok::<_, Infallible>(())
    });
    if replayed.is_ok() { last } else { Some(log.end().index) }
}

fn is_move(entry: &CommittedEntry) -> bool {
    let Ok(proposal) = Proposal::decode(entry.payload.clone()) else { return false };
    proposal.commands.iter().any(|bytes| {
        matches!(
            Command::decode(bytes),
            Ok(Command::ChangeJournal(
                JournalChange::MoveQueues { .. } | JournalChange::Import { .. }
            ))
        )
    })
}

/// Catches up with the other nodes and calls [`run`], if a move is due or may be unfinished.
pub(super) async fn run_with_peers(
    opened: &OpenedStorage,
    controller: &ClusterController,
    last_move: Option<u64>,
) -> Result<(), StartError> {
    let (metadata, state) = (&controller.metadata, controller.metadata.state());
    let has_move_marker = disk::current().exists(&opened.config.data_dir.join(MARKER_FILE));
    let is_unapplied = || last_move > Some(metadata.applied());
    let is_due = state.journals().any(|journal| {
        journal.node == opened.local.node && !state.queues_to_move(journal).is_empty()
    });
    if !(is_due || has_move_marker || is_unapplied()) {
        return Ok(());
    }
    controller.cluster.sync_discovered_peers(&state);
    let register = async {
        while metadata.submit(controller.registration()).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let timeout = async {
        tokio::time::sleep(MAJORITY_TIMEOUT).await;
        if has_move_marker || is_unapplied() {
            tracing::warn!(
                "no queue can start until the outcome of an interrupted move into a named journal \
                 is known; start a majority of the nodes"
            );
            opened.platform.notify(ServiceState::WaitingForCluster);
            std::future::pending::<()>().await;
        }
        tracing::warn!("no majority is reachable; queues are not moved until the next restart");
    };
    tokio::select! {
        () = register => {}
        () = timeout => return Ok(()),
        error = opened.wait_for_failure() => return Err(error),
    }
    run(opened, metadata).await
}

/// Copies the selected queues into their named journals and commits each move to the metadata.
///
/// Must run after this boot has been recorded in the metadata, and before any queue starts.
pub(super) async fn run(
    opened: &OpenedStorage,
    metadata: &MetadataStore,
) -> Result<(), StartError> {
    let (state, config) = (metadata.state(), &opened.config);
    let journals: Vec<_> =
        state.journals().filter(|journal| journal.node == opened.local.node).cloned().collect();
    for journal in journals {
        let (queues, name) = (state.queues_to_move(&journal), &journal.name);
        if queues.is_empty() {
            continue;
        }
        tracing::info!(journal = %name, queues = queues.len(), "moving queues into a named journal");
        let (source, recovery) = (&opened.journal, &opened.recovery);
        let settings = subsystem_config::journal(config);
        let copy = copy_queues(&config.data_dir, settings, source, recovery, &queues, &journal);
        let copied = copy.await.and_then(|it| write_marker(&config.data_dir, name).map(|()| it));
        let skipped = match copied {
            Ok(skipped) => skipped,
            Err(error) => {
                tracing::error!(
                    journal = %name, %error,
                    "failed to move queues; they stay in the node's journal until the next restart"
                );
                continue;
            }
        };
        let dropped: u64 = skipped.values().sum();
        for (&queue, messages) in &skipped {
            let (vhost, queue) = state.queue_label(queue);
            tracing::error!(
                %vhost, %queue, messages,
                "dropping damaged messages that have no other copy; check this node's disk and \
                 publish them again"
            );
        }
        let queues = queues.into_iter().collect();
        let change = JournalChange::MoveQueues { uid: journal.uid.clone(), queues };
        // The command may still be applied after an error, so the queues must not start.
        metadata.submit(Command::ChangeJournal(change)).await.map_err(|refusal| {
            StartError(format!(
                "failed to move queues into journal '{name}': {refusal}; restart the node"
            ))
        })?;
        // Not before the move is committed: after a recorded loss, a repeated copy keeps the
        // records of this one.
        if dropped > 0 && loss_log::record_discards(&config.data_dir, dropped).is_err() {
            // The loss log task reports the error and retries.
            for (queue, count) in skipped {
                let (vhost, queue) = state.queue_label(queue);
                let origin =
                    Origin { vhost: &vhost, source: Source::Queue(&queue), is_private: false };
                opened.totals.discards.record(origin, DiscardReason::Unreadable, count);
            }
        }
    }
    let removed = remove_marker(&config.data_dir, &opened.journal, metadata).await;
    removed.map_err(|error| StartError(format!("failed to remove file {MARKER_FILE}: {error}")))
}

/// Records that a move into the journal `name` is about to be proposed.
pub(crate) fn write_marker(data_dir: &Path, name: &str) -> io::Result<()> {
    atomic_file::replace(&*disk::current(), data_dir, MARKER_FILE, name.as_bytes())
}

/// Call once the outcome of every proposed move has been applied locally.
pub(crate) async fn remove_marker(
    data_dir: &Path,
    journal: &Journal,
    metadata: &MetadataStore,
) -> io::Result<()> {
    let marker = data_dir.join(MARKER_FILE);
    if disk::current().exists(&marker) {
        // Sync the metadata log first, so that `find_last_move` finds the move after a crash.
        let written = journal.submit(Vec::new());
        journal.request_sync();
        metadata.wait_durable(written).await;
        disk::current().remove(&marker)?;
    }
    Ok(())
}
