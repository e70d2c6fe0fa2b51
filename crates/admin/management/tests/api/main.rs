//! Tests of the management HTTP API against an in-memory node with the real metadata state machine.

#![expect(clippy::unwrap_used, reason = "a failed test may panic")]

mod access;
mod activation;
mod balances;
mod browse;
mod browsers;
mod cluster;
mod deduplication;
mod definitions;
mod delayed;
mod description;
mod discard_problems;
mod discards;
mod fake;
mod find;
mod groups;
mod history;
mod input_limits;
mod lists;
mod loss;
mod messages;
mod metrics;
mod moves;
mod mqtt;
mod node;
mod paths;
mod pause;
mod problems;
mod replicas;
mod routes;
mod routing;
mod scheduling;
mod sessions;
mod shovels;
mod sockets;
#[path = "../../../../../tests/strategies/definitions.rs"]
mod strategies;
mod streams;
mod support;
mod tail;
mod topology;
mod typescript;
mod users;
