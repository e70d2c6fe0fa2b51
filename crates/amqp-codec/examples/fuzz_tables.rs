//! Fuzzes the table decoder: `fuzz_tables SECONDS [SEED]`.
//!
//! Mutates valid tables, some of them deeply nested. Fails if the decoder panics, an input takes
//! longer than 200 ms or a table does not round-trip.

#[path = "fuzz/mutation.rs"]
mod mutation;

use amqp_codec::properties::Properties;
use amqp_codec::table;

fn read_table(bytes: &[u8]) -> u64 {
    let entry_count = table::entries(bytes).count();
    drop(table::without_key(bytes, "k"));
    drop(Properties { headers: Some(bytes), ..Properties::default() }.recipients("CC"));
    match table::parse(bytes) {
        Ok(parsed) => {
            assert!(parsed.inner().len() <= entry_count);
            let reparsed = table::parse(&table::encode(&parsed)[4..]).expect("just written");
            assert_eq!(format!("{reparsed:?}"), format!("{parsed:?}"));
            1
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            0
        }
    }
}

fn main() {
    mutation::run(&mutation::table_corpus(), |_, bytes| read_table(bytes));
}
