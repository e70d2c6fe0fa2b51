//! Plain data types exchanged between the broker and the HTTP API.
//!
//! Counters start at zero when the node boots and never decrease; the sampler derives rates from
//! them. Timestamps are milliseconds since the Unix epoch, and sizes are bytes.

pub mod config;
pub mod connection;
pub mod consumer;
pub mod discards;
pub mod log;
pub mod message;
pub mod node;
pub mod queue;
pub mod raft;
pub mod reconciliation;
pub mod report;
