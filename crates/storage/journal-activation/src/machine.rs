//! The activation state machine. Each node runs one for every journal it may hold a copy of.
//!
//! ```text
//!          Start           candidate              acquired
//!  Stopped ────► Reading ───────────► Acquiring ───────────► Revalidating
//!     ▲           │ ▲ ▲                   │ busy                  │ reread under the lock
//!     │           │ │ └───── Backoff ◄────┘                       ▼
//!     │ Blocked ◄─┤ └───────────────────────────┐              Loading
//!     │           │ stale, blank, incomplete    │ active          │
//!     │           ▼                             │ lost, or        ▼
//!     │  Passive: Discovering ► Verifying ►     │ switchover   Incrementing ◄──────────┐
//!     │           Invalidating ► Syncing ►      │              (repair: file, register)│
//!     │           Persisting ► InSync ──────────┘              claim ► file ► commit   │
//!     │                                                           │             backup │
//!     │                                                           ▼               lost │
//!     └──── Closing ◄──── Active: Unreplicated ► Syncing ► FinishingSync ► Replicated ─┘
//!           close the queues, release the lock, then
//!           stop, restart, or switch over ► AwaitingSuccessor
//! ```
//!
//! An unreachable metadata quorum leads to `AwaitingQuorum`, and a failed write to `Failed`.
//!
//! # Invariants
//!
//! 1. At most one node confirms operations of a journal.
//! 2. A node confirms without a backup only under a committed sequence that no other copy has.
//! 3. Every confirmed operation is durable in every copy that may be activated.
//! 4. The register only moves `i ► -(i + 1) ► i + 1`, unless an operator forces a value.
//! 5. Only in-sync copies are served. Only copies behind a linearizable read are overwritten.
//! 6. While a claim `-i` is open, some copy at `i - 1` or `i` has every confirmed operation.
//!
//! The invariants rely on three guarantees from the driver: a backup acknowledges only durable
//! operations; the copy is durable before [`Event::SyncDone`]; and a confirm is sent only while
//! [`ActivationMachine::gate`] allows it and the lease is usable.

mod candidate;
mod increment;
mod passive;
mod serving;

use crate::class::BlockReason;
use crate::copy_state::{CopyState, LocalState, StateRecord};
use crate::diagnostic::Diagnostic;
use crate::event::{Event, Timer};
use crate::gate::ConfirmGate;
use crate::output::Output;
use crate::register::{FencingToken, Incarnation, RegisterView};
use crate::sequence::ActivationSequence;

/// Journal settings from the metadata store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Settings {
    /// Whether the journal has a register, that is, has or once had a backup.
    pub paired: bool,
    /// Whether to switch over to the primary automatically once it is in sync. Off by default.
    pub allow_failback: bool,
}

/// The activation state of one journal on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ActivationMachine {
    settings: Settings,
    local: LocalState,
    /// The register incarnation from the last linearizable read, used for state file writes.
    incarnation: Option<Incarnation>,
    pending_write: Option<StateRecord>,
    /// The last reported reason, so that a blocked copy is reported only once.
    reported_block: Option<BlockReason>,
    /// The register as read under the lock. Kept until the queues are loaded.
    locked_view: Option<RegisterView>,
    phase: Phase,
}

/// The current phase of an [`ActivationMachine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Not started yet, or stopped by [`Event::Stop`].
    Stopped,
    /// The journal has no register. `serving` is set once its queues are loaded.
    Unpaired { serving: bool },
    /// An unpaired journal is getting its register and first sequence.
    Pairing(PairingStep),
    /// The metadata quorum is unreachable.
    AwaitingQuorum,
    /// Reading the register without the lock.
    Reading { linearizable: bool },
    /// The initial member writes sequence 0 before it first requests the lock.
    Bootstrapping,
    /// The lock is busy; waiting to retry.
    Backoff,
    /// Waiting for the response to [`Output::Acquire`].
    Acquiring,
    /// Rereading the register under the lock.
    Revalidating(FencingToken),
    /// Loading the queues. This precedes the increment so that a failure changes nothing.
    Loading(FencingToken),
    /// Incrementing the sequence. `reason` determines the confirm gate.
    Incrementing { token: FencingToken, step: IncrementStep, reason: IncrementReason },
    /// Serving clients.
    Active { token: FencingToken, mode: ActiveMode },
    /// Closing the queues. The lock, if held, is released afterwards.
    Closing { token: Option<FencingToken>, after_close: AfterClose },
    /// This node stepped down at `sequence` and waits for the successor to commit a later value.
    AwaitingSuccessor { sequence: ActivationSequence },
    /// Not serving; replicating from the active node if there is one.
    Passive(PassivePhase),
    /// Idle until an operator intervenes or the copy's class changes.
    Blocked(BlockReason),
    /// A write failed and the node is stopping.
    Failed,
}

/// The steps of pairing a journal, up to acquiring the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PairingStep {
    /// Writing sequence 0 to the state file.
    WritingState,
    CreatingRegister,
    Acquiring,
    /// The metadata quorum is unreachable or the lock is busy; waiting to retry.
    Backoff,
}

/// The steps of incrementing the activation sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IncrementStep {
    /// Write the sequence of an abandoned claim to the state file.
    RepairFile,
    /// Commit the abandoned claim in the register.
    RepairRegister,
    /// Claim the next sequence in the register.
    Claim,
    /// Write the next sequence to the state file.
    WriteFile,
    /// Commit the next sequence in the register.
    Commit,
}

/// The reason for an increment, which determines the confirm gate until the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IncrementReason {
    /// The node is becoming active. Nothing is confirmed.
    Activation,
    /// An in-sync backup was lost. Operations it acknowledged may still be confirmed.
    BackupLost,
    /// The backup was lost before it acknowledged the end of the initial sync, so it may be in
    /// sync. Nothing is confirmed.
    SyncUnacknowledged,
    /// The journal is being paired. No other copy exists, so confirms continue.
    Pairing,
}

/// The replication state of an active node. `is_primary` means that the backup is the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ActiveMode {
    /// No backup is attached.
    Unreplicated,
    /// The initial sync is running. The backup cannot take over yet.
    Syncing { is_primary: bool },
    /// The end of the initial sync was sent but not acknowledged. The backup may already be able
    /// to take over.
    FinishingSync { is_primary: bool },
    /// The backup is in sync and can take over. With `failback`, this node switches over once the
    /// backup is announced in the metadata.
    Replicated { failback: bool },
}

/// The action to take once the queues are closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AfterClose {
    /// Reread the register, as on startup.
    Restart,
    /// Release the lock and leave it to the backup, without notifying the backup.
    Yield,
    Stop,
    /// Notify the backup that it should take over.
    SwitchOver {
        /// Whether to rejoin as the successor's backup.
        rejoin: bool,
    },
    /// The queues are closed, but a state file write is still pending.
    AwaitWrite {
        /// Whether to stop instead of restarting after the write.
        stop: bool,
    },
}

/// The replication state of a passive node. `active_lost` means that the active node was lost
/// during the state file write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PassivePhase {
    /// Searching for the active node.
    Discovering,
    /// Registered; checking with a linearizable read that the copy may be overwritten.
    Verifying,
    /// Writing [`CopyState::Syncing`] to the state file.
    Invalidating { active_lost: bool },
    /// Receiving the initial sync.
    Syncing,
    /// The copy is complete and durable; writing its sequence to the state file.
    Persisting { active_lost: bool },
    /// Ready to take over if the active node is lost.
    InSync,
}

impl ActivationMachine {
    /// Creates a stopped state machine.
    ///
    /// `local` is the state found in the journal directory. The driver must sync the state file
    /// first: if the previous process died between replacing and syncing it, a power loss could
    /// still revert it.
    pub fn new(settings: Settings, local: LocalState) -> Self {
        let incarnation = local.record.incarnation;
        Self {
            settings,
            local,
            incarnation,
            pending_write: None,
            reported_block: None,
            locked_view: None,
            phase: Phase::Stopped,
        }
    }

    /// Handles one event and appends the outputs to `out` in execution order.
    ///
    /// Events that no longer apply to the current phase are ignored.
    ///
    /// # Panics
    /// Panics if the sequence would exceed [`ActivationSequence::MAX`].
    pub fn step(&mut self, event: Event, out: &mut Vec<Output>) {
        let gate = self.gate();
        let first_output = out.len();
        self.dispatch(event, out);
        if self.gate() != gate {
            // The gate must change first, because later outputs may release the lock.
            out.insert(first_output, Output::SetGate(self.gate()));
        }
    }

    fn dispatch(&mut self, event: Event, out: &mut Vec<Output>) {
        match event {
            Event::Start => self.on_start(out),
            Event::Stop => self.on_stop(out),
            Event::StepDown { rejoin } => self.on_step_down(rejoin, out),
            Event::Pair => self.on_pair(out),
            Event::Read(view) => self.on_read(&view, out),
            Event::Acquired(token) => self.on_acquired(token, out),
            Event::LockBusy => self.on_lock_busy(out),
            Event::Swapped { to } => self.on_swapped(to, out),
            Event::SwapRefused { to, found } => self.on_swap_refused(to, found, out),
            Event::RegisterCreated(incarnation) => self.on_register_created(incarnation, out),
            Event::Unavailable => self.on_unavailable(out),
            Event::LeaseExpired => self.on_lease_expired(out),
            Event::DiskStalled => self.on_disk_stalled(out),
            Event::Written(record) => self.on_written(record, out),
            Event::WriteFailed => self.on_write_failed(out),
            Event::Unreadable => self.on_unreadable(out),
            Event::Loaded => self.on_loaded(out),
            Event::LoadFailed => self.on_load_failed(BlockReason::Unloadable, out),
            Event::DiskFull => self.on_load_failed(BlockReason::DiskFull, out),
            Event::Closed => self.on_closed(out),
            Event::Registration { is_primary } => self.on_registration(is_primary, out),
            Event::CopySent => self.on_copy_sent(out),
            Event::BackupInSync => self.on_backup_in_sync(out),
            Event::BackupLost => self.on_backup_lost(out),
            Event::BackupAnnounced => self.on_backup_announced(out),
            Event::Accepted => self.on_accepted(out),
            Event::NotAccepted => self.on_not_accepted(out),
            Event::SyncDone { sequence } => self.on_sync_done(sequence, out),
            Event::ActiveStopping => self.on_active_stopping(out),
            Event::SwitchedOver | Event::ActiveLost => self.on_active_lost(out),
            Event::Timer(timer) => self.on_timer(timer, out),
        }
    }

    /// The condition under which operations may currently be confirmed.
    pub fn gate(&self) -> ConfirmGate {
        match self.phase {
            Phase::Unpaired { serving: true } | Phase::Pairing(_) => ConfirmGate::LocalOnly,
            Phase::Active { mode, .. } => match mode {
                ActiveMode::Unreplicated | ActiveMode::Syncing { .. } => ConfirmGate::LocalOnly,
                ActiveMode::FinishingSync { .. } => ConfirmGate::Hold,
                ActiveMode::Replicated { .. } => ConfirmGate::Replicated,
            },
            Phase::Incrementing { reason, .. } => match reason {
                IncrementReason::Activation => ConfirmGate::Closed,
                IncrementReason::BackupLost => ConfirmGate::Replicated,
                IncrementReason::SyncUnacknowledged => ConfirmGate::Hold,
                IncrementReason::Pairing => ConfirmGate::LocalOnly,
            },
            Phase::Stopped
            | Phase::Unpaired { serving: false }
            | Phase::AwaitingQuorum
            | Phase::Reading { .. }
            | Phase::Bootstrapping
            | Phase::Backoff
            | Phase::Acquiring
            | Phase::Revalidating(_)
            | Phase::Loading(_)
            | Phase::Closing { .. }
            | Phase::AwaitingSuccessor { .. }
            | Phase::Passive(_)
            | Phase::Blocked(_)
            | Phase::Failed => ConfirmGate::Closed,
        }
    }

    /// Whether confirms also require a lease that is at least the safety margin away from expiry.
    /// False while no other copy exists, because no other node could take over.
    pub fn needs_lease(&self) -> bool {
        match self.phase {
            Phase::Unpaired { .. } | Phase::Pairing(_) => false,
            Phase::Incrementing { reason, .. } => reason != IncrementReason::Pairing,
            _ => true,
        }
    }

    /// Enables or disables failback. Disabling cancels a pending failback; enabling takes effect
    /// when a backup next becomes in sync.
    pub fn set_allow_failback(&mut self, allow: bool) {
        self.settings.allow_failback = allow;
        if let Phase::Active { mode: ActiveMode::Replicated { failback }, .. } = &mut self.phase {
            *failback &= allow;
        }
    }

    pub fn phase(&self) -> &Phase {
        &self.phase
    }

    pub fn local(&self) -> &LocalState {
        &self.local
    }

    /// The fencing token of the lock that the driver must renew.
    pub fn token(&self) -> Option<FencingToken> {
        match self.phase {
            Phase::Revalidating(token)
            | Phase::Loading(token)
            | Phase::Incrementing { token, .. }
            | Phase::Active { token, .. } => Some(token),
            Phase::Closing { token, .. } => token,
            Phase::Stopped
            | Phase::Unpaired { .. }
            | Phase::Pairing(_)
            | Phase::AwaitingQuorum
            | Phase::Reading { .. }
            | Phase::Bootstrapping
            | Phase::Backoff
            | Phase::Acquiring
            | Phase::AwaitingSuccessor { .. }
            | Phase::Passive(_)
            | Phase::Blocked(_)
            | Phase::Failed => None,
        }
    }

    /// The local activation sequence.
    ///
    /// # Panics
    /// Panics if the copy is not valid. Only phases that require a valid copy call this.
    fn sequence(&self) -> ActivationSequence {
        self.local.record.state.sequence().expect("a candidate has a valid copy")
    }

    /// Called by the driver when the first record is written to the journal.
    pub fn mark_non_empty(&mut self) {
        self.local.is_empty = false;
    }

    /// Rewrites the fencing token, so that the model checker can merge equivalent states.
    #[cfg(test)]
    pub(crate) fn map_token(&mut self, map: impl Fn(FencingToken) -> FencingToken) {
        match &mut self.phase {
            Phase::Revalidating(token)
            | Phase::Loading(token)
            | Phase::Incrementing { token, .. }
            | Phase::Active { token, .. }
            | Phase::Closing { token: Some(token), .. } => *token = map(*token),
            _ => {}
        }
    }

    fn write_state(&mut self, state: CopyState, out: &mut Vec<Output>) {
        debug_assert!(self.pending_write.is_none(), "a state file write is already pending");
        let record = StateRecord { state, incarnation: self.incarnation };
        self.pending_write = Some(record);
        out.push(Output::Write(record));
    }

    fn on_start(&mut self, out: &mut Vec<Output>) {
        if self.phase != Phase::Stopped {
            return;
        }
        if self.settings.paired {
            self.read_register(out);
        } else {
            self.phase = Phase::Unpaired { serving: false };
            out.push(Output::Load);
        }
    }

    fn on_stop(&mut self, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Stopped | Phase::Failed => {}
            Phase::Unpaired { .. } | Phase::Pairing(_) => self.close(None, AfterClose::Stop, out),
            Phase::AwaitingQuorum
            | Phase::Reading { .. }
            | Phase::Bootstrapping
            | Phase::Backoff
            | Phase::Acquiring
            | Phase::AwaitingSuccessor { .. }
            | Phase::Blocked(_) => self.stop_after_write(),
            Phase::Revalidating(token) => {
                out.push(Output::Release(token));
                self.phase = Phase::Stopped;
            }
            Phase::Active { token, mode: ActiveMode::Replicated { .. } } => {
                out.push(Output::SendStopping);
                self.close(Some(token), AfterClose::SwitchOver { rejoin: false }, out);
            }
            Phase::Loading(token)
            | Phase::Incrementing { token, .. }
            | Phase::Active { token, .. } => {
                self.close(Some(token), AfterClose::Stop, out);
            }
            Phase::Closing { token, after_close } => {
                let after_close = match after_close {
                    AfterClose::Restart | AfterClose::Yield | AfterClose::Stop => AfterClose::Stop,
                    AfterClose::SwitchOver { .. } => AfterClose::SwitchOver { rejoin: false },
                    AfterClose::AwaitWrite { .. } => AfterClose::AwaitWrite { stop: true },
                };
                self.phase = Phase::Closing { token, after_close };
            }
            Phase::Passive(_) => {
                out.push(Output::Disconnect);
                self.stop_after_write();
            }
        }
    }

    /// Stops as soon as no state file write is pending.
    fn stop_after_write(&mut self) {
        self.phase = match self.pending_write {
            None => Phase::Stopped,
            Some(_) => {
                Phase::Closing { token: None, after_close: AfterClose::AwaitWrite { stop: true } }
            }
        };
    }

    fn on_unreadable(&mut self, out: &mut Vec<Output>) {
        if self.phase == Phase::Stopped {
            self.block(BlockReason::Unreadable, None, out);
        }
    }

    fn on_written(&mut self, record: StateRecord, out: &mut Vec<Output>) {
        if self.pending_write.take_if(|pending| *pending == record).is_none() {
            return;
        }
        self.local.record = record;
        match self.phase {
            Phase::Bootstrapping => self.acquire(out),
            Phase::Pairing(PairingStep::WritingState) => self.create_register(out),
            Phase::Incrementing { token, step, reason } => {
                self.on_increment_written(token, step, reason, out);
            }
            Phase::Passive(passive) => self.on_passive_written(passive, out),
            Phase::Closing { token, after_close: AfterClose::AwaitWrite { stop } } => {
                let after_close = if stop { AfterClose::Stop } else { AfterClose::Restart };
                self.finish_close(token, after_close, out);
            }
            // The queues are still closing, or the node is stopping.
            Phase::Closing { .. } | Phase::Stopped | Phase::Failed => {}
            Phase::Unpaired { .. }
            | Phase::Pairing(_)
            | Phase::AwaitingQuorum
            | Phase::Reading { .. }
            | Phase::Backoff
            | Phase::Acquiring
            | Phase::Revalidating(_)
            | Phase::Loading(_)
            | Phase::Active { .. }
            | Phase::AwaitingSuccessor { .. }
            | Phase::Blocked(_) => unreachable!("phase entered with a pending state file write"),
        }
    }

    fn on_write_failed(&mut self, out: &mut Vec<Output>) {
        if self.phase == Phase::Failed {
            return;
        }
        if let Phase::Incrementing {
            step: IncrementStep::WriteFile | IncrementStep::RepairFile,
            ..
        } = self.phase
        {
            out.push(Output::Report(Diagnostic::WriteFailed(self.sequence().next())));
        }
        let token = self.token();
        self.phase = Phase::Failed;
        out.extend(token.map(Output::Release));
        out.push(Output::Fail);
    }

    fn on_timer(&mut self, timer: Timer, out: &mut Vec<Output>) {
        match (timer, self.phase) {
            (Timer::Retry, Phase::AwaitingQuorum | Phase::Backoff)
            | (Timer::Discovery, Phase::Passive(PassivePhase::Discovering))
            | (Timer::Successor, Phase::AwaitingSuccessor { .. }) => {
                if matches!(self.phase, Phase::Passive(_)) {
                    out.push(Output::Disconnect);
                }
                self.read_register(out);
            }
            (Timer::Retry, Phase::AwaitingSuccessor { .. }) => {
                out.push(Output::Read { linearizable: false });
            }
            (Timer::Retry, Phase::Pairing(PairingStep::Backoff)) => self.create_register(out),
            (Timer::Recheck, Phase::Blocked(reason)) if reason.is_transient() => {
                if self.settings.paired {
                    self.read_linearizable(out);
                } else {
                    self.phase = Phase::Stopped;
                    self.on_start(out);
                }
            }
            (Timer::Takeover, Phase::Passive(PassivePhase::InSync)) => self.on_active_lost(out),
            (
                Timer::Announcement,
                Phase::Active { token, mode: ActiveMode::Replicated { failback: true } },
            ) => {
                out.push(Output::Report(Diagnostic::FailbackTimedOut));
                self.phase =
                    Phase::Active { token, mode: ActiveMode::Replicated { failback: false } };
            }
            // The timer belongs to an earlier phase.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
