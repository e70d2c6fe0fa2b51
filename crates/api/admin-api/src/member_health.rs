//! Decides which voters of a Raft group can acknowledge writes.
//!
//! A voter is ready if its replica runs, its node's disk accepts writes, and it has every entry
//! that was committed when the probe began. The caller samples the nodes again while a voter lags,
//! up to a timeout. Lag is thus measured in time, whatever the rate and size of entries.

use std::collections::{BTreeMap, BTreeSet};

use model::id::{NodeId, QueueId};
use serde::{Deserialize, Serialize};

/// Whether a member can acknowledge writes, or the reason why it cannot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberHealth {
    Ready,
    /// The node did not respond, or has no running replica.
    Down,
    Lagging,
    DiskFull,
    DiskStalled,
}

impl MemberHealth {
    /// The state shown for a member that runs but cannot acknowledge.
    pub fn warning(self) -> Option<&'static str> {
        match self {
            Self::Ready | Self::Down => None,
            Self::Lagging => Some("lagging"),
            Self::DiskFull => Some("disk_full"),
            Self::DiskStalled => Some("disk_stalled"),
        }
    }
}

/// One node's response to a probe.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeProgress {
    pub disk_full: bool,
    pub disk_stalled: bool,
    /// Free bytes above `disk.free_limit`; 0 during a disk alarm.
    pub disk_headroom: u64,
    /// Omits failed and lost replicas.
    pub replicas: Vec<ReplicaProgress>,
    /// The IDs of the nodes to which it has no connection.
    pub disconnected: Vec<u64>,
}

impl NodeProgress {
    fn health(&self) -> MemberHealth {
        if self.disk_stalled {
            MemberHealth::DiskStalled
        } else if self.disk_full {
            MemberHealth::DiskFull
        } else {
            MemberHealth::Ready
        }
    }
}

/// The log position of a running replica. An index of 0 means none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ReplicaProgress {
    /// The queue ID, or `None` for the metadata group.
    pub queue: Option<u64>,
    pub is_leader: bool,
    pub term: u64,
    pub last: u64,
    pub committed: u64,
    /// The node ID and match index of each voter. Only a leader knows the match indexes.
    pub voters: Vec<(u64, u64)>,
}

/// The state of one voter of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voter {
    pub health: MemberHealth,
    pub is_leader: bool,
    /// Committed entries that the voter lacked in the latest sample; 0 if it is down.
    pub lag: u64,
}

/// The health of all voters. Groups are identified by queue ID, and the metadata group by `None`.
#[derive(Debug, Default)]
pub struct ClusterHealth {
    nodes: BTreeMap<NodeId, MemberHealth>,
    groups: BTreeMap<Option<QueueId>, BTreeMap<NodeId, Voter>>,
    /// The commit index of each group in its first sample.
    targets: BTreeMap<Option<QueueId>, u64>,
    /// Pairs of nodes that responded, but are not connected. The lower ID comes first.
    broken_links: BTreeSet<(NodeId, NodeId)>,
}

impl ClusterHealth {
    /// Evaluates the next sample of the nodes that responded.
    pub fn update(&mut self, sample: &BTreeMap<NodeId, NodeProgress>) {
        self.nodes = sample.iter().map(|(node, progress)| (*node, progress.health())).collect();
        self.groups.clear();
        self.broken_links.clear();
        let mut groups: BTreeMap<Option<QueueId>, BTreeMap<NodeId, &ReplicaProgress>> =
            BTreeMap::new();
        for (node, progress) in sample {
            let peers = progress.disconnected.iter().copied().map(NodeId);
            let running = peers.filter(|peer| sample.contains_key(peer));
            self.broken_links.extend(running.map(|peer| link(*node, peer)));
            for replica in &progress.replicas {
                groups.entry(replica.queue.map(QueueId)).or_default().insert(*node, replica);
            }
        }
        for (group, replicas) in groups {
            let newest = replicas
                .iter()
                .max_by_key(|(_, replica)| (replica.is_leader, replica.term, replica.last));
            let Some((&newest_node, newest)) = newest else { continue };
            let running = newest.voters.iter().filter_map(|(node, _)| replicas.get(&NodeId(*node)));
            let committed = running.map(|replica| replica.committed).max().unwrap_or(0);
            let target = *self.targets.entry(group).or_insert(committed);
            for &(node, matched) in &newest.voters {
                let node = NodeId(node);
                // An idle follower learns the commit index late. Its log may have diverged or
                // shrunk, so the leader and the follower must agree.
                let position = replicas.get(&node).map(|replica| {
                    let agreed =
                        if newest.is_leader { replica.last.min(matched) } else { replica.last };
                    replica.committed.max(agreed)
                });
                let health = match position {
                    None => MemberHealth::Down,
                    Some(_) if !self.is_node_ready(node) => self.nodes[&node],
                    Some(position) if position >= target => MemberHealth::Ready,
                    Some(_) => MemberHealth::Lagging,
                };
                let voter = Voter {
                    health,
                    is_leader: newest.is_leader && node == newest_node,
                    lag: position.map_or(0, |position| committed.saturating_sub(position)),
                };
                self.groups.entry(group).or_default().insert(node, voter);
            }
        }
    }

    /// Whether another sample may find more voters ready.
    pub fn has_lagging_voter(&self) -> bool {
        self.groups
            .values()
            .flat_map(BTreeMap::values)
            .any(|voter| voter.health == MemberHealth::Lagging)
    }

    /// The health of the disk of `node`, or `Down` if the node did not respond.
    pub fn node(&self, node: NodeId) -> MemberHealth {
        self.nodes.get(&node).copied().unwrap_or(MemberHealth::Down)
    }

    /// The voters of `group`; none if no node that responded runs a replica.
    pub fn voters(&self, group: Option<QueueId>) -> impl Iterator<Item = (NodeId, Voter)> {
        self.groups.get(&group).into_iter().flatten().map(|(node, voter)| (*node, *voter))
    }

    /// The voter of `queue` on `node`.
    pub fn voter(&self, queue: QueueId, node: NodeId) -> Option<Voter> {
        self.groups.get(&Some(queue))?.get(&node).copied()
    }

    /// Whether `node` responded and its disk accepts writes.
    pub fn is_node_ready(&self, node: NodeId) -> bool {
        self.node(node) == MemberHealth::Ready
    }

    /// The [warning](MemberHealth::warning) of the voter of `queue` on `node`.
    pub fn warning(&self, queue: QueueId, node: NodeId) -> Option<&'static str> {
        self.voter(queue, node)?.health.warning()
    }

    /// Whether `node` is a voter of `queue` that did not respond or whose replica has stopped.
    pub fn is_down(&self, queue: QueueId, node: NodeId) -> bool {
        self.voter(queue, node).is_some_and(|voter| voter.health == MemberHealth::Down)
    }

    /// Whether `node` runs a voter of `group` and no other ready voter reaches a majority without it.
    pub fn is_critical(&self, group: Option<QueueId>, node: NodeId) -> bool {
        let Some(voters) = self.groups.get(&group) else { return false };
        let others = || {
            voters.iter().filter(|(id, voter)| **id != node && voter.health == MemberHealth::Ready)
        };
        let can_lead = |leader: NodeId| {
            let reached =
                others().filter(|(id, _)| !self.broken_links.contains(&link(leader, **id)));
            reached.count() > voters.len() / 2
        };
        voters.get(&node).is_some_and(|voter| voter.health != MemberHealth::Down)
            && !others().any(|(id, _)| can_lead(*id))
    }

    /// The pairs of running nodes that are not connected.
    pub fn broken_links(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.broken_links.iter().copied()
    }

    /// Each node that has a voter with a warning, and that warning.
    pub fn node_warnings(&self) -> BTreeMap<NodeId, &'static str> {
        let voters = self.groups.values().flatten();
        voters.filter_map(|(node, voter)| Some((*node, voter.health.warning()?))).collect()
    }
}

fn link(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes 1 (the leader) and 2 have committed `index`. The other arguments describe node 3.
    fn sample(index: u64, last: u64, matched: u64) -> BTreeMap<NodeId, NodeProgress> {
        let progress = |node: u64, last: u64, committed: u64| {
            let (is_leader, voters) = (node == 1, vec![(1, index), (2, index), (3, matched)]);
            let replica =
                ReplicaProgress { queue: None, is_leader, term: 1, last, committed, voters };
            (NodeId(node), NodeProgress { replicas: vec![replica], ..NodeProgress::default() })
        };
        BTreeMap::from([progress(1, index, index), progress(2, index, index), progress(3, last, 0)])
    }

    fn critical_nodes(sample: &BTreeMap<NodeId, NodeProgress>) -> Vec<u64> {
        let mut health = ClusterHealth::default();
        health.update(sample);
        (1..=4).filter(|node| health.is_critical(None, NodeId(*node))).collect()
    }

    #[test]
    fn voter_with_short_or_diverged_log_is_not_counted() {
        for (last, matched) in [(10, 10), (10, 100), (200, 10)] {
            assert_eq!(critical_nodes(&sample(100, last, matched)), [1, 2]);
        }
    }

    #[test]
    fn node_between_two_disconnected_voters_is_critical() {
        let mut nodes = sample(100, 100, 100);
        nodes.entry(NodeId(3)).or_default().disconnected = vec![1, 4];
        assert_eq!(critical_nodes(&nodes), [2]);
    }

    #[test]
    fn lag_counts_committed_entries_that_a_voter_lacks() {
        for (last, matched, lag) in [(10, 10, 90), (200, 10, 90), (200, 200, 0)] {
            let mut health = ClusterHealth::default();
            health.update(&sample(100, last, matched));
            let voters = health.voters(None).map(|(_, voter)| (voter.is_leader, voter.lag));
            assert_eq!(voters.collect::<Vec<_>>(), [(true, 0), (false, 0), (false, lag)]);
        }
    }

    #[test]
    fn voters_of_idle_and_unused_groups_are_counted() {
        for index in [0, 100] {
            assert!(critical_nodes(&sample(index, index, index)).is_empty());
        }
    }

    #[test]
    fn voter_that_trails_a_busy_leader_is_counted() {
        let mut health = ClusterHealth::default();
        health.update(&sample(10_000, 5000, 5000));
        assert!(health.has_lagging_voter());
        health.update(&sample(20_000, 15_000, 15_000));
        assert!(!health.has_lagging_voter() && !health.is_critical(None, NodeId(1)));
    }

    #[test]
    fn stopped_replica_on_a_running_node_is_down() {
        let mut nodes = sample(100, 100, 100);
        for replica in nodes.values_mut().flat_map(|progress| &mut progress.replicas) {
            replica.queue = Some(7);
        }
        nodes.entry(NodeId(3)).or_default().replicas.clear();
        let mut health = ClusterHealth::default();
        health.update(&nodes);
        assert!((1..=4).filter(|node| health.is_down(QueueId(7), NodeId(*node))).eq([3]));
    }

    #[test]
    fn voter_with_full_or_stalled_disk_is_not_counted() {
        for is_full in [false, true] {
            let mut nodes = sample(100, 100, 100);
            let leader = nodes.entry(NodeId(1)).or_default();
            (leader.disk_full, leader.disk_stalled) = (is_full, !is_full);
            assert_eq!(critical_nodes(&nodes), [2, 3]);
        }
    }
}
