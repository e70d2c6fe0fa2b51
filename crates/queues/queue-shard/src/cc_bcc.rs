//! The `CC` and `BCC` headers, which give a message additional routing keys.
//!
//! A queued message keeps its `BCC` header, because dead-lettering routes by all original keys.
//! [`strip_bcc`] removes the header before delivery.
//!
//! A queue's `x-dead-letter-routing-key` overrides all keys. `CC` then stays visible to consumers,
//! and `BCC` is set to `false` to mark that `CC` no longer routes. Publishers cannot forge this
//! marker, because a `BCC` that is not an array is refused.

use message::properties::MessageExt as _;
use message::table::{self, Value};
use model::message::Message;

const CC_HEADER: &str = "CC";
const BCC_HEADER: &str = "BCC";

/// The routing keys in the `CC` and `BCC` headers of a message.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExtraRoutingKeys {
    pub cc: Vec<String>,
    pub(crate) bcc: Vec<String>,
}

impl ExtraRoutingKeys {
    /// Reads the keys from the encoded headers of a queued message. Overridden keys are omitted.
    pub fn from_headers(headers: &[u8]) -> Self {
        match table::get(headers, BCC_HEADER) {
            Some(Value { tag: b't', .. }) => Self::default(),
            bcc => {
                Self { cc: string_items(table::get(headers, CC_HEADER)), bcc: string_items(bcc) }
            }
        }
    }
}

/// Records in the headers that a dead-letter routing key has overridden the original keys.
pub(crate) fn mark_overridden(headers: &mut Vec<u8>) {
    table::remove(headers, BCC_HEADER);
    if table::get(headers, CC_HEADER).is_some() {
        table::append(headers, BCC_HEADER, Value { tag: b't', bytes: &[0] });
    }
}

/// Removes the `BCC` header, which clients must not see.
pub fn strip_bcc(message: Message) -> Message {
    if message.header(BCC_HEADER).is_none() {
        return message;
    }
    message.edit_headers(|headers| table::remove(headers, BCC_HEADER))
}

/// Returns the UTF-8 strings of an array, ignoring other items.
fn string_items(value: Option<Value<'_>>) -> Vec<String> {
    let items = value.and_then(|value| value.items()).into_iter().flatten();
    items.filter_map(|item| String::from_utf8(item.as_string()?.to_vec()).ok()).collect()
}
