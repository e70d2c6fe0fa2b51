//! Measures how long a node has been down, in the view of the cluster and not of one observer.
//!
//! Each node measures absences on its own monotonic clock, from its own start at the earliest.
//! Only durations are exchanged, so system clocks play no part.

use std::collections::{BTreeMap, BTreeSet};

use model::id::NodeId;
use model::time::Millis;
use model::version::V2;
use raft::change::MembershipChange;

use crate::Cluster;
use crate::formation::PeerStatus;

/// Links that were only reset have reconnected within this time.
const MIN_DOWNTIME: Millis = Millis(1000);

impl Cluster {
    /// Returns the nodes that neither this node nor any connected peer reaches, each with the time
    /// for which a majority of the voters has been without it. Asks the peers if a node is absent.
    pub async fn downtimes(&self) -> BTreeMap<NodeId, Millis> {
        let state = self.metadata_group.replica.metadata.state();
        let mut absences = self.absence_durations();
        absences.retain(|id, _| state.node(*id).is_some_and(|node| !node.lost));
        if absences.is_empty() {
            return absences;
        }
        let mut peers = self.poll_peers(&self.metadata_group.configured_peers).await;
        let (voters, _) = self.metadata_group.proposer.members();
        // A learner that reaches the node still refutes its downtime.
        absences.retain(|node, _| reported_absences(&peers, *node).is_some());
        peers.retain(|peer| voters.contains(&peer.id));
        let size = voters.len();
        let agreed = |(node, own)| Some((node, downtime(node, own, &peers, size)?));
        absences.into_iter().filter_map(agreed).collect()
    }

    /// Returns whether a majority regards `node` as down. It may still run, but without a majority.
    pub async fn is_down(&self, node: NodeId) -> bool {
        self.downtimes().await.get(&node).is_some_and(|downtime| *downtime >= MIN_DOWNTIME)
    }

    /// On the metadata leader, takes the vote from one of the `overdue` nodes if that leaves an odd
    /// number of at least three voters. Every majority of the old voters contains one of the new, so
    /// the group is never less available. The node asks for its vote again when it returns.
    pub async fn demote_dead_voter(&self, overdue: &BTreeSet<NodeId>) {
        let (voters, _) = self.metadata_group.proposer.members();
        let Some(node) = voter_to_demote(&voters, overdue) else { return };
        if !self.is_metadata_leader() || self.version() < V2 {
            return;
        }
        let name = self.peer_name(node);
        match self.change_metadata_members(MembershipChange::Demote(node)).await {
            Ok(()) => tracing::warn!(
                node = %name,
                "a node that is down no longer counts towards the metadata majority"
            ),
            Err(error) => {
                tracing::info!(node = %name, %error, "failed to demote a metadata voter; retrying");
            }
        }
    }

    pub(crate) fn absence_durations(&self) -> BTreeMap<NodeId, Millis> {
        let absences = self.absences.lock();
        absences.iter().map(|(node, absence)| (*node, absence.since.elapsed().into())).collect()
    }
}

fn voter_to_demote(voters: &[NodeId], overdue: &BTreeSet<NodeId>) -> Option<NodeId> {
    let is_even = voters.len() >= 4 && voters.len().is_multiple_of(2);
    voters.iter().copied().find(|voter| is_even && overdue.contains(voter))
}

/// Returns for how long each of `peers` has been without `node`, or `None` if one may reach it.
/// That includes a peer that did not respond. One that has not joined has no say.
pub(crate) fn reported_absences(peers: &[PeerStatus], node: NodeId) -> Option<Vec<Millis>> {
    let statuses = peers.iter().map(|peer| peer.status.as_ref());
    let members = statuses.filter(|status| status.is_none_or(|status| status.cluster_id.is_some()));
    members.map(|status| status?.absences.get(&node).copied()).collect()
}

/// Uses the majority's measurement instead of the shortest, so that a peer that keeps restarting
/// does not reset it.
fn downtime(node: NodeId, own: Millis, peers: &[PeerStatus], size: usize) -> Option<Millis> {
    let mut absences = reported_absences(peers, node)?;
    absences.push(own);
    absences.sort_unstable();
    absences.into_iter().nth_back(size / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formation::FormationStatus;

    const ABSENT: NodeId = NodeId(9);

    fn peer(status: Option<FormationStatus>) -> PeerStatus {
        PeerStatus { name: "b".into(), id: NodeId(2), status }
    }

    fn member(absence: Option<u64>) -> PeerStatus {
        let absences = absence.map(|duration| (ABSENT, Millis(duration))).into_iter().collect();
        peer(Some(FormationStatus { cluster_id: Some(1), absences, ..FormationStatus::default() }))
    }

    #[test]
    fn node_is_down_for_as_long_as_a_majority_has_missed_it_and_no_peer_reaches_it() {
        let joining = peer(Some(FormationStatus::default()));
        for (third_peer, expected) in [
            (member(Some(80)), Some(70)),
            (member(Some(1)), Some(60)),
            (joining, Some(60)),
            (member(None), None),
            (peer(None), None),
        ] {
            let peers = [member(Some(60)), member(Some(70)), third_peer];
            assert_eq!(
                downtime(ABSENT, Millis(5000), &peers, 5),
                expected.map(Millis),
                "{peers:?}"
            );
        }
        assert_eq!(downtime(ABSENT, Millis(5000), &[member(Some(60))], 5), None, "a minority");
    }

    #[test]
    fn only_an_even_group_of_at_least_four_loses_a_vote() {
        let overdue = BTreeSet::from([NodeId(2), NodeId(9)]);
        let demoted = |size| voter_to_demote(&(1..=size).map(NodeId).collect::<Vec<_>>(), &overdue);
        let sizes: Vec<u64> = (1..=7).filter(|size| demoted(*size).is_some()).collect();
        assert_eq!((sizes, demoted(4)), (vec![4, 6], Some(NodeId(2))));
    }
}
