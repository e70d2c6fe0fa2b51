//! Classifies the local copy by comparing its state file with the register.
//!
//! Every combination has exactly one class. A negative register value is an open claim.
//! The *adopted incarnation* is the register incarnation whose copies remain usable after an
//! operator forces the register.
//!
//! ```text
//!  register      state file    condition                        class
//!  ──────────────────────────────────────────────────────────────────────────────────
//!  any           quarantined                                    Blocked(Quarantined)
//!  absent        any                                            Blocked(RegisterLost)
//!  present       syncing or damaged                             Incomplete
//!  present       valid         other incarnation, not adopted   Blocked(RegisterLost)
//!  adopted at i  above i       adopted incarnation              Blocked(LocalAhead)
//!  present       none          journal not empty                Blocked(NeedsAdoption)
//!  0             none          empty, initial member            InSync
//!  present       none          empty, otherwise                 Blank
//!  0, -1         0             not initial member, empty        Blank
//!  0, -1         0             not initial member, not empty    Blocked(NeedsAdoption)
//!  i             i                                              InSync
//!  i             below i                                        Stale
//!  i             above i                                        Blocked(LocalAhead)
//!  -i            i                                              InSyncOwnClaim
//!  -i            i - 1                                          InSyncPeerClaim
//!  -i            below i - 1                                    Stale
//!  -i            above i                                        Blocked(LocalAhead)
//! ```

use std::fmt;

use crate::copy_state::{CopyState, LocalState};
use crate::register::{Incarnation, Register, RegisterView};
use crate::sequence::ActivationSequence;

/// The status of a copy relative to the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CopyClass {
    /// The copy contains every confirmed operation.
    InSync,
    /// In sync, and the state file holds a sequence that was claimed but not committed.
    InSyncOwnClaim,
    /// In sync: the next sequence is claimed, but nothing was confirmed under it.
    InSyncPeerClaim,
    /// Another node has since served without this copy, which must be replaced.
    Stale,
    /// The copy contains no data yet.
    Blank,
    /// The copy is incomplete: its initial sync did not finish, or it has lost data since.
    Incomplete,
    /// The copy is left untouched until an operator intervenes or its class changes.
    Blocked(BlockReason),
}

impl CopyClass {
    /// Whether the copy contains every confirmed operation and may be served under the lock.
    pub fn may_activate(self) -> bool {
        matches!(self, Self::InSync | Self::InSyncOwnClaim | Self::InSyncPeerClaim)
    }

    /// The name in the HTTP API and the CLI. `Display` adds the reason why a copy is blocked.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The reason a copy is neither served nor overwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum BlockReason {
    /// The local sequence is ahead of the register: register data was lost, or a value was forced.
    #[error("the copy is newer than the coordinated sequence")]
    LocalAhead,
    /// The register does not exist, or its incarnation differs from that in the state file.
    #[error("the coordinated sequence was lost or overridden")]
    RegisterLost,
    /// The journal contains data but has no state file.
    #[error("there is data without a state file")]
    NeedsAdoption,
    /// See [`CopyState::Quarantined`].
    #[error("the copy is quarantined, because the data directory was restored or copied")]
    Quarantined,
    /// The state file cannot be read.
    #[error("the state file is unreadable")]
    Unreadable,
    /// The queues failed to load.
    #[error("the queues cannot be loaded")]
    Unloadable,
    /// There was not enough disk space to load the queues.
    #[error("not enough disk space to load the queues")]
    DiskFull,
    /// The active node sent an invalid message.
    #[error("the active node sent an invalid message")]
    ProtocolViolation,
}

/// Classifies a copy according to the table in the module docs.
pub fn classify(local: &LocalState, view: &RegisterView) -> CopyClass {
    if let CopyState::Quarantined(_) = local.record.state {
        return CopyClass::Blocked(BlockReason::Quarantined);
    }
    let Some(register) = view.register else {
        return CopyClass::Blocked(BlockReason::RegisterLost);
    };
    if let CopyState::Valid(sequence) = local.record.state
        && let Some(reason) = check_incarnation(sequence, local.record.incarnation, view)
    {
        return CopyClass::Blocked(reason);
    }
    match local.record.state {
        CopyState::Syncing | CopyState::Damaged(_) => CopyClass::Incomplete,
        CopyState::Quarantined(_) => CopyClass::Blocked(BlockReason::Quarantined),
        CopyState::None if !local.is_empty => CopyClass::Blocked(BlockReason::NeedsAdoption),
        CopyState::None
            if local.is_initial_member
                && register == Register::Committed(ActivationSequence::ZERO) =>
        {
            CopyClass::InSync
        }
        CopyState::None => CopyClass::Blank,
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
        return (sequence > ActivationSequence::ZERO).then_some(BlockReason::RegisterLost);
    };
    if incarnation == view.incarnation {
        return None;
    }
    match view.adopted {
        Some(adopted) if adopted.incarnation == incarnation && sequence <= adopted.sequence => None,
        Some(adopted) if adopted.incarnation == incarnation => Some(BlockReason::LocalAhead),
        Some(_) | None => Some(BlockReason::RegisterLost),
    }
}

fn compare(local: ActivationSequence, register: Register) -> CopyClass {
    match register {
        Register::Committed(sequence) if local == sequence => CopyClass::InSync,
        Register::Committed(sequence) if local < sequence => CopyClass::Stale,
        Register::Claimed(sequence) if local == sequence => CopyClass::InSyncOwnClaim,
        Register::Claimed(sequence) if local < sequence && local.next() == sequence => {
            CopyClass::InSyncPeerClaim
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
            Self::Blocked(reason) => write!(f, "{}: {reason}", self.as_str()),
            _ => f.write_str(self.as_str()),
        }
    }
}

#[cfg(test)]
mod tests;
