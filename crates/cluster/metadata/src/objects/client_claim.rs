//! The connection that holds an MQTT client ID.

use std::sync::Arc;

use model::id::ConnectionId;
use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// For a will that no client keeps alive, so that other nodes soon continue if its holder fails.
pub const BRIEF_KEEP_ALIVE_SECS: u16 = 2;

/// Orders the connections that use one client ID, across nodes and without clocks. Like an exclusive
/// queue, a claim without a will ends with the boot of its owner's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientClaim {
    pub vhost: Name,
    /// Followed by a null character and the user, if that may not have the session.
    pub client_id: Name,
    /// It may have closed, if its will is pending.
    pub owner: ConnectionId,
    pub user: Name,
    /// The authentication backend that defines the user; `None` for an internal user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_backend: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub will: Option<Arc<StoredWill>>,
}

impl ClientClaim {
    /// The client ID as the client has sent it.
    pub fn requested_id(&self) -> &str {
        self.client_id.split('\0').next().unwrap_or_default()
    }

    /// Whether the connection has closed, and only its will remains.
    pub fn is_closed(&self) -> bool {
        self.will.as_ref().is_some_and(|will| will.keep_alive_secs.is_none())
    }

    /// This claim under an `owner` that is still connecting. If its node fails, the will is due.
    #[must_use]
    pub fn held_by(&self, owner: ConnectionId) -> Self {
        let keep_alive = |it: &StoredWill| it.keep_alive_secs.or(Some(BRIEF_KEEP_ALIVE_SECS));
        let open = |it: &StoredWill| StoredWill { keep_alive_secs: keep_alive(it), ..it.clone() };
        Self { owner, will: self.will.as_deref().map(open).map(Arc::new), ..self.clone() }
    }

    /// This claim, closed, under another `owner`. Releasing a claim that has a will stores it, so
    /// releasing the result restores this will, with the user whose permissions apply to it.
    #[must_use]
    pub fn closed_by(&self, owner: ConnectionId) -> Self {
        let close = |it: &StoredWill| StoredWill { keep_alive_secs: None, ..it.clone() };
        Self { owner, will: self.will.as_deref().map(close).map(Arc::new), ..self.clone() }
    }
}

/// A will that any node can publish (`docs/design/mqtt.md`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredWill {
    /// Base64 of [`model::message::Message::encode_into`].
    pub message: String,
    pub retain: bool,
    /// The Will Delay, or the session's expiry if that is shorter.
    pub delay_secs: u32,
    /// The client's Keep Alive; `None` once its connection has closed.
    pub keep_alive_secs: Option<u16>,
    pub login: StoredLogin,
}

/// Lets any node check the permissions of the user who set a will. Holds no password or token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLogin {
    /// The incarnation of the internal user that the login depends on.
    pub account: Option<u64>,
    /// When the token expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// Whether the permissions are the scopes of that token.
    pub has_scopes: bool,
    /// The user's tags and IP address, if the HTTP backend authorises it.
    pub http: Option<(Vec<String>, String)>,
    /// The user's tags and DN, if a directory authorises it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ldap: Option<(Vec<String>, String)>,
}
