//! The interface from quorum queues to the local Raft groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use metadata::objects::Name;
use metadata::objects::member::MemberStage;
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::Millis;
use queue_shard::rpc::client::Leader;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::settings::TypeSettings;
use raft::api::{BoxedFuture, StateMachine};
use raft::bootstrap::Bootstrap;
use raft::group::GroupId;
use runtime::memory::{LinkBudget, Pool, Reservation};
use stream_core::protocol::ReadMessage;

use crate::body_fetch::FetchedBody;

/// Runs this node's replicas and connects them to the other members. No method blocks.
pub trait ReplicaHost: QueueTransport {
    /// Whether a disconnected node is known to have stopped, or its grace period has ended.
    fn is_presumed_down(&self, node: NodeId) -> bool;

    /// The nodes whose journal is full, or was when they disconnected.
    fn full_journals(&self) -> BTreeSet<NodeId>;

    /// Bounds the commands that this node has sent to all Raft groups and that are not yet applied.
    fn send_budget(&self) -> &Pool;

    /// Stops the local replica of a queue at an entry that needs a newer release. The replica keeps
    /// its data and resumes when the node is upgraded.
    fn halt_replica(&self, queue: QueueId);

    /// The grace period: how long the consumers of an unreachable node keep their unsettled
    /// messages.
    fn node_loss_timeout(&self) -> Millis;

    /// Requests bodies from the replica on another node. A response is not guaranteed.
    fn fetch_bodies(&self, from: NodeId, queue: QueueId, seqs: Vec<Seq>);

    /// Responds to [`Self::fetch_bodies`].
    fn send_bodies(&self, to: NodeId, queue: QueueId, bodies: Vec<(Seq, FetchedBody)>);

    /// Bounds the chunks of all streams that wait to be written to a node.
    fn chunk_budget(&self, to: NodeId) -> LinkBudget;

    /// Sends a stream read message to another node, and keeps `memory` until it has been written.
    /// Delivery is not guaranteed.
    fn send_stream_read(
        &self,
        to: NodeId,
        queue: QueueId,
        message: &ReadMessage,
        memory: Option<Arc<Reservation>>,
    );

    /// Proposes a log entry. Returns `false` if it was not accepted, for example because this node
    /// is not the leader.
    fn propose(&self, queue: QueueId, entry: Bytes) -> bool;

    /// See [`raft::host::Host::confirm_leadership`].
    fn confirm_leadership(&self, queue: QueueId, term: u64) -> BoxedFuture<bool>;

    /// Signals that local commands are waiting for the queue to have a leader.
    fn request_leader(&self, queue: QueueId);

    /// Announces this node as a queue's leader to all other nodes, including those that connect
    /// later.
    fn announce_leader(&self, queue: QueueId, leader: Leader);

    /// The last announced leader of a queue. The announcement may predate the queue's creation on
    /// this node.
    fn leader_of(&self, queue: QueueId) -> Option<Leader>;

    /// Starts the local replica of a queue, once earlier operations on that queue have completed.
    fn start_replica(
        &self,
        queue: QueueId,
        state_machine: Arc<dyn StateMachine>,
        replica_spec: ReplicaSpec,
    );

    /// Changes the group address of a queue. The survivor of a forced shrink also becomes the only
    /// member.
    fn change_group(&self, queue: QueueId, spec: ReplicaSpec);

    /// Drops the state kept for a deleted queue.
    fn forget_queue(&self, queue: QueueId);

    /// Stops the local replica permanently and drops its keyspace.
    fn delete_replica(&self, queue: QueueId, keyspace: KeyspaceId);
}

/// Parameters for starting a local replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaSpec {
    pub vhost: Name,
    pub name: Name,
    /// The keyspace that holds the replica's records.
    pub keyspace: KeyspaceId,
    /// Lifecycle stage of the member. A replica that has run before must not start without its
    /// data.
    pub stage: MemberStage,
    /// Whether the local metadata lists no other member.
    pub is_only_member: bool,
    /// The group address.
    pub group: GroupId,
    /// The members to bootstrap with if the journal has no data for the group.
    pub initial_members: Vec<NodeId>,
    /// The boot that leads a newly bootstrapped group without an election.
    pub initial_leader: Option<NodeBoot>,
    /// Used by a salvage if the log has lost the queue's settings.
    pub settings: TypeSettings,
}

impl ReplicaSpec {
    /// Whether the group must be force-shrunk to this replica.
    pub fn is_sole_survivor(&self) -> bool {
        self.stage == MemberStage::SoleSurvivor
    }

    /// The bootstrap configuration, used if the journal has no data for the group. `boot_of`
    /// behaves like [`QueueTransport::boot_of`].
    pub fn bootstrap(&self, boot_of: impl Fn(NodeId) -> Option<NodeBoot>) -> Bootstrap {
        let first = self.initial_members.first();
        let is_valid_leader =
            |boot: &NodeBoot| first == Some(&boot.node) && boot_of(boot.node) == Some(*boot);
        Bootstrap {
            members: self.initial_members.clone(),
            has_leader: self.initial_leader.as_ref().is_some_and(is_valid_leader),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: NodeBoot = NodeBoot { node: NodeId(1), boot: 4 };

    fn has_initial_leader(initial_leader: Option<NodeBoot>, connected: Option<NodeBoot>) -> bool {
        let (keyspace, group, stage) = (KeyspaceId(9), GroupId(9), MemberStage::Initial);
        let initial_members = vec![NodeId(1), NodeId(2)];
        let replica_spec = ReplicaSpec {
            settings: queue_core::settings::Settings::new(queue_core::settings::Semantics::Quorum)
                .into(),
            vhost: "/".into(),
            name: "q".into(),
            keyspace,
            stage,
            is_only_member: false,
            group,
            initial_members,
            initial_leader,
        };
        let bootstrap = replica_spec.bootstrap(|node| connected.filter(|boot| boot.node == node));
        assert_eq!(bootstrap.members, [NodeId(1), NodeId(2)]);
        bootstrap.has_leader
    }

    #[test]
    fn initial_leader_must_be_the_connected_boot_of_the_first_member() {
        assert!(has_initial_leader(Some(FIRST), Some(FIRST)));
        assert!(
            !has_initial_leader(Some(FIRST), Some(NodeBoot { boot: 5, ..FIRST })),
            "the node has restarted"
        );
        assert!(!has_initial_leader(Some(FIRST), None), "the node is not connected");
        assert!(!has_initial_leader(None, Some(FIRST)), "the queue is not newly declared");
        let second = NodeBoot { node: NodeId(2), ..FIRST };
        assert!(
            !has_initial_leader(Some(second), Some(second)),
            "the node is not the first member"
        );
    }
}
