//! The objects stored in the metadata.

pub mod binding;
pub mod client_claim;
pub mod exchange;
pub mod journal;
pub mod limit;
pub mod lock;
pub mod member;
pub mod node;
pub mod parameter;
pub mod permission;
pub mod policy;
pub mod queue;
pub mod register;
pub mod user;
pub mod vhost;

/// A reference-counted name, shared between objects and indexes.
pub type Name = std::sync::Arc<str>;
