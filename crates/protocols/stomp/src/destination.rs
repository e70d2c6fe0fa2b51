//! Destinations, and the queues that they declare.

use amq_protocol_types::{AMQPValue, FieldTable};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use client_api::request::{QueueDeclare, STOMP_SUBSCRIPTION_PREFIX};
use connection_driver::protocol::CHANNEL;
use md5::{Digest as _, Md5};
use percent_encoding::percent_decode_str;

use crate::frame::{Failure, Frame};

pub(crate) const TEMP_QUEUE_PREFIX: &str = "/temp-queue/";
pub(crate) const REPLY_QUEUE_PREFIX: &str = "/reply-queue/";

/// How a header becomes an argument.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ArgumentType {
    Text,
    Integer,
    Boolean,
    /// Values separated by commas.
    List,
    /// `first`, `last`, `next`, `offset=N` or `timestamp=SECONDS`.
    StreamOffset,
}

const QUEUE_ARGUMENTS: [(&str, ArgumentType); 11] = [
    ("x-dead-letter-exchange", ArgumentType::Text),
    ("x-dead-letter-routing-key", ArgumentType::Text),
    ("x-expires", ArgumentType::Integer),
    ("x-max-age", ArgumentType::Text),
    ("x-max-length", ArgumentType::Integer),
    ("x-max-length-bytes", ArgumentType::Integer),
    ("x-max-priority", ArgumentType::Integer),
    ("x-message-ttl", ArgumentType::Integer),
    ("x-queue-type", ArgumentType::Text),
    ("x-stream-filter-size-bytes", ArgumentType::Integer),
    ("x-stream-max-segment-size-bytes", ArgumentType::Integer),
];

pub(crate) const CONSUMER_ARGUMENTS: [(&str, ArgumentType); 4] = [
    ("x-priority", ArgumentType::Integer),
    ("x-stream-filter", ArgumentType::List),
    ("x-stream-match-unfiltered", ArgumentType::Boolean),
    ("x-stream-offset", ArgumentType::StreamOffset),
];

/// A parsed `destination` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// `/queue/NAME` or a bare name: a queue that is declared if it does not exist.
    Queue(String),
    /// `/amq/queue/NAME` or `/reply-queue/NAME`.
    ExistingQueue(String),
    /// `/exchange/NAME[/KEY]` or `/topic/KEY`.
    Exchange { exchange: String, key: String },
}

impl Destination {
    pub(crate) fn of(frame: &Frame<'_>, topic_exchange: &str) -> Result<Self, Failure> {
        let text = frame.required("destination")?;
        let invalid = |detail| Failure::new("Invalid destination", detail);
        let Some(path) = text.strip_prefix('/') else {
            return name(text)
                .map(Self::Queue)
                .ok_or_else(|| invalid(format!("'{text}' is not a valid queue name\n")));
        };
        let (kind, rest) = match path.strip_prefix("amq/queue/") {
            Some(rest) => ("amq/queue", rest),
            None => path.split_once('/').unwrap_or((path, "")),
        };
        let exchange = |exchange, key| Some(Self::Exchange { exchange, key: segment(key)? });
        let destination = match kind {
            "queue" => segment(rest).as_deref().and_then(name).map(Self::Queue),
            "amq/queue" => segment(rest).as_deref().and_then(name).map(Self::ExistingQueue),
            "reply-queue" if frame.command == "SEND" => name(rest).map(Self::ExistingQueue),
            "topic" => name(rest).and_then(|_| exchange(topic_exchange.to_owned(), rest)),
            "exchange" => {
                let (source, key) = rest.split_once('/').unwrap_or((rest, ""));
                segment(source)
                    .filter(|_| !rest.is_empty())
                    .and_then(|source| exchange(source, key))
            }
            "temp-queue" | "reply-queue" => {
                let command = frame.command;
                return Err(invalid(format!(
                    "'{text}' is not a valid destination for '{command}'\n"
                )));
            }
            _ => {
                return Err(Failure::new(
                    "Unknown destination",
                    format!(
                        "'{text}' is not a valid destination.\nValid destination types are: /temp-queue, \
                     /exchange, /topic, /queue, /amq/queue, /reply-queue/.\n"
                    ),
                ));
            }
        };
        destination.ok_or_else(|| invalid(format!("'/{rest}' is not a valid {kind} destination\n")))
    }
}

/// The `destination` of a delivery, which follows from the route of the message.
pub(crate) fn of_route(exchange: &str, key: &str, topic_exchange: &str) -> String {
    let escape = |name: &str| name.replace('%', "%25").replace('/', "%2F");
    match (exchange, key) {
        ("", _) => format!("/queue/{}", escape(key)),
        _ if exchange == topic_exchange => format!("/topic/{}", escape(key)),
        (_, "") => format!("/exchange/{}", escape(exchange)),
        _ => format!("/exchange/{}/{}", escape(exchange), escape(key)),
    }
}

/// Checks the name of a queue. AMQP clients could not address one with a line break.
pub(crate) fn name(text: &str) -> Option<String> {
    ((1..=255).contains(&text.len()) && !text.contains(['\r', '\n'])).then(|| text.to_owned())
}

fn segment(text: &str) -> Option<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    (!text.contains('/') && decoded.len() <= 255).then(|| decoded.into_owned())
}

/// Whether a subscription is to outlive its connection, if the frame says so.
pub(crate) fn durability(frame: &Frame<'_>) -> Result<Option<bool>, Failure> {
    // On `SEND`, `persistent` describes the message.
    let persistent = if frame.command == "SEND" { None } else { frame.value("persistent")? };
    Ok(frame.value("durable")?.or(persistent))
}

/// The declaration of `queue`, which a `/queue/` destination names if `is_shared`.
pub(crate) fn declaration(
    frame: &Frame<'_>,
    queue: String,
    is_shared: bool,
) -> Result<QueueDeclare, Failure> {
    let durable = durability(frame)?.unwrap_or(is_shared);
    Ok(QueueDeclare {
        channel: CHANNEL,
        queue,
        passive: false,
        durable,
        exclusive: frame.value("exclusive")?.unwrap_or(!durable),
        auto_delete: frame.value("auto-delete")?.unwrap_or(!(durable && is_shared)),
        arguments: arguments(frame, &QUEUE_ARGUMENTS)?,
    })
}

/// Whether the frame asks for particular properties of its queue.
pub(crate) fn has_declaration_headers(frame: &Frame<'_>) -> bool {
    let names = QUEUE_ARGUMENTS.iter().map(|(name, _)| *name);
    names
        .chain(["durable", "persistent", "exclusive", "auto-delete"])
        .any(|name| frame.header(name).is_some())
}

pub(crate) fn arguments(
    frame: &Frame<'_>,
    known: &[(&str, ArgumentType)],
) -> Result<FieldTable, Failure> {
    let string = |text: &str| AMQPValue::LongString(text.into());
    let mut table = FieldTable::default();
    for &(name, kind) in known {
        let Some(text) = frame.header(name) else { continue };
        let value = match (kind, text.split_once('=')) {
            (ArgumentType::Integer, _) => frame.value(name)?.map(AMQPValue::LongLongInt),
            (ArgumentType::Boolean, _) => frame.value(name)?.map(AMQPValue::Boolean),
            (ArgumentType::List, _) => {
                Some(AMQPValue::FieldArray(text.split(',').map(string).collect::<Vec<_>>().into()))
            }
            (ArgumentType::StreamOffset, Some(("offset", number))) => {
                number.parse().ok().map(AMQPValue::LongLongInt)
            }
            (ArgumentType::StreamOffset, Some(("timestamp", number))) => {
                number.parse().ok().map(AMQPValue::Timestamp)
            }
            _ => Some(string(text)),
        };
        table.insert(name.into(), value.ok_or_else(|| Failure::invalid_header(name, text))?);
    }
    Ok(table)
}

/// The queue of a durable subscription. RabbitMQ hashes the Erlang term `{Key, Id}`, and a migrated
/// backlog is found only under the same name.
pub(crate) fn durable_queue_name(key: &str, id: &str) -> String {
    let mut term = vec![0x83, 0x68, 2];
    for text in [key, id] {
        match u16::try_from(text.len()).unwrap_or(u16::MAX) {
            0 => term.push(0x6a),
            length => term.extend([&[0x6b][..], &length.to_be_bytes(), text.as_bytes()].concat()),
        }
    }
    format!("{STOMP_SUBSCRIPTION_PREFIX}{}", URL_SAFE_NO_PAD.encode(Md5::digest(term)))
}
