//! Commands and results for cluster-wide locks and registers.
//!
//! ```text
//!   lock       Acquire ─► granted with a new, higher token ─► Renew … ─► Release
//!                                                              └─ no renewal ─► Expire
//!   register   Create ─► 0 ─► CompareAndSet, fenced by the lock with the same ID
//! ```
//!
//! The state machine has no clock. The leader times each lease on its monotonic clock, starting
//! when it applied the last renewal or became leader, whichever is later. It then proposes `Expire`
//! with the fencing token and the renewal count, so a renewal that commits first cancels the
//! expiry. The holder starts timing before it sends a renewal and stops a tenth of the lease early,
//! so it has stopped by the time the lock is released.
//!
//! A lock and a register with the same ID are independent objects. Only `CompareAndSet` and `Force`
//! check both.
//!
//! Reads that drive a decision must be linearizable: the replica must have applied all entries that
//! were committed when the read began.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// An operation on a lock or register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoordinationCommand {
    /// Acquires a lock if it is free, creating it on first use. Idempotent for the same node, boot
    /// and attempt.
    Acquire {
        id: Name,
        node: u64,
        boot: u64,
        /// A number that is unique within this boot.
        attempt: u64,
        /// The lease duration, counted from each renewal.
        lease_ms: u64,
    },
    /// Extends the holder's lease.
    Renew { id: Name, token: u64 },
    /// Releases a lock at the holder's request.
    Release { id: Name, token: u64 },
    /// Releases a lock whose lease has run out. Proposed only by the leader.
    Expire {
        id: Name,
        token: u64,
        /// The renewal count when the leader started timing the lease.
        renewals: u64,
    },
    /// Creates a register with the value 0. Idempotent for the same `initial_node` and incarnation.
    Create {
        id: Name,
        /// The ID of the creating node.
        initial_node: u64,
        /// Chosen at random by the caller.
        incarnation: u64,
    },
    /// Sets a register if its value and incarnation match and the caller holds the lock with the
    /// same ID.
    CompareAndSet {
        id: Name,
        /// The expected incarnation of the register.
        incarnation: u64,
        expected: i64,
        new: i64,
        /// The fencing token of the lock.
        token: u64,
    },
    /// Sets a register on an operator's request and starts a new incarnation. Fails if the lock is
    /// held or the register has changed since the operator inspected it.
    Force {
        /// The register is created if it is absent.
        id: Name,
        /// The value and incarnation at the time the operator was shown the possible data loss.
        /// `None` if the register was absent.
        expected: Option<(i64, u64)>,
        value: i64,
        /// The new incarnation.
        incarnation: u64,
        /// The incarnation of the journal copies that the register continues from.
        adopted_incarnation: u64,
        /// Used only if the register is absent.
        initial_node: u64,
    },
    /// Unconditionally removes the register and the lock with this ID. Fencing tokens are still
    /// never reused.
    Remove { id: Name },
    /// Changes the cluster ID after the cluster was recovered from a single node. Releases all
    /// locks. Existing registers read as absent until they are forced.
    SetClusterId { cluster_id: u64 },
    /// Replaces the value of a lock at the holder's request.
    Store { id: Name, token: u64, value: String },
}

impl CoordinationCommand {
    /// Returns a command that changes nothing, for use as a read barrier or as a probe.
    pub fn noop(id: &Name) -> Self {
        // Tokens start at 1.
        Self::Renew { id: Name::clone(id), token: 0 }
    }
}

/// The result of a [`CoordinationCommand`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CoordinationResult {
    /// The caller holds the lock with this fencing token.
    Granted { token: u64 },
    /// The lock is held by another node, boot or attempt.
    Busy {
        /// The holder's node ID.
        node: u64,
    },
    /// The command succeeded and has no result value.
    Done,
    /// The fencing token is no longer valid.
    NotHeld,
    /// The expiry was ignored because a renewal committed first.
    Renewed,
    /// The register has the requested value.
    Set { incarnation: u64 },
    /// The register was not changed.
    NotSet {
        /// The current value, or `None` if the register is absent.
        current: Option<i64>,
        reason: NotSetReason,
    },
}

/// The reason a register was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotSetReason {
    /// The register does not exist or belongs to another cluster ID.
    Absent,
    ValueMismatch,
    IncarnationMismatch,
    /// The fencing token does not belong to the lock's current holder.
    Fenced,
    /// The lock is held.
    Locked,
}

/// A consistent view of the register and the lock with the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CoordinationView<'s> {
    /// The register, if it exists under the current cluster ID.
    pub register: Option<&'s crate::objects::register::Register>,
    /// The fencing token, if the lock is held.
    pub lock_token: Option<u64>,
    pub cluster_id: u64,
}

mod activation;
#[cfg(test)]
mod tests;
