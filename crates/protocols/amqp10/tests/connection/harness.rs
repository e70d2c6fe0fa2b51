//! Drives a connection, and describes its frames and requests in short lines.

use amqp10::{Config, Connection};
use amqp10_codec::frame::{self, Frame, Layer, Performative};
use amqp10_codec::sections::Sections;
use amqp10_codec::value::{Descriptor, Value};
use bytes::{Buf, BytesMut};
use client_api::request::{Delivery, Error, Event, LinkSource, Reply, Request};
use connection_driver::protocol::Limits;
use connection_driver::session::Session;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;

use crate::frames;

pub(crate) const CONSUMER: ConsumerId = ConsumerId(1);

pub(crate) struct Harness {
    pub(crate) session: Box<dyn Session>,
    input: BytesMut,
    requests: Vec<String>,
    /// Refuses the next request whose description starts with the text.
    pub(crate) refusal: Option<(&'static str, u16)>,
    /// Whether publishes must wait.
    pub(crate) is_short: bool,
    /// The frames of an incomplete delivery.
    partial: Vec<u8>,
}

impl Harness {
    /// Has begun a session. Messages may have 10,000 bytes.
    pub(crate) fn with(frame_size: u32, window: u32) -> Self {
        let limits = Limits { message_size: 10_000, ..Limits::default() };
        let mut harness = Self {
            session: Connection::boxed(Config { limits, ..Config::default() }, 1),
            input: BytesMut::new(),
            requests: Vec::new(),
            refusal: None,
            is_short: false,
            partial: Vec::new(),
        };
        assert_eq!(harness.send(&frames::login(frame_size, window)).frames(), "open, begin");
        harness.requests();
        harness
    }

    /// Has a sender with the handle 0, and a receiver without credit with the handle 1.
    pub(crate) fn linked() -> Self {
        let mut harness = Self::with(4096, u32::MAX);
        harness.send(&frames::sender(0, "/queues/q")).send(&frames::receiver(1, "/queues/q"));
        harness.expect("check q, consume q", "attach, flow 0: 0+1000, attach");
        harness
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> &mut Self {
        self.input.extend_from_slice(bytes);
        while let Some(request) = self.session.next_request(&mut self.input) {
            self.perform(request);
        }
        self
    }

    pub(crate) fn publish(&mut self, id: u32, is_settled: bool, message: &[u8]) -> &mut Self {
        self.send(&frames::transfer((0, id), [is_settled, false], serde_amqp::Value::Null, message))
    }

    pub(crate) fn detach(&mut self, handle: u32) -> &mut Self {
        self.send(&frames::frame(&frames::list(0x16, [handle.into(), true.into()]), &[]))
    }

    pub(crate) fn post(&mut self, event: Event) -> &mut Self {
        self.session.on_event(event);
        self.send(&[])
    }

    pub(crate) fn deliver(&mut self, seq: u64, body: &str) -> &mut Self {
        self.post(Event::Deliver(Delivery {
            channel: 1,
            consumer: Some(CONSUMER),
            queue: QueueId(1),
            seq: Seq(seq),
            redelivered: false,
            message: Message::from_parts("", "q", &[0, 0], body.as_bytes()),
        }))
    }

    fn perform(&mut self, request: Request) {
        let description = describe_request(&request);
        let refusal = self.refusal.take_if(|(start, _)| description.starts_with(*start));
        let refusal = refusal.map(|(_, code)| Error::new(code, "refused"));
        let reply = match (request, refusal) {
            (Request::Publish(publish), _) if self.is_short => return self.session.park(publish),
            (Request::Commit { publishes, .. }, _) if self.is_short => Reply::Held(publishes),
            (Request::Publish(_), Some(error)) => return self.session.on_publish_refused(1, error),
            (request, _) if !request.expects_reply() => return self.requests.push(description),
            (_, Some(error)) => Reply::Refused(error),
            (Request::Authenticate { .. }, _) => Reply::Authenticated { user: "u".into() },
            (Request::QueueDeclare(declare), _) => {
                let queue = if declare.queue.is_empty() { "amq.gen".into() } else { declare.queue };
                Reply::QueueDeclared { queue, messages: 0, consumers: 0 }
            }
            (Request::Consume(it), _) => {
                let source =
                    if it.queue == "stream" { LinkSource::Stream } else { LinkSource::Queue };
                Reply::Linked { consumer: CONSUMER, queue: QueueId(1), source }
            }
            _ => Reply::Done,
        };
        self.requests.push(description);
        self.session.on_reply(reply);
    }

    pub(crate) fn requests(&mut self) -> String {
        std::mem::take(&mut self.requests).join(", ")
    }

    pub(crate) fn output(&mut self) -> BytesMut {
        let mut output = BytesMut::new();
        while self.session.has_output() {
            let chunk = self.session.output().chunk();
            let length = chunk.len();
            output.extend_from_slice(chunk);
            self.session.on_written(length, &mut |_| {});
        }
        output
    }

    pub(crate) fn frames(&mut self) -> String {
        let (mut output, mut lines) = (self.output(), Vec::new());
        while let Some(size) = frame::announced_size(&output) {
            if output.starts_with(b"AMQP") {
                output.advance(8);
            } else if let Frame { layer: Layer::Amqp, body, .. } =
                Frame::parse(&output.split_to(size)).unwrap()
            {
                lines.push(self.describe_frame(body));
            }
        }
        lines.join(", ")
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, requests: &str, frames: &str) {
        assert_eq!((&*self.requests(), &*self.frames()), (requests, frames));
    }

    fn describe_frame(&mut self, mut body: &[u8]) -> String {
        match Performative::take(&mut body).unwrap() {
            Performative::Flow(flow) => {
                let [handle, count, credit] =
                    [flow.handle, flow.delivery_count, flow.link_credit].map(Option::unwrap);
                let activity = flow.is_active.map_or_default(|it| format!(" active={it}"));
                format!("flow {handle}: {count}+{credit}{activity}")
            }
            Performative::Transfer(transfer) => {
                self.partial.extend_from_slice(body);
                if transfer.more {
                    return "part".to_owned();
                }
                let message = std::mem::take(&mut self.partial);
                let body = Sections::parse(&message).unwrap().data.unwrap();
                format!("#{} {}", transfer.delivery_id.unwrap(), body.escape_ascii())
            }
            Performative::Disposition(it) => {
                let state = it.state.map(|state| describe_value(Value::parse(state).unwrap()));
                format!("{}-{} {}", it.first, it.last, state.unwrap_or_default())
            }
            Performative::Other(value) => describe_value(value),
        }
    }
}

/// The name of a performative or an outcome, and the condition of its error.
fn describe_value(value: Value<'_>) -> String {
    let Some((Descriptor::Code(code), list)) = value.as_described() else { panic!("{value:?}") };
    let name = match code {
        0x10 => "open",
        0x11 => "begin",
        0x12 => "attach",
        0x16 => "detach",
        0x17 => "end",
        0x18 => "close",
        0x24 => "accepted",
        0x25 => "rejected",
        0x26 => "released",
        0x33 => "declared",
        _ => "enlisted",
    };
    let is_error = |it: &Value<'_>| matches!(it.as_described(), Some((Descriptor::Code(0x1d), _)));
    match list.items().find(is_error).map(Value::described_fields) {
        Some([condition]) => format!("{name} {}", condition.as_str().unwrap()),
        None => name.to_owned(),
    }
}

fn describe_request(request: &Request) -> String {
    let seqs =
        |it: &[client_api::request::Unsettled]| it.iter().map(|it| it.seq.0).collect::<Vec<_>>();
    match request {
        Request::Publish(it) => format!("publish {}", it.message.body().escape_ascii()),
        Request::CheckTarget { exchange, queue } => {
            format!("check {}", queue.as_ref().unwrap_or(exchange))
        }
        Request::Consume(it) => format!("consume {}", it.queue),
        Request::QueueDeclare(it) => format!("declare {}", it.queue),
        Request::QueueDelete { queue, .. } => format!("delete {queue}"),
        Request::Grant { count, .. } => format!("grant {count}"),
        Request::Reclaim { drain, .. } => if *drain { "drain" } else { "reclaim" }.to_owned(),
        Request::Settle { outcome, unsettled, .. } => format!("{outcome:?} {:?}", seqs(unsettled)),
        Request::Note { note, .. } => format!("{:?}", note.as_ref().unwrap()),
        Request::Commit { publishes, .. } => format!("commit {}", publishes.len()),
        Request::ChannelClosed { unsettled, .. } => format!("closed {:?}", seqs(unsettled)),
        other => format!("{other:?}").split([' ', '(']).next().unwrap().to_owned(),
    }
}

/// However a test leaves its connection, that must not keep memory after its end.
impl Drop for Harness {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.session.on_disconnected();
            self.send(&[]);
            assert_eq!((self.session.input_usage().held, self.session.withheld_bytes()), (0, 0));
        }
    }
}
