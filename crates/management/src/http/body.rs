//! Lenient parsing of JSON request bodies. Tools may send numbers and booleans as strings.

use admin_api::from_json;
use serde_json::{Map, Value};

use super::error::{ApiError, ApiResult};
use super::upload::measure;

/// Maximum parsed size of an object that is sent as a string, in bytes.
const MAX_EMBEDDED_BYTES: usize = 16 << 10;

/// A JSON object from a request body, with typed accessors.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct JsonBody {
    fields: Map<String, Value>,
}

impl From<Map<String, Value>> for JsonBody {
    fn from(fields: Map<String, Value>) -> Self {
        Self { fields }
    }
}

impl JsonBody {
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.fields.keys().map(String::as_str)
    }

    /// Parses a body, ignoring a byte order mark. An empty body yields an empty object.
    pub fn parse(bytes: &[u8]) -> ApiResult<Self> {
        match serde_json::from_slice(json_text(bytes)) {
            Ok(Value::Object(fields)) => Ok(Self { fields }),
            _ => Err(ApiError::bad_request("not_json")),
        }
    }

    pub fn fields(&self) -> &Map<String, Value> {
        &self.fields
    }

    /// Returns a field, treating null as absent.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.fields.get(key).filter(|value| !value.is_null())
    }

    /// Returns a field that must be present.
    pub fn required(&self, key: &str) -> ApiResult<&Value> {
        self.get(key).ok_or_else(|| missing_field(key))
    }

    /// Returns a required string field. Numbers and booleans are converted.
    pub fn string(&self, key: &str) -> ApiResult<String> {
        from_json::string(key, self.required(key)?).map_err(ApiError::bad_request)
    }

    /// Returns a string field, or `default` if it is missing.
    pub fn string_or(&self, key: &str, default: &str) -> ApiResult<String> {
        if self.get(key).is_some() { self.string(key) } else { Ok(default.to_owned()) }
    }

    /// Returns a boolean field, or `default` if it is missing.
    pub fn bool_or(&self, key: &str, default: bool) -> ApiResult<bool> {
        match self.get(key) {
            None => Ok(default),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(Value::String(text)) if text == "true" => Ok(true),
            Some(Value::String(text)) if text == "false" => Ok(false),
            Some(_) => Err(ApiError::bad_request(format!("not_boolean: {key}"))),
        }
    }

    /// Returns an optional integer field.
    pub fn integer(&self, key: &str) -> ApiResult<Option<i64>> {
        self.get(key).map(|_| self.required_integer(key)).transpose()
    }

    pub fn required_integer(&self, key: &str) -> ApiResult<i64> {
        from_json::integer(key, self.required(key)?).map_err(ApiError::bad_request)
    }

    /// Returns an object field, which may be JSON-encoded in a string. A missing field yields an
    /// empty object, as do `[]` and `""`, which some tools send.
    pub fn object(&self, key: &str) -> ApiResult<Map<String, Value>> {
        match self.get(key) {
            None => Ok(Map::new()),
            Some(Value::Object(object)) => Ok(object.clone()),
            Some(Value::Array(items)) if items.is_empty() => Ok(Map::new()),
            Some(Value::String(text)) if text.is_empty() => Ok(Map::new()),
            Some(Value::String(text)) => {
                match measure(text.as_bytes(), MAX_EMBEDDED_BYTES)
                    .map(|_| serde_json::from_str(text))
                {
                    Ok(Ok(Value::Object(object))) => Ok(object),
                    _ => Err(ApiError::bad_request(format!("{key} must be an object"))),
                }
            }
            Some(_) => Err(ApiError::bad_request(format!("{key} must be an object"))),
        }
    }

    /// Returns an optional list, given as an array of strings or as a comma-separated string.
    pub fn string_list(&self, key: &str) -> ApiResult<Option<Vec<String>>> {
        let values: Vec<String> = match self.get(key) {
            None => return Ok(None),
            Some(Value::String(text)) => text.split(',').map(str::to_owned).collect(),
            Some(Value::Array(items)) => items
                .iter()
                .map(|item| item.as_str().map(str::to_owned))
                .collect::<Option<_>>()
                .ok_or_else(|| ApiError::bad_request(format!("{key} must be strings")))?,
            Some(_) => return Err(ApiError::bad_request(format!("{key} must be strings"))),
        };
        let values = values.iter().map(|value| value.trim().to_owned());
        Ok(Some(values.filter(|value| !value.is_empty()).collect()))
    }
}

/// Strips the byte order mark, and replaces a blank body with `{}`.
pub(super) fn json_text(bytes: &[u8]) -> &[u8] {
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    if bytes.iter().all(u8::is_ascii_whitespace) { b"{}" } else { bytes }
}

/// The error for a missing required field, in RabbitMQ's format.
pub fn missing_field(key: &str) -> ApiError {
    ApiError::bad_request(format!("[{{key_missing,{key}}}]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(text: &str) -> JsonBody {
        JsonBody::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn strings_are_coerced_to_numbers_and_booleans() {
        let body = body(r#"{"durable":"false","auto_delete":true,"priority":"5","value":6}"#);
        assert!(!body.bool_or("durable", true).unwrap());
        assert!(body.bool_or("auto_delete", false).unwrap());
        assert!(body.bool_or("absent", true).unwrap());
        assert_eq!(body.integer("priority").unwrap(), Some(5));
        assert_eq!(body.integer("value").unwrap(), Some(6));
        assert_eq!(body.string("value").unwrap(), "6");
    }

    #[test]
    fn malformed_input_is_a_bad_request() {
        for text in ["[]", "{", "1", "\"x\""] {
            assert_eq!(JsonBody::parse(text.as_bytes()).unwrap_err().status, 400, "{text}");
        }
        let body = body(r#"{"durable":"maybe","priority":"x","arguments":5,"tags":[1]}"#);
        assert!(body.bool_or("durable", true).is_err());
        assert!(body.integer("priority").is_err());
        assert!(body.object("arguments").is_err());
        assert!(body.string_list("tags").is_err());
        assert_eq!(body.string("absent").unwrap_err().reason, "[{key_missing,absent}]");
    }

    #[test]
    fn string_list_accepts_array_or_comma_separated_string() {
        let body = body(r#"{"a":"x, y,","b":["x","y"],"c":""}"#);
        assert_eq!(body.string_list("a").unwrap().unwrap(), ["x", "y"]);
        assert_eq!(body.string_list("b").unwrap().unwrap(), ["x", "y"]);
        assert!(body.string_list("c").unwrap().unwrap().is_empty());
        assert!(body.string_list("d").unwrap().is_none());
    }

    #[test]
    fn byte_order_mark_is_ignored() {
        assert!(JsonBody::parse(b"\xEF\xBB\xBF{}").is_ok());
        assert!(JsonBody::parse(b"").unwrap().fields().is_empty());
    }
}
