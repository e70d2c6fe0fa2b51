//! A session with a scripted broker. In the text of a frame, `|` stands for a line break.

use std::fmt::Write as _;

use amq_protocol_types::FieldTable;
use bytes::{Buf, BytesMut};
use client_api::request::{Delivery, Error, Event, Publish, Reply, Request, Unsettled};
use connection_driver::protocol::Limits;
use connection_driver::session::Session;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use model::time::Millis;
use stomp::Config;

pub(crate) const ACK_TIMEOUT_MS: u64 = 60_000;

pub(crate) struct Harness {
    pub(crate) session: Box<dyn Session>,
    input: BytesMut,
    requests: Vec<String>,
    /// Each refuses the next request whose description starts with the text.
    pub(crate) refusals: Vec<(&'static str, u16)>,
    pub(crate) published: Vec<Message>,
    /// Consumers are numbered from 1.
    consumers: u64,
}

impl Harness {
    /// Messages may have 1000 bytes, and there may be three subscriptions.
    pub(crate) fn new() -> Self {
        let limits = Limits { message_size: 1000, consumers: Some(3), ..Limits::default() };
        Self {
            session: stomp::Session::boxed(Config { limits, ..Config::default() }, 1),
            input: BytesMut::new(),
            requests: Vec::new(),
            refusals: Vec::new(),
            published: Vec::new(),
            consumers: 0,
        }
    }

    pub(crate) fn connect(version: &str) -> Self {
        let mut harness = Self::new();
        harness.send(&format!("CONNECT|accept-version:{version}|login:u"));
        assert_eq!(harness.responses(), "CONNECTED");
        harness.requests();
        harness
    }

    /// Sends a frame without a body.
    pub(crate) fn send(&mut self, head: &str) -> &mut Self {
        self.write(format!("{head}||\0").replace('|', "\n").as_bytes())
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> &mut Self {
        self.input.extend_from_slice(bytes);
        while let Some(request) = self.session.next_request(&mut self.input) {
            self.perform(request);
        }
        self
    }

    pub(crate) fn post(&mut self, event: Event) -> &mut Self {
        self.session.on_event(event);
        self.write(&[])
    }

    pub(crate) fn deliver(&mut self, consumer: u64, seq: u64, message: &Message) -> &mut Self {
        self.post(Event::Deliver(Delivery {
            channel: 1,
            consumer: Some(ConsumerId(consumer)),
            queue: QueueId(1),
            seq: Seq(seq),
            redelivered: false,
            message: message.clone(),
        }))
    }

    fn perform(&mut self, request: Request) {
        let description = describe(&request);
        let refusal = self.refusals.iter().position(|(start, _)| description.starts_with(start));
        let refusal = refusal.map(|index| Error::new(self.refusals.remove(index).1, "refused"));
        self.requests.push(description);
        let reply = match (request, refusal) {
            (Request::Publish(_), Some(error)) => return self.session.on_publish_refused(1, error),
            (Request::Publish(publish), None) => return self.published.push(publish.message),
            (request, _) if !request.expects_reply() => return,
            (_, Some(error)) => Reply::Refused(error),
            (Request::Authenticate { .. }, _) => Reply::Authenticated { user: "u".into() },
            (Request::QueueDeclare(declare), _) => {
                let queue = if declare.queue.is_empty() { "amq.gen".into() } else { declare.queue };
                Reply::QueueDeclared { queue, messages: 0, consumers: 0 }
            }
            (Request::Consume(_), _) => {
                self.consumers += 1;
                let (consumer, timeout) =
                    (ConsumerId(self.consumers), Some(Millis(ACK_TIMEOUT_MS)));
                Reply::Consuming { consumer, queue: QueueId(1), timeout }
            }
            _ => Reply::Done,
        };
        self.session.on_reply(reply);
    }

    /// Takes the descriptions of the requests so far.
    pub(crate) fn requests(&mut self) -> String {
        std::mem::take(&mut self.requests).join("; ")
    }

    /// Takes the output so far.
    pub(crate) fn output(&mut self) -> String {
        let mut output = Vec::new();
        while self.session.has_output() {
            let chunk = self.session.output().chunk().to_vec();
            self.session.on_written(chunk.len(), &mut |_| {});
            output.extend(chunk);
        }
        String::from_utf8(output).unwrap().replace('\n', "|")
    }

    /// Takes the command, `message` and `receipt-id` of each frame so far, followed by `closed` if
    /// the session has ended.
    pub(crate) fn responses(&mut self) -> String {
        let summary = |frame: &str| {
            let mut lines = frame.split('|').take_while(|line| !line.is_empty());
            let command = lines.next();
            let values = lines.filter_map(|line| {
                line.strip_prefix("message:").or_else(|| line.strip_prefix("receipt-id:"))
            });
            command.into_iter().chain(values).collect::<Vec<_>>().join(" ")
        };
        let mut responses: Vec<_> = self.output().split_terminator("\0|").map(summary).collect();
        responses.extend(self.session.wants_close().then(|| "closed".to_owned()));
        responses.join("; ")
    }
}

fn describe(request: &Request) -> String {
    let seqs = |messages: &[Unsettled]| messages.iter().map(|it| it.seq.0).collect::<Vec<_>>();
    let route = |it: &Publish| format!("{},{}", it.message.exchange(), it.message.routing_key());
    match request {
        Request::Authenticate { .. } => "login".to_owned(),
        Request::Open { vhost } => format!("open {vhost}"),
        Request::ChannelOpen { .. } => "channel".to_owned(),
        Request::ChannelClosed { unsettled, .. } => format!("release {:?}", seqs(unsettled)),
        Request::ExchangeDeclare(it) if it.passive => format!("check {}", it.exchange),
        Request::QueueDeclare(it) if it.passive => format!("check {}", it.queue),
        Request::QueueDeclare(it) => {
            let flags =
                [("durable", it.durable), ("exclusive", it.exclusive), ("auto", it.auto_delete)];
            format!("declare {}{}", it.queue, options(&flags, &it.arguments))
        }
        Request::QueueDelete { queue, .. } => format!("delete {queue}"),
        Request::Bind(it) => format!("bind {},{}", it.source, it.routing_key),
        Request::Consume(it) => {
            let options = options(&[("no-ack", it.no_ack)], &it.arguments);
            format!("consume {} {:?}{options}", it.queue, it.flow)
        }
        Request::Cancel { consumer, .. } => format!("cancel {}", consumer.0),
        Request::Publish(it) => {
            let requires_queue = it.options.as_ref().is_some_and(|it| it.requires_queue);
            format!("publish {}{}", route(it), if requires_queue { " required" } else { "" })
        }
        Request::Settle { unsettled, outcome, .. } => format!("{outcome:?} {:?}", seqs(unsettled)),
        Request::Commit { publishes, settlements, .. } => {
            let settled =
                settlements.iter().map(|(it, outcome)| format!("{outcome:?} {:?}", seqs(it)));
            format!(
                "commit {}",
                publishes.iter().map(route).chain(settled).collect::<Vec<_>>().join(" ")
            )
        }
        other => format!("{other:?}"),
    }
}

fn options(flags: &[(&str, bool)], arguments: &FieldTable) -> String {
    let mut text = String::new();
    for (name, _) in flags.iter().filter(|(_, is_set)| *is_set) {
        write!(text, " {name}").unwrap();
    }
    for (name, value) in arguments.inner() {
        write!(text, " {name}={value:?}").unwrap();
    }
    text
}
