//! Tests of a connection with a scripted broker.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod credit;
mod deliver;
mod frames;
mod harness;
mod publish;
mod transactions;
