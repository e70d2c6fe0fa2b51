//! Translates RabbitMQ's files and environment variables into configuration entries.
//!
//! ```text
//! text ──parse──▶ Assignment ──table::find──▶ Rule ──▶ ConfigEntry, Notice or ConfigError
//! ```
//!
//! Every key has a visible outcome. A key that cannot be honoured is an error if dropping it would
//! weaken security or change what happens to messages, and a warning otherwise.

mod convert;
mod discovery;
mod environment;
mod erlang;
mod ldap;
mod plugins;
pub(crate) mod queries;
pub(crate) mod shovels;
mod syntax;
mod table;
mod terms;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use environment::COOKIE;
pub use plugins::EnabledPlugins;
use table::Rule;

use super::error::{ConfigError, Origin};
use super::sources::{self, ConfigEntry};
use super::value::RawValue;
use super::{groups, keys};

/// RabbitMQ's environment variables and the keys that they set.
const VARIABLES: &[(&str, &str)] = &[
    ("RABBITMQ_DEFAULT_USER", "default_user"),
    ("RABBITMQ_DEFAULT_USER_FILE", "default_user_file"),
    ("RABBITMQ_DEFAULT_PASS", "default_pass"),
    ("RABBITMQ_DEFAULT_PASS_FILE", "default_pass_file"),
    ("RABBITMQ_DEFAULT_VHOST", "default_vhost"),
    ("RABBITMQ_DEFAULT_VHOST_FILE", "default_vhost_file"),
];

/// Variables with flags for the Erlang runtime, which can include broker settings.
const FLAG_VARIABLES: &[&str] = &[
    "RABBITMQ_SERVER_ERL_ARGS",
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
];

/// Variables that name RabbitMQ's data directory, the most specific first.
const DATA_DIR_VARIABLES: &[&str] = &["RABBITMQ_MNESIA_DIR", "RABBITMQ_MNESIA_BASE"];

/// Variables that put some of RabbitMQ's messages on another volume.
const REFUSED_VARIABLES: &[&str] = &["RABBITMQ_QUORUM_DIR", "RABBITMQ_STREAM_DIR"];

/// The only other variable that is reported. Applications use the prefix `RABBITMQ_` too.
const MEMORY_VARIABLE: &str = "RABBITMQ_VM_MEMORY_HIGH_WATERMARK";

const SHARED_TLS: &str = "AMQP, MQTT and STOMP listeners share tls.*, so use the same settings";

/// Properties of the host on which translated values can depend.
#[derive(Debug, Clone, Default)]
pub struct Host {
    pub name: String,
    /// The host's DNS domain according to `/etc/hosts`, such as `example.com` for `mq.example.com`.
    pub domain: Option<String>,
    /// Memory of the cgroup or host, in bytes.
    pub memory: u64,
    pub variables: BTreeMap<String, String>,
    /// RabbitMQ's list of plugins. Without one, the keys of every plugin take effect.
    pub plugins: Option<EnabledPlugins>,
}

impl Host {
    /// Returns a variable's value. Compose passes an empty string for a variable that is not set.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}

/// The outcome of translating a RabbitMQ setting, unless it is an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    pub origin: Origin,
    /// RabbitMQ's key or variable.
    pub name: String,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Translated to the given key.
    Mapped(String),
    /// Has no purpose in Leveret, for the given reason.
    Unnecessary(&'static str),
    /// Ignored, although it would have had an effect in RabbitMQ. Contains advice.
    Unsupported(&'static str),
    /// Needs the operator's attention, for the given reason.
    Warning(&'static str),
}

impl Notice {
    /// Logs an ignored setting as a warning, and the other outcomes at lower levels.
    pub fn log(&self) {
        // Filters in `log.level` refer to this target.
        const TARGET: &str = "broker::config::rabbitmq";
        match self.outcome {
            Outcome::Mapped(_) => tracing::debug!(target: TARGET, "{self}"),
            Outcome::Unnecessary(_) => tracing::info!(target: TARGET, "{self}"),
            Outcome::Unsupported(_) | Outcome::Warning(_) => {
                tracing::warn!(target: TARGET, "{self}");
            }
        }
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { origin, name, outcome } = self;
        match outcome {
            Outcome::Mapped(key) => write!(f, "{origin}: {name} is mapped to {key}"),
            Outcome::Unnecessary(reason) => write!(f, "{origin}: {name} is unnecessary: {reason}"),
            Outcome::Warning(problem) => write!(f, "{origin}: {name} {problem}"),
            Outcome::Unsupported(advice) => {
                write!(f, "{origin}: {name} is not supported and is ignored: {advice}")
            }
        }
    }
}

/// The result of a translation.
#[derive(Debug, Default)]
pub struct Translation {
    pub entries: Vec<ConfigEntry>,
    pub notices: Vec<Notice>,
    pub errors: Vec<ConfigError>,
}

/// One `key = value` line.
struct Assignment {
    name: String,
    value: String,
    origin: Origin,
}

impl Assignment {
    /// The value, with `TRUE` and `FALSE` in lower case unless they may be text, such as a password.
    fn keyword_or_value(&self) -> &str {
        let keyword = ["true", "false"].into_iter().find(|it| it.eq_ignore_ascii_case(&self.value));
        let is_text = || table::find(&self.name).is_none_or(|it| matches!(it.rule, Rule::Copy(_)));
        keyword.filter(|_| !is_text()).unwrap_or(&self.value)
    }
}

/// The assignment that is being translated, with access to the others.
#[derive(Clone, Copy)]
struct Input<'a> {
    name: &'a str,
    value: &'a str,
    /// For a TLS option, the prefix of its group, such as `ssl_options`. Otherwise empty.
    group: &'a str,
    all: &'a BTreeMap<&'a str, &'a str>,
    host: &'a Host,
}

impl<'a> Input<'a> {
    fn get(&self, name: &str) -> Option<&'a str> {
        self.all.get(name).copied()
    }

    /// Whether `key` belongs to a plugin that is not enabled.
    fn is_disabled(&self, key: &str) -> bool {
        self.host.plugins.as_ref().is_some_and(|plugins| plugins.disables(key))
    }

    /// As in RabbitMQ, `management.ssl` replaces the options of the legacy listener.
    fn is_superseded(&self) -> bool {
        self.group == "management.listener.ssl_opts" && !self.children("management.ssl").is_empty()
    }

    /// Returns `(suffix, value)` of each key below `prefix`. Numeric suffixes are in numeric order.
    fn children(&self, prefix: &str) -> Vec<(&'a str, &'a str)> {
        let child = |(name, value): (&&'a str, &&'a str)| {
            Some((name.strip_prefix(prefix)?.strip_prefix('.')?, *value))
        };
        let mut children: Vec<_> = self.all.iter().filter_map(child).collect();
        children.sort_by_key(|(suffix, _)| suffix.split('.').next()?.parse::<u64>().ok());
        children
    }
}

/// Translates `rabbitmq.conf` files, given as path and contents. Later assignments override earlier
/// ones. Leveret's own keys are accepted too. `erlang_files` override them, and the flags in the
/// host's variables override both. All are translated together, because several keys can form one
/// listener.
pub fn translate_files(
    files: &[(PathBuf, String)],
    erlang_files: &[(PathBuf, String)],
    host: &Host,
) -> Translation {
    let mut translation = Translation::default();
    let mut assignments = host.tls_assignments();
    for assignment in syntax::parse(files, host, &mut translation) {
        // A file's own addresses replace the listener that TLS variables open.
        let is_replaced = |earlier: &Assignment| {
            matches!(earlier.origin, Origin::Environment(_))
                && [earlier, &assignment].iter().all(|it| it.name.starts_with("listeners.ssl"))
        };
        assignments.retain(|earlier| earlier.name != assignment.name && !is_replaced(earlier));
        assignments.push(assignment);
    }
    let mut overlay =
        erlang::Overlay { assignments: &mut assignments, translation: &mut translation };
    for (path, text) in erlang_files {
        overlay.add_file(path, text);
    }
    for variable in FLAG_VARIABLES {
        overlay.add_flags(variable, host.variable(variable).unwrap_or_default());
    }
    if let Some(plugins) = &host.plugins {
        plugins.report_unknown(&mut translation);
        plugins.add_default_listeners(&mut translation);
    }
    translation.add_all(&assignments, host);
    // These variables can restrict the address of a listener, but not open one that a file has closed.
    let is_closed = assignments.iter().any(|it| it.name == "listeners.tcp" && it.value == "none");
    let listener = ["RABBITMQ_NODE_IP_ADDRESS", "RABBITMQ_NODE_PORT"];
    if let Some(variable) = listener.into_iter().find(|name| host.variable(name).is_some())
        && !is_closed
    {
        let [ip, port] = listener.map(|name| host.variable(name));
        let address = convert::join_address(ip, port.unwrap_or("5672"));
        translation.add_variable(variable, "listeners.amqp", &address);
    }
    translation
}

/// Returns a default for `data_dir` inside RabbitMQ's data directory, which is probably on the
/// volume that is meant to outlive the process.
pub fn default_data_dir(host: &Host) -> Option<ConfigEntry> {
    DATA_DIR_VARIABLES.iter().find_map(|&variable| {
        let path = format!("{}/leveret", host.variable(variable)?.trim_end_matches('/'));
        let origin = Origin::Environment(variable.to_owned());
        Some(ConfigEntry { name: "data_dir".to_owned(), raw: RawValue::Text(path), origin })
    })
}

/// Returns the entries with which a node that has only a cookie and `RABBITMQ_DIST_PORT`, as in the
/// image, can take part in `join_cluster`. There are none if `entries` configure a cluster.
pub fn joinable_node(host: &Host, entries: &[ConfigEntry]) -> Vec<ConfigEntry> {
    const PORT: &str = "RABBITMQ_DIST_PORT";
    let is_configured = entries.iter().map(|entry| entry.name.as_str()).any(|name| {
        ["node.name", "listeners.peer"].contains(&name)
            || (name.starts_with("cluster.") && name != "cluster.name")
    });
    if is_configured || host.variable(PORT).and(host.variable(COOKIE)).is_none() {
        return Vec::new();
    }
    let input = Input { name: "", value: "", group: "", all: &BTreeMap::new(), host };
    let name = [discovery::node_host(&input).unwrap_or(&host.name).to_owned()];
    let member = convert::member(&input, &name[0], &name).into_iter().flatten();
    let entry = |(name, raw): (&str, _)| {
        let variable = if name == "cluster.secret" { COOKIE } else { PORT };
        ConfigEntry { name: name.to_owned(), raw, origin: Origin::Environment(variable.to_owned()) }
    };
    member.chain([("cluster.discovery.size", "1".into())]).map(entry).collect()
}

/// Translates the environment variables of a RabbitMQ server.
pub fn translate_environment(host: &Host) -> Translation {
    let mut translation = Translation::default();
    for (variable, key) in VARIABLES {
        if let Some(value) = host.variable(variable) {
            translation.add_variable(variable, key, value);
        }
    }
    for &variable in REFUSED_VARIABLES.iter().filter(|name| host.variable(name).is_some()) {
        let problem = "not supported, and not safe to ignore; all messages are stored in data_dir";
        translation
            .errors
            .push(ConfigError::new(Origin::Environment(variable.to_owned()), problem));
    }
    if host.variable(MEMORY_VARIABLE).is_some() {
        let origin = Origin::Environment(MEMORY_VARIABLE.to_owned());
        translation.add_notice(MEMORY_VARIABLE, &origin, Outcome::Unsupported("set memory.limit"));
    }
    translation
}

/// Returns the key that corresponds to a RabbitMQ key, if there is one.
pub(super) fn equivalent_key(name: &str) -> Option<&'static str> {
    let found = table::find(name)?;
    let (Rule::Copy(key) | Rule::Convert(key, _) | Rule::Combine(key, _)) = found.rule else {
        return None;
    };
    keys::find(&found.qualify(key)).map(|key| key.name)
}

impl Translation {
    /// Appends the results of a source with higher precedence.
    pub fn append(&mut self, other: Self) {
        self.entries.extend(other.entries);
        self.notices.extend(other.notices);
        self.errors.extend(other.errors);
    }

    fn add_variable(&mut self, variable: &str, key: &str, value: &str) {
        let origin = Origin::Environment(variable.to_owned());
        self.add_entries(variable, &origin, vec![(key.to_owned(), value.into())]);
    }

    fn add_all(&mut self, assignments: &[Assignment], host: &Host) {
        let all: BTreeMap<&str, &str> =
            assignments.iter().map(|line| (line.name.as_str(), line.keyword_or_value())).collect();
        for line @ Assignment { name, origin, .. } in assignments {
            let value = line.keyword_or_value();
            self.add(Input { name, value, group: "", all: &all, host }, origin);
        }
    }

    fn add(&mut self, input: Input<'_>, origin: &Origin) {
        let Input { name, value, .. } = input;
        let Some(found) = table::find(name) else {
            if keys::is_known(name) {
                let raw = match groups::find(name) {
                    Some((key, _)) => convert::vhost_default(key.kind, value),
                    None => sources::parse_inline_value(value.to_owned()),
                };
                self.add_entries(name, origin, vec![(name.to_owned(), raw)]);
            } else {
                self.errors.push(ConfigError::unknown_key(origin.clone(), name));
            }
            return;
        };
        if input.is_disabled(name) && !keys::is_known(name) {
            let outcome = Outcome::Unnecessary("its plugin is not enabled");
            return self.add_notice(name, origin, outcome);
        }
        let input = Input { group: found.group, ..input };
        let entries = match found.rule {
            Rule::Copy(key) => Ok(vec![(*key, value.into())]),
            Rule::Convert(key, convert) => convert(&input).map(|raw| vec![(*key, raw)]),
            Rule::Combine(_, combine) => combine(&input),
            Rule::Unnecessary(reason) => {
                return self.add_notice(name, origin, Outcome::Unnecessary(reason));
            }
            Rule::Ignored(advice) => {
                return self.add_notice(name, origin, Outcome::Unsupported(advice));
            }
            Rule::IgnoredIf(is_harmless, advice) if is_harmless(&input) => {
                return self.add_notice(name, origin, Outcome::Unsupported(advice));
            }
            Rule::RefusedUnless(is_harmless, _) if is_harmless(&input) => {
                let outcome = Outcome::Unnecessary("Leveret already behaves this way");
                return self.add_notice(name, origin, outcome);
            }
            Rule::Refused(advice) | Rule::RefusedUnless(_, advice) | Rule::IgnoredIf(_, advice) => {
                Err(format!("not supported, and not safe to ignore; {advice}"))
            }
        };
        match entries {
            Ok(entries) => {
                // RabbitMQ's keys have no unit, so their numbers are never ambiguous.
                let entries = entries.into_iter().map(|(key, raw)| {
                    let readings = keys::find(key).and_then(|key| key.kind.readings(&raw));
                    (found.qualify(key), readings.map_or(raw, |[usual, _]| usual.into()))
                });
                // A derived value must not replace one that is set with Leveret's own key.
                let is_set = |key: &str| input.get(key).is_some() && table::find(key).is_none();
                let entries = entries.filter(|(key, _)| !is_set(key) && !input.is_superseded());
                let entries: Vec<_> = entries.collect();
                self.check_shared_tls(name, origin, &entries);
                self.add_entries(name, origin, entries);
            }
            Err(problem) => {
                self.errors.push(ConfigError::new(origin.clone(), format!("{name}: {problem}")));
            }
        }
    }

    /// Several of RabbitMQ's groups of TLS options set `tls.*`, and none may override another.
    fn check_shared_tls(&mut self, name: &str, origin: &Origin, entries: &[(String, RawValue)]) {
        for (key, raw) in entries.iter().filter(|(key, _)| key.starts_with("tls.")) {
            if let Some(other) = self.entries.iter().find(|it| it.name == *key && it.raw != *raw) {
                let problem = format!("{name}: differs from {}; {SHARED_TLS}", other.origin);
                self.errors.push(ConfigError::new(origin.clone(), problem));
            }
        }
    }

    fn add_entries(&mut self, name: &str, origin: &Origin, entries: Vec<(String, RawValue)>) {
        let keys: Vec<&str> = entries.iter().map(|(key, _)| key.as_str()).collect();
        let outcome = if keys.is_empty() {
            Outcome::Unnecessary("it has no effect together with the other settings")
        } else {
            Outcome::Mapped(keys.join(", "))
        };
        self.add_notice(name, origin, outcome);
        for (name, raw) in entries {
            // Related assignments produce the same entry, which must be validated only once.
            let previous = self.entries.iter().rfind(|entry| entry.name == name);
            if previous.is_none_or(|entry| entry.raw != raw) {
                self.entries.push(ConfigEntry { name, raw, origin: origin.clone() });
            }
        }
    }

    pub(super) fn add_notice(&mut self, name: &str, origin: &Origin, outcome: Outcome) {
        if matches!(&outcome, Outcome::Mapped(key) if key == name) {
            return;
        }
        self.notices.push(Notice { origin: origin.clone(), name: name.to_owned(), outcome });
    }
}
