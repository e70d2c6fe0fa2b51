//! Candidate phases: reading the register, acquiring the lock and loading the queues.

use crate::class::{BlockReason, CopyClass, classify};
use crate::copy_state::CopyState;
use crate::diagnostic::Diagnostic;
use crate::event::Timer;
use crate::machine::{ActivationMachine, AfterClose, PairingStep, PassivePhase, Phase};
use crate::output::Output;
use crate::register::{FencingToken, Register, RegisterView, TakeoverStatus};
use crate::sequence::ActivationSequence;

impl BlockReason {
    /// Whether the condition may clear without operator intervention.
    pub(super) fn is_transient(self) -> bool {
        match self {
            Self::LocalAhead | Self::RegisterLost | Self::NeedsAdoption | Self::DiskFull => true,
            Self::Quarantined | Self::Unreadable | Self::Unloadable | Self::ProtocolViolation => {
                false
            }
        }
    }
}

impl ActivationMachine {
    /// Starts over with a non-linearizable read of the register.
    pub(super) fn read_register(&mut self, out: &mut Vec<Output>) {
        debug_assert!(self.pending_write.is_none(), "the local sequence is unknown during a write");
        self.phase = Phase::Reading { linearizable: false };
        out.push(Output::Read { linearizable: false });
    }

    pub(super) fn read_linearizable(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Reading { linearizable: true };
        out.push(Output::Read { linearizable: true });
    }

    pub(super) fn on_read(&mut self, view: &RegisterView, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Reading { linearizable } => self.decide_role(view, linearizable, out),
            Phase::Revalidating(token) => self.revalidate(view, token, out),
            Phase::Passive(PassivePhase::Verifying) => self.verify_discardable(view, out),
            Phase::AwaitingSuccessor { sequence } => {
                let done = view.register.is_some_and(|register| {
                    register.takeover_status(sequence) == TakeoverStatus::Done
                });
                if done {
                    self.read_register(out);
                } else {
                    out.push(Output::SetTimer(Timer::Retry));
                }
            }
            // The read was superseded.
            _ => {}
        }
    }

    /// Decides whether to request the lock. The read may be stale, so the decision must be safe for
    /// every later register value too.
    fn decide_role(&mut self, view: &RegisterView, linearizable: bool, out: &mut Vec<Output>) {
        let class = classify(&self.local, view);
        match class {
            CopyClass::InSync | CopyClass::InSyncOwnClaim | CopyClass::InSyncPeerClaim => {
                if self.local.record.state == CopyState::None {
                    self.incarnation = Some(view.incarnation);
                    self.phase = Phase::Bootstrapping;
                    self.write_state(CopyState::Valid(ActivationSequence::ZERO), out);
                } else {
                    self.acquire(out);
                }
            }
            // A stale node becomes passive at once; it must not wait for the lock.
            CopyClass::Stale | CopyClass::Blank | CopyClass::Incomplete => {
                out.push(Output::Report(Diagnostic::NotCandidate(class, view.register)));
                self.discover_active(out);
            }
            CopyClass::Blocked(reason) if linearizable || reason == BlockReason::Quarantined => {
                self.block(reason, view.register, out);
            }
            // The value may be stale.
            CopyClass::Blocked(_) => self.read_linearizable(out),
        }
    }

    pub(super) fn acquire(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Acquiring;
        out.push(Output::Acquire);
    }

    pub(super) fn on_acquired(&mut self, token: FencingToken, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Acquiring => {
                self.phase = Phase::Revalidating(token);
                out.push(Output::Read { linearizable: true });
            }
            Phase::Pairing(PairingStep::Acquiring) => self.begin_pairing(token, out),
            // The lock is no longer needed.
            _ => out.push(Output::Release(token)),
        }
    }

    pub(super) fn on_lock_busy(&mut self, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Acquiring => {
                self.phase = Phase::Backoff;
                out.push(Output::SetTimer(Timer::Retry));
            }
            Phase::Pairing(PairingStep::Acquiring) => self.retry_pairing_later(out),
            _ => {}
        }
    }

    /// Handles the authoritative read under the lock.
    ///
    /// The read is valid only if this node still held the lock at that moment. Otherwise an open
    /// claim may not be abandoned but about to be committed by another node, and a copy that
    /// persisted its sequence would wrongly appear in sync (`docs/design/journal-pairs.md`).
    fn revalidate(&mut self, view: &RegisterView, token: FencingToken, out: &mut Vec<Output>) {
        if view.holder != Some(token) {
            return self.on_lease_expired(out);
        }
        let class = classify(&self.local, view);
        match (class, view.register) {
            (
                CopyClass::InSync | CopyClass::InSyncOwnClaim | CopyClass::InSyncPeerClaim,
                Some(register),
            ) => {
                out.push(Output::Report(Diagnostic::Candidate(class, register)));
                self.incarnation = Some(view.incarnation);
                self.locked_view = Some(*view);
                self.phase = Phase::Loading(token);
                out.push(Output::Load);
            }
            (CopyClass::Blocked(reason), register) => {
                out.push(Output::Release(token));
                self.block(reason, register, out);
            }
            (_, register) => {
                out.push(Output::Release(token));
                out.push(Output::Report(Diagnostic::NotCandidate(class, register)));
                self.discover_active(out);
            }
        }
    }

    pub(super) fn on_loaded(&mut self, out: &mut Vec<Output>) {
        if matches!(self.phase, Phase::Loading(_) | Phase::Unpaired { .. }) {
            self.reported_block = None;
        }
        match self.phase {
            Phase::Loading(token) => self.begin_increment(token, out),
            Phase::Unpaired { serving: false } => {
                self.phase = Phase::Unpaired { serving: true };
                out.push(Output::Serve);
            }
            _ => {}
        }
    }

    /// Releases the lock, because another node may be able to load its copy.
    pub(super) fn on_load_failed(&mut self, reason: BlockReason, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Loading(token) => out.push(Output::Release(token)),
            Phase::Unpaired { serving: false } => {}
            _ => return,
        }
        if reason == BlockReason::Unloadable {
            out.push(Output::Report(Diagnostic::LoadFailed));
        }
        self.block(reason, None, out);
    }

    /// Blocks the copy, and schedules a recheck if the reason is transient.
    pub(super) fn block(
        &mut self,
        reason: BlockReason,
        register: Option<Register>,
        out: &mut Vec<Output>,
    ) {
        if self.reported_block != Some(reason) {
            out.push(Output::Report(Diagnostic::Blocked(reason, register)));
            self.reported_block = Some(reason);
        }
        self.phase = Phase::Blocked(reason);
        if reason.is_transient() {
            out.push(Output::SetTimer(Timer::Recheck));
        }
    }

    pub(super) fn wait_for_quorum(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::AwaitingQuorum;
        out.push(Output::Report(Diagnostic::WaitingForQuorum));
        out.push(Output::SetTimer(Timer::Retry));
    }

    pub(super) fn on_unavailable(&mut self, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Reading { .. } | Phase::Acquiring => self.wait_for_quorum(out),
            Phase::Revalidating(token) => {
                out.push(Output::Release(token));
                self.wait_for_quorum(out);
            }
            Phase::Passive(PassivePhase::Verifying) => {
                out.push(Output::Disconnect);
                self.wait_for_quorum(out);
            }
            Phase::AwaitingSuccessor { .. } => out.push(Output::SetTimer(Timer::Retry)),
            Phase::Pairing(PairingStep::CreatingRegister | PairingStep::Acquiring) => {
                self.retry_pairing_later(out);
            }
            Phase::Incrementing { token, step, .. } => {
                if let Some((_, to)) = self.swap_values(step) {
                    out.push(Output::Report(Diagnostic::SwapUnknown(to)));
                    self.close(Some(token), AfterClose::Restart, out);
                }
            }
            // No request is pending.
            _ => {}
        }
    }

    /// Stops serving. A node never reacquires the lock and simply continues; it repeats the full
    /// activation.
    pub(super) fn on_lease_expired(&mut self, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Revalidating(token) => {
                out.push(Output::Report(Diagnostic::LeaseExpired));
                out.push(Output::Release(token));
                self.read_register(out);
            }
            Phase::Loading(token)
            | Phase::Incrementing { token, .. }
            | Phase::Active { token, .. } => {
                out.push(Output::Report(Diagnostic::LeaseExpired));
                self.close(Some(token), AfterClose::Restart, out);
            }
            // The lock is not held, or is already being released.
            _ => {}
        }
    }
}
