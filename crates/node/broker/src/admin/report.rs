//! Builds this node's report on its queues, replicas and clients.

use std::collections::BTreeMap;
use std::time::Duration;

use admin_api::cluster_stats::NodeNames;
use admin_api::stats_query::StatsQuery;
use admin_api::view::node::NodeStats;
use admin_api::view::raft::{RaftMember, RaftRole};
use admin_api::view::report::{ConsumerReport, NodeReport, QueueReport, QueueSum, ReplicaReport};
use metadata::objects::Name;
use model::address::qualified_node_name;
use model::gauges::{QueueGauges, QueueSums};
use model::id::{NodeId, QueueId};
use model::time::Timestamp;
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::view::{QueueView, Scope, ShardView};
use raft::api::Role;
use raft::group::GroupId;
use raft::status::GroupStatus;
use runtime::clock;
use runtime::memory::{Pool, Reserve};

use crate::admin::clients::{self, Clients};
use crate::admin::views;
use crate::node::Node;

/// How long one request waits for optional details: the `timestamp` property of each queue's oldest
/// message, and state machine versions.
const DETAILS_TIMEOUT: Duration = Duration::from_millis(500);

/// Limits the reports in progress. Each [share](share_name) has a quarter of the turns, so its
/// requests wait here and not in front of the commands and reports of others.
#[derive(Debug)]
pub(crate) struct ReportTurns {
    views: Pool,
    encoding: Pool,
}

impl Default for ReportTurns {
    fn default() -> Self {
        Self { views: Pool::new(16), encoding: Pool::new(4) }
    }
}

impl ReportTurns {
    fn for_views(&self, share: &str) -> Reserve {
        self.views.share(share).reserve(1)
    }

    pub(super) fn for_encoding(&self, share: &str) -> Reserve {
        self.encoding.share(share).reserve(1)
    }
}

/// Names the share of turns and memory that `query` uses, so that large reports fail only their own
/// kind. Queries that select queues have one for each virtual host, by their first queue, and
/// another for non-administrators. Any other query shares only with equal ones.
pub(super) fn share_name(node: &Node, query: &StatsQuery) -> String {
    let Some(ids) = query.selected_queues() else {
        // Users must not gain shares by naming other clients.
        let only_connections = query.only_connections.as_ref().map(|_| Vec::new());
        return format!("{:?}", StatsQuery { only_connections, only_user: None, ..query.clone() });
    };
    let state = node.router.state();
    let vhost = ids.into_iter().find_map(|id| Some(&state.queue_by_id(id)?.vhost));
    format!("{vhost:?} {}", query.for_non_administrator)
}

/// Collects the local statistics selected by `query`.
pub(crate) async fn node_report(node: &Node, query: &StatsQuery) -> NodeReport {
    collect_views(node, query).await.into_report(node, query)
}

/// The input of a report. Unlike the report, it contains no copies of the arguments of consumers.
pub(super) struct Views {
    shards: ShardView,
    clients: Clients,
}

pub(super) async fn collect_views(node: &Node, query: &StatsQuery) -> Views {
    let queues = async {
        let scope = match (query.queues, query.queue_sums) {
            (true, _) => query.selected_queues().map_or(Scope::All, |it| Scope::Only(it.into())),
            (false, _) if query.queue_counts => Scope::Counts,
            (false, true) => Scope::Sums,
            (false, false) => return ShardView::default(),
        };
        let _turn = node.report_turns.for_views(&share_name(node, query)).await;
        node.local_view(scope).await
    };
    let (mut shards, clients) = tokio::join!(queues, clients::describe(node, query));
    if query.head_timestamps {
        let load = async {
            for view in &mut shards.queues {
                view.head_timestamp.load().await;
            }
        };
        // Results are cached, so the next request continues where this one stops.
        drop(tokio::time::timeout(DETAILS_TIMEOUT, load).await);
    }
    Views { shards, clients }
}

impl Views {
    pub(super) fn into_report(self, node: &Node, query: &StatsQuery) -> NodeReport {
        let Self { shards: ShardView { mut queues, sums, mut counts, .. }, clients } = self;
        let now = clock::now();
        let to_report = |view| queue_report(node, view, query, now);
        let leaderless: Vec<_> =
            queues.extract_if(.., |it| it.is_hearsay()).map(to_report).collect();
        if query.queue_counts {
            counts.extend(queues.drain(..).map(|view| (view.id, view.gauges(now).counts())));
        }
        let (by_vhost, queue_gauges) =
            if query.queue_sums { add_up(node, sums, &queues) } else { <_>::default() };
        let queue_sums = by_vhost.iter().map(|(vhost, sums)| QueueSum::new(vhost, sums));
        let totals = views::counters(node);
        let traffic = &node.totals.traffic;
        NodeReport {
            id: node.cluster.local.node,
            queues: queues.into_iter().map(to_report).collect(),
            queue_sums: (query.queue_sums && leaderless.is_empty()).then(|| queue_sums.collect()),
            queue_gauges,
            queue_counts: query.queue_counts.then_some(counts),
            leaderless,
            members: member_reports(node, query),
            connections: clients.connections,
            channels: clients.channels,
            idle_clients: clients.idle,
            clients: if query.queues && !query.connections {
                clients::summaries(node, query)
            } else {
                Vec::new()
            },
            exchanges: if query.exchanges { views::exchanges(node) } else { Vec::new() },
            messages: totals.messages(),
            vhosts: if query.connections { traffic.by_vhost() } else { BTreeMap::new() },
            vhost_bytes: if query.connections { traffic.bytes_by_vhost() } else { BTreeMap::new() },
            churn: totals.churn,
            node: query.nodes.then(|| NodeStats {
                certificates: views::certificates(node),
                ..views::node_stats(node)
            }),
        }
    }
}

/// Returns the sums of the listed queues by virtual host, and the total of all queues.
fn add_up(
    node: &Node,
    sums: Vec<(Name, QueueGauges)>,
    views: &[QueueView],
) -> (BTreeMap<Name, QueueSums>, QueueGauges) {
    let (state, now) = (node.router.state(), clock::now());
    let others = views.iter().map(|view| {
        let listed = state.queue_by_id(view.id).filter(|queue| !queue.is_set_aside_store());
        (listed.map(|queue| Name::clone(&queue.vhost)), view.gauges(now))
    });
    let (mut by_vhost, mut total) = (BTreeMap::<Name, QueueSums>::new(), QueueGauges::default());
    for (vhost, gauges) in sums.into_iter().map(|(vhost, it)| (Some(vhost), it)).chain(others) {
        total.add(&gauges);
        if let Some(vhost) = vhost {
            *by_vhost.entry(vhost).or_default() += gauges.sums;
        }
    }
    let [oldest_ready_at, oldest_unsettled_at] =
        [total.oldest_ready_at, total.oldest_unsettled_at].map(|at| at.map(clock::to_wall_time));
    (by_vhost, QueueGauges { oldest_ready_at, oldest_unsettled_at, ..total })
}

fn queue_report(node: &Node, view: QueueView, query: &StatsQuery, now: Timestamp) -> QueueReport {
    let selected = view.consumers.iter().enumerate().filter(|(_, consumer)| {
        query.consumers || consumer.exclusive || view.active_consumer == Some(consumer.id)
    });
    QueueReport {
        id: view.id,
        term: view.term.unwrap_or(0),
        stats: views::queue_stats(&view, now),
        consumers: selected.map(|(index, _)| consumer_report(&view, index)).collect(),
        catching_up: view.term.map_or_default(|_| catching_up(node, view.id)),
        voters: view.voters,
        learners: view.learners,
    }
}

/// The members of a queue that this node leads which add nothing to its safety yet.
fn catching_up(node: &Node, queue: QueueId) -> Vec<NodeId> {
    // A follower of a busy queue is always a few entries behind.
    const MAX_LAG: u64 = 16;
    let Some(status) = node.cluster.host.status(GroupId::from(queue)) else { return Vec::new() };
    let behind = status.members.iter().filter(|member| {
        // Until a promotion is committed, the new voters may still need the old ones for an election.
        status.is_changing
            || !member.is_voter
            || Some(member.matched.unwrap_or(0) + MAX_LAG) < status.committed
    });
    behind.map(|member| member.node).collect()
}

fn consumer_report(queue: &QueueView, index: usize) -> ConsumerReport {
    let consumer = &queue.consumers[index];
    ConsumerReport {
        unsettled: queue.unsettled_by_consumer.get(index).copied(),
        connection: consumer.connection,
        channel: consumer.channel,
        tag: consumer.tag.clone(),
        ack_required: !consumer.no_ack,
        exclusive: consumer.exclusive,
        prefetch_count: u32::from(consumer.prefetch),
        arguments: (*consumer.arguments).clone(),
        user: consumer.user.to_string(),
        timeout_ms: consumer.timeout,
        is_active: queue.active_consumer == Some(consumer.id)
            || (queue.stream.is_some() && !queue.standbys.contains(&consumer.id)),
        timed_out: queue.timed_out.contains(&consumer.id),
    }
}

fn member_reports(node: &Node, query: &StatsQuery) -> Vec<ReplicaReport> {
    let report = |queue, term, leader: Option<NodeId>| ReplicaReport {
        queue,
        term,
        leader: leader.unwrap_or(NodeId(0)),
    };
    match query.selected_queues() {
        _ if !query.queues || !query.members => Vec::new(),
        None => {
            let leaders = node.cluster.host.leaders();
            let queues = leaders.iter().filter(|info| info.group != cluster::METADATA_GROUP);
            queues.map(|info| report(QueueId(info.group.0), info.term, info.leader)).collect()
        }
        Some(queues) => {
            let member = |queue: QueueId| {
                let status = node.cluster.host.status(GroupId::from(queue))?;
                (!status.has_failed).then(|| report(queue, status.term, status.leader))
            };
            queues.into_iter().filter_map(member).collect()
        }
    }
}

/// Describes all local quorum queue members, ordered by queue ID.
pub(super) fn raft_members(node: &Node) -> Vec<RaftMember> {
    let local_id = node.cluster.local.node;
    let statuses = node.cluster.host.statuses();
    let queues = statuses.filter(|(group, _)| *group != cluster::METADATA_GROUP);
    queues.map(|(group, status)| raft_member(local_id, QueueId(group.0), &status)).collect()
}

/// Describes the local member of `queue`, even if its data is lost.
pub(super) fn local_raft_member(node: &Node, queue: QueueId) -> Option<RaftMember> {
    if let Some(status) = node.cluster.host.status(GroupId::from(queue)) {
        return Some(raft_member(node.cluster.local.node, queue, &status));
    }
    let replicas = &node.subsystems.queues.replicas;
    let end = replicas.stored_end(queue).unwrap_or_default();
    replicas.lost_reason(queue).map(|_| RaftMember {
        queue,
        role: RaftRole::Lost,
        has_leader: false,
        term: 0,
        last_index: end.index,
        last_term: end.term,
        commit_index: 0,
        applied_index: 0,
        snapshot_index: 0,
        log_bytes: 0,
        body_bytes: 0,
        received_chunks: 0,
        hibernated: false,
        damaged: false,
        blocked: false,
        machine_version: None,
        keyspace: None,
    })
}

/// [`local_raft_member`] with the effective version, which only the queue's shard knows.
pub(super) async fn member_status(node: &Node, queue: QueueId) -> Option<RaftMember> {
    let (reply_tx, view) = tokio::sync::oneshot::channel();
    node.shards.post(queue, Batch::single(Command::Queue(queue, QueueOp::View { reply_tx })));
    let view =
        tokio::time::timeout(DETAILS_TIMEOUT, view).await.ok().and_then(Result::ok).flatten();
    let machine_version = view.and_then(|view| view.machine_version);
    let state = node.router.state();
    let keyspace =
        state.queue_by_id(queue).and_then(|queue| queue.keyspace(node.cluster.local.node));
    let damaged =
        keyspace.is_some_and(|keyspace| node.cluster.host.damaged_keyspaces().contains(keyspace));
    let blocked = keyspace.is_some_and(|keyspace| node.members.is_blocked(keyspace));
    // Read before the status, so that a new keyspace is never reported with its predecessor's log.
    let keyspace = node.cluster.host.keyspace(GroupId::from(queue)).map(|keyspace| keyspace.0);
    Some(RaftMember {
        damaged,
        blocked,
        machine_version,
        keyspace,
        ..local_raft_member(node, queue)?
    })
}

fn raft_member(local_id: NodeId, queue: QueueId, status: &GroupStatus) -> RaftMember {
    let is_voter = status.members.iter().any(|member| member.node == local_id && member.is_voter);
    RaftMember {
        queue,
        role: match status.role {
            _ if status.has_failed => RaftRole::Failed,
            Role::Leader { .. } => RaftRole::Leader,
            Role::Follower { .. } if is_voter => RaftRole::Follower,
            Role::Follower { .. } => RaftRole::Learner,
        },
        has_leader: status.leader.is_some(),
        term: status.term,
        last_index: status.last.unwrap_or(0),
        last_term: status.last_term,
        commit_index: status.committed.unwrap_or(0),
        applied_index: status.applied.unwrap_or(0),
        snapshot_index: status.snapshot.unwrap_or(0),
        log_bytes: status.log_bytes,
        body_bytes: status.body_bytes,
        received_chunks: status.received_chunks,
        hibernated: status.is_hibernating,
        damaged: false,
        blocked: false,
        machine_version: None,
        keyspace: None,
    }
}

/// Returns the display names of all nodes. A wiped node rejoins under the same name with a new ID,
/// so its previous incarnation is marked "(lost)".
pub(super) fn node_names(node: &Node) -> NodeNames {
    let local_name = qualified_node_name(&node.config.node.name);
    let state = node.router.state();
    let mut all = BTreeMap::new();
    for record in state.nodes() {
        let name = qualified_node_name(&record.name);
        all.insert(record.id, if record.lost { format!("{name} (lost)") } else { name });
    }
    all.insert(node.cluster.local.node, local_name);
    NodeNames::new(all)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn reports_of_one_virtual_host_leave_turns_for_others() {
        let turns = ReportTurns::default();
        let steps: [fn(&ReportTurns, &str) -> Reserve; 2] =
            [ReportTurns::for_views, ReportTurns::for_encoding];
        for (take, share) in steps.into_iter().zip([4, 1]) {
            let held: Vec<_> =
                (0..20).filter_map(|_| take(&turns, "busy").now_or_never()).collect();
            assert_eq!(held.len(), share);
            assert!(take(&turns, "other").now_or_never().is_some());
        }
    }
}
