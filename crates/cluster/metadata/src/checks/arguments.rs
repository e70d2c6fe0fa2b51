//! Validation of `queue.declare` arguments.

use amq_protocol_types::{AMQPValue, FieldTable};
use model::time::Millis;

use crate::objects::queue::QueueKind;
use crate::placement::Locator;
use crate::refusal::{Refusal, Result};
use crate::{arguments, deduplication, interval, scheduling};

/// Maximum value of a duration argument: ten years.
const MAX_DURATION_MS: i64 = 10 * 365 * 24 * 3600 * 1000;

/// The arguments compared on redeclaration, in RabbitMQ's order. Other arguments, except those
/// of [`crate::scheduling`], are stored and listed but not compared.
pub(crate) const EQUIVALENCE_KEYS: &[&str] = &[
    "x-expires",
    "x-message-ttl",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-overflow",
    "x-queue-mode",
    "x-queue-version",
    "x-queue-leader-locator",
    "x-queue-master-locator",
    "x-single-active-consumer",
    "x-queue-type",
    "x-delivery-limit",
    "x-consumer-timeout",
    "x-dead-letter-strategy",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-quorum-initial-group-size",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
    MAX_AGE_KEY,
    SEGMENT_SIZE_KEY,
    FILTER_SIZE_KEY,
    "x-initial-cluster-size",
    JOURNAL_KEY,
    deduplication::ENABLED,
    deduplication::SIZE,
    deduplication::TTL,
    deduplication::HEADER,
];

/// The argument and policy key that selects a queue's named journal.
pub(super) const JOURNAL_KEY: &str = "x-journal";

pub(super) const MAX_AGE_KEY: &str = "x-max-age";
const SEGMENT_SIZE_KEY: &str = "x-stream-max-segment-size-bytes";
const FILTER_SIZE_KEY: &str = "x-stream-filter-size-bytes";

const STREAM_ONLY_KEYS: &[&str] =
    &[MAX_AGE_KEY, SEGMENT_SIZE_KEY, FILTER_SIZE_KEY, "x-initial-cluster-size"];

/// The arguments of both classic and quorum queues that streams do not support.
const NON_STREAM_KEYS: &[&str] = &[
    "x-expires",
    "x-message-ttl",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-length",
    "x-overflow",
    "x-single-active-consumer",
    "x-delivery-limit",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
];

const QUORUM_ONLY_KEYS: &[&str] = &[
    "x-dead-letter-strategy",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-quorum-initial-group-size",
];

const CLASSIC_ONLY_KEYS: &[&str] =
    &["x-max-priority", "x-queue-mode", "x-queue-version", "x-queue-master-locator", JOURNAL_KEY];

/// Validates one argument. The error is the Erlang term that RabbitMQ would print.
type Validator = fn(&AMQPValue, &FieldTable) -> Result<(), String>;

/// RabbitMQ accepts any value for `x-delivery-limit`, its `x-delayed-retry-*` and
/// `x-quorum-target-group-size`, so existing queues may have invalid ones. These count as unset.
const VALIDATORS: &[(&str, Validator)] = &[
    ("x-expires", check_expires),
    ("x-message-ttl", check_duration),
    ("x-dead-letter-exchange", check_string),
    ("x-dead-letter-routing-key", check_dead_letter_key),
    ("x-max-length", check_count),
    ("x-max-length-bytes", check_count),
    ("x-max-priority", check_priority),
    ("x-overflow", check_overflow),
    ("x-queue-version", check_version),
    ("x-single-active-consumer", check_boolean),
    ("x-queue-leader-locator", check_locator),
    ("x-consumer-timeout", check_count),
    ("x-dead-letter-strategy", check_strategy),
    ("x-max-in-memory-length", check_count),
    ("x-max-in-memory-bytes", check_count),
    ("x-quorum-initial-group-size", check_group_size),
    (MAX_AGE_KEY, check_max_age),
    (SEGMENT_SIZE_KEY, check_count),
    (FILTER_SIZE_KEY, check_count),
    ("x-initial-cluster-size", check_group_size),
    (JOURNAL_KEY, check_string),
];

/// Returns the queue type requested by validated arguments. Defaults to classic.
pub(crate) fn requested_kind(table: &FieldTable) -> QueueKind {
    arguments::string(table, "x-queue-type")
        .and_then(|name| QueueKind::parse(&name))
        .unwrap_or(QueueKind::Classic)
}

/// Returns `false` if the argument is specific to another queue type. Unknown arguments are
/// allowed.
pub(super) fn is_allowed(kind: QueueKind, key: &str) -> bool {
    let other_type_keys: &[&[&str]] = match kind {
        QueueKind::Classic => &[QUORUM_ONLY_KEYS, STREAM_ONLY_KEYS],
        QueueKind::Quorum => &[CLASSIC_ONLY_KEYS, STREAM_ONLY_KEYS],
        QueueKind::Stream => &[CLASSIC_ONLY_KEYS, QUORUM_ONLY_KEYS, NON_STREAM_KEYS],
    };
    !other_type_keys.iter().any(|keys| keys.contains(&key))
}

/// The value of a valid `x-max-age`.
pub(crate) fn max_age(table: &FieldTable) -> Option<Millis> {
    interval::parse(&arguments::string(table, MAX_AGE_KEY)?)
}

/// Applies RabbitMQ's bounds to two stream arguments that have no effect here.
pub(super) fn check_stream_sizes(table: &FieldTable) -> Result {
    if arguments::integer(table, SEGMENT_SIZE_KEY).is_some_and(|size| size > 3_000_000_000) {
        return Err(Refusal::precondition(format!("Exceeded max value for {SEGMENT_SIZE_KEY}")));
    }
    if arguments::integer(table, FILTER_SIZE_KEY).is_some_and(|size| !(16..=255).contains(&size)) {
        return Err(Refusal::precondition(format!("Invalid value for {FILTER_SIZE_KEY}")));
    }
    Ok(())
}

/// Whether a declaration leaves the queue type to the vhost's default. Some clients send an empty
/// or `undefined` type for that.
pub(super) fn requests_default_kind(table: &FieldTable) -> bool {
    !table.contains_key("x-queue-type")
        || matches!(arguments::string(table, "x-queue-type").as_deref(), Some("" | "undefined"))
}

/// Whether `x-queue-type` matches `kind`. A request for the default type matches any queue, because
/// the vhost's default may have changed since the queue was declared.
pub(super) fn matches_kind(table: &FieldTable, kind: QueueKind) -> bool {
    requests_default_kind(table)
        || arguments::string(table, "x-queue-type").is_some_and(|name| name == kind.as_str())
}

/// Validates the queue type, then the values of known arguments, and finally rejects arguments of
/// other queue types.
pub(super) fn check(object: &str, table: &FieldTable) -> Result {
    let invalid = |key: &str, error: String| {
        Refusal::precondition(format!("invalid arg '{key}' for {object}: {error}"))
    };
    if let Some(value) = table.inner().get("x-queue-type")
        && !requests_default_kind(table)
    {
        check_type(value).map_err(|error| invalid("x-queue-type", error))?;
    }
    let kind = requested_kind(table);
    for (key, check) in VALIDATORS.iter().filter(|(key, _)| is_allowed(kind, key)) {
        if let Some(value) = table.inner().get(*key) {
            check(value, table).map_err(|error| invalid(key, error))?;
        }
    }
    for (key, _) in table {
        if !is_allowed(kind, key.as_str()) {
            let is_for_consumers = key.as_str() == "x-single-active-consumer";
            let advice = if is_for_consumers { "; pass it to basic.consume instead" } else { "" };
            return Err(Refusal::precondition(format!(
                "invalid arg '{key}' for {object} of queue type rabbit_{kind}_queue{advice}"
            )));
        }
    }
    scheduling::check_linear_retry(object, table, kind)
}

fn check_type(value: &AMQPValue) -> Result<(), String> {
    let name = require_string(value)?;
    if QueueKind::parse(&name).is_some() {
        Ok(())
    } else {
        Err(format!("\"unsupported queue type '{name}'\""))
    }
}

fn check_expires(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    match require_integer(value)? {
        0 => Err("{value_zero,0}".into()),
        millis => check_millis(millis),
    }
}

fn check_duration(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    check_millis(require_integer(value)?)
}

fn check_millis(millis: i64) -> Result<(), String> {
    if millis > MAX_DURATION_MS {
        return Err(format!("{{value_too_large,{millis}}}"));
    }
    require_non_negative(millis).map(drop)
}

fn check_count(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    require_non_negative(require_integer(value)?).map(drop)
}

fn check_priority(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    let priority = require_non_negative(require_integer(value)?)?;
    if priority > 255 { Err(format!("{{max_value_exceeded,{priority}}}")) } else { Ok(()) }
}

fn check_string(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    require_string(value).map(drop)
}

fn check_dead_letter_key(value: &AMQPValue, table: &FieldTable) -> Result<(), String> {
    require_string(value)?;
    if table.contains_key("x-dead-letter-exchange") {
        Ok(())
    } else {
        Err("routing_key_but_no_dlx_defined".into())
    }
}

fn check_overflow(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    let name = require_string(value)?;
    model::settings::Overflow::parse(&name).map(drop).ok_or_else(|| "invalid_overflow".into())
}

fn check_group_size(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    match require_non_negative(require_integer(value)?)? {
        0 => Err("{value_zero,0}".into()),
        _ => Ok(()),
    }
}

fn check_max_age(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    interval::parse(&require_string(value)?).map(drop).ok_or_else(|| "invalid_max_age".into())
}

fn check_strategy(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    match &*require_string(value)? {
        "at-most-once" | "at-least-once" => Ok(()),
        _ => Err("invalid_dlx_strategy".into()),
    }
}

fn check_locator(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    let locator = Locator::parse(&require_string(value)?);
    locator.map(drop).ok_or_else(|| "invalid_queue_locator_arg".into())
}

fn check_version(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    match require_non_negative(require_integer(value)?)? {
        2 => Ok(()),
        other => Err(format!("\"unsupported queue version '{other}'\"")),
    }
}

fn check_boolean(value: &AMQPValue, _: &FieldTable) -> Result<(), String> {
    match value {
        AMQPValue::Boolean(_) => Ok(()),
        other => Err(unacceptable_type(other)),
    }
}

fn require_integer(value: &AMQPValue) -> Result<i64, String> {
    arguments::as_integer(value)
        .ok_or_else(|| format!("\"expected integer, got {}\"", arguments::type_name(value)))
}

fn require_string(value: &AMQPValue) -> Result<String, String> {
    match value {
        AMQPValue::LongString(_) | AMQPValue::ShortString(_) => Ok(arguments::format_value(value)),
        other => Err(unacceptable_type(other)),
    }
}

fn require_non_negative(value: i64) -> Result<i64, String> {
    if value < 0 { Err(format!("{{value_negative,{value}}}")) } else { Ok(value) }
}

fn unacceptable_type(value: &AMQPValue) -> String {
    format!("{{unacceptable_type,{}}}", arguments::type_name(value))
}
