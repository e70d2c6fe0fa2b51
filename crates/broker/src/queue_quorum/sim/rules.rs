//! Rules that a run can violate on purpose to test the oracle.

use std::cell::Cell;

use model::time::Timestamp;
use raft::sim::InjectedBug;
use tokio::time::Instant;

/// A safety or liveness rule. Each variant describes the correct behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Nothing is reported durable before it is synced.
    SyncFirst,
    /// The state machine uses only the leader's timestamps.
    NoLocalClock,
    /// A restarted leader does not resume leading in its old term.
    NoRestoredLeader,
    /// A leader is deposed only if a majority has lost contact with it.
    MajorityDeposesLeader,
    /// A resent command is not applied twice.
    DropDuplicates,
}

thread_local! {
    /// Thread-local because each simulation runs on a single thread.
    static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
    static EPOCH: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Sets the rule to violate on this thread. `None` restores correct behaviour.
pub(super) fn break_rule(rule: Option<Rule>) {
    BROKEN.set(rule);
    EPOCH.set(None);
}

/// Returns the time that the state machine reads when `NoLocalClock` is violated.
pub(crate) fn local_clock() -> Timestamp {
    let epoch = EPOCH.get().unwrap_or_else(|| {
        EPOCH.set(Some(Instant::now()));
        Instant::now()
    });
    Timestamp(1_000_000_000 + epoch.elapsed().as_millis() as u64)
}

/// Returns whether the simulation on this thread violates `rule`.
pub(crate) fn is_broken(rule: Rule) -> bool {
    BROKEN.get() == Some(rule)
}

/// Translates the rules that the Raft crate enforces.
pub(super) fn to_raft_rule(rule: Option<Rule>) -> InjectedBug {
    match rule {
        Some(Rule::NoRestoredLeader) => InjectedBug::RestoredLeader,
        Some(Rule::MajorityDeposesLeader) => InjectedBug::NoLeaderCheck,
        _ => InjectedBug::None,
    }
}
