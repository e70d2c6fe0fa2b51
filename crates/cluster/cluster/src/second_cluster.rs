//! Detects that this node has formed a second cluster while its own was out of reach.
//!
//! A node that has lost its data cannot tell a first start from the absence of all other members.
//! When one of them appears, the two refuse each other because their cluster IDs differ. The node
//! must then stop serving, but a leftover of an earlier cluster must not stop a healthy one.

use std::time::Duration;

use metadata::refusal::Refusal;
use metadata::state::State;
use model::id::NodeId;
use peer::identity::Identity;

use crate::Cluster;
use crate::admission::HandshakeInfo;

const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// Whether this node is known to belong to a second cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SecondCluster {
    #[default]
    No,
    /// An earlier boot has met the first cluster. An operator can overrule that.
    Recorded,
    /// This boot has met the first cluster.
    Detected,
}

/// Returns whether the cluster of `members` must give way to that of `peer`, which is another one.
fn gives_way(members: usize, state: &State, peer: NodeId, info: &HandshakeInfo) -> bool {
    // A cluster of two lists no boots, but its nodes have each other's reports.
    let has_peer = info.sync_reports.iter().any(|report| report.source.node != peer);
    let peer_members = info.registered_boots.len().max(1 + usize::from(has_peer));
    // An operator has chosen a recovered cluster over the nodes that it left out.
    let is_recovered = state.cluster_id() != 0;
    !is_recovered && members < peer_members && (members == 1 || info.is_current)
}

impl Cluster {
    /// Examines an authenticated node that has dialled this one by name, or that DNS lists.
    pub(crate) fn detect_second_cluster(&self, peer: &Identity) {
        let info = HandshakeInfo::decode(&peer.handshake_info).unwrap_or_default();
        let local_cluster = *self.cluster_id.lock();
        if local_cluster.zip(info.cluster_id).is_none_or(|(local, other)| local == other) {
            return;
        }
        let (members, state) =
            (self.metadata_members(), self.metadata_group.replica.metadata.state());
        // A node that is joining does not know the size of its cluster yet.
        if members.contains(&self.local.node) && gives_way(members.len(), &state, peer.id, &info) {
            self.second_cluster.send_if_modified(|known| {
                let is_new = *known != SecondCluster::Detected;
                if is_new {
                    tracing::warn!(node = %peer.name, "met a member of a larger cluster");
                }
                *known = SecondCluster::Detected;
                is_new
            });
        }
    }

    /// Looks for the first cluster in DNS while this node is alone. Its members know only the
    /// address that this node had before it lost its data.
    pub(crate) async fn look_for_first_cluster(&self) {
        while self.metadata_group.discovery.has_addresses() {
            tokio::time::sleep(LOOKUP_INTERVAL).await;
            if self.is_only_voter() {
                for node in self.identify_listed_nodes().await.iter().flatten() {
                    self.detect_second_cluster(node);
                }
            }
        }
    }

    /// Fails with instructions for the operator if this node belongs to a second cluster.
    pub fn check_first_cluster(&self) -> Result<(), Refusal> {
        if *self.second_cluster.borrow() == SecondCluster::No {
            return Ok(());
        }
        Err(Refusal::unavailable(format!(
            "node '{}' has formed a second cluster beside a larger one, and serves no clients; it \
             keeps its messages, so stop it, move its data directory aside and start it again to \
             join the others; see 'Dissolve a second cluster' in the manual",
            self.name
        )))
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::Command;
    use metadata::coordination::CoordinationCommand;
    use model::sequencing::NodeBoot;

    use super::*;
    use crate::rollback::tests::{position, report};

    /// The handshake of node 2 in a cluster of `members`.
    fn info(members: u64, is_current: bool) -> HandshakeInfo {
        let boots = (1..=members).map(|id| (NodeBoot { node: NodeId(id), boot: 1 }, 1));
        HandshakeInfo {
            registered_boots: boots.filter(|_| members > 2).collect(),
            sync_reports: (members > 1)
                .then(|| report(1, 1, position(1, 1, 8)))
                .into_iter()
                .collect(),
            is_current,
            ..HandshakeInfo::default()
        }
    }

    #[test]
    fn only_the_smaller_cluster_gives_way() {
        for (members, peer_members, is_current, expected) in [
            (1, 3, true, true),
            (1, 3, false, true),
            (1, 2, false, true),
            (2, 5, true, true),
            // Two nodes that have each started alone.
            (1, 1, true, false),
            // Leftovers of an earlier cluster.
            (3, 5, false, false),
            (3, 3, true, false),
            (3, 2, true, false),
        ] {
            let info = info(peer_members, is_current);
            let found = gives_way(members, &State::new(), NodeId(2), &info);
            assert_eq!(found, expected, "{members} against {peer_members}, {is_current}");
        }
    }

    #[test]
    fn recovered_cluster_never_gives_way() {
        let mut state = State::new();
        let recover = CoordinationCommand::SetClusterId { cluster_id: 7 };
        state.apply(Command::Coordinate(recover)).unwrap();
        assert!(!gives_way(1, &state, NodeId(2), &info(3, true)));
    }
}
