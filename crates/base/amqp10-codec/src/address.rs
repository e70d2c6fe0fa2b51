//! The percent-encoding of names in addresses.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode};

pub const QUEUE_PREFIX: &str = "/queues/";
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub fn encode(name: &[u8]) -> PercentEncode<'_> {
    percent_encoding::percent_encode(name, RESERVED)
}

/// Decodes one segment of a path. Returns `None` if it is not a name of at most 255 bytes.
pub fn decode(segment: &str) -> Option<Cow<'_, str>> {
    let name = percent_encoding::percent_decode_str(segment).decode_utf8().ok()?;
    (!segment.contains('/') && name.len() <= 255).then_some(name)
}

pub fn of_queue(name: &[u8]) -> String {
    format!("{QUEUE_PREFIX}{}", encode(name))
}

/// Whether a stored `reply_to` is an address already, as a client of STOMP gives it.
pub fn is_path(text: &[u8]) -> bool {
    [QUEUE_PREFIX, "/queue/", "/amq/queue/", "/topic/", "/exchange/", "/exchanges/"]
        .iter()
        .any(|prefix| text.starts_with(prefix.as_bytes()))
}
