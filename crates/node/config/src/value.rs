//! Types of configuration values, and their parsing and formatting.
//!
//! ```text
//! file, environment, command line ──▶ RawValue ──Kind::parse──▶ Value ──▶ Config
//!                                                                └─Display─▶ config check
//! ```
//!
//! All sources share one parser, so a value means the same in each. The `Display` output of a
//! [`Value`] is valid TOML and parses back to the same value.

use std::fmt;
use std::time::Duration;

use model::address::Address;

/// A value before validation.
#[derive(Debug, Clone, PartialEq)]
pub enum RawValue {
    /// A TOML string, or plain text from the environment or the command line.
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    List(Vec<RawValue>),
    /// The name of a TOML type that no key accepts.
    Other(&'static str),
}

impl From<String> for RawValue {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for RawValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl RawValue {
    fn as_text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

/// The type and bounds of a key's value.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    /// A string.
    Text { allow_empty: bool },
    /// `true` or `false`.
    Flag,
    /// One of a fixed set of strings.
    OneOf(&'static [&'static str]),
    /// An integer in `min..=max`. With `unlimited`, also `"unlimited"`.
    Count { min: u64, max: u64, unlimited: bool },
    /// A size in `min..=max` bytes: a plain number, or a string with the unit B, kB, MB, GB, TB
    /// (powers of 1000) or KiB, MiB, GiB, TiB. With `percent`, also a percentage of memory such as
    /// `"60%"`.
    Size { min: u64, max: u64, percent: bool },
    /// A duration in `min..=max`: a plain number, or a string with the unit ms, s, m, h or d.
    Duration {
        /// The unit of a plain number.
        unit: TimeUnit,
        min: Duration,
        max: Duration,
        /// Whether `"none"` (or 0) is allowed.
        allow_none: bool,
    },
    /// `ADDRESS:PORT`; `"none"` or `""` disables the listener.
    Address,
    /// Like [`Kind::Address`], or a list of addresses.
    Addresses,
    /// A list of strings from `choices`, or of any strings if `choices` is empty.
    List { choices: &'static [&'static str] },
}

/// The unit of a plain number in a [`Kind::Duration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeUnit {
    Milliseconds,
    Seconds,
}

/// A validated value.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// The value of a [`Kind::Text`] or [`Kind::OneOf`] key.
    Text(String),
    Flag(bool),
    /// `None` stands for `"unlimited"`.
    Count(Option<u64>),
    /// Bytes.
    Size(u64),
    /// Above 0 and at most 100.
    Percent(f64),
    /// `None` stands for `"none"`.
    Duration(Option<Duration>),
    /// A listen address; `None` stands for `"none"`.
    Address(Option<Address>),
    /// Listen addresses; an empty list stands for `"none"`.
    Addresses(Vec<Address>),
    List(Vec<String>),
}

impl Kind {
    /// Parses and validates `raw`. Returns `None` if it has the wrong type or is out of bounds.
    pub fn parse(&self, raw: &RawValue) -> Option<Value> {
        match self {
            Self::Text { allow_empty } => {
                let text = raw.as_text()?;
                (*allow_empty || !text.is_empty()).then(|| Value::Text(text.to_owned()))
            }
            Self::Flag => match raw {
                RawValue::Bool(flag) => Some(Value::Flag(*flag)),
                RawValue::Text(text) => text.trim().to_lowercase().parse().ok().map(Value::Flag),
                _ => None,
            },
            Self::OneOf(choices) => {
                let text = raw.as_text()?;
                let choice = choices.iter().find(|choice| choice.eq_ignore_ascii_case(text))?;
                Some(Value::Text((*choice).to_owned()))
            }
            Self::Count { min, max, unlimited } => {
                if *unlimited && raw.as_text() == Some("unlimited") {
                    return Some(Value::Count(None));
                }
                let count = parse_unsigned(raw)?;
                (*min..=*max).contains(&count).then_some(Value::Count(Some(count)))
            }
            Self::Size { min, max, percent } => {
                if let (true, RawValue::Text(text)) = (*percent, raw)
                    && let Some(percentage) = text.trim().strip_suffix('%')
                {
                    let percentage = percentage.trim().parse::<f64>().ok()?;
                    return (percentage > 0.0 && percentage <= 100.0)
                        .then_some(Value::Percent(percentage));
                }
                let bytes = match raw {
                    RawValue::Text(text) => parse_size(text)?,
                    _ => parse_unsigned(raw)?,
                };
                (*min..=*max).contains(&bytes).then_some(Value::Size(bytes))
            }
            Self::Duration { unit, min, max, allow_none } => {
                let duration = match raw {
                    RawValue::Text(text) if text.trim() == "none" => Duration::ZERO,
                    RawValue::Text(text) => parse_duration(text, *unit)?,
                    _ => unit.to_duration(parse_unsigned(raw)?)?,
                };
                if *allow_none && duration.is_zero() {
                    Some(Value::Duration(None))
                } else {
                    (*min..=*max).contains(&duration).then_some(Value::Duration(Some(duration)))
                }
            }
            Self::Address => match raw.as_text()? {
                "" | "none" => Some(Value::Address(None)),
                text => Some(Value::Address(Some(Address::parse(text)?))),
            },
            Self::Addresses if raw.as_text() == Some("none") => Some(Value::Addresses(Vec::new())),
            Self::Addresses => {
                let list = Self::List { choices: &[] };
                let Value::List(items) = list.parse(raw)? else { return None };
                let addresses = items.iter().map(|item| Address::parse(item));
                addresses.collect::<Option<Vec<_>>>().map(Value::Addresses)
            }
            Self::List { choices } => {
                let items = match raw {
                    RawValue::Text(text) if text.trim().is_empty() => Vec::new(),
                    RawValue::Text(text) => {
                        text.split(',').map(|item| item.trim().to_owned()).collect()
                    }
                    RawValue::List(items) => {
                        let texts = items.iter().map(|item| item.as_text().map(str::to_owned));
                        texts.collect::<Option<Vec<_>>>()?
                    }
                    _ => return None,
                };
                let is_allowed =
                    |item: &String| choices.is_empty() || choices.contains(&item.as_str());
                (items.iter().all(|item| !item.is_empty() && is_allowed(item)))
                    .then_some(Value::List(items))
            }
        }
    }

    /// If `raw` is a bare number that may as well have another unit, returns it with its usual unit
    /// and with that one.
    pub(crate) fn readings(&self, raw: &RawValue) -> Option<[String; 2]> {
        let number = parse_unsigned(raw).filter(|number| *number > 0)?;
        let units = match self {
            Self::Duration { unit: TimeUnit::Milliseconds, .. } => ["ms", "s"],
            Self::Duration { .. } if number.is_multiple_of(1000) => ["s", "ms"],
            Self::Size { .. } if number < 1_000_000 => ["B", "MB"],
            _ => return None,
        };
        let readings = units.map(|unit| format!("{number}{unit}"));
        readings.iter().all(|it| self.parse(&it.as_str().into()).is_some()).then_some(readings)
    }

    /// Describes the allowed values, for error messages and `config/leveret.toml`.
    pub fn describe_allowed(&self) -> String {
        match self {
            Self::Text { allow_empty: true } => "a string".to_owned(),
            Self::Text { allow_empty: false } => "a non-empty string".to_owned(),
            Self::Flag => "true or false".to_owned(),
            Self::OneOf(choices) => format!("one of {}", join_quoted(choices)),
            Self::Count { min, max, unlimited } => {
                let alternative = if *unlimited { ", or \"unlimited\"" } else { "" };
                format!("an integer from {min} to {max}{alternative}")
            }
            Self::Size { min, max, percent } => {
                let alternative = if *percent { ", or a percentage such as \"60%\"" } else { "" };
                format!("a size from {} to {}{alternative}", DisplaySize(*min), DisplaySize(*max))
            }
            Self::Duration { unit, min, max, allow_none } => {
                let alternative = if *allow_none { ", or \"none\"" } else { "" };
                let unit = match unit {
                    TimeUnit::Milliseconds => "milliseconds",
                    TimeUnit::Seconds => "seconds",
                };
                let (min, max) = (DisplayDuration(*min), DisplayDuration(*max));
                format!("a duration from {min} to {max} (default unit: {unit}){alternative}")
            }
            Self::Address => "\"ADDRESS:PORT\", or \"none\"".to_owned(),
            Self::Addresses => "\"ADDRESS:PORT\", a list of them, or \"none\"".to_owned(),
            Self::List { choices: [] } => "a list of strings".to_owned(),
            Self::List { choices } => format!("a list of {}", join_quoted(choices)),
        }
    }
}

impl TimeUnit {
    fn to_duration(self, count: u64) -> Option<Duration> {
        match self {
            Self::Milliseconds => Some(Duration::from_millis(count)),
            Self::Seconds => count.checked_mul(1000).map(Duration::from_millis),
        }
    }
}

/// Parses a non-negative integer, given as a number or a string.
fn parse_unsigned(raw: &RawValue) -> Option<u64> {
    match raw {
        RawValue::Integer(number) => u64::try_from(*number).ok(),
        RawValue::Text(text) => text.trim().replace('_', "").parse().ok(),
        _ => None,
    }
}

/// Splits `"10 MiB"` into number and unit.
fn split_unit(text: &str) -> Option<(u64, &str)> {
    let text = text.trim();
    let end = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at_checked(end)?;
    Some((number.parse().ok()?, unit.trim()))
}

fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = split_unit(text)?;
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1000,
        "mb" => 1000_u64.pow(2),
        "gb" => 1000_u64.pow(3),
        "tb" => 1000_u64.pow(4),
        "kib" => 1024,
        "mib" => 1024_u64.pow(2),
        "gib" => 1024_u64.pow(3),
        "tib" => 1024_u64.pow(4),
        _ => return None,
    };
    number.checked_mul(factor)
}

fn parse_duration(text: &str, default_unit: TimeUnit) -> Option<Duration> {
    let (number, unit) = split_unit(text)?;
    let factor = match unit {
        "" => return default_unit.to_duration(number),
        "ms" => 1,
        "s" => 1000,
        "m" => 60 * 1000,
        "h" => 60 * 60 * 1000,
        "d" => 24 * 60 * 60 * 1000,
        _ => return None,
    };
    number.checked_mul(factor).map(Duration::from_millis)
}

/// Displays a byte count in the largest unit that divides it.
#[derive(Debug, Clone, Copy)]
pub struct DisplaySize(pub u64);

impl fmt::Display for DisplaySize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Decimal units precede KiB so that a size such as 2GB is displayed as it was written.
        let units: [(u64, &str); 8] = [
            (1 << 40, "TiB"),
            (1 << 30, "GiB"),
            (1 << 20, "MiB"),
            (1_000_000_000_000, "TB"),
            (1_000_000_000, "GB"),
            (1_000_000, "MB"),
            (1 << 10, "KiB"),
            (1_000, "kB"),
        ];
        for (factor, unit) in units {
            if self.0 != 0 && self.0.is_multiple_of(factor) {
                return write!(f, "{}{unit}", self.0 / factor);
            }
        }
        write!(f, "{}B", self.0)
    }
}

/// Displays a duration in the largest unit that divides it.
#[derive(Debug, Clone, Copy)]
pub struct DisplayDuration(pub Duration);

impl fmt::Display for DisplayDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.0.as_millis();
        let units: [(u128, &str); 4] =
            [(24 * 60 * 60 * 1000, "d"), (60 * 60 * 1000, "h"), (60 * 1000, "m"), (1000, "s")];
        for (factor, unit) in units {
            // Prefer "60s" to "1m" and "24h" to "1d".
            let large_enough = factor == 1000 || millis >= 2 * factor;
            if millis != 0 && large_enough && millis.is_multiple_of(factor) {
                return write!(f, "{}{unit}", millis / factor);
            }
        }
        write!(f, "{millis}ms")
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write!(f, "{}", toml::Value::String(text.clone())),
            Self::Flag(flag) => write!(f, "{flag}"),
            Self::Count(Some(count)) => write!(f, "{count}"),
            Self::Count(None) => f.write_str("\"unlimited\""),
            Self::Size(bytes) => write!(f, "\"{}\"", DisplaySize(*bytes)),
            Self::Percent(percentage) => write!(f, "\"{percentage}%\""),
            Self::Duration(Some(duration)) => write!(f, "\"{}\"", DisplayDuration(*duration)),
            Self::Duration(None) | Self::Address(None) => f.write_str("\"none\""),
            Self::Address(Some(address)) => write!(f, "\"{address}\""),
            Self::Addresses(addresses) => match addresses.as_slice() {
                [] | [_] => write!(f, "{}", Self::Address(addresses.first().cloned())),
                all => write!(f, "{}", Self::List(all.iter().map(ToString::to_string).collect())),
            },
            Self::List(items) => {
                let items = items.iter().cloned().map(toml::Value::String).collect();
                write!(f, "{}", toml::Value::Array(items))
            }
        }
    }
}

fn join_quoted(choices: &[&str]) -> String {
    choices.iter().map(|choice| format!("\"{choice}\"")).collect::<Vec<_>>().join(", ")
}
