//! The local source.
//!
//! A delivery is passed on, and reported to its queue as written, only once its memory is reserved.
//! Until then it occupies the consumer's window and credit, so the queue soon stops sending.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use admin_api::links::{EndpointUri, Origin, QueueTarget};
use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::{
    Binding, Consume, CreditRequest, Delivery, Error, Event, Flow, Outcome, QueueDeclare, Reply,
    Request, Unsettled, WrittenDeliveries,
};
use client_api::session::ClientSession;
use model::id::{ConsumerId, QueueId, Seq};
use model::refusal::code;
use tokio::time::{Instant, sleep_until};

use super::{CHANNEL, Connection, LinkContext, connect, durable_queue, ensure_queue, failure};
use crate::budget::{Charge, HeldMessage, MemoryRequest};
use crate::endpoint::{
    EndpointResult, MAX_COMMANDS_PER_BATCH, SourceChannels, SourceCommand, SourceEvent,
    lookup_interval,
};
use crate::exchange_queue;
use crate::stream::Position;

/// Credit is given up if its deliveries do not arrive, for example because the queue has failed.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(10);
const CONSUMER_TIMEOUT_ARGUMENT: &str = "x-consumer-timeout";
/// A link holds messages for as long as its destination refuses them.
const CONSUMER_TIMEOUT_MS: i64 = 365 * 24 * 60 * 60 * 1000;

/// Runs a source in this cluster; see [`crate::endpoint`].
pub(crate) async fn run_source(
    cx: &LinkContext,
    uri: &EndpointUri,
    mut exchange_queue: Option<QueueTarget>,
    channels: SourceChannels,
) -> EndpointResult {
    let mut connection = connect(cx, "source", uri).await?;
    let (queue_name, ready) = match &cx.spec.source.origin {
        Origin::Queue(queue @ QueueTarget { name, .. }) => {
            let ready = ensure_queue(&mut connection, queue).await;
            (name.clone(), ready.map_err(|error| failure("open queue", name, &error))?)
        }
        Origin::Exchange { name, binding_key, .. } => {
            if let Some(queue) = &mut exchange_queue
                && cx.gateway.router.state().queue(&uri.vhost, &queue.name).is_none()
                && let Err(Error { code: code::ACCESS_REFUSED, .. }) =
                    ensure_queue(&mut connection, queue).await
            {
                let arguments = exchange_queue::generated_queue_arguments();
                let declared =
                    connection.declare(QueueDeclare { arguments, ..durable_queue("") }).await;
                let declared =
                    declared.map_err(|error| failure("declare queue", &queue.name, &error))?;
                exchange_queue::replace(cx, queue, declared.0).await?;
            }
            let bound =
                bind_queue(&mut connection, exchange_queue.as_ref(), name, binding_key).await;
            bound.map_err(|error| failure("bind a queue to exchange", name, &error))?
        }
    };
    let stream = cx
        .gateway
        .router
        .state()
        .queue(&uri.vhost, &queue_name)
        .and_then(|queue| (!queue.kind.capabilities().destructive_reads).then_some(queue.id));
    if stream.is_some() && !cx.spec.source.is_stream() {
        return Err(format!(
            "queue '{queue_name}' is a stream, which only a shovel can read; set x-stream-offset in src-consumer-args, for \
             example to \"first\" or \"next\""
        ));
    }
    channels.emit(SourceEvent::Opened { ready, stream_id: stream.map(|id| id.0) });
    let mut source = Source {
        cx,
        queue_name,
        connection,
        memory: MemoryRequest::default(),
        channels,
        stream,
        active: None,
        suspended: None,
        buffered: VecDeque::new(),
        credit_request: None,
        granted: None,
        unsettled: BTreeMap::new(),
        acks: Vec::new(),
        last_tag: 0,
    };
    source.serve().await?;
    source.release();
    source.connection.close().await;
    Ok(())
}

/// Binds `queue`, or else an exclusive one. Returns its name and its number of ready messages.
async fn bind_queue(
    connection: &mut Connection,
    queue: Option<&QueueTarget>,
    exchange: &str,
    binding_key: &str,
) -> Result<(String, u64), Error> {
    let exclusive = QueueDeclare { durable: false, exclusive: true, ..durable_queue("") };
    let (queue, ready) = match queue {
        Some(queue) => (queue.name.clone(), ensure_queue(connection, queue).await?),
        None => connection.declare(exclusive).await?,
    };
    let binding = Binding {
        channel: CHANNEL,
        source: exchange.to_owned(),
        destination: queue.clone(),
        to_queue: true,
        routing_key: binding_key.to_owned(),
        arguments: FieldTable::default(),
    };
    connection.call(Request::Bind(binding)).await?;
    Ok((queue, ready))
}

/// A consumer and its queue.
type Subscription = (ConsumerId, QueueId);

struct Source<'a> {
    cx: &'a LinkContext,
    queue_name: String,
    connection: Connection,
    memory: MemoryRequest,
    channels: SourceChannels,
    /// The ID that the queue had when the source opened, if it is a stream.
    stream: Option<QueueId>,
    active: Option<Subscription>,
    /// A consumer that takes no messages, and keeps an auto-delete queue alive during a pause.
    suspended: Option<Subscription>,
    /// Deliveries to the active consumer that wait for room in the budget.
    buffered: VecDeque<Delivery>,
    /// The unanswered request of the active consumer.
    credit_request: Option<CreditRequest>,
    /// The memory for the deliveries up to this one, until they arrive or the time has come.
    granted: Option<(Seq, Instant, Charge)>,
    /// The deliveries that have been passed on, by tag.
    unsettled: BTreeMap<u64, Unsettled>,
    /// Acknowledgements that are submitted together at the end of the batch.
    acks: Vec<Unsettled>,
    last_tag: u64,
}

impl Source<'_> {
    /// Serves commands until their channel closes.
    async fn serve(&mut self) -> EndpointResult {
        let mut commands = Vec::new();
        let mut looked_up_at = Instant::now();
        if self.cx.spec.source.reports_backlog {
            self.look_up().await?;
        }
        loop {
            let interval = lookup_interval(&self.cx.spec, self.active.is_some());
            if interval.is_some_and(|interval| interval <= looked_up_at.elapsed()) {
                self.look_up().await?;
                looked_up_at = Instant::now();
            }
            let touch_at = looked_up_at + interval.unwrap_or_default();
            tokio::select! {
                biased;
                count = self.channels.commands.recv_many(&mut commands, MAX_COMMANDS_PER_BATCH) => {
                    if count == 0 {
                        return Ok(());
                    }
                }
                events = self.connection.wait(false) => self.on_events(events)?,
                () = self.memory.wait() => {}
                () = sleep_until(self.granted.as_ref().map_or(touch_at, |granted| granted.1)),
                    if self.granted.is_some() => self.granted = None,
                () = sleep_until(touch_at), if interval.is_some() => {}
            }
            for command in commands.drain(..) {
                match command {
                    SourceCommand::Subscribe(start, prefetch) => {
                        self.subscribe(start, prefetch).await?;
                    }
                    SourceCommand::Ack(tag) => self.acks.extend(self.unsettled.remove(&tag)),
                    SourceCommand::Pause { keep } => self.pause(keep).await?,
                    // Returning the others does not count as a failed delivery here.
                    SourceCommand::Cancel => {
                        self.pause(self.unsettled.keys().copied().collect()).await?;
                    }
                }
            }
            self.submit_acks();
            self.forward_deliveries();
            self.connection.channel.unsettled = self.unsettled.len();
            self.connection.channel.counts.delivered = self.last_tag;
            self.connection.gateway.end_of_batch();
        }
    }

    async fn look_up(&mut self) -> EndpointResult {
        let declare = QueueDeclare { passive: true, ..durable_queue(&self.queue_name) };
        let reply = self.connection.call(Request::QueueDeclare(declare)).await;
        let reply = reply.map_err(|error| failure("look up queue", &self.queue_name, &error))?;
        if let Reply::QueueDeclared { messages, consumers, .. } = reply
            && self.cx.spec.source.reports_backlog
        {
            self.channels
                .emit(SourceEvent::Counted { ready: messages.into(), consumers: consumers.into() });
        }
        Ok(())
    }

    async fn subscribe(&mut self, start: Position, prefetch: u16) -> EndpointResult {
        let spec = &self.cx.spec.source;
        let mut arguments = start.consumer_arguments(&spec.consumer_arguments);
        if !spec.is_stream() && !arguments.inner().contains_key(CONSUMER_TIMEOUT_ARGUMENT) {
            let timeout = AMQPValue::LongLongInt(CONSUMER_TIMEOUT_MS);
            arguments.insert(CONSUMER_TIMEOUT_ARGUMENT.into(), timeout);
        }
        let consume = Consume {
            channel: CHANNEL,
            queue: self.queue_name.clone(),
            tag: spec.consumer_tag.clone(),
            no_ack: false,
            exclusive: false,
            arguments,
            flow: Flow::Prefetch(prefetch),
        };
        let reply = self.connection.call(Request::Consume(consume)).await;
        let reply =
            reply.map_err(|error| failure("consume from queue", &self.queue_name, &error))?;
        let Reply::Consuming { consumer, queue, .. } = reply else {
            return Err(format!("unexpected reply to basic.consume on '{}'", self.queue_name));
        };
        self.active = Some((consumer, queue));
        if self.stream.is_some_and(|stream| stream != queue) {
            return Err(format!("stream '{}' was declared again", self.queue_name));
        }
        if let Some(suspended) = self.suspended {
            self.cancel(suspended).await?;
            self.suspended = None;
        }
        Ok(())
    }

    async fn pause(&mut self, mut keep: Vec<u64>) -> EndpointResult {
        self.submit_acks();
        if let Some((consumer, queue)) = self.active {
            let state = self.cx.gateway.router.state();
            if state.queue_by_id(queue).is_some_and(|queue| queue.auto_delete) {
                // Cancelling would delete the queue with its messages.
                self.connection.gateway.cast(Request::RequireGrants { consumer, queue });
                self.suspended = self.active;
            } else {
                self.cancel((consumer, queue)).await?;
            }
            self.active = None;
        }
        keep.sort_unstable();
        let dropped = self.unsettled.extract_if(.., |tag, _| keep.binary_search(tag).is_err());
        let mut requeued: Vec<_> = dropped.map(|(_, message)| message).collect();
        requeued.extend(self.buffered.drain(..).map(|delivery| unsettled(&delivery)));
        self.settle(requeued, Outcome::Return);
        (self.memory, self.granted) = (MemoryRequest::default(), None);
        if let Some(request) = self.credit_request.take() {
            self.connection.gateway.grant_credit(request);
        }
        self.channels.emit(SourceEvent::Paused);
        Ok(())
    }

    /// Cancels a consumer and handles the deliveries that were in transit.
    async fn cancel(&mut self, (consumer, queue): Subscription) -> EndpointResult {
        let cancel = Request::Cancel { channel: CHANNEL, consumer, queue };
        let reply = self.connection.call(cancel).await;
        reply.map_err(|error| failure("cancel the consumer of queue", &self.queue_name, &error))?;
        let mut events = Vec::new();
        self.connection.mailbox.take_events(&mut events);
        self.on_events(events)
    }

    fn on_events(&mut self, events: Vec<Event>) -> EndpointResult {
        let active = self.active.map(|(consumer, _)| consumer);
        for event in events {
            match event {
                Event::Deliver(delivery) if delivery.consumer == active => {
                    self.buffered.push_back(delivery);
                }
                Event::Deliver(late) => self.settle(vec![unsettled(&late)], Outcome::Return),
                Event::CreditRequest(request) if Some(request.consumer) == active => {
                    self.credit_request = Some(request);
                }
                // A suspended consumer must receive its assigned messages to return them.
                Event::CreditRequest(request) => self.connection.gateway.grant_credit(request),
                Event::ConsumerCancelled { consumer, .. } if Some(consumer) == active => {
                    return Err(self.cancellation("the queue was deleted or is unavailable"));
                }
                Event::ConsumerRevoked { .. } => {
                    return Err(self.cancellation("its user may no longer read it"));
                }
                Event::ConsumerTimedOut { error, .. }
                | Event::CloseChannel { error, .. }
                | Event::Close(error) => {
                    return Err(failure("consume from queue", &self.queue_name, &error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn cancellation(&self, reason: &str) -> String {
        format!("the consumer of queue '{}' was cancelled: {reason}", self.queue_name)
    }

    /// Passes on buffered deliveries and grants credit, as far as the budget has room.
    fn forward_deliveries(&mut self) {
        let Some((consumer, queue)) = self.active else { return };
        let gateway = &mut self.connection.gateway;
        let mut written = WrittenDeliveries { consumer, queue, count: 0, bytes: 0 };
        while let Some(next) = self.buffered.front()
            && let bytes = next.message.encoded_len() as u64
            && let Some(charge) = match self.granted {
                Some(_) => Some(self.cx.budget.charge(bytes)),
                None => self.memory.try_reserve(&self.cx.budget, bytes),
            }
            && let Some(delivery) = self.buffered.pop_front()
        {
            self.granted.take_if(|(last, ..)| *last == delivery.seq);
            gateway.before_delivery(&delivery);
            gateway.on_delivery_sent(&delivery, false);
            written.count += 1;
            let body_len = delivery.message.body().len() as u64;
            written.bytes += body_len;
            self.last_tag += 1;
            let tag = self.last_tag;
            self.unsettled.insert(tag, unsettled(&delivery));
            let (is_redelivered, message) = (delivery.redelivered, delivery.message);
            let held = HeldMessage { tag, message, is_redelivered, charge: charge.into() };
            self.channels.emit(SourceEvent::Delivery { held, body_len, refusal: None });
        }
        if written.count > 0 {
            gateway.on_written(written);
        }
        if self.buffered.is_empty()
            && let Some(request) = self.credit_request
        {
            self.granted = None;
            let Some(charge) = self.memory.try_reserve(&self.cx.budget, request.bytes) else {
                return;
            };
            self.granted = Some((request.last, Instant::now() + CREDIT_TIMEOUT, charge));
            self.credit_request = None;
            gateway.grant_credit(request);
        }
    }

    fn submit_acks(&mut self) {
        let acks = std::mem::take(&mut self.acks);
        self.connection.channel.counts.acked += acks.len() as u64;
        self.settle(acks, Outcome::Accept);
    }

    fn settle(&mut self, unsettled: Vec<Unsettled>, outcome: Outcome) {
        self.connection.gateway.cast(Request::Settle { channel: CHANNEL, unsettled, outcome });
    }

    /// Ends all consumers, oldest first. This requeues their messages, including those in transit,
    /// without counting failed deliveries.
    fn release(&mut self) {
        // Acknowledgements that were not read would otherwise cause duplicates.
        while let Ok(command) = self.channels.commands.try_recv() {
            if let SourceCommand::Ack(tag) = command {
                self.acks.extend(self.unsettled.remove(&tag));
            }
        }
        self.submit_acks();
        let consumers: BTreeSet<Subscription> = std::mem::take(&mut self.unsettled)
            .into_values()
            .filter_map(|message| Some((message.consumer?, message.queue)))
            .chain(self.suspended.take())
            .chain(self.active.take())
            .collect();
        for (consumer, queue) in consumers {
            self.connection.gateway.cast(Request::ConsumerEnded { consumer, queue });
        }
        self.connection.gateway.end_of_batch();
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

fn unsettled(delivery: &Delivery) -> Unsettled {
    Unsettled { queue: delivery.queue, seq: delivery.seq, consumer: delivery.consumer }
}
