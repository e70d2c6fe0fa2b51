//! Turns the bytes that a broker sends into events, in a buffer of fixed size.
//!
//! Properties and bodies pass through in chunks and are not interpreted. The caller learns their
//! size first, and decides whether to store or to skip them.

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::AMQPMethod as Connection;
use amqp_codec::ack::{self, Settlement};
use amqp_codec::frame::{self, FrameKind};
use amqp_codec::{content, deliver, method};

use crate::{CHANNEL, Error};

/// The largest method to accept. The longest in practice, `connection.start`, has about 600 bytes.
const MAX_METHOD_BYTES: u32 = 8 << 10;
const CONNECTION_CLOSE: (u16, u16) = (10, 50);
const CHANNEL_CLOSE: (u16, u16) = (20, 40);
const BASIC_CANCEL: (u16, u16) = (60, 30);
/// The bytes of a content header frame before its properties.
const HEADER_PREFIX_LEN: usize = frame::HEADER_LEN + content::FIXED_LEN;

/// Something that the broker has sent.
#[derive(Debug, PartialEq)]
pub enum Event<'a> {
    /// Begins a message. Its `Properties`, its `Body` and `End` follow.
    Start(Start<'a>),
    /// The next bytes of the property flags and fields, which are not validated.
    Properties(&'a [u8]),
    /// The next bytes of the body.
    Body(&'a [u8]),
    End,
    /// A publisher confirm.
    Confirm(Settlement),
    /// [`Decoder::blocked`] has changed.
    Blocked,
    /// Any other method, normally the reply to a request.
    Method(AMQPClass),
}

/// The announcement of a message. The sizes are the broker's claims, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start<'a> {
    /// `None` for a message that the broker returns as unroutable.
    pub delivery: Option<Delivery>,
    /// The consumer that receives the delivery. Meaningless for a returned message.
    pub consumer_tag: &'a str,
    /// The exchange and the routing key as two short strings, which need not be UTF-8.
    pub route: &'a [u8],
    pub properties_len: usize,
    pub body_len: u64,
}

/// Identifies a message that is delivered to a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery {
    /// Counts from 1, without gaps.
    pub tag: u64,
    pub redelivered: bool,
}

#[derive(Debug, Clone, Copy)]
enum Expected {
    Method,
    Header(Option<Delivery>),
    /// The rest of a content frame, which is followed by `body_left` bytes in further frames.
    Payload {
        is_body: bool,
        left: usize,
        body_left: u64,
    },
    Body {
        left: u64,
    },
}

/// The input of a connection with one channel.
#[derive(Debug)]
pub struct Decoder {
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    expected: Expected,
    consumer_tag: String,
    route: Vec<u8>,
    last_tag: u64,
    blocked: Option<String>,
}

impl Decoder {
    /// Creates a decoder that buffers `capacity` bytes, or 16 KiB if that is more.
    pub fn new(capacity: usize) -> Self {
        let buffer = vec![0; capacity.max(2 * MAX_METHOD_BYTES as usize)].into();
        let (expected, consumer_tag, route) = (Expected::Method, String::new(), Vec::new());
        Self { buffer, start: 0, end: 0, expected, consumer_tag, route, last_tag: 0, blocked: None }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.buffer.len()
    }

    /// The reason from `connection.blocked`, while the connection is blocked.
    pub fn blocked(&self) -> Option<&str> {
        self.blocked.as_deref()
    }

    /// Returns the space for new input, which is empty only while events have not been taken.
    pub fn spare(&mut self) -> &mut [u8] {
        if self.start == self.end || self.end == self.buffer.len() {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.buffer[self.end..]
    }

    /// Adds the first `count` bytes of [`Self::spare`] to the input.
    pub fn commit(&mut self, count: usize) {
        self.end += count;
    }

    /// Returns the next event, or `None` if that needs more input.
    ///
    /// # Errors
    /// Fails if the broker closes the channel or the connection, cancels a consumer, or violates
    /// the protocol.
    #[inline]
    pub fn next_event(&mut self) -> Result<Option<Event<'_>>, Error> {
        const METHOD: Option<FrameKind> = Some(FrameKind::Method);
        loop {
            let input = &self.buffer[self.start..self.end];
            if let Expected::Payload { is_body, left, body_left } = self.expected {
                let Some(&first) = input.first() else { return Ok(None) };
                if left > 0 {
                    let count = left.min(input.len());
                    self.expected = Expected::Payload { is_body, left: left - count, body_left };
                    self.start += count;
                    let chunk = &self.buffer[self.start - count..self.start];
                    let event = if is_body { Event::Body(chunk) } else { Event::Properties(chunk) };
                    return Ok(Some(event));
                }
                if first != frame::END {
                    return Err(Error::NOT_AMQP);
                }
                self.start += 1;
                if body_left == 0 {
                    self.expected = Expected::Method;
                    return Ok(Some(Event::End));
                }
                self.expected = Expected::Body { left: body_left };
                continue;
            }
            let Some(header) = frame::parse_header(input) else { return Ok(None) };
            let size = header.size as usize;
            match (FrameKind::from_byte(header.kind), header.channel, self.expected) {
                (Some(FrameKind::Header), CHANNEL, Expected::Header(delivery))
                    if size >= content::FIXED_LEN + 2 =>
                {
                    let Some(prefix) = input.first_chunk::<HEADER_PREFIX_LEN>() else {
                        return Ok(None);
                    };
                    let body_len = u64::from_be_bytes(*prefix.last_chunk().unwrap_or(&[0; 8]));
                    let properties_len = size - content::FIXED_LEN;
                    self.start += HEADER_PREFIX_LEN;
                    self.expected = Expected::Payload {
                        is_body: false,
                        left: properties_len,
                        body_left: body_len,
                    };
                    let Self { consumer_tag, route, .. } = self;
                    let start = Start { delivery, consumer_tag, route, properties_len, body_len };
                    return Ok(Some(Event::Start(start)));
                }
                (Some(FrameKind::Body), CHANNEL, Expected::Body { left })
                    if size as u64 <= left =>
                {
                    self.start += frame::HEADER_LEN;
                    self.expected = Expected::Payload {
                        is_body: true,
                        left: size,
                        body_left: left - size as u64,
                    };
                }
                (Some(FrameKind::Heartbeat) | METHOD, 0, _)
                | (METHOD, CHANNEL, Expected::Method) => {
                    // The frame error is left out because it quotes the data, which may be anything.
                    let frame =
                        frame::peek(input, MAX_METHOD_BYTES).map_err(|_| Error::NOT_AMQP)?;
                    let Some(frame) = frame else { return Ok(None) };
                    let (kind, payload) = (frame.kind, self.start + frame::HEADER_LEN);
                    self.start += frame.len();
                    if kind == FrameKind::Method
                        && let Some(event) =
                            self.on_method(header.channel, payload..payload + size)?
                    {
                        return Ok(Some(event));
                    }
                }
                (Some(_), ..) => return Err(Error::Protocol("an unexpected frame")),
                (None, ..) => return Err(Error::NOT_AMQP),
            }
        }
    }

    #[inline]
    fn on_method(
        &mut self,
        channel: u16,
        payload: std::ops::Range<usize>,
    ) -> Result<Option<Event<'static>>, Error> {
        const MALFORMED: Error = Error::Protocol("a malformed method");
        let payload = &self.buffer[payload];
        let (delivery, route) = match (channel, method::ids(payload).ok_or(MALFORMED)?) {
            (CHANNEL, deliver::DELIVER) => {
                let (deliver, route) = deliver::parse_deliver(payload).ok_or(MALFORMED)?;
                self.last_tag += 1;
                if deliver.delivery_tag != self.last_tag {
                    return Err(Error::Protocol("a delivery tag out of sequence"));
                }
                deliver.consumer_tag.clone_into(&mut self.consumer_tag);
                (Some(Delivery { tag: self.last_tag, redelivered: deliver.redelivered }), route)
            }
            (CHANNEL, deliver::RETURN) => (None, deliver::parse_return(payload).ok_or(MALFORMED)?),
            (_, ids @ (CONNECTION_CLOSE | CHANNEL_CLOSE)) => {
                // The text can quote binary data, or be cut in the middle of a character.
                let &[_, _, _, _, high, low, length, ref rest @ ..] = payload else {
                    return Err(MALFORMED);
                };
                let text = String::from_utf8_lossy(rest.get(..length.into()).ok_or(MALFORMED)?);
                let object = if ids == CHANNEL_CLOSE { "channel" } else { "connection" };
                let code = u16::from_be_bytes([high, low]);
                return Err(Error::Closed { object, code, text: text.into_owned() });
            }
            (_, BASIC_CANCEL) => return Err(Error::Cancelled),
            _ => {
                if let Some(settlement) = ack::parse(payload) {
                    return Ok(Some(Event::Confirm(settlement)));
                }
                self.blocked = match method::parse(payload).map_err(|_| MALFORMED)? {
                    AMQPClass::Connection(Connection::Blocked(blocked)) => {
                        Some(blocked.reason.to_string())
                    }
                    AMQPClass::Connection(Connection::Unblocked(_)) => None,
                    other => return Ok(Some(Event::Method(other))),
                };
                return Ok(Some(Event::Blocked));
            }
        };
        route.clone_into(&mut self.route);
        self.expected = Expected::Header(delivery);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use amqp_codec::deliver::Deliver;
    use amqp_codec::output::OutputBuffer;
    use bytes::Buf as _;
    use model::message::Message;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn encode(messages: &[Message], first_tag: u64) -> Vec<u8> {
        let mut out = OutputBuffer::new();
        for (message, delivery_tag) in messages.iter().zip(first_tag..) {
            let deliver = Deliver { consumer_tag: "c", delivery_tag, redelivered: false };
            deliver::write_deliver(&mut out, CHANNEL, &deliver, message, 4096);
            out.tail().extend_from_slice(&frame::HEARTBEAT);
        }
        out.copy_to_bytes(out.len()).to_vec()
    }

    /// Returns the route, properties and body of each message, reading `step` bytes at a time.
    fn decode(mut input: &[u8], step: usize) -> Result<Vec<[Vec<u8>; 3]>, Error> {
        let (mut decoder, mut messages) = (Decoder::new(0), Vec::new());
        let mut parts = <[Vec<u8>; 3]>::default();
        while !input.is_empty() {
            let spare = decoder.spare();
            let count = spare.len().min(step).min(input.len());
            assert_ne!(count, 0, "the buffer is full");
            input.copy_to_slice(&mut spare[..count]);
            decoder.commit(count);
            while let Some(event) = decoder.next_event()? {
                match event {
                    Event::Start(start) => parts[0].extend(start.route),
                    Event::Properties(chunk) => parts[1].extend(chunk),
                    Event::Body(chunk) => parts[2].extend(chunk),
                    Event::End => messages.push(std::mem::take(&mut parts)),
                    other => panic!("{other:?}"),
                }
            }
        }
        Ok(messages)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_bytes_arrive_unchanged(
            parts in vec((vec(any::<u8>(), 0..256), 2..40_000_usize, 0..40_000_usize), 1..4),
            step in prop_oneof![1..30_usize, 30..50_000_usize],
        ) {
            let filler = |length| (0..=250).cycle().take(length).collect::<Vec<u8>>();
            let messages: Vec<_> = parts
                .iter()
                .map(|(key, properties, body)| {
                    Message::from_raw_parts(b"e", key, &filler(*properties), &filler(*body))
                })
                .collect();
            let expected: Vec<_> = messages
                .iter()
                .map(|sent| [sent.route(), sent.encoded_properties(), sent.body()].map(<[u8]>::to_vec))
                .collect();
            prop_assert_eq!(decode(&encode(&messages, 1), step).unwrap(), expected);
        }
    }

    #[test]
    fn violations_and_closing_are_errors() {
        let message = [Message::from_parts("", "q", &[0, 0], b"body")];
        let valid = encode(&message, 1);
        let (method, content) = valid.split_at(frame::peek(&valid, 0).unwrap().unwrap().len());
        let mut long_body = valid.clone();
        long_body[method.len() + HEADER_PREFIX_LEN - 1] -= 1;
        let cases: [(&[u8], &str); 7] = [
            (b"HTTP/1.1 400 Bad Request", "not AMQP"),
            (b"\x01\0\0\x7f\xff\xff\xff", "not AMQP"),
            (content, "unexpected frame"),
            (&[method, method].concat(), "unexpected frame"),
            (&long_body, "unexpected frame"),
            (&encode(&message, 2), "out of sequence"),
            (b"\x01\0\x01\0\0\0\x0d\0\x14\0\x28\x01\x96\x02a\xff\0\0\0\0\xce", "channel: 406 a"),
        ];
        for (input, expected) in cases {
            let error = decode(input, 1).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
