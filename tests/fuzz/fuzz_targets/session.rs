//! Fuzzes the AMQP session state machine.
//!
//! The input selects the client's frames after a valid handshake, faults in those frames, the read
//! and write sizes, and the broker's replies and events. The session must not panic, stall, write
//! invalid frames or leak memory.

#![no_main]

#[path = "common/choices.rs"]
mod choices;

use std::io::IoSlice;
use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection, exchange, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable};
use amqp::config::SessionConfig;
use amqp::session::Session;
use amqp_codec::frame;
use amqp_codec::method::write_method;
use arbitrary::Unstructured;
use bytes::{Buf, BytesMut};
use client_api::request::{Delivery, Error, Event, FetchedMessage, Reply, Request};
use connection_driver::protocol::Limits;
use connection_driver::protocol::Protocol as _;
use connection_driver::session::Session as _;
use model::flow::FlowReason;
use model::cancel::CancelReason::QueueDeleted;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;

use crate::choices::Choices;

libfuzzer_sys::fuzz_target!(|input: (&[u8], &[u8])| {
    // Separate streams, so that mutating the client's choices does not shift the broker's.
    run_session(Choices(Unstructured::new(input.0)), Choices(Unstructured::new(input.1)));
});

fn run_session(mut choices: Choices<'_>, broker_choices: Choices<'_>) {
    let frame_max = if choices.one_in(3) { 4096 } else { 131_072 };
    let config = SessionConfig {
        limits: Limits {
            frame_size: frame_max,
            message_size: 20_000,
            consumers: choices.one_in(4).then_some(2),
            ..Limits::default()
        },
        ..SessionConfig::default()
    };
    let frames = generate_frames(&mut choices, frame_max);
    let script = inject_faults(&mut choices, frames);
    let mut session = Session::new(Arc::new(config), 1, 0);
    let mut input = BytesMut::new();
    let mut broker = ScriptedBroker {
        choices: broker_choices,
        consumers: Vec::new(),
        seq: 0,
        confirms: Vec::new(),
    };
    let mut rest = &script[..];
    let mut read = 0;
    let mut now = 0;
    while !rest.is_empty() && !session.wants_close() {
        let max_read = rest.len().min(3000);
        let (bytes, after) = rest.split_at(max_read - broker.choices.below(max_read));
        rest = after;
        input.extend_from_slice(bytes);
        read += bytes.len() as u64;
        if broker.choices.one_in(8) {
            now += broker.choices.below(40_000) as u64;
            session.on_tick(now, read, true);
        }
        broker.serve(&mut session, &mut input);
        for _ in 0..broker.choices.below(4) {
            let event = broker.event();
            session.on_event(event);
        }
        broker.serve(&mut session, &mut input);
        check_output(&mut session, &mut broker.choices, frame_max);
    }
    drop(session.status());
    session.on_disconnected();
    broker.serve(&mut session, &mut input);
    assert!(session.wants_close());
}

/// Checks that the output consists of complete frames within `frame_max`.
fn check_output(session: &mut Session, choices: &mut Choices<'_>, frame_max: u32) {
    let mut slices = vec![IoSlice::new(&[]); 1024];
    let count = session.output().chunks_vectored(&mut slices);
    let bytes: Vec<u8> = slices[..count].iter().flat_map(|slice| slice.to_vec()).collect();
    let mut remaining = BytesMut::from(&bytes[..]);
    if remaining.starts_with(b"AMQP") {
        assert_eq!(remaining.len(), 8, "unexpected output after the protocol header");
        remaining.clear();
    }
    while let Some(sent) = frame::decode(&mut remaining, 0).expect("output should be valid frames")
    {
        // A content header cannot be split.
        assert!(sent.kind == frame::FrameKind::Header || sent.payload.len() <= frame_max as usize);
    }
    assert!(remaining.is_empty(), "output ends with a partial frame");
    // Simulate partial writes.
    let mut length = bytes.len();
    while length > 0 {
        let chunk = length - choices.below(length);
        session.on_written(chunk, &mut |written| assert!(written.count > 0));
        length -= chunk;
    }
    assert!(!session.has_output());
}

struct ScriptedBroker<'a> {
    choices: Choices<'a>,
    consumers: Vec<(u16, ConsumerId)>,
    seq: u64,
    confirms: Vec<(u16, u64)>,
}

impl ScriptedBroker<'_> {
    fn serve(&mut self, session: &mut Session, input: &mut BytesMut) {
        while let Some(request) = session.next_request(input) {
            match &request {
                Request::Publish(publish) => {
                    if let Some(number) = publish.confirm {
                        self.confirms.push((publish.channel, number));
                    }
                    if self.choices.one_in(30) {
                        session.on_publish_refused(publish.channel, Error::not_found("no"));
                    }
                    continue;
                }
                _ if !request.expects_reply() => continue,
                _ => {}
            }
            if self.choices.one_in(10) && session.wants_events_before_reply() {
                let event = self.event();
                session.on_event(event);
            }
            let reply = self.reply(&request);
            session.on_reply(reply);
        }
    }

    fn reply(&mut self, request: &Request) -> Reply {
        if self.choices.one_in(25) {
            let code = [403, 404, 405, 406, 503, 530, 540, 541][self.choices.below(8)];
            return Reply::Refused(Error::new(code, "no"));
        }
        match request {
            Request::Authenticate { .. } => Reply::Authenticated { user: "u".to_owned() },
            Request::QueueDeclare(declare) => Reply::QueueDeclared {
                queue: declare.queue.clone() + "x",
                messages: 1,
                consumers: 2,
            },
            Request::QueuePurge { .. } | Request::QueueDelete { .. } => Reply::Count(1),
            Request::Consume(consume) => {
                self.seq += 1;
                let consumer = ConsumerId(self.seq);
                self.consumers.push((consume.channel, consumer));
                Reply::Consuming { consumer, queue: QueueId(1), timeout: None }
            }
            Request::Get { channel, .. } if self.choices.one_in(2) => {
                let delivery = self.delivery(*channel, None);
                Reply::Get(Some(FetchedMessage { delivery, remaining: 3, timeout: None }))
            }
            Request::Get { .. } => Reply::Get(None),
            _ => Reply::Done,
        }
    }

    fn delivery(&mut self, channel: u16, consumer: Option<ConsumerId>) -> Delivery {
        self.seq += 1;
        let size = if self.choices.one_in(5) { self.choices.below(30_000) } else { 10 };
        let properties = if self.choices.one_in(10) {
            let mut table = FieldTable::default();
            let long = vec![7; self.choices.below(9000)];
            table.insert("x-death".into(), AMQPValue::LongString(long.into()));
            let table = message::table::encode(&table);
            let headers = Some(&table[4..]);
            message::properties::Properties { headers, ..Default::default() }.encode()
        } else {
            vec![0, 0]
        };
        Delivery {
            channel,
            consumer,
            queue: QueueId(1),
            seq: Seq(self.seq),
            redelivered: self.choices.one_in(2),
            message: Message::from_parts("x", "k", &properties, &vec![1; size]),
        }
    }

    fn event(&mut self) -> Event {
        let (channel, consumer) = match self.consumers.len() {
            0 => (1, ConsumerId(1)),
            count => self.consumers[self.choices.below(count)],
        };
        match self.choices.below(20) {
            0 => Event::ConsumerCancelled { channel, consumer, reason: QueueDeleted },
            1 | 2 => Event::Demand { channel, consumer },
            3 => {
                let count = u32::try_from(self.choices.below(5)).unwrap_or(0);
                Event::GrantUnused { channel, consumer, count }
            }
            4 => Event::Blocked(FlowReason::MemoryAlarm),
            5 | 6 => Event::Unblocked,
            7 if self.choices.one_in(5) => {
                Event::CloseChannel { channel, error: Error::precondition("late") }
            }
            8 if self.choices.one_in(20) => Event::Close(Error::new(320, "bye")),
            9 => Event::Returned {
                channel,
                reply_code: 312,
                reply_text: "NO_ROUTE",
                message: Message::from_parts("x", "k", &[0, 0], b"returned"),
            },
            10..=13 if !self.confirms.is_empty() => {
                let index = self.choices.below(self.confirms.len());
                let (channel, number) = self.confirms.swap_remove(index);
                if self.choices.one_in(5) {
                    Event::Nacked { channel, number, cause: FlowReason::QueueFull.into() }
                } else {
                    Event::Confirmed { channel, number }
                }
            }
            _ => Event::Deliver(self.delivery(channel, Some(consumer))),
        }
    }
}

/// Generates a valid handshake followed by arbitrary well-formed methods.
fn generate_frames(choices: &mut Choices<'_>, frame_max: u32) -> Vec<Vec<u8>> {
    let mut frames = vec![b"AMQP\x00\x00\x09\x01".to_vec()];
    let mut capabilities = FieldTable::default();
    for name in ["consumer_cancel_notify", "connection.blocked", "authentication_failure_close"] {
        capabilities.insert(name.into(), AMQPValue::Boolean(!choices.one_in(4)));
    }
    let mut properties = FieldTable::default();
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    let start_ok = connection::StartOk {
        client_properties: properties,
        mechanism: "PLAIN".into(),
        response: "\0u\0p".into(),
        locale: "en_US".into(),
    };
    let tune_ok = connection::TuneOk { channel_max: 20, frame_max, heartbeat: 10 };
    for method in [
        connection::AMQPMethod::StartOk(start_ok),
        connection::AMQPMethod::TuneOk(tune_ok),
        connection::AMQPMethod::Open(connection::Open { virtual_host: "/".into() }),
    ] {
        frames.push(method_frame(0, &AMQPClass::Connection(method)));
    }
    let channels = 1 + u16::try_from(choices.below(3)).unwrap_or(0);
    for number in 1..=channels {
        let open = channel::AMQPMethod::Open(channel::Open {});
        frames.push(method_frame(number, &AMQPClass::Channel(open)));
    }
    if choices.one_in(2) {
        let consume = basic::Consume {
            queue: "q".into(),
            consumer_tag: "first".into(),
            ..basic::Consume::default()
        };
        frames.push(method_frame(1, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume))));
    }
    for _ in 0..choices.below(60) {
        let number = 1 + u16::try_from(choices.below(channels.into())).unwrap_or(0);
        frames.push(client_frame(choices, number));
    }
    frames
}

fn method_frame(number: u16, class: &AMQPClass) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    write_method(&mut bytes, number, class);
    bytes.to_vec()
}

fn client_frame(choices: &mut Choices<'_>, number: u16) -> Vec<u8> {
    let bound = [3, 12][choices.below(2)];
    let tag = choices.below(bound) as u64;
    let flag = choices.one_in(2);
    let name = ["", "q", "c", "q\n", "amq.rabbitmq.reply-to"][choices.below(5)];
    let count = u16::try_from(choices.below(6)).unwrap_or(0);
    let basic = AMQPClass::Basic;
    let class = match choices.below(26) {
        0..=5 => {
            let mut bytes = BytesMut::new();
            let bound = [20, 200, 9000, 25_000][choices.below(4)];
            let body = vec![3; choices.below(bound)];
            amqp_codec::publish::write(&mut bytes, number, "x", name, flag, &[0, 0], &body, 4096);
            return bytes.to_vec();
        }
        6..=8 => basic(basic::AMQPMethod::Ack(basic::Ack { delivery_tag: tag, multiple: flag })),
        9 => basic(basic::AMQPMethod::Nack(basic::Nack {
            delivery_tag: tag,
            multiple: flag,
            requeue: tag.is_multiple_of(2),
        })),
        10 => basic(basic::AMQPMethod::Reject(basic::Reject { delivery_tag: tag, requeue: flag })),
        11 | 12 => basic(basic::AMQPMethod::Consume(basic::Consume {
            queue: name.into(),
            consumer_tag: ["", "a", "b"][choices.below(3)].into(),
            no_ack: choices.one_in(3),
            nowait: flag,
            ..basic::Consume::default()
        })),
        13 => basic(basic::AMQPMethod::Cancel(basic::Cancel {
            consumer_tag: ["a", "b"][choices.below(2)].into(),
            nowait: flag,
        })),
        14 | 15 => {
            basic(basic::AMQPMethod::Qos(basic::Qos { prefetch_count: count, global: flag }))
        }
        16 => basic(basic::AMQPMethod::Get(basic::Get { queue: name.into(), no_ack: flag })),
        17 => basic(basic::AMQPMethod::Recover(basic::Recover { requeue: true })),
        18 => AMQPClass::Queue(queue::AMQPMethod::Declare(queue::Declare {
            queue: name.into(),
            nowait: flag,
            ..queue::Declare::default()
        })),
        19 => AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
            queue: name.into(),
            ..queue::Bind::default()
        })),
        20 => AMQPClass::Exchange(exchange::AMQPMethod::Declare(exchange::Declare {
            exchange: name.into(),
            kind: "topic".into(),
            ..exchange::Declare::default()
        })),
        21 => AMQPClass::Tx(match choices.below(3) {
            0 => tx::AMQPMethod::Select(tx::Select {}),
            1 => tx::AMQPMethod::Commit(tx::Commit {}),
            _ => tx::AMQPMethod::Rollback(tx::Rollback {}),
        }),
        22 => AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select { nowait: flag })),
        23 => AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close::default())),
        24 => AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})),
        _ => AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})),
    };
    method_frame(number, &class)
}

/// Applies up to three faults: drops, duplicates, swaps or truncates a frame, or changes a byte.
fn inject_faults(choices: &mut Choices<'_>, mut frames: Vec<Vec<u8>>) -> Vec<u8> {
    for _ in 0..choices.below(4) {
        let from = choices.below(frames.len());
        let to = choices.below(frames.len());
        match choices.below(6) {
            0 => drop(frames.remove(from)),
            1 => frames.insert(to, frames[from].clone()),
            2 => frames.swap(from, to),
            3 => {
                let cut = choices.below(frames[from].len());
                frames[from].truncate(cut);
            }
            _ => {
                let length = frames[from].len();
                let at = choices.below(length);
                if let Some(byte) = frames[from].get_mut(at) {
                    *byte = choices.0.arbitrary().unwrap_or(0);
                }
            }
        }
        if frames.is_empty() {
            break;
        }
    }
    frames.concat()
}
