//! Link configuration.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::identity::{Identity, MAX_ADDRESS_BYTES, MAX_HANDSHAKE_INFO_BYTES, MAX_NAME_BYTES};
use crate::secret::Secret;
use crate::tls::TlsFiles;

/// Shorter silence timeouts are clamped to this value.
pub const MIN_SILENCE_TIMEOUT: Duration = Duration::from_millis(20);
/// The default of [`Options::max_queue_bytes`].
pub const DEFAULT_MAX_QUEUE_BYTES: usize = 32 * 1024 * 1024;

/// Settings of [`Links`](crate::links::Links).
#[derive(Debug, Clone)]
pub struct Options {
    /// The identity presented to peers.
    pub identity: Identity,
    /// The cluster name, at most [`MAX_NAME_BYTES`] bytes. Nodes with another cluster name are
    /// refused.
    pub cluster: Arc<str>,
    /// The secret shared by all nodes of the cluster.
    pub secret: Secret,
    /// The listen address. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// Names and `host:port` addresses of the initial peers. The local node's entry is ignored, so
    /// all nodes can share one list.
    pub peers: Vec<(Arc<str>, String)>,
    /// A peer is down if nothing is received for this long. Also the dial timeout. At least
    /// [`MIN_SILENCE_TIMEOUT`]; values below about 500 ms cause false positives on busy hosts.
    pub silence_timeout: Duration,
    /// Per-peer limit on unwritten messages and requests, at least 1. Responses and priority
    /// channels have separate limits of the same size. Flows have none, but a backlog of this size
    /// is an [overload](crate::links::Links::is_overloaded).
    pub max_queue_bytes: usize,
    /// `None` for TLS without certificates. Either all nodes have certificates or none does.
    pub tls: Option<TlsFiles>,
}

/// A field of [`Options`] has an invalid length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {bytes} bytes long; expected {min} to {max}")]
pub struct OutOfRange {
    pub field: &'static str,
    /// The actual length.
    pub bytes: usize,
    pub min: usize,
    pub max: usize,
}

impl Options {
    pub(crate) fn validate(&self) -> Result<(), OutOfRange> {
        let check = OutOfRange::check;
        check("node name", self.identity.name.len(), 1, MAX_NAME_BYTES)?;
        check("cluster name", self.cluster.len(), 0, MAX_NAME_BYTES)?;
        check("address", self.identity.address.len(), 0, MAX_ADDRESS_BYTES)?;
        check("handshake info", self.identity.handshake_info.len(), 0, MAX_HANDSHAKE_INFO_BYTES)
    }
}

impl OutOfRange {
    fn check(field: &'static str, bytes: usize, min: usize, max: usize) -> Result<(), Self> {
        if (min..=max).contains(&bytes) { Ok(()) } else { Err(Self { field, bytes, min, max }) }
    }
}
