//! Checks peer messages against stored bytes, so that no format changes by accident. Crates include
//! this file as a test module.
//!
//! Each file in `tests/golden/messages` belongs to one test and has one `name hex` line per
//! sample. `UPDATE=1` appends missing lines and never changes existing lines.
#![allow(dead_code, unused_imports, unused_macros, reason = "each crate uses a subset")]

use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::fs;

use bytes::{Bytes, BytesMut};
use model::codec;
use model::message::Message;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/golden/messages");

/// Asserts that each pattern matches a sample. Fails to compile unless the patterns are exhaustive.
macro_rules! assert_covers {
    ($samples:expr; $($pattern:pat),+ $(,)?) => {{
        let matched: Vec<&str> = $samples
            .iter()
            .map(|sample| match sample { $($pattern => stringify!($pattern)),+ })
            .collect();
        for pattern in [$(stringify!($pattern)),+] {
            assert!(matched.contains(&pattern), "no golden sample matches {pattern}");
        }
    }};
}
pub(crate) use assert_covers;

/// Asserts that each sample encodes to its stored bytes, and that these decode to the sample.
/// Values are compared by their `Debug` output, because many messages are not `PartialEq`.
pub(crate) fn assert_values<T: Debug>(
    file: &str,
    samples: &[T],
    encode: impl Fn(&T) -> Bytes,
    decode: impl Fn(Bytes) -> T,
) {
    let lines = name_samples(samples, encode);
    assert_bytes(file, &lines);
    for (sample, (name, bytes)) in samples.iter().zip(lines) {
        assert_eq!(format!("{:?}", decode(bytes)), format!("{sample:?}"), "{file}: {name}");
    }
}

/// Asserts that `file` consists of `lines`, in any order.
pub(crate) fn assert_bytes(file: &str, lines: &[(impl AsRef<str>, Bytes)]) {
    let mut stored = load(file, lines);
    for (name, bytes) in lines {
        let name = name.as_ref();
        assert_eq!(Some(bytes), stored.remove(name).as_ref(), "{file}: {name} has changed");
    }
    assert!(stored.is_empty(), "{file}: no samples for {:?}", stored.keys());
}

/// Encodes samples and names them by variant and occurrence, such as `Publish.2`. Further samples
/// of a variant must therefore follow the existing samples.
pub(crate) fn name_samples<T: Debug>(
    samples: &[T],
    encode: impl Fn(&T) -> Bytes,
) -> Vec<(String, Bytes)> {
    let mut counts = BTreeMap::<String, u32>::new();
    let mut lines = Vec::new();
    for sample in samples {
        let variant: String =
            format!("{sample:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
        let count = counts.entry(variant.clone()).or_default();
        *count += 1;
        lines.push((format!("{variant}.{count}"), encode(sample)));
    }
    lines
}

/// Returns the stored lines of `file`, which must include every name in `lines`.
pub(crate) fn load(file: &str, lines: &[(impl AsRef<str>, Bytes)]) -> BTreeMap<String, Bytes> {
    let path = format!("{DIRECTORY}/{file}.txt");
    let mut text =
        if fs::exists(&path).unwrap() { fs::read_to_string(&path).unwrap() } else { String::new() };
    let stored = parse(&text);
    for (name, bytes) in lines {
        let name: &str = name.as_ref();
        if !stored.contains_key(name) {
            assert!(std::env::var_os("UPDATE").is_some(), "{path} lacks {name}; use UPDATE=1");
            writeln!(text, "{name} {bytes:x}").unwrap();
            fs::create_dir_all(DIRECTORY).unwrap();
            fs::write(&path, &text).unwrap();
        }
    }
    parse(&text)
}

fn parse(text: &str) -> BTreeMap<String, Bytes> {
    let to_byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    text.lines()
        .map(|line| line.split_once(' ').unwrap())
        .map(|(name, hex)| (name.to_owned(), hex.as_bytes().chunks(2).map(to_byte).collect()))
        .collect()
}

/// Returns the bytes that `write` appends to an empty buffer.
pub(crate) fn capture(write: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    write(&mut out);
    out.freeze()
}

/// Returns a message with the buffer layout, and thus the `Debug` output, of a decoded message.
pub(crate) fn sample_message() -> Message {
    let message = Message::from_parts("ex", "key", &[0, 0], b"body");
    codec::decode_shared(codec::encode(&message)).unwrap()
}
