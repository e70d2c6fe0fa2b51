//! Rules that a run can violate on purpose to test the oracle.

use std::cell::Cell;

/// A safety rule. Each variant describes the correct behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// While a replica is in sync, confirms wait for its acknowledgement.
    AckBeforeConfirm,
    /// A node stops confirming and serving when its lease expires.
    StopAtLeaseEnd,
    /// A stale copy is not served.
    StaleIsPassive,
    /// The activation sequence is incremented when the replica is lost.
    IncrementAfterLoss,
    /// Withheld confirms wait until the next activation sequence is committed.
    GateUntilCommit,
    /// A node commits the next activation sequence before serving under it.
    CommitBeforeServing,
    /// A replica acknowledges only durable data.
    DurableAcks,
}

thread_local! {
    static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
}

/// Sets the rule to violate on this thread. `None` restores correct behaviour.
pub(super) fn break_rule(rule: Option<Rule>) {
    use journal_activation::rules::{Rule as Pure, break_rules};
    BROKEN.set(rule);
    break_rules(match rule {
        Some(Rule::StopAtLeaseEnd) => [Some(Pure::StopAtLeaseExpiry), None],
        Some(Rule::StaleIsPassive) => [Some(Pure::StaleIsPassive), None],
        Some(Rule::IncrementAfterLoss) => [Some(Pure::IncrementAfterLoss), None],
        Some(Rule::GateUntilCommit) => [Some(Pure::GateUntilCommit), None],
        Some(Rule::CommitBeforeServing) => [Some(Pure::CommitFirst), None],
        Some(Rule::AckBeforeConfirm | Rule::DurableAcks) | None => [None, None],
    });
}

/// Returns whether the simulation on this thread violates `rule`.
pub(crate) fn is_broken(rule: Rule) -> bool {
    BROKEN.get() == Some(rule)
}
