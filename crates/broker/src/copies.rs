//! The headers `CC` and `BCC`: keys that route a message besides its routing key.
//!
//! A message that waits in a queue keeps its `BCC`, for when it is dead-lettered it goes by all the
//! keys that it was published with. Whoever gets it does not see that header: [`hide`] takes it out.
//!
//! Once a queue has sent the message on with a key of its own (`x-dead-letter-routing-key`), that one
//! has replaced them all. `CC` stays for consumers to see; that it counts no more is said by a `BCC`
//! that is `false`, which no publisher can write: theirs is a list or is refused.

use amq_protocol_types::AMQPValue;
use model::message::Message;
use wire::properties::Properties;
use wire::table::{self, Value};

use crate::death;

const CARBON: &str = "CC";
const BLIND: &str = "BCC";

/// The further keys of a message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Copies {
    /// Those that consumers may see.
    pub(crate) carbon: Vec<String>,
    /// Those that they may not.
    pub(crate) blind: Vec<String>,
}

impl Copies {
    /// Reads them from the headers of a message that lies in a queue.
    pub(crate) fn of(headers: &[u8]) -> Self {
        match table::get(headers, BLIND) {
            Some(Value { tag: b't', .. }) => Self::default(),
            blind => Self { carbon: strings(table::get(headers, CARBON)), blind: strings(blind) },
        }
    }
}

/// Notes in the headers of a dead message that a queue's own key has replaced all that it had.
pub(crate) fn replace(headers: &mut Vec<u8>) {
    *headers = table::without(headers, BLIND);
    if table::get(headers, CARBON).is_some() {
        death::put(headers, BLIND, AMQPValue::Boolean(false));
    }
}

/// The message as clients see it.
pub(crate) fn hide(message: Message) -> Message {
    let headers = Properties::headers_of(message.properties());
    if headers.is_none_or(|headers| table::get(headers, BLIND).is_none()) {
        return message;
    }
    let properties = Properties::scan(message.properties()).unwrap_or_default();
    let headers = properties.headers.map(|headers| table::without(headers, BLIND));
    let shown = Properties { headers: headers.as_deref(), ..properties };
    message.with_properties(&shown.encode())
}

/// The texts in a header; anything else in it counts for nothing.
fn strings(value: Option<Value<'_>>) -> Vec<String> {
    let items = value.and_then(|value| value.items()).into_iter().flatten();
    items.filter_map(|item| String::from_utf8(item.string()?.to_vec()).ok()).collect()
}
