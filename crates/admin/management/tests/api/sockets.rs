//! The API and metrics servers on real TCP listeners.

use std::sync::Arc;

use admin_api::AdminApi;
use management::server::{serve, serve_metrics};
use management::session::SessionKey;
use runtime::net::TcpListener;
use runtime::sockets::SocketBudget;
use runtime::sockets::transport::{Listener, Transport};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use crate::fake::FakeNode;
use crate::support::test_config;

fn plain(socket: TcpListener) -> Vec<Listener> {
    vec![Listener { socket, transport: Transport::default() }]
}

async fn http_get(address: std::net::SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: x\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\
         connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn listeners_serve_until_they_are_stopped() {
    let node: Arc<dyn AdminApi> = Arc::new(FakeNode::new());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = Box::pin(async { drop(stopped.await) });
    let (key, sockets) = (SessionKey::new(""), SocketBudget::default());
    let server = tokio::spawn(serve(
        Arc::clone(&node),
        test_config(),
        key,
        plain(listener),
        None,
        sockets,
        stopped,
    ));
    assert!(http_get(address, "/api/whoami").await.contains("\"name\":\"guest\""));
    assert!(http_get(address, "/").await.contains("content-type: text/html"));
    assert!(http_get(address, "/api").await.starts_with("HTTP/1.1 404"));
    drop(stop);
    server.await.unwrap().unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = Box::pin(async { drop(stopped.await) });
    let server =
        tokio::spawn(serve_metrics(node, plain(listener), SocketBudget::default(), stopped));
    assert!(http_get(address, "/metrics").await.contains("rabbitmq_identity_info"));
    drop(stop);
    server.await.unwrap().unwrap();
}
