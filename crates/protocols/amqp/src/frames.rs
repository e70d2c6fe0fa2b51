//! Writes AMQP frames to the outbox.

use amq_protocol::protocol::AMQPClass;
use amqp_codec::{content, frame, method};
use connection_driver::outbox::Outbox;
use model::message::Message;

pub(crate) trait Frames {
    fn write_method(&mut self, channel: u16, class: &AMQPClass);

    /// Records the body frames of the message that was written last.
    fn record_body(&mut self, message: &Message, frame_max: u32);
}

impl Frames for Outbox {
    fn write_method(&mut self, channel: u16, class: &AMQPClass) {
        method::write_method(self.next_frame().tail(), channel, class);
    }

    #[inline]
    fn record_body(&mut self, message: &Message, frame_max: u32) {
        let chunks = message.body().chunks(content::max_payload_len(frame_max));
        self.record_frames(chunks.map(|chunk| (chunk.len() + frame::OVERHEAD) as u64));
    }
}
