//! Accepts connections and spawns a task for each.

use std::net::SocketAddr;
use std::sync::Arc;

use client_api::session::BoxFuture;
use client_api::status::TlsPeer;
use runtime::net::TcpStream;
use runtime::sockets::transport::{Established, Listener, Transport};
use runtime::sockets::{Permit, Protocol, SocketBudget};
use tokio::task::JoinHandle;

use crate::server::{CloseSummary, Connection, serve};
use crate::tls;

/// The addresses and TLS details of a client connection.
#[derive(Debug, Clone)]
pub struct PeerInfo {
    /// The client's address, which may come from a PROXY header.
    pub address: SocketAddr,
    /// The local address that the client connected to.
    pub local: SocketAddr,
    /// Whether the connection comes from a trusted proxy.
    pub is_proxied: bool,
    /// Present on TLS connections.
    pub tls: Option<TlsPeer>,
}

/// Connects a listener to the broker.
pub trait ConnectionHandler: Send + Sync + 'static {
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
        let (stream, address, permit) = sockets.accept(&listener.socket, Protocol::Amqp).await;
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
    let Some(established) = transport.establish(stream, address, &permit).await else { return };
    let Established { stream, remote, local, is_proxied, tls: session } = established;
    let tls = session.as_ref().map(tls::describe);
    let peer = PeerInfo { address: remote, local, is_proxied, tls };
    let Some(connection) = handler.on_connected(&peer) else { return };
    let summary = serve(stream, connection, Some(permit)).await;
    handler.on_closed(&peer, &summary);
}
