//! The annotation `x-opt-deaths`, which is RabbitMQ's form of the header `x-death` in AMQP 1.0.

use message::table::{self, Value as Field};

use super::field;
use crate::value::code;
use crate::write;

pub(super) fn write(out: &mut Vec<u8>, deaths: Field<'_>) {
    let deaths = deaths.items().into_iter().flatten().filter(|death| death.tag == b'F');
    write::compound(out, code::ARRAY, |out| {
        out.push(code::MAP);
        deaths.fold(0, |count, death| {
            write::element(out, |out| write_entries(out, death.bytes));
            count + 1
        })
    });
}

/// Returns the number of keys and values.
fn write_entries(out: &mut Vec<u8>, death: &[u8]) -> usize {
    const KEYS: [(&str, &str); 8] = [
        ("queue", "queue"),
        ("reason", "reason"),
        ("count", "count"),
        // The header has only the first time.
        ("first-time", "time"),
        ("last-time", "time"),
        ("exchange", "exchange"),
        ("routing-keys", "routing-keys"),
        ("ttl", "original-expiration"),
    ];
    let mut count = 0;
    for (key, name) in KEYS {
        let Some(value) = table::get(death, name) else { continue };
        write::symbol(out, key);
        match (key, value.as_text()) {
            ("reason", Some(reason)) => write::symbol(out, &reason),
            ("count", Some(text)) => write::ulong(out, text.parse().unwrap_or(0)),
            ("ttl", Some(text)) => write::uint(out, text.parse().unwrap_or(u32::MAX)),
            ("routing-keys", _) => {
                write::strings(
                    out,
                    value.items().into_iter().flatten().filter_map(|it| it.as_string()),
                );
            }
            _ => field::write(out, value),
        }
        count += 2;
    }
    count
}
