//! Link establishment, refusals and failure detection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::id::NodeId;
use peer::handler::DisconnectReason;
use peer::links::RequestError;
use peer::outbox::SendError;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::node::{
    OptionsExt, ReservedPort, TEST_TIMEOUT, connected_nodes, options, wait_for_dial_error,
};
use crate::proxy::Proxy;

#[tokio::test]
async fn link_comes_up_when_peer_starts_later() {
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let a = options("a", 1, 7, &port_a).with_peer("b", port_b.1).start().await;
    wait_for_dial_error(&a, "b", "refused").await;
    assert!(a.handler.is_empty());
    let b = options("b", 2, 1, &port_b).with_peer("a", port_a.1).start().await;
    let up = b.handler.expect_up().await;
    assert_eq!(up, *a.local_identity());
    assert_eq!((up.boot, &*up.handshake_info), (7, &b"facts of a"[..]));
    assert_eq!(a.handler.expect_up().await, *b.local_identity());
    assert_eq!(a.peers()[0].up.as_ref(), Some(b.local_identity()));
    assert_eq!(a.peers()[0].error, None);
}

#[tokio::test]
async fn unknown_node_becomes_peer_by_dialing() {
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let a = options("a", 1, 1, &port_a).start().await;
    let b = options("b", 2, 1, &port_b).with_peer("a", port_a.1).start().await;
    assert_eq!(a.handler.expect_up().await, *b.local_identity());
    assert_eq!(b.handler.expect_up().await, *a.local_identity());
    let state = a.peers().remove(0);
    assert_eq!((state.address, state.advertised), (None, Some(port_b.1.to_string())));
}

#[tokio::test]
async fn invalid_peers_are_refused_with_reason() {
    let (port_a, port_b, port_c) = (ReservedPort::new(), ReservedPort::new(), ReservedPort::new());
    let a = options("a", 1, 1, &port_a).start().await;
    let options_b = || options("b", 2, 5, &port_b).with_peer("a", port_a.1);

    let mut wrong = options_b();
    wrong.secret = peer::secret::Secret::new(b"guess");
    let b = wrong.start().await;
    wait_for_dial_error(&b, "a", "wrong secret").await;
    b.stop().await;

    let mut wrong = options_b();
    wrong.cluster = "other".into();
    let b = wrong.start().await;
    wait_for_dial_error(&b, "a", "other cluster: dialed as \"other\"; compare cluster.name").await;
    b.stop().await;

    let b = options("b", 2, 5, &port_b).with_peer("c", port_a.1).start().await;
    wait_for_dial_error(&b, "c", "wrong name: expected node \"c\", reached \"a\"").await;
    b.stop().await;

    let b = options("b", 2, 5, &port_b).with_peer("c", port_b.1).start().await;
    wait_for_dial_error(&b, "c", "node dialed itself").await;
    b.stop().await;

    *a.handler.refuse_with.lock().unwrap() = Some("it was forgotten");
    let b = options_b().start().await;
    wait_for_dial_error(&b, "a", "not admitted: it was forgotten").await;
    b.stop().await;
    assert!(a.handler.is_empty() && b.handler.is_empty());
    *a.handler.refuse_with.lock().unwrap() = None;

    // Connect a valid peer, then nodes whose identities conflict.
    let b = options_b().start().await;
    assert_eq!(a.handler.expect_up().await, *b.local_identity());
    let other = |name, id, boot| options(name, id, boot, &port_c).with_peer("a", port_a.1);
    for (wrong, expected) in [
        (other("b", 3, 5), "name already connected with another node id"),
        (other("b", 2, 5), "duplicate identity"),
        (other("b", 2, 4), "boot 4 is older than connected boot 5"),
        (other("c", 2, 5), "connected under the name \"b\""),
        (other("c", 1, 5), "duplicate identity"),
        (other("a", 3, 5).with_peer("x", port_a.1), "\"a\" belongs to node 0000000000000001"),
    ] {
        let name = if &*wrong.identity.name == "a" { "x" } else { "a" };
        let c = wrong.start().await;
        wait_for_dial_error(&c, name, expected).await;
        assert!(c.handler.is_empty());
        assert!(
            !c.handler.refusals.lock().unwrap().is_empty(),
            "handler was not notified: {expected}"
        );
        c.stop().await;
    }
    assert!(a.handler.is_empty());
}

#[tokio::test]
async fn stopped_peer_is_down_immediately_and_up_after_restart() {
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let a = options("a", 1, 1, &port_a).with_peer("b", port_b.1).start().await;
    let b = options("b", 2, 1, &port_b).with_peer("a", port_a.1).start().await;
    a.handler.expect_up().await;
    let request = a.send_request(NodeId(2), 1, Bytes::new()).unwrap();
    b.handler.expect_up().await;
    let (_, responder) = b.handler.expect_request().await;
    let waiting = tokio::spawn({
        let links = Arc::clone(&a.links);
        async move { links.request(NodeId(2), 1, Bytes::new(), TEST_TIMEOUT).await }
    });
    let (_, late) = b.handler.expect_request().await;
    b.stop().await;
    // `silence_timeout` equals the test timeout, so it cannot be what detects the stop.
    let start = Instant::now();
    assert_eq!(request.await, Err(RequestError::Lost));
    assert_eq!(waiting.await.unwrap(), Err(RequestError::Lost));
    assert_eq!(
        a.handler.expect_down().await,
        (b.local_identity().clone(), DisconnectReason::Refused)
    );
    assert!(start.elapsed() < TEST_TIMEOUT / 2);
    late.send(Bytes::new());
    drop(responder);
    assert_eq!(a.send(NodeId(2), 1, Bytes::new()), Err(SendError::NotConnected));
    a.wait_for_capacity(NodeId(2), 1).await;
    let refused = a.request(NodeId(2), 1, Bytes::new(), TEST_TIMEOUT).await;
    assert_eq!(refused, Err(SendError::NotConnected.into()));
    assert_eq!(a.peers()[0].up, None);

    let restarted = options("b", 2, 2, &port_b).with_peer("a", port_a.1).start().await;
    assert_eq!(a.handler.expect_up().await.boot, 2);
    restarted.handler.expect_up().await;
    restarted.stop().await;
    assert_eq!(
        a.handler.expect_down().await,
        (restarted.local_identity().clone(), DisconnectReason::Refused)
    );

    // A new incarnation with the same name.
    let wiped = options("b", 3, 1, &port_b).with_peer("a", port_a.1).start().await;
    assert_eq!(a.handler.expect_up().await, *wiped.local_identity());
    assert_eq!(a.send(NodeId(2), 1, Bytes::new()), Err(SendError::NotConnected));
    assert_eq!(a.send(NodeId(3), 1, Bytes::new()), Ok(()));
}

#[tokio::test]
async fn silent_peer_times_out_and_recovers() {
    let timeout = Duration::from_millis(400);
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let (to_a, to_b) = (Proxy::new(port_a.1).await, Proxy::new(port_b.1).await);
    let advertise = |mut options: peer::options::Options, proxy: &Proxy| {
        options.identity.address = proxy.address.to_string();
        options.with_silence_timeout(timeout)
    };
    let a =
        advertise(options("a", 1, 1, &port_a), &to_a).with_peer("b", to_b.address).start().await;
    let b =
        advertise(options("b", 2, 1, &port_b), &to_b).with_peer("a", to_a.address).start().await;
    a.handler.expect_up().await;
    b.handler.expect_up().await;
    let request = a.send_request(NodeId(2), 1, Bytes::new()).unwrap();
    let _responder = b.handler.expect_request().await;
    let start = Instant::now();
    to_a.pause(true);
    to_b.pause(true);
    assert_eq!(request.await, Err(RequestError::Lost));
    assert_eq!(
        a.handler.expect_down().await,
        (b.local_identity().clone(), DisconnectReason::TimedOut)
    );
    assert!(start.elapsed() >= timeout / 2, "{:?}", start.elapsed());
    let (_, reason) = b.handler.expect_down().await;
    assert!(
        matches!(reason, DisconnectReason::TimedOut | DisconnectReason::Unreachable),
        "{reason}"
    );
    wait_for_dial_error(&a, "b", "no response within 400ms").await;
    to_a.pause(false);
    to_b.pause(false);
    assert_eq!(a.handler.expect_up().await, *b.local_identity());
    assert_eq!(b.handler.expect_up().await, *a.local_identity());

    // Stalling one connection takes the link down on both sides.
    to_b.pause(true);
    for node in [&a, &b] {
        let (_, reason) = node.handler.expect_down().await;
        assert!(
            matches!(reason, DisconnectReason::TimedOut | DisconnectReason::Unreachable),
            "{reason}"
        );
    }
    to_b.pause(false);
    a.handler.expect_up().await;
    b.handler.expect_up().await;
}

#[tokio::test]
async fn broken_connection_reports_reset_on_both_sides() {
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let to_b = Proxy::new(port_b.1).await;
    let a = options("a", 1, 1, &port_a).with_peer("b", to_b.address).start().await;
    let mut b = options("b", 2, 1, &port_b);
    b.identity.address = to_b.address.to_string();
    let b = b.with_peer("a", port_a.1).start().await;
    a.handler.expect_up().await;
    b.handler.expect_up().await;
    for _ in 0..20 {
        let request = a.send_request(NodeId(2), 1, Bytes::new()).unwrap();
        let _responder = b.handler.expect_request().await;
        to_b.disconnect_all();
        assert_eq!(request.await, Err(RequestError::Lost));
        assert_eq!(
            a.handler.expect_down().await,
            (b.local_identity().clone(), DisconnectReason::Reset)
        );
        assert_eq!(
            b.handler.expect_down().await,
            (a.local_identity().clone(), DisconnectReason::Reset)
        );
        a.handler.expect_up().await;
        b.handler.expect_up().await;
    }
}

#[tokio::test]
async fn unresponsive_listener_is_never_up() {
    let port = ReservedPort::new();
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let a = options("a", 1, 1, &port)
        .with_silence_timeout(Duration::from_millis(100))
        .with_peer("mute", mute.local_addr().unwrap())
        .start()
        .await;
    wait_for_dial_error(&a, "mute", "no response within 100ms").await;
    assert!(a.handler.is_empty());
    // The node closes each timed-out connection and redials.
    for _ in 0..2 {
        let (mut stream, _) = mute.accept().await.unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        assert_eq!(received.first(), Some(&0x16), "expected a TLS handshake record");
    }
}

#[tokio::test]
async fn unauthenticated_clients_are_closed_without_affecting_link() {
    let (a, b) = connected_nodes(|options| options).await;
    let mut client = TcpStream::connect(a.local_addr()).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut received = Vec::new();
    client.read_to_end(&mut received).await.unwrap();
    assert_eq!(received.first(), Some(&0x15), "expected a TLS alert record");
    // Exceed the limit on pending handshakes with idle connections.
    let mut clients = Vec::new();
    for _ in 0..70 {
        clients.push(TcpStream::connect(a.local_addr()).await.unwrap());
    }
    // The oldest connections are evicted, while the newest stays open.
    assert_eq!(clients[0].read(&mut [0]).await.unwrap(), 0);
    assert_eq!(clients[69].try_read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    for mut client in clients {
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received.is_empty());
    }
    assert_eq!(a.send(NodeId(2), 1, Bytes::new()), Ok(()));
    b.handler.next().await;
    assert!(a.handler.is_empty() && b.handler.is_empty());
}

#[tokio::test]
async fn removed_peer_is_down_until_added_again() {
    let (a, b) = connected_nodes(|options| options).await;
    *a.handler.refuse_with.lock().unwrap() = Some("removed");
    a.remove_peer("b");
    assert_eq!(
        a.handler.expect_down().await,
        (b.local_identity().clone(), DisconnectReason::Removed)
    );
    assert_eq!(
        b.handler.expect_down().await,
        (a.local_identity().clone(), DisconnectReason::Unreachable)
    );
    wait_for_dial_error(&b, "a", "not admitted: removed").await;
    assert!(a.peers().is_empty());
    *a.handler.refuse_with.lock().unwrap() = None;
    let add_again = || a.add_peer(&"b".into(), &b.local_addr().to_string());
    add_again();
    a.handler.expect_up().await;
    b.handler.expect_up().await;
    // The old task reports down before the new task reports up.
    for _ in 0..10 {
        a.remove_peer("b");
        add_again();
        assert_eq!(
            a.handler.expect_down().await,
            (b.local_identity().clone(), DisconnectReason::Removed)
        );
        assert_eq!(a.handler.expect_up().await, *b.local_identity());
        assert_eq!(b.handler.expect_down().await.0, *a.local_identity());
        assert_eq!(b.handler.expect_up().await, *a.local_identity());
    }
}
