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
    /// This node now serves without a replica under the given sequence.
    Incremented(ActivationSequence, IncrementCause),
    /// A claim, repair or commit was refused. Contains the requested and the current value.
    SwapRefused(Register, Option<Register>),
    /// A claim, repair or commit got no response and may have been applied.
    SwapUnknown(Register),
    /// The state file write failed. This node stops; another node may repair the claim.
    WriteFailed(ActivationSequence),
    LeaseExpired,
    /// The local disk makes no progress while the replica's disk does.
    DiskStalled,
    WaitingForQuorum,
    ReplicaInSync(ActivationSequence),
    /// The replica was lost and the sequence is being incremented.
    ReplicaLost(ActivationSequence),
    /// This node is in sync with the active node.
    InSync(ActivationSequence),
    /// The active node was lost or has stepped down.
    TakingOver(ActivationSequence),
    /// The primary is in sync, and `allow_failback` is off.
    FailbackNotAllowed,
    /// The primary was not announced as the backup in time. This node stays active.
    FailbackTimedOut,
    /// There is no in-sync replica to switch over to.
    CannotStepDown,
    LoadFailed,
}

/// The cause of a completed increment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IncrementCause {
    /// The node became active.
    Activation,
    /// A replica that was or may have been in sync was lost.
    ReplicaLost,
    /// The journal was paired.
    Pairing,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let register = |register: &Option<Register>| {
            register.map_or_else(|| "absent".to_owned(), |register| register.to_string())
        };
        match self {
            Self::Candidate(class, value) => {
                write!(f, "this copy is {class} (coordinated {value}) and may be served")
            }
            Self::NotCandidate(class, value) => write!(
                f,
                "this copy is {class} (coordinated {}), so it is not served",
                register(value)
            ),
            Self::Blocked(reason, value) => write!(
                f,
                "this copy is held: {reason} (coordinated {}); it is neither served nor \
                 overwritten until the cause clears or an operator intervenes",
                register(value)
            ),
            Self::Incremented(sequence, cause) => {
                let cause = match cause {
                    IncrementCause::Activation => "this node became active",
                    IncrementCause::ReplicaLost => "the replica was lost",
                    IncrementCause::Pairing => "the journal was paired",
                };
                write!(f, "serving without a replica at sequence {sequence}: {cause}")
            }
            Self::SwapRefused(to, found) => write!(
                f,
                "failed to set the coordinated sequence to {to}: refused, current value is {}",
                register(found)
            ),
            Self::SwapUnknown(to) => write!(
                f,
                "no response to setting the coordinated sequence to {to}; restarting \
                 activation"
            ),
            Self::WriteFailed(sequence) => write!(
                f,
                "failed to write sequence {sequence} to the state file; stopping this node. If \
                 no in-sync node repairs the claim, see `leveretctl activation list`"
            ),
            Self::LeaseExpired => f.write_str("the lock is lost; no longer sending confirms"),
            Self::DiskStalled => {
                f.write_str("local disk writes have stalled; yielding the lock to the replica")
            }
            Self::WaitingForQuorum => f.write_str("waiting for a majority of the cluster"),
            Self::ReplicaInSync(sequence) => {
                write!(f, "the replica is in sync at sequence {sequence}")
            }
            Self::ReplicaLost(sequence) => write!(
                f,
                "lost the replica at sequence {sequence}; holding confirms until the next \
                 sequence is committed"
            ),
            Self::InSync(sequence) => {
                write!(f, "in sync with the active node at sequence {sequence}")
            }
            Self::TakingOver(sequence) => write!(
                f,
                "the active node was lost or stepped down; attempting takeover at sequence \
                 {sequence}"
            ),
            Self::FailbackNotAllowed => {
                f.write_str("the primary is in sync, but failback is disabled")
            }
            Self::FailbackTimedOut => {
                f.write_str("failback abandoned: the primary was not announced as backup in time")
            }
            Self::CannotStepDown => f.write_str("cannot switch over: no replica is in sync"),
            Self::LoadFailed => f.write_str("failed to load the queues; released the lock"),
        }
    }
}
