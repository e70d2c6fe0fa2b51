//! The opaque message, which preserves the publisher's bytes exactly.
//!
//! ```text
//!  route                                 properties                    body
//!  [len:u8][exchange][len:u8][key]  …    [flags:u16…][field]*   …      bytes
//!  └── a slice of the publish method     └── a slice of the header     └── a slice of the body frame
//! ```
//!
//! All three spans point into **one** buffer, usually the socket read buffer, so a message costs
//! one reference count and no copy. `route` and `properties` keep their AMQP 0.9.1 encoding because
//! deliveries repeat them unchanged. This crate treats the properties as opaque; the crate `message`
//! reads and edits them.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{DecodeError, codec};

// A route is at most 512 bytes long, so its stored length leaves the upper bits free.
const ROUTE_LEN_MASK: u16 = (1 << FORMAT_SHIFT) - 1;
const FORMAT_SHIFT: u16 = 12;
const DEAD_LETTERED_FLAG: u16 = 1 << 15;

/// The encoding of the route and the properties, to which every protocol converts its messages.
/// Both stored forms include this tag, and decoding fails if it is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Format {
    Amqp091 = 0,
}

/// A half-open range of the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    start: u32,
    end: u32,
}

impl Span {
    fn slice(self, buffer: &[u8]) -> &[u8] {
        &buffer[self.start as usize..self.end as usize]
    }

    fn len(self) -> usize {
        (self.end - self.start) as usize
    }
}

/// One message: route, properties and body. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Message {
    buffer: Bytes,
    route: Span,
    properties: Span,
    body: Span,
    dead_lettered: bool,
}

const MALFORMED: DecodeError = DecodeError("invalid message layout");

impl Message {
    /// The bytes that [`Message::encode_into`] adds to the three parts.
    pub const OVERHEAD: usize = 6;

    /// Creates a message from three ranges of `buffer` without copying.
    ///
    /// # Errors
    /// Returns an error if a range is out of bounds or `route` is not two short strings.
    pub fn from_spans(
        buffer: Bytes,
        route: Range<usize>,
        properties: Range<usize>,
        body: Range<usize>,
    ) -> Result<Self, DecodeError> {
        let span = |range: Range<usize>| {
            if range.start > range.end || range.end > buffer.len() {
                return Err(MALFORMED);
            }
            let start = u32::try_from(range.start).map_err(|_| MALFORMED)?;
            let end = u32::try_from(range.end).map_err(|_| MALFORMED)?;
            Ok(Span { start, end })
        };
        let (route, properties, body) = (span(route)?, span(properties)?, span(body)?);
        if !is_two_short_strings(route.slice(&buffer)) {
            return Err(MALFORMED);
        }
        Ok(Self { buffer, route, properties, body, dead_lettered: false })
    }

    /// Copies the parts into a new buffer.
    ///
    /// # Panics
    /// Panics if `exchange` or `routing_key` is longer than 255 bytes, or the total size exceeds 4
    /// GiB.
    pub fn from_parts(exchange: &str, routing_key: &str, properties: &[u8], body: &[u8]) -> Self {
        Self::from_raw_parts(exchange.as_bytes(), routing_key.as_bytes(), properties, body)
    }

    /// Like [`Self::from_parts`], for a route that need not be UTF-8; see [`Self::has_utf8_route`].
    ///
    /// # Panics
    /// Panics like [`Self::from_parts`].
    pub fn from_raw_parts(
        exchange: &[u8],
        routing_key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) -> Self {
        let length = 2 + exchange.len() + routing_key.len() + properties.len() + body.len();
        let mut buffer = BytesMut::with_capacity(length);
        for text in [exchange, routing_key] {
            buffer.put_u8(u8::try_from(text.len()).expect("a short string has at most 255 bytes"));
            buffer.put_slice(text);
        }
        let route_end = buffer.len();
        buffer.put_slice(properties);
        let properties_end = buffer.len();
        buffer.put_slice(body);
        let body = properties_end..buffer.len();
        Self::from_spans(buffer.freeze(), 0..route_end, route_end..properties_end, body)
            .expect("the spans were just laid out")
    }

    /// The exchange that the message was published to; empty for the default exchange.
    pub fn exchange(&self) -> &str {
        std::str::from_utf8(self.raw_route().0).unwrap_or_default()
    }

    pub fn routing_key(&self) -> &str {
        std::str::from_utf8(self.raw_route().1).unwrap_or_default()
    }

    /// The bytes of the exchange and of the routing key.
    #[inline]
    pub fn raw_route(&self) -> (&[u8], &[u8]) {
        let route = self.route();
        (&route[1..=route[0] as usize], &route[2 + route[0] as usize..])
    }

    /// Queues hold only such messages. A shovel can carry others between brokers that accept them.
    pub fn has_utf8_route(&self) -> bool {
        let (exchange, routing_key) = self.raw_route();
        // Routes are almost always ASCII, which avoids two UTF-8 checks.
        self.route().is_ascii()
            || (std::str::from_utf8(exchange).is_ok() && std::str::from_utf8(routing_key).is_ok())
    }

    /// Exchange and routing key as two AMQP short strings.
    pub fn route(&self) -> &[u8] {
        self.route.slice(&self.buffer)
    }

    /// Property flags and fields, encoded as in an AMQP content header.
    pub fn encoded_properties(&self) -> &[u8] {
        self.properties.slice(&self.buffer)
    }

    pub fn body(&self) -> &[u8] {
        self.body.slice(&self.buffer)
    }

    /// Returns the body as a reference-counted slice of the buffer.
    pub fn body_bytes(&self) -> Bytes {
        self.buffer.slice(self.body.start as usize..self.body.end as usize)
    }

    /// Copies the message into a new buffer, replacing its properties.
    #[must_use]
    pub fn with_encoded_properties(&self, properties: &[u8]) -> Self {
        let (exchange, routing_key) = self.raw_route();
        Self {
            dead_lettered: self.dead_lettered,
            ..Self::from_raw_parts(exchange, routing_key, properties, self.body())
        }
    }

    /// Whether the broker has dead-lettered the message. If so, the `x-death` header was written by
    /// the broker rather than by a client.
    pub fn is_dead_lettered(&self) -> bool {
        self.dead_lettered
    }

    /// Marks the `x-death` header as written by the broker.
    #[must_use]
    pub fn mark_dead_lettered(mut self) -> Self {
        self.dead_lettered = true;
        self
    }

    /// The length that [`Message::encode_into`] writes.
    pub fn encoded_len(&self) -> usize {
        Self::OVERHEAD + self.route.len() + self.properties.len() + self.body.len()
    }

    /// Writes the storage encoding, with little-endian integers:
    /// `[route len: u16][properties len: u32][route][properties][body]`.
    ///
    /// The body length is implicit, so the caller must frame the bytes. The top bit of the route
    /// length is the dead-lettered flag, and the next three bits are the format.
    pub fn encode_into(&self, out: &mut impl BufMut) {
        let route = u16::try_from(self.route.len()).expect("a route is at most 512 bytes");
        let flag = if self.dead_lettered { DEAD_LETTERED_FLAG } else { 0 };
        out.put_u16_le(flag | (Format::Amqp091 as u16) << FORMAT_SHIFT | route);
        out.put_u32_le(self.properties.end - self.properties.start);
        out.put_slice(self.route());
        out.put_slice(self.encoded_properties());
        out.put_slice(self.body());
    }

    /// Decodes the storage encoding without copying.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut header = bytes.get(..Self::OVERHEAD).ok_or(MALFORMED)?;
        let (route, properties) = (header.get_u16_le(), header.get_u32_le() as usize);
        let dead_lettered = route & DEAD_LETTERED_FLAG != 0;
        if (route & !DEAD_LETTERED_FLAG) >> FORMAT_SHIFT != Format::Amqp091 as u16 {
            return Err(DecodeError("unknown message format"));
        }
        let route_end = Self::OVERHEAD + usize::from(route & ROUTE_LEN_MASK);
        let properties_end = route_end.checked_add(properties).ok_or(MALFORMED)?;
        let body = properties_end..bytes.len().max(properties_end);
        let spans = [Self::OVERHEAD..route_end, route_end..properties_end, body];
        Self::from_decoded(bytes, spans, dead_lettered)
    }

    /// Decodes the derived encoding, which must take all of `bytes`. Unlike
    /// [`codec::decode_shared`], it keeps `bytes` as the buffer, without touching a reference count.
    pub fn decode_fields(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let Fields { format: Format::Amqp091, dead_lettered, route, properties, body } =
            codec::decode(&bytes)?;
        let spans = [route, properties, body].map(|part| {
            let start = part.as_ptr().addr() - route.as_ptr().addr();
            start..start + part.len()
        });
        bytes.advance(bytes.len() - spans[2].end);
        Self::from_decoded(bytes, spans, dead_lettered)
    }

    fn from_decoded(
        buffer: Bytes,
        [route, properties, body]: [Range<usize>; 3],
        dead_lettered: bool,
    ) -> Result<Self, DecodeError> {
        let message = Self::from_spans(buffer, route, properties, body)?;
        if message.has_utf8_route() {
            Ok(Self { dead_lettered, ..message })
        } else {
            Err(MALFORMED)
        }
    }

    /// Length of the buffer that this message keeps alive. The buffer may be shared.
    pub fn buffer_len(&self) -> usize {
        self.buffer.len()
    }

    /// Copies the message into its own buffer, so that a small queued message does not pin a large
    /// read buffer.
    #[must_use]
    pub fn detach(&self) -> Self {
        self.with_encoded_properties(self.encoded_properties())
    }
}

/// A message as a field of a derived encoding, which is at most 8 bytes longer than
/// [`Message::encoded_len`]. The storage encoding would need a copy, to join the parts.
#[derive(Serialize, Deserialize)]
struct Fields<'a> {
    format: Format,
    dead_lettered: bool,
    #[serde(serialize_with = "codec::byte_string::serialize")]
    route: &'a [u8],
    #[serde(serialize_with = "codec::byte_string::serialize")]
    properties: &'a [u8],
    #[serde(serialize_with = "codec::byte_string::serialize")]
    body: &'a [u8],
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let (route, properties, body) = (self.route(), self.encoded_properties(), self.body());
        let (format, dead_lettered) = (Format::Amqp091, self.dead_lettered);
        Fields { format, dead_lettered, route, properties, body }.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let Fields { format: Format::Amqp091, dead_lettered, route, properties, body } =
            Fields::deserialize(from)?;
        let (buffer, spans) = codec::share([route, properties, body]);
        Self::from_decoded(buffer, spans, dead_lettered).map_err(D::Error::custom)
    }
}

fn is_two_short_strings(route: &[u8]) -> bool {
    let Some(&exchange) = route.first() else { return false };
    let Some(&key) = route.get(1 + exchange as usize) else { return false };
    route.len() == 2 + exchange as usize + key as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips() {
        let message = Message::from_parts("amq.topic", "a.b", &[0x10, 0, 2], b"hello");
        assert!(!message.is_dead_lettered());
        let message = message.mark_dead_lettered();
        let mut stored = BytesMut::new();
        message.encode_into(&mut stored);
        assert_eq!(stored.len(), message.encoded_len());
        let decoded = Message::decode(stored.freeze()).unwrap();
        assert_eq!(decoded.exchange(), "amq.topic");
        assert_eq!(decoded.routing_key(), "a.b");
        assert_eq!(decoded.encoded_properties(), &[0x10, 0, 2]);
        assert_eq!(decoded.body(), b"hello");
        assert!(decoded.is_dead_lettered() && decoded.detach().is_dead_lettered());
    }

    #[test]
    fn truncated_encoding_is_rejected() {
        let message = Message::from_parts("e", "k", &[0, 0], b"");
        let mut stored = BytesMut::new();
        message.encode_into(&mut stored);
        let stored = stored.freeze();
        assert!(Message::decode(stored.clone()).is_ok());
        for length in 0..stored.len() {
            assert_eq!(
                Message::decode(stored.slice(..length)).err(),
                Some(MALFORMED),
                "cut at {length}"
            );
        }
    }

    #[test]
    fn unknown_format_is_rejected() {
        let message = Message::from_parts("e", "k", &[0, 0], b"");
        let mut stored = BytesMut::new();
        message.encode_into(&mut stored);
        stored[1] |= 1 << (FORMAT_SHIFT - 8);
        let error = Message::decode(stored.freeze()).unwrap_err();
        assert_eq!(error, DecodeError("unknown message format"));
        let mut derived = codec::encode(&message).to_vec();
        derived[0] = 1;
        assert_eq!(codec::decode::<Message>(&derived).unwrap_err(), codec::UNKNOWN_VALUE);
    }

    #[test]
    fn stored_names_must_be_utf8() {
        let mut stored = BytesMut::new();
        Message::from_raw_parts(b"", b"\xff", &[0, 0], b"").encode_into(&mut stored);
        assert!(Message::decode(stored.freeze()).is_err());
    }
}
