//! Fuzzes the configuration parser.
//!
//! Fails if loading panics, an error has no valid line number, or the effective values of an
//! accepted file do not round-trip.

#![no_main]

use std::path::PathBuf;

use config::error::Origin;
use config::{Config, sources};

libfuzzer_sys::fuzz_target!(|data: &[u8]| check(&String::from_utf8_lossy(data)));

fn check(text: &str) {
    let (entries, errors) = sources::parse_file(PathBuf::from("f"), text);
    let last = text.lines().count() + 1;
    let keys: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
    let result = Config::from_entries(entries, Vec::new());
    let all = errors.iter().chain(result.as_ref().err().into_iter().flatten());
    for error in all {
        match &error.origin {
            Origin::File { line, .. } => assert!((1..=last).contains(line), "{error}"),
            // A default can conflict with another key that the file sets.
            Origin::Default => {}
            other => panic!("{other} in a file"),
        }
    }
    let Ok((config, effective)) = result else { return };
    // The redaction placeholder is too short to be a valid cluster secret.
    let printed = effective.to_string().replace("\"********\"", "\"****************\"");
    let (mut reparsed, errors) = sources::parse_file(PathBuf::from("g"), &printed);
    assert!(errors.is_empty(), "{errors:?}\n{effective}");
    // Setting a key to its default is not always the same as leaving it unset.
    reparsed.retain(|entry| keys.contains(&entry.name));
    // An empty secret is redacted too, but only one that is not empty requires `cluster.secret`.
    if config.cluster.accepted_secret.is_empty() {
        reparsed.retain(|entry| entry.name != "cluster.accepted_secret");
    }
    let (mut round_tripped, _) =
        Config::from_entries(reparsed, Vec::new()).expect("effective values are valid");
    round_tripped.first_boot.password.clone_from(&config.first_boot.password);
    round_tripped.cluster.secret.clone_from(&config.cluster.secret);
    round_tripped.cluster.accepted_secret.clone_from(&config.cluster.accepted_secret);
    assert_eq!(round_tripped, config);
}
