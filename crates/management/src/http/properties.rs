//! Conversion of message properties between JSON and the AMQP content header encoding.

use amqp_codec::properties::Properties;
use serde_json::{Map, Value};

use super::body::JsonBody;
use super::error::{ApiError, ApiResult};
use super::table;

/// The properties that are present, under their AMQP names with underscores.
pub fn to_json(encoded: &[u8]) -> Value {
    let mut object = Map::new();
    let Ok(properties) = Properties::parse(encoded) else { return Value::Object(object) };
    let texts = [
        ("content_type", properties.content_type),
        ("content_encoding", properties.content_encoding),
        ("correlation_id", properties.correlation_id),
        ("reply_to", properties.reply_to),
        ("expiration", properties.expiration),
        ("message_id", properties.message_id),
        ("type", properties.kind),
        ("user_id", properties.user_id),
        ("app_id", properties.app_id),
        ("cluster_id", properties.cluster_id),
    ];
    for (key, text) in texts {
        if let Some(text) = text {
            object.insert(key.to_owned(), Value::from(String::from_utf8_lossy(text)));
        }
    }
    if let Some(Ok(headers)) = properties.headers.map(amqp_codec::table::parse) {
        object.insert("headers".to_owned(), table::to_json(&headers));
    }
    if let Some(mode) = properties.delivery_mode {
        object.insert("delivery_mode".to_owned(), Value::from(mode));
    }
    if let Some(priority) = properties.priority {
        object.insert("priority".to_owned(), Value::from(priority));
    }
    if let Some(timestamp) = properties.timestamp {
        object.insert("timestamp".to_owned(), Value::from(timestamp));
    }
    Value::Object(object)
}

/// Encodes the `properties` field of a request. Unknown names are ignored.
pub fn from_json(body: &JsonBody) -> ApiResult<Vec<u8>> {
    let fields = JsonBody::from(body.object("properties")?);
    let headers = match fields.get("headers") {
        Some(_) => Some(table::from_json(&fields.object("headers")?)?),
        None => None,
    };
    admin_api::from_json::properties(fields.fields(), headers.as_ref())
        .map_err(ApiError::bad_request)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn properties_round_trip() {
        let properties = json!({
            "content_type": "text/plain", "headers": {"k": "v", "n": 1}, "delivery_mode": 2,
            "priority": 3, "timestamp": 5, "type": "t", "message_id": "m", "expiration": "1000",
        });
        let request = json!({ "properties": properties }).to_string();
        let encoded = from_json(&JsonBody::parse(request.as_bytes()).unwrap()).unwrap();
        assert_eq!(to_json(&encoded), properties);
    }

    #[test]
    fn strings_are_coerced_and_invalid_values_are_rejected() {
        let encode = |properties: Value| {
            let request = json!({ "properties": properties }).to_string();
            from_json(&JsonBody::parse(request.as_bytes()).unwrap())
        };
        let encoded = encode(json!({"delivery_mode": "2"})).unwrap();
        assert_eq!(to_json(&encoded), json!({"delivery_mode": 2}));
        assert!(encode(json!({"priority": 256})).is_err());
        assert!(encode(json!({"type": "x".repeat(256)})).is_err());
        assert!(encode(json!({"headers": 5})).is_err());
        assert_eq!(to_json(&encode(json!([])).unwrap()), json!({}));
    }
}
