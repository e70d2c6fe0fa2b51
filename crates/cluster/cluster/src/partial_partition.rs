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
use model::codec;
use model::id::NodeId;
use raft::status::MemberStatus;

use crate::formation::{FormationRequest, FormationStatus};
use crate::{Cluster, LEADER_TRANSFER_TIMEOUT, METADATA_GROUP, channel};

/// How long a forwarded proposal may go unanswered before the peers are probed. Together with
/// [`PROBE_TIMEOUT`], this leaves time to move the leader before a lease of two seconds expires.
const SUSPICION_DELAY: Duration = Duration::from_millis(300);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Cluster {
    /// Completes once `leader` is replaced, and asks the peers to replace it if it is unreachable.
    pub(crate) async fn wait_for_leader_change(&self, leader: NodeId) {
        let probe = async {
            loop {
                tokio::time::sleep(SUSPICION_DELAY).await;
                self.request_reachable_leader().await;
            }
        };
        // A probe of the previous leader must not delay proposals to the next.
        let changed = async {
            while self.metadata_group.proposer.leader() == Some(leader) {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = changed => {}
            () = probe => {}
        }
    }

    /// Probes all peers, and asks those that follow an unresponsive leader to take over.
    pub(crate) async fn request_reachable_leader(&self) {
        let probes = self.connected_peers().into_iter().map(async |peer| {
            let request = codec::encode(&FormationRequest::Status);
            let response =
                self.transport.request(peer.id, channel::FORMATION, request, PROBE_TIMEOUT).await?;
            Some((peer.id, codec::decode::<FormationStatus>(&response).ok()?.leader?))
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
        // A transfer to a stalled or failed replica would block all proposals until it times out.
        let status = self.host.status(METADATA_GROUP).ok_or("no metadata replica is running")?;
        if !is_caught_up_voter(&status.members, successor, status.committed) {
            return Err("the successor is not a voter that has all committed entries".into());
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

fn is_caught_up_voter(members: &[MemberStatus], node: NodeId, committed: Option<u64>) -> bool {
    members
        .iter()
        .any(|member| member.node == node && member.is_voter && member.matched >= committed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_caught_up_voter_may_take_over() {
        let members =
            [(1, true, Some(9)), (2, true, Some(8)), (3, true, None), (4, false, Some(9))].map(
                |(id, is_voter, matched)| MemberStatus { node: NodeId(id), is_voter, matched },
            );
        for id in 1..=5 {
            assert_eq!(is_caught_up_voter(&members, NodeId(id), Some(9)), id == 1);
        }
    }
}
