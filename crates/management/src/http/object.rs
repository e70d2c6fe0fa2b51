//! A JSON object writer for long listings. Keys are static and need no escaping, and no
//! intermediate `Value` is built.

use std::ops::Range;

use serde::Serialize;
use serde_json::Value;

/// The reason that serialization cannot fail.
const STRING_KEYS_INVARIANT: &str = "all map keys are strings";

/// An element of a listing.
pub trait ListItem: Sized {
    /// Appends the item to `out` as JSON.
    fn write_json(self, out: &mut Vec<u8>);

    /// Converts the item for filtering, sorting or column selection.
    fn into_value(self) -> Value {
        JsonText::new(self).parse()
    }
}

impl<T: Serialize> ListItem for T {
    fn write_json(self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &self).expect(STRING_KEYS_INVARIANT);
    }

    fn into_value(self) -> Value {
        serde_json::to_value(self).expect(STRING_KEYS_INVARIANT)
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

    pub fn parse(&self) -> Value {
        serde_json::from_slice(&self.0).expect("items are valid JSON")
    }
}

impl ListItem for JsonText {
    fn write_json(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }
}

/// The value that was serialized last and the range of its fields in the output. Most queues in a
/// long listing have identical fields.
pub type CachedFields<T> = Option<(T, Range<usize>)>;

/// Writes a JSON object field by field. The caller must not repeat a key.
#[derive(Debug)]
pub struct ObjectWriter<'o> {
    out: &'o mut Vec<u8>,
    is_empty: bool,
}

impl<'o> ObjectWriter<'o> {
    pub fn begin(out: &'o mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { out, is_empty: true }
    }

    pub fn begin_nested(&mut self, key: &'static str) -> ObjectWriter<'_> {
        self.key(key);
        ObjectWriter::begin(self.out)
    }

    pub fn end(self) {
        self.out.push(b'}');
    }

    pub fn field(&mut self, key: &'static str, value: &(impl Serialize + ?Sized)) {
        self.key(key);
        serde_json::to_writer(&mut *self.out, value).expect(STRING_KEYS_INVARIANT);
    }

    /// Writes the field unless `value` is `None`.
    pub fn optional_field(&mut self, key: &'static str, value: Option<&(impl Serialize + ?Sized)>) {
        if let Some(value) = value {
            self.field(key, value);
        }
    }

    /// Writes a `*_details` object, with a fast path for the common rate of 0.
    pub fn rate(&mut self, key: &'static str, rate: f64) {
        if rate == 0.0 {
            self.key(key);
            self.out.extend_from_slice(b"{\"rate\":0.0}");
        } else {
            let mut details = self.begin_nested(key);
            details.field("rate", &rate);
            details.end();
        }
    }

    /// Writes the fields of `source` with `write`, or copies their text if `cache` holds an equal
    /// value.
    ///
    /// `cache` must refer to the same output buffer. The object must already have a field, because
    /// the cached text starts with a comma.
    pub fn cached_fields<T: PartialEq>(
        &mut self,
        cache: &mut CachedFields<T>,
        source: T,
        write: impl FnOnce(&T, &mut Self),
    ) {
        debug_assert!(!self.is_empty);
        match cache {
            Some((cached, range)) if *cached == source => {
                self.out.extend_from_within(range.clone());
            }
            _ => {
                let start = self.out.len();
                write(&source, self);
                *cache = Some((source, start..self.out.len()));
            }
        }
    }

    fn key(&mut self, key: &'static str) {
        debug_assert!(key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'));
        self.out.extend_from_slice(if self.is_empty { b"\"" } else { b",\"" });
        self.is_empty = false;
        self.out.extend_from_slice(key.as_bytes());
        self.out.extend_from_slice(b"\":");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_fields_are_copied_from_cache() {
        let (mut out, mut cache, mut writes) = (vec![b'['], None, 0);
        for (id, kind) in [(1, "a"), (2, "a"), (3, "b"), (4, "a")] {
            let mut object = ObjectWriter::begin(&mut out);
            object.field("id", &id);
            object.cached_fields(&mut cache, kind, |kind, object| {
                writes += 1;
                object.field("kind", kind);
                object.field("two", &2);
            });
            object.end();
            out.push(if id == 4 { b']' } else { b',' });
        }
        let expected = serde_json::json!([
            {"id": 1, "kind": "a", "two": 2}, {"id": 2, "kind": "a", "two": 2},
            {"id": 3, "kind": "b", "two": 2}, {"id": 4, "kind": "a", "two": 2}
        ]);
        assert_eq!(serde_json::from_slice::<Value>(&out).unwrap(), expected);
        assert_eq!(writes, 3);
    }

    #[test]
    fn output_is_valid_json() {
        let mut out = Vec::new();
        let mut object = ObjectWriter::begin(&mut out);
        object.field("number", &1);
        object.field("text", "a\"b\n");
        object.field("nothing", &None::<u8>);
        object.optional_field("absent", None::<&str>);
        object.optional_field("some", Some("x"));
        object.rate("still", 0.0);
        object.rate("falls", -1.5);
        object.begin_nested("empty").end();
        object.end();
        let expected = serde_json::json!({
            "number": 1, "text": "a\"b\n", "nothing": null, "some": "x", "still": {"rate": 0.0},
            "falls": {"rate": -1.5}, "empty": {},
        });
        assert_eq!(serde_json::from_slice::<Value>(&out).unwrap(), expected);
    }
}
