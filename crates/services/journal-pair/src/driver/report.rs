//! Status reports, counters and log messages about the local copy of a journal.

use journal_activation::class::CopyClass;
use journal_activation::copy_state::CopyState;
use journal_activation::diagnostic::{Diagnostic, IncrementCause};
use journal_activation::machine::{ActiveMode, IncrementReason, PairingStep, PassivePhase, Phase};
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::{CopyCounters, JournalCopy, JournalState, StateFileStatus};
use model::time::Millis;

use crate::driver::Driver;

/// The status of the local copy, as published by its driver.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopyReport {
    /// The status, without the durations that depend on when it is read.
    pub(crate) copy: JournalCopy,
    /// When the oldest unacknowledged request was sent, on [`runtime::lease_clock`].
    unacked_since: Option<Millis>,
    /// When the lease expires, on the same clock.
    leased_until: Option<Millis>,
}

impl CopyReport {
    /// Whether the copy serves the journal, or will continue to once it has dropped its backup.
    pub(crate) fn is_active(&self) -> bool {
        self.copy.is_serving() || self.copy.state == JournalState::Incrementing
    }

    /// Returns the status with durations relative to `now`.
    pub fn into_view(self, now: Millis) -> JournalCopy {
        JournalCopy {
            backup_lag_ms: self.unacked_since.map_or(0, |since| now.0.saturating_sub(since.0)),
            lease_ms: self.leased_until.map(|until| until.0.saturating_sub(now.0)),
            ..self.copy
        }
    }
}

/// The last reports about the local copy, and its counters.
#[derive(Debug, Default)]
pub(super) struct Reporter {
    last_report: Option<CopyReport>,
    last_diagnostic: Option<Diagnostic>,
    /// The classification of the copy when it became a candidate.
    candidate: Option<CopyClass>,
    pub(super) counts: CopyCounters,
}

impl Reporter {
    fn count(&mut self, diagnostic: Diagnostic) {
        let counts = &mut self.counts;
        match diagnostic {
            Diagnostic::Candidate(class, _) => self.candidate = Some(class),
            Diagnostic::Incremented(_, IncrementCause::Activation) => {
                counts.activations += 1;
                match self.candidate.take() {
                    Some(CopyClass::InSyncOwnClaim) => counts.own_claim_repairs += 1,
                    Some(CopyClass::InSyncPeerClaim) => counts.peer_claim_repairs += 1,
                    _ => {}
                }
            }
            Diagnostic::Incremented(_, IncrementCause::BackupLost) => counts.backups_lost += 1,
            Diagnostic::TakingOver(_) => counts.takeovers += 1,
            Diagnostic::LeaseExpired => counts.leases_lost += 1,
            Diagnostic::InSync(_) => counts.initial_syncs += 1,
            _ => {}
        }
    }
}

impl Driver {
    pub(super) fn publish_report(&mut self) {
        let local_state = *self.machine.local();
        let backlog = self.replicated().map_or_default(|replicated| replicated.backlog());
        let (state, mut reason) = describe_phase(self.machine.phase());
        if let (Phase::Active { .. }, Some((_, error))) = (self.machine.phase(), &self.read_failure)
        {
            reason = Some(error.clone());
        }
        if self.is_discovering() && self.sync_retry.is_disk_full() {
            reason = Some("not enough disk space for a copy".to_owned());
        }
        if self.lease.is_lapsed {
            reason = Some("paused until the cluster renews the lease".to_owned());
        }
        let record = local_state.record;
        let state_file = match record.state {
            _ if self.state_file_error.is_some() => StateFileStatus::Unreadable,
            CopyState::None => StateFileStatus::None,
            CopyState::Valid(_) => StateFileStatus::Valid,
            CopyState::Syncing => StateFileStatus::Syncing,
            CopyState::Damaged(_) => StateFileStatus::Damaged,
            CopyState::Quarantined(_) => StateFileStatus::Quarantined,
        };
        let report = CopyReport {
            copy: JournalCopy {
                uid: self.uid.to_string(),
                state,
                reason,
                sequence: record.state.last_sequence().map(ActivationSequence::get),
                state_file,
                state_file_summary: record.state.to_string(),
                unconfirmed_operations: backlog.unconfirmed,
                backup_lag_bytes: backlog.unacked_bytes,
                incarnation: record.incarnation.map(|id| format!("{:016x}", id.0)),
                empty: local_state.is_empty,
                initial_member: local_state.is_initial_member,
                counts: self.reporter.counts,
                saved: self.saved.clone(),
                ..JournalCopy::default()
            },
            unacked_since: backlog.unacked_since,
            leased_until: self.lease.expires_at(),
        };
        if self.reporter.last_report.as_ref() != Some(&report) {
            self.cx.pairs.report(self.uid, report.clone());
            self.reporter.last_report = Some(report);
        }
    }

    pub(super) fn log_diagnostic(&mut self, diagnostic: Diagnostic) {
        self.reporter.count(diagnostic);
        let is_repeat = self.reporter.last_diagnostic.replace(diagnostic) == Some(diagnostic);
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
            | Diagnostic::BackupLost(_)
            | Diagnostic::TakingOver(_)
            | Diagnostic::CannotStepDown
            | Diagnostic::FailbackTimedOut => tracing::warn!(%journal, "{diagnostic}"),
            Diagnostic::Candidate(..)
            | Diagnostic::NotCandidate(..)
            | Diagnostic::Incremented(..)
            | Diagnostic::BackupInSync(_)
            | Diagnostic::InSync(_)
            | Diagnostic::FailbackNotAllowed => tracing::info!(%journal, "{diagnostic}"),
        }
    }
}

pub(super) fn describe_phase(phase: &Phase) -> (JournalState, Option<String>) {
    let reason = |text: &str| Some(text.to_owned());
    match phase {
        Phase::Stopped => (JournalState::Stopped, None),
        Phase::Unpaired { serving: true } => (JournalState::Unpaired, None),
        Phase::Unpaired { serving: false } | Phase::Loading(_) => (JournalState::Loading, None),
        Phase::Pairing(PairingStep::Backoff) => {
            (JournalState::Pairing, reason("no majority of the cluster is reachable"))
        }
        Phase::Pairing(_) | Phase::Incrementing { reason: IncrementReason::Pairing, .. } => {
            (JournalState::Pairing, None)
        }
        Phase::AwaitingQuorum => {
            (JournalState::Waiting, reason("no majority of the cluster is reachable"))
        }
        Phase::Reading { .. } | Phase::Bootstrapping | Phase::Revalidating(_) => {
            (JournalState::Starting, None)
        }
        Phase::Backoff | Phase::Acquiring => {
            (JournalState::Waiting, reason("another node holds the lock"))
        }
        Phase::Incrementing { reason: IncrementReason::Activation, .. } => {
            (JournalState::Activating, None)
        }
        Phase::Incrementing { .. } => (JournalState::Incrementing, reason("the backup was lost")),
        Phase::Active { mode, .. } => match mode {
            ActiveMode::Unreplicated => (JournalState::ActiveUnreplicated, None),
            ActiveMode::Syncing { .. } => (JournalState::ActiveSyncing, None),
            ActiveMode::FinishingSync { .. } => (JournalState::ActiveFinishingSync, None),
            ActiveMode::Replicated { .. } => (JournalState::ActiveReplicated, None),
        },
        Phase::Closing { .. } => (JournalState::Closing, None),
        Phase::AwaitingSuccessor { .. } => (JournalState::AwaitingSuccessor, None),
        Phase::Passive(passive) => match passive {
            PassivePhase::Discovering => (
                JournalState::Discovering,
                reason("no active node has accepted this node as its backup"),
            ),
            PassivePhase::Verifying
            | PassivePhase::Invalidating { .. }
            | PassivePhase::Syncing
            | PassivePhase::Persisting { .. } => (JournalState::Syncing, None),
            PassivePhase::InSync => (JournalState::InSync, None),
        },
        Phase::Blocked(block_reason) => (JournalState::Blocked, Some(block_reason.to_string())),
        Phase::Failed => (JournalState::Failed, reason("a disk write failed")),
    }
}

#[cfg(test)]
mod tests {
    use journal_activation::register::Register;

    use super::*;

    #[test]
    fn self_repair_is_counted_on_activation() {
        let mut reporter = Reporter::default();
        let sequence = ActivationSequence::ZERO.next();
        let activated = Diagnostic::Incremented(sequence, IncrementCause::Activation);
        for diagnostic in [
            Diagnostic::Candidate(CopyClass::InSyncOwnClaim, Register::Claimed(sequence)),
            activated,
            activated,
        ] {
            reporter.count(diagnostic);
        }
        assert_eq!((reporter.counts.own_claim_repairs, reporter.counts.activations), (1, 2));
    }
}
