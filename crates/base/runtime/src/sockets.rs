//! Accepts connections within the node's budgets for file descriptors and handshake memory.
//!
//! Every accepted socket holds a [`Permit`]. Until it authenticates it can be evicted: when a
//! budget is exhausted, the source address with the most unauthenticated connections loses its
//! oldest one.
//!
//! [`transport`] sets up accepted connections, using [`proxy`] and the certificates that [`tls`]
//! loads. [`control`] is the Unix socket for local administration, which is outside the budgets.

pub mod control;
pub mod proxy;
pub mod tls;
pub mod transport;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::memory::{MemoryBudget, Pool, Reservation};
use crate::net::{TcpListener, TcpStream};

/// Minimum age of an evicted connection. A burst of clients waits in the kernel's backlog instead of
/// evicting each other.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// The unauthenticated connections of one address that may send requests without a delay.
const MAX_UNPACED_CONNECTIONS: usize = 64;
/// The delay for each further one, which limits the address to about 2,000 requests a second.
const PACING_INTERVAL: Duration = Duration::from_micros(500);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval between warnings about an exhausted budget.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum connections of the HTTP listener, and of the metrics listener.
const MAX_HTTP_CONNECTIONS: usize = 1024;
/// Maximum HTTP connections of one non-administrator that are protected from eviction.
const MAX_CONNECTIONS_PER_USER: usize = 64;
/// Descriptors that client connections leave for health checks, operators and metrics scrapers.
const OPERATOR_RESERVE: usize = 64;
/// Maximum concurrent handshakes on the peer listener.
const MAX_PEER_HANDSHAKES: usize = 64;

/// The use of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// Messaging clients of any protocol.
    Client,
    /// The HTTP API.
    Http,
    /// Prometheus metrics. These connections never authenticate.
    Metrics,
    /// Other nodes.
    Peer,
    /// Outgoing AMQP connections. They also count against the limit of [`Self::Client`].
    Shovel,
}

impl Protocol {
    /// Estimated memory of an unauthenticated connection with full buffers, in bytes.
    fn handshake_bytes(self) -> u64 {
        match self {
            Self::Client | Self::Shovel => 40 << 10,
            Self::Http | Self::Metrics => 120 << 10,
            Self::Peer => 96 << 10,
        }
    }
}

/// The sockets that listeners may hold. Clones share the budget.
#[derive(Debug, Clone)]
pub struct SocketBudget {
    capacity: usize,
    handshakes: Pool,
    state: Arc<Mutex<State>>,
}

type Source = (Protocol, IpAddr);

#[derive(Debug, Default)]
struct State {
    /// Open sockets by protocol.
    open: [usize; 5],
    /// Unauthenticated connections by source, oldest first. No inner map is empty.
    pending: BTreeMap<Source, BTreeMap<u64, Pending>>,
    /// The user of each connection that counts towards [`MAX_CONNECTIONS_PER_USER`], by ID.
    users: BTreeMap<u64, Arc<str>>,
    last_id: u64,
    warned_at: Option<Instant>,
}

#[derive(Debug)]
struct Pending {
    accepted_at: Instant,
    /// Set to evict the connection; dropped when it authenticates or closes.
    evict: watch::Sender<bool>,
    /// The size of the latest response, which the client may not be reading.
    response_bytes: u64,
    _memory: Reservation,
}

impl Default for SocketBudget {
    /// A budget for the usual limit of 1,024 descriptors.
    fn default() -> Self {
        Self::new(1024, MemoryBudget::default().handshakes)
    }
}

impl SocketBudget {
    /// The budget of a process that may open `open_files` descriptors. An eighth of them, and at
    /// least 256 (half of a smaller limit), are reserved for storage and peers.
    pub fn new(open_files: u64, handshakes: Pool) -> Self {
        let files = usize::try_from(open_files).unwrap_or(usize::MAX);
        let reserve = (files / 8).max(256).min(files / 2);
        Self { capacity: files - reserve, handshakes, state: Arc::default() }
    }

    /// A separate budget for peer handshakes, taken from the reserved descriptors so that clients
    /// cannot exhaust it.
    pub fn for_peers() -> Self {
        let handshakes = Pool::new(MAX_PEER_HANDSHAKES as u64 * Protocol::Peer.handshake_bytes());
        Self { capacity: MAX_PEER_HANDSHAKES, handshakes, state: Arc::default() }
    }

    /// Number of open sockets of one protocol.
    pub fn used(&self, protocol: Protocol) -> usize {
        self.state.lock().open[protocol as usize]
    }

    /// Maximum number of sockets of one protocol.
    pub fn limit(&self, protocol: Protocol) -> usize {
        match protocol {
            Protocol::Client => self.capacity - OPERATOR_RESERVE.min(self.capacity / 4),
            Protocol::Http | Protocol::Metrics => MAX_HTTP_CONNECTIONS.min(self.capacity / 4),
            Protocol::Peer => self.capacity,
            Protocol::Shovel => self.limit(Protocol::Client) / 2,
        }
    }

    fn is_at_limit(&self, state: &State, protocol: Protocol) -> bool {
        let open = |protocol| state.open[protocol as usize];
        let is_client = matches!(protocol, Protocol::Client | Protocol::Shovel);
        open(protocol) >= self.limit(protocol)
            || (is_client
                && open(Protocol::Client) + open(Protocol::Shovel) >= self.limit(Protocol::Client))
    }

    /// Reserves a descriptor for a connection that a shovel opens, if the budget has room.
    pub async fn admit_shovel(&self) -> Option<Permit> {
        let permit = self.admit(Protocol::Shovel, std::net::Ipv4Addr::UNSPECIFIED.into()).await?;
        permit.mark_authenticated();
        Some(permit)
    }

    /// Accepts the next connection that fits the budget. New connections are closed while
    /// authenticated connections fill it. Cancelling closes a connection that is waiting for
    /// capacity.
    pub async fn accept(
        &self,
        listener: &TcpListener,
        protocol: Protocol,
    ) -> (TcpStream, SocketAddr, Permit) {
        loop {
            match listener.accept().await {
                Ok((stream, address)) => {
                    if let Some(permit) = self.admit(protocol, address.ip().to_canonical()).await {
                        return (stream, address, permit);
                    }
                }
                Err(error) => {
                    tracing::warn!(?protocol, %error, "failed to accept a connection; retrying");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn admit(&self, protocol: Protocol, address: IpAddr) -> Option<Permit> {
        loop {
            let (source, id, evictable_at, mut settled) = {
                let mut state = self.state.lock();
                let at_limit = self.is_at_limit(&state, protocol);
                if !at_limit
                    && state.open.iter().sum::<usize>() < self.capacity
                    && let Some(memory) = self.handshakes.try_reserve(protocol.handshake_bytes())
                {
                    return Some(self.register(&mut state, (protocol, address), memory));
                }
                let Some((source, id, victim)) = state.select_victim(at_limit.then_some(protocol))
                else {
                    let action = "refusing new connections; raise the limit of open files";
                    state.warn((protocol, address), action);
                    return None;
                };
                (source, id, victim.accepted_at + EVICTION_GRACE_PERIOD, victim.evict.subscribe())
            };
            let is_due = Instant::now() >= evictable_at
                || timeout_at(evictable_at, settled.changed()).await.is_err();
            drop(settled);
            let evicted = if is_due { self.state.lock().evict(source, id) } else { None };
            if let Some(evicted) = evicted {
                // The descriptor is only free once the evicted task has dropped its permit.
                drop(timeout(EVICTION_GRACE_PERIOD, evicted.closed()).await);
            }
        }
    }

    fn register(&self, state: &mut State, source: Source, memory: Reservation) -> Permit {
        let (evict, evicted) = watch::channel(false);
        state.open[source.0 as usize] += 1;
        state.last_id += 1;
        let id = state.last_id;
        let pending =
            Pending { accepted_at: Instant::now(), evict, response_bytes: 0, _memory: memory };
        state.pending.entry(source).or_default().insert(id, pending);
        Permit(Arc::new(Socket { budget: self.clone(), source: Mutex::new(source), id, evicted }))
    }
}

impl State {
    /// The oldest connection of the source that has the most unauthenticated ones.
    fn select_victim(&self, only: Option<Protocol>) -> Option<(Source, u64, &Pending)> {
        let sources = self
            .pending
            .iter()
            .filter(|(source, _)| only.is_none_or(|protocol| protocol == source.0));
        let (source, connections) = sources.max_by_key(|&(_, connections)| {
            (connections.len(), Reverse(connections.keys().next()))
        })?;
        connections.first_key_value().map(|(id, pending)| (*source, *id, pending))
    }

    fn pending_for(&self, protocol: Protocol) -> impl Iterator<Item = (Source, u64, &Pending)> {
        let sources = self.pending.iter().filter(move |(source, _)| source.0 == protocol);
        sources.flat_map(|(source, connections)| {
            connections.iter().map(|(id, pending)| (*source, *id, pending))
        })
    }

    fn remove(&mut self, source: Source, id: u64) -> Option<Pending> {
        let connections = self.pending.get_mut(&source)?;
        let pending = connections.remove(&id);
        if connections.is_empty() {
            self.pending.remove(&source);
        }
        pending
    }

    fn evict(&mut self, source: Source, id: u64) -> Option<watch::Sender<bool>> {
        let evict = self.remove(source, id)?.evict;
        evict.send_replace(true);
        self.warn(source, "closing the oldest unauthenticated connections");
        Some(evict)
    }

    fn warn(&mut self, (protocol, source): Source, action: &str) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(?protocol, %source, "the socket budget is exhausted; {action}");
        }
    }
}

/// One socket's share of the budget, released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Permit(Arc<Socket>);

#[derive(Debug)]
struct Socket {
    budget: SocketBudget,
    /// Changed only while the budget is locked.
    source: Mutex<Source>,
    id: u64,
    evicted: watch::Receiver<bool>,
}

impl Permit {
    /// Resolves when the connection is evicted; the caller must then close it and drop the permit.
    /// Never resolves for a protected connection.
    pub async fn evicted(&self) {
        if self.0.evicted.clone().wait_for(|evicted| *evicted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Counts the connection against `address`, which a proxy has announced, instead of the proxy.
    fn set_source(&self, address: IpAddr) {
        let mut state = self.0.budget.state.lock();
        let mut source = self.0.source.lock();
        let pending = state.remove(*source, self.0.id);
        source.1 = address;
        if let Some(pending) = pending {
            state.pending.entry(*source).or_default().insert(self.0.id, pending);
        }
    }

    /// Protects the connection from eviction and releases its handshake memory. A quarter of the
    /// HTTP connections stay evictable, so that logged-in users cannot starve health checks either.
    pub fn mark_authenticated(&self) {
        let Socket { budget, source, id, .. } = &*self.0;
        let mut state = budget.state.lock();
        let source = *source.lock();
        let protocol = source.0;
        if protocol != Protocol::Http
            || state.open[protocol as usize] - state.pending_for(protocol).count()
                < budget.limit(protocol) * 3 / 4
        {
            state.remove(source, *id);
        }
    }

    /// Like [`Self::mark_authenticated`], but protects only so many connections of each user.
    pub fn mark_authenticated_as(&self, user: &Arc<str>) {
        let mut state = self.0.budget.state.lock();
        if state.users.contains_key(&self.0.id)
            || state.users.values().filter(|other| *other == user).count()
                >= MAX_CONNECTIONS_PER_USER
        {
            return;
        }
        state.users.insert(self.0.id, Arc::clone(user));
        drop(state);
        self.mark_authenticated();
    }

    /// Delays a request if its address has many unauthenticated connections, which would otherwise
    /// occupy the thread in proportion to their number.
    pub async fn pace(&self) {
        let count = {
            let state = self.0.budget.state.lock();
            let connections = state.pending.get(&*self.0.source.lock());
            connections.filter(|all| all.contains_key(&self.0.id)).map_or(0, BTreeMap::len)
        };
        if let Ok(excess @ 1..) = u32::try_from(count.saturating_sub(MAX_UNPACED_CONNECTIONS)) {
            sleep(PACING_INTERVAL * excess).await;
        }
    }

    /// Records a response of `bytes` to an unauthenticated client. Older connections are evicted if
    /// their responses together exceed the capacity of the handshake pool.
    pub fn record_response(&self, bytes: u64) {
        let Socket { budget, source, id, .. } = &*self.0;
        let mut state = budget.state.lock();
        let source = *source.lock();
        let Some(current) =
            state.pending.get_mut(&source).and_then(|connections| connections.get_mut(id))
        else {
            return;
        };
        current.response_bytes = bytes;
        let mut others: Vec<_> = state
            .pending_for(source.0)
            .filter(|(_, other, pending)| other != id && pending.response_bytes > 0)
            .map(|(source, id, pending)| (Reverse(id), source, pending.response_bytes))
            .collect();
        others.sort_unstable();
        let mut total = 0;
        for (Reverse(id), source, bytes) in others {
            if total >= budget.handshakes.capacity() {
                state.evict(source, id);
            }
            total += bytes;
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        let source = *self.source.get_mut();
        state.remove(source, self.id);
        state.users.remove(&self.id);
        state.open[source.0 as usize] -= 1;
    }
}

#[cfg(test)]
mod tests;
