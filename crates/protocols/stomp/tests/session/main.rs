//! Tests of the STOMP session, without I/O.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod frames;
mod harness;
mod send;
mod subscribe;
