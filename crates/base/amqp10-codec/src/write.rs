//! Appends encoded values to a buffer.

use crate::value::{Value, code};

fn length_of(length: usize) -> [u8; 4] {
    u32::try_from(length).expect("a value is below 4 GiB").to_be_bytes()
}

#[inline]
pub fn null(out: &mut Vec<u8>) {
    out.push(code::NULL);
}

#[inline]
pub fn boolean(out: &mut Vec<u8>, value: bool) {
    out.push(if value { 0x41 } else { 0x42 });
}

/// A value of a type with a fixed width.
#[inline]
pub fn fixed(out: &mut Vec<u8>, code: u8, data: &[u8]) {
    out.push(code);
    out.extend_from_slice(data);
}

#[inline]
pub fn uint(out: &mut Vec<u8>, value: u32) {
    fixed(out, 0x70, &value.to_be_bytes());
}

pub fn ulong(out: &mut Vec<u8>, value: u64) {
    fixed(out, 0x80, &value.to_be_bytes());
}

pub fn timestamp(out: &mut Vec<u8>, seconds: u64) {
    let millis = i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX);
    fixed(out, code::TIMESTAMP, &millis.to_be_bytes());
}

/// Writes `value` if there is one, and otherwise null.
#[inline]
pub fn optional<T>(out: &mut Vec<u8>, value: Option<T>, write: impl FnOnce(&mut Vec<u8>, T)) {
    match value {
        Some(value) => write(out, value),
        None => null(out),
    }
}

/// The prefix of a binary, a string or a symbol of `length` bytes.
#[inline]
pub fn prefix(out: &mut Vec<u8>, code: u8, length: usize) {
    match u8::try_from(length) {
        Ok(length) => out.extend_from_slice(&[code & !0x10, length]),
        Err(_) => fixed(out, code, &length_of(length)),
    }
}

/// A binary, a string or a symbol.
#[inline]
pub fn bytes(out: &mut Vec<u8>, code: u8, data: &[u8]) {
    prefix(out, code, data.len());
    out.extend_from_slice(data);
}

#[inline]
pub fn symbol(out: &mut Vec<u8>, name: &str) {
    bytes(out, code::SYMBOL, name.as_bytes());
}

/// A string, or a binary if `data` is not UTF-8.
#[inline]
pub fn text(out: &mut Vec<u8>, data: &[u8]) {
    let is_text = data.is_ascii() || str::from_utf8(data).is_ok();
    bytes(out, if is_text { code::STRING } else { code::BINARY }, data);
}

/// Makes the next value a described one.
#[inline]
pub fn descriptor(out: &mut Vec<u8>, code: u8) {
    out.extend_from_slice(&[code::DESCRIBED, 0x53, code]);
}

/// A list, a map or an array. `members` writes them and returns their number, which is passed on.
#[inline]
pub fn compound(out: &mut Vec<u8>, code: u8, members: impl FnOnce(&mut Vec<u8>) -> usize) -> usize {
    out.push(code);
    element(out, members)
}

/// Like [`compound`], for an element of an array.
#[inline]
pub fn element(out: &mut Vec<u8>, members: impl FnOnce(&mut Vec<u8>) -> usize) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; 8]);
    let count = members(out);
    let size = length_of(out.len() - start - 4);
    out[start..start + 4].copy_from_slice(&size);
    out[start + 4..start + 8].copy_from_slice(&length_of(count));
    count
}

/// Writes `value` in the forms that `serde_amqp` reads correctly. It loses its place in an empty array
/// and in an array of compound values, and would then read bytes that were not validated as values.
/// Performatives need only arrays of symbols, so all others become null.
pub fn for_library(out: &mut Vec<u8>, value: Value<'_>) {
    if let Some((_, inner)) = value.as_described() {
        out.extend_from_slice(&value.raw()[..value.raw().len() - inner.raw().len()]);
        return for_library(out, inner);
    }
    match (value.code(), value.items().next().map(Value::code)) {
        (code::ARRAY, Some(code::SYMBOL)) => {
            texts(out, code::SYMBOL, value.items().map(Value::data));
        }
        (code::ARRAY, _) => null(out),
        (code, Some(_)) => {
            compound(out, code, |out| value.items().inspect(|it| for_library(out, *it)).count());
        }
        (_, None) => out.extend_from_slice(value.raw()),
    }
}

/// An array of those `items` that are UTF-8.
pub fn strings<'a>(out: &mut Vec<u8>, items: impl Iterator<Item = &'a [u8]>) {
    texts(out, code::STRING, items);
}

fn texts<'a>(out: &mut Vec<u8>, code: u8, items: impl Iterator<Item = &'a [u8]>) {
    compound(out, code::ARRAY, |out| {
        out.push(code);
        items.filter(|item| str::from_utf8(item).is_ok()).fold(0, |count, item| {
            out.extend_from_slice(&length_of(item.len()));
            out.extend_from_slice(item);
            count + 1
        })
    });
}
