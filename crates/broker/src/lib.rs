//! The `leveret` server: loads the configuration, builds a node from the other crates and runs it.
//!
//! ```text
//!  cli, config ─► run ─► start ─► Node
//!
//!  amqp ───────► acceptor ─► gateway ─► queue-shard ─► queue-classic, queue-quorum ─► journal
//!  management ─► admin ─► gateway, cluster, reconciler, journal-pair
//! ```
//!
//! - [`cli`] and [`config`] parse and validate the settings. Subsystems receive plain structs.
//! - [`run`] opens the listeners and handles signals.
//! - `start` opens the data directory, recovers the queues, wires the subsystems together and stops
//!   them in order. It also implements the offline recovery commands.
//! - `acceptor` gives each AMQP connection a gateway; `admin` implements `admin-api` for HTTP.
//! - [`limits`] samples memory and disk usage, and [`rocksdb_store`] persists metadata.

pub mod cli;
pub mod config;
pub(crate) mod journal_pair;
pub mod limits;
pub mod logging;
pub(crate) mod queue_classic;
pub(crate) mod queue_quorum;
pub(crate) mod queue_rpc;
pub(crate) mod queue_shard;
mod queue_types;
pub(crate) mod reconciler;
pub mod rocksdb_store;
pub mod run;
pub(crate) mod runtime;

mod start;
mod wiring;

mod node;

mod acceptor;
mod admin;
mod gateway;

mod cluster;

mod audit;
mod maintenance;

#[cfg(test)]
mod tests;
