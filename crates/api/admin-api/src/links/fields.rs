//! Reads the keys of a definition.
//!
//! Errors never quote a string value, because a misplaced one could be a URI with credentials.

use std::time::Duration;

use serde_json::{Map, Value};

use super::EndpointUri;
use crate::from_json;

pub(super) const DEFAULT_PREFETCH: u16 = 1000;
/// A higher count gains no speed, and a source must remember every unacknowledged delivery.
const MAX_PREFETCH: u16 = 8192;
/// The default of RabbitMQ's quorum queues.
pub(super) const DEFAULT_DELIVERY_LIMIT: i64 = 20;
/// For the queues that links declare for themselves. RabbitMQ before 4.0 refuses -1, which means no limit.
pub(super) const UNREACHABLE_DELIVERY_LIMIT: i64 = i32::MAX as i64;
pub(super) const DEFAULT_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// Shorter delays are raised to this, so that a failing link does not spin.
pub(super) const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Longer durations are lowered to this, so that deadlines cannot overflow.
const MAX_DURATION: Duration = Duration::from_hours(10 * 365 * 24);

/// Converts the value of a key. The key is passed for the error text.
pub(super) type Convert<T> = fn(&str, &Value) -> Result<T, String>;

/// The keys of a definition that have not been read yet.
pub(super) struct Fields<'a> {
    name: &'a str,
    remaining: Map<String, Value>,
}

impl<'a> Fields<'a> {
    pub(super) fn new(name: &'a str, definition: &Value) -> Result<Self, String> {
        Ok(Self { name, remaining: object("the definition", definition)? })
    }

    pub(super) fn take<T>(&mut self, key: &str, convert: Convert<T>) -> Result<Option<T>, String> {
        self.remaining.remove(key).map(|value| convert(key, &value)).transpose()
    }

    /// Takes one URI or a list of them. `vhost` applies to those that name none.
    pub(super) fn uris(&mut self, key: &str, vhost: &str) -> Result<Vec<EndpointUri>, String> {
        let value = self.remaining.remove(key);
        let value = value.ok_or_else(|| format!("Key \"{key}\" not found in {}", self.name))?;
        let items = match &value {
            Value::Array(items) if !items.is_empty() => items.as_slice(),
            other => std::slice::from_ref(other),
        };
        let parse = |item: &Value| {
            let text =
                item.as_str().ok_or_else(|| format!("{key} should be a URI or a list of URIs"))?;
            EndpointUri::parse(text, vhost)
                .map_err(|error| format!("{key} is not a valid URI: {error}"))
        };
        items.iter().map(parse).collect()
    }

    /// Fails if a key has not been read.
    pub(super) fn finish(self) -> Result<(), String> {
        refuse_unknown(self.name, self.remaining.iter())
    }
}

/// Fails unless `unknown` is empty. The entries are listed as Erlang terms, as in RabbitMQ.
pub(super) fn refuse_unknown<'a>(
    container: &str,
    unknown: impl Iterator<Item = (&'a String, &'a Value)>,
) -> Result<(), String> {
    let terms: Vec<String> = unknown
        .map(|(key, value)| {
            let key = if key.contains('@') { "..." } else { key.as_str() };
            match value {
                Value::Number(_) | Value::Bool(_) => format!("{{<<{key:?}>>,{value}}}"),
                _ => format!("{{<<{key:?}>>,...}}"),
            }
        })
        .collect();
    if terms.is_empty() {
        return Ok(());
    }
    Err(format!("Unrecognised terms [{}] in {container}", terms.join(",")))
}

/// Returns an object without its null values. RabbitMQ exports an empty object as `[]`.
pub(super) fn object(key: &str, value: &Value) -> Result<Map<String, Value>, String> {
    match value {
        Value::Object(entries) => {
            let mut entries = entries.clone();
            entries.retain(|_, value| !value.is_null());
            Ok(entries)
        }
        Value::Array(items) if items.is_empty() => Ok(Map::new()),
        _ => Err(format!("{key} should be an object")),
    }
}

pub(super) fn boolean(key: &str, value: &Value) -> Result<bool, String> {
    value.as_bool().ok_or_else(|| format!("{key} should be boolean"))
}

pub(super) fn nonempty_name(key: &str, value: &Value) -> Result<String, String> {
    let name = from_json::short_string(key, value)?;
    if name.is_empty() { Err(format!("{key} should not be empty")) } else { Ok(name) }
}

pub(super) fn is_no_ack_mode(key: &str, value: &Value) -> Result<bool, String> {
    match value.as_str() {
        Some("no-ack") => Ok(true),
        Some("on-publish" | "on-confirm") => Ok(false),
        _ => Err(format!("{key} should be one of ['no-ack','on-publish','on-confirm']")),
    }
}

pub(super) fn count(key: &str, value: &Value) -> Result<u64, String> {
    let number = from_json::integer(key, value).ok().and_then(|number| u64::try_from(number).ok());
    number.ok_or_else(|| format!("{key} should be an integer greater than or equal to 0"))
}

/// In AMQP, 0 means no limit. Here it selects the highest one.
pub(super) fn prefetch(key: &str, value: &Value) -> Result<u16, String> {
    Ok(u16::try_from(count(key, value)?)
        .ok()
        .filter(|limit| (1..MAX_PREFETCH).contains(limit))
        .unwrap_or(MAX_PREFETCH))
}

pub(super) fn seconds(key: &str, value: &Value) -> Result<Duration, String> {
    let number = value.as_f64().or_else(|| value.as_str()?.parse::<f64>().ok());
    let duration = number.and_then(|number| Duration::try_from_secs_f64(number).ok());
    let duration = duration.ok_or_else(|| format!("{key} should be a number of seconds"))?;
    Ok(duration.min(MAX_DURATION))
}
