//! Handles asynchronous events from the broker.

use amq_protocol::protocol::{AMQPClass, basic};
use amqp_codec::ack::Settlement;
use amqp_codec::deliver::Deliver;
use client_api::request::{ChannelId, Delivery, Event, Outcome, Request, Unsettled};
use model::id::ConsumerId;

use super::{Phase, Session};
use crate::confirms::ConfirmFrame;
use crate::consumers::Consumer;

impl Session {
    /// Handles one event. This may queue requests, so call [`Session::next_request`] afterwards.
    pub fn on_event(&mut self, event: Event) {
        match event {
            Event::Deliver(delivery) => {
                self.on_delivery(&delivery);
            }
            Event::Confirmed { channel, number, accepted } => {
                self.on_confirmed(channel, number, accepted);
            }
            Event::ConfirmedUnrouted { channel, number } => {
                self.flush_confirms();
                self.on_confirmed(channel, number, true);
                self.flush_confirms();
            }
            Event::Returned { channel, reply_code, reply_text, message } => {
                if let Some(state) = self.channels.get_mut(channel) {
                    state.counts.returned += 1;
                    self.outbox.write_return(channel, reply_code, reply_text, &message);
                }
            }
            Event::ConsumerCancelled { channel, consumer, .. } => {
                self.cancel_consumer(channel, consumer);
            }
            Event::ConsumerRevoked { channel, consumer } => {
                let Some(state) = self.channels.get_mut(channel) else { return };
                let Some(consumer) = state.consumers.get_mut(consumer) else { return };
                consumer.is_revoked = true;
            }
            Event::ConsumerTimedOut { channel, consumer, error } => {
                if !self.client.supports_cancel_notify {
                    self.close_channel(channel, &error, (0, 0));
                    return;
                }
                let Some(state) = self.channels.get_mut(channel) else { return };
                let Some(timed_out) = state.consumers.get_mut(consumer) else { return };
                let queue = timed_out.queue;
                self.cancel_consumer(channel, consumer);
                self.requests.push(Request::ConsumerEnded { consumer, queue });
            }
            Event::Demand { channel, consumer } => {
                let Some(state) = self.channels.get_mut(channel) else { return };
                let Some(consumer) = state.consumers.get_mut(consumer) else { return };
                consumer.has_demand = true;
                self.issue_grants(channel);
            }
            Event::GrantUnused { channel, consumer, count } => {
                let Some(state) = self.channels.get_mut(channel) else { return };
                let Some(consumer) = state.consumers.get_mut(consumer) else { return };
                let count = count.min(consumer.granted);
                consumer.granted -= count;
                state.limiter.on_unused(count);
                self.issue_grants(channel);
            }
            Event::CreditRequest(_) => {}
            Event::Blocked { reason } => self.on_alarm(reason),
            Event::Unblocked => self.on_alarm_cleared(),
            Event::CloseChannel { channel, error } => self.close_channel(channel, &error, (0, 0)),
            Event::Close(error) => {
                // Unauthenticated clients get no `connection.close`.
                if matches!(self.phase, Phase::AwaitingHeader | Phase::Starting) {
                    self.close_now(&error.text);
                } else {
                    self.close_connection(&error, (0, 0));
                }
            }
        }
    }

    /// Looks up a consumer that has not ended.
    pub(crate) fn consumer(&mut self, channel: ChannelId, id: ConsumerId) -> Option<&Consumer> {
        Some(self.channels.get_mut(channel)?.consumers.get_mut(id)?)
    }

    /// Removes a consumer cancelled by the broker and sends `basic.cancel` if the client supports
    /// it.
    fn cancel_consumer(&mut self, channel: ChannelId, consumer: ConsumerId) {
        let Some(removed) = self.remove_consumer(channel, consumer) else { return };
        if self.client.supports_cancel_notify {
            let cancel = basic::Cancel { consumer_tag: removed.tag.into(), nowait: true };
            let method = AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel));
            self.outbox.write_method(channel, &method);
        }
    }

    /// Writes a delivery and returns the consumer's `no_ack` flag. Returns `None` if the consumer
    /// no longer exists or has been revoked; the message is then requeued.
    #[inline]
    pub(crate) fn on_delivery(&mut self, delivery: &Delivery) -> Option<bool> {
        let id = delivery.consumer?;
        let channel = self.channels.get_mut(delivery.channel)?;
        let consumer = channel.consumers.get_mut(id)?;
        let message = Unsettled { queue: delivery.queue, seq: delivery.seq, consumer: Some(id) };
        // With `no_ack`, the queue may have removed the message already, so it cannot be returned.
        if consumer.is_revoked && !consumer.no_ack {
            let (unsettled, outcome) = (vec![message], Outcome::Return);
            self.requests.push(Request::Settle { channel: delivery.channel, unsettled, outcome });
            return None;
        }
        channel.last_tag += 1;
        let tag = channel.last_tag;
        channel.counts.redelivered += u64::from(delivery.redelivered);
        if consumer.no_ack {
            channel.counts.delivered_no_ack += 1;
        } else {
            channel.counts.delivered += 1;
            channel.unsettled.push(tag, message);
            if channel.limiter.is_active() {
                let was_granted = consumer.granted > 0;
                if consumer.limited {
                    consumer.granted = consumer.granted.saturating_sub(1);
                    consumer.unsettled += 1;
                }
                channel.limiter.on_delivered(was_granted);
            }
        }
        let redelivered = delivery.redelivered;
        let deliver = Deliver { consumer_tag: &consumer.tag, delivery_tag: tag, redelivered };
        self.outbox.write_deliver(&deliver, id, delivery);
        Some(consumer.no_ack)
    }

    #[inline]
    fn on_confirmed(&mut self, number: ChannelId, confirm: u64, accepted: bool) {
        let Some(channel) = self.channels.get_mut(number) else { return };
        let Some(confirms) = &mut channel.confirms else { return };
        confirms.resolve(confirm, accepted);
        channel.counts.confirmed += u64::from(accepted);
        if !channel.has_unsent_confirms {
            channel.has_unsent_confirms = true;
            self.channels_with_confirms.push(number);
        }
    }

    /// Writes the unsent confirms of all channels to the outbox.
    pub(super) fn flush_confirms(&mut self) {
        for number in self.channels_with_confirms.drain(..) {
            // The channel may have been closed, or closed and reopened.
            let Some(channel) = self.channels.get_mut(number) else { continue };
            channel.has_unsent_confirms = false;
            let Some(confirms) = &mut channel.confirms else { continue };
            let outbox = &mut self.outbox;
            confirms.flush(|ConfirmFrame { number: tag, multiple, accepted }| {
                let settlement = if accepted {
                    Settlement::Ack { delivery_tag: tag, multiple }
                } else {
                    // `requeue` has no meaning in a confirm, but RabbitMQ sets it.
                    Settlement::Nack { delivery_tag: tag, multiple, requeue: true }
                };
                outbox.write_settlement(number, settlement);
            });
        }
    }
}
