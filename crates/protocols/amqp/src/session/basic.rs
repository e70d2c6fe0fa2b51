//! Handlers for the `basic` methods that manage consumers and settle deliveries.

use amq_protocol::protocol::{AMQPClass, basic};
use amqp_codec::ack::Settlement;
use client_api::request::{ChannelId, Consume, Error, Flow, Outcome, Request};

use super::Session;
use super::reply::{ClientResponse, PendingConsumer};
use crate::frames::Frames as _;
use crate::unsettled::TaggedMessage;

/// The pseudo queue of direct reply-to.
const REPLY_TO_QUEUE: &str = "amq.rabbitmq.reply-to";

impl Session {
    pub(super) fn on_qos(&mut self, number: ChannelId, qos: &basic::Qos) {
        let Some(channel) = self.channels.get_mut(number) else { return };
        if qos.global {
            let requests = &mut self.core.requests;
            channel.set_global_prefetch(qos.prefetch_count, |consumer, queue| {
                requests.push(Request::RequireGrants { consumer, queue });
            });
        } else {
            channel.prefetch = qos.prefetch_count;
        }
        let ok = basic::AMQPMethod::QosOk(basic::QosOk {});
        self.core.outbox.write_method(number, &AMQPClass::Basic(ok));
        self.issue_grants(number);
    }

    pub(super) fn on_consume(
        &mut self,
        number: ChannelId,
        ids: (u16, u16),
        consume: basic::Consume,
    ) -> Result<(), Error> {
        let queue = self.resolve_queue_name(number, consume.queue.into())?;
        let mut tag = String::from(consume.consumer_tag);
        if tag.is_empty() {
            tag = self.core.generate_name("amq.ctag-");
        }
        let max_consumers = self.core.limits.consumers;
        let Some(channel) = self.channels.get_mut(number) else { return Ok(()) };
        if queue == REPLY_TO_QUEUE {
            if !consume.no_ack {
                return Err(Error::precondition("reply consumer cannot acknowledge"));
            }
            if channel.consumers.iter().any(|consumer| consumer.queue_name == REPLY_TO_QUEUE) {
                return Err(Error::precondition("reply consumer already set"));
            }
        }
        if channel.consumers.by_tag(&tag).is_some() {
            return Err(Error::not_allowed(format!("attempt to reuse consumer tag '{tag}'")));
        }
        if let Some(max) = max_consumers
            && channel.consumers.len() >= max
        {
            return Err(Error::not_allowed(format!(
                "reached maximum ({max}) of consumers per channel"
            )));
        }
        let limited = channel.limiter.is_active() && !consume.no_ack;
        let prefetch = if consume.no_ack { 0 } else { channel.prefetch };
        let request = Request::Consume(Consume {
            channel: number,
            queue: queue.clone(),
            tag: tag.clone(),
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            arguments: consume.arguments,
            flow: if limited { Flow::Granted } else { Flow::Prefetch(prefetch) },
        });
        let pending = PendingConsumer {
            queue_name: queue,
            tag,
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch,
            limited,
            no_wait: consume.nowait,
        };
        self.submit_request(number, ids, request, ClientResponse::Consume(pending));
        Ok(())
    }

    pub(super) fn on_cancel(&mut self, number: ChannelId, ids: (u16, u16), cancel: basic::Cancel) {
        let Some(channel) = self.channels.get_mut(number) else { return };
        let tag = String::from(cancel.consumer_tag);
        let no_wait = cancel.nowait;
        if let Some(consumer) = channel.consumers.by_tag(&tag) {
            let (consumer, queue) = (consumer.id, consumer.queue);
            let request = Request::Cancel { channel: number, consumer, queue };
            let response = ClientResponse::Cancel { consumer, tag, no_wait };
            self.submit_request(number, ids, request, response);
        } else if !no_wait {
            let ok = basic::CancelOk { consumer_tag: tag.into() };
            self.core
                .outbox
                .write_method(number, &AMQPClass::Basic(basic::AMQPMethod::CancelOk(ok)));
        }
    }

    /// Handles `basic.ack`, `basic.nack` and `basic.reject`.
    pub(super) fn on_settlement(
        &mut self,
        number: ChannelId,
        settlement: Settlement,
    ) -> Result<(), Error> {
        let (tag, multiple, outcome) = match settlement {
            Settlement::Ack { delivery_tag, multiple } => (delivery_tag, multiple, Outcome::Accept),
            Settlement::Nack { delivery_tag, multiple, requeue } => {
                (delivery_tag, multiple, if requeue { Outcome::Nack } else { Outcome::Discard })
            }
            Settlement::Reject { delivery_tag, requeue } => {
                (delivery_tag, false, if requeue { Outcome::Retry } else { Outcome::Discard })
            }
        };
        self.settle(number, tag, multiple, outcome)
    }

    #[inline]
    pub(super) fn settle(
        &mut self,
        number: ChannelId,
        mut tag: u64,
        multiple: bool,
        outcome: Outcome,
    ) -> Result<(), Error> {
        let Some(channel) = self.channels.get_mut(number) else { return Ok(()) };
        // A rollback can have undone the command.
        if channel.reported.remove(&tag) && !channel.unsettled.contains(tag) {
            let Some(earlier) = channel.unsettled.last_before(tag).filter(|_| multiple) else {
                return Ok(());
            };
            tag = earlier;
        }
        let unsettled_before = channel.unsettled.len();
        let unknown_tag = |_| Error::precondition(format!("unknown delivery tag {tag}"));
        if let Some(transaction) = &mut channel.transaction {
            if !multiple {
                let message = channel.unsettled.take(tag).map_err(unknown_tag)?;
                transaction.settle_batch(outcome).push(TaggedMessage { tag, message });
            } else if channel.unsettled.len() > 0 || tag != 0 {
                let settled = transaction.settle_batch(outcome);
                channel
                    .unsettled
                    .take_up_to(tag, |tagged| settled.push(tagged))
                    .map_err(unknown_tag)?;
            }
            channel.count_accepted(outcome, unsettled_before);
            return Ok(());
        }
        if !multiple {
            let message = channel.unsettled.take(tag).map_err(unknown_tag)?;
            channel.count_accepted(outcome, unsettled_before);
            self.core.requests.settle_batch(number, outcome).push(message);
            if channel.limiter.is_active() {
                channel.count_settled(&[message]);
                self.issue_grants(number);
            }
            return Ok(());
        }
        if channel.unsettled.len() == 0 && tag == 0 {
            return Ok(());
        }
        let batch = self.core.requests.settle_batch(number, outcome);
        let before = batch.len();
        channel
            .unsettled
            .take_up_to(tag, |tagged| batch.push(tagged.message))
            .map_err(unknown_tag)?;
        channel.count_accepted(outcome, unsettled_before);
        if channel.limiter.is_active() {
            channel.count_settled(&batch[before..]);
            self.issue_grants(number);
        }
        Ok(())
    }

    /// Requeues all unsettled messages, except those settled in an open transaction.
    pub(super) fn on_recover(&mut self, number: ChannelId, requeue: bool) -> Result<(), Error> {
        if !requeue {
            return Err(Error::not_implemented("requeue=false"));
        }
        let Some(channel) = self.channels.get_mut(number) else { return Ok(()) };
        let batch = self.core.requests.settle_batch(number, Outcome::Return);
        let before = batch.len();
        channel.unsettled.take_all(|tagged| batch.push(tagged.message));
        channel.count_settled(&batch[before..]);
        self.issue_grants(number);
        Ok(())
    }
}
