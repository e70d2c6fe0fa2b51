//! Virtual hosts.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// A namespace for exchanges and queues, with its own permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vhost {
    pub name: Name,
    pub description: String,
    pub tags: Vec<String>,
    /// The type of queues declared without `x-queue-type`. In a command, `None` keeps the current
    /// value, or selects `classic` for a new vhost.
    pub default_queue_type: Option<String>,
    /// Protects the vhost from deletion.
    pub protected: bool,
    /// Publish a copy of every message to `amq.rabbitmq.trace`.
    pub tracing: bool,
    /// Distinguishes this vhost from all others, including a deleted one of the same name. Assigned
    /// by the state machine; the value in a command is ignored.
    pub incarnation: u64,
}

impl Vhost {
    /// Creates a vhost with default settings.
    pub fn named(name: impl Into<Name>) -> Self {
        Self {
            name: name.into(),
            description: String::new(),
            tags: Vec::new(),
            default_queue_type: None,
            protected: false,
            tracing: false,
            incarnation: 0,
        }
    }
}
