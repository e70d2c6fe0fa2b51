//! The interface between the HTTP API and the node.
//!
//! [`node`] defines the operations and [`view`] the data that they return. Nodes query each other
//! with [`admin_request`], and [`cluster_stats`] merges the results.

pub mod admin_request;
pub mod cluster_stats;
pub mod members;
pub mod node;
pub mod view;
