//! The frames of each protocol, reduced to what all protocols have.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection};
use amqp::config::SessionConfig;
use amqp_codec::ack::{self, Settlement};
use amqp_codec::frame::{self, FrameKind};
use amqp_codec::method;
use amqp10_codec::frame::{Frame, Performative, announced_size};
use amqp10_codec::sections::Sections;
use amqp10_codec::value::{Descriptor, Value};
use bytes::{Buf, BytesMut};
use connection_driver::protocol::Limits;
use connection_driver::session::Session;
use serde_amqp::Value::Null;

use crate::amqp10_frames as frames;

/// The maximum message size.
pub(crate) const MIB: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Amqp,
    Stomp,
    Mqtt3,
    Mqtt5,
    Amqp10,
}

use Protocol::{Amqp, Amqp10, Mqtt3, Mqtt5, Stomp};

/// A frame or packet that a client has received.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    /// The login or the subscription has succeeded.
    Ready,
    /// A message with a body of this size.
    Delivery(usize),
    /// The acknowledgement of the publish with this number.
    Ack(u8),
    /// The reply code of AMQP, the `message` header of STOMP, the reason code of MQTT 5, or the
    /// condition of AMQP 1.0.
    Error(String),
    Heartbeat,
    Other,
    Closed,
}

fn amqp_methods<const N: usize>(methods: [AMQPClass; N]) -> Vec<u8> {
    let mut out = BytesMut::new();
    for class in methods {
        method::write_method(
            &mut out,
            u16::from(!matches!(class, AMQPClass::Connection(_))),
            &class,
        );
    }
    out.into()
}

impl Protocol {
    pub(crate) fn is_mqtt(self) -> bool {
        matches!(self, Mqtt3 | Mqtt5)
    }

    pub(crate) fn session(self) -> Box<dyn Session> {
        let limits = Limits { message_size: MIB as u64, ..Limits::default() };
        match self {
            Amqp => {
                let config = SessionConfig { limits, ..SessionConfig::default() };
                amqp::session::Session::boxed(Arc::new(config), 1)
            }
            Amqp10 => {
                let config = amqp10::Config { limits, heartbeat: 10, ..Default::default() };
                amqp10::Connection::boxed(config, 1)
            }
            Stomp => stomp::Session::boxed(stomp::Config { limits, ..Default::default() }, 1),
            _ => mqtt::Session::boxed(mqtt::Config { limits, ..Default::default() }, 1),
        }
    }

    /// An MQTT packet without properties, which MQTT 5 has between `head` and `payload`.
    fn packet(self, first: u8, head: &[u8], payload: &[u8]) -> Vec<u8> {
        let properties = &[0][..usize::from(self == Mqtt5)];
        let (mut out, mut length) = (vec![first], head.len() + properties.len() + payload.len());
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
        [&out, &[length as u8][..], head, properties, payload].concat()
    }

    /// Logs in with a heartbeat interval of 10 seconds.
    pub(crate) fn login(self) -> Vec<u8> {
        match self {
            Amqp => {
                let start_ok = connection::StartOk {
                    mechanism: "PLAIN".into(),
                    response: "\0u\0p".into(),
                    ..Default::default()
                };
                let tune_ok =
                    connection::TuneOk { channel_max: 1, frame_max: 131_072, heartbeat: 10 };
                let methods = amqp_methods([
                    AMQPClass::Connection(connection::AMQPMethod::StartOk(start_ok)),
                    AMQPClass::Connection(connection::AMQPMethod::TuneOk(tune_ok)),
                    AMQPClass::Connection(connection::AMQPMethod::Open(Default::default())),
                    AMQPClass::Channel(channel::AMQPMethod::Open(Default::default())),
                    AMQPClass::Confirm(confirm::AMQPMethod::Select(Default::default())),
                ]);
                [&frame::PROTOCOL_HEADER[..], &methods].concat()
            }
            Amqp10 => [frames::login(4096, u32::MAX), frames::sender(0, "q")].concat(),
            Stomp => b"STOMP\naccept-version:1.2\nlogin:u\nheart-beat:10000,10000\n\n\0".into(),
            Mqtt3 => self.packet(0x10, b"\0\x04MQTT\x04\x82\0\x0a", b"\0\x01c\0\x01u"),
            Mqtt5 => self.packet(0x10, b"\0\x04MQTT\x05\x82\0\x0a", b"\0\x01c\0\x01u"),
        }
    }

    /// The start of a login that announces 100,000 bytes.
    pub(crate) fn oversized_login(self) -> &'static [u8] {
        match self {
            Amqp => b"AMQP\0\0\x09\x01\x01\0\0\0\x01\x86\xa0\0",
            Amqp10 => b"AMQP\x03\x01\0\0\0\x01\x86\xa0",
            Stomp => b"CONNECT\ncontent-length:100000\n\n",
            _ => b"\x10\xa0\x8d\x06",
        }
    }

    pub(crate) fn malformed_frame(self) -> &'static [u8] {
        match self {
            Amqp => b"\x08\0\0\0\0\0\0\0",
            Amqp10 => b"\0\0\0\x04",
            Stomp => b"SEND\nno colon\n\n\0",
            _ => b"\x30\xff\xff\xff\xff\xff",
        }
    }

    /// Subscribes to `q`, with acknowledgements.
    pub(crate) fn subscribe(self) -> Vec<u8> {
        match self {
            Amqp => {
                let consume = basic::Consume { queue: "q".into(), ..Default::default() };
                amqp_methods([AMQPClass::Basic(basic::AMQPMethod::Consume(consume))])
            }
            Amqp10 => [frames::receiver(1, "q"), frames::credit(1, 0, 10_000, false)].concat(),
            Stomp => b"SUBSCRIBE\nid:s\ndestination:q\nack:client\nreceipt:ready\n\n\0".into(),
            _ => self.packet(0x82, &[0, 1], b"\0\x01q\x01"),
        }
    }

    /// Publishes to `q`, with an acknowledgement. `number` counts from 1.
    pub(crate) fn publish(self, number: u8, size: usize) -> Vec<u8> {
        let body = vec![7; size];
        match self {
            Amqp => {
                let mut out = BytesMut::new();
                amqp_codec::publish::write(&mut out, 1, "", "q", false, &[0, 0], &body, 4096);
                out.into()
            }
            Amqp10 => {
                let message = frames::data(&body);
                let (parts, ids) = (message.chunks(100_000), (0, number.into()));
                let frames = (1..=parts.len()).rev().zip(parts);
                frames
                    .flat_map(|(rest, it)| frames::transfer(ids, [false, rest > 1], Null, it))
                    .collect()
            }
            Stomp => {
                let head =
                    format!("SEND\ndestination:q\nreceipt:{number}\ncontent-length:{size}\n\n");
                [head.as_bytes(), &body, &[0]].concat()
            }
            _ => self.packet(0x32, &[0, 1, b'q', 0, number], &body),
        }
    }

    pub(crate) fn ack_of_first_delivery(self) -> Vec<u8> {
        match self {
            Amqp => {
                let mut out = BytesMut::new();
                ack::write(&mut out, 1, Settlement::Ack { delivery_tag: 1, multiple: false });
                out.into()
            }
            Amqp10 => frames::settle(0, 0, frames::accepted()),
            Stomp => b"ACK\nid:1-1\n\n\0".into(),
            _ => vec![0x40, 2, 0, 1],
        }
    }

    pub(crate) fn heartbeat(self) -> &'static [u8] {
        match self {
            Amqp => &frame::HEARTBEAT,
            Amqp10 => &amqp10_codec::frame::HEARTBEAT,
            Stomp => b"\n",
            _ => &[0xc0, 0],
        }
    }

    /// The answer to an error that closes the connection, if the protocol has one.
    pub(crate) fn close_ok(self) -> Option<Vec<u8>> {
        let close_ok = connection::AMQPMethod::CloseOk(Default::default());
        (self == Amqp).then(|| amqp_methods([AMQPClass::Connection(close_ok)]))
    }

    /// Removes the first frame from `input`, if it is complete. `body` is the received part and
    /// the total size of the current AMQP message.
    pub(crate) fn parse(
        self,
        input: &mut BytesMut,
        body: &mut (Vec<u8>, usize),
    ) -> Option<Received> {
        match self {
            Amqp => parse_amqp(input, body),
            Amqp10 => parse_amqp10(input, &mut body.0),
            Stomp => parse_stomp(input),
            _ => parse_mqtt(input, usize::from(self == Mqtt5)),
        }
    }
}

fn parse_amqp(input: &mut BytesMut, body: &mut (Vec<u8>, usize)) -> Option<Received> {
    let frame = frame::decode(input, 0).unwrap()?;
    match frame.kind {
        FrameKind::Heartbeat => return Some(Received::Heartbeat),
        FrameKind::Header => *body = (Vec::new(), (&frame.payload[4..]).get_u64() as usize),
        FrameKind::Body => body.0.extend_from_slice(&frame.payload),
        FrameKind::Method => {
            return Some(match method::parse(&frame.payload).unwrap() {
                AMQPClass::Confirm(_) | AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(_)) => {
                    Received::Ready
                }
                AMQPClass::Basic(basic::AMQPMethod::Ack(ack)) => {
                    Received::Ack(ack.delivery_tag as u8)
                }
                AMQPClass::Connection(connection::AMQPMethod::Close(close)) => {
                    Received::Error(close.reply_code.to_string())
                }
                AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                    Received::Error(close.reply_code.to_string())
                }
                _ => Received::Other,
            });
        }
    }
    Some(if body.0.len() == body.1 { Received::Delivery(body.1) } else { Received::Other })
}

fn parse_amqp10(input: &mut BytesMut, message: &mut Vec<u8>) -> Option<Received> {
    if input.len() >= 8 && input.starts_with(b"AMQP") {
        input.advance(8);
        return Some(Received::Other);
    }
    let bytes = input.split_to(announced_size(input).filter(|size| *size <= input.len())?);
    let Frame { mut body, .. } = Frame::parse(&bytes).unwrap();
    if body.is_empty() {
        return Some(Received::Heartbeat);
    }
    Some(match Performative::take(&mut body).unwrap() {
        Performative::Transfer(transfer) => {
            message.extend_from_slice(body);
            let complete = (!transfer.more).then(|| std::mem::take(message));
            let size = complete.map(|it| Sections::parse(&it).unwrap().data.unwrap().len());
            size.map_or(Received::Other, Received::Delivery)
        }
        Performative::Disposition(it) => Received::Ack(it.last as u8),
        // A sender is ready with its first credit, and a receiver when it is attached.
        Performative::Flow(flow) if flow.delivery_count == Some(0) => Received::Ready,
        Performative::Flow(_) => Received::Other,
        Performative::Other(value) => match value.as_described().unwrap() {
            (Descriptor::Code(0x12), list) if list.fields::<2>()[1].as_unsigned() == Some(1) => {
                Received::Ready
            }
            (Descriptor::Code(0x16..=0x18), list) => {
                let [condition] = list.items().last().map(Value::described_fields).unwrap();
                Received::Error(condition.as_str().unwrap().rsplit(':').next().unwrap().to_owned())
            }
            _ => Received::Other,
        },
    })
}

fn parse_stomp(input: &mut BytesMut) -> Option<Received> {
    if *input.first()? == b'\n' {
        input.advance(1);
        return Some(Received::Heartbeat);
    }
    let head_len = input.windows(2).position(|pair| pair == b"\n\n")? + 2;
    let head = String::from_utf8(input[..head_len].to_vec()).unwrap();
    let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
    let size = header("content-length:").map_or(0, |size| size.parse().unwrap());
    assert_eq!(input.get(head_len + size..head_len + size + 2)?, b"\0\n");
    input.advance(head_len + size + 2);
    Some(match head.lines().next().unwrap() {
        "MESSAGE" => Received::Delivery(size),
        "ERROR" => Received::Error(header("message:").unwrap().to_owned()),
        _ => header("receipt-id:")
            .and_then(|number| number.parse().ok())
            .map_or(Received::Ready, Received::Ack),
    })
}

fn parse_mqtt(input: &mut BytesMut, properties_len: usize) -> Option<Received> {
    let header_len = input.iter().skip(1).position(|byte| *byte < 0x80)? + 2;
    let digits = input[1..header_len].iter().rev();
    let length = digits.fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
    let body = input.get(header_len..header_len + length)?;
    let received = match input[0] {
        0x20 if body[1] == 0 => Received::Ready,
        0x90 => Received::Ready,
        0x30 => Received::Delivery(length - 3 - properties_len),
        0x32 => Received::Delivery(length - 5 - properties_len),
        0x40 | 0x50 | 0x70 => Received::Ack(body[1]),
        0xd0 => Received::Heartbeat,
        0xe0 => Received::Error(format!("{:#x}", body[0])),
        first => panic!("unexpected packet {first:#x} {body:x?}"),
    };
    input.advance(header_len + length);
    Some(received)
}
