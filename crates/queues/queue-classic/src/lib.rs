//! The classic queues that are stored in one journal: that of their home node, or a journal pair.
//! `queue-quorum` runs those that have a Raft group.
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
pub mod conversion;
mod dead_lettering;
mod delivery;
mod effects;
mod gaps;
mod holders;
pub mod local_queues;
mod outgoing;
pub mod paging;
pub mod persistence;
mod remote_clients;
pub mod remote_queue;
mod spilled;
mod stats;

use journal::op::Op;
use model::id::{ConnectionId, KeyspaceId, Seq};
use model::message::Message;
use model::time::Timestamp;
use queue_core::command::{Command as CoreCommand, NewMessage, Outcome, Reply as CoreReply};
use queue_core::queue::Queue;
use queue_core::settings::Settings;
use queue_shard::body_cache::BodyCache;
use queue_shard::command::{DeleteConditions, DeleteResult, Enqueue, Settlement};
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::forwarder::Forwarder;
use queue_shard::rpc::command::SeqRange;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;
use queue_shard::spec::QueueSpec;

use crate::conversion::Stage;
use crate::delivery::BodyReads;
use crate::holders::Holders;
use crate::local_queues::Schedule;
use crate::outgoing::{DeliveryQueue, PendingDelivery, Recipient};
use crate::paging::{Paging, Request};
use crate::persistence::Persistence;
use crate::spilled::SpilledSet;
use crate::stats::Statistics;

/// Cache limit for a deleted queue that is still forwarding dead letters.
const DELETED_CACHE_BYTES: u64 = 2 << 20;
/// Applies until the queue's shard sets its own limit.
const RECOVERY_RESIDENT_MESSAGES: usize = 1024;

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
///
/// Each part of its state has a type that one module owns. That module also has the operations of
/// the queue that need the type's private fields.
#[derive(Debug)]
pub struct ClassicQueue {
    pub spec: QueueSpec,
    /// Decides the order, assignment, expiry and limits of the messages.
    state_machine: Queue,
    bodies: BodyCache,
    spilled: SpilledSet,
    persistence: Persistence,
    paging: Paging,
    holders: Holders,
    outgoing: DeliveryQueue,
    body_reads: BodyReads,
    forwarder: Forwarder,
    stats: Statistics,
    schedule: Schedule,
    stage: Stage,
}

impl ClassicQueue {
    pub fn new(spec: QueueSpec, now: Timestamp) -> Self {
        let mut state_machine = Queue::new(queue_settings(&spec), now);
        state_machine.set_resident_messages(RECOVERY_RESIDENT_MESSAGES);
        Self {
            state_machine,
            spec,
            bodies: BodyCache::default(),
            spilled: SpilledSet::default(),
            persistence: Persistence::default(),
            paging: Paging::default(),
            holders: Holders::default(),
            outgoing: DeliveryQueue::default(),
            body_reads: BodyReads::default(),
            forwarder: Forwarder::default(),
            stats: Statistics::new(now),
            schedule: Schedule::default(),
            stage: Stage::Serving,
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
        self.stats.last_used_at = cx.now;
        let message = enqueue.content.message();
        let seq = self.persistence.next_seq();
        let entry = NewMessage {
            seq,
            bytes: u32::try_from(message.body().len()).unwrap_or(u32::MAX),
            properties_bytes: message.encoded_properties().len(),
            priority: enqueue.priority,
            ttl: enqueue.ttl,
            group: None,
            restored: enqueue.restored,
        };
        let command = enqueue.admission.command(entry);
        let reply = self.state_machine.apply(cx.now, command, &mut cx.effects);
        let accepted = reply != CoreReply::Rejected;
        self.stats.counters.refused += u64::from(!accepted);
        // With `reject-publish-dlx`, a refused message is stored as a pending dead letter.
        if !accepted && self.state_machine.dead_letter_reason(seq).is_none() {
            self.apply_effects(cx, None);
            return Published { accepted: false, needs_sync: false };
        }
        tracing::trace!(target: "message_path", "enqueue");
        self.stats.counters.enqueued += u64::from(accepted);
        let journalled = self.store(cx, enqueue, &entry, accepted);
        self.apply_effects(cx, Some(IncomingMessage { seq, message, journalled }));
        Published { accepted: accepted || is_forwarded, needs_sync: journalled }
    }

    /// Settles deliveries in the given order.
    pub fn settle(&mut self, cx: &mut ShardContext, ranges: &[SeqRange], settlement: Settlement) {
        self.stats.last_used_at = cx.now;
        let outcome = Outcome::from(settlement);
        self.holders.on_settled(ranges);
        tracing::trace!(target: "message_path", "settle");
        for (index, range) in ranges.iter().enumerate() {
            let SeqRange { holder: consumer, first, last } = *range;
            if outcome == Outcome::Accept && settlement != Settlement::AutoAck {
                let count = last.0.saturating_add(1).saturating_sub(first.0);
                self.stats.counters.acknowledged += count.min(self.state_machine.unsettled_count());
            }
            let more = index + 1 < ranges.len();
            self.apply(cx, CoreCommand::Settle { consumer, first, last, outcome, more });
        }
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
        self.stats.last_used_at = cx.now;
        let size = self.state_machine.next_size(cx.now, &mut cx.effects);
        if self.state_machine.is_head_paged() {
            self.paging.defer(Request::Get { connection, no_ack, max_bytes, reply_to });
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
                    self.stats.counters.gets_no_ack += 1;
                } else {
                    self.stats.counters.gets += 1;
                }
                self.stats.counters.redelivered += u64::from(redelivered);
                let recipient = Recipient::Get { connection, max_bytes, remaining, reply_to };
                let pending =
                    PendingDelivery { seq, redelivered, delivery_count, no_ack, recipient };
                self.outgoing.push(pending);
            }
            CoreReply::SingleActiveConsumer => reply_to.send(Reply::SingleActive),
            _ => {
                self.stats.counters.gets_empty += 1;
                reply_to.send(Reply::Empty);
            }
        }
        self.apply_effects(cx, None);
        self.pump_outgoing(cx);
    }

    /// Removes ready messages and pending dead letters, and returns how many.
    pub fn purge(&mut self, cx: &mut ShardContext) -> u64 {
        self.stats.last_used_at = cx.now;
        let (forwarder, source) = self.forwarder_and_source();
        let dead_letters = forwarder.abandon(cx, source, DiscardReason::Purged);
        match self.apply(cx, CoreCommand::Purge) {
            CoreReply::Count(count) => count + dead_letters,
            _ => 0,
        }
    }

    /// Sends `reply` once a restart can no longer bring back the messages removed so far.
    fn reply_when_durable(&mut self, cx: &mut ShardContext, reply_to: ReplyTo, reply: Reply) {
        self.persistence.end_delay();
        if self.spec.durable && self.persistence.is_in_journal() {
            cx.batch_replies.push((reply_to, reply));
        } else {
            reply_to.send(reply);
        }
    }

    /// Stops the queue if the conditions hold. The caller drops the queue once `try_finish_delete`
    /// returns `true`.
    pub fn delete(&mut self, cx: &mut ShardContext, conditions: DeleteConditions) -> DeleteResult {
        // These messages are no longer ready, but clients have not received them.
        if conditions.empty.tolerance().is_some()
            && (self.outgoing.has_retained() || self.outgoing.gets().next().is_some())
        {
            return DeleteResult::NotEmpty;
        }
        // Cancelled consumers that are still being sent their messages count as users.
        if conditions.unused && self.holders.is_cancelling() {
            return DeleteResult::InUse;
        }
        if conditions.expired && !self.state_machine.has_expired() {
            return DeleteResult::InUse;
        }
        let command = CoreCommand::Delete {
            if_unused: conditions.unused,
            if_empty: conditions.empty.tolerance(),
        };
        let ready = match self.apply(cx, command) {
            CoreReply::InUse => return DeleteResult::InUse,
            CoreReply::NotEmpty => return DeleteResult::NotEmpty,
            CoreReply::Count(ready) => ready,
            _ => 0,
        };
        self.stop(cx);
        DeleteResult::Deleted(ready)
    }

    fn stop(&mut self, cx: &mut ShardContext) {
        self.outgoing.drain().for_each(PendingDelivery::cancel);
        self.paging.cancel(|_| true);
        self.holders.on_queue_deleted(cx);
        self.persistence.discard_changes();
    }

    /// Drops a deleted queue's keyspace and returns `true` once all dead letters are
    /// forwarded. Until then the shard must keep calling [`ClassicQueue::on_read`] and
    /// [`ClassicQueue::on_dead_lettered`].
    pub(crate) fn try_finish_delete(&mut self, cx: &mut ShardContext) -> bool {
        self.flush_dead_letters(cx);
        self.persistence.discard_changes();
        self.drop_if_forwarded(cx)
    }

    fn drop_if_forwarded(&mut self, cx: &mut ShardContext) -> bool {
        let done = self.forwarder.is_idle();
        if done {
            self.bodies = BodyCache::default();
        } else {
            self.evict_synced(cx.journal.durable(), DELETED_CACHE_BYTES);
        }
        self.report_stats(cx);
        if done && self.persistence.is_in_journal() {
            cx.ops.push(Op::Drop { keyspace: self.keyspace() });
        }
        done
    }

    /// Applies changed settings or a new dead-letter target.
    pub fn configure(&mut self, cx: &mut ShardContext, spec: QueueSpec) {
        self.spec = spec;
        self.spill_if_moving(cx);
        let settings = queue_settings(&self.spec);
        if *self.state_machine.settings() != settings {
            self.apply(cx, CoreCommand::Configure(settings));
        }
    }

    /// Resets the idle timer after a redeclaration.
    pub(crate) fn touch(&mut self, cx: &mut ShardContext) {
        self.stats.last_used_at = cx.now;
        self.apply(cx, CoreCommand::Touch);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        if self.stage.is_sealed() {
            return None;
        }
        let marking = self.persistence.has_unmarked_dead_letters().then_some(Timestamp(0));
        let deadlines = [self.state_machine.next_deadline(), self.forwarder.deadline(), marking];
        deadlines.into_iter().flatten().min()
    }

    pub fn ready(&self) -> u64 {
        self.state_machine.ready_count()
    }

    /// Applies a command to the state machine, and then its effects.
    ///
    /// All queues of the shard share `cx.effects`. Code that passes it to the state machine
    /// directly must drain it with [`Self::apply_effects`] on every exit, or the next queue would
    /// take the effects for its own.
    fn apply(&mut self, cx: &mut ShardContext, command: CoreCommand) -> CoreReply {
        let reply = self.state_machine.apply(cx.now, command, &mut cx.effects);
        self.apply_effects(cx, None);
        reply
    }
}

fn queue_settings(spec: &QueueSpec) -> Settings {
    spec.settings.queue().expect("only classic queues have a home node").clone()
}

#[cfg(test)]
mod rpc_tests;
#[cfg(test)]
mod tests;
