//! User permissions in a vhost.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// A user's permissions, as regular expressions over exchange and queue names. An empty expression
/// matches nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    pub vhost: Name,
    pub user: Name,
    /// Resources that the user may declare and delete.
    pub configure: String,
    /// Resources that the user may publish to or bind as a destination.
    pub write: String,
    /// Resources that the user may consume from or bind as a source.
    pub read: String,
}

/// A user's permissions on a topic exchange, as regular expressions over routing keys. `{username}`
/// and `{vhost}` expand to their escaped values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicPermission {
    pub vhost: Name,
    pub user: Name,
    pub exchange: Name,
    /// Keys allowed for publishing.
    pub write: String,
    /// Keys allowed for binding.
    pub read: String,
}
