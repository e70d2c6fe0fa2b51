//! The HTTP API.
//!
//! ```text
//!  request ── router ── authentication ── authorization ── handler ── response
//! ```
//!
//! To add an endpoint, annotate its handler with `#[utoipa::path]` and list it, with the access it
//! requires, in the `routes` function of its module. Its doc comment and the types of its bodies
//! appear in `/api/openapi.json`.

pub mod context;
pub mod definitions;
pub(crate) mod history;
pub(crate) mod router;

mod access;
mod activation;
pub(crate) mod authentication;
mod backup;
mod bindings;
mod browse;
mod cluster;
mod confirmation;
mod connections;
mod delayed;
mod deletion;
mod discards;
mod erlang;
mod exchanges;
mod features;
mod federation;
mod find;
mod groups;
mod health;
mod journals;
mod limits;
mod links;
mod loss;
mod messages;
mod moves;
mod node_config;
mod nodes;
mod offsets;
mod openapi;
mod overview;
mod parameters;
mod permissions;
mod policies;
mod problems;
mod queues;
mod quorum;
mod readiness;
mod reconciliation;
mod replicas;
mod retirement;
mod routing;
mod scheduling;
mod shovels;
mod statistics;
mod tail;
mod unacknowledged;
pub mod user_scheduler;
mod users;
mod vhosts;
mod waiting;
mod warnings;
