//! The output buffer of a connection, with marks that track when deliveries have been written.
//!
//! ```text
//!   written ────┬──────────┬─────────┬────── queued       (positions in the byte stream)
//!               │ mark: 3 of A       │ mark: 1 of B
//!               └ reported when `written` passes its end
//! ```

use std::collections::VecDeque;

use amq_protocol::protocol::AMQPClass;
use amqp_codec::deliver::{self, Deliver};
use amqp_codec::output::OutputBuffer;
use amqp_codec::{frame, method};
use bytes::{Buf, BufMut};
use client_api::request::{Delivery, WrittenDeliveries};
use model::id::ConsumerId;
use model::message::Message;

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

/// Encoded frames waiting to be written to the client.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    output: OutputBuffer,
    /// The negotiated frame size limit; 0 means unlimited.
    pub(crate) frame_max: u32,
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
    pub(crate) fn queued_total(&self) -> u64 {
        self.written + self.output.len() as u64
    }

    /// Total methods queued. Content frames are not counted separately.
    pub(crate) fn frames_total(&self) -> u64 {
        self.frames
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.output.is_empty()
    }

    /// Buffered bytes that queue credit does not limit: replies, returns and confirms.
    pub(crate) fn unmarked_len(&self) -> u64 {
        (self.output.len() as u64).saturating_sub(self.marked_bytes)
    }

    pub(crate) fn output(&self) -> &OutputBuffer {
        &self.output
    }

    pub(crate) fn write_method(&mut self, channel: u16, class: &AMQPClass) {
        self.frames += 1;
        method::write_method(self.output.tail(), channel, class);
    }

    pub(crate) fn write_raw(&mut self, bytes: &[u8]) {
        self.output.tail().extend_from_slice(bytes);
    }

    pub(crate) fn write_settlement(&mut self, channel: u16, confirm: amqp_codec::ack::Settlement) {
        self.frames += 1;
        amqp_codec::ack::write(self.output.tail(), channel, confirm);
    }

    pub(crate) fn write_deliver(
        &mut self,
        deliver: &Deliver<'_>,
        consumer: ConsumerId,
        delivery: &Delivery,
    ) {
        let &Delivery { channel, queue, ref message, .. } = delivery;
        self.frames += 1;
        let before = self.output.len();
        deliver::write_deliver(&mut self.output, channel, deliver, message, self.frame_max);
        self.record_frame_ends(message);
        let wire_bytes = (self.output.len() - before) as u64;
        let bytes = message.body().len() as u64;
        let end = self.queued_total();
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
            let written = WrittenDeliveries { consumer, queue, count: 1, bytes };
            self.marks.push_back(DeliveryMark { written, wire_bytes, end });
        }
    }

    pub(crate) fn write_get_ok(
        &mut self,
        channel: u16,
        tag: u64,
        remaining: u32,
        delivery: &Delivery,
    ) {
        let &Delivery { redelivered, ref message, .. } = delivery;
        self.frames += 1;
        let out = &mut self.output;
        deliver::write_get_ok(out, channel, tag, redelivered, remaining, message, self.frame_max);
        self.record_frame_ends(message);
    }

    pub(crate) fn write_return(&mut self, channel: u16, code: u16, text: &str, message: &Message) {
        self.frames += 1;
        deliver::write_return(&mut self.output, channel, code, text, message, self.frame_max);
        self.record_frame_ends(message);
    }

    /// Records frame ends of the message that was queued last.
    #[inline]
    fn record_frame_ends(&mut self, message: &Message) {
        let end = self.queued_total();
        if end - self.frame_ends.back().unwrap_or(&self.written) < MAX_MARK_BYTES {
            return;
        }
        let chunks = message.body().chunks(amqp_codec::content::max_payload_len(self.frame_max));
        let mut position = end - (message.body().len() + chunks.len() * frame::OVERHEAD) as u64;
        self.large_buffers.push_back(position..end);
        for chunk in chunks {
            self.frame_ends.push_back(position);
            position += (chunk.len() + frame::OVERHEAD) as u64;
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

    /// Frees the output behind a nearby frame end, so that `connection.close` can still follow.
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

    pub(crate) fn write_heartbeat(&mut self) {
        self.output.tail().extend_from_slice(&frame::HEARTBEAT);
    }

    /// Consumes `count` written bytes and reports the deliveries that are now completely written.
    pub(crate) fn advance(&mut self, count: usize, mut report: impl FnMut(WrittenDeliveries)) {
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
