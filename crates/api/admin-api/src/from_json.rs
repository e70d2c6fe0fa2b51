//! Converts JSON from clients to AMQP values. Errors are texts for the client.

use amq_protocol_types::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
use message::properties::Properties;
use message::table::MAX_DEPTH;
use serde_json::{Map, Value};

/// Converts the field `key` to a string. Numbers and booleans are accepted.
pub fn string(key: &str, value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        Value::Bool(flag) => Ok(flag.to_string()),
        _ => Err(format!("{key} must be a string")),
    }
}

/// Like [`string`], but fails for more than 255 bytes.
pub fn short_string(key: &str, value: &Value) -> Result<String, String> {
    let text = string(key, value)?;
    if text.len() > usize::from(u8::MAX) {
        return Err(format!("{key} is longer than {} bytes", u8::MAX));
    }
    Ok(text)
}

/// Converts the field `key` to an integer. Decimal strings are accepted.
pub fn integer(key: &str, value: &Value) -> Result<i64, String> {
    let number = match value {
        Value::String(text) => text.trim().parse().ok(),
        other => other.as_i64(),
    };
    number.ok_or_else(|| format!("not_integer: {key}"))
}

/// Converts JSON to a table. Strings become long strings, integers become 64-bit integers, and
/// other numbers become doubles.
///
/// # Errors
/// Fails for null values, keys longer than 255 bytes, or excessive nesting.
pub fn table(object: &Map<String, Value>) -> Result<FieldTable, String> {
    table_from_json(object, 0)
}

fn table_from_json(object: &Map<String, Value>, depth: usize) -> Result<FieldTable, String> {
    let mut table = FieldTable::default();
    for (key, field) in object {
        let key = ShortString::try_new(key.as_str())
            .map_err(|_| "argument names must be at most 255 bytes")?;
        table.insert(key, value_from_json(field, depth + 1)?);
    }
    Ok(table)
}

fn value_from_json(json: &Value, depth: usize) -> Result<AMQPValue, String> {
    if depth >= MAX_DEPTH && (json.is_array() || json.is_object()) {
        return Err("arguments are nested too deeply".to_owned());
    }
    Ok(match json {
        Value::Null => return Err("null_not_allowed".to_owned()),
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(integer), _) => AMQPValue::LongLongInt(integer),
            (None, Some(number)) => AMQPValue::Double(number),
            (None, None) => return Err("number out of range".to_owned()),
        },
        Value::String(text) => AMQPValue::LongString(LongString::from(text.as_str())),
        Value::Array(items) => {
            let values = items.iter().map(|item| value_from_json(item, depth + 1));
            AMQPValue::FieldArray(FieldArray::from(values.collect::<Result<Vec<_>, _>>()?))
        }
        Value::Object(object) => AMQPValue::FieldTable(table_from_json(object, depth)?),
    })
}

/// Encodes message properties, given by their AMQP names with underscores, as in a content header.
/// Nulls, unknown names and the field `headers` are ignored.
pub fn properties(
    fields: &Map<String, Value>,
    headers: Option<&FieldTable>,
) -> Result<Vec<u8>, String> {
    let get = |key: &str| fields.get(key).filter(|value| !value.is_null());
    let text = |key: &str| -> Result<Option<Vec<u8>>, String> {
        get(key).map(|value| short_string(key, value).map(String::into_bytes)).transpose()
    };
    let number = |key: &str| get(key).map(|value| integer(key, value)).transpose();
    let byte = |key: &str| -> Result<Option<u8>, String> {
        number(key)?.map(u8::try_from).transpose().map_err(|_| format!("{key} must be 0 to 255"))
    };
    let timestamp = number("timestamp")?.map(u64::try_from).transpose();
    let headers = headers.map(message::table::encode);
    Ok(Properties::encode(&Properties {
        content_type: text("content_type")?.as_deref(),
        content_encoding: text("content_encoding")?.as_deref(),
        // `Properties` takes the entries without the length prefix.
        headers: headers.as_ref().map(|encoded| &encoded[size_of::<u32>()..]),
        delivery_mode: byte("delivery_mode")?,
        priority: byte("priority")?,
        correlation_id: text("correlation_id")?.as_deref(),
        reply_to: text("reply_to")?.as_deref(),
        expiration: text("expiration")?.as_deref(),
        message_id: text("message_id")?.as_deref(),
        timestamp: timestamp.map_err(|_| "timestamp must not be negative")?,
        kind: text("type")?.as_deref(),
        user_id: text("user_id")?.as_deref(),
        app_id: text("app_id")?.as_deref(),
        cluster_id: text("cluster_id")?.as_deref(),
    }))
}
