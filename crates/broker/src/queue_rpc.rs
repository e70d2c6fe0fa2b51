//! The protocol by which a node uses a queue that another node leads or hosts.

pub(crate) mod client;
pub(crate) mod cluster_handle;
pub(crate) mod command;
pub(crate) mod local_consumer;
pub(crate) mod response;
