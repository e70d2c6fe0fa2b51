//! The values that a key allows, tied to the Rust type that they are read as.

use std::path::PathBuf;
use std::time::Duration;

use model::address::Address;

use super::MemoryLimit;
use super::value::{Kind, TimeUnit, Value};

/// A [`Kind`] whose values convert to `T`.
pub(super) struct Range<T> {
    pub(super) kind: Kind,
    pub(super) convert: fn(&Value) -> Option<T>,
}

impl<T> Range<T> {
    /// Converts a value that [`Self::kind`] has parsed.
    pub(super) fn read(&self, value: &Value) -> T {
        (self.convert)(value).expect("the type holds every value of its range")
    }
}

/// A range of `kind`, with the conversion of each variant of [`Value`] that it parses to.
macro_rules! range {
    ($kind:expr, $($pattern:pat => $converted:expr),+) => {
        Range {
            kind: $kind,
            convert: |value| match value {
                $($pattern => Some($converted),)+
                _ => None,
            },
        }
    };
}

/// One of several names, each with its value.
macro_rules! choice {
    ($($name:literal => $value:expr),+ $(,)?) => {
        Range {
            kind: Kind::OneOf(&[$($name),+]),
            convert: |value| match value {
                $(super::value::Value::Text(name) if name == $name => Some($value),)+
                _ => None,
            },
        }
    };
}
pub(super) use choice;

const NON_EMPTY: Kind = Kind::Text { allow_empty: false };
const ANY: Kind = Kind::Text { allow_empty: true };

pub(super) const TEXT: Range<String> = range!(NON_EMPTY, Value::Text(text) => text.clone());
pub(super) const ANY_TEXT: Range<String> = Range { kind: ANY, ..TEXT };
pub(super) const OPTIONAL_TEXT: Range<Option<String>> =
    range!(ANY, Value::Text(text) => (!text.is_empty()).then(|| text.clone()));
pub(super) const PATH: Range<PathBuf> = range!(NON_EMPTY, Value::Text(text) => text.into());
pub(super) const OPTIONAL_PATH: Range<Option<PathBuf>> =
    range!(ANY, Value::Text(text) => (!text.is_empty()).then(|| text.into()));
pub(super) const FLAG: Range<bool> = range!(Kind::Flag, Value::Flag(flag) => *flag);
pub(super) const ADDRESS: Range<Option<Address>> =
    range!(Kind::Address, Value::Address(address) => address.clone());
pub(super) const ADDRESSES: Range<Vec<Address>> =
    range!(Kind::Addresses, Value::Addresses(addresses) => addresses.clone());
pub(super) const MEMORY: Range<MemoryLimit> = range!(
    Kind::Size { min: 0, max: 1 << 50, percent: true },
    Value::Size(bytes) => MemoryLimit::Bytes(*bytes),
    Value::Percent(percent) => MemoryLimit::Percent(*percent)
);

/// A list of `choices`, or of any strings if there are none.
pub(super) const fn list(choices: &'static [&'static str]) -> Range<Vec<String>> {
    range!(Kind::List { choices }, Value::List(items) => items.clone())
}

pub(super) const fn count<T: TryFrom<u64>>(min: u64, max: u64) -> Range<T> {
    range!(Kind::Count { min, max, unlimited: false }, Value::Count(Some(n)) => T::try_from(*n).ok()?)
}

/// A count, or `None` for `"unlimited"`.
pub(super) const fn limit(min: u64, max: u64) -> Range<Option<u64>> {
    range!(Kind::Count { min, max, unlimited: true }, Value::Count(count) => *count)
}

pub(super) const fn size<T: TryFrom<u64>>(min: u64, max: u64) -> Range<T> {
    range!(Kind::Size { min, max, percent: false }, Value::Size(n) => T::try_from(*n).ok()?)
}

pub(super) const fn duration(unit: TimeUnit, min: Duration, max: Duration) -> Range<Duration> {
    range!(Kind::Duration { unit, min, max, allow_none: false }, Value::Duration(Some(d)) => *d)
}

pub(super) const fn millis(min: u64, max: u64) -> Range<Duration> {
    duration(TimeUnit::Milliseconds, Duration::from_millis(min), Duration::from_millis(max))
}

pub(super) const fn duration_or_none(
    unit: TimeUnit,
    min: Duration,
    max: Duration,
) -> Range<Option<Duration>> {
    range!(Kind::Duration { unit, min, max, allow_none: true }, Value::Duration(d) => *d)
}
