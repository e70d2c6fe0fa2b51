//! Sends Raft and other cluster traffic over the peer links.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;
use peer::links::Links;
use peer::outbox::SendError;
use raft::api::{
    BoxedFuture, NotConnected, RequestError, Transport, is_election_request, message_group,
};
use raft::group::GroupId;

use crate::{METADATA_GROUP, channel};

/// Shared handle to the peer links. Empty during early startup and without a peer listener.
#[derive(Debug, Clone, Default)]
pub struct PeerTransport {
    links: Arc<OnceLock<Arc<Links>>>,
}

impl PeerTransport {
    /// Installs the links. Must be called at most once.
    pub fn set_links(&self, links: Arc<Links>) {
        self.links.set(links).expect("links are set only once");
    }

    pub fn links(&self) -> Option<&Arc<Links>> {
        self.links.get()
    }

    /// Sends a message on a best-effort basis. Returns `false` if the link is disconnected or full.
    pub fn send(&self, to: NodeId, channel: u8, payload: Bytes) -> bool {
        self.links().is_some_and(|links| links.send(to, channel, payload).is_ok())
    }

    /// Sends a message that must not be dropped while the peer is connected; see
    /// [`Links::send_in_flow`]. Returns `false` if the peer is not, or the message is too large.
    pub fn send_in_flow(&self, to: NodeId, channel: u8, key: u64, payload: Bytes) -> bool {
        let Some(links) = self.links() else { return false };
        let sent = links.send_in_flow(to, channel, key, payload);
        if let Err(error @ SendError::TooLarge(_)) = sent {
            tracing::error!(node = %to, channel, %error, "failed to send oversized message to peer");
        }
        sent.is_ok()
    }

    /// Whether the flow must not repeat a message after a timeout. The first copy may still be
    /// waiting, and no window bounds the copies.
    pub fn is_overloaded(&self, to: NodeId, channel: u8, key: u64) -> bool {
        self.links().is_some_and(|links| links.is_overloaded(to, channel, key))
    }

    /// Drops what waits to be sent with `key` on `channels`. Call it when the windows that bounded
    /// these messages have been released, or a client could replace them faster than they are sent.
    pub fn discard_flows(&self, channels: &[u8], key: u64) {
        if let Some(links) = self.links() {
            links.discard_flows(channels, key);
        }
    }

    /// Sends a request. Returns `None` on failure or timeout.
    pub async fn request(
        &self,
        to: NodeId,
        channel: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> Option<Bytes> {
        self.links()?.request(to, channel, payload, timeout).await.ok()
    }
}

impl Transport for PeerTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        let group = message_group(&payload).expect("every Raft message starts with its group");
        let channel = if self.has_priority(group) {
            channel::METADATA_RAFT_MESSAGES
        } else {
            channel::RAFT_MESSAGES
        };
        self.send_in_flow(to, channel, group.0, payload).then_some(()).ok_or(NotConnected)
    }

    fn has_priority(&self, group: GroupId) -> bool {
        group == METADATA_GROUP
    }

    fn node_name(&self, node: NodeId) -> String {
        let name = self.links().and_then(|links| links.peer_name(node));
        name.map_or_else(|| node.to_string(), |name| name.to_string())
    }

    fn request(
        &self,
        to: NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        let links = self.links().map(Arc::clone);
        Box::pin(async move {
            let links = links.ok_or(RequestError::NotConnected)?;
            let channel = if is_election_request(&payload) {
                channel::RAFT_ELECTIONS
            } else {
                channel::RAFT_REQUESTS
            };
            let response = links.request(to, channel, payload, timeout).await;
            response.map_err(|error| match error {
                peer::links::RequestError::TimedOut => RequestError::TimedOut,
                peer::links::RequestError::Lost
                | peer::links::RequestError::NotSent(SendError::NotConnected) => {
                    RequestError::NotConnected
                }
                other => RequestError::Refused(other.to_string()),
            })
        })
    }
}
