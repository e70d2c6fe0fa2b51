//! Subscriptions, their deliveries and the acknowledgements of those.

use std::collections::BTreeMap;

use amq_protocol_types::FieldTable;
use client_api::request::{
    Binding, Consume, Delivery, Error, ExchangeDeclare, Flow, Outcome, Request,
    STOMP_SUBSCRIPTION_PREFIX, Unsettled,
};
use client_api::status::{ChannelStatus, ConsumerStatus};
use connection_driver::protocol::{CHANNEL, Phase, Protocol as _};
use model::id::{ConsumerId, QueueId};
use model::time::Millis;

use super::{Action, Pending, Session};
use crate::destination::{self, CONSUMER_ARGUMENTS, Destination};
use crate::frame::{Failure, Frame, TRAILER, Version};
use crate::headers;

/// The properties of a subscription that its consumer does not have.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// `ack:client`
    is_cumulative: bool,
    /// A STOMP 1.0 subscription may be identified by its destination instead.
    has_id: bool,
    pub(super) queue: QueueUse,
}

/// How a subscription relates to its queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum QueueUse {
    /// The destination is the queue.
    #[default]
    Direct,
    /// The queue is bound for the subscription, under a name by which others can find it.
    Named,
    /// The queue has a generated name.
    Private,
}

#[derive(Debug)]
struct Subscription {
    /// Its tag is the subscription's ID.
    consumer: ConsumerStatus,
    options: Options,
    ack_timeout: Option<Millis>,
    is_revoked: bool,
}

/// A delivery by its consumer and its number. The `message-id` header has both.
pub(super) type Acknowledgement = (ConsumerId, u64);

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    by_consumer: BTreeMap<ConsumerId, Subscription>,
    by_id: BTreeMap<String, ConsumerId>,
    /// Each with whether acknowledging it covers the earlier ones. They outlive their subscription.
    unsettled: BTreeMap<Acknowledgement, (Unsettled, bool)>,
    last_number: u64,
    /// The ended subscriptions whose unsettled messages time out, by deadline. Queues enforce only
    /// the timeouts of active consumers.
    deadlines: BTreeMap<(u64, ConsumerId), Millis>,
}

impl Subscriptions {
    pub(super) fn add(
        &mut self,
        consume: Consume,
        options: Options,
        id: ConsumerId,
        queue: QueueId,
        ack_timeout: Option<Millis>,
    ) {
        let Consume { queue: queue_name, tag, no_ack, exclusive, flow, .. } = consume;
        let prefetch = flow.prefetch();
        self.by_id.insert(tag.clone(), id);
        let consumer = ConsumerStatus { id, queue, queue_name, tag, no_ack, exclusive, prefetch };
        self.by_consumer
            .insert(id, Subscription { consumer, options, ack_timeout, is_revoked: false });
    }

    fn remove(&mut self, consumer: ConsumerId) -> Option<Subscription> {
        self.by_consumer
            .remove(&consumer)
            .inspect(|removed| _ = self.by_id.remove(&removed.consumer.tag))
    }

    fn get(&self, id: &str) -> Option<&Subscription> {
        self.by_consumer.get(self.by_id.get(id)?)
    }

    pub(super) fn queue_of(&self, id: &str) -> Option<&str> {
        Some(&self.get(id)?.consumer.queue_name)
    }

    pub(super) fn describe(&self, id: ConsumerId) -> Option<(&str, &str)> {
        self.by_consumer.get(&id).map(|it| (&*it.consumer.queue_name, &*it.consumer.tag))
    }

    pub(super) fn revoke(&mut self, consumer: ConsumerId) {
        self.by_consumer.entry(consumer).and_modify(|subscription| subscription.is_revoked = true);
    }

    fn has_unsettled(&self, consumer: ConsumerId) -> bool {
        self.unsettled.range((consumer, 0)..=(consumer, u64::MAX)).next().is_some()
    }

    /// The unsettled delivery that an `ACK` or a `NACK` names.
    pub(super) fn find(
        &self,
        frame: &Frame<'_>,
        version: Option<Version>,
    ) -> Result<Acknowledgement, Failure> {
        let names = if version == Some(Version::V1_2) {
            ["id", "message-id"]
        } else {
            ["message-id", "id"]
        };
        let id = names.iter().find_map(|name| frame.header(name)?.trim().split_once('-'));
        let parsed = id.and_then(|(consumer, number)| {
            Some((ConsumerId(consumer.parse().ok()?), number.parse().ok()?))
        });
        parsed.filter(|key| self.unsettled.contains_key(key)).ok_or_else(|| {
            let (command, name) = (frame.command, names[0]);
            Failure::new(
                "Invalid header",
                format!("\"{command}\" must include a valid \"{name}\" header\n"),
            )
        })
    }

    /// Moves the deliveries that an acknowledgement covers to `settled`, and returns their number.
    pub(super) fn take(&mut self, last: Acknowledgement, settled: &mut Vec<Unsettled>) -> u64 {
        let is_cumulative =
            self.unsettled.get(&last).is_some_and(|(_, is_cumulative)| *is_cumulative);
        let (first, before) = (if is_cumulative { (last.0, 0) } else { last }, settled.len());
        settled.extend(
            self.unsettled.extract_if(first..=last, |_, _| true).map(|(_, (message, _))| message),
        );
        (settled.len() - before) as u64
    }

    pub(super) fn unsettled_count(&self) -> usize {
        self.unsettled.len()
    }

    pub(super) fn status(&self) -> ChannelStatus {
        let consumers = self.by_consumer.values().map(|it| it.consumer.clone()).collect();
        ChannelStatus { unsettled: self.unsettled.len(), consumers, ..ChannelStatus::default() }
    }

    pub(super) fn into_close_request(self) -> Request {
        Request::ChannelClosed {
            channel: CHANNEL,
            consumers: self
                .by_consumer
                .values()
                .map(|it| (it.consumer.id, it.consumer.queue))
                .collect(),
            unsettled: self.unsettled.into_values().map(|(message, _)| message).collect(),
        }
    }
}

/// The ID of the subscription that a frame refers to.
fn subscription_id<'a>(frame: &'a Frame<'_>) -> Result<&'a str, Failure> {
    frame.required("id").or_else(|missing| frame.header("destination").ok_or(missing))
}

impl Session {
    pub(super) fn check_new_subscription(&self, id: &str) -> Result<(), Failure> {
        if id.len() > 255 {
            return Err(Failure::new(
                "Invalid header",
                "The subscription ID is longer than 255 bytes.\n",
            ));
        }
        if self.subscriptions.get(id).is_some() {
            let detail = format!("A subscription identified by '{id}' already exists.");
            return Err(Failure::new("Duplicated subscription identifier", detail));
        }
        let limit = self.core.limits.consumers.filter(|max| self.subscriptions.by_id.len() >= *max);
        limit.map_or(Ok(()), |max| {
            Err((&Error::not_allowed(format!("reached maximum ({max}) of subscriptions"))).into())
        })
    }

    pub(super) fn on_subscribe(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let destination = Destination::of(frame, &self.config.topic_exchange)?;
        let id = subscription_id(frame)?;
        self.check_new_subscription(id)?;
        let mode = frame.header("ack").map_or("auto", str::trim);
        if !matches!(mode, "auto" | "client" | "client-individual") {
            return Err(Failure::invalid_header("ack", mode));
        }
        let no_ack = mode == "auto";
        let prefetch = frame.value("prefetch-count")?.unwrap_or(self.core.limits.default_prefetch);
        let prefetch = if no_ack { 0 } else { prefetch };
        let arguments = destination::arguments(frame, &CONSUMER_ARGUMENTS)?;
        let options = Options {
            is_cumulative: mode == "client",
            has_id: frame.header("id").is_some(),
            queue: match destination {
                Destination::Queue(_) | Destination::ExistingQueue(_) => QueueUse::Direct,
                _ if frame.header("x-queue-name").is_some()
                    || destination::durability(frame)? == Some(true) =>
                {
                    QueueUse::Named
                }
                Destination::Exchange { .. } => QueueUse::Private,
            },
        };
        let queue = match destination {
            Destination::ExistingQueue(queue) => queue,
            Destination::Queue(queue) => {
                let declare = destination::declaration(frame, queue.clone(), true)?;
                if destination::has_declaration_headers(frame) {
                    self.call(Request::QueueDeclare(declare), Pending::Nothing);
                } else {
                    self.declare_if_missing(declare);
                }
                queue
            }
            Destination::Exchange { exchange, key } => self.bind_new_queue(frame, exchange, key)?,
        };
        let (tag, flow) = (id.to_owned(), Flow::Prefetch(prefetch));
        let consume =
            Consume { channel: CHANNEL, queue, tag, no_ack, exclusive: false, arguments, flow };
        self.call(Request::Consume(consume.clone()), Pending::Consume(consume, options));
        Ok(())
    }

    /// Declares and binds the queue of a subscription to an exchange, and returns its name.
    fn bind_new_queue(
        &mut self,
        frame: &Frame<'_>,
        source: String,
        routing_key: String,
    ) -> Result<String, Failure> {
        let mut private_queue = None;
        let queue = match frame.header("x-queue-name") {
            Some(name) => destination::name(name)
                .ok_or_else(|| Failure::invalid_header("x-queue-name", name))?,
            None if destination::durability(frame)? == Some(true) => {
                destination::durable_queue_name(&routing_key, frame.required("id")?)
            }
            None => {
                private_queue.insert(self.core.generate_name(STOMP_SUBSCRIPTION_PREFIX)).clone()
            }
        };
        let declare = destination::declaration(frame, queue.clone(), false)?;
        let exchange = source.clone();
        let check = ExchangeDeclare {
            channel: CHANNEL,
            exchange,
            passive: true,
            ..ExchangeDeclare::default()
        };
        let (destination, arguments) = (queue.clone(), FieldTable::default());
        let binding = Binding {
            channel: CHANNEL,
            source,
            destination,
            to_queue: true,
            routing_key,
            arguments,
        };
        self.call(Request::ExchangeDeclare(check), Pending::Nothing);
        self.call(Request::QueueDeclare(declare), Pending::Nothing);
        self.call(Request::Bind(binding), Pending::Subscribe(private_queue));
        Ok(queue)
    }

    /// Subscribes to the new queue of a `/temp-queue/` address, before the `SEND` is repeated.
    pub(super) fn consume_replies(&mut self, address: String, queue: String) {
        let (arguments, flow) = (FieldTable::default(), Flow::Prefetch(0));
        let consume = Consume {
            channel: CHANNEL,
            queue,
            tag: address,
            no_ack: true,
            exclusive: false,
            arguments,
            flow,
        };
        let pending =
            Pending::Consume(consume.clone(), Options { has_id: true, ..Options::default() });
        self.actions.push_front(Action::Call(Request::Consume(consume), pending));
    }

    pub(super) fn on_unsubscribe(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let id = subscription_id(frame)?;
        let Subscription { consumer, options, .. } = self.subscriptions.get(id).ok_or_else(|| {
            Failure::new("No subscription found", format!("UNSUBSCRIBE must refer to an existing subscription.\nSubscription to {id:?} not found.\n"))
        })?;
        let is_ended =
            options.queue != QueueUse::Direct && destination::durability(frame)? == Some(true);
        let deleted = is_ended.then(|| consumer.queue_name.clone());
        let &ConsumerStatus { id: consumer, queue, .. } = consumer;
        self.call(Request::Cancel { channel: CHANNEL, consumer, queue }, Pending::Cancel(consumer));
        if let Some(queue) = deleted {
            self.delete_queue(queue);
        }
        Ok(())
    }

    pub(super) fn delete_queue(&mut self, queue: String) {
        if self.phase == Phase::Running {
            self.call(
                Request::QueueDelete { channel: CHANNEL, queue, if_unused: false, if_empty: false },
                Pending::Nothing,
            );
        }
    }

    pub(super) fn on_cancelled(&mut self, consumer: ConsumerId) {
        let timeout = self.subscriptions.remove(consumer).and_then(|removed| removed.ack_timeout);
        if let Some(timeout) = timeout.filter(|_| self.subscriptions.has_unsettled(consumer)) {
            let timers = &mut self.core.timers;
            let deadline = timers.now().saturating_add(timeout.0);
            timers.protocol_deadline = timers.protocol_deadline.min(deadline);
            self.subscriptions.deadlines.insert((deadline, consumer), timeout);
        }
    }

    pub(super) fn check_ack_timeouts(&mut self) {
        while let Some((&(deadline, consumer), &timeout)) =
            self.subscriptions.deadlines.first_key_value()
        {
            if deadline > self.core.timers.now() {
                self.core.timers.protocol_deadline = deadline;
                return;
            }
            self.subscriptions.deadlines.pop_first();
            if self.subscriptions.has_unsettled(consumer) {
                return self.close(&Error::ack_timeout(CHANNEL, timeout.0));
            }
        }
    }

    pub(super) fn on_server_cancel(&mut self, consumer: ConsumerId) {
        let Some(id) = self.subscriptions.describe(consumer).map(|(_, id)| id.to_owned()) else {
            return;
        };
        self.on_cancelled(consumer);
        let detail = format!(
            "The server has canceled a subscription.\nNo more messages will be delivered for \"id='{id}'\".\n"
        );
        let frame = self
            .error_head("Server cancelled subscription")
            .header("subscription", &id)
            .finish(&detail);
        self.core.outbox.write_frame(&frame);
    }

    pub(super) fn deliver(&mut self, delivery: &Delivery) -> Option<bool> {
        let &Delivery { consumer, queue, seq, redelivered, ref message, .. } = delivery;
        let message = &*message::amqp10::unwrap_body(message);
        let mut head = self.head("MESSAGE");
        let subscriptions = &mut self.subscriptions;
        let Subscription { consumer: status, options, is_revoked, .. } =
            subscriptions.by_consumer.get(&consumer?)?;
        let unsettled = Unsettled { queue, seq, consumer };
        // With `no_ack`, the queue may have removed the message already, so it cannot be returned.
        if *is_revoked && !status.no_ack {
            self.core.requests.settle_batch(CHANNEL, Outcome::Return).push(unsettled);
            return None;
        }
        subscriptions.last_number += 1;
        let id = format!("{}-{}", status.id.0, subscriptions.last_number);
        if options.has_id {
            head.header("subscription", &status.tag);
        }
        let destination = destination::of_route(
            message.exchange(),
            message.routing_key(),
            &self.config.topic_exchange,
        );
        head.header("destination", &destination).header("message-id", &id);
        head.header("redelivered", if redelivered { "true" } else { "false" });
        if status.no_ack {
            self.counts.delivered_no_ack += 1;
        } else {
            self.counts.delivered += 1;
            subscriptions
                .unsettled
                .insert((status.id, subscriptions.last_number), (unsettled, options.is_cumulative));
            if self.version == Some(Version::V1_2) {
                head.header("ack", &id);
            }
        }
        self.counts.redelivered += u64::from(redelivered);
        headers::describe(&mut head, message);
        let start = self.core.outbox.queued_total();
        self.core.outbox.write_message(head.before_body(message.body().len()), message, TRAILER);
        self.core.outbox.mark_delivery(delivery, start);
        Some(status.no_ack)
    }
}
