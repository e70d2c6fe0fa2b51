//! A test node that records handler events.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;
use peer::handler::{DisconnectReason, Handler};
use peer::identity::Identity;
use peer::links::Links;
use peer::options::{DEFAULT_MAX_QUEUE_BYTES, Options};
use peer::refusal::{Reason, Refusal};
use peer::responder::Responder;
use peer::secret::Secret;
use tokio::net::TcpSocket;
use tokio::sync::Notify;

/// Generous, because the host may be busy. Passing tests never wait this long.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A recorded handler call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    Up(Identity),
    Down(Identity, DisconnectReason),
    Messages(NodeId, u8, Vec<Bytes>),
    /// The responder is stored in `RecordingHandler::responders`.
    Request(NodeId, u8, Bytes),
}

/// Queues handler calls for tests to await.
#[derive(Default)]
pub(crate) struct RecordingHandler {
    events: Mutex<VecDeque<PeerEvent>>,
    pub(crate) responders: Mutex<VecDeque<Responder>>,
    pub(crate) refuse_with: Mutex<Option<&'static str>>,
    /// Refusals received from other nodes.
    pub(crate) refusals: Mutex<Vec<Reason>>,
    notify: Notify,
}

impl RecordingHandler {
    fn record(&self, event: PeerEvent) {
        self.events.lock().unwrap().push_back(event);
        self.notify.notify_one();
    }

    /// Waits for the next event.
    pub(crate) async fn next(&self) -> PeerEvent {
        let next = async {
            loop {
                if let Some(event) = self.events.lock().unwrap().pop_front() {
                    return event;
                }
                self.notify.notified().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, next).await.expect("timed out waiting for an event")
    }

    pub(crate) async fn expect_up(&self) -> Identity {
        match self.next().await {
            PeerEvent::Up(identity) => identity,
            other => panic!("expected up, got {other:?}"),
        }
    }

    pub(crate) async fn expect_down(&self) -> (Identity, DisconnectReason) {
        match self.next().await {
            PeerEvent::Down(identity, reason) => (identity, reason),
            other => panic!("expected down, got {other:?}"),
        }
    }

    pub(crate) async fn expect_request(&self) -> (Bytes, Responder) {
        match self.next().await {
            PeerEvent::Request(_, _, payload) => {
                (payload, self.responders.lock().unwrap().pop_front().unwrap())
            }
            other => panic!("expected a request, got {other:?}"),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.events.lock().unwrap().is_empty()
    }
}

impl Handler for RecordingHandler {
    fn admit(&self, _: &Identity) -> Result<(), Refusal> {
        let refuse_with = *self.refuse_with.lock().unwrap();
        refuse_with.map_or(Ok(()), |reason| Err(Refusal::new(Reason::NotAdmitted, reason)))
    }

    fn on_refused(&self, _: &str, refusal: &Refusal) {
        self.refusals.lock().unwrap().push(refusal.reason);
    }

    fn on_up(&self, peer: &Identity) {
        self.record(PeerEvent::Up(peer.clone()));
    }

    fn on_down(&self, peer: &Identity, reason: DisconnectReason) {
        self.record(PeerEvent::Down(peer.clone(), reason));
    }

    fn on_messages(&self, from: NodeId, channel: u8, messages: &mut Vec<Bytes>) {
        self.record(PeerEvent::Messages(from, channel, std::mem::take(messages)));
    }

    fn on_request(&self, from: NodeId, channel: u8, payload: Bytes, responder: Responder) {
        self.responders.lock().unwrap().push_back(responder);
        self.record(PeerEvent::Request(from, channel, payload));
    }

    fn on_panic(&self, error: String) {
        panic!("{error}");
    }
}

/// A bound port that refuses connections until a node listens on it.
pub(crate) struct ReservedPort(
    #[expect(dead_code, reason = "keeps the port bound")] TcpSocket,
    pub(crate) SocketAddr,
);

impl ReservedPort {
    pub(crate) fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        Self(socket, address)
    }
}

pub(crate) struct Node {
    pub(crate) links: Arc<Links>,
    pub(crate) handler: Arc<RecordingHandler>,
}

impl std::ops::Deref for Node {
    type Target = Links;

    fn deref(&self) -> &Links {
        &self.links
    }
}

pub(crate) fn options(name: &str, id: u64, boot: u64, port: &ReservedPort) -> Options {
    let identity = Identity {
        name: name.into(),
        id: NodeId(id),
        boot,
        address: String::new(),
        handshake_info: Bytes::from(format!("facts of {name}")),
    };
    Options {
        identity,
        cluster: "test".into(),
        secret: Secret::new(b"secret"),
        listen: port.1,
        peers: Vec::new(),
        silence_timeout: TEST_TIMEOUT,
        max_queue_bytes: DEFAULT_MAX_QUEUE_BYTES,
        tls: None,
    }
}

pub(crate) trait OptionsExt: Sized {
    fn with_peer(self, name: &str, address: SocketAddr) -> Self;
    fn with_silence_timeout(self, timeout: Duration) -> Self;
    async fn start(self) -> Node;
}

impl OptionsExt for Options {
    fn with_peer(mut self, name: &str, address: SocketAddr) -> Self {
        self.peers.push((name.into(), address.to_string()));
        self
    }

    fn with_silence_timeout(mut self, timeout: Duration) -> Self {
        self.silence_timeout = timeout;
        self
    }

    async fn start(self) -> Node {
        let handler = Arc::new(RecordingHandler::default());
        let links = Links::bind(self).await.unwrap();
        links.serve(Arc::clone(&handler) as Arc<dyn Handler>);
        Node { links, handler }
    }
}

/// Polls `condition` until it returns `Some`.
pub(crate) async fn wait_until<T>(mut condition: impl FnMut() -> Option<T>) -> T {
    let poll = async {
        loop {
            if let Some(found) = condition() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, poll).await.expect("timed out waiting for the condition")
}

/// Waits until the last dial error for peer `name` contains `expected`.
pub(crate) async fn wait_for_dial_error(node: &Node, name: &str, expected: &str) {
    wait_until(|| {
        let peers = node.peers();
        let error = peers.iter().find(|peer| &*peer.name == name)?.error.clone()?;
        error.contains(expected).then_some(())
    })
    .await;
}

/// Starts two nodes and waits for their link to come up.
pub(crate) async fn connected_nodes(configure: impl Fn(Options) -> Options) -> (Node, Node) {
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let a = configure(options("a", 1, 1, &port_a).with_peer("b", port_b.1)).start().await;
    let b = configure(options("b", 2, 1, &port_b).with_peer("a", port_a.1)).start().await;
    assert_eq!(a.handler.expect_up().await, *b.local_identity());
    assert_eq!(b.handler.expect_up().await, *a.local_identity());
    (a, b)
}
