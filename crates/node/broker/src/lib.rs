//! The `leveret` server: loads the configuration, builds a node from the other crates and runs it.
//!
//! ```text
//!  cli, config ─► run ─► start ─► Node
//!
//!  amqp ───────► acceptor ─► gateway ─► queue-shard ─► queue-classic, queue-quorum ─► journal
//!  management ─► admin ─► gateway, cluster, reconciler, journal-pair
//! ```
//!
//! - [`cli`] loads the settings, which the [`config`] crate validates. Subsystems receive plain
//!   structs, some of which `subsystem_config` builds.
//! - [`run`] handles signals, `listeners` opens the listeners and the control socket, and
//!   [`reload`] changes settings at runtime.
//! - `start` opens the data directory, recovers the queues, wires the subsystems together and stops
//!   them in order. It also implements the offline recovery commands.
//! - `definitions` imports `definitions.path` before clients are accepted.
//! - `acceptor` gives each AMQP connection a gateway; `admin` implements `admin-api` for HTTP.
//! - [`limits`] samples memory and disk usage, and [`rocksdb_store`] persists metadata.

mod acceptor;
mod admin;
mod audit;
pub mod cli;
mod definitions;
pub mod limits;
mod listeners;
pub mod logging;
mod maintenance;
mod node;
pub mod platform;
mod queue_types;
pub mod reload;
mod reset;
pub mod rocksdb_store;
pub mod run;
mod second_cluster;
mod start;
mod subsystem_config;
mod wiring;

#[cfg(test)]
mod tests;
