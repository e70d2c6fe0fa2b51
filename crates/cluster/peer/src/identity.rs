//! Node identities exchanged in the handshake.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use model::id::NodeId;

use crate::codec::{Reader, put_bytes, put_str};

/// Length limit of node and cluster names.
pub const MAX_NAME_BYTES: usize = 255;
pub const MAX_ADDRESS_BYTES: usize = 1024;
pub const MAX_HANDSHAKE_INFO_BYTES: usize = 64 * 1024;

/// The identity that a node presents to its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node name, 1 to [`MAX_NAME_BYTES`] bytes.
    pub name: Arc<str>,
    /// Identifies the incarnation. A node with the same name and another ID has none of its data.
    pub id: NodeId,
    /// Increases on every boot of the incarnation.
    pub boot: u64,
    /// The advertised `host:port`. In the local options, empty means the listen address.
    pub address: String,
    /// Opaque data from higher layers, at most [`MAX_HANDSHAKE_INFO_BYTES`] bytes.
    pub handshake_info: Bytes,
}

/// A node identity together with the process that uses it.
///
/// `instance` is chosen at random on startup. It distinguishes processes that run on copies of one
/// data directory and therefore have the same identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProcessIdentity {
    pub(crate) identity: Identity,
    pub(crate) instance: u64,
}

impl ProcessIdentity {
    pub(crate) fn is_same_process(&self, other: &Self) -> bool {
        (self.identity.id, self.identity.boot, self.instance)
            == (other.identity.id, other.identity.boot, other.instance)
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        put_str(out, &self.identity.name);
        out.put_u64(self.identity.id.0);
        out.put_u64(self.identity.boot);
        out.put_u64(self.instance);
        put_str(out, &self.identity.address);
        put_bytes(out, &self.identity.handshake_info);
    }

    pub(crate) fn decode(input: &mut Reader<'_>) -> Option<Self> {
        let name = input.text(MAX_NAME_BYTES)?;
        if name.is_empty() {
            return None;
        }
        let (id, boot, instance) = (NodeId(input.u64()?), input.u64()?, input.u64()?);
        let address = input.text(MAX_ADDRESS_BYTES)?.to_owned();
        let handshake_info = Bytes::copy_from_slice(input.bytes(MAX_HANDSHAKE_INFO_BYTES)?);
        let identity = Identity { name: name.into(), id, boot, address, handshake_info };
        Some(Self { identity, instance })
    }
}
