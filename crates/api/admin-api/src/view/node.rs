//! Node status and resource usage.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use model::counters::{AuthCounters, ByteCounters, JournalStats};
use model::flow::FlowReason;
use model::holders::Report;
use serde::{Deserialize, Serialize};

/// The current resource usage, limits and listeners of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct NodeStats {
    /// Such as `leveret@host`.
    pub name: String,
    pub cluster_name: String,
    pub pid: u32,
    /// The number of CPUs available to the process.
    pub processors: usize,
    /// User and system CPU time of the process. Not sent to other nodes.
    #[serde(skip)]
    pub cpu_time: Duration,
    pub started_at_ms: u64,
    /// False until recovery is complete.
    pub serving: bool,
    /// Whether the node holds a read lease, which shows that it has every completed change.
    pub metadata_current: bool,
    /// The names of the nodes that serve queues, but that this node cannot reach.
    pub broken_links: Vec<String>,
    /// How far the system clock is ahead of that of a majority of the nodes.
    pub clock_skew_ms: i64,
    /// How far the system clocks of a majority are ahead of the cluster time.
    pub clock_correction_ms: i64,
    /// Whether the node is in maintenance mode.
    pub draining: bool,
    /// Whether the node was started with `shovels.suspended`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shovels_suspended: bool,
    /// Resident memory.
    pub memory_used: u64,
    /// The memory budget, which is also the threshold of the memory alarm.
    pub memory_limit: u64,
    pub memory_alarm: bool,
    /// Free bytes of the file system of `data_dir`.
    pub disk_free: u64,
    /// The threshold of the disk alarm.
    pub disk_free_limit: u64,
    pub disk_alarm: bool,
    /// The virtual hosts that have reached their storage limit. Not sent to other nodes.
    #[serde(skip)]
    pub full_vhosts: Vec<String>,
    /// The queues that take most of the memory or disk space, once 80 % of that is in use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filling_queues: Vec<FillingQueue>,
    /// Open file descriptors, sockets included.
    pub fd_used: u64,
    /// The file descriptor limit.
    pub fd_total: u64,
    /// Client sockets.
    pub sockets_used: u64,
    /// Client connections, including the local ends of shovels. Not sent to other nodes.
    #[serde(skip)]
    pub connections: u64,
    /// `None` means unlimited.
    pub connection_limit: Option<u64>,
    /// The number of AMQP connections that `fd_total` allows; 0 if unknown.
    #[serde(default)]
    pub amqp_socket_limit: u64,
    /// The capacities that users share, such as those for connections and queues.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub capacities: Vec<Report>,
    pub data_dir: PathBuf,
    /// The configuration files that were read.
    pub config_files: Vec<PathBuf>,
    /// Log destinations, such as `<stderr>`.
    pub log_files: Vec<String>,
    /// Open listeners.
    pub listeners: Vec<Listener>,
    /// The certificates of the TLS listeners. Only set in a node's report, because health probes
    /// should not parse them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<ListenerCertificates>,
    /// The links to other nodes that are up.
    #[serde(default)]
    pub links: Vec<ClusterLink>,
    /// Offered SASL mechanisms.
    pub auth_mechanisms: Vec<String>,
    /// Registered exchange types.
    pub exchange_types: Vec<String>,
    /// The queue type of queues that are declared without one.
    pub default_queue_type: String,
    /// Describes a loss of journal data that no operator has acknowledged yet.
    pub journal_loss: Option<String>,
    /// Whether writes to the node's own journal make no progress. Not sent to other nodes.
    #[serde(skip)]
    pub journal_stalled: bool,
    /// The IDs of the quorum queues whose local member needs repair.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub damaged_queues: BTreeSet<u64>,
    /// The IDs of the queues that this node has seen return empty after a wipe in the last day.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub emptied_queues: BTreeSet<u64>,
    /// The node has no peer, and a node that it dialled belongs to another cluster.
    pub cluster_mismatch: bool,
    /// AMQP logins.
    pub auth: AuthCounters,
    /// HTTP logins.
    pub http_auth: AuthCounters,
    pub journal: JournalStats,
}

/// A queue that is filling the memory or the disk of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FillingQueue {
    pub vhost: String,
    pub name: String,
    /// [`FlowReason::MemoryShortage`] or [`FlowReason::DiskShortage`].
    pub reason: FlowReason,
    /// What the queue takes of that resource.
    pub bytes: u64,
    /// Whether publishes to the queue wait already.
    pub is_held: bool,
}

/// Another cluster node, as seen from the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct RemoteNodeStatus {
    /// Such as `leveret@host`.
    pub name: String,
    /// Whether the node is connected.
    pub running: bool,
    /// Whether its process is known to have ended. Otherwise it may still serve clients.
    pub has_stopped: bool,
    /// Whether it is connected under the name of a member, but without that member's data.
    pub is_wiped: bool,
    /// Whether it belonged to a cluster when it connected.
    pub has_cluster: bool,
    /// The reason for the disconnection, if known.
    pub error: Option<String>,
    /// As last reported by the node.
    pub memory_alarm: bool,
    /// As last reported by the node.
    pub disk_alarm: bool,
}

/// The connections between a node and one of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLink {
    /// The name of the peer, such as `leveret@host`.
    pub name: String,
    /// The advertised `HOST:PORT` of the node's own peer listener.
    pub local_address: String,
    /// The advertised `HOST:PORT` of the peer.
    pub peer_address: String,
    pub bytes: ByteCounters,
    /// The size of the messages that wait to be written to the peer.
    #[serde(default)]
    pub unwritten_bytes: u64,
}

/// An open listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// The name used by RabbitMQ, such as `amqp/ssl`, `mqtt`, `http/web-stomp` or `clustering`.
    pub protocol: String,
    pub address: String,
    pub port: u16,
    pub tls: bool,
}

/// The certificates that a TLS listener uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerCertificates {
    pub listener: Listener,
    /// The server certificate and its intermediates.
    pub chain: CertificateFile,
    /// The trusted CA certificates.
    pub authorities: CertificateFile,
}

/// The certificates loaded from one PEM file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFile {
    /// `None` if no file is configured.
    pub path: Option<PathBuf>,
    /// The end of each certificate's validity, in milliseconds since the Unix epoch.
    pub expires_at_ms: Vec<u64>,
}
