//! The form in which a consumer receives a stored message.

use amq_protocol_types::AMQPValue;
use model::message::Message;
use queue_core::settings::Settings;

use crate::{cc_bcc, dead_letter};

/// Strips `BCC`, and adds the [headers](Settings::count_headers) that count earlier deliveries.
#[inline]
pub fn prepare(message: Message, settings: &Settings, acquired: u32, failed: u32) -> Message {
    let headers = settings.count_headers(acquired, failed);
    headers.fold(cc_bcc::strip_bcc(message), |message, (name, count)| {
        dead_letter::with_header(&message, name, AMQPValue::LongLongInt(count.into()))
    })
}
