//! `leveretctl`, the administration CLI. It uses the HTTP API of a running node or works offline on
//! a data directory.
//!
//! Command names, columns and exit codes follow `rabbitmqctl`, so that existing scripts keep
//! working.

pub mod cli;
pub mod client;
pub mod exit;
pub mod output;
pub mod run;

mod activation_offline;
mod activation_online;
mod backup;
mod browse;
mod columns;
mod config;
mod connectivity;
mod copy_state;
mod delayed;
mod diagnostics;
mod doctor;
mod journals;
mod lifecycle;
mod list;
mod man;
mod manage;
mod members;
mod migrate;
mod moves;
mod nodes;
mod offline;
mod offsets;
mod parameters;
mod password;
mod reconcile;
mod shovels;
mod status;
