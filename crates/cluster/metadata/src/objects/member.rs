//! The metadata record of a member of a queue's Raft group.
//!
//! ```text
//!  declared                  Initial ───┐  has the log             data lost
//!  declared, majority down   Unstarted ─┼───────────────► Started ───────────► Lost
//!  added or replacement      Unstarted ─┘                                       │
//!                                ▲                                              │
//!                                └─── removed, then added with a new keyspace ──┘
//! ```
//!
//! A member is identified by (queue, node, keyspace), and this triple is never reused: a node ID
//! identifies one incarnation, and every added member gets a new keyspace. A node can therefore
//! distinguish a member's data from data left by an earlier member of the same queue.

use model::id::{KeyspaceId, NodeId, QueueId};
use serde::{Deserialize, Serialize};

/// A member of a queue's Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    /// The member's keyspace in the node's journal.
    // Backups contain this name.
    #[serde(rename = "stream")]
    pub keyspace: KeyspaceId,
    pub stage: MemberStage,
    /// The group address. 0 stands for the queue ID, which is used until the group is force-shrunk.
    #[serde(default, skip_serializing_if = "model::is_zero")]
    pub group: u64,
    /// The node whose member is to be removed once this one votes. Cleared with that member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// Whether the queue keeps its previous size if this member is withdrawn before it votes. Not
    /// set for a declared member, or one that takes the place of a lost member on the same node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_addition: bool,
}

/// The lifecycle stage of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberStage {
    /// Starts without data and bootstraps the group with the other initial members.
    Initial,
    /// Starts without data and waits for the leader to replicate the log. May already have the
    /// log and vote, because the next stage is recorded afterwards.
    Unstarted,
    /// Has received the log. Must never restart without its data, because it could vote twice or
    /// lack entries it has acknowledged.
    Started,
    /// Has lost its data and is being replaced on the same node. The group's leader completes the
    /// replacement.
    Lost,
    /// Must continue from its local log as the only member, under a new group address, because the
    /// majority is permanently lost.
    SoleSurvivor,
}

impl Member {
    /// Creates a member that is a voter from the start.
    pub fn initial(queue: QueueId, node: NodeId) -> Self {
        Self { stage: MemberStage::Initial, ..Self::unstarted(queue.into(), node) }
    }

    /// Creates a member that is added later, or whose node was down when the queue was declared.
    pub fn unstarted(keyspace: KeyspaceId, node: NodeId) -> Self {
        let stage = MemberStage::Unstarted;
        Self { node, keyspace, stage, group: 0, replaces: None, is_addition: false }
    }
}

/// Returns the nodes that may bootstrap the group. The list is empty once any member has started,
/// because all bootstrapping members must use the same configuration.
pub fn initial_members(members: &[Member]) -> Vec<NodeId> {
    let has_started = |member: &Member| {
        matches!(member.stage, MemberStage::Started | MemberStage::Lost | MemberStage::SoleSurvivor)
    };
    if members.iter().any(has_started) {
        return Vec::new();
    }
    let initial = members.iter().filter(|member| member.stage == MemberStage::Initial);
    initial.map(|member| member.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        let started =
            Member { stage: MemberStage::Started, ..Member::unstarted(KeyspaceId(21), NodeId(8)) };
        let text = serde_json::to_string(&started).unwrap();
        assert_eq!(text, r#"{"node":8,"stream":21,"stage":"started"}"#);
        assert_eq!(serde_json::from_str::<Member>(&text).unwrap(), started);
        let shrunk = Member { group: 30, replaces: Some(NodeId(4)), is_addition: true, ..started };
        let text = serde_json::to_string(&shrunk).unwrap();
        assert_eq!(serde_json::from_str::<Member>(&text).unwrap(), shrunk);
    }

    #[test]
    fn group_is_bootstrapped_only_once() {
        let (a, b) = (NodeId(1), NodeId(2));
        let mut members = vec![Member::initial(QueueId(9), a), Member::unstarted(KeyspaceId(9), b)];
        assert_eq!(initial_members(&members), [a]);
        members[1].stage = MemberStage::Started;
        assert_eq!(initial_members(&members), []);
    }
}
