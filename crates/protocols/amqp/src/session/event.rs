//! Handles asynchronous events from the broker.

use amq_protocol::protocol::{AMQPClass, basic};
use amqp_codec::ack::{self, Settlement};
use amqp_codec::deliver::{self, Deliver};
use client_api::request::{ChannelId, Delivery, Event, Outcome, Request, Unsettled};
use connection_driver::protocol::Protocol as _;
use model::id::ConsumerId;

use super::Session;
use crate::confirms::ConfirmFrame;
use crate::frames::Frames as _;

impl Session {
    pub(super) fn apply_event(&mut self, event: Event) {
        match event {
            Event::Confirmed { channel, number } => self.on_confirmed(channel, number, true),
            Event::Nacked { channel, number, .. } => self.on_confirmed(channel, number, false),
            Event::ConfirmedUnrouted { channel, number } => {
                self.flush_confirms();
                self.on_confirmed(channel, number, true);
                self.flush_confirms();
            }
            Event::Returned { channel, reply_code, reply_text, message } => {
                if let Some(state) = self.channels.get_mut(channel) {
                    state.counts.returned += 1;
                    let (out, frame_max) = (self.core.outbox.next_frame(), self.frame_max_out);
                    deliver::write_return(
                        out, channel, reply_code, reply_text, &message, frame_max,
                    );
                    self.core.outbox.record_body(&message, frame_max);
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
                self.core.requests.push(Request::ConsumerEnded { consumer, queue });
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
            Event::Deliver(_)
            | Event::Activity { .. }
            | Event::CreditRequest(_)
            | Event::Blocked(_)
            | Event::Unblocked => {}
            Event::CloseChannel { channel, error } => self.close_channel(channel, &error, (0, 0)),
            Event::Close(error) => self.close(&error),
        }
    }

    /// Removes a consumer cancelled by the broker and sends `basic.cancel` if the client supports
    /// it.
    fn cancel_consumer(&mut self, channel: ChannelId, consumer: ConsumerId) {
        let Some(removed) = self.remove_consumer(channel, consumer) else { return };
        if self.client.supports_cancel_notify {
            let cancel = basic::Cancel { consumer_tag: removed.tag.into(), nowait: true };
            let method = AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel));
            self.core.outbox.write_method(channel, &method);
        }
    }

    /// Writes a delivery and returns the consumer's `no_ack` flag. Returns `None` if the consumer
    /// no longer exists or has been revoked; the message is then requeued.
    #[inline]
    pub(super) fn deliver(&mut self, delivery: &Delivery) -> Option<bool> {
        let id = delivery.consumer?;
        let channel = self.channels.get_mut(delivery.channel)?;
        let consumer = channel.consumers.get_mut(id)?;
        let message = Unsettled { queue: delivery.queue, seq: delivery.seq, consumer: Some(id) };
        // With `no_ack`, the queue may have removed the message already, so it cannot be returned.
        if consumer.is_revoked && !consumer.no_ack {
            let (unsettled, outcome) = (vec![message], Outcome::Return);
            self.core.requests.push(Request::Settle {
                channel: delivery.channel,
                unsettled,
                outcome,
            });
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
        let (outbox, message) = (&mut self.core.outbox, &delivery.message);
        let (start, frame_max) = (outbox.queued_total(), self.frame_max_out);
        deliver::write_deliver(outbox.next_frame(), delivery.channel, &deliver, message, frame_max);
        outbox.record_body(message, frame_max);
        outbox.mark_delivery(delivery, start);
        Some(consumer.no_ack)
    }

    #[inline]
    pub(super) fn on_confirmed(&mut self, number: ChannelId, confirm: u64, accepted: bool) {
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
            let outbox = &mut self.core.outbox;
            confirms.flush(|ConfirmFrame { number: tag, multiple, accepted }| {
                let settlement = if accepted {
                    Settlement::Ack { delivery_tag: tag, multiple }
                } else {
                    // `requeue` has no meaning in a confirm, but RabbitMQ sets it.
                    Settlement::Nack { delivery_tag: tag, multiple, requeue: true }
                };
                ack::write(outbox.next_frame().tail(), number, settlement);
            });
        }
    }
}
