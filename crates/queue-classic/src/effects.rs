//! Applies the effects emitted by a classic queue's state machine.

use client_api::request::{CreditRequest, Event};
use queue_core::effect::Effect;
use queue_shard::body_cache::CachedBody;
use queue_shard::command::DeleteConditions;
use queue_shard::context::{DeleteRequest, ShardContext};

use super::outgoing::PendingDelivery;
use super::{ClassicQueue, IncomingMessage};

impl ClassicQueue {
    /// Applies the effects of one command in order, and caches `incoming` unless an effect has
    /// released it.
    pub(super) fn apply_effects(
        &mut self,
        cx: &mut ShardContext,
        incoming: Option<IncomingMessage<'_>>,
    ) {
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
                    let pending =
                        PendingDelivery::Deliver { consumer, seq, redelivered, delivery_count };
                    self.deliver(cx, pending, uncached);
                }
                Effect::Release { first, last } => {
                    if let Some(arrived) = uncached
                        && first <= arrived.seq
                        && arrived.seq <= last
                    {
                        if self.outgoing.is_retained(arrived.seq) {
                            self.cache_body(arrived);
                        }
                        uncached = None;
                    }
                    self.release(first, last);
                }
                Effect::DeadLetter { seq, reason } => {
                    if let Some(arrived) = uncached
                        && arrived.seq == seq
                    {
                        self.cache_body(arrived);
                        uncached = None;
                    }
                    self.forwarder.push(seq, reason);
                    if self.spec.durable {
                        self.unmarked_dead_letters.push(seq);
                    }
                }
                Effect::DeadLettersPurged => self.unmarked_dead_letters = Vec::new(),
                Effect::MetaChanged { seq } => self.meta_updates.push(seq),
                Effect::Demand { consumer } => {
                    self.notify_consumer(cx, consumer, |channel| Event::Demand {
                        channel,
                        consumer,
                    });
                }
                Effect::CreditRequest { consumer, last, bytes } => {
                    let queue = self.spec.id;
                    self.notify_consumer(cx, consumer, |channel| {
                        Event::CreditRequest(CreditRequest {
                            channel,
                            consumer,
                            queue,
                            last,
                            bytes,
                        })
                    });
                }
                Effect::GrantUnused { consumer, count } => {
                    self.notify_consumer(cx, consumer, |channel| Event::GrantUnused {
                        channel,
                        consumer,
                        count,
                    })
                }
                Effect::ConsumerCancelled { consumer } => {
                    self.notify_consumer(cx, consumer, |channel| Event::ConsumerCancelled {
                        channel,
                        consumer,
                    })
                }
                Effect::TimedOut { consumer, returned } => {
                    self.on_consumer_timeout(cx, consumer, returned);
                }
                Effect::ActiveChanged { consumer } => self.active_consumer = consumer,
                Effect::Expired => {
                    let conditions = DeleteConditions::EXPIRED;
                    cx.request_delete(DeleteRequest::Queue { queue: self.spec.id, conditions });
                }
                Effect::LastConsumerGone => {
                    // Cancelled consumers must receive their pending deliveries first.
                    if self.cancelling_count > 0 {
                        self.last_consumer_gone = true;
                    } else {
                        self.request_auto_delete(cx);
                    }
                }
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
        // A memory-only message is never evicted and would pin its whole read buffer.
        let message = if incoming.journalled {
            incoming.message.clone()
        } else {
            queue_shard::body_cache::to_detached(incoming.message)
        };
        self.bodies.insert(incoming.seq, CachedBody { message, journalled: incoming.journalled });
    }
}
