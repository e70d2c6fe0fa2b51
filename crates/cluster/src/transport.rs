//! Sends Raft and other cluster traffic over the peer links.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;
use peer::links::Links;
use peer::outbox::SendError;
use raft::api::{
    BoxedFuture, NotConnected, RequestError, Transport, is_election_request, message_group,
};
use raft::group::GroupId;

use crate::send_queues::MessageSink;
use crate::{METADATA_GROUP, channel};

/// Shared handle to the peer links. Empty during early startup and without a peer listener.
#[derive(Debug, Clone, Default)]
pub struct PeerTransport(Arc<OnceLock<Arc<Links>>>);

impl PeerTransport {
    /// Installs the links. Must be called at most once.
    pub fn set_links(&self, links: Arc<Links>) {
        self.0.set(links).expect("links are set only once");
    }

    pub fn links(&self) -> Option<&Arc<Links>> {
        self.0.get()
    }

    /// Sends a message on a best-effort basis. Returns `false` if the link is disconnected or full.
    pub fn send(&self, to: NodeId, channel: u8, payload: Bytes) -> bool {
        self.links().is_some_and(|links| links.send(to, channel, payload).is_ok())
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

impl MessageSink for PeerTransport {
    fn try_send(&self, to: NodeId, channel: u8, payload: Bytes) -> Result<(), SendError> {
        self.links().ok_or(SendError::NotConnected)?.send(to, channel, payload)
    }

    async fn wait_for_capacity(&self, to: NodeId) {
        if let Some(links) = self.links() {
            links.wait_for_capacity(to).await;
        }
    }
}

impl Transport for PeerTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        let links = self.links().ok_or(NotConnected)?;
        let channel = if message_group(&payload).is_some_and(|group| self.has_priority(group)) {
            channel::METADATA_RAFT_MESSAGES
        } else {
            channel::RAFT_MESSAGES
        };
        // Bypass the outbox limit: a per-group window already bounds appends and their responses,
        // and they would not be resent if unrelated traffic caused them to be dropped.
        links.force_send(to, channel, payload).map_err(|_| NotConnected)
    }

    fn has_priority(&self, group: GroupId) -> bool {
        group == METADATA_GROUP
    }

    fn node_name(&self, node: NodeId) -> String {
        let name = self.links().and_then(|links| links.peer_name(node));
        name.map_or_else(|| node.to_string(), |name| name.to_string())
    }

    fn has_capacity(&self, to: NodeId) -> bool {
        let Some(links) = self.links() else { return true };
        let mut context = Context::from_waker(Waker::noop());
        pin!(links.wait_for_capacity(to)).as_mut().poll(&mut context).is_ready()
    }

    fn wait_for_capacity(&self, to: NodeId) -> BoxedFuture<()> {
        let transport = self.clone();
        Box::pin(async move { MessageSink::wait_for_capacity(&transport, to).await })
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
