//! Tells a broken link from a failed node, by probing an unreachable node through the other peers.
//!
//! ```text
//!  this node ── probe(target) ─► peer ── probe(target) ─► target, which responds if it has a majority
//! ```
//!
//! A probe is the target's ID as a `u64`, and its response is empty. Only the target can cause a
//! response, so a peer that has yet to notice a failure does not vouch for the failed node.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use model::id::NodeId;
use peer::responder::Responder;
use tokio::time::{Instant, sleep};

use crate::proposer::RECONNECT_TIMEOUT;
use crate::{Cluster, channel};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// Returns the names of the nodes that can host queues and reach a majority, but that this node
    /// cannot reach. Clients of this node cannot use the queues that they lead.
    ///
    /// The list is empty if no connected node could serve those clients instead.
    pub fn broken_links(&self) -> Vec<String> {
        let state = self.metadata_group.replica.metadata.state();
        let can_host = |peer: NodeId| state.node(peer).is_some_and(|node| node.can_host_queues());
        if !self.peers.lock().keys().copied().any(can_host) {
            return Vec::new();
        }
        let absences = self.absences.lock();
        // A node that returns does not connect to all of its peers at the same time.
        let is_running = |node| {
            let since = absences.get(&node).and_then(|absence| absence.running_since);
            since.is_some_and(|since| since.elapsed() >= RECONNECT_TIMEOUT)
        };
        let nodes = state.nodes().filter(|node| node.can_host_queues() && is_running(node.id));
        nodes.map(|node| node.name.to_string()).collect()
    }

    /// Returns whether `node` may be healthy although this node cannot reach it: the fault may lie
    /// with this node, or with the link alone.
    pub fn may_be_healthy(&self, node: NodeId) -> bool {
        // Neither of two voters has a majority alone, so no probe is ever answered.
        let (voters, _) = self.metadata_group.proposer.members();
        let is_other_voter = voters == [self.local.node, node] || voters == [node, self.local.node];
        let has_failed = self.absences.lock().get(&node).is_some_and(|absence| {
            if is_other_voter { absence.is_presumed_down } else { absence.has_failed_probe }
        });
        !has_failed || self.may_be_cut_off()
    }

    /// Probes the nodes that can host queues and are not connected, until this node stops.
    pub async fn detect_broken_links(self: Arc<Self>) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let mut absent: Vec<_> = self.absences.lock().keys().copied().collect();
            absent.retain(|id| {
                let state = self.metadata_group.replica.metadata.state();
                state.node(*id).is_some_and(|node| node.can_host_queues())
            });
            join_all(absent.into_iter().map(|target| self.probe_through_peers(target))).await;
        }
    }

    async fn probe_through_peers(&self, target: NodeId) {
        let peers: Vec<_> = self.peers.lock().keys().copied().collect();
        let responses = join_all(peers.into_iter().map(|peer| self.probe(peer, target))).await;
        if let Some(absence) = self.absences.lock().get_mut(&target) {
            let since = absence.running_since.unwrap_or_else(Instant::now);
            absence.running_since = responses.contains(&true).then_some(since);
            absence.has_failed_probe = absence.running_since.is_none();
        }
    }

    async fn probe(&self, peer: NodeId, target: NodeId) -> bool {
        let request = Bytes::copy_from_slice(&target.0.to_le_bytes());
        self.transport.request(peer, channel::PROBES, request, PROBE_TIMEOUT).await.is_some()
    }

    /// Answers or forwards a probe. Responds only on success.
    pub(crate) fn on_probe(self: Arc<Self>, mut request: &[u8], responder: Responder) {
        let Ok(target) = request.try_get_u64_le().map(NodeId) else { return };
        runtime::task::spawn(async move {
            // A node without a majority is cut off, which must not make the others unready.
            let is_running = if target == self.local.node {
                self.metadata_group.proposer.has_majority()
            } else {
                self.probe(target, target).await
            };
            if is_running {
                responder.send(Bytes::new());
            }
        });
    }
}
