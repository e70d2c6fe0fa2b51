//! Passive phases: discovering the active node, syncing from it and taking over.

use crate::class::{BlockReason, CopyClass, classify};
use crate::copy_state::CopyState;
use crate::diagnostic::Diagnostic;
use crate::event::Timer;
use crate::machine::{ActivationMachine, PassivePhase, Phase};
use crate::output::Output;
use crate::register::RegisterView;
use crate::sequence::ActivationSequence;

impl ActivationMachine {
    pub(super) fn discover_active(&mut self, out: &mut Vec<Output>) {
        self.reported_block = None;
        self.phase = Phase::Passive(PassivePhase::Discovering);
        out.push(Output::DiscoverActive);
    }

    /// The local copy is discarded only once an active node can replace it, and only if a
    /// linearizable read shows that the copy is obsolete.
    pub(super) fn on_accepted(&mut self, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Passive(PassivePhase::Discovering) => {
                self.phase = Phase::Passive(PassivePhase::Verifying);
                out.push(Output::Read { linearizable: true });
            }
            // Late response to an earlier attempt.
            Phase::Passive(_) => {}
            _ => out.push(Output::Disconnect),
        }
    }

    pub(super) fn verify_discardable(&mut self, view: &RegisterView, out: &mut Vec<Output>) {
        let class = classify(&self.local, view);
        match class {
            CopyClass::Stale | CopyClass::Blank | CopyClass::Incomplete => {
                self.incarnation = Some(view.incarnation);
                self.invalidate_copy(out);
            }
            CopyClass::InSync | CopyClass::InSyncOwnClaim | CopyClass::InSyncPeerClaim => {
                out.push(Output::Disconnect);
                self.acquire(out);
            }
            CopyClass::Blocked(reason) => {
                out.push(Output::Disconnect);
                self.block(reason, view.register, out);
            }
        }
    }

    fn invalidate_copy(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Passive(PassivePhase::Invalidating { active_lost: false });
        self.write_state(CopyState::Syncing, out);
    }

    /// Continues after a state file write in a passive phase.
    pub(super) fn on_passive_written(&mut self, passive: PassivePhase, out: &mut Vec<Output>) {
        match passive {
            PassivePhase::Invalidating { active_lost: false } => {
                self.phase = Phase::Passive(PassivePhase::Syncing);
                out.push(Output::ReceiveCopy);
            }
            PassivePhase::Persisting { active_lost: false } => self.enter_in_sync(out),
            PassivePhase::Invalidating { active_lost: true } => self.read_register(out),
            PassivePhase::Persisting { active_lost: true } => {
                out.push(Output::Report(Diagnostic::TakingOver(self.sequence())));
                self.read_register(out);
            }
            PassivePhase::Discovering
            | PassivePhase::Verifying
            | PassivePhase::Syncing
            | PassivePhase::InSync => {
                unreachable!("this phase does not write the state file")
            }
        }
    }

    fn enter_in_sync(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Passive(PassivePhase::InSync);
        out.push(Output::Report(Diagnostic::InSync(self.sequence())));
        out.push(Output::SendInSync);
    }

    /// Retries later from the register read, because the value may have changed by then.
    pub(super) fn on_not_accepted(&mut self, out: &mut Vec<Output>) {
        if self.phase == Phase::Passive(PassivePhase::Discovering) {
            out.push(Output::SetTimer(Timer::Discovery));
        }
    }

    /// Persists the active node's sequence, which must be at least 1. The copy is already durable.
    pub(super) fn on_sync_done(&mut self, sequence: ActivationSequence, out: &mut Vec<Output>) {
        if self.phase != Phase::Passive(PassivePhase::Syncing) {
            return;
        }
        if sequence == ActivationSequence::ZERO {
            out.push(Output::Disconnect);
            return self.block(BlockReason::ProtocolViolation, None, out);
        }
        self.local.is_empty = false;
        self.phase = Phase::Passive(PassivePhase::Persisting { active_lost: false });
        self.write_state(CopyState::Valid(sequence), out);
    }

    pub(super) fn on_active_stopping(&mut self, out: &mut Vec<Output>) {
        if self.phase == Phase::Passive(PassivePhase::InSync) {
            out.push(Output::SetTimer(Timer::Takeover));
        }
    }

    /// Starts over from the register read. Only a backup that was in sync can then take over.
    pub(super) fn on_active_lost(&mut self, out: &mut Vec<Output>) {
        let Phase::Passive(passive) = self.phase else { return };
        match passive {
            // Not connected to an active node yet.
            PassivePhase::Discovering => {}
            PassivePhase::Verifying | PassivePhase::Syncing => {
                out.push(Output::Disconnect);
                self.read_register(out);
            }
            // The content of the state file is unknown until the write completes.
            PassivePhase::Invalidating { .. } => {
                out.push(Output::Disconnect);
                self.phase = Phase::Passive(PassivePhase::Invalidating { active_lost: true });
            }
            PassivePhase::Persisting { .. } => {
                out.push(Output::Disconnect);
                self.phase = Phase::Passive(PassivePhase::Persisting { active_lost: true });
            }
            PassivePhase::InSync => {
                out.push(Output::Report(Diagnostic::TakingOver(self.sequence())));
                out.push(Output::Disconnect);
                self.read_register(out);
            }
        }
    }
}
