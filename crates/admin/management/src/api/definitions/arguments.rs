//! The arguments of queues, exchanges and bindings in a definitions file.
//!
//! JSON has no void values, timestamps, decimals, binary strings or NaN. `arguments` approximates
//! them for readers and for RabbitMQ, and `encoded_arguments` repeats them as AMQP table entries in
//! base64.

use amq_protocol_types::{AMQPValue, FieldTable};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metadata::arguments::as_integer;
use serde_json::{Map, Value};

use crate::http::error::{ApiError, ApiResult};
use crate::http::table::{self, RESERVED_KEY_PREFIX};

/// Returns `arguments` of an exported object.
pub(super) fn approximate(arguments: &FieldTable) -> Map<String, Value> {
    let mut fields = table::to_json(arguments);
    fields.values_mut().for_each(replace_nulls);
    fields
}

/// Returns `encoded_arguments` of an exported object.
pub(super) fn encode_inexact(arguments: &FieldTable) -> Option<String> {
    let mut inexact = arguments.inner().clone();
    inexact.retain(|key, value| !is_exact_entry(key.as_str(), value));
    let encoded = (!inexact.is_empty()).then(|| message::table::encode(&inexact.into()))?;
    Some(STANDARD.encode(&encoded[size_of::<u32>()..]))
}

/// Combines `arguments` and `encoded_arguments` of an imported object.
pub(super) fn import(
    mut fields: Map<String, Value>,
    encoded: Option<String>,
) -> ApiResult<FieldTable> {
    let bytes = STANDARD.decode(encoded.unwrap_or_default()).ok();
    let mut arguments = bytes
        .and_then(|bytes| message::table::parse(&bytes).ok())
        .ok_or_else(|| ApiError::bad_request("encoded_arguments is not a table in base64"))?;
    for (key, _) in &arguments {
        fields.remove(&table::escape_key(key.as_str()));
    }
    for (key, value) in &table::from_json(&fields)? {
        arguments.insert(key.clone(), value.clone());
    }
    Ok(arguments)
}

/// RabbitMQ refuses null, and exports a void value as `undefined`.
fn replace_nulls(value: &mut Value) {
    match value {
        Value::Null => *value = "undefined".into(),
        Value::Array(items) => items.iter_mut().for_each(replace_nulls),
        Value::Object(fields) => fields.values_mut().for_each(replace_nulls),
        _ => {}
    }
}

/// Whether JSON preserves an entry, except for the width of integers.
fn is_exact_entry(key: &str, value: &AMQPValue) -> bool {
    // An escaped key can collide with one that contains the prefix elsewhere.
    !key.contains(RESERVED_KEY_PREFIX)
        && match value {
            AMQPValue::Boolean(_) | AMQPValue::ShortString(_) => true,
            AMQPValue::LongString(text) => str::from_utf8(text.as_bytes()).is_ok(),
            AMQPValue::FieldArray(items) => {
                items.as_slice().iter().all(|item| is_exact_entry("", item))
            }
            AMQPValue::FieldTable(table) => {
                table.inner().iter().all(|(key, value)| is_exact_entry(key.as_str(), value))
            }
            // This excludes floats, because parsing their text can change the last bit.
            _ => as_integer(value).is_some(),
        }
}
