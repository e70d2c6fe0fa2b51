//! Tests of a node against peers that `Links` cannot act as: version 0.2.0, and attackers.

use bytes::Bytes;
use model::id::NodeId;
use tokio::io::copy_bidirectional;
use tokio::sync::mpsc;

use super::*;
use crate::handler::{DisconnectReason, Handler};
use crate::handshake::Credentials;
use crate::identity::Identity;
use crate::links::Links;
use crate::options::{DEFAULT_MAX_QUEUE_BYTES, Options};
use crate::responder::Responder;
use crate::secret::Secret;
use crate::shared::PeerState;
use crate::tls::Tls;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// With this transport and an unmarked nonce, the handshake is that of the golden messages.
const OLD_TRANSPORT: Transport = Transport::Plaintext(Encryption::Transition);
const OLD_NONCE: Nonce = [1; 32];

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

async fn start(name: &str, encryption: Encryption) -> Arc<Links> {
    let options = Options {
        identity: identity(name, String::new()),
        cluster: "test".into(),
        secret: Secret::new(b"secret"),
        listen: ([127, 0, 0, 1], 0).into(),
        peers: Vec::new(),
        silence_timeout: TEST_TIMEOUT,
        max_queue_bytes: DEFAULT_MAX_QUEUE_BYTES,
        encryption,
        tls: None,
    };
    Links::start(options, Arc::new(IgnoreEvents)).await.unwrap()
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

fn old_credentials(address: String) -> Credentials {
    let local = Arc::new(ProcessIdentity { identity: identity("old", address), instance: 1 });
    Credentials { secret: Secret::new(b"secret"), cluster: "test".into(), local }
}

/// Accepts a connection as version 0.2.0 does, which closes it unless it starts with the magic.
async fn accept_as_old_node(mut stream: TcpStream) -> Option<()> {
    let credentials = old_credentials(stream.local_addr().to_string());
    let mut acceptor = Acceptor::new(credentials, OLD_TRANSPORT, OLD_NONCE);
    let (mut input, mut out) = (BytesMut::new(), BytesMut::new());
    while acceptor.read(&mut input, &mut out).ok()?.is_none() {
        stream.write_all(&out.split()).await.ok()?;
        stream.read_buf(&mut input).await.ok().filter(|count| *count > 0)?;
    }
    acceptor.welcome(0, &mut out);
    stream.write_all(&out).await.ok()?;
    stream.read_to_end(&mut Vec::new()).await.ok().map(drop)
}

/// Dials `target` as a node of version 0.2.0 that listens on `address`.
async fn dial_as_old_node(
    address: &str,
    target: &str,
) -> Result<Authenticated, DialHandshakeError> {
    let stream = Box::new(TcpStream::connect(target).await?);
    let credentials = old_credentials(address.to_owned());
    let mut hello = BytesMut::new();
    let dialer = Dialer::new(credentials, OLD_TRANSPORT, None, 0, OLD_NONCE, &mut hello);
    handshake_outbound(dialer, hello, stream, OLD_TRANSPORT).await
}

/// Forwards the decrypted bytes of `near` to `target` over a new TLS session.
async fn forward_over_tls(mut near: Box<dyn Stream>, target: SocketAddr) -> Option<()> {
    let target = target.to_string();
    let far = TcpStream::connect(&target).await.ok()?;
    let (mut far, _) = Tls::anonymous(Encryption::Required).connect(far, &target).await.ok()?;
    copy_bidirectional(&mut near, &mut far).await.ok().map(drop)
}

#[tokio::test]
async fn node_in_transition_links_with_old_node_in_plaintext() {
    let node = start("a", Encryption::Transition).await;
    let old = listen(accept_as_old_node).await;
    let _inbound = dial_as_old_node(&old, &node.local_addr().to_string()).await.unwrap();
    assert!(!wait_for_peer(&node, |peer| peer.up.is_some()).await.is_encrypted);
}

#[tokio::test]
async fn node_that_requires_encryption_names_the_setting_to_old_node() {
    let setting = "cluster.encryption = \"transition\"";
    let node = start("a", Encryption::Required).await;
    let old = listen(accept_as_old_node).await;
    let error = dial_as_old_node(&old, &node.local_addr().to_string()).await.unwrap_err();
    assert!(error.to_string().contains(setting), "{error}");
    assert!(node.peers().is_empty());
    node.add_peer(&"old".into(), &old);
    wait_for_dial_error(&node, setting).await;
}

#[tokio::test]
async fn node_that_requires_encryption_never_dials_in_plaintext() {
    let node = start("a", Encryption::Required).await;
    let (sender, mut first_bytes) = mpsc::unbounded_channel();
    let address = listen(move |mut stream| {
        let sender = sender.clone();
        async move { sender.send(stream.read_u8().await.ok()?).ok() }
    });
    node.add_peer(&"b".into(), &address.await);
    for _ in 0..2 {
        assert_eq!(first_bytes.recv().await, Some(crate::tls::HANDSHAKE_RECORD));
    }
}

#[tokio::test]
async fn relay_that_terminates_tls_is_refused() {
    let (a, b) = (start("a", Encryption::Required).await, start("b", Encryption::Required).await);
    let target = b.local_addr();
    let relay = listen(move |stream| async move {
        let (near, _) = Tls::anonymous(Encryption::Required).accept(stream).await.ok()??;
        forward_over_tls(near, target).await
    });
    a.add_peer(&"b".into(), &relay.await);
    wait_for_dial_error(&a, "wrong secret").await;
    assert!(b.peers().is_empty());
}

#[tokio::test]
async fn relay_that_adds_tls_to_an_old_node_is_refused() {
    let node = start("a", Encryption::Required).await;
    let target = node.local_addr();
    let relay = listen(move |stream| forward_over_tls(Box::new(stream), target)).await;
    let error = dial_as_old_node("127.0.0.1:1", &relay).await.unwrap_err();
    assert!(error.to_string().contains("wrong secret"), "{error}");
}

#[tokio::test]
async fn relay_that_blocks_tls_cannot_downgrade_nodes_in_transition() {
    let a = start("a", Encryption::Transition).await;
    let b = start("b", Encryption::Transition).await;
    let target = b.local_addr();
    let relay = listen(move |mut near| async move {
        let first = near.read_u8().await.ok().filter(|first| *first == b'L')?;
        let mut far = TcpStream::connect(&target.to_string()).await.ok()?;
        far.write_u8(first).await.ok()?;
        copy_bidirectional(&mut near, &mut far).await.ok().map(drop)
    });
    a.add_peer(&"b".into(), &relay.await);
    wait_for_dial_error(&a, "both nodes support encryption").await;
    assert!(b.peers().is_empty());
}
