//! Conversion between AMQP field tables and JSON.

use amq_protocol_types::{AMQPValue, FieldTable};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Number, Value};

use super::error::{ApiError, ApiResult};

/// `serde_json` fails to parse an object whose first key is one of its own markers.
pub const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Converts a table to JSON.
pub fn to_json(table: &FieldTable) -> Map<String, Value> {
    table.into_iter().map(|(key, value)| (escape_key(key.as_str()), value_to_json(value))).collect()
}

/// Prefixes a reserved key with a backslash. Listings and `leveretctl` parse this JSON, and one
/// client must not be able to make them fail.
pub fn escape_key(key: &str) -> String {
    if key.starts_with(RESERVED_KEY_PREFIX) { format!("\\{key}") } else { key.to_owned() }
}

/// Other bytes than UTF-8 are shown as in RabbitMQ.
fn to_text(bytes: &[u8]) -> Value {
    let encoded = |_| format!("Not UTF-8, base64 is: {}", STANDARD.encode(bytes));
    str::from_utf8(bytes).map_or_else(encoded, str::to_owned).into()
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
        AMQPValue::LongString(text) => to_text(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => to_text(bytes.as_slice()),
        AMQPValue::FieldArray(items) => items.as_slice().iter().map(value_to_json).collect(),
        AMQPValue::FieldTable(table) => to_json(table).into(),
        AMQPValue::Void => Value::Null,
    }
}

/// Converts JSON to a table, or returns 400. See [`admin_api::from_json::table`].
pub fn from_json(object: &Map<String, Value>) -> ApiResult<FieldTable> {
    admin_api::from_json::table(object).map_err(ApiError::bad_request)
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
        assert_eq!(json!(to_json(&table)), json);
    }

    #[test]
    fn table_with_a_reserved_key_can_be_parsed_as_json() {
        let hostile = json!({"$serde_json::private::RawValue": 1});
        let table = from_json(hostile.as_object().unwrap()).unwrap();
        let parsed: Value = serde_json::from_str(&json!(to_json(&table)).to_string()).unwrap();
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
