//! Field tables, with RabbitMQ's type tags.
//!
//! ```text
//!  table  [len: u32] ( [name: short string][value] )*
//!  array  [len: u32] ( [value] )*
//!  value  [tag: u8] …
//!    t bool        b i8     s, U i16   I i32   l, L i64   f f32   S long string   A array
//!    V void        B u8     u    u16   i u32   T    u64   d f64   x bytes         F table
//!                                                         D decimal (u8 scale, u32 value)
//! ```
//!
//! The `amq-protocol` parser recurses without a limit, so [`validate`] runs first and rejects
//! unknown tags and nesting deeper than [`MAX_DEPTH`].

use std::borrow::Cow;

use amq_protocol::frame::WriteContext;
use amq_protocol::types::FieldTable;
use amq_protocol::types::generation::gen_field_table;
use amq_protocol::types::parsing::parse_field_table;

use crate::reader::{ReadError, Reader};

/// Maximum nesting depth of tables and arrays. No known client exceeds 10.
pub const MAX_DEPTH: usize = 64;

/// An error parsing a field table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// The table ends in the middle of an entry.
    #[error("field table malformed")]
    Truncated,
    #[error("field table holds a value of unknown type '{}'", tag.escape_ascii())]
    UnknownTag { tag: u8 },
    #[error("field table nested deeper than {MAX_DEPTH}")]
    TooDeep,
}

impl From<ReadError> for TableError {
    fn from(_: ReadError) -> Self {
        Self::Truncated
    }
}

/// Validates table entries, given without the length prefix, in linear time and without allocating.
pub fn validate(entries: &[u8]) -> Result<(), TableError> {
    validate_entries(entries, MAX_DEPTH)
}

/// Like [`validate`], for a table that may have only `depth_left` levels, including its own.
pub fn validate_entries(entries: &[u8], depth_left: usize) -> Result<(), TableError> {
    let depth_left = depth_left.checked_sub(1).ok_or(TableError::TooDeep)?;
    let mut reader = Reader::new(entries);
    while !reader.is_empty() {
        reader.short_bytes()?;
        validate_value(read_value(&mut reader)?, depth_left)?;
    }
    Ok(())
}

fn validate_value(value: Value<'_>, depth_left: usize) -> Result<(), TableError> {
    match value.tag {
        b'F' => validate_entries(value.bytes, depth_left),
        b'A' => {
            let depth_left = depth_left.checked_sub(1).ok_or(TableError::TooDeep)?;
            let mut reader = Reader::new(value.bytes);
            while !reader.is_empty() {
                validate_value(read_value(&mut reader)?, depth_left)?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// A borrowed field value that has not been decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Value<'a> {
    /// The type tag.
    pub tag: u8,
    /// The encoded value, without the length prefix of strings, arrays and tables.
    pub bytes: &'a [u8],
}

impl<'a> Value<'a> {
    /// A long string.
    pub fn string(bytes: &'a [u8]) -> Self {
        Self { tag: b'S', bytes }
    }

    /// The value of a string, an integer or a boolean, for protocols whose headers are text.
    pub fn as_text(&self) -> Option<Cow<'a, str>> {
        match (self.tag, self.bytes) {
            (b'S', bytes) => {
                str::from_utf8(bytes).ok().filter(|it| !it.contains('\0')).map(Cow::from)
            }
            (b't', bytes) => Some(if bytes == [0] { "false" } else { "true" }.into()),
            _ => Some(self.as_integer()?.to_string().into()),
        }
    }

    /// The content of a long string.
    pub fn as_string(&self) -> Option<&'a [u8]> {
        (self.tag == b'S').then_some(self.bytes)
    }

    /// Decodes an integer of any width. As in RabbitMQ, `l` and `L` are both signed.
    pub fn as_integer(&self) -> Option<i64> {
        fn to_array<const N: usize>(bytes: &[u8]) -> Option<[u8; N]> {
            bytes.try_into().ok()
        }
        Some(match self.tag {
            b'b' => i64::from(i8::from_be_bytes(to_array(self.bytes)?)),
            b'B' => i64::from(u8::from_be_bytes(to_array(self.bytes)?)),
            b's' | b'U' => i64::from(i16::from_be_bytes(to_array(self.bytes)?)),
            b'u' => i64::from(u16::from_be_bytes(to_array(self.bytes)?)),
            b'I' => i64::from(i32::from_be_bytes(to_array(self.bytes)?)),
            b'i' => i64::from(u32::from_be_bytes(to_array(self.bytes)?)),
            b'l' | b'L' => i64::from_be_bytes(to_array(self.bytes)?),
            _ => return None,
        })
    }

    /// Decodes a floating-point or decimal number.
    pub fn as_float(&self) -> Option<f64> {
        match self.tag {
            b'f' => Some(f32::from_be_bytes(self.bytes.try_into().ok()?).into()),
            b'd' => Some(f64::from_be_bytes(self.bytes.try_into().ok()?)),
            b'D' => {
                let (scale, digits) = self.bytes.split_first()?;
                let digits = u32::from_be_bytes(digits.try_into().ok()?);
                Some(f64::from(digits) / 10_f64.powi((*scale).into()))
            }
            _ => None,
        }
    }

    /// The bytes that identify a message when a header is used as its key. An integer equals its
    /// decimal text. A void value, which clients send for null, is no key.
    pub fn as_key(&self) -> Option<Cow<'a, [u8]>> {
        match self.as_integer() {
            Some(number) => Some(number.to_string().into_bytes().into()),
            None => (self.tag != b'V').then_some(self.bytes.into()),
        }
    }

    /// The items of an array, up to the first malformed one.
    pub fn items(&self) -> Option<impl Iterator<Item = Value<'a>> + use<'a>> {
        (self.tag == b'A').then(|| {
            let mut reader = Reader::new(self.bytes);
            std::iter::from_fn(move || read_value(&mut reader).ok())
        })
    }

    /// The name of the type in RabbitMQ's error texts.
    pub fn type_name(&self) -> &'static str {
        match self.tag {
            b't' => "bool",
            b'b' => "byte",
            b'B' => "unsignedbyte",
            b's' | b'U' => "short",
            b'u' => "unsignedshort",
            b'I' => "signedint",
            b'i' => "unsignedint",
            b'l' | b'L' => "long",
            b'f' => "float",
            b'd' => "double",
            b'D' => "decimal",
            b'S' => "longstr",
            b'A' => "array",
            b'T' => "timestamp",
            b'F' => "table",
            b'x' => "binary",
            _ => "void",
        }
    }
}

/// Every search for a header passes all values before it, so the commonest type needs no call.
#[inline]
fn read_value<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, TableError> {
    let tag = reader.u8()?;
    let length = if tag == b'S' { None } else { fixed_length(tag)? };
    Ok(Value {
        tag,
        bytes: if let Some(it) = length { reader.take(it)? } else { reader.long_bytes()? },
    })
}

/// `None` for a type whose values start with their length.
fn fixed_length(tag: u8) -> Result<Option<usize>, TableError> {
    Ok(Some(match tag {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'U' | b'u' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'T' | b'd' => 8,
        b'S' | b'x' | b'A' | b'F' => return Ok(None),
        tag => return Err(TableError::UnknownTag { tag }),
    }))
}

/// Iterates over table entries without allocating, stopping at the first malformed entry.
pub fn entries(entries: &[u8]) -> impl Iterator<Item = (&[u8], Value<'_>)> {
    let mut reader = Reader::new(entries);
    std::iter::from_fn(move || {
        let name = reader.short_bytes().ok()?;
        let value = read_value(&mut reader).ok()?;
        Some((name, value))
    })
}

/// The value of the first entry called `name`.
pub fn get<'a>(table: &'a [u8], name: &str) -> Option<Value<'a>> {
    entries(table).find(|(key, _)| *key == name.as_bytes()).map(|(_, value)| value)
}

/// Copies the entries verbatim, omitting those called `name`.
pub fn without_key(table: &[u8], name: &str) -> Vec<u8> {
    without(table, |key| key == name.as_bytes())
}

/// The headers that operators see: no `BCC`, which is secret, and no copies of AMQP 1.0's sections.
pub fn visible(headers: &[u8]) -> Vec<u8> {
    without(headers, |key| key == b"BCC" || key.starts_with(crate::amqp10::SAVED_PREFIX.as_bytes()))
}

/// Copies the entries verbatim, except those whose names are omitted.
pub fn without(table: &[u8], is_omitted: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut kept = Vec::with_capacity(table.len());
    let mut reader = Reader::new(table);
    let mut start = 0;
    while let Ok(key) = reader.short_bytes()
        && read_value(&mut reader).is_ok()
    {
        let end = table.len() - reader.remaining();
        if !is_omitted(key) {
            kept.extend_from_slice(&table[start..end]);
        }
        start = end;
    }
    // A shovel passes on values of unknown types, behind which no entry can be found.
    kept.extend_from_slice(&table[start..]);
    kept
}

/// Removes the entries called `name`. The others keep their bytes and order.
pub fn remove(table: &mut Vec<u8>, name: &str) {
    if get(table, name).is_some() {
        *table = without_key(table, name);
    }
}

/// Appends a value with its type tag, and with the length prefix if its type has one.
///
/// # Panics
/// Panics if the value is 4 GiB or longer.
pub fn put_value(out: &mut Vec<u8>, Value { tag, bytes }: Value<'_>) {
    out.push(tag);
    if matches!(tag, b'S' | b'x' | b'A' | b'F') {
        out.extend(u32::try_from(bytes.len()).expect("a value is below 4 GiB").to_be_bytes());
    }
    out.extend_from_slice(bytes);
}

/// Removes the entries called `name` and appends one with `value`. The others keep their bytes and
/// order.
///
/// # Panics
/// Panics if `name` is longer than 255 bytes, and like [`put_value`].
pub fn set(table: &mut Vec<u8>, name: &str, value: Value<'_>) {
    remove(table, name);
    append(table, name, value);
}

/// Like [`set`], for a signed 64-bit integer.
pub fn set_integer(table: &mut Vec<u8>, name: &str, value: i64) {
    set(table, name, Value { tag: b'l', bytes: &value.to_be_bytes() });
}

/// Like [`set`], for a name that the table does not have.
pub fn append(table: &mut Vec<u8>, name: &str, value: Value<'_>) {
    table.push(u8::try_from(name.len()).expect("a field name is a short string"));
    table.extend_from_slice(name.as_bytes());
    put_value(table, value);
}

/// Parses table entries, given without the length prefix. For duplicate names the last entry wins.
///
/// In a name that is not UTF-8, each non-ASCII byte becomes the ASCII substitute character, so a
/// message must never be rebuilt from its parsed headers.
///
/// # Errors
/// Fails like [`validate`].
pub fn parse(entries: &[u8]) -> Result<FieldTable, TableError> {
    validate(entries)?;
    let length = u32::try_from(entries.len()).map_err(|_| TableError::Truncated)?;
    let mut prefixed = [&length.to_be_bytes(), entries].concat();
    substitute_invalid_names(&mut prefixed[4..], true)?;
    match parse_field_table(&prefixed[..]) {
        Ok(([], table)) => Ok(table),
        _ => Err(TableError::Truncated),
    }
}

/// Makes all names in a checked table (`is_table`) or array valid UTF-8, keeping their lengths.
fn substitute_invalid_names(mut rest: &mut [u8], is_table: bool) -> Result<(), TableError> {
    const SUBSTITUTE: u8 = 0x1a;
    while !rest.is_empty() {
        let mut reader = Reader::new(rest);
        let name = if is_table { reader.short_bytes()? } else { &[] };
        let invalid_name = std::str::from_utf8(name).is_err().then_some(1..=name.len());
        let Value { tag, bytes } = read_value(&mut reader)?;
        let end = rest.len() - reader.remaining();
        let value = end - bytes.len()..end;
        if let Some(name) = invalid_name {
            for byte in rest[name].iter_mut().filter(|byte| !byte.is_ascii()) {
                *byte = SUBSTITUTE;
            }
        }
        if matches!(tag, b'F' | b'A') {
            substitute_invalid_names(&mut rest[value], tag == b'F')?;
        }
        rest = &mut rest[end..];
    }
    Ok(())
}

/// Encodes a table, including the length prefix.
///
/// # Panics
/// Panics if the table is 4 GiB or longer.
pub fn encode(table: &FieldTable) -> Vec<u8> {
    let context = WriteContext { write: Vec::with_capacity(128), position: 0 };
    gen_field_table(table)(context).expect("writing to memory cannot fail").write
}

#[cfg(test)]
mod tests;
