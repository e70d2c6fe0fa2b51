//! Classic queues, which are stored in one journal: that of their home node, or a journal pair.
//!
//! The shard that hosts a queue runs it in [`local_queues::ClassicQueues`], which also serves the
//! commands of other nodes. Connections elsewhere use it through a [`remote_queue::RemoteQueue`].
//!
//! [`ClassicQueue`] connects the queue state machine to the body cache, the journal and the
//! consumers. It applies each operation first and persists the result at the end of the batch.
//!
//! ```text
//!  QueueOp ─► state machine ─► effects ─┬─► connection outbox               (body in memory)
//!                                       ├─► `outgoing`, waits for a read    (body on disk)
//!                                       ├─► `forwarder` ─► dead-letter exchange
//!                                       └─► puts, metadata updates, releases ─► journal
//! ```
//!
//! To preserve order, all deliveries go through `outgoing` while it is not empty.

mod browse;
mod dead_lettering;
mod delivery;
mod effects;
mod gaps;
pub mod local_queues;
mod moves;
mod outgoing;
pub mod paging;
pub mod persistence;
mod remote_clients;
pub mod remote_queue;
mod spilled;
mod subscriptions;

use std::collections::BTreeMap;
use std::sync::Arc;

use journal::op::{Op, Payload, RecordMeta};
use model::id::{ConnectionId, ConsumerId, KeyspaceId, QueueId, Seq};
use model::message::Message;
use model::time::Timestamp;
use queue_core::command::{Command as CoreCommand, NewMessage, Outcome, Reply as CoreReply};
use queue_core::queue::Queue;
use queue_core::settings::Settings;
use queue_shard::body_cache::{BodyCache, MemoryUsage};
use queue_shard::capacity::ConsumerCapacity;
use queue_shard::command::{Content, DeleteConditions, DeleteResult, Enqueue, Settlement};
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::forwarder::Forwarder;
use queue_shard::head_timestamp::{self, HeadTimestamp};
use queue_shard::read_retry::ReadFailures;
use queue_shard::rpc::command::SeqRange;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;
use queue_shard::spec::QueueSpec;
use queue_shard::totals::Counters;
use queue_shard::view::QueueView;

use crate::gaps::SeqGaps;
use crate::outgoing::{DeliveryQueue, PendingDelivery, Recipient};
use crate::paging::{Paging, Request};
use crate::persistence::encode_record_meta;
use crate::spilled::SpilledSet;
use crate::subscriptions::Consumer;

/// Cache limit for a deleted queue that is still forwarding dead letters.
const DELETED_CACHE_BYTES: u64 = 2 << 20;

/// The message being enqueued, which is not in the body cache yet.
#[derive(Clone, Copy)]
struct IncomingMessage<'a> {
    seq: Seq,
    message: &'a Message,
    journalled: bool,
}

/// The result of [`ClassicQueue::publish`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Published {
    /// Whether the publisher gets an ack instead of a nack.
    accepted: bool,
    /// Whether the message is in the next journal write, so that the answer must wait for its sync.
    /// Spilled messages also wait, so that the publisher cannot outrun the disk.
    needs_sync: bool,
}

/// A classic queue hosted by this shard.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct ClassicQueue {
    pub spec: QueueSpec,
    state_machine: Queue,
    next_seq: Seq,
    gaps: SeqGaps,
    bodies: BodyCache,
    spilled: SpilledSet,
    /// The memory usage already included in the shard's total.
    reported_usage: MemoryUsage,
    /// Boxed, because the first entry allocates room for eleven.
    consumers: BTreeMap<ConsumerId, Box<Consumer>>,
    /// The cancelled consumers that still have pending deliveries. The reply says whether the queue
    /// must be auto-deleted.
    cancelling: Vec<(ConsumerId, ReplyTo)>,
    /// Whether an auto-delete is deferred until the pending cancellations finish.
    last_consumer_gone: bool,
    /// Cancelled consumers that may still hold unsettled messages.
    cancelled_holders: Vec<(ConsumerId, ConnectionId)>,
    /// The connection that holds each fetched message, by sequence number.
    get_holders: BTreeMap<u64, ConnectionId>,
    /// The connection of the move that holds each acquired message.
    move_holders: BTreeMap<Seq, ConnectionId>,
    active_consumer: Option<ConsumerId>,
    /// The highest sequence number that a previous boot may have delivered.
    delivered_before_restart: Option<Seq>,
    outgoing: DeliveryQueue,
    paging: Paging,
    forwarder: Forwarder,
    /// Dead letters that are not yet marked as such in the journal.
    unmarked_dead_letters: Vec<Seq>,
    /// Messages dropped as unreadable since the last report.
    unreadable: u64,
    /// Whether a journal read is in progress or waiting to be retried.
    reading: bool,
    /// The message whose read is being retried.
    failed_read: Option<(Seq, ReadFailures)>,
    /// Records to write at the end of the batch.
    puts: Vec<(Seq, RecordMeta, Payload)>,
    releases: Vec<(Seq, Seq)>,
    meta_updates: Vec<Seq>,
    /// Whether the journal write being submitted contains puts of this queue.
    has_flushed_puts: bool,
    /// Whether the queue has ever written to the journal.
    in_journal: bool,
    /// Whether the queue is scheduled for flushing at the end of the batch.
    dirty: bool,
    /// The deadline currently registered with the shard.
    deadline: Option<Timestamp>,
    counters: Counters,
    /// The value of `counters` at the last report to the shard.
    reported_counters: Counters,
    last_used_at: Timestamp,
    /// When this node began to serve the queue, and thus to count its messages.
    started_at: Timestamp,
    capacity: ConsumerCapacity,
    head_timestamp: head_timestamp::Cache,
}

impl ClassicQueue {
    pub fn new(spec: QueueSpec, now: Timestamp) -> Self {
        let state_machine = Queue::new(queue_settings(&spec), now);
        Self {
            spec,
            state_machine,
            next_seq: Seq(1),
            gaps: SeqGaps::default(),
            bodies: BodyCache::default(),
            spilled: SpilledSet::default(),
            reported_usage: MemoryUsage::default(),
            consumers: BTreeMap::new(),
            cancelling: Vec::new(),
            last_consumer_gone: false,
            cancelled_holders: Vec::new(),
            get_holders: BTreeMap::new(),
            move_holders: BTreeMap::new(),
            active_consumer: None,
            delivered_before_restart: None,
            outgoing: DeliveryQueue::default(),
            paging: Paging::default(),
            forwarder: Forwarder::default(),
            unmarked_dead_letters: Vec::new(),
            unreadable: 0,
            reading: false,
            failed_read: None,
            puts: Vec::new(),
            releases: Vec::new(),
            meta_updates: Vec::new(),
            has_flushed_puts: false,
            in_journal: false,
            dirty: false,
            deadline: None,
            counters: Counters::default(),
            reported_counters: Counters::default(),
            last_used_at: now,
            started_at: now,
            capacity: ConsumerCapacity::default(),
            head_timestamp: Arc::default(),
        }
    }

    /// Creates a queue to be filled by [`ClassicQueue::recover`].
    ///
    /// Messages up to `highest_delivered` may have been delivered before the restart. With `None`,
    /// any message may have been.
    pub fn for_recovery(
        spec: QueueSpec,
        next_seq: Seq,
        highest_delivered: Option<Seq>,
        now: Timestamp,
    ) -> Self {
        let mut queue = Self { next_seq, in_journal: true, ..Self::new(spec, now) };
        queue.delivered_before_restart = Some(highest_delivered.unwrap_or(Seq(next_seq.0 - 1)));
        queue.paging.last_recovered = Some(Seq(next_seq.0 - 1));
        queue.bodies.mark_durable(Seq(next_seq.0 - 1));
        queue
    }

    /// Ensures that new messages get sequence numbers greater than `seq`.
    pub fn advance_seq_past(&mut self, seq: Seq) {
        if self.next_seq <= seq {
            self.gaps.mark_used(seq);
            self.next_seq = seq.next();
        }
    }

    fn keyspace(&self) -> KeyspaceId {
        self.spec.id.into()
    }

    /// Enqueues a message.
    ///
    /// A message that `is_forwarded` from another queue also counts as accepted if it is
    /// dead-lettered on arrival, because every retry by its source would add a copy.
    fn publish(
        &mut self,
        cx: &mut ShardContext,
        enqueue: &Enqueue,
        is_forwarded: bool,
    ) -> Published {
        self.last_used_at = cx.now;
        let message = enqueue.content.message();
        let seq = self.next_seq;
        let entry = NewMessage {
            seq,
            bytes: u32::try_from(message.body().len()).unwrap_or(u32::MAX),
            properties_bytes: message.properties().len(),
            priority: enqueue.priority,
            ttl: enqueue.ttl,
            restored: enqueue.restored,
        };
        let reply = self.state_machine.apply(cx.now, CoreCommand::Enqueue(entry), &mut cx.effects);
        let accepted = reply != CoreReply::Rejected;
        self.counters.refused += u64::from(!accepted);
        // With `reject-publish-dlx`, a refused message is stored as a pending dead letter.
        if !accepted && self.state_machine.dead_letter_reason(seq).is_none() {
            self.apply_effects(cx, None);
            return Published { accepted: false, needs_sync: false };
        }
        tracing::trace!(target: "message_path", "enqueue");
        self.next_seq = seq.next();
        self.counters.enqueued += u64::from(accepted);
        let durable = enqueue.persistent && self.spec.durable;
        let spilled = !durable && cx.should_spill();
        let journalled = durable || spilled;
        if journalled {
            let mut meta = self.state_machine.initial_meta(cx.now, &entry);
            if !accepted {
                // Otherwise it would be loaded with the page that surrounds it.
                meta.dead_letter_reason = self.state_machine.dead_letter_reason(seq);
            }
            let payload = match &enqueue.content {
                Content::Owned(message) => Payload::Message(message.clone()),
                Content::Shared(shared) => Payload::Shared(Arc::clone(shared)),
            };
            self.puts.push((seq, encode_record_meta(meta, spilled, cx.now), payload));
            if spilled {
                self.spilled.insert(seq, entry.bytes.into());
            }
        }
        self.apply_effects(cx, Some(IncomingMessage { seq, message, journalled }));
        Published { accepted: accepted || is_forwarded, needs_sync: journalled }
    }

    /// Settles deliveries in the given order.
    pub fn settle(&mut self, cx: &mut ShardContext, ranges: &[SeqRange], settlement: Settlement) {
        self.last_used_at = cx.now;
        let outcome = Outcome::from(settlement);
        if !self.get_holders.is_empty() {
            let gets = ranges.iter().filter(|range| range.holder.is_none());
            // A range from another node may be of any length.
            for range in gets.filter(|range| range.first <= range.last) {
                self.get_holders.extract_if(range.seqs(), |_, _| true).for_each(drop);
            }
        }
        tracing::trace!(target: "message_path", "settle");
        for (index, range) in ranges.iter().enumerate() {
            let SeqRange { holder: consumer, first, last } = *range;
            if outcome == Outcome::Accept && settlement != Settlement::AutoAck {
                let count = last.0.saturating_add(1).saturating_sub(first.0);
                self.counters.acknowledged += count.min(self.state_machine.unsettled_count());
            }
            let more = index + 1 < ranges.len();
            self.apply(cx, CoreCommand::Settle { consumer, first, last, outcome, more });
        }
    }

    /// The highest sequence number that may have been delivered. `None` if the queue is transient
    /// or has delivered nothing.
    pub(crate) fn highest_delivered(&self) -> Option<(QueueId, Seq)> {
        let highest = self.state_machine.highest_delivered().max(self.delivered_before_restart);
        highest.filter(|_| self.spec.durable).map(|highest| (self.spec.id, highest))
    }

    /// `basic.get`. The caller settles the message even with `no_ack`, which selects the counter.
    pub fn get(
        &mut self,
        cx: &mut ShardContext,
        connection: ConnectionId,
        no_ack: bool,
        max_bytes: u64,
        reply_to: ReplyTo,
    ) {
        self.last_used_at = cx.now;
        let size = self.state_machine.next_size(cx.now, &mut cx.effects);
        if self.state_machine.is_head_paged() {
            self.paging.waiting.push(Request::Get { connection, no_ack, max_bytes, reply_to });
            return self.apply_effects(cx, None);
        }
        if size > max_bytes {
            reply_to.send(Reply::TooLarge(size));
            return self.apply_effects(cx, None);
        }
        let reply =
            self.state_machine.apply(cx.now, CoreCommand::Get { no_ack: false }, &mut cx.effects);
        match reply {
            CoreReply::GetOk { seq, redelivered, delivery_count, remaining } => {
                if no_ack {
                    self.counters.gets_no_ack += 1;
                } else {
                    self.counters.gets += 1;
                }
                self.counters.redelivered += u64::from(redelivered);
                let recipient = Recipient::Get { connection, max_bytes, remaining, reply_to };
                let pending =
                    PendingDelivery { seq, redelivered, delivery_count, no_ack, recipient };
                self.outgoing.push(pending);
            }
            CoreReply::SingleActiveConsumer => reply_to.send(Reply::SingleActive),
            _ => {
                self.counters.gets_empty += 1;
                reply_to.send(Reply::Empty);
            }
        }
        self.apply_effects(cx, None);
        self.pump_outgoing(cx);
    }

    /// Removes ready messages and pending dead letters, and returns how many.
    pub fn purge(&mut self, cx: &mut ShardContext) -> u64 {
        self.last_used_at = cx.now;
        let (forwarder, source) = self.forwarder_and_source();
        let dead_letters = forwarder.abandon(cx, source, DiscardReason::Purged);
        match self.apply(cx, CoreCommand::Purge) {
            CoreReply::Count(count) => count + dead_letters,
            _ => 0,
        }
    }

    /// Stops the queue if the conditions hold. The caller drops the queue once `try_finish_delete`
    /// returns `true`.
    pub fn delete(&mut self, cx: &mut ShardContext, conditions: DeleteConditions) -> DeleteResult {
        // These messages are no longer ready, but clients have not received them.
        if conditions.empty
            && (self.outgoing.has_retained() || self.outgoing.gets().next().is_some())
        {
            return DeleteResult::NotEmpty;
        }
        // Cancelled consumers that are still being sent their messages count as users.
        if conditions.unused && !self.cancelling.is_empty() {
            return DeleteResult::InUse;
        }
        if conditions.expired && !self.state_machine.has_expired() {
            return DeleteResult::InUse;
        }
        let command =
            CoreCommand::Delete { if_unused: conditions.unused, if_empty: conditions.empty };
        let result = match self.apply(cx, command) {
            CoreReply::InUse => DeleteResult::InUse,
            CoreReply::NotEmpty => DeleteResult::NotEmpty,
            CoreReply::Count(ready) => DeleteResult::Deleted(ready),
            _ => DeleteResult::Deleted(0),
        };
        if matches!(result, DeleteResult::Deleted(_)) {
            self.outgoing.drain().for_each(PendingDelivery::cancel);
            self.paging.cancel(|_| true);
            for consumer in std::mem::take(&mut self.consumers).into_values() {
                cx.outboxes.release(consumer.outbox);
            }
            for (_, reply_to) in std::mem::take(&mut self.cancelling) {
                reply_to.send(Reply::Cancelled(false));
            }
            self.puts.clear();
            self.releases.clear();
            self.meta_updates.clear();
        }
        result
    }

    /// Drops a deleted queue's keyspace and returns `true` once all dead letters are
    /// forwarded. Until then the shard must keep calling [`ClassicQueue::on_read`] and
    /// [`ClassicQueue::on_dead_lettered`].
    pub(crate) fn try_finish_delete(&mut self, cx: &mut ShardContext) -> bool {
        self.unmarked_dead_letters.clear();
        self.flush_dead_letters(cx);
        self.releases.clear();
        let done = self.forwarder.is_idle();
        if done {
            self.bodies = BodyCache::default();
        } else {
            self.evict_synced(cx.journal.durable(), DELETED_CACHE_BYTES);
        }
        self.report_stats(cx);
        if done && std::mem::take(&mut self.in_journal) {
            cx.ops.push(Op::Drop { keyspace: self.keyspace() });
        }
        done
    }

    /// Applies changed settings or a new dead-letter target.
    pub fn configure(&mut self, cx: &mut ShardContext, spec: QueueSpec) {
        self.spec = spec;
        let settings = queue_settings(&self.spec);
        if *self.state_machine.settings() != settings {
            self.apply(cx, CoreCommand::Configure(settings));
        }
    }

    /// Resets the idle timer after a redeclaration.
    pub(crate) fn touch(&mut self, cx: &mut ShardContext) {
        self.last_used_at = cx.now;
        self.apply(cx, CoreCommand::Touch);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let marking = (!self.unmarked_dead_letters.is_empty()).then_some(Timestamp(0));
        let deadlines = [self.state_machine.next_deadline(), self.forwarder.deadline(), marking];
        deadlines.into_iter().flatten().min()
    }

    pub fn ready(&self) -> u64 {
        self.state_machine.ready_count()
    }

    fn apply(&mut self, cx: &mut ShardContext, command: CoreCommand) -> CoreReply {
        let reply = self.state_machine.apply(cx.now, command, &mut cx.effects);
        self.apply_effects(cx, None);
        reply
    }

    /// Adds the changes in counters, memory usage and pinned buffers to the shard's totals.
    pub(crate) fn report_stats(&mut self, cx: &mut ShardContext) {
        if let Some(removals) = self.state_machine.take_removals() {
            cx.report_removals(&self.spec, self.state_machine.settings(), &removals);
        }
        cx.discards.add(DiscardReason::Unreadable, std::mem::take(&mut self.unreadable));
        let usage = self.bodies.usage();
        cx.usage.apply_change(self.reported_usage, usage);
        self.reported_usage = usage;
        let id = self.spec.id;
        cx.pinned_buffers.extend(std::iter::repeat_n(id, self.bodies.take_new_pins()));
        cx.pending_counters.add_difference(&self.counters, &self.reported_counters);
        self.reported_counters = self.counters;
        self.capacity.observe(cx.now, self.state_machine.consumer_count(), self.ready());
    }

    pub fn view(&self, cx: &ShardContext) -> QueueView {
        let consumers = self.consumers.values().map(|consumer| consumer.view.clone()).collect();
        let (mut transient, spilled) = (self.bodies.memory_only(), self.spilled.totals());
        transient.add(spilled.messages, spilled.bytes);
        let head_timestamp =
            match self.state_machine.oldest().map(|seq| (seq, self.bodies.get(seq))) {
                None => HeadTimestamp::Known(None),
                Some((_, Some(body))) => HeadTimestamp::from_message(&body.message),
                Some((seq, None)) => HeadTimestamp::on_disk(seq, &cx.journal, &self.head_timestamp),
            };
        QueueView {
            in_memory: self.bodies.len() as u64,
            in_memory_bytes: self.bodies.bytes(),
            memory_only_bytes: self.bodies.usage().memory_only,
            transient,
            head_timestamp,
            capacity: self.capacity,
            active_consumer: self.active_consumer,
            counters: self.counters,
            counters_id: self.started_at.0,
            last_used_at: self.last_used_at.0,
            ..QueueView::from_state_machine(self.spec.id, &self.state_machine, consumers)
        }
    }
}

fn queue_settings(spec: &QueueSpec) -> Settings {
    spec.settings.queue().expect("only classic queues have a home node").clone()
}

#[cfg(test)]
mod rpc_tests;
#[cfg(test)]
mod tests;
