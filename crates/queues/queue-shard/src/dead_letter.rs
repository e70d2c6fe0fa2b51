//! Builds dead letters: the `x-death` headers and cycle detection.
//!
//! `x-death` is an array of tables, newest first, with one entry per queue and reason. The rules
//! follow RabbitMQ's dead-letter exchange guide. An `x-death` header supplied by a client is
//! ignored; [`Message::is_dead_lettered`] identifies headers written by the broker.
//!
//! Headers are edited in encoded form, because a parsed table does not keep its field order.

pub mod replay;

use message::delay::{DELAY_HEADER, DelayRequest, ID_HEADER};
use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use model::message::Message;
use queue_core::effect::DeadLetterReason;

use crate::cc_bcc::{self, ExtraRoutingKeys};

/// The exchange, queue and reason of the first and of the last death.
const SUMMARIES: [[&str; 3]; 2] = [
    ["x-first-death-exchange", "x-first-death-queue", "x-first-death-reason"],
    ["x-last-death-exchange", "x-last-death-queue", "x-last-death-reason"],
];

/// The field that marks an `x-death` entry as older than the message's last move.
const MOVED_FIELD: &str = "moved";

/// The number of routing keys that an `x-death` entry records. Without a limit, a message would grow
/// by its whole `CC` header in every queue in which it dies.
const MAX_RECORDED_KEYS: usize = 16;

/// Where, why and when a message was dead-lettered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeathInfo<'a> {
    /// Name of the source queue.
    pub(crate) queue: &'a str,
    pub(crate) reason: DeadLetterReason,
    /// Seconds since the Unix epoch.
    pub(crate) time: u64,
    /// The queue's dead-letter routing key, if it has one.
    pub(crate) routing_key: Option<&'a str>,
}

/// A message prepared for publishing to a dead-letter exchange.
#[derive(Debug)]
pub struct DeadLetter {
    pub message: Message,
    /// The queue's dead-letter routing key if set, otherwise all original keys.
    pub routing_keys: Vec<String>,
}

/// Records `death` in the headers, removes the expiration and addresses the message to `exchange`.
pub(crate) fn build_dead_letter(
    message: &Message,
    exchange: &str,
    death: DeathInfo<'_>,
) -> DeadLetter {
    let properties = message.properties();
    let old_headers = properties.headers.unwrap_or_default();
    let extra_keys = ExtraRoutingKeys::from_headers(old_headers);

    let mut original_keys = vec![message.routing_key().to_owned()];
    original_keys.extend(extra_keys.cc);
    let routing_keys = match death.routing_key {
        Some(key) => vec![key.to_owned()],
        None => original_keys.iter().cloned().chain(extra_keys.bcc).collect(),
    };

    let earlier = || death_entries(if message.is_dead_lettered() { old_headers } else { &[] });
    let newest = match earlier().find(|entry| matches_death(entry, death)) {
        Some(entry) => increment_count(&table::without_key(entry, MOVED_FIELD)),
        None => new_entry(message, &original_keys, &properties, death),
    };
    let mut entries = Vec::with_capacity(2 * newest.len());
    table::put_value(&mut entries, Value { tag: b'F', bytes: &newest });
    for entry in earlier().filter(|entry| !matches_death(entry, death)) {
        table::put_value(&mut entries, Value { tag: b'F', bytes: entry });
    }

    let summaries = &SUMMARIES[usize::from(message.is_dead_lettered())..];
    let is_replaced = |key: &[u8]| {
        key == b"x-death" || summaries.as_flattened().iter().any(|name| name.as_bytes() == key)
    };
    let mut headers = table::without(old_headers, is_replaced);
    headers.reserve(4 * newest.len());
    if death.routing_key.is_some() {
        cc_bcc::mark_overridden(&mut headers);
    }
    table::append(&mut headers, "x-death", Value { tag: b'A', bytes: &entries });
    let values = [message.exchange(), death.queue, death.reason.name()];
    for (name, value) in summaries.as_flattened().iter().zip(values.iter().cycle()) {
        table::append(&mut headers, name, Value::string(value.as_bytes()));
    }

    let properties = Properties { expiration: None, headers: Some(&headers), ..properties };
    let key = routing_keys.first().map_or("", String::as_str);
    let (exchange, key) = (truncate_short_string(exchange), truncate_short_string(key));
    let message = Message::from_parts(exchange, key, &properties.encode(), message.body());
    DeadLetter { message: message.mark_dead_lettered(), routing_keys }
}

/// Prepares a due message of a delay queue for routing. Its delay is negated, which also keeps
/// delayed exchanges from holding it again. Its ID is removed, because a consumer that publishes it
/// with a new delay would otherwise replace another pending message.
pub(crate) fn build_due_message(message: &Message) -> DeadLetter {
    let headers = message.headers().unwrap_or_default();
    let ExtraRoutingKeys { cc, bcc } = ExtraRoutingKeys::from_headers(headers);
    let routing_keys =
        [message.routing_key().to_owned()].into_iter().chain(cc).chain(bcc).collect();
    let Some(DelayRequest::Schedule { delay, .. }) = DelayRequest::parse(headers) else {
        return DeadLetter { message: message.detach(), routing_keys };
    };
    let negated = -delay.0.cast_signed();
    let message = message.edit_headers(|headers| {
        table::remove(headers, ID_HEADER);
        // Older versions of Spring AMQP read the header only as a 32-bit integer.
        match i32::try_from(negated).map(i32::to_be_bytes) {
            Ok(bytes) => table::set(headers, DELAY_HEADER, Value { tag: b'I', bytes: &bytes }),
            Err(_) => table::set_integer(headers, DELAY_HEADER, negated),
        }
    });
    DeadLetter { message, routing_keys }
}

/// Truncates to the 255 bytes of an AMQP short string. Arguments and policies can contain longer
/// exchange names and routing keys.
fn truncate_short_string(text: &str) -> &str {
    text.get(..text.floor_char_boundary(255)).unwrap_or_default()
}

/// Whether routing a dead letter to `queue` would form a cycle: that queue has dead-lettered the
/// message before, with no rejection or move since. A loop that includes either is driven by a
/// client and is allowed.
pub(crate) fn is_cycle(message: &Message, queue: &str) -> bool {
    death_entries(message.headers().unwrap_or_default())
        .take_while(|entry| counts_towards_cycle(entry))
        .any(|entry| string_field(entry, "queue") == queue.as_bytes())
}

/// Whether `x-death` names `queue`.
pub(crate) fn has_died_in(message: &Message, queue: &str) -> bool {
    death_entries(message.headers().unwrap_or_default())
        .any(|entry| string_field(entry, "queue") == queue.as_bytes())
}

/// Whether a dead letter has only expired, once in each queue and without a move, as it does in the
/// queues with which libraries delay messages.
pub(crate) fn has_only_waited(message: &Message) -> bool {
    death_entries(message.headers().unwrap_or_default()).all(|entry| {
        let count = table::get(entry, "count").and_then(|count| count.as_integer());
        string_field(entry, "reason") == b"expired"
            && count == Some(1)
            && counts_towards_cycle(entry)
    })
}

/// The size of the entries in the `x-death` header.
pub(crate) fn death_bytes(message: &Message) -> usize {
    death_entries(message.headers().unwrap_or_default()).map(<[u8]>::len).sum()
}

/// Whether cycle detection considers an `x-death` entry, and continues with the older ones.
fn counts_towards_cycle(entry: &[u8]) -> bool {
    string_field(entry, "reason") != b"rejected" && table::get(entry, MOVED_FIELD).is_none()
}

/// A new `x-death` entry, with its fields in RabbitMQ's order.
fn new_entry(
    message: &Message,
    keys: &[String],
    properties: &Properties<'_>,
    death: DeathInfo<'_>,
) -> Vec<u8> {
    let mut entry = Vec::with_capacity(192);
    if let Some(expiration) = properties.expiration {
        table::append(&mut entry, "original-expiration", Value::string(expiration));
    }
    table::set_integer(&mut entry, "count", 1);
    table::append(&mut entry, "reason", Value::string(death.reason.name().as_bytes()));
    table::append(&mut entry, "queue", Value::string(death.queue.as_bytes()));
    table::append(&mut entry, "time", Value { tag: b'T', bytes: &death.time.to_be_bytes() });
    table::append(&mut entry, "exchange", Value::string(message.exchange().as_bytes()));
    // The keys in `CC` are long strings, but no binding key has more than 255 bytes.
    let mut items = Vec::with_capacity(64);
    for key in keys.iter().take(MAX_RECORDED_KEYS) {
        table::put_value(&mut items, Value::string(truncate_short_string(key).as_bytes()));
    }
    table::append(&mut entry, "routing-keys", Value { tag: b'A', bytes: &items });
    entry
}

/// Returns a copy of an `x-death` entry with its count incremented.
fn increment_count(entry: &[u8]) -> Vec<u8> {
    let count = table::get(entry, "count").and_then(|count| count.as_integer()).unwrap_or_default();
    let from_count = table::without_key(entry, "original-expiration");
    let mut repeated = entry[..entry.len() - from_count.len()].to_vec();
    table::set_integer(&mut repeated, "count", count.saturating_add(1));
    repeated.extend(table::without_key(&from_count, "count"));
    repeated
}

fn matches_death(entry: &[u8], death: DeathInfo<'_>) -> bool {
    string_field(entry, "queue") == death.queue.as_bytes()
        && string_field(entry, "reason") == death.reason.name().as_bytes()
}

fn string_field<'a>(fields: &'a [u8], name: &str) -> &'a [u8] {
    table::get(fields, name).and_then(|value| value.as_string()).unwrap_or_default()
}

/// The encoded entries of `x-death`, newest first.
fn death_entries(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    let items = table::get(headers, "x-death").and_then(|value| value.items());
    items.into_iter().flatten().filter_map(|Value { tag, bytes }| (tag == b'F').then_some(bytes))
}

/// Returns a copy of the message with an integer header added or replaced.
pub fn with_header(message: &Message, name: &str, value: i64) -> Message {
    message.edit_headers(|headers| table::set_integer(headers, name, value))
}

#[cfg(test)]
mod tests;
