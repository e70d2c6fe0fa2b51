//! Switchover to the backup, for a node drain or a failback to the primary.

use journal_activation::event::Event;
use journal_activation::machine::{ActiveMode, Phase};
use model::time::Millis;
use queue_shard::command;
use tokio::sync::oneshot;

use crate::driver::Driver;
use crate::transport::PairSession;

/// `Ok(true)` after a switchover, or `Ok(false)` if the journal was not active on this node or has
/// no backup configured.
pub type SwitchoverResult = Result<bool, SwitchoverError>;

/// The reason a journal was not switched over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    #[error("its backup is not in sync")]
    NotInSync,
    #[error("the backup was lost during the switchover")]
    BackupLost,
}

/// How long the primary must be in sync before failback.
const FAILBACK_DELAY: Millis = Millis(1000);

/// The switchover that is running or due.
#[derive(Debug, Default)]
pub(super) struct Switchover {
    /// The backup that takes over, from the start of the close until the lock is released or the
    /// close hangs. `active` sets it. `lease` takes it and notifies the backup, and `watchdog` takes
    /// it if the close hangs.
    pub(super) successor: Option<PairSession>,
    /// The requests that wait for the outcome. A shutdown or failback has none.
    waiters: Vec<oneshot::Sender<SwitchoverResult>>,
    /// Since when the primary has been eligible for failback.
    failback_since: Option<Millis>,
}

impl Driver {
    /// Switches the journal over to its backup, if it is active on this node.
    pub(super) fn switch_over(&mut self, reply_tx: oneshot::Sender<SwitchoverResult>) {
        let result = match self.machine.phase() {
            Phase::Active { mode: ActiveMode::Replicated { .. }, .. } => {
                self.switchover.waiters.push(reply_tx);
                return self.step(Event::StepDown { rejoin: true });
            }
            Phase::Active { .. }
            | Phase::Incrementing { .. }
            | Phase::Unpaired { .. }
            | Phase::Pairing(_)
                if self.peer().is_some() =>
            {
                Err(SwitchoverError::NotInSync)
            }
            // A journal without a backup stays, like the node's own classic queues. Any other is
            // not active on this node.
            _ => Ok(false),
        };
        command::send_reply(reply_tx, result);
    }

    /// Replies to the switchover waiters once the outcome is known.
    pub(super) fn check_switchover(&mut self) {
        let result = match self.machine.phase() {
            Phase::Closing { .. } => return,
            Phase::AwaitingSuccessor { .. } => Ok(true),
            _ => Err(SwitchoverError::BackupLost),
        };
        for reply_tx in self.switchover.waiters.drain(..) {
            command::send_reply(reply_tx, result);
        }
    }

    /// Starts failback once the primary has been in sync for [`FAILBACK_DELAY`] and accepts
    /// queues.
    pub(super) fn check_failback(&mut self, now: Millis) {
        let Phase::Active { mode: ActiveMode::Replicated { failback: true }, .. } =
            self.machine.phase()
        else {
            self.switchover.failback_since = None;
            return;
        };
        let since = *self.switchover.failback_since.get_or_insert(now);
        let peer = self.peer().filter(|node| self.cx.transport.is_up(*node));
        let state = self.cx.router.state();
        let accepts_queues =
            peer.and_then(|node| state.node(node)).is_some_and(|node| node.accepts_new_queues());
        if accepts_queues && since.0 + FAILBACK_DELAY.0 <= now.0 {
            self.switchover.failback_since = None;
            self.reporter.counts.failbacks += 1;
            self.step(Event::BackupAnnounced);
        }
    }
}
