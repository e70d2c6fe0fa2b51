//! A single reconciliation step.

use std::fmt;

use model::id::NodeId;

use crate::observed::NodeLabel;

/// A membership change and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    pub reason: StepReason,
}

/// An idempotent membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Add a learner and promote it once it has caught up.
    Add { node: NodeLabel },
    /// Promote a learner once it has caught up.
    Promote { node: NodeLabel },
    /// Remove the member from the Raft group and the metadata, and delete any data it has.
    Remove { node: NodeLabel },
    /// Record the intent to add a member on `replacement`, remove `lost` (which counts towards the
    /// quorum but cannot vote), then add and promote the new member. If interrupted, the next
    /// leader completes the change.
    Replace {
        /// The member that has lost its data.
        lost: NodeLabel,
        /// The node that hosts the new member.
        replacement: NodeLabel,
    },
    /// Add and promote a member on `to`, and only then remove the one on `from`. If interrupted,
    /// the next leader completes the change.
    Relocate { from: NodeLabel, to: NodeLabel },
}

/// The reason a step was planned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepReason {
    /// The member is recorded, but is not in the Raft group. Its node was down when the queue was
    /// declared, or its addition was interrupted.
    Unstarted,
    /// A learner was added but never promoted.
    Unpromoted,
    /// The member has lost its data, and its replacement has begun.
    Lost,
    /// The member's replacement on another node votes.
    Relocated,
    /// The member is not in the Raft group and will not join it.
    StaleRecord,
    /// The member is in the Raft group, but has no record.
    Unrecorded,
    /// The group is smaller than its target size.
    BelowTarget { size: u64, target: u64 },
    /// The member's node has left the cluster.
    NodeForgotten,
    /// The member's node was wiped.
    Wiped,
    /// The member's node was wiped, and its new incarnation is already a member.
    Superseded,
    /// The member's node was wiped, and its new incarnation hosts no queues.
    BecameWitness,
    /// The member's node has been down for longer than `replace_after`.
    NodeDown,
}

impl Step {
    /// Whether the step completes a change that has begun, and so is taken even if reconciliation
    /// is disabled.
    pub fn is_mandatory(&self) -> bool {
        use StepReason::{Lost, Relocated, StaleRecord, Unpromoted, Unrecorded, Unstarted};
        matches!(self.reason, Unstarted | Unpromoted | Lost | Relocated | StaleRecord | Unrecorded)
    }
}

impl Action {
    /// The stable name used in metrics and machine-readable output.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add",
            Self::Promote { .. } => "promote",
            Self::Remove { .. } => "remove",
            Self::Replace { .. } => "replace",
            Self::Relocate { .. } => "relocate",
        }
    }

    /// The node that must take part for the action to succeed. `None` for a removal.
    pub fn target_node(&self) -> Option<NodeId> {
        match self {
            Self::Add { node }
            | Self::Promote { node }
            | Self::Replace { replacement: node, .. }
            | Self::Relocate { to: node, .. } => Some(node.id),
            Self::Remove { .. } => None,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { node } => write!(f, "add a member on {node}"),
            Self::Promote { node } => write!(f, "promote the member on {node} to voter"),
            Self::Remove { node } => write!(f, "remove the member on {node}"),
            Self::Replace { lost: from, replacement: to } | Self::Relocate { from, to } => {
                write!(f, "replace the member on {from} with a new member on {to}")
            }
        }
    }
}

impl fmt::Display for StepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BelowTarget { size, target } => {
                write!(f, "the queue has {size} of {target} members")
            }
            Self::Unstarted => f.write_str("it is recorded but has not started"),
            Self::Unpromoted => f.write_str("it is still a learner"),
            Self::NodeForgotten => f.write_str("the node was forgotten"),
            Self::Lost | Self::Wiped => f.write_str("the node lost the member's data"),
            Self::StaleRecord => f.write_str("only its record is left"),
            Self::Unrecorded => f.write_str("it has no record in the metadata"),
            Self::Relocated | Self::Superseded => f.write_str("it has already been replaced"),
            Self::NodeDown => f.write_str("the node has been down for longer than replace_after"),
            Self::BecameWitness => {
                f.write_str("the node lost the member's data and no longer hosts queues")
            }
        }
    }
}
