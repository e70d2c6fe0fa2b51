//! The distribution and replication lag of quorum queue members.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use admin_api::member_health::MemberHealth;
use serde::Serialize;
use utoipa::ToSchema;

use super::rules::{Facts, has_lost_member, is_below_target};

const MAX_LISTED: usize = 50;

/// The quorum queue members of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ReplicaOverview {
    /// When the facts were collected, in milliseconds since the Unix epoch.
    collected_at: u64,
    /// Sorted by name.
    nodes: Vec<NodeReplicas>,
    /// Up to 50 voters that lack committed entries, largest lag first.
    most_lagging: Vec<MemberLag>,
    /// Up to 50 queues that are below their target size or have a lost member. Their plans show
    /// what the reconciler will do.
    to_reconcile: Vec<QueueToReconcile>,
    /// The number of such queues in all virtual hosts.
    to_reconcile_count: usize,
}

/// The quorum queue members on one node.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
struct NodeReplicas {
    node: String,
    /// Whether the node responded.
    running: bool,
    leaders: u64,
    /// Includes leaders, learners and members that are down.
    members: u64,
    /// Voters that did not catch up within two seconds.
    lagging: u64,
    /// The largest lag of a voter in log entries; null if none is running.
    max_lag: Option<u64>,
}

/// A voter that lacks committed entries.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct MemberLag {
    vhost: String,
    /// The name of the queue.
    name: String,
    node: String,
    /// In log entries.
    lag: u64,
    /// False if the voter merely trails a busy leader.
    lagging: bool,
}

/// A quorum queue that needs a membership change.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct QueueToReconcile {
    vhost: String,
    name: String,
    /// The current number of members, including lost ones.
    members: usize,
    target: u64,
    has_lost_member: bool,
}

impl ReplicaOverview {
    /// Builds an overview with complete lists. Responses use [`Self::for_user`].
    pub(crate) fn new(facts: &Facts) -> Self {
        let mut nodes: BTreeMap<&str, NodeReplicas> = BTreeMap::new();
        for node in facts.state.nodes().filter(|node| !node.lost) {
            let running = facts.health.node(node.id) != MemberHealth::Down;
            nodes.entry(facts.names.name_of(node.id)).or_default().running = running;
        }
        let (mut most_lagging, mut to_reconcile) = (Vec::new(), Vec::new());
        for (queue, target) in &facts.queues {
            for id in queue.nodes() {
                let name = facts.names.name_of(id);
                let node = nodes.entry(name).or_default();
                node.members += 1;
                let voter = facts.health.voter(queue.id, id);
                let Some(voter) = voter.filter(|voter| voter.health != MemberHealth::Down) else {
                    continue;
                };
                let lagging = voter.health == MemberHealth::Lagging;
                node.leaders += u64::from(voter.is_leader);
                node.lagging += u64::from(lagging);
                node.max_lag = node.max_lag.max(Some(voter.lag));
                if voter.lag > 0 {
                    most_lagging.push(MemberLag {
                        vhost: queue.vhost.to_string(),
                        name: queue.name.to_string(),
                        node: name.to_owned(),
                        lag: voter.lag,
                        lagging,
                    });
                }
            }
            let has_lost_member = has_lost_member(&facts.state, queue, &facts.lost_members);
            if has_lost_member || is_below_target(&facts.state, queue, *target) {
                to_reconcile.push(QueueToReconcile {
                    vhost: queue.vhost.to_string(),
                    name: queue.name.to_string(),
                    members: queue.members.len(),
                    target: *target,
                    has_lost_member,
                });
            }
        }
        most_lagging.sort_by_key(|member| Reverse(member.lag));
        let nodes = nodes
            .into_iter()
            .map(|(name, counts)| NodeReplicas { node: name.to_owned(), ..counts });
        Self {
            collected_at: facts.now_ms,
            nodes: nodes.collect(),
            most_lagging,
            to_reconcile_count: to_reconcile.len(),
            to_reconcile,
        }
    }

    /// Keeps the totals, and limits the lists to the first queues that the user may see.
    pub(crate) fn for_user(&self, can_view_vhost: impl Fn(&str) -> bool) -> Self {
        let lagging = self.most_lagging.iter().filter(|member| can_view_vhost(&member.vhost));
        let queues = self.to_reconcile.iter().filter(|queue| can_view_vhost(&queue.vhost));
        Self {
            collected_at: self.collected_at,
            nodes: self.nodes.clone(),
            most_lagging: lagging.take(MAX_LISTED).cloned().collect(),
            to_reconcile: queues.take(MAX_LISTED).cloned().collect(),
            to_reconcile_count: self.to_reconcile_count,
        }
    }
}
