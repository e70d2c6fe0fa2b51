//! Methods that carry a message to a client: `basic.deliver`, `basic.get-ok` and `basic.return`.
//!
//! ```text
//!  deliver  [60][60][consumer tag: short string][delivery tag: u64][redelivered: u8][route]
//!  get-ok   [60][71][delivery tag: u64][redelivered: u8][route][message count: u32]
//!  return   [60][50][reply code: u16][reply text: short string][route]
//! ```
//!
//! The route (exchange and routing key) and the properties are copied verbatim from the message.

use bytes::{BufMut, BytesMut};
use message::reader::{ReadError, Reader};
use model::message::Message;

use crate::output::{MAX_COPY_LEN, OutputBuffer};
use crate::{content, frame, method};

/// Class and method number of `basic.deliver`.
pub const DELIVER: (u16, u16) = (60, 60);
/// Class and method number of `basic.get-ok`.
pub const GET_OK: (u16, u16) = (60, 71);
/// Class and method number of `basic.return`.
pub const RETURN: (u16, u16) = (60, 50);

/// The arguments of `basic.deliver`, except for the route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deliver<'a> {
    /// At most 255 bytes.
    pub consumer_tag: &'a str,
    /// Counts from 1 on each channel.
    pub delivery_tag: u64,
    pub redelivered: bool,
}

/// Writes `basic.deliver` with the message as its content. Bodies are split so that no frame
/// exceeds `frame_max`; 0 is no limit.
///
/// # Panics
/// If the consumer tag is longer than 255 bytes.
#[inline]
pub fn write_deliver(
    out: &mut OutputBuffer,
    channel: u16,
    deliver: &Deliver<'_>,
    message: &Message,
    frame_max: u32,
) {
    let route = message.route();
    let tail = out.tail();
    reserve(tail, deliver.consumer_tag.len(), message);
    method::write_frame(tail, channel, DELIVER, |tail| {
        put_short_string(tail, deliver.consumer_tag);
        tail.put_u64(deliver.delivery_tag);
        tail.put_u8(u8::from(deliver.redelivered));
        tail.put_slice(route);
    });
    content::write(out, channel, message, frame_max);
}

/// Writes `basic.get-ok` with the message as its content. `message_count` is the number of ready
/// messages that remain.
#[inline]
pub fn write_get_ok(
    out: &mut OutputBuffer,
    channel: u16,
    delivery_tag: u64,
    redelivered: bool,
    message_count: u32,
    message: &Message,
    frame_max: u32,
) {
    let tail = out.tail();
    reserve(tail, 0, message);
    method::write_frame(tail, channel, GET_OK, |tail| {
        tail.put_u64(delivery_tag);
        tail.put_u8(u8::from(redelivered));
        tail.put_slice(message.route());
        tail.put_u32(message_count);
    });
    content::write(out, channel, message, frame_max);
}

/// Writes `basic.return` with the message as its content.
///
/// # Panics
/// If the text is longer than 255 bytes.
pub fn write_return(
    out: &mut OutputBuffer,
    channel: u16,
    reply_code: u16,
    reply_text: &str,
    message: &Message,
    frame_max: u32,
) {
    let tail = out.tail();
    reserve(tail, reply_text.len(), message);
    method::write_frame(tail, channel, RETURN, |tail| {
        tail.put_u16(reply_code);
        put_short_string(tail, reply_text);
        tail.put_slice(message.route());
    });
    content::write(out, channel, message, frame_max);
}

/// Upper bound on the fixed-size parts of a method frame, a header frame and one body frame.
const FRAMING_LEN: usize = 3 * frame::OVERHEAD + 24 + content::FIXED_LEN;

/// Reserves capacity for all frames of a message in one step.
#[inline]
fn reserve(tail: &mut BytesMut, text_len: usize, message: &Message) {
    let body_len = message.body().len();
    let body_len = if body_len <= MAX_COPY_LEN { body_len } else { 0 };
    tail.reserve(
        FRAMING_LEN
            + text_len
            + message.route().len()
            + message.encoded_properties().len()
            + body_len,
    );
}

pub(crate) fn put_short_string(out: &mut BytesMut, text: &str) {
    out.put_u8(u8::try_from(text.len()).expect("a short string has at most 255 bytes"));
    out.put_slice(text.as_bytes());
}

/// Parses a `basic.deliver` payload into its arguments and route, for use by clients. Returns
/// `None` for another method or a malformed payload.
#[inline]
pub fn parse_deliver(payload: &[u8]) -> Option<(Deliver<'_>, &[u8])> {
    if method::ids(payload)? != DELIVER {
        return None;
    }
    read_deliver(payload.get(4..)?).ok()
}

fn read_deliver(arguments: &[u8]) -> Result<(Deliver<'_>, &[u8]), ReadError> {
    let mut reader = Reader::new(arguments);
    let consumer_tag = reader.short_string()?;
    let delivery_tag = reader.u64()?;
    let redelivered = reader.u8()? & 1 != 0;
    Ok((Deliver { consumer_tag, delivery_tag, redelivered }, read_route(reader)?))
}

/// Returns the route in a `basic.return` payload, or `None` if that is malformed.
pub fn parse_return(payload: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::new(payload.get(6..)?);
    reader.short_bytes().and_then(|_| read_route(reader)).ok()
}

/// Reads a route that ends the payload. RabbitMQ accepts routing keys that are not UTF-8.
fn read_route(mut reader: Reader<'_>) -> Result<&[u8], ReadError> {
    let route = reader.clone().take(reader.remaining())?;
    reader.short_bytes()?;
    reader.short_bytes()?;
    if reader.is_empty() { Ok(route) } else { Err(ReadError) }
}

#[cfg(test)]
mod tests;
