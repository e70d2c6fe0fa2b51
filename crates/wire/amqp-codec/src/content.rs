//! Message content: a header frame followed by zero or more body frames.
//!
//! ```text
//!  header   [class: u16][weight: u16, 0][body size: u64][flags: u16][property]*
//! ```

use bytes::{Buf, BufMut, BytesMut};
use model::message::Message;

use crate::frame::{self, FrameKind};
use crate::output::{MAX_COPY_LEN, OutputBuffer};
use crate::publish::Publish;

/// Length of the header payload before the properties.
pub const FIXED_LEN: usize = 12;

/// The payload of a header frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContentHeader<'a> {
    /// 60 for `basic`.
    pub class: u16,
    /// Must be 0.
    pub weight: u16,
    /// Body size in bytes as declared by the sender. Untrusted: do not preallocate from it.
    pub body_size: u64,
    /// Property flags and fields, not validated. At least two bytes long.
    pub properties: &'a [u8],
}

/// The payload of a header frame is truncated: 501 `FRAME_ERROR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderTooShort;

impl<'a> ContentHeader<'a> {
    /// Parses the payload of a header frame.
    #[inline]
    pub fn parse(payload: &'a [u8]) -> Result<Self, HeaderTooShort> {
        let (mut fixed, properties) = payload.split_at_checked(FIXED_LEN).ok_or(HeaderTooShort)?;
        if properties.len() < 2 {
            return Err(HeaderTooShort);
        }
        let (class, weight, body_size) = (fixed.get_u16(), fixed.get_u16(), fixed.get_u64());
        Ok(Self { class, weight, body_size, properties })
    }
}

/// Reassembles a published message from its frames.
///
/// Memory grows with the bytes received, not with the size declared in the header.
#[derive(Debug)]
pub struct MessageAssembler {
    buffer: BytesMut,
    route_end: usize,
    properties_end: usize,
    remaining: u64,
}

/// The body frames exceed the size declared in the header: 501 `FRAME_ERROR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyTooLong;

impl MessageAssembler {
    /// Starts a message from its method and header. The caller must enforce the message size limit.
    pub fn new(publish: &Publish<'_>, header: &ContentHeader<'_>) -> Self {
        let route_end = publish.route.len();
        let properties_end = route_end + header.properties.len();
        let mut buffer = BytesMut::with_capacity(properties_end);
        buffer.extend_from_slice(publish.route);
        buffer.extend_from_slice(header.properties);
        Self { buffer, route_end, properties_end, remaining: header.body_size }
    }

    /// Appends the payload of a body frame. Check [`MessageAssembler::is_complete`] afterwards.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), BodyTooLong> {
        let remaining = self.remaining.checked_sub(chunk.len() as u64).ok_or(BodyTooLong)?;
        if self.buffer.capacity() - self.buffer.len() < chunk.len() {
            // Grow in proportion to the bytes received, capped by the declared size. This keeps
            // reallocations rare without trusting the header.
            let received = self.buffer.len() + chunk.len();
            let expected = usize::try_from(self.remaining).unwrap_or(usize::MAX);
            self.buffer.reserve(expected.min(received.saturating_mul(3)));
        }
        self.remaining = remaining;
        self.buffer.extend_from_slice(chunk);
        Ok(())
    }

    /// Whether the whole body has arrived. Immediately true for an empty body.
    pub fn is_complete(&self) -> bool {
        self.remaining == 0
    }

    /// See [`Message::route`].
    pub fn route(&self) -> &[u8] {
        &self.buffer[..self.route_end]
    }

    /// The size of the message once it is complete.
    pub fn final_len(&self) -> u64 {
        self.remaining.saturating_add(self.buffer.len() as u64)
    }

    /// Returns the assembled message.
    ///
    /// # Panics
    /// Panics if the message is incomplete or longer than 4 GiB.
    pub fn finish(self) -> Message {
        assert!(self.is_complete(), "{} bytes of body are missing", self.remaining);
        let body = self.properties_end..self.buffer.len();
        let properties = self.route_end..self.properties_end;
        Message::from_spans(self.buffer.freeze(), 0..self.route_end, properties, body)
            .expect("the route was read as two short strings")
    }
}

/// The largest payload to send in one frame. A `frame_max` of 0 means no limit.
pub fn max_payload_len(frame_max: u32) -> usize {
    match frame_max as usize {
        0 => usize::MAX,
        max => max.saturating_sub(frame::OVERHEAD).max(1),
    }
}

/// Writes a content header frame of class `basic`.
#[inline]
pub fn write_header(out: &mut BytesMut, channel: u16, body_len: usize, properties: &[u8]) {
    frame::write_header(out, FrameKind::Header, channel, FIXED_LEN + properties.len());
    out.put_slice(&[0, 60, 0, 0]);
    out.put_u64(body_len as u64);
    out.put_slice(properties);
    out.put_u8(frame::END);
}

/// Writes the header and body frames of a message. Large chunks are shared instead of copied.
#[inline]
pub(crate) fn write(out: &mut OutputBuffer, channel: u16, message: &Message, frame_max: u32) {
    let body = message.body();
    write_header(out.tail(), channel, body.len(), message.encoded_properties());
    let max_payload_len = max_payload_len(frame_max);
    if body.len() <= MAX_COPY_LEN && body.len() <= max_payload_len {
        if !body.is_empty() {
            frame::write(out.tail(), FrameKind::Body, channel, body);
        }
        return;
    }
    let mut rest = message.body_bytes();
    while !rest.is_empty() {
        let chunk = rest.split_to(rest.len().min(max_payload_len));
        frame::write_header(out.tail(), FrameKind::Body, channel, chunk.len());
        out.push(chunk);
        out.tail().put_u8(frame::END);
    }
}

#[cfg(test)]
mod tests;
