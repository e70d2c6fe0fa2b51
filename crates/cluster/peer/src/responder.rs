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

    /// Like [`send`](Self::send), but a large payload waits until the send queue is less than a
    /// quarter full. Use it where clients can request many such payloads: a link whose queue is full
    /// stops reading, which holds up all traffic with that peer.
    pub async fn send_paced(self, payload: Bytes) {
        let outbox = Arc::clone(&self.outbox);
        let _turn = outbox.pace(self.channel, payload.len()).await;
        self.send(payload);
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.sent {
            self.outbox.push_response(self.channel, self.correlation_id, None);
        }
    }
}
