//! Tests of a node against peers that `Links` cannot act as: older builds and attackers.

use bytes::Bytes;
use model::id::NodeId;
use tokio::io::copy_bidirectional;

use super::*;
use crate::handler::{DisconnectReason, Handler};
use crate::handshake::VERSION;
use crate::identity::Identity;
use crate::links::Links;
use crate::options::{DEFAULT_MAX_QUEUE_BYTES, Options};
use crate::responder::Responder;
use crate::secret::Secret;
use crate::shared::PeerState;
use crate::tls::Tls;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

struct IgnoreEvents;

impl Handler for IgnoreEvents {
    fn on_up(&self, _: &Identity) {}
    fn on_down(&self, _: &Identity, _: DisconnectReason) {}
    fn on_messages(&self, _: NodeId, _: u8, _: &mut Vec<Bytes>) {}
    fn on_request(&self, _: NodeId, _: u8, _: Bytes, _: Responder) {}
}

fn identity(name: &str, address: String) -> Identity {
    let id = NodeId(name.as_bytes()[0].into());
    Identity { name: name.into(), id, boot: 1, address, handshake_info: Bytes::new() }
}

async fn start(name: &str) -> Arc<Links> {
    let options = Options {
        identity: identity(name, String::new()),
        cluster: "test".into(),
        secret: Secret::new(b"secret"),
        listen: ([127, 0, 0, 1], 0).into(),
        peers: Vec::new(),
        silence_timeout: TEST_TIMEOUT,
        max_queue_bytes: DEFAULT_MAX_QUEUE_BYTES,
        tls: None,
    };
    let links = Links::bind(options).await.unwrap();
    links.serve(Arc::new(IgnoreEvents));
    links
}

async fn wait_for_peer(links: &Links, condition: impl Fn(&PeerState) -> bool) -> PeerState {
    let poll = async {
        loop {
            if let Some(peer) = links.peers().into_iter().find(&condition) {
                return peer;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, poll).await.unwrap_or_else(|_| panic!("{:?}", links.peers()))
}

async fn wait_for_dial_error(links: &Links, expected: &str) {
    let is_expected = |error: &str| error.contains(expected);
    wait_for_peer(links, |peer| peer.error.as_deref().is_some_and(is_expected)).await;
}

/// Runs `serve` for each connection to a new listener, and returns the listener's address.
async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> String
where
    F: Future<Output = Option<()>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(stream));
        }
    });
    address
}

/// Forwards the decrypted bytes of `near` to `target` over a new TLS session.
async fn forward_over_tls(mut near: Box<dyn Stream>, target: SocketAddr) -> Option<()> {
    let target = target.to_string();
    let far = TcpStream::connect(&target).await.ok()?;
    let (mut far, _) = Tls::anonymous().connect(far, &target).await.ok()?;
    copy_bidirectional(&mut near, &mut far).await.ok().map(drop)
}

#[tokio::test]
async fn node_with_an_older_protocol_is_refused_in_both_directions() {
    let advice = "Stop all nodes, and start them with the same version";
    let preamble = || [b"LEVRPEER".as_slice(), &(VERSION - 1).to_be_bytes()].concat();
    let node = start("a").await;

    let address = node.local_addr().to_string();
    let stream = TcpStream::connect(&address).await.unwrap();
    let (mut stream, _) = Tls::anonymous().connect(stream, &address).await.unwrap();
    stream.write_all(&preamble()).await.unwrap();
    stream.flush().await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    assert!(String::from_utf8_lossy(&response).contains(advice), "{response:?}");
    assert!(node.peers().is_empty());

    let old = listen(move |stream| async move {
        let (mut stream, _) = Tls::anonymous().accept(stream).await.ok()??;
        stream.write_all(&preamble()).await.ok()?;
        stream.flush().await.ok()?;
        stream.read_to_end(&mut Vec::new()).await.ok().map(drop)
    });
    node.add_peer(&"old".into(), &old.await);
    wait_for_dial_error(&node, advice).await;
}

#[tokio::test]
async fn relay_that_terminates_tls_is_refused() {
    let (a, b) = (start("a").await, start("b").await);
    let target = b.local_addr();
    let relay = listen(move |stream| async move {
        let (near, _) = Tls::anonymous().accept(stream).await.ok()??;
        forward_over_tls(near, target).await
    });
    a.add_peer(&"b".into(), &relay.await);
    wait_for_dial_error(&a, "wrong secret").await;
    assert!(b.peers().is_empty());
}
