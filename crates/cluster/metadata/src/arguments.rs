//! Comparison, lookup and serialization of argument tables.
//!
//! Clients encode the same number in different widths, so integers are compared by value.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use amq_protocol_types::{AMQPValue, FieldTable};

/// Compares two values, ignoring the width of numbers.
pub fn values_equal(left: &AMQPValue, right: &AMQPValue) -> bool {
    if let (Some(left), Some(right)) = (as_integer(left), as_integer(right)) {
        return left == right;
    }
    if let (Some(left), Some(right)) = (as_bytes(left), as_bytes(right)) {
        return left == right;
    }
    if let (Some(left), Some(right)) = (as_float(left), as_float(right)) {
        return left.total_cmp(&right).is_eq();
    }
    match (left, right) {
        (AMQPValue::FieldArray(left), AMQPValue::FieldArray(right)) => {
            let (left, right) = (left.as_slice(), right.as_slice());
            left.len() == right.len()
                && left.iter().zip(right).all(|(left, right)| values_equal(left, right))
        }
        (AMQPValue::FieldTable(left), AMQPValue::FieldTable(right)) => tables_equal(left, right),
        _ => left == right,
    }
}

/// Whether two tables have the same keys with the same values.
pub fn tables_equal(left: &FieldTable, right: &FieldTable) -> bool {
    let (left, right) = (left.inner(), right.inner());
    left.len() == right.len()
        && left.iter().zip(right).all(|((key, value), (right_key, right_value))| {
            key == right_key && values_equal(value, right_value)
        })
}

/// Returns a string that is identical for two tables if and only if [`tables_equal`] holds. The
/// empty table yields the empty string.
pub fn canonical(table: &FieldTable) -> String {
    let mut out = String::new();
    write_table(&mut out, table).expect("writing to a string does not fail");
    out
}

/// Returns a string that is identical for two values if and only if [`values_equal`] holds.
pub fn canonical_value(value: &AMQPValue) -> String {
    let mut out = String::new();
    write_value(&mut out, value).expect("writing to a string does not fail");
    out
}

fn write_table(out: &mut String, table: &FieldTable) -> fmt::Result {
    for (key, value) in table {
        let key = key.as_str();
        write!(out, "{}:{key}=", key.len())?;
        write_value(out, value)?;
    }
    Ok(())
}

/// Writes a type tag and a terminated or length-prefixed payload, which keeps sequences of values
/// unambiguous.
fn write_value(out: &mut String, value: &AMQPValue) -> fmt::Result {
    if let Some(integer) = as_integer(value) {
        write!(out, "i{integer};")
    } else if let Some(float) = as_float(value) {
        write!(out, "f{:x};", float.to_bits())
    } else if let Some(bytes) = as_bytes(value) {
        if let Ok(text) = std::str::from_utf8(bytes) {
            write!(out, "s{}:{text}", text.len())
        } else {
            write!(out, "x{}:", bytes.len())?;
            bytes.iter().try_for_each(|byte| write!(out, "{byte:02x}"))
        }
    } else {
        match value {
            AMQPValue::Boolean(value) => write!(out, "t{};", u8::from(*value)),
            AMQPValue::Timestamp(seconds) => write!(out, "T{seconds};"),
            AMQPValue::DecimalValue(decimal) => {
                write!(out, "D{}e{};", decimal.value, decimal.scale)
            }
            AMQPValue::FieldArray(array) => {
                write!(out, "A{}:", array.as_slice().len())?;
                array.as_slice().iter().try_for_each(|value| write_value(out, value))
            }
            AMQPValue::FieldTable(table) => {
                write!(out, "F{}:", table.inner().len())?;
                write_table(out, table)
            }
            _ => write!(out, "V"),
        }
    }
}

/// Widens a value of any integer type to `i64`.
pub fn as_integer(value: &AMQPValue) -> Option<i64> {
    match value {
        AMQPValue::ShortShortInt(value) => Some(i64::from(*value)),
        AMQPValue::ShortShortUInt(value) => Some(i64::from(*value)),
        AMQPValue::ShortInt(value) => Some(i64::from(*value)),
        AMQPValue::ShortUInt(value) => Some(i64::from(*value)),
        AMQPValue::LongInt(value) => Some(i64::from(*value)),
        AMQPValue::LongUInt(value) => Some(i64::from(*value)),
        AMQPValue::LongLongInt(value) => Some(*value),
        _ => None,
    }
}

pub(crate) fn as_float(value: &AMQPValue) -> Option<f64> {
    match value {
        AMQPValue::Float(value) => Some(f64::from(*value)),
        AMQPValue::Double(value) => Some(*value),
        _ => None,
    }
}

/// Returns the bytes of a string or byte array.
pub fn as_bytes(value: &AMQPValue) -> Option<&[u8]> {
    match value {
        AMQPValue::ShortString(text) => Some(text.as_str().as_bytes()),
        AMQPValue::LongString(text) => Some(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice()),
        _ => None,
    }
}

/// Looks up an integer argument of any width.
pub fn integer(table: &FieldTable, key: &str) -> Option<i64> {
    table.inner().get(key).and_then(as_integer)
}

/// Looks up a string argument. Invalid UTF-8 is converted lossily.
pub fn string<'t>(table: &'t FieldTable, key: &str) -> Option<Cow<'t, str>> {
    match table.inner().get(key)? {
        AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes())),
        AMQPValue::ShortString(text) => Some(Cow::Borrowed(text.as_str())),
        _ => None,
    }
}

/// Looks up a boolean argument.
pub fn boolean(table: &FieldTable, key: &str) -> Option<bool> {
    match table.inner().get(key)? {
        AMQPValue::Boolean(value) => Some(*value),
        _ => None,
    }
}

/// Returns the type name used in RabbitMQ's error messages.
pub fn type_name(value: &AMQPValue) -> &'static str {
    match value {
        AMQPValue::Boolean(_) => "bool",
        AMQPValue::ShortShortInt(_) => "byte",
        AMQPValue::ShortShortUInt(_) => "unsignedbyte",
        AMQPValue::ShortInt(_) => "short",
        AMQPValue::ShortUInt(_) => "unsignedshort",
        AMQPValue::LongInt(_) => "signedint",
        AMQPValue::LongUInt(_) => "unsignedint",
        AMQPValue::LongLongInt(_) => "long",
        AMQPValue::Float(_) => "float",
        AMQPValue::Double(_) => "double",
        AMQPValue::DecimalValue(_) => "decimal",
        AMQPValue::ShortString(_) | AMQPValue::LongString(_) => "longstr",
        AMQPValue::FieldArray(_) => "array",
        AMQPValue::Timestamp(_) => "timestamp",
        AMQPValue::FieldTable(_) => "table",
        AMQPValue::ByteArray(_) => "binary",
        AMQPValue::Void => "void",
    }
}

/// Formats a value as in RabbitMQ's error messages.
pub fn format_value(value: &AMQPValue) -> String {
    if let Some(integer) = as_integer(value) {
        return integer.to_string();
    }
    if let Some(bytes) = as_bytes(value) {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    match value {
        AMQPValue::Boolean(value) => value.to_string(),
        AMQPValue::Float(value) => format!("{value:?}"),
        AMQPValue::Double(value) => format!("{value:?}"),
        AMQPValue::Timestamp(seconds) => seconds.to_string(),
        AMQPValue::DecimalValue(decimal) => format!("{{{},{}}}", decimal.scale, decimal.value),
        AMQPValue::FieldArray(array) => {
            let values: Vec<_> = array.as_slice().iter().map(format_with_type).collect();
            format!("[{}]", values.join(","))
        }
        AMQPValue::FieldTable(table) => {
            let fields: Vec<_> = table
                .inner()
                .iter()
                .map(|(key, value)| {
                    format!("{{<<\"{key}\">>,{},{}}}", type_name(value), format_erlang_term(value))
                })
                .collect();
            format!("[{}]", fields.join(","))
        }
        _ => "undefined".into(),
    }
}

fn format_with_type(value: &AMQPValue) -> String {
    format!("{{{},{}}}", type_name(value), format_erlang_term(value))
}

fn format_erlang_term(value: &AMQPValue) -> String {
    if as_bytes(value).is_some() {
        format!("<<\"{}\">>", format_value(value))
    } else {
        format_value(value)
    }
}

/// Serde adapter that stores a field table as base64 of its AMQP encoding. The empty table is
/// stored as the empty string.
pub mod text {
    use amq_protocol_types::generation::gen_field_table;
    use amq_protocol_types::parsing::parse_field_table;
    use amq_protocol_types::{AMQPValue, FieldArray, FieldTable, LongString};
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serializes a table as a string.
    pub fn serialize<S: Serializer>(table: &FieldTable, serializer: S) -> Result<S::Ok, S::Error> {
        if table.inner().is_empty() {
            return serializer.serialize_str("");
        }
        let writable = with_long_strings(table);
        let written =
            gen_field_table::<Vec<u8>>(&writable)(Vec::new().into()).map_err(|error| {
                S::Error::custom(format!("failed to encode field table: {error:?}"))
            })?;
        serializer.serialize_str(&STANDARD.encode(written.write))
    }

    /// Deserializes a string written by [`serialize`].
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<FieldTable, D::Error> {
        let text = std::borrow::Cow::<'_, str>::deserialize(deserializer)?;
        if text.is_empty() {
            return Ok(FieldTable::default());
        }
        let bytes = STANDARD.decode(text.as_bytes()).map_err(D::Error::custom)?;
        match parse_field_table(bytes.as_slice()) {
            Ok(([], table)) => Ok(table),
            Ok(_) => Err(D::Error::custom("trailing bytes after field table")),
            Err(_) => Err(D::Error::custom("invalid field table")),
        }
    }

    /// Converts short string values to long strings, because RabbitMQ's table encoding has no short
    /// string type.
    fn with_long_strings(table: &FieldTable) -> FieldTable {
        let mut out = FieldTable::default();
        for (key, value) in table {
            out.insert(key.clone(), with_long_string(value));
        }
        out
    }

    fn with_long_string(value: &AMQPValue) -> AMQPValue {
        match value {
            AMQPValue::ShortString(text) => AMQPValue::LongString(LongString::from(text.as_str())),
            AMQPValue::FieldTable(table) => AMQPValue::FieldTable(with_long_strings(table)),
            AMQPValue::FieldArray(array) => AMQPValue::FieldArray(FieldArray::from(
                array.as_slice().iter().map(with_long_string).collect::<Vec<_>>(),
            )),
            _ => value.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
