//! Prepares dead letters for a move or a replay.

use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use model::message::Message;

use super::{MOVED_FIELD, counts_towards_cycle, death_entries};

/// Where a dead letter came from, according to its most recent `x-death` entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin<'a> {
    pub queue: &'a str,
    pub exchange: &'a str,
    pub routing_key: &'a str,
    pub reason: &'a str,
}

/// Returns `None` unless the broker has dead-lettered the message. An `x-death` header from a
/// publisher would otherwise choose the queue that a replay writes to.
pub fn origin(message: &Message) -> Option<Origin<'_>> {
    let headers = message.headers()?;
    let entry = death_entries(headers).next().filter(|_| message.is_dead_lettered())?;
    Some(Origin {
        queue: short_string(table::get(entry, "queue")?)?,
        exchange: short_string(table::get(entry, "exchange")?)?,
        routing_key: short_string(table::get(entry, "routing-keys")?.items()?.next()?)?,
        reason: short_string(table::get(entry, "reason")?)?,
    })
}

fn short_string(value: Value<'_>) -> Option<&str> {
    std::str::from_utf8(value.as_string()?).ok().filter(|text| text.len() <= 255)
}

/// Copies a message for another queue, with the exchange and routing key of `origin` if given.
///
/// The deaths so far are excluded from cycle detection. The message would otherwise be dropped
/// when it next dies on its way to a queue that it had left before the move.
pub fn moved_copy(message: &Message, origin: Option<Origin<'_>>) -> Message {
    let (exchange, key) = match origin {
        Some(origin) => (origin.exchange, origin.routing_key),
        None => (message.exchange(), message.routing_key()),
    };
    if !message.is_dead_lettered() {
        return Message::from_parts(exchange, key, message.encoded_properties(), message.body());
    }
    let properties = message.properties();
    let old_headers = properties.headers.unwrap_or_default();
    let counted =
        death_entries(old_headers).take_while(|entry| counts_towards_cycle(entry)).count();
    let mut entries = Vec::new();
    for (index, entry) in death_entries(old_headers).enumerate() {
        let mut entry = entry.to_vec();
        if index < counted {
            table::append(&mut entry, MOVED_FIELD, Value { tag: b't', bytes: &[1] });
        }
        table::put_value(&mut entries, Value { tag: b'F', bytes: &entry });
    }
    let mut headers = old_headers.to_vec();
    table::set(&mut headers, "x-death", Value { tag: b'A', bytes: &entries });
    let properties = Properties { headers: Some(&headers), ..properties }.encode();
    Message::from_parts(exchange, key, &properties, message.body()).mark_dead_lettered()
}
