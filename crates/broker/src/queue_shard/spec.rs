//! The configuration and placement of a queue.

use journal_activation::file::JournalUid;
use metadata::objects::Name;
use metadata::objects::member::{self, Member};
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use queue_core::settings::Settings;

/// The parts of a queue's declaration and effective policies that its shard needs.
#[derive(Debug, Clone)]
pub(crate) struct QueueSpec {
    pub(crate) id: QueueId,
    pub(crate) vhost: Name,
    pub(crate) name: Name,
    /// Whether persistent messages survive a restart.
    pub(crate) durable: bool,
    pub(crate) settings: Settings,
    pub(crate) dead_letter: Option<DeadLetterTarget>,
    /// The home node of a classic queue; 0 on a standalone node.
    pub(crate) home: NodeId,
    /// The paired journal that stores the queue; `None` for the home node's own journal.
    pub(crate) journal: Option<JournalOwner>,
    /// The members of a quorum queue; `None` for a classic queue.
    pub(crate) quorum: Option<Vec<Member>>,
    /// For a newly declared quorum queue, the node boot that leads it from the start, if that boot
    /// is still running.
    pub(crate) initial_leader: Option<NodeBoot>,
}

impl QueueSpec {
    /// Whether the local node accesses the queue through queue RPC. True for quorum, paired and
    /// remote classic queues.
    pub(crate) fn is_cluster_queue(&self, local_id: NodeId) -> bool {
        self.quorum.is_some()
            || self.journal.is_some()
            || (self.home != NodeId(0) && self.home != local_id)
    }

    /// This node's member of a quorum queue, if it has one.
    pub(crate) fn member(&self, local_id: NodeId) -> Option<Member> {
        self.quorum.iter().flatten().find(|member| member.node == local_id).copied()
    }

    /// The nodes that may bootstrap the queue's Raft group.
    pub(crate) fn initial_members(&self) -> Vec<NodeId> {
        member::initial_members(self.quorum.as_deref().unwrap_or_default())
    }
}

/// A paired journal and the node that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JournalOwner {
    pub(crate) journal: JournalUid,
    /// The node boot that most recently registered as active.
    pub(crate) active_node: Option<NodeBoot>,
    /// The term assigned to that registration.
    pub(crate) term: u64,
}

/// A queue's dead-letter exchange and optional routing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeadLetterTarget {
    pub(crate) exchange: Name,
    pub(crate) routing_key: Option<Name>,
}
