//! Parses the file, the environment and the command line into unvalidated entries.
//!
//! The file is TOML, in which tables and dotted keys are equivalent. The other sources supply plain
//! text.

use std::path::PathBuf;
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, Origin};
use super::keys;
use super::value::RawValue;

/// One key-value assignment, not yet validated.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfigEntry {
    /// Dotted key name, which may be unknown.
    pub name: String,
    pub raw: RawValue,
    pub origin: Origin,
}

/// Parses a TOML file. Returns the entries that could be parsed and all syntax errors.
pub fn parse_file(path: PathBuf, text: &str) -> (Vec<ConfigEntry>, Vec<ConfigError>) {
    let path = Arc::new(path);
    let origin =
        |offset: usize| Origin::File { path: Arc::clone(&path), line: line_number(text, offset) };

    let (table, syntax_errors) = DeTable::parse_recoverable(text);
    let errors: Vec<ConfigError> = syntax_errors
        .iter()
        .map(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            ConfigError::new(origin(offset), format!("invalid TOML: {}", error.message()))
        })
        .collect();

    let mut entries = Vec::new();
    flatten("", table.get_ref(), &origin, &mut entries);
    // Drop the parser's placeholders for broken lines, which would be reported a second time.
    entries.retain(|entry| errors.iter().all(|error| error.origin != entry.origin));
    entries.sort_by_key(|entry| match entry.origin {
        Origin::File { line, .. } => line,
        _ => 0,
    });
    (entries, errors)
}

fn flatten(
    prefix: &str,
    table: &DeTable<'_>,
    origin: &dyn Fn(usize) -> Origin,
    entries: &mut Vec<ConfigEntry>,
) {
    for (key, value) in table {
        let name = format!("{prefix}{}", key.get_ref());
        match value.get_ref() {
            DeValue::Table(inner) if keys::find(&name).is_none() => {
                flatten(&format!("{name}."), inner, origin, entries);
            }
            _ => entries.push(ConfigEntry {
                name,
                raw: to_raw_value(value),
                origin: origin(key.span().start),
            }),
        }
    }
}

fn to_raw_value(value: &Spanned<DeValue<'_>>) -> RawValue {
    match value.get_ref() {
        DeValue::String(text) => RawValue::Text(text.to_string()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| RawValue::Text(number.as_str().to_owned()), RawValue::Integer),
        DeValue::Float(number) => {
            number.as_str().parse().map_or(RawValue::Other("float"), RawValue::Float)
        }
        DeValue::Boolean(flag) => RawValue::Bool(*flag),
        DeValue::Datetime(_) => RawValue::Other("date"),
        DeValue::Array(items) => RawValue::List(items.iter().map(to_raw_value).collect()),
        DeValue::Table(_) => RawValue::Other("table"),
    }
}

fn line_number(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// Converts `LEVERET_*` variables to entries.
///
/// Skips `LEVERET_CONFIG`, which names the file, and variables such as `LEVERET_PORT_5672_TCP`,
/// which Kubernetes sets in every pod if a service is called `leveret`.
pub fn parse_environment(variables: impl Iterator<Item = (String, String)>) -> Vec<ConfigEntry> {
    let mut entries: Vec<ConfigEntry> = variables
        .filter(|(variable, _)| variable != "LEVERET_CONFIG" && !is_service_link(variable))
        .filter_map(|(variable, value)| {
            let name = variable.strip_prefix("LEVERET_")?.replace("__", ".").to_ascii_lowercase();
            let raw = parse_inline_value(value);
            Some(ConfigEntry { name, raw, origin: Origin::Environment(variable) })
        })
        .collect();
    entries.sort_by(|left, right| left.name.cmp(&right.name));
    entries
}

fn is_service_link(variable: &str) -> bool {
    let parts: Vec<&str> = variable.split('_').collect();
    parts.ends_with(&["SERVICE", "HOST"])
        || parts.windows(2).any(|pair| pair == ["SERVICE", "PORT"])
        || parts.ends_with(&["PORT"])
        || parts.windows(3).any(|window| {
            window[0] == "PORT"
                && window[1].bytes().all(|byte| byte.is_ascii_digit())
                && matches!(window[2], "TCP" | "UDP" | "SCTP")
        })
}

/// Parses the `KEY=VALUE` arguments of `--set`.
pub fn parse_command_line(arguments: &[String]) -> (Vec<ConfigEntry>, Vec<ConfigError>) {
    let (mut entries, mut errors) = (Vec::new(), Vec::new());
    for argument in arguments {
        match argument.split_once('=') {
            Some((name, value)) => entries.push(ConfigEntry {
                name: name.trim().to_owned(),
                raw: parse_inline_value(value.trim().to_owned()),
                origin: Origin::CommandLine,
            }),
            None => errors.push(ConfigError::new(
                Origin::CommandLine,
                format!("{argument:?} is not KEY=VALUE"),
            )),
        }
    }
    (entries, errors)
}

/// Parses a value from the environment or the command line. Quoted strings and arrays use TOML
/// syntax; anything else is taken literally.
pub(super) fn parse_inline_value(text: String) -> RawValue {
    if text.starts_with(['"', '[']) && text.len() > 1 {
        let line = format!("value = {text}");
        if let Ok(table) = DeTable::parse(&line)
            && let Some(value) = table.get_ref().get("value")
            && table.get_ref().len() == 1
        {
            return to_raw_value(value);
        }
    }
    RawValue::Text(text)
}
