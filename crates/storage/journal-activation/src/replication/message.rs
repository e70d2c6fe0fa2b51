//! Messages exchanged by the active node and its backup.

use bytes::Bytes;
use model::codec;
use model::id::{KeyspaceId, Seq};
use serde::{Deserialize, Serialize};

use crate::file::JournalUid;
use crate::sequence::ActivationSequence;

/// Numbers the requests of a connection consecutively, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestNumber(pub u64);

/// A message from the backup to the active node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupMessage {
    /// Asks to become the backup. The first message on a connection.
    Register { journal: JournalUid },
    /// Acknowledges that all requests up to this number are durable.
    Durable(RequestNumber),
    /// The copy is complete and its activation sequence is persisted. Follows the acknowledgement
    /// of [`Request::SyncDone`].
    InSync,
    /// The response to the lookup with this ID.
    LookupResult(u64, LookupResult),
}

/// A message from the active node to the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActiveMessage {
    /// The registration is accepted; requests follow.
    Accepted,
    /// The registration is refused, because the node already has a backup or is not active. Ends
    /// the connection; the backup may retry later.
    Refused,
    /// A request, to be acknowledged in order.
    Request(RequestNumber, Request),
    /// The active node has begun to stop. Not acknowledged.
    Stopping,
    /// The active node has stopped and sends nothing more. Not acknowledged.
    SwitchedOver,
    /// A lookup and its ID. Lookups change nothing, so the drivers handle them without the state
    /// machines.
    Lookup(u64, Lookup),
}

/// The first half of a payload's SHA-256 hash.
pub type Digest = u128;

/// A query about the records on the backup's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    /// Requests a payload that the active node cannot read.
    Fetch(KeyspaceId, Seq),
    /// Asks which of these payloads are in the backup's previous copy. The next chunk omits them.
    Compare(KeyspaceId, Vec<(Seq, Digest)>),
}

/// The response to a [`Lookup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LookupResult {
    Payload(#[serde(with = "codec::byte_string")] Bytes),
    /// The backup has no intact copy of the payload.
    Absent,
    /// An I/O error occurred, so the backup may still have the payload.
    Failed,
    /// The response to [`Lookup::Compare`].
    Compared {
        /// The previous copy has no later record in this keyspace.
        highest: Seq,
        /// Whether the backup has each payload, in the order of the lookup.
        matches: Vec<bool>,
    },
}

/// Data or a marker that the backup must acknowledge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A chunk of the initial sync.
    Chunk {
        /// The keyspace that the chunk belongs to.
        keyspace: u64,
        /// The start of the chunk within the keyspace.
        offset: u64,
        /// Encoded journal operations.
        #[serde(with = "codec::byte_string")]
        bytes: Bytes,
    },
    /// Operations appended during or after the initial sync, in journal order.
    Batch {
        /// The position of the batch in journal order, starting at 1.
        position: u64,
        /// Encoded journal operations.
        #[serde(with = "codec::byte_string")]
        bytes: Bytes,
    },
    /// All data that existed when the initial sync began has been sent.
    SyncDone {
        /// The activation sequence of the active node's copy.
        sequence: ActivationSequence,
    },
}

impl Request {
    /// Returns the payload size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Chunk { bytes, .. } | Self::Batch { bytes, .. } => bytes.len(),
            Self::SyncDone { .. } => 0,
        }
    }
}
