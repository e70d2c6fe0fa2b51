//! Types shared across crates: IDs, timestamps, addresses and the opaque message.
//!
//! A type belongs here only if at least two crates need it. This crate performs no I/O.

pub mod address;
pub mod id;
pub mod message;
pub mod sequencing;
pub mod time;
