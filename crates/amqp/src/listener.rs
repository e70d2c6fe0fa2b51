//! Accepts connections and spawns a task for each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use client_api::session::ClientSession;
use client_api::status::TlsPeer;
use runtime::net::{TcpListener, TcpStream};
use sockets::{Permit, Protocol, SocketBudget};

use crate::server::{CloseSummary, Connection, serve};
use crate::tls::Tls;

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses and TLS details of a client connection.
#[derive(Debug, Clone)]
pub struct PeerInfo {
    /// The client's address.
    pub address: SocketAddr,
    /// The local address that the client connected to.
    pub local: SocketAddr,
    /// Present on TLS connections.
    pub tls: Option<TlsPeer>,
}

/// Connects a listener to the broker.
pub trait ConnectionHandler: Send + Sync + 'static {
    /// The broker side of one connection.
    type ClientSession: ClientSession + 'static;

    /// Sets up an accepted connection. Returning `None` (during shutdown, or at a limit) drops the
    /// socket without a reply.
    fn on_connected(&self, peer: &PeerInfo) -> Option<Connection<Self::ClientSession>>;

    /// Called when a connection has closed, after [`ClientSession::on_disconnected`].
    fn on_closed(&self, peer: &PeerInfo, summary: &CloseSummary);

    /// Completes when all remaining connections must be dropped, without a close handshake or a
    /// call to [`on_closed`](Self::on_closed). By default, never completes.
    fn aborted(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Accepts connections on `listener` until the future is dropped; connections outlive it.
pub async fn listen<H: ConnectionHandler>(
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    handler: Arc<H>,
    sockets: SocketBudget,
) {
    loop {
        let (stream, address, permit) = sockets.accept(&listener, Protocol::Amqp).await;
        let (tls, handler) = (tls.clone(), Arc::clone(&handler));
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = permit.evicted() => {}
                () = handler.aborted() => {}
                () = handle_connection(stream, address, tls, &*handler, permit.clone()) => {}
            }
        });
    }
}

async fn handle_connection<H: ConnectionHandler>(
    stream: TcpStream,
    address: SocketAddr,
    tls: Option<Arc<Tls>>,
    handler: &H,
    permit: Permit,
) {
    let local = stream.local_addr();
    let Some(tls) = tls else {
        let peer = PeerInfo { address, local, tls: None };
        let Some(connection) = handler.on_connected(&peer) else { return };
        let summary = serve(stream, connection, Some(permit)).await;
        handler.on_closed(&peer, &summary);
        return;
    };
    match tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok((stream, tls_peer))) => {
            let peer = PeerInfo { address, local, tls: Some(tls_peer) };
            let Some(connection) = handler.on_connected(&peer) else { return };
            let summary = serve(stream, connection, Some(permit)).await;
            handler.on_closed(&peer, &summary);
        }
        Ok(Err(error)) => tracing::warn!(%address, %error, "TLS handshake failed"),
        Err(_) => tracing::warn!(%address, "TLS handshake timeout"),
    }
}
