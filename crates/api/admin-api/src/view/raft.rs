//! Raft status of quorum queue members.

use model::id::QueueId;
use serde::{Deserialize, Serialize};

/// The Raft status of one member of a quorum queue. An index of 0 means none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct RaftMember {
    pub queue: QueueId,
    pub role: RaftRole,
    /// Whether the member knows the current leader.
    pub has_leader: bool,
    pub term: u64,
    pub last_index: u64,
    /// The term of the entry at `last_index`.
    pub last_term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub log_bytes: u64,
    /// Approximate total size of the messages in the member's state.
    pub body_bytes: u64,
    /// Grows while the member receives a snapshot, and is 0 otherwise.
    #[serde(default, skip_serializing_if = "model::is_zero")]
    pub received_chunks: u64,
    /// Whether the member is hibernating after a period without use.
    pub hibernated: bool,
    /// Whether the member has unreadable records or has stopped. Only set in the status of a single
    /// queue.
    pub damaged: bool,
    /// Whether the member cannot catch up on its full disk, and a new copy would be much smaller.
    /// Only set in the status of a single queue.
    pub blocked: bool,
    /// The effective state machine version. Only set in the status of a single queue.
    pub machine_version: Option<u8>,
    /// The keyspace of the running replica, which distinguishes it from earlier members on
    /// the same node. Only set in the status of a single queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<u64>,
}

impl RaftMember {
    pub fn needs_replacement(&self) -> bool {
        self.damaged || self.blocked
    }

    /// The value of the `Raft State` column. A damaged or blocked leader is shown as the leader.
    pub fn state(&self) -> &'static str {
        match self.role {
            RaftRole::Follower if self.damaged => "damaged",
            RaftRole::Follower if self.blocked => "disk_full",
            role => role.state(),
        }
    }
}

/// The role or failure state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRole {
    Leader,
    Follower,
    /// Replicates the log but does not vote yet.
    Learner,
    /// Has lost its data and is inactive until it is replaced.
    Lost,
    /// Stopped after an unrecoverable error and is inactive until it is replaced or restarted.
    Failed,
}

impl RaftRole {
    /// Whether the member votes and acknowledges entries.
    pub fn is_voting(self) -> bool {
        matches!(self, Self::Leader | Self::Follower)
    }

    /// The value of RabbitMQ's `Raft State` column.
    pub fn state(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower | Self::Learner => "follower",
            Self::Lost => "lost",
            Self::Failed => "failed",
        }
    }

    /// The value of RabbitMQ's `Membership` column.
    pub fn membership(self) -> &'static str {
        match self {
            Self::Leader | Self::Follower => "voter",
            Self::Learner => "promotable",
            Self::Lost | Self::Failed => "unknown",
        }
    }
}

/// One row of a quorum queue's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    pub node: String,
    /// The status, or `noproc` if the node has no such member, or `nodedown` if it did not respond.
    pub member: Result<RaftMember, &'static str>,
}
