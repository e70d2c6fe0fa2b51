//! Status reports, counters and log messages about the local copy of a journal.

use admin_api::view::copy::{CopyCounters, JournalCopy, SavedCopy, StateFileStatus};
use journal_activation::class::CopyClass;
use journal_activation::copy_state::{CopyMark, CopyState, LocalState};
use journal_activation::diagnostic::{Diagnostic, IncrementCause};
use journal_activation::file::JournalUid;
use journal_activation::machine::{ActiveMode, IncrementReason, PairingStep, PassivePhase, Phase};
use journal_activation::sequence::ActivationSequence;
use model::time::Millis;

use crate::driver::Driver;

/// The status of the local copy, as published by its driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyReport {
    /// The value of `JournalCopy::state`. Other components match on these strings.
    pub state: &'static str,
    /// The reason the copy is waiting or degraded.
    pub reason: Option<String>,
    /// The activation sequence in the state file.
    pub sequence: Option<u64>,
    /// A description of the state file's content.
    pub copy_state: String,
    /// Number of unconfirmed batches. Active node only.
    pub unconfirmed: u64,
    /// Bytes that the backup has not acknowledged. Active node only.
    pub(crate) unacked_bytes: usize,
    /// When the oldest unacknowledged request was sent, on [`runtime::lease_clock`].
    pub(crate) unacked_since: Option<Millis>,
    /// When the lease expires, on the same clock.
    pub(crate) leased_until: Option<Millis>,
    pub(crate) local_state: LocalState,
    pub(crate) is_state_file_corrupt: bool,
    /// Event counters since boot.
    pub counts: CopyCounters,
    pub saved: Vec<SavedCopy>,
}

impl CopyReport {
    /// Converts the report for the management API, with durations relative to `now`.
    pub fn to_view(&self, uid: JournalUid, now: Millis) -> JournalCopy {
        let file = match self.local_state.record.state {
            _ if self.is_state_file_corrupt => StateFileStatus::Damaged,
            CopyState::Empty => StateFileStatus::None,
            CopyState::Valid(_) => StateFileStatus::Valid,
            CopyState::Syncing => StateFileStatus::Copying,
            CopyState::Marked(CopyMark::Damaged, _) => StateFileStatus::Incomplete,
            CopyState::Marked(..) => StateFileStatus::Quarantined,
        };
        JournalCopy {
            uid: uid.to_string(),
            state: self.state.to_owned(),
            reason: self.reason.clone(),
            sequence: self.sequence,
            standing: self.copy_state.clone(),
            held: self.unconfirmed,
            unanswered_bytes: self.unacked_bytes,
            unanswered_ms: self.unacked_since.map_or(0, |since| now.0.saturating_sub(since.0)),
            file,
            incarnation: self.local_state.record.incarnation.map(|id| format!("{:016x}", id.0)),
            vacant: self.local_state.is_empty,
            founder: self.local_state.is_initial_member,
            lease_ms: self.leased_until.map(|until| until.0.saturating_sub(now.0)),
            counts: self.counts,
            saved: self.saved.clone(),
        }
    }
}

impl Driver {
    pub(super) fn publish_report(&mut self) {
        let local_state = *self.machine.local();
        let backlog =
            self.active.as_ref().map(|active| active.replicated.backlog()).unwrap_or_default();
        let (state, mut reason) = describe_phase(self.machine.phase());
        if let (Phase::Active { .. }, Some((_, error))) = (self.machine.phase(), &self.read_failure)
        {
            reason = Some(error.clone());
        }
        if self.is_discovering() && self.disk_full_until.is_some() {
            reason = Some("not enough disk space for a copy".to_owned());
        }
        if self.is_lease_lapsed {
            reason = Some("paused until the cluster renews the lease".to_owned());
        }
        let report = CopyReport {
            state,
            reason,
            sequence: local_state.record.state.sequence().map(ActivationSequence::get),
            copy_state: local_state.record.state.to_string(),
            unconfirmed: backlog.unconfirmed,
            unacked_bytes: backlog.unacked_bytes,
            unacked_since: backlog.unacked_since,
            leased_until: self.lease.as_ref().map(|(_, lease)| lease.expires_at()),
            local_state,
            is_state_file_corrupt: self.state_file_error.is_some(),
            counts: self.counts,
            saved: self.saved.clone(),
        };
        if self.last_report.as_ref() != Some(&report) {
            self.cx.pairs.report(self.uid, report.clone());
            self.last_report = Some(report);
        }
    }

    pub(super) fn log_diagnostic(&mut self, diagnostic: Diagnostic) {
        update_counts(&mut self.counts, &mut self.candidate, diagnostic);
        let is_repeat = self.last_diagnostic.replace(diagnostic) == Some(diagnostic);
        let journal = &self.name;
        match diagnostic {
            // The request is retried five times per second, so log only once.
            Diagnostic::WaitingForQuorum if is_repeat => {}
            Diagnostic::Blocked(..) | Diagnostic::WriteFailed(_) | Diagnostic::LoadFailed => {
                tracing::error!(%journal, "{diagnostic}");
            }
            Diagnostic::SwapRefused(..)
            | Diagnostic::SwapUnknown(_)
            | Diagnostic::LeaseExpired
            | Diagnostic::DiskStalled
            | Diagnostic::WaitingForQuorum
            | Diagnostic::ReplicaLost(_)
            | Diagnostic::TakingOver(_)
            | Diagnostic::CannotStepDown
            | Diagnostic::FailbackTimedOut => tracing::warn!(%journal, "{diagnostic}"),
            Diagnostic::Candidate(..)
            | Diagnostic::NotCandidate(..)
            | Diagnostic::Incremented(..)
            | Diagnostic::ReplicaInSync(_)
            | Diagnostic::InSync(_)
            | Diagnostic::FailbackNotAllowed => tracing::info!(%journal, "{diagnostic}"),
        }
    }
}

fn update_counts(
    counts: &mut CopyCounters,
    candidate: &mut Option<CopyClass>,
    diagnostic: Diagnostic,
) {
    match diagnostic {
        Diagnostic::Candidate(class, _) => *candidate = Some(class),
        Diagnostic::Incremented(_, IncrementCause::Activation) => {
            counts.activations += 1;
            match candidate.take() {
                Some(CopyClass::SelfRepair) => counts.self_repairs += 1,
                Some(CopyClass::MaybeInSync) => counts.auto_repairs += 1,
                _ => {}
            }
        }
        Diagnostic::Incremented(_, IncrementCause::ReplicaLost) => counts.detachments += 1,
        Diagnostic::TakingOver(_) => counts.takeovers += 1,
        Diagnostic::LeaseExpired => counts.leases_lost += 1,
        Diagnostic::InSync(_) => counts.copies += 1,
        _ => {}
    }
}

fn describe_phase(phase: &Phase) -> (&'static str, Option<String>) {
    let reason = |text: &str| Some(text.to_owned());
    match phase {
        Phase::Stopped => ("stopped", None),
        Phase::Unpaired { serving: true } => ("single", None),
        Phase::Unpaired { serving: false } | Phase::Loading(_) => ("loading", None),
        Phase::Pairing(PairingStep::Backoff) => {
            ("pairing", reason("no majority of the cluster is reachable"))
        }
        Phase::Pairing(_) | Phase::Incrementing { reason: IncrementReason::Pairing, .. } => {
            ("pairing", None)
        }
        Phase::AwaitingQuorum => ("waiting", reason("no majority of the cluster is reachable")),
        Phase::Reading { .. } | Phase::Bootstrapping | Phase::Revalidating(_) => ("starting", None),
        Phase::Backoff | Phase::Acquiring => ("waiting", reason("another node holds the lock")),
        Phase::Incrementing { reason: IncrementReason::Activation, .. } => ("activating", None),
        Phase::Incrementing { .. } => ("detaching", reason("the backup was lost")),
        Phase::Active { mode, .. } => match mode {
            ActiveMode::Unreplicated => ("active, alone", None),
            ActiveMode::Syncing { .. } => ("active, copying", None),
            ActiveMode::MaybeInSync { .. } => ("active, handing in", None),
            ActiveMode::Replicated { .. } => ("active, replicated", None),
        },
        Phase::Closing { .. } => ("closing", None),
        Phase::AwaitingSuccessor { .. } => ("handed over", None),
        Phase::Passive(passive) => match passive {
            PassivePhase::Discovering => {
                ("seeking", reason("no active node has accepted this node as its backup"))
            }
            PassivePhase::Verifying
            | PassivePhase::Invalidating { .. }
            | PassivePhase::Copying
            | PassivePhase::Persisting { .. } => ("copying", None),
            PassivePhase::InSync => ("in sync", None),
        },
        Phase::Blocked(block_reason) => ("held", Some(block_reason.to_string())),
        Phase::Failed => ("failed", reason("a disk write failed")),
    }
}

#[cfg(test)]
mod tests {
    use journal_activation::register::Register;

    use super::*;

    #[test]
    fn self_repair_is_counted_on_activation() {
        let (mut counts, mut candidate) = (CopyCounters::default(), None);
        let sequence = ActivationSequence::ZERO.next();
        let activated = Diagnostic::Incremented(sequence, IncrementCause::Activation);
        for diagnostic in [
            Diagnostic::Candidate(CopyClass::SelfRepair, Register::Claimed(sequence)),
            activated,
            activated,
        ] {
            update_counts(&mut counts, &mut candidate, diagnostic);
        }
        assert_eq!((counts.self_repairs, counts.activations), (1, 2));
    }
}
