//! Scheduler statistics.

use std::collections::BTreeMap;

use model::time::{Millis, Timestamp};

/// Reconciliation statistics of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SchedulerStats {
    /// Number of queues led by this node.
    pub queues: u64,
    /// Number of blocked queues by [kind of blocker](crate::blocker::Blocker::kind).
    pub blocked: BTreeMap<&'static str, u64>,
    /// Steps completed since the node started, by [kind](crate::step::Action::kind).
    pub done: BTreeMap<&'static str, u64>,
    /// Steps that failed since the node started.
    pub failed: BTreeMap<&'static str, u64>,
    /// Steps in progress.
    pub running: u64,
    /// Queues waiting to be checked.
    pub waiting: u64,
    /// Queue checks since the node started.
    pub checked: u64,
    /// Passes over all queues since the node started.
    pub passes: u64,
    /// End time of the last pass.
    pub last_pass: Option<Timestamp>,
    /// Duration of the last pass.
    pub last_duration: Option<Millis>,
    /// Start time of the next pass. `None` if disabled, or not yet scheduled during a pass.
    pub next_pass: Option<Timestamp>,
}
