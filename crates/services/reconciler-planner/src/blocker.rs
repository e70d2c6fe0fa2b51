//! The conditions that prevent a reconciliation step.

use std::fmt;

use model::time::Millis;

use crate::observed::NodeLabel;
use crate::step::Action;

/// The reason a step was not planned. The `Display` output is shown to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blocker {
    /// Reconciliation is switched off in the configuration.
    Disabled,
    /// The planning node is not in the list of the cluster's nodes.
    NotInCluster,
    /// The leader's node is in maintenance.
    Maintenance { node: NodeLabel },
    /// Another membership change is in progress.
    Changing,
    /// The member's node has left the cluster, but `auto_remove` is off.
    NodeForgotten { node: NodeLabel },
    /// Removing the member on `node` would leave only `running` of `remaining` voters running.
    NoMajority { node: NodeLabel, running: u64, remaining: u64 },
    /// The destination node is down.
    NodeDown { node: NodeLabel },
    /// The destination node is in maintenance.
    NodeDrained { node: NodeLabel },
    /// No node is eligible for a new member.
    NoCandidate { size: u64, target: u64 },
    /// Only one node is eligible, and adding it would leave the group with an even size.
    EvenSize { size: u64, target: u64 },
    /// Growth is blocked by a member that is down.
    MemberDown { node: NodeLabel },
    /// Growth is blocked by a learner that has not been promoted.
    MemberWithoutVote { node: NodeLabel },
    /// Growth is blocked by a member that is `lag` log entries behind (`None` if unknown).
    MemberLags { node: NodeLabel, lag: Option<u64>, limit: u64 },
    /// The log and message bodies to copy to a new member exceed the limit.
    LogTooLarge { bytes: u64, limit: u64 },
    /// Adding a member recently failed on every eligible node, of which `node` is the first.
    RecentFailure { node: NodeLabel },
    /// The leader cannot reach the member's node, but the other nodes have not confirmed that.
    DownUnconfirmed { node: NodeLabel },
    /// The member's node is down, and no other node can take its place.
    NoSpare { node: NodeLabel },
    /// A copy of `bytes` fits on too few nodes. `node` is the first on which it does not fit.
    NoSpace { node: NodeLabel, bytes: u64 },
    /// The member's node is down, and `action` is due after `remaining`.
    Scheduled { action: Action, remaining: Millis },
}

impl Blocker {
    /// The stable name used in metrics and machine-readable output.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::NotInCluster => "not_in_cluster",
            Self::Maintenance { .. } => "maintenance",
            Self::Changing => "changing",
            Self::NodeForgotten { .. } => "node_forgotten",
            Self::NoMajority { .. } => "no_majority",
            Self::NodeDown { .. } => "node_down",
            Self::NodeDrained { .. } => "node_drained",
            Self::NoCandidate { .. } => "no_candidate",
            Self::EvenSize { .. } => "even_size",
            Self::MemberDown { .. } => "member_down",
            Self::MemberWithoutVote { .. } => "member_without_vote",
            Self::MemberLags { .. } => "member_lags",
            Self::LogTooLarge { .. } => "log_too_large",
            Self::RecentFailure { .. } => "recent_failure",
            Self::DownUnconfirmed { .. } => "down_unconfirmed",
            Self::NoSpare { .. } => "no_spare",
            Self::NoSpace { .. } => "no_space",
            Self::Scheduled { .. } => "scheduled",
        }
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

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disabled => f.write_str("continuous membership reconciliation is disabled"),
            Self::NotInCluster => f.write_str("this node is not in the cluster's list of nodes"),
            Self::Maintenance { node } => write!(f, "leader node {node} is in maintenance"),
            Self::Changing => f.write_str("a membership change is in progress"),
            Self::NodeForgotten { node } => write!(
                f,
                "the member on {node} is kept: its node was forgotten, and \
                 auto_remove is off"
            ),
            Self::NoMajority { node, running, remaining } => write!(
                f,
                "cannot remove the member on {node}: {running} of {remaining} remaining voters \
                 are running, no majority"
            ),
            Self::NodeDown { node } => write!(f, "waiting for {node}, which is down"),
            Self::NodeDrained { node } => write!(f, "waiting for {node}, which is in maintenance"),
            Self::NoCandidate { size, target } => {
                write!(f, "{size} of {target} members; no eligible node")
            }
            Self::EvenSize { size, target } => write!(
                f,
                "{size} of {target} members; adding the only eligible node would make the size \
                 even"
            ),
            Self::MemberDown { node } => {
                write!(f, "cannot grow: the member on {node} is down")
            }
            Self::MemberWithoutVote { node } => {
                write!(f, "cannot grow: the member on {node} is still a learner")
            }
            Self::MemberLags { node, lag: Some(lag), limit } => write!(
                f,
                "cannot grow: the member on {node} is {lag} entries behind, limit {limit}"
            ),
            Self::MemberLags { node, lag: None, limit: _ } => {
                write!(f, "cannot grow: replication progress of the member on {node} is unknown")
            }
            Self::LogTooLarge { bytes, limit } => {
                write!(f, "cannot grow: {bytes} bytes would have to be copied, limit {limit}")
            }
            Self::RecentFailure { node } => {
                write!(f, "adding a member on {node} failed; will retry later")
            }
            Self::DownUnconfirmed { node } => {
                write!(
                    f,
                    "{node} is unreachable, but the other nodes do not confirm that it is down"
                )
            }
            Self::NoSpare { node } => {
                write!(f, "cannot replace the member on {node}, which is down: no eligible node")
            }
            Self::NoSpace { node, bytes } => write!(
                f,
                "cannot add a member on {node}: the copy needs {bytes} bytes above \
                 disk.free_limit, and the node has less or has a disk alarm"
            ),
            Self::Scheduled { action, remaining } => {
                write!(f, "in {} s, unless its node returns: {action}", remaining.0.div_ceil(1000))
            }
        }
    }
}
