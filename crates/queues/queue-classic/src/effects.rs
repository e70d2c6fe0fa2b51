//! Applies the effects emitted by a classic queue's state machine.

use client_api::request::{CreditRequest, Event};
use model::cancel::CancelReason;
use queue_core::effect::Effect;
use queue_shard::body_cache::CachedBody;
use queue_shard::context::{ReaperRequest, ShardContext};
use queue_shard::forwarder::Cause;

use super::outgoing::{PendingDelivery, Recipient};
use super::{ClassicQueue, IncomingMessage};

impl ClassicQueue {
    /// Applies the effects of one command in order, and caches `incoming` unless an effect has
    /// released it.
    pub(super) fn apply_effects(
        &mut self,
        cx: &mut ShardContext,
        incoming: Option<IncomingMessage<'_>>,
    ) {
        if self.state_machine.has_listed_removals() {
            self.report_removals(cx, incoming);
        }
        if cx.effects.is_empty() {
            if let Some(incoming) = incoming {
                self.cache_body(incoming);
            }
            return;
        }
        let mut effects = std::mem::take(&mut cx.effects);
        let mut uncached = incoming;
        let was_caught_up = self.forwarder.is_caught_up();
        for effect in effects.drain(..) {
            match effect {
                Effect::Deliver { consumer, seq, redelivered, delivery_count } => {
                    let Some(subscribed) = self.holders.consumer(consumer) else { continue };
                    let no_ack = subscribed.is_untracked();
                    let recipient = Recipient::Consumer(consumer);
                    let pending =
                        PendingDelivery { seq, redelivered, delivery_count, no_ack, recipient };
                    self.deliver(cx, pending, uncached);
                }
                Effect::Release { first, last } => {
                    if let Some(arrived) = uncached.take_if(|it| (first..=last).contains(&it.seq))
                        && self.outgoing.is_retained(arrived.seq)
                    {
                        self.cache_body(arrived);
                    }
                    self.release(first, last);
                }
                Effect::DeadLetter { seq, reason } => {
                    if let Some(arrived) = uncached.take_if(|it| it.seq == seq) {
                        self.cache_body(arrived);
                    }
                    self.forwarder.push(seq, Cause::DeadLetter(reason));
                    if self.spec.durable || self.spec.keeps_transient {
                        self.persistence.on_dead_letter(seq);
                    }
                }
                Effect::DeadLettersPurged => self.persistence.on_dead_letters_purged(),
                Effect::MetaChanged { seq } => self.persistence.update_meta(seq),
                Effect::Demand { consumer } => {
                    let event = |channel| Event::Demand { channel, consumer };
                    self.notify_consumer(cx, consumer, event);
                }
                Effect::CreditRequest { consumer, last, bytes } => {
                    let queue = self.spec.id;
                    let request = |channel| CreditRequest { channel, consumer, queue, last, bytes };
                    let event = |channel| Event::CreditRequest(request(channel));
                    self.notify_consumer(cx, consumer, event);
                }
                Effect::Activity { consumer, is_active } => {
                    let event = |channel| Event::Activity { channel, consumer, is_active };
                    self.notify_consumer(cx, consumer, event);
                }
                Effect::GrantUnused { consumer, count } => {
                    let event = |channel| Event::GrantUnused { channel, consumer, count };
                    self.notify_consumer(cx, consumer, event);
                }
                Effect::ConsumerCancelled { consumer } => {
                    let reason = CancelReason::QueueDeleted;
                    let event = |channel| Event::ConsumerCancelled { channel, consumer, reason };
                    self.notify_consumer(cx, consumer, event);
                }
                Effect::TimedOut { consumer, returned } => {
                    self.on_consumer_timeout(cx, consumer, returned);
                }
                // Only the consumers of a Raft group run ahead.
                Effect::Recall { .. } => {}
                Effect::Expired => cx.ask_reaper(self.spec.id, ReaperRequest::Expired),
                Effect::LastConsumerGone => self.on_last_consumer_gone(cx),
            }
        }
        cx.effects = effects;
        if let Some(incoming) = uncached {
            self.cache_body(incoming);
        }
        // Forward immediately, so that the target has the message before the same client's next
        // request.
        if was_caught_up && !self.forwarder.is_caught_up() {
            self.pump_dead_letters(cx);
        }
    }

    pub(super) fn cache_body(&mut self, incoming: IncomingMessage<'_>) {
        // A message that is not in the journal is never evicted and would pin its whole read
        // buffer.
        let message = if incoming.journalled {
            incoming.message.clone()
        } else {
            queue_shard::body_cache::to_detached(incoming.message)
        };
        self.bodies.insert(incoming.seq, CachedBody { message, journalled: incoming.journalled });
    }
}
