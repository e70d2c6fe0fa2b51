//! Implements `ClusterHandle` for the shards and dispatches incoming queue traffic to them.
//!
//! ```text
//!  commands      = queue u64 · batch
//!  announcements = (queue u64 · leader node u64 · term u64)*
//! ```

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use journal_activation::file::JournalUid;
use metadata::access::Right;
use model::id::{NodeId, QueueId, Seq, StreamId};
use model::sequencing::NodeBoot;
use model::time::Millis;
use raft::api::{Role, StateMachine};
use raft::group::GroupId;

use crate::cluster::admission::HandshakeInfo;
use crate::cluster::{Cluster, channel};
use crate::queue_quorum::body_fetch::{BodyFetch, FetchedBody};
use crate::queue_quorum::version;
use crate::queue_rpc::client::Leader;
use crate::queue_rpc::cluster_handle::{ClusterHandle, ReplicaSpec};
use crate::queue_rpc::response::QueueResponse;
use crate::queue_shard::command::{Batch, Command};
use crate::queue_shard::spec::QueueSpec;

/// Larger responses are split, because frames have a size limit and delay the frames behind them.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const ANNOUNCEMENT_BYTES: usize = 24;
const MAX_ANNOUNCEMENTS_PER_MESSAGE: usize = 4096;

impl ClusterHandle for Cluster {
    fn local_boot(&self) -> NodeBoot {
        self.local
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        Cluster::boot_of(self, node)
    }

    fn is_presumed_down(&self, node: NodeId) -> bool {
        self.ended_boots.lock().iter().any(|boot| boot.node == node)
    }

    fn max_machine_version(&self, node: NodeId) -> Option<u8> {
        if node == self.local.node {
            return Some(version::LATEST);
        }
        Some(HandshakeInfo::decode(&self.peers.lock().get(&node)?.handshake_info)?.machine_version)
    }

    fn is_disk_full(&self, node: NodeId) -> bool {
        let is_local = node == self.local.node;
        let alarms =
            if is_local { self.alarms.local_alarms() } else { self.alarms.remote_alarms(node) };
        alarms.disk
    }

    fn has_alarm(&self) -> bool {
        self.alarms.is_blocked()
    }

    fn may_consume(&self, user: &str, queue: &QueueSpec) -> bool {
        self.metadata_group.as_ref().is_none_or(|group| {
            let access = group.replica.metadata.state().access(user, &queue.vhost);
            access.is_ok_and(|access| access.check_queue(Right::Read, &queue.name).is_ok())
        })
    }

    fn halt_replica(&self, queue: QueueId) {
        self.led_queues.lock().remove(&queue);
        self.triggers.set_leading(queue, false);
        let host = self.host.clone();
        tokio::spawn(async move { host.trigger_snapshot(GroupId::from(queue)).await });
    }

    fn node_loss_timeout(&self) -> Millis {
        Millis(u64::try_from(self.node_grace_period.as_millis()).unwrap_or(u64::MAX))
    }

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        if to == self.local.node {
            return self
                .shards
                .post(queue, Batch::single(Command::RemoteCommands { queue, batch }));
        }
        let mut out = BytesMut::with_capacity(8 + batch.len());
        out.put_u64_le(queue.0);
        out.put_slice(&batch);
        // A failed send needs no handling: the shards are notified of every disconnect.
        self.send_queues.send(to, channel::QUEUE_COMMANDS, out.freeze());
    }

    fn send_to_journal(&self, journal: JournalUid, queue: QueueId, batch: Bytes) {
        self.pairs.post_commands(journal, queue, batch);
    }

    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        // A failed send needs no handling: a disconnected node resets its state and resends its
        // requests after reconnecting.
        if response.size_hint() <= MAX_RESPONSE_BYTES {
            self.send_queues.send(to, channel::QUEUE_RESPONSES, response.encode());
            return;
        }
        for part in response.split(MAX_RESPONSE_BYTES) {
            self.send_queues.send(to, channel::QUEUE_RESPONSES, part.encode());
        }
    }

    fn fetch_bodies(&self, from: NodeId, queue: QueueId, seqs: Vec<Seq>) {
        self.send_queues.send(from, channel::BODY_FETCH, BodyFetch::Request(queue, seqs).encode());
    }

    fn send_bodies(&self, to: NodeId, queue: QueueId, bodies: Vec<(Seq, FetchedBody)>) {
        self.send_queues.send(to, channel::BODY_FETCH, BodyFetch::Response(queue, bodies).encode());
    }

    fn propose(&self, queue: QueueId, entry: Bytes) -> bool {
        self.host.propose(GroupId::from(queue), entry).is_ok()
    }

    fn request_leader(&self, queue: QueueId) {
        self.host.prioritize_election(GroupId::from(queue));
    }

    fn announce_leader(&self, queue: QueueId, leader: Leader) {
        self.led_queues.lock().insert(queue, leader);
        self.remote_leaders.lock().remove(&queue);
        self.triggers.set_leading(queue, true);
        self.recovery_wakeup.notify_one();
        let bytes = encode_announcements([(queue, leader)].into_iter());
        for peer in self.connected_peers() {
            self.send_queues.send(peer.id, channel::LEADER_ANNOUNCEMENTS, bytes.clone());
        }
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
        self.replicas.start(queue, state_machine, &spec, bootstrap);
    }

    fn change_group(&self, queue: QueueId, group: GroupId, shrink: bool) {
        self.replicas.set_address(queue, group, shrink);
    }

    fn delete_replica(&self, queue: QueueId, stream: StreamId) {
        self.led_queues.lock().remove(&queue);
        self.triggers.set_leading(queue, false);
        self.replicas.delete(queue, stream);
    }

    fn forget_queue(&self, queue: QueueId) {
        self.led_queues.lock().remove(&queue);
        self.triggers.set_leading(queue, false);
        self.remote_leaders.lock().remove(&queue);
    }
}

impl Cluster {
    pub(crate) fn on_queue_commands(&self, from: NodeId, mut message: Bytes) {
        let Ok(queue) = message.try_get_u64_le().map(QueueId) else {
            return tracing::warn!(%from, "dropping queue commands with a truncated header");
        };
        self.shards.post(queue, Batch::single(Command::RemoteCommands { queue, batch: message }));
    }

    pub(crate) fn on_queue_response(&self, from: NodeId, message: Bytes) {
        match QueueResponse::decode(message) {
            Ok(response) => {
                let queue = response.queue;
                self.shards.post(queue, Batch::single(Command::Response(Box::new(response))));
            }
            Err(error) => tracing::warn!(%from, %error, "failed to decode queue response"),
        }
    }

    /// Forwards a body fetch request or response to the queue's shard.
    pub(crate) fn on_body_fetch(&self, from: NodeId, message: Bytes) {
        let command = match BodyFetch::decode(message) {
            Ok(BodyFetch::Request(queue, seqs)) => Command::ServeBodies { queue, to: from, seqs },
            Ok(BodyFetch::Response(queue, bodies)) => {
                Command::BodiesFetched { queue, from, bodies }
            }
            Err(error) => {
                return tracing::warn!(%from, %error, "failed to decode body fetch message");
            }
        };
        if let Some(queue) = command.queue() {
            self.shards.post(queue, Batch::single(command));
        }
    }

    /// Records the leaders announced by a peer and notifies the shards.
    pub(crate) fn on_announcements(&self, from: NodeId, mut message: Bytes) {
        while message.len() >= ANNOUNCEMENT_BYTES {
            let queue = QueueId(message.get_u64_le());
            let leader = Leader { node: NodeId(message.get_u64_le()), term: message.get_u64_le() };
            if leader.node != from {
                tracing::warn!(%from, %queue, "ignoring leader announcement that names a node other than the sender");
                continue;
            }
            let mut led_queues = self.led_queues.lock();
            if led_queues.get(&queue).is_some_and(|local| local.term < leader.term) {
                led_queues.remove(&queue);
                self.triggers.set_leading(queue, false);
            }
            drop(led_queues);
            self.record_remote_leader(queue, leader);
            self.shards.post(queue, Batch::single(Command::LeaderAnnounced { queue, leader }));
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
    pub(crate) fn announce_all(&self, to: NodeId) {
        let is_follower = |queue: QueueId| {
            matches!(self.host.role(GroupId::from(queue)), Some(Role::Follower { .. }))
        };
        self.led_queues.lock().retain(|queue, _| {
            let is_leader = !is_follower(*queue);
            if !is_leader {
                self.triggers.set_leading(*queue, false);
            }
            is_leader
        });
        let led_queues: Vec<(QueueId, Leader)> =
            self.led_queues.lock().iter().map(|(queue, leader)| (*queue, *leader)).collect();
        for chunk in led_queues.chunks(MAX_ANNOUNCEMENTS_PER_MESSAGE) {
            self.send_queues.send(
                to,
                channel::LEADER_ANNOUNCEMENTS,
                encode_announcements(chunk.iter().copied()),
            );
        }
    }

    /// Sends a message to the other node of a journal pair. Returns `false` if that node is
    /// disconnected.
    pub(crate) fn send_pair_message(&self, to: NodeId, message: Bytes) -> bool {
        self.send_queues.send(to, channel::PAIRS, message)
    }

    /// Posts a command to every shard, including those of journal pairs.
    pub(crate) fn broadcast_to_shards(&self, command: impl Fn() -> Command) {
        self.pairs.post_all(&command);
        for index in 0..self.shards.len() {
            self.shards.inbox(index).post(Batch::single(command()));
        }
    }
}

fn encode_announcements(led_queues: impl ExactSizeIterator<Item = (QueueId, Leader)>) -> Bytes {
    let mut out = BytesMut::with_capacity(led_queues.len() * ANNOUNCEMENT_BYTES);
    for (queue, leader) in led_queues {
        out.put_u64_le(queue.0);
        out.put_u64_le(leader.node.0);
        out.put_u64_le(leader.term);
    }
    out.freeze()
}
