//! Samples the nodes for [`ClusterHealth`], without waking hibernating groups.

use std::collections::BTreeMap;
use std::time::Duration;

use admin_api::member_health::{ClusterHealth, NodeProgress, ReplicaProgress};
use admin_api::request::{NodesExt as _, Progress};
use futures_util::future::join_all;
use model::id::{NodeId, QueueId};
use raft::api::Role;
use raft::group::GroupId;
use raft::status::GroupStatus;
use tokio::time::{Instant, sleep};

use crate::node::Node;

/// How far a voter may trail the commit index and still count as ready.
const MAX_LAG: Duration = Duration::from_secs(2);
/// The delay between samples starts at this value and doubles.
const MIN_SAMPLE_DELAY: Duration = Duration::from_millis(10);

/// Probes the voters of `queue`, or of all groups if it is `None`.
pub(super) async fn probe(node: &Node, queue: Option<QueueId>) -> ClusterHealth {
    let mut peers = Vec::new();
    for peer in node.cluster.connected_peers() {
        peers.push(peer.id);
    }
    let mut health = ClusterHealth::default();
    let mut sample = sample_nodes(node, &peers, queue).await;
    health.update(&sample);
    let (deadline, mut delay) = (Instant::now() + MAX_LAG, MIN_SAMPLE_DELAY);
    while health.has_lagging_voter() && Instant::now() < deadline {
        sleep(delay.min(deadline.saturating_duration_since(Instant::now()))).await;
        delay *= 2;
        // Wait for an unresponsive node only once.
        peers.retain(|peer| sample.contains_key(peer));
        sample = sample_nodes(node, &peers, queue).await;
        health.update(&sample);
    }
    health
}

async fn sample_nodes(
    node: &Node,
    peers: &[NodeId],
    queue: Option<QueueId>,
) -> BTreeMap<NodeId, NodeProgress> {
    let requests: Vec<_> = peers.iter().map(|peer| node.call(*peer, Progress { queue })).collect();
    let outcomes = peers.iter().zip(join_all(requests).await);
    let remote = outcomes.filter_map(|(peer, progress)| Some((*peer, progress.ok()?)));
    remote.chain([(node.cluster.local.node, local_progress(node, queue))]).collect()
}

/// Describes the local disk and the local replica of `queue`, or all replicas if it is `None`.
pub(super) fn local_progress(node: &Node, queue: Option<QueueId>) -> NodeProgress {
    let host = &node.cluster.host;
    let groups = queue.map_or_else(|| host.groups(), |queue| vec![GroupId::from(queue)]);
    let replicas = groups.into_iter().filter_map(|group| {
        let status = host.status(group).filter(|status| !status.has_failed)?;
        Some(replica_progress(group, &status))
    });
    let (state, peers) = (node.router.state(), node.cluster.connected_peers());
    let is_connected = |id| id == node.cluster.local.node || peers.iter().any(|peer| peer.id == id);
    NodeProgress {
        disconnected: state.nodes().filter(|it| !is_connected(it.id)).map(|it| it.id.0).collect(),
        disk_full: node.journal.stats().full,
        disk_stalled: node.journal.is_stalled(),
        disk_headroom: node.disk_headroom(),
        replicas: replicas.collect(),
    }
}

fn replica_progress(group: GroupId, status: &GroupStatus) -> ReplicaProgress {
    let voters = status.members.iter().filter(|member| member.is_voter);
    ReplicaProgress {
        queue: (group != cluster::METADATA_GROUP).then_some(group.0),
        is_leader: matches!(status.role, Role::Leader { .. }),
        term: status.term,
        last: status.last.unwrap_or(0),
        committed: status.committed.max(status.applied).unwrap_or(0),
        voters: voters.map(|voter| (voter.node.0, voter.matched.unwrap_or(0))).collect(),
    }
}
