//! Simulated network with one link session between any two nodes. Each direction of each link can
//! be cut independently.
//!
//! ```text
//!  both nodes up, no cut ─► session up, ends notified ─► crash, reset, or a long cut or pause
//!           ▲                                                          │
//!           └───────────── session down, ends notified ◄───────────────┘
//! ```
//!
//! Packets arrive in order within a session. A short cut only delays them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use queue_rpc::response::QueueResponse;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::node::Node;
use super::world::World;
use crate::quorum_queue::rng::Rng;

/// A session ends after this long without traffic.
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// A message between nodes.
#[derive(Debug)]
pub(super) enum Packet {
    /// A message between the nodes of a journal pair.
    Replication(Bytes),
    QueueCommands {
        queue: QueueId,
        batch: Bytes,
    },
    QueueResponse(Bytes),
}

impl Packet {
    /// Returns a type code and the size in bytes, for the trace.
    fn kind_and_size(&self) -> (u64, u64) {
        let (kind, bytes) = match self {
            Self::Replication(bytes) => (1, bytes.len()),
            Self::QueueCommands { batch, .. } => (2, batch.len()),
            Self::QueueResponse(bytes) => (3, bytes.len()),
        };
        (kind, bytes as u64)
    }
}

/// Packet delay settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct NetConfig {
    /// Percentage of packets that are delayed.
    pub(super) delayed_percent: u64,
    pub(super) max_delay_ms: u64,
}

/// State of all links.
#[derive(Debug)]
pub(super) struct Network {
    rng: Rng,
    config: NetConfig,
    endpoints: BTreeMap<(NodeId, NodeId), Endpoint>,
    /// Start time of each cut, keyed by `(from, to)`.
    cuts: BTreeMap<(NodeId, NodeId), Instant>,
    resets: BTreeSet<(NodeId, NodeId)>,
    sessions: u64,
}

/// One node's end of a link.
#[derive(Debug, Default)]
struct Endpoint {
    /// The session that this node considers established.
    session: Option<u64>,
    /// Whether the session still exists. The node learns of its end only later.
    alive: bool,
    sender: Option<mpsc::UnboundedSender<(Instant, Packet)>>,
    due: Option<Instant>,
}

impl Network {
    pub(super) fn new(rng: Rng, config: NetConfig) -> Self {
        Self {
            rng,
            config,
            endpoints: BTreeMap::new(),
            cuts: BTreeMap::new(),
            resets: BTreeSet::new(),
            sessions: 0,
        }
    }

    fn delay(&mut self) -> Duration {
        if self.rng.chance(self.config.delayed_percent) {
            self.rng.millis(1, self.config.max_delay_ms.max(1))
        } else {
            Duration::ZERO
        }
    }

    /// Returns the start of the oldest cut in either direction.
    fn cut_since(&self, a: NodeId, b: NodeId) -> Option<Instant> {
        let since = |from, to| self.cuts.get(&(from, to)).copied();
        since(a, b).into_iter().chain(since(b, a)).min()
    }
}

impl World {
    /// Cuts the path from one node to another.
    pub(super) fn cut(&self, from: NodeId, to: NodeId) {
        self.net.lock().cuts.entry((from, to)).or_insert_with(Instant::now);
        self.notify_changed();
    }

    pub(super) fn heal(&self, from: NodeId, to: NodeId) {
        self.net.lock().cuts.remove(&(from, to));
        self.notify_changed();
    }

    pub(super) fn heal_all(&self) {
        self.net.lock().cuts.clear();
        self.notify_changed();
    }

    /// Breaks a session although both nodes can reach each other.
    pub(super) fn reset(&self, a: NodeId, b: NodeId) {
        self.net.lock().resets.insert((a.min(b), a.max(b)));
        self.notify_changed();
    }

    /// Returns `true` unless the path is cut.
    pub(super) fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        !self.net.lock().cuts.contains_key(&(from, to))
    }

    /// Draws a random packet delay.
    pub(super) fn delay(&self, _from: NodeId, _to: NodeId) -> Duration {
        self.net.lock().delay()
    }

    /// Sends a packet. Returns `false` if the sender has no session; `true` does not guarantee
    /// delivery.
    pub(super) fn send(&self, from: NodeBoot, to: NodeId, packet: Packet) -> bool {
        if !self.is_alive(from) {
            return false;
        }
        let net = &mut *self.net.lock();
        let delay = net.delay();
        let Some(endpoint) = net.endpoints.get_mut(&(from.node, to)) else { return false };
        if endpoint.session.is_none() {
            return false;
        }
        if endpoint.alive
            && let Some(sender) = &endpoint.sender
        {
            let due = (Instant::now() + delay).max(endpoint.due.unwrap_or_else(Instant::now));
            endpoint.due = Some(due);
            drop(sender.send((due, packet)));
        }
        true
    }

    /// Returns when a cut or a pause stopped the traffic between two nodes.
    fn silent_since(&self, node_a: &Node, node_b: &Node) -> Option<Instant> {
        let cut = self.net.lock().cut_since(node_a.local.node, node_b.local.node);
        let paused = [node_a, node_b].into_iter().filter_map(Node::paused_since).min();
        cut.into_iter().chain(paused).min()
    }

    /// Establishes and ends the sessions between two nodes until the run ends.
    pub(super) async fn run_link(self: Arc<Self>, a: NodeId, b: NodeId, mut rng: Rng) {
        let mut changed = self.changed.subscribe();
        loop {
            let (node_a, node_b) = loop {
                if let (Some(node_a), Some(node_b)) = (self.node(a), self.node(b))
                    && self.silent_since(&node_a, &node_b).is_none()
                {
                    break (node_a, node_b);
                }
                if changed.changed().await.is_err() {
                    return;
                }
            };
            let connect_delay =
                if rng.chance(70) { rng.millis(0, 20) } else { rng.millis(20, 300) };
            tokio::time::sleep(connect_delay).await;
            let is_alive = |node: &Node| self.is_alive(node.local);
            if !is_alive(&node_a)
                || !is_alive(&node_b)
                || self.silent_since(&node_a, &node_b).is_some()
            {
                continue;
            }
            let session = {
                let net = &mut *self.net.lock();
                net.resets.remove(&(a, b));
                net.sessions += 1;
                net.sessions
            };
            for (from, to) in [(&node_a, &node_b), (&node_b, &node_a)] {
                let (sender, packets) = mpsc::unbounded_channel();
                let endpoint =
                    Endpoint { alive: true, sender: Some(sender), ..Endpoint::default() };
                self.net.lock().endpoints.insert((from.local.node, to.local.node), endpoint);
                let (from, to) = (from.local, Arc::clone(to));
                tokio::spawn(Arc::clone(&self).forward_packets(from, to, session, packets));
            }
            let (delay_a, delay_b) = (rng.millis(0, 3), rng.millis(0, 3));
            tokio::join!(
                self.notify_up(&node_a, node_b.local, session, delay_a),
                self.notify_up(&node_b, node_a.local, session, delay_b)
            );
            let (peer_crashed, is_silent) = loop {
                if !is_alive(&node_a) || !is_alive(&node_b) {
                    break (true, false);
                }
                if self.net.lock().resets.contains(&(a, b)) {
                    break (false, false);
                }
                match self.silent_since(&node_a, &node_b).map(|since| since + SESSION_TIMEOUT) {
                    Some(deadline) if deadline <= Instant::now() => break (false, true),
                    Some(deadline) => {
                        drop(tokio::time::timeout_at(deadline, changed.changed()).await);
                    }
                    None => {
                        if changed.changed().await.is_err() {
                            return;
                        }
                    }
                }
            };
            for key in [(a, b), (b, a)] {
                if let Some(endpoint) = self.net.lock().endpoints.get_mut(&key) {
                    endpoint.alive = false;
                    endpoint.sender = None;
                }
            }
            self.notify_changed();
            // A host that loses power does not close its connections, so the peer has to time out.
            let silent_crash = peer_crashed && rng.chance(30);
            let mut detection_delay = || match (silent_crash, is_silent) {
                (true, _) => rng.millis(1500, 2500),
                (_, true) => rng.millis(0, 500),
                _ => rng.millis(0, 40),
            };
            let (delay_a, delay_b) = (detection_delay(), detection_delay());
            tokio::join!(
                self.notify_down(&node_a, b, session, delay_a, silent_crash, peer_crashed),
                self.notify_down(&node_b, a, session, delay_b, silent_crash, peer_crashed)
            );
        }
    }

    async fn notify_up(
        self: &Arc<Self>,
        node: &Arc<Node>,
        peer: NodeBoot,
        session: u64,
        delay: Duration,
    ) {
        tokio::time::sleep(delay).await;
        self.wait_until_resumed(node).await;
        if !self.is_alive(node.local) {
            return;
        }
        if let Some(endpoint) = self.net.lock().endpoints.get_mut(&(node.local.node, peer.node)) {
            endpoint.session = Some(session);
        }
        self.trace(10, &[node.local.node.0, peer.node.0, session]);
        node.on_up(peer);
        self.notify_changed();
    }

    async fn notify_down(
        self: &Arc<Self>,
        node: &Arc<Node>,
        peer: NodeId,
        session: u64,
        delay: Duration,
        silent_crash: bool,
        peer_crashed: bool,
    ) {
        let (deadline, mut changed) = (Instant::now() + delay, self.changed.subscribe());
        // A restarted peer reconnects, which reveals the crash before the timeout.
        while Instant::now() < deadline && !(silent_crash && self.node(peer).is_some()) {
            drop(tokio::time::timeout_at(deadline, changed.changed()).await);
        }
        self.wait_until_resumed(node).await;
        if let Some(endpoint) = self.net.lock().endpoints.get_mut(&(node.local.node, peer)) {
            endpoint.session = None;
        }
        if self.is_alive(node.local) {
            self.trace(11, &[node.local.node.0, peer.0, session]);
            node.on_down(peer, peer_crashed);
        }
    }

    /// Waits until a paused node resumes or crashes.
    async fn wait_until_resumed(&self, node: &Node) {
        let mut changed = self.changed.subscribe();
        while node.process.is_paused() && self.is_alive(node.local) {
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Delivers the packets of one direction of a session.
    async fn forward_packets(
        self: Arc<Self>,
        from: NodeBoot,
        to: Arc<Node>,
        session: u64,
        mut packets: mpsc::UnboundedReceiver<(Instant, Packet)>,
    ) {
        let mut changed = self.changed.subscribe();
        while let Some((due, packet)) = packets.recv().await {
            tokio::time::sleep_until(due).await;
            loop {
                let (is_cut, alive, up) = {
                    let net = self.net.lock();
                    let endpoint = net.endpoints.get(&(to.local.node, from.node));
                    let alive = endpoint.is_some_and(|endpoint| endpoint.alive);
                    let up = endpoint.is_some_and(|endpoint| endpoint.session == Some(session));
                    (net.cuts.contains_key(&(from.node, to.local.node)), alive, up)
                };
                if !alive || !self.is_alive(to.local) {
                    return;
                }
                if !is_cut && up && !to.process.is_paused() {
                    break;
                }
                if changed.changed().await.is_err() {
                    return;
                }
            }
            let (kind, bytes) = packet.kind_and_size();
            self.trace(12, &[from.node.0, to.local.node.0, kind, bytes]);
            match packet {
                Packet::Replication(message) => to.pairs.on_frame(from.node, message),
                Packet::QueueCommands { queue, batch } => to.on_queue_commands(queue, batch),
                Packet::QueueResponse(bytes) => {
                    to.on_queue_response(
                        QueueResponse::decode(bytes).expect("encoded response is valid"),
                    );
                }
            }
        }
    }
}
