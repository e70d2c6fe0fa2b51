//! The connection that holds an MQTT client ID.

use model::id::ConnectionId;
use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// Orders the connections that use one client ID, across nodes and without clocks. Like an exclusive
/// queue, a claim ends with the boot of its owner's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientClaim {
    pub vhost: Name,
    pub client_id: Name,
    /// It may have closed, if its node still keeps a will for it.
    pub owner: ConnectionId,
    pub user: Name,
    /// The authentication backend that defines the user; `None` for an internal user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_backend: Option<Name>,
}
