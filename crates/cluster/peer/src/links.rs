//! The public API: a node's links to all its peers.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;
use parking_lot::Mutex;
use runtime::net::TcpListener;
use runtime::sockets::tls::{Certificates, TlsError};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::connector::{IDENTIFY_SESSION, accept_loop, dial, random_nonce};
use crate::handler::Handler;
use crate::handshake::Credentials;
use crate::identity::{Identity, ProcessIdentity};
use crate::options::{MIN_SILENCE_TIMEOUT, Options, OutOfRange};
use crate::outbox::{Outbox, ResponseResult, SendError};
use crate::refusal::Reason;
use crate::shared::{PeerState, Shared};
use crate::tls::Tls;

/// An error from [`Links::bind`].
#[derive(Debug, thiserror::Error)]
pub enum LinksError {
    #[error(transparent)]
    Options(#[from] OutOfRange),
    /// A TLS file is unreadable or invalid. The message contains its path.
    #[error("failed to load inter-node TLS files: {0}")]
    Tls(TlsError),
    #[error("cannot listen on {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
}

/// The reason a request got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request was not queued, so the peer has not seen it.
    #[error(transparent)]
    NotSent(#[from] SendError),
    /// The connection was lost. The request may or may not have been processed.
    #[error("connection lost before the response arrived")]
    Lost,
    /// The peer dropped the request without responding.
    #[error("the peer dropped the request")]
    Dropped,
    /// The timeout expired. The request may still be processed.
    #[error("request timed out")]
    TimedOut,
}

/// A node's links to its peers. Dropping this stops their tasks without waiting for them.
#[derive(Debug)]
pub struct Links {
    shared: Arc<Shared>,
    address: SocketAddr,
    listener_state: Mutex<ListenerState>,
}

#[derive(Debug)]
enum ListenerState {
    Bound(TcpListener),
    Accepting(JoinHandle<()>),
    Stopped,
}

impl Links {
    /// Binds the listener but does not accept or dial until [`serve`](Self::serve), so that the
    /// handler can be given the `Links` before its first event. Reads the TLS files with blocking
    /// I/O.
    pub async fn bind(mut options: Options) -> Result<Arc<Self>, LinksError> {
        options.validate()?;
        let tls = match options.tls.take() {
            Some(files) => Tls::load(files).map_err(LinksError::Tls)?,
            None => Tls::anonymous(),
        };
        if let Tls::Verified(loader) = &tls {
            loader.watch();
        }
        let listen_error = |error| LinksError::Listen { address: options.listen, error };
        let listener =
            TcpListener::bind(&options.listen.to_string()).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        if options.identity.address.is_empty() {
            options.identity.address = address.to_string();
        }
        let instance = u64::from_be_bytes(*random_nonce().first_chunk().expect("32 bytes"));
        let local = Arc::new(ProcessIdentity { identity: options.identity, instance });
        let credentials = Credentials { secret: options.secret, cluster: options.cluster, local };
        let max_bytes = options.max_queue_bytes.max(1);
        let silence_timeout = options.silence_timeout.max(MIN_SILENCE_TIMEOUT);
        let shared = Arc::new(Shared::new(credentials, silence_timeout, max_bytes, tls));
        for (name, address) in &options.peers {
            shared.add(name, address);
        }
        let listener_state = Mutex::new(ListenerState::Bound(listener));
        Ok(Arc::new(Self { shared, address, listener_state }))
    }

    /// Starts dialing and accepting peers. Must be called within a Tokio runtime. Later calls do
    /// nothing.
    pub fn serve(&self, handler: Arc<dyn Handler>) {
        if !self.shared.serve(handler) {
            return;
        }
        let mut listener_state = self.listener_state.lock();
        *listener_state = match std::mem::replace(&mut *listener_state, ListenerState::Stopped) {
            ListenerState::Bound(listener) => ListenerState::Accepting(runtime::task::spawn(
                accept_loop(listener, Arc::clone(&self.shared)),
            )),
            other => other,
        };
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// This node's identity as of [`bind`](Self::bind).
    pub fn local_identity(&self) -> &Identity {
        self.shared.local_identity()
    }

    /// Queues a message without blocking. These messages and the requests of a channel arrive in
    /// order. If the connection breaks, a suffix of them may be lost.
    pub fn send(&self, to: NodeId, channel: u8, payload: Bytes) -> Result<(), SendError> {
        self.shared.route(to).ok_or(SendError::NotConnected)?.push_message(channel, payload)
    }

    /// Queues a message whatever the queue limit, so the caller must bound its messages in flight.
    ///
    /// The messages with the same `channel` and `key` form a *flow*, and arrive in order. Flows share
    /// a congested link equally.
    pub fn send_in_flow(
        &self,
        to: NodeId,
        channel: u8,
        key: u64,
        payload: Bytes,
    ) -> Result<(), SendError> {
        self.shared.route(to).ok_or(SendError::NotConnected)?.push_in_flow(channel, key, payload)
    }

    /// Whether the link is far behind, and this [flow](Self::send_in_flow) is one of the causes.
    pub fn is_overloaded(&self, to: NodeId, channel: u8, key: u64) -> bool {
        self.shared.route(to).is_some_and(|outbox| outbox.is_overloaded(channel, key))
    }

    /// Drops the messages with `key` on `channels` that wait for any congested link.
    pub fn discard_flows(&self, channels: &[u8], key: u64) {
        for outbox in self.shared.all_routes() {
            for channel in channels {
                outbox.discard_flow(*channel, key);
            }
        }
    }

    /// The size of the messages and requests that wait to be written to `to`.
    pub fn unwritten_bytes(&self, to: NodeId) -> usize {
        self.shared.route(to).map_or(0, |outbox| outbox.unwritten_bytes())
    }

    /// Waits until the peer's send queue has capacity for `channel`, or the peer is not up.
    pub async fn wait_for_capacity(&self, to: NodeId, channel: u8) {
        if let Some(outbox) = self.shared.route(to) {
            outbox.wait_for_capacity(channel).await;
        }
    }

    /// Queues a request without blocking, in order with [`send`](Self::send). Dropping the returned
    /// future discards the response.
    pub fn send_request(
        &self,
        to: NodeId,
        channel: u8,
        payload: Bytes,
    ) -> Result<PendingRequest, SendError> {
        let outbox = self.shared.route(to).ok_or(SendError::NotConnected)?;
        let (correlation_id, response) = outbox.push_request(channel, payload)?;
        Ok(PendingRequest { outbox, correlation_id, response })
    }

    /// Waits for queue capacity, sends a request and waits for the response.
    ///
    /// # Errors
    /// Fails immediately if the peer is not up, drops the request or disconnects, and otherwise
    /// after `timeout`.
    pub async fn request(
        &self,
        to: NodeId,
        channel: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        let exchange = async {
            loop {
                match self.send_request(to, channel, payload.clone()) {
                    Ok(pending) => return pending.await,
                    Err(SendError::Full) => self.wait_for_capacity(to, channel).await,
                    Err(error) => return Err(error.into()),
                }
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(RequestError::TimedOut))
    }

    /// Returns the identity of the node at `address`, which may be this node. Neither node admits
    /// the other, and their links are not affected.
    ///
    /// # Errors
    /// Describes why no node of this cluster name and secret answered within the silence timeout.
    pub async fn identify(&self, address: SocketAddr) -> Result<Identity, String> {
        match dial(Arc::clone(&self.shared), None, address.to_string(), IDENTIFY_SESSION).await {
            Ok(remote) => Ok(remote.process.identity.clone()),
            Err(error) => match error.refusal.map(|refusal| refusal.reason) {
                Some(Reason::SelfConnection) => Ok(self.local_identity().clone()),
                _ => Err(error.message),
            },
        }
    }

    /// Adds a peer or updates its address. The local node's name is ignored. Admitted inbound peers
    /// are added automatically.
    pub fn add_peer(&self, name: &Arc<str>, address: &str) {
        self.shared.add(name, address);
    }

    /// Disconnects a peer and stops dialing it. It can still reconnect unless [`Handler::admit`]
    /// refuses it.
    pub fn remove_peer(&self, name: &str) {
        self.shared.remove(name);
    }

    /// The name under which `node` is connected, or `None` if it is not connected.
    pub fn peer_name(&self, node: NodeId) -> Option<Arc<str>> {
        self.shared.peer_name(node)
    }

    /// The state of all peers, sorted by name.
    pub fn peers(&self) -> Vec<PeerState> {
        self.shared.peers()
    }

    /// The certificates that a new connection would use, if the node has any. May block on file
    /// I/O.
    pub fn certificates(&self) -> Option<Certificates> {
        self.shared.tls.certificates()
    }

    /// Closes all connections and discards unsent data. The handler is not called after this
    /// returns. Must not be called from the handler.
    pub async fn stop(&self) {
        // Close the listener first, so that a peer's immediate redial is refused and the peer
        // learns that this node has stopped.
        if let Some(accept_task) = self.stop_listening() {
            let _aborted = accept_task.await.is_err();
        }
        for task in self.shared.stop() {
            let _panicked = task.await.is_err();
        }
    }

    /// Aborts the accept task. The socket is closed once the returned handle resolves.
    fn stop_listening(&self) -> Option<JoinHandle<()>> {
        match std::mem::replace(&mut *self.listener_state.lock(), ListenerState::Stopped) {
            ListenerState::Accepting(accept_task) => {
                accept_task.abort();
                Some(accept_task)
            }
            ListenerState::Bound(_) | ListenerState::Stopped => None,
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        drop(self.stop_listening());
        drop(self.shared.stop());
    }
}

/// A future for the response to a request. It fails with [`RequestError::Lost`] as soon as the
/// connection breaks.
#[derive(Debug)]
pub struct PendingRequest {
    outbox: Arc<Outbox>,
    correlation_id: u64,
    response: oneshot::Receiver<ResponseResult>,
}

impl Future for PendingRequest {
    type Output = Result<Bytes, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.response)
            .poll(context)
            .map(|outcome| outcome.unwrap_or(Err(RequestError::Lost)))
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        self.outbox.cancel_request(self.correlation_id);
    }
}
