//! Converts between the values of AMQP 1.0 and those of field tables.

use message::table::{self, Value as Field};

use crate::value::{Value, code};
use crate::write;

/// The end of the year 9999, beyond which some clients fail to decode a timestamp.
const MAX_TIMESTAMP_SECONDS: i64 = 253_402_300_799;

/// Converts `value` to a type that every client of AMQP 0.9.1 can decode. Returns `None` for a decimal
/// or a described value. Lists and maps lose such members.
#[inline]
pub fn from_value<'a>(value: Value<'a>, scratch: &'a mut Vec<u8>) -> Option<Field<'a>> {
    let tag = match value.code() {
        code::STRING | code::SYMBOL => b'S',
        code::BINARY => b'x',
        code::NULL => b'V',
        0x72 => b'f',
        0x82 => b'd',
        _ => {
            scratch.clear();
            return convert(value, scratch).map(|tag| Field { tag, bytes: scratch });
        }
    };
    Some(Field { tag, bytes: value.data() })
}

/// Appends the stored bytes of a value whose encoding differs, and returns its tag.
fn convert(value: Value<'_>, out: &mut Vec<u8>) -> Option<u8> {
    let mut put = |tag: u8, bytes: &[u8]| {
        out.extend_from_slice(bytes);
        Some(tag)
    };
    match (value.code(), value.as_integer()) {
        (code::TIMESTAMP, Some(millis))
            if (0..=MAX_TIMESTAMP_SECONDS).contains(&(millis / 1000)) =>
        {
            put(b'T', &(millis / 1000).to_be_bytes())
        }
        (0x50 | 0x51 | 0x54 | 0x60 | 0x61 | 0x71, Some(number)) => {
            put(b'I', &number.to_be_bytes()[4..])
        }
        (_, Some(number)) => put(b'l', &number.to_be_bytes()),
        (0x80, None) => put(b'S', value.as_unsigned()?.to_string().as_bytes()),
        (0x73, _) => {
            let character = char::from_u32(u32::from_be_bytes(*value.data().first_chunk()?))?;
            put(b'S', character.encode_utf8(&mut [0; 4]).as_bytes())
        }
        (code::UUID, _) => put(b'S', &uuid_to_text(value.data())),
        (code::LIST | code::ARRAY, _) => {
            let mut scratch = Vec::new();
            for item in value.items() {
                if let Some(field) = from_value(item, &mut scratch) {
                    table::put_value(out, field);
                }
            }
            Some(b'A')
        }
        (code::MAP, _) => {
            super::headers::store(out, &mut Vec::new(), value, text_of);
            Some(b'F')
        }
        _ => put(b't', &[value.as_bool()?.into()]),
    }
}

fn text_of(key: Value<'_>) -> Option<&[u8]> {
    key.as_text()
}

/// The entries of the field table that corresponds to a map, as the functions of [`table`] take them.
pub fn from_map(map: Value<'_>) -> Vec<u8> {
    let mut entries = Vec::new();
    super::headers::store(&mut entries, &mut Vec::new(), map, text_of);
    entries
}

/// Appends a value of a table that has been validated.
#[inline]
pub fn write(out: &mut Vec<u8>, field: Field<'_>) {
    let code = match field.tag {
        b'S' => return write::text(out, field.bytes),
        b'x' => return write::bytes(out, code::BINARY, field.bytes),
        b't' => return write::boolean(out, field.bytes != [0]),
        b'T' => {
            return write::timestamp(
                out,
                field.bytes.first_chunk().map_or(0, |it| u64::from_be_bytes(*it)),
            );
        }
        b'D' => {
            return write::fixed(out, 0x82, &field.as_float().unwrap_or_default().to_be_bytes());
        }
        b'F' => return write_map(out, field.bytes, code::STRING),
        b'A' => {
            let items = field.items().into_iter().flatten();
            write::compound(out, code::LIST, |out| items.map(|item| write(out, item)).count());
            return;
        }
        b'B' => code::UBYTE,
        b'b' => 0x51,
        b'u' => 0x60,
        b's' | b'U' => 0x61,
        b'i' => 0x70,
        b'I' => 0x71,
        b'f' => 0x72,
        b'l' | b'L' => 0x81,
        b'd' => 0x82,
        _ => code::NULL,
    };
    write::fixed(out, code, field.bytes);
}

/// Appends the `entries` of a table as a map, whose keys are strings or symbols.
pub fn write_map(out: &mut Vec<u8>, entries: &[u8], key_code: u8) {
    let entries = table::entries(entries).filter(|(name, _)| str::from_utf8(name).is_ok());
    write::compound(out, code::MAP, |out| {
        entries.fold(0, |count, (name, field)| {
            write::bytes(out, key_code, name);
            write(out, field);
            count + 2
        })
    });
}

const UUID_PREFIX: &[u8] = b"urn:uuid:";

pub(super) fn uuid_to_text(uuid: &[u8]) -> Vec<u8> {
    let mut text = hex::encode(uuid).into_bytes();
    for index in [20, 16, 12, 8] {
        text.insert(index, b'-');
    }
    [UUID_PREFIX, &text].concat()
}

/// The inverse of [`uuid_to_text`].
pub(super) fn uuid_from_text(text: &[u8]) -> Option<Vec<u8>> {
    let digits: Vec<u8> =
        text.strip_prefix(UUID_PREFIX)?.iter().copied().filter(|it| *it != b'-').collect();
    hex::decode(digits).ok().filter(|uuid| uuid.len() == 16 && uuid_to_text(uuid) == text)
}
