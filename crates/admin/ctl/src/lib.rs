//! `leveretctl`, the administration CLI. It uses the HTTP API of a running node or works offline on
//! a data directory.
//!
//! Command names, columns and exit codes follow `rabbitmqctl`, so that existing scripts keep
//! working.

pub mod cli;
pub mod client;
pub mod exit;
pub mod output;
pub mod rabbitmqadmin;
pub mod run;

mod activation_offline;
mod activation_online;
mod backup;
mod browse;
mod columns;
mod config;
mod connections;
mod connectivity;
mod copy_state;
mod definitions;
mod diagnostics;
mod discards;
mod doctor;
mod find;
mod journals;
mod lifecycle;
mod list;
mod loss;
mod man;
mod members;
mod migrate;
mod moves;
mod nodes;
mod offline;
mod password;
mod policies;
mod queue_settings;
mod queues;
mod rabbitmq_status;
mod reconcile;
mod shovels;
mod status;
mod tail;
mod users;
mod vhosts;
