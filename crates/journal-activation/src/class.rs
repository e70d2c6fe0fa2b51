//! Classifies the local copy by comparing its state file with the register.
//!
//! Every combination has exactly one class. A negative register value is an open claim.
//! The *adopted incarnation* is the register incarnation whose copies remain usable after an
//! operator forces the register.
//!
//! ```text
//!  register      state file    condition                        class
//!  ──────────────────────────────────────────────────────────────────────────────────
//!  any           marked        mark is not Damaged              Blocked(Marked)
//!  absent        any                                            Blocked(QuorumDataLost)
//!  present       syncing or damaged                             Syncing
//!  present       valid         other incarnation, not adopted   Blocked(QuorumDataLost)
//!  adopted at i  above i       adopted incarnation              Blocked(LocalAhead)
//!  present       none          journal not empty                Blocked(NeedsAdoption)
//!  0             none          empty, initial member            InSync
//!  present       none          empty, otherwise                 Blank
//!  0, -1         0             not initial member, empty        Blank
//!  0, -1         0             not initial member, not empty    Blocked(NeedsAdoption)
//!  i             i                                              InSync
//!  i             below i                                        Stale
//!  i             above i                                        Blocked(LocalAhead)
//!  -i            i                                              SelfRepair
//!  -i            i - 1                                          MaybeInSync
//!  -i            below i - 1                                    Stale
//!  -i            above i                                        Blocked(LocalAhead)
//! ```

use std::fmt;

use crate::copy_state::{CopyMark, CopyState, LocalState};
use crate::register::{Incarnation, Register, RegisterView};
use crate::sequence::ActivationSequence;

/// The status of a copy relative to the register.
///
/// The `Display` output is part of the HTTP API and the CLI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CopyClass {
    /// The copy contains every confirmed operation.
    InSync,
    /// In sync, and the state file holds a sequence that was claimed but not committed.
    SelfRepair,
    /// In sync: the next sequence is claimed, but nothing was confirmed under it.
    MaybeInSync,
    /// Another node has since served without this copy, which must be replaced.
    Stale,
    /// The copy contains no data yet.
    Blank,
    /// The copy is incomplete: its initial sync did not finish, or it has lost data since.
    Syncing,
    /// The copy is left untouched until an operator intervenes or its class changes. Shown to
    /// operators as "held".
    Blocked(BlockReason),
}

impl CopyClass {
    /// Whether the copy contains every confirmed operation and may be served under the lock.
    pub fn may_serve(self) -> bool {
        matches!(self, Self::InSync | Self::SelfRepair | Self::MaybeInSync)
    }
}

/// The reason a copy is neither served nor overwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BlockReason {
    /// The local sequence is ahead of the register: register data was lost, or a value was forced.
    LocalAhead,
    /// The register does not exist, or its incarnation differs from that in the state file.
    QuorumDataLost,
    /// The journal contains data but has no state file.
    NeedsAdoption,
    /// The state file excludes the copy from activation.
    Marked(CopyMark),
    /// The state file cannot be read.
    Unreadable,
    /// The queues failed to load.
    Unloadable,
    /// There was not enough disk space to load the queues.
    DiskFull,
    /// The active node sent an invalid message.
    ProtocolViolation,
}

/// Classifies a copy according to the table in the module docs.
pub fn classify(local: &LocalState, view: &RegisterView) -> CopyClass {
    if let CopyState::Marked(mark, _) = local.record.state
        && mark != CopyMark::Damaged
    {
        return CopyClass::Blocked(BlockReason::Marked(mark));
    }
    let Some(register) = view.register else {
        return CopyClass::Blocked(BlockReason::QuorumDataLost);
    };
    if let CopyState::Valid(sequence) = local.record.state
        && let Some(reason) = check_incarnation(sequence, local.record.incarnation, view)
    {
        return CopyClass::Blocked(reason);
    }
    match local.record.state {
        CopyState::Syncing | CopyState::Marked(CopyMark::Damaged, _) => CopyClass::Syncing,
        CopyState::Marked(mark, _) => CopyClass::Blocked(BlockReason::Marked(mark)),
        CopyState::Empty if !local.is_empty => CopyClass::Blocked(BlockReason::NeedsAdoption),
        CopyState::Empty
            if local.is_initial_member
                && register == Register::Committed(ActivationSequence::ZERO) =>
        {
            CopyClass::InSync
        }
        CopyState::Empty => CopyClass::Blank,
        CopyState::Valid(ActivationSequence::ZERO)
            if register.sequence().get() <= 1 && !local.is_initial_member =>
        {
            match register {
                // Another node has already activated the journal.
                Register::Committed(sequence) if sequence > ActivationSequence::ZERO => {
                    CopyClass::Stale
                }
                _ if local.is_empty => CopyClass::Blank,
                _ => CopyClass::Blocked(BlockReason::NeedsAdoption),
            }
        }
        CopyState::Valid(sequence) => compare(sequence, register),
    }
}

/// Returns a reason to block the copy if its sequence is not comparable with the register.
fn check_incarnation(
    sequence: ActivationSequence,
    incarnation: Option<Incarnation>,
    view: &RegisterView,
) -> Option<BlockReason> {
    // Only sequence 0 may lack an incarnation: it is written before the register exists.
    let Some(incarnation) = incarnation else {
        return (sequence > ActivationSequence::ZERO).then_some(BlockReason::QuorumDataLost);
    };
    if incarnation == view.incarnation {
        return None;
    }
    match view.adopted {
        Some(adopted) if adopted.incarnation == incarnation && sequence <= adopted.sequence => None,
        Some(adopted) if adopted.incarnation == incarnation => Some(BlockReason::LocalAhead),
        Some(_) | None => Some(BlockReason::QuorumDataLost),
    }
}

fn compare(local: ActivationSequence, register: Register) -> CopyClass {
    match register {
        Register::Committed(sequence) if local == sequence => CopyClass::InSync,
        Register::Committed(sequence) if local < sequence => CopyClass::Stale,
        Register::Claimed(sequence) if local == sequence => CopyClass::SelfRepair,
        Register::Claimed(sequence) if local < sequence && local.next() == sequence => {
            CopyClass::MaybeInSync
        }
        Register::Claimed(sequence) if local < sequence => CopyClass::Stale,
        Register::Committed(_) | Register::Claimed(_) => {
            CopyClass::Blocked(BlockReason::LocalAhead)
        }
    }
}

impl fmt::Display for CopyClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InSync => f.write_str("in sync"),
            Self::SelfRepair => f.write_str("in sync, a claim of its own is open"),
            Self::MaybeInSync => f.write_str("in sync, a claim of another node is open"),
            Self::Stale => f.write_str("stale"),
            Self::Blank => f.write_str("blank"),
            Self::Syncing => f.write_str("incomplete"),
            Self::Blocked(reason) => write!(f, "held: {reason}"),
        }
    }
}

impl fmt::Display for BlockReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LocalAhead => f.write_str("the copy is newer than the coordinated sequence"),
            Self::QuorumDataLost => f.write_str("the coordinated sequence was lost"),
            Self::NeedsAdoption => f.write_str("there is data without a state file"),
            Self::Marked(mark) => write!(f, "the copy was quarantined: {mark}"),
            Self::Unreadable => f.write_str("the state file is damaged"),
            Self::Unloadable => f.write_str("the queues cannot be loaded"),
            Self::DiskFull => f.write_str("not enough disk space to load the queues"),
            Self::ProtocolViolation => f.write_str("the active node sent an invalid message"),
        }
    }
}

#[cfg(test)]
mod tests;
