//! Per-vhost and per-user limits.

use serde::{Deserialize, Serialize};

/// A resource limit that can be set on a vhost.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum VhostLimit {
    MaxConnections,
    MaxQueues,
    /// The total size of the messages, at which the publishers of the vhost are blocked.
    MaxStorageBytes,
}

impl VhostLimit {
    pub const ALL: [Self; 3] = [Self::MaxConnections, Self::MaxQueues, Self::MaxStorageBytes];

    /// Returns the name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|limit| limit.as_str() == name)
    }
}

/// A resource limit that can be set on a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserLimit {
    MaxConnections,
    MaxChannels,
}

impl UserLimit {
    /// Returns the name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::MaxConnections => "max-connections",
            Self::MaxChannels => "max-channels",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::MaxConnections, Self::MaxChannels].into_iter().find(|limit| limit.as_str() == name)
    }
}
