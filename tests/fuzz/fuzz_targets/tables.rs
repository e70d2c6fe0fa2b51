//! Fuzzes the field table decoder. Fails if it panics or a table does not round-trip.

#![no_main]

use message::properties::Properties;
use message::table;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let entry_count = table::entries(bytes).count();
    drop(table::without_key(bytes, "k"));
    drop(Properties { headers: Some(bytes), ..Properties::default() }.recipients("CC"));
    match table::parse(bytes) {
        Ok(parsed) => {
            assert!(parsed.inner().len() <= entry_count);
            let reparsed = table::parse(&table::encode(&parsed)[4..]).expect("just written");
            assert_eq!(format!("{reparsed:?}"), format!("{parsed:?}"));
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
        }
    }
});
