//! The session of client `c`, with a scripted broker that stores its queues and bindings.

use std::fmt::Write as _;

use bytes::{Buf, BytesMut};
use client_api::mqtt::{StoredSession, StoredSubscription, Will};
use client_api::request::{Binding, Delivery, Error, Event, Publish, Reply, Request, Unsettled};
use connection_driver::session::Session;
use model::discards::DiscardReason;
use model::flow::FlowReason;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use model::mqtt::{TopicCursor, matches, session_queues};
use mqtt::Config;

/// The consumers of the session's two queues, and of any shared subscription.
pub(crate) const QOS_0: u64 = 0;
pub(crate) const QOS_1: u64 = 1;
pub(crate) const SHARED: u64 = 2;
/// The `CONNECT` properties of a session that lasts a minute.
pub(crate) const PERSISTENT: &[u8] = b"\x11\0\0\0\x3c";
const RETAINED_PER_PAGE: usize = 2;

pub(crate) fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// Prefixes the variable-length size.
pub(crate) fn sized(bytes: &[u8]) -> Vec<u8> {
    let (mut out, mut length) = (Vec::new(), bytes.len());
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&out, &[length as u8][..], bytes].concat()
}

fn take_sized<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let digits = bytes.split_off(..=bytes.iter().position(|byte| *byte < 0x80).unwrap()).unwrap();
    let length = digits.iter().rfold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
    bytes.split_off(..length).unwrap()
}

/// The stored form of a message that a client has published.
pub(crate) fn message(topic: &str, qos: u8, body: &str) -> Message {
    Harness::connect(5, &[]).publish(qos << 1, 1, topic, &[], body).published.remove(0).message
}

pub(crate) struct Harness {
    pub(crate) session: Box<dyn Session>,
    /// 4 for MQTT 3.1.1, or 5.
    level: u8,
    seed: u64,
    input: BytesMut,
    requests: Vec<String>,
    /// Each refuses the next request whose description starts with the text.
    pub(crate) refusals: Vec<(&'static str, u16)>,
    /// The answer to each `CheckDelivery`.
    pub(crate) checked: Result<(), DiscardReason>,
    pub(crate) published: Vec<Publish>,
    pub(crate) will: Option<Will>,
    pub(crate) stored: StoredSession,
    /// In the order of their topics.
    pub(crate) retained: Vec<Message>,
    /// The properties of the last `CONNACK` or `PUBLISH` among the responses.
    pub(crate) properties: Vec<u8>,
}

impl Harness {
    pub(crate) fn new(level: u8, config: Config) -> Self {
        Self {
            session: mqtt::Session::boxed(config, 1),
            level,
            seed: 1,
            input: BytesMut::new(),
            requests: Vec::new(),
            refusals: Vec::new(),
            checked: Ok(()),
            published: Vec::new(),
            will: None,
            stored: StoredSession::default(),
            retained: Vec::new(),
            properties: Vec::new(),
        }
    }

    pub(crate) fn connect(level: u8, properties: &[u8]) -> Self {
        let mut harness = Self::new(level, Config::default());
        assert_eq!(harness.log_in(properties).responses(), "CONNACK 0x0");
        harness.requests();
        harness
    }

    /// Sends `CONNECT` without Clean Start.
    pub(crate) fn log_in(&mut self, properties: &[u8]) -> &mut Self {
        let head = [b"\0\x04MQTT", &[self.level, 0x80, 0, 0][..]].concat();
        self.send(0x10, &head, properties, b"\0\x01c\0\x01u")
    }

    pub(crate) fn lose_connection(&mut self) -> &mut Self {
        self.session.on_unread_input(&mut self.input);
        self.session.on_disconnected();
        self.write(&[])
    }

    /// Loses the connection, and resumes the stored session with another.
    pub(crate) fn reconnect(&mut self) -> &mut Self {
        self.lose_connection().resume()
    }

    /// Sets the clock, which starts at 0 for each connection.
    pub(crate) fn at_second(&mut self, second: u64) -> &mut Self {
        self.session.on_tick(second * 1000, 0, true);
        self.write(&[])
    }

    /// Resumes the stored session with only the state that its connection has saved.
    pub(crate) fn crash(&mut self) -> &mut Self {
        if !self.stored.can_save {
            self.stored.state.clear();
        }
        self.resume()
    }

    fn resume(&mut self) -> &mut Self {
        self.requests();
        self.seed += 1;
        self.session = mqtt::Session::boxed(Config::default(), self.seed);
        self.input = BytesMut::new();
        self.log_in(PERSISTENT)
    }

    /// Sends a packet. MQTT 3.1.1 has no `properties`.
    pub(crate) fn send(
        &mut self,
        first: u8,
        head: &[u8],
        properties: &[u8],
        rest: &[u8],
    ) -> &mut Self {
        let properties = if self.level == 5 { sized(properties) } else { Vec::new() };
        self.write(&[vec![first], sized(&[head, &properties, rest].concat())].concat())
    }

    pub(crate) fn publish(
        &mut self,
        flags: u8,
        id: u16,
        topic: &str,
        properties: &[u8],
        body: &str,
    ) -> &mut Self {
        let id = if flags & 6 == 0 { vec![] } else { id.to_be_bytes().into() };
        self.send(0x30 | flags, &[string(topic), id].concat(), properties, body.as_bytes())
    }

    /// Sends `PUBACK`, `PUBREC`, `PUBREL` or `PUBCOMP`.
    pub(crate) fn ack(&mut self, name: &str, id: u16) -> &mut Self {
        let kind = NAMES.iter().position(|it| *it == name).unwrap() as u8;
        let [high, low] = id.to_be_bytes();
        self.write(&[kind << 4 | if name == "PUBREL" { 2 } else { 0 }, 2, high, low])
    }

    pub(crate) fn subscribe(&mut self, filter: &str, options: u8, properties: &[u8]) -> &mut Self {
        self.send(0x82, &[0, 1], properties, &[string(filter), vec![options]].concat())
    }

    pub(crate) fn unsubscribe(&mut self, filter: &str) -> &mut Self {
        self.send(0xa2, &[0, 1], &[], &string(filter))
    }

    /// Subscribes, and discards the requests and responses so far.
    pub(crate) fn with_subscription(mut self, filter: &str, options: u8) -> Self {
        assert!(self.subscribe(filter, options, &[]).responses().starts_with("SUBACK"));
        self.requests();
        self
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> &mut Self {
        self.input.extend_from_slice(bytes);
        while let Some(request) = self.session.next_request(&mut self.input) {
            self.perform(request);
        }
        if self.session.has_unsaved_state() {
            self.requests.push("save".to_owned());
            self.stored.state = self.session.save_state();
            self.write(&[]);
        }
        self
    }

    pub(crate) fn post(&mut self, event: Event) -> &mut Self {
        self.session.on_event(event);
        self.write(&[])
    }

    pub(crate) fn confirm(&mut self, number: u64, accepted: bool) -> &mut Self {
        if !accepted {
            return self.nack(number, FlowReason::QueueFull);
        }
        self.post(Event::Confirmed { channel: 1, number })
    }

    pub(crate) fn nack(&mut self, number: u64, reason: FlowReason) -> &mut Self {
        self.post(Event::Nacked { channel: 1, number, cause: reason.into() })
    }

    pub(crate) fn deliver(&mut self, consumer: u64, seq: u64, message: &Message) -> &mut Self {
        self.post(Event::Deliver(delivery(consumer, seq, message)))
    }

    pub(crate) fn redeliver(&mut self, seq: u64, message: &Message) -> &mut Self {
        self.post(Event::Deliver(Delivery { redelivered: true, ..delivery(QOS_1, seq, message) }))
    }

    fn perform(&mut self, request: Request) {
        let description = describe(&request).replace("mqtt-subscription-c", "");
        let refusal = self.refusals.iter().position(|(start, _)| description.starts_with(start));
        let refusal = refusal.map(|index| Error::new(self.refusals.remove(index).1, "refused"));
        self.requests.push(description);
        let reply = match (request, refusal) {
            (Request::Publish(_), Some(error)) => return self.session.on_publish_refused(1, error),
            (Request::Publish(publish), None) => return self.published.push(publish),
            (Request::CloseSession(close), _) => return self.stored.state = close.state,
            (request, _) if !request.expects_reply() => return,
            (_, Some(error)) => Reply::Refused(error),
            (request, None) => self.call(request),
        };
        self.session.on_reply(reply);
    }

    fn call(&mut self, request: Request) -> Reply {
        let own_queue = |name: &str| session_queues("c").iter().position(|it| it == name);
        let to_stored = |Binding { destination, routing_key, arguments, .. }| StoredSubscription {
            queue: destination,
            binding_key: routing_key,
            arguments,
        };
        let StoredSession { has_queues, subscriptions, state, can_save, has_old_will } =
            &mut self.stored;
        match request {
            Request::Authenticate { .. } => return Reply::Authenticated { user: "u".into() },
            Request::OpenSession(open) => {
                self.will = open.will;
                return Reply::Session(Box::new(StoredSession {
                    has_queues: *has_queues,
                    subscriptions: subscriptions.clone(),
                    state: if *can_save { state.clone() } else { std::mem::take(state) },
                    can_save: *can_save,
                    has_old_will: *has_old_will,
                }));
            }
            Request::QueueDeclare(declare) => {
                if let Some(index) = own_queue(&declare.queue) {
                    has_queues[index] = true;
                }
            }
            Request::Consume(consume) => {
                let id = own_queue(&consume.queue).map_or(SHARED, |index| index as u64);
                return Reply::Consuming {
                    consumer: ConsumerId(id),
                    queue: QueueId(id),
                    timeout: None,
                };
            }
            Request::Bind(binding) => {
                subscriptions.push(to_stored(binding));
                subscriptions.dedup();
            }
            Request::Unbind(binding) => {
                let binding = to_stored(binding);
                subscriptions.retain(|it| *it != binding);
            }
            Request::CheckDelivery { .. } => return Reply::Checked(self.checked),
            Request::ReadRetained { cursor, .. } => {
                let topic = message::mqtt::topic;
                let found = self.retained.iter().filter(|message| {
                    topic(message) > cursor.after && matches(&cursor.filter, &topic(message))
                });
                let messages: Vec<_> = found.take(RETAINED_PER_PAGE).cloned().collect();
                let last = messages.get(RETAINED_PER_PAGE - 1);
                let next = last.map(|last| TopicCursor { after: topic(last), ..cursor });
                return Reply::Retained { messages, next };
            }
            _ => {}
        }
        Reply::Done
    }

    /// Takes the descriptions of the requests so far.
    pub(crate) fn requests(&mut self) -> String {
        std::mem::take(&mut self.requests).join("; ")
    }

    /// Takes the descriptions of the packets so far, followed by `closed` if the session has ended.
    pub(crate) fn responses(&mut self) -> String {
        let mut output = Vec::new();
        while self.session.has_output() {
            let chunk = self.session.output().chunk().to_vec();
            self.session.on_written(chunk.len(), &mut |_| {});
            output.extend(chunk);
        }
        let (mut rest, mut responses) = (&output[..], Vec::new());
        while let Ok(first) = rest.try_get_u8() {
            responses.push(self.describe_packet(first, take_sized(&mut rest)));
        }
        responses.extend(self.session.wants_close().then(|| "closed".to_owned()));
        responses.join("; ")
    }

    fn describe_packet(&mut self, first: u8, mut body: &[u8]) -> String {
        let is_v5 = self.level == 5;
        let take_properties =
            |body: &mut &[u8]| if is_v5 { take_sized(body).to_vec() } else { Vec::new() };
        let flag = |is_set: bool, text: &'static str| if is_set { text } else { "" };
        match NAMES[usize::from(first >> 4)] {
            "CONNACK" => {
                let (is_present, code) = (body.get_u8() == 1, body.get_u8());
                self.properties = take_properties(&mut body);
                format!("CONNACK {code:#x}{}", flag(is_present, " present"))
            }
            "PUBLISH" => {
                let (length, qos) = (body.get_u16().into(), first >> 1 & 3);
                let topic = str::from_utf8(body.split_off(..length).unwrap()).unwrap();
                let id =
                    if qos > 0 { format!(" q{qos} #{}", body.get_u16()) } else { String::new() };
                self.properties = take_properties(&mut body);
                let (dup, retain) = (flag(first & 8 != 0, " dup"), flag(first & 1 != 0, " retain"));
                format!("{topic}={}{id}{dup}{retain}", body.escape_ascii())
            }
            name @ ("SUBACK" | "UNSUBACK") => {
                body.advance(2);
                take_properties(&mut body);
                format!("{name} {body:x?}")
            }
            name @ "PINGRESP" => name.to_owned(),
            "DISCONNECT" => format!("DISCONNECT {:#x}", body[0]),
            name => match (body.get_u16(), body.first()) {
                (id, Some(code @ 1..)) => format!("{name} #{id} {code:#x}"),
                (id, _) => format!("{name} #{id}"),
            },
        }
    }
}

const NAMES: [&str; 15] = [
    "",
    "",
    "CONNACK",
    "PUBLISH",
    "PUBACK",
    "PUBREC",
    "PUBREL",
    "PUBCOMP",
    "",
    "SUBACK",
    "",
    "UNSUBACK",
    "",
    "PINGRESP",
    "DISCONNECT",
];

fn delivery(consumer: u64, seq: u64, message: &Message) -> Delivery {
    let (queue, consumer) = (QueueId(consumer), Some(ConsumerId(consumer)));
    Delivery {
        channel: 1,
        consumer,
        queue,
        seq: Seq(seq),
        redelivered: false,
        message: message.clone(),
    }
}

fn describe(request: &Request) -> String {
    let seqs = |messages: &[Unsettled]| messages.iter().map(|it| it.seq.0).collect::<Vec<_>>();
    match request {
        Request::Authenticate { .. } => "login".to_owned(),
        Request::Open { vhost } => format!("open {vhost}"),
        Request::ChannelOpen { .. } => "channel".to_owned(),
        Request::ChannelClosed { unsettled, .. } => format!("release {:?}", seqs(unsettled)),
        Request::OpenSession(it) => format!("session clean={} {}s", it.clean_start, it.expiry.0),
        Request::AcceptSession => "accept".to_owned(),
        Request::CloseSession(it) => format!("close will={} {}s", it.publish_will, it.expiry.0),
        Request::QueueDeclare(it) => {
            let mut text = format!("declare {}", it.queue);
            if let Some(expiry) = it.arguments.inner().get("x-expires") {
                write!(text, " {}ms", expiry.as_long_long_int().unwrap()).unwrap();
            }
            text + if it.exclusive { " exclusive" } else { "" }
        }
        Request::Bind(it) => format!("bind {} {}", it.destination, it.routing_key),
        Request::Unbind(it) => format!("unbind {} {}", it.destination, it.routing_key),
        Request::Consume(it) => format!("consume {} {:?}", it.queue, it.flow),
        Request::Cancel { consumer, .. } => format!("cancel {}", consumer.0),
        Request::Publish(it) => format!("publish {}", it.message.routing_key()),
        Request::Settle { unsettled, outcome, .. } => format!("{outcome:?} {:?}", seqs(unsettled)),
        Request::ReadRetained { cursor, .. } => format!("read {}>{}", cursor.filter, cursor.after),
        Request::CheckDelivery { message, .. } => format!("check {}", message.routing_key()),
        Request::Discard { reason, .. } => reason.label().to_owned(),
        other => panic!("unexpected request {other:?}"),
    }
}
