//! Results of quorum queue membership changes and node drains.

use serde::{Deserialize, Serialize};

/// A successful membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberChangeOutcome {
    /// False if the membership was already as requested.
    pub changed: bool,
    /// The member count after the change.
    pub size: usize,
}

/// A failed membership change.
///
/// Unless a variant states otherwise, the change was not started or was rolled back. The exception
/// is the replacement of a lost member, which stays requested. Messages use RabbitMQ's error names
/// where they exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberError {
    /// There is no such queue.
    #[error("not_found")]
    NotFound,
    /// Only quorum queues and streams have members.
    #[error("classic_queue_not_supported")]
    NotQuorumQueue,
    /// The node is not in the cluster, or was replaced by a new incarnation.
    #[error("node_not_found")]
    UnknownNode,
    /// The node only votes in the metadata group.
    #[error("the node is a witness and cannot host queues")]
    Witness,
    /// The node is not connected to the queue's leader.
    #[error("node_not_running")]
    NodeNotRunning,
    #[error("the node is in maintenance mode")]
    Maintenance,
    /// The last voter cannot be removed.
    #[error("last_node")]
    LastMember,
    /// Too few of the remaining voters are running.
    #[error(
        "{running} of the {voters} remaining members are running, which is not a majority; start \
         the others first, because with force the queue is unavailable until then"
    )]
    WouldLoseQuorum { running: usize, voters: usize },
    /// Too few members are running for any change.
    #[error("{running} of {voters} members are running, which is not a majority")]
    NoQuorum { running: usize, voters: usize },
    /// The queue has no reachable leader. A new member may already be recorded in the metadata, in
    /// which case the next leader adds it.
    #[error("the queue has no leader")]
    NoLeader,
    /// The node that received the request is not the leader. A new member may be recorded, as for
    /// `NoLeader`.
    #[error("the leader has changed")]
    NotLeader,
    /// The node has no usable member to force-shrink to.
    #[error("no_local_member")]
    NoLocalMember,
    /// A force-shrink was refused because a regular membership change is possible.
    #[error(
        "{running} of {voters} members are running, which is a majority: remove the others one by one"
    )]
    HasQuorum { running: usize, voters: usize },
    /// Another membership change is in progress.
    #[error("cluster_change_not_permitted")]
    ChangeInProgress,
    /// A member is down or has not caught up.
    #[error("non_stable_members")]
    NotStable,
    /// The change was started and may still complete.
    #[error("timeout")]
    TimedOut,
    /// The metadata store is unavailable. A new member may be recorded, as for `NoLeader`.
    #[error("{0}")]
    Unavailable(String),
    /// The Raft group rejected the change.
    #[error("{0}")]
    Failed(String),
}

impl MemberError {
    /// A sentence for people. Some errors display as RabbitMQ's codes instead.
    pub fn explanation(&self) -> String {
        match self {
            Self::LastMember => "the last node cannot be removed",
            Self::TimedOut => "the operation timed out and may not have been completed",
            Self::NodeNotRunning => "the node is not running",
            Self::NoLocalMember => {
                "the node has no usable member of the queue; choose a node from `leveretctl \
                 quorum_status`, or if the nodes of all members were wiped, run `leveretctl \
                 delete_queue` and declare the queue again"
            }
            Self::ChangeInProgress => {
                "another membership change is in progress (cluster_change_not_permitted)"
            }
            other => return other.to_string(),
        }
        .to_owned()
    }
}

/// The result of a quorum queue membership change.
pub type MemberChangeResult = Result<MemberChangeOutcome, MemberError>;
