//! Conversion of message properties between JSON and the AMQP content header encoding.

use amqp_codec::properties::Properties;
use serde_json::{Map, Value};

use super::body::JsonBody;
use super::error::{ApiError, ApiResult};
use super::name::validate_short_string;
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
    let text = |key: &str| -> ApiResult<Option<Vec<u8>>> {
        if fields.get(key).is_none() {
            return Ok(None);
        }
        Ok(Some(validate_short_string(key, fields.string(key)?)?.into_bytes()))
    };
    let byte = |key: &str| -> ApiResult<Option<u8>> {
        let Some(number) = fields.integer(key)? else { return Ok(None) };
        u8::try_from(number)
            .map(Some)
            .map_err(|_| ApiError::bad_request(format!("{key} must be 0 to 255")))
    };
    let headers = || -> ApiResult<Option<Vec<u8>>> {
        if fields.get("headers").is_none() {
            return Ok(None);
        }
        let encoded = amqp_codec::table::encode(&table::from_json(&fields.object("headers")?)?);
        // `Properties` takes the entries without the length prefix.
        Ok(Some(encoded[size_of::<u32>()..].to_vec()))
    };
    let timestamp = || -> ApiResult<Option<u64>> {
        let seconds = fields.integer("timestamp")?.map(u64::try_from).transpose();
        seconds.map_err(|_| ApiError::bad_request("timestamp must not be negative"))
    };
    Ok(Properties::encode(&Properties {
        content_type: text("content_type")?.as_deref(),
        content_encoding: text("content_encoding")?.as_deref(),
        headers: headers()?.as_deref(),
        delivery_mode: byte("delivery_mode")?,
        priority: byte("priority")?,
        correlation_id: text("correlation_id")?.as_deref(),
        reply_to: text("reply_to")?.as_deref(),
        expiration: text("expiration")?.as_deref(),
        message_id: text("message_id")?.as_deref(),
        timestamp: timestamp()?,
        kind: text("type")?.as_deref(),
        user_id: text("user_id")?.as_deref(),
        app_id: text("app_id")?.as_deref(),
        cluster_id: text("cluster_id")?.as_deref(),
    }))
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
