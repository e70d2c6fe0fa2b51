//! The translation rule for each key of `rabbitmq.conf`.

use Rule::{Combine, Convert, Copy, Ignored, IgnoredIf, Refused, RefusedUnless, Unnecessary};

use super::convert::{self, Converted, Entries};
use super::{Input, discovery, keys, ldap};

/// The treatment of a RabbitMQ key.
pub(super) enum Rule {
    /// Sets the given key to the same value.
    Copy(&'static str),
    /// Sets the given key to a computed value.
    Convert(&'static str, fn(&Input<'_>) -> Converted),
    /// Sets the keys that the function returns. The given key is only a hint for error messages.
    Combine(&'static str, fn(&Input<'_>) -> Converted<Entries>),
    /// Has no purpose in Leveret, for the given reason.
    Unnecessary(&'static str),
    /// Unsupported but harmless: logs a warning with the given advice.
    Ignored(&'static str),
    /// Unsupported, and affects security or messages: startup fails with the given advice.
    Refused(&'static str),
    /// Like `Refused`, unless the value asks for what Leveret does anyway.
    RefusedUnless(fn(&Input<'_>) -> bool, &'static str),
    /// `Ignored` if the function finds the setting harmless, and otherwise `Refused`.
    IgnoredIf(fn(&Input<'_>) -> bool, &'static str),
}

/// Each rule applies to the keys that match one of its space-separated patterns. A pattern is a
/// key, or a prefix followed by `*`. The first match wins.
type Rules = &'static [(&'static str, Rule)];

const ERLANG: Rule = Unnecessary("it tunes the Erlang runtime");
const STORAGE: Rule = Unnecessary("it tunes RabbitMQ's storage engines");
const REMOVE: &str = "remove the key to start without it";
const USE_DEFINITIONS: &str = "declare these objects in a definitions file (definitions.path)";

#[rustfmt::skip]
static RULES: Rules = &[
    // Listeners
    ("listeners.tcp listeners.tcp.*", Convert("listeners.amqp", |input| convert::listeners(input, "listeners.tcp"))),
    ("listeners.ssl listeners.ssl.*", Convert("listeners.amqps", |input| convert::listeners(input, "listeners.ssl"))),
    ("management.tcp.port management.tcp.ip management.listener.port management.listener.ip management.listener.ssl",
        Combine("listeners.http", convert::management_listeners)),
    ("management.ssl.port management.ssl.ip", Combine("listeners.https", convert::management_listeners)),
    ("management.ssl.certfile", Combine("management.tls.certificate", convert::management_certificate)),
    ("prometheus.tcp.port prometheus.tcp.ip prometheus.tcp.listener", Combine("listeners.metrics", convert::metrics_listeners)),
    ("prometheus.ssl.port prometheus.ssl.ip", Combine("listeners.metrics_tls", convert::metrics_listeners)),
    ("prometheus.ssl.certfile", Combine("metrics.tls.certificate", convert::metrics_certificate)),
    ("proxy_protocol mqtt.proxy_protocol web_mqtt.proxy_protocol stomp.proxy_protocol web_stomp.proxy_protocol",
        Convert("proxy.protocol", convert::proxy_protocol)),
    ("num_acceptors.* socket_writer.*", ERLANG),
    ("tcp_listen_options* management.tcp.* management.listener.server.* prometheus.tcp.* listeners.startup_delay ssl_handshake_timeout",
        Ignored("socket options and HTTP timeouts are not configurable")),
    ("reverse_dns_lookups", Ignored("clients are shown by their IP addresses")),
    ("ssl_options ssl_allow_poodle_attack", Unnecessary("only TLS 1.2 and 1.3 are offered")),

    // Limits
    ("frame_max", Copy("limits.frame_size")),
    ("initial_frame_max", Copy("limits.initial_frame_size")),
    ("max_message_size", Copy("limits.message_size")),
    ("channel_max max_channels_per_connection", Convert("limits.channels_per_connection", convert::channel_max)),
    ("channel_max_per_node", Convert("limits.channels", convert::limit)),
    ("consumer_max_per_channel", Convert("limits.consumers_per_channel", convert::limit)),
    ("connection_max max_connections", Convert("limits.connections", convert::limit)),
    ("cluster_queue_limit", Convert("limits.queues", convert::limit)),
    ("runtime_parameters.limits.shovel", Convert("limits.shovels_per_vhost", convert::limit)),
    ("consumer_timeout", Convert("consumer_timeout", convert::consumer_timeout)),
    ("heartbeat", Copy("heartbeat")),
    ("management.cors.max_age", Copy("management.cors.max_age")),
    ("handshake_timeout", Copy("handshake_timeout")),
    ("quorum_queue.continuous_membership_reconciliation.interval", Copy("quorum_queue.continuous_membership_reconciliation.interval")),
    ("quorum_queue.continuous_membership_reconciliation.trigger_interval", Copy("quorum_queue.continuous_membership_reconciliation.trigger_interval")),
    ("consumer_disconnected_timeout", Copy("quorum_queue.consumer_disconnected_timeout")),
    ("vm_memory_high_watermark.* total_memory_available_override_value", Convert("memory.limit", convert::memory_limit)),
    ("disk_free_limit.*", Convert("disk.free_limit", convert::disk_free_limit)),
    ("ranch_connection_max mqtt.max_connections web_mqtt.max_connections web_stomp.max_connections", Ignored("use limits.connections")),
    ("channel_tx_message_max", Ignored("transactions are limited by their size in bytes")),
    ("vhost_max cluster_exchange_limit runtime_parameters.limits.*", Ignored("the number of these objects has no configurable limit")),

    // Users and authentication
    ("default_user", Copy("default_user")),
    ("default_pass", Copy("default_pass")),
    ("default_vhost", Copy("default_vhost")),
    ("default_user_tags default_user_tags.*", RefusedUnless(|input| input.get("default_user_tags.administrator") == Some("true"), USE_DEFINITIONS)),
    ("default_permissions.*", RefusedUnless(|input| input.value == ".*", USE_DEFINITIONS)),
    ("default_users.*", Ignored(USE_DEFINITIONS)),
    ("loopback_users loopback_users.*", Convert("loopback_users", convert::loopback_users)),
    ("anonymous_login_user", Ignored("clients without credentials are refused unless auth.anonymous_user is set")),
    ("anonymous_login_pass mqtt.default_pass stomp.default_pass", Unnecessary("anonymous logins need no password")),
    ("auth_mechanisms.*", Convert("auth.mechanisms", convert::list)),
    ("ssl_cert_login_from", Convert("tls.login_from", |input| Ok(input.value.replace("_alt_", "_alternative_").into()))),
    ("ssl_cert_login_san_type", Copy("tls.login_san_type")),
    ("ssl_cert_login_san_index", Copy("tls.login_san_index")),
    ("password_hashing_module", Convert("auth.password_hashing", convert::password_hashing)),
    ("auth_backends.* auth_cache.cached_backend auth_cache.cached_backend.*", Convert("auth.backends", convert::auth_backends)),
    ("auth_cache.cache_ttl", Combine("auth.http.cache_ttl", |input| Ok(["auth.http.cache_ttl", "auth.ldap.cache_ttl"].map(|key| (key, input.value.into())).into()))),
    ("auth_cache.*", Ignored("only the cache_ttl of auth.http and auth.ldap is configurable")),
    ("auth_http.http_method", Copy("auth.http.method")),
    ("auth_http.user_path", Combine("auth.http.user_path", convert::http_user_path)),
    ("auth_http.vhost_path", Copy("auth.http.vhost_path")),
    ("auth_http.resource_path", Copy("auth.http.resource_path")),
    ("auth_http.topic_path", Copy("auth.http.topic_path")),
    ("auth_http.request_timeout", Copy("auth.http.timeout")),
    ("auth_http.connection_timeout", Ignored("auth.http.timeout covers the whole request")),
    ("auth_http.ssl_options.cacertfile", Copy("auth.http.ca")),
    ("auth_oauth2.resource_server_id", Copy("auth.oauth2.resource_server_id")),
    ("auth_oauth2.issuer", Copy("auth.oauth2.issuer")),
    ("auth_oauth2.jwks_uri auth_oauth2.jwks_url", Copy("auth.oauth2.jwks_uri")),
    ("auth_oauth2.https.cacertfile", Copy("auth.oauth2.ca")),
    ("auth_oauth2.scope_prefix", Convert("auth.oauth2.scope_prefix", convert::scope_prefix)),
    ("auth_oauth2.additional_scopes_key", Copy("auth.oauth2.additional_scopes_key")),
    ("auth_oauth2.verify_aud", Copy("auth.oauth2.verify_aud")),
    ("auth_oauth2.preferred_username_claims.*", Convert("auth.oauth2.preferred_username_claims", convert::list)),
    ("auth_oauth2.algorithms.*", Convert("auth.oauth2.algorithms", convert::list)),
    ("auth_oauth2.require_exp", Ignored("tokens must always have an expiry time")),
    ("auth_oauth2.https.verify auth_oauth2.https.peer_verification auth_oauth2.https.hostname_verification \
      auth_http.ssl_options.verify auth_http.ssl_options.hostname_verification",
        Unnecessary("certificates of authentication servers are always verified")),
    ("management.oauth_enabled", Copy("management.oauth.enabled")),
    ("management.oauth_client_id", Copy("management.oauth.client_id")),
    ("management.oauth_scopes", Copy("management.oauth.scopes")),
    ("management.oauth_*", Ignored("the console logs in at auth.oauth2.issuer as the public client management.oauth.client_id")),
    ("management.disable_basic_auth", RefusedUnless(is_false, "remove \"internal\" from auth.backends to refuse passwords")),
    ("auth_ldap.servers auth_ldap.servers.* auth_ldap.port auth_ldap.use_ssl", Convert("auth.ldap.servers", ldap::servers)),
    ("auth_ldap.use_starttls", Copy("auth.ldap.start_tls")),
    ("auth_ldap.timeout", Convert("auth.ldap.timeout", ldap::timeout)),
    ("auth_ldap.user_dn_pattern", Copy("auth.ldap.user_dn_pattern")),
    ("auth_ldap.user_bind_pattern", Convert("auth.ldap.user_bind_pattern", ldap::text_or_none)),
    ("auth_ldap.dn_lookup_attribute", Convert("auth.ldap.dn_lookup_attribute", ldap::text_or_none)),
    ("auth_ldap.dn_lookup_base", Convert("auth.ldap.dn_lookup_base", ldap::text_or_none)),
    ("auth_ldap.group_lookup_base", Convert("auth.ldap.group_lookup_base", ldap::text_or_none)),
    ("auth_ldap.dn_lookup_bind auth_ldap.dn_lookup_bind.user_dn", Copy("auth.ldap.dn_lookup_bind")),
    ("auth_ldap.dn_lookup_bind.password", Copy("auth.ldap.dn_lookup_password")),
    ("auth_ldap.other_bind auth_ldap.other_bind.user_dn", Copy("auth.ldap.other_bind")),
    ("auth_ldap.other_bind.password", Copy("auth.ldap.other_password")),
    ("auth_ldap.queries.vhost_access", Copy("auth.ldap.vhost_access_query")),
    ("auth_ldap.queries.resource_access", Copy("auth.ldap.resource_access_query")),
    ("auth_ldap.queries.topic_access", Copy("auth.ldap.topic_access_query")),
    ("auth_ldap.queries.tags", Copy("auth.ldap.tag_queries")),
    ("auth_ldap.ssl_options.cacertfile", Copy("auth.ldap.ca")),
    ("auth_ldap.ssl_options.certfile", Copy("auth.ldap.certificate")),
    ("auth_ldap.ssl_options.keyfile", Copy("auth.ldap.key")),
    ("auth_ldap.ssl_options.verify", Convert("auth.ldap.verify", ldap::verify)),
    ("auth_ldap.ssl_options.sni auth_ldap.ssl_options.server_name_indication", Convert("auth.ldap.server_name", ldap::server_name)),
    ("auth_ldap.ssl_options.crl_check", RefusedUnless(is_false, "revocation lists are not checked")),
    ("auth_ldap.ssl_options auth_ldap.ssl_options.* auth_ldap.ssl_hostname_verification",
        Ignored("connections to the directory use TLS 1.2 or 1.3, and accept wildcard certificates")),
    ("auth_ldap.connection_pool_size auth_ldap.pool_size auth_ldap.idle_timeout auth_ldap.log auth_ldap.anon_auth",
        Unnecessary("it tunes RabbitMQ's LDAP client")),
    ("auth_http.* auth_ldap.* auth_oauth2.*", Refused("config/leveret.toml lists the options of this backend under auth.*")),
    ("http_dispatch.auth_backends.*", Refused("auth.backends applies to HTTP clients too")),
    ("credential_validator.* ssl_cert_login_* trust_store.*", Refused(REMOVE)),

    // Definitions
    ("load_definitions management.load_definitions definitions.local.path", Copy("definitions.path")),
    ("definitions.import_backend", RefusedUnless(|input| input.value.ends_with("local_filesystem") || input.value == "local", "definitions must be in local files")),
    ("definitions.hashing.algorithm", Unnecessary("changes are detected with SHA-256")),
    ("definitions.https.* definitions.tls.*", Refused("definitions must be in local files")),

    // Clustering and queues
    ("cluster_name", Copy("cluster.name")),
    ("cluster_formation.peer_discovery_backend cluster_formation.classic_config.nodes.* cluster_formation.dns.hostname \
      cluster_formation.k8s.seed_node cluster_formation.k8s.ordinal_start cluster_formation.k8s.hostname_suffix cluster_formation.k8s.service_name \
      distribution.listener.interface distribution.listener.port_range.min", Combine("cluster.peers", discovery::translate)),
    ("cluster_formation.target_cluster_size_hint", Copy("cluster.discovery.size")),
    ("cluster_formation.*", Unnecessary("nodes wait for the peers in cluster.peers or in DNS")),
    ("cluster_partition_handling cluster_partition_handling.*", Unnecessary("Raft resolves partitions")),
    ("cluster_keepalive_interval net_ticktime", Ignored("use cluster.silence_timeout")),
    ("cluster_tags.* node_tags.*", Ignored("only node.zone describes a node")),
    ("default_queue_type", Convert("default_queue_type", convert::queue_type)),
    ("queue_leader_locator", Convert("queue_leader_locator", convert::locator)),
    ("queue_master_locator", Ignored("use queue_leader_locator")),
    ("classic_queue.group_size", Copy("classic_queue.group_size")),
    ("quorum_queue.initial_cluster_size", Copy("quorum_queue.initial_group_size")),
    ("quorum_queue.property_equivalence.*", Ignored("a declaration must match the existing queue")),
    ("raft.data_dir erlang.ra.data_dir erlang.osiris.data_dir erlang.mnesia.dir", Refused("set data_dir, which holds all data")),
    ("prevent_startup_if_node_was_reset", RefusedUnless(is_false, REMOVE)),
    ("queue_types.* exchange_types.*", RefusedUnless(|input| input.value == "true", REMOVE)),
    ("deprecated_features.permit.*", Ignored("transient queues and global prefetch are always available")),
    ("message_interceptors.incoming.set_header_timestamp.overwrite", Convert("interceptors.timestamp", convert::interception)),
    ("message_interceptors.incoming.set_header_routing_node.overwrite", Convert("interceptors.routing_node", convert::interception)),
    ("message_interceptors.* channel_interceptor.*", Ignored("only incoming messages can get a timestamp and the routing node")),
    ("raft.* quorum_queue.wal_* quorum_queue.segment_* quorum_queue.comp* quorum_queue.commands_soft_limit quorum_queue.snapshot_chunk_size \
      quorum_queue.max_append_entries_rpc_batch_size classic_queue.* metadata_store.* mnesia_* mirroring_sync_* message_store_shutdown_timeout \
      queue_index_* msg_store_* vhost_restart_strategy vm_memory_high_watermark_paging_ratio", STORAGE),
    ("-config -conf -args_file", Refused("name the file in RABBITMQ_ADVANCED_CONFIG_FILE")),
    ("-proto_dist", Ignored("links between nodes always use TLS; set cluster.tls.* to verify certificates too")),
    ("erlang.ssl.protocol_version*", Refused("set tls.versions and management.tls.versions")),
    ("erlang.* distribution.* sysmon_handler.* background_gc_* hipe_compile delegate_count default_worker_pool_size memory_monitor_interval \
      vm_memory_calculation_strategy management.delegate_count management.db_cache_multiplier", ERLANG),

    // Logging, the HTTP API and metrics
    ("log.console.level log.file.level log.journald.level log.syslog.level log.default.level", Convert("log.level", convert::log_level)),
    ("log.console.formatter", Convert("log.format", |input| Ok(if input.value == "json" { "json" } else { "text" }.into()))),
    ("log.console", Unnecessary("logs always go to standard error")),
    ("log.* management.http_log_dir http_dispatch.access_log_dir", Ignored("logs go to standard error only, filtered by log.level")),
    ("management.login_session_timeout", Convert("management.session_lifetime", |input| Ok(format!("{}m", input.value).into()))),
    ("management.cors.allow_origins.*", Convert("management.cors.allow_origins", convert::list)),
    ("management.cors.allow_origins", Convert("management.cors.allow_origins", convert::list_or_none)),
    ("management.csp.policy management.headers.*", Ignored("the console sends its own restrictive headers")),
    ("management.hsts.policy web_mqtt.hsts.policy web_stomp.hsts.policy", Refused("let a proxy add the header, and remove the key")),
    ("management.http.* management.definitions.*", Ignored("the request limits of the HTTP API are fixed")),
    ("management.restrictions.operator_policy_changes.disabled management.require_auth_for_api_reference prometheus.authentication.enabled",
        RefusedUnless(is_false, REMOVE)),
    ("collect_statistics collect_statistics_interval management.rates_mode management.sample_retention_policies.* management.disable_stats \
      management.enable_queue_totals management_agent.*", Unnecessary("statistics are always available, within memory.sample_history")),
    ("prometheus.return_per_object_metrics prometheus.path prometheus.filter_aggregated_queue_metrics_pattern",
        Ignored("scrape /metrics or /metrics/per-object")),
    ("product.* motd_file", Ignored("the product name is fixed")),

    // MQTT and STOMP. Keys such as `mqtt.vhost` need no rule, because Leveret has them too.
    ("mqtt.listeners.tcp mqtt.listeners.tcp.*", Convert("listeners.mqtt", |input| convert::listeners(input, "mqtt.listeners.tcp"))),
    ("mqtt.listeners.ssl mqtt.listeners.ssl.*", Convert("listeners.mqtts", |input| convert::listeners(input, "mqtt.listeners.ssl"))),
    ("stomp.listeners.tcp stomp.listeners.tcp.*", Convert("listeners.stomp", |input| convert::listeners(input, "stomp.listeners.tcp"))),
    ("stomp.listeners.ssl stomp.listeners.ssl.*", Convert("listeners.stomps", |input| convert::listeners(input, "stomp.listeners.ssl"))),
    ("web_mqtt.tcp.listener web_mqtt.tcp.ip web_mqtt.tcp.port", Convert("listeners.web_mqtt", |input| convert::web_listener(input, "web_mqtt.tcp", "15675"))),
    ("web_mqtt.ssl.listener web_mqtt.ssl.ip web_mqtt.ssl.port", Convert("listeners.web_mqtts", |input| convert::web_listener(input, "web_mqtt.ssl", "15676"))),
    ("web_stomp.tcp.listener web_stomp.tcp.ip web_stomp.tcp.port web_stomp.port", Convert("listeners.web_stomp", convert::web_stomp_listener)),
    ("web_stomp.ssl.listener web_stomp.ssl.ip web_stomp.ssl.port", Convert("listeners.web_stomps", |input| convert::web_listener(input, "web_stomp.ssl", "15673"))),
    ("web_mqtt.ws_path", Copy("web_mqtt.path")),
    ("web_mqtt.allow_origins", Convert("web_mqtt.allow_origins", convert::list_or_none)),
    ("web_mqtt.allow_origins.*", Convert("web_mqtt.allow_origins", convert::list)),
    ("web_stomp.ws_path", Copy("web_stomp.path")),
    ("web_stomp.allow_origins", Convert("web_stomp.allow_origins", convert::list_or_none)),
    ("web_stomp.allow_origins.*", Convert("web_stomp.allow_origins", convert::list)),
    ("mqtt.ssl_cert_login", Copy("mqtt.certificate_login")),
    ("mqtt.max_session_expiry_interval_seconds mqtt.subscription_ttl", Convert("mqtt.max_session_expiry", convert::session_expiry)),
    ("stomp.ssl_cert_login", Copy("stomp.certificate_login")),
    ("stomp.default_vhost", Copy("stomp.vhost")),
    ("stomp.default_topic_exchange", Copy("stomp.topic_exchange")),
    ("stomp.default_nack_requeue", Copy("stomp.nack_requeue")),
    ("mqtt.default_user stomp.default_user", Ignored("set auth.anonymous_user to admit clients without credentials")),
    ("mqtt.ssl_cert_client_id_from mqtt.ssl_cert_login_san_*", Refused("client IDs are not checked against certificates")),
    ("mqtt.sparkplug", RefusedUnless(is_false, REMOVE)),
    ("stomp.implicit_connect", Ignored("clients must send a CONNECT frame")),
    ("web_mqtt.use_http_auth web_stomp.use_http_auth", Ignored("clients must send their credentials in CONNECT")),
    ("stomp.hide_server_info", Ignored("CONNECTED always has a server header")),
    ("mqtt.max_packet_size_* stomp.max_frame_size* web_mqtt.ws_opts.max_frame_size web_stomp.ws_opts.max_frame_size", Ignored("use limits.message_size")),
    ("mqtt.login_timeout stomp.login_timeout", Ignored("use handshake_timeout")),
    ("mqtt.topic_alias_maximum mqtt.message_interceptors.*", Ignored("topic aliases and MQTT interceptors are not configurable")),
    ("mqtt.retained_message_store mqtt.retained_message_store.*", Ignored("retained messages are always kept in a replicated store")),
    ("mqtt.num_acceptors.* mqtt.tcp_listen_options* mqtt.mailbox_soft_limit mqtt.retained_message_store_dets_sync_interval \
      stomp.num_acceptors.* stomp.tcp_listen_options* \
      web_mqtt.num_acceptors.* web_mqtt.tcp.* web_mqtt.cowboy_opts.* web_mqtt.ws_opts.* web_mqtt.use_file_handle_cache \
      web_stomp.num_acceptors.* web_stomp.tcp.* web_stomp.cowboy_opts.* web_stomp.ws_opts.* web_stomp.use_file_handle_cache web_stomp.ws_frame",
        Unnecessary("it tunes RabbitMQ's plugin")),

    // Other plugins
    ("stream.*", Ignored("the stream protocol is not served")),
    ("amqp1_0.*", Ignored("AMQP 1.0 is built in, and uses default_vhost and auth.anonymous_user")),
    ("session_max_per_connection link_max_per_session", Ignored("sessions count as channels, and each may have 256 links")),
    ("shovel.shovels", Copy("shovels.definitions")),
    ("shovel.*", Ignored("set these options in each shovel")),
    ("federation.* exchange_federation.* queue_federation.*", Unnecessary("it tunes RabbitMQ's federation plugins")),
    ("amqp_client.* amqp10_client.* event_exchange.* tracing.*", Ignored("Leveret does not have this plugin")),
];

/// The prefixes under which RabbitMQ accepts [`TLS_RULES`], and Leveret's prefixes.
const TLS_GROUPS: &[(&str, &str)] = &[
    ("ssl_options", "tls"),
    ("web_mqtt.ssl", "tls"),
    ("web_stomp.ssl", "tls"),
    ("management.ssl", "management.tls"),
    ("management.listener.ssl_opts", "management.tls"),
    ("prometheus.ssl", "metrics.tls"),
];

#[rustfmt::skip]
static TLS_RULES: Rules = &[
    ("certfile", Copy("certificate")),
    ("keyfile", Copy("key")),
    ("cacertfile", Copy("ca")),
    ("verify fail_if_no_peer_cert", Convert("verify", convert::tls_verify)),
    ("versions.*", Convert("versions", convert::tls_versions)),
    ("password", Ignored("the private key must not be encrypted")),
    // Other depths are set to admit a longer chain. Only 0 excludes the intermediate CAs of a root.
    ("depth", IgnoredIf(|input| input.value != "0" || !convert::verifies_clients(input), "any chain that leads to a trusted CA is accepted")),
    ("crl_check", RefusedUnless(is_false, "revocation lists are not checked")),
    ("ciphers.*", Convert("ciphers", convert::tls_ciphers)),
    ("honor_cipher_order honor_ecc_order secure_renegotiate client_renegotiation reuse_sessions dh dhfile log_alert log_level bypass_pem_cache \
      ssl crl_cache.* session_tickets hibernate_after server_name_indication customize_hostname_check.* middlebox_comp_mode",
        Unnecessary("it tunes Erlang's TLS implementation")),
    ("backlog compress max_connections max_keepalive idle_timeout inactivity_timeout request_timeout shutdown_timeout handshake_timeout cowboy_opts*",
        Ignored("socket options and HTTP timeouts are not configurable")),
    ("*", Refused(REMOVE)),
];

fn is_false(input: &Input<'_>) -> bool {
    input.value == "false"
}

/// The rule for a key.
pub(super) struct Match {
    pub(super) rule: &'static Rule,
    /// RabbitMQ's prefix of a TLS option; otherwise empty.
    pub(super) group: &'static str,
    /// Leveret's prefix for the keys in `rule`, such as `tls`; otherwise empty.
    prefix: &'static str,
}

impl Match {
    /// Returns the full name of a key that the rule sets.
    pub(super) fn qualify(&self, key: &str) -> String {
        if self.prefix.is_empty() { key.to_owned() } else { format!("{}.{key}", self.prefix) }
    }
}

/// Finds the rule for a RabbitMQ key. Returns `None` for unknown keys and for Leveret's own keys,
/// unless a rule names them exactly.
pub(super) fn find(name: &str) -> Option<Match> {
    let is_native = keys::is_known(name);
    let search = |rules: Rules, name: &str| {
        let is_match = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => !is_native && name.starts_with(prefix),
            None => name == pattern,
        };
        let found = rules.iter().find(|(patterns, _)| patterns.split_whitespace().any(is_match));
        found.map(|(_, rule)| rule)
    };
    if let Some(rule) = search(RULES, name) {
        return Some(Match { rule, group: "", prefix: "" });
    }
    TLS_GROUPS.iter().find_map(|(group, prefix)| {
        let option = name.strip_prefix(group)?.strip_prefix('.')?;
        Some(Match { rule: search(TLS_RULES, option)?, group, prefix })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_set_only_keys_that_exist() {
        let tls_tables = TLS_GROUPS.iter().map(|(_, table)| (*table, TLS_RULES));
        for (table, rules) in tls_tables.chain([("", RULES)]) {
            for (patterns, rule) in rules {
                if let Copy(key) | Convert(key, _) | Combine(key, _) = rule {
                    let key = Match { rule, group: "", prefix: table }.qualify(key);
                    assert!(keys::find(&key).is_some(), "{patterns} sets the unknown key {key}");
                }
            }
        }
    }

    #[test]
    fn no_pattern_is_hidden_by_an_earlier_one() {
        for (patterns, rule) in RULES {
            for pattern in patterns.split_whitespace() {
                let found = find(&pattern.replace('*', "x")).expect(pattern);
                assert!(std::ptr::eq(found.rule, rule), "{pattern}");
            }
        }
    }
}
