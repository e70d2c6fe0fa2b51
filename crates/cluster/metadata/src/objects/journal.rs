//! Named journals: groups of classic queues that are stored together on one or two nodes.

use model::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::ids;
use crate::objects::Name;

/// The metadata record of a named journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// Unique in the cluster.
    pub name: Name,
    /// 32 hexadecimal digits, never reused. Identifies the journal's lock and register and is part
    /// of its directory names.
    pub uid: Name,
    /// The first of the two nodes that may have a copy, initially the node on which the journal was
    /// created.
    pub node: NodeId,
    /// The second node, or 0 if there is no backup.
    #[serde(default = "ids::no_node", skip_serializing_if = "ids::is_no_node")]
    pub backup: NodeId,
    /// Whether the journal has a register. Stays set after the backup is removed.
    pub paired: bool,
    /// The node that last reported serving the journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active: Option<ActiveBoot>,
    /// Incremented each time a node starts serving the journal.
    pub term: u64,
    /// The last queue ID that was in use when the journal was adopted. The journal may hold queues
    /// up to this ID that the metadata has never known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_adopted_queue: Option<u64>,
    /// Whether the backup was added only to move the journal, which is to keep a single copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_moving: bool,
}

/// The boot of the node that serves a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveBoot {
    pub node: u64,
    pub boot: u64,
}

impl Journal {
    /// Whether version 0.4.0 has made the journal for the classic queues of a retired node.
    pub fn is_from_retirement(&self) -> bool {
        self.name.strip_prefix("moved-").is_some_and(|id| id.parse::<u64>().is_ok())
    }

    /// A journal with one copy, which has never been served.
    pub(crate) fn new(name: Name, uid: Name, node: NodeId) -> Self {
        let (backup, active, last_adopted_queue) = (NodeId(0), None, None);
        let (paired, term, is_moving) = (false, 0, false);
        Self { name, uid, node, backup, paired, active, term, last_adopted_queue, is_moving }
    }

    /// The nodes that may have a copy.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        [self.node, self.backup].into_iter().filter(|node| node.0 != 0)
    }

    /// Whether a node may have a copy.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.nodes().any(|candidate| candidate == node)
    }

    /// Returns the node with the other copy, if any.
    pub fn peer_of(&self, node: NodeId) -> Option<NodeId> {
        self.nodes().find(|candidate| *candidate != node)
    }

    /// Returns the last known active node, falling back to `node`.
    pub fn home(&self) -> NodeId {
        self.active.map_or(self.node, |active| NodeId(active.node))
    }
}
