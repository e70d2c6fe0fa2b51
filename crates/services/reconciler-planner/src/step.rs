//! A single reconciliation step.

use model::id::NodeId;

use crate::observed::NodeLabel;

/// A membership change and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    pub reason: StepReason,
}

/// An idempotent membership change.
#[derive(Debug, Clone, PartialEq, Eq, strum::IntoStaticStr, derive_more::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Action {
    /// Add a learner and promote it once it has caught up.
    #[display("add a member on {node}")]
    Add { node: NodeLabel },
    /// Add two learners to a group of one, and promote them together. With two voters, the failure of
    /// either would stop the queue.
    #[display("add members on {node} and {second}")]
    #[strum(serialize = "add")]
    AddBoth { node: NodeLabel, second: NodeLabel },
    /// Promote a learner once it has caught up.
    #[display("promote the member on {node} to voter")]
    Promote { node: NodeLabel },
    /// Remove the member from the Raft group and the metadata, and delete any data it has.
    #[display("remove the member on {node}")]
    Remove { node: NodeLabel },
    /// Record the intent to add a member on `replacement`, remove `lost` (which counts towards the
    /// quorum but cannot vote), then add and promote the new member. If interrupted, the next
    /// leader completes the change.
    #[display("replace the member on {lost} with a new member on {replacement}")]
    Replace {
        /// The member that has lost its data.
        lost: NodeLabel,
        /// The node that hosts the new member.
        replacement: NodeLabel,
    },
    /// Add a learner on `to`, and give it the vote of the member on `from` once it has caught up. If
    /// interrupted, the next leader completes the change.
    #[display("replace the member on {from} with a new member on {to}")]
    Relocate { from: NodeLabel, to: NodeLabel },
}

/// The reason a step was planned.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum StepReason {
    /// The member is recorded, but is not in the Raft group. Its node was down when the queue was
    /// declared, or its addition was interrupted.
    #[display("it is recorded but has not started")]
    Unstarted,
    /// A learner was added but never promoted.
    #[display("it is still a learner")]
    Unpromoted,
    /// The member has lost its data, and its replacement has begun.
    #[display("the node lost the member's data")]
    Lost,
    /// The member's replacement on another node votes.
    #[display("it has already been replaced")]
    Relocated,
    /// The member is not in the Raft group and will not join it.
    #[display("only its record is left")]
    StaleRecord,
    /// The member is in the Raft group, but has no record.
    #[display("it has no record in the metadata")]
    Unrecorded,
    /// The group is smaller than its target size.
    #[display("the queue has {size} of {target} members")]
    BelowTarget { size: u64, target: u64 },
    /// The member's node has left the cluster.
    #[display("the node was forgotten")]
    NodeForgotten,
    /// The member's node was wiped.
    #[display("the node lost the member's data")]
    Wiped,
    /// The member's node was wiped, and its new incarnation is already a member.
    #[display("it has already been replaced")]
    Superseded,
    /// The member's node was wiped, and its new incarnation hosts no queues.
    #[display("the node lost the member's data and no longer hosts queues")]
    BecameWitness,
    /// The member's node has been down for longer than `replace_after`.
    #[display("the node has been down for longer than replace_after")]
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
        self.into()
    }

    /// Like [`Self::target_node`], with the second node of [`Self::AddBoth`].
    pub fn target_nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        let second = if let Self::AddBoth { second, .. } = self { Some(second.id) } else { None };
        self.target_node().into_iter().chain(second)
    }

    /// The node that must take part for the action to succeed. `None` for a removal.
    pub fn target_node(&self) -> Option<NodeId> {
        match self {
            Self::Add { node }
            | Self::AddBoth { node, .. }
            | Self::Promote { node }
            | Self::Replace { replacement: node, .. }
            | Self::Relocate { to: node, .. } => Some(node.id),
            Self::Remove { .. } => None,
        }
    }
}
