//! Configuration errors and the origin of configuration values.

use std::path::PathBuf;
use std::sync::Arc;

use super::keys::{self, Key};
use super::value::{RawValue, Value};

/// The source of a value. Variants are in increasing order of precedence.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum Origin {
    #[display("default")]
    Default,
    #[display("{}:{line}", path.display())]
    File {
        /// The path as given by the user.
        path: Arc<PathBuf>,
        /// 1-based line number.
        line: usize,
    },
    /// The named environment variable.
    #[display("environment {_0}")]
    Environment(String),
    /// A command-line option, usually `--set`.
    #[display("command line")]
    CommandLine,
    /// Set at runtime through the HTTP API.
    #[display("HTTP API")]
    Api,
}

/// A configuration error. Displays the origin, the key, the problem and the allowed values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {message}")]
pub struct ConfigError {
    pub origin: Origin,
    /// One sentence without a final full stop.
    pub message: String,
}

impl ConfigError {
    pub(crate) fn new(origin: Origin, message: impl Into<String>) -> Self {
        Self { origin, message: message.into() }
    }

    /// Reports an unknown key and suggests a similar key if there is one.
    pub(crate) fn unknown_key(origin: Origin, name: &str) -> Self {
        let hint = match keys::suggest(name) {
            Some(suggestion) => format!("; did you mean {suggestion}?"),
            None => "; remove it, or look for its name in docs/config-reference.md".to_owned(),
        };
        Self::new(origin, format!("unknown key {name}{hint}"))
    }
}

impl Key {
    /// Parses the value that `origin` gives to this key. An error does not reveal a secret.
    pub(crate) fn parse(
        &self,
        name: &str,
        raw: &RawValue,
        origin: &Origin,
    ) -> Result<Value, ConfigError> {
        let written = format_raw(raw);
        let problem = match (self.kind.parse(raw), self.kind.readings(raw)) {
            _ if written.contains(char::REPLACEMENT_CHARACTER) => {
                "is not UTF-8; save the file with that encoding".to_owned()
            }
            (_, Some([usual, other])) => format!("needs a unit; write {usual:?} or {other:?}"),
            (Some(value), None) => return Ok(value),
            (None, None) => format!("is not {}", self.kind.describe_allowed()),
        };
        let value = if self.secret { "the value" } else { &written };
        Err(ConfigError::new(origin.clone(), format!("{name}: {value} {problem}")))
    }
}

fn format_raw(raw: &RawValue) -> String {
    match raw {
        RawValue::Text(text) => format!("{text:?}"),
        RawValue::Integer(number) => number.to_string(),
        RawValue::Float(number) => number.to_string(),
        RawValue::Bool(flag) => flag.to_string(),
        RawValue::List(items) => {
            format!("[{}]", items.iter().map(format_raw).collect::<Vec<_>>().join(", "))
        }
        RawValue::Other(kind) => format!("a {kind}"),
    }
}
