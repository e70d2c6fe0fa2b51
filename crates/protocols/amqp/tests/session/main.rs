//! Tests of the session state machine through its client bytes and broker requests.

#![allow(
    clippy::unwrap_used,
    clippy::default_trait_access,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "tests panic on failure and use small numbers"
)]

mod channels;
mod consuming;
mod framing;
mod handshake;
mod happy_path;
mod harness;
mod properties;
mod publishing;
mod queues;
