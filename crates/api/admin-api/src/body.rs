//! The bodies of the HTTP API that `leveretctl` sends or reads. The others are defined next to
//! their handlers.
//!
//! The API description and the types of the web console are derived from these types, including
//! their doc comments. In requests, a field with a default may be omitted or null.

pub mod cluster;
pub mod definitions;
pub mod discards;
pub mod federation;
pub mod health;
pub mod journals;
pub mod loss;
pub mod members;
pub mod messages;
pub mod statistics;
pub mod tail;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

/// Defines a response body and its constructor `new`, so that each field has its description, type
/// and value in one place.
///
/// A field in the `optional` section has an `Option` as its value, which is `None` by default. It
/// is absent instead of null.
#[macro_export]
macro_rules! response {
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident $(<$lifetime:lifetime>)? ($($input:ident: $source:ty),* $(,)?) {
            $($(#[$field_meta:meta])* $field:ident: $type:ty = $value:expr,)*
        } $(optional {
            $($(#[$optional_meta:meta])* $optional:ident: $inner:ty $(= $option:expr)?,)*
        })?
    ) => {
        #[derive(Debug, serde::Serialize, utoipa::ToSchema)]
        #[allow(
            clippy::struct_excessive_bools,
            clippy::struct_field_names,
            reason = "clients expect these fields"
        )]
        $(#[$meta])*
        $vis struct $name $(<$lifetime>)? {
            $($(#[$field_meta])* $vis $field: $type,)*
            $($(
                $(#[$optional_meta])*
                #[serde(skip_serializing_if = "Option::is_none")]
                #[schema(nullable = false)]
                $vis $optional: Option<$inner>,
            )*)?
        }

        impl $(<$lifetime>)? $name $(<$lifetime>)? {
            $vis fn new($($input: $source),*) -> Self {
                Self { $($field: $value,)* $($($optional: None $(.or($option))?,)*)? }
            }
        }
    };
}

/// Joins two objects, such as a body and the undocumented constants that RabbitMQ's tools require.
pub fn with_fields(body: impl Serialize, extra: impl Serialize) -> Value {
    let mut body = json!(body);
    if let (Value::Object(fields), Value::Object(extra)) = (&mut body, json!(extra)) {
        fields.extend(extra);
    }
    body
}

/// The body of every error status. After 503, a change may still take effect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// A machine-readable code. Absent while the node is starting.
    pub error: Option<String>,
    /// An explanation, or RabbitMQ's code for the error.
    pub reason: String,
    /// A full explanation, where `reason` is a code or generic text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The name of an object.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"name": "production"})))]
pub struct Named {
    pub name: String,
}

/// The node that an operation concerns.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"node": "leveret@b"})))]
pub struct TargetNode {
    pub node: String,
}

/// A number, or a word in its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, derive_more::Display)]
#[serde(untagged)]
pub enum NumberOrText {
    #[display("{_0}")]
    Number(u64),
    #[display("{_0}")]
    Text(String),
}

impl NumberOrText {
    /// Returns `number`, or else `text`.
    pub fn new(number: Option<u64>, text: &str) -> Self {
        number.map_or_else(|| Self::Text(text.to_owned()), Self::Number)
    }
}
