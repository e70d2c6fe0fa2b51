//! The validated node configuration.
//!
//! ```text
//! defaults < files < environment < --set        (increasing precedence)
//!      files, rabbitmq, sources ──▶ validated against keys::KEYS ──▶ Config
//! ```
//!
//! All errors are reported together. Components receive plain values and never read the file, the
//! environment or the arguments themselves.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

mod authentication;
pub(crate) mod changes;
pub mod convert;
pub mod error;
pub mod files;
pub mod keys;
pub mod rabbitmq;
pub mod sources;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod value;

use client_api::status::SaslMechanism;
use error::{ConfigError, Origin};
use gateway::context::NodeLimits;
use journal_pair::config::JournalConfig;
use keys::{KEYS, Key};
use management::config::{ManagementConfig, is_valid_cors_origin, is_valid_path_prefix};
use metadata::objects::node::NodeRole;
use metadata::objects::queue::QueueKind;
use metadata::placement::Locator;
use model::address::{Address, Peer, is_valid_node_name};
use peer::tls::TlsFiles;
use reconciler::config::ReconciliationConfig;
use sources::ConfigEntry;
use transport::{Listeners, Proxy, Tls};
use value::{DisplayDuration, Value};

/// Minimum length of `cluster.secret`, in bytes.
pub(crate) const MIN_SECRET_LEN: usize = 16;
/// The values of `cluster.secret` in the published examples.
const EXAMPLE_SECRETS: [&str; 2] =
    ["change-me-before-production-use", "replace-with-a-long-random-string"];
/// Prefix of the reconciler's keys.
const RECONCILIATION: &str = "quorum_queue.continuous_membership_reconciliation";

/// Configuration of a node. `config/leveret.toml` documents the meaning, unit, default and bounds
/// of each key.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    pub node: Node,
    pub data_dir: PathBuf,
    pub listeners: Listeners,
    pub proxy: Proxy,
    pub cluster: Cluster,
    pub quorum_queues: QuorumQueues,
    pub management: ManagementConfig,
    pub memory: Memory,
    pub disk: Disk,
    pub limits: Limits,
    /// `heartbeat`, in whole seconds. With `None` the node proposes no heartbeats.
    pub heartbeat: Option<Duration>,
    pub handshake_timeout: Duration,
    pub shutdown_timeout: Duration,
    pub consumer_timeout: Option<Duration>,
    pub journal: JournalConfig,
    /// `default_*`
    pub first_boot: FirstBoot,
    /// For new virtual hosts.
    pub default_queue_type: QueueKind,
    pub queue_leader_locator: Locator,
    pub definitions: Definitions,
    /// `shovels.suspended`
    pub shovels_suspended: bool,
    /// `auth.*` and `loopback_users`
    pub auth: Auth,
    pub tls: Tls,
    pub log: Log,
}

/// The `node.*` settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Letters, digits, '.', '-', '_'; not empty.
    pub name: String,
    /// Number of queue shards; 0 means one per processor.
    pub shards: usize,
    pub role: NodeRole,
    /// Failure domain, such as a rack. Quorum queue members are spread across zones.
    pub zone: Option<String>,
}

/// The `cluster.*` settings.
#[derive(Clone, PartialEq, Eq)]
pub struct Cluster {
    /// `cluster.name` as configured, possibly empty. Must match on all nodes.
    pub name: String,
    /// Address of this node's own entry in `cluster.peers`, if any.
    pub advertised: Option<Address>,
    /// The other nodes. If there are none, an empty data directory starts a cluster of one.
    pub peers: Vec<Peer>,
    /// Shared secret that authenticates nodes. If empty, the peer listener is not opened.
    pub secret: String,
    /// A peer is considered down if nothing is received from it for this long.
    pub silence_timeout: Duration,
    /// `cluster.tls.*`; with `None`, links use TLS without certificates.
    pub tls: Option<TlsFiles>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, advertised: _, peers, secret: _, silence_timeout, tls } = self;
        f.debug_struct("Cluster")
            .field("name", name)
            .field("peers", peers)
            .field("silence_timeout", silence_timeout)
            .field("tls", tls)
            .finish_non_exhaustive()
    }
}

/// The `quorum_queue.*` settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumQueues {
    /// Number of members of a queue declared without `x-quorum-initial-group-size`.
    pub initial_group_size: u64,
    /// How long messages wait for a leader with a majority.
    pub publish_timeout: Duration,
    /// How long the messages of a consumer on an unreachable node stay assigned to it.
    pub consumer_disconnected_timeout: Duration,
    /// Idle time after which a Raft group hibernates; `None` disables hibernation.
    pub hibernate_after: Option<Duration>,
    /// Number of non-hibernating groups above which idle groups hibernate early.
    pub awake_max: u64,
    pub reconciliation: ReconciliationConfig,
    /// Whether members may be changed over HTTP.
    pub replica_operations: bool,
}

/// The `memory.*` settings.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Memory {
    /// Threshold of the memory alarm, resolved to bytes by `limits::ResourceLimits`.
    pub limit: MemoryLimit,
    /// Size in bytes of the cache for message bodies that are also in the journal.
    /// `limits::ResourceLimits` may lower it.
    pub message_cache: u64,
    /// Budget in bytes for the history of statistics in the HTTP API.
    pub sample_history: u64,
}

/// An absolute or relative memory limit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum MemoryLimit {
    /// Resident bytes.
    Bytes(u64),
    /// Percentage of the cgroup's or the host's memory; above 0 and at most 100.
    Percent(f64),
}

/// The `disk.*` settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Threshold of the disk alarm, in free bytes.
    pub free_limit: u64,
}

/// The `limits.*` settings; `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Client connections to this node.
    pub connections: Option<u64>,
    /// Open channels on this node.
    pub channels: Option<u64>,
    /// Offered as `channel_max`; at least 1.
    pub channels_per_connection: u16,
    pub consumers_per_channel: Option<u64>,
    /// Queues across all virtual hosts.
    pub queues: Option<u64>,
    pub shovels_per_vhost: Option<u64>,
    /// Maximum body size in bytes.
    pub message_size: u64,
    /// Maximum frame size in bytes (`frame_max`); at least 4096.
    pub frame_size: u32,
    /// Maximum frame size before authentication; from 4096 to `frame_size`.
    pub initial_frame_size: u32,
    /// Published bytes per connection that queues have not yet safely stored; at most 1 GiB.
    pub publish_window: u64,
    /// Bytes in flight to one consumer; at most 1 GiB.
    pub consumer_window: u32,
}

impl Limits {
    pub(crate) fn node_limits(&self) -> NodeLimits {
        let Self { connections, channels, queues, shovels_per_vhost, .. } = *self;
        NodeLimits { connections, channels, queues, shovels_per_vhost }
    }
}

/// Definitions created on the first boot with an empty data directory.
#[derive(Clone, PartialEq, Eq)]
pub struct FirstBoot {
    pub vhost: String,
    /// Name of the administrator; `None` creates no user.
    pub user: Option<String>,
    /// The administrator's password.
    pub password: String,
    /// Whether the user or the password was configured.
    pub is_user_explicit: bool,
}

/// The `definitions.*` settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definitions {
    /// A JSON file, or a directory of them, to import at every start.
    pub path: Option<PathBuf>,
    pub skip_if_unchanged: bool,
}

impl fmt::Debug for FirstBoot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { vhost, user, .. } = self;
        f.debug_struct("FirstBoot")
            .field("vhost", vhost)
            .field("user", user)
            .finish_non_exhaustive()
    }
}

/// Authentication settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    /// In the order in which they are offered.
    pub mechanisms: Vec<SaslMechanism>,
    /// User for the ANONYMOUS mechanism; `None` disables the mechanism.
    pub anonymous_user: Option<String>,
    /// Users that may log in from loopback addresses only.
    pub loopback_users: Vec<String>,
    pub backends: auth::config::AuthConfig,
}

/// The certificate field that the EXTERNAL mechanism uses as the user name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginFrom {
    /// The subject in the form of RFC 4514.
    DistinguishedName,
    /// The subject's common name.
    CommonName,
}

/// The `log.*` settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// A level, or a filter per module.
    pub level: String,
    pub format: LogFormat,
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The effective value and origin of every key.
#[derive(Debug, Clone)]
pub struct EffectiveConfig {
    settings: BTreeMap<&'static str, Setting>,
    /// The outcome of translating each setting in RabbitMQ's format.
    pub notices: Vec<rabbitmq::Notice>,
}

#[derive(Debug, Clone)]
struct Setting {
    value: Value,
    origin: Origin,
}

impl Default for Config {
    /// Returns the built-in defaults, without reading any file or variable.
    fn default() -> Self {
        let (effective, errors) = EffectiveConfig::resolve(Vec::new());
        assert!(errors.is_empty(), "invalid defaults: {errors:?}");
        effective.build().expect("the defaults are consistent")
    }
}

impl Config {
    /// Builds a configuration from `entries`, given in increasing order of precedence.
    ///
    /// # Errors
    /// Returns `errors`, which were found while parsing the entries, and all validation errors.
    pub fn from_entries(
        entries: Vec<ConfigEntry>,
        mut errors: Vec<ConfigError>,
    ) -> Result<(Self, EffectiveConfig), Vec<ConfigError>> {
        let (effective, invalid) = EffectiveConfig::resolve(entries);
        errors.extend(invalid);
        match effective.build() {
            Ok(config) if errors.is_empty() => Ok((config, effective)),
            Ok(_) => Err(errors),
            Err(validation_errors) => {
                errors.extend(validation_errors);
                Err(errors)
            }
        }
    }
}

impl EffectiveConfig {
    /// Applies the valid entries over the defaults and returns an error for each invalid entry.
    fn resolve(entries: Vec<ConfigEntry>) -> (Self, Vec<ConfigError>) {
        let mut settings: BTreeMap<_, _> = KEYS.iter().map(default_setting).collect();
        let mut errors = Vec::new();
        for ConfigEntry { name, raw, origin } in entries {
            match keys::find(&name) {
                None if is_unrelated_variable(&name, &origin) => {}
                None => errors.push(ConfigError::unknown_key(origin, &name)),
                Some(key) => match key.kind.parse(&raw) {
                    None => errors.push(ConfigError::invalid_value(origin, key, &raw)),
                    Some(value) => {
                        settings.insert(key.name, Setting { value, origin });
                    }
                },
            }
        }
        (Self { settings, notices: Vec::new() }, errors)
    }

    /// Builds the [`Config`], checking constraints between keys and the syntax of string values.
    fn build(&self) -> Result<Config, Vec<ConfigError>> {
        let mut errors = Vec::new();
        let mut reject = |name: &str, problem: &str| {
            errors.push(ConfigError::new(self.origin(name), format!("{name}: {problem}")));
        };

        let node = Node {
            name: self.text("node.name"),
            shards: usize::try_from(self.count("node.shards")).expect("bounded to 256"),
            role: match self.text("node.role").as_str() {
                "witness" => NodeRole::Witness,
                _ => NodeRole::Full,
            },
            zone: self.optional_text("node.zone"),
        };
        if !is_valid_node_name(&node.name) {
            let allowed = "letters, digits, '.', '-' and '_'";
            reject("node.name", &format!("{:?} may contain only {allowed}", node.name));
        }

        let mut peers = Vec::new();
        for entry in self.list("cluster.peers") {
            match Peer::parse(&entry) {
                Some(peer) => peers.push(peer),
                None => reject("cluster.peers", &format!("{entry:?} is not \"NAME@ADDRESS:PORT\"")),
            }
        }
        for (index, peer) in peers.iter().enumerate() {
            if peers[..index].iter().any(|earlier| earlier.name == peer.name) {
                reject("cluster.peers", &format!("{} is listed twice", peer.name));
            }
        }
        let local_entry = peers.iter().find(|peer| peer.name == node.name);
        let advertised = local_entry.map(|peer| peer.address.clone());
        peers.retain(|peer| peer.name != node.name);
        let path = |name: &str| self.optional_text(name).map(PathBuf::from);
        let cluster_tls = ["cluster.tls.certificate", "cluster.tls.key", "cluster.tls.ca"];
        let tls = match cluster_tls.map(path) {
            [Some(certificate), Some(key), Some(authorities)] => Some(TlsFiles {
                certificate,
                key,
                authorities,
                mutual: self.text("cluster.tls.verify") == "required",
            }),
            files => {
                let given = cluster_tls.iter().zip(&files).find(|(_, file)| file.is_some());
                if let Some((given, _)) = given {
                    let missing = cluster_tls.iter().zip(&files).filter(|(_, file)| file.is_none());
                    let missing: Vec<&str> = missing.map(|(name, _)| *name).collect();
                    reject(given, &format!("also requires {}", missing.join(" and ")));
                }
                None
            }
        };
        let cluster = Cluster {
            tls,
            name: self.text("cluster.name"),
            advertised,
            peers,
            secret: self.text("cluster.secret"),
            silence_timeout: self.duration("cluster.silence_timeout"),
        };
        if EXAMPLE_SECRETS.contains(&cluster.secret.as_str())
            && self.address("listeners.peer").is_some_and(|address| !address.is_loopback())
        {
            reject(
                "cluster.secret",
                "a published example is allowed only if listeners.peer is a loopback address; \
                 generate a secret with `openssl rand -hex 32`",
            );
        }
        if !cluster.peers.is_empty() {
            if cluster.secret.len() < MIN_SECRET_LEN {
                let problem = format!(
                    "must have at least {MIN_SECRET_LEN} characters when cluster.peers is set; with \
                     cluster_formation.classic_config.nodes, RABBITMQ_ERLANG_COOKIE also sets it"
                );
                reject("cluster.secret", &problem);
            }
            if self.address("listeners.peer").is_none() {
                reject("listeners.peer", "required when cluster.peers is set");
            }
        } else if (1..MIN_SECRET_LEN).contains(&cluster.secret.len()) {
            reject("cluster.secret", &format!("must have at least {MIN_SECRET_LEN} characters"));
        }
        let quorum_queues = QuorumQueues {
            initial_group_size: self.count("quorum_queue.initial_group_size"),
            publish_timeout: self.duration("quorum_queue.publish_timeout"),
            consumer_disconnected_timeout: self
                .duration("quorum_queue.consumer_disconnected_timeout"),
            hibernate_after: self.optional_duration("quorum_queue.hibernate_after"),
            awake_max: self.count("quorum_queue.awake_max"),
            reconciliation: self.reconciliation(),
            replica_operations: !self
                .flag("management.restrictions.quorum_queue_replica_operations.disabled"),
        };
        let ReconciliationConfig { interval, trigger_interval, .. } = quorum_queues.reconciliation;
        if trigger_interval > interval {
            let (value, limit) = (DisplayDuration(trigger_interval), DisplayDuration(interval));
            let problem = format!("{value} exceeds {RECONCILIATION}.interval ({limit})");
            reject(&format!("{RECONCILIATION}.trigger_interval"), &problem);
        }

        let listeners = self.listeners(&mut reject);
        let proxy = self.proxy(&mut reject);

        let backends = self.auth_backends(&mut reject);
        let path_prefix = self.text("management.path_prefix");
        let management = ManagementConfig {
            path_prefix: path_prefix.trim_end_matches('/').to_owned(),
            session_lifetime: self.duration("management.session_lifetime"),
            cors_origins: self.list("management.cors.allow_origins"),
            cors_max_age: self.duration("management.cors.max_age"),
            oauth: self.single_sign_on(&backends, &mut reject),
        };
        if !is_valid_path_prefix(&management.path_prefix) {
            let rule = "must start with '/', contain only letters, digits, '.', '-', '_' and '~' \
                        between slashes, and not end with /api";
            reject("management.path_prefix", &format!("{path_prefix:?} {rule}"));
        }
        for origin in management.cors_origins.iter().filter(|entry| !is_valid_cors_origin(entry)) {
            let problem = format!("{origin:?} is not \"SCHEME://HOST[:PORT]\" or \"*\"");
            reject("management.cors.allow_origins", &problem);
        }

        let tls = self.tls(&mut reject);

        let size_u32 = |name: &str| u32::try_from(self.size(name)).expect("bounded to 1 GiB");
        let mut limits = Limits {
            connections: self.limit("limits.connections"),
            channels: self.limit("limits.channels"),
            channels_per_connection: u16::try_from(self.count("limits.channels_per_connection"))
                .expect("bounded to 65535"),
            consumers_per_channel: self.limit("limits.consumers_per_channel"),
            queues: self.limit("limits.queues"),
            shovels_per_vhost: self.limit("limits.shovels_per_vhost"),
            message_size: self.size("limits.message_size"),
            frame_size: size_u32("limits.frame_size"),
            initial_frame_size: size_u32("limits.initial_frame_size"),
            publish_window: self.size("limits.publish_window"),
            consumer_window: size_u32("limits.consumer_window"),
        };
        if limits.initial_frame_size > limits.frame_size
            && self.origin("limits.initial_frame_size") != Origin::Default
        {
            let (size, max) = (limits.initial_frame_size, limits.frame_size);
            reject("limits.initial_frame_size", &format!("{size} exceeds limits.frame_size {max}"));
        }
        limits.initial_frame_size = limits.initial_frame_size.min(limits.frame_size);

        let memory = Memory {
            limit: match self.value("memory.limit") {
                Value::Percent(percent) => MemoryLimit::Percent(*percent),
                Value::Size(bytes) => MemoryLimit::Bytes(*bytes),
                other => unreachable!("memory.limit holds {other}"),
            },
            message_cache: self.size("memory.message_cache"),
            sample_history: self.size("memory.sample_history"),
        };
        let mut journal = JournalConfig {
            segment_size: self.size("journal.segment_size"),
            reserve_segments: u32::try_from(self.count("journal.reserve_segments"))
                .expect("bounded to 64"),
            log_reserve_segments: u32::try_from(self.count("journal.log_reserve_segments"))
                .expect("bounded to 64"),
            sync_delay: self.duration("journal.sync_delay"),
            write_delay: self.duration("journal.write_delay"),
            scrub_rate: self.size("journal.scrub_rate"),
            scrub_interval: self.duration("journal.scrub_interval"),
            lease: self.duration("journal.lease"),
            backup_timeout: self.duration("journal.backup_timeout"),
            allow_failback: self.flag("journal.allow_failback"),
            max_saved_copies: self.limit("journal.max_saved_copies"),
        };
        if journal.write_delay > journal.sync_delay
            && self.origin("journal.write_delay") != Origin::Default
        {
            let [delay, max] = [journal.write_delay, journal.sync_delay].map(DisplayDuration);
            reject("journal.write_delay", &format!("{delay} exceeds journal.sync_delay {max}"));
        }
        journal.write_delay = journal.write_delay.min(journal.sync_delay);

        let heartbeat = self.optional_duration("heartbeat");
        if heartbeat.is_some_and(|interval| interval.subsec_millis() != 0) {
            reject("heartbeat", "must be a whole number of seconds");
        }

        let anonymous_user =
            Some(self.text("auth.anonymous_user")).filter(|user| user.as_str() != "none");
        let mechanisms: Vec<SaslMechanism> = self
            .list("auth.mechanisms")
            .iter()
            .map(|name| match name.as_str() {
                "PLAIN" => SaslMechanism::Plain,
                "AMQPLAIN" => SaslMechanism::Amqplain,
                "EXTERNAL" => SaslMechanism::External,
                _ => SaslMechanism::Anonymous,
            })
            .filter(|mechanism| *mechanism != SaslMechanism::Anonymous || anonymous_user.is_some())
            .collect();
        if mechanisms.is_empty() {
            reject("auth.mechanisms", "no usable mechanism is enabled");
        }

        let log = Log {
            level: self.text("log.level"),
            format: match self.text("log.format").as_str() {
                "json" => LogFormat::Json,
                _ => LogFormat::Text,
            },
        };
        if let Err(reason) = crate::logging::check_filter(&log.level) {
            reject("log.level", &format!("invalid filter {:?}: {reason}", log.level));
        }

        let config = Config {
            node,
            data_dir: PathBuf::from(self.text("data_dir")),
            listeners,
            proxy,
            cluster,
            quorum_queues,
            management,
            memory,
            disk: Disk { free_limit: self.size("disk.free_limit") },
            limits,
            heartbeat,
            handshake_timeout: self.duration("handshake_timeout"),
            shutdown_timeout: self.duration("shutdown_timeout"),
            consumer_timeout: self.optional_duration("consumer_timeout"),
            journal,
            first_boot: FirstBoot {
                vhost: self.text("default_vhost"),
                user: self.optional_text("default_user"),
                password: self.text("default_pass"),
                is_user_explicit: ["default_user", "default_pass"]
                    .iter()
                    .any(|name| self.origin(name) != Origin::Default),
            },
            default_queue_type: QueueKind::parse(&self.text("default_queue_type"))
                .expect("the key accepts only queue types"),
            queue_leader_locator: Locator::parse(&self.text("queue_leader_locator"))
                .expect("the key accepts only locators"),
            definitions: Definitions {
                path: path("definitions.path"),
                skip_if_unchanged: self.flag("definitions.skip_if_unchanged"),
            },
            shovels_suspended: self.flag("shovels.suspended"),
            auth: Auth {
                mechanisms,
                anonymous_user,
                loopback_users: self.list("loopback_users"),
                backends,
            },
            tls,
            log,
        };
        if errors.is_empty() { Ok(config) } else { Err(errors) }
    }

    fn reconciliation(&self) -> ReconciliationConfig {
        let name = |key: &str| format!("{RECONCILIATION}.{key}");
        let concurrency = self.count(&name("concurrency"));
        ReconciliationConfig {
            enabled: self.flag(&name("enabled")),
            auto_remove: self.flag(&name("auto_remove")),
            replace_after: self.optional_duration(&name("replace_after")),
            interval: self.duration(&name("interval")),
            trigger_interval: self.duration(&name("trigger_interval")),
            target_group_size: self.count(&name("target_group_size")),
            initial_group_size: self.count("quorum_queue.initial_group_size"),
            max_lag: self.count(&name("max_lag")),
            max_log_size: self.size(&name("max_log_size")),
            concurrency: usize::try_from(concurrency).expect("bounded to 1024"),
        }
    }

    fn setting(&self, name: &str) -> &Setting {
        self.settings.get(name).unwrap_or_else(|| panic!("{name} is missing from KEYS"))
    }

    /// Returns the value of a key. Panics if the key does not exist.
    pub fn value(&self, name: &str) -> &Value {
        &self.setting(name).value
    }

    /// Returns where a key was set. Panics if the key does not exist.
    pub fn origin(&self, name: &str) -> Origin {
        self.setting(name).origin.clone()
    }

    fn text(&self, name: &str) -> String {
        match self.value(name) {
            Value::Text(text) => text.clone(),
            other => unreachable!("{name} holds {other}"),
        }
    }

    fn optional_text(&self, name: &str) -> Option<String> {
        Some(self.text(name)).filter(|text| !text.is_empty())
    }

    fn list(&self, name: &str) -> Vec<String> {
        match self.value(name) {
            Value::List(items) => items.clone(),
            other => unreachable!("{name} holds {other}"),
        }
    }

    fn limit(&self, name: &str) -> Option<u64> {
        match self.value(name) {
            Value::Count(count) => *count,
            other => unreachable!("{name} holds {other}"),
        }
    }

    fn count(&self, name: &str) -> u64 {
        self.limit(name).expect("the key does not accept \"unlimited\"")
    }

    fn flag(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Flag(flag) => *flag,
            other => unreachable!("{name} holds {other}"),
        }
    }

    fn size(&self, name: &str) -> u64 {
        match self.value(name) {
            Value::Size(bytes) => *bytes,
            other => unreachable!("{name} holds {other}"),
        }
    }

    fn optional_duration(&self, name: &str) -> Option<Duration> {
        match self.value(name) {
            Value::Duration(duration) => *duration,
            other => unreachable!("{name} holds {other}"),
        }
    }

    fn duration(&self, name: &str) -> Duration {
        self.optional_duration(name).expect("the key does not accept \"none\"")
    }

    fn address(&self, name: &str) -> Option<Address> {
        match self.value(name) {
            Value::Address(address) => address.clone(),
            other => unreachable!("{name} holds {other}"),
        }
    }
}

impl fmt::Display for EffectiveConfig {
    /// One line per key: valid TOML, the origin as a comment. Secrets are hidden unless they are
    /// defaults.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for key in KEYS {
            let Setting { value, origin } = self.setting(key.name);
            let line = if key.secret && *origin != Origin::Default {
                format!("{} = \"********\"", key.name)
            } else {
                format!("{} = {value}", key.name)
            };
            writeln!(f, "{line:<48} # {origin}")?;
        }
        Ok(())
    }
}

/// Returns whether an unknown `LEVERET_*` variable should be ignored rather than reported as a
/// typo: its name has no table and resembles no key.
fn is_unrelated_variable(name: &str, origin: &Origin) -> bool {
    matches!(origin, Origin::Environment(_)) && !name.contains('.') && keys::suggest(name).is_none()
}

fn default_setting(key: &'static Key) -> (&'static str, Setting) {
    let line = format!("{} = {}", key.name, key.default);
    let (entries, errors) = sources::parse_file(PathBuf::new(), &line);
    let value = match (entries.as_slice(), errors.as_slice()) {
        ([entry], []) => key.kind.parse(&entry.raw),
        _ => None,
    };
    let value = value.unwrap_or_else(|| panic!("invalid default: {line}"));
    (key.name, Setting { value, origin: Origin::Default })
}
