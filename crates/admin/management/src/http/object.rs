//! Serialization of the items of listings, without a `Value` where possible.

use std::ops::Range;

use serde::{Serialize, Serializer};
use serde_json::Value;

use super::columns::Columns;

/// The reason that serialization cannot fail.
const STRING_KEYS_INVARIANT: &str = "all map keys are strings";

/// An element of a listing.
pub trait ListItem: Sized {
    /// Appends the item to `out` as JSON.
    fn write_json(self, out: &mut Vec<u8>);

    /// The fields that are to be returned, or by which items are filtered or sorted.
    fn select(&self, columns: &Columns<'_>) -> Value;
}

impl<T: Serialize> ListItem for T {
    fn write_json(self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &self).expect(STRING_KEYS_INVARIANT);
    }

    fn select(&self, columns: &Columns<'_>) -> Value {
        columns.of(self)
    }
}

/// Two objects without common keys as one, such as a body and the constants that RabbitMQ's tools require.
#[derive(Debug)]
pub struct Joined<A, B>(pub A, pub B);

impl<A: Serialize, B: Serialize> Serialize for Joined<A, B> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Flat<A, B> {
            #[serde(flatten)]
            first: A,
            #[serde(flatten)]
            second: B,
        }
        Flat { first: &self.0, second: &self.1 }.serialize(serializer)
    }
}

/// A serialized item. A `Value` is about ten times larger than its text, so listings hold items in
/// this form.
#[derive(Debug)]
pub struct JsonText(Vec<u8>);

impl JsonText {
    pub fn new(item: impl ListItem) -> Self {
        let mut text = Vec::new();
        item.write_json(&mut text);
        Self(text)
    }

    pub fn size(&self) -> usize {
        self.0.len()
    }
}

impl ListItem for JsonText {
    fn write_json(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn select(&self, columns: &Columns<'_>) -> Value {
        columns.project(serde_json::from_slice(&self.0).expect("items are valid JSON"))
    }
}

/// Appends the fields of a struct to an unfinished object, each after a comma. Appends nothing for
/// `None`.
pub fn append_fields(out: &mut Vec<u8>, fields: &impl Serialize) {
    let start = out.len();
    fields.write_json(out);
    if out[start..].starts_with(b"{\"") {
        out[start] = b',';
        out.pop();
    } else {
        out.truncate(start);
    }
}

/// The struct that was appended last, and the range of its text in the output.
#[derive(Debug)]
pub struct CachedFields<T>(Option<(T, Range<usize>)>);

impl<T> Default for CachedFields<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Serialize + PartialEq> CachedFields<T> {
    /// Like [`append_fields`], but copies the text if the previous struct was equal. `out` must be
    /// the same buffer in every call.
    pub fn append(&mut self, out: &mut Vec<u8>, fields: T) {
        if let Some((_, range)) = self.0.as_ref().filter(|(cached, _)| *cached == fields) {
            return out.extend_from_within(range.clone());
        }
        let start = out.len();
        append_fields(out, &fields);
        self.0 = Some((fields, start..out.len()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cached_text_is_that_of_the_same_fields() {
        let (mut out, mut cache) = (Vec::new(), CachedFields::default());
        for fields in [json!({"a": 1}), json!({"a": 1}), json!(null), json!({}), json!({"a": 2})] {
            cache.append(&mut out, fields);
        }
        assert_eq!(out, br#","a":1,"a":1,"a":2"#);
    }
}
