//! Reasons for refusing a peer connection.

use std::fmt;

/// A refusal code. The values are part of the wire protocol and must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[repr(u8)]
pub enum Reason {
    /// The nodes have no protocol version in common.
    #[error("wrong version")]
    WrongVersion = 1,
    /// The cluster names or cluster IDs differ.
    #[error("other cluster")]
    OtherCluster = 2,
    /// The peer failed to prove that it knows the secret.
    #[error("wrong secret")]
    WrongSecret = 3,
    /// The dialer expected a node with another name.
    #[error("wrong name")]
    WrongName = 4,
    /// A node with that name and another [`NodeId`](model::id::NodeId) is connected.
    #[error("name already connected with another node id")]
    NameTaken = 5,
    /// The same node is connected from elsewhere: a copy of its data directory is in use.
    #[error("duplicate identity")]
    DuplicateIdentity = 6,
    /// The same process is already connected with a later link session.
    #[error("superseded by a later connection")]
    StaleSession = 7,
    /// The node dialed itself.
    #[error("node dialed itself")]
    SelfConnection = 8,
    /// The handler refused the peer for the reason given in the detail.
    #[error("not admitted")]
    NotAdmitted = 9,
    /// A later boot of the same node is connected or known.
    #[error("a later boot of the node is known")]
    StaleBoot = 10,
    /// The node was removed from the cluster or replaced.
    #[error("removed from the cluster")]
    Removed = 11,
    /// The cluster has continued from an earlier state than the node has seen.
    #[error("diverged from the cluster")]
    Diverged = 12,
    /// The node does not support the cluster version.
    #[error("release too old")]
    TooOld = 13,
    /// A code that this version does not recognize.
    #[error("unknown reason")]
    Unknown = 255,
}

impl Reason {
    pub(crate) fn from_wire(code: u8) -> Self {
        match code {
            1 => Self::WrongVersion,
            2 => Self::OtherCluster,
            3 => Self::WrongSecret,
            4 => Self::WrongName,
            5 => Self::NameTaken,
            6 => Self::DuplicateIdentity,
            7 => Self::StaleSession,
            8 => Self::SelfConnection,
            9 => Self::NotAdmitted,
            10 => Self::StaleBoot,
            11 => Self::Removed,
            12 => Self::Diverged,
            13 => Self::TooOld,
            _ => Self::Unknown,
        }
    }
}

/// A refused handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub reason: Reason,
    /// A human-readable explanation. May be empty.
    pub detail: String,
}

impl Refusal {
    pub fn new(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reason.fmt(f)?;
        if self.detail.is_empty() { Ok(()) } else { write!(f, ": {}", self.detail) }
    }
}
