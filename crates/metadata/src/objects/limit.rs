//! Per-vhost and per-user limits.

use serde::{Deserialize, Serialize};

/// A resource limit that can be set on a vhost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VhostLimit {
    MaxConnections,
    MaxQueues,
}

impl VhostLimit {
    /// Returns the name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::MaxConnections => "max-connections",
            Self::MaxQueues => "max-queues",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::MaxConnections, Self::MaxQueues].into_iter().find(|limit| limit.as_str() == name)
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
