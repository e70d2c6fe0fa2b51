//! Every protocol through a real listener, behind TLS or a PROXY header.

use std::net::SocketAddr;
use std::sync::Arc;

use connection_driver::driver::{CloseSummary, Connection};
use connection_driver::listener::{ConnectionHandler, PeerInfo, listen};
use connection_driver::websocket::WebSocketConfig;
use runtime::memory::MemoryBudget;
use runtime::net::TcpListener;
use runtime::sockets::SocketBudget;
use runtime::sockets::proxy::TrustedProxies;
use runtime::sockets::tls::ClientAuth;
use runtime::sockets::transport::{Listener, Transport};
use tokio::net::TcpStream;

use crate::broker::BrokerState;
use crate::peer::{Peer, Variant, variants};
use crate::protocols::Received;
use crate::tls;

struct Handler {
    variant: Variant,
    websocket: Option<WebSocketConfig>,
    shared: Arc<BrokerState>,
}

impl ConnectionHandler for Handler {
    fn websocket(&self) -> Option<&WebSocketConfig> {
        self.websocket.as_ref()
    }

    fn on_connected(&self, peer: &PeerInfo) -> Option<Connection> {
        let name = peer.tls.as_ref().and_then(|tls| tls.common_name.as_deref());
        self.shared.record(format!("{} {name:?} {}", peer.address.ip(), peer.is_cross_site));
        Some(self.variant.connection(&self.shared, &MemoryBudget::default()))
    }

    fn on_closed(&self, _: &PeerInfo, _: &CloseSummary) {}
}

async fn start(variant: Variant, transport: Transport) -> (SocketAddr, Arc<BrokerState>) {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, shared) = (socket.local_addr().unwrap(), Arc::default());
    let handler = Handler { variant, websocket: variant.websocket(), shared: Arc::clone(&shared) };
    listen(Listener { socket, transport }, Arc::new(handler), SocketBudget::default());
    (address, shared)
}

async fn exchange_message(variant: Variant, mut peer: Peer, headers: &str) {
    peer.upgrade(headers).await;
    peer.call(&variant.protocol.login()).await;
    peer.call(&variant.protocol.subscribe()).await;
    peer.publish(1, 100_000).await;
    assert_eq!(peer.next().await, Received::Delivery(100_000));
}

#[tokio::test]
async fn the_handler_learns_the_certificate() {
    for variant in variants() {
        let tls = Some(tls::verifying(ClientAuth::Required));
        let (address, shared) = start(variant, Transport { tls, ..Transport::default() }).await;
        let stream = tls::connect(address, Some("client.pem")).await.unwrap();
        exchange_message(variant, Peer::new(variant, stream), "").await;
        assert_eq!(shared.log.lock().unwrap()[0], "127.0.0.1 Some(\"alice\") false");
    }
}

#[tokio::test]
async fn the_handler_learns_the_proxied_address_and_the_origin() {
    for variant in variants() {
        let trusted_proxies = TrustedProxies::parse(&["127.0.0.1"]).unwrap();
        let transport = Transport { tls: None, trusted_proxies, proxy_protocol: true };
        let (address, shared) = start(variant, transport).await;
        let mut peer = Peer::new(variant, TcpStream::connect(address).await.unwrap());
        peer.write(b"PROXY TCP4 192.0.2.7 10.0.0.1 9 1\r\n").await;
        exchange_message(variant, peer, "Origin: https://a.example\r\n").await;
        let expected = format!("192.0.2.7 None {}", variant.is_websocket);
        assert_eq!(shared.log.lock().unwrap()[0], expected);
    }
}
