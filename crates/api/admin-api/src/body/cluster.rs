//! The cluster and its nodes.

use model::address::Address;
use model::counters::ByteCounters;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::members::QueueResult;
use super::statistics::{
    Churn, JournalActivity, LinkTraffic, MessageStats, NodeUsage, QueueTotals, SamplePair,
    Statistics as _,
};
use crate::view::node::{self, NodeStats};
use crate::{response, version};

/// Users without the `monitoring` tag get the totals of their own virtual hosts, and no details of
/// nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    pub cluster_name: String,
    pub cluster_tags: Map<String, Value>,
    #[serde(flatten)]
    pub versions: Versions,
    pub default_queue_type: String,
    pub exchange_types: Vec<Capability>,
    pub object_totals: ObjectTotals,
    pub queue_totals: QueueTotals,
    pub message_stats: MessageStats,
    pub churn_rates: Churn,
    /// The node that answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The listeners of all nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<Listener>>,
}

response! {
    /// The versions that a node reports.
    #[derive(Default, Deserialize)]
    pub struct Versions() {
        product_name: String = version::PRODUCT_NAME.into(),
        product_version: String = version::PRODUCT_VERSION.into(),
        /// The RabbitMQ version that the API is compatible with.
        rabbitmq_version: String = version::RABBITMQ_VERSION.into(),
        /// A placeholder, because tools require a valid Erlang version.
        erlang_version: String = version::ERLANG_VERSION.into(),
        erlang_full_version: String =
            "Erlang/OTP 27 (none: Leveret is not written in Erlang)".into(),
        crypto_lib_version: String = "rustls with ring".into(),
    }
}

/// The number of objects that the user may see.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ObjectTotals {
    pub connections: usize,
    pub channels: usize,
    pub exchanges: usize,
    pub queues: usize,
    /// Needs the `monitoring` tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumers: Option<u64>,
}

response! {
    /// An exchange type or authentication mechanism.
    #[derive(Deserialize)]
    pub struct Capability(kind: &str, name: &str) {
        name: String = name.to_owned(),
        description: String = format!("{kind} {name}"),
        enabled: bool = true,
    }
}

impl Capability {
    pub fn exchange_types(node: &NodeStats) -> Vec<Self> {
        node.exchange_types.iter().map(|name| Self::new("AMQP exchange type", name)).collect()
    }
}

response! {
    /// An open listener.
    #[derive(Deserialize)]
    pub struct Listener(node: &str, listener: &node::Listener) {
        node: String = node.to_owned(),
        /// `amqp`, `amqp/ssl`, `http`, `http/prometheus` or `clustering`.
        protocol: String = listener.protocol.clone(),
        ip_address: String = listener.address.clone(),
        port: u16 = listener.port,
        tls: bool = listener.tls,
        /// Always empty.
        socket_opts: Map<String, Value> = Map::new(),
    }
}

response! {
    /// A node of the cluster. One that does not respond has only `name`, `type`, `running` and
    /// `link_error`: zeros would look like a full disk.
    #[derive(Deserialize)]
    pub struct Node(name: &str, running: bool, details: Option<NodeDetails>) {
        name: String = name.to_owned(),
        /// Always `disc`.
        r#type: String = "disc".into(),
        running: bool = running,
        #[serde(flatten)]
        details: Option<NodeDetails> = details,
    } optional {
        /// Why the node is not connected, if known.
        link_error: String,
    }
}

response! {
    /// The statistics of a node that responded.
    #[derive(Deserialize)]
    pub struct NodeDetails(
        node: &NodeStats,
        samples: &SamplePair<NodeStats>,
        churn: Churn,
        now_ms: u64,
    ) {
        #[serde(flatten)]
        versions: Versions = Versions::new(),
        /// Whether the node is in maintenance mode.
        being_drained: bool = node.draining,
        os_pid: String = node.pid.to_string(),
        /// In milliseconds.
        uptime: u64 = now_ms.saturating_sub(node.started_at_ms),
        /// CPUs available to the process.
        processors: usize = node.processors,
        #[serde(flatten)]
        usage: NodeUsage = NodeUsage::new(node, samples),
        /// The threshold of the memory alarm in bytes.
        mem_limit: u64 = node.memory_limit,
        mem_alarm: bool = node.memory_alarm,
        /// Always `rss`.
        mem_calculation_strategy: String = "rss".into(),
        /// The threshold of the disk alarm in bytes.
        disk_free_limit: u64 = node.disk_free_limit,
        disk_free_alarm: bool = node.disk_alarm,
        /// The file descriptor limit.
        fd_total: u64 = node.fd_total,
        /// The connection limit, or else the file descriptor limit.
        sockets_total: u64 = node.connection_limit.unwrap_or(node.fd_total),
        #[serde(flatten)]
        journal: JournalActivity = JournalActivity::new(node, samples),
        /// The mean duration of a sync in milliseconds.
        io_sync_avg_time: f64 = mean_millis(node.journal.sync_micros, node.journal.syncs),
        /// The mean duration of a write in milliseconds.
        io_write_avg_time: f64 = mean_millis(node.journal.write_micros, node.journal.writes),
        /// The mean duration of a read in milliseconds.
        io_read_avg_time: f64 = mean_millis(node.journal.read_micros, node.journal.reads),
        #[serde(flatten)]
        churn: Churn = churn,
        cluster_links: Vec<ClusterLink> =
            node.links.iter().map(|link| ClusterLink::sampled(link, samples)).collect(),
        /// The data directory.
        db_dir: String = node.data_dir.display().to_string(),
        config_files: Vec<String> =
            node.config_files.iter().map(|file| file.display().to_string()).collect(),
        log_files: Vec<String> = node.log_files.clone(),
        /// The RabbitMQ plugins whose HTTP interfaces are built in, or whose protocols have a listener.
        enabled_plugins: Vec<String> = enabled_plugins(node),
        exchange_types: Vec<Capability> = Capability::exchange_types(node),
        auth_mechanisms: Vec<Capability> =
            node.auth_mechanisms.iter().map(|name| Capability::new("SASL", name)).collect(),
    }
}

fn enabled_plugins(node: &NodeStats) -> Vec<String> {
    // As in RabbitMQ, a WebSocket plugin implies the plugin of its protocol.
    let is_served = |name: &&str| node.listeners.iter().any(|it| it.protocol.contains(name));
    let protocols = ["mqtt", "stomp", "web-mqtt", "web-stomp"].into_iter().filter(is_served);
    let names = ["management", "prometheus"].into_iter().chain(protocols);
    names.map(|name| format!("rabbitmq_{}", name.replace('-', "_"))).collect()
}

#[expect(clippy::cast_precision_loss, reason = "a mean is shown with a few digits")]
fn mean_millis(micros: u64, count: u64) -> f64 {
    if count == 0 { 0.0 } else { micros as f64 / count as f64 / 1000.0 }
}

response! {
    /// The connections to another node.
    #[derive(Deserialize)]
    pub struct ClusterLink(link: &node::ClusterLink, samples: &SamplePair<ByteCounters>) {
        /// The other node.
        name: String = link.name.clone(),
        sock_addr: Option<String> = Address::parse(&link.local_address).map(|own| own.host),
        sock_port: Option<u16> = Address::parse(&link.local_address).map(|own| own.port),
        peer_addr: Option<String> = Address::parse(&link.peer_address).map(|peer| peer.host),
        peer_port: Option<u16> = Address::parse(&link.peer_address).map(|peer| peer.port),
        recv_bytes: u64 = link.bytes.received,
        send_bytes: u64 = link.bytes.sent,
        stats: LinkTraffic = LinkTraffic::new(&link.bytes, samples),
    }
}

impl ClusterLink {
    fn sampled(link: &node::ClusterLink, samples: &SamplePair<NodeStats>) -> Self {
        let is_same = |other: &&node::ClusterLink| other.name == link.name;
        Self::new(link, &samples.map(|node| Some(node.links.iter().find(is_same)?.bytes)))
    }
}

/// The memory usage of a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeMemory {
    /// Bytes or percent by category, or `not_available` if the node does not respond. `queue_procs`,
    /// `quorum_queue_procs` and `stream_queue_procs` exclude message bodies, which are `binary`.
    /// The rest of `total` is `other_system`, and RabbitMQ's other categories are 0.
    pub memory: Value,
}

/// The new value of a configuration key.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"value": "info"})))]
pub struct ConfigValue {
    /// The value as plain text, such as `debug`, `2GiB` or `60%`.
    pub value: String,
}

/// The result of putting a node into maintenance mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainReport {
    /// The number of closed connections.
    pub connections: usize,
    /// The number of quorum queues whose leadership was transferred.
    pub leaders_moved: usize,
    pub leaders_stayed: Vec<DrainFailure>,
    /// The number of journals that were switched over.
    pub journals_moved: usize,
    /// Omits journals that have no backup configured.
    pub journals_stayed: Vec<DrainFailure>,
}

/// A queue or journal that a drained node still serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainFailure {
    /// Only for queues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    pub name: String,
    pub reason: String,
}

/// How to forget a node.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ForgetRequest {
    /// Accepts the loss of data that is stored only on the node.
    pub force: bool,
    /// Leaves the node's quorum queue members for the reconciler or an operator to remove.
    pub keep_members: bool,
}

/// How to reset a node.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ResetRequest {
    /// The node whose cluster to join, as `rabbit@HOST` or `NAME@ADDRESS:PORT`.
    pub seed: Option<String>,
    /// Whether messages may be deleted.
    pub force: bool,
}

/// The queues that had a member on a forgotten node. Status 503 also has this field.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ForgetResult {
    pub queues: Vec<QueueResult>,
}

/// The result of one step in retiring a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Retirement {
    /// Whether the node still belongs to the cluster.
    pub is_member: bool,
    /// Human-readable lines that describe the actions of this step and any that are still pending.
    pub progress: Vec<String>,
}
