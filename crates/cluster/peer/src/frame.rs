//! Frame codec.
//!
//! ```text
//!   length u32 │ kind u8 │ channel u8 │ correlation ID u64 │ payload
//!              └───────────────── length bytes ────────────────────┘
//! ```
//!
//! Integers are big-endian. Messages, pings, pongs and status frames have correlation ID 0, and
//! the last three use channel 0. Pings and pongs have no payload.
//!
//! A response has the channel of its request. Channels with the [`PRIORITY`] bit form one *lane*,
//! and all others a second one. Frames are ordered within their lane.
//!
//! A large payload is sent as `Fragment` frames followed by a message, request or response frame
//! with the remainder. In place of a correlation ID, a fragment has the number of payload bytes
//! that follow it. Only pings, pongs, status frames and the other lane are interleaved with them.

use bytes::{Buf, BufMut, Bytes, BytesMut};

#[cfg(test)]
mod tests;

/// The largest message, request or response, chosen to fit a journal record. A large payload blocks
/// later frames of its lane, so callers should split data where they can.
pub const MAX_PAYLOAD_BYTES: usize = (1 << 30) - (1 << 20);

/// The largest payload of a single frame. It bounds the delay of pings and priority frames.
/// Payloads up to this size need no reassembly.
pub(crate) const MAX_FRAGMENT_BYTES: usize = 128 << 10;

/// Set in the number of a channel whose traffic overtakes that of other channels and has a separate
/// queue limit. Such channels must carry little data, or they starve the others.
pub const PRIORITY: u8 = 0x80;

/// Returns the index of a channel's lane. Lane 0 is written first.
pub(crate) fn lane_of(channel: u8) -> usize {
    usize::from(channel & PRIORITY == 0)
}

pub(crate) const HEADER_LEN: usize = 14;
/// The header bytes that follow the length field and are included in its value.
const HEADER_FIELDS_LEN: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum FrameKind {
    Message = 1,
    Request = 2,
    Response = 3,
    /// The receiver dropped the request without responding.
    Dropped = 4,
    Ping = 5,
    Pong = 6,
    /// A non-final piece of a large payload.
    Fragment = 7,
    /// The sender's [status](crate::handler::Handler::next_status).
    Status = 8,
}

impl FrameKind {
    fn from_wire(code: u8) -> Option<Self> {
        use FrameKind::{Dropped, Fragment, Message, Ping, Pong, Request, Response, Status};
        let all = [Message, Request, Response, Dropped, Ping, Pong, Fragment, Status];
        all.into_iter().find(|kind| *kind as u8 == code)
    }
}

/// A decoded frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: FrameKind,
    pub(crate) channel: u8,
    pub(crate) correlation_id: u64,
    pub(crate) payload: Bytes,
}

/// A protocol violation, after which the connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("frame of {bytes} bytes exceeds the maximum of {max}")]
    TooLong { bytes: usize, max: usize },
    #[error("frame of {0} bytes is shorter than the header")]
    TooShort(usize),
    #[error("frame of unknown kind {0}")]
    UnknownKind(u8),
    #[error("unexpected payload in {0:?} frame")]
    UnexpectedPayload(FrameKind),
    #[error("fragmented payload of {0} bytes exceeds the maximum of {MAX_PAYLOAD_BYTES}")]
    PayloadTooLarge(usize),
}

impl Frame {
    /// The encoded size in bytes, including the header.
    pub(crate) fn len(&self) -> usize {
        HEADER_LEN + self.payload.len()
    }

    pub(crate) fn put_header(&self, out: &mut BytesMut) {
        debug_assert!(self.payload.len() <= MAX_FRAGMENT_BYTES);
        // Append the header in one call, because this is a hot path.
        let length =
            u32::try_from(HEADER_FIELDS_LEN + self.payload.len()).expect("payloads are bounded");
        let mut header = [0; HEADER_LEN];
        header[..4].copy_from_slice(&length.to_be_bytes());
        header[4] = self.kind as u8;
        header[5] = self.channel;
        header[6..].copy_from_slice(&self.correlation_id.to_be_bytes());
        out.put_slice(&header);
    }
}

/// Whether a buffer starts with a complete frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameStatus {
    /// A frame of this kind can be taken with [`split_frame`].
    Complete(FrameKind),
    /// At least this many more bytes are needed.
    Partial(usize),
}

/// Inspects the first frame in `input` without consuming it.
///
/// # Errors
/// Returns an error as soon as the header is invalid, without waiting for the payload.
pub(crate) fn peek_frame(input: &[u8]) -> Result<FrameStatus, FrameError> {
    let Some(length) = input.first_chunk() else {
        return Ok(FrameStatus::Partial(HEADER_LEN - input.len()));
    };
    let length = u32::from_be_bytes(*length) as usize;
    let max = HEADER_FIELDS_LEN + MAX_FRAGMENT_BYTES;
    if length > max {
        return Err(FrameError::TooLong { bytes: length, max });
    }
    if length < HEADER_FIELDS_LEN {
        return Err(FrameError::TooShort(length));
    }
    let Some(&code) = input.get(4) else {
        return Ok(FrameStatus::Partial(HEADER_LEN - input.len()));
    };
    let kind = FrameKind::from_wire(code).ok_or(FrameError::UnknownKind(code))?;
    let is_control = matches!(kind, FrameKind::Dropped | FrameKind::Ping | FrameKind::Pong);
    if is_control && length > HEADER_FIELDS_LEN {
        return Err(FrameError::UnexpectedPayload(kind));
    }
    match (4 + length).checked_sub(input.len()) {
        None | Some(0) => Ok(FrameStatus::Complete(kind)),
        Some(missing) => Ok(FrameStatus::Partial(missing)),
    }
}

/// Returns the channel of the first frame in `input`, which must be complete.
pub(crate) fn peek_channel(input: &[u8]) -> u8 {
    input[5]
}

/// Splits the first frame off `input`. A small frame is copied, because it would keep the whole read
/// buffer alive for as long as a part of it is cached.
///
/// # Panics
/// Panics unless [`peek_frame`] reported a complete frame.
pub(crate) fn split_frame(input: &mut BytesMut, kind: FrameKind) -> Frame {
    let length = input.get_u32() as usize;
    let frame = input.split_to(length);
    let is_small = length < MAX_FRAGMENT_BYTES / 2;
    let mut frame = if is_small { Bytes::copy_from_slice(&frame) } else { frame.freeze() };
    debug_assert_eq!(frame[0], kind as u8);
    let channel = frame[1];
    let correlation_id = u64::from_be_bytes(*frame[2..].first_chunk().expect("frame is complete"));
    frame.advance(HEADER_FIELDS_LEN);
    Frame { kind, channel, correlation_id, payload: frame }
}

/// Collects the fragments of a large payload.
#[derive(Debug, Default)]
pub(crate) struct Reassembler(BytesMut);

impl Reassembler {
    /// Appends a `Fragment` frame. The first fragment allocates the whole payload.
    pub(crate) fn push_frame(&mut self, frame: &Frame) -> Result<(), FrameError> {
        if self.0.is_empty() {
            let following = usize::try_from(frame.correlation_id).unwrap_or(usize::MAX);
            self.0.reserve(frame.payload.len() + following.min(MAX_PAYLOAD_BYTES));
        }
        self.push(&frame.payload)
    }

    /// Appends a fragment, unless the total would exceed [`MAX_PAYLOAD_BYTES`].
    fn push(&mut self, fragment: &[u8]) -> Result<(), FrameError> {
        let bytes = self.0.len() + fragment.len();
        if bytes > MAX_PAYLOAD_BYTES {
            return Err(FrameError::PayloadTooLarge(bytes));
        }
        self.0.extend_from_slice(fragment);
        Ok(())
    }

    /// Appends the last piece and returns the complete payload.
    pub(crate) fn finish(&mut self, last: Bytes) -> Result<Bytes, FrameError> {
        if self.0.is_empty() {
            return Ok(last);
        }
        self.push(&last)?;
        Ok(std::mem::take(&mut self.0).freeze())
    }
}
