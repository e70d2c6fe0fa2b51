//! Operator changes to a copy that is not in use.
//!
//! The state machine is stopped, the files are changed, and a new state machine starts from the
//! resulting directory contents, as it does at boot.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use journal_activation::copy_state::CopyState;
use journal_activation::event::Event;
use journal_activation::machine::{ActivationMachine, PassivePhase, Phase};
use journal_activation::register::Incarnation;
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::{CopyAmendment, JournalState};
use queue_shard::command;
use runtime::task;
use tokio::sync::oneshot;

use crate::dir::DirContents;
use crate::driver::report::describe_phase;
use crate::driver::{Driver, Input, settings};
use crate::storage::JournalDir;
use crate::supervisor;

/// On success, a description of the copy's previous state.
pub type AmendResult = Result<String, AmendError>;

/// The reason an amendment failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AmendError {
    #[error("this node has no copy of the journal")]
    NoCopy,
    #[error("the journal is closing on this node")]
    Closing,
    #[error("the copy is in use ({0})")]
    InUse(JournalState),
    #[error("the activation sequence is out of range")]
    InvalidSequence,
    #[error(
        "failed to merge the other copy: {0}; fix the cause and retry; as a last resort, stop the \
         other node to continue without its records"
    )]
    Merge(String),
    #[error(
        "the copy has lost data and is not served; choose another copy, or run \
         `leveretctl journal adopt` to continue with what remains"
    )]
    Damaged,
    #[error("{0}")]
    Storage(String),
}

impl Driver {
    /// Applies an amendment, unless the copy is active, activating or being replicated to.
    pub(super) fn amend(
        &mut self,
        amendment: CopyAmendment,
        reply_tx: oneshot::Sender<AmendResult>,
    ) {
        let is_idle = matches!(
            self.machine.phase(),
            Phase::Blocked(_)
                | Phase::AwaitingQuorum
                | Phase::Backoff
                | Phase::Passive(PassivePhase::Discovering)
        );
        if !is_idle || !self.stop_waiters.is_empty() {
            let (state, _) = describe_phase(self.machine.phase());
            return command::send_reply(reply_tx, Err(AmendError::InUse(state)));
        }
        self.restart_after(Some((amendment, reply_tx)));
    }

    /// Stops the idle state machine, applies the amendment if there is one, and starts a new state
    /// machine from the state file.
    pub(super) fn restart_after(
        &mut self,
        request: Option<(CopyAmendment, oneshot::Sender<AmendResult>)>,
    ) {
        let (amendment, reply_tx) = request.unzip();
        self.stop_machine();
        let target = match amendment {
            Some(CopyAmendment::Adopt { may_skip_merge, .. }) => {
                self.open_merge_for_adoption(may_skip_merge)
            }
            _ => None,
        };
        let (cx, name) = (self.cx.clone(), Arc::clone(&self.name));
        let (sender, dir) = (self.sender.clone(), Arc::clone(&self.dir));
        self.spawn_close(async move {
            let merged = match target {
                Some(target) => target.receive_copy(cx, name, Bytes::new()).await,
                None => Ok(()),
            };
            let merged = merged.map_err(|error| AmendError::Merge(error.to_string()));
            let change = move || {
                let amended = amendment
                    .map(|amendment| merged.and_then(|()| apply_amendment(&*dir, &amendment)));
                (amended, dir.inspect())
            };
            let result = task::spawn_blocking(change).await;
            let (amended, contents) = result.unwrap_or_else(|error| {
                (Some(Err(AmendError::Storage(error.to_string()))), Err(io::Error::other(error)))
            });
            if let Some((reply_tx, amended)) = reply_tx.zip(amended) {
                command::send_reply(reply_tx, amended);
            }
            drop(sender.send(Input::Amended(contents)));
        });
    }

    /// Stops the idle state machine. Change the files only through [`Self::spawn_close`].
    pub(super) fn stop_machine(&mut self) {
        // Outstanding lock and register requests refer to the old copy.
        self.request_id += 1;
        self.timers.clear();
        self.merge.link = None;
        self.step(Event::Stop);
    }

    /// Starts a new state machine from the directory contents.
    pub(super) fn on_amended(&mut self, contents: io::Result<DirContents>) {
        if !self.stop_waiters.is_empty() {
            return;
        }
        let (contents, entry) = match (contents, self.entry()) {
            (Ok(contents), Some(entry)) => (contents, entry),
            // The journal is being removed from this node.
            (Ok(_), None) => return,
            (Err(reason), _) => {
                tracing::error!(journal = %self.name, %reason, "failed to inspect the journal directory");
                return self.step(Event::Unreadable);
            }
        };
        let local_state =
            supervisor::local_state(&self.cx.router.state(), &entry, self.cx.local.node, &contents);
        self.machine = ActivationMachine::new(settings(&self.cx, &entry), local_state);
        self.state_file_error = contents.state_file_error;
        self.saved = contents.saved;
        self.start();
    }
}

fn apply_amendment(dir: &dyn JournalDir, amendment: &CopyAmendment) -> AmendResult {
    let parse_sequence =
        |number| ActivationSequence::new(number).ok_or(AmendError::InvalidSequence);
    let to_error = |error: io::Error| AmendError::Storage(error.to_string());
    let result = match *amendment {
        CopyAmendment::SetSequence { to } => dir.set_sequence(parse_sequence(to)?),
        CopyAmendment::Adopt { sequence, incarnation, .. } => {
            dir.adopt(parse_sequence(sequence)?, Incarnation(incarnation))
        }
        CopyAmendment::Discard => return dir.discard().map_err(to_error),
        CopyAmendment::Restore { ref name } => dir.restore(name),
    };
    let before = result.map_err(to_error)?;
    // The copy may have lost data since it was last inspected.
    match dir.inspect().map_err(to_error)?.record.state {
        CopyState::Damaged(_) => Err(AmendError::Damaged),
        _ => Ok(before),
    }
}

#[cfg(test)]
mod tests {
    use journal_activation::copy_state::StateRecord;
    use journal_activation::file::JournalUid;

    use super::*;
    use crate::dir::FsJournalDir;

    #[test]
    fn amendment_fails_if_the_copy_turns_out_to_be_damaged() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JournalUid(7)).unwrap();
        std::fs::create_dir(dir.data_path()).unwrap();
        std::fs::write(dir.data_path().join("segment"), "nonsense").unwrap();
        let state = CopyState::Valid(ActivationSequence::new(3).unwrap());
        dir.save_copy(&StateRecord { state, incarnation: None }).unwrap();
        let restore = CopyAmendment::Restore { name: "3-1".into() };
        assert_eq!(apply_amendment(&dir, &restore), Err(AmendError::Damaged));
        let adopt = CopyAmendment::Adopt { sequence: 3, incarnation: 1, may_skip_merge: false };
        for amendment in [adopt, CopyAmendment::SetSequence { to: 4 }] {
            dir.write_state(&StateRecord { state, incarnation: Some(Incarnation(1)) }).unwrap();
            assert_eq!(apply_amendment(&dir, &amendment), Err(AmendError::Damaged));
        }
    }
}
