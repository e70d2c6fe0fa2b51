//! Snapshot encoding: the last log ID and the membership, followed by the serialized state.

use std::sync::Arc;

use bytes::Bytes;
use model::DecodeError;
use model::id::Seq;
use parking_lot::Mutex;

use crate::codec::{encode_meta, take_meta};
use crate::types::SnapshotMeta;

/// A snapshot as stored in the journal.
#[derive(Debug, Clone)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: Bytes,
}

/// The snapshot data passed through openraft.
#[derive(Debug, Clone)]
pub(crate) enum SnapshotPayload {
    /// Built on this node or read from its journal.
    Local { state: Bytes },
    /// Received from another node.
    Received { state: Bytes, bodies: ReceivedBodies },
}

/// Key and position of the bodies of a transfer. Installing the snapshot takes them, so any that
/// remain belong to a snapshot that openraft has discarded.
pub(crate) type ReceivedBodies = Arc<Mutex<Vec<(u64, Seq)>>>;

impl SnapshotPayload {
    pub(crate) fn state(&self) -> &Bytes {
        match self {
            Self::Local { state } | Self::Received { state, .. } => state,
        }
    }
}

pub(crate) fn encode(meta: &SnapshotMeta, state: &Bytes) -> Bytes {
    [&encode_meta(meta)[..], &state[..]].concat().into()
}

pub(crate) fn decode(mut bytes: Bytes) -> Result<StoredSnapshot, DecodeError> {
    Ok(StoredSnapshot { meta: take_meta(&mut bytes)?, state: bytes })
}
