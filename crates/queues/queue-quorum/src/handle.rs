//! Implements `ReplicaHost` for the shards and dispatches incoming queue traffic to them.
//!
//! ```text
//!  commands      = queue u64 · term u64 · batch*
//!  stream reads  = queue u64 · read message
//!  announcements = (queue u64 · leader node u64 · term u64)*
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use cluster::Cluster;
use cluster::channel::{self, ChannelHandler};
use journal_activation::file::JournalUid;
use metadata::access::Right;
use metadata::objects::user::User;
use model::codec;
use model::flow::FlowReason;
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::Millis;
use parking_lot::Mutex;
use peer::responder::Responder;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Command, QueueOp};
use queue_shard::rpc::client::Leader;
use queue_shard::rpc::response::QueueResponse;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use raft::api::{BoxedFuture, Role, StateMachine};
use raft::group::GroupId;
use runtime::memory::{LinkBudget, Pool, Reservation};
use stream_core::protocol::ReadMessage;

use crate::body_fetch::{BodyFetch, FetchedBody};
use crate::local_replicas::LocalReplicas;
use crate::queue::QuorumEvent;
use crate::replica_host::{ReplicaHost, ReplicaSpec};
use crate::restore::RecordRequest;
use crate::stream::StreamEvent;

/// Larger responses are split, because frames have a size limit and delay the frames behind them.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const MAX_ANNOUNCEMENTS_PER_MESSAGE: usize = 4096;

/// Follows which quorum queues this node leads. The methods may run under a lock of
/// [`NodeClusterHandle`], so they must neither block nor call the handle.
pub trait LeadershipObserver: Send + Sync {
    fn on_leadership_gained(&self, queue: QueueId);

    /// May also be called for a queue that this node did not lead.
    fn on_leadership_lost(&self, queue: QueueId);
}

/// Passes a command batch to a queue of a journal pair that is active on this node.
pub type PostToPair = Box<dyn Fn(JournalUid, QueueId, Bytes) + Send + Sync>;

/// Connects the shards to the cluster, and tracks the local replicas and the known queue leaders.
pub struct NodeClusterHandle {
    cluster: Arc<Cluster>,
    shards: Arc<Shards>,
    pub replicas: LocalReplicas,
    observer: Arc<dyn LeadershipObserver>,
    post_to_pair: PostToPair,
    send_budget: Pool,
    chunk_budgets: Mutex<BTreeMap<NodeId, LinkBudget>>,
    /// Queues that this node leads.
    led_queues: Mutex<BTreeMap<QueueId, Leader>>,
    /// Leaders announced by peers. Cached because an announcement can arrive before the queue's
    /// declaration is applied locally.
    remote_leaders: Mutex<BTreeMap<QueueId, Leader>>,
}

impl fmt::Debug for NodeClusterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeClusterHandle").finish_non_exhaustive()
    }
}

impl ClusterStatus for NodeClusterHandle {
    fn has_alarm(&self) -> bool {
        self.cluster.alarms.has_alarm()
    }

    fn hold_of(&self, queue: QueueId) -> Option<FlowReason> {
        let metadata = &self.cluster.metadata_group.replica.metadata;
        let state = self.cluster.alarms.may_hold_queues().then(|| metadata.state())?;
        self.cluster.queue_hold(&state, state.queue_by_id(queue)?).map(|cause| cause.reason)
    }

    fn set_stalled(&self, queue: QueueId, is_stalled: bool) {
        self.cluster.alarms.set_stalled(queue, is_stalled);
    }

    fn pauses_copies(&self, vhost: &str) -> bool {
        self.cluster.alarms.pauses_copies(vhost)
    }

    fn has_current_metadata(&self) -> bool {
        self.cluster.has_current_metadata()
    }

    fn may_be_healthy(&self, node: NodeId) -> bool {
        self.cluster.may_be_healthy(node)
    }

    fn cluster_version(&self) -> u8 {
        self.cluster.version()
    }

    fn may_consume(&self, user: &str, incarnation: u64, queue: &QueueSpec) -> bool {
        // Only the consumer's own node knows the permissions of an external user.
        if incarnation == User::EXTERNAL_INCARNATION {
            return true;
        }
        let state = self.cluster.metadata_group.replica.metadata.state();
        state.access(user, &queue.vhost).is_ok_and(|access| {
            access.user.incarnation == incarnation
                && access.check_queue(&state, Right::Read, &queue.name).is_ok()
        })
    }
}

impl QueueTransport for NodeClusterHandle {
    fn local_boot(&self) -> NodeBoot {
        self.cluster.local
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        self.cluster.boot_of(node)
    }

    fn is_disk_full(&self, node: NodeId) -> bool {
        let is_local = node == self.cluster.local.node;
        let alarms = &self.cluster.alarms;
        if is_local { alarms.local_alarms().disk } else { alarms.remote_alarms(node).disk }
    }

    fn is_overloaded(&self, to: NodeId, queue: QueueId) -> bool {
        self.cluster.transport.is_overloaded(to, channel::QUEUE_COMMANDS, queue.0)
    }

    fn discard_commands(&self, queue: QueueId) {
        self.cluster.transport.discard_flows(&[channel::QUEUE_COMMANDS], queue.0);
    }

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        if to == self.cluster.local.node {
            return self.post_commands(queue, batch);
        }
        let mut out = BytesMut::with_capacity(8 + batch.len());
        out.put_u64_le(queue.0);
        out.put_slice(&batch);
        // A failed send needs no handling: the shards are notified of every disconnect.
        self.send(to, queue, channel::QUEUE_COMMANDS, out.freeze());
    }

    fn send_to_journal(&self, journal: JournalUid, queue: QueueId, batch: Bytes) {
        (self.post_to_pair)(journal, queue, batch);
    }

    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        // A failed send needs no handling: a disconnected node resets its state and resends its
        // requests after reconnecting.
        if response.size_hint() <= MAX_RESPONSE_BYTES {
            self.send(to, response.queue, channel::QUEUE_RESPONSES, response.encode());
            return;
        }
        for part in response.split(MAX_RESPONSE_BYTES) {
            self.send(to, response.queue, channel::QUEUE_RESPONSES, part.encode());
        }
    }
}

impl ReplicaHost for NodeClusterHandle {
    fn is_presumed_down(&self, node: NodeId) -> bool {
        self.cluster.is_presumed_down(node)
    }

    fn full_journals(&self) -> BTreeSet<NodeId> {
        self.cluster.alarms.full_journals(self.cluster.local.node)
    }

    fn send_budget(&self) -> &Pool {
        &self.send_budget
    }

    fn halt_replica(&self, queue: QueueId) {
        self.forget_leadership(queue);
        // A failed replica produces no snapshot and drops the reply channel instead, which stops
        // the Raft group on this node (see `StateMachine::snapshot`).
        let host = self.cluster.host.clone();
        runtime::task::spawn(async move { host.trigger_snapshot(GroupId::from(queue)).await });
    }

    fn node_loss_timeout(&self) -> Millis {
        Millis(u64::try_from(self.cluster.node_grace_period.as_millis()).unwrap_or(u64::MAX))
    }

    fn fetch_bodies(&self, from: NodeId, queue: QueueId, seqs: Vec<Seq>) {
        self.send(
            from,
            queue,
            channel::BODY_FETCH,
            codec::encode(&BodyFetch::Request(queue, seqs)),
        );
    }

    fn send_bodies(&self, to: NodeId, queue: QueueId, bodies: Vec<(Seq, FetchedBody)>) {
        // The leader asks again after a timeout, even if the first response is still waiting here.
        if !self.cluster.transport.is_overloaded(to, channel::BODY_FETCH, queue.0) {
            let response = codec::encode(&BodyFetch::Response(queue, bodies));
            self.send(to, queue, channel::BODY_FETCH, response);
        }
    }

    fn chunk_budget(&self, to: NodeId) -> LinkBudget {
        self.chunk_budgets.lock().entry(to).or_default().clone()
    }

    fn send_stream_read(
        &self,
        to: NodeId,
        queue: QueueId,
        message: &ReadMessage,
        memory: Option<Arc<Reservation>>,
    ) {
        let encoded = runtime::memory::attach(codec::encode(&(queue, message)), memory);
        self.send(to, queue, channel::STREAM_READS, Bytes::from_owner(encoded));
    }

    fn propose(&self, queue: QueueId, entry: Bytes) -> bool {
        self.cluster.host.propose(GroupId::from(queue), entry).is_ok()
    }

    fn confirm_leadership(&self, queue: QueueId, term: u64) -> BoxedFuture<bool> {
        let host = self.cluster.host.clone();
        Box::pin(async move { host.confirm_leadership(queue.into(), term).await })
    }

    fn request_leader(&self, queue: QueueId) {
        self.cluster.host.prioritize_election(GroupId::from(queue));
    }

    fn announce_leader(&self, queue: QueueId, leader: Leader) {
        self.led_queues.lock().insert(queue, leader);
        self.remote_leaders.lock().remove(&queue);
        self.observer.on_leadership_gained(queue);
        self.broadcast_leader(queue, leader);
    }

    fn leader_of(&self, queue: QueueId) -> Option<Leader> {
        self.remote_leaders.lock().get(&queue).copied()
    }

    fn start_replica(
        &self,
        queue: QueueId,
        state_machine: Arc<dyn StateMachine>,
        spec: ReplicaSpec,
    ) {
        let bootstrap = spec.bootstrap(|node| self.boot_of(node));
        self.replicas.start(queue, state_machine, spec, bootstrap);
    }

    fn change_group(&self, queue: QueueId, spec: ReplicaSpec) {
        self.replicas.set_address(queue, spec);
    }

    fn delete_replica(&self, queue: QueueId, keyspace: KeyspaceId) {
        self.forget_leadership(queue);
        self.replicas.delete(queue, keyspace);
    }

    fn forget_queue(&self, queue: QueueId) {
        self.forget_leadership(queue);
        self.remote_leaders.lock().remove(&queue);
    }
}

impl ChannelHandler for NodeClusterHandle {
    fn on_request(
        self: Arc<Self>,
        from: NodeId,
        channel: u8,
        request: Bytes,
        responder: Responder,
    ) {
        if let (channel::BODY_FETCH, Ok(request)) =
            (channel, codec::decode::<RecordRequest>(&request))
        {
            let label =
                self.cluster.metadata_group.replica.metadata.state().queue_label(request.queue);
            self.replicas.serve_record(request, label, responder);
        } else {
            tracing::warn!(node = %self.cluster.peer_name(from), channel, "rejecting unknown request");
        }
    }

    fn on_message(&self, from: NodeId, channel: u8, message: Bytes) {
        match channel {
            channel::QUEUE_COMMANDS => self.on_queue_commands(from, message),
            channel::QUEUE_RESPONSES => self.on_queue_response(from, message),
            channel::BODY_FETCH => self.on_body_fetch(from, message),
            channel::STREAM_READS => self.on_stream_read(from, message),
            channel::LEADER_ANNOUNCEMENTS => self.on_announcements(from, &message),
            _ => tracing::warn!(
                node = %self.cluster.peer_name(from), channel,
                "dropping queue message on unknown channel"
            ),
        }
    }
}

impl NodeClusterHandle {
    /// The channels for which the handle must be registered.
    pub const CHANNELS: [u8; 5] = [
        channel::QUEUE_COMMANDS,
        channel::QUEUE_RESPONSES,
        channel::BODY_FETCH,
        channel::STREAM_READS,
        channel::LEADER_ANNOUNCEMENTS,
    ];

    pub fn new(
        cluster: Arc<Cluster>,
        shards: Arc<Shards>,
        replicas: LocalReplicas,
        observer: Arc<dyn LeadershipObserver>,
        post_to_pair: PostToPair,
    ) -> Self {
        let (chunk_budgets, led_queues, remote_leaders) = Default::default();
        // What three nodes have in flight fits into the segment that a full journal has left.
        let send_budget = Pool::new(cluster.host.segment_bytes() / 3);
        Self {
            cluster,
            shards,
            replicas,
            observer,
            post_to_pair,
            send_budget,
            chunk_budgets,
            led_queues,
            remote_leaders,
        }
    }

    /// Returns the quorum queues whose last known leader is this node, in ascending order.
    pub fn led_queues(&self) -> Vec<QueueId> {
        self.led_queues.lock().keys().copied().collect()
    }

    /// Discards a disconnected peer's reports of which queues it leads.
    pub fn forget_announcements(&self, node: NodeId) {
        self.remote_leaders.lock().retain(|_, leader| leader.node != node);
    }

    fn send(&self, to: NodeId, queue: QueueId, channel: u8, message: Bytes) {
        self.cluster.transport.send_in_flow(to, channel, queue.0, message);
    }

    fn announce(&self, to: NodeId, announcements: Bytes) {
        self.cluster.transport.send_in_flow(to, channel::LEADER_ANNOUNCEMENTS, 0, announcements);
    }

    fn post_commands(&self, queue: QueueId, batch: Bytes) {
        self.shards.post_from_peer(queue, Command::Queue(queue, QueueOp::RemoteCommands { batch }));
    }

    fn post_event(&self, queue: QueueId, event: QuorumEvent) {
        self.shards.post_from_peer(queue, Command::internal(queue, event));
    }

    fn forget_leadership(&self, queue: QueueId) {
        self.led_queues.lock().remove(&queue);
        self.observer.on_leadership_lost(queue);
    }

    fn on_queue_commands(&self, from: NodeId, mut message: Bytes) {
        let Ok(queue) = message.try_get_u64_le().map(QueueId) else {
            return tracing::warn!(
                node = %self.cluster.peer_name(from),
                "dropping queue commands with a truncated header"
            );
        };
        self.post_commands(queue, message);
    }

    fn on_queue_response(&self, from: NodeId, message: Bytes) {
        match QueueResponse::decode(message) {
            Ok(response) => self.shards.post_from_peer(response.queue, Command::response(response)),
            Err(error) => tracing::warn!(
                node = %self.cluster.peer_name(from), %error,
                "failed to decode queue response"
            ),
        }
    }

    /// Forwards a body fetch request or response to the queue's shard.
    fn on_body_fetch(&self, from: NodeId, message: Bytes) {
        match codec::decode_shared(message) {
            Ok(BodyFetch::Request(queue, seqs)) => {
                self.post_event(queue, QuorumEvent::ServeBodies { to: from, seqs });
            }
            Ok(BodyFetch::Response(queue, bodies)) => {
                self.post_event(queue, QuorumEvent::BodiesFetched { from, bodies });
            }
            Err(error) => tracing::warn!(
                node = %self.cluster.peer_name(from), %error,
                "failed to decode body fetch message"
            ),
        }
    }

    fn on_stream_read(&self, from: NodeId, mut bytes: Bytes) {
        let queue = codec::take::<QueueId>(&mut bytes);
        match queue.and_then(|queue| Ok((queue, ReadMessage::decode(&bytes)?))) {
            Ok((queue, message)) => {
                self.post_event(
                    queue,
                    QuorumEvent::Stream(StreamEvent::Received { from, message }),
                );
            }
            Err(error) => tracing::warn!(
                node = %self.cluster.peer_name(from), %error,
                "failed to decode stream read message"
            ),
        }
    }

    fn broadcast_leader(&self, queue: QueueId, leader: Leader) {
        let bytes = codec::encode([(queue, leader)].as_slice());
        for peer in self.cluster.connected_peers() {
            self.announce(peer.id, bytes.clone());
        }
    }

    /// Records the leaders announced by a peer and notifies the shards. A peer that names another
    /// node reports its successor.
    fn on_announcements(&self, from: NodeId, message: &[u8]) {
        let Ok(announcements) = codec::decode::<Vec<(QueueId, Leader)>>(message) else {
            return tracing::warn!(
                node = %self.cluster.peer_name(from),
                "dropping malformed leader announcements"
            );
        };
        for (queue, leader) in announcements {
            if leader.node != from {
                self.post_event(queue, QuorumEvent::LeaderReplaced { term: leader.term });
                continue;
            }
            let mut led_queues = self.led_queues.lock();
            if led_queues.get(&queue).is_some_and(|local| local.term < leader.term) {
                led_queues.remove(&queue);
                self.observer.on_leadership_lost(queue);
                // A node without a member and without a link to the new leader has no other source.
                self.broadcast_leader(queue, leader);
            }
            drop(led_queues);
            self.record_remote_leader(queue, leader);
            self.post_event(queue, QuorumEvent::LeaderAnnounced { leader });
        }
    }

    fn record_remote_leader(&self, queue: QueueId, leader: Leader) {
        let mut leaders = self.remote_leaders.lock();
        let known = leaders.entry(queue).or_insert(leader);
        if known.term <= leader.term {
            *known = leader;
        }
    }

    /// Announces all locally led queues to a newly connected peer. Stale entries are pruned first,
    /// because a replica can step down without learning of a new leader.
    pub fn announce_all(&self, to: NodeId) {
        let is_follower = |queue: QueueId| {
            matches!(self.cluster.host.role(GroupId::from(queue)), Some(Role::Follower { .. }))
        };
        self.led_queues.lock().retain(|queue, _| {
            let is_leader = !is_follower(*queue);
            if !is_leader {
                self.observer.on_leadership_lost(*queue);
            }
            is_leader
        });
        let led_queues: Vec<(QueueId, Leader)> =
            self.led_queues.lock().iter().map(|(queue, leader)| (*queue, *leader)).collect();
        for chunk in led_queues.chunks(MAX_ANNOUNCEMENTS_PER_MESSAGE) {
            self.announce(to, codec::encode(chunk));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn announcement_matches_golden() {
        let bytes = codec::encode([(QueueId(1), Leader { node: NodeId(2), term: 3 })].as_slice());
        golden::assert_bytes("leader-announcements", &[("Announcement", bytes)]);
    }
}
