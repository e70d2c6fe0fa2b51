//! The table of configuration keys, with their types, defaults and descriptions.
//!
//! This table is the only source of defaults and bounds. [`super::Config`] is validated against it
//! and `config/leveret.toml` is generated from it; a test checks that the file is up to date.

use std::time::Duration;

use super::value::TimeUnit::{Milliseconds, Seconds};
use super::value::{Kind, TimeUnit};

/// Definition of a configuration key.
#[derive(Debug)]
pub struct Key {
    /// Dotted name. Never contains `__`, which stands for the dot in environment variables.
    pub name: &'static str,
    /// Type and bounds of the value.
    pub kind: Kind,
    /// Default value in TOML syntax.
    pub default: &'static str,
    /// Documentation for operators, copied line by line into `config/leveret.toml`.
    pub description: &'static str,
    /// Whether the value is redacted in output.
    pub secret: bool,
}

impl Key {
    /// Whether the key can change while the node is running.
    pub fn is_reloadable(&self) -> bool {
        RELOADABLE.iter().any(|entry| {
            self.name == *entry || (entry.ends_with('.') && self.name.starts_with(*entry))
        })
    }
}

/// The keys that [`crate::reload`] applies. An entry that ends with a dot is a prefix.
pub(super) const RELOADABLE: &[&str] = &[
    "disk.free_limit",
    "journal.allow_failback",
    "journal.max_saved_copies",
    "journal.backup_timeout",
    "limits.channels",
    "limits.channels_per_connection",
    "limits.connections",
    "limits.consumers_per_channel",
    "limits.queues",
    "limits.shovels_per_vhost",
    "log.level",
    "memory.limit",
    "quorum_queue.continuous_membership_reconciliation.",
];

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;

const TEXT: Kind = Kind::Text { allow_empty: false };
const OPTIONAL_TEXT: Kind = Kind::Text { allow_empty: true };
const LIMIT: Kind = Kind::Count { min: 1, max: 1_000_000_000, unlimited: true };
const TLS_VERIFY: Kind = Kind::OneOf(&["none", "optional", "required"]);
const TLS_VERSIONS: Kind = Kind::List { choices: &["1.2", "1.3"] };

const fn count(min: u64, max: u64) -> Kind {
    Kind::Count { min, max, unlimited: false }
}

const fn size(min: u64, max: u64) -> Kind {
    Kind::Size { min, max, percent: false }
}

const fn millis(min: u64, max: u64) -> Kind {
    let (min, max) = (Duration::from_millis(min), Duration::from_millis(max));
    Kind::Duration { unit: Milliseconds, min, max, allow_none: false }
}

const fn duration_or_none(unit: TimeUnit, min: Duration, max: Duration) -> Kind {
    Kind::Duration { unit, min, max, allow_none: true }
}

const fn key(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    description: &'static str,
) -> Key {
    Key { name, kind, default, description, secret: false }
}

/// All keys, in the order of `config/leveret.toml`.
pub const KEYS: &[Key] = &[
    key(
        "node.name",
        TEXT,
        "\"leveret\"",
        "Name of this node in the HTTP API, in metrics and in cluster.peers. May contain\n\
         letters, digits, '.', '-' and '_'. Do not change it once the node has data.",
    ),
    key(
        "node.shards",
        count(0, 256),
        "0",
        "Number of shards, the tasks among which the node's queues are distributed. 0 starts\n\
         one shard per CPU.",
    ),
    key(
        "node.role",
        Kind::OneOf(&["full", "witness"]),
        "\"full\"",
        "Role of this node in a cluster. A \"witness\" votes in the metadata Raft group but\n\
         hosts no quorum queue members.",
    ),
    key(
        "node.zone",
        OPTIONAL_TEXT,
        "\"\"",
        "Failure domain of this node, such as a rack or a data centre; empty if unspecified.\n\
         The members of a quorum queue are spread across zones as evenly as possible.",
    ),
    key(
        "data_dir",
        TEXT,
        "\"data\"",
        "Directory for the node's journal, metadata store and identity file. It is created if\n\
         missing and cannot be shared between nodes. A relative path is resolved against the\n\
         working directory.",
    ),
    key(
        "control_socket",
        OPTIONAL_TEXT,
        "\"control.sock\"",
        "Unix socket that serves the HTTP API as an administrator, without credentials, to\n\
         the user that runs the node and to root. A relative path is resolved against\n\
         data_dir. If empty, no socket is opened.",
    ),
    key(
        "listeners.amqp",
        Kind::Addresses,
        "\"0.0.0.0:5672\"",
        "Listen addresses for AMQP 0.9.1 without TLS. [::]:PORT accepts IPv6 and IPv4, unless the\n\
         list also has an IPv4 address with that port.",
    ),
    key(
        "listeners.amqps",
        Kind::Addresses,
        "\"none\"",
        "Listen addresses for AMQP 0.9.1 over TLS (usually port 5671). Requires tls.certificate\n\
         and tls.key.",
    ),
    key(
        "listeners.http",
        Kind::Addresses,
        "\"0.0.0.0:15672\"",
        "Listen addresses for the HTTP API and the web console.",
    ),
    key(
        "listeners.https",
        Kind::Addresses,
        "\"none\"",
        "Listen addresses for the HTTP API and the web console over TLS (usually port 15671).\n\
         See management.tls.certificate.",
    ),
    key(
        "listeners.metrics",
        Kind::Addresses,
        "\"0.0.0.0:15692\"",
        "Listen addresses for the Prometheus endpoint, /metrics. The endpoint is not\n\
         authenticated, so do not expose it to public networks.",
    ),
    key(
        "listeners.metrics_tls",
        Kind::Addresses,
        "\"none\"",
        "Listen addresses for the Prometheus endpoint over TLS (usually port 15691). See\n\
         metrics.tls.certificate.",
    ),
    key(
        "listeners.peer",
        Kind::Address,
        "\"127.0.0.1:25672\"",
        "Listen address for connections from other nodes. Opened only if cluster.secret is set.\n\
         Traffic between nodes is encrypted.",
    ),
    key(
        "cluster.name",
        OPTIONAL_TEXT,
        "\"\"",
        "Name of the cluster, as reported to clients. If empty, it is derived from the name of\n\
         the first node. Nodes configured with different cluster names refuse to connect to\n\
         each other.",
    ),
    key(
        "cluster.peers",
        Kind::List { choices: &[] },
        "[]",
        "Nodes of the cluster, each as \"NAME@ADDRESS:PORT\" with the address of its peer\n\
         listener. All nodes can use the same list. If the list names no other node, an empty\n\
         node starts a cluster of one. A node that joins later needs to list only itself and one\n\
         existing node, and discovers the rest.",
    ),
    Key {
        secret: true,
        ..key(
            "cluster.secret",
            OPTIONAL_TEXT,
            "\"\"",
            "Shared secret with which nodes authenticate each other. Required in a cluster. Use\n\
             the same random value of at least 16 characters on all nodes, such as the output of\n\
             `openssl rand -hex 32`. The key that signs login sessions is derived from it.",
        )
    },
    key(
        "cluster.silence_timeout",
        millis(200, 60_000),
        "\"2s\"",
        "A node is considered down if nothing is received from it for this long; the Raft\n\
         groups that it led then elect new leaders. The exit of a node's process is detected\n\
         immediately.",
    ),
    key(
        "cluster.tls.certificate",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the certificate chain that this node presents to other nodes. Links\n\
         are encrypted without it too. Set it on all nodes or on none. Requires cluster.tls.key\n\
         and cluster.tls.ca. The certificate must be valid for this node's host in\n\
         cluster.peers. Reloaded when the file changes.",
    ),
    key(
        "cluster.tls.key",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the unencrypted private key for cluster.tls.certificate. Reloaded when\n\
         the file changes.",
    ),
    key(
        "cluster.tls.ca",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the CA certificates used to verify other nodes. Reloaded when the file\n\
         changes.",
    ),
    key(
        "cluster.tls.verify",
        Kind::OneOf(&["none", "required"]),
        "\"required\"",
        "Whether connecting nodes must present a certificate: \"required\" enforces mutual TLS,\n\
         \"none\" does not request one. cluster.secret is checked in both cases.",
    ),
    key(
        "quorum_queue.initial_group_size",
        count(1, 255),
        "3",
        "Number of members of a quorum queue declared without x-quorum-initial-group-size,\n\
         and of a stream declared without x-initial-cluster-size.\n\
         Rounded down to an odd number.",
    ),
    key(
        "quorum_queue.publish_timeout",
        millis(1, 600_000),
        "\"30s\"",
        "How long a publish to a quorum queue waits for a leader with a majority before it is\n\
         nacked.",
    ),
    key(
        "quorum_queue.consumer_disconnected_timeout",
        millis(1, 3_600_000),
        "\"60s\"",
        "How long a quorum queue waits for a consumer's unreachable node before it requeues the\n\
         consumer's unacknowledged messages.",
    ),
    key(
        "quorum_queue.hibernate_after",
        duration_or_none(Milliseconds, Duration::from_millis(100), Duration::from_hours(24)),
        "\"10s\"",
        "Idle time after which a quorum queue hibernates. A hibernating queue keeps its\n\
         messages and its leader but releases most other resources, and wakes automatically\n\
         when it is used. \"none\" disables hibernation.",
    ),
    key(
        "quorum_queue.awake_max",
        count(0, 1_000_000),
        "1000",
        "Soft limit on the number of quorum queues that are awake on a node. Above it, the\n\
         least recently used queues hibernate after one second of idle time. Each awake queue\n\
         uses 0.1 to 0.4 MiB of memory.",
    ),
    key(
        "management.path_prefix",
        OPTIONAL_TEXT,
        "\"\"",
        "Path below which the HTTP API and the web console are served, such as \"/leveret\". Use\n\
         the same value on all nodes, and add it to the URL of leveretctl and of health checks.",
    ),
    key(
        "management.session_lifetime",
        millis(1000, 30 * 24 * 3_600_000),
        "\"8h\"",
        "Time after which a user of the web console must log in again. Without cluster.secret,\n\
         sessions also end when the node restarts.",
    ),
    key(
        "management.cors.allow_origins",
        Kind::List { choices: &[] },
        "[]",
        "Origins whose pages may call the HTTP API with credentials that they supply, each as\n\
         \"SCHEME://HOST[:PORT]\". \"*\" allows every web site, which can then also try the\n\
         passwords of loopback_users through a browser on the same host.",
    ),
    key(
        "management.cors.max_age",
        Kind::Duration {
            unit: Seconds,
            min: Duration::ZERO,
            max: Duration::from_hours(24),
            allow_none: false,
        },
        "\"30m\"",
        "How long browsers may cache the response to a CORS preflight request.",
    ),
    key(
        "management.oauth.enabled",
        Kind::Flag,
        "false",
        "Whether the web console offers single sign-on through auth.oauth2.issuer.",
    ),
    key(
        "management.oauth.client_id",
        OPTIONAL_TEXT,
        "\"\"",
        "Client ID of the web console at the provider. The client must be public and use\n\
         PKCE.",
    ),
    key(
        "management.oauth.scopes",
        TEXT,
        "\"openid profile\"",
        "Scopes that the web console requests, separated by spaces.",
    ),
    key(
        "management.restrictions.quorum_queue_replica_operations.disabled",
        Kind::Flag,
        "false",
        "If true, the HTTP API refuses requests to change the members of quorum queues.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.enabled",
        Kind::Flag,
        "false",
        "Enables membership reconciliation: the leader of each quorum queue adds members up to\n\
         the target group size and replaces members whose node was wiped. It makes one change\n\
         at a time, and only while all other members are healthy.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.auto_remove",
        Kind::Flag,
        "false",
        "Whether reconciliation removes members on nodes that the cluster has forgotten. If\n\
         false, such members are only reported.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.replace_after",
        Kind::Duration {
            unit: Milliseconds,
            min: Duration::from_secs(1),
            max: Duration::from_hours(365 * 24),
            allow_none: true,
        },
        "\"none\"",
        "Time for which a node must be down before reconciliation replaces its members on other\n\
         nodes. Drained nodes are exempt. Choose more than a restart or an upgrade takes.\n\
         \"none\" keeps the members until the node returns or is forgotten.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.interval",
        millis(1000, 24 * 3_600_000),
        "\"60m\"",
        "Interval at which each node checks the quorum queues that it leads, with 10% jitter.\n\
         This is a fallback: most changes trigger a check (see trigger_interval).",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.trigger_interval",
        millis(100, 24 * 3_600_000),
        "\"10s\"",
        "Delay between a node, policy or leader change and the check that it triggers. Also the\n\
         pause between two membership changes of one queue, and the initial backoff after a\n\
         failed change. Must not exceed interval.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.target_group_size",
        count(0, 255),
        "0",
        "Minimum number of members of every quorum queue; 0 uses each queue's declared size.\n\
         The target-group-size policy key and the x-quorum-target-group-size argument can raise\n\
         the target.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.max_lag",
        count(1, 1_000_000_000),
        "1000",
        "Maximum replication lag, in Raft log entries. Reconciliation adds a member only\n\
         while no member is further behind.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.max_log_size",
        size(0, 1024 * TIB),
        "\"10GiB\"",
        "Maximum amount of data (messages and Raft log) that reconciliation copies to a new\n\
         member. No members are added to larger quorum queues. Streams are exempt, because\n\
         consuming does not shrink them. 0 disables the limit.",
    ),
    key(
        "quorum_queue.continuous_membership_reconciliation.concurrency",
        count(1, 1024),
        "2",
        "Maximum number of queues whose membership a node reconciles concurrently.",
    ),
    key(
        "memory.limit",
        Kind::Size { min: 0, max: 1024 * TIB, percent: true },
        "\"60%\"",
        "Resident memory at which the memory alarm blocks publishers. A percentage refers to\n\
         the cgroup's memory limit or, without one, to the host's memory. 0 always blocks\n\
         publishers. A reload changes the alarm; buffers and caches keep their startup sizes.",
    ),
    key(
        "memory.message_cache",
        size(MIB, 1024 * GIB),
        "\"32MiB\"",
        "Size of the cache for bodies of queued messages that are also in the journal. Uncached\n\
         bodies are read from the journal before delivery. Capped at a quarter of memory.limit.",
    ),
    key(
        "memory.sample_history",
        size(MIB, GIB),
        "\"16MiB\"",
        "Memory for the history of statistics that charts show. When it is full, the objects\n\
         with the most changes lose their oldest samples.",
    ),
    key(
        "disk.free_limit",
        size(0, 1024 * TIB),
        "\"256MiB\"",
        "The disk alarm blocks publishers when the file system of data_dir has less free space\n\
         than this. Consuming, purging and deleting continue to work.",
    ),
    key(
        "limits.connections",
        LIMIT,
        "\"unlimited\"",
        "Maximum number of client connections to this node.",
    ),
    key(
        "limits.channels",
        LIMIT,
        "\"unlimited\"",
        "Maximum number of open channels on this node, across all connections.",
    ),
    key(
        "limits.channels_per_connection",
        count(1, 65535),
        "2047",
        "Maximum number of channels per connection, offered as channel_max in connection.tune.",
    ),
    key(
        "limits.consumers_per_channel",
        LIMIT,
        "\"unlimited\"",
        "Maximum number of consumers per channel.",
    ),
    key(
        "limits.queues",
        LIMIT,
        "\"unlimited\"",
        "Maximum number of queues across all virtual hosts and nodes. This node refuses to\n\
         declare new queues once the limit is reached.",
    ),
    key(
        "limits.shovels_per_vhost",
        Kind::Count { min: 0, max: 1_000_000_000, unlimited: true },
        "250",
        "Maximum number of shovels in each virtual host. This node refuses to create further\n\
         shovels, and does not run those beyond the limit. Use the same value on all nodes.",
    ),
    key(
        "limits.message_size",
        size(1, 512 * MIB),
        "\"16MiB\"",
        "Maximum size of a message body. Publishing a larger message closes the channel with\n\
         406 PRECONDITION_FAILED.",
    ),
    key(
        "limits.frame_size",
        size(4 * KIB, 16 * MIB),
        "\"128KiB\"",
        "Maximum AMQP frame size, offered as frame_max in connection.tune. Clients can\n\
         negotiate a lower value, down to 4096 bytes.",
    ),
    key(
        "limits.initial_frame_size",
        size(4 * KIB, 16 * MIB),
        "\"8KiB\"",
        "Maximum frame size before a client has authenticated. Increase it if clients send long\n\
         tokens. Must not exceed limits.frame_size.",
    ),
    key(
        "limits.publish_window",
        size(64 * KIB, GIB),
        "\"4MiB\"",
        "Maximum bytes per connection that have been published but not yet safely stored by\n\
         their queues. At this limit the node pauses reading from the connection.",
    ),
    key(
        "limits.consumer_window",
        size(16 * KIB, GIB),
        "\"512KiB\"",
        "Maximum bytes per consumer that have been dispatched but not yet written to the\n\
         socket. At this limit the queue pauses deliveries to the consumer. A single message\n\
         may exceed the limit. Consumers of quorum queues and streams with a prefetch count get\n\
         up to 13 times as much while memory allows.",
    ),
    key(
        "heartbeat",
        duration_or_none(Seconds, Duration::from_secs(1), Duration::from_secs(65535)),
        "\"60s\"",
        "Heartbeat interval offered to clients, in whole seconds. A connection is closed if\n\
         nothing is received on it for two intervals.",
    ),
    key(
        "handshake_timeout",
        millis(100, 600_000),
        "\"10s\"",
        "Maximum time from accepting a connection to connection.open. Slower clients are\n\
         disconnected.",
    ),
    key(
        "shutdown_timeout",
        millis(0, 600_000),
        "\"10s\"",
        "How long the node waits after SIGTERM for clients to reply to connection.close.",
    ),
    key(
        "consumer_timeout",
        duration_or_none(Milliseconds, Duration::from_secs(1), Duration::from_hours(365 * 24)),
        "\"none\"",
        "How long a delivery may remain unacknowledged before its channel is closed with 406\n\
         PRECONDITION_FAILED. A queue's x-consumer-timeout argument or policy takes precedence.",
    ),
    key(
        "journal.segment_size",
        size(MIB, GIB),
        "\"33MiB\"",
        "Size of a journal segment file. Segments are preallocated and reused. Disk usage stays\n\
         below three times the live data plus eight segments. Changing this value does not resize\n\
         existing segments. A Raft group takes a snapshot after half a segment of log, and keeps\n\
         up to a quarter of a segment of older entries for lagging members.",
    ),
    key(
        "journal.reserve_segments",
        count(2, 64),
        "2",
        "Number of empty segments that are not available to publishers, so that acknowledging,\n\
         purging and deleting still work when the disk is full.",
    ),
    key(
        "journal.log_reserve_segments",
        count(0, 64),
        "2",
        "Number of further empty segments for quorum queues and streams. When the disk becomes\n\
         full, they take the publishes that are already being replicated, which must be stored\n\
         before the queue can be consumed or purged. They should hold a message of the maximum size\n\
         from each node.",
    ),
    key(
        "journal.sync_delay",
        millis(0, 1000),
        "\"20ms\"",
        "Maximum delay before consumer acknowledgements are synced to disk (fdatasync). After a\n\
         power failure, messages acknowledged within this time may be redelivered. Publishes\n\
         are synced without this delay. Quorum queues also wait up to this long to replicate an\n\
         acknowledgement together with a publish.",
    ),
    key(
        "journal.write_delay",
        millis(0, 1000),
        "\"2ms\"",
        "Maximum delay before consumer acknowledgements are written to the journal file. Once\n\
         written, they survive a process crash. Must not exceed journal.sync_delay.",
    ),
    key(
        "journal.scrub_rate",
        size(0, 16 * GIB),
        "\"8MiB\"",
        "Bytes per second that the background scrub reads from each journal to find damage.\n\
         0 disables the scrub, including its check for deleted and truncated files.",
    ),
    key(
        "journal.scrub_interval",
        millis(100, 30 * 24 * 3_600_000),
        "\"24h\"",
        "Minimum time between the starts of two scrub passes over a journal. The first pass\n\
         starts within five seconds of opening the journal.",
    ),
    key(
        "journal.lease",
        millis(500, 60_000),
        "\"2s\"",
        "Duration of the lease on a journal pair's lock, counted from each renewal. If the\n\
         active node fails, the passive node waits for the lease to expire before it takes\n\
         over. An isolated active node stops confirming after 90% of the lease. Must be the\n\
         same on both nodes.",
    ),
    key(
        "journal.backup_timeout",
        millis(100, 60_000),
        "\"3s\"",
        "How long the active node of a journal pair waits for a response from the passive node\n\
         before it continues without replication. Also how long the active node's disk may take\n\
         for a write that the passive node has acknowledged before the pair switches over.",
    ),
    key(
        "journal.allow_failback",
        Kind::Flag,
        "false",
        "Whether a journal pair switches back to its primary (the node on which it was created)\n\
         once the primary is in sync again. The active node's setting at that moment applies.",
    ),
    key(
        "journal.max_saved_copies",
        Kind::Count { min: 0, max: 1000, unlimited: true },
        "2",
        "Number of superseded copies of each journal pair that this node retains, with their\n\
         activation sequences. The oldest are deleted when a new copy is complete. 0 retains\n\
         none. They are also deleted when disk space is short and, unless unlimited, once\n\
         the pair has been in sync for 24 hours.",
    ),
    key(
        "default_vhost",
        TEXT,
        "\"/\"",
        "Virtual host created on the first boot with an empty data directory.",
    ),
    key(
        "default_user",
        OPTIONAL_TEXT,
        "\"guest\"",
        "User created on the first boot with an empty data directory, with the administrator\n\
         tag and full permissions. If empty, no user is created.",
    ),
    Key {
        secret: true,
        ..key("default_pass", OPTIONAL_TEXT, "\"guest\"", "Password of default_user.")
    },
    key(
        "default_queue_type",
        Kind::OneOf(&["classic", "quorum", "stream"]),
        "\"classic\"",
        "Default queue type of the virtual hosts that are created through this node without one,\n\
         including default_vhost. Existing virtual hosts keep their default.",
    ),
    key(
        "queue_leader_locator",
        Kind::OneOf(&["client-local", "balanced"]),
        "\"client-local\"",
        "Where a queue that is declared through this node is placed, unless its policy or arguments\n\
         set a locator: client-local prefers this node, and balanced spreads the queues.",
    ),
    key(
        "definitions.path",
        OPTIONAL_TEXT,
        "\"\"",
        "JSON file with definitions to import at every start, before AMQP clients are accepted,\n\
         or a directory whose files are imported in name order. The import needs a\n\
         majority of the cluster. If the definitions contain users, default_user is created\n\
         only if it or default_pass is set explicitly.",
    ),
    key(
        "definitions.skip_if_unchanged",
        Kind::Flag,
        "false",
        "Whether to skip the import if the cluster has already imported identical files.",
    ),
    key(
        "shovels.suspended",
        Kind::Flag,
        "false",
        "Whether this node runs no shovels. They can still be listed and deleted, and other\n\
         nodes run them.",
    ),
    key(
        "loopback_users",
        Kind::List { choices: &[] },
        "[\"guest\"]",
        "Users who may log in only from a loopback address, and never through proxy.trusted.",
    ),
    key(
        "auth.mechanisms",
        Kind::List { choices: &["PLAIN", "AMQPLAIN", "EXTERNAL", "ANONYMOUS"] },
        "[\"PLAIN\", \"AMQPLAIN\", \"ANONYMOUS\"]",
        "SASL mechanisms offered to clients. EXTERNAL takes the user name from a verified\n\
         client certificate. It is off by default because many clients prefer it whenever it is\n\
         offered, even if they are meant to log in with a password. ANONYMOUS is offered only\n\
         if auth.anonymous_user is set.",
    ),
    key(
        "auth.anonymous_user",
        TEXT,
        "\"none\"",
        "User that clients are logged in as when they use the ANONYMOUS mechanism. \"none\"\n\
         disables the mechanism.",
    ),
    key(
        "auth.backends",
        Kind::List { choices: &[] },
        "[\"internal\"]",
        "Authentication backends, tried in order: \"internal\", \"http\" or \"oauth2\". In \"A+B\",\n\
         backend A verifies the credentials, and backend B (\"internal\" or \"http\") supplies\n\
         the tags and permissions.",
    ),
    key(
        "auth.password_hashing",
        Kind::OneOf(&["sha256", "sha512", "argon2"]),
        "\"sha256\"",
        "Hash function for new passwords of internal users. Existing hashes stay valid.\n\
         RabbitMQ cannot verify Argon2 hashes.",
    ),
    key(
        "auth.http.method",
        Kind::OneOf(&["get", "post"]),
        "\"get\"",
        "Request method of the HTTP backend. Prefer \"post\": with \"get\", passwords are part of\n\
         the URL, which servers often log.",
    ),
    key(
        "auth.http.user_path",
        OPTIONAL_TEXT,
        "\"\"",
        "URL that verifies a user name and password.",
    ),
    key(
        "auth.http.vhost_path",
        OPTIONAL_TEXT,
        "\"\"",
        "URL that authorises access to a virtual host.",
    ),
    key(
        "auth.http.resource_path",
        OPTIONAL_TEXT,
        "\"\"",
        "URL that authorises access to a queue or an exchange.",
    ),
    key(
        "auth.http.topic_path",
        OPTIONAL_TEXT,
        "\"\"",
        "URL that authorises a routing key of a topic exchange. If empty, users of the HTTP\n\
         backend cannot publish or bind to topic exchanges.",
    ),
    key(
        "auth.http.timeout",
        millis(10, 60_000),
        "\"5s\"",
        "Time after which a request to the HTTP backend counts as a denial.",
    ),
    key(
        "auth.http.ca",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the CA certificates that verify the HTTP backend. If empty, those of\n\
         the system are used.",
    ),
    key(
        "auth.http.cache_ttl",
        millis(0, 86_400_000),
        "\"1m\"",
        "How long a connection remembers a decision of the HTTP backend. With 0, every\n\
         published message causes a request.",
    ),
    key(
        "auth.oauth2.resource_server_id",
        OPTIONAL_TEXT,
        "\"\"",
        "Identifier of this broker at the OAuth 2 provider. Tokens must have it as an\n\
         audience.",
    ),
    key(
        "auth.oauth2.issuer",
        OPTIONAL_TEXT,
        "\"\"",
        "HTTPS URL of the OpenID Connect provider. Tokens must have it as their issuer, and\n\
         the signing keys are discovered through it.",
    ),
    key(
        "auth.oauth2.jwks_uri",
        OPTIONAL_TEXT,
        "\"\"",
        "HTTPS URL of the signing keys. Takes precedence over discovery.",
    ),
    key(
        "auth.oauth2.ca",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the CA certificates that verify the provider. If empty, those of the\n\
         system are used.",
    ),
    key(
        "auth.oauth2.scope_prefix",
        OPTIONAL_TEXT,
        "\"\"",
        "Prefix of the scopes that apply to this broker. If empty, it is the resource server\n\
         ID followed by a dot. Two single quotes (\"''\") stand for no prefix.",
    ),
    key(
        "auth.oauth2.additional_scopes_key",
        OPTIONAL_TEXT,
        "\"\"",
        "Claims that contain scopes besides \"scope\", separated by spaces. A nested claim is\n\
         written as a path, such as \"realm_access.roles\".",
    ),
    key(
        "auth.oauth2.preferred_username_claims",
        Kind::List { choices: &[] },
        "[]",
        "Claims that supply the user name, tried in order before \"sub\" and \"client_id\".",
    ),
    key(
        "auth.oauth2.verify_aud",
        Kind::Flag,
        "true",
        "Whether the audience of a token must include the resource server ID.",
    ),
    key(
        "auth.oauth2.algorithms",
        Kind::List { choices: auth::config::SIGNATURE_ALGORITHMS },
        "[\"RS256\", \"RS384\", \"RS512\", \"PS256\", \"PS384\", \"PS512\", \
         \"ES256\", \"ES384\", \"EdDSA\"]",
        "Accepted signature algorithms of tokens.",
    ),
    key(
        "tls.certificate",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the server certificate chain for listeners.amqps. Reloaded when the file\n\
         changes.",
    ),
    key(
        "tls.key",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the unencrypted private key for tls.certificate. Reloaded when the file\n\
         changes.",
    ),
    key(
        "tls.ca",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the CA certificates used to verify client certificates.",
    ),
    key(
        "tls.verify",
        TLS_VERIFY,
        "\"none\"",
        "Client certificate verification: \"none\" does not request a certificate, \"optional\"\n\
         verifies it if presented, and \"required\" refuses clients without one. \"optional\"\n\
         and \"required\" need tls.ca.",
    ),
    key(
        "tls.login_from",
        Kind::OneOf(&["distinguished_name", "common_name"]),
        "\"distinguished_name\"",
        "Field of the client certificate that the EXTERNAL mechanism uses as the user name.",
    ),
    key(
        "tls.versions",
        TLS_VERSIONS,
        "[\"1.2\", \"1.3\"]",
        "TLS versions that listeners.amqps accepts.",
    ),
    key(
        "management.tls.certificate",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the server certificate chain for listeners.https. If this and\n\
         management.tls.key are empty, tls.certificate and tls.key are used. Reloaded when\n\
         the file changes.",
    ),
    key(
        "management.tls.key",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the unencrypted private key for management.tls.certificate.",
    ),
    key(
        "management.tls.ca",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the CA certificates used to verify clients of listeners.https.",
    ),
    key(
        "management.tls.verify",
        TLS_VERIFY,
        "\"none\"",
        "Like tls.verify, for listeners.https. Needs management.tls.ca.",
    ),
    key(
        "management.tls.versions",
        TLS_VERSIONS,
        "[\"1.2\", \"1.3\"]",
        "TLS versions that listeners.https accepts.",
    ),
    key(
        "metrics.tls.certificate",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the server certificate chain for listeners.metrics_tls. If this and\n\
         metrics.tls.key are empty, tls.certificate and tls.key are used. Reloaded when the\n\
         file changes.",
    ),
    key(
        "metrics.tls.key",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the unencrypted private key for metrics.tls.certificate.",
    ),
    key(
        "metrics.tls.ca",
        OPTIONAL_TEXT,
        "\"\"",
        "PEM file with the CA certificates used to verify clients of listeners.metrics_tls.",
    ),
    key(
        "metrics.tls.verify",
        TLS_VERIFY,
        "\"none\"",
        "Like tls.verify, for listeners.metrics_tls. Needs metrics.tls.ca.",
    ),
    key(
        "metrics.tls.versions",
        TLS_VERSIONS,
        "[\"1.2\", \"1.3\"]",
        "TLS versions that listeners.metrics_tls accepts.",
    ),
    key(
        "proxy.trusted",
        Kind::List { choices: &[] },
        "[]",
        "IP addresses or CIDR ranges of load balancers and reverse proxies. Only they can\n\
         report the address of a client, with the PROXY protocol or X-Forwarded-For.\n\
         loopback_users cannot log in from these addresses.",
    ),
    key(
        "proxy.protocol",
        Kind::List { choices: &["amqp", "amqps", "http", "https"] },
        "[]",
        "Listeners on which connections from proxy.trusted must start with a PROXY protocol\n\
         header, version 1 or 2. Other clients connect without one.",
    ),
    key(
        "log.level",
        TEXT,
        "\"info\"",
        "Log level (error, warn, info, debug or trace), or a per-module filter such as\n\
         \"info,journal=debug\".",
    ),
    key(
        "log.format",
        Kind::OneOf(&["text", "json"]),
        "\"text\"",
        "Log format: human-readable text, or one JSON object per line. Logs are written to\n\
         standard error.",
    ),
];

/// Looks up a key by its dotted name.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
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
