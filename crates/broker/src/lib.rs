//! The `leveret` server: configuration, startup, and the wiring of a node's components.
//!
//! ```text
//!  cli, config ─► start ─► node ─┬─ acceptor ─► gateway (one per connection) ─► shards
//!                                ├─ admin (HTTP API, metrics)
//!                                └─ metadata store ─► state machine, journal, RocksDB
//! ```

pub mod cli;
pub mod config;
pub(crate) mod journal_pair;
pub mod limits;
pub mod logging;
pub(crate) mod queue_classic;
pub(crate) mod queue_quorum;
pub(crate) mod queue_rpc;
pub(crate) mod queue_shard;
pub(crate) mod reconciler;
pub mod run;
pub(crate) mod runtime;

mod start;

mod node;

mod acceptor;
mod admin;
mod gateway;

mod cluster;

mod audit;
mod maintenance;

#[cfg(test)]
mod tests;
