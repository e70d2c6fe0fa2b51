//! AMQP framing.
//!
//! ```text
//!  0      1          3              7                 7+size
//!  ┌──────┬──────────┬──────────────┬────────────────┬──────┐
//!  │ kind │ channel  │ size         │ payload        │ 0xCE │
//!  │ u8   │ u16      │ u32          │ size bytes     │      │
//!  └──────┴──────────┴──────────────┴────────────────┴──────┘
//!    1 method   [class: u16][method: u16][arguments]
//!    2 header   [class: u16][weight: u16][body size: u64][properties]
//!    3 body     bytes
//!    8 heartbeat, empty, on channel 0
//! ```
//!
//! The negotiated `frame_max` covers the whole frame, so the encoder splits bodies at
//! `frame_max - 8`. Like RabbitMQ, the decoder accepts payloads of up to `frame_max`, because some
//! clients do not account for the framing overhead.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bytes before the payload.
pub const HEADER_LEN: usize = 7;
/// Bytes of a frame that are not payload.
pub const OVERHEAD: usize = 8;
/// The last byte of every frame.
pub const END: u8 = 0xCE;
/// A complete heartbeat frame.
pub const HEARTBEAT: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, END];
pub const PROTOCOL_HEADER_LEN: usize = 8;
/// The AMQP 0.9.1 protocol header. A client sends it first; a server sends it in reply to an
/// unsupported header.
pub const PROTOCOL_HEADER: [u8; PROTOCOL_HEADER_LEN] = *b"AMQP\x00\x00\x09\x01";

/// The frame type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// A method with its arguments.
    Method = 1,
    /// The body size and properties of a message.
    Header = 2,
    /// A chunk of a message body.
    Body = 3,
    Heartbeat = 8,
}

impl FrameKind {
    /// Reads the first byte of a frame.
    pub fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Method),
            2 => Some(Self::Header),
            3 => Some(Self::Body),
            8 => Some(Self::Heartbeat),
            _ => None,
        }
    }
}

/// One frame; the payload shares the buffer that it was read into.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub kind: FrameKind,
    /// 0 for the connection itself.
    pub channel: u16,
    /// Without header and end byte.
    pub payload: Bytes,
}

/// A framing error. Close the connection with 501 `FRAME_ERROR` and the `Display` text, which
/// matches RabbitMQ's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FrameError {
    /// The payload is longer than `frame_max`. Detected from the header alone.
    TooLarge {
        /// First byte of the frame.
        kind: u8,
        /// Length of the payload.
        size: u32,
        /// The longest payload that a peer should send: `frame_max - 8`.
        max: u32,
    },
    /// The byte after the payload is not [`END`].
    InvalidEndMarker {
        /// First byte of the frame.
        kind: u8,
        /// The byte found instead.
        end: u8,
        /// The first bytes of the payload, at most 16.
        prefix: Vec<u8>,
        /// Whether `prefix` is the whole payload.
        is_complete: bool,
    },
    /// The first byte is not a valid [`FrameKind`].
    UnknownType {
        /// First byte of the frame.
        kind: u8,
        /// The first bytes of the payload, at most 16.
        prefix: Vec<u8>,
        /// Whether `prefix` is the whole payload.
        is_complete: bool,
    },
}

impl std::fmt::Display for FrameError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (kind, prefix, is_complete) = match self {
            Self::TooLarge { kind, .. } => (kind, &[][..], true),
            Self::InvalidEndMarker { kind, prefix, is_complete, .. }
            | Self::UnknownType { kind, prefix, is_complete, .. } => {
                (kind, &prefix[..], *is_complete)
            }
        };
        let extent = if is_complete { "all" } else { "first 16" };
        write!(out, "type {kind}, {extent} octets = {}: ", erlang_binary(prefix))?;
        match self {
            Self::TooLarge { size, max, .. } => write!(out, "{{frame_too_large,{size},{max}}}"),
            Self::InvalidEndMarker { end, .. } => write!(out, "{{invalid_frame_end_marker,{end}}}"),
            Self::UnknownType { .. } => write!(out, "unknown_frame"),
        }
    }
}

impl std::error::Error for FrameError {}

/// Formats bytes as an Erlang binary, as in RabbitMQ's error texts.
fn erlang_binary(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "<<>>".to_owned();
    }
    let printable = |byte: &u8| matches!(byte, 0x20..=0x7e | b'\t' | b'\n' | b'\r');
    if bytes.iter().all(printable) {
        let mut text = String::from("<<\"");
        for &byte in bytes {
            match byte {
                b'"' => text.push_str("\\\""),
                b'\\' => text.push_str("\\\\"),
                b'\n' => text.push_str("\\n"),
                b'\r' => text.push_str("\\r"),
                b'\t' => text.push_str("\\t"),
                _ => text.push(char::from(byte)),
            }
        }
        text + "\">>"
    } else {
        let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
        format!("<<{}>>", numbers.join(","))
    }
}

/// The first seven bytes of a frame.
#[derive(Debug, Clone, Copy)]
pub struct FrameHeader {
    /// See [`FrameKind::from_byte`].
    pub kind: u8,
    pub channel: u16,
    /// Length of the payload.
    pub size: u32,
}

/// Reads the header of the first frame without validating it. Returns `None` if it is incomplete.
#[inline]
pub fn parse_header(bytes: &[u8]) -> Option<FrameHeader> {
    let &[kind, c0, c1, s0, s1, s2, s3] = bytes.first_chunk::<HEADER_LEN>()?;
    Some(FrameHeader {
        kind,
        channel: u16::from_be_bytes([c0, c1]),
        size: u32::from_be_bytes([s0, s1, s2, s3]),
    })
}

/// The length in bytes of the first frame according to its header, whether or not the frame is
/// valid. Returns `None` if the header is incomplete.
pub fn announced_len(bytes: &[u8]) -> Option<u64> {
    parse_header(bytes).map(|header| u64::from(header.size) + OVERHEAD as u64)
}

/// One frame, borrowed from the bytes that it was read into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameRef<'a> {
    pub kind: FrameKind,
    /// 0 for the connection itself.
    pub channel: u16,
    /// Without header and end byte.
    pub payload: &'a [u8],
}

impl FrameRef<'_> {
    /// The length of the whole frame.
    #[expect(clippy::len_without_is_empty, reason = "a frame is never empty")]
    pub fn len(&self) -> usize {
        self.payload.len() + OVERHEAD
    }
}

/// Parses the first frame in `bytes` without consuming it. Returns `None` if it is incomplete.
///
/// `frame_max` is the negotiated value, or 0 for no limit.
///
/// # Errors
/// Returns an error if the frame is too large or has an invalid type or end marker.
#[inline]
pub fn peek(bytes: &[u8], frame_max: u32) -> Result<Option<FrameRef<'_>>, FrameError> {
    let Some(FrameHeader { kind, channel, size }) = parse_header(bytes) else { return Ok(None) };
    if frame_max != 0 && size > frame_max {
        let max = frame_max.saturating_sub(8);
        return Err(FrameError::TooLarge { kind, size, max });
    }
    let Some(end) = usize::try_from(size).ok().and_then(|size| size.checked_add(HEADER_LEN)) else {
        return Err(FrameError::TooLarge { kind, size, max: frame_max });
    };
    let Some(&last) = bytes.get(end) else { return Ok(None) };
    let payload = &bytes[HEADER_LEN..end];
    match FrameKind::from_byte(kind) {
        Some(kind) if last == END => Ok(Some(FrameRef { kind, channel, payload })),
        _ => {
            let prefix = payload[..payload.len().min(16)].to_vec();
            let is_complete = payload.len() <= 16;
            Err(if last == END {
                FrameError::UnknownType { kind, prefix, is_complete }
            } else {
                FrameError::InvalidEndMarker { kind, end: last, prefix, is_complete }
            })
        }
    }
}

/// Splits the first frame off `buffer` without copying. Returns `None` if it is incomplete.
///
/// # Errors
/// Fails like [`peek`], leaving `buffer` unchanged.
pub fn decode(buffer: &mut BytesMut, frame_max: u32) -> Result<Option<Frame>, FrameError> {
    let Some(FrameRef { kind, channel, payload }) = peek(buffer, frame_max)? else {
        return Ok(None);
    };
    let length = payload.len();
    buffer.advance(HEADER_LEN);
    let payload = buffer.split_to(length).freeze();
    buffer.advance(1);
    Ok(Some(Frame { kind, channel, payload }))
}

/// Writes a complete frame.
///
/// # Panics
/// Panics if the payload is 4 GiB or longer.
pub fn write(out: &mut impl BufMut, kind: FrameKind, channel: u16, payload: &[u8]) {
    write_header(out, kind, channel, payload.len());
    out.put_slice(payload);
    out.put_u8(END);
}

/// Writes the seven bytes before a payload of `size` bytes.
#[inline]
pub(crate) fn write_header(out: &mut impl BufMut, kind: FrameKind, channel: u16, size: usize) {
    let size = u32::try_from(size).expect("a frame is shorter than 4 GiB");
    let [c0, c1] = channel.to_be_bytes();
    let [s0, s1, s2, s3] = size.to_be_bytes();
    out.put_slice(&[kind as u8, c0, c1, s0, s1, s2, s3]);
}

/// The protocol requested by the first eight bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolHeader {
    /// AMQP 0.9.1 or either form of 0-9. Continue with `connection.start`.
    Amqp,
    /// An unsupported protocol. Reply with [`PROTOCOL_HEADER`] and close the connection.
    Unknown([u8; PROTOCOL_HEADER_LEN]),
}

/// Consumes the protocol header from `buffer`. Returns `None` if it is incomplete.
pub fn decode_protocol_header(buffer: &mut BytesMut) -> Option<ProtocolHeader> {
    let bytes = *buffer.first_chunk::<PROTOCOL_HEADER_LEN>()?;
    buffer.advance(PROTOCOL_HEADER_LEN);
    Some(match &bytes {
        b"AMQP\x00\x00\x09\x01" | b"AMQP\x01\x01\x00\x09" | b"AMQP\x01\x01\x09\x01" => {
            ProtocolHeader::Amqp
        }
        _ => ProtocolHeader::Unknown(bytes),
    })
}

#[cfg(test)]
mod tests;
