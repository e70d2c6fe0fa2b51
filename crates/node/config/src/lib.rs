//! Parses and validates the configuration of a node.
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
pub mod changes;
pub mod convert;
pub mod error;
pub mod files;
mod groups;
pub mod keys;
mod ldap;
pub mod rabbitmq;
mod range;
pub mod sources;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod value;

use client_api::status::SaslMechanism;
use error::{ConfigError, Origin};
pub use keys::{
    ClassicQueues, Definitions, Discovery, Disk, Journal, Limits, Log, Memory, Mqtt, Node,
    QuorumQueues, Reconciliation, Stomp, WebAmqp, WebMqtt, WebStomp,
};
use keys::{KEYS, Key, Settings};
use management::config::{ManagementConfig, is_valid_cors_origin, is_valid_path_prefix};
use metadata::objects::queue::QueueKind;
use metadata::placement::Locator;
use metadata::vhost_defaults::VhostDefaults;
use model::address::{Address, Peer, is_valid_node_name};
use peer::tls::TlsFiles;
use runtime::sockets::tls::ClientAuth;
use sources::ConfigEntry;
use tracing_subscriber::EnvFilter;
use transport::{Listeners, Proxy, Tls};
use value::{DisplayDuration, Value};

/// Minimum length of `cluster.secret`, in bytes.
pub const MIN_SECRET_LEN: usize = 16;
/// Makes an Erlang cookie that is too short a valid `cluster.secret`, and marks it as guessable.
const SHORT_COOKIE_PREFIX: &str = "short-erlang-cookie:";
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
    pub classic_queues: ClassicQueues,
    pub quorum_queues: QuorumQueues,
    pub reconciliation: Reconciliation,
    /// Whether the members of quorum queues may be changed over HTTP.
    pub replica_operations: bool,
    pub management: ManagementConfig,
    pub memory: Memory,
    pub disk: Disk,
    pub limits: Limits,
    /// `heartbeat`, in whole seconds. With `None` the node proposes no heartbeats.
    pub heartbeat: Option<Duration>,
    pub handshake_timeout: Duration,
    pub shutdown_timeout: Duration,
    pub consumer_timeout: Option<Duration>,
    pub journal: Journal,
    /// `default_*`
    pub first_boot: FirstBoot,
    /// For new virtual hosts.
    pub default_queue_type: QueueKind,
    /// `default_limits.*` and `default_policies.*`
    pub vhost_defaults: VhostDefaults,
    pub queue_leader_locator: Locator,
    /// 0 means unlimited.
    pub default_consumer_prefetch: u16,
    pub definitions: Definitions,
    /// `shovels.suspended`
    pub shovels_suspended: bool,
    /// `shovels.definitions`
    pub static_shovels: Vec<metadata::objects::parameter::Parameter>,
    pub interceptors: gateway::interceptors::Interceptors,
    pub mqtt: Mqtt,
    pub web_mqtt: WebMqtt,
    pub stomp: Stomp,
    pub web_stomp: WebStomp,
    pub web_amqp: WebAmqp,
    /// `auth.*` and `loopback_users`
    pub auth: Auth,
    pub tls: Tls,
    pub log: Log,
}

/// The `cluster.*` settings.
#[derive(Clone, PartialEq)]
pub struct Cluster {
    /// `cluster.name` as configured, possibly empty. Must match on all nodes.
    pub name: String,
    /// Address of this node's own entry in `cluster.peers`, if any.
    pub advertised: Option<Address>,
    /// The other nodes; see [`Config::starts_alone`].
    pub peers: Vec<Peer>,
    pub discovery: Discovery,
    /// Shared secret that authenticates nodes. If empty, the peer listener is not opened.
    pub secret: String,
    /// Also accepted from peers and in login sessions; empty if there is none.
    pub accepted_secret: String,
    /// A peer is considered down if nothing is received from it for this long.
    pub silence_timeout: Duration,
    /// `cluster.tls.*`; with `None`, links use TLS without certificates.
    pub tls: Option<TlsFiles>,
}

impl Cluster {
    /// Returns the secret that signs login sessions, and the accepted one. Each is empty for a short
    /// Erlang cookie: anyone who guessed that could forge a session, without access to the peer
    /// listener.
    pub fn session_secrets(&self) -> [&str; 2] {
        [self.secret.as_str(), self.accepted_secret.as_str()]
            .map(|secret| if secret.starts_with(SHORT_COOKIE_PREFIX) { "" } else { secret })
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, peers, discovery, silence_timeout, tls, .. } = self;
        f.debug_struct("Cluster")
            .field("name", name)
            .field("peers", peers)
            .field("discovery", discovery)
            .field("silence_timeout", silence_timeout)
            .field("tls", tls)
            .finish_non_exhaustive()
    }
}

/// An absolute or relative memory limit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum MemoryLimit {
    /// Resident bytes.
    Bytes(u64),
    /// Percentage of the cgroup's or the host's memory; above 0 and at most 100.
    Percent(f64),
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
    /// The subject alternative name that [`Tls::login_san`] selects.
    AlternativeName,
}

/// The method of requests to the HTTP backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpMethod {
    Get,
    Post,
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
    settings: BTreeMap<String, Setting>,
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
        Self::from_entries(Vec::new(), Vec::new()).expect("the defaults are consistent").0
    }
}

impl Config {
    /// Whether an empty node forms a cluster at once. Any other first looks for an existing one.
    pub fn starts_alone(&self) -> bool {
        let Cluster { peers, discovery, secret, .. } = &self.cluster;
        let can_be_dialled = !secret.is_empty() && self.listeners.peer.is_some();
        peers.is_empty()
            && discovery.addresses.is_empty()
            && (!can_be_dialled || discovery.size == 1)
    }

    /// Builds a configuration from `entries`, given in increasing order of precedence.
    ///
    /// # Errors
    /// Returns `errors`, which were found while parsing the entries, and all validation errors.
    pub fn from_entries(
        entries: Vec<ConfigEntry>,
        mut errors: Vec<ConfigError>,
    ) -> Result<(Self, EffectiveConfig), Vec<ConfigError>> {
        let loaded = Self::from_valid_entries(entries, &mut errors);
        if errors.is_empty() { Ok(loaded) } else { Err(errors) }
    }

    /// Like [`Self::from_entries`], but appends to `errors`. If there are any, the result is good
    /// only for finding further errors.
    pub fn from_valid_entries(
        entries: Vec<ConfigEntry>,
        errors: &mut Vec<ConfigError>,
    ) -> (Self, EffectiveConfig) {
        let (mut effective, invalid) = EffectiveConfig::resolve(entries);
        errors.extend(invalid);
        let config = effective.build(errors);
        if config.cluster.secret.starts_with(SHORT_COOKIE_PREFIX) {
            let outcome = rabbitmq::Outcome::Warning(
                "is an Erlang cookie of fewer than 16 characters, so a console session is valid \
                 on one node only; set a longer one on all nodes",
            );
            let (origin, name) = (effective.origin("cluster.secret"), "cluster.secret".to_owned());
            effective.notices.push(rabbitmq::Notice { origin, name, outcome });
        }
        let is_remote = |user: &String| !config.auth.loopback_users.contains(user);
        if effective.origin("default_pass") == Origin::Default
            && config.definitions.path.is_none()
            && config.first_boot.user.as_ref().is_some_and(is_remote)
        {
            let outcome = rabbitmq::Outcome::Warning(
                "is not set, so default_user can log in only via localhost until its password is \
                 changed; run `leveretctl change_password`, or set default_pass \
                 (RABBITMQ_DEFAULT_PASS) before the first start",
            );
            let (origin, name) = (Origin::Default, "default_pass".to_owned());
            effective.notices.push(rabbitmq::Notice { origin, name, outcome });
        }
        (config, effective)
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
                Some(key) => match key.parse(&name, &raw, &origin) {
                    Ok(value) => drop(settings.insert(name, Setting { value, origin })),
                    Err(error) => errors.push(error),
                },
            }
        }
        (Self { settings, notices: Vec::new() }, errors)
    }

    /// Builds the [`Config`], checking constraints between keys and the syntax of string values.
    #[expect(clippy::too_many_lines, reason = "a field for each setting")]
    fn build(&self, errors: &mut Vec<ConfigError>) -> Config {
        let reject = &mut |name: &str, problem: &str| {
            errors.push(ConfigError::new(self.origin(name), format!("{name}: {problem}")));
        };
        let is_set = |name: &str| self.origin(name) != Origin::Default;
        let settings = Settings::read(self);
        if !is_valid_node_name(&settings.node.name) {
            let allowed = "letters, digits, '.', '-' and '_'";
            reject("node.name", &format!("{:?} may contain only {allowed}", settings.node.name));
        }
        let cluster = settings.cluster(reject);
        settings.check_reconciliation(reject);
        let (listeners, proxy) = (settings.listeners(reject), settings.proxy(reject));
        let auth = settings.auth(is_set("default_pass"), reject);
        let management = settings.management(&auth, reject);
        let tls = settings.tls(reject);
        let Settings {
            node,
            paths,
            classic_queues,
            quorum_queues,
            reconciliation,
            replica_operations,
            memory,
            disk,
            mut limits,
            timeouts,
            mut journal,
            defaults,
            definitions,
            shovels,
            interceptors,
            mqtt,
            web_mqtt,
            stomp,
            web_stomp,
            web_amqp,
            log,
            ..
        } = settings;
        if journal.write_delay > journal.sync_delay && is_set("journal.write_delay") {
            let [delay, max] = [journal.write_delay, journal.sync_delay].map(DisplayDuration);
            reject("journal.write_delay", &format!("{delay} exceeds journal.sync_delay {max}"));
        }
        journal.write_delay = journal.write_delay.min(journal.sync_delay);
        if limits.initial_frame_size > limits.frame_size && is_set("limits.initial_frame_size") {
            let (size, max) = (limits.initial_frame_size, limits.frame_size);
            reject("limits.initial_frame_size", &format!("{size} exceeds limits.frame_size {max}"));
        }
        limits.initial_frame_size = limits.initial_frame_size.min(limits.frame_size);
        if timeouts.heartbeat.is_some_and(|interval| interval.subsec_millis() != 0) {
            reject("heartbeat", "must be a whole number of seconds");
        }
        if let Err(reason) = check_log_filter(&log.level) {
            reject("log.level", &format!("invalid filter {:?}: {reason}", log.level));
        }
        for (table, path, origins) in [
            ("web_mqtt", &web_mqtt.path, &web_mqtt.allow_origins),
            ("web_amqp", &web_amqp.path, &web_amqp.allow_origins),
            ("web_stomp", &web_stomp.path, &web_stomp.allow_origins),
        ] {
            if !path.starts_with('/') {
                reject(&format!("{table}.path"), "must start with '/'");
            }
            for origin in origins.iter().filter(|it| *it == "*" || !is_valid_cors_origin(it)) {
                reject(
                    &format!("{table}.allow_origins"),
                    &format!("{origin:?} is not SCHEME://HOST[:PORT]"),
                );
            }
        }
        let static_shovels = shovels
            .definitions
            .as_ref()
            .map(|it| rabbitmq::shovels::parse(it, &defaults.default_vhost));
        let static_shovels =
            static_shovels.transpose().inspect_err(|reason| reject("shovels.definitions", reason));
        Config {
            static_shovels: static_shovels.unwrap_or_default().unwrap_or_default(),
            mqtt,
            web_mqtt,
            stomp,
            web_stomp,
            web_amqp,
            node,
            data_dir: paths.data_dir,
            listeners,
            proxy,
            cluster,
            classic_queues,
            quorum_queues,
            reconciliation,
            replica_operations: !replica_operations.disabled,
            management,
            memory,
            disk,
            limits,
            heartbeat: timeouts.heartbeat,
            handshake_timeout: timeouts.handshake_timeout,
            shutdown_timeout: timeouts.shutdown_timeout,
            consumer_timeout: timeouts.consumer_timeout,
            journal,
            first_boot: FirstBoot {
                vhost: defaults.default_vhost,
                user: defaults.default_user,
                password: defaults.default_pass,
                is_user_explicit: is_set("default_user") || is_set("default_pass"),
            },
            default_queue_type: defaults.default_queue_type,
            vhost_defaults: self.vhost_defaults(reject),
            queue_leader_locator: defaults.queue_leader_locator,
            default_consumer_prefetch: defaults.default_consumer_prefetch,
            definitions,
            shovels_suspended: shovels.suspended,
            interceptors: gateway::interceptors::Interceptors {
                timestamp: interceptors.timestamp,
                routing_node: interceptors.routing_node,
            },
            auth,
            tls,
            log,
        }
    }

    /// All keys with their names: those of [`KEYS`], and then those of groups that are set.
    fn keys(&self) -> impl Iterator<Item = (&str, &'static Key)> {
        let grouped =
            self.settings.keys().filter_map(|it| Some((it.as_str(), groups::find(it)?.0)));
        KEYS.iter().map(|key| (key.name, key)).chain(grouped)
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
}

/// Records a problem with the key of the given name.
type Reject<'a> = &'a mut dyn FnMut(&str, &str);

impl Settings {
    fn cluster(&self, reject: Reject<'_>) -> Cluster {
        let keys::Cluster { name, peers: entries, secret, accepted_secret, silence_timeout } =
            self.cluster.clone();
        let mut peers: Vec<Peer> = Vec::new();
        for entry in entries {
            match Peer::parse(&entry) {
                Some(peer) if peers.iter().any(|earlier| earlier.name == peer.name) => {
                    reject("cluster.peers", &format!("{} is listed twice", peer.name));
                }
                Some(peer) => peers.push(peer),
                None => reject("cluster.peers", &format!("{entry:?} is not \"NAME@ADDRESS:PORT\"")),
            }
        }
        let own_entry = peers.extract_if(.., |peer| peer.name == self.node.name).last();
        let tls = self.cluster_tls(reject);
        let listener = self.listeners.peer.as_ref();
        let is_exposed = listener.is_some_and(|address| !address.is_loopback());
        let secrets = [("cluster.secret", &secret), ("cluster.accepted_secret", &accepted_secret)];
        for (key, value) in secrets {
            if is_exposed && EXAMPLE_SECRETS.contains(&value.as_str()) {
                let problem = "a published example is allowed only if listeners.peer is a loopback \
                    address; generate a secret with `openssl rand -hex 32`";
                reject(key, problem);
            }
        }
        let too_short = format!("must have at least {MIN_SECRET_LEN} characters");
        if !peers.is_empty() {
            if secret.len() < MIN_SECRET_LEN {
                let problem = format!(
                    "must have at least {MIN_SECRET_LEN} characters when cluster.peers is set; with \
                     cluster_formation.classic_config.nodes, RABBITMQ_ERLANG_COOKIE also sets it"
                );
                reject("cluster.secret", &problem);
            }
            if listener.is_none() {
                reject("listeners.peer", "required when cluster.peers is set");
            }
        } else if (1..MIN_SECRET_LEN).contains(&secret.len()) {
            reject("cluster.secret", &too_short);
        }
        if (1..MIN_SECRET_LEN).contains(&accepted_secret.len()) {
            reject("cluster.accepted_secret", &too_short);
        } else if secret.is_empty() && !accepted_secret.is_empty() {
            reject("cluster.accepted_secret", "requires cluster.secret");
        }
        if listener.is_none() && !self.discovery.addresses.is_empty() {
            reject("listeners.peer", "required when cluster.discovery.addresses is set");
        }
        Cluster {
            name,
            advertised: own_entry.map(|peer| peer.address),
            peers,
            discovery: self.discovery.clone(),
            secret,
            accepted_secret,
            silence_timeout,
            tls,
        }
    }

    fn cluster_tls(&self, reject: Reject<'_>) -> Option<TlsFiles> {
        let keys::ClusterTls { certificate, key, ca, verify } = self.cluster_tls.clone();
        let files = [
            ("cluster.tls.certificate", &certificate),
            ("cluster.tls.key", &key),
            ("cluster.tls.ca", &ca),
        ];
        let (given, missing): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(_, file)| file.is_some());
        if let ([(name, _), ..], [_, ..]) = (&given[..], &missing[..]) {
            let missing: Vec<&str> = missing.iter().map(|(name, _)| *name).collect();
            reject(name, &format!("also requires {}", missing.join(" and ")));
        }
        Some(TlsFiles {
            certificate: certificate?,
            key: key?,
            authorities: ca?,
            mutual: verify == ClientAuth::Required,
        })
    }

    fn check_reconciliation(&self, reject: Reject<'_>) {
        let (keys, copies) = (&self.reconciliation, self.classic_queues.group_size);
        if copies.is_multiple_of(2) {
            let problem = format!(
                "{copies} is even, and tolerates no more failures than {}; use an odd number",
                copies - 1
            );
            reject("classic_queue.group_size", &problem);
        }
        if keys.trigger_interval > keys.interval {
            let [value, limit] = [keys.trigger_interval, keys.interval].map(DisplayDuration);
            let problem = format!("{value} exceeds {RECONCILIATION}.interval ({limit})");
            reject(&format!("{RECONCILIATION}.trigger_interval"), &problem);
        }
    }

    fn management(&self, auth: &Auth, reject: Reject<'_>) -> ManagementConfig {
        let keys::Management { path_prefix, session_lifetime } = &self.management;
        let management = ManagementConfig {
            path_prefix: path_prefix.trim_end_matches('/').to_owned(),
            session_lifetime: *session_lifetime,
            cors_origins: self.cors.allow_origins.clone(),
            cors_max_age: self.cors.max_age,
            oauth: self.single_sign_on(&auth.backends, reject),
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
        management
    }
}

impl fmt::Display for EffectiveConfig {
    /// One line per key: valid TOML, the origin as a comment. Secrets are hidden unless they are
    /// defaults.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, key) in self.keys() {
            let Setting { value, origin } = self.setting(name);
            let line = if key.secret && *origin != Origin::Default {
                format!("{name} = \"********\"")
            } else {
                format!("{name} = {value}")
            };
            writeln!(f, "{line:<48} # {origin}")?;
        }
        Ok(())
    }
}

/// Checks that `log.level` is a level or a valid filter.
fn check_log_filter(level: &str) -> Result<(), String> {
    // `EnvFilter` treats an unknown word as a module name, so a typo like "inf" would disable
    // logging.
    let levels = ["off", "error", "warn", "info", "debug", "trace"];
    for part in level.split(',') {
        if !part.contains('=') && !levels.contains(&part.trim().to_ascii_lowercase().as_str()) {
            return Err(format!("{part:?} is not one of {}", levels.join(", ")));
        }
    }
    EnvFilter::try_new(level).map(|_| ()).map_err(|error| error.to_string())
}

/// Returns whether an unknown `LEVERET_*` variable should be ignored rather than reported as a
/// typo: its name has no table and resembles no key.
fn is_unrelated_variable(name: &str, origin: &Origin) -> bool {
    matches!(origin, Origin::Environment(_)) && !name.contains('.') && keys::suggest(name).is_none()
}

fn default_setting(key: &'static Key) -> (String, Setting) {
    let line = format!("{} = {}", key.name, key.default);
    let (entries, errors) = sources::parse_file(PathBuf::new(), &line);
    let value = match (entries.as_slice(), errors.as_slice()) {
        ([entry], []) => key.kind.parse(&entry.raw),
        _ => None,
    };
    let value = value.unwrap_or_else(|| panic!("invalid default: {line}"));
    (key.name.to_owned(), Setting { value, origin: Origin::Default })
}
