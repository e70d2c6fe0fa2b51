//! Moves the metadata leader when a node can reach its other peers but not the leader.
//!
//! Raft holds no election in that case, because the leader still has a majority. The node would
//! stay unable to renew leases or declare objects, and would not learn of revoked permissions.
//!
//! ```text
//!  cut-off node ── LeaderUnreachable ─► follower ── TransferLeadership ─► leader
//! ```

use std::time::Duration;

use futures_util::future::join_all;
use model::id::NodeId;

use crate::formation::{FormationRequest, FormationStatus};
use crate::{Cluster, LEADER_TRANSFER_TIMEOUT, METADATA_GROUP, channel};

/// How long a forwarded proposal may go unanswered before the peers are probed. Together with
/// [`PROBE_TIMEOUT`], this leaves time to move the leader before a lease of two seconds expires.
pub(crate) const SUSPICION_DELAY: Duration = Duration::from_millis(300);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Cluster {
    /// Probes all peers, and asks those that follow an unresponsive leader to take over.
    pub(crate) async fn request_reachable_leader(&self) {
        let probes = self.connected_peers().into_iter().map(async |peer| {
            let request = FormationRequest::Status.encode();
            let response =
                self.transport.request(peer.id, channel::FORMATION, request, PROBE_TIMEOUT).await?;
            Some((peer.id, FormationStatus::decode(response).ok()?.leader?))
        });
        let leaders: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        if leaders.iter().any(|(peer, leader)| leader == peer || *leader == self.local.node) {
            return;
        }
        for (peer, leader) in leaders {
            let request = FormationRequest::LeaderUnreachable { leader };
            match self.send_leadership_request(peer, &request).await {
                Ok(()) => return,
                Err(reason) => tracing::debug!(%reason, "failed to move the metadata leader"),
            }
        }
    }

    /// Asks `leader` to transfer its leadership to this node.
    pub(crate) async fn on_leader_unreachable(&self, leader: NodeId) -> Result<(), String> {
        let connected = self.peers.lock().keys().copied().collect();
        let request = FormationRequest::TransferLeadership { connected };
        self.send_leadership_request(leader, &request).await
    }

    /// Transfers leadership to `successor` unless that would cut off another node, which would
    /// then ask to move it back.
    pub(crate) async fn on_transfer_request(
        &self,
        successor: NodeId,
        connected: &[NodeId],
    ) -> Result<(), String> {
        if !self.peers.lock().keys().all(|peer| *peer == successor || connected.contains(peer)) {
            return Err("the successor is not connected to all peers of the leader".into());
        }
        let transfer = self.host.transfer_leadership(METADATA_GROUP, successor);
        transfer.await.map_err(|error| error.to_string())?;
        tracing::warn!(
            successor = %self.peer_name(successor),
            "transferred metadata leadership because a peer could not reach this node"
        );
        Ok(())
    }

    async fn send_leadership_request(
        &self,
        node: NodeId,
        request: &FormationRequest,
    ) -> Result<(), String> {
        let response = self.send_formation_request(node, request);
        tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, response)
            .await
            .map_err(|_| format!("node {} did not respond", self.peer_name(node)))?
    }
}
