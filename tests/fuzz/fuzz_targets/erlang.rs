//! Fuzzes the parser of Erlang terms and their translation, as a file and as flags.
//!
//! Fails if loading panics, or an error has no valid line number.

#![no_main]

use config::Config;
use config::error::Origin;
use config::rabbitmq::{Host, Translation, translate_files};

libfuzzer_sys::fuzz_target!(|data: &[u8]| check(&String::from_utf8_lossy(data)));

fn check(text: &str) {
    let flags = ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS".to_owned(), text.to_owned());
    let host = Host { variables: [flags].into(), ..Host::default() };
    let Translation { entries, errors, .. } =
        translate_files(&[], &[("advanced.config".into(), text.to_owned())], &host);
    let last = text.lines().count() + 1;
    for error in Config::from_entries(entries, errors).err().unwrap_or_default() {
        if let Origin::File { line, .. } = &error.origin {
            assert!((1..=last).contains(line), "{error}");
        }
    }
}
