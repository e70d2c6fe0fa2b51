//! The form in which a consumer receives a stored message.

use message::properties::MessageExt as _;
use message::table::{self, Value};
use model::id::Seq;
use model::job::ERROR_HEADER;
use model::message::Message;
use queue_core::queue::Queue;

use crate::{cc_bcc, dead_letter};

/// Strips `BCC`, and adds the last error and the
/// [headers](queue_core::settings::Settings::count_headers) that count earlier deliveries.
#[inline]
pub fn prepare(message: Message, queue: &Queue, seq: Seq, acquired: u32, failed: u32) -> Message {
    let headers = queue.settings().count_headers(acquired, failed);
    let message = with_error(cc_bcc::strip_bcc(message), queue.last_error(seq));
    headers.fold(message, |message, (name, count)| {
        dead_letter::with_header(&message, name, count.into())
    })
}

/// Adds the number of failures to a redelivery over AMQP 1.0, which reports it for every type of queue.
/// Even 0 replaces what the publisher has sent.
pub fn with_failures(message: &Message, failed: u32) -> Message {
    dead_letter::with_header(message, "x-delivery-count", failed.into())
}

/// Adds the last error that a worker has reported, if there is one.
#[inline]
pub fn with_error(message: Message, error: Option<&str>) -> Message {
    let Some(error) = error else { return message };
    message.edit_headers(|it| table::set(it, ERROR_HEADER, Value::string(error.as_bytes())))
}
