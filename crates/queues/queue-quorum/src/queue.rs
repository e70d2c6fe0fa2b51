//! A replicated queue on one node: the proxy for local connections and, on a member, the replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use client_api::request::Flow;
use metadata::objects::member::{Member, initial_members};
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_core::queue::Queue;
use queue_shard::browse::{BrowseBatch, BrowseRequest};
use queue_shard::capacity::ConsumerCapacity;
use queue_shard::command::{Batch, Command, InternalEvent, QueueOp, ShardEvent};
use queue_shard::context::ShardContext;
use queue_shard::forwarder::Admission;
use queue_shard::rpc::client::{Leader, Waiter};
use queue_shard::rpc::command::{CommandRequest, QueueCommand};
use queue_shard::rpc::proxy::QueueProxy;
use queue_shard::rpc::queues::RpcQueue;
use queue_shard::rpc::version::FormatError;
use queue_shard::settings::TypeSettings;
use queue_shard::spec::{Placement, QueueSpec};
use queue_shard::view::{ConsumerView, QueueView};
use raft::api::{BodyRecords, CommittedEntry, Role, UnreadableRecord};
use raft::group::GroupId;
use raft::records::GroupRecords;
use runtime::memory::Reservation;
use stream_core::log::StreamLog;
use tokio::sync::oneshot;

use crate::body_fetch::FetchedBody;
use crate::key_quota::{self, KeyUsage};
use crate::raft_adapter::RaftAdapter;
use crate::replica::Replica;
use crate::replica::compaction::Compaction;
use crate::replica::read::ReadResult;
use crate::replica::stream::{StreamRead, StreamSelection};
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

/// Delay before an entry that the Raft host did not accept is proposed again.
const PROPOSE_RETRY_DELAY: Millis = Millis(5);

/// How often the queue checks for the disk space that it waits for.
const POLL_INTERVAL: Millis = Millis(100);
/// A queue may always have this fraction of the node's send budget in flight.
const MIN_WINDOW_DIVISOR: u64 = 128;
/// On a full journal, forwarded messages may use this fraction of the send budget.
const FULL_JOURNAL_WINDOW_DIVISOR: u64 = 8;

/// Connects the client and the optional local replica of a queue to their shard.
#[derive(Debug)]
pub struct QuorumQueue {
    proxy: QueueProxy,
    host: Arc<dyn ReplicaHost>,
    /// This queue's part of [`ReplicaHost::send_budget`].
    in_flight: Reservation,
    /// Paces forwarded messages while a member has a full journal.
    admission: Option<Box<Admission>>,
    replica: Option<Replica>,
    records: Option<GroupRecords>,
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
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
        self.replica.as_ref().map(|replica| replica.select_from(offset)).unwrap_or_default()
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
        self.records = None;
        (self.voters, self.learners) = (Vec::new(), Vec::new());
        if self.proxy.client.leader().is_some_and(|leader| leader.node == local) {
            self.proxy.client.set_leader(cx.now, &mut cx.outboxes, None);
        }
        self.host.delete_replica(self.proxy.spec.id, replica.keyspace());
    }

    /// Handles command batches addressed to this node as the leader. Their term does not matter,
    /// because the log deduplicates them across terms.
    fn on_commands(&mut self, request: Bytes) {
        let Some(replica) = &mut self.replica else { return };
        let result = CommandRequest::decode(request).and_then(|it| replica.on_commands(it.batches));
        if let Err(error) = result {
            tracing::error!(queue = %self.proxy.spec.name, vhost = %self.proxy.spec.vhost, %error,
                "dropping a malformed command batch");
        }
    }

    /// Handles a node connecting, which may make the queue reachable again.
    fn on_node_up(&mut self, node: NodeBoot) {
        self.lost_nodes.remove(&node.node);
        self.reconnect_deadlines.remove(&node.node);
        if let Some(replica) = &mut self.replica {
            replica.on_node_up(node);
        }
        self.upgrade_machine_version();
    }

    /// Handles a node disconnecting. If it was the leader, commands wait for the next leader.
    fn on_node_disconnected(&mut self, cx: &mut ShardContext, node: NodeId) {
        if self.proxy.client.leader().is_some_and(|leader| leader.node == node) {
            self.proxy.client.set_leader(cx.now, &mut cx.outboxes, None);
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

    /// After an election, checks whether nodes with consumers or unsettled messages have restarted
    /// or disconnected.
    fn check_holder_nodes(&mut self, cx: &ShardContext) {
        let Some(replica) = &mut self.replica else { return };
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
    }

    /// On the leader, upgrades to the newest state machine version that all members support.
    fn upgrade_machine_version(&mut self) {
        if self.leader_term().is_none() {
            return;
        }
        let members = self.voters.iter().chain(&self.learners);
        // `None`, for a member that has not announced a version, is the minimum.
        let lowest = members.map(|node| self.host.max_machine_version(*node)).min();
        if let Some(replica) = &mut self.replica {
            replica.upgrade_machine_version(lowest.flatten().unwrap_or_default());
        }
    }

    /// Handles an event from the Raft host. If this node has just become leader, returns the leader
    /// to announce to all nodes.
    ///
    /// Events for an earlier replica, identified by `keyspace`, are ignored.
    fn on_raft_event(
        &mut self,
        cx: &mut ShardContext,
        keyspace: KeyspaceId,
        event: RaftEvent,
    ) -> Option<Leader> {
        let replica = self.replica.as_mut().filter(|replica| replica.keyspace() == keyspace)?;
        match event {
            RaftEvent::Started(records) => self.records = Some(records),
            RaftEvent::Committed(entries) => {
                if replica.stop_reason().is_none()
                    && let Err(error) = replica.on_committed(cx, &self.proxy.spec, entries)
                {
                    self.report_format_error(error);
                    // The state is now stale, so the replica must neither lead nor produce
                    // snapshots.
                    self.host.halt_replica(self.proxy.spec.id);
                }
            }
            RaftEvent::Role(Role::Leader { term }) => {
                replica.become_leader(term, &self.proxy.spec);
                replica.request_removal(cx, self.proxy.spec.id);
                let leader = Leader { node: self.proxy.client.local_boot().node, term };
                self.proxy.client.set_leader(cx.now, &mut cx.outboxes, Some(leader));
                self.check_holder_nodes(cx);
                self.upgrade_machine_version();
                return Some(leader);
            }
            RaftEvent::Role(Role::Follower { term, leader }) => {
                replica.step_down();
                // A leader announces itself when it is ready. Raft's view of the leader is a
                // fallback in case that message is lost.
                self.proxy.client.set_leader_hint(cx.now, leader.map(|node| Leader { node, term }));
                let local = self.proxy.client.local_boot().node;
                let is_stale = |current: Leader| {
                    current.term < term || (current.term == term && current.node == local)
                };
                if self.proxy.client.leader().is_some_and(is_stale) {
                    self.proxy.client.set_leader(cx.now, &mut cx.outboxes, None);
                }
            }
            RaftEvent::Snapshot(reply_to) => replica.snapshot(reply_to),
            RaftEvent::InstallSnapshot { state, records, done } => {
                match replica.install_snapshot(cx, state, &records) {
                    Ok(()) => queue_shard::command::send_reply(done, ()),
                    // Dropping the reply channel stops the group.
                    Err(error) => self.report_format_error(error),
                }
            }
            RaftEvent::FetchBodies { record, reply_to } => {
                replica.fetch_for_transfer(&record, reply_to);
            }
            RaftEvent::BodiesRestored(records) => replica.on_bodies_restored(&records),
            RaftEvent::Purged(index) => replica.on_purged(cx, self.proxy.spec.id, index),
            RaftEvent::Compacted { compaction, positions } => {
                replica.on_compaction_stored(cx, self.proxy.spec.id, &compaction, &positions);
            }
            RaftEvent::Members { voters, learners } => {
                self.voters = voters;
                self.learners = learners;
                self.upgrade_machine_version();
            }
            RaftEvent::Failed(error) => {
                tracing::error!(queue = %self.proxy.spec.name, vhost = %self.proxy.spec.vhost, error,
                    "quorum queue replica failed");
                replica.step_down();
            }
        }
        None
    }

    /// Must precede the stop of the Raft group, which would otherwise request a replacement.
    fn report_format_error(&self, error: FormatError) {
        let spec = &self.proxy.spec;
        if let (FormatError::UnsupportedVersion { .. }, Some(records)) = (error, &self.records) {
            records.mark_needs_upgrade();
            tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
                "halting the local quorum queue member, which keeps its data and is not replaced; \
                 upgrade this node");
        } else {
            tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
                "failed to decode replicated state; stopping the replica");
        }
    }

    fn on_bodies(
        &mut self,
        cx: &mut ShardContext,
        keyspace: KeyspaceId,
        bodies: Vec<(Seq, ReadResult)>,
        for_compaction: bool,
    ) {
        let current = self.replica.as_mut().filter(|replica| replica.keyspace() == keyspace);
        let Some(replica) = current else { return };
        if !for_compaction {
            replica.on_read(cx, &*self.host, &self.proxy.spec, bodies);
        } else if let Some(records) = &self.records
            && let Some((compaction, payloads)) =
                replica.on_compaction_read(&self.proxy.spec, bodies)
        {
            let (queue, inbox) = (self.proxy.spec.id, Arc::clone(&cx.inbox));
            records.relocate(payloads, move |positions| {
                let input = RaftEvent::Compacted { compaction, positions };
                let event = QuorumEvent::Raft { keyspace, input };
                inbox.post(Batch::single(Command::internal(queue, event)));
            });
        }
    }

    /// Whether a member that a publish would reach, or that it needs for a majority, has a full
    /// journal.
    fn lacks_space(&self) -> bool {
        let full = self.host.full_journals();
        let Placement::Quorum { members, .. } = &self.proxy.spec.placement else { return false };
        let is_connected = |member: &&Member| self.host.boot_of(member.node).is_some();
        let mut full_members = members.iter().filter(|member| full.contains(&member.node));
        full_members.clone().next().is_some()
            && (full_members.any(|member| is_connected(&member))
                || members.iter().filter(is_connected).count() * 2 <= members.len())
    }

    /// Limits the publishes in flight, so that they still fit if a journal becomes full.
    fn update_send_window(&mut self, cx: &ShardContext) {
        let window = if self.lacks_space() {
            self.restart_publish_timeout(cx);
            self.window_on_full_journal(cx)
        } else {
            self.admission = None;
            // Taking half of what the others leave gives busy queues equal shares.
            let budget = self.host.send_budget();
            let others = budget.used().saturating_sub(self.in_flight.bytes());
            let share = budget.capacity().saturating_sub(others) / 2;
            share.max(budget.capacity() / MIN_WINDOW_DIVISOR)
        };
        self.proxy.client.set_send_window(usize::try_from(window).unwrap_or(usize::MAX));
    }

    /// Publishes wait for disk space as long as their publishers are blocked.
    fn restart_publish_timeout(&mut self, cx: &ShardContext) {
        if cx.cluster.has_alarm() && self.lacks_space() {
            self.proxy.client.on_disk_full(cx.now);
        }
    }

    /// Holds all publishes, unless the queue's consumers are waiting for forwarded messages. Only
    /// by receiving those can they free the space that the source queue takes.
    fn window_on_full_journal(&mut self, cx: &ShardContext) -> u64 {
        if !self.proxy.client.has_unsent_forwarded_message() {
            return 0;
        }
        let budget = self.host.send_budget();
        let window = budget.capacity() / FULL_JOURNAL_WINDOW_DIVISOR;
        let admission = self.admission.get_or_insert_default();
        let admitted =
            admission.admit(cx, &[self.proxy.spec.id], u64::MAX, budget.used() >= window);
        if admitted.is_ok() { window } else { 0 }
    }

    /// When [`Self::tick`] must be called next.
    fn next_deadline(&self, cx: &ShardContext) -> Option<Timestamp> {
        let machine = self.replica.as_ref().and_then(Replica::deadline);
        let refused = self.replica.as_ref().filter(|replica| replica.has_rejected_entry());
        let proposal_retry =
            refused.map(|_| Timestamp(self.proxy.used_at.0 + PROPOSE_RETRY_DELAY.0));
        let reconnect_deadlines = self.reconnect_deadlines.values().copied();
        let client = self.proxy.next_deadline(cx);
        let replica_retry = self.replica.as_ref().and_then(Replica::retry_deadline);
        let flush = self.replica.as_ref().and_then(Replica::flush_deadline);
        let poll = self.proxy.client.is_holding_publishes().then(|| cx.now + POLL_INTERVAL);
        let deadlines = [machine, replica_retry, proposal_retry, flush, client, poll];
        deadlines.into_iter().flatten().chain(reconnect_deadlines).min()
    }

    /// Runs the timers that are due.
    fn tick(&mut self, cx: &ShardContext) {
        let now = cx.now;
        if let Some(replica) = &mut self.replica {
            if replica.deadline().is_some_and(|deadline| deadline <= now) {
                replica.tick();
            }
            replica.expire_retry_timers(now);
        }
        while let Some((&node, _)) =
            self.reconnect_deadlines.iter().find(|(_, deadline)| **deadline <= now)
        {
            self.reconnect_deadlines.remove(&node);
            self.on_node_timed_out(node);
        }
        self.restart_publish_timeout(cx);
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
        matches!(
            spec.settings,
            TypeSettings::Quorum { .. } | TypeSettings::Delay(_) | TypeSettings::Retained(_)
        )
    }

    fn open(cx: &ShardContext, host: Arc<dyn ReplicaHost>, spec: QueueSpec) -> Self {
        let leader = host.leader_of(spec.id);
        let mut queue = Self {
            proxy: QueueProxy::new(spec, host.local_boot(), leader, cx.now),
            in_flight: host.send_budget().charge(0),
            admission: None,
            key_usage: KeyUsage::default(),
            host,
            replica: None,
            records: None,
            voters: Vec::new(),
            learners: Vec::new(),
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

    fn on_forward_deferred(&mut self, now: Timestamp) {
        // Wakes a hibernating group, which elects a leader only for a pending command.
        if self.proxy.client.leader().is_none() && !self.proxy.client.needs_leader() {
            self.proxy.client.submit(now, QueueCommand::Noop, Waiter::None);
        }
    }

    fn handle(&mut self, cx: &mut ShardContext, op: QueueOp) {
        match (op, &mut self.replica) {
            (QueueOp::Consume(mut consume), _) => {
                // Quorum queues ignore the exclusive flag, as in RabbitMQ.
                consume.spec.exclusive = false;
                self.proxy.handle(cx, QueueOp::Consume(consume));
            }
            (QueueOp::Configure(spec), _) => self.configure(cx, *spec),
            (QueueOp::RemoteCommands { batch }, _) => self.on_commands(batch),
            (QueueOp::Browse(request), Some(replica)) => {
                // The client can learn of a new leader before the local replica steps down.
                if self.proxy.client.leader().map(|leader| leader.term) == replica.leader_term() {
                    replica.browse(cx, &self.proxy.spec, request);
                }
            }
            (QueueOp::Unacknowledged(request), Some(replica)) => {
                replica.list_unacknowledged(cx, *request);
            }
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
            (QuorumEvent::Raft { keyspace, input }, _) => {
                if let Some(leader) = self.on_raft_event(cx, keyspace, input) {
                    self.host.announce_leader(self.proxy.spec.id, leader);
                }
            }
            (QuorumEvent::LeaderAnnounced { leader }, _) => {
                if self.proxy.client.leader().is_none_or(|current| current.term <= leader.term) {
                    self.proxy.client.set_leader(cx.now, &mut cx.outboxes, Some(leader));
                }
            }
            (QuorumEvent::LeaderReplaced { term }, _) => {
                if self.proxy.client.leader().is_some_and(|current| current.term < term) {
                    self.proxy.client.set_leader(cx.now, &mut cx.outboxes, None);
                }
            }
            (QuorumEvent::KeyQuotaExceeded { keep }, _) => {
                key_quota::shrink_window(cx, &mut self.proxy, keep);
            }
            (QuorumEvent::BodiesRead { keyspace, bodies, compact }, _) => {
                cx.bodies_loaded = true;
                self.on_bodies(cx, keyspace, bodies, compact);
            }
            (QuorumEvent::ServeBodies { to, seqs }, Some(replica)) => {
                replica.serve_bodies(cx, Arc::clone(&self.host), spec, to, seqs);
            }
            (QuorumEvent::BodiesFetched { from, bodies }, Some(replica)) => {
                replica.on_bodies_fetched(cx, &*self.host, spec, from, bodies);
            }
            (QuorumEvent::BrowseIncomplete { request, batch }, replica) => {
                if let Some(replica) = replica {
                    replica.fetch_for_browse(request, batch);
                }
            }
            // Do not report requested bodies as missing: a replica may still start.
            (QuorumEvent::ServeBodies { .. } | QuorumEvent::BodiesFetched { .. }, None)
            | (QuorumEvent::Stream(_), _) => {}
        }
    }

    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent) {
        match event {
            ShardEvent::NodeUp(node) => self.on_node_up(node),
            ShardEvent::NodeDisconnected(node) => self.on_node_disconnected(cx, node),
            ShardEvent::NodeTimedOut(node) => self.on_node_timed_out(node),
        }
    }

    fn flush(&mut self, cx: &mut ShardContext) -> Option<Timestamp> {
        self.proxy.client.begin_flush(&mut cx.outboxes);
        if self.proxy.client.needs_leader() {
            self.host.request_leader(self.proxy.spec.id);
        }
        let local = self.proxy.client.local_boot();
        if let Some(replica) = &mut self.replica {
            replica.poll(cx, &*self.host, &self.proxy.spec);
        }
        loop {
            let mut progressed = false;
            if self.proxy.client.has_unsent_commands() {
                self.update_send_window(cx);
            }
            while let Some((leader, batch)) = self.proxy.client.next_batch() {
                progressed = true;
                if leader.node == local.node {
                    self.on_commands(batch);
                } else {
                    self.host.send_commands(leader.node, self.proxy.spec.id, batch);
                }
            }
            if let Some(replica) = &mut self.replica {
                while let Some(entry) = replica.next_proposal(cx.now) {
                    if !self.host.propose(self.proxy.spec.id, entry.clone()) {
                        replica.on_proposal_rejected(entry);
                        break;
                    }
                }
                for (sender, response) in replica.take_responses(cx.now) {
                    progressed = true;
                    if sender == local {
                        self.proxy.client.on_response(cx.now, &mut cx.outboxes, response);
                    } else {
                        self.host.send_response(sender.node, &response);
                    }
                }
            }
            if !progressed {
                break;
            }
        }
        // A local leader steps down by itself when it loses its majority.
        let (timeout, is_leader) = (self.host.node_loss_timeout(), self.leader_term().is_some());
        let cut_off_at = self.proxy.cancel_if_cut_off(cx, timeout, is_leader);
        // An unavailable queue must not slow down the others.
        let client = &self.proxy.client;
        let is_available = client.is_available(cx.now);
        self.in_flight.resize(if is_available { client.in_flight_bytes() as u64 } else { 0 });
        cx.discard_refused(&self.proxy.spec, self.proxy.client.take_refused());
        if let (Some(replica), Some(records)) = (&mut self.replica, &self.records) {
            let machine = replica.machine();
            let waiting = machine.queue().map_or(0, Queue::ready_count);
            self.capacity.observe(cx.now, machine.subscriptions().len(), waiting);
            let free = replica.take_free();
            if !free.is_empty() {
                records.release(&free);
            }
            replica.report_stats(cx);
        }
        let keys = self.replica.as_ref().map_or(0, |replica| replica.machine().window_key_count());
        self.key_usage.report(cx, self.proxy.spec.id, keys);
        self.next_deadline(cx).into_iter().chain(cut_off_at).min()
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

    fn reports_stats(&self) -> bool {
        self.leader_term().is_some() || self.is_leaderless()
    }

    fn view(&self) -> QueueView {
        let Some(replica) = &self.replica else {
            return self.proxy.view();
        };
        let machine = replica.machine();
        let (in_memory, in_memory_bytes) = replica.in_memory();
        let spec = &self.proxy.spec;
        let default_timeout = spec.settings.consumer_timeout();
        let consumers = machine.subscriptions().values().map(|subscription| ConsumerView {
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
            arguments: Arc::clone(&subscription.arguments),
            user: subscription.user.as_str().into(),
            timeout: subscription.timeout.or(default_timeout).map(|timeout| timeout.0),
        });
        QueueView {
            in_memory,
            in_memory_bytes,
            capacity: self.capacity,
            is_leaderless: self.is_leaderless(),
            forwarding_stalled_at: replica.forwarding_stalled_since().map(|at| at.0),
            commit_latency: replica.commit_latency(),
            term: self.leader_term(),
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            counters: replica.counters(),
            last_used_at: self.proxy.used_at.max(machine.timestamp()).0,
            ..machine.view(spec, consumers.collect())
        }
    }
}

/// The group address, which defaults to the queue ID.
fn group_id(queue: QueueId, member: &Member) -> GroupId {
    if member.group == 0 { queue.into() } else { GroupId(member.group) }
}
