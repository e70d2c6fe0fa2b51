//! Cluster formation: the protocol, and the decision logic of a node that has no metadata group
//! yet.
//!
//! ```text
//!  all configured peers connected, none has a group ─► the lowest name bootstraps the group
//!  a peer has a group that includes this node       ─► start the local replica
//!  a peer has a group without this node             ─► ask the leader to join
//!  otherwise                                        ─► wait
//! ```
//!
//! A node has a group once its journal contains records of one. A wiped node has a new ID under the
//! same name; it joins the existing group and replaces its previous incarnation.

use std::collections::BTreeMap;

use bytes::Bytes;
use metadata::objects::Name;
use model::id::NodeId;
use model::time::Millis;
use serde::{Deserialize, Serialize};

/// A request on the formation channel. Except for `Status`, the response is written by
/// [`encode_result`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FormationRequest {
    /// Requests the peer's [`FormationStatus`].
    Status,
    /// Asks the peer to be an initial member of a new group. The peer refuses if its configured
    /// node names differ from `names`.
    Bootstrap { names: Vec<String>, members: Vec<NodeId>, cluster_id: u64 },
    /// Asks the leader to add the sender to the group.
    Join { name: String },
    /// Asks the leader to remove the sender, whose log has lost data.
    Leave,
    /// Reports that the sender cannot reach `leader`, and asks the peer to take over.
    LeaderUnreachable { leader: NodeId },
    /// Asks the leader to transfer leadership to the sender, which has the `connected` peers.
    TransferLeadership { connected: Vec<NodeId> },
}

/// A node's view of its metadata group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormationStatus {
    /// `None` if the node has no group.
    pub(crate) cluster_id: Option<u64>,
    /// Voters and learners.
    pub(crate) members: Vec<NodeId>,
    /// `None` unless the leader and a majority are reachable.
    pub(crate) leader: Option<NodeId>,
    /// The nodes that are not connected to the sender, and for how long.
    pub(crate) absences: BTreeMap<NodeId, Millis>,
    /// Names and addresses of the other nodes, for peer discovery.
    pub(crate) nodes: Vec<(Name, String)>,
    /// Whether the sender may be about to bootstrap alone; see [`crate::dns_discovery`].
    pub(crate) is_candidate: bool,
}

/// The success response. Any other response is an error message.
const RESULT_OK: &[u8] = b"ok";

/// Encodes the response to a bootstrap, join or leave request.
pub(crate) fn encode_result(result: Result<(), String>) -> Bytes {
    result.map_or_else(Bytes::from, |()| Bytes::from_static(RESULT_OK))
}

/// Decodes a response written by [`encode_result`].
pub(crate) fn decode_result(response: &[u8]) -> Result<(), String> {
    if response == RESULT_OK { Ok(()) } else { Err(String::from_utf8_lossy(response).into_owned()) }
}

/// A connected peer and its status, which is `None` if the peer did not respond.
#[derive(Debug, Clone)]
pub(crate) struct PeerStatus {
    pub(crate) name: String,
    pub(crate) id: NodeId,
    pub(crate) status: Option<FormationStatus>,
}

/// The next action of a node that has no metadata group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FormationStep {
    Wait,
    /// A configured peer has a group, but no leader that could add this node.
    AwaitLeader,
    /// Bootstrap the group with these members, which include the local node.
    Bootstrap(Vec<NodeId>),
    /// Start the local replica of a group that already includes this node.
    Start {
        cluster_id: u64,
    },
    /// Send a join request to `leader`.
    Join {
        leader: NodeId,
        cluster_id: u64,
    },
}

/// Chooses the next formation step. `configured` holds the configured node names and may include
/// the local node.
pub(crate) fn next_step(
    local_id: NodeId,
    name: &str,
    configured: &[String],
    peers: &[PeerStatus],
) -> FormationStep {
    let mut groups = Vec::new();
    for peer in peers {
        if let Some(FormationStatus { cluster_id: Some(cluster_id), members, leader, .. }) =
            &peer.status
        {
            if members.contains(&local_id) {
                return FormationStep::Start { cluster_id: *cluster_id };
            }
            groups.push((configured.contains(&peer.name), *cluster_id, *leader));
        }
    }
    // Other peers may be left over from another cluster, so configured peers take precedence.
    let configured_clusters: Vec<u64> = groups
        .iter()
        .filter_map(|(is_configured, cluster_id, _)| is_configured.then_some(*cluster_id))
        .collect();
    for (_, cluster_id, leader) in groups {
        if let Some(leader) = leader
            && (configured_clusters.is_empty() || configured_clusters.contains(&cluster_id))
        {
            return FormationStep::Join { leader, cluster_id };
        }
    }
    if !configured_clusters.is_empty() {
        return FormationStep::AwaitLeader;
    }
    let mut members = vec![local_id];
    for other in configured.iter().filter(|other| *other != name) {
        match peers.iter().find(|peer| peer.name == *other) {
            // A candidate has no peer list, and forms the cluster alone.
            Some(PeerStatus { id, status: Some(status), .. })
                if name < other.as_str() && !status.is_candidate =>
            {
                members.push(*id);
            }
            _ => return FormationStep::Wait,
        }
    }
    FormationStep::Bootstrap(members)
}

/// Returns the sorted configured names including the local name. All initial members must agree on
/// this list.
pub(crate) fn bootstrap_names(local_name: &str, configured: &[String]) -> Vec<String> {
    let mut names: Vec<String> = configured.to_vec();
    names.push(local_name.to_owned());
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use model::codec;

    use super::*;
    use crate::golden;

    const A: NodeId = NodeId(0xa);
    const B: NodeId = NodeId(0xb);
    const C: NodeId = NodeId(0xc);

    fn peer_status(name: &str, id: NodeId, status: Option<FormationStatus>) -> PeerStatus {
        PeerStatus { name: name.into(), id, status }
    }

    fn unformed(name: &str, id: NodeId) -> PeerStatus {
        peer_status(name, id, Some(FormationStatus::default()))
    }

    fn formed(members: &[NodeId], leader: Option<NodeId>) -> FormationStatus {
        FormationStatus {
            cluster_id: Some(7),
            members: members.to_vec(),
            leader,
            ..FormationStatus::default()
        }
    }

    fn configured() -> Vec<String> {
        ["b", "a", "c"].map(str::to_owned).to_vec()
    }

    #[test]
    fn lowest_name_bootstraps_once_all_peers_report_unformed() {
        let configured = configured();
        assert_eq!(next_step(A, "a", &configured, &[]), FormationStep::Wait);
        assert_eq!(next_step(A, "a", &configured, &[unformed("b", B)]), FormationStep::Wait);
        let unresponsive = peer_status("c", C, None);
        assert_eq!(
            next_step(A, "a", &configured, &[unformed("b", B), unresponsive]),
            FormationStep::Wait
        );
        let candidate = FormationStatus { is_candidate: true, ..FormationStatus::default() };
        let peers = [unformed("b", B), peer_status("c", C, Some(candidate))];
        assert_eq!(next_step(A, "a", &configured, &peers), FormationStep::Wait);
        let all = [unformed("b", B), unformed("c", C), unformed("unknown", NodeId(9))];
        assert_eq!(next_step(A, "a", &configured, &all), FormationStep::Bootstrap(vec![A, B, C]));
        assert_eq!(
            next_step(B, "b", &configured, &[unformed("a", A), unformed("c", C)]),
            FormationStep::Wait
        );
        // Whether a node lists itself makes no difference.
        let others = ["b".to_owned(), "c".to_owned()];
        assert_eq!(next_step(A, "a", &others, &all), FormationStep::Bootstrap(vec![A, B, C]));
        assert_eq!(bootstrap_names("a", &others), bootstrap_names("b", &configured));
    }

    #[test]
    fn existing_group_is_joined_or_started() {
        let configured = configured();
        let peers =
            [unformed("a", A), peer_status("c", C, Some(formed(&[A, C, NodeId(1)], Some(A))))];
        assert_eq!(
            next_step(B, "b", &configured, &peers),
            FormationStep::Join { leader: A, cluster_id: 7 }
        );
        let peers = [peer_status("c", C, Some(formed(&[A, C], None)))];
        assert_eq!(next_step(B, "b", &configured, &peers), FormationStep::AwaitLeader);
        let peers = [unformed("a", A), peer_status("c", C, Some(formed(&[A, B, C], None)))];
        assert_eq!(next_step(B, "b", &configured, &peers), FormationStep::Start { cluster_id: 7 });
        // The lowest name also joins instead of bootstrapping.
        let peers = [unformed("b", B), peer_status("c", C, Some(formed(&[B, C], Some(C))))];
        assert_eq!(
            next_step(A, "a", &configured, &peers),
            FormationStep::Join { leader: C, cluster_id: 7 }
        );
    }

    #[test]
    fn foreign_node_does_not_affect_formation() {
        let (configured, old) = (configured(), NodeId(1));
        let foreign = |name, leader| {
            peer_status(
                name,
                old,
                Some(FormationStatus { cluster_id: Some(9), ..formed(&[old], leader) }),
            )
        };
        for foreign in [foreign("b", None), foreign("d", None), foreign("d", Some(old))] {
            let peers = [foreign, peer_status("c", C, Some(formed(&[C], Some(C))))];
            assert_eq!(
                next_step(A, "a", &configured, &peers),
                FormationStep::Join { leader: C, cluster_id: 7 }
            );
        }
        let peers = [foreign("d", None), unformed("b", B), unformed("c", C)];
        assert_eq!(next_step(A, "a", &configured, &peers), FormationStep::Bootstrap(vec![A, B, C]));
    }

    #[test]
    fn results_match_golden() {
        let results = [Ok(()), Err("this node is not the metadata leader".to_owned())];
        golden::assert_values(
            "formation-results",
            &results,
            |result| encode_result(result.clone()),
            |bytes| decode_result(&bytes),
        );
    }

    #[test]
    fn requests_and_status_match_golden() {
        let requests = [
            FormationRequest::Status,
            FormationRequest::Bootstrap { names: configured(), members: vec![A, B], cluster_id: 7 },
            FormationRequest::Leave,
            FormationRequest::LeaderUnreachable { leader: NodeId(7) },
            FormationRequest::TransferLeadership { connected: vec![NodeId(7), NodeId(8)] },
            FormationRequest::Join { name: "a".into() },
        ];
        golden::assert_covers! { requests;
            FormationRequest::Status, FormationRequest::Bootstrap { .. }, FormationRequest::Leave,
            FormationRequest::Join { .. }, FormationRequest::LeaderUnreachable { .. },
            FormationRequest::TransferLeadership { .. },
        };
        golden::assert_values("formation-requests", &requests, codec::encode, |bytes| {
            codec::decode(&bytes).unwrap()
        });
        let mut statuses = Vec::new();
        for leader in [None, Some(B)] {
            let nodes = vec![("a".into(), "host:1".to_owned()), ("b".into(), String::new())];
            let status = FormationStatus {
                cluster_id: Some(7),
                members: vec![A, B],
                leader,
                absences: [(C, Millis(1500))].into(),
                nodes,
                is_candidate: leader.is_none(),
            };
            statuses.push(status);
        }
        golden::assert_values("formation-status", &statuses, codec::encode, |bytes| {
            codec::decode(&bytes).unwrap()
        });
    }
}
