//! Reasons for refusing a peer connection.

use std::fmt;

/// A refusal code. The values are part of the wire protocol and must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Reason {
    /// The nodes have no protocol version in common.
    WrongVersion = 1,
    /// The cluster names or cluster IDs differ.
    OtherCluster = 2,
    /// The peer failed to prove that it knows the secret.
    WrongSecret = 3,
    /// The dialer expected a node with another name.
    WrongName = 4,
    /// A node with that name and another [`NodeId`](model::id::NodeId) is connected.
    NameTaken = 5,
    /// The same node is connected from elsewhere: a copy of its data directory is in use.
    DuplicateIdentity = 6,
    /// The same process is already connected with a later link session.
    StaleSession = 7,
    /// The node dialed itself.
    SelfConnection = 8,
    /// The handler refused the peer for the reason given in the detail.
    NotAdmitted = 9,
    /// A later boot of the same node is connected or known.
    StaleBoot = 10,
    /// The node was removed from the cluster or replaced.
    Removed = 11,
    /// The cluster has continued from an earlier state than the node has seen.
    Diverged = 12,
    /// A code that this version does not recognize.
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
            _ => Self::Unknown,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WrongVersion => "wrong version",
            Self::OtherCluster => "other cluster",
            Self::WrongSecret => "wrong secret",
            Self::WrongName => "wrong name",
            Self::NameTaken => "name already connected with another node id",
            Self::DuplicateIdentity => "duplicate identity",
            Self::StaleSession => "superseded by a later connection",
            Self::SelfConnection => "node dialed itself",
            Self::NotAdmitted => "not admitted",
            Self::StaleBoot => "a later boot of the node is known",
            Self::Removed => "removed from the cluster",
            Self::Diverged => "diverged from the cluster",
            Self::Unknown => "unknown reason",
        })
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
