//! Compares the codec with `serde_amqp`, and checks the conversion of messages.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod convert;
mod frames;
#[expect(dead_code, reason = "other crates use the other strategies")]
#[path = "../../../../../tests/strategies/properties.rs"]
mod stored;
mod values;
