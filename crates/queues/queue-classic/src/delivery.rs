//! Sends deliveries to clients and reads missing bodies from the journal.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use client_api::request::{self, Delivery, Event};
use journal::error::ReadError;
use model::id::Seq;
use model::message::Message;
use queue_core::command::{Command as CoreCommand, Outcome};
use queue_shard::body_cache::CachedBody;
use queue_shard::command::{Batch, Command, Settlement};
use queue_shard::context::ShardContext;
use queue_shard::memory::PoolKind;
use queue_shard::read_retry::{ReadAction, ReadFailures};
use queue_shard::rpc::command::SeqRange;
use queue_shard::rpc::response::Reply;

use super::outgoing::{NextDelivery, PendingDelivery, Recipient};
use super::{ClassicQueue, IncomingMessage};
use crate::holders::{Consumer, Fetched};
use crate::local_queues::ClassicEvent;

/// Limits for a single journal read.
const MAX_READ_MESSAGES: usize = 512;
const MAX_READ_BYTES: u64 = 1024 * 1024;

/// The read of bodies from the journal. A queue runs one at a time.
#[derive(Debug, Default)]
pub(crate) struct BodyReads {
    /// A read is in progress or waiting to be retried.
    is_reading: bool,
    /// The message whose read is being retried.
    failed: Option<(Seq, ReadFailures)>,
}

impl ClassicQueue {
    /// Sends a delivery at once if its body is in memory and no earlier one waits.
    pub(crate) fn deliver(
        &mut self,
        cx: &mut ShardContext,
        pending: PendingDelivery,
        incoming: Option<IncomingMessage<'_>>,
    ) {
        if self.outgoing.is_empty() {
            let message = match incoming {
                Some(incoming) if incoming.seq == pending.seq => Some(incoming.message.clone()),
                _ => self.bodies.get(pending.seq).map(|body| body.message.clone()),
            };
            if let Some(message) = message {
                return self.send(cx, pending, message);
            }
        }
        self.outgoing.push(pending);
        self.start_read(cx);
    }

    fn send(&mut self, cx: &mut ShardContext, pending: PendingDelivery, message: Message) {
        let PendingDelivery { seq, redelivered, delivery_count, recipient, .. } = pending;
        let message =
            queue_shard::delivery::prepare(message, &self.state_machine, seq, 0, delivery_count);
        match recipient {
            Recipient::Consumer(id) => {
                let Some(Consumer { outbox, spec, .. }) = self.holders.consumer(id) else {
                    return;
                };
                let message = if redelivered && spec.flow == request::Flow::Link {
                    queue_shard::delivery::with_failures(&message, delivery_count)
                } else {
                    message
                };
                if spec.acks.no_ack() {
                    self.stats.counters.delivered_no_ack += 1;
                } else {
                    self.stats.counters.delivered += 1;
                }
                self.stats.counters.redelivered += u64::from(redelivered);
                let (channel, consumer, queue) = (spec.channel, Some(id), self.spec.id);
                let delivery = Delivery { channel, consumer, queue, seq, redelivered, message };
                tracing::trace!(target: "message_path", "deliver");
                cx.outboxes.push(*outbox, Event::Deliver(delivery));
            }
            Recipient::Get { connection, remaining, reply_to, .. } => {
                let command = reply_to.remote_command();
                if reply_to.try_send(Reply::GetOk { seq, redelivered, message, remaining }) {
                    let get =
                        Fetched { connection, command, redelivered, delivery_count, remaining };
                    self.holders.on_fetched(seq, get);
                } else {
                    // The connection has closed and will never settle the message.
                    let outcome = Settlement::Client(request::Outcome::Return);
                    self.settle(cx, &[SeqRange::single(None, seq)], outcome);
                }
            }
        }
    }

    /// Sends pending deliveries in order, up to the first whose body is not in memory.
    pub(super) fn pump_outgoing(&mut self, cx: &mut ShardContext) {
        loop {
            match self.outgoing.pop_ready(&self.bodies) {
                NextDelivery::Ready { pending, message, retained } => {
                    let seq = pending.seq;
                    self.send(cx, pending, message);
                    if retained {
                        self.release(seq, seq);
                    }
                }
                NextDelivery::MissingBody if self.skip_settled() => {}
                NextDelivery::MissingBody => {
                    self.start_read(cx);
                    break;
                }
                NextDelivery::Empty => break,
            }
        }
        self.finish_cancellations(cx);
    }

    /// Drops the first pending delivery if its message was settled before the body was read.
    /// `on_read` discards such a body, so the read would otherwise repeat forever.
    fn skip_settled(&mut self) -> bool {
        let Some(seq) = self.outgoing.pending_seqs().next() else { return false };
        let is_removed = self.state_machine.message_meta(seq).is_none()
            || self.state_machine.dead_letter_reason(seq).is_some();
        let is_settled = is_removed && !self.outgoing.is_retained(seq);
        is_settled && !self.outgoing.take(&BTreeSet::from([seq])).is_empty()
    }

    /// Starts reading the bodies needed by pending deliveries and dead letters, unless a read is
    /// already in progress.
    pub(super) fn start_read(&mut self, cx: &mut ShardContext) {
        if self.body_reads.is_reading || cx.memory.is_waiting(PoolKind::Reads, self.spec.id) {
            return;
        }
        let mut seqs: Vec<Seq> = Vec::new();
        let mut bytes = 0;
        let needed = self.outgoing.pending_seqs().chain(self.forwarder.missing_bodies());
        for seq in needed {
            if seqs.len() >= MAX_READ_MESSAGES || (bytes >= MAX_READ_BYTES && !seqs.is_empty()) {
                break;
            }
            if self.bodies.get(seq).is_none() {
                seqs.push(seq);
                bytes += self.state_machine.message_meta(seq).map_or(0, |meta| meta.size());
            }
        }
        let read_ahead_bytes = cx.cache_free_bytes().min(MAX_READ_BYTES);
        for (seq, meta) in self.state_machine.upcoming().take(MAX_READ_MESSAGES) {
            if seqs.len() >= MAX_READ_MESSAGES || bytes + meta.size() > read_ahead_bytes {
                break;
            }
            if self.bodies.get(seq).is_none() {
                seqs.push(seq);
                bytes += meta.size();
            }
        }
        if seqs.is_empty() {
            return;
        }
        if self.body_reads.failed.is_some_and(|(seq, ..)| seq == seqs[0]) {
            // Adjacent records share one read, so the error may belong to another message.
            seqs.truncate(1);
        }
        let Some(memory) = cx.reserve(PoolKind::Reads, self.spec.id, bytes) else { return };
        self.body_reads.is_reading = true;
        self.stats.counters.disk_reads += seqs.len() as u64;
        let (inbox, queue, requested) = (Arc::clone(&cx.inbox), self.spec.id, seqs.clone());
        let callback = Box::new(move |results: Vec<Result<Bytes, ReadError>>| {
            let read =
                ClassicEvent::BodiesRead { bodies: requested.into_iter().zip(results).collect() };
            inbox.post(Batch::single(Command::internal(queue, read)));
            drop(memory);
        });
        Arc::clone(&cx.journal).read_in_background(queue.into(), seqs, callback);
    }

    /// Handles a completed journal read.
    pub fn on_read(&mut self, cx: &mut ShardContext, bodies: Vec<(Seq, Result<Bytes, ReadError>)>) {
        self.body_reads.is_reading = false;
        let mut unreadable = BTreeSet::new();
        for (index, (seq, result)) in bodies.into_iter().enumerate() {
            // Only the most urgent message is retried now. The others are read again on demand.
            if let Err(error @ (ReadError::Io(_) | ReadError::Unavailable)) = &result
                && (index > 0 || self.retry_read(cx, seq, error))
            {
                continue;
            }
            self.body_reads.failed.take_if(|(failed, ..)| *failed == seq);
            let Some(message) = result.ok().and_then(|bytes| Message::decode(bytes).ok()) else {
                unreadable.insert(seq);
                continue;
            };
            let needed =
                self.state_machine.message_meta(seq).is_some() || self.outgoing.is_retained(seq);
            if needed && self.bodies.get(seq).is_none() {
                self.bodies.insert(seq, CachedBody { message, journalled: true });
            }
        }
        if !unreadable.is_empty() {
            self.drop_unreadable(cx, &unreadable);
        }
        self.resume(cx);
    }

    /// Schedules another read of a message. Returns `false` if it is permanently unreadable.
    fn retry_read(&mut self, cx: &ShardContext, seq: Seq, error: &ReadError) -> bool {
        let previous = self.body_reads.failed.filter(|(failed, ..)| *failed == seq);
        let failures = previous.map_or_default(|(_, failures)| failures);
        let action = self.body_reads.failed.insert((seq, failures)).1.record(error);
        if action == ReadAction::GiveUp {
            return false;
        }
        if previous.is_none() {
            return true;
        }
        let advice = match error {
            ReadError::Unavailable => {
                "start the other node of the journal pair, or run `leveretctl journal \
                 remove_backup JOURNAL --force` to discard the message"
            }
            _ => "check the disk for errors",
        };
        if action == ReadAction::LogAndRetry {
            tracing::error!(
                queue = %self.spec.name, vhost = %self.spec.vhost, %seq, %error,
                "deliveries are waiting for a message that cannot be read; {advice}"
            );
        }
        self.body_reads.is_reading = true;
        ClassicEvent::BodiesRead { bodies: Vec::new() }.post_after_retry_delay(cx, self.spec.id);
        true
    }

    /// Continues deliveries and dead-lettering that waited for bodies or for memory.
    pub fn resume(&mut self, cx: &mut ShardContext) {
        self.pump_outgoing(cx);
        self.pump_dead_letters(cx);
    }

    /// Drops the pending deliveries and dead letters whose bodies are unreadable, so that later
    /// messages can proceed.
    pub(super) fn drop_unreadable(&mut self, cx: &mut ShardContext, unreadable: &BTreeSet<Seq>) {
        let pending = self.outgoing.take(unreadable);
        let waiting: BTreeSet<Seq> = pending.iter().map(|delivery| delivery.seq).collect();
        let count = waiting.len() + self.forwarder.drop_unreadable(unreadable);
        self.stats.unreadable += count as u64;
        if count == 0 {
            return; // Only read-ahead failed; it is retried on demand.
        }
        tracing::error!(
            queue = %self.spec.name, vhost = %self.spec.vhost, count,
            "dropping messages that cannot be read from the journal; check the disk for errors"
        );
        for delivery in &pending {
            let (consumer, first, last) = (delivery.consumer(), delivery.seq, delivery.seq);
            let outcome = Outcome::Unreadable;
            let bytes = self.state_machine.dropped_delivery_bytes(first);
            self.apply(cx, CoreCommand::Settle { consumer, first, last, outcome, more: false });
            // The connection never sees this delivery, so it cannot return the credit and grant.
            if let Some(consumer) = consumer {
                self.apply(cx, CoreCommand::Sent { consumer, messages: 1, bytes });
                let event = |channel| Event::GrantUnused { channel, consumer, count: 1 };
                self.notify_consumer(cx, consumer, event);
            }
        }
        for seq in waiting {
            self.release(seq, seq);
        }
        for PendingDelivery { no_ack, recipient, .. } in pending {
            if let Recipient::Get { connection, max_bytes, reply_to, .. } = recipient {
                self.get(cx, connection, no_ack, max_bytes, reply_to);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use model::id::{NodeId, QueueId};
    use model::time::Timestamp;
    use queue_core::settings::{Semantics, Settings};
    use queue_shard::spec::{Placement, QueueSpec};

    use super::*;
    use crate::tests::delivery;

    #[test]
    fn delivery_settled_before_its_body_is_read_is_skipped() {
        let spec = QueueSpec {
            id: QueueId(1),
            vhost: "/".into(),
            name: "q".into(),
            durable: true,
            keeps_transient: false,
            settings: Settings::new(Semantics::Classic).into(),
            dead_letter: None,
            placement: Placement::Home(NodeId(1)),
        };
        let mut queue = ClassicQueue::new(spec, Timestamp(1));
        // Neither message is in the state machine, but the second is retained for a `no_ack`
        // delivery.
        queue.outgoing.push(delivery(1, 1, false));
        queue.outgoing.push(delivery(1, 2, true));
        assert!(queue.skip_settled());
        assert!(!queue.skip_settled());
        assert_eq!(queue.outgoing.pending_seqs().collect::<Vec<_>>(), [Seq(2)]);
    }
}
