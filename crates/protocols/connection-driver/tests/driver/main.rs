//! Tests of the server over real streams, with a fake broker and frame-level clients.

#![allow(
    clippy::unwrap_used,
    clippy::default_trait_access,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "tests panic on failure and use small numbers"
)]

#[path = "../../../amqp10/tests/connection/frames.rs"]
mod amqp10_frames;
mod broker;
mod client;
mod conformance;
mod driver;
mod listener;
mod memory;
mod peer;
mod protocols;
mod tls;
mod websocket;
