//! Dead-lettering as far as the message is concerned: its headers and the rule against cycles.
//!
//! `x-death` is an array of tables, newest first, one for each pair of queue and reason; see the
//! dead-letter exchange guide of RabbitMQ, whose rules these are. What a client wrote into that
//! header counts for nothing: [`Message::is_dead_lettered`] tells the two apart.
//!
//! Headers are edited in their encoded form, because a parsed table does not keep its field order.

use amq_protocol_types::{AMQPValue, FieldArray, FieldTable};
use model::message::Message;
use queue::effect::Reason;
use wire::properties::Properties;
use wire::table::{self, Value};

use crate::copies::{self, Copies};

/// The length that stands before an encoded table.
const TABLE_LEN: usize = 4;

/// One death.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Death<'a> {
    /// The queue that gave the message up.
    pub(crate) queue: &'a str,
    pub(crate) reason: Reason,
    /// Seconds since the Unix epoch.
    pub(crate) time: u64,
    /// The queue's dead-letter routing key, if it has one.
    pub(crate) routing_key: Option<&'a str>,
}

/// What a dead message becomes.
#[derive(Debug)]
pub(crate) struct DeadLetter {
    /// Published to the dead-letter exchange.
    pub(crate) message: Message,
    /// The keys that it is routed with: all that it was published with, or the queue's.
    pub(crate) routing_keys: Vec<String>,
}

/// Writes the death into the message's headers and readies it for `exchange`.
pub(crate) fn dead_letter(message: &Message, exchange: &str, death: Death<'_>) -> DeadLetter {
    let properties = Properties::scan(message.properties()).unwrap_or_default();
    let old = properties.headers.unwrap_or_default();
    let copies = Copies::of(old);

    let mut keys_before = vec![message.routing_key().to_owned()];
    keys_before.extend(copies.carbon);
    let routing_keys = match death.routing_key {
        Some(key) => vec![key.to_owned()],
        None => keys_before.iter().cloned().chain(copies.blind).collect(),
    };

    let earlier = || deaths(old).filter(|_| message.is_dead_lettered());
    let newest = match earlier().find(|entry| is_of(entry, death)) {
        Some(entry) => repeated_entry(entry),
        None => first_entry(message, &keys_before, &properties, death),
    };
    let mut entries = Vec::new();
    for entry in [&newest[..]].into_iter().chain(earlier().filter(|entry| !is_of(entry, death))) {
        put_nested(&mut entries, b'F', entry);
    }

    let mut headers = table::without(old, "x-death");
    if death.routing_key.is_some() {
        copies::replace(&mut headers);
    }
    headers.extend_from_slice(b"\x07x-death");
    put_nested(&mut headers, b'A', &entries);
    let summary =
        [("exchange", message.exchange()), ("queue", death.queue), ("reason", death.reason.name())];
    let is_first = !message.is_dead_lettered();
    for which in is_first.then_some("first").into_iter().chain(["last"]) {
        for (name, value) in summary {
            set(&mut headers, &format!("x-{which}-death-{name}"), text(value));
        }
    }

    let properties = Properties { expiration: None, headers: Some(&headers), ..properties };
    let key = routing_keys.first().map_or("", String::as_str);
    let (exchange, key) = (short(exchange), short(key));
    let message = Message::from_parts(exchange, key, &properties.encode(), message.body());
    DeadLetter { message: message.dead_lettered(), routing_keys }
}

/// The beginning that fits into a route: arguments and policies may name an exchange and a key with
/// longer texts than AMQP has for them.
fn short(text: &str) -> &str {
    text.get(..text.floor_char_boundary(255)).unwrap_or_default()
}

/// Whether a dead letter must not go to `queue` again: it has been there, and since then only the
/// broker has moved it. A rejection in between means that a client wants the loop.
pub(crate) fn is_cycle(dead: &Message, queue: &str) -> bool {
    deaths(Properties::headers_of(dead.properties()).unwrap_or_default())
        .take_while(|entry| long_text(entry, "reason") != b"rejected")
        .any(|entry| long_text(entry, "queue") == queue.as_bytes())
}

/// A new `x-death` entry, with its fields in RabbitMQ's order.
fn first_entry(
    message: &Message,
    keys: &[String],
    properties: &Properties<'_>,
    death: Death<'_>,
) -> Vec<u8> {
    let mut entry = Vec::new();
    if let Some(expiration) = properties.expiration {
        put(&mut entry, "original-expiration", AMQPValue::LongString(expiration.to_vec().into()));
    }
    put(&mut entry, "count", AMQPValue::LongLongInt(1));
    put(&mut entry, "reason", text(death.reason.name()));
    put(&mut entry, "queue", text(death.queue));
    put(&mut entry, "time", AMQPValue::Timestamp(death.time));
    put(&mut entry, "exchange", text(message.exchange()));
    let keys: Vec<AMQPValue> = keys.iter().map(|key| text(key)).collect();
    put(&mut entry, "routing-keys", AMQPValue::FieldArray(FieldArray::from(keys)));
    entry
}

/// The same entry with its count incremented.
fn repeated_entry(entry: &[u8]) -> Vec<u8> {
    let count = table::get(entry, "count").and_then(|count| count.integer()).unwrap_or_default();
    let from_count = table::without(entry, "original-expiration");
    let mut repeated = entry[..entry.len() - from_count.len()].to_vec();
    put(&mut repeated, "count", AMQPValue::LongLongInt(count.saturating_add(1)));
    repeated.extend(table::without(&from_count, "count"));
    repeated
}

fn is_of(entry: &[u8], death: Death<'_>) -> bool {
    long_text(entry, "queue") == death.queue.as_bytes()
        && long_text(entry, "reason") == death.reason.name().as_bytes()
}

fn long_text<'a>(fields: &'a [u8], name: &str) -> &'a [u8] {
    table::get(fields, name).and_then(|value| value.string()).unwrap_or_default()
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.as_bytes().to_vec().into())
}

/// The encoded entries of `x-death`, newest first.
fn deaths(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    let items = table::get(headers, "x-death").and_then(|value| value.items());
    items.into_iter().flatten().filter_map(|Value { tag, bytes }| (tag == b'F').then_some(bytes))
}

/// Appends a field to an encoded table.
pub(crate) fn put(fields: &mut Vec<u8>, name: &str, value: AMQPValue) {
    let mut field = FieldTable::default();
    field.insert(name.into(), value);
    fields.extend_from_slice(&table::encode(&field)[TABLE_LEN..]);
}

/// Like [`put`], but first removes any field of that name.
fn set(fields: &mut Vec<u8>, name: &str, value: AMQPValue) {
    *fields = table::without(fields, name);
    put(fields, name, value);
}

/// Appends an encoded table (`F`) or array (`A`) as a value.
fn put_nested(out: &mut Vec<u8>, tag: u8, content: &[u8]) {
    out.push(tag);
    out.extend(
        u32::try_from(content.len()).expect("a message is smaller than 4 GiB").to_be_bytes(),
    );
    out.extend_from_slice(content);
}

/// The same message with a header set.
pub(crate) fn with_header(message: &Message, name: &str, value: AMQPValue) -> Message {
    let properties = Properties::scan(message.properties()).unwrap_or_default();
    let mut headers = table::without(properties.headers.unwrap_or_default(), name);
    put(&mut headers, name, value);
    message.with_properties(&Properties { headers: Some(&headers), ..properties }.encode())
}

#[cfg(test)]
mod tests;
