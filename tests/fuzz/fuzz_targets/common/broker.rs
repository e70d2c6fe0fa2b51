//! A broker that answers plausibly or refuses, and delivers whatever any publisher could store.

use std::collections::BTreeMap;

use message::properties::Properties;
use message::table::{self, Value};
use bytes::Bytes;
use client_api::mqtt::{StoredSession, StoredSubscription};
use client_api::request::{Binding, Delivery, Error, Event, Flow, LinkSource, Reply, Request, Unsettled};
use connection_driver::protocol::CHANNEL;
use model::flow::FlowReason;
use model::cancel::CancelReason;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use model::mqtt::{TopicCursor, is_valid_topic};
use model::time::Millis;

use super::Choices;

/// The headers that the protocols interpret, or that could be mistaken for those of a frame.
const HEADERS: &[&str] = &[
    "x-mqtt-qos",
    "x-mqtt-retain",
    "x-mqtt-utf8",
    "x-mqtt-topic",
    "x-mqtt-client-id",
    "x-mqtt-user-properties",
    "x-mqtt-response-topic",
    "x-reply-to-topic",
    "x-correlation-id",
    "x-death",
    "x-amqp-1.0-properties",
    "content-length",
    "destination",
    "a:b\nmessage-id",
    "plain",
    "",
];
const TEXTS: &[&[u8]] = &[
    b"a.b",
    b"a",
    b"",
    b"a.#",
    b"+",
    b"$SYS.a",
    b"c",
    b"1000",
    b"18446744073709551615",
    b"\0",
    b"\xff",
    b"\r\n\r\n",
    b"\nmessage-id:\\",
    b"\0\x01a\0\x01b",
];

pub struct Broker<'a> {
    pub choices: Choices<'a>,
    consumers: Vec<ConsumerId>,
    last_consumer: u64,
    has_links: bool,
    last_seq: u64,
    confirms: Vec<u64>,
    published: Option<Message>,
    /// By sequence number.
    unsettled: BTreeMap<u64, Message>,
    requeued: BTreeMap<u64, Message>,
    bindings: Vec<StoredSubscription>,
    /// The state that the previous connection passes to the next.
    state: Bytes,
}

impl<'a> Broker<'a> {
    pub fn new(choices: Choices<'a>) -> Self {
        Self {
            choices,
            consumers: Vec::new(),
            last_consumer: 0,
            has_links: false,
            last_seq: 0,
            confirms: Vec::new(),
            published: None,
            unsettled: BTreeMap::new(),
            requeued: BTreeMap::new(),
            bindings: Vec::new(),
            state: Bytes::new(),
        }
    }

    /// The deliveries that a link has not sent end with its consumer, and need no report.
    pub fn has_ended_link(&self) -> bool {
        self.has_links && self.consumers.len() as u64 != self.last_consumer
    }

    pub fn end_connection(&mut self) {
        self.consumers.clear();
        self.confirms.clear();
        self.requeued.append(&mut self.unsettled);
        self.last_consumer = 0;
    }

    /// Performs a request that has no reply. Only a publish can fail.
    pub fn perform(&mut self, request: Request) -> Result<(), Error> {
        match request {
            Request::Publish(_) if self.choices.one_in(16) => return Err(self.error()),
            Request::Publish(publish) => {
                Properties::parse(publish.message.encoded_properties()).expect("valid properties");
                self.confirms.extend(publish.confirm);
                self.published = Some(publish.message);
            }
            Request::Settle { unsettled, .. } => _ = self.take(&unsettled),
            Request::ChannelClosed { unsettled, .. } => {
                self.consumers.clear();
                let mut messages = self.take(&unsettled);
                self.requeued.append(&mut messages);
            }
            Request::ConsumerEnded { consumer, .. } => self.consumers.retain(|it| *it != consumer),
            Request::CloseSession(close) => self.state = close.state,
            _ => {}
        }
        Ok(())
    }

    fn take(&mut self, messages: &[Unsettled]) -> BTreeMap<u64, Message> {
        let take = |it: &Unsettled| self.unsettled.remove_entry(&it.seq.0).expect("settled twice");
        messages.iter().map(take).collect()
    }

    pub fn reply(&mut self, request: Request) -> Reply {
        if self.choices.one_in(32) {
            return Reply::Refused(self.error());
        }
        let stored = |binding: Binding| StoredSubscription {
            queue: binding.destination,
            binding_key: binding.routing_key,
            arguments: binding.arguments,
        };
        match request {
            Request::Authenticate { .. } => return Reply::Authenticated { user: "u".to_owned() },
            Request::QueueDeclare(declare) => {
                let queue = if declare.queue.is_empty() { "amq.gen".into() } else { declare.queue };
                return Reply::QueueDeclared { queue, messages: 1, consumers: 0 };
            }
            Request::QueueDelete { .. } => return Reply::Count(1),
            Request::Consume(consume) => {
                self.last_consumer += 1;
                let consumer = ConsumerId(self.last_consumer);
                self.consumers.push(consumer);
                if consume.flow == Flow::Link {
                    self.has_links = true;
                    let is_stream = self.choices.one_in(4);
                    let source = if is_stream { LinkSource::Stream } else { LinkSource::Queue };
                    return Reply::Linked { consumer, queue: QueueId(1), source };
                }
                let timeout = self.choices.one_in(2).then_some(Millis(1000));
                return Reply::Consuming { consumer, queue: QueueId(1), timeout };
            }
            Request::OpenSession(open) if open.clean_start => return Reply::Session(Box::default()),
            Request::OpenSession(_) => {
                let is_foreign = self.choices.one_in(8);
                return Reply::Session(Box::new(StoredSession {
                    has_queues: [self.choices.one_in(2), !self.choices.one_in(2)],
                    subscriptions: self.bindings.clone(),
                    state: if is_foreign { self.text().into() } else { self.state.clone() },
                    ..StoredSession::default()
                }));
            }
            Request::ReadRetained { cursor, .. } => {
                // Only MQTT clients can retain a message, so its topic is valid.
                let messages = (0..self.choices.below(4)).map(|_| self.message());
                let messages: Vec<_> =
                    messages.filter(|it| is_valid_topic(&message::mqtt::topic(it))).collect();
                let has_more = !messages.is_empty() && self.choices.one_in(2);
                let next = has_more.then(|| TopicCursor { after: "a".into(), ..cursor });
                return Reply::Retained { messages, next };
            }
            Request::CheckDelivery { .. } => {
                let reason = model::discards::DiscardReason::Unsubscribed;
                return Reply::Checked(if self.choices.one_in(2) { Ok(()) } else { Err(reason) });
            }
            Request::Bind(binding) => self.bindings.push(stored(binding)),
            Request::Unbind(binding) => {
                let binding = stored(binding);
                self.bindings.retain(|other| *other != binding);
            }
            Request::Commit { settlements, .. } => {
                for (unsettled, _) in settlements {
                    self.take(&unsettled);
                }
            }
            Request::Cancel { consumer, .. } => self.consumers.retain(|other| *other != consumer),
            _ => {}
        }
        Reply::Done
    }

    fn error(&mut self) -> Error {
        let code = [404, 403, 405, 406, 320, 506, 530, 541][self.choices.below(8)];
        Error::new(code, String::from_utf8_lossy(&self.text()).into_owned())
    }

    pub fn event(&mut self) -> Option<Event> {
        let (channel, kind) = (CHANNEL, self.choices.below(32));
        match kind {
            16..=23 if !self.confirms.is_empty() => {
                let number = self.confirms.remove(self.choices.below(self.confirms.len()));
                return Some(match kind {
                    16 => Event::ConfirmedUnrouted { channel, number },
                    17 => Event::Nacked { channel, number, cause: FlowReason::QueueFull.into() },
                    _ => Event::Confirmed { channel, number },
                });
            }
            24 => return Some(Event::Blocked(FlowReason::MemoryAlarm)),
            25 | 26 => return Some(Event::Unblocked),
            27 => return Some(Event::Close(self.error())),
            28 => return Some(Event::CloseChannel { channel, error: self.error() }),
            _ => {}
        }
        let index = self.choices.below(self.consumers.len());
        let consumer = *self.consumers.get(index)?;
        Some(match kind {
            15 if self.has_links => Event::GrantUnused { channel, consumer, count: 2 },
            29 => Event::ConsumerRevoked { channel, consumer },
            30 => {
                self.consumers.remove(index);
                Event::ConsumerCancelled { channel, consumer, reason: CancelReason::QueueDeleted }
            }
            31 => Event::ConsumerTimedOut { channel, consumer, error: self.error() },
            _ => Event::Deliver(self.delivery(consumer)),
        })
    }

    fn delivery(&mut self, consumer: ConsumerId) -> Delivery {
        let requeued = self.requeued.pop_first();
        let redelivered = requeued.is_some();
        let (seq, message) = requeued.unwrap_or_else(|| {
            // MQTT derives the same packet ID from numbers that are this far apart.
            self.last_seq += if self.choices.one_in(16) { 49_152 } else { 1 };
            (self.last_seq, self.message())
        });
        self.unsettled.insert(seq, message.clone());
        let (consumer, queue, seq) = (Some(consumer), QueueId(1), Seq(seq));
        Delivery { channel: CHANNEL, consumer, queue, seq, redelivered, message }
    }

    /// At most 255 bytes.
    fn text(&mut self) -> Vec<u8> {
        let index = self.choices.below(TEXTS.len() + 2);
        match TEXTS.get(index) {
            Some(text) => text.to_vec(),
            None if index == TEXTS.len() => vec![b'a'; 255],
            None => {
                let length = self.choices.below(16);
                self.choices.0.bytes(length).unwrap_or_default().to_vec()
            }
        }
    }

    fn message(&mut self) -> Message {
        if let Some(message) = self.published.clone().filter(|_| self.choices.one_in(4)) {
            return message;
        }
        let mut headers = Vec::new();
        for _ in 0..self.choices.below(4) {
            let name = HEADERS[self.choices.below(HEADERS.len())];
            let (tag, bytes) = match self.choices.below(8) {
                0 => (b'b', vec![2]),
                1 => (b't', vec![1]),
                2 => (b'l', vec![0xff; 8]),
                // Longer than an MQTT string.
                3 if self.choices.one_in(4) => (b'S', vec![b'a'; 66_000]),
                4 => (b"xAFdDTV"[self.choices.below(7)], self.text()),
                _ => (b'S', self.text()),
            };
            let mut entry = Vec::new();
            table::append(&mut entry, name, Value { tag, bytes: &bytes });
            if table::validate(&entry).is_ok() {
                headers.append(&mut entry);
            }
        }
        let (text, present) = (self.text(), self.choices.below(256));
        let field = |bit: usize| (present >> bit & 1 == 1).then_some(&text[..]);
        let properties = Properties {
            headers: (!headers.is_empty()).then_some(&headers),
            delivery_mode: [Some(2), None, Some(1), Some(255)][self.choices.below(4)],
            timestamp: [None, Some(0), Some(u64::MAX)][self.choices.below(3)],
            priority: field(0).map(|_| 255),
            content_type: field(1),
            correlation_id: field(2),
            reply_to: field(3),
            expiration: field(4),
            message_id: field(5),
            kind: field(6),
            app_id: field(7),
            ..Properties::default()
        };
        let exchange = ["amq.topic", "", "x/%\n"][self.choices.below(3)];
        let key = String::from_utf8(self.text()).unwrap_or_default();
        let body = b"\n\n\0".repeat([1, 0, 50, 25_000][self.choices.below(4)]);
        Message::from_parts(exchange, &key, &properties.encode(), &body)
    }
}
