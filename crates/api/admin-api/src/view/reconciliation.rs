//! Status and dry-run reports of membership reconciliation. The field names are part of the HTTP
//! API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The status of one node's reconciler.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReconciliationReport {
    pub node: String,
    /// The node's clock, in milliseconds since the Unix epoch. The other timestamps use the same
    /// clock.
    pub now: u64,
    pub enabled: bool,
    /// Whether members on forgotten nodes are removed.
    pub auto_remove: bool,
    /// The configured target size; 0 if not set.
    pub target_group_size: u64,
    /// Quorum queues that the node leads.
    pub queues: u64,
    /// Queues that have fewer voters with data than their target; 0 unless `enabled`. Counted every
    /// 5 to 30 seconds.
    pub below_target: u64,
    /// Queues whose members are changing or wait for their turn. Counted with `below_target`.
    pub remaining: u64,
    /// Blocked queues, by reason.
    pub blocked: BTreeMap<String, u64>,
    /// Steps completed since the node started, by kind.
    pub done: BTreeMap<String, u64>,
    /// Steps that failed since the node started, by kind.
    pub failed: BTreeMap<String, u64>,
    /// Steps in progress.
    pub running: u64,
    /// Queues not yet checked in the current pass.
    pub waiting: u64,
    /// Queue checks since the node started.
    pub checked: u64,
    /// Passes over all queues since the node started.
    pub passes: u64,
    /// When the last pass ended.
    pub last_pass: Option<u64>,
    /// Duration of the last pass, in milliseconds.
    pub last_duration: Option<u64>,
    /// When the next pass starts.
    pub next_pass: Option<u64>,
}

/// The result of a reconciliation dry run for one quorum queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanReport {
    /// The node that leads the queue.
    pub leader: String,
    /// The minimum member count; 0 if there is no target.
    pub target: u64,
    /// The current members.
    pub members: Vec<PlannedMember>,
    /// The planned steps in order, assuming that each succeeds.
    pub steps: Vec<PlannedStep>,
    /// The blockers that block further changes now; empty if no change is needed.
    pub blockers: Vec<PlanBlocker>,
    /// The blockers that would remain after all steps.
    pub afterwards: Vec<PlanBlocker>,
    /// The member count after all steps.
    pub size_afterwards: u64,
    /// The last step and its error, if it failed.
    pub last_failure: Option<String>,
}

/// A current member of the queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedMember {
    pub node: String,
    /// `voter`, `learner`, `lost`, `node_forgotten` or `unstarted`. A voter that cannot acknowledge is
    /// `lagging`, `disk_full` or `disk_stalled`.
    pub state: String,
    /// Whether the member's node is connected.
    pub running: bool,
    /// Replication lag in log entries, if known.
    pub behind: Option<u64>,
}

/// A planned membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedStep {
    /// `add`, `promote`, `remove`, `replace` or `relocate`.
    pub kind: String,
    /// Human-readable description.
    pub step: String,
    pub reason: String,
}

/// Why the planner cannot take a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanBlocker {
    /// Machine-readable code.
    pub kind: String,
    /// Human-readable explanation.
    pub reason: String,
}
