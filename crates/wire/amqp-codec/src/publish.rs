//! Allocation-free parsing of `basic.publish`, with a fast path that turns the method, the header
//! and a single body frame into one [`Message`].
//!
//! ```text
//!  method   [60][40][reserved: u16][exchange: short string][routing key: short string][bits: u8]
//!                                  └── the message's route, 2..=512 bytes ───────┘   1 mandatory
//!                                                                                    2 immediate
//! ```

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use message::reader::{ReadError, Reader};
use model::message::Message;

use crate::content;
use crate::deliver::put_short_string;
use crate::frame::{self, FrameKind};
use crate::method::{self, ArgumentsError, MethodError};
use crate::output::OutputBuffer;

/// Class and method number.
pub const IDS: (u16, u16) = (60, 40);

/// Offset of the route in the method payload.
const ROUTE_OFFSET: usize = 6;

/// The arguments of `basic.publish`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Publish<'a> {
    /// Exchange and routing key as two UTF-8 short strings, as in
    /// [`model::message::Message::route`].
    pub route: &'a [u8],
    /// The exchange; empty for the default exchange.
    pub exchange: &'a str,
    pub routing_key: &'a str,
    /// Return the message if it is unroutable.
    pub mandatory: bool,
    /// Unsupported, as in RabbitMQ: 540 `NOT_IMPLEMENTED`.
    pub immediate: bool,
}

/// Parses a method payload that [`method::ids`] has identified as `basic.publish`.
#[inline]
pub fn parse(payload: &[u8]) -> Result<Publish<'_>, MethodError> {
    let (class, method) = IDS;
    let syntax = |reason| MethodError::Syntax { class, method, reason };
    let (publish, trailing) =
        read_arguments(payload).map_err(|_| syntax(ArgumentsError::Truncated))?;
    if trailing == 0 { Ok(publish) } else { Err(syntax(ArgumentsError::TrailingBytes)) }
}

fn read_arguments(payload: &[u8]) -> Result<(Publish<'_>, usize), ReadError> {
    let mut reader = Reader::new(payload);
    reader.take(ROUTE_OFFSET)?;
    let exchange = reader.short_string()?;
    let routing_key = reader.short_string()?;
    let route = &payload[ROUTE_OFFSET..ROUTE_OFFSET + 2 + exchange.len() + routing_key.len()];
    let bits = reader.u8()?;
    let (mandatory, immediate) = (bits & 1 != 0, bits & 2 != 0);
    Ok((Publish { route, exchange, routing_key, mandatory, immediate }, reader.remaining()))
}

/// A publish with its content, from [`decode_complete`].
#[derive(Debug, Clone)]
pub struct CompletePublish {
    pub channel: u16,
    /// Return the message if it is unroutable.
    pub mandatory: bool,
    /// Unsupported, as in RabbitMQ: 540 `NOT_IMPLEMENTED`.
    pub immediate: bool,
    /// The properties have not been validated.
    pub message: Message,
}

/// Splits a complete publish off `buffer`: a method frame, a header frame and at most one body
/// frame, all on the same channel. The message shares the buffer's memory.
///
/// Returns `None` and leaves `buffer` unchanged in **every** other case: another method, incomplete
/// input, several body frames or invalid data. Fall back to [`frame::decode`] then.
///
/// The caller must ensure that the channel expects a method frame next.
#[inline]
pub fn decode_complete(buffer: &mut BytesMut, frame_max: u32) -> Option<CompletePublish> {
    let PublishSpans { channel, bits, route, properties, body, end } =
        find_spans(buffer, frame_max)?;
    let bytes = buffer.split_to(end).freeze();
    let message = Message::from_spans(bytes, route, properties, body)
        .expect("the spans lie in the frames, and the route was read as two short strings");
    let (mandatory, immediate) = (bits & 1 != 0, bits & 2 != 0);
    Some(CompletePublish { channel, mandatory, immediate, message })
}

/// Positions of the parts of a publish in the read buffer.
struct PublishSpans {
    channel: u16,
    bits: u8,
    route: Range<usize>,
    properties: Range<usize>,
    body: Range<usize>,
    end: usize,
}

/// Locates the parts of a publish. Applies the checks of the slow path, but in one pass and without
/// building errors, which is several times faster.
#[inline]
fn find_spans(bytes: &[u8], frame_max: u32) -> Option<PublishSpans> {
    let channel = frame::parse_header(bytes)?.channel;
    // Returns the payload and its end offset if a matching frame starts at `offset`.
    let frame = |kind: FrameKind, offset: usize| -> Option<(&[u8], usize)> {
        let header = frame::parse_header(bytes.get(offset..)?)?;
        let is_too_large = frame_max != 0 && header.size > frame_max;
        if header.kind != kind as u8 || header.channel != channel || is_too_large {
            return None;
        }
        let start = offset + frame::HEADER_LEN;
        let end = start.checked_add(usize::try_from(header.size).ok()?)?;
        (*bytes.get(end)? == frame::END).then(|| (&bytes[start..end], end))
    };
    let (method, method_end) = frame(FrameKind::Method, 0)?;
    let (ids, arguments) = method.split_at_checked(ROUTE_OFFSET)?;
    if ids[..4] != [0, 60, 0, 40] {
        return None;
    }
    let exchange_len = usize::from(*arguments.first()?);
    let key_offset = 1 + exchange_len;
    let key_len = usize::from(*arguments.get(key_offset)?);
    let route_len = key_offset + 1 + key_len;
    // Only the flags byte may follow the route.
    let &[bits] = arguments.get(route_len..)? else { return None };
    // Names are nearly always ASCII, and one check of the whole route is cheapest.
    if !arguments[..route_len].is_ascii() {
        std::str::from_utf8(&arguments[1..key_offset]).ok()?;
        std::str::from_utf8(&arguments[key_offset + 1..route_len]).ok()?;
    }
    let (header, header_end) = frame(FrameKind::Header, method_end + 1)?;
    let (fixed, properties) = header.split_first_chunk::<{ content::FIXED_LEN }>()?;
    let &[0, 60, 0, 0, size @ ..] = fixed else { return None };
    if properties.len() < 2 {
        return None;
    }
    let body_len = usize::try_from(u64::from_be_bytes(size)).ok()?;
    let (body, end) = if body_len == 0 {
        (header_end + 1..header_end + 1, header_end + 1)
    } else {
        let (body, body_end) = frame(FrameKind::Body, header_end + 1)?;
        if body.len() != body_len {
            return None;
        }
        (body_end - body_len..body_end, body_end + 1)
    };
    let route_start = frame::HEADER_LEN + ROUTE_OFFSET;
    let route = route_start..route_start + route_len;
    let properties = header_end - properties.len()..header_end;
    Some(PublishSpans { channel, bits, route, properties, body, end })
}

/// Writes a publish with its content, splitting the body to fit `frame_max` (0 means no limit).
/// `properties` are the flags and fields of the content header.
///
/// # Panics
/// Panics if `exchange` or `routing_key` is longer than 255 bytes.
#[expect(clippy::too_many_arguments, reason = "one argument per field of three frames")]
pub fn write(
    out: &mut BytesMut,
    channel: u16,
    exchange: &str,
    routing_key: &str,
    mandatory: bool,
    properties: &[u8],
    body: &[u8],
    frame_max: u32,
) {
    out.reserve(64 + exchange.len() + routing_key.len() + properties.len() + body.len());
    method::write_frame(out, channel, IDS, |out| {
        out.put_u16(0);
        put_short_string(out, exchange);
        put_short_string(out, routing_key);
        out.put_u8(u8::from(mandatory));
    });
    content::write_header(out, channel, body.len(), properties);
    for chunk in body.chunks(content::max_payload_len(frame_max)) {
        frame::write(out, FrameKind::Body, channel, chunk);
    }
}

/// Writes a mandatory publish of `message`, whose body is shared if it is large.
pub fn write_mandatory(out: &mut OutputBuffer, channel: u16, message: &Message, frame_max: u32) {
    method::write_frame(out.tail(), channel, IDS, |out| {
        out.put_u16(0);
        out.put_slice(message.route());
        out.put_u8(1);
    });
    content::write(out, channel, message, frame_max);
}

#[cfg(test)]
mod tests;
