//! The response handle of an incoming request.

use std::sync::Arc;

use bytes::Bytes;

use crate::outbox::Outbox;

/// Sends the response to one request. If it is dropped unused, the requester gets
/// [`RequestError::Dropped`](crate::links::RequestError::Dropped).
#[derive(Debug)]
pub struct Responder {
    outbox: Arc<Outbox>,
    channel: u8,
    correlation_id: u64,
    sent: bool,
}

impl Responder {
    pub(crate) fn new(outbox: Arc<Outbox>, channel: u8, correlation_id: u64) -> Self {
        Self { outbox, channel, correlation_id, sent: false }
    }

    /// Queues the response without blocking. It is lost if the connection breaks. A payload above
    /// [`MAX_PAYLOAD_BYTES`](crate::frame::MAX_PAYLOAD_BYTES) is treated as a dropped request.
    pub fn send(mut self, payload: Bytes) {
        self.sent = true;
        self.outbox.push_response(self.channel, self.correlation_id, Some(payload));
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.sent {
            self.outbox.push_response(self.channel, self.correlation_id, None);
        }
    }
}
