//! Safety rules that mutation tests break to show that they are necessary.
//!
//! Outside tests and simulations, `is_broken` is constant `false`.

/// A safety rule of the state machine. See the mutation tests in `model_check`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// After a replica loss, withheld confirms wait until the next sequence is committed.
    GateUntilCommit,
    /// Losing a replica that may be in sync without having acknowledged it increments the sequence.
    IncrementAfterUnacknowledgedSync,
    /// A copy ahead of the register is blocked, not stale.
    AheadIsBlocked,
    /// A copy is overwritten only after a linearizable read.
    ReadBeforeDiscard,
    /// A repair writes the state file before the register.
    RepairWritesFirst,
    /// The sequence is incremented again after a repair.
    IncrementAfterRepair,
    /// The state file is set to `Syncing` before the copy is overwritten.
    MarkSyncing,
    /// The register is reread linearizably under the lock.
    ReadUnderLock,
    /// The read under the lock also verifies that the lock is still held.
    ReadIsFenced,
    /// Serving stops when the lease expires.
    StopAtLeaseExpiry,
    /// Sequences from different register incarnations are not comparable.
    CheckIncarnation,
    /// Losing an in-sync replica increments the sequence.
    IncrementAfterLoss,
    /// A sequence is committed before anything is confirmed under it.
    CommitFirst,
    /// A copy that is behind is not served.
    StaleIsPassive,
}

#[cfg(not(any(test, feature = "sim")))]
pub(crate) const fn is_broken(_: Rule) -> bool {
    false
}

#[cfg(any(test, feature = "sim"))]
thread_local! {
    static BROKEN: std::cell::Cell<[Option<Rule>; 2]> = const { std::cell::Cell::new([None; 2]) };
}

#[cfg(any(test, feature = "sim"))]
pub(crate) fn is_broken(rule: Rule) -> bool {
    BROKEN.get().contains(&Some(rule))
}

/// Sets the rules (at most two) that are broken on the current thread.
#[cfg(any(test, feature = "sim"))]
pub fn break_rules(rules: [Option<Rule>; 2]) {
    BROKEN.set(rules);
}
