//! The interface between the HTTP API and the node.
//!
//! [`AdminApi`] defines the operations and [`view`] the data that they return. Nodes query each
//! other with [`admin_request`], and [`cluster_stats`] merges the results.

pub mod admin_request;
mod api;
pub mod browse;
pub mod cluster_stats;
pub mod delayed;
pub mod from_json;
pub mod member_health;
pub mod members;
pub mod moves;
pub mod shovels;
pub mod stream;
pub mod unacknowledged;
pub mod view;

pub use api::AdminApi;
