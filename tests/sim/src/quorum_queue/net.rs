//! Simulated network with one link session between any two nodes. Each direction of each link can
//! be cut independently.
//!
//! ```text
//!  no session ─► both paths open ─► up, each end notified separately ─► long cut, crash or reset
//!       ▲                                                                         │
//!       └── down, each end notified separately ◄── packets are dropped ◄──────────┘
//! ```
//!
//! Packets arrive in order within a session, and a short cut only delays them. On an idle link a
//! packet may be delivered before `send` returns, which models a receiver that runs before the
//! sender's next step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use queue_quorum::queue::QuorumEvent;
use queue_rpc::client::Leader;
use queue_rpc::response::QueueResponse;
use queue_shard::command::{Batch, Command, QueueOp};
use raft::api::{BoxedFuture, NotConnected, RequestError, Transport};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::node::DisconnectReason;
use super::rng::Rng;
use super::world::World;

/// A session ends once either direction has been cut for this long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// A message between nodes.
#[derive(Debug)]
pub(super) enum Packet {
    Raft(Bytes),
    Request { request_id: u64, bytes: Bytes },
    Response { request_id: u64, reply: Option<Bytes> },
    QueueCommands { queue: QueueId, batch: Bytes },
    QueueResponse(Bytes),
    LeaderAnnouncement { queue: QueueId, leader: Leader },
}

impl Packet {
    /// Returns a type code and the size, for the trace. The payload is left out because it contains
    /// process-wide counters that differ between runs.
    fn kind_and_size(&self) -> (u64, u64) {
        let (kind, bytes) = match self {
            Self::Raft(bytes) => (1, bytes.len()),
            Self::Request { bytes, .. } => (2, bytes.len()),
            Self::Response { reply, .. } => (3, reply.as_ref().map_or(0, Bytes::len)),
            Self::QueueCommands { batch, .. } => (4, batch.len()),
            Self::QueueResponse(bytes) => (5, bytes.len()),
            Self::LeaderAnnouncement { leader, .. } => (6, leader.term as usize),
        };
        (kind, bytes as u64)
    }
}

/// State of all links.
#[derive(Debug)]
pub(super) struct Network {
    rng: Rng,
    pub(super) config: NetConfig,
    endpoints: BTreeMap<(NodeId, NodeId), Endpoint>,
    /// Start time of each cut, keyed by `(from, to)`.
    cuts: BTreeMap<(NodeId, NodeId), Instant>,
    /// Sessions to end immediately, without a cut.
    resets: BTreeSet<(NodeId, NodeId)>,
    sessions: u64,
    requests: u64,
}

/// Packet delay and link capacity settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct NetConfig {
    /// Percentage of packets that are delayed.
    pub(super) delayed_percent: u64,
    pub(super) max_delay_ms: u64,
    /// Delivers undelayed packets within the call to `send`.
    pub(super) inline_delivery: bool,
    /// Number of packets in flight at which a link is full.
    pub(super) link_capacity: usize,
}

/// One node's end of a link.
#[derive(Debug, Default)]
struct Endpoint {
    /// The session that this node considers established.
    session: Option<u64>,
    /// Whether the session still exists. The node learns of its end only later.
    alive: bool,
    channel: Option<(Channel, mpsc::UnboundedSender<(Instant, Packet)>)>,
    due: Option<Instant>,
    pending_requests: BTreeMap<u64, oneshot::Sender<Option<Bytes>>>,
}

/// One direction of a session.
#[derive(Debug, Clone)]
struct Channel {
    from: NodeBoot,
    to: NodeBoot,
    session: u64,
    /// Packets sent but not yet delivered.
    in_flight: Arc<AtomicUsize>,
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
            requests: 0,
        }
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cuts.contains_key(&(from, to))
    }

    /// Returns whether a packet can be delivered now, or `None` if the session has ended.
    fn can_deliver(&self, channel: &Channel) -> Option<bool> {
        let endpoint = self
            .endpoints
            .get(&(channel.to.node, channel.from.node))
            .filter(|endpoint| endpoint.alive)?;
        let is_up = endpoint.session == Some(channel.session);
        Some(is_up && !self.is_cut(channel.from.node, channel.to.node))
    }

    fn has_capacity(&self, from: NodeId, to: NodeId) -> bool {
        let channel =
            self.endpoints.get(&(from, to)).and_then(|endpoint| endpoint.channel.as_ref());
        channel.is_none_or(|(channel, _)| {
            channel.in_flight.load(Ordering::Relaxed) < self.config.link_capacity
        })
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
        self.changed.send_modify(|changes| *changes += 1);
    }

    pub(super) fn heal(&self, from: NodeId, to: NodeId) {
        self.net.lock().cuts.remove(&(from, to));
        self.changed.send_modify(|changes| *changes += 1);
    }

    pub(super) fn heal_all(&self) {
        self.net.lock().cuts.clear();
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Breaks a session although both nodes can reach each other.
    pub(super) fn reset(&self, a: NodeId, b: NodeId) {
        self.net.lock().resets.insert((a.min(b), a.max(b)));
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Sends a packet. Returns `false` if the sender has no session; `true` does not guarantee
    /// delivery.
    pub(super) fn send(self: &Arc<Self>, from: NodeBoot, to: NodeId, packet: Packet) -> bool {
        if !self.is_alive(from) {
            return false;
        }
        let mut guard = self.net.lock();
        let net = &mut *guard;
        let delay = if net.rng.chance(net.config.delayed_percent) {
            net.rng.millis(1, net.config.max_delay_ms.max(1))
        } else {
            Duration::ZERO
        };
        let Some(endpoint) = net.endpoints.get_mut(&(from.node, to)) else { return false };
        if endpoint.session.is_none() {
            return false;
        }
        let Some((channel, packets)) = endpoint.channel.clone().filter(|_| endpoint.alive) else {
            return true;
        };
        let due = (Instant::now() + delay).max(endpoint.due.unwrap_or_else(Instant::now));
        endpoint.due = Some(due);
        let is_first = channel.in_flight.fetch_add(1, Ordering::Relaxed) == 0;
        let is_inline = net.config.inline_delivery && is_first && delay.is_zero();
        if is_inline && net.can_deliver(&channel) == Some(true) && self.is_alive(channel.to) {
            drop(guard);
            self.deliver(&channel, packet);
        } else {
            drop(packets.send((due, packet)));
        }
        true
    }

    /// Establishes and ends the sessions between two nodes until the run ends.
    pub(super) async fn run_link(self: Arc<Self>, a: NodeId, b: NodeId, mut rng: Rng) {
        let mut changed = self.changed.subscribe();
        loop {
            // Wait until both nodes are up and neither direction is cut.
            let (node_a, node_b) = loop {
                let endpoints = (self.node(a), self.node(b));
                if let (Some(node_a), Some(node_b)) = endpoints
                    && self.net.lock().cut_since(a, b).is_none()
                {
                    break (node_a.local, node_b.local);
                }
                if changed.changed().await.is_err() {
                    return;
                }
            };
            let connect_delay =
                if rng.chance(70) { rng.millis(0, 20) } else { rng.millis(20, 300) };
            tokio::time::sleep(connect_delay).await;
            let is_alive = |local| self.is_alive(local);
            if !is_alive(node_a) || !is_alive(node_b) || self.net.lock().cut_since(a, b).is_some() {
                continue;
            }
            let session = {
                let net = &mut *self.net.lock();
                net.resets.remove(&(a, b));
                net.sessions += 1;
                net.sessions
            };
            for (from, to) in [(node_a, node_b), (node_b, node_a)] {
                let (sender, packets) = mpsc::unbounded_channel();
                let channel = Channel { from, to, session, in_flight: Arc::default() };
                let mut net = self.net.lock();
                let endpoint = net.endpoints.entry((from.node, to.node)).or_default();
                *endpoint = Endpoint {
                    alive: true,
                    channel: Some((channel.clone(), sender)),
                    ..Endpoint::default()
                };
                drop(net);
                tokio::spawn(Arc::clone(&self).forward_packets(channel, packets));
            }
            let notify_up = |local: NodeBoot, peer: NodeBoot, delay| {
                let world = Arc::clone(&self);
                async move {
                    tokio::time::sleep(delay).await;
                    if world.is_alive(local) {
                        let mut net = world.net.lock();
                        if let Some(endpoint) = net.endpoints.get_mut(&(local.node, peer.node)) {
                            endpoint.session = Some(session);
                        }
                        drop(net);
                        world.trace(10, &[local.node.0, peer.node.0, session]);
                        if let Some(node) = world.node(local.node) {
                            node.on_up(peer);
                        }
                        world.changed.send_modify(|changes| *changes += 1);
                    }
                }
            };
            let (delay_a, delay_b) = (rng.millis(0, 3), rng.millis(0, 3));
            tokio::join!(notify_up(node_a, node_b, delay_a), notify_up(node_b, node_a, delay_b));
            // Wait for the session to end.
            let reason = loop {
                if !is_alive(node_a) || !is_alive(node_b) {
                    break DisconnectReason::Refused;
                }
                let (since, reset) = {
                    let net = self.net.lock();
                    (net.cut_since(a, b), net.resets.contains(&(a, b)))
                };
                if reset {
                    break DisconnectReason::Reset;
                }
                match since.map(|since| since + SESSION_TIMEOUT) {
                    Some(deadline) if deadline <= Instant::now() => {
                        break DisconnectReason::TimedOut;
                    }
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
            // A host that loses power does not close its connections, so the peer has to time out.
            let silent = reason == DisconnectReason::Refused && rng.chance(30);
            let reason = if silent { DisconnectReason::TimedOut } else { reason };
            for (from, to) in [(a, b), (b, a)] {
                if let Some(endpoint) = self.net.lock().endpoints.get_mut(&(from, to)) {
                    endpoint.alive = false;
                    endpoint.channel = None;
                }
            }
            self.capacity_freed.notify_waiters();
            self.changed.send_modify(|changes| *changes += 1);
            let mut detection_delay = || match (silent, reason) {
                (true, _) => rng.millis(1500, 2500),
                (_, DisconnectReason::TimedOut) => rng.millis(0, 500),
                _ => rng.millis(0, 40),
            };
            let notify_down = |local: NodeBoot, peer: NodeId, delay: Duration| {
                let (world, mut changed) = (Arc::clone(&self), self.changed.subscribe());
                async move {
                    let deadline = Instant::now() + delay;
                    // A restarted peer reconnects, which reveals the crash before the timeout.
                    let has_restarted = || silent && world.node(peer).is_some();
                    while Instant::now() < deadline && !has_restarted() {
                        drop(tokio::time::timeout_at(deadline, changed.changed()).await);
                    }
                    let reason = if has_restarted() { DisconnectReason::Refused } else { reason };
                    let pending_requests = {
                        let mut net = world.net.lock();
                        let Some(endpoint) = net.endpoints.get_mut(&(local.node, peer)) else {
                            return;
                        };
                        endpoint.session = None;
                        std::mem::take(&mut endpoint.pending_requests)
                    };
                    drop(pending_requests);
                    if world.is_alive(local)
                        && let Some(node) = world.node(local.node)
                    {
                        world.trace(11, &[local.node.0, peer.0, session]);
                        node.on_down(peer, reason);
                    }
                }
            };
            let (delay_a, delay_b) = (detection_delay(), detection_delay());
            tokio::join!(notify_down(node_a, b, delay_a), notify_down(node_b, a, delay_b));
        }
    }

    /// Delivers the packets of one direction of a session.
    async fn forward_packets(
        self: Arc<Self>,
        channel: Channel,
        mut packets: mpsc::UnboundedReceiver<(Instant, Packet)>,
    ) {
        let mut changed = self.changed.subscribe();
        while let Some((due, packet)) = packets.recv().await {
            tokio::time::sleep_until(due).await;
            loop {
                let can_deliver = self.net.lock().can_deliver(&channel);
                match can_deliver.filter(|_| self.is_alive(channel.to)) {
                    None => return,
                    Some(true) => break,
                    Some(false) => {}
                }
                if changed.changed().await.is_err() {
                    return;
                }
            }
            self.deliver(&channel, packet);
        }
    }

    /// Delivers a packet. The packet counts as in flight during dispatch, so nested sends on the
    /// same channel queue behind it.
    fn deliver(self: &Arc<Self>, channel: &Channel, packet: Packet) {
        self.dispatch(channel.from, channel.to, packet);
        channel.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.capacity_freed.notify_waiters();
    }

    fn dispatch(self: &Arc<Self>, from: NodeBoot, to: NodeBoot, packet: Packet) {
        let Some(node) = self.node(to.node) else { return };
        let (kind, bytes) = packet.kind_and_size();
        self.trace(12, &[from.node.0, to.node.0, kind, bytes]);
        let post = |command: Command| {
            let Command::Queue(queue, _) = command else { panic!("expected a queue command") };
            node.shards.post(queue, Batch::single(command));
        };
        match packet {
            Packet::Raft(bytes) => node.host.on_messages(from.node, &mut vec![bytes]),
            Packet::Request { request_id, bytes } => {
                let mut reply =
                    SimResponder { world: Arc::clone(self), from: to, to: from.node, request_id };
                let reply = Box::new(move |response| reply.send(response));
                node.host.on_request(from.node, bytes, reply);
            }
            Packet::Response { request_id, reply } => {
                let mut net = self.net.lock();
                let endpoint = net.endpoints.get_mut(&(to.node, from.node));
                let reply_tx =
                    endpoint.and_then(|endpoint| endpoint.pending_requests.remove(&request_id));
                drop(net);
                if let Some(reply_tx) = reply_tx {
                    drop(reply_tx.send(reply));
                }
            }
            Packet::QueueCommands { queue, batch } => {
                post(Command::Queue(queue, QueueOp::RemoteCommands { batch }));
            }
            Packet::QueueResponse(bytes) => {
                let response = QueueResponse::decode(bytes).expect("encoded response is valid");
                post(Command::internal(response.queue, response));
            }
            Packet::LeaderAnnouncement { queue, leader } => {
                node.on_announcement(queue, leader);
                post(Command::internal(queue, QuorumEvent::LeaderAnnounced { leader }));
            }
        }
    }
}

/// Replies to a request. Dropping the responder without replying refuses the request.
struct SimResponder {
    world: Arc<World>,
    from: NodeBoot,
    to: NodeId,
    request_id: u64,
}

impl SimResponder {
    fn send(&mut self, reply: Bytes) {
        let request_id = std::mem::take(&mut self.request_id);
        self.world.send(self.from, self.to, Packet::Response { request_id, reply: Some(reply) });
    }
}

impl Drop for SimResponder {
    fn drop(&mut self) {
        if self.request_id > 0 {
            let packet = Packet::Response { request_id: self.request_id, reply: None };
            self.world.send(self.from, self.to, packet);
        }
    }
}

/// Raft transport over the simulated network.
pub(super) struct SimTransport {
    pub(super) local: NodeBoot,
    pub(super) world: std::sync::Weak<World>,
}

impl Transport for SimTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        let world = self.world.upgrade().ok_or(NotConnected)?;
        world.send(self.local, to, Packet::Raft(payload)).then_some(()).ok_or(NotConnected)
    }

    fn has_capacity(&self, to: NodeId) -> bool {
        self.world.upgrade().is_none_or(|world| world.net.lock().has_capacity(self.local.node, to))
    }

    fn wait_for_capacity(&self, to: NodeId) -> BoxedFuture<()> {
        let (local, world) = (self.local, self.world.clone());
        Box::pin(async move {
            let Some(world) = world.upgrade() else { return };
            while !world.net.lock().has_capacity(local.node, to) {
                world.capacity_freed.notified().await;
            }
        })
    }

    fn request(
        &self,
        to: NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        let (local, world, capacity) = (self.local, self.world.clone(), self.wait_for_capacity(to));
        let exchange = async move {
            capacity.await;
            let reply_rx = {
                let world = world.upgrade().ok_or(RequestError::NotConnected)?;
                let (reply, reply_rx) = oneshot::channel();
                let request_id = {
                    let net = &mut *world.net.lock();
                    net.requests += 1;
                    let endpoint = net.endpoints.get_mut(&(local.node, to));
                    let endpoint = endpoint.filter(|endpoint| endpoint.session.is_some());
                    let endpoint = endpoint.ok_or(RequestError::NotConnected)?;
                    endpoint.pending_requests.insert(net.requests, reply);
                    net.requests
                };
                if !world.send(local, to, Packet::Request { request_id, bytes: payload }) {
                    return Err(RequestError::NotConnected);
                }
                reply_rx
            };
            match reply_rx.await {
                Ok(Some(bytes)) => Ok(bytes),
                Ok(None) => Err(RequestError::Refused("dropped".into())),
                Err(_) => Err(RequestError::NotConnected),
            }
        };
        Box::pin(async move {
            tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(RequestError::TimedOut))
        })
    }
}
