//! Merges the reports of individual nodes into cluster-wide statistics.
//!
//! A classic queue is reported by its home node and a quorum queue by its leader; if two nodes
//! claim leadership, the higher term wins. If a node did not respond, its classic queues are shown
//! as down and its quorum queue members as offline. Streams are treated like quorum queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::objects::queue::{Queue, QueueKind};
use metadata::state::State;
use model::address::short_node_name;
use model::counters::{ByteCounters, ChurnCounters, ExchangeCounters, MessageCounters};
use model::gauges::ClientGauges;
use model::id::{ConnectionId, NodeId, QueueId};
use smallvec::SmallVec;

use crate::stats_query::StatsQuery;
use crate::view::connection::{ChannelInfo, ConnectionInfo};
use crate::view::consumer::{ConsumerActivity, ConsumerInfo};
use crate::view::node::NodeStats;
use crate::view::queue::{QueueDepth, QueueState, QueueStats};
use crate::view::report::{
    ClientReport, ConsumerReport, NodeReport, QueueReport, QueueSum, ReplicaReport,
};

/// The merged reports of the nodes that responded to a [`StatsQuery`].
#[derive(Debug, Clone, Default)]
pub struct ClusterStats {
    /// The requested queues. For a local query, only those that this node hosts or leads.
    pub queues: QueueInfoMap,
    pub connections: Vec<ConnectionInfo>,
    pub channels: Vec<ChannelInfo>,
    /// The sum over all connections that the query selects, including those that are not listed.
    pub client_gauges: ClientGauges,
    /// The name and peer address of each connection that a queue may refer to.
    pub clients: BTreeMap<ConnectionId, ClientReport>,
    /// The nodes that responded, by name.
    pub nodes: BTreeMap<String, NodeInfo>,
}

/// The node-wide counters and statistics from a node's report.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    pub messages: MessageCounters,
    /// Client message counters by virtual host.
    pub vhosts: BTreeMap<String, MessageCounters>,
    /// Bytes of client connections by virtual host.
    pub vhost_bytes: BTreeMap<String, ByteCounters>,
    pub churn: ChurnCounters,
    /// Present if node statistics were requested.
    pub stats: Option<NodeStats>,
}

/// Queues by ID. A sorted vector, because the entries are large and numerous, and a tree would move
/// them on insertion.
#[derive(Debug, Clone, Default)]
pub struct QueueInfoMap(Vec<(QueueId, QueueInfo)>);

impl QueueInfoMap {
    pub fn get(&self, queue: &QueueId) -> Option<&QueueInfo> {
        let index = self.0.binary_search_by_key(queue, |(id, _)| *id).ok()?;
        Some(&self.0[index].1)
    }

    pub fn iter(&self) -> impl Iterator<Item = &(QueueId, QueueInfo)> {
        self.0.iter()
    }

    pub fn values(&self) -> impl ExactSizeIterator<Item = &QueueInfo> + Clone {
        self.0.iter().map(|(_, info)| info)
    }
}

impl IntoIterator for QueueInfoMap {
    type Item = (QueueId, QueueInfo);
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// The statistics, consumers and placement of a queue.
#[derive(Debug, Clone)]
pub struct QueueInfo {
    /// All zero if no node reported the queue.
    pub stats: QueueStats,
    /// Whether the numbers in `stats` are known. If not, they must not be shown as zeros.
    pub has_stats: bool,
    /// Those that the query selects, except on nodes that did not respond.
    pub consumers: Vec<ConsumerInfo>,
    /// Shared, because many queues have the same placement.
    pub placement: Arc<QueuePlacement>,
}

/// The nodes that host a queue, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueuePlacement {
    /// The home node or leader, or the first member if no leader is known.
    pub node: String,
    /// The leader of a Raft group, or else the home node.
    pub leader: Option<String>,
    /// The nodes that have a replica.
    pub members: Vec<String>,
    /// The members that responded.
    pub online: Vec<String>,
    /// The members other than `node`.
    pub followers: Vec<String>,
    /// The followers that responded, vote and have caught up.
    pub synchronised: Vec<String>,
    /// Whether the leader or home node itself responded.
    pub has_leader: bool,
}

/// Maps between node IDs and node names.
#[derive(Debug, Clone)]
pub struct NodeNames {
    by_id: BTreeMap<NodeId, String>,
}

impl NodeNames {
    pub fn new(by_id: BTreeMap<NodeId, String>) -> Self {
        Self { by_id }
    }

    /// The name of `node`, or "unknown".
    pub fn name_of(&self, node: NodeId) -> &str {
        self.by_id.get(&node).map_or("unknown", String::as_str)
    }

    /// The IDs of all incarnations of a node: the current ID first, then the IDs from before it
    /// lost its data.
    pub fn incarnations(&self, name: &str) -> Vec<NodeId> {
        let lost_name = format!("{} (lost)", short_node_name(name));
        let lost = self.by_id.iter().filter(|(_, known)| short_node_name(known) == lost_name);
        self.find(name).into_iter().chain(lost.map(|(node, _)| *node)).collect()
    }

    /// Looks up a node by `NAME`, `leveret@NAME` or `rabbit@NAME`.
    pub fn find(&self, name: &str) -> Option<NodeId> {
        let name = short_node_name(name);
        self.by_id.iter().find(|(_, known)| short_node_name(known) == name).map(|(node, _)| *node)
    }
}

impl ClusterStats {
    /// The consumers of all queues.
    pub fn consumers(&self) -> impl Iterator<Item = &ConsumerInfo> {
        self.queues.values().flat_map(|queue| &queue.consumers)
    }
}

/// Stored inline, since queues rarely have more than five members.
type NodeIds = SmallVec<NodeId, 5>;

/// A [`QueuePlacement`] with node IDs instead of names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PlacementIds {
    node: NodeId,
    leader: Option<NodeId>,
    members: NodeIds,
    online: NodeIds,
    synchronised: NodeIds,
    has_leader: bool,
    /// Whether most voters are online. Without a leader's report, all members count as voters.
    has_majority: bool,
}

impl PlacementIds {
    fn from_metadata(queue: &Queue) -> Self {
        let members: NodeIds =
            if queue.has_raft_group() { queue.nodes().collect() } else { [queue.home].into() };
        Self {
            node: members.first().copied().unwrap_or(queue.home),
            leader: members.first().copied(),
            online: members.clone(),
            synchronised: NodeIds::new(),
            members,
            has_leader: true,
            has_majority: true,
        }
    }

    fn resolve_names(&self, names: &NodeNames) -> QueuePlacement {
        let name = |node: &NodeId| names.name_of(*node).to_owned();
        let sorted = |nodes: &NodeIds| {
            let mut nodes: Vec<String> = nodes.iter().map(name).collect();
            nodes.sort_unstable();
            nodes
        };
        QueuePlacement {
            node: name(&self.node),
            leader: self.leader.as_ref().map(name),
            members: sorted(&self.members),
            online: sorted(&self.online),
            followers: sorted(
                &self.members.iter().copied().filter(|it| *it != self.node).collect(),
            ),
            synchronised: sorted(&self.synchronised),
            has_leader: self.has_leader,
        }
    }
}

/// Merges node reports. The local node's report must come first.
pub fn merge(
    state: &State,
    names: &NodeNames,
    query: &StatsQuery,
    reports: Vec<NodeReport>,
) -> ClusterStats {
    let mut cluster_stats = ClusterStats::default();
    let mut connection_nodes = BTreeMap::new();
    for report in &reports {
        let (messages, churn, stats) = (report.messages, report.churn, report.node.clone());
        let (vhosts, vhost_bytes) = (report.vhosts.clone(), report.vhost_bytes.clone());
        let info = NodeInfo { messages, vhosts, vhost_bytes, churn, stats };
        cluster_stats.nodes.insert(names.name_of(report.id).to_owned(), info);

        for client in &report.clients {
            connection_nodes.insert(client.id, names.name_of(report.id));
            cluster_stats.clients.insert(client.id, client.clone());
        }
        cluster_stats.client_gauges += report.client_gauges();
        for connection in report.connections.iter().filter(|_| query.queues) {
            connection_nodes.insert(connection.id, names.name_of(report.id));
            let client = ClientReport {
                id: connection.id,
                name: connection.name.clone(),
                peer_host: connection.peer_host.clone(),
                peer_port: connection.peer_port,
                user_backend: connection.user_backend.clone(),
            };
            cluster_stats.clients.insert(connection.id, client);
        }
    }
    let mut cursors: Vec<ReportCursor<'_>> = reports.iter().map(ReportCursor::new).collect();
    let mut placements: BTreeMap<PlacementIds, Arc<QueuePlacement>> = BTreeMap::new();
    let mut queues = Vec::with_capacity(reports.iter().map(|report| report.queues.len()).sum());
    for queue in requested_queues(state, query) {
        let entries: QueueEntries<'_> =
            cursors.iter_mut().map(|cursor| cursor.advance_to(queue.id)).collect();
        // A local query covers only the queues that this node hosts or leads.
        if !query.cluster_wide && entries.iter().all(|entry| entry.hosted.is_none()) {
            continue;
        }
        let merge = if queue.has_raft_group() { merge_group } else { merge_single };
        let (report, ids) = merge(queue, &entries);
        let reported_state = report.map_or_default(|report| report.stats.state);
        let state = derive_state(queue, reported_state, &ids);
        let report = report
            .or_else(|| most_advanced_replica(&entries).filter(|_| state == QueueState::Minority));
        let has_stats = report.is_some() || state == QueueState::Running;
        let stats = QueueStats { state, ..report.map_or_default(|report| report.stats.clone()) };
        let consumers = report.map_or(&[][..], |report| report.consumers.as_slice());
        let single_active = !consumers.is_empty() && queue.is_single_active();
        let consumer = |consumer: &ConsumerReport| {
            let client = cluster_stats.clients.get(&consumer.connection)?;
            let node = connection_nodes.get(&consumer.connection)?;
            Some(consumer_info(queue, consumer, single_active, client, node))
        };
        let consumers = consumers.iter().filter_map(consumer).collect();
        let resolve = |ids: &PlacementIds| Arc::new(ids.resolve_names(names));
        let placement = Arc::clone(placements.entry(ids).or_insert_with_key(resolve));
        queues.push((queue.id, QueueInfo { stats, has_stats, consumers, placement }));
    }
    cluster_stats.queues = QueueInfoMap(queues);
    for report in reports {
        cluster_stats.connections.extend(report.connections);
        cluster_stats.channels.extend(report.channels);
    }
    cluster_stats
}

/// Sums exchange counters over all nodes, keyed by virtual host and exchange name.
pub fn sum_exchange_counters(
    reports: &[NodeReport],
) -> BTreeMap<(String, String), ExchangeCounters> {
    let mut sums: BTreeMap<_, ExchangeCounters> = BTreeMap::new();
    for report in reports.iter().flat_map(|report| &report.exchanges) {
        sums.entry((report.vhost.clone(), report.name.clone())).or_default().add(&report.counters);
    }
    sums
}

/// Sums queue statistics by virtual host, skipping queues that are not listed in `state`.
pub fn sum_queues<'a>(
    state: &State,
    queues: impl IntoIterator<Item = (QueueId, &'a MessageCounters, QueueDepth)>,
) -> Vec<QueueSum> {
    let mut sums: BTreeMap<&str, QueueSum> = BTreeMap::new();
    for (id, counters, depth) in queues {
        let Some(queue) = state.queue_by_id(id).filter(|it| !it.is_set_aside_store()) else {
            continue;
        };
        let sum = sums.entry(&*queue.vhost).or_default();
        sum.queues += 1;
        sum.messages += depth.total;
        sum.ready += depth.ready;
        sum.unsettled += depth.unsettled;
        sum.counters.add(counters);
    }
    sums.into_iter().map(|(vhost, sum)| QueueSum { vhost: vhost.to_owned(), ..sum }).collect()
}

/// Concatenates the queue sums of all nodes. Returns `None` if a node sent none, or if they cover
/// more queues than exist, as happens while a deposed leader still reports its queues.
pub fn reported_queue_sums(state: &State, reports: &[NodeReport]) -> Option<Vec<QueueSum>> {
    let mut sums = Vec::new();
    for report in reports {
        sums.extend_from_slice(report.queue_sums.as_deref()?);
    }
    let reported: usize = sums.iter().map(|sum| sum.queues).sum();
    let declared: usize = state.vhosts().map(|vhost| state.listed_queue_count(&vhost.name)).sum();
    (reported <= declared).then_some(sums)
}

/// The queues selected by `query`, sorted by ID.
fn requested_queues<'a>(
    state: &'a State,
    query: &StatsQuery,
) -> Box<dyn Iterator<Item = &'a Arc<Queue>> + 'a> {
    match query.selected_queues() {
        _ if !query.queues => Box::new(std::iter::empty()),
        Some(ids) => Box::new(ids.into_iter().filter_map(move |id| state.queue_by_id(id))),
        None => Box::new(state.all_queues()),
    }
}

/// A cursor over the lists in a node's report, which are sorted by queue ID.
struct ReportCursor<'a> {
    node: NodeId,
    queues: &'a [QueueReport],
    leaderless: &'a [QueueReport],
    members: &'a [ReplicaReport],
}

/// The data that one node reported for one queue.
struct QueueEntry<'a> {
    node: NodeId,
    /// Present if the node hosts or leads the queue.
    hosted: Option<&'a QueueReport>,
    /// The state of the node's replica, if it has no leader.
    leaderless: Option<&'a QueueReport>,
    /// Present if the node is a member of the quorum queue.
    replica: Option<&'a ReplicaReport>,
}

/// The entries of all nodes for one queue, starting with the local node.
type QueueEntries<'a> = SmallVec<QueueEntry<'a>, 5>;

impl<'a> ReportCursor<'a> {
    fn new(report: &'a NodeReport) -> Self {
        Self {
            node: report.id,
            queues: &report.queues,
            leaderless: &report.leaderless,
            members: &report.members,
        }
    }

    /// Returns the entry for `queue`. Must be called with ascending IDs.
    fn advance_to(&mut self, queue: QueueId) -> QueueEntry<'a> {
        QueueEntry {
            node: self.node,
            hosted: advance_to_queue(&mut self.queues, queue, |report| report.id),
            leaderless: advance_to_queue(&mut self.leaderless, queue, |report| report.id),
            replica: advance_to_queue(&mut self.members, queue, |report| report.queue),
        }
    }
}

fn advance_to_queue<'a, T>(
    rest: &mut &'a [T],
    queue: QueueId,
    id: fn(&T) -> QueueId,
) -> Option<&'a T> {
    while let Some((first, others)) = rest.split_first() {
        if id(first) > queue {
            return None;
        }
        *rest = others;
        if id(first) == queue {
            return Some(first);
        }
    }
    None
}

/// The most advanced replica of a quorum queue that has no leader.
fn most_advanced_replica<'a>(entries: &QueueEntries<'a>) -> Option<&'a QueueReport> {
    entries.iter().filter_map(|entry| entry.leaderless).max_by_key(|replica| {
        let counters = &replica.stats.counters;
        counters.publish + counters.deliver_get() + counters.ack
    })
}

fn merge_single<'a>(
    queue: &Queue,
    entries: &QueueEntries<'a>,
) -> (Option<&'a QueueReport>, PlacementIds) {
    let home = entries.iter().find(|entry| entry.node == queue.home);
    // A running node does not necessarily serve the named journal that it served last.
    let home = home.filter(|home| !queue.is_paired() || home.hosted.is_some());
    let mut ids = PlacementIds::from_metadata(queue);
    if home.is_none() {
        ids.online.clear();
        ids.has_leader = false;
    }
    (home.and_then(|home| home.hosted), ids)
}

fn merge_group<'a>(
    queue: &Queue,
    entries: &QueueEntries<'a>,
) -> (Option<&'a QueueReport>, PlacementIds) {
    let leaders = entries.iter().filter_map(|entry| Some((entry.node, entry.hosted?)));
    let leader_report = leaders.max_by_key(|(_, hosted)| hosted.term);
    let (voters, learners): (NodeIds, &[NodeId]) = match leader_report {
        Some((_, hosted)) if !hosted.voters.is_empty() => {
            (hosted.voters.iter().copied().collect(), &hosted.learners)
        }
        _ => (queue.nodes().collect(), &[]),
    };
    let is_online =
        |node: &NodeId| entries.iter().any(|entry| entry.node == *node && entry.replica.is_some());
    let leader_hint = || {
        let replicas = entries.iter().filter_map(|entry| entry.replica);
        let with_leader = replicas.filter(|replica| replica.leader != NodeId(0));
        with_leader.max_by_key(|replica| replica.term).map(|replica| replica.leader)
    };
    let leader = leader_report.map(|(node, _)| node).or_else(leader_hint);
    let has_majority = voters.iter().copied().filter(is_online).count() * 2 > voters.len();
    let is_synchronised = |node: &NodeId| {
        leader_report.is_some_and(|(leader, it)| *node != leader && !it.catching_up.contains(node))
    };
    let synchronised = voters.iter().copied().filter(is_online).filter(is_synchronised).collect();
    let mut members = voters;
    members.extend(learners);
    let ids = PlacementIds {
        node: leader.or_else(|| queue.nodes().next()).unwrap_or(queue.home),
        leader,
        online: members.iter().copied().filter(is_online).collect(),
        members,
        synchronised,
        has_leader: leader_report.is_some(),
        has_majority,
    };
    (leader_report.map(|(_, hosted)| hosted), ids)
}

/// Applies RabbitMQ's rules: a replicated queue is `minority` if too few voters are online, and `down`
/// if none is online or if it has a majority but no leader.
fn derive_state(queue: &Queue, reported: QueueState, ids: &PlacementIds) -> QueueState {
    if queue.has_raft_group() && !ids.online.is_empty() && !ids.has_majority {
        QueueState::Minority
    } else if ids.online.is_empty() || !ids.has_leader {
        QueueState::Down
    } else {
        reported
    }
}

fn consumer_info(
    queue: &Queue,
    consumer: &ConsumerReport,
    single_active: bool,
    client: &ClientReport,
    node: &str,
) -> ConsumerInfo {
    let has_standbys = queue.kind == QueueKind::Stream
        && metadata::arguments::boolean(&consumer.arguments, "x-single-active-consumer")
            == Some(true);
    ConsumerInfo {
        tag: consumer.tag.clone(),
        vhost: queue.vhost.to_string(),
        queue: queue.name.to_string(),
        ack_required: consumer.ack_required,
        exclusive: consumer.exclusive,
        prefetch_count: consumer.prefetch_count,
        arguments: consumer.arguments.clone(),
        activity: match (single_active || has_standbys, consumer.is_active) {
            _ if consumer.timed_out => ConsumerActivity::TimedOut,
            (false, _) => ConsumerActivity::Up,
            (true, true) => ConsumerActivity::SingleActive,
            (true, false) => ConsumerActivity::Waiting,
        },
        timeout_ms: consumer.timeout_ms,
        node: node.to_owned(),
        unsettled: consumer.unsettled,
        channel: consumer.channel,
        connection_name: client.name.clone(),
        peer_host: client.peer_host.clone(),
        peer_port: client.peer_port,
        user: consumer.user.clone(),
        user_backend: client.user_backend.clone(),
    }
}
