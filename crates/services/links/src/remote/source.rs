//! Consumes from another broker.
//!
//! Cancelling the last consumer deletes an auto-delete queue with its messages. A queue that may be
//! one therefore keeps its consumer during a pause, and its deliveries are skipped.

use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

use admin_api::links::{LinkSpec, Origin, QueueTarget, STREAM_OFFSET, SourceSpec};
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Cancel, Consume, Qos};
use amq_protocol::protocol::queue::{AMQPMethod as Queue, Bind, Declare, DeclareOk};
use amq_protocol_types::AMQPValue;
use amqp_client::{CHANNEL, Client, Delivery, Error, Event, Start};
use amqp_codec::ack::{self, Settlement};
use message::properties::{MessageExt as _, Properties};
use message::table;
use model::message::Message;
use model::refusal::code;
use tokio::time::Instant;

use super::{declare, ensure_queue, is_permanent, look_up};
use crate::budget::{Charge, HeldMessage, LinkBudget, MemoryRequest};
use crate::endpoint::{
    MAX_COMMANDS_PER_BATCH, SourceChannels, SourceCommand, SourceEvent, lookup_interval,
};
use crate::stream::{OFFSET_REFUSED, Position};

/// Dead-lettering can make the properties larger than a frame, but not by this much.
const MAX_PROPERTIES_BYTES: usize = 1 << 20;
/// Covers the highest prefetch count of two consumers, and the unforwardable messages.
const MAX_UNSETTLED: usize = 20_000;
/// The size of the frame that settles a delivery.
const SETTLEMENT_BYTES: usize = 21;
/// The headers in which a quorum queue counts failed deliveries, and all deliveries.
const COUNT_HEADERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];
/// How long to wait for requeued messages, which may expire or go to another consumer.
const REDELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a source; see [`crate::endpoint`].
pub(crate) async fn serve(
    mut client: Client,
    link: &LinkSpec,
    exchange_queue: Option<QueueTarget>,
    budget: &LinkBudget,
    channels: SourceChannels,
) -> Result<(), Error> {
    let spec = &link.source;
    let (declared, may_be_auto_delete) = match &spec.origin {
        Origin::Queue(queue) => {
            let declared = ensure_queue(&mut client, queue).await?;
            let needs_check = spec.may_be_auto_delete && !spec.is_stream();
            // The queue of a queue link has a permanent twin here.
            (declared, needs_check && !is_permanent(&mut client, queue, link.is_on_demand).await?)
        }
        Origin::Exchange { name, binding_key, .. } => {
            (bind_queue(&mut client, exchange_queue.as_ref(), name, binding_key).await?, false)
        }
    };
    let source = Source {
        client,
        link,
        spec,
        budget,
        channels,
        queue: declared.queue.to_string(),
        consumer: Consumer::None,
        consumer_tag: spec.consumer_tag.clone(),
        pauses: 0,
        has_consumed: false,
        may_be_auto_delete,
        memory: MemoryRequest::default(),
        incoming: None,
        unsettled: BTreeSet::new(),
        acks: BTreeSet::new(),
        requeued: None,
    };
    let ready = declared.message_count.into();
    source.channels.emit(SourceEvent::Opened { ready, stream_id: None });
    source.report(&declared);
    source.run().await
}

/// Binds `queue`, or else an exclusive one.
async fn bind_queue(
    client: &mut Client,
    queue: Option<&QueueTarget>,
    exchange: &str,
    binding_key: &str,
) -> Result<DeclareOk, Error> {
    let declared = match queue {
        Some(queue) => ensure_queue(client, queue).await?,
        None => declare(client, Declare { exclusive: true, ..Declare::default() }).await?,
    };
    let (exchange, routing_key) = (exchange.into(), binding_key.into());
    let bind = Bind { queue: declared.queue.clone(), exchange, routing_key, ..Bind::default() };
    client.call(AMQPClass::Queue(Queue::Bind(bind))).await?;
    Ok(declared)
}

enum Consumer {
    None,
    /// The first subscription has a stream offset, because the refusal names the queue type. It
    /// also closes the channel, which is harmless only at this point. Commands wait meanwhile.
    Probing {
        start: Position,
        prefetch_count: u16,
    },
    Active,
    /// Deliveries are passed on until `basic.cancel-ok`.
    Finishing,
    /// Deliveries are skipped. After `basic.cancel-ok`, all but these are requeued.
    Cancelling {
        keep: BTreeSet<u64>,
    },
    /// The consumer remains subscribed. Deliveries are skipped, and the next subscription
    /// requeues all but these.
    Paused {
        keep: BTreeSet<u64>,
    },
}

/// A message whose frames are arriving.
struct Incoming {
    delivery: Delivery,
    /// The route, followed by the properties and the body unless they are skipped.
    bytes: Vec<u8>,
    route_end: usize,
    properties_end: usize,
    end: usize,
    body_len: u64,
    /// Why the message cannot be forwarded.
    refusal: Option<String>,
    /// Nothing more is read until this is set.
    charge: Option<Charge>,
}

struct Source<'a> {
    client: Client,
    link: &'a LinkSpec,
    spec: &'a SourceSpec,
    budget: &'a LinkBudget,
    channels: SourceChannels,
    queue: String,
    consumer: Consumer,
    consumer_tag: String,
    pauses: u32,
    has_consumed: bool,
    /// Whether the queue may be auto-delete, and the source is not closing.
    may_be_auto_delete: bool,
    memory: MemoryRequest,
    incoming: Option<Incoming>,
    /// The tags of the deliveries that are neither acknowledged nor requeued.
    unsettled: BTreeSet<u64>,
    /// Those among them whose acknowledgement is due.
    acks: BTreeSet<u64>,
    /// How many messages a kept consumer expects again, and until when.
    requeued: Option<(usize, Instant)>,
}

impl Source<'_> {
    async fn run(mut self) -> Result<(), Error> {
        let (mut commands, mut is_open) = (Vec::new(), true);
        let mut looked_up_at = Instant::now();
        while is_open || !matches!(self.consumer, Consumer::None) {
            let limit = if self.has_consumed { MAX_COMMANDS_PER_BATCH } else { 1 };
            tokio::select! {
                biased;
                count = self.channels.commands.recv_many(&mut commands, limit),
                    if is_open && !matches!(self.consumer, Consumer::Probing { .. }) =>
                {
                    is_open = count > 0;
                    self.may_be_auto_delete &= is_open;
                    commands.extend((!is_open).then_some(SourceCommand::Pause { keep: Vec::new() }));
                    self.execute(take(&mut commands));
                }
                () = self.memory.wait() => {}
                result = self.client.drive_io() => result?,
            }
            while self.has_memory() {
                match self.read_event().await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => self.on_error(error).await?,
                }
            }
            self.send_acks();
            let interval = lookup_interval(self.link, !matches!(self.consumer, Consumer::None));
            if self.client.output.is_empty()
                && interval.is_some_and(|it| it <= looked_up_at.elapsed())
            {
                self.client.send(&AMQPClass::Queue(Queue::Declare(look_up(&self.queue))));
                looked_up_at = Instant::now();
            }
        }
        self.client.close().await
    }

    fn report(&self, queue: &DeclareOk) {
        if self.spec.reports_backlog {
            let (ready, consumers) = (queue.message_count.into(), queue.consumer_count.into());
            self.channels.emit(SourceEvent::Counted { ready, consumers });
        }
    }

    fn execute(&mut self, commands: Vec<SourceCommand>) {
        for command in commands {
            match command {
                SourceCommand::Ack(tag) => drop(self.acks.insert(tag)),
                SourceCommand::Subscribe(start, prefetch) => self.subscribe(start, prefetch),
                SourceCommand::Pause { keep } => self.pause(keep.into_iter().collect()),
                // The link learns only after its first subscription that the consumer must stay.
                SourceCommand::Cancel if self.may_be_auto_delete => {
                    self.pause(self.unsettled.clone());
                }
                SourceCommand::Cancel => self.cancel(Consumer::Finishing),
            }
        }
        self.send_acks();
    }

    /// A kept consumer first waits for its requeued messages, which later ones would overtake in the
    /// free slots. Sending the requeues first is not enough, because RabbitMQ prefers acks.
    fn send_acks(&mut self) {
        self.requeued.take_if(|(count, deadline)| *count == 0 || *deadline <= Instant::now());
        if self.requeued.is_none() && !matches!(self.consumer, Consumer::Paused { .. }) {
            let acks = take(&mut self.acks);
            self.settle(acks, |delivery_tag, multiple| Settlement::Ack { delivery_tag, multiple });
        }
    }

    fn subscribe(&mut self, start: Position, prefetch_count: u16) {
        let name = &self.spec.consumer_tag;
        // Sixty characters and the suffix fit into a short string.
        let new_tag = format!("{name:.60}-{}", self.pauses);
        if let Consumer::Paused { keep } = replace(&mut self.consumer, Consumer::Active) {
            let tags = &self.unsettled - &(&keep | &self.acks);
            if start == Position::Initial {
                self.requeued = Some((tags.len(), Instant::now() + REDELIVERY_TIMEOUT));
            } else {
                // The consumers overlap, because the broker may only have ignored the offset.
                let consumer_tag = replace(&mut self.consumer_tag, new_tag).into();
                self.consume(start, prefetch_count);
                let cancel = Cancel { consumer_tag, nowait: true };
                self.client.send(&AMQPClass::Basic(Basic::Cancel(cancel)));
            }
            return self.settle(tags, requeue);
        }
        // If another consumer has become the single active one meanwhile, RabbitMQ's quorum queues
        // never deliver to a reused tag that still has unacknowledged messages.
        let is_reused = self.pauses > 0 && start == Position::Initial;
        self.consumer_tag = if is_reused { new_tag } else { name.clone() };
        if self.may_be_auto_delete {
            self.consumer = Consumer::Probing { start, prefetch_count };
        }
        self.consume(start, prefetch_count);
    }

    fn consume(&mut self, start: Position, mut prefetch_count: u16) {
        if self.may_be_auto_delete {
            // A lowered count could not be raised again.
            prefetch_count = prefetch_count.max(self.spec.prefetch);
        }
        self.client.send(&AMQPClass::Basic(Basic::Qos(Qos { prefetch_count, global: false })));
        // `x-consumer-timeout` is not added: RabbitMQ refuses a consumer argument that only another
        // queue type supports, and the type of the queue is unknown.
        let mut arguments = start.consumer_arguments(&self.spec.consumer_arguments);
        if let Consumer::Probing { start: Position::Initial, .. } = self.consumer {
            // A stream also starts here by default.
            arguments.insert(STREAM_OFFSET.into(), AMQPValue::LongString("next".into()));
        }
        let (queue, consumer_tag) = (self.queue.as_str().into(), self.consumer_tag.as_str().into());
        let consume = Consume { queue, consumer_tag, arguments, ..Consume::default() };
        self.client.send(&AMQPClass::Basic(Basic::Consume(consume)));
    }

    fn pause(&mut self, keep: BTreeSet<u64>) {
        (self.incoming, self.requeued, self.memory) = (None, None, MemoryRequest::default());
        if self.may_be_auto_delete && !matches!(self.consumer, Consumer::None) {
            (self.consumer, self.pauses) = (Consumer::Paused { keep }, self.pauses.wrapping_add(1));
            return self.channels.emit(SourceEvent::Paused);
        }
        self.cancel(Consumer::Cancelling { keep });
    }

    fn cancel(&mut self, next: Consumer) {
        // A broker also confirms the cancellation of an unknown consumer.
        let cancel = Cancel { consumer_tag: self.consumer_tag.as_str().into(), nowait: false };
        self.client.send(&AMQPClass::Basic(Basic::Cancel(cancel)));
        (self.consumer, self.pauses) = (next, self.pauses.wrapping_add(1));
    }

    /// Subscribes again if the broker has refused the probe, and otherwise returns the error.
    async fn on_error(&mut self, error: Error) -> Result<(), Error> {
        if let Error::Closed { code: code::PRECONDITION_FAILED, text, .. } = &error
            && let Consumer::Probing { mut start, prefetch_count } = self.consumer
        {
            if text.contains(OFFSET_REFUSED) {
                start = Position::Initial;
                self.channels.emit(SourceEvent::NotStream);
            }
            self.may_be_auto_delete = !text.ends_with("rabbit_quorum_queue");
            self.client.reopen_channel().await?;
            self.consumer = Consumer::Active;
            self.consume(start, prefetch_count);
            return Ok(());
        }
        if matches!(error, Error::Closed { .. }) && !self.has_consumed {
            self.channels.emit(SourceEvent::ConsumerRefused);
        }
        Err(error)
    }

    fn settle(&mut self, tags: BTreeSet<u64>, settlement: impl Fn(u64, bool) -> Settlement) {
        for (tag, multiple) in settle(&mut self.unsettled, tags) {
            ack::write(self.client.output.tail(), CHANNEL, settlement(tag, multiple));
        }
    }

    fn has_memory(&mut self) -> bool {
        let Some(incoming @ Incoming { charge: None, .. }) = &mut self.incoming else {
            return true;
        };
        incoming.charge = self.memory.try_reserve(self.budget, incoming.end as u64);
        if incoming.charge.is_some() {
            incoming.bytes.reserve_exact(incoming.end - incoming.route_end);
        }
        incoming.charge.is_some()
    }

    /// Handles one event. Returns `false` if there is none.
    async fn read_event(&mut self) -> Result<bool, Error> {
        let Some(event) = self.client.input.next_event()? else { return Ok(false) };
        match (event, &mut self.consumer) {
            (Event::Method(AMQPClass::Basic(Basic::ConsumeOk(_))), consumer)
                if !self.has_consumed && !matches!(consumer, Consumer::None) =>
            {
                self.has_consumed = true;
                if matches!(consumer, Consumer::Probing { .. }) {
                    *consumer = Consumer::Active;
                }
                if self.may_be_auto_delete {
                    self.channels.emit(SourceEvent::KeepsConsumer);
                }
            }
            (Event::Start(start @ Start { delivery: Some(delivery), .. }), consumer)
                if self.has_consumed =>
            {
                if let Some((count, _)) = &mut self.requeued {
                    *count = count.saturating_sub(1);
                }
                // The previous consumer of a stream has read at another position.
                let is_stray = self.may_be_auto_delete && start.consumer_tag != self.consumer_tag;
                if is_stray || matches!(consumer, Consumer::None) {
                    ack::write(self.client.output.tail(), CHANNEL, requeue(delivery.tag, false));
                } else {
                    self.unsettled.insert(delivery.tag);
                }
                if self.unsettled.len() + self.client.output.len() / SETTLEMENT_BYTES
                    > MAX_UNSETTLED
                {
                    return Err(Error::Protocol("more messages than the prefetch count allows"));
                }
                self.incoming = (!is_stray
                    && matches!(consumer, Consumer::Active | Consumer::Finishing))
                .then(|| Incoming::new(delivery, start, self.budget));
            }
            (Event::Start(_), _) => return Err(Error::UNSOLICITED),
            (Event::Properties(chunk) | Event::Body(chunk), _) => {
                let Some(incoming) = &mut self.incoming else { return Ok(true) };
                if let Some(count) = incoming.push(chunk) {
                    self.channels
                        .emit(SourceEvent::Redelivery { tag: incoming.delivery.tag, count });
                }
            }
            (Event::End, _) => {
                if let Some(incoming) = self.incoming.take() {
                    self.channels.emit(incoming.finish(self.spec)?);
                }
            }
            (
                Event::Method(AMQPClass::Basic(Basic::CancelOk(_))),
                Consumer::Cancelling { keep },
            ) => {
                let tags = &self.unsettled - keep;
                self.settle(tags, requeue);
                self.consumer = Consumer::None;
                self.channels.emit(SourceEvent::Paused);
            }
            (Event::Method(AMQPClass::Basic(Basic::CancelOk(_))), Consumer::Finishing) => {
                self.consumer = Consumer::None;
                self.channels.emit(SourceEvent::Paused);
            }
            (Event::Method(AMQPClass::Queue(Queue::DeclareOk(queue))), _) => {
                self.report(&queue);
                // A broker may send these without pause.
                tokio::task::yield_now().await;
            }
            (ignored @ (Event::Method(_) | Event::Confirm(_) | Event::Blocked), _) => {
                // Its parsed tables are outside the memory budget.
                drop(ignored);
                tokio::task::yield_now().await;
            }
        }
        Ok(true)
    }
}

impl Incoming {
    fn new(delivery: Delivery, start: Start<'_>, budget: &LinkBudget) -> Self {
        let Start { route, mut properties_len, body_len, .. } = start;
        let mut refusal = budget.check_size(body_len).err();
        if properties_len > MAX_PROPERTIES_BYTES {
            (properties_len, refusal) = (0, Some("its properties exceed 1 MiB".to_owned()));
        }
        let (route_end, properties_end) = (route.len(), route.len() + properties_len);
        let stored_len = usize::try_from(body_len).ok().filter(|_| refusal.is_none());
        let (bytes, end) = (route.to_vec(), properties_end + stored_len.unwrap_or(0));
        Self { delivery, bytes, route_end, properties_end, end, body_len, refusal, charge: None }
    }

    /// Stores a chunk unless it is skipped. If it completes the properties of a redelivered message,
    /// returns the number of failed deliveries, which matters most if the body never arrives.
    fn push(&mut self, chunk: &[u8]) -> Option<u64> {
        (self.bytes.len() < self.end).then(|| self.bytes.extend_from_slice(chunk))?;
        (self.delivery.redelivered && self.bytes.len() == self.properties_end).then_some(())?;
        let headers = Properties::find_headers(&self.bytes[self.route_end..])?;
        table::get(headers, COUNT_HEADERS[0])?.as_integer()?.try_into().ok()
    }

    fn finish(self, spec: &SourceSpec) -> Result<SourceEvent, Error> {
        let Self { delivery, route_end, properties_end, end, body_len, mut refusal, .. } = self;
        let (route, mut properties) = (0..route_end, route_end..properties_end);
        // The headers are left to the destination, which may know more types than this broker.
        if let Err(error) = Properties::parse_unchecked(&self.bytes[properties.clone()]) {
            refusal.get_or_insert_with(|| error.to_string());
            properties = 0..0;
        }
        let mut message =
            Message::from_spans(self.bytes.into(), route, properties, properties_end..end)
                .map_err(|_| Error::Protocol("a malformed message"))?;
        if delivery.redelivered && spec.delivery_limit.is_some() {
            message = without_counts(message);
        }
        let charge = Arc::new(self.charge.unwrap_or_default());
        let held = HeldMessage {
            tag: delivery.tag,
            message,
            is_redelivered: delivery.redelivered,
            charge,
        };
        Ok(SourceEvent::Delivery { held, body_len, refusal })
    }
}

fn requeue(delivery_tag: u64, multiple: bool) -> Settlement {
    Settlement::Nack { delivery_tag, multiple, requeue: true }
}

/// Removes the headers that the source has added to a redelivery, if there are any.
fn without_counts(message: Message) -> Message {
    let old = message.headers().unwrap_or_default();
    let new = table::without_key(&table::without_key(old, COUNT_HEADERS[0]), COUNT_HEADERS[1]);
    if new.len() == old.len() {
        return message;
    }
    let headers = Some(new.as_slice()).filter(|headers| !headers.is_empty());
    message.with_properties(&Properties { headers, ..message.properties() })
}

/// Removes `tags` from `unsettled`. Returns the tag and `multiple` flag of each frame to send.
fn settle(unsettled: &mut BTreeSet<u64>, tags: BTreeSet<u64>) -> Vec<(u64, bool)> {
    let mut frames = Vec::new();
    for tag in tags {
        let is_oldest = unsettled.first() == Some(&tag);
        if unsettled.remove(&tag) {
            if is_oldest {
                frames.clear();
            }
            frames.push((tag, is_oldest));
        }
    }
    frames
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use amq_protocol::protocol::channel::AMQPMethod as Channel;
    use amq_protocol::protocol::connection::AMQPMethod as Connection;
    use amqp_client::Options;
    use amqp_codec::deliver::{self, Deliver};
    use amqp_codec::frame;
    use amqp_codec::method::{self, write_method};
    use amqp_codec::output::OutputBuffer;
    use runtime::memory::Pool;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tokio::sync::mpsc;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::budget::NodeBudget;
    use crate::endpoint::{Channels, TOUCH_INTERVAL};

    /// A source whose broker has accepted the first subscription, and ignores what it is asked.
    struct Fixture {
        broker: DuplexStream,
        source: JoinHandle<Result<(), Error>>,
        commands: mpsc::UnboundedSender<SourceCommand>,
        events: mpsc::UnboundedReceiver<SourceEvent>,
    }

    impl Fixture {
        /// Returns the subscriptions, cancellations and settlements that were sent since the last call.
        async fn sent(&mut self) -> Vec<String> {
            let (mut bytes, mut sent) = (Vec::new(), Vec::new());
            let read = self.broker.read_to_end(&mut bytes);
            tokio::time::timeout(TOUCH_INTERVAL, read).await.unwrap_err();
            let mut rest = bytes.strip_prefix(&frame::PROTOCOL_HEADER).unwrap_or(&bytes);
            while let Some(frame) = frame::peek(rest, 0).unwrap() {
                let method = method::parse(&rest[frame::HEADER_LEN..frame.len() - 1]).unwrap();
                rest = &rest[frame.len()..];
                sent.push(match method {
                    AMQPClass::Basic(Basic::Consume(it)) => format!("consume {}", it.consumer_tag),
                    AMQPClass::Basic(Basic::Cancel(it)) => format!("cancel {}", it.consumer_tag),
                    AMQPClass::Basic(Basic::Nack(it)) => format!("requeue {}", it.delivery_tag),
                    AMQPClass::Basic(Basic::Ack(it)) => format!("ack {}", it.delivery_tag),
                    _ => continue,
                });
            }
            sent
        }

        async fn deliver(&mut self, consumer_tag: &str, tags: RangeInclusive<u64>, size: usize) {
            let mut script = OutputBuffer::new();
            let message = Message::from_parts("", "q", &[0, 0], &vec![0; size]);
            for delivery_tag in tags {
                let deliver = Deliver { consumer_tag, delivery_tag, redelivered: false };
                deliver::write_deliver(&mut script, CHANNEL, &deliver, &message, 4096);
            }
            self.broker.write_all_buf(&mut script).await.unwrap();
        }
    }

    async fn start(may_be_auto_delete: bool) -> Fixture {
        let mut script = OutputBuffer::new();
        let start = [Connection::Start(<_>::default()), Connection::Tune(<_>::default())];
        for method in start.into_iter().chain([Connection::OpenOk(<_>::default())]) {
            write_method(script.tail(), 0, &AMQPClass::Connection(method));
        }
        for method in [
            AMQPClass::Channel(Channel::OpenOk(<_>::default())),
            AMQPClass::Queue(Queue::DeclareOk(<_>::default())),
            AMQPClass::Basic(Basic::ConsumeOk(<_>::default())),
        ] {
            write_method(script.tail(), CHANNEL, &method);
        }
        let (mut broker, socket) = tokio::io::duplex(64 << 20);
        broker.write_all_buf(&mut script).await.unwrap();

        let options = Options {
            name: "test",
            vhost: "/",
            credentials: None,
            heartbeat: Some(0),
            read_buffer_bytes: 0,
            tick: TOUCH_INTERVAL,
        };
        let client = Client::open(Box::new(socket), options).await.unwrap();
        let keys = serde_json::json!({
            "src-uri": "amqp://far", "src-queue": "q", "src-predeclared": true,
            "src-auto-delete": may_be_auto_delete, "dest-uri": "amqp://",
        });
        let spec = LinkSpec::of_shovel("s", &keys).unwrap();
        let mut node = NodeBudget::new(Pool::new(64 << 20), <_>::default(), 1 << 20);
        let budget = node.for_link(&"/".into());
        let (command_tx, commands) = mpsc::unbounded_channel();
        let (events, event_rx) = mpsc::unbounded_channel();
        let channels = Channels { commands, events };
        let source =
            tokio::spawn(async move { serve(client, &spec, None, &budget, channels).await });
        Fixture { broker, source, commands: command_tx, events: event_rx }
    }

    /// Sends `count` messages of `size` bytes. Returns the error of the source, and the number of
    /// deliveries that it has passed on.
    async fn flood(subscribes: bool, count: u64, size: usize) -> (String, usize) {
        let mut fixture = start(false).await;
        if subscribes {
            fixture.commands.send(SourceCommand::Subscribe(Position::Initial, 1)).unwrap();
        }
        fixture.deliver("shovel", 1..=count, size).await;
        let error = match tokio::time::timeout(60 * TOUCH_INTERVAL, fixture.source).await {
            Ok(result) => result.unwrap().unwrap_err().to_string(),
            Err(_) => "waiting".to_owned(),
        };
        (error, fixture.events.len() - 1)
    }

    #[tokio::test(start_paused = true)]
    async fn source_does_not_consume_before_its_destination_is_open() {
        assert_eq!(start(true).await.sent().await, [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn kept_consumer_is_replaced_only_for_a_new_stream_position() {
        let replacement = ["consume shovel-1", "cancel shovel", "requeue 2", "ack 1", "requeue 3"];
        for (position, expected) in
            [(Position::Initial, &["requeue 2", "ack 1"][..]), (Position::Offset(7), &replacement)]
        {
            let mut fixture = start(true).await;
            fixture.commands.send(SourceCommand::Subscribe(Position::Initial, 2)).unwrap();
            fixture.commands.send(SourceCommand::Pause { keep: vec![1] }).unwrap();
            fixture.commands.send(SourceCommand::Ack(1)).unwrap();
            fixture.deliver("shovel", 1..=2, 0).await;
            assert_eq!(fixture.sent().await, ["consume shovel"]);
            while fixture.events.try_recv().is_ok() {}

            fixture.commands.send(SourceCommand::Subscribe(position, 2)).unwrap();
            fixture.deliver("shovel", 3..=3, 0).await;
            assert_eq!(fixture.sent().await, expected);
            let is_forwarded = fixture.events.try_recv().is_ok();
            assert_eq!(is_forwarded, position == Position::Initial);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_passes_on_the_messages_in_transit() {
        let mut fixture = start(false).await;
        fixture.commands.send(SourceCommand::Subscribe(Position::Initial, 2)).unwrap();
        fixture.commands.send(SourceCommand::Cancel).unwrap();
        fixture.deliver("shovel", 1..=2, 0).await;
        assert_eq!(fixture.sent().await, ["consume shovel", "cancel shovel"]);
        assert_eq!(fixture.events.len(), 3, "`Opened` and the deliveries");
    }

    #[tokio::test(start_paused = true)]
    async fn acks_wait_for_requeued_messages_until_a_timeout() {
        let mut fixture = start(true).await;
        fixture.commands.send(SourceCommand::Subscribe(Position::Initial, 2)).unwrap();
        fixture.commands.send(SourceCommand::Pause { keep: vec![1] }).unwrap();
        fixture.deliver("shovel", 1..=2, 0).await;
        fixture.sent().await;
        fixture.commands.send(SourceCommand::Ack(1)).unwrap();
        fixture.commands.send(SourceCommand::Subscribe(Position::Initial, 2)).unwrap();
        assert_eq!(fixture.sent().await, ["requeue 2"]);
        tokio::time::sleep(REDELIVERY_TIMEOUT).await;
        assert_eq!(fixture.sent().await, ["ack 1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn broker_that_floods_the_source_cannot_exceed_its_budget() {
        assert_eq!(flood(false, 1, 1).await, (Error::UNSOLICITED.to_string(), 0));
        assert_eq!(flood(true, 12, 1 << 20).await, ("waiting".to_owned(), 8));
        let (error, delivered) = flood(true, MAX_UNSETTLED as u64 + 1, 0).await;
        assert!(error.contains("prefetch count") && delivered <= MAX_UNSETTLED, "{error}");
    }

    #[test]
    fn multiple_never_covers_an_unsettled_delivery() {
        let mut unsettled: BTreeSet<u64> = (1..=6).collect();
        assert_eq!(settle(&mut unsettled, [1, 2, 4, 9].into()), [(2, true), (4, false)]);
        assert_eq!(settle(&mut unsettled, [3, 4, 5].into()), [(5, true)]);
        assert_eq!(unsettled, BTreeSet::from([6]));
    }
}
