//! Moves the classic queues of a single node into the named journals that their policies select,
//! so that they can be given a backup.
//!
//! The records are copied, the metadata assigns the queues to the journal, and the old streams are
//! dropped when the queues are restored. The next start repeats an interrupted move.

use std::convert::Infallible;

use cluster::METADATA_GROUP;
use cluster::metadata_store::MetadataStore;
use cluster::proposal::Proposal;
use journal_pair::import::copy_queues;
use metadata::command::{Command, JournalChange, SerdeQueueId};
use raft::api::CommittedEntry;
use raft::offline::{OfflineLog, ReplayItem};
use raft::recovered::RecoveredLog;

use crate::start::{OpenedStorage, StartError};

/// Returns the index of the last entry that moves queues, or the end of an unreadable log.
pub(super) fn find_last_move(opened: &OpenedStorage, log: &RecoveredLog) -> Option<u64> {
    let log = OfflineLog::new(METADATA_GROUP.stream(), log.clone()).ok()?;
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
            Ok(Command::ChangeJournal(JournalChange::MoveQueues { .. }))
        )
    })
}

/// Must run after the only voter has applied its whole log, and before any queue or link starts.
pub(super) async fn run(
    opened: &OpenedStorage,
    metadata: &MetadataStore,
) -> Result<(), StartError> {
    let (state, config) = (metadata.state(), &opened.config);
    let journals: Vec<_> = state.journals().cloned().collect();
    for journal in journals {
        let (queues, name) = (state.queues_to_move(&journal), &journal.name);
        if queues.is_empty() {
            continue;
        }
        tracing::info!(journal = %name, queues = queues.len(), "moving queues into a named journal");
        let (source, recovery) = (&opened.journal, &opened.recovery);
        let copy =
            copy_queues(&config.data_dir, config.journal, source, recovery, &queues, &journal);
        if let Err(error) = copy.await {
            tracing::error!(
                journal = %name, %error,
                "failed to move queues; they stay in the node's journal until the next restart"
            );
            continue;
        }
        let queues = queues.into_iter().map(SerdeQueueId).collect();
        let change = JournalChange::MoveQueues { name: name.clone(), queues };
        // The command may still be applied after an error, so the queues must not start.
        metadata.submit(Command::ChangeJournal(change)).await.map_err(|refusal| {
            StartError(format!(
                "failed to move queues into journal '{name}': {refusal}; restart the node"
            ))
        })?;
    }
    Ok(())
}
