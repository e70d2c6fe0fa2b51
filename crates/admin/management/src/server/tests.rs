//! Tests of the listener against misbehaving clients. Timeout tests use tokio's paused clock.

use runtime::sockets::transport::Transport;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::*;

async fn spawn_server(max_connections: u64) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new().route("/", get(async || "hello"));
    let router = router.route("/slow", get(|| tokio::time::sleep(2 * READ_TIMEOUT)));
    let sockets = SocketBudget::new(8 * max_connections, runtime::memory::Pool::new(1 << 30));
    let listeners = vec![Listener { socket: listener, transport: Transport::default() }];
    tokio::spawn(accept_loop(
        listeners,
        None,
        router,
        sockets,
        Protocol::Http,
        std::future::pending(),
    ));
    address
}

async fn read_until_closed(mut stream: TcpStream) -> (String, Duration) {
    let started = Instant::now();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    (response, started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed() {
    let address = spawn_server(10).await;
    for sent in ["", "GET / HTTP/1.1\r\nhost:", "GET / HTTP/1.1\r\nhost: x\r\n\r\n"] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        let (response, elapsed) = read_until_closed(stream).await;
        assert_eq!(response.ends_with("hello"), sent.ends_with("\r\n\r\n"), "{sent:?}: {response}");
        assert!((READ_TIMEOUT..2 * READ_TIMEOUT).contains(&elapsed), "{sent:?}: {elapsed:?}");
    }
}

#[tokio::test]
async fn idle_connection_is_evicted_for_new_connection() {
    let address = spawn_server(1).await;
    let idle = TcpStream::connect(address).await.unwrap();
    let mut next = TcpStream::connect(address).await.unwrap();
    next.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let (response, elapsed) = read_until_closed(next).await;
    assert!(response.ends_with("hello"), "{response}");
    assert!(elapsed + read_until_closed(idle).await.1 < READ_TIMEOUT / 2);
}

#[tokio::test]
async fn oversized_uri_and_headers_are_rejected() {
    let address = spawn_server(10).await;
    for (request, status) in [
        (format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(MAX_URI_BYTES)), b"HTTP/1.1 414"),
        (format!("{:a<1$}", "GET / HTTP/1.1\r\nx: ", MAX_HEADER_BYTES), b"HTTP/1.1 431"),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = [0; 12];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, status);
    }
}

#[tokio::test(start_paused = true)]
async fn connection_stays_open_when_handler_ignores_body() {
    let address = spawn_server(1).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let headers = b"POST /nothing HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\n\r\n";
    stream.write_all(headers).await.unwrap();
    // Delay the body until a server that reads only the headers would have responded.
    tokio::time::sleep(Duration::from_secs(1)).await;
    stream.write_all(b"body").await.unwrap();
    let mut response = [0; 12];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 404");
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let (response, _) = read_until_closed(stream).await;
    assert!(response.ends_with("hello"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn missing_body_times_out() {
    let address = spawn_server(1).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let headers = b"POST / HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 4\r\n\r\n";
    stream.write_all(headers).await.unwrap();
    let (response, elapsed) = read_until_closed(stream).await;
    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
    assert!(elapsed >= READ_TIMEOUT, "{elapsed:?}");
}

#[tokio::test]
async fn disconnect_cancels_the_request_in_progress() {
    let address = spawn_server(10).await;
    for pipelined in ["", "GET / HTTP/1.1\r\nhost: x\r\n\r\n"] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let requests = format!("GET /slow HTTP/1.1\r\nhost: x\r\n\r\n{pipelined}");
        stream.write_all(requests.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let closed = tokio::time::timeout(READ_TIMEOUT, read_until_closed(stream)).await;
        assert_eq!(closed.expect("the request is still running").0, "");
    }
}
