//! The interface between the HTTP API and the node.
//!
//! [`AdminApi`] defines the operations and [`view`] the data that they return. Nodes query each
//! other with a [`request`], and [`cluster_stats`] merges the results. The HTTP API and
//! `leveretctl` share the types in [`body`].

mod api;
pub mod body;
pub mod browse;
pub mod cluster_stats;
pub mod delayed;
pub mod from_json;
pub mod history;
pub mod links;
pub mod member_health;
pub mod members;
pub mod moves;
pub mod request;
pub mod restore;
pub mod selector;
pub mod set_aside;
pub mod shared_subscriptions;
pub mod stats_query;
pub mod version;
pub mod view;

pub use api::AdminApi;

/// The header in which the response to a policy change lists the nodes that have not applied it,
/// separated by commas. It is absent if all have.
pub const NODES_BEHIND: &str = "leveret-nodes-behind";

/// The header of a listing that lacks the clients of these nodes, which did not respond.
pub const NODES_MISSING: &str = "leveret-nodes-missing";
/// The header with a sentence about a request that has succeeded, but does less than it seems to.
pub const WARNING: &str = "x-leveret-warning";
