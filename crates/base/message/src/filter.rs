//! Selects messages by their content, for browsing a queue and for watching traffic.

use memchr::memmem;
use model::message::Message;
use serde::{Deserialize, Serialize};

use crate::properties::MessageExt as _;
use crate::table::{self, Value};

/// The conditions that a message must all meet. The default matches every message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageFilter {
    /// A pattern with `*` and `#`, as in a topic binding.
    pub routing_key: Option<String>,
    /// The name of a header. `BCC` never matches, because consumers must not learn it.
    pub header: Option<String>,
    /// Text that the value of `header` contains, or one of its items or fields.
    pub header_value: Option<String>,
    /// Text that the body contains.
    pub body: Option<String>,
}

impl MessageFilter {
    /// Examines at most `max_body_bytes` of the body.
    pub fn matches(&self, message: &Message, max_body_bytes: usize) -> bool {
        let has_header = |name: &str| {
            let Some(value) = message.header(name).filter(|_| name != "BCC") else { return false };
            self.header_value
                .as_deref()
                .is_none_or(|text| message.check_properties().is_ok() && contains(value, text))
        };
        let body = &message.body()[..message.body().len().min(max_body_bytes)];
        self.routing_key.as_deref().is_none_or(|it| matches_topic(it, message.routing_key()))
            && self.header.as_deref().is_none_or(has_header)
            && self.body.as_ref().is_none_or(|text| memmem::find(body, text.as_bytes()).is_some())
    }
}

/// The recursion is bounded, because a valid table has at most [`table::MAX_DEPTH`] levels.
fn contains(value: Value<'_>, text: &str) -> bool {
    match value.tag {
        b'S' | b'x' => memmem::find(value.bytes, text.as_bytes()).is_some(),
        b'A' => value.items().into_iter().flatten().any(|item| contains(item, text)),
        b'F' => table::entries(value.bytes).any(|(_, field)| contains(field, text)),
        b'T' => contains(Value { tag: b'l', ..value }, text),
        _ => {
            let number = value.as_float().map(|number| number.to_string().into());
            value.as_text().or(number).is_some_and(|it| it.contains(text))
        }
    }
}

/// Matches like a binding of a topic exchange. Only the latest `#` ever has to take another word,
/// so the work is at most the product of the numbers of words.
fn matches_topic(pattern: &str, key: &str) -> bool {
    let [mut pattern, mut key] =
        [pattern, key].map(|it| it.split('.').take(if it.is_empty() { 0 } else { usize::MAX }));
    let mut after_hash = None;
    loop {
        let wanted = pattern.next();
        if wanted == Some("#") {
            after_hash = Some((pattern.clone(), key.clone()));
            continue;
        }
        match (wanted, key.next()) {
            (None, None) => return true,
            (Some(wanted), Some(word)) if wanted == "*" || wanted == word => {}
            _ => {
                let Some((rest, words)) = &mut after_hash else { return false };
                if words.next().is_none() {
                    return false;
                }
                (pattern, key) = (rest.clone(), words.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
