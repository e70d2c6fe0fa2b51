//! The metadata state machine: vhosts, exchanges, queues, bindings, users, policies and nodes.
//!
//! ```text
//!  Command ──► State::apply ──► Outcome          changes for the driver to act on
//!                   │   └─────► Refusal          reply code and RabbitMQ's error text
//!                   ├─ routes() ──► Routes       immutable routing table, read by publishers
//!                   └─ records  ──► KvStore      written without fsync
//! ```
//!
//! `apply` is deterministic. It uses no clock, randomness or configuration, so replicas that apply
//! the same commands reach the same state. The `check_…` methods validate a request without
//! changing the state; drivers call them before proposing a command.
//!
//! `State` and `Routes` are persistent data structures and are cheap to clone.

pub mod objects;

pub mod command;
pub mod coordination;
pub mod object_name;
pub mod outcome;

pub mod access;
pub mod arguments;
pub mod checks;
pub mod deduplication;
pub mod effective;
pub mod federation;
pub mod interval;
pub mod json;
pub mod limits;
pub mod overrides;
pub mod pattern;
pub mod scheduling;
pub mod state;
pub mod state_machine;

pub mod routes;

pub mod boot;
pub mod copies;
pub mod declarations;
pub mod leases;
pub mod placement;
pub mod store;
pub mod vhost_defaults;

mod compact_map;
mod features;

pub use model::refusal;
#[cfg(test)]
mod fixture;
mod ids;
mod quoted;
mod safeguards;
mod spelling;
#[cfg(test)]
mod tests;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
