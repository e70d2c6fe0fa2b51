//! Increments the activation sequence, after repairing any abandoned claim.
//!
//! ```text
//!  after step   register   state file
//!  (start)      i          i
//!  Claim        -(i + 1)   i
//!  WriteFile    -(i + 1)   i + 1
//!  Commit       i + 1      i + 1        confirms under i + 1 start here
//! ```
//!
//! A repair of `-(i + 1)` writes `i + 1` to the state file if necessary, commits it in the
//! register, and then increments to `i + 2`. The extra increment ensures that other copies at
//! `i + 1`, in particular the original claimant's, become stale.

use crate::class::{CopyClass, classify};
use crate::copy_state::{CopyState, StateRecord};
use crate::diagnostic::{Diagnostic, IncrementCause};
use crate::event::Timer;
use crate::machine::{
    ActivationMachine, ActiveMode, AfterClose, IncrementReason, IncrementStep, PairingStep, Phase,
};
use crate::output::Output;
use crate::register::{FencingToken, Incarnation, Register};
use crate::sequence::ActivationSequence;

impl ActivationMachine {
    /// Chooses the first step from the register value read under the lock.
    pub(super) fn begin_increment(&mut self, token: FencingToken, out: &mut Vec<Output>) {
        let view = self.locked_view.take().expect("the register was read under the lock");
        let step = match classify(&self.local, &view) {
            CopyClass::InSyncOwnClaim => IncrementStep::RepairRegister,
            CopyClass::InSyncPeerClaim => IncrementStep::RepairFile,
            _ => IncrementStep::Claim,
        };
        self.start_increment_step(token, step, IncrementReason::Activation, out);
    }

    pub(super) fn start_increment_step(
        &mut self,
        token: FencingToken,
        step: IncrementStep,
        reason: IncrementReason,
        out: &mut Vec<Output>,
    ) {
        self.phase = Phase::Incrementing { token, step, reason };
        match self.swap_values(step) {
            Some((from, to)) => {
                let incarnation =
                    self.incarnation.expect("set when the register was read or created");
                out.push(Output::Swap { from, to, incarnation, token });
            }
            None => self.write_state(CopyState::Valid(self.sequence().next()), out),
        }
    }

    /// The expected and new register values for `step`, or `None` if it writes the state file.
    pub(super) fn swap_values(&self, step: IncrementStep) -> Option<(Register, Register)> {
        let local = self.sequence();
        match step {
            IncrementStep::RepairFile | IncrementStep::WriteFile => None,
            IncrementStep::RepairRegister | IncrementStep::Commit => {
                Some((Register::Claimed(local), Register::Committed(local)))
            }
            IncrementStep::Claim => {
                Some((Register::Committed(local), Register::Claimed(local.next())))
            }
        }
    }

    pub(super) fn on_swapped(&mut self, to: Register, out: &mut Vec<Output>) {
        let Phase::Incrementing { token, step, reason } = self.phase else { return };
        if self.swap_values(step).is_none_or(|(_, requested)| requested != to) {
            return;
        }
        match step {
            IncrementStep::RepairRegister => {
                self.start_increment_step(token, IncrementStep::Claim, reason, out);
            }
            IncrementStep::Claim => {
                self.start_increment_step(token, IncrementStep::WriteFile, reason, out);
            }
            IncrementStep::Commit => self.finish_increment(token, reason, out),
            IncrementStep::RepairFile | IncrementStep::WriteFile => {
                unreachable!("this step does not update the register")
            }
        }
    }

    pub(super) fn on_increment_written(
        &mut self,
        token: FencingToken,
        step: IncrementStep,
        reason: IncrementReason,
        out: &mut Vec<Output>,
    ) {
        match step {
            IncrementStep::RepairFile => {
                self.start_increment_step(token, IncrementStep::RepairRegister, reason, out);
            }
            IncrementStep::WriteFile => {
                self.start_increment_step(token, IncrementStep::Commit, reason, out);
            }
            IncrementStep::RepairRegister | IncrementStep::Claim | IncrementStep::Commit => {
                unreachable!("this step does not write the state file")
            }
        }
    }

    fn finish_increment(
        &mut self,
        token: FencingToken,
        reason: IncrementReason,
        out: &mut Vec<Output>,
    ) {
        let cause = match reason {
            IncrementReason::Activation => IncrementCause::Activation,
            IncrementReason::BackupLost | IncrementReason::SyncUnacknowledged => {
                IncrementCause::BackupLost
            }
            IncrementReason::Pairing => IncrementCause::Pairing,
        };
        out.push(Output::Report(Diagnostic::Incremented(self.sequence(), cause)));
        self.phase = Phase::Active { token, mode: ActiveMode::Unreplicated };
        if reason == IncrementReason::Activation {
            out.push(Output::Serve);
        }
    }

    /// The lock was lost or an operator forced a value. The swap is never retried.
    pub(super) fn on_swap_refused(
        &mut self,
        to: Register,
        found: Option<Register>,
        out: &mut Vec<Output>,
    ) {
        let Phase::Incrementing { token, step, .. } = self.phase else { return };
        if self.swap_values(step).is_some_and(|(_, requested)| requested == to) {
            out.push(Output::Report(Diagnostic::SwapRefused(to, found)));
            self.close(Some(token), AfterClose::Restart, out);
        }
    }

    /// Starts pairing while the journal stays in service. No other copy exists, so no lease is
    /// needed until the first sequence is committed.
    pub(super) fn on_pair(&mut self, out: &mut Vec<Output>) {
        if self.phase == (Phase::Unpaired { serving: true }) {
            self.settings.paired = true;
            // The state file may name the incarnation of a deleted register.
            self.incarnation = None;
            let initial = StateRecord {
                state: CopyState::Valid(ActivationSequence::ZERO),
                incarnation: None,
            };
            if self.local.record == initial {
                self.create_register(out);
            } else {
                self.phase = Phase::Pairing(PairingStep::WritingState);
                self.write_state(initial.state, out);
            }
        }
    }

    pub(super) fn create_register(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Pairing(PairingStep::CreatingRegister);
        out.push(Output::CreateRegister);
    }

    pub(super) fn on_register_created(&mut self, incarnation: Incarnation, out: &mut Vec<Output>) {
        if self.phase == Phase::Pairing(PairingStep::CreatingRegister) {
            self.local.is_initial_member = true;
            self.incarnation = Some(incarnation);
            self.phase = Phase::Pairing(PairingStep::Acquiring);
            out.push(Output::Acquire);
        }
    }

    pub(super) fn retry_pairing_later(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Pairing(PairingStep::Backoff);
        out.push(Output::SetTimer(Timer::Retry));
    }

    pub(super) fn begin_pairing(&mut self, token: FencingToken, out: &mut Vec<Output>) {
        self.start_increment_step(token, IncrementStep::Claim, IncrementReason::Pairing, out);
    }
}
