//! Consumes from another broker.
//!
//! Cancelling the last consumer deletes an auto-delete queue with its messages. During a pause, such
//! a queue therefore has a placeholder consumer, which holds one message without storing it.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

use admin_api::shovels::{Origin, STREAM_OFFSET, SourceSpec};
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Cancel, Consume, Qos};
use amq_protocol::protocol::queue::{AMQPMethod as Queue, Bind, Declare};
use amq_protocol_types::AMQPValue;
use amqp_client::{CHANNEL, Client, Delivery, Error, Event, Start};
use amqp_codec::ack::{self, Settlement};
use amqp_codec::properties::Properties;
use amqp_codec::table;
use model::message::Message;
use model::refusal::code;
use tokio::time::Instant;

use super::{declare, ensure_queue, is_permanent, look_up};
use crate::shovel::budget::{Charge, HeldMessage, MemoryRequest, ShovelBudget};
use crate::shovel::endpoint::{
    MAX_COMMANDS_PER_BATCH, SourceChannels, SourceCommand, SourceEvent, TOUCH_INTERVAL,
};
use crate::shovel::stream::{OFFSET_REFUSED, Position};

/// Dead-lettering can make the properties larger than a frame, but not by this much.
const MAX_PROPERTIES_BYTES: usize = 1 << 20;
/// Covers the highest prefetch count of two consumers, and the unforwardable messages.
const MAX_UNSETTLED: usize = 20_000;
/// The size of the frame that settles a delivery.
const SETTLEMENT_BYTES: usize = 21;
/// The headers in which a quorum queue counts failed deliveries, and all deliveries.
const COUNT_HEADERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];
const PLACEHOLDER_TAG: &str = "leveret-paused-shovel";

/// Runs a source; see [`crate::shovel::endpoint`].
pub(in crate::shovel) async fn serve(
    mut client: Client,
    spec: &SourceSpec,
    budget: &ShovelBudget,
    channels: SourceChannels,
) -> Result<(), Error> {
    let (declared, needs_placeholder) = match &spec.origin {
        Origin::Queue(queue) => {
            let declared = ensure_queue(&mut client, queue).await?;
            let needs_check = spec.may_be_auto_delete && !spec.is_stream();
            (declared, needs_check && !is_permanent(&mut client, queue).await?)
        }
        Origin::Exchange { name, binding_key } => {
            let declared =
                declare(&mut client, Declare { exclusive: true, ..Declare::default() }).await?;
            let (exchange, routing_key) = (name.as_str().into(), binding_key.as_str().into());
            let bind =
                Bind { queue: declared.queue.clone(), exchange, routing_key, ..Bind::default() };
            client.call(AMQPClass::Queue(Queue::Bind(bind))).await?;
            (declared, false)
        }
    };
    let mut source = Source {
        client,
        spec,
        budget,
        channels,
        queue: declared.queue.to_string(),
        consumer: Consumer::None,
        consumer_tag: spec.consumer_tag.clone(),
        start: Position::Initial,
        pauses: 0,
        has_consumed: false,
        needs_placeholder,
        placeholder: None,
        memory: MemoryRequest::default(),
        incoming: None,
        unsettled: BTreeSet::new(),
    };
    if needs_placeholder {
        source.detect_type().await?;
    }
    let ready = declared.message_count.into();
    source.channels.emit(SourceEvent::Opened { ready, stream_id: None });
    source.run().await
}

enum Consumer {
    None,
    Active,
    /// Deliveries are skipped. After `basic.cancel-ok`, all but these are requeued.
    Cancelling {
        keep: BTreeSet<u64>,
    },
    /// Only the placeholder is subscribed. Deliveries are skipped, and the next subscription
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
    spec: &'a SourceSpec,
    budget: &'a ShovelBudget,
    channels: SourceChannels,
    queue: String,
    consumer: Consumer,
    consumer_tag: String,
    /// Where the last subscription started.
    start: Position,
    pauses: u32,
    has_consumed: bool,
    /// Whether the queue may be auto-delete, and the source is not closing.
    needs_placeholder: bool,
    /// The tag of the placeholder, while it is subscribed.
    placeholder: Option<String>,
    memory: MemoryRequest,
    incoming: Option<Incoming>,
    /// The tags of the deliveries that are neither acknowledged nor requeued.
    unsettled: BTreeSet<u64>,
}

impl Source<'_> {
    /// Subscribes the placeholder with a stream offset, because the refusal names the queue type.
    /// It also closes the channel, which is harmless only before the first subscription.
    async fn detect_type(&mut self) -> Result<(), Error> {
        let qos = Qos { prefetch_count: 1, global: false };
        self.client.call(AMQPClass::Basic(Basic::Qos(qos))).await?;
        let (queue, consumer_tag) = (self.queue.as_str().into(), PLACEHOLDER_TAG.into());
        let mut consume = Consume { queue, consumer_tag, ..Consume::default() };
        consume.arguments.insert(STREAM_OFFSET.into(), AMQPValue::LongString("next".into()));
        match self.client.call(AMQPClass::Basic(Basic::Consume(consume))).await {
            Err(Error::Closed { code: code::PRECONDITION_FAILED, text, .. }) => {
                if text.contains(OFFSET_REFUSED) {
                    self.channels.emit(SourceEvent::NotStream);
                }
                self.needs_placeholder = !text.ends_with("rabbit_quorum_queue");
                self.client.reopen_channel().await
            }
            // This is a stream, or a broker that ignores the offset and so needs the placeholder.
            result => result.map(|_| {
                self.placeholder = Some(PLACEHOLDER_TAG.to_owned());
                self.consumer = Consumer::Paused { keep: BTreeSet::new() };
            }),
        }
    }

    async fn run(mut self) -> Result<(), Error> {
        let (mut commands, mut is_open) = (Vec::new(), true);
        let mut touch_at = Instant::now() + TOUCH_INTERVAL;
        while is_open || !matches!(self.consumer, Consumer::None) {
            tokio::select! {
                biased;
                count = self.channels.commands.recv_many(&mut commands, MAX_COMMANDS_PER_BATCH),
                    if is_open =>
                {
                    is_open = count > 0;
                    self.needs_placeholder &= is_open;
                    commands.extend((!is_open).then_some(SourceCommand::Pause { keep: Vec::new() }));
                    self.execute(take(&mut commands));
                }
                () = self.memory.wait() => {}
                result = self.client.drive_io() => result?,
            }
            while self.has_memory() && self.read_event()? {}
            if matches!(self.consumer, Consumer::None)
                && self.client.output.is_empty()
                && touch_at <= Instant::now()
            {
                self.client.send(&AMQPClass::Queue(Queue::Declare(look_up(&self.queue))));
                touch_at = Instant::now() + TOUCH_INTERVAL;
            }
        }
        self.client.close().await
    }

    fn execute(&mut self, commands: Vec<SourceCommand>) {
        let mut acks = BTreeSet::new();
        for command in commands {
            match command {
                SourceCommand::Ack(tag) => drop(acks.insert(tag)),
                SourceCommand::Subscribe(start, prefetch_count) => {
                    if let Consumer::Paused { keep } = &self.consumer {
                        self.settle(&self.unsettled - keep, requeue);
                    }
                    self.start = start;
                    let name = &self.spec.consumer_tag;
                    let is_reused = self.pauses > 0 && start == Position::Initial;
                    let tag = if is_reused { self.new_tag(name) } else { name.clone() };
                    self.consume(&tag, start, prefetch_count);
                    self.consumer_tag = tag;
                    self.set_placeholder(false);
                    self.consumer = Consumer::Active;
                }
                SourceCommand::Pause { keep } => {
                    self.pauses = self.pauses.wrapping_add(1);
                    self.set_placeholder(self.needs_placeholder);
                    // A broker also confirms the cancellation of an unknown consumer.
                    let cancel =
                        Cancel { consumer_tag: self.consumer_tag.as_str().into(), nowait: false };
                    self.client.send(&AMQPClass::Basic(Basic::Cancel(cancel)));
                    self.consumer = Consumer::Cancelling { keep: keep.into_iter().collect() };
                    (self.incoming, self.memory) = (None, MemoryRequest::default());
                }
            }
        }
        self.settle(acks, |delivery_tag, multiple| Settlement::Ack { delivery_tag, multiple });
    }

    fn consume(&mut self, consumer_tag: &str, start: Position, prefetch_count: u16) {
        self.client.send(&AMQPClass::Basic(Basic::Qos(Qos { prefetch_count, global: false })));
        // `x-consumer-timeout` is not added: RabbitMQ refuses a consumer argument that only another
        // queue type supports, and the type of the queue is unknown.
        let arguments = start.consumer_arguments(&self.spec.consumer_arguments);
        let (queue, consumer_tag) = (self.queue.as_str().into(), consumer_tag.into());
        let consume = Consume { queue, consumer_tag, arguments, ..Consume::default() };
        self.client.send(&AMQPClass::Basic(Basic::Consume(consume)));
    }

    /// If another consumer has become the single active one meanwhile, RabbitMQ's quorum queues
    /// never deliver to a reused tag that still has unacknowledged messages.
    fn new_tag(&self, name: &str) -> String {
        // Sixty characters and the suffix fit into a short string.
        format!("{name:.60}-{}", self.pauses)
    }

    fn set_placeholder(&mut self, is_needed: bool) {
        if is_needed && self.placeholder.is_none() {
            let tag = self.new_tag(PLACEHOLDER_TAG);
            self.consume(&tag, Position::Initial, 1);
            self.placeholder = Some(tag);
        } else if let Some(tag) = self.placeholder.take_if(|_| !is_needed) {
            let cancel = Cancel { consumer_tag: tag.into(), nowait: true };
            self.client.send(&AMQPClass::Basic(Basic::Cancel(cancel)));
        }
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
    fn read_event(&mut self) -> Result<bool, Error> {
        let event = self.client.input.next_event().inspect_err(|error| {
            if matches!(error, Error::Closed { .. }) && !self.has_consumed {
                self.channels.emit(SourceEvent::ConsumerRefused);
            }
        });
        let Some(event) = event? else { return Ok(false) };
        match (event, &mut self.consumer) {
            (
                Event::Method(AMQPClass::Basic(Basic::ConsumeOk(_))),
                Consumer::Active | Consumer::Cancelling { .. },
            ) => self.has_consumed = true,
            (Event::Start(start @ Start { delivery: Some(delivery), .. }), consumer)
                if self.has_consumed || start.consumer_tag == PLACEHOLDER_TAG =>
            {
                // In a stream, a placeholder reads at another position than the shovel. The one
                // without a suffix is from `detect_type`, so its offset was accepted.
                let is_stray = matches!(consumer, Consumer::Active)
                    && start.consumer_tag != self.consumer_tag
                    && (self.start != Position::Initial || start.consumer_tag == PLACEHOLDER_TAG);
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
                self.incoming = (!is_stray && matches!(consumer, Consumer::Active))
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
                let keep = take(keep);
                self.settle(&self.unsettled - &keep, requeue);
                self.consumer = if self.placeholder.is_some() {
                    Consumer::Paused { keep }
                } else {
                    Consumer::None
                };
                self.channels.emit(SourceEvent::Paused);
            }
            (Event::Method(_) | Event::Confirm(_) | Event::Blocked, _) => {}
        }
        Ok(true)
    }
}

impl Incoming {
    fn new(delivery: Delivery, start: Start<'_>, budget: &ShovelBudget) -> Self {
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
        let Self { delivery, route_end, properties_end, end, body_len, refusal, .. } = self;
        let (route, properties) = (0..route_end, route_end..properties_end);
        let mut message =
            Message::from_spans(self.bytes.into(), route, properties, properties_end..end)
                .map_err(|_| Error::Protocol("a malformed message"))?;
        if delivery.redelivered
            && spec.delivery_limit.is_some()
            && let Some(properties) = without_counts(message.properties())
        {
            message = message.with_properties(&properties);
        }
        let charge = Arc::new(self.charge.unwrap_or_default());
        let held = HeldMessage { tag: delivery.tag, message, charge };
        Ok(SourceEvent::Delivery { held, is_redelivered: delivery.redelivered, body_len, refusal })
    }
}

fn requeue(delivery_tag: u64, multiple: bool) -> Settlement {
    Settlement::Nack { delivery_tag, multiple, requeue: true }
}

/// Removes the headers that the source has added to a redelivery, if there are any.
fn without_counts(properties: &[u8]) -> Option<Vec<u8>> {
    let parsed = Properties::parse_unchecked(properties).ok()?;
    let old = parsed.headers?;
    let new = table::without_key(&table::without_key(old, COUNT_HEADERS[0]), COUNT_HEADERS[1]);
    let headers = Some(new.as_slice()).filter(|headers| !headers.is_empty());
    (new.len() < old.len()).then(|| Properties { headers, ..parsed }.encode())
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

    use admin_api::shovels::ShovelSpec;
    use amq_protocol::protocol::channel::AMQPMethod as Channel;
    use amq_protocol::protocol::connection::AMQPMethod as Connection;
    use amqp_client::Options;
    use amqp_codec::deliver::{self, Deliver};
    use amqp_codec::method::write_method;
    use amqp_codec::output::OutputBuffer;
    use runtime::memory::Pool;
    use tokio::io::{AsyncWriteExt as _, DuplexStream};
    use tokio::sync::mpsc;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::shovel::budget::NodeBudget;
    use crate::shovel::endpoint::Channels;

    /// A source whose broker has accepted the first subscription, and ignores what it is asked.
    struct Fixture {
        broker: DuplexStream,
        source: JoinHandle<Result<(), Error>>,
        commands: mpsc::UnboundedSender<SourceCommand>,
        events: mpsc::UnboundedReceiver<SourceEvent>,
    }

    impl Fixture {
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

    async fn start() -> Fixture {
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
            "src-uri": "amqp://far", "src-queue": "q", "src-auto-delete": false, "dest-uri": "amqp://",
        });
        let spec = ShovelSpec::parse("s", &keys).unwrap().source;
        let mut node = NodeBudget::new(Pool::new(64 << 20), <_>::default(), 1 << 20);
        let budget = node.for_shovel(&"/".into());
        let (command_tx, commands) = mpsc::unbounded_channel();
        let (events, event_rx) = mpsc::unbounded_channel();
        let channels = Channels { commands, events };
        let source = tokio::spawn(async move { serve(client, &spec, &budget, channels).await });
        Fixture { broker, source, commands: command_tx, events: event_rx }
    }

    /// Sends `count` messages of `size` bytes. Returns the error of the source, and the number of
    /// deliveries that it has passed on.
    async fn flood(subscribes: bool, count: u64, size: usize) -> (String, usize) {
        let mut fixture = start().await;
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
    async fn late_delivery_to_the_placeholder_is_forwarded_unless_the_source_is_a_stream() {
        for (suffix, position, first_tag) in [
            ("-1", Position::Initial, 1),
            ("-1", Position::Offset(7), 2),
            ("", Position::Initial, 2),
        ] {
            let mut fixture = start().await;
            fixture.commands.send(SourceCommand::Subscribe(position, 1)).unwrap();
            assert!(matches!(fixture.events.recv().await, Some(SourceEvent::Opened { .. })));
            fixture.deliver(&format!("{PLACEHOLDER_TAG}{suffix}"), 1..=1, 0).await;
            fixture.deliver("shovel", 2..=2, 0).await;
            let event = fixture.events.recv().await.unwrap();
            assert!(matches!(event, SourceEvent::Delivery { held, .. } if held.tag == first_tag));
        }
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
