//! Selects messages by an ID or a header value.

use message::properties::{MessageExt as _, Properties};
use message::table;
use model::message::Message;
use serde::{Deserialize, Serialize};

/// Values that a message must all have, exactly. The default selects every message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct MessageSelector {
    /// The message ID, the correlation ID or the value of a header other than `BCC`. An integer
    /// equals its decimal text.
    pub term: Option<String>,
    /// Compares `term` only with the header of this name.
    pub header: Option<String>,
    /// The `message_id` property.
    pub message_id: Option<String>,
    /// The `correlation_id` property.
    pub correlation_id: Option<String>,
}

impl MessageSelector {
    /// Does not read the body.
    pub fn matches(&self, message: &Message) -> bool {
        self.matches_properties(&message.properties())
    }

    pub(crate) fn matches_properties(&self, properties: &Properties<'_>) -> bool {
        let Properties { message_id, correlation_id, headers, .. } = *properties;
        // A UUID of AMQP 1.0 is stored as a URN, but applications print it without the prefix.
        let is = |value: Option<&[u8]>, text: &str| {
            let uuid = value.and_then(|value| value.strip_prefix(b"urn:uuid:"));
            value == Some(text.as_bytes())
                || uuid.is_some_and(|it| it.eq_ignore_ascii_case(text.as_bytes()))
        };
        let has_term = |term: &str| {
            let header = self.header.as_deref();
            (header.is_none() && (is(message_id, term) || is(correlation_id, term)))
                || table::entries(headers.unwrap_or_default()).any(|(name, value)| {
                    name != b"BCC"
                        && header.is_none_or(|header| header.as_bytes() == name)
                        && is(value.as_key().as_deref(), term)
                })
        };
        self.message_id.as_ref().is_none_or(|id| is(message_id, id))
            && self.correlation_id.as_ref().is_none_or(|id| is(correlation_id, id))
            && self.term.as_deref().is_none_or(has_term)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn term_matches_ids_and_headers_but_not_bcc() {
        let properties = Properties {
            message_id: Some(b"m"),
            correlation_id: Some(b"urn:uuid:c"),
            headers: Some(b"\x01nI\0\0\0\x2a\x01sS\0\0\0\x02ab\x03BCCS\0\0\0\x01x"),
            ..Properties::default()
        };
        let message = Message::from_parts("", "key", &properties.encode(), b"body");
        for (selector, expected) in [
            (json!({}), true),
            (json!({"term": "m"}), true),
            (json!({"term": "c"}), true),
            (json!({"term": "42"}), true),
            (json!({"term": "ab", "header": "s"}), true),
            (json!({"message_id": "m", "correlation_id": "c"}), true),
            (json!({"term": "a"}), false),
            (json!({"term": "m", "header": "s"}), false),
            (json!({"term": "42", "header": "s"}), false),
            (json!({"term": "x"}), false),
            (json!({"term": "x", "header": "BCC"}), false),
            (json!({"message_id": "c"}), false),
            (json!({"term": "m", "correlation_id": "m"}), false),
        ] {
            let selector: MessageSelector = serde_json::from_value(selector).unwrap();
            assert_eq!(selector.matches(&message), expected, "{selector:?}");
        }
    }
}
