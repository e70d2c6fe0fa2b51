//! Learns whether an earlier boot has moved queues out of the node's journal, before any queue starts.
//!
//! That boot may have ended between proposing a move and applying it. Once this boot is recorded in
//! the metadata, the move has either been applied or never will be. A conversion into a Raft group is
//! announced in the metadata. Version 0.4.0 announced a move into a named journal by a file.

use std::convert::Infallible;
use std::time::Duration;

use cluster::METADATA_GROUP;
use cluster::controller::ClusterController;
use cluster::proposal::Proposal;
use metadata::command::{Command, JournalChange};
use raft::api::CommittedEntry;
use raft::offline::{OfflineLog, ReplayItem};
use raft::recovered::RecoveredLog;
use runtime::disk;

use crate::platform::ServiceState;
use crate::start::{OpenedStorage, StartError};

/// Exists in the data directory while a move into a named journal may be missing from the local log.
const MARKER_FILE: &str = "moving-queues";
/// How long the wait lasts before the operator is told.
const WARNING_DELAY: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the index of the last entry that moves or converts queues. If the log cannot be replayed, returns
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
            Ok(Command::Convert(_)
                | Command::ChangeJournal(
                    JournalChange::MoveQueues { .. } | JournalChange::Import { .. }
                ))
        )
    })
}

/// Registers this boot if the outcome of a move is unknown. `last_move` is that of [`find_last_move`].
pub(super) async fn settle(
    opened: &OpenedStorage,
    controller: &ClusterController,
    last_move: Option<u64>,
) -> Result<(), StartError> {
    let (metadata, state) = (&controller.metadata, controller.metadata.state());
    let marker = opened.config.data_dir.join(MARKER_FILE);
    let has_marker = disk::current().exists(&marker);
    let is_converting =
        state.all_queues().any(|it| it.conversion.is_some() && it.home == opened.local.node);
    if !(is_converting || has_marker || last_move > Some(metadata.applied())) {
        return Ok(());
    }
    controller.cluster.sync_discovered_peers(&state);
    let register = async {
        while metadata.submit(controller.registration()).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let warn = async {
        tokio::time::sleep(WARNING_DELAY).await;
        tracing::warn!(
            "no queue can start until the outcome of an interrupted conversion is known; start a \
             majority of the nodes, and free disk space if it is short"
        );
        opened.platform.notify(ServiceState::WaitingForCluster);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = register => {}
        () = warn => {}
        error = opened.wait_for_failure() => return Err(error),
    }
    if has_marker {
        // Sync the metadata log first, so that `find_last_move` finds the move after a crash.
        let written = opened.journal.submit(Vec::new());
        opened.journal.request_sync();
        metadata.wait_durable(written).await;
        let removed = disk::current().remove(&marker);
        removed.map_err(|error| StartError(format!("failed to remove {MARKER_FILE}: {error}")))?;
    }
    Ok(())
}
