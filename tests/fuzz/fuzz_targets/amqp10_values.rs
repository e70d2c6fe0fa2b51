//! Fuzzes the validator of AMQP 1.0. What it accepts must be readable, and harmless to the library.

#![no_main]

use amqp10_codec::value::{MAX_DEPTH, Value};
use fe2o3_amqp_types::performatives::Performative;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Ok(value) = Value::take(&mut &*input) else { return };
    assert!(visit(value, 0) <= 2 * input.len() + 1025, "the elements are not bounded by the size");
    let mut bytes = Vec::new();
    amqp10_codec::write::for_library(&mut bytes, value);
    Value::parse(&bytes).expect("the library gets a valid value");
    drop(serde_amqp::from_slice::<serde_amqp::Value>(&bytes));
    drop(serde_amqp::from_slice::<Performative>(&bytes));
});

/// Returns the number of values.
fn visit(value: Value<'_>, depth: usize) -> usize {
    assert!(depth <= MAX_DEPTH);
    assert_eq!(value.as_text().is_some(), value.as_str().is_some());
    let members = value.items().chain(value.as_described().map(|(_, inner)| inner));
    1 + members.map(|member| visit(member, depth + 1)).sum::<usize>()
}
