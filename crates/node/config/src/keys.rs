//! The configuration keys. Each is declared here once, as a field of its table:
//!
//! ```text
//! /// The description for operators.
//! name: Type = default in TOML, range [, reloadable] [, secret];
//! ```
//!
//! The parser and `config/leveret.toml` are derived from these declarations; a test checks that the
//! file is up to date. The `reload` module of `broker` applies the reloadable keys.

use std::path::PathBuf;
use std::time::Duration;

use auth::config::PasswordHashing;
use client_api::status::AlternativeNameType;
use gateway::interceptors::Interception;
use metadata::objects::node::NodeRole;
use metadata::objects::queue::QueueKind;
use metadata::placement::Locator;
use model::address::Address;
use runtime::sockets::tls::{CIPHER_NAMES, ClientAuth};

use super::range::{
    ADDRESS, ADDRESSES, ANY_TEXT, FLAG, MEMORY, OPTIONAL_PATH, OPTIONAL_TEXT, PATH, Range, TEXT,
    choice, count, duration, duration_or_none, limit, list, millis, size,
};
use super::value::Kind;
use super::value::TimeUnit::{Milliseconds, Seconds};
use super::{EffectiveConfig, HttpMethod, LogFormat, LoginFrom, MemoryLimit};

/// Definition of a configuration key.
#[derive(Debug)]
pub struct Key {
    /// Dotted name. Never contains `__`, which stands for the dot in environment variables.
    pub name: &'static str,
    /// Type and bounds of the value.
    pub kind: Kind,
    /// Default value in TOML syntax.
    pub default: &'static str,
    /// The lines of the documentation for operators, each with a leading space.
    pub description: &'static [&'static str],
    /// Whether the key can change while the node is running.
    pub reloadable: bool,
    /// Whether the value is redacted in output.
    pub secret: bool,
}

/// Defines a struct for each table, [`Settings`] with all of them, and [`KEYS`].
macro_rules! settings {
    ($($(#[$attribute:meta])* $table:ident: $struct:ident in $prefix:literal {
        $($(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:tt, $range:expr $(, $flag:ident)*;)+
    })+) => {
        $(
            #[doc = concat!("The values of keys that begin with <code>", $prefix, "</code>.")]
            #[derive(Debug, Clone, PartialEq)]
            $(#[$attribute])*
            pub struct $struct {
                $(pub $field: $type,)+
            }
        )+

        /// The value of every key, before the checks between keys. Holds secrets.
        pub(super) struct Settings {
            $(pub(super) $table: $struct,)+
        }

        impl Settings {
            pub(super) fn read(values: &EffectiveConfig) -> Self {
                Self { $($table: $struct {
                    $($field: $range.read(values.value(concat!($prefix, stringify!($field)))),)+
                },)+ }
            }
        }

        /// All keys, in the order of `config/leveret.toml`.
        pub const KEYS: &[Key] = &[$($(Key {
            $($flag: true,)*
            ..Key::new::<$type>(concat!($prefix, stringify!($field)), &$range, stringify!($default), &[$($doc),+])
        },)+)+];
    };
}

impl Key {
    const fn new<T>(
        name: &'static str,
        range: &Range<T>,
        default: &'static str,
        description: &'static [&'static str],
    ) -> Self {
        Self { name, kind: range.kind, default, description, reloadable: false, secret: false }
    }
}

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;

const TLS_VERIFY: Range<ClientAuth> = choice![
    "none" => ClientAuth::Disabled,
    "optional" => ClientAuth::Optional,
    "required" => ClientAuth::Required,
];

const INTERCEPTION: Range<Interception> = choice![
    "off" => Interception::Off,
    "if_missing" => Interception::IfMissing,
    "overwrite" => Interception::Overwrite,
];

settings! {
    node: Node in "node." {
        /// Name of this node in the HTTP API, in metrics and in cluster.peers. May contain
        /// letters, digits, '.', '-' and '_'. Do not change it once the node has data.
        name: String = "leveret", TEXT;
        /// Number of shards, the tasks among which the node's queues are distributed. 0 starts
        /// one shard per CPU.
        shards: usize = 0, count(0, 256);
        /// Role of this node in a cluster. A "witness" votes in the metadata Raft group but
        /// gets no new queues, except the exclusive queues of its own clients.
        role: NodeRole = "full", choice!["full" => NodeRole::Full, "witness" => NodeRole::Witness];
        /// Failure domain of this node, such as a rack or a data centre; empty if unspecified.
        /// The members of a quorum queue are spread across zones as evenly as possible.
        zone: Option<String> = "", OPTIONAL_TEXT;
    }

    paths: Paths in "" {
        /// Directory for the node's journal, metadata store and identity file. It is created if
        /// missing and cannot be shared between nodes. A relative path is resolved against the
        /// working directory.
        data_dir: PathBuf = "data", PATH;
        /// Unix socket that serves the HTTP API as an administrator, without credentials, to
        /// the user that runs the node and to root. A relative path is resolved against
        /// data_dir. If empty, no socket is opened.
        control_socket: Option<PathBuf> = "control.sock", OPTIONAL_PATH;
    }

    listeners: Listeners in "listeners." {
        /// Listen addresses for AMQP without TLS. [::]:PORT accepts IPv6 and IPv4, unless the
        /// list also has an IPv4 address with that port.
        amqp: Vec<Address> = "0.0.0.0:5672", ADDRESSES;
        /// Listen addresses for AMQP over TLS (usually port 5671). Requires tls.certificate
        /// and tls.key.
        amqps: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for AMQP 1.0 over WebSocket (usually port 15678).
        web_amqp: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for AMQP 1.0 over WebSocket with TLS (usually port 15677). Requires
        /// tls.certificate and tls.key.
        web_amqps: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for MQTT without TLS (usually port 1883).
        mqtt: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for MQTT over TLS (usually port 8883). Requires tls.certificate and
        /// tls.key.
        mqtts: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for MQTT over WebSocket (usually port 15675).
        web_mqtt: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for MQTT over WebSocket with TLS (usually port 15676). Requires
        /// tls.certificate and tls.key.
        web_mqtts: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for STOMP without TLS (usually port 61613).
        stomp: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for STOMP over TLS (usually port 61614). Requires tls.certificate and
        /// tls.key.
        stomps: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for STOMP over WebSocket (usually port 15674).
        web_stomp: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for STOMP over WebSocket with TLS (usually port 15673). Requires
        /// tls.certificate and tls.key.
        web_stomps: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for the HTTP API and the web console.
        http: Vec<Address> = "0.0.0.0:15672", ADDRESSES;
        /// Listen addresses for the HTTP API and the web console over TLS (usually port 15671).
        /// See management.tls.certificate.
        https: Vec<Address> = "none", ADDRESSES;
        /// Listen addresses for the Prometheus endpoint, /metrics. From another host, the
        /// names of objects are shown only to users with the tag monitoring.
        metrics: Vec<Address> = "0.0.0.0:15692", ADDRESSES;
        /// Listen addresses for the Prometheus endpoint over TLS (usually port 15691). See
        /// metrics.tls.certificate.
        metrics_tls: Vec<Address> = "none", ADDRESSES;
        /// Listen address for connections from other nodes. Opened only if cluster.secret is set.
        /// Traffic between nodes is encrypted.
        peer: Option<Address> = "127.0.0.1:25672", ADDRESS;
    }

    cluster: Cluster in "cluster." {
        /// Name of the cluster, as reported to clients. If empty, it is derived from the name of
        /// the first node. Nodes configured with different cluster names refuse to connect to
        /// each other.
        name: String = "", ANY_TEXT;
        /// Nodes of the cluster, each as "NAME@ADDRESS:PORT" with the address of its peer
        /// listener. All nodes can use the same list. If the list names no other node, an empty
        /// node starts a cluster of one, unless the members of an existing cluster dial it. A node
        /// that joins later needs to list only itself and one existing node, and discovers the rest.
        peers: Vec<String> = [], list(&[]);
        /// Shared secret with which nodes authenticate each other. Required in a cluster. Use
        /// the same random value of at least 16 characters on all nodes, such as the output of
        /// `openssl rand -hex 32`. The key that signs login sessions is derived from it.
        secret: String = "", ANY_TEXT, secret;
        /// A second secret that is accepted for links and login sessions while cluster.secret is
        /// rotated. Set it to the old secret, and remove it when all nodes have the new one.
        accepted_secret: String = "", ANY_TEXT, secret;
        /// A node is considered down if nothing is received from it for this long; the Raft
        /// groups that it led then elect new leaders. The exit of a node's process is detected
        /// immediately.
        silence_timeout: Duration = "2s", millis(200, 60_000);
    }

    discovery: Discovery in "cluster.discovery." {
        /// Host names, each with the port of the peer listeners, that resolve to the addresses of
        /// all nodes, including those that are not ready. An empty node joins the cluster that it
        /// finds there. If cluster.peers names no other node, it forms a cluster once it has found
        /// itself there, and every other node has answered that it is empty.
        addresses: Vec<Address> = "none", ADDRESSES;
        /// Number of nodes that discovery must find, including this one, before it forms a cluster.
        /// Set it to the size of the cluster, so that a node that has lost its data waits even if DNS
        /// lists none of the others. 0 relies on DNS alone. Without addresses and peers, 1 skips the
        /// seconds for which an empty node with cluster.secret listens for an existing cluster.
        size: usize = 0, count(0, 1000);
    }

    cluster_tls: ClusterTls in "cluster.tls." {
        /// PEM file with the certificate chain that this node presents to other nodes. Links
        /// are encrypted without it too. Set it on all nodes or on none. Requires cluster.tls.key
        /// and cluster.tls.ca. The certificate must be valid for this node's host in
        /// cluster.peers. Reloaded when the file changes.
        certificate: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the unencrypted private key for cluster.tls.certificate. Reloaded when
        /// the file changes.
        key: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the CA certificates used to verify other nodes. Reloaded when the file
        /// changes.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Whether connecting nodes must present a certificate: "required" enforces mutual TLS,
        /// "none" does not request one. cluster.secret is checked in both cases.
        verify: ClientAuth = "required", choice![
            "none" => ClientAuth::Disabled,
            "required" => ClientAuth::Required,
        ];
    }

    classic_queues: ClassicQueues in "classic_queue." {
        /// Number of copies of a durable classic queue, once that many nodes can store queues.
        /// Must be odd. The policy key ha-mode overrides it. Exclusive queues and MQTT sessions
        /// have one copy. Lowering it removes no copies.
        group_size: u64 = 3, count(1, 255), reloadable;
    }

    quorum_queues: QuorumQueues in "quorum_queue." {
        /// Number of members of a quorum queue declared without x-quorum-initial-group-size,
        /// and of a stream declared without x-initial-cluster-size.
        /// An even number above 2 is rounded down.
        initial_group_size: u64 = 3, count(1, 255);
        /// How long a publish or request waits for a majority of the cluster, or for the leader of
        /// its queue, before it fails.
        publish_timeout: Duration = "30s", millis(1, 600_000);
        /// How long a quorum queue waits for a consumer's unreachable node before it requeues the
        /// consumer's unacknowledged messages.
        consumer_disconnected_timeout: Duration = "60s", millis(1, 3_600_000);
        /// Idle time after which a quorum queue hibernates. A hibernating queue keeps its
        /// messages and its leader but releases most other resources, and wakes automatically
        /// when it is used. "none" disables hibernation.
        hibernate_after: Option<Duration> = "10s",
            duration_or_none(Milliseconds, Duration::from_millis(100), Duration::from_hours(24));
        /// Soft limit on the number of quorum queues that are awake on a node. Above it, the
        /// least recently used queues hibernate after one second of idle time. They also do so
        /// while they use more than about an eighth of memory.limit, at 0.1 to 1.1 MiB each.
        awake_max: Option<u64> = "unlimited", limit(0, 1_000_000);
    }

    reconciliation: Reconciliation in "quorum_queue.continuous_membership_reconciliation." {
        /// Enables membership reconciliation: the leader of each replicated queue adds members up to
        /// the target group size and replaces members whose node was wiped. It makes one change
        /// at a time, and only while all other members are healthy.
        enabled: bool = true, FLAG, reloadable;
        /// Whether reconciliation removes members on nodes that the cluster has forgotten. If
        /// false, such members are only reported.
        auto_remove: bool = true, FLAG, reloadable;
        /// Time for which a node must be down before reconciliation replaces its members on other
        /// nodes. Drained nodes are exempt. Choose more than a restart or an upgrade takes. In a
        /// cluster of even size, the node also loses its metadata vote until it returns.
        /// "none" keeps the members until the node returns or is forgotten.
        replace_after: Option<Duration> = "15m",
            duration_or_none(Milliseconds, Duration::from_secs(1), Duration::from_hours(365 * 24)), reloadable;
        /// Interval at which each node checks the quorum queues that it leads, with 10% jitter.
        /// This is a fallback: most changes trigger a check (see trigger_interval).
        interval: Duration = "60m", millis(1000, 24 * 3_600_000), reloadable;
        /// Delay between a node, policy or leader change and the check that it triggers. Also the
        /// pause between two membership changes of one queue, and the initial backoff after a
        /// failed change. Must not exceed interval.
        trigger_interval: Duration = "10s", millis(100, 24 * 3_600_000), reloadable;
        /// Minimum number of members of every quorum queue; 0 uses each queue's declared size.
        /// The target-group-size policy key and the x-quorum-target-group-size argument can raise
        /// the target.
        target_group_size: u64 = 0, count(0, 255), reloadable;
        /// Maximum replication lag, in Raft log entries. Reconciliation adds a member only
        /// while no member is further behind.
        max_lag: u64 = 1000, count(1, 1_000_000_000), reloadable;
        /// Maximum amount of data (messages and Raft log) that reconciliation copies to a new
        /// member. No members are added to larger queues. Streams are exempt, because
        /// consuming does not shrink them. 0 disables the limit.
        max_log_size: u64 = 0, size(0, 1024 * TIB), reloadable;
        /// Maximum number of queues whose membership a node reconciles concurrently.
        concurrency: usize = 2, count(1, 1024), reloadable;
    }

    management: Management in "management." {
        /// Path below which the HTTP API and the web console are served, such as "/leveret". Use
        /// the same value on all nodes, and add it to the URL of leveretctl and of health checks.
        path_prefix: String = "", ANY_TEXT;
        /// Time after which a user of the web console must log in again. Without cluster.secret,
        /// sessions also end when the node restarts.
        session_lifetime: Duration = "8h", millis(1000, management::session::MAX_LIFETIME_MS);
    }

    cors: Cors in "management.cors." {
        /// Origins whose pages may call the HTTP API with credentials that they supply, each as
        /// "SCHEME://HOST[:PORT]". "*" allows every web site, which can then also try the
        /// passwords of loopback_users through a browser on the same host.
        allow_origins: Vec<String> = [], list(&[]);
        /// How long browsers may cache the response to a CORS preflight request.
        max_age: Duration = "30m", duration(Seconds, Duration::ZERO, Duration::from_hours(24));
    }

    single_sign_on: SingleSignOn in "management.oauth." {
        /// Whether the web console offers single sign-on through auth.oauth2.issuer.
        enabled: bool = false, FLAG;
        /// Client ID of the web console at the provider. The client must be public and use
        /// PKCE.
        client_id: Option<String> = "", OPTIONAL_TEXT;
        /// Scopes that the web console requests, separated by spaces.
        scopes: String = "openid profile", TEXT;
    }

    replica_operations: ReplicaOperations in "management.restrictions.quorum_queue_replica_operations." {
        /// If true, the HTTP API refuses requests to change the members of quorum queues.
        disabled: bool = false, FLAG;
    }

    #[derive(Copy)]
    memory: Memory in "memory." {
        /// Resident memory at which the memory alarm blocks publishers. A percentage refers to
        /// the cgroup's memory limit or, without one, to the host's memory. 0 always blocks
        /// publishers. A reload changes the alarm and the pools; caches keep their startup sizes.
        limit: MemoryLimit = "60%", MEMORY, reloadable;
        /// Size of the cache for bodies of queued messages that are also in the journal. Uncached
        /// bodies are read from the journal before delivery. Capped at an eighth of memory.limit.
        message_cache: u64 = "32MiB", size(MIB, 1024 * GIB);
        /// Messages at the head of a classic queue, per priority, whose sizes and expiry times stay
        /// in memory. Those of later messages are read from the journal as consumers approach them.
        resident_messages: usize = 1024, count(16, 1_000_000);
        /// Memory for the history of statistics that charts show. When it is full, the objects
        /// with the most changes lose their oldest samples.
        sample_history: u64 = "16MiB", size(MIB, GIB);
    }

    #[derive(Copy)]
    disk: Disk in "disk." {
        /// The disk alarm blocks publishers when the file system of data_dir has less free space
        /// than this. Consuming, purging and deleting continue to work.
        free_limit: u64 = "256MiB", size(0, 1024 * TIB), reloadable;
    }

    #[derive(Copy)]
    limits: Limits in "limits." {
        /// Maximum number of client connections to this node.
        connections: Option<u64> = "unlimited", limit(1, 1_000_000_000), reloadable;
        /// Maximum number of open channels on this node, across all connections.
        channels: Option<u64> = "unlimited", limit(1, 1_000_000_000), reloadable;
        /// Maximum number of channels per connection, offered as channel_max in connection.tune.
        channels_per_connection: u16 = 2047, count(1, 65535), reloadable;
        /// Maximum number of consumers per channel.
        consumers_per_channel: Option<u64> = "unlimited", limit(1, 1_000_000_000), reloadable;
        /// Maximum number of queues across all virtual hosts and nodes. This node refuses to
        /// declare new queues once the limit is reached.
        queues: Option<u64> = "unlimited", limit(1, 1_000_000_000), reloadable;
        /// Maximum number of shovels and federation links in each virtual host. This node refuses to
        /// create further shovels, and runs none beyond the limit. Use the same value on all nodes.
        shovels_per_vhost: Option<u64> = 250, limit(0, 1_000_000_000), reloadable;
        /// Maximum size of a message body. Publishing a larger message closes the channel with
        /// 406 PRECONDITION_FAILED.
        message_size: u64 = "16MiB", size(1, 512 * MIB);
        /// Maximum AMQP frame size, offered as frame_max in connection.tune. Clients can
        /// negotiate a lower value, down to 4096 bytes.
        frame_size: u32 = "128KiB", size(4 * KIB, 16 * MIB);
        /// Maximum frame size before a client has authenticated. Increase it if clients send long
        /// tokens. Must not exceed limits.frame_size.
        initial_frame_size: u32 = "8KiB", size(4 * KIB, 16 * MIB);
        /// Maximum bytes per connection that have been published but not yet safely stored by
        /// their queues. At this limit the node pauses reading from the connection.
        publish_window: u64 = "4MiB", size(64 * KIB, GIB);
        /// Maximum bytes per consumer that have been dispatched but not yet written to the
        /// socket. At this limit the queue pauses deliveries to the consumer. A single message
        /// may exceed the limit. Consumers of quorum queues and streams with a prefetch count get
        /// up to 13 times as much while memory allows.
        consumer_window: u32 = "512KiB", size(16 * KIB, GIB);
    }

    timeouts: Timeouts in "" {
        /// Heartbeat interval offered to clients, in whole seconds. A connection is closed if
        /// nothing is received on it for two intervals.
        heartbeat: Option<Duration> = "60s",
            duration_or_none(Seconds, Duration::from_secs(1), Duration::from_secs(65535));
        /// Maximum time from accepting a connection to connection.open, or to the CONNECT packet of
        /// MQTT. Slower clients are disconnected.
        handshake_timeout: Duration = "10s", millis(100, 600_000);
        /// How long the node waits after SIGTERM for clients to reply to connection.close.
        shutdown_timeout: Duration = "10s", millis(0, 600_000);
        /// How long a delivery may remain unacknowledged before its channel is closed with 406
        /// PRECONDITION_FAILED. A queue's x-consumer-timeout argument or policy takes precedence.
        consumer_timeout: Option<Duration> = "none",
            duration_or_none(Milliseconds, Duration::from_secs(1), Duration::from_hours(365 * 24));
    }

    journal: Journal in "journal." {
        /// Size of a journal segment file. Segments are preallocated and reused. Disk usage stays
        /// below three times the live data plus eight segments. Changing this value does not resize
        /// existing segments. A Raft group takes a snapshot after half a segment of log, and keeps
        /// up to a quarter of a segment of older entries for lagging members.
        segment_size: u64 = "33MiB", size(MIB, GIB);
        /// Number of empty segments that are not available to publishers, so that acknowledging,
        /// purging and deleting still work when the disk is full.
        reserve_segments: u32 = 2, count(2, 64);
        /// Number of further empty segments for quorum queues and streams. When the disk becomes
        /// full, they take the publishes that are already being replicated, which must be stored
        /// before the queue can be consumed or purged. They should hold a message of the maximum
        /// size from each node.
        log_reserve_segments: u32 = 2, count(0, 64);
        /// Maximum delay before consumer acknowledgements are synced to disk (fdatasync). After a
        /// power failure, messages acknowledged within this time may be redelivered. Publishes
        /// are synced without this delay. Replicated queues also wait this long to replicate an
        /// acknowledgement together with a publish, and up to ten times as long while commits are slow.
        sync_delay: Duration = "20ms", millis(0, 1000);
        /// Maximum delay before consumer acknowledgements are written to the journal file. Once
        /// written, they survive a process crash. Publishes without confirms to classic queues wait
        /// as long to share a sync. Must not exceed journal.sync_delay.
        write_delay: Duration = "2ms", millis(0, 1000);
        /// Bytes per second that the background scrub reads from each journal to find damage.
        /// 0 disables the scrub, including its check for deleted and truncated files.
        scrub_rate: u64 = "8MiB", size(0, 16 * GIB);
        /// Minimum time between the starts of two scrub passes over a journal. The first pass
        /// starts within five seconds of opening the journal.
        scrub_interval: Duration = "24h", millis(100, 30 * 24 * 3_600_000);
        /// Duration of the lease on a journal pair's lock, counted from each renewal. If the
        /// active node fails, the passive node waits for the lease to expire before it takes
        /// over. An isolated active node stops confirming after 90% of the lease. Must be the
        /// same on both nodes.
        lease: Duration = "2s", millis(500, 60_000);
        /// How long the active node of a journal pair waits for a response from the passive node
        /// before it continues without replication. Also how long the active node's disk may take
        /// for a write that the passive node has acknowledged before the pair switches over.
        backup_timeout: Duration = "3s", millis(100, 60_000), reloadable;
        /// Whether a journal pair switches back to its primary (the node on which it was created)
        /// once the primary is in sync again. The active node's setting at that moment applies.
        allow_failback: bool = false, FLAG, reloadable;
        /// Number of superseded copies of each journal pair that this node retains, with their
        /// activation sequences. The oldest are deleted when a new copy is complete. 0 retains
        /// none. They are also deleted when disk space is short and, unless unlimited, once
        /// the pair has been in sync for 24 hours.
        max_saved_copies: Option<u64> = 2, limit(0, 1000), reloadable;
    }

    defaults: Defaults in "" {
        /// Virtual host created on the first boot with an empty data directory.
        default_vhost: String = "/", TEXT;
        /// User created on the first boot with an empty data directory, with the administrator
        /// tag and full permissions. If empty, no user is created.
        default_user: Option<String> = "guest", OPTIONAL_TEXT;
        /// Password of default_user. Unless this key is set, the default works only over loopback.
        default_pass: String = "guest", ANY_TEXT, secret;
        /// Default queue type of the virtual hosts that are created through this node without one,
        /// including default_vhost. Existing virtual hosts keep their default.
        default_queue_type: QueueKind = "classic", choice![
            "classic" => QueueKind::Classic,
            "quorum" => QueueKind::Quorum,
            "stream" => QueueKind::Stream,
        ];
        /// Where a queue that is declared through this node is placed, unless its policy or
        /// arguments set a locator: client-local prefers this node, and balanced spreads the
        /// queues.
        queue_leader_locator: Locator = "client-local", choice![
            "client-local" => Locator::ClientLocal,
            "balanced" => Locator::Balanced,
        ];
        /// Prefetch count of an AMQP consumer whose channel has not set one with basic.qos, and of a
        /// STOMP subscription without a prefetch-count header. 0 sets no limit.
        default_consumer_prefetch: u16 = 0, count(0, 65535);
    }

    definitions: Definitions in "definitions." {
        /// JSON file with definitions to import at the start, before AMQP clients are accepted,
        /// or a directory whose files are imported in name order. The import needs a
        /// majority of the cluster. If the definitions contain users, default_user is created
        /// only if it or default_pass is set explicitly.
        path: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Whether to import only the objects that have changed in the files. If false, every start
        /// restores all of them, including deleted users and changed passwords.
        skip_if_unchanged: bool = true, FLAG;
    }

    shovels: Shovels in "shovels." {
        /// Whether this node runs no shovels and federation links. They can still be listed and
        /// deleted, and other nodes run them.
        suspended: bool = false, FLAG;
        /// Static shovels, as the Erlang list that `shovels` has in RabbitMQ's advanced.config. Each
        /// runs on one of the nodes that have it.
        definitions: Option<String> = "", OPTIONAL_TEXT, secret;
    }

    interceptors: Interceptors in "interceptors." {
        /// Whether the node sets the timestamp property and the timestamp_in_ms header of the
        /// messages that clients publish. "if_missing" keeps the values of the publisher.
        timestamp: Interception = "off", INTERCEPTION;
        /// Likewise for the x-routed-by header, which names this node.
        routing_node: Interception = "off", INTERCEPTION;
    }

    mqtt: Mqtt in "mqtt." {
        /// Virtual host of MQTT clients, unless the user name has the form VHOST:USER, or the global
        /// parameter mqtt_default_vhosts or mqtt_port_to_vhost_mapping names another.
        vhost: String = "/", TEXT;
        /// Topic exchange through which MQTT messages are routed. Use the same value on all nodes.
        exchange: String = "amq.topic", TEXT;
        /// Whether clients without credentials are logged in as auth.anonymous_user, if that is set.
        allow_anonymous: bool = true, FLAG;
        /// Whether clients without credentials are logged in as the user that their certificate
        /// names; see tls.login_from.
        certificate_login: bool = false, FLAG;
        /// If true, a colon in a user name does not separate a virtual host.
        ignore_colons_in_username: bool = false, FLAG;
        /// Type of the queues of sessions that outlive their connections. "vhost" selects "quorum" if
        /// the default queue type of the virtual host is quorum or stream, and otherwise "classic".
        /// Either type has as many copies as other durable queues of that type.
        durable_queue_type: Option<QueueKind> = "vhost", choice![
            "vhost" => None,
            "classic" => Some(QueueKind::Classic),
            "quorum" => Some(QueueKind::Quorum),
        ];
        /// Longest time for which a session outlives its connection. MQTT 3 sessions that are not
        /// clean are kept this long. "none" sets no limit.
        max_session_expiry: Option<Duration> = "24h",
            duration_or_none(Seconds, Duration::from_secs(1), Duration::from_hours(10 * 365 * 24));
        /// Maximum number of unacknowledged messages per client. An MQTT 5 client can lower it
        /// with Receive Maximum.
        prefetch: u16 = 10, count(1, 16_000);
        /// Whether a connection is closed after a publish or subscription that its user may not
        /// perform. An MQTT 3 publish cannot be refused otherwise, so that always closes it.
        disconnect_on_unauthorized: bool = true, FLAG;
    }

    web_mqtt: WebMqtt in "web_mqtt." {
        /// Path of the WebSocket endpoint.
        path: String = "/ws", TEXT;
        /// If not empty, the only origins whose pages may connect, each as "SCHEME://HOST[:PORT]".
        /// A page that is neither listed nor served from a loopback host cannot log in as one of
        /// loopback_users, or without credentials.
        allow_origins: Vec<String> = [], list(&[]);
    }

    stomp: Stomp in "stomp." {
        /// Virtual host of STOMP clients that send no host header.
        vhost: String = "/", TEXT;
        /// Exchange of /topic/ destinations.
        topic_exchange: String = "amq.topic", TEXT;
        /// Whether a NACK without a requeue header requeues its messages.
        nack_requeue: bool = true, FLAG;
        /// Whether clients without credentials are logged in as the user that their certificate
        /// names; see tls.login_from.
        certificate_login: bool = false, FLAG;
    }

    web_stomp: WebStomp in "web_stomp." {
        /// Path of the WebSocket endpoint.
        path: String = "/ws", TEXT;
        /// If not empty, the only origins whose pages may connect, each as "SCHEME://HOST[:PORT]".
        /// A page that is neither listed nor served from a loopback host cannot log in as one of
        /// loopback_users, or without credentials.
        allow_origins: Vec<String> = [], list(&[]);
    }

    web_amqp: WebAmqp in "web_amqp." {
        /// Path of the WebSocket endpoint.
        path: String = "/ws", TEXT;
        /// If not empty, the only origins whose pages may connect; see web_stomp.allow_origins.
        allow_origins: Vec<String> = [], list(&[]);
    }

    logins: Logins in "" {
        /// Users who may log in only from a loopback address, and never through proxy.trusted.
        loopback_users: Vec<String> = ["guest"], list(&[]);
    }

    auth: Auth in "auth." {
        /// SASL mechanisms offered to clients. EXTERNAL takes the user name from a verified
        /// client certificate. It is off by default because many clients prefer it whenever it is
        /// offered, even if they are meant to log in with a password. ANONYMOUS is offered only
        /// if auth.anonymous_user is set.
        mechanisms: Vec<String> = ["PLAIN", "AMQPLAIN", "ANONYMOUS"],
            list(&["PLAIN", "AMQPLAIN", "EXTERNAL", "ANONYMOUS"]);
        /// User that clients are logged in as when they use the ANONYMOUS mechanism. "none"
        /// disables the mechanism.
        anonymous_user: String = "none", TEXT;
        /// Authentication backends, tried in order: "internal", "http", "ldap" or "oauth2". In
        /// "A+B", backend A verifies the credentials, and backend B (any but "oauth2") supplies
        /// the tags and permissions.
        backends: Vec<String> = ["internal"], list(&[]);
        /// Hash function for new passwords of internal users. Existing hashes stay valid.
        /// RabbitMQ cannot verify Argon2 hashes.
        password_hashing: PasswordHashing = "sha256", choice![
            "sha256" => PasswordHashing::Sha256,
            "sha512" => PasswordHashing::Sha512,
            "argon2" => PasswordHashing::Argon2,
        ];
    }

    auth_http: AuthHttp in "auth.http." {
        /// Request method of the HTTP backend. With "get", passwords are part of the URL, which
        /// servers often log.
        method: HttpMethod = "post", choice!["get" => HttpMethod::Get, "post" => HttpMethod::Post];
        /// URL that verifies a user name and password.
        user_path: Option<String> = "", OPTIONAL_TEXT;
        /// URL that authorises access to a virtual host.
        vhost_path: Option<String> = "", OPTIONAL_TEXT;
        /// URL that authorises access to a queue or an exchange.
        resource_path: Option<String> = "", OPTIONAL_TEXT;
        /// URL that authorises a routing key of a topic exchange. If empty, users of the HTTP
        /// backend cannot publish or bind to topic exchanges.
        topic_path: Option<String> = "", OPTIONAL_TEXT;
        /// Time after which a request to the HTTP backend counts as a denial.
        timeout: Duration = "5s", millis(10, 60_000);
        /// PEM file with the CA certificates that verify the HTTP backend. If empty, those of
        /// the system are used.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// How long a connection remembers a decision of the HTTP backend. With 0, every
        /// published message causes a request.
        cache_ttl: Duration = "1m", millis(0, 86_400_000);
    }

    auth_ldap: AuthLdap in "auth.ldap." {
        /// The servers of the directory, tried in turn, such as "ldaps://dc1.example.com". With
        /// "ldap://", passwords are not encrypted unless `start_tls` is set.
        servers: Vec<String> = [], list(&[]);
        /// Whether "ldap://" connections switch to TLS.
        start_tls: bool = false, FLAG;
        /// PEM file with the CA certificates that verify the directory. If empty, those of the
        /// system are used.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with a client certificate, if the directory asks for one.
        certificate: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the key of that certificate.
        key: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Whether the directory's certificate is verified.
        verify: bool = true, FLAG;
        /// The name in the directory's certificate, if it is not the host of a server.
        server_name: Option<String> = "", OPTIONAL_TEXT;
        /// Time after which a server counts as unavailable.
        timeout: Duration = "4s", millis(10, 60_000);
        /// How long a connection remembers the result of a query. A login is remembered for at most
        /// 5 s of this.
        cache_ttl: Duration = "1m", millis(0, 86_400_000);
        /// A user's DN, such as "uid=${username},ou=people,dc=example,dc=com". With
        /// `dn_lookup_attribute`, it is the value to look up instead.
        user_dn_pattern: String = "${username}", TEXT;
        /// The name with which a user binds, if it is not `user_dn_pattern`.
        user_bind_pattern: Option<String> = "", OPTIONAL_TEXT;
        /// The attribute by which a user's DN is looked up, such as "sAMAccountName".
        dn_lookup_attribute: Option<String> = "", OPTIONAL_TEXT;
        /// The DN below which users are looked up.
        dn_lookup_base: Option<String> = "", OPTIONAL_TEXT;
        /// The DN of the account that looks users up before they bind, or "anon". With "as_user",
        /// they bind first.
        dn_lookup_bind: String = "as_user", TEXT;
        /// The password of that account.
        dn_lookup_password: Option<String> = "", OPTIONAL_TEXT, secret;
        /// The DN of the account that runs the queries, or "anon". With "as_user", only the tag
        /// queries can search the directory, because a user's password is not kept.
        other_bind: String = "as_user", TEXT;
        /// The password of that account.
        other_password: Option<String> = "", OPTIONAL_TEXT, secret;
        /// The DN below which nested groups are searched. If empty, `dn_lookup_base`.
        group_lookup_base: Option<String> = "", OPTIONAL_TEXT;
        /// The query that admits a user to a virtual host. Required if LDAP supplies permissions.
        vhost_access_query: Option<String> = "", OPTIONAL_TEXT;
        /// The query that grants a permission on a queue or an exchange. Required likewise.
        resource_access_query: Option<String> = "", OPTIONAL_TEXT;
        /// The query that further restricts the routing keys of a topic exchange.
        topic_access_query: String = "{constant, true}", TEXT;
        /// A query for each tag, such as "[{management, {constant, true}}]".
        tag_queries: String = "[]", TEXT;
    }

    oauth2: OAuth2 in "auth.oauth2." {
        /// Identifier of this broker at the OAuth 2 provider. Tokens must have it as an
        /// audience.
        resource_server_id: String = "", ANY_TEXT;
        /// HTTPS URL of the OpenID Connect provider. Tokens must have it as their issuer, and
        /// the signing keys are discovered through it.
        issuer: Option<String> = "", OPTIONAL_TEXT;
        /// HTTPS URL of the signing keys. Takes precedence over discovery.
        jwks_uri: Option<String> = "", OPTIONAL_TEXT;
        /// PEM file with the CA certificates that verify the provider. If empty, those of the
        /// system are used.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Prefix of the scopes that apply to this broker. If empty, it is the resource server
        /// ID followed by a dot. Two single quotes ("''") stand for no prefix.
        scope_prefix: String = "", ANY_TEXT;
        /// Claims that contain scopes besides "scope", separated by spaces. A nested claim is
        /// written as a path, such as "realm_access.roles".
        additional_scopes_key: String = "", ANY_TEXT;
        /// Claims that supply the user name, tried in order before "sub" and "client_id".
        preferred_username_claims: Vec<String> = [], list(&[]);
        /// Whether the audience of a token must include the resource server ID.
        verify_aud: bool = true, FLAG;
        /// Accepted signature algorithms of tokens.
        algorithms: Vec<String> = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"],
            list(auth::config::SIGNATURE_ALGORITHMS);
    }

    tls: AmqpTls in "tls." {
        /// PEM file with the server certificate chain for the TLS listeners of AMQP, MQTT and
        /// STOMP. Reloaded when the file changes.
        certificate: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the unencrypted private key for tls.certificate. Reloaded when the file
        /// changes.
        key: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the CA certificates used to verify client certificates.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Client certificate verification: "none" does not request a certificate, "optional"
        /// verifies it if presented, and "required" refuses clients without one. "optional"
        /// and "required" need tls.ca.
        verify: ClientAuth = "none", TLS_VERIFY;
        /// Field of the client certificate that the EXTERNAL mechanism uses as the user name.
        login_from: LoginFrom = "distinguished_name", choice![
            "distinguished_name" => LoginFrom::DistinguishedName,
            "common_name" => LoginFrom::CommonName,
            "subject_alternative_name" => LoginFrom::AlternativeName,
        ];
        /// Type of the subject alternative name that is the user name.
        login_san_type: AlternativeNameType = "dns", choice![
            "dns" => AlternativeNameType::Dns,
            "email" => AlternativeNameType::Email,
            "ip" => AlternativeNameType::Ip,
            "uri" => AlternativeNameType::Uri,
            "other_name" => AlternativeNameType::Other,
        ];
        /// Which of the subject alternative names of that type is the user name, from 0.
        login_san_index: usize = 0, count(0, 1000);
        /// TLS versions that these listeners accept.
        versions: Vec<String> = ["1.2", "1.3"], list(&["1.2", "1.3"]);
        /// Cipher suites that these listeners accept, by their names in OpenSSL. If empty, all
        /// are accepted.
        ciphers: Vec<String> = [], list(CIPHER_NAMES);
    }

    https_tls: HttpsTls in "management.tls." {
        /// PEM file with the server certificate chain for listeners.https. If this and
        /// management.tls.key are empty, tls.certificate and tls.key are used. Reloaded when
        /// the file changes.
        certificate: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the unencrypted private key for management.tls.certificate.
        key: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the CA certificates used to verify clients of listeners.https.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Like tls.verify, for listeners.https. Needs management.tls.ca.
        verify: ClientAuth = "none", TLS_VERIFY;
        /// TLS versions that listeners.https accepts.
        versions: Vec<String> = ["1.2", "1.3"], list(&["1.2", "1.3"]);
        /// Like tls.ciphers, for listeners.https.
        ciphers: Vec<String> = [], list(CIPHER_NAMES);
    }

    metrics_tls: MetricsTls in "metrics.tls." {
        /// PEM file with the server certificate chain for listeners.metrics_tls. If this and
        /// metrics.tls.key are empty, tls.certificate and tls.key are used. Reloaded when the
        /// file changes.
        certificate: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the unencrypted private key for metrics.tls.certificate.
        key: Option<PathBuf> = "", OPTIONAL_PATH;
        /// PEM file with the CA certificates used to verify clients of listeners.metrics_tls.
        ca: Option<PathBuf> = "", OPTIONAL_PATH;
        /// Like tls.verify, for listeners.metrics_tls. Needs metrics.tls.ca.
        verify: ClientAuth = "none", TLS_VERIFY;
        /// TLS versions that listeners.metrics_tls accepts.
        versions: Vec<String> = ["1.2", "1.3"], list(&["1.2", "1.3"]);
        /// Like tls.ciphers, for listeners.metrics_tls.
        ciphers: Vec<String> = [], list(CIPHER_NAMES);
    }

    proxy: Proxy in "proxy." {
        /// IP addresses or CIDR ranges of load balancers and reverse proxies. Only they can
        /// report the address of a client, with the PROXY protocol or X-Forwarded-For.
        /// loopback_users cannot log in from these addresses.
        trusted: Vec<String> = [], list(&[]);
        /// Listeners on which connections from proxy.trusted must start with a PROXY protocol
        /// header, version 1 or 2. Other clients connect without one.
        protocol: Vec<String> = [], list(&[
            "amqp", "amqps", "web_amqp", "web_amqps", "mqtt", "mqtts", "web_mqtt", "web_mqtts",
            "stomp", "stomps", "web_stomp", "web_stomps", "http", "https",
        ]);
    }

    log: Log in "log." {
        /// Log level (error, warn, info, debug or trace), or a per-module filter such as
        /// "info,journal=debug".
        level: String = "info", TEXT, reloadable;
        /// Log format: human-readable text, or one JSON object per line. Logs are written to
        /// standard error.
        format: LogFormat = "text", choice!["text" => LogFormat::Text, "json" => LogFormat::Json];
    }
}

/// Looks up a key by its dotted name. For a key of a group, [`Key::name`] has `ID` in place of the ID.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name).or_else(|| Some(super::groups::find(name)?.0))
}

/// For a name of the form `KEY_file`, looks up `KEY` if its value is a string.
pub fn find_by_file_key(name: &str) -> Option<&'static Key> {
    find(name.strip_suffix("_file")?).filter(|key| matches!(key.kind, Kind::Text { .. }))
}

/// Returns whether `name` can be assigned, directly or from a file.
pub fn is_known(name: &str) -> bool {
    find(name).or_else(|| find_by_file_key(name)).is_some()
}

/// Returns the key that was most likely meant by the unknown `name`, if any is similar enough.
pub fn suggest(name: &str) -> Option<&'static str> {
    if let Some(key_name) = super::rabbitmq::equivalent_key(name) {
        return Some(key_name);
    }
    // Often only the table is wrong or missing: `frame_size` for `limits.frame_size`.
    let last_component = |name: &str| name.rsplit('.').next().map(str::to_owned);
    KEYS.iter()
        .map(|key| {
            let name_distance = strsim::levenshtein(name, key.name);
            let suffix_distance =
                if last_component(name) == last_component(key.name) { 2 } else { usize::MAX };
            (name_distance.min(suffix_distance), key.name)
        })
        .min()
        .filter(|(distance, _)| *distance <= 2.max(name.len() / 3))
        .map(|(_, key_name)| key_name)
}
