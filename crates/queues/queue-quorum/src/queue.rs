//! A replicated queue on one node: the proxy for local connections and, on a member, the replica.

mod send_limit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use metadata::objects::member::{Member, initial_members};
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_core::queue::Queue;
use queue_shard::browse::{BrowseBatch, BrowseRequest};
use queue_shard::capacity::ConsumerCapacity;
use queue_shard::command::{Batch, Command, InternalEvent, QueueOp, ShardEvent};
use queue_shard::context::ShardContext;
use queue_shard::rpc::client::{Leader, QueueClient, Waiter};
use queue_shard::rpc::command::{CommandRequest, QueueCommand, read_query};
use queue_shard::rpc::proxy::QueueProxy;
use queue_shard::rpc::queues::RpcQueue;
use queue_shard::rpc::response::{QueueEvent, QueueResponse, Reply};
use queue_shard::rpc::version::FormatError;
use queue_shard::settings::TypeSettings;
use queue_shard::spec::{Placement, QueueSpec};
use queue_shard::view::QueueView;
use raft::api::{BodyRecords, CommittedEntry, Role, UnreadableRecord};
use raft::group::GroupId;
use raft::records::GroupRecords;
use stream_core::log::StreamLog;
use tokio::sync::oneshot;

use self::send_limit::SendLimit;
use crate::body_fetch::FetchedBody;
use crate::key_quota::{self, KeyUsage};
use crate::raft_adapter::RaftAdapter;
use crate::replica::compaction::Compaction;
use crate::replica::read::ReadResult;
use crate::replica::stream::{StreamRead, StreamSelection};
use crate::replica::{Group, Replica};
use crate::replica_host::{ReplicaHost, ReplicaSpec};
use crate::stream::StreamEvent;

/// The [`QueueOp::Internal`] events of a quorum queue or stream.
#[derive(Debug)]
pub enum QuorumEvent {
    /// Input from the Raft host for the local replica identified by `keyspace`.
    Raft { keyspace: KeyspaceId, input: RaftEvent },
    /// A node has announced that it leads the queue.
    LeaderAnnounced { leader: Leader },
    /// The previous leader reports that another node leads the queue in this term.
    LeaderReplaced { term: u64 },
    /// A journal read for the queue has completed. With `compact`, the bodies are to be
    /// rewritten as separate records.
    BodiesRead { keyspace: KeyspaceId, bodies: Vec<(Seq, ReadResult)>, compact: bool },
    /// The deduplication window must shrink to `keep` keys.
    KeyQuotaExceeded { keep: u32 },
    /// Some bodies of a browsed batch could not be read locally.
    BrowseIncomplete { request: BrowseRequest, batch: BrowseBatch },
    /// The leader of the queue requests bodies from the local replica.
    ServeBodies { to: NodeId, seqs: Vec<Seq> },
    /// Another replica's response to `ServeBodies`.
    BodiesFetched { from: NodeId, bodies: Vec<(Seq, FetchedBody)> },
    /// Handled by the stream that wraps the queue.
    Stream(StreamEvent),
}

impl InternalEvent for QuorumEvent {}

/// An event from the Raft host for the local replica.
#[derive(Debug)]
pub enum RaftEvent {
    /// The replica has started. Carries the handle to its journal records.
    Started(GroupRecords),
    /// Entries to apply, in log order.
    Committed(Vec<CommittedEntry>),
    /// The replica has become leader or follower.
    Role(Role),
    /// Requests the encoded state.
    Snapshot(oneshot::Sender<Bytes>),
    /// Replaces the state. `records` hold its message bodies.
    InstallSnapshot { state: Bytes, records: BodyRecords, done: oneshot::Sender<()> },
    /// A snapshot transfer needs the bodies of an unreadable record.
    FetchBodies { record: UnreadableRecord, reply_to: oneshot::Sender<Vec<(u64, Bytes)>> },
    /// The log has been purged up to and including this index.
    Purged(u64),
    /// See [`raft::api::StateMachine::on_bodies_restored`].
    BodiesRestored(Vec<(u64, Seq)>),
    /// The messages relocated by a compaction are durable at `positions`.
    Compacted { compaction: Compaction, positions: Vec<Seq> },
    /// The Raft membership has changed.
    Members { voters: Vec<NodeId>, learners: Vec<NodeId> },
    /// The Raft group has failed with this error.
    Failed(String),
}

/// How often the queue checks for the disk space or the metadata that it waits for.
const POLL_INTERVAL: Millis = Millis(100);

/// Connects the client and the optional local replica of a queue to their shard.
#[derive(Debug)]
pub struct QuorumQueue {
    proxy: QueueProxy,
    host: Arc<dyn ReplicaHost>,
    send_limit: SendLimit,
    /// `None` if this node is not a member.
    replica: Option<Replica>,
    capacity: ConsumerCapacity,
    key_usage: KeyUsage,
    /// Nodes that exceeded their grace period and have not reconnected.
    lost_nodes: BTreeSet<NodeId>,
    /// Nodes with consumers or unsettled messages that were disconnected when this node became
    /// leader, and when the grace period of each ends.
    reconnect_deadlines: BTreeMap<NodeId, Timestamp>,
}

impl QuorumQueue {
    /// The local member's copy of a stream; `None` if this node has none, or the stream is unused.
    pub fn stream_log(&self) -> Option<&StreamLog> {
        self.replica.as_ref()?.machine().stream()
    }

    /// Selects a few hundred kilobytes of a stream from `offset` on.
    pub fn select_from(&self, offset: u64) -> StreamSelection {
        self.replica.as_ref().map_or_default(|replica| replica.select_from(offset))
    }

    /// Reads the messages that have just been selected, and calls `on_read` on another
    /// thread. Returns `false` without reading if this node is not a member, or if memory is short;
    /// [`QueueOp::Resume`] then follows when it is available.
    pub fn read_stream(
        &mut self,
        cx: &mut ShardContext,
        selection: StreamSelection,
        on_read: impl FnOnce(StreamRead) + Send + 'static,
    ) -> bool {
        let id = self.proxy.spec.id;
        self.replica.as_mut().is_some_and(|replica| replica.read_stream(cx, id, selection, on_read))
    }

    /// Describes the local replica, if this node is a member.
    fn replica_spec(&self) -> Option<ReplicaSpec> {
        let (spec, local_id) = (&self.proxy.spec, self.proxy.client.local_boot().node);
        let Placement::Quorum { members, initial_leader } = &spec.placement else { return None };
        let member = members.iter().find(|member| member.node == local_id)?;
        Some(ReplicaSpec {
            vhost: Arc::clone(&spec.vhost),
            name: Arc::clone(&spec.name),
            keyspace: member.keyspace,
            stage: member.stage,
            is_only_member: members.len() == 1,
            group: group_id(spec.id, member),
            initial_members: initial_members(members),
            initial_leader: *initial_leader,
            settings: spec.settings.clone(),
        })
    }

    /// Starts the local replica if this node is a member.
    fn start_replica(&mut self, cx: &ShardContext) {
        let Some(spec) = self.replica_spec() else { return };
        let (id, keyspace, body_index) = (self.proxy.spec.id, spec.keyspace, Arc::default());
        let shards = Arc::clone(&cx.shards);
        let adapter = RaftAdapter {
            queue: id,
            vhost: Arc::clone(&spec.vhost),
            name: Arc::clone(&spec.name),
            keyspace,
            is_stream_queue: matches!(spec.settings, TypeSettings::Stream(_)),
            is_unordered: matches!(
                spec.settings,
                TypeSettings::Delay(_) | TypeSettings::Retained(_)
            ),
            shards,
            body_index: Arc::clone(&body_index),
        };
        self.host.start_replica(id, Arc::new(adapter), spec);
        let replica = Replica::new(keyspace, body_index).with_ack_delay(cx.ack_delay);
        self.replica = Some(replica.with_entry_limit(self.host.send_budget().capacity()));
    }

    /// Applies changed settings or membership.
    fn configure(&mut self, cx: &mut ShardContext, spec: QueueSpec) {
        let keyspace = self.replica.as_ref().map(Replica::keyspace);
        let old_group = self.replica_spec().map(|member| member.group);
        self.proxy.configure(spec);
        let member = self.replica_spec();
        if keyspace != member.as_ref().map(|member| member.keyspace) {
            self.remove_replica(cx);
            self.start_replica(cx);
        } else if let Some(member) = member
            && old_group != Some(member.group)
        {
            self.host.change_group(self.proxy.spec.id, member);
        }
        if let Some(replica) = &mut self.replica {
            replica.configure(&self.proxy.spec);
        }
    }

    /// Stops the local replica and deletes its data from the journal.
    fn remove_replica(&mut self, cx: &mut ShardContext) {
        let Some(mut replica) = self.replica.take() else { return };
        let local = self.proxy.client.local_boot().node;
        replica.close(cx);
        self.forget_leader_if(cx, |leader| leader.node == local);
        self.host.delete_replica(self.proxy.spec.id, replica.keyspace());
    }

    /// Makes commands wait for the next leader if the current one `is_gone`.
    fn forget_leader_if(&mut self, cx: &mut ShardContext, is_gone: impl FnOnce(Leader) -> bool) {
        if self.proxy.client.leader().is_some_and(is_gone) {
            self.proxy.client.set_leader(cx.now, &mut cx.outboxes, None);
        }
    }

    /// Handles command batches addressed to this node as the leader. Their sender resends those for
    /// another term, which may be meant for the queue before its conversion.
    fn on_commands(&mut self, cx: &ShardContext, request: Bytes) {
        let request = CommandRequest::decode(request);
        if let Some(query) = request.as_ref().ok().and_then(|it| read_query(&it.batches)) {
            return self.on_query(cx, query);
        }
        let Some(replica) = &mut self.replica else { return };
        if request.as_ref().is_ok_and(|it| Some(it.term) != replica.leader_term()) {
            return;
        }
        let result = request.and_then(|it| replica.on_commands(it.batches));
        if let Err(error) = result {
            tracing::error!(queue = %self.proxy.spec.name, vhost = %self.proxy.spec.vhost, %error,
                "dropping a malformed command batch");
        }
    }

    /// On the leader, answers a query once a majority has confirmed the leadership, or declines it.
    fn on_query(
        &mut self,
        cx: &ShardContext,
        (to, number, command): (NodeBoot, u64, QueueCommand),
    ) {
        let (Some(term), Some(replica)) = (self.leader_term(), &mut self.replica) else { return };
        let reply = replica.query(cx.now, &self.proxy.spec, to, &command);
        self.proxy.used_at = cx.now;
        let (host, shards) = (Arc::clone(&self.host), Arc::clone(&cx.shards));
        let (queue, boot) = (self.proxy.spec.id, to.boot);
        runtime::task::spawn(async move {
            let is_leader = reply.is_some() && host.confirm_leadership(queue, term).await;
            let reply = reply.filter(|_| is_leader).unwrap_or(Reply::Lost);
            let events = vec![QueueEvent::Reply { number, reply }];
            let response =
                QueueResponse { queue, term, boot, first: 0, up_to: 0, expected: 0, events };
            if to == host.local_boot() {
                shards.post(queue, Batch::single(Command::response(response)));
            } else {
                host.send_response(to.node, &response);
            }
        });
    }

    fn send_to_leader(&mut self, cx: &ShardContext, leader: Leader, request: Bytes) {
        if leader.node == self.proxy.client.local_boot().node {
            self.on_commands(cx, request);
        } else {
            self.host.send_commands(leader.node, self.proxy.spec.id, request);
        }
    }

    /// Handles a node connecting, which may make the queue reachable again.
    fn on_node_up(&mut self, node: NodeBoot) {
        self.lost_nodes.remove(&node.node);
        self.reconnect_deadlines.remove(&node.node);
        if let Some(replica) = &mut self.replica {
            replica.on_node_up(node);
        }
    }

    /// Removes the consumers of a node whose grace period has ended. The command is proposed now,
    /// or when this node becomes leader.
    fn on_node_timed_out(&mut self, node: NodeId) {
        self.lost_nodes.insert(node);
        if let Some(replica) = &mut self.replica {
            replica.on_node_lost(node);
        }
    }

    /// Takes over after an election. Checks whether nodes with consumers or unsettled messages have
    /// restarted or disconnected, and then announces this node to the others.
    fn become_leader(&mut self, cx: &mut ShardContext, term: u64) {
        let Some(replica) = &mut self.replica else { return };
        replica.become_leader(term, &self.proxy.spec);
        if !cx.cluster.has_current_metadata() {
            replica.withhold_settings();
        }
        replica.request_removal(cx, self.proxy.spec.id);
        let leader = Leader { node: self.proxy.client.local_boot().node, term };
        self.proxy.client.set_leader(cx.now, &mut cx.outboxes, Some(leader));
        self.reconnect_deadlines.clear();
        for node in replica.machine().nodes() {
            match self.host.boot_of(node) {
                Some(boot) => replica.on_node_up(boot),
                None if self.lost_nodes.contains(&node) || self.host.is_presumed_down(node) => {
                    replica.on_node_lost(node);
                }
                None => {
                    let deadline = Timestamp(cx.now.0 + self.host.node_loss_timeout().0);
                    self.reconnect_deadlines.insert(node, deadline);
                }
            }
        }
        self.host.announce_leader(self.proxy.spec.id, leader);
    }

    /// Handles an event from the Raft host. Those for an earlier replica, which had another
    /// `keyspace`, are ignored.
    fn on_raft_event(&mut self, cx: &mut ShardContext, keyspace: KeyspaceId, event: RaftEvent) {
        let current = self.replica.as_mut().filter(|replica| replica.keyspace() == keyspace);
        let Some(replica) = current else { return };
        let (host, spec) = (&*self.host, &self.proxy.spec);
        match event {
            RaftEvent::Started(records) => replica.group.records = Some(records),
            RaftEvent::Committed(entries) => {
                if let Err(error) = replica.on_committed(cx, spec, entries) {
                    report_format_error(spec, &replica.group, error);
                    // The state is now stale, so the replica must neither lead nor produce
                    // snapshots.
                    host.halt_replica(spec.id);
                }
            }
            RaftEvent::Role(Role::Leader { term }) => self.become_leader(cx, term),
            RaftEvent::Role(Role::Follower { term, leader }) => {
                replica.step_down();
                // A leader announces itself when it is ready. Raft's view of the leader is a
                // fallback in case that message is lost.
                self.proxy.client.set_leader_hint(cx.now, leader.map(|node| Leader { node, term }));
                let local = self.proxy.client.local_boot().node;
                self.forget_leader_if(cx, |current| {
                    current.term < term || (current.term == term && current.node == local)
                });
            }
            RaftEvent::Snapshot(reply_to) => replica.snapshot(reply_to),
            RaftEvent::InstallSnapshot { state, records, done } => {
                match replica.install_snapshot(cx, state, &records) {
                    Ok(()) => queue_shard::command::send_reply(done, ()),
                    // Dropping the reply channel stops the group.
                    Err(error) => report_format_error(spec, &replica.group, error),
                }
            }
            RaftEvent::FetchBodies { record, reply_to } => {
                replica.fetch_for_transfer(&record, reply_to);
            }
            RaftEvent::BodiesRestored(records) => replica.on_bodies_restored(&records),
            RaftEvent::Purged(index) => replica.on_purged(cx, spec.id, index),
            RaftEvent::Compacted { compaction, positions } => {
                replica.on_compaction_stored(cx, spec.id, &compaction, &positions);
            }
            RaftEvent::Members { voters, learners } => {
                (replica.group.voters, replica.group.learners) = (voters, learners);
            }
            RaftEvent::Failed(error) => {
                tracing::error!(queue = %spec.name, vhost = %spec.vhost, error,
                    "quorum queue replica failed");
                replica.step_down();
            }
        }
    }

    /// Sends the client's batches to the leader. Returns whether there were any.
    fn send_batches(&mut self, cx: &ShardContext) -> bool {
        // The window comes first, because a publish that has been sent can no longer be held.
        if self.proxy.client.has_never_sent_commands() {
            self.send_limit.apply(cx, &*self.host, &mut self.proxy);
        }
        let mut has_sent = false;
        while let Some((leader, batch)) = self.proxy.client.next_batch() {
            has_sent = true;
            self.send_to_leader(cx, leader, batch);
        }
        has_sent
    }

    /// On the leader, proposes the waiting commands and sends the responses. Returns whether there
    /// were any responses.
    fn propose_and_respond(&mut self, cx: &mut ShardContext) -> bool {
        let Some(replica) = &mut self.replica else { return false };
        if replica.withholds_settings() && cx.cluster.has_current_metadata() {
            replica.release_settings(&self.proxy.spec);
        }
        // A change of the metadata reaches the settings before it is published to the host.
        replica.follow_cluster_version(|| {
            self.host.cluster_version().max(self.proxy.spec.settings.version())
        });
        while let Some(entry) = replica.next_proposal(cx.now) {
            if !self.host.propose(self.proxy.spec.id, entry.clone()) {
                replica.on_proposal_rejected(entry);
                break;
            }
        }
        let responses = replica.take_responses(cx.now);
        let has_responses = !responses.is_empty();
        for (sender, response) in responses {
            if sender == self.proxy.client.local_boot() {
                self.proxy.client.on_response(cx.now, &mut cx.outboxes, response);
            } else {
                self.host.send_response(sender.node, &response);
            }
        }
        has_responses
    }

    /// Releases journal records, and reports the queue's statistics and use of memory to the node.
    /// These steps are independent of each other.
    fn report_usage(&mut self, cx: &mut ShardContext) {
        self.send_limit.charge(cx, &self.proxy);
        for command in self.proxy.client.take_refused() {
            cx.discard_refused(&self.proxy.spec, command.message());
        }
        if let Some(replica) = self.replica.as_mut().filter(|it| it.group.records.is_some()) {
            let machine = replica.machine();
            let waiting = machine.queue().map_or(0, Queue::ready_count);
            self.capacity.observe(cx.now, machine.subscriptions().len(), waiting);
            replica.release_records();
            replica.report_stats(cx);
        }
        let keys = self.replica.as_ref().map_or(0, |replica| replica.machine().window_key_count());
        self.key_usage.report(cx, self.proxy.spec.id, keys);
    }

    /// When [`Self::tick`] must be called next.
    fn next_deadline(&self, cx: &ShardContext) -> Option<Timestamp> {
        // A rejected proposal is retried shortly after `used_at`. Each tick advances that time,
        // which spaces the retries.
        let replica = self.replica.as_ref().and_then(|it| it.next_deadline(self.proxy.used_at));
        let is_waiting = self.proxy.client.is_holding_publishes()
            || self.replica.as_ref().is_some_and(Replica::withholds_settings);
        let poll = is_waiting.then(|| cx.now + POLL_INTERVAL);
        let deadlines = [replica, self.proxy.next_deadline(cx), poll];
        deadlines.into_iter().flatten().chain(self.reconnect_deadlines.values().copied()).min()
    }

    /// Runs the timers that are due.
    fn tick(&mut self, cx: &ShardContext) {
        if let Some(replica) = &mut self.replica {
            replica.run_timers(cx.now);
        }
        let expired = self.reconnect_deadlines.extract_if(.., |_, deadline| *deadline <= cx.now);
        for (node, _) in expired.collect::<Vec<_>>() {
            self.on_node_timed_out(node);
        }
        // This comes first, so that publishes that wait for disk space do not time out.
        send_limit::restart_publish_timeout(cx, &*self.host, &mut self.proxy);
        self.proxy.tick(cx, &*self.host);
    }

    /// Whether this node's replica has applied entries and knows of no leader.
    fn is_leaderless(&self) -> bool {
        let has_state = self.replica.as_ref().is_some_and(|replica| !replica.machine().is_new());
        has_state && self.proxy.client.leader().is_none()
    }

    /// The current term if this node is the leader.
    fn leader_term(&self) -> Option<u64> {
        self.replica.as_ref().and_then(Replica::leader_term)
    }
}

impl RpcQueue for QuorumQueue {
    type Cluster = dyn ReplicaHost;
    type Event = QuorumEvent;

    fn accepts(spec: &QueueSpec, _: NodeId) -> bool {
        spec.placement.is_group() && !matches!(spec.settings, TypeSettings::Stream(_))
    }

    fn open(cx: &ShardContext, host: Arc<dyn ReplicaHost>, spec: QueueSpec) -> Self {
        let leader = host.leader_of(spec.id);
        let mut queue = Self {
            proxy: QueueProxy::new(spec, host.local_boot(), leader, cx.now),
            send_limit: SendLimit::new(&*host),
            key_usage: KeyUsage::default(),
            host,
            replica: None,
            capacity: ConsumerCapacity::default(),
            lost_nodes: BTreeSet::new(),
            reconnect_deadlines: BTreeMap::new(),
        };
        queue.start_replica(cx);
        queue
    }

    fn proxy(&mut self) -> &mut QueueProxy {
        &mut self.proxy
    }

    fn into_client(self) -> QueueClient {
        self.proxy.client
    }

    fn handle(&mut self, cx: &mut ShardContext, op: QueueOp) {
        match (op, &mut self.replica) {
            (QueueOp::Request(command, reply_to), _) => {
                match self.proxy.client.query_target(&command) {
                    Some(leader) => {
                        let request =
                            self.proxy.client.query(cx.now, command, Waiter::Reply(reply_to));
                        self.send_to_leader(cx, leader, request);
                    }
                    None => self.proxy.handle(cx, QueueOp::Request(command, reply_to)),
                }
            }
            (QueueOp::Configure(spec), _) => self.configure(cx, *spec),
            (QueueOp::RemoteCommands { batch }, _) => self.on_commands(cx, batch),
            (QueueOp::Browse(request), Some(replica)) => {
                // The client can learn of a new leader before the local replica steps down.
                if self.proxy.client.leader().map(|leader| leader.term) == replica.leader_term() {
                    replica.browse(cx, &self.proxy.spec, request);
                }
            }
            (QueueOp::Unacknowledged(request), Some(replica)) => {
                replica.list_unacknowledged(cx, *request);
            }
            (QueueOp::Groups(request), Some(replica)) => replica.read_groups(cx, *request),
            (QueueOp::Tick, _) => self.tick(cx),
            (QueueOp::DeadLettered { result }, Some(replica)) => {
                replica.on_forward_result(cx, &self.proxy.spec, result);
            }
            (QueueOp::Resume, Some(replica)) => {
                replica.resume(cx, &self.proxy.spec);
                replica.start_compaction(cx, self.proxy.spec.id);
            }
            (op, _) => self.proxy.handle(cx, op),
        }
    }

    fn on_event(&mut self, cx: &mut ShardContext, event: QuorumEvent) {
        let spec = &self.proxy.spec;
        match (event, &mut self.replica) {
            (QuorumEvent::Raft { keyspace, input }, _) => self.on_raft_event(cx, keyspace, input),
            (QuorumEvent::LeaderAnnounced { leader }, _) => {
                if self.proxy.client.leader().is_none_or(|current| current.term <= leader.term) {
                    self.proxy.client.set_leader(cx.now, &mut cx.outboxes, Some(leader));
                }
            }
            (QuorumEvent::LeaderReplaced { term }, _) => {
                self.forget_leader_if(cx, |current| current.term < term);
            }
            (QuorumEvent::KeyQuotaExceeded { keep }, _) => {
                key_quota::shrink_window(cx, &mut self.proxy, keep);
            }
            (QuorumEvent::BodiesRead { keyspace, bodies, compact }, replica) => {
                cx.bodies_loaded = true;
                match replica.as_mut().filter(|replica| replica.keyspace() == keyspace) {
                    Some(replica) if compact => replica.on_compaction_read(cx, spec, bodies),
                    Some(replica) => replica.on_read(cx, &*self.host, spec, bodies),
                    None => {}
                }
            }
            (QuorumEvent::ServeBodies { to, seqs }, Some(replica)) => {
                replica.serve_bodies(cx, Arc::clone(&self.host), spec, to, seqs);
            }
            (QuorumEvent::BodiesFetched { from, bodies }, Some(replica)) => {
                replica.on_bodies_fetched(cx, &*self.host, spec, from, bodies);
            }
            (QuorumEvent::BrowseIncomplete { request, batch }, Some(replica)) => {
                replica.fetch_for_browse(request, batch);
            }
            // Do not report requested bodies as missing: a replica may still start.
            (QuorumEvent::ServeBodies { .. } | QuorumEvent::BodiesFetched { .. }, None)
            | (QuorumEvent::BrowseIncomplete { .. } | QuorumEvent::Stream(_), _) => {}
        }
    }

    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent) {
        match event {
            ShardEvent::NodeUp(node) => self.on_node_up(node),
            ShardEvent::NodeDisconnected(node) => self.forget_leader_if(cx, |it| it.node == node),
            ShardEvent::NodeTimedOut(node) => self.on_node_timed_out(node),
        }
    }

    fn flush(&mut self, cx: &mut ShardContext) -> Option<Timestamp> {
        if self.proxy.client.needs_leader() {
            self.host.request_leader(self.proxy.spec.id);
        }
        // Polling produces deliveries and commands, which must be sent in this flush.
        if let Some(replica) = &mut self.replica {
            replica.poll(cx, &*self.host, &self.proxy.spec);
        }
        // On the leader, the client and the replica feed each other: a response can open the send
        // window or cause acknowledgements. No later event would flush those.
        loop {
            let has_sent = self.send_batches(cx);
            let has_responded = self.propose_and_respond(cx);
            if !has_sent && !has_responded {
                break;
            }
        }
        // A local leader steps down by itself when it loses its majority.
        let (timeout, is_leader) = (self.host.node_loss_timeout(), self.leader_term().is_some());
        // The `Cancel` commands that this submits can wait for the next flush, at the next check at
        // the latest: the sessions are told at once, and the client requeues any later delivery.
        let next_cut_off_check = self.proxy.cancel_if_cut_off(cx, timeout, is_leader);
        // Usage and deadlines come last, because the steps above change them.
        self.report_usage(cx);
        self.next_deadline(cx).into_iter().chain(next_cut_off_check).min()
    }

    fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64) {
        if let Some(replica) = &mut self.replica {
            replica.evict_synced(cx.durable_lsn, max_bytes);
            replica.report_stats(cx);
        }
    }

    fn close(mut self, cx: &mut ShardContext) {
        if let Some(replica) = &mut self.replica {
            replica.count_deleted(cx, &self.proxy.spec);
        }
        self.remove_replica(cx);
        self.key_usage.report(cx, self.proxy.spec.id, 0);
        self.proxy.client.close(&mut cx.outboxes);
        self.host.forget_queue(self.proxy.spec.id);
    }

    fn wants_messages(&self) -> Option<bool> {
        self.leader_term()?;
        Some(self.replica.as_ref()?.machine().queue()?.wants_messages())
    }

    fn reports_stats(&self) -> bool {
        self.leader_term().is_some() || self.is_leaderless()
    }

    fn view(&self, cx: &ShardContext) -> QueueView {
        let Some(replica) = &self.replica else { return self.proxy.view() };
        QueueView {
            capacity: self.capacity,
            is_leaderless: self.is_leaderless(),
            head_timestamp: replica.head_timestamp(cx),
            last_used_at: self.proxy.used_at.max(replica.machine().timestamp()).0,
            ..replica.view(&self.proxy.spec)
        }
    }
}

/// Must precede the stop of the Raft group, which would otherwise request a replacement.
fn report_format_error(spec: &QueueSpec, group: &Group, error: FormatError) {
    if let (FormatError::UnsupportedVersion { .. }, Some(records)) = (error, &group.records) {
        records.mark_needs_upgrade();
        tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
            "halting the local quorum queue member, which keeps its data and is not replaced; \
             upgrade this node");
    } else {
        tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
            "failed to decode replicated state; stopping the replica");
    }
}

/// The group address, which defaults to the queue ID.
fn group_id(queue: QueueId, member: &Member) -> GroupId {
    if member.group == 0 { queue.into() } else { GroupId(member.group) }
}
