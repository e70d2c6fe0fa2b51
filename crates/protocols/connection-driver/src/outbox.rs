//! The output buffer of a connection, with marks that track when deliveries have been written.
//!
//! ```text
//!   written ────┬──────────┬─────────┬────── queued       (positions in the byte stream)
//!               │ mark: 3 of A       │ mark: 1 of B
//!               └ reported when `written` passes its end
//! ```

use std::collections::VecDeque;

use amqp_codec::output::{MAX_COPY_LEN, OutputBuffer};
use bytes::{Buf, BufMut, Bytes};
use client_api::request::{Delivery, WrittenDeliveries};
use model::message::Message;

use crate::websocket;

/// A mark stops growing at this size, so that the queue gets its credit back promptly.
const MAX_MARK_BYTES: u64 = 64 * 1024;

/// Output up to this size is worth copying when the client has stalled.
const MAX_COMPACT_BYTES: usize = 2 << 20;

/// The position in the output at which deliveries count as written.
#[derive(Debug)]
struct DeliveryMark {
    written: WrittenDeliveries,
    /// Encoded size, including framing.
    wire_bytes: u64,
    end: u64,
}

/// How the frames of a protocol are carried.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Framing {
    #[default]
    Stream,
    /// Each frame is one WebSocket message, which is text if that is allowed and possible.
    WebSocket { allows_text: bool },
}

/// Encoded frames waiting to be written to the client.
#[derive(Debug, Default)]
pub struct Outbox {
    output: OutputBuffer,
    pub(crate) framing: Framing,
    marks: VecDeque<DeliveryMark>,
    /// Positions of frame ends, about [`MAX_MARK_BYTES`] or one frame apart, for
    /// [`Outbox::discard`].
    frame_ends: VecDeque<u64>,
    /// Positions of large buffers, which are freed only when their last byte is written.
    large_buffers: VecDeque<std::ops::Range<u64>>,
    /// `written` at the last call of [`Outbox::compact_if_stalled`], and the end of its last copy.
    written_at_last_check: u64,
    compacted_up_to: u64,
    written: u64,
    marked_bytes: u64,
    frames: u64,
}

impl Outbox {
    /// Total bytes queued since the connection was accepted.
    #[inline]
    pub fn queued_total(&self) -> u64 {
        self.written + self.output.len() as u64
    }

    /// Total frames queued. The frames of one message count once.
    pub(crate) fn frames_total(&self) -> u64 {
        self.frames
    }

    pub fn is_empty(&self) -> bool {
        self.output.is_empty()
    }

    /// Buffered bytes that queue credit does not limit: replies, returns and confirms.
    #[inline]
    pub(crate) fn unmarked_len(&self) -> u64 {
        (self.output.len() as u64).saturating_sub(self.marked_bytes)
    }

    pub(crate) fn output(&self) -> &OutputBuffer {
        &self.output
    }

    pub(crate) fn is_websocket(&self) -> bool {
        self.framing != Framing::Stream
    }

    /// The buffer for one more frame, for a protocol that does not run over WebSocket.
    #[inline]
    pub fn next_frame(&mut self) -> &mut OutputBuffer {
        self.frames += 1;
        &mut self.output
    }

    /// Like [`Self::next_frame`], for bytes that are not counted as a frame.
    pub fn buffer(&mut self) -> &mut OutputBuffer {
        &mut self.output
    }

    /// Appends one frame.
    pub fn write_frame(&mut self, frame: &[u8]) {
        self.begin_frame(&[frame]);
        self.output.tail().extend_from_slice(frame);
    }

    /// Appends one frame that contains the body of `message`.
    pub fn write_message(&mut self, head: &[u8], message: &Message, trailer: &[u8]) {
        let (start, body) = (self.queued_total(), message.body());
        self.begin_frame(&[head, body, trailer]);
        self.output.tail().extend_from_slice(head);
        if body.len() <= MAX_COPY_LEN {
            self.output.tail().extend_from_slice(body);
        } else {
            self.output.push(message.body_bytes());
        }
        self.output.tail().extend_from_slice(trailer);
        self.record_frames(std::iter::once(self.queued_total() - start));
    }

    /// Appends one frame that contains a `part` of a message.
    pub fn write_part(&mut self, head: &[u8], part: Bytes) {
        let start = self.queued_total();
        self.begin_frame(&[head, &part]);
        self.output.tail().extend_from_slice(head);
        self.output.push(part);
        self.record_frames(std::iter::once(self.queued_total() - start));
    }

    fn begin_frame(&mut self, parts: &[&[u8]]) {
        self.frames += 1;
        if let Framing::WebSocket { allows_text } = self.framing {
            let is_text = allows_text && parts.iter().all(|part| str::from_utf8(part).is_ok());
            let length = parts.iter().map(|part| part.len()).sum();
            websocket::write_header(self.output.tail(), is_text, length);
        }
    }

    /// Records that the output since position `start` is `delivery`. Its queue sends more once that
    /// is written, so a delivery that is skipped must be marked too.
    #[inline]
    pub fn mark_delivery(&mut self, delivery: &Delivery, start: u64) {
        let Some(consumer) = delivery.consumer else { return };
        let (end, bytes) = (self.queued_total(), delivery.message.body().len() as u64);
        let wire_bytes = end - start;
        self.marked_bytes += wire_bytes;
        if let Some(mark) = self.marks.back_mut()
            && mark.written.consumer == consumer
            && mark.wire_bytes < MAX_MARK_BYTES
        {
            mark.written.count += 1;
            mark.written.bytes += bytes;
            mark.wire_bytes += wire_bytes;
            mark.end = end;
        } else {
            let written = WrittenDeliveries { consumer, queue: delivery.queue, count: 1, bytes };
            self.marks.push_back(DeliveryMark { written, wire_bytes, end });
        }
    }

    /// Records the lengths of the frames that carry the body that was queued last.
    #[inline]
    pub fn record_frames(&mut self, lengths: impl Iterator<Item = u64> + Clone) {
        let end = self.queued_total();
        if end - self.frame_ends.back().unwrap_or(&self.written) < MAX_MARK_BYTES {
            return;
        }
        let mut position = end - lengths.clone().sum::<u64>();
        self.large_buffers.push_back(position..end);
        for length in lengths {
            self.frame_ends.push_back(position);
            position += length;
        }
        self.frame_ends.push_back(end);
    }

    /// The memory that the output keeps alive, with the written part of the current body.
    pub(crate) fn retained_bytes(&self) -> u64 {
        let start = self.large_buffers.front().map_or(self.written, |buffer| buffer.start);
        self.queued_total() - start.min(self.written)
    }

    /// Copies the output if none of it was written since the last call. Bodies are slices of
    /// journal records or peer frames, which may be much larger.
    pub(crate) fn compact_if_stalled(&mut self) {
        let is_stalled =
            std::mem::replace(&mut self.written_at_last_check, self.written) == self.written;
        let (len, end) = (self.output.len(), self.queued_total());
        if is_stalled && self.compacted_up_to < end && (1..=MAX_COMPACT_BYTES).contains(&len) {
            let copy = std::mem::take(&mut self.output).copy_to_bytes(len);
            self.output.push(copy);
            self.compacted_up_to = end;
            self.large_buffers.clear();
            self.large_buffers.push_back(self.written..end);
        }
    }

    /// Frees the output behind a nearby frame end, so that an error frame can still follow.
    pub(crate) fn discard(&mut self) {
        let Some(end) = self.frame_ends.front() else { return };
        let keep = usize::try_from(end - self.written).unwrap_or(usize::MAX);
        let output = std::mem::take(&mut self.output);
        self.output.tail().put(output.take(keep));
        self.frame_ends.clear();
        self.large_buffers.clear();
        self.marks.clear();
        self.marked_bytes = 0;
    }

    /// Releases unused buffer capacity.
    pub(crate) fn trim(&mut self) {
        if self.output.is_empty() {
            self.output = OutputBuffer::new();
        }
        self.marks.shrink_to_fit();
        self.frame_ends.shrink_to_fit();
    }

    /// Consumes `count` written bytes and reports the deliveries that are now completely written.
    pub(crate) fn advance(&mut self, count: usize, report: &mut dyn FnMut(WrittenDeliveries)) {
        self.output.advance(count);
        self.written += count as u64;
        while self.large_buffers.pop_front_if(|buffer| buffer.end <= self.written).is_some() {}
        while self.frame_ends.pop_front_if(|end| *end < self.written).is_some() {}
        while let Some(mark) = self.marks.pop_front_if(|mark| mark.end <= self.written) {
            self.marked_bytes -= mark.wire_bytes;
            report(mark.written);
        }
    }
}
