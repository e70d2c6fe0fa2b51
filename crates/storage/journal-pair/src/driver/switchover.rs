//! Switchover to the backup, for a node drain or a failback to the primary.

use journal_activation::event::Event;
use journal_activation::machine::{ActiveMode, Phase};
use model::time::Millis;
use queue_shard::command;
use tokio::sync::oneshot;

use crate::driver::Driver;

/// `Ok(true)` after a switchover, or `Ok(false)` if the journal was not active on this node.
pub type SwitchoverResult = Result<bool, SwitchoverError>;

/// The reason a journal was not switched over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    #[error("it has no backup")]
    NoBackup,
    #[error("its backup is not in sync")]
    NotInSync,
    #[error("the backup was lost during the switchover")]
    BackupLost,
}

/// How long the primary must be in sync before failback.
const FAILBACK_DELAY: Millis = Millis(1000);

impl Driver {
    /// Switches the journal over to its backup, if it is active on this node.
    pub(super) fn switch_over(&mut self, reply_tx: oneshot::Sender<SwitchoverResult>) {
        match self.machine.phase() {
            Phase::Active { mode: ActiveMode::Replicated { .. }, .. } => {
                self.switchover_waiters.push(reply_tx);
                self.step(Event::StepDown { rejoin: true });
            }
            Phase::Active { .. } | Phase::Incrementing { .. } if self.peer().is_some() => {
                command::send_reply(reply_tx, Err(SwitchoverError::NotInSync));
            }
            Phase::Active { .. }
            | Phase::Incrementing { .. }
            | Phase::Unpaired { .. }
            | Phase::Pairing(_) => {
                command::send_reply(reply_tx, Err(SwitchoverError::NoBackup));
            }
            // The journal is not active on this node.
            _ => command::send_reply(reply_tx, Ok(false)),
        }
    }

    /// Replies to the switchover waiters once the outcome is known.
    pub(super) fn check_switchover(&mut self) {
        if self.switchover_waiters.is_empty() {
            return;
        }
        let result = match self.machine.phase() {
            Phase::Closing { .. } => return,
            Phase::AwaitingSuccessor { .. } => Ok(true),
            _ => Err(SwitchoverError::BackupLost),
        };
        for reply_tx in self.switchover_waiters.drain(..) {
            command::send_reply(reply_tx, result);
        }
    }

    /// Starts failback once the primary has been in sync for [`FAILBACK_DELAY`] and accepts
    /// queues.
    pub(super) fn check_failback(&mut self, now: Millis) {
        let is_pending = matches!(
            self.machine.phase(),
            Phase::Active { mode: ActiveMode::Replicated { failback: true }, .. }
        );
        if !is_pending {
            self.failback_since = None;
            return;
        }
        let since = *self.failback_since.get_or_insert(now);
        let peer = self.peer().filter(|node| self.cx.transport.is_up(*node));
        let state = self.cx.router.state();
        let accepts_queues =
            peer.and_then(|node| state.node(node)).is_some_and(|node| node.accepts_new_queues());
        if accepts_queues && since.0 + FAILBACK_DELAY.0 <= now.0 {
            self.failback_since = None;
            self.counts.failbacks += 1;
            self.step(Event::BackupAnnounced);
        }
    }
}
