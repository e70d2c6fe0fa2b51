//! Conversion between AMQP field tables and JSON.

use amq_protocol_types::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
use serde_json::{Map, Number, Value};

use super::error::{ApiError, ApiResult};

/// Maximum nesting depth of a table from a client.
const MAX_DEPTH: usize = 32;

/// `serde_json` fails to parse an object whose first key is one of its own markers.
pub const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Converts a table to JSON. Invalid UTF-8 is replaced.
pub fn to_json(table: &FieldTable) -> Value {
    Value::Object(
        table
            .into_iter()
            .map(|(key, value)| (escape_key(key.as_str()), value_to_json(value)))
            .collect(),
    )
}

/// Prefixes a reserved key with a backslash. Listings and `leveretctl` parse this JSON, and one
/// client must not be able to make them fail.
pub fn escape_key(key: &str) -> String {
    if key.starts_with(RESERVED_KEY_PREFIX) { format!("\\{key}") } else { key.to_owned() }
}

pub fn value_to_json(value: &AMQPValue) -> Value {
    let float = |number: f64| Number::from_f64(number).map_or(Value::Null, Value::Number);
    match value {
        AMQPValue::Boolean(flag) => Value::Bool(*flag),
        AMQPValue::ShortShortInt(number) => Value::from(*number),
        AMQPValue::ShortShortUInt(number) => Value::from(*number),
        AMQPValue::ShortInt(number) => Value::from(*number),
        AMQPValue::ShortUInt(number) => Value::from(*number),
        AMQPValue::LongInt(number) => Value::from(*number),
        AMQPValue::LongUInt(number) => Value::from(*number),
        AMQPValue::LongLongInt(number) => Value::from(*number),
        AMQPValue::Timestamp(number) => Value::from(*number),
        AMQPValue::Float(number) => float(f64::from(*number)),
        AMQPValue::Double(number) => float(*number),
        AMQPValue::DecimalValue(decimal) => {
            float(f64::from(decimal.value) / 10_f64.powi(i32::from(decimal.scale)))
        }
        AMQPValue::ShortString(text) => Value::String(text.to_string()),
        AMQPValue::LongString(text) => Value::String(text.to_string()),
        AMQPValue::ByteArray(bytes) => {
            Value::String(String::from_utf8_lossy(bytes.as_slice()).into_owned())
        }
        AMQPValue::FieldArray(items) => items.as_slice().iter().map(value_to_json).collect(),
        AMQPValue::FieldTable(table) => to_json(table),
        AMQPValue::Void => Value::Null,
    }
}

/// Converts JSON to a table. Strings become long strings, integers become 64-bit integers, and
/// other numbers become doubles.
///
/// # Errors
/// Returns 400 for null values, keys longer than 255 bytes, or excessive nesting.
pub fn from_json(object: &Map<String, Value>) -> ApiResult<FieldTable> {
    table_from_json(object, 0)
}

fn table_from_json(object: &Map<String, Value>, depth: usize) -> ApiResult<FieldTable> {
    let mut table = FieldTable::default();
    for (key, field) in object {
        let key = ShortString::try_new(key.as_str())
            .map_err(|_| ApiError::bad_request("argument names must be at most 255 bytes"))?;
        table.insert(key, value_from_json(field, depth + 1)?);
    }
    Ok(table)
}

fn value_from_json(json: &Value, depth: usize) -> ApiResult<AMQPValue> {
    if depth > MAX_DEPTH {
        return Err(ApiError::bad_request("arguments are nested too deeply"));
    }
    Ok(match json {
        Value::Null => return Err(ApiError::bad_request("null_not_allowed")),
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(integer), _) => AMQPValue::LongLongInt(integer),
            (None, Some(number)) => AMQPValue::Double(number),
            (None, None) => return Err(ApiError::bad_request("number out of range")),
        },
        Value::String(text) => AMQPValue::LongString(LongString::from(text.as_str())),
        Value::Array(items) => {
            let values = items.iter().map(|item| value_from_json(item, depth + 1));
            AMQPValue::FieldArray(FieldArray::from(values.collect::<ApiResult<Vec<_>>>()?))
        }
        Value::Object(object) => AMQPValue::FieldTable(table_from_json(object, depth)?),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_round_trips() {
        let json = json!({
            "x-message-ttl": 5000, "x-dead-letter-exchange": "dlx", "rate": 0.5, "on": true,
            "list": [1, "a", {"b": []}], "negative": -1,
        });
        let table = from_json(json.as_object().unwrap()).unwrap();
        assert_eq!(to_json(&table), json);
    }

    #[test]
    fn table_with_a_reserved_key_can_be_parsed_as_json() {
        let hostile = json!({"$serde_json::private::RawValue": 1});
        let table = from_json(hostile.as_object().unwrap()).unwrap();
        let parsed: Value = serde_json::from_str(&to_json(&table).to_string()).unwrap();
        assert_eq!(parsed, json!({"\\$serde_json::private::RawValue": 1}));
    }

    #[test]
    fn null_and_long_names_and_deep_nesting_are_refused() {
        let refused = |json: Value| from_json(json.as_object().unwrap()).is_err();
        assert!(refused(json!({"a": null})));
        assert!(refused(json!({"x".repeat(256): 1})));
        let mut deep = json!(1);
        for _ in 0..100 {
            deep = json!([deep]);
        }
        assert!(refused(json!({"a": deep})));
    }
}
