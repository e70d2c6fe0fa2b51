//! Moves the classic queues of a single node into the named journals that their policies select,
//! so that they can be given a backup.
//!
//! The records are copied, the metadata assigns the queues to the journal, and the old streams are
//! dropped when the queues are restored. The next start repeats an interrupted move.

use cluster::metadata_store::MetadataStore;
use journal_pair::import::copy_queues;
use metadata::command::{Command, JournalChange, SerdeQueueId};
use metadata::state::State;

use crate::start::{OpenedStorage, StartError};

pub(super) fn is_pending(state: &State) -> bool {
    state.journals().any(|journal| !state.queues_to_move(journal).is_empty())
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
