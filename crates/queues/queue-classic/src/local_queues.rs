//! The [`QueueType`] of the classic queues that a shard stores in its own journal.
//!
//! A live queue ends in two steps. [`QueueCommand::Delete`] checks the conditions, stops the queue
//! and asks for its removal from the metadata. [`QueueOp::Remove`] reports that removal, and can
//! also come first. In both cases the queue forwards its remaining dead letters before it is dropped.
//!
//! ```text
//!  live ── Delete ──► Stopping ── forwarded ──► Stopped
//!    │                   │ Remove                  │ Remove
//!    │                   ▼                         ▼
//!    └──── Remove ───► Removed ── forwarded ──► unknown
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use journal::error::ReadError;
use journal::op::Lsn;
use model::flow::FlowReason;
use model::id::{QueueId, Seq};
use model::time::Timestamp;
use queue_core::command::Command as CoreCommand;
use queue_shard::command::{
    Batch, Command, DeleteConditions, DeleteResult, Enqueue, InternalEvent, QueueCounts, QueueOp,
    ShardEvent, send_reply,
};
use queue_shard::context::{ReaperRequest, ShardContext};
use queue_shard::queue_type::{Enqueued, Publisher, QueueType};
use queue_shard::read_retry::READ_RETRY_DELAY;
use queue_shard::rpc::client::QueueClient;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::spec::QueueSpec;
use queue_shard::view::QueueView;

use self::DeletedQueue::{Removed, Stopped, Stopping};
use crate::conversion::Step;
use crate::paging::PagesRead;
use crate::persistence::MessageScan;
use crate::remote_clients::RemoteClients;
use crate::{ClassicQueue, Published};

/// The [`QueueOp::Internal`] events of a local classic queue.
#[derive(Debug)]
pub enum ClassicEvent {
    /// A journal read has completed.
    BodiesRead {
        bodies: Vec<(Seq, Result<Bytes, ReadError>)>,
    },
    PagesRead(PagesRead),
    /// The delay after a failed read of pages has passed.
    RetryPages,
    Convert(Step),
    /// Lists the stored messages starting at `from`. Runs at the end of a batch.
    Scan {
        from: Seq,
        max_records: usize,
        callback: ScanCallback,
    },
}

impl InternalEvent for ClassicEvent {}

impl ClassicEvent {
    pub(crate) fn post_after_retry_delay(self, cx: &ShardContext, queue: QueueId) {
        let inbox = Arc::clone(&cx.inbox);
        runtime::task::spawn(async move {
            tokio::time::sleep(READ_RETRY_DELAY).await;
            inbox.post(Batch::single(Command::internal(queue, self)));
        });
    }
}

/// Receives the result of [`ClassicEvent::Scan`]. Runs on the shard task, before the next batch.
pub struct ScanCallback(pub Box<dyn FnOnce(MessageScan) + Send>);

impl std::fmt::Debug for ScanCallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScanCallback")
    }
}

/// The flush and the timer that a queue has requested from its shard.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Whether the queue is flushed at the end of the batch.
    is_dirty: bool,
    pub(super) deadline: Option<Timestamp>,
}

/// The state of a queue whose deletion is in progress.
#[derive(Debug)]
enum DeletedQueue {
    /// Still in the metadata, and forwarding dead letters.
    Stopping(Box<ClassicQueue>),
    /// Still in the metadata, with nothing left to forward.
    Stopped,
    /// No longer in the metadata, but still forwarding dead letters.
    Removed(Box<ClassicQueue>),
}

/// The classic queues hosted by one shard. Also answers for queues that do not exist.
#[derive(Debug)]
pub struct ClassicQueues {
    /// The live queues.
    pub(super) queues: HashMap<QueueId, Box<ClassicQueue>>,
    deleted: HashMap<QueueId, DeletedQueue>,
    pub(super) transport: Arc<dyn QueueTransport>,
    pub(super) remote_clients: RemoteClients,
    /// The highest ID of a classic queue that this shard has hosted. IDs ascend with declaration.
    pub(super) newest_queue: QueueId,
    /// Whether the shard serves a journal pair. Such a shard ignores remote commands for unknown
    /// queues instead of treating the queues as deleted.
    pub(super) is_paired: bool,
    /// See [`Self::with_base_seq`].
    base_seq: Seq,
    /// Scans deferred until the batch has been submitted to the journal, and their pages are loaded.
    pending_scans: Vec<(QueueId, Seq, usize, ScanCallback)>,
}

impl ClassicQueues {
    /// Starts with the queues recovered from the node's journal.
    pub fn new(
        cx: &mut ShardContext,
        transport: Arc<dyn QueueTransport>,
        mut restored: Vec<ClassicQueue>,
    ) -> Self {
        for queue in &mut restored {
            cx.mark_dirty(queue.spec.id, &mut queue.schedule.is_dirty);
        }
        Self {
            newest_queue: restored.iter().map(|queue| queue.spec.id).max().unwrap_or(QueueId(0)),
            queues: restored.into_iter().map(|queue| (queue.spec.id, Box::new(queue))).collect(),
            deleted: HashMap::new(),
            transport,
            remote_clients: RemoteClients::default(),
            is_paired: false,
            base_seq: Seq(0),
            pending_scans: Vec::new(),
        }
    }

    /// Numbers new messages above `base_seq`. Clients of other nodes can still acknowledge messages
    /// that a restart or failover has lost, so their numbers must not be reused.
    ///
    /// This includes the queues that are opened later: a node that has crashed may have served a
    /// queue that it learns of again only from the other nodes.
    #[must_use]
    pub fn with_base_seq(mut self, base_seq: Seq) -> Self {
        self.queues.values_mut().for_each(|queue| queue.advance_seq_past(base_seq));
        Self { base_seq, ..self }
    }

    /// Makes these the queues of a journal pair that is active on this node.
    #[must_use]
    pub fn paired(mut self, cx: &ShardContext) -> Self {
        // The consumers of other nodes stay subscribed, even if they cannot reach this one.
        self.queues.values_mut().for_each(|queue| queue.state_machine.on_node_lost(cx.now));
        Self { is_paired: true, ..self }
    }

    /// Looks up a queue and schedules it for flushing.
    pub fn mark_dirty(&mut self, cx: &mut ShardContext, id: QueueId) -> Option<&mut ClassicQueue> {
        let queue = self.queues.get_mut(&id)?;
        cx.mark_dirty(id, &mut queue.schedule.is_dirty);
        Some(queue)
    }

    /// Runs `action` on a queue, even if it is deleted and only forwarding its remaining dead
    /// letters. Afterwards, a live queue is flushed with the batch, and a deleted one goes through
    /// [`Self::advance_deletion`].
    fn with_live_or_deleted(
        &mut self,
        cx: &mut ShardContext,
        id: QueueId,
        action: impl FnOnce(&mut ClassicQueue, &mut ShardContext),
    ) {
        if let Some(Stopping(queue) | Removed(queue)) = self.deleted.get_mut(&id) {
            action(queue, cx);
            self.advance_deletion(cx, id);
        } else if let Some(queue) = self.mark_dirty(cx, id) {
            action(queue, cx);
        }
    }

    /// Forwards the dead letters of a deleted queue, and drops the queue once none remain.
    fn advance_deletion(&mut self, cx: &mut ShardContext, id: QueueId) {
        let Some(Stopping(queue) | Removed(queue)) = self.deleted.get_mut(&id) else { return };
        if !queue.try_finish_delete(cx) {
            // Earlier deadlines are not cancelled. An extra tick is harmless: it only leads here.
            return cx.set_deadline(id, &mut None, queue.forwarder.deadline());
        }
        if let Some(Stopping(_)) = self.deleted.remove(&id) {
            self.deleted.insert(id, Stopped);
        }
    }

    /// Whether a queue has accepted its deletion and is still in the metadata.
    pub(super) fn is_stopped(&self, id: QueueId) -> bool {
        matches!(self.deleted.get(&id), Some(Stopping(_) | Stopped))
    }

    /// The starts of a queue's pending scans.
    fn scans_of(&self, id: QueueId) -> Vec<Seq> {
        let scans = self.pending_scans.iter().filter(|(queue, ..)| *queue == id);
        scans.map(|(_, from, ..)| *from).collect()
    }

    /// Applies a command from this node or another.
    pub(super) fn on_request(
        &mut self,
        cx: &mut ShardContext,
        id: QueueId,
        command: QueueCommand,
        reply_to: ReplyTo,
    ) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return reply_to.send(match command {
                QueueCommand::Count if self.is_stopped(id) => Reply::Stopped,
                QueueCommand::Delete(_) if self.is_stopped(id) => {
                    Reply::Deleted(DeleteResult::Deleted(0))
                }
                _ => Reply::NoQueue,
            });
        };
        if !matches!(command, QueueCommand::Count) {
            cx.mark_dirty(id, &mut queue.schedule.is_dirty);
        }
        match command {
            QueueCommand::Settle { ranges, outcome } => queue.settle(cx, &ranges, outcome),
            QueueCommand::SettleFetched { connection, ranges, outcome } => {
                let held = queue.holders.held_by(connection, &ranges);
                queue.settle(cx, &held, outcome);
            }
            QueueCommand::Notes(notes) => _ = queue.apply(cx, CoreCommand::Note(notes)),
            QueueCommand::Skipped => queue.on_skipped(cx),
            QueueCommand::Sent { consumer, messages, bytes } => {
                queue.apply(cx, CoreCommand::Sent { consumer, messages, bytes });
            }
            QueueCommand::Limit { consumer } => {
                queue.apply(cx, CoreCommand::RequireGrants { consumer });
            }
            QueueCommand::Grant { consumer, count } => {
                queue.apply(cx, CoreCommand::Grant { consumer, count });
            }
            QueueCommand::Reclaim { consumer, drain } => {
                queue.apply(cx, CoreCommand::Reclaim { consumer, drain });
            }
            QueueCommand::Credit { consumer, last } => {
                queue.apply(cx, CoreCommand::Credit { consumer, last });
            }
            QueueCommand::Detach { connection, detach } => {
                queue.on_channels_closed(cx, connection, *detach);
            }
            QueueCommand::ConnectionLost { connection } => {
                queue.detach_connections(cx, |other| other == connection, true);
            }
            QueueCommand::Evict { connection } => {
                queue.detach_connections(cx, |other| other == connection, false);
            }
            QueueCommand::Cancel { consumer } => queue.cancel(cx, consumer, reply_to),
            QueueCommand::Get { connection, acks, max_bytes } => {
                queue.get(cx, connection, acks.no_ack(), max_bytes, reply_to);
            }
            QueueCommand::Move(step) => queue.apply_move(cx, step, reply_to),
            QueueCommand::Purge => {
                let reply = Reply::Purged(queue.purge(cx));
                queue.reply_when_durable(cx, reply_to, reply);
            }
            QueueCommand::Touch => queue.touch(cx),
            QueueCommand::Count => reply_to.send(Reply::Counted(QueueCounts {
                ready: queue.ready(),
                consumers: queue.holders.consumers().len() as u64,
                is_draining: queue.state_machine.is_draining(),
                is_forwarding: queue.forwarder.is_forwarding(),
            })),
            QueueCommand::Delete(conditions) => {
                let result = queue.delete(cx, conditions);
                if let DeleteResult::Deleted(_) = result {
                    self.on_deleted(cx, id, Stopping);
                    let term = self.transport.local_boot().boot;
                    cx.ask_reaper(id, ReaperRequest::Stopped { term });
                }
                reply_to.send(Reply::Deleted(result));
            }
            // These have their own entry points, here or in `remote_clients`.
            QueueCommand::Publish(_) | QueueCommand::Consume(_) | QueueCommand::Invalid { .. } => {}
            QueueCommand::Hello | QueueCommand::Attach { .. } => {}
            QueueCommand::Noop => {}
            // Only for streams, delay queues and deduplicating quorum queues.
            QueueCommand::Progress(_) | QueueCommand::Offsets(_) => {}
            QueueCommand::CancelDelayed { .. } | QueueCommand::ForgetKeys { .. } => {}
            // Only for Raft groups.
            QueueCommand::RunAhead { .. } | QueueCommand::TakeBack { .. } => {}
            // Only the leader of a Raft group issues these.
            QueueCommand::Configure(_) | QueueCommand::Tick | QueueCommand::Version(_) => {}
            QueueCommand::NodeRestarted { .. } | QueueCommand::NodeLost { .. } => {}
            QueueCommand::Forwarded(_) => {}
        }
    }

    fn on_event(&mut self, cx: &mut ShardContext, id: QueueId, event: ClassicEvent) {
        match (event, self.mark_dirty(cx, id)) {
            (ClassicEvent::BodiesRead { bodies }, _) => {
                cx.bodies_loaded = true;
                self.with_live_or_deleted(cx, id, |queue, cx| queue.on_read(cx, bodies));
            }
            (ClassicEvent::Scan { from, max_records, callback }, _) => {
                self.pending_scans.push((id, from, max_records, callback));
            }
            (ClassicEvent::PagesRead(read), Some(queue)) => queue.on_pages_read(cx, read),
            (ClassicEvent::RetryPages, Some(queue)) => queue.paging.on_retry_due(),
            (ClassicEvent::Convert(step), _) => self.convert(cx, id, step),
            (_, None) => {}
        }
    }

    /// Moves a live queue to `state` once [`ClassicQueue::delete`] has succeeded.
    fn on_deleted(
        &mut self,
        cx: &mut ShardContext,
        id: QueueId,
        state: fn(Box<ClassicQueue>) -> DeletedQueue,
    ) {
        let Some(queue) = self.queues.remove(&id) else { return };
        cx.unschedule(id, queue.schedule.deadline);
        self.deleted.insert(id, state(queue));
        self.advance_deletion(cx, id);
        self.remote_clients.remove_queue(id);
    }
}

impl QueueType for ClassicQueues {
    fn accepts(&self, spec: &QueueSpec) -> bool {
        if self.is_paired {
            return !spec.placement.is_group();
        }
        spec.placement.is_local(self.transport.local_boot().node)
    }

    fn open(&mut self, cx: &mut ShardContext, spec: QueueSpec) {
        let id = spec.id;
        self.queues.entry(id).or_insert_with(|| {
            let mut queue = Box::new(ClassicQueue::new(spec, cx.now));
            queue.advance_seq_past(self.base_seq);
            queue
        });
        self.newest_queue = self.newest_queue.max(id);
        self.mark_dirty(cx, id);
    }

    fn hand_over(&mut self, cx: &mut ShardContext, spec: &QueueSpec) -> Option<QueueClient> {
        // The connections of this node reach a named journal through a client already.
        let has_local_consumers = !self.is_paired && self.queues.contains_key(&spec.id);
        let mut client = has_local_consumers
            .then(|| QueueClient::for_former_home(spec, self.transport.local_boot(), cx.now));
        self.drop_converted(cx, spec.id, client.as_mut());
        client
    }

    fn take_over(&mut self, _: &mut ShardContext, _: QueueId, _: QueueClient) {
        unreachable!("no queue changes from another type to one copy");
    }

    fn publish(
        &mut self,
        cx: &mut ShardContext,
        publisher: Publisher<'_>,
        enqueue: Enqueue,
    ) -> Enqueued {
        let (refusal, needs_sync) = match self.mark_dirty(cx, enqueue.queue) {
            Some(queue) if queue.stage.is_sealed() => {
                return queue.hold_publish(publisher, enqueue);
            }
            Some(queue) => {
                let Published { accepted, needs_sync } =
                    queue.publish(cx, &enqueue, enqueue.is_forwarded());
                if !accepted && !enqueue.is_forwarded() {
                    cx.discard_refused(&queue.spec, Some(enqueue.content.message()));
                }
                ((!accepted).then(|| FlowReason::QueueFull.of_queue(&queue.spec.name)), needs_sync)
            }
            // Dropping the receipt makes the source queue route the message again.
            None if enqueue.is_forwarded() => return Enqueued::Deferred { bytes: 0 },
            None => {
                let connection = publisher.connection.map(Arc::as_ref);
                let accepted = enqueue.confirm_target.accepts_deleted_queue(connection);
                if accepted && let Some(connection) = connection {
                    connection.record_missed_queue(enqueue.content.message());
                }
                ((!accepted).then(|| FlowReason::QueueDeleted.into()), false)
            }
        };
        Enqueued::Decided { target: enqueue.confirm_target, refusal, needs_sync }
    }

    fn handle(&mut self, cx: &mut ShardContext, id: QueueId, op: QueueOp) {
        let Some(op) = self.hold_if_sealed(cx, id, op) else { return };
        match op {
            QueueOp::Request(command, reply_to) => self.on_request(cx, id, command, reply_to),
            QueueOp::RemoteCommands { batch } => self.on_remote_commands(cx, id, batch),
            QueueOp::Consume(consume) => match self.mark_dirty(cx, id) {
                Some(queue) => queue.consume(cx, *consume),
                None => consume.reply_to.send(Reply::NoQueue),
            },
            QueueOp::Configure(spec) => {
                if let Some(queue) = self.mark_dirty(cx, id) {
                    queue.configure(cx, *spec);
                }
            }
            QueueOp::View { reply_tx } => send_reply(reply_tx, self.view(cx, id)),
            QueueOp::Leader { reply_tx } => send_reply(reply_tx, None),
            QueueOp::Browse(request) => {
                if let Some(queue) = self.mark_dirty(cx, id) {
                    queue.browse(cx, *request);
                }
            }
            QueueOp::Unacknowledged(request) => {
                if let Some(queue) = self.queues.get(&id) {
                    queue.list_unacknowledged(cx, *request);
                }
            }
            QueueOp::DeadLettered { result } => {
                self.with_live_or_deleted(cx, id, |queue, cx| queue.on_dead_lettered(cx, result));
            }
            QueueOp::Tick => match self.mark_dirty(cx, id) {
                Some(queue) => {
                    queue.schedule.deadline = None;
                    queue.apply(cx, CoreCommand::Tick);
                }
                None => self.advance_deletion(cx, id),
            },
            QueueOp::Resume => {
                // The queue's turn to reserve memory ends with this operation.
                let scans = self.scans_of(id);
                if let Some(queue) = self.queues.get_mut(&id) {
                    queue.load_pages(cx, &scans);
                }
                self.with_live_or_deleted(cx, id, ClassicQueue::resume);
            }
            QueueOp::Unpin => {
                if let Some(queue) = self.queues.get_mut(&id) {
                    queue.bodies.detach_oldest();
                }
            }
            QueueOp::Internal(event) => {
                // Any other event is for a removed queue of another type.
                if let Ok(event) = event.downcast() {
                    self.on_event(cx, id, *event);
                }
            }
            QueueOp::Remove => {
                if let Some(Stopping(queue) | Removed(queue)) = self.deleted.remove(&id) {
                    self.deleted.insert(id, Removed(queue));
                }
                if let Some(queue) = self.mark_dirty(cx, id) {
                    queue.delete(cx, DeleteConditions::default());
                    self.on_deleted(cx, id, Removed);
                }
            }
            QueueOp::Response(_) | QueueOp::Groups(_) => {}
        }
    }

    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent) {
        match event {
            ShardEvent::NodeDisconnected(node) => self.on_node_disconnected(cx, node),
            ShardEvent::NodeUp(node) => self.remote_clients.remove_other_boots(node),
            ShardEvent::NodeTimedOut(_) => {}
        }
    }

    fn flush(&mut self, cx: &mut ShardContext, id: QueueId) -> bool {
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        queue.flush_dead_letters(cx);
        queue.flush(&mut cx.ops)
    }

    fn on_submitted(&mut self, cx: &mut ShardContext, id: QueueId, lsn: Lsn) {
        let scans = self.scans_of(id);
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.schedule.is_dirty = false;
        queue.on_submitted(lsn, cx.durable_lsn);
        queue.update_pages(cx, &scans);
        queue.report_stats(cx);
        let deadline = queue.next_deadline();
        cx.set_deadline(id, &mut queue.schedule.deadline, deadline);
    }

    fn on_batch_end(&mut self) {
        for (id, from, max_records, callback) in std::mem::take(&mut self.pending_scans) {
            let empty = || MessageScan {
                records: Vec::new(),
                last_scanned: Seq(from.0 - 1),
                last_assigned: Seq(0),
                retained: Vec::new(),
            };
            match self
                .queues
                .get(&id)
                .map_or_else(|| Some(empty()), |it| it.scan(from, max_records))
            {
                Some(scan) => (callback.0)(scan),
                None => self.pending_scans.push((id, from, max_records, callback)),
            }
        }
    }

    fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64) {
        #[expect(clippy::iter_over_hash_type, reason = "queues evict independently of each other")]
        for queue in self.queues.values_mut() {
            queue.evict_synced(cx.durable_lsn, max_bytes);
            queue.report_stats(cx);
        }
    }

    fn queue_count(&self) -> usize {
        self.queues.len()
    }

    fn queue_ids(&self) -> Vec<QueueId> {
        self.queues.keys().copied().collect()
    }

    fn view(&self, cx: &ShardContext, id: QueueId) -> Option<QueueView> {
        self.queues.get(&id).map(|queue| queue.view(cx))
    }

    fn wants_messages(&self, id: QueueId) -> Option<bool> {
        Some(self.queues.get(&id)?.state_machine.wants_messages())
    }

    fn is_outrun(&mut self, now: Timestamp, id: QueueId) -> bool {
        self.queues.get_mut(&id).is_some_and(|queue| queue.state_machine.is_outrun(now))
    }

    fn deleted_views(&self, cx: &ShardContext) -> Vec<(Arc<str>, QueueView)> {
        let views = self.deleted.values().filter_map(|deleted| match deleted {
            Stopping(queue) | Removed(queue) => Some((queue.spec.vhost.clone(), queue.view(cx))),
            Stopped => None,
        });
        views.collect()
    }

    fn highest_delivered(&self) -> Vec<(QueueId, Seq)> {
        self.queues.values().filter_map(|queue| queue.highest_delivered()).collect()
    }
}
