//! Lenient decoding of JSON request bodies.
//!
//! As in RabbitMQ, a number or boolean may be sent as a string, a list as comma-separated text, and
//! an object as a string of JSON. A field that is null counts as absent. Serde buffers the fields
//! of a flattened struct, so those are not converted.

use std::borrow::Cow;
use std::fmt::Display;

use admin_api::from_json;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Map, Value};

use super::error::{ApiError, ApiResult};
use super::upload::measure;

/// Maximum parsed size of an object that is sent as a string, in bytes.
const MAX_EMBEDDED_BYTES: usize = 16 << 10;

pub type JsonObject = Map<String, Value>;

/// Parses a body. An empty body yields an empty object.
pub fn parse(bytes: &[u8]) -> ApiResult<JsonObject> {
    serde_json::from_str(&json_text(bytes)?).map_err(not_json)
}

/// Converts an object to the type of a body.
///
/// # Errors
/// Returns 400 and names the field that is missing or invalid.
pub fn decode<T: DeserializeOwned>(object: &JsonObject) -> ApiResult<T> {
    T::deserialize(MapDeserializer::new(fields(object).filter(|(_, field)| !field.value.is_null())))
}

/// Decodes a body, and replaces a blank one with `{}`.
pub(super) fn json_text(bytes: &[u8]) -> ApiResult<Cow<'_, str>> {
    let text = runtime::text::decode(bytes).map_err(not_json)?;
    Ok(if text.trim_ascii_start().is_empty() { "{}".into() } else { text })
}

pub(super) fn not_json(cause: impl Display) -> ApiError {
    ApiError::bad_request("not_json").with_detail(format!("This is not a JSON object: {cause}"))
}

/// The error for a missing required field, in RabbitMQ's format.
pub fn missing_field(key: &str) -> ApiError {
    ApiError::bad_request(format!("[{{key_missing,{key}}}]"))
}

impl de::Error for ApiError {
    fn custom<T: Display>(message: T) -> Self {
        Self::bad_request(message.to_string())
    }

    fn missing_field(field: &'static str) -> Self {
        missing_field(field)
    }
}

/// A value, with its key for errors.
#[derive(Clone, Copy)]
struct Field<'a> {
    key: &'a str,
    value: &'a Value,
}

fn fields(object: &JsonObject) -> impl Iterator<Item = (&str, Field<'_>)> {
    object.iter().map(|(key, value)| (key.as_str(), Field { key, value }))
}

impl Field<'_> {
    fn invalid(self, error: impl Display) -> ApiError {
        ApiError::bad_request(format!("{}: {error}", self.key))
    }
}

macro_rules! deserialize_integers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
            let integer = from_json::integer(self.key, self.value).map_err(ApiError::bad_request)?;
            visitor.visit_i64(integer).map_err(|error: ApiError| self.invalid(error))
        }
    )*};
}

impl<'de> Deserializer<'de> for Field<'_> {
    type Error = ApiError;

    deserialize_integers!(deserialize_u32 deserialize_u64 deserialize_i64);

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct struct identifier
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        self.value.clone().deserialize_any(visitor).map_err(|error| self.invalid(error))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        let flag = self.value.as_bool().or_else(|| self.value.as_str()?.parse().ok());
        let invalid = || ApiError::bad_request(format!("not_boolean: {}", self.key));
        visitor.visit_bool(flag.ok_or_else(invalid)?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        visitor
            .visit_string(from_json::string(self.key, self.value).map_err(ApiError::bad_request)?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> ApiResult<V::Value> {
        let variant = self.value.clone().deserialize_enum(name, variants, visitor);
        variant.map_err(|error| self.invalid(error))
    }

    /// Every list in a request holds strings.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        let items: Option<Vec<&str>> = match self.value {
            Value::String(text) => Some(text.split(',').collect()),
            Value::Array(items) => items.iter().map(Value::as_str).collect(),
            _ => None,
        };
        let items = items.ok_or_else(|| self.invalid("expected a list of strings"))?;
        let items = items.into_iter().map(str::trim).filter(|item| !item.is_empty());
        visitor.visit_seq(SeqDeserializer::new(items))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> ApiResult<V::Value> {
        let invalid = || ApiError::bad_request(format!("{} must be an object", self.key));
        let object = match self.value {
            Value::Object(object) => object,
            Value::Array(items) if items.is_empty() => &JsonObject::new(),
            Value::String(text) => &measure(text.as_bytes(), MAX_EMBEDDED_BYTES)
                .and_then(|_| parse(text.as_bytes()))
                .map_err(|_| invalid())?,
            _ => return Err(invalid()),
        };
        visitor.visit_map(MapDeserializer::new(fields(object)))
    }
}

impl IntoDeserializer<'_, ApiError> for Field<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Body {
        flag: bool,
        count: u32,
        text: String,
        list: Vec<String>,
        table: JsonObject,
    }

    fn decode_field(key: &str, value: Value) -> Result<Value, String> {
        let body = decode::<Body>(&JsonObject::from_iter([(key.to_owned(), value)]));
        body.map(|body| json!(body)[key].clone()).map_err(|error| error.reason)
    }

    #[test]
    fn values_are_converted() {
        for (key, value, expected) in [
            ("flag", json!("true"), json!(true)),
            ("flag", json!(null), json!(false)),
            ("count", json!("5"), json!(5)),
            ("text", json!(6), json!("6")),
            ("list", json!("x, y,"), json!(["x", "y"])),
            ("list", json!(["x", ""]), json!(["x"])),
            ("table", json!([]), json!({})),
            ("table", json!(""), json!({})),
            ("table", json!(r#"{"a":"1","b":null}"#), json!({"a": "1", "b": null})),
        ] {
            assert_eq!(decode_field(key, value), Ok(expected), "{key}");
        }
    }

    #[test]
    fn errors_name_the_field() {
        for (key, value) in [
            ("flag", json!("maybe")),
            ("count", json!("x")),
            ("count", json!(-1)),
            ("text", json!({})),
            ("list", json!([1])),
            ("table", json!(5)),
            ("table", json!("[1]")),
        ] {
            let reason = decode_field(key, value).unwrap_err();
            assert!(reason.contains(key), "{reason}");
        }
        let missing = decode::<admin_api::body::Named>(&JsonObject::new());
        assert_eq!(missing.unwrap_err().reason, "[{key_missing,name}]");
    }

    #[test]
    fn body_is_an_object_or_empty() {
        for text in ["[]", "{", "1", "\"x\""] {
            assert_eq!(parse(text.as_bytes()).unwrap_err().status, 400, "{text}");
        }
        assert!(parse(b"\xEF\xBB\xBF{}").unwrap().is_empty() && parse(b"").unwrap().is_empty());
    }
}
