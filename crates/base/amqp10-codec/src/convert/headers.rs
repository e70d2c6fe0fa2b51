//! Application properties and message annotations, which share the stored headers.

use std::collections::BTreeMap;

use message::amqp10::SAVED_PREFIX;
use message::table::{self, Value as Field};
use model::message::Message;
use smallvec::SmallVec;

use super::{deaths, field};
use crate::sections::{Section, section};
use crate::value::{Value, code};
use crate::write;

pub(super) const BASIC_TYPE: &str = "x-basic-type";
pub(super) const DELIVERY_COUNT: &str = "x-delivery-count";

/// Whether this annotation concerns one hop. A client that passes on what it has received would otherwise
/// repeat it.
#[inline]
fn is_reserved(name: &[u8]) -> bool {
    matches!(
        name,
        b"x-exchange"
            | b"x-routing-key"
            | b"x-basic-type"
            | b"x-opt-deaths"
            | b"x-death"
            | b"x-delivery-count"
            | b"x-opt-delivery-delay"
    ) || name.starts_with(SAVED_PREFIX.as_bytes())
}

/// The header that stores the application property `key`, if any. It must not add routing keys.
#[inline]
pub(super) fn of_property(key: Value<'_>) -> Option<&[u8]> {
    key.as_text().filter(|name| !matches!(*name, b"CC" | b"BCC") && !is_reserved(name))
}

/// The header that stores the annotation `key`, if any.
#[inline]
pub(super) fn of_annotation(key: Value<'_>) -> Option<&[u8]> {
    match key.as_text()? {
        b"x-cc" => Some(b"CC"),
        name => (name.starts_with(b"x-") && !is_reserved(name)).then_some(name),
    }
}

/// The header for an entry of a map, if it has one.
#[inline]
fn to_header<'a>(
    (key, value): (Value<'a>, Value<'a>),
    scratch: &'a mut Vec<u8>,
    name_of: impl Fn(Value<'_>) -> Option<&[u8]>,
) -> Option<(&'a [u8], Field<'a>)> {
    let name = name_of(key).filter(|name| name.len() <= 255)?;
    Some((name, field::from_value(value, scratch)?))
}

/// Appends the entries of `map` to a table.
#[inline]
pub(super) fn store(
    headers: &mut Vec<u8>,
    scratch: &mut Vec<u8>,
    map: Value<'_>,
    name_of: impl Fn(Value<'_>) -> Option<&[u8]>,
) {
    for entry in map.entries() {
        if let Some((name, field)) = to_header(entry, scratch, &name_of) {
            headers.extend(u8::try_from(name.len()));
            headers.extend_from_slice(name);
            table::put_value(headers, field);
        }
    }
}

/// The headers of a stored message, of which each may be used once.
pub(super) struct Headers<'a> {
    entries: SmallVec<(&'a [u8], Option<Field<'a>>), 16>,
    /// Where the next saved entry is, unless the headers were reordered.
    next: usize,
    /// Built when they were.
    index: Option<BTreeMap<&'a [u8], usize>>,
}

impl<'a> Headers<'a> {
    #[inline]
    pub(super) fn new(headers: &'a [u8]) -> Self {
        let mut this = Self { entries: SmallVec::new(), next: 0, index: None };
        for (name, field) in table::entries(headers) {
            this.entries.push((name, Some(field)));
        }
        this
    }

    #[inline]
    pub(super) fn take(&mut self, name: &str) -> Option<Field<'a>> {
        self.take_if(name, |_| true)
    }

    #[inline]
    pub(super) fn take_if(
        &mut self,
        name: &str,
        test: impl FnOnce(&mut Field<'a>) -> bool,
    ) -> Option<Field<'a>> {
        self.entries.iter_mut().rfind(|entry| entry.0 == name.as_bytes())?.1.take_if(test)
    }

    /// Takes the header `name` if it equals `expected`. A client may have changed an integer's width.
    #[inline]
    fn take_equal(&mut self, name: &[u8], expected: Field<'_>) -> bool {
        if self.entries.get(self.next).is_none_or(|entry| entry.0 != name) {
            let build =
                || self.entries.iter().enumerate().map(|(at, entry)| (entry.0, at)).collect();
            let Some(&position) = self.index.get_or_insert_with(build).get(name) else {
                return false;
            };
            self.next = position;
        }
        self.next += 1;
        let is_equal = |found: &mut Field<'_>| {
            *found == expected
                || found.as_integer().is_some_and(|it| Some(it) == expected.as_integer())
        };
        self.entries[self.next - 1].1.take_if(is_equal).is_some()
    }

    /// Copies the `saved` entries that the headers confirm or cannot express. Returns the number of keys
    /// and values, and whether those are all.
    #[inline]
    fn copy_saved(
        &mut self,
        out: &mut Vec<u8>,
        scratch: &mut Vec<u8>,
        saved: impl Iterator<Item = (Value<'a>, Value<'a>)>,
        name_of: impl Fn(Value<'_>) -> Option<&[u8]>,
    ) -> (usize, bool) {
        let (mut count, mut is_complete) = (0, true);
        for (key, value) in saved {
            let header = to_header((key, value), scratch, &name_of);
            if header.is_none_or(|(name, expected)| self.take_equal(name, expected)) {
                out.extend_from_slice(key.raw());
                out.extend_from_slice(value.raw());
                count += 2;
            } else {
                is_complete = false;
            }
        }
        (count, is_complete)
    }

    fn unused(&self) -> impl Iterator<Item = (&'a [u8], Field<'a>)> {
        self.entries.iter().filter_map(|(name, field)| Some((*name, (*field)?)))
    }

    /// Writes the application properties into the empty `out`. They can have only simple values.
    #[inline]
    pub(super) fn write_application(
        &mut self,
        out: &mut Vec<u8>,
        scratch: &mut Vec<u8>,
        saved: Section<'a>,
    ) {
        let mut is_unchanged = true;
        write::descriptor(out, section::APPLICATION);
        write::compound(out, code::MAP, |out| {
            let mut count;
            (count, is_unchanged) =
                self.copy_saved(out, scratch, saved.value.entries(), of_property);
            for (name, field) in self.unused() {
                if !name.starts_with(b"x-")
                    && !matches!(field.tag, b'A' | b'F')
                    && str::from_utf8(name).is_ok()
                {
                    write::bytes(out, code::STRING, name);
                    field::write(out, field);
                    (count, is_unchanged) = (count + 2, false);
                }
            }
            count
        });
        if is_unchanged {
            out.clear();
            out.extend_from_slice(saved.raw);
        }
    }

    /// Appends the annotations, which always have the route of `message`.
    #[inline]
    pub(super) fn write_annotations(
        &mut self,
        out: &mut Vec<u8>,
        scratch: &mut Vec<u8>,
        saved: Section<'a>,
        message: &Message,
        basic_type: Option<&[u8]>,
    ) {
        let (exchange, key) = message.raw_route();
        let saved = saved.value.entries().filter(|(key, _)| !is_reserved(key.data()));
        write::descriptor(out, section::ANNOTATIONS);
        write::compound(out, code::MAP, |out| {
            let (mut count, _) = self.copy_saved(out, scratch, saved, of_annotation);
            for (name, field) in self.unused() {
                let name = if name == b"CC" { b"x-cc" } else { name };
                if name == b"x-death" {
                    write::symbol(out, "x-opt-deaths");
                    deaths::write(out, field);
                } else if name.starts_with(b"x-") && name.is_ascii() && !is_reserved(name) {
                    write::bytes(out, code::SYMBOL, name);
                    field::write(out, field);
                } else {
                    continue;
                }
                count += 2;
            }
            for (name, text) in [
                ("x-exchange", Some(exchange)),
                ("x-routing-key", Some(key)),
                (BASIC_TYPE, basic_type),
            ] {
                if let Some(text) = text {
                    write::symbol(out, name);
                    write::text(out, text);
                    count += 2;
                }
            }
            count
        });
    }
}
