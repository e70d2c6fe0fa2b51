//! The `properties` section, and the stored properties that correspond to its fields.

use std::borrow::Cow;

use message::properties::Properties;

use super::field::{uuid_from_text, uuid_to_text};
use crate::address::{self, QUEUE_PREFIX};
use crate::sections::{Section, section};
use crate::value::{Value, code};
use crate::write;

const FIELD_COUNT: usize = 13;
const USER_ID: usize = 1;
const CREATION_TIME: usize = 9;

/// The stored form of the fields of one section.
pub(super) struct StoredFields<'a> {
    message_id: Option<Cow<'a, [u8]>>,
    correlation_id: Option<Cow<'a, [u8]>>,
    reply_to: Option<Cow<'a, [u8]>>,
    /// The fields that need no conversion.
    rest: Properties<'a>,
}

impl<'a> StoredFields<'a> {
    #[inline]
    pub(super) fn of(list: Value<'a>) -> Self {
        Self::of_fields(&list.fields())
    }

    #[inline]
    fn of_fields(fields: &[Value<'a>; FIELD_COUNT]) -> Self {
        let [
            id,
            user,
            _,
            _,
            reply_to,
            correlation_id,
            content_type,
            encoding,
            _,
            created,
            group,
            ..,
        ] = *fields;
        let short = |value: Value<'a>| value.as_text().filter(|text| text.len() <= 255);
        let to_id = |value: Value<'a>| match (value.code(), value.as_unsigned()) {
            (code::UUID, _) => Some(uuid_to_text(value.data()).into()),
            (_, Some(number)) => Some(number.to_string().into_bytes().into()),
            _ => short(value).map(Cow::from),
        };
        let queue =
            reply_to.as_str().and_then(|it| address::decode(it.strip_prefix(QUEUE_PREFIX)?));
        // Groups with a common prefix merge, which keeps the order of each.
        let group = group.as_str().and_then(|it| it.get(..it.floor_char_boundary(255)));
        Self {
            message_id: to_id(id),
            correlation_id: to_id(correlation_id),
            reply_to: match queue {
                Some(Cow::Borrowed(name)) => Some(name.as_bytes().into()),
                Some(Cow::Owned(name)) => Some(name.into_bytes().into()),
                None => short(reply_to).map(Cow::from),
            },
            rest: Properties {
                user_id: user.as_bytes().filter(|name| !name.is_empty()),
                content_type: short(content_type),
                content_encoding: short(encoding),
                timestamp: created.as_integer().and_then(|millis| (millis / 1000).try_into().ok()),
                app_id: group.map(str::as_bytes),
                ..Properties::default()
            },
        }
    }

    #[inline]
    pub(super) fn to_properties(&self) -> Properties<'_> {
        Properties {
            message_id: self.message_id.as_deref(),
            correlation_id: self.correlation_id.as_deref(),
            reply_to: self.reply_to.as_deref(),
            ..self.rest
        }
    }
}

/// The stored text for each field of the section.
#[inline]
fn texts<'a>(it: &Properties<'a>) -> [Option<&'a [u8]>; FIELD_COUNT] {
    let Properties {
        message_id,
        user_id,
        reply_to,
        correlation_id,
        content_type,
        content_encoding,
        ..
    } = *it;
    let none = None;
    [
        message_id,
        user_id,
        none,
        none,
        reply_to,
        correlation_id,
        content_type,
        content_encoding,
        none,
        none,
        it.app_id,
        none,
        none,
    ]
}

/// Appends the section for the `stored` properties, with each `saved` field that agrees with them.
#[inline]
pub(super) fn write(out: &mut Vec<u8>, saved: Section<'_>, stored: &Properties<'_>) {
    let fields = saved.value.fields();
    let derived = StoredFields::of_fields(&fields);
    let derived = derived.to_properties();
    let (expected, actual) = (texts(&derived), texts(stored));
    let agrees = |index: usize| match index {
        CREATION_TIME => derived.timestamp == stored.timestamp,
        // A value of another type was not checked, but a client might still show it as a name.
        USER_ID if !fields[index].is_null() && fields[index].as_bytes().is_none() => false,
        _ => expected[index] == actual[index],
    };
    if (0..FIELD_COUNT).all(agrees) {
        return out.extend_from_slice(saved.raw);
    }
    write::descriptor(out, section::PROPERTIES);
    write::compound(out, code::LIST, |out| {
        for index in 0..FIELD_COUNT {
            if agrees(index) {
                out.extend_from_slice(fields[index].raw());
            } else if index == CREATION_TIME {
                write::optional(out, stored.timestamp, write::timestamp);
            } else {
                write::optional(out, actual[index], |out, text| write_text(out, index, text));
            }
        }
        FIELD_COUNT
    });
}

/// Writes stored text with the type of the field `index`, or null if that cannot hold it.
fn write_text(out: &mut Vec<u8>, index: usize, text: &[u8]) {
    match index {
        // Only as a binary does long correlation data come back.
        5 if text.len() > 255 => write::bytes(out, code::BINARY, text),
        0 | 5 => match uuid_from_text(text) {
            Some(uuid) => write::fixed(out, code::UUID, &uuid),
            None => write::text(out, text),
        },
        USER_ID => write::bytes(out, code::BINARY, text),
        4 if address::is_path(text) => write::text(out, text),
        4 => write::text(out, address::of_queue(text).as_bytes()),
        6 | 7 if text.is_ascii() => write::bytes(out, code::SYMBOL, text),
        10 if str::from_utf8(text).is_ok() => write::bytes(out, code::STRING, text),
        _ => write::null(out),
    }
}
