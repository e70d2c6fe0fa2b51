//! A queue that this node accesses through the cluster: a quorum queue, with its local replica if
//! there is one, or a classic queue on another node or in a journal pair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use client_api::request::{Flow, Unsettled};
use metadata::objects::member::{Member, MemberStage};
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId, Seq, StreamId};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_core::command::Detach;
use raft::api::{BodyRecord, CommittedEntry, Role};
use raft::group::GroupId;
use raft::records::GroupRecords;
use tokio::sync::oneshot;

use crate::queue_quorum::body_fetch::FetchedBody;
use crate::queue_quorum::raft_adapter::RaftAdapter;
use crate::queue_quorum::replica::Replica;
use crate::queue_quorum::replica::compaction::Compaction;
use crate::queue_quorum::replica::peek::{PeekError, PeekRequest};
use crate::queue_rpc::client::{Leader, QueueClient, Waiter};
use crate::queue_rpc::cluster_handle::ReplicaSpec;
use crate::queue_rpc::command::{self, AckMode, ConsumerSpec, PublishedMessage, QueueCommand};
use crate::queue_rpc::response::QueueResponse;
use crate::queue_shard::capacity::ConsumerCapacity;
use crate::queue_shard::command::{
    Batch, Command, Consume, DeleteConditions, DeleteResult, Enqueue, GetResult, QueueCounts,
    Settlement,
};
use crate::queue_shard::connection_handle::ConnectionHandle;
use crate::queue_shard::context::{DeleteRequest, ShardContext};
use crate::queue_shard::forwarder::ForwardResult;
use crate::queue_shard::spec::QueueSpec;
use crate::queue_shard::view::{ConsumerView, QueueView};

/// An event from the Raft host for the local replica.
#[derive(Debug)]
pub(crate) enum RaftEvent {
    /// The replica has started. Carries the handle to its journal records.
    Started(GroupRecords),
    Committed(Vec<CommittedEntry>),
    Role(Role),
    Snapshot(oneshot::Sender<Bytes>),
    InstallSnapshot {
        state: Bytes,
        records: Vec<BodyRecord>,
        done: oneshot::Sender<()>,
    },
    Purged(u64),
    /// The messages relocated by a compaction are durable at `positions`.
    Compacted {
        compaction: Compaction,
        positions: Vec<Seq>,
    },
    Members {
        voters: Vec<NodeId>,
        learners: Vec<NodeId>,
    },
    Failed(String),
}

/// Delay before an entry that the Raft host did not accept is proposed again.
const PROPOSE_RETRY_DELAY: Millis = Millis(5);

/// Connects the client and the optional local replica of a queue to their shard.
#[derive(Debug)]
pub(crate) struct ClusterQueue {
    pub(crate) spec: QueueSpec,
    /// The home node of a classic queue; `None` for a quorum queue.
    home: Option<NodeId>,
    client: QueueClient,
    replica: Option<Replica>,
    records: Option<GroupRecords>,
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
    /// Whether the queue is on the shard's list of queues to flush after this batch.
    pub(crate) dirty: bool,
    /// The deadline currently registered with the shard.
    pub(crate) deadline: Option<Timestamp>,
    used_at: Timestamp,
    capacity: ConsumerCapacity,
    /// How long a publish may wait for the leader before it is nacked.
    publish_timeout: Millis,
    /// Nodes that exceeded the node loss timeout and have not reconnected.
    lost_nodes: BTreeSet<NodeId>,
    /// Nodes with consumers or unsettled messages that were disconnected when this node became
    /// leader, and when each will be considered lost.
    reconnect_deadlines: BTreeMap<NodeId, Timestamp>,
    /// Local consumers of a queue in a journal pair, kept to resubscribe them after a failover.
    subscriptions: BTreeMap<ConsumerId, ConsumerSpec>,
}

impl ClusterQueue {
    /// Opens the queue, and starts the local replica if this node is a member.
    pub(crate) fn open(spec: QueueSpec, cx: &ShardContext, now: Timestamp) -> Self {
        let local = cx.cluster.local_boot();
        let home = spec.quorum.is_none().then_some(spec.home);
        let replica = spec.member(local.node).map(|member| start_replica(cx, &spec, member));
        let mut client = QueueClient::new(spec.id, local);
        if home.is_none()
            && let Some(leader) = cx.cluster.leader_of(spec.id)
        {
            client.set_leader(now, Some(leader));
        }
        if let Some(leader) = home_leader(&spec, cx) {
            client.set_leader(now, Some(leader));
        }
        let publish_timeout = cx.publish_timeout;
        Self {
            spec,
            home,
            client,
            replica,
            records: None,
            voters: Vec::new(),
            learners: Vec::new(),
            dirty: false,
            deadline: None,
            used_at: now,
            capacity: ConsumerCapacity::default(),
            publish_timeout,
            lost_nodes: BTreeSet::new(),
            reconnect_deadlines: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
        }
    }

    /// Submits a publish from a local connection, or a dead letter.
    pub(crate) fn publish(
        &mut self,
        now: Timestamp,
        origin: Option<&Arc<ConnectionHandle>>,
        bytes: usize,
        enqueue: Enqueue,
    ) {
        self.used_at = now;
        if enqueue.is_dead_letter() && !self.client.is_responsive(now) {
            // Leave the dead letter on disk in its source queue instead of buffering it here. The
            // no-op wakes a hibernating group, which elects a leader only for a pending command.
            if self.home.is_none() && self.client.leader().is_none() && !self.client.needs_leader()
            {
                self.submit(now, QueueCommand::Noop);
            }
            return;
        }
        let Enqueue { content, persistent, priority, ttl, confirm_target, .. } = enqueue;
        let message = content.message().clone();
        let command =
            QueueCommand::Publish(PublishedMessage { persistent, priority, ttl, message });
        let waiter = Waiter::Publisher { origin: origin.cloned(), bytes, confirm: confirm_target };
        self.client.submit(now, command, waiter);
    }

    pub(crate) fn settle(&mut self, now: Timestamp, unsettled: &[Unsettled], outcome: Settlement) {
        self.used_at = now;
        let ranges = command::to_ranges(unsettled);
        self.client.submit(now, QueueCommand::Settle { ranges, outcome }, Waiter::None);
    }

    /// Submits a command without waiting for its result.
    pub(crate) fn submit(&mut self, now: Timestamp, command: QueueCommand) {
        self.client.submit(now, command, Waiter::None);
    }

    /// Removes the consumers of closed local channels and requeues their messages.
    pub(crate) fn detach(
        &mut self,
        cx: &mut ShardContext,
        connection: ConnectionId,
        detach: Box<Detach>,
    ) {
        for &consumer in &detach.consumers {
            self.subscriptions.remove(&consumer);
            self.client.remove_consumer(&mut cx.outboxes, consumer);
        }
        self.submit(cx.now, QueueCommand::Detach { connection, detach });
    }

    pub(crate) fn consume(&mut self, cx: &mut ShardContext, consume: Consume) {
        self.used_at = cx.now;
        let consumer = consume.consumer;
        let acks = self.ack_mode(consume.no_ack);
        let credit = consume.credit.bytes;
        self.client.add_consumer(
            &mut cx.outboxes,
            consumer,
            &consume.connection,
            consume.channel,
            acks,
            consume.credit,
        );
        let subscription = ConsumerSpec {
            node_boot: self.client.local_boot(),
            connection: consume.connection.id,
            channel: consume.channel,
            consumer,
            tag: consume.tag,
            acks,
            // Quorum queues ignore the exclusive flag, as in RabbitMQ.
            exclusive: consume.exclusive && self.spec.quorum.is_none(),
            priority: consume.priority,
            timeout: consume.timeout,
            flow: consume.flow,
            window: cx.consumer_window,
            credit,
            arguments: consume.arguments,
            user: consume.user.to_string(),
        };
        if self.spec.journal.is_some() {
            self.subscriptions.insert(consumer, subscription.clone());
        }
        let waiter = Waiter::Consume(consumer, consume.reply_tx);
        self.client.submit(cx.now, QueueCommand::Consume(Box::new(subscription)), waiter);
    }

    pub(crate) fn cancel(
        &mut self,
        now: Timestamp,
        consumer: ConsumerId,
        reply_to: oneshot::Sender<bool>,
    ) {
        self.subscriptions.remove(&consumer);
        self.client.submit(
            now,
            QueueCommand::Cancel { consumer },
            Waiter::Cancel(consumer, reply_to),
        );
    }

    /// Cleans up after a local connection that ended abruptly.
    pub(crate) fn on_connection_lost(&mut self, cx: &mut ShardContext, connection: ConnectionId) {
        self.subscriptions.retain(|_, subscription| subscription.connection != connection);
        if self.client.remove_connection(&mut cx.outboxes, connection) {
            self.submit(cx.now, QueueCommand::ConnectionLost { connection });
        }
    }

    pub(crate) fn get(
        &mut self,
        now: Timestamp,
        connection: ConnectionId,
        no_ack: bool,
        max_bytes: u64,
        reply_to: oneshot::Sender<GetResult>,
    ) {
        self.used_at = now;
        let acks = self.ack_mode(no_ack);
        let waiter = Waiter::Get { connection, acks, max_bytes, reply_to };
        self.client.submit(now, QueueCommand::get(connection, acks, max_bytes), waiter);
    }

    /// Chooses the acknowledgement mode. A classic queue need not track `no_ack` deliveries,
    /// because its consumers do not outlive its home node.
    fn ack_mode(&self, no_ack: bool) -> AckMode {
        match (no_ack, &self.spec.quorum) {
            (false, _) => AckMode::Client,
            (true, Some(_)) => AckMode::Node,
            (true, None) => AckMode::Untracked,
        }
    }

    pub(crate) fn count(&mut self, now: Timestamp, reply_to: oneshot::Sender<Option<QueueCounts>>) {
        self.client.submit(now, QueueCommand::Count, Waiter::Count(reply_to));
    }

    /// Resets the queue's expiry timer after a redeclaration.
    pub(crate) fn touch(&mut self, now: Timestamp) {
        self.used_at = now;
        if self.spec.settings.expires.is_some() {
            self.submit(now, QueueCommand::Touch);
        }
    }

    pub(crate) fn purge(&mut self, now: Timestamp, reply_to: oneshot::Sender<Option<u64>>) {
        self.client.submit(now, QueueCommand::Purge, Waiter::Purge(reply_to));
    }

    pub(crate) fn delete(
        &mut self,
        now: Timestamp,
        conditions: DeleteConditions,
        reply_to: oneshot::Sender<DeleteResult>,
    ) {
        self.client.submit(
            now,
            QueueCommand::Delete(conditions),
            Waiter::Delete(conditions, reply_to),
        );
    }

    /// Applies changed settings or membership.
    pub(crate) fn configure(&mut self, cx: &mut ShardContext, spec: QueueSpec) {
        let member = spec.member(cx.cluster.local_boot().node);
        let stream = self.replica.as_ref().map(Replica::stream);
        let old_group = self.spec.member(cx.cluster.local_boot().node).map(|member| member.group);
        self.spec = spec;
        if self.spec.journal.is_some() {
            self.home = Some(self.spec.home);
            let leader = home_leader(&self.spec, cx);
            if leader != self.client.leader() {
                self.fail_over(cx, leader);
            }
        }
        if stream != member.map(|member| member.stream) {
            self.remove_replica(cx);
            self.replica = member.map(|member| start_replica(cx, &self.spec, member));
        } else if let Some(member) = member
            && old_group != Some(member.group)
        {
            let (id, force_shrink) = (self.spec.id, member.stage == MemberStage::SoleSurvivor);
            cx.cluster.change_group(id, group_id(id, &member), force_shrink);
        }
        if let Some(replica) = &mut self.replica {
            replica.configure(&self.spec);
        }
    }

    /// Switches to the new active node of the queue's journal pair, or to none.
    fn fail_over(&mut self, cx: &mut ShardContext, leader: Option<Leader>) {
        self.client.fail_requests(&mut cx.outboxes);
        self.client.set_leader(cx.now, leader);
        if leader.is_some() {
            self.client.resubscribe(cx.now, self.subscriptions.values());
        }
    }

    /// Stops the local replica and deletes its data from the journal.
    fn remove_replica(&mut self, cx: &mut ShardContext) {
        let Some(mut replica) = self.replica.take() else { return };
        let local = self.client.local_boot().node;
        replica.close(cx);
        self.records = None;
        (self.voters, self.learners) = (Vec::new(), Vec::new());
        if self.client.leader().is_some_and(|leader| leader.node == local) {
            self.client.set_leader(cx.now, None);
        }
        cx.cluster.delete_replica(self.spec.id, replica.stream());
    }

    /// Handles command batches addressed to this node as the leader.
    pub(crate) fn on_commands(&mut self, cx: &ShardContext, batch: Bytes) {
        if let Some(owner) = &self.spec.journal {
            cx.cluster.send_to_journal(owner.journal, self.spec.id, batch);
        } else if let Some(replica) = &mut self.replica
            && let Err(error) = replica.on_commands(batch)
        {
            tracing::error!(queue = %self.spec.name, vhost = %self.spec.vhost, %error,
                "dropping a malformed command batch");
        }
    }

    pub(crate) fn on_response(&mut self, cx: &mut ShardContext, response: QueueResponse) {
        cx.pending_counters.confirmed +=
            self.client.on_response(cx.now, &mut cx.outboxes, response);
    }

    pub(crate) fn on_leader_announced(&mut self, now: Timestamp, leader: Leader) {
        if self.client.leader().is_none_or(|current| current.term <= leader.term) {
            self.client.set_leader(now, Some(leader));
        }
    }

    /// Handles a node connecting, which may make the queue reachable again.
    pub(crate) fn on_node_up(&mut self, cx: &mut ShardContext, node: NodeBoot) {
        let now = cx.now;
        self.lost_nodes.remove(&node.node);
        self.reconnect_deadlines.remove(&node.node);
        if let Some(replica) = &mut self.replica {
            replica.on_node_up(node);
        }
        self.upgrade_machine_version(cx);
        // An earlier attempt may have failed because the metadata group had no majority.
        self.finish_deletion(cx);
        if let Some(owner) = &self.spec.journal {
            let leader = Leader { node: node.node, term: owner.term };
            if owner.active_node == Some(node) && self.client.leader() != Some(leader) {
                self.fail_over(cx, Some(leader));
            }
        } else if self.home == Some(node.node) {
            self.client.set_leader(now, Some(Leader { node: node.node, term: node.boot }));
        }
    }

    /// Handles a node disconnecting. If it was the leader, commands wait for the next one; if it
    /// was the home node, they fail.
    pub(crate) fn on_node_down(&mut self, cx: &mut ShardContext, node: NodeId) {
        let now = cx.now;
        if self.spec.journal.is_some() {
            // The other node of the pair is expected to take over.
            if self.client.leader().is_some_and(|leader| leader.node == node) {
                self.fail_over(cx, None);
            }
        } else if self.home == Some(node) {
            self.client.set_leader(now, None);
            self.client.fail_all(&mut cx.outboxes);
        } else if self.client.leader().is_some_and(|leader| leader.node == node) {
            self.client.set_leader(now, None);
        }
        self.finish_deletion(cx);
    }

    /// On the leader, removes a deleted queue from the metadata. The deleting node normally does
    /// this, but may fail first.
    fn finish_deletion(&self, cx: &mut ShardContext) {
        let is_leader = |replica: &&Replica| replica.leader_term().is_some();
        if self.replica.as_ref().filter(is_leader).is_some_and(Replica::is_deleted) {
            cx.request_delete(DeleteRequest::Queue {
                queue: self.spec.id,
                conditions: DeleteConditions::default(),
            });
        }
    }

    /// Removes the consumers of a node that has been unreachable for too long. The command is
    /// proposed now, or when this node becomes leader.
    pub(crate) fn on_node_lost(&mut self, node: NodeId) {
        if self.spec.quorum.is_some() {
            self.lost_nodes.insert(node);
        }
        if let Some(replica) = &mut self.replica {
            replica.on_node_lost(node);
        }
    }

    /// After an election, checks whether nodes with consumers or unsettled messages have restarted
    /// or disconnected.
    fn check_holder_nodes(&mut self, cx: &ShardContext) {
        let Some(replica) = &mut self.replica else { return };
        self.reconnect_deadlines.clear();
        for node in replica.nodes() {
            match cx.cluster.boot_of(node) {
                Some(boot) => replica.on_node_up(boot),
                None if self.lost_nodes.contains(&node) || cx.cluster.is_presumed_down(node) => {
                    replica.on_node_lost(node);
                }
                None => {
                    let deadline = Timestamp(cx.now.0 + cx.cluster.node_loss_timeout().0);
                    self.reconnect_deadlines.insert(node, deadline);
                }
            }
        }
    }

    /// On the leader, upgrades to the newest state machine version that all members support.
    fn upgrade_machine_version(&mut self, cx: &ShardContext) {
        let Some(replica) = self.replica.as_mut().filter(|replica| replica.leader_term().is_some())
        else {
            return;
        };
        let members = self.voters.iter().chain(&self.learners);
        let versions: Option<Vec<u8>> =
            members.map(|node| cx.cluster.max_machine_version(*node)).collect();
        if let Some(common_version) = versions.and_then(|versions| versions.into_iter().min()) {
            replica.upgrade_machine_version(common_version);
        }
    }

    /// Handles an event from the Raft host. If this node has just become leader, returns the leader
    /// to announce to all nodes.
    ///
    /// Events for an earlier replica, identified by `stream`, are ignored.
    pub(crate) fn on_raft_event(
        &mut self,
        cx: &mut ShardContext,
        stream: StreamId,
        event: RaftEvent,
    ) -> Option<Leader> {
        let replica = self.replica.as_mut().filter(|replica| replica.stream() == stream)?;
        match event {
            RaftEvent::Started(records) => self.records = Some(records),
            RaftEvent::Committed(entries) => {
                if replica.stop_reason().is_none()
                    && let Err(error) = replica.on_committed(cx, &self.spec, entries)
                {
                    tracing::error!(
                        queue = %self.spec.name, vhost = %self.spec.vhost, %error,
                        "failed to apply a committed entry; the quorum queue replica is \
                         read-only until this node is upgraded"
                    );
                    // The state is now stale, so the replica must neither lead nor produce
                    // snapshots.
                    cx.cluster.halt_replica(self.spec.id);
                }
            }
            RaftEvent::Role(Role::Leader { term }) => {
                replica.become_leader(cx.now, term, &self.spec);
                let leader = Leader { node: self.client.local_boot().node, term };
                self.client.set_leader(cx.now, Some(leader));
                self.check_holder_nodes(cx);
                self.upgrade_machine_version(cx);
                self.finish_deletion(cx);
                return Some(leader);
            }
            RaftEvent::Role(Role::Follower { term, leader }) => {
                replica.step_down();
                // A leader announces itself when it is ready. The hint covers a lost announcement.
                self.client.set_leader_hint(cx.now, leader.map(|node| Leader { node, term }));
                let local = self.client.local_boot().node;
                let is_stale = |current: Leader| {
                    current.term < term || (current.term == term && current.node == local)
                };
                if self.client.leader().is_some_and(is_stale) {
                    self.client.set_leader(cx.now, None);
                }
            }
            RaftEvent::Snapshot(reply_to) => {
                // Dropping the reply channel stops the group.
                if let Some(state) = replica.snapshot() {
                    crate::queue_shard::command::send_reply(reply_to, state);
                }
            }
            RaftEvent::InstallSnapshot { state, records, done } => {
                match replica.install_snapshot(cx, state, records) {
                    Ok(()) => crate::queue_shard::command::send_reply(done, ()),
                    // Dropping the reply channel stops the group.
                    Err(error) => tracing::error!(
                        queue = %self.spec.name, vhost = %self.spec.vhost, %error, "failed to decode snapshot; stopping the replica"
                    ),
                }
            }
            RaftEvent::Purged(index) => replica.on_purged(cx, self.spec.id, index),
            RaftEvent::Compacted { compaction, positions } => {
                replica.on_compaction_stored(cx, self.spec.id, &compaction, &positions);
            }
            RaftEvent::Members { voters, learners } => {
                self.voters = voters;
                self.learners = learners;
                self.upgrade_machine_version(cx);
            }
            RaftEvent::Failed(error) => {
                tracing::error!(queue = %self.spec.name, vhost = %self.spec.vhost, error,
                    "quorum queue replica failed");
                replica.step_down();
            }
        }
        None
    }

    pub(crate) fn on_bodies(
        &mut self,
        cx: &mut ShardContext,
        stream: StreamId,
        bodies: Vec<(Seq, Option<Message>)>,
        for_compaction: bool,
    ) {
        let current = self.replica.as_mut().filter(|replica| replica.stream() == stream);
        let Some(replica) = current else { return };
        if !for_compaction {
            replica.on_read(cx, &self.spec, bodies);
        } else if let Some(records) = &self.records
            && let Some((compaction, payloads)) = replica.on_compaction_read(bodies)
        {
            let (queue, inbox) = (self.spec.id, Arc::clone(&cx.inbox));
            records.relocate(payloads, move |positions| {
                let event = RaftEvent::Compacted { compaction, positions };
                inbox.post(Batch::single(Command::Raft { queue, stream, input: event }));
            });
        }
    }

    /// Continues work that waited for memory.
    pub(crate) fn resume(&mut self, cx: &mut ShardContext) {
        if let Some(replica) = &mut self.replica {
            replica.resume(cx, &self.spec);
            replica.start_compaction(cx, self.spec.id);
        }
    }

    /// Serves a body fetch from the leader.
    pub(crate) fn serve_bodies(&mut self, cx: &mut ShardContext, to: NodeId, seqs: Vec<Seq>) {
        // Without a replica, do not report the bodies as missing: it may still start.
        if let Some(replica) = &mut self.replica {
            replica.serve_bodies(cx, &self.spec, to, seqs);
        }
    }

    /// Reads a ready message without consuming it.
    pub(crate) fn peek(&self, cx: &ShardContext, peek: PeekRequest) {
        match &self.replica {
            Some(replica) => replica.peek(cx, self.spec.id, peek),
            None => peek.reply(Err(PeekError::NotLeader)),
        }
    }

    pub(crate) fn on_bodies_fetched(
        &mut self,
        cx: &mut ShardContext,
        from: NodeId,
        bodies: Vec<(Seq, FetchedBody)>,
    ) {
        if let Some(replica) = &mut self.replica {
            replica.on_bodies_fetched(cx, &self.spec, from, bodies);
        }
    }

    pub(crate) fn on_forward_result(&mut self, cx: &ShardContext, result: ForwardResult) {
        if let Some(replica) = &mut self.replica {
            replica.on_forward_result(cx, &self.spec, result);
        }
    }

    /// Sends buffered commands, proposals and responses at the end of a shard batch.
    pub(crate) fn flush(&mut self, cx: &mut ShardContext) {
        if self.spec.journal.is_some() {
            self.client.fail_requests_if_leaderless(&mut cx.outboxes);
        } else if self.home.is_some() {
            self.client.fail_all_if_leaderless(&mut cx.outboxes);
        } else if self.client.needs_leader() {
            cx.cluster.request_leader(self.spec.id);
        }
        let local = self.client.local_boot();
        if let Some(replica) = &mut self.replica {
            replica.poll(cx, &self.spec);
        }
        loop {
            let mut progressed = false;
            while let Some((leader, batch)) = self.client.next_batch() {
                progressed = true;
                if leader.node == local.node {
                    self.on_commands(cx, batch);
                } else {
                    cx.cluster.send_commands(leader.node, self.spec.id, batch);
                }
            }
            if let Some(replica) = &mut self.replica {
                while let Some(entry) = replica.next_proposal(cx.now) {
                    if !cx.cluster.propose(self.spec.id, entry.clone()) {
                        replica.on_proposal_rejected(entry);
                        break;
                    }
                }
                for (sender, response) in replica.take_responses() {
                    progressed = true;
                    if sender == local {
                        cx.pending_counters.confirmed +=
                            self.client.on_response(cx.now, &mut cx.outboxes, response);
                    } else {
                        cx.cluster.send_response(sender.node, &response);
                    }
                }
            }
            if !progressed {
                break;
            }
        }
        cx.discards.add_refused(&self.spec.settings, self.client.take_refused());
        if let (Some(replica), Some(records)) = (&mut self.replica, &self.records) {
            self.capacity.observe(cx.now, replica.machine().queue());
            let free = replica.take_free();
            if !free.is_empty() {
                records.release(&free);
            }
            replica.report_stats(cx);
        }
    }

    /// When [`Self::tick`] must be called next.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let machine = self.replica.as_ref().and_then(Replica::deadline);
        let publish = self
            .client
            .oldest_publish()
            .map(|since| Timestamp(since.0 + self.publish_timeout.0 + 1));
        let refused = self.replica.as_ref().filter(|replica| replica.has_rejected_entry());
        let proposal_retry = refused.map(|_| Timestamp(self.used_at.0 + PROPOSE_RETRY_DELAY.0));
        let reconnect_deadlines = self.reconnect_deadlines.values().copied();
        let client = self.client.deadline();
        let replica_retry = self.replica.as_ref().and_then(Replica::retry_deadline);
        machine
            .into_iter()
            .chain(replica_retry)
            .chain(publish)
            .chain(proposal_retry)
            .chain(client)
            .chain(reconnect_deadlines)
            .min()
    }

    /// Runs the timers that are due.
    pub(crate) fn tick(&mut self, cx: &ShardContext) {
        let now = cx.now;
        if let Some(replica) = &mut self.replica
            && replica.deadline().is_some_and(|deadline| deadline <= now)
        {
            replica.tick();
        }
        if let Some(replica) = &mut self.replica {
            replica.expire_retry_timers(now);
        }
        while let Some((&node, _)) =
            self.reconnect_deadlines.iter().find(|(_, deadline)| **deadline <= now)
        {
            self.reconnect_deadlines.remove(&node);
            self.on_node_lost(node);
        }
        self.used_at = now;
        self.client.tick(now);
        if self.is_home_disk_full(cx) {
            self.client.on_home_disk_full(now);
        }
        let cutoff = Timestamp(now.0.saturating_sub(self.publish_timeout.0));
        let refused = self.client.expire_publishes(cutoff);
        if refused > 0 {
            let reason = match self.client.leader() {
                None => "timed out waiting for the queue to have a leader",
                Some(_) => "timed out waiting for the queue leader to respond",
            };
            tracing::warn!(
                queue = %self.spec.name, vhost = %self.spec.vhost, refused,
                "publishes were refused: {reason}"
            );
        }
    }

    /// Whether the home node blocks publishers because its disk is full. Always `false` for a
    /// quorum queue, which continues on its other members.
    fn is_home_disk_full(&self, cx: &ShardContext) -> bool {
        let home = self.client.leader().filter(|_| self.home.is_some());
        home.is_some_and(|home| cx.cluster.is_disk_full(home.node))
    }

    /// Evicts cached bodies that are durable up to `lsn`, down to `cache_bytes`.
    pub(crate) fn on_synced(
        &mut self,
        cx: &mut ShardContext,
        lsn: journal::op::Lsn,
        cache_bytes: u64,
    ) {
        if let Some(replica) = &mut self.replica {
            replica.on_synced(lsn, cache_bytes);
            replica.report_stats(cx);
        }
    }

    /// Cleans up after the queue has been removed from the metadata.
    pub(crate) fn close(mut self, cx: &mut ShardContext) {
        if let Some(replica) = &mut self.replica {
            replica.count_deleted(cx, &self.spec);
        }
        self.remove_replica(cx);
        cx.pending_counters.confirmed += self.client.close(&mut cx.outboxes);
    }

    /// The queue's statistics, as known to this node.
    pub(crate) fn view(&self) -> QueueView {
        let Some(replica) = &self.replica else {
            return QueueView { last_used_at: self.used_at.0, ..QueueView::empty(self.spec.id) };
        };
        let (machine, queue) = (replica.machine(), replica.machine().queue());
        let (in_memory, in_memory_bytes) = replica.in_memory();
        let consumers = machine
            .subscriptions()
            .values()
            .map(|subscription| ConsumerView {
                id: subscription.consumer,
                connection: subscription.connection,
                channel: subscription.channel,
                tag: subscription.tag.clone(),
                no_ack: subscription.acks.no_ack(),
                exclusive: subscription.exclusive,
                prefetch: match subscription.flow {
                    Flow::Prefetch(count) => count,
                    Flow::Granted => 0,
                },
                arguments: subscription.arguments.clone(),
                user: subscription.user.as_str().into(),
                timeout: subscription
                    .timeout
                    .or(self.spec.settings.consumer_timeout)
                    .map(|timeout| timeout.0),
            })
            .collect();
        QueueView {
            in_memory,
            in_memory_bytes,
            capacity: self.capacity,
            is_leaderless: self.is_leaderless(),
            machine_version: Some(machine.version()),
            commit_latency: replica.commit_latency(),
            active_consumer: queue.active_consumer(),
            term: self.leader_term(),
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            counters: replica.counters(),
            last_used_at: self.used_at.max(machine.timestamp()).0,
            ..QueueView::from_state_machine(self.spec.id, queue, consumers)
        }
    }

    /// Whether this node's replica has applied entries and knows of no leader.
    pub(crate) fn is_leaderless(&self) -> bool {
        let has_state = self.replica.as_ref().is_some_and(|replica| !replica.machine().is_new());
        has_state && self.client.leader().is_none()
    }

    /// The current term if this node is the leader.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.replica.as_ref().and_then(Replica::leader_term)
    }
}

/// The Raft group ID, which defaults to the queue ID.
fn group_id(queue: QueueId, member: &Member) -> GroupId {
    if member.group == 0 { queue.into() } else { GroupId(member.group) }
}

/// The node that serves a classic queue, if reachable: its home node or the active node of its
/// journal pair.
fn home_leader(spec: &QueueSpec, cx: &ShardContext) -> Option<Leader> {
    if spec.quorum.is_some() {
        return None;
    }
    let Some(owner) = &spec.journal else {
        let home = cx.cluster.boot_of(spec.home)?;
        return Some(Leader { node: home.node, term: home.boot });
    };
    let served = owner.active_node?;
    // A different boot of that node has not claimed the journal.
    let is_connected = cx.cluster.boot_of(served.node) == Some(served);
    is_connected.then_some(Leader { node: served.node, term: owner.term })
}

fn start_replica(cx: &ShardContext, spec: &QueueSpec, member: Member) -> Replica {
    let (queue, stream, group) = (spec.id, member.stream, group_id(spec.id, &member));
    let body_index = Arc::default();
    let shards = Arc::clone(&cx.shards);
    let stage = member.stage;
    let member = RaftAdapter::new(queue, stream, shards, Arc::clone(&body_index));
    let (initial_members, initial_leader) = (spec.initial_members(), spec.initial_leader);
    let replica_spec = ReplicaSpec { stream, stage, group, initial_members, initial_leader };
    cx.cluster.start_replica(queue, Arc::new(member), replica_spec);
    Replica::new(stream, body_index)
}
