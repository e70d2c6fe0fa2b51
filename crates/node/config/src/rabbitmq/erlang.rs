//! Rewrites settings in Erlang syntax as the assignments of `rabbitmq.conf`.
//!
//! ```text
//! {rabbit, [{ssl_options, [{versions, ['tlsv1.3']}]}]}  ──▶  ssl_options.versions.1 = tlsv1.3
//! ```
//!
//! As in RabbitMQ, a setting replaces the whole earlier value, here every `ssl_options.*`.

use std::path::Path;
use std::sync::Arc;

use super::terms::Term::{List, Text, Tuple};
use super::terms::{self, SYNTAX_ERROR, Term};
use super::{Assignment, ConfigError, Origin, Outcome, Translation, equivalent_key, keys, table};

const NODES: &str = "cluster_formation.classic_config.nodes";

/// The last components of a name in Erlang syntax, and their form in `rabbitmq.conf`.
#[rustfmt::skip]
const RENAMED: &[(&str, &str)] = &[
    ("tcp_listeners", "listeners.tcp"), ("ssl_listeners", "listeners.ssl"),
    ("tcp_config", "tcp"), ("ssl_config", "ssl"), ("ssl.ssl_opts", "ssl"),
    ("mem_relative", "relative"),
    ("default_consumer_prefetch.false", "default_consumer_prefetch"),
    ("default_consumer_prefetch.true", "default_consumer_prefetch"),
    ("default_user.login", "default_user"), ("default_user.passcode", "default_pass"),
    ("local_path", "local.path"), ("use_hashing", "skip_if_unchanged"), ("hashing_algorithm", "hashing.algorithm"),
    ("cluster_nodes", NODES), ("target_cluster_size_hint", "cluster_formation.target_cluster_size_hint"),
    ("peer_discovery_k8s", "k8s"), ("peer_discovery_dns", "dns"),
    ("erlang.kernel.inet_dist_listen_min", "distribution.listener.port_range.min"),
    ("erlang.kernel.inet_dist_use_interface", "distribution.listener.interface"),
    ("quorum_cluster_size", "quorum_queue.initial_cluster_size"),
    ("incoming_message_interceptors", "message_interceptors.incoming"),
    ("set_header_timestamp", "set_header_timestamp.overwrite"),
    ("set_header_routing_node", "set_header_routing_node.overwrite"),
    ("rabbit_msg_interceptor_timestamp", "incoming.set_header_timestamp"),
    ("rabbit_msg_interceptor_routing_node", "incoming.set_header_routing_node"),
    ("cors_allow_origins", "cors.allow_origins"), ("cors_max_age", "cors.max_age"),
    ("strict_transport_security", "hsts.policy"), ("extra_scopes_source", "additional_scopes_key"),
    ("key_config.jwks_url", "jwks_uri"), ("key_config.jwks_uri", "jwks_uri"), ("key_config.algorithms", "algorithms"),
    ("vhost_access_query", "queries.vhost_access"), ("resource_access_query", "queries.resource_access"),
    ("topic_access_query", "queries.topic_access"), ("tag_queries", "queries.tags"),
    ("key_config.cacertfile", "https.cacertfile"), ("key_config.peer_verification", "https.verify"),
];

/// Returns the origin of a line.
type Locate<'a> = &'a dyn Fn(usize) -> Origin;

/// A key of `rabbitmq.conf`, its value, and the line of the term.
type Line = (String, String, usize);

/// Applies settings in Erlang syntax over earlier assignments.
pub(super) struct Overlay<'a> {
    pub(super) assignments: &'a mut Vec<Assignment>,
    pub(super) translation: &'a mut Translation,
}

impl Overlay<'_> {
    /// Applies a file of the form `[{rabbit, [{heartbeat, 30}]}].`
    pub(super) fn add_file(&mut self, path: &Path, text: &str) {
        let path = Arc::new(path.to_owned());
        let locate = |line: usize| Origin::File { path: Arc::clone(&path), line };
        let applications = match terms::parse(text) {
            Ok(term) => term,
            Err(line) => return self.refuse(locate(line), SYNTAX_ERROR),
        };
        for (application, settings, line) in self.pairs(&applications, locate(1)) {
            for setting in self.pairs(settings, locate(line)) {
                self.add_setting(application, setting, &locate);
            }
        }
    }

    /// Applies the settings among flags such as `+S 2:2 -rabbit consumer_timeout 36000000`.
    pub(super) fn add_flags(&mut self, variable: &str, text: &str) {
        let locate = |_: usize| Origin::Environment(variable.to_owned());
        let mut words = split(text).into_iter().peekable();
        while let Some(flag) = words.next() {
            let Some(application) = flag.strip_prefix('-') else { continue };
            if table::find(flag).is_some() {
                let (name, value) = (flag.to_owned(), String::new());
                self.assignments.push(Assignment { name, value, origin: locate(1) });
            }
            let is_application = application.starts_with("rabbit")
                || ["kernel", "mnesia", "ra", "osiris", "ssl"].contains(&application);
            while let Some(key) = words.next_if(|it| is_application && !it.starts_with(['-', '+']))
            {
                match words.next().and_then(parse_argument) {
                    Some(value) => self.add_setting(application, (key, &value, 1), &locate),
                    None => self.refuse(locate(1), &format!("{flag} {key}: {SYNTAX_ERROR}")),
                }
            }
        }
    }

    fn refuse(&mut self, origin: Origin, problem: &str) {
        self.translation.errors.push(ConfigError::new(origin, problem));
    }

    fn pairs<'t>(&mut self, term: &'t Term, origin: Origin) -> Vec<(&'t str, &'t Term, usize)> {
        let pairs: Vec<_> = term.items().iter().filter_map(Term::pair).collect();
        if !matches!(term, List(items) if items.len() == pairs.len()) {
            self.refuse(origin, "expected a list of pairs, as in [{rabbit, [{heartbeat, 30}]}].");
        }
        pairs
    }

    fn add_setting(
        &mut self,
        application: &str,
        setting: (&str, &Term, usize),
        locate: Locate<'_>,
    ) {
        let (key, value, line) = setting;
        let root = rename(&match application.strip_prefix("rabbitmq_") {
            Some("web_dispatch") => format!("http_dispatch.{key}"),
            Some(plugin) => format!("{}.{key}", plugin.replace("auth_backend_", "auth_")),
            None if application == "rabbit" => key.to_owned(),
            None if application == "amqp_client" => format!("{application}.{key}"),
            None => format!("erlang.{application}.{key}"),
        });
        let mut lines = Vec::new();
        flatten(&root, value, line, &mut lines);
        let is_replaced = |earlier: &mut Assignment| {
            let name = earlier.name.as_str();
            let is_option = name.strip_prefix(&root).is_some_and(|rest| rest.starts_with('.'));
            // In Erlang syntax, the nodes are not part of `cluster_formation`.
            let is_kept = keys::is_known(name) || (name.starts_with(NODES) && root != NODES);
            name == root || (is_option && !is_kept) || lines.iter().any(|line| line.0 == name)
        };
        for earlier in self.assignments.extract_if(.., is_replaced) {
            let outcome = Outcome::Unnecessary("a setting in Erlang syntax replaces it");
            self.translation.add_notice(&earlier.name, &earlier.origin, outcome);
        }
        for (name, value, line) in lines {
            let origin = locate(line);
            if table::find(&name).is_some() || keys::is_known(&name) {
                self.assignments.push(Assignment { name, value, origin });
            } else if is_risky(&name) {
                let advice = "give it a plain, unencrypted value in rabbitmq.conf, or remove it";
                let problem = format!("{name}: not supported, and not safe to ignore; {advice}");
                self.refuse(origin, &problem);
            } else {
                let outcome = Outcome::Unsupported("Leveret has no such setting");
                self.translation.add_notice(&name, &origin, outcome);
            }
        }
    }
}

/// Whether an unknown setting must be refused: it may concern access or policies, or it is a known
/// setting whose value has an unknown form. RabbitMQ ignores unknown names in Erlang syntax too.
fn is_risky(name: &str) -> bool {
    let mut parents = name.match_indices('.').filter_map(|(end, _)| name.get(..end));
    ["auth_", "default_", "definitions"].iter().any(|prefix| name.starts_with(prefix))
        || parents.any(|parent| keys::is_known(parent) || equivalent_key(parent).is_some())
}

fn rename(name: &str) -> String {
    let renamed = RENAMED.iter().find_map(|(erlang, conf)| {
        let parent = name.strip_suffix(erlang)?;
        (parent.is_empty() || parent.ends_with('.')).then(|| format!("{parent}{conf}"))
    });
    let name = renamed.as_deref().unwrap_or(name).replace("k8s.k8s_", "k8s.");
    name.replace("quorum_membership_reconciliation_", &format!("{}.", crate::RECONCILIATION))
}

/// Appends the assignments that give the setting `name` the value `term`.
fn flatten(name: &str, term: &Term, line: usize, lines: &mut Vec<Line>) {
    let mut set = |suffix: &str, value: &str| {
        lines.push((format!("{name}{suffix}"), value.to_owned(), line));
    };
    let is_listener = name.ends_with("listeners.tcp") || name.ends_with("listeners.ssl");
    let is_backend = name.starts_with("auth_backends.") || name == "auth_cache.cached_backend";
    let is_number = |item: &Term| matches!(item, Text(text) if text.parse::<u64>().is_ok());
    match (name, term, term.items()) {
        ("vm_memory_high_watermark", Text(value), _) => set(".relative", value),
        ("disk_free_limit", Text(value), _) => set(".absolute", value),
        ("load_definitions" | "management.load_definitions", Text(path), _) if path == "none" => {}
        (NODES, Tuple(..), [nodes, _]) => flatten(name, nodes, line, lines),
        (NODES, List(_), []) => {}
        ("prometheus.tcp" | "web_mqtt.tcp" | "web_stomp.tcp", List(_), []) => {
            set(".listener", "none");
        }
        ("loopback_users" | "default_user_tags", List(_), items) => {
            set("", "none");
            for item in items {
                set(&format!(".{}", scalar(item)), "true");
            }
        }
        (_, List(_), []) if is_listener => set("", "none"),
        (_, List(_), items) if is_listener => {
            for (number, item) in (1..).zip(items) {
                let parts: Vec<String> = item.items().iter().take(2).map(scalar).collect();
                let address = if parts.is_empty() { scalar(item) } else { parts.join(":") };
                set(&format!(".{number}"), &address);
            }
        }
        (_, Tuple(..), [authn, authz]) if is_backend => {
            set(".authn", &scalar(authn));
            set(".authz", &scalar(authz));
        }
        (
            "auth_ldap.dn_lookup_bind" | "auth_ldap.other_bind",
            Tuple(..),
            [Text(dn), Text(password)],
        ) => {
            set(".user_dn", dn);
            set(".password", password);
        }
        // These keep their syntax.
        _ if name.starts_with("auth_ldap.queries.") || name == "shovel.shovels" => {
            set("", &term.to_string());
        }
        // Two numbers are one value, not a key and its value.
        (_, Tuple(..), items) if items.iter().all(is_number) => set("", &scalar(term)),
        // One message covers all of their options.
        _ if name.ends_with("tcp_listen_options") => {
            set("", &scalar(term));
        }
        (_, List(_), items @ [_, ..]) => {
            for (number, item) in (1..).zip(items) {
                let is_option = item.pair().is_some() && name != "auth_backends";
                let name = if is_option { name.to_owned() } else { format!("{name}.{number}") };
                flatten(&name, item, line, lines);
            }
        }
        _ => match term.pair() {
            Some((key, value, line)) => {
                flatten(&rename(&format!("{name}.{key}")), value, line, lines);
            }
            None => set("", &scalar(term)),
        },
    }
}

/// Formats a term as one value. A tuple can be an IP address or a cipher suite.
fn scalar(term: &Term) -> String {
    let parts: Vec<String> = term.items().iter().map(scalar).collect();
    let hexadecimal = |part: &String| Some(format!("{:x}", part.parse::<u16>().ok()?));
    let groups: Vec<String> = parts.iter().filter_map(hexadecimal).collect();
    match (term, parts.as_slice()) {
        (Text(text), _) => text.clone(),
        _ if groups.len() == 4 => parts.join("."),
        _ if groups.len() == 8 => groups.join(":"),
        (_, [exchange, cipher, _, hash]) => {
            let suite = format!("{exchange}-{cipher}-{hash}").to_uppercase();
            suite.replace("AES_", "AES").replace("1305-SHA256", "1305").replace('_', "-")
        }
        _ => parts.join(","),
    }
}

/// Parses the value of a flag. Shells and Compose files often lose or escape the quotes of a string.
fn parse_argument(word: &str) -> Option<Term> {
    let plain = Text(word.trim_matches(['\'', '"', '\\']).to_owned());
    terms::parse(word).ok().or((!word.contains(['[', '{', '<'])).then_some(plain))
}

/// Splits at white space outside quotes and brackets.
fn split(text: &str) -> Vec<&str> {
    let (mut depth, mut is_quoted) = (0, false);
    let is_separator = |letter: char| {
        match letter {
            '"' => is_quoted = !is_quoted,
            '[' | '{' if !is_quoted => depth += 1,
            ']' | '}' if !is_quoted => depth -= 1,
            _ => {}
        }
        letter.is_whitespace() && depth <= 0 && !is_quoted
    };
    text.split(is_separator).filter(|word| !word.is_empty()).collect()
}
