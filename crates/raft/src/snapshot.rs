//! Snapshot encoding: the last log ID and the membership, followed by the serialized state.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::id::Seq;
use parking_lot::Mutex;

use crate::codec::{Reader, WriteExt};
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
    let mut bytes = BytesMut::with_capacity(state.len() + 128);
    encode_meta(&mut bytes, meta);
    bytes.put_slice(state);
    bytes.freeze()
}

pub(crate) fn decode(bytes: Bytes) -> Result<StoredSnapshot, DecodeError> {
    let mut reader = Reader::new(bytes);
    let meta = decode_meta(&mut reader)?;
    Ok(StoredSnapshot { meta, state: reader.into_remaining() })
}

pub(crate) fn encode_meta(bytes: &mut BytesMut, meta: &SnapshotMeta) {
    bytes.put_optional_log_id(meta.last_log_id.as_ref());
    bytes.put_stored_membership(&meta.last_membership);
}

pub(crate) fn decode_meta(reader: &mut Reader) -> Result<SnapshotMeta, DecodeError> {
    let last_log_id = reader.optional_log_id()?;
    let last_membership = reader.stored_membership()?;
    Ok(SnapshotMeta { last_log_id, last_membership })
}
