//! Conversion of message properties between JSON and the AMQP content header encoding.

use admin_api::body::messages::MessageProperties;
use message::properties::Properties;
use serde::Deserialize;

use super::body::{JsonObject, decode};
use super::error::{ApiError, ApiResult};
use super::table;

pub fn to_json(properties: &Properties<'_>) -> MessageProperties {
    MessageProperties::new(properties, properties.header_table().as_ref().map(table::to_json))
}

/// Encodes the `properties` field of a request. Unknown names are ignored.
pub fn from_json(fields: &JsonObject) -> ApiResult<Vec<u8>> {
    #[derive(Deserialize)]
    struct Headers {
        headers: Option<JsonObject>,
    }
    let headers = decode::<Headers>(fields)?.headers.as_ref().map(table::from_json).transpose()?;
    admin_api::from_json::properties(fields, headers.as_ref()).map_err(ApiError::bad_request)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn properties_round_trip() {
        let properties = json!({
            "content_type": "text/plain", "headers": {"k": "v", "n": 1}, "delivery_mode": 2,
            "priority": 3, "timestamp": 5, "type": "t", "message_id": "m", "expiration": "1000",
        });
        let encoded = from_json(properties.as_object().unwrap()).unwrap();
        assert_eq!(json!(to_json(&Properties::parse(&encoded).unwrap())), properties);
    }

    #[test]
    fn strings_are_coerced_and_invalid_values_are_rejected() {
        let encode = |properties: Value| from_json(properties.as_object().unwrap());
        let encoded = encode(json!({"delivery_mode": "2"})).unwrap();
        assert_eq!(
            json!(to_json(&Properties::parse(&encoded).unwrap())),
            json!({"delivery_mode": 2})
        );
        assert!(encode(json!({"priority": 256})).is_err());
        assert!(encode(json!({"type": "x".repeat(256)})).is_err());
        assert!(encode(json!({"headers": 5})).is_err());
    }
}
