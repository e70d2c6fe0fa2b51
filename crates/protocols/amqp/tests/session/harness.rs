//! A test harness that plays both the client and the broker of a session.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
use amq_protocol::types::{AMQPValue, FieldTable};
use amqp::config::SessionConfig;
use amqp::session::Session;
use amqp_codec::content::ContentHeader;
use amqp_codec::frame::{self, Frame, FrameKind};
use amqp_codec::method;
use bytes::BytesMut;
use client_api::request::{Delivery, Error, Event, Publish, Reply, Request};
use connection_driver::protocol::Protocol as _;
use connection_driver::session::Session as _;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;

/// Drives a session synchronously and records its requests and output.
pub(crate) struct Harness {
    pub(crate) session: Session,
    input: BytesMut,
    output: BytesMut,
    /// The requests issued by the session, in order.
    pub(crate) requests: Vec<Request>,
    /// Scripted replies, in order. If empty, requests succeed.
    pub(crate) replies: Vec<Reply>,
    /// If set, publishes are refused with this error.
    pub(crate) refuse_publish: Option<Error>,
    next_consumer: u64,
    read_total: u64,
}

/// A frame from the session.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ReceivedFrame {
    Method(u16, AMQPClass),
    Header(u16, u64, Vec<u8>),
    Body(u16, Vec<u8>),
    Heartbeat,
}

impl Harness {
    /// Creates a session that expects the protocol header.
    pub(crate) fn new(config: SessionConfig) -> Self {
        Self {
            session: Session::new(Arc::new(config), 7, 0),
            input: BytesMut::new(),
            output: BytesMut::new(),
            requests: Vec::new(),
            replies: Vec::new(),
            refuse_publish: None,
            next_consumer: 1,
            read_total: 0,
        }
    }

    /// A session after the handshake, with all capabilities and channel 1 open.
    pub(crate) fn open() -> Self {
        Self::open_with(SessionConfig::default(), &capabilities())
    }

    pub(crate) fn open_with(config: SessionConfig, properties: &FieldTable) -> Self {
        let frame_max = config.limits.frame_size;
        let mut harness = Self::new(config);
        harness.feed(b"AMQP\x00\x00\x09\x01");
        harness.send_method(0, start_ok(properties));
        harness.send_method(0, tune_ok(2047, frame_max, 60));
        harness.send_method(0, open("/"));
        harness.open_channel(1);
        harness.requests.clear();
        harness
    }

    pub(crate) fn open_channel(&mut self, number: u16) {
        self.take_frames();
        self.send_method(number, AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
        assert_eq!(
            self.take_frames(),
            [ReceivedFrame::Method(
                number,
                AMQPClass::Channel(channel::AMQPMethod::OpenOk(channel::OpenOk {}))
            )]
        );
    }

    /// Feeds input to the session and serves the resulting requests.
    pub(crate) fn feed(&mut self, data: &[u8]) {
        self.input.extend_from_slice(data);
        self.read_total += data.len() as u64;
        self.serve_requests();
    }

    pub(crate) fn send_method(&mut self, channel: u16, class: AMQPClass) {
        self.send_methods(channel, [class]);
    }

    /// Sends several methods in one read.
    pub(crate) fn send_methods(
        &mut self,
        channel: u16,
        classes: impl IntoIterator<Item = AMQPClass>,
    ) {
        let mut bytes = BytesMut::new();
        for class in classes {
            method::write_method(&mut bytes, channel, &class);
        }
        self.feed(&bytes);
    }

    pub(crate) fn publish(&mut self, channel: u16, exchange: &str, key: &str, body: &[u8]) {
        let mut bytes = BytesMut::new();
        amqp_codec::publish::write(
            &mut bytes,
            channel,
            exchange,
            key,
            false,
            &[0, 0],
            body,
            131_072,
        );
        self.feed(&bytes);
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.session.on_event(event);
        self.serve_requests();
    }

    /// Delivers message `seq` of queue 1.
    pub(crate) fn deliver(&mut self, channel: u16, consumer: ConsumerId, seq: u64) {
        self.event(Event::Deliver(delivery(channel, Some(consumer), seq, b"hello")));
    }

    pub(crate) fn tick(&mut self, now: u64) {
        self.session.on_tick(now, self.read_total, true);
        self.serve_requests();
    }

    fn serve_requests(&mut self) {
        while let Some(request) = self.session.next_request(&mut self.input) {
            if let Request::Publish(Publish { channel, .. }) = &request {
                let channel = *channel;
                self.requests.push(request);
                if let Some(error) = self.refuse_publish.clone() {
                    self.session.on_publish_refused(channel, error);
                }
                continue;
            }
            if !request.expects_reply() {
                self.requests.push(request);
                continue;
            }
            let reply = if self.replies.is_empty() {
                self.default_reply(&request)
            } else {
                self.replies.remove(0)
            };
            self.requests.push(request);
            self.session.on_reply(reply);
        }
        while let chunk @ [_, ..] = bytes::Buf::chunk(self.session.output()) {
            let length = chunk.len();
            self.output.extend_from_slice(chunk);
            self.session.on_written(length, &mut |_| {});
        }
    }

    fn default_reply(&mut self, request: &Request) -> Reply {
        match request {
            Request::Authenticate { .. } => Reply::Authenticated { user: "guest".to_owned() },
            Request::QueueDeclare(declare) => Reply::QueueDeclared {
                queue: match declare.queue.as_str() {
                    "" => "amq.gen-1".to_owned(),
                    name => name.to_owned(),
                },
                messages: 0,
                consumers: 0,
            },
            Request::QueuePurge { .. } | Request::QueueDelete { .. } => Reply::Count(3),
            Request::Consume(_) => {
                self.next_consumer += 1;
                Reply::Consuming {
                    consumer: ConsumerId(self.next_consumer - 1),
                    queue: QueueId(1),
                    timeout: None,
                }
            }
            Request::Get { .. } => Reply::Get(None),
            _ => Reply::Done,
        }
    }

    /// Returns the frames received since the last call.
    pub(crate) fn take_frames(&mut self) -> Vec<ReceivedFrame> {
        let mut frames = Vec::new();
        while let Some(Frame { kind, channel, payload }) =
            frame::decode(&mut self.output, 0).expect("session wrote an invalid frame")
        {
            frames.push(match kind {
                FrameKind::Method => ReceivedFrame::Method(
                    channel,
                    method::parse(&payload).expect("session wrote an invalid method"),
                ),
                FrameKind::Header => {
                    let header = ContentHeader::parse(&payload).unwrap();
                    ReceivedFrame::Header(channel, header.body_size, header.properties.to_vec())
                }
                FrameKind::Body => ReceivedFrame::Body(channel, payload.to_vec()),
                FrameKind::Heartbeat => ReceivedFrame::Heartbeat,
            });
        }
        assert!(self.output.is_empty(), "output ends with a partial frame");
        frames
    }

    /// Returns the raw bytes received since the last call.
    pub(crate) fn take_bytes(&mut self) -> Vec<u8> {
        self.output.split().to_vec()
    }

    /// Asserts that exactly one frame was received, a method on `channel`, and returns the method.
    pub(crate) fn take_method(&mut self, channel: u16) -> AMQPClass {
        let frames = self.take_frames();
        match <[ReceivedFrame; 1]>::try_from(frames) {
            Ok([ReceivedFrame::Method(number, method)]) if number == channel => method,
            Ok([frame]) => panic!("not a method on channel {channel}: {frame:?}"),
            Err(frames) => panic!("expected exactly one frame, got {frames:?}"),
        }
    }

    /// Asserts that the only received frame is `channel.close`.
    #[track_caller]
    pub(crate) fn expect_channel_close(&mut self, channel: u16, code: u16, text: &str) {
        match self.take_method(channel) {
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                assert_eq!((close.reply_code, close.reply_text.as_str()), (code, text));
            }
            other => panic!("expected channel.close, got {other:?}"),
        }
    }

    /// Asserts that the last received frame is `connection.close`.
    #[track_caller]
    pub(crate) fn expect_close(&mut self, code: u16, text: &str) {
        match self.take_frames().pop() {
            Some(ReceivedFrame::Method(
                0,
                AMQPClass::Connection(connection::AMQPMethod::Close(close)),
            )) => {
                assert_eq!((close.reply_code, close.reply_text.as_str()), (code, text));
            }
            other => panic!("expected connection.close, got {other:?}"),
        }
    }

    /// Subscribes to queue `q` on channel 1.
    pub(crate) fn consume(&mut self, tag: &str, no_ack: bool) -> ConsumerId {
        self.take_frames();
        self.send_method(1, consume("q", tag, no_ack));
        let received = self.take_method(1);
        assert!(
            matches!(received, AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(_))),
            "expected basic.consume-ok, got {received:?}"
        );
        ConsumerId(self.next_consumer - 1)
    }

    /// Drains the requests and returns the settlements as (sequence numbers, outcome).
    pub(crate) fn take_settlements(&mut self) -> Vec<(Vec<u64>, client_api::request::Outcome)> {
        self.requests
            .drain(..)
            .filter_map(|request| match request {
                Request::Settle { unsettled, outcome, .. } => {
                    Some((unsettled.iter().map(|message| message.seq.0).collect(), outcome))
                }
                _ => None,
            })
            .collect()
    }
}

pub(crate) fn delivery(
    channel: u16,
    consumer: Option<ConsumerId>,
    seq: u64,
    body: &[u8],
) -> Delivery {
    Delivery {
        channel,
        consumer,
        queue: QueueId(1),
        seq: Seq(seq),
        redelivered: false,
        message: Message::from_parts("x", "k", &[0, 0], body),
    }
}

pub(crate) fn capabilities() -> FieldTable {
    let mut capabilities = FieldTable::default();
    for name in ["consumer_cancel_notify", "connection.blocked", "authentication_failure_close"] {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    let mut table = FieldTable::default();
    table.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    table
}

pub(crate) fn start_ok(properties: &FieldTable) -> AMQPClass {
    AMQPClass::Connection(connection::AMQPMethod::StartOk(connection::StartOk {
        client_properties: properties.clone(),
        mechanism: "PLAIN".into(),
        response: "\0guest\0guest".into(),
        locale: "en_US".into(),
    }))
}

pub(crate) fn tune_ok(channel_max: u16, frame_max: u32, heartbeat: u16) -> AMQPClass {
    AMQPClass::Connection(connection::AMQPMethod::TuneOk(connection::TuneOk {
        channel_max,
        frame_max,
        heartbeat,
    }))
}

pub(crate) fn open(vhost: &str) -> AMQPClass {
    AMQPClass::Connection(connection::AMQPMethod::Open(connection::Open {
        virtual_host: vhost.into(),
    }))
}

pub(crate) fn consume(queue: &str, tag: &str, no_ack: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume {
        queue: queue.into(),
        consumer_tag: tag.into(),
        no_ack,
        ..basic::Consume::default()
    }))
}

pub(crate) fn ack(tag: u64, multiple: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Ack(basic::Ack { delivery_tag: tag, multiple }))
}

pub(crate) fn nack(tag: u64, multiple: bool, requeue: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Nack(basic::Nack { delivery_tag: tag, multiple, requeue }))
}

pub(crate) fn close_ok() -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {}))
}

pub(crate) fn confirm_select() -> AMQPClass {
    use amq_protocol::protocol::confirm;
    AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select { nowait: false }))
}
