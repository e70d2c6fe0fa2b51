//! Switchover to the backup, for a node drain or a failback to the preferred node. Also schedules
//! writes of the declarations file.

use journal_activation::event::Event;
use journal_activation::machine::{ActiveMode, Phase};
use model::time::Millis;
use queue_shard::command;
use runtime::lease_clock;
use tokio::sync::oneshot;

use crate::driver::Driver;

/// `Ok(true)` after a switchover, `Ok(false)` if the journal was not active here, or the reason the
/// switchover failed.
pub type SwitchoverResult = Result<bool, String>;

/// How long the preferred node must be in sync before failback.
const FAILBACK_DELAY: Millis = Millis(1000);

impl Driver {
    /// Switches the journal over to its backup, if it is active on this node.
    pub(super) fn switch_over(&mut self, reply_tx: oneshot::Sender<SwitchoverResult>) {
        match self.machine.phase() {
            Phase::Active { mode: ActiveMode::Replicated { .. }, .. } => {
                self.switchover_waiters.push(reply_tx);
                self.step(Event::StepDown { rejoin: true });
            }
            Phase::Active { .. } | Phase::Incrementing { .. } => {
                let reason = match self.peer() {
                    Some(_) => "its backup is not in sync",
                    None => "it has no backup",
                };
                command::send_reply(reply_tx, Err(reason.to_owned()));
            }
            Phase::Unpaired { .. } | Phase::Pairing(_) => {
                command::send_reply(reply_tx, Err("it has no backup".to_owned()));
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
            _ => Err("the backup was lost during the switchover".to_owned()),
        };
        for reply_tx in self.switchover_waiters.drain(..) {
            command::send_reply(reply_tx, result.clone());
        }
    }

    /// Starts failback once the preferred node has been in sync for [`FAILBACK_DELAY`] and accepts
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
        let peer = self.peer().filter(|node| self.transport.is_up(*node));
        let state = self.cx.router.state();
        let accepts_queues =
            peer.and_then(|node| state.node(node)).is_some_and(|node| node.accepts_new_queues());
        if accepts_queues && since.0 + FAILBACK_DELAY.0 <= now.0 {
            self.failback_since = None;
            self.counts.failbacks += 1;
            self.step(Event::BackupAnnounced);
        }
    }

    /// Returns whether `node` is the journal's primary.
    pub(super) fn is_preferred(&self, node: model::id::NodeId) -> bool {
        self.entry().is_some_and(|entry| entry.node == node)
    }

    /// Writes the declarations file if a write is due.
    pub(super) fn check_declarations(&mut self, now: Millis) {
        if self.declarations.is_due(now) {
            self.write_declarations();
        }
    }
}

/// Debounces writes of the file that records the journal's queue declarations.
#[derive(Debug, Default)]
pub(super) struct DeclarationsState {
    dirty_since: Option<Millis>,
    pub(super) is_writing: bool,
    pub(super) last_written: String,
}

/// How long changes accumulate before the declarations file is written.
const DECLARATIONS_DEBOUNCE: Millis = Millis(200);

impl DeclarationsState {
    pub(super) fn mark_dirty(&mut self) {
        self.dirty_since.get_or_insert_with(lease_clock::now);
    }

    /// Marks the declarations dirty and postpones the write until after `at`.
    pub(super) fn mark_dirty_at(&mut self, at: Millis) {
        self.dirty_since = Some(at);
    }

    /// Returns whether there may be changes that no write has picked up yet.
    pub(super) fn is_dirty(&self) -> bool {
        self.dirty_since.is_some()
    }

    fn is_due(&self, now: Millis) -> bool {
        !self.is_writing
            && self.dirty_since.is_some_and(|since| since.0 + DECLARATIONS_DEBOUNCE.0 <= now.0)
    }

    pub(super) fn clear_dirty(&mut self) {
        self.dirty_since = None;
    }
}
