//! Connection and channel limits, for the node and across the cluster (`docs/design/access.md`).
//!
//! Each node counts its own clients. When a user or vhost has a limit, the node first reserves a
//! slot and then asks its peers for their counts. Of two clients that race on different nodes, at
//! least one therefore sees the other's reservation. It withdraws its own and retries.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use cluster::Cluster;
use cluster::channel::{self, ChannelHandler};
use futures_util::future::join_all;
use metadata::objects::Name;
use model::id::NodeId;
use parking_lot::Mutex;
use peer::responder::Responder;
use tokio::time::Instant;

/// The clients of a peer that does not answer within this time are not counted.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client competes with other reservations for the last slots before it is refused.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(4);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A quantity that can be limited.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Counter {
    NodeConnections,
    NodeChannels,
    /// Unlike `UserConnections`, this includes users without an account.
    NodeUserConnections(Name),
    VhostConnections(Name),
    UserConnections(Name),
    UserChannels(Name),
}

impl Counter {
    /// The request to peers, `[kind: u8][name]`; `None` if the counter is local to a node.
    fn encode(&self) -> Option<Bytes> {
        let (kind, name) = match self {
            Self::NodeConnections | Self::NodeChannels | Self::NodeUserConnections(_) => {
                return None;
            }
            Self::VhostConnections(name) => (1, name),
            Self::UserConnections(name) => (2, name),
            Self::UserChannels(name) => (3, name),
        };
        Some([kind].into_iter().chain(name.bytes()).collect())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, name) = bytes.split_first()?;
        let name = std::str::from_utf8(name).ok()?.into();
        match kind {
            1 => Some(Self::VhostConnections(name)),
            2 => Some(Self::UserConnections(name)),
            3 => Some(Self::UserChannels(name)),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    /// All permits, including reservations that may still be withdrawn.
    reserved: u64,
    /// Permits of open connections or channels.
    committed: u64,
}

impl Usage {
    fn encode(self) -> Bytes {
        [self.reserved, self.committed].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    fn decode(mut bytes: Bytes) -> Option<Self> {
        let mut read_u64 = || bytes.try_get_u64_le().ok();
        Some(Self { reserved: read_u64()?, committed: read_u64()? })
    }
}

/// This node's counts. Clones share them.
#[derive(Debug, Clone, Default)]
struct LocalCounts(Arc<Mutex<HashMap<Counter, Usage>>>);

impl LocalCounts {
    /// Returns the response to a peer's count request, or `None` if the request is malformed.
    fn on_count_request(&self, request: &[u8]) -> Option<Bytes> {
        let counter = Counter::decode(request)?;
        Some(self.0.lock().get(&counter).copied().unwrap_or_default().encode())
    }

    /// Takes a permit, and returns it with the local usage including it.
    fn acquire(&self, counter: &Counter) -> (Permit, Usage) {
        let mut counts = self.0.lock();
        let usage = counts.entry(counter.clone()).or_default();
        usage.reserved += 1;
        (Permit { counts: self.clone(), counter: counter.clone(), committed: false }, *usage)
    }

    async fn reserve<F: Future<Output = Vec<Option<Bytes>>>>(
        &self,
        counter: Counter,
        limit: Option<u64>,
        query_peers: impl Fn(Bytes) -> F,
    ) -> Result<Permit, u64> {
        let Some(limit) = limit else { return Ok(self.acquire(&counter).0) };
        let deadline = Instant::now() + CONTENTION_TIMEOUT;
        let mut backoff = BACKOFF_MIN;
        loop {
            let (permit, mut total) = self.acquire(&counter);
            if total.reserved <= limit
                && let Some(request) = counter.encode()
            {
                let responses = query_peers(request).await;
                for peer in responses.into_iter().flatten().filter_map(Usage::decode) {
                    total.reserved += peer.reserved;
                    total.committed += peer.committed;
                }
            }
            if total.reserved <= limit {
                return Ok(permit);
            }
            drop(permit);
            if total.committed >= limit || Instant::now() >= deadline {
                return Err(limit);
            }
            tokio::time::sleep(backoff.mul_f64(rand::random())).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }
}

/// Limits local connections and channels, and reports their counts to peers.
#[derive(Debug)]
pub struct ConnectionLimits {
    cluster: Arc<Cluster>,
    counts: LocalCounts,
}

impl ConnectionLimits {
    pub fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, counts: LocalCounts::default() }
    }

    /// Takes a slot of a local counter. Also returns how many were taken before.
    pub(crate) fn take(&self, counter: &Counter) -> (Permit, u64) {
        let (permit, usage) = self.counts.acquire(counter);
        (permit, usage.reserved - 1)
    }

    /// Reserves a slot of `counter`. Peers are queried only if there is a limit.
    ///
    /// # Errors
    /// Returns the limit if it has been reached.
    pub async fn reserve(&self, counter: Counter, limit: Option<u64>) -> Result<Permit, u64> {
        let query_peers = |request: Bytes| {
            let peers: Vec<_> = self.cluster.peers.lock().keys().copied().collect();
            let transport = &self.cluster.transport;
            let query = |peer| {
                transport.request(peer, channel::CLIENT_COUNTS, request.clone(), PEER_TIMEOUT)
            };
            join_all(peers.into_iter().map(query))
        };
        self.counts.reserve(counter, limit, query_peers).await
    }
}

impl ChannelHandler for ConnectionLimits {
    fn on_request(self: Arc<Self>, _: NodeId, _: u8, request: Bytes, responder: Responder) {
        if let Some(count) = self.counts.on_count_request(&request) {
            responder.send(count);
        }
    }
}

/// One slot of a [`Counter`], released on drop.
#[derive(Debug)]
pub struct Permit {
    counts: LocalCounts,
    counter: Counter,
    committed: bool,
}

impl Permit {
    /// Marks the connection or channel as open, so that competing clients stop retrying.
    pub(crate) fn commit(mut self) -> Self {
        if let Some(usage) = self.counts.0.lock().get_mut(&self.counter) {
            usage.committed += u64::from(!self.committed);
        }
        self.committed = true;
        self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.counts.0.lock();
        let Some(usage) = counts.get_mut(&self.counter) else { return };
        usage.reserved -= 1;
        usage.committed -= u64::from(self.committed);
        if usage.reserved == 0 {
            counts.remove(&self.counter);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    async fn connect(nodes: &[LocalCounts; 3], node: usize, limit: u64) -> Result<Permit, u64> {
        let query_peers = |request: Bytes| async move {
            // Network latency, so that all clients reserve before any is answered.
            tokio::time::sleep(Duration::from_millis(1)).await;
            [1, 2].map(|offset| nodes[(node + offset) % 3].on_count_request(&request)).to_vec()
        };
        let counter = Counter::UserConnections("user".into());
        nodes[node].reserve(counter, Some(limit), query_peers).await.map(Permit::commit)
    }

    #[tokio::test(start_paused = true)]
    async fn simultaneous_clients_on_three_nodes_fill_the_limit_exactly() {
        let nodes = <[LocalCounts; 3]>::default();
        for limit in [0, 1, 3, 59, 60] {
            let clients = join_all((0..60).map(|client| connect(&nodes, client % 3, limit))).await;
            assert_eq!(clients.iter().flatten().count() as u64, limit);
            drop(clients);
            assert!(nodes.iter().all(|node| node.0.lock().is_empty()));
        }
    }

    #[test]
    fn messages_match_golden() {
        let counters = [
            Counter::VhostConnections("vhost".into()),
            Counter::UserConnections("user".into()),
            Counter::UserChannels("user".into()),
        ];
        golden::assert_values(
            "client-count-requests",
            &counters,
            |counter| counter.encode().unwrap(),
            |bytes| Counter::decode(&bytes).unwrap(),
        );
        golden::assert_values(
            "client-count-responses",
            &[Usage { reserved: 2, committed: 1 }],
            |usage| usage.encode(),
            |bytes| Usage::decode(bytes).unwrap(),
        );
    }
}
