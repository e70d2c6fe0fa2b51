//! The state machines of a stream: an append-only log that consumers read without removing messages.
//!
//! ```text
//!  on every member         log       offsets, retention and tracked offsets; replicated
//!                           │ protocol
//!  on a consumer's node    reads     which member to ask for which offset
//!                           │ chunks
//!                          cursor    position, filter and flow control of one consumer
//! ```
//!
//! Like `queue-core`, this crate has no clock, randomness or I/O. `queue-quorum` replicates the
//! log, and `queue_quorum::stream` drives the rest.

pub mod cursor;
pub mod log;
pub mod options;
pub mod protocol;
pub mod reads;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
