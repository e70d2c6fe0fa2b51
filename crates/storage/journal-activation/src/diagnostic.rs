//! Operator-facing diagnostics of the state machine.

use std::fmt;

use crate::class::{BlockReason, CopyClass};
use crate::register::Register;
use crate::sequence::ActivationSequence;

/// A state change or failure that the driver logs and counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Diagnostic {
    /// The copy may be served.
    Candidate(CopyClass, Register),
    /// The copy may not be served, so this node becomes passive.
    NotCandidate(CopyClass, Option<Register>),
    Blocked(BlockReason, Option<Register>),
    /// This node now serves without a backup under the given sequence.
    Incremented(ActivationSequence, IncrementCause),
    /// A claim, repair or commit was refused. Contains the requested and the current value.
    SwapRefused(Register, Option<Register>),
    /// A claim, repair or commit got no response and may have been applied.
    SwapUnknown(Register),
    /// The state file write failed. This node stops; another node may repair the claim.
    WriteFailed(ActivationSequence),
    LeaseExpired,
    /// The local disk makes no progress while the backup's disk does.
    DiskStalled,
    WaitingForQuorum,
    BackupInSync(ActivationSequence),
    /// The backup was lost and the sequence is being incremented.
    BackupLost(ActivationSequence),
    /// This node is in sync with the active node.
    InSync(ActivationSequence),
    /// The active node was lost, has stepped down or has detached this backup.
    TakingOver(ActivationSequence),
    /// The primary is in sync, and `allow_failback` is off.
    FailbackNotAllowed,
    /// The primary was not announced as the backup in time. This node stays active.
    FailbackTimedOut,
    /// There is no in-sync backup to switch over to.
    CannotStepDown,
    LoadFailed,
}

/// The cause of a completed increment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IncrementCause {
    /// The node became active.
    Activation,
    /// A backup that was or may have been in sync was lost.
    BackupLost,
    /// The journal was paired.
    Pairing,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Candidate(class, value) => {
                write!(f, "this copy is {class} ({}) and may be served", describe(Some(*value)))
            }
            Self::NotCandidate(class, value) => {
                write!(f, "this copy is {class} ({}), so it is not served", describe(*value))
            }
            Self::Blocked(reason, register) => {
                write!(f, "this copy is blocked: {reason}")?;
                // `None` may also mean that the register was not read.
                if register.is_some() {
                    write!(f, " ({})", describe(*register))?;
                }
                write!(f, "; it is neither served nor overwritten. {}", remedy(*reason))
            }
            Self::Incremented(sequence, cause) => {
                let cause = match cause {
                    IncrementCause::Activation => "this node became active",
                    IncrementCause::BackupLost => "the backup was lost",
                    IncrementCause::Pairing => "the journal was paired",
                };
                write!(f, "serving without a backup at sequence {sequence}: {cause}")
            }
            Self::SwapRefused(to, found) => {
                write!(f, "the cluster refused to {} ({})", describe_update(*to), describe(*found))
            }
            Self::SwapUnknown(to) => write!(
                f,
                "no response to the request to {}; restarting activation",
                describe_update(*to)
            ),
            Self::WriteFailed(sequence) => write!(
                f,
                "failed to write sequence {sequence} to the state file; stopping this node. If \
                 no in-sync node repairs the claim, see `leveretctl activation list`"
            ),
            Self::LeaseExpired => f.write_str("the lock is lost; no longer sending confirms"),
            Self::DiskStalled => {
                f.write_str("local disk writes have stalled; yielding the lock to the backup")
            }
            Self::WaitingForQuorum => f.write_str("waiting for a majority of the cluster"),
            Self::BackupInSync(sequence) => {
                write!(f, "the backup is in sync at sequence {sequence}")
            }
            Self::BackupLost(sequence) => write!(
                f,
                "lost the backup at sequence {sequence}; holding confirms until the next \
                 sequence is committed"
            ),
            Self::InSync(sequence) => {
                write!(f, "in sync with the active node at sequence {sequence}")
            }
            Self::TakingOver(sequence) => write!(
                f,
                "replication from the active node has ended; this copy takes over only if the lock \
                 becomes free and sequence {sequence} is still current"
            ),
            Self::FailbackNotAllowed => {
                f.write_str("the primary is in sync, but failback is disabled")
            }
            Self::FailbackTimedOut => {
                f.write_str("failback abandoned: the primary was not announced as backup in time")
            }
            Self::CannotStepDown => f.write_str("cannot switch over: no backup is in sync"),
            Self::LoadFailed => f.write_str("failed to load the queues; released the lock"),
        }
    }
}

/// Tells the operator how to release a blocked copy.
fn remedy(reason: BlockReason) -> &'static str {
    match reason {
        BlockReason::DiskFull => "Free disk space; the node retries automatically",
        BlockReason::Unloadable | BlockReason::ProtocolViolation => {
            "If `leveretctl activation list` shows that the other copy is in sync, replace this one \
             with `leveretctl journal discard_copy JOURNAL --node NODE`"
        }
        BlockReason::LocalAhead
        | BlockReason::RegisterLost
        | BlockReason::NeedsAdoption
        | BlockReason::Quarantined
        | BlockReason::Unreadable => {
            "Compare the copies with `leveretctl activation list`, then continue from this one with \
             `leveretctl journal adopt JOURNAL --node NODE`, or replace it with \
             `leveretctl journal discard_copy JOURNAL --node NODE`"
        }
    }
}

/// Describes the register in words. Its `Display` form shows a claim as a negative number.
fn describe(register: Option<Register>) -> String {
    match register {
        Some(Register::Committed(sequence)) => format!("sequence {sequence} committed"),
        Some(Register::Claimed(sequence)) => {
            format!("sequence {sequence} claimed but not committed")
        }
        None => "no coordinated sequence".to_owned(),
    }
}

fn describe_update(to: Register) -> String {
    match to {
        Register::Committed(sequence) => format!("commit sequence {sequence}"),
        Register::Claimed(sequence) => format!("claim sequence {sequence}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_copy_names_command_and_omits_unread_register() {
        let text = Diagnostic::Blocked(BlockReason::Unloadable, None).to_string();
        assert!(text.contains("discard_copy") && !text.contains("coordinated"), "{text}");
    }
}
