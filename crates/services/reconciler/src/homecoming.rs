//! Returns the leadership of queues to their home nodes, so that a restart leaves no imbalance.
//!
//! A hibernating group costs its leader nothing, so it returns only once it is in use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin_api::member_health::NodeProgress;
use futures_util::StreamExt;
use model::id::{NodeId, QueueId};
use model::version::V2;
use raft::status::GroupStatus;
use tokio::time::Instant;

use crate::members::{MAX_CONCURRENT_TRANSFERS, MembershipService};
use crate::membership_backend::{MembershipBackend, fetch_progress};

/// Shorter than the default time after which an idle group hibernates.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a home node must have been fit to lead, so that one that keeps failing gets no leaders.
const PROBATION: Duration = Duration::from_mins(1);
/// The committed entries that a home member may lack. A busy follower is always a few behind.
const MAX_LAG: u64 = 8;

/// Since when each boot of a peer has been fit to lead.
#[derive(Debug, Default)]
struct Probation(BTreeMap<NodeId, (u64, Instant)>);

impl Probation {
    /// Records the nodes that are fit `now`, each with its boot. Returns those that have passed.
    fn update(&mut self, now: Instant, fit: BTreeMap<NodeId, u64>) -> BTreeSet<NodeId> {
        self.0.retain(|node, (boot, _)| fit.get(node) == Some(boot));
        for (node, boot) in fit {
            self.0.entry(node).or_insert((boot, now));
        }
        let passed = self.0.iter().filter(|(_, (_, since))| now >= *since + PROBATION);
        passed.map(|(node, _)| *node).collect()
    }
}

/// Whether a node has a working disk, and reaches every node that is `connected` to this one.
fn is_fit(progress: &NodeProgress, connected: &BTreeMap<NodeId, u64>) -> bool {
    let misses_a_node = progress.disconnected.iter().any(|id| connected.contains_key(&NodeId(*id)));
    !progress.disk_full && !progress.disk_stalled && progress.disk_headroom > 0 && !misses_a_node
}

/// Whether the group is in use, and its member on `home` could take over at once.
fn can_return(status: &GroupStatus, home: NodeId) -> bool {
    let voter = status.members.iter().find(|member| member.node == home && member.is_voter);
    let reach = voter.and_then(|voter| voter.matched).map(|matched| matched + MAX_LAG);
    !status.is_hibernating && !status.is_changing && reach.is_some() && reach >= status.committed
}

/// Runs until shutdown.
pub(crate) async fn run(members: &MembershipService) {
    let mut probation = Probation::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let mut away = led_away_from_home(members);
        let passed = probation.update(Instant::now(), fit_homes(members, &away).await);
        away.retain(|(_, home)| passed.contains(home));
        let transfers = futures_util::stream::iter(away)
            .map(|(queue, home)| async move { (home, hand_over(members, queue, home).await) });
        let mut transfers = transfers.buffer_unordered(MAX_CONCURRENT_TRANSFERS);
        let mut returned = 0;
        while let Some((home, result)) = transfers.next().await {
            match result {
                Ok(has_returned) => returned += usize::from(has_returned),
                // A failed transfer has interrupted its queue for an election.
                Err(()) => _ = probation.0.remove(&home),
            }
        }
        if returned > 0 {
            tracing::info!(
                queues = returned,
                "returned the leadership of queues to their home nodes"
            );
        }
    }
}

/// The queues that this node leads in place of a connected node, each with that node.
fn led_away_from_home(members: &MembershipService) -> Vec<(QueueId, NodeId)> {
    let (state, homes) = (members.metadata.state(), members.eligible_nodes());
    let away = members.queues.led_queues().into_iter().filter_map(|id| {
        let queue = state.queue_by_id(id).filter(|queue| queue.member(queue.home).is_some())?;
        (queue.home != members.cluster.local.node && homes.contains(&queue.home))
            .then_some((id, queue.home))
    });
    if state.version() >= V2 { away.collect() } else { Vec::new() }
}

/// Asks the home nodes of the queues that are `away` about their state. Returns the boots of those
/// that are fit to lead.
async fn fit_homes(
    members: &MembershipService,
    away: &[(QueueId, NodeId)],
) -> BTreeMap<NodeId, u64> {
    let Some(&(any_queue, _)) = away.first() else { return BTreeMap::new() };
    let homes: BTreeSet<NodeId> = away.iter().map(|(_, home)| *home).collect();
    let peers = members.cluster.connected_peers();
    let connected: BTreeMap<NodeId, u64> = peers.iter().map(|peer| (peer.id, peer.boot)).collect();
    let reports = fetch_progress(&members.cluster, any_queue, homes.into_iter().collect()).await;
    let fit = reports.into_iter().filter(|(_, progress)| is_fit(progress, &connected));
    fit.filter_map(|(node, _)| Some((node, *connected.get(&node)?))).collect()
}

/// Returns whether the leadership of `queue` has moved to `home`, and fails if the attempt has.
async fn hand_over(members: &MembershipService, queue: QueueId, home: NodeId) -> Result<bool, ()> {
    let executor = &members.executor;
    if !executor.backend.status(queue).is_some_and(|status| can_return(&status, home))
        || executor.is_known_damaged(queue, home).await
        || executor.is_busy(queue)
    {
        return Ok(false);
    }
    executor.backend.transfer_leadership(queue, home).await.map(|()| true).map_err(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_or_a_failed_check_starts_the_probation_again() {
        let (start, node) = (Instant::now(), NodeId(2));
        let mut probation = Probation::default();
        let mut has_passed = |seconds, boot: Option<u64>| {
            let fit = boot.map(|boot| (node, boot)).into_iter().collect();
            probation.update(start + Duration::from_secs(seconds), fit).contains(&node)
        };
        assert!(!has_passed(0, Some(1)) && !has_passed(59, Some(1)));
        assert!(has_passed(60, Some(1)));
        assert!(!has_passed(65, Some(2)) && has_passed(125, Some(2)));
        assert!(!has_passed(130, None) && !has_passed(135, Some(2)));
    }

    #[test]
    fn a_node_must_have_space_and_reach_the_running_nodes() {
        let connected = BTreeMap::from([(NodeId(2), 1), (NodeId(3), 1)]);
        let fit = NodeProgress { disk_headroom: 1, disconnected: vec![4], ..Default::default() };
        assert!(is_fit(&fit, &connected));
        for unfit in [
            NodeProgress { disconnected: vec![3], ..fit.clone() },
            NodeProgress { disk_stalled: true, ..fit.clone() },
            NodeProgress { disk_full: true, ..fit.clone() },
            NodeProgress { disk_headroom: 0, ..fit },
        ] {
            assert!(!is_fit(&unfit, &connected), "{unfit:?}");
        }
    }
}
