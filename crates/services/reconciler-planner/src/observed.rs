//! The observed state of the cluster and of a queue's Raft group.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use metadata::objects::member::{Member as MemberRecord, MemberStage};
use model::id::{NodeId, QueueId};
use model::time::Millis;

/// A queue's members and the cluster's nodes, as seen by the queue's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedState {
    pub queue: QueueId,
    pub local_id: NodeId,
    /// The committed node list from the metadata store, without previous incarnations.
    pub nodes: Vec<Node>,
    /// The latest Raft membership, sorted by node ID.
    pub members: Vec<Member>,
    /// The members according to the metadata.
    pub records: Vec<MemberRecord>,
    /// Whether a membership change is in progress.
    pub is_changing: bool,
    /// The index of the leader's last entry.
    pub last_index: u64,
    /// Estimated bytes to copy to a new member: snapshot, live message bodies and log.
    pub transfer_bytes: u64,
    /// The bytes that each node can store before it raises a disk alarm. A node that is not listed
    /// is assumed to have space.
    pub disk_headroom: BTreeMap<NodeId, u64>,
    /// Nodes on which adding a member of this queue recently failed.
    pub failed_nodes: Vec<NodeId>,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The ID of the node's current incarnation.
    pub id: NodeId,
    /// The IDs that the node had before it was wiped.
    pub previous_ids: Vec<NodeId>,
    pub name: Arc<str>,
    /// Whether the node is the local node or connected to it.
    pub is_up: bool,
    /// How long the node has been down. `None` unless the other nodes confirm that it is.
    pub downtime: Option<Millis>,
    /// Whether the node is in maintenance mode and gets no new members.
    pub is_drained: bool,
    /// False for a witness.
    pub hosts_queues: bool,
    /// The failure domain, such as a rack or a data centre.
    pub zone: Option<Arc<str>>,
    /// Number of quorum queue members on the node.
    pub load: u64,
}

/// A member of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node incarnation that hosts the member.
    pub node: NodeId,
    /// The node's name, if it was ever known.
    pub name: Option<Arc<str>>,
    pub is_voter: bool,
    /// The highest log index replicated to the member, if known.
    pub match_index: Option<u64>,
}

impl ObservedState {
    /// The node with this id, if it is in the cluster.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == id)
    }

    pub fn record(&self, id: NodeId) -> Option<&MemberRecord> {
        self.records.iter().find(|record| record.node == id)
    }

    /// The current incarnation of the node `id`, or `None` if the node was forgotten.
    pub fn current_node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id || node.previous_ids.contains(&id))
    }

    /// Whether the member on `id` has lost its data, alone or with the rest of its node's.
    pub fn is_lost(&self, id: NodeId) -> bool {
        self.record(id).is_some_and(|record| record.stage == MemberStage::Lost)
            || self.current_node(id).is_some_and(|node| node.id != id)
    }

    /// The nodes whose recorded member has yet to be added to the Raft group.
    pub fn unstarted(&self) -> impl Iterator<Item = NodeId> {
        let records = self.records.iter();
        let waiting = records
            .filter(|record| matches!(record.stage, MemberStage::Unstarted | MemberStage::Lost));
        waiting.map(|record| record.node).filter(|id| self.member(*id).is_none())
    }

    /// The group size, including lost members, members of forgotten nodes and learners.
    pub fn size(&self) -> u64 {
        self.members.len() as u64
    }

    /// Whether the member has its data and its node is in the cluster and up.
    pub fn is_running(&self, member: &Member) -> bool {
        !self.is_lost(member.node) && self.node(member.node).is_some_and(|node| node.is_up)
    }

    /// Whether a copy of the queue fits on the node without raising a disk alarm.
    pub fn has_space(&self, id: NodeId) -> bool {
        self.disk_headroom.get(&id).is_none_or(|bytes| *bytes > self.transfer_bytes)
    }

    /// Whether the member's node has permanently left the cluster.
    pub fn is_forgotten(&self, member: &Member) -> bool {
        self.current_node(member.node).is_none()
    }

    /// Number of log entries by which `member` trails the leader, if known.
    pub fn lag(&self, member: &Member) -> Option<u64> {
        if member.node == self.local_id {
            return Some(0);
        }
        member.match_index.map(|match_index| self.last_index.saturating_sub(match_index))
    }

    pub fn label(&self, id: NodeId) -> NodeLabel {
        let node_name = self.current_node(id).map(|node| &node.name);
        let name = node_name.or_else(|| self.member(id).and_then(|member| member.name.as_ref()));
        NodeLabel { id, name: name.cloned() }
    }
}

/// Displays a node by name, or by ID if the name is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLabel {
    pub id: NodeId,
    pub name: Option<Arc<str>>,
}

impl fmt::Display for NodeLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name}"),
            None => write!(f, "{}", self.id),
        }
    }
}
