//! The node services that membership changes depend on.
//!
//! `NodeBackend` is the production implementation; unit tests provide their own.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use admin_api::member_health::{ClusterHealth, NodeProgress};
use admin_api::request::{MemberStatus, Payload, Progress, Request};
use admin_api::view::raft::{RaftMember, RaftRole};
use cluster::metadata_store::MetadataStore;
use cluster::{Cluster, channel};
use metadata::command::Command;
use metadata::objects::member::MemberStage;
use metadata::objects::queue::Queue;
use metadata::outcome::Outcome;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use queue_quorum::local_replicas::LocalReplicas;
use queue_quorum::restore::RestoreSources;
use raft::change::MembershipChange;
use raft::group::GroupId;
use raft::host::GroupError;
use raft::offline::LogEnd;
use raft::status::GroupStatus;

/// Timeout for fetching the status of a peer's replica.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for several peers. Short enough for use within an admin request.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Access to the metadata, the local Raft replicas and the peers.
pub trait MembershipBackend: Send + Sync + 'static {
    fn local_id(&self) -> NodeId;

    /// Returns the locally applied metadata.
    fn state(&self) -> Arc<State>;

    /// Returns whether `node` is the local node or a connected peer.
    fn is_up(&self, node: NodeId) -> bool;

    /// Returns whether the peer `node` has reported a disk alarm.
    fn has_disk_alarm(&self, node: NodeId) -> bool;

    /// Returns the Raft status of the local replica of `queue`.
    fn status(&self, queue: QueueId) -> Option<GroupStatus>;

    /// Returns the Raft voters of `queue` as the local replica knows them, or else the reachable
    /// members. Empty if none knows them.
    fn fetch_voters(&self, queue: &Queue) -> impl Future<Output = Vec<NodeId>> + Send;

    /// Wakes a hibernating group. A failure shows up in the group's status.
    fn wake(&self, queue: QueueId) -> impl Future<Output = ()> + Send;

    /// Returns whether a majority confirms that this node leads `queue`.
    fn confirm_leadership(&self, queue: QueueId) -> impl Future<Output = bool> + Send;

    /// Proposes a membership change on a locally led group and waits for it to commit.
    fn change_membership(
        &self,
        queue: QueueId,
        change: MembershipChange,
    ) -> impl Future<Output = Result<(), GroupError>> + Send;

    fn transfer_leadership(
        &self,
        queue: QueueId,
        to: NodeId,
    ) -> impl Future<Output = Result<(), GroupError>> + Send;

    /// Submits a metadata command and waits until it is applied locally.
    fn submit(&self, command: Command) -> impl Future<Output = Result<Outcome, Refusal>> + Send;

    /// Returns whether the local replica of a queue is lost but has records to salvage.
    fn can_salvage(&self, queue: QueueId) -> bool;

    /// Copies the records that the local replica cannot read from the other reachable members.
    fn restore_replica(&self, queue: QueueId) -> impl Future<Output = io::Result<()>> + Send;

    /// Returns the reachable member with the most recent log that a forced shrink can use, if that
    /// log is more recent than the local one.
    ///
    /// # Errors
    /// Returns a connected node that has not responded.
    fn find_newer_replica(
        &self,
        queue: &Queue,
    ) -> impl Future<Output = Result<Option<NodeId>, NodeId>> + Send;

    /// Reads the whole local replica of a queue.
    fn verify_replica(&self, queue: QueueId) -> impl Future<Output = io::Result<()>> + Send;

    /// Asks `node` for the status of its replica of `queue`. Returns `None` if the request fails,
    /// there is no replica, or `node` is the local node.
    fn fetch_replica(
        &self,
        queue: QueueId,
        node: NodeId,
    ) -> impl Future<Output = Option<RaftMember>> + Send;
}

/// The [`MembershipBackend`] of a running node.
#[derive(Debug)]
pub(crate) struct NodeBackend {
    pub(super) cluster: Arc<Cluster>,
    pub(super) metadata: Arc<MetadataStore>,
    pub(super) replicas: LocalReplicas,
}

impl MembershipBackend for NodeBackend {
    fn local_id(&self) -> NodeId {
        self.cluster.local.node
    }

    fn state(&self) -> Arc<State> {
        self.metadata.state()
    }

    fn is_up(&self, node: NodeId) -> bool {
        node == self.cluster.local.node || self.cluster.peers.lock().contains_key(&node)
    }

    fn has_disk_alarm(&self, node: NodeId) -> bool {
        self.cluster.alarms.remote_alarms(node).disk
    }

    fn status(&self, queue: QueueId) -> Option<GroupStatus> {
        self.cluster.host.status(GroupId::from(queue))
    }

    async fn fetch_voters(&self, queue: &Queue) -> Vec<NodeId> {
        let running = self.status(queue.id).filter(|status| !status.has_failed);
        if let Some(status) = running.filter(|status| !status.members.is_empty()) {
            let voters = status.members.iter().filter(|member| member.is_voter);
            return voters.map(|member| member.node).collect();
        }
        let peers: Vec<NodeId> = queue.nodes().filter(|node| *node != self.local_id()).collect();
        let sample = fetch_progress(&self.cluster, queue.id, peers).await;
        let mut health = ClusterHealth::default();
        health.update(&sample);
        health.voters(Some(queue.id)).map(|(node, _)| node).collect()
    }

    async fn wake(&self, queue: QueueId) {
        drop(self.cluster.host.wake(GroupId::from(queue)).await);
    }

    async fn confirm_leadership(&self, queue: QueueId) -> bool {
        self.cluster.host.read_index(GroupId::from(queue)).await.is_ok()
    }

    async fn change_membership(
        &self,
        queue: QueueId,
        change: MembershipChange,
    ) -> Result<(), GroupError> {
        self.cluster.host.change(GroupId::from(queue), change).await
    }

    async fn transfer_leadership(&self, queue: QueueId, to: NodeId) -> Result<(), GroupError> {
        self.cluster.host.transfer_leadership(GroupId::from(queue), to).await
    }

    async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        self.metadata.submit(command).await
    }

    fn can_salvage(&self, queue: QueueId) -> bool {
        self.replicas.can_salvage(queue)
    }

    async fn restore_replica(&self, queue: QueueId) -> io::Result<()> {
        let mut members: Vec<(NodeId, _)> = Vec::new();
        if let Some(record) = self.state().queue_by_id(queue) {
            members = record.members.iter().map(|member| (member.node, member.keyspace)).collect();
        }
        members.retain(|&(node, _)| node != self.local_id() && self.is_up(node));
        if members.is_empty() {
            return Ok(());
        }
        let cluster = Arc::clone(&self.cluster);
        self.replicas.restore(RestoreSources { cluster, queue, members }).await
    }

    async fn find_newer_replica(&self, queue: &Queue) -> Result<Option<NodeId>, NodeId> {
        let mut others = Vec::new();
        for node in queue.nodes().filter(|node| *node != self.local_id() && self.is_up(*node)) {
            let request = MemberStatus { queue: queue.id };
            let reply = request_peer(&self.cluster, node, request, STATUS_TIMEOUT).await;
            others.extend(reply.ok_or(node)?.map(|member| (node, member)));
        }
        let running = self
            .status(queue.id)
            .map(|status| LogEnd { term: status.last_term, index: status.last.unwrap_or(0) });
        let local = self.replicas.stored_end(queue.id).or(running).unwrap_or_default();
        let usable = others.into_iter().filter(|(node, other)| {
            let is_lost = queue.member(*node).is_some_and(|it| it.stage == MemberStage::Lost);
            other.role == RaftRole::Lost || (other.role.is_voting() && !is_lost)
        });
        let ends =
            usable.map(|(node, it)| (LogEnd { term: it.last_term, index: it.last_index }, node));
        Ok(ends.max().filter(|(end, _)| *end > local).map(|(_, node)| node))
    }

    async fn verify_replica(&self, queue: QueueId) -> io::Result<()> {
        let (host, local_id) = (&self.cluster.host, self.local_id());
        let member =
            self.state().queue_by_id(queue).and_then(|record| record.member(local_id).copied());
        if member.is_some_and(|member| host.damaged_keyspaces().contains(member.keyspace)) {
            return Err(io::Error::other("the replica has damaged records"));
        }
        host.verify_replica(GroupId::from(queue)).await
    }

    async fn fetch_replica(&self, queue: QueueId, node: NodeId) -> Option<RaftMember> {
        fetch_member(&self.cluster, queue, node).await
    }
}

/// Runs a request on a peer. Returns `None` if it fails or does not respond within `timeout`.
pub(crate) async fn request_peer<R: Request>(
    cluster: &Cluster,
    node: NodeId,
    request: R,
    timeout: Duration,
) -> Option<R::Response> {
    let payload = request.into().encode();
    let reply = cluster.transport.request(node, channel::ADMIN_REQUESTS, payload, timeout).await?;
    Payload::decode_outcome(reply).ok()
}

/// Fetches the status of a peer's replica. Returns `None` if the request fails, there is no
/// replica, or `node` is the local node.
pub(crate) async fn fetch_member(
    cluster: &Cluster,
    queue: QueueId,
    node: NodeId,
) -> Option<RaftMember> {
    if node == cluster.local.node {
        return None;
    }
    request_peer(cluster, node, MemberStatus { queue }, STATUS_TIMEOUT).await?
}

/// Like [`fetch_member`] for each of `nodes`. Omits those that do not respond promptly.
pub(crate) async fn fetch_members(
    cluster: &Cluster,
    queue: QueueId,
    nodes: Vec<NodeId>,
) -> BTreeMap<NodeId, RaftMember> {
    let requests = nodes.into_iter().map(|node| async move {
        let member = tokio::time::timeout(POLL_TIMEOUT, fetch_member(cluster, queue, node)).await;
        Some((node, member.ok()??))
    });
    futures_util::future::join_all(requests).await.into_iter().flatten().collect()
}

/// Asks each of `peers` about its disk and its replica of `queue`. Omits those that do not respond
/// promptly.
pub(crate) async fn fetch_progress(
    cluster: &Cluster,
    queue: QueueId,
    peers: Vec<NodeId>,
) -> BTreeMap<NodeId, NodeProgress> {
    let requests = peers.into_iter().map(|node| async move {
        let request = Progress { queue: Some(queue) };
        Some((node, request_peer(cluster, node, request, POLL_TIMEOUT).await?))
    });
    futures_util::future::join_all(requests).await.into_iter().flatten().collect()
}
