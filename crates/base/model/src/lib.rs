//! Types shared across crates: IDs, timestamps, addresses, refusals and the opaque message.
//!
//! A type belongs here only if at least two crates need it. This crate performs no I/O.

pub mod address;
pub mod balance;
pub mod cancel;
pub mod capacity;
pub mod codec;
pub mod counters;
pub mod cursor;
pub mod discards;
pub mod flow;
pub mod gauges;
pub mod groups;
pub mod hash;
pub mod history;
pub mod holders;
pub mod id;
pub mod job;
pub mod latency;
pub mod message;
pub mod mqtt;
pub mod packed;
pub mod position;
pub mod refusal;
pub mod scheduling;
pub mod send_window;
pub mod sequencing;
pub mod set_aside;
pub mod settings;
pub mod stream;
pub mod time;
pub mod unacknowledged;
pub mod varint;
pub mod version;

/// The input is not a valid encoding. The text names the defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed data: {0}")]
pub struct DecodeError(pub &'static str);

impl From<bytes::TryGetError> for DecodeError {
    fn from(_: bytes::TryGetError) -> Self {
        Self("unexpected end of input")
    }
}

/// The predicate for `#[serde(skip_serializing_if)]` on a number that is usually zero.
pub fn is_zero(number: &u64) -> bool {
    *number == 0
}
