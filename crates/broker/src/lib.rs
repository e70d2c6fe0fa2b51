//! The `leveret` server: configuration, startup, and the wiring of a node's components.
//!
//! ```text
//!  cli, config ─► start ─► node ─┬─ acceptor ─► gateway (one per connection) ─► shards
//!                                ├─ admin (HTTP API, metrics)
//!                                └─ metadata store ─► state machine, journal, RocksDB
//! ```

pub mod cli;
pub mod config;
pub mod limits;
pub mod logging;
pub mod run;

mod start;

mod node;

mod acceptor;
mod admin;
mod gateway;

mod cluster;
mod metadata_store;
mod router;

mod shard;
mod shards;

mod audit;
mod cc_bcc;
mod clock;
mod connection_handle;
mod connection_limits;
mod connections;
mod credit;
mod critical_task;
mod dead_letter;
mod discards;
mod event_sink;
mod exchange_counts;
mod inbox;
mod login;
mod loss_log;
mod maintenance;
mod message_sizes;
mod pair;
mod queue_reaper;
mod replicated;
mod reply_to;
mod resource_alarms;
mod revocation;
mod sparse_map;
mod totals;
mod traffic;

#[cfg(test)]
mod tests;
