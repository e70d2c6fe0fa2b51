//! Accepts connections and spawns a task for each.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use client_api::session::BoxFuture;
use client_api::status::TlsPeer;
use runtime::net::TcpStream;
use runtime::sockets::transport::{Established, Listener, Transport};
use runtime::sockets::{Permit, Protocol, SocketBudget};
use tokio::task::JoinHandle;

use crate::driver::{CloseSummary, Connection, serve};
use crate::tls;
use crate::websocket::WebSocketConfig;

const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses and TLS details of a client connection.
#[derive(Debug, Clone)]
pub struct PeerInfo {
    /// The client's address, which may come from a PROXY header.
    pub address: SocketAddr,
    /// The local address that the client connected to.
    pub local: SocketAddr,
    /// Whether the connection comes from a trusted proxy.
    pub is_proxied: bool,
    /// See [`WebSocket::is_cross_site`](crate::websocket::WebSocket::is_cross_site).
    pub is_cross_site: bool,
    /// Present on TLS connections.
    pub tls: Option<TlsPeer>,
}

/// Connects a listener to the broker.
pub trait ConnectionHandler: Send + Sync + 'static {
    /// Present if clients connect through WebSocket.
    fn websocket(&self) -> Option<&WebSocketConfig> {
        None
    }

    /// Sets up an accepted connection. Returning `None` (during shutdown, or at a limit) drops the
    /// socket without a reply.
    fn on_connected(&self, peer: &PeerInfo) -> Option<Connection>;

    /// Called when a connection has closed, after [`client_api::session::ClientSession::on_disconnected`].
    fn on_closed(&self, peer: &PeerInfo, summary: &CloseSummary);

    /// Completes when all remaining connections must be dropped, without a close handshake or a
    /// call to [`on_closed`](Self::on_closed). By default, never completes.
    fn aborted(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

/// Accepts connections on `listener` until the returned task is aborted; connections outlive it.
pub fn listen(
    listener: Listener,
    handler: Arc<dyn ConnectionHandler>,
    sockets: SocketBudget,
) -> JoinHandle<()> {
    runtime::task::spawn(accept_connections(listener, handler, sockets))
}

async fn accept_connections(
    listener: Listener,
    handler: Arc<dyn ConnectionHandler>,
    sockets: SocketBudget,
) {
    loop {
        let (stream, address, permit) = sockets.accept(&listener.socket, Protocol::Client).await;
        let (transport, handler) = (listener.transport.clone(), Arc::clone(&handler));
        runtime::task::spawn(async move {
            tokio::select! {
                biased;
                () = permit.evicted() => {}
                () = handler.aborted() => {}
                () = handle_connection(stream, address, &transport, &*handler, permit.clone()) => {}
            }
        });
    }
}

async fn handle_connection(
    stream: TcpStream,
    address: SocketAddr,
    transport: &Transport,
    handler: &dyn ConnectionHandler,
    permit: Permit,
) {
    // Boxed, so that an idle connection does not keep the state of its handshakes.
    let setup = Box::pin(set_up(stream, address, transport, handler, &permit));
    let Some((peer, serving)) = setup.await else { return };
    let summary = serving.await;
    handler.on_closed(&peer, &summary);
}

/// Performs the handshakes below the protocol, and returns the future that serves the connection.
async fn set_up(
    stream: TcpStream,
    address: SocketAddr,
    transport: &Transport,
    handler: &dyn ConnectionHandler,
    permit: &Permit,
) -> Option<(PeerInfo, BoxFuture<'static, CloseSummary>)> {
    let established = transport.establish(stream, address, permit).await?;
    let Established { mut stream, remote, local, is_proxied, tls: session } = established;
    let mut websocket = None;
    if let Some(config) = handler.websocket() {
        let accepted =
            tokio::time::timeout(UPGRADE_TIMEOUT, config.accept(&mut stream)).await.ok()?;
        // A client that only disconnects is a health check.
        if let Err(error) = &accepted
            && error.kind() == io::ErrorKind::InvalidInput
        {
            tracing::warn!(address = %remote, %error, "WebSocket handshake refused");
        }
        websocket = Some(accepted.ok()?);
    }
    let is_cross_site = websocket.as_ref().is_some_and(|websocket| websocket.is_cross_site);
    let tls = session.as_ref().map(tls::describe);
    let peer = PeerInfo { address: remote, local, is_proxied, is_cross_site, tls };
    let connection = handler.on_connected(&peer)?;
    Some((peer, Box::pin(serve(stream, websocket, connection, Some(permit.clone())))))
}
