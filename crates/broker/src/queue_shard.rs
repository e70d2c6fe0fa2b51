//! A shard: a task that owns a subset of the node's queues.
//!
//! ```text
//!  inbox ─► commands in order ─► deadlines ─► one journal write ─► due confirms ─► outboxes
//! ```
//!
//! The shard processes everything in its inbox as one batch, so that under load many messages share
//! the fixed costs: a lock, a wake-up, a journal write and one mailbox post per connection.
//! Processing never blocks and yields after [`MAX_BATCH_COMMANDS`], because client connections and
//! peer links run on the same threads.

pub(crate) mod cc_bcc;
pub(crate) mod command;
pub(crate) mod connection_handle;
pub(crate) mod credit;
pub(crate) mod dead_letter;
pub(crate) mod discards;
pub(crate) mod event_sink;
pub(crate) mod inbox;
pub(crate) mod router;
pub(crate) mod shards;
pub(crate) mod sparse_map;
pub(crate) mod spec;
pub(crate) mod totals;
pub(crate) mod traffic;
pub(crate) mod view;

pub(crate) mod body_cache;
pub(crate) mod capacity;
pub(crate) mod confirms;
pub(crate) mod context;
pub(crate) mod forwarder;
pub(crate) mod head_timestamp;
pub(crate) mod memory;
pub(crate) mod outboxes;
pub(crate) mod storage;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use client_api::request::Event;
use journal::op::Lsn;
use model::id::{ConnectionId, NodeId, QueueId, Seq};
use model::time::Timestamp;
use tokio::sync::oneshot;

use crate::journal_pair::initial_sync::MessageScan;
use crate::queue_classic::ClassicQueue;
use crate::queue_classic::remote_clients::RemoteClients;
use crate::queue_quorum::queue::ClusterQueue;
use crate::queue_quorum::replica::peek::PeekError;
use crate::queue_rpc::command::QueueCommand;
use crate::queue_shard::command::{
    Batch, Command, ConfirmTarget, ConsumeResult, DeleteResult, GetResult, QueueCounts,
    ScanCallback,
};
use crate::queue_shard::confirms::{ConfirmQueue, PendingConfirms};
use crate::queue_shard::context::ShardContext;
use crate::queue_shard::discards::DiscardReason;
use crate::queue_shard::spec::QueueSpec;
use crate::queue_shard::totals::Totals;
use crate::queue_shard::view::ShardView;
use crate::runtime::clock;

/// Number of commands after which the shard ends a batch and yields; a few milliseconds of work.
const MAX_BATCH_COMMANDS: usize = 8192;

/// The current time, or the simulated time in a simulation.
pub(crate) fn now() -> Timestamp {
    #[cfg(test)]
    if let Some(now) = crate::journal_pair::sim::virtual_now() {
        return Timestamp(now.0);
    }
    clock::now()
}

/// Owns a set of queues and applies the commands posted to its inbox.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) classic_queues: HashMap<QueueId, Box<ClassicQueue>>,
    /// Deleted queues that are still forwarding dead letters.
    deleted_queues: HashMap<QueueId, Box<ClassicQueue>>,
    cluster_queues: HashMap<QueueId, Box<ClusterQueue>>,
    pub(crate) cx: ShardContext,
    deadlines: BTreeSet<(Timestamp, QueueId)>,
    dirty_classic: Vec<QueueId>,
    /// The cluster queues to flush at the end of the batch.
    dirty_cluster: Vec<QueueId>,
    /// The confirms of the current batch, each with whether it must wait for a journal sync.
    pub(crate) batch_confirms: Vec<(PendingConfirms, bool)>,
    confirms: ConfirmQueue,
    durable_lsn: Lsn,
    /// Whether bodies were read from the journal, which may have overfilled the cache.
    bodies_loaded: bool,
    pub(crate) totals: Arc<Totals>,
    pub(crate) remote_clients: RemoteClients,
    /// The highest id of a classic queue that this shard has hosted. Ids ascend with declaration.
    pub(crate) newest_queue: QueueId,
    /// Whether the shard serves a paired journal. Such a shard ignores remote commands for unknown
    /// queues instead of treating the queues as deleted.
    pub(crate) is_paired: bool,
    /// Scans deferred until the batch has been submitted to the journal.
    pending_scans: Vec<(QueueId, Seq, usize, ScanCallback)>,
    stop_reply: Option<oneshot::Sender<Vec<(QueueId, Seq)>>>,
}

impl Shard {
    /// Creates a shard with the queues recovered from the journal.
    pub(crate) fn new(cx: ShardContext, totals: Arc<Totals>, restored: Vec<ClassicQueue>) -> Self {
        let newest_queue =
            restored.iter().map(|classic| classic.spec.id).max().unwrap_or(QueueId(0));
        let dirty_classic = restored.iter().map(|classic| classic.spec.id).collect();
        let classic_queues =
            restored.into_iter().map(|classic| (classic.spec.id, Box::new(classic))).collect();
        Self {
            classic_queues,
            deleted_queues: HashMap::new(),
            cluster_queues: HashMap::new(),
            cx,
            deadlines: BTreeSet::new(),
            dirty_classic,
            dirty_cluster: Vec::new(),
            batch_confirms: Vec::new(),
            confirms: ConfirmQueue::default(),
            durable_lsn: Lsn::default(),
            bodies_loaded: false,
            totals,
            remote_clients: RemoteClients::default(),
            newest_queue,
            is_paired: false,
            pending_scans: Vec::new(),
            stop_reply: None,
        }
    }

    /// Creates the shard of a paired journal that is active on this node.
    pub(crate) fn new_paired(
        cx: ShardContext,
        totals: Arc<Totals>,
        restored: Vec<ClassicQueue>,
    ) -> Self {
        Self { is_paired: true, ..Self::new(cx, totals, restored) }
    }

    /// Processes batches until [`Command::Stop`] arrives.
    pub(crate) async fn run(mut self) {
        let (mut batches, mut processed) = (VecDeque::new(), 0);
        let inbox = Arc::clone(&self.cx.inbox);
        loop {
            inbox.drain_into(&mut batches);
            processed += self.process_batch(&mut batches);
            if let Some(reply_tx) = self.stop_reply.take() {
                let highest_delivered = self
                    .classic_queues
                    .values()
                    .filter_map(|classic| classic.highest_delivered())
                    .collect();
                inbox.close();
                command::send_reply(reply_tx, highest_delivered);
                return;
            }
            // Keeps a busy shard from starving connections on the same thread.
            if processed >= MAX_BATCH_COMMANDS {
                processed = 0;
                tokio::task::yield_now().await;
            } else {
                tokio::task::consume_budget().await;
            }
            if !batches.is_empty() {
                continue;
            }
            match self.deadlines.first() {
                None => inbox.notified().await,
                Some((deadline, _)) => {
                    let wait =
                        Duration::from_millis(deadline.0.saturating_sub(self.cx.journal.now().0));
                    // The next batch checks both the inbox and the deadlines.
                    drop(tokio::time::timeout(wait, inbox.notified()).await);
                }
            }
        }
    }

    /// Returns the number of commands processed. Input beyond the limit stays in `batches`.
    fn process_batch(&mut self, batches: &mut VecDeque<Batch>) -> usize {
        self.cx.now = self.cx.journal.now();
        let mut processed = 0;
        while processed < MAX_BATCH_COMMANDS
            && let Some(batch) = batches.pop_front()
        {
            processed += batch.commands.len();
            self.apply_commands(batch);
        }
        self.fire_deadlines();
        self.resume_waiting();
        self.flush_cluster_queues();
        self.flush_classic_queues();
        for (queue, from, max_records, callback) in std::mem::take(&mut self.pending_scans) {
            let empty_scan = || MessageScan {
                records: Vec::new(),
                last_scanned: Seq(from.0 - 1),
                is_last: true,
            };
            (callback.0)(
                self.classic_queues
                    .get(&queue)
                    .map_or_else(empty_scan, |classic| classic.scan(from, max_records)),
            );
        }
        self.send_confirms();
        self.cx.outboxes.flush();
        self.totals.add(&mut self.cx.pending_counters);
        processed
    }

    fn apply_commands(&mut self, batch: Batch) {
        let Batch { connection, bytes, commands } = batch;
        let mut pending = PendingConfirms { connection, bytes, ..PendingConfirms::default() };
        let mut needs_sync = false;
        let mut nacks = Vec::new();
        for command in commands {
            match command {
                Command::Publish(enqueue) if self.cluster_queues.contains_key(&enqueue.queue) => {
                    let in_flight_bytes = if bytes > 0 { enqueue.in_flight_bytes() } else { 0 };
                    pending.bytes -= in_flight_bytes;
                    let connection = pending.connection.as_ref();
                    if let Some(queue) = mark_cluster_dirty(
                        &mut self.cluster_queues,
                        &mut self.dirty_cluster,
                        enqueue.queue,
                    ) {
                        queue.publish(self.cx.now, connection, in_flight_bytes, enqueue);
                    }
                }
                Command::Publish(enqueue) => {
                    let (accepted, durable) = match self.classic_queues.get_mut(&enqueue.queue) {
                        Some(classic) => {
                            mark_classic_dirty(&mut self.dirty_classic, classic);
                            let (accepted, durable) = classic.publish(&mut self.cx, &enqueue);
                            if !accepted && !enqueue.is_dead_letter() {
                                self.cx.discards.add_refused(&classic.spec.settings, 1);
                            }
                            (accepted, durable)
                        }
                        // Dropping the receipt makes the source queue route the message again.
                        None if enqueue.is_dead_letter() => continue,
                        // The queue was deleted after routing. Confirm as if the publish had come
                        // first.
                        None => {
                            self.cx.discards.add(DiscardReason::QueueDeleted, 1);
                            (true, false)
                        }
                    };
                    match (enqueue.confirm_target, accepted) {
                        (ConfirmTarget::None, _) => {}
                        (ConfirmTarget::Confirm { channel, number }, true) => {
                            pending.confirms.push((channel, number));
                        }
                        (ConfirmTarget::Confirm { channel, number }, false) => {
                            nacks.push(Event::Confirmed { channel, number, accepted: false });
                        }
                        (ConfirmTarget::Fanout(fanout), true) => pending.fanouts.push(fanout),
                        (ConfirmTarget::Fanout(fanout), false) => fanout.complete_one(false),
                        (ConfirmTarget::DeadLetter(receipt), true) => {
                            pending.dead_letters.push(*receipt)
                        }
                        // `reject-publish-dlx` stored it, so the source must wait for the sync.
                        (ConfirmTarget::DeadLetter(receipt), false) if durable => {
                            pending.dead_letters.push(*receipt);
                        }
                        (ConfirmTarget::DeadLetter(receipt), false) => receipt.complete(false),
                    }
                    needs_sync |= durable;
                }
                other => self.dispatch(other),
            }
        }
        if let Some(connection) = &pending.connection
            && !nacks.is_empty()
        {
            connection.sink.post(&mut nacks);
        }
        if pending.bytes > 0
            || !pending.confirms.is_empty()
            || !pending.fanouts.is_empty()
            || !pending.dead_letters.is_empty()
        {
            self.batch_confirms.push((pending, needs_sync));
        }
    }

    /// Dispatches a command according to the type of its queue.
    fn dispatch(&mut self, command: Command) {
        let queue = command.queue().filter(|queue| self.cluster_queues.contains_key(queue));
        match queue {
            Some(queue) => self.handle_cluster_command(queue, command),
            None => self.handle_command(command),
        }
    }

    fn handle_cluster_command(&mut self, id: QueueId, command: Command) {
        let Some(queue) = mark_cluster_dirty(&mut self.cluster_queues, &mut self.dirty_cluster, id)
        else {
            return;
        };
        let cx = &mut self.cx;
        let now = cx.now;
        match command {
            Command::Settle { unsettled, outcome, .. } => queue.settle(now, &unsettled, outcome),
            Command::Sent { consumer, messages, bytes, .. } => {
                queue.submit(now, QueueCommand::Sent { consumer, messages, bytes });
            }
            Command::Limit { consumer, .. } => queue.submit(now, QueueCommand::Limit { consumer }),
            Command::Grant { consumer, count, .. } => {
                queue.submit(now, QueueCommand::Grant { consumer, count });
            }
            Command::Credit { consumer, last, .. } => {
                queue.submit(now, QueueCommand::Credit { consumer, last });
            }
            Command::Detach { connection, detach, .. } => queue.detach(cx, connection, detach),
            Command::Consume(consume) => queue.consume(cx, *consume),
            Command::Cancel { consumer, reply_tx, .. } => queue.cancel(now, consumer, reply_tx),
            Command::Get { connection, no_ack, max_bytes, reply_tx, .. } => {
                queue.get(now, connection, no_ack, max_bytes, reply_tx);
            }
            Command::Purge { reply_tx, .. } => queue.purge(now, reply_tx),
            Command::Configure(spec) => queue.configure(cx, *spec),
            Command::Delete { conditions, reply_tx, .. } => queue.delete(now, conditions, reply_tx),
            Command::Remove { .. } => {
                if let Some(removed) = self.cluster_queues.remove(&id) {
                    if let Some(deadline) = removed.deadline {
                        self.deadlines.remove(&(deadline, id));
                    }
                    removed.close(&mut self.cx);
                }
                self.cx.cluster.forget_queue(id);
                self.dirty_cluster.retain(|dirty| *dirty != id);
            }
            Command::Count { reply_tx, .. } => queue.count(now, reply_tx),
            Command::ReplicaBodiesRead { stream, bodies, compact, .. } => {
                self.bodies_loaded = true;
                queue.on_bodies(cx, stream, bodies, compact);
            }
            Command::ServeBodies { to, seqs, .. } => queue.serve_bodies(cx, to, seqs),
            Command::BodiesFetched { from, bodies, .. } => {
                queue.on_bodies_fetched(cx, from, bodies)
            }
            Command::Raft { stream, input, .. } => {
                if let Some(leader) = queue.on_raft_event(cx, stream, input) {
                    cx.cluster.announce_leader(id, leader);
                }
            }
            Command::RemoteCommands { batch, .. } => queue.on_commands(cx, batch),
            Command::Response(notice) => queue.on_response(cx, *notice),
            Command::LeaderAnnounced { leader, .. } => queue.on_leader_announced(now, leader),
            Command::DeadLettered { result, .. } => queue.on_forward_result(cx, result),
            Command::View { reply_tx, .. } => command::send_reply(reply_tx, Some(queue.view())),
            Command::Peek { peek, .. } => queue.peek(cx, peek),
            Command::Touch { .. } => queue.touch(now),
            Command::Publish(_)
            | Command::EnsurePaired(_)
            | Command::Scan { .. }
            | Command::Create(_)
            | Command::Open(_)
            | Command::BodiesRead { .. }
            | Command::ViewAll { .. }
            | Command::ConnectionAborted { .. }
            | Command::NodeUp { .. }
            | Command::NodeLost { .. }
            | Command::NodeExpired { .. }
            | Command::Stop { .. } => {}
        }
    }

    /// Runs `action` on every cluster queue in ID order and marks each dirty.
    fn for_each_cluster_queue(&mut self, action: impl Fn(&mut ClusterQueue, &mut ShardContext)) {
        let mut queues: Vec<QueueId> = self.cluster_queues.keys().copied().collect();
        queues.sort_unstable();
        for id in queues {
            if let Some(queue) =
                mark_cluster_dirty(&mut self.cluster_queues, &mut self.dirty_cluster, id)
            {
                action(queue, &mut self.cx);
            }
        }
    }

    fn open_cluster_queue(&mut self, spec: QueueSpec) {
        let id = spec.id;
        let queue = ClusterQueue::open(spec, &self.cx, self.cx.now);
        self.cluster_queues.insert(id, Box::new(queue));
        mark_cluster_dirty(&mut self.cluster_queues, &mut self.dirty_cluster, id);
    }

    fn on_node_lost(&mut self, node: NodeId) {
        self.for_each_cluster_queue(|queue, cx| queue.on_node_down(cx, node));
        self.on_remote_node_lost(node);
    }

    pub(crate) fn handle_command(&mut self, command: Command) {
        match command {
            // Handled in `apply_commands`, which collects the confirms.
            Command::Publish(_) => {}
            Command::Settle { queue, unsettled, outcome } => {
                self.with_classic(queue, |classic, cx| classic.settle(cx, &unsettled, outcome));
            }
            Command::Sent { queue, consumer, messages, bytes } => {
                self.with_classic(queue, |classic, cx| {
                    classic.on_sent(cx, consumer, messages, bytes)
                });
            }
            Command::Limit { queue, consumer } => {
                self.with_classic(queue, |classic, cx| classic.limit(cx, consumer));
            }
            Command::Grant { queue, consumer, count } => {
                self.with_classic(queue, |classic, cx| classic.grant(cx, consumer, count));
            }
            Command::Credit { queue, consumer, last } => {
                self.with_classic(queue, |classic, cx| classic.credit(cx, consumer, last));
            }
            Command::Detach { queue, connection, detach } => {
                self.with_classic(queue, |classic, cx| {
                    classic.on_channels_closed(cx, connection, *detach)
                });
            }
            Command::ConnectionAborted { connection } => self.on_connection_aborted(connection),
            Command::Consume(consume) => match self.classic_queues.get_mut(&consume.queue) {
                Some(classic) => {
                    mark_classic_dirty(&mut self.dirty_classic, classic);
                    classic.consume(&mut self.cx, *consume);
                }
                None => command::send_reply(consume.reply_tx, ConsumeResult::NoQueue),
            },
            Command::Cancel { queue, consumer, reply_tx } => {
                match self.classic_queues.get_mut(&queue) {
                    Some(classic) => {
                        mark_classic_dirty(&mut self.dirty_classic, classic);
                        classic.cancel(&mut self.cx, consumer, reply_tx);
                    }
                    None => command::send_reply(reply_tx, false),
                }
            }
            Command::Get { queue, connection, no_ack, max_bytes, reply_tx } => {
                match self.classic_queues.get_mut(&queue) {
                    Some(classic) => {
                        mark_classic_dirty(&mut self.dirty_classic, classic);
                        classic.get(&mut self.cx, connection, no_ack, max_bytes, reply_tx);
                    }
                    None => command::send_reply(reply_tx, GetResult::NoQueue),
                }
            }
            Command::Purge { queue, reply_tx } => {
                command::send_reply(reply_tx, self.with_classic(queue, ClassicQueue::purge));
            }
            Command::Create(spec) if spec.is_cluster_queue(self.cx.cluster.local_boot().node) => {
                self.open_cluster_queue(*spec);
            }
            Command::Open(spec) => self.open_cluster_queue(*spec),
            Command::Create(spec) => {
                let id = spec.id;
                let classic = Box::new(ClassicQueue::new(*spec, self.cx.now));
                self.classic_queues.insert(id, classic);
                self.newest_queue = self.newest_queue.max(id);
                self.with_classic(id, |_, _| ());
            }
            Command::EnsurePaired(spec) => {
                let (id, now) = (spec.id, self.cx.now);
                self.classic_queues
                    .entry(id)
                    .or_insert_with(|| Box::new(ClassicQueue::new(*spec, now)));
                self.with_classic(id, |_, _| ());
            }
            Command::Scan { queue, from, max_records, callback } => {
                self.pending_scans.push((queue, from, max_records, callback));
            }
            Command::Configure(spec) => {
                self.with_classic(spec.id, |classic, cx| classic.configure(cx, *spec));
            }
            Command::Delete { queue, conditions, reply_tx } => {
                let deleted =
                    self.with_classic(queue, |classic, cx| classic.delete(cx, conditions));
                if let Some(DeleteResult::Deleted(_)) = deleted {
                    if let Some(removed) = self.classic_queues.remove(&queue) {
                        if let Some(deadline) = removed.deadline {
                            self.deadlines.remove(&(deadline, queue));
                        }
                        self.deleted_queues.insert(queue, removed);
                        self.with_live_or_deleted(queue, |_, _| ());
                    }
                    self.dirty_classic.retain(|dirty| *dirty != queue);
                    self.remote_clients.remove_queue(queue);
                }
                command::send_reply(reply_tx, deleted.unwrap_or(DeleteResult::NoQueue));
            }
            Command::Touch { queue } => {
                self.with_classic(queue, ClassicQueue::touch);
            }
            Command::Count { queue, reply_tx } => {
                let counts = self.classic_queues.get(&queue).map(|classic| QueueCounts {
                    ready: classic.ready(),
                    consumers: classic.consumer_count(),
                });
                command::send_reply(reply_tx, counts);
            }
            Command::BodiesRead { queue, bodies } => {
                self.bodies_loaded = true;
                self.with_live_or_deleted(queue, |classic, cx| classic.on_read(cx, bodies));
            }
            Command::DeadLettered { queue, result } => {
                self.with_live_or_deleted(queue, |classic, cx| {
                    classic.on_dead_lettered(cx, result)
                });
            }
            Command::View { queue, reply_tx } => {
                command::send_reply(
                    reply_tx,
                    self.classic_queues.get(&queue).map(|classic| classic.view(&self.cx)),
                );
            }
            // The queue was deleted or is not a quorum queue.
            Command::Peek { peek, .. } => peek.reply(Err(PeekError::NotLeader)),
            // The cluster queue was deleted.
            Command::Remove { .. }
            | Command::ReplicaBodiesRead { .. }
            | Command::ServeBodies { .. }
            | Command::BodiesFetched { .. }
            | Command::Raft { .. }
            | Command::Response(_)
            | Command::LeaderAnnounced { .. } => {}
            Command::RemoteCommands { queue, batch } => self.on_remote_commands(queue, batch),
            Command::NodeUp { node } => {
                self.for_each_cluster_queue(|queue, cx| queue.on_node_up(cx, node))
            }
            Command::NodeLost { node } => self.on_node_lost(node),
            Command::NodeExpired { node } => {
                self.for_each_cluster_queue(|queue, _| queue.on_node_lost(node))
            }
            Command::ViewAll { include_followers, reply_tx } => {
                let is_included = |queue: &ClusterQueue| {
                    include_followers || queue.leader_term().is_some() || queue.is_leaderless()
                };
                let cluster = self.cluster_queues.iter().filter(|(_, queue)| is_included(queue));
                let ids = self.classic_queues.keys().chain(cluster.map(|(id, _)| id));
                // Views are large, so sort the IDs instead.
                let mut ids: Vec<QueueId> = ids.copied().collect();
                ids.sort_unstable();
                let cluster = |id| self.cluster_queues.get(id).map(|queue| queue.view());
                let view = |id| {
                    self.classic_queues
                        .get(id)
                        .map(|classic| classic.view(&self.cx))
                        .or_else(|| cluster(id))
                };
                let mut queues = Vec::with_capacity(ids.len());
                queues.extend(ids.iter().filter_map(view));
                command::send_reply(reply_tx, ShardView { queues });
            }
            Command::Stop { reply_tx } => self.stop_reply = Some(reply_tx),
        }
    }

    /// Searches all queues for the connection's consumers and messages. This is rare, because a
    /// connection that closes cleanly detaches them explicitly.
    fn on_connection_aborted(&mut self, connection: ConnectionId) {
        let mut queues: Vec<QueueId> = self
            .classic_queues
            .values()
            .filter(|classic| classic.is_used_by(connection))
            .map(|classic| classic.spec.id)
            .collect();
        queues.sort_unstable();
        for queue in queues {
            self.with_classic(queue, |classic, cx| {
                classic.detach_connections(cx, |id| id == connection, true)
            });
        }
        self.for_each_cluster_queue(|queue, cx| queue.on_connection_lost(cx, connection));
    }

    /// Runs `action` on a classic queue, even if it is deleted and only forwarding its remaining
    /// dead letters.
    fn with_live_or_deleted(
        &mut self,
        queue: QueueId,
        action: impl FnOnce(&mut ClassicQueue, &mut ShardContext),
    ) {
        let Some(classic) = self.deleted_queues.get_mut(&queue) else {
            self.with_classic(queue, action);
            return;
        };
        action(classic, &mut self.cx);
        if classic.try_finish_delete(&mut self.cx) {
            self.deleted_queues.remove(&queue);
        } else if let Some(deadline) = classic.dead_letter_deadline() {
            self.deadlines.insert((deadline, queue));
        }
    }

    /// Runs `action` on a classic queue and marks it dirty. Returns `None` if the queue does not
    /// exist.
    pub(crate) fn with_classic<T>(
        &mut self,
        queue: QueueId,
        action: impl FnOnce(&mut ClassicQueue, &mut ShardContext) -> T,
    ) -> Option<T> {
        let classic = self.classic_queues.get_mut(&queue)?;
        mark_classic_dirty(&mut self.dirty_classic, classic);
        Some(action(classic, &mut self.cx))
    }

    /// Ticks the queues whose deadlines have passed.
    fn fire_deadlines(&mut self) {
        while let Some(&(deadline, queue)) = self.deadlines.first() {
            if deadline > self.cx.now {
                return;
            }
            self.deadlines.remove(&(deadline, queue));
            if let Some(classic) = self.classic_queues.get_mut(&queue) {
                classic.deadline = None;
                mark_classic_dirty(&mut self.dirty_classic, classic);
                classic.tick(&mut self.cx);
            } else if let Some(cluster_queue) =
                mark_cluster_dirty(&mut self.cluster_queues, &mut self.dirty_cluster, queue)
            {
                cluster_queue.deadline = None;
                cluster_queue.tick(&self.cx);
            } else {
                self.with_live_or_deleted(queue, |_, _| ());
            }
        }
    }

    /// Flushes the commands, proposals and responses of the dirty cluster queues and updates their
    /// deadlines.
    fn flush_cluster_queues(&mut self) {
        for id in std::mem::take(&mut self.dirty_cluster) {
            let Some(queue) = self.cluster_queues.get_mut(&id) else { continue };
            queue.dirty = false;
            queue.flush(&mut self.cx);
            let deadline = queue.next_deadline();
            if deadline != queue.deadline {
                if let Some(old) = queue.deadline {
                    self.deadlines.remove(&(old, id));
                }
                if let Some(new) = deadline {
                    self.deadlines.insert((new, id));
                }
                queue.deadline = deadline;
            }
        }
    }

    /// Submits the operations of the dirty classic queues as one journal write, updates their
    /// statistics and deadlines, and schedules the batch's confirms.
    fn flush_classic_queues(&mut self) {
        let mut ops = std::mem::take(&mut self.cx.ops);
        let mut has_puts = false;
        for queue in &self.dirty_classic {
            if let Some(classic) = self.classic_queues.get_mut(queue) {
                classic.flush_dead_letters(&mut self.cx);
                has_puts |= classic.flush(&mut ops);
            }
        }
        let mut lsn = Lsn::default();
        if !ops.is_empty() {
            tracing::trace!(target: "walk", "journal");
            let next = Vec::with_capacity(ops.len().min(1024));
            lsn = self.cx.journal.submit(std::mem::replace(&mut ops, next));
        }
        self.cx.ops = ops;
        for queue in self.dirty_classic.drain(..) {
            let Some(classic) = self.classic_queues.get_mut(&queue) else { continue };
            classic.dirty = false;
            classic.on_submitted(lsn, self.durable_lsn);
            classic.report_stats(&mut self.cx);
            let deadline = classic.next_deadline();
            if deadline != classic.deadline {
                if let Some(old) = classic.deadline {
                    self.deadlines.remove(&(old, queue));
                }
                if let Some(new) = deadline {
                    self.deadlines.insert((new, queue));
                }
                classic.deadline = deadline;
            }
        }
        while let Some(queue) = self.cx.pop_excess_pin() {
            if let Some(classic) = self.classic_queues.get_mut(&queue) {
                classic.detach_oldest();
            }
        }
        for (pending, needs_sync) in self.batch_confirms.drain(..) {
            if needs_sync && has_puts {
                self.confirms.push(lsn, pending);
            } else {
                self.cx.pending_counters.confirmed += self.confirms.send_or_defer(pending);
            }
        }
    }

    /// Sends the confirms covered by the durable watermark, then evicts bodies if the cache is over
    /// budget.
    fn send_confirms(&mut self) {
        let durable = self.cx.journal.durable();
        let advanced = durable != self.durable_lsn;
        if advanced {
            self.durable_lsn = durable;
            self.cx.pending_counters.confirmed += self.confirms.on_durable(durable);
        }
        if (advanced || std::mem::take(&mut self.bodies_loaded)) && self.cx.should_evict() {
            self.evict();
        }
    }

    /// Shrinks the cache to 7/8 of its budget. The margin avoids visiting all queues in every
    /// batch.
    fn evict(&mut self) {
        let budget = self.cx.budget.cached;
        let target_bytes = budget - budget / 8;
        let queues = (self.classic_queues.len() + self.cluster_queues.len()).max(1) as u64;
        // The first pass lets a few busy queues exceed an equal share; the second enforces it.
        for shares in [queues.min(16), queues] {
            if self.cx.usage.cached <= target_bytes {
                return;
            }
            #[expect(
                clippy::iter_over_hash_type,
                reason = "queues evict independently of each other"
            )]
            for classic in self.classic_queues.values_mut() {
                classic.evict_synced(self.durable_lsn, target_bytes / shares);
                classic.report_stats(&mut self.cx);
            }
            #[expect(
                clippy::iter_over_hash_type,
                reason = "queues evict independently of each other"
            )]
            for queue in self.cluster_queues.values_mut() {
                queue.on_synced(&mut self.cx, self.durable_lsn, target_bytes / shares);
            }
        }
    }
}

fn mark_classic_dirty(dirty_classic: &mut Vec<QueueId>, classic: &mut ClassicQueue) {
    if !classic.dirty {
        classic.dirty = true;
        dirty_classic.push(classic.spec.id);
    }
}

/// Looks up a cluster queue and schedules it for flushing at the end of the batch.
fn mark_cluster_dirty<'a>(
    queues: &'a mut HashMap<QueueId, Box<ClusterQueue>>,
    dirty: &mut Vec<QueueId>,
    id: QueueId,
) -> Option<&'a mut ClusterQueue> {
    let queue = queues.get_mut(&id)?;
    if !queue.dirty {
        queue.dirty = true;
        dirty.push(id);
    }
    Some(queue)
}
