//! The conditions that prevent a reconciliation step.

use model::time::Millis;

use crate::observed::NodeLabel;
use crate::step::Action;

/// The reason a step was not planned. The `Display` output is shown to operators.
#[derive(Debug, Clone, PartialEq, Eq, strum::IntoStaticStr, derive_more::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Blocker {
    /// Reconciliation is switched off in the configuration.
    #[display("continuous membership reconciliation is disabled")]
    Disabled,
    /// The planning node is not in the list of the cluster's nodes.
    #[display("this node is not in the cluster's list of nodes")]
    NotInCluster,
    /// The leader's node is in maintenance.
    #[display("leader node {node} is in maintenance")]
    Maintenance { node: NodeLabel },
    /// Another membership change is in progress.
    #[display("a membership change is in progress")]
    Changing,
    /// The member's node has left the cluster, but `auto_remove` is off.
    #[display("the member on {node} is kept: its node was forgotten, and auto_remove is off")]
    NodeForgotten { node: NodeLabel },
    /// Removing the member on `node` would leave only `running` of `remaining` voters running.
    #[display(
        "cannot remove the member on {node}: {running} of {remaining} remaining voters are \
         running, no majority"
    )]
    NoMajority { node: NodeLabel, running: u64, remaining: u64 },
    /// The destination node is down.
    #[display("waiting for {node}, which is down")]
    NodeDown { node: NodeLabel },
    /// The destination node is in maintenance.
    #[display("waiting for {node}, which is in maintenance")]
    NodeDrained { node: NodeLabel },
    /// No node is eligible for a new member.
    #[display("{size} of {target} members; no eligible node")]
    NoCandidate { size: u64, target: u64 },
    /// Only one node is eligible, and adding it would leave the group with an even size.
    #[display("{size} of {target} members; adding the only eligible node would make the size even")]
    EvenSize { size: u64, target: u64 },
    /// Growth is blocked by a member that is down.
    #[display("cannot grow: the member on {node} is down")]
    MemberDown { node: NodeLabel },
    /// Growth is blocked by a learner that has not been promoted.
    #[display("cannot grow: the member on {node} is still a learner")]
    MemberWithoutVote { node: NodeLabel },
    /// Growth is blocked by a member that is `lag` log entries behind (`None` if unknown).
    #[display("cannot grow: {}", describe_lag(node, *lag, *limit))]
    MemberLags { node: NodeLabel, lag: Option<u64>, limit: u64 },
    /// The log and message bodies to copy to a new member exceed the limit.
    #[display("cannot grow: {bytes} bytes would have to be copied, limit {limit}")]
    LogTooLarge { bytes: u64, limit: u64 },
    /// Adding a member recently failed on every eligible node, of which `node` is the first.
    #[display("adding a member on {node} failed; will retry later")]
    RecentFailure { node: NodeLabel },
    /// The leader cannot reach the member's node, but the other nodes have not confirmed that.
    #[display("{node} is unreachable, but the other nodes do not confirm that it is down")]
    DownUnconfirmed { node: NodeLabel },
    /// The member's node is down, and no other node can take its place.
    #[display("cannot replace the member on {node}, which is down: no eligible node")]
    NoSpare { node: NodeLabel },
    /// A copy of `bytes` fits on too few nodes. `node` is the first on which it does not fit.
    #[display(
        "cannot add a member on {node}: the copy needs {bytes} bytes above disk.free_limit, and \
         the node has less or has a disk alarm"
    )]
    NoSpace { node: NodeLabel, bytes: u64 },
    /// The member's node is down, and `action` is due after `remaining`.
    #[display("in {} s, unless its node returns: {action}", remaining.0.div_ceil(1000))]
    Scheduled { action: Action, remaining: Millis },
}

fn describe_lag(node: &NodeLabel, lag: Option<u64>, limit: u64) -> String {
    match lag {
        Some(lag) => format!("the member on {node} is {lag} entries behind, limit {limit}"),
        None => format!("replication progress of the member on {node} is unknown"),
    }
}

impl Blocker {
    /// The stable name used in metrics and machine-readable output.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Whether the condition can clear without an event that starts a pass, so that the queue must
    /// be polled.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Changing
                | Self::MemberWithoutVote { .. }
                | Self::MemberLags { .. }
                | Self::LogTooLarge { .. }
                | Self::NoSpace { .. }
                | Self::RecentFailure { .. }
        )
    }
}
