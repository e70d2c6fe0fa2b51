//! What a message that was published over AMQP 1.0 has beyond the stored fields.

use std::borrow::Cow;

use model::message::Message;

use crate::properties::{MessageExt as _, Properties};

/// How the names start of the headers with the original sections.
pub const SAVED_PREFIX: &str = "x-amqp-1.0-";
/// The `type` of a stored message whose body consists of encoded sections.
pub const ENCODED_BODY: &[u8] = b"amqp-1.0";

/// Replaces a body that is one encoded string or binary with its content, for readers that never pass
/// it back to AMQP 1.0. Most clients send text in this form.
#[inline]
pub fn unwrap_body(message: &Message) -> Cow<'_, Message> {
    let content = message.body().strip_prefix(b"\x00\x53\x77").and_then(content_of);
    let plain = content.and_then(|content| {
        let mut properties: Properties<'_> = message.properties();
        properties.kind.take_if(|kind| *kind == ENCODED_BODY)?;
        let (exchange, routing_key) = message.raw_route();
        Some(Message::from_raw_parts(exchange, routing_key, &properties.encode(), content))
    });
    plain.map_or(Cow::Borrowed(message), Cow::Owned)
}

fn content_of(value: &[u8]) -> Option<&[u8]> {
    match value {
        [0xa0 | 0xa1, length, rest @ ..] => rest.get(..usize::from(*length)),
        [0xb0 | 0xb1, rest @ ..] => {
            let (length, rest) = rest.split_first_chunk()?;
            rest.get(..u32::from_be_bytes(*length) as usize)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_encoded_string_or_binary_is_unwrapped() {
        for (kind, body, expected) in [
            ("amqp-1.0", &b"\0\x53\x77\xa1\x02hi"[..], Some(&b"hi"[..])),
            ("amqp-1.0", b"\0\x53\x77\xb0\0\0\0\x01\xff\0\x53\x78\x40", Some(b"\xff")),
            ("amqp-1.0", b"\0\x53\x77\xa1\x03hi", None),
            ("amqp-1.0", b"\0\x53\x77\x41", None),
            ("order", b"\0\x53\x77\xa1\x02hi", None),
        ] {
            let properties = Properties { kind: Some(kind.as_bytes()), ..Properties::default() };
            let message = Message::from_parts("x", "k", &properties.encode(), body);
            let plain = unwrap_body(&message);
            assert_eq!((plain.body(), plain.route()), (expected.unwrap_or(body), message.route()));
            assert_eq!(plain.properties().kind.is_none(), expected.is_some());
        }
    }
}
