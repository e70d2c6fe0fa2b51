//! Tests of the MQTT session, without I/O.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "tests panic on failure and use small numbers"
)]

mod connect;
mod crash;
mod deliver;
mod harness;
mod publish;
mod subscribe;
