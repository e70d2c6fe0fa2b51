//! Prometheus metrics under RabbitMQ's names, so that its dashboards work unchanged.
//!
//! Every scrape begins with one `rabbitmq_identity_info`, which the dashboards join with.

pub mod aggregated;
pub mod clients;
pub mod detailed;
pub mod exchanges;
pub mod family;
pub mod health;
pub mod identity;
pub mod journals;
pub mod links;
pub mod memory;
pub mod raft;
pub mod reconciliation;
