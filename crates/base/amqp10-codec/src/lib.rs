//! The parts of AMQP 1.0 that every message passes, without I/O and with few allocations.
//!
//! | Module | Job |
//! |---|---|
//! | [`value`], [`mod@write`] | Validates, reads and writes the type system |
//! | [`frame`] | Frames, and the performatives `transfer`, `flow` and `disposition` |
//! | [`sections`] | Splits a message |
//! | [`convert`] | Converts messages to and from the stored format |
//! | [`filter`] | Selects messages by their properties |
//!
//! All other performatives are left to `fe2o3-amqp-types`. Its decoder recurses without a limit, so it
//! may only be given the bytes of a [`value::Value`].

pub mod address;
pub mod convert;
pub mod filter;
pub mod frame;
pub mod sections;
pub mod value;
pub mod write;
