//! The statistics that a node reports about its queues and clients.
//!
//! Reports are sent as JSON. Fields that are usually empty or zero are omitted.

use std::collections::BTreeMap;

use amq_protocol_types::FieldTable;
use model::counters::{ByteCounters, ChurnCounters, ExchangeCounters, MessageCounters};
use model::gauges::{ClientGauges, QueueCounts, QueueGauges, QueueSums};
use model::id::{ConnectionId, NodeId, QueueId};
use serde::{Deserialize, Serialize};

use super::connection::{ChannelInfo, ConnectionInfo};
use super::node::NodeStats;
use super::queue::QueueStats;

/// One node's response to a statistics query.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeReport {
    pub id: NodeId,
    /// The classic queues that the node hosts and the quorum queues that it leads, sorted by ID.
    pub queues: Vec<QueueReport>,
    /// The last known state of local quorum queue replicas that have no leader, sorted by ID.
    pub leaderless: Vec<QueueReport>,
    /// The sums over the queues that the node hosts or leads. `None` unless requested, and
    /// if a local replica has no leader, because only a merge can account for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_sums: Option<Vec<QueueSum>>,
    /// The total of those queues and the hidden ones, with times since the Unix epoch. Only local.
    #[serde(skip)]
    pub queue_gauges: QueueGauges,
    /// Those of the queues that the node hosts or leads, in any order. `None` unless requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_counts: Option<Vec<(QueueId, QueueCounts)>>,
    /// The local quorum queue members, sorted by queue ID.
    pub members: Vec<ReplicaReport>,
    pub connections: Vec<ConnectionInfo>,
    pub channels: Vec<ChannelInfo>,
    /// The sums by protocol of the connections that are left out of these two.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub idle_clients: BTreeMap<String, ClientGauges>,
    /// Connection names and addresses, sent if `connections` was not requested.
    pub clients: Vec<ClientReport>,
    /// Empty unless exchanges were requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exchanges: Vec<ExchangeReport>,
    pub messages: MessageCounters,
    /// Client message counters by virtual host. Empty unless clients were requested.
    pub vhosts: BTreeMap<String, MessageCounters>,
    /// Bytes of open and closed connections by virtual host. Empty unless clients were requested.
    #[serde(default)]
    pub vhost_bytes: BTreeMap<String, ByteCounters>,
    pub churn: ChurnCounters,
    /// Present if node statistics were requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeStats>,
}

/// A queue, as reported by its home node or leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueueReport {
    pub id: QueueId,
    /// The leader's Raft term; 0 without a Raft group.
    #[serde(default, skip_serializing_if = "model::is_zero")]
    pub term: u64,
    pub stats: QueueStats,
    /// Empty without a Raft group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<NodeId>,
    /// Empty without a Raft group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<NodeId>,
    /// The members that have no vote yet, or that are far behind the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub catching_up: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consumers: Vec<ConsumerReport>,
}

/// Statistics summed over queues of one virtual host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueSum {
    pub vhost: String,
    /// The number of queues in the sum.
    pub queues: usize,
    /// Messages in any state.
    pub messages: u64,
    pub ready: u64,
    pub unsettled: u64,
    /// Only those of the disk.
    pub counters: MessageCounters,
}

impl QueueSum {
    pub fn new(vhost: &str, sums: &QueueSums) -> Self {
        let QueueSums { messages, ready, unsettled, disk_reads, disk_writes, .. } = *sums;
        let counters = MessageCounters { disk_reads, disk_writes, ..MessageCounters::default() };
        let queues = usize::try_from(sums.queues).unwrap_or(usize::MAX);
        Self { vhost: vhost.to_owned(), queues, messages, ready, unsettled, counters }
    }
}

/// A consumer, as reported by its queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct ConsumerReport {
    pub connection: ConnectionId,
    pub channel: u16,
    pub tag: String,
    pub ack_required: bool,
    pub exclusive: bool,
    /// Maximum number of unsettled deliveries; 0 means unlimited.
    pub prefetch_count: u32,
    /// Deliveries that are not settled yet; `None` for a stream.
    pub unsettled: Option<u64>,
    /// Arguments of `basic.consume`.
    #[serde(with = "metadata::arguments::text")]
    pub arguments: FieldTable,
    pub user: String,
    /// The consumer timeout, if any.
    pub timeout_ms: Option<u64>,
    /// Whether this is the active consumer. Only used for single-active-consumer queues.
    pub is_active: bool,
    /// Whether the consumer is suspended because it did not settle in time.
    pub timed_out: bool,
}

/// A node's replica of a quorum queue. Serialized as a tuple to keep large reports small.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(from = "(u64, u64, u64)", into = "(u64, u64, u64)")]
pub struct ReplicaReport {
    pub queue: QueueId,
    pub term: u64,
    /// The leader known to the replica; 0 if there is none.
    pub leader: NodeId,
}

impl From<(u64, u64, u64)> for ReplicaReport {
    fn from((queue, term, leader): (u64, u64, u64)) -> Self {
        Self { queue: QueueId(queue), term, leader: NodeId(leader) }
    }
}

impl From<ReplicaReport> for (u64, u64, u64) {
    fn from(member: ReplicaReport) -> Self {
        (member.queue.0, member.term, member.leader.0)
    }
}

/// The counters of an exchange that has had traffic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExchangeReport {
    pub vhost: String,
    pub name: String,
    pub counters: ExchangeCounters,
}

/// The details of a connection that its consumers are listed with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClientReport {
    pub id: ConnectionId,
    pub name: String,
    pub peer_host: String,
    pub peer_port: u16,
    /// The authentication backend that defines the user; `None` for an internal user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_backend: Option<String>,
}

impl NodeReport {
    pub fn empty(id: NodeId) -> Self {
        Self {
            id,
            queues: Vec::new(),
            leaderless: Vec::new(),
            queue_sums: None,
            queue_gauges: QueueGauges::default(),
            queue_counts: None,
            vhosts: BTreeMap::new(),
            vhost_bytes: BTreeMap::new(),
            members: Vec::new(),
            connections: Vec::new(),
            channels: Vec::new(),
            idle_clients: BTreeMap::new(),
            clients: Vec::new(),
            exchanges: Vec::new(),
            messages: MessageCounters::default(),
            churn: ChurnCounters::default(),
            node: None,
        }
    }

    /// The sum over all connections.
    pub fn client_gauges(&self) -> ClientGauges {
        let channels = self.channels.iter().map(|it| ClientGauges { consumers: 0, ..it.gauges() });
        let connections = self.connections.iter().map(ConnectionInfo::gauges);
        let mut sum = ClientGauges::default();
        self.idle_clients
            .values()
            .copied()
            .chain(connections)
            .chain(channels)
            .for_each(|it| sum += it);
        sum
    }
}
