use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::{Config, EffectiveConfig};

fn host() -> Host {
    let variables = [("PORT", "5999"), ("RABBITMQ_ERLANG_COOKIE", "a cookie of 16 or more")];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Host { name: "mq2".to_owned(), memory: 8 << 30, variables, ..Host::default() }
}

fn translate(text: &str) -> Translation {
    translate_files(&[("rabbitmq.conf".into(), text.to_owned())], &[], &host())
}

fn load(text: &str) -> Result<(Config, EffectiveConfig), Vec<ConfigError>> {
    let Translation { entries, errors, .. } = translate(text);
    Config::from_entries(entries, errors)
}

/// Asserts that `text` sets each key to the value, given in TOML syntax.
#[track_caller]
fn assert_sets(text: &str, expected: &[(&str, &str)]) {
    let (_, effective) = load(text).unwrap();
    for (key, value) in expected {
        assert_eq!(effective.value(key).to_string(), *value, "{key}");
    }
}

#[track_caller]
fn assert_refused(text: &str, expected: &str) {
    let errors = load(text).expect_err(text);
    assert!(errors[0].to_string().contains(expected), "{errors:?}");
}

const CERTIFICATE: &str = "ssl_options.certfile = c\nssl_options.keyfile = k\n";

#[test]
fn older_names_of_locators_and_queue_types_are_translated() {
    assert_sets("queue_leader_locator = random", &[("queue_leader_locator", "\"balanced\"")]);
    assert_sets(
        "default_queue_type = rabbit_quorum_queue",
        &[("default_queue_type", "\"quorum\"")],
    );
}

#[test]
fn only_the_keys_of_rabbitmq_put_passwords_into_urls_by_default() {
    for (text, method) in [
        ("auth.http.user_path = http://a/user", "\"post\""),
        ("auth_http.user_path = http://a/user", "\"get\""),
        ("auth_http.http_method = post\nauth_http.user_path = http://a/user", "\"post\""),
        ("auth.http.method = post\nauth_http.user_path = http://a/user", "\"post\""),
    ] {
        assert_sets(text, &[("auth.http.method", method)]);
    }
}

#[test]
fn comments_quotes_and_variables_follow_rabbitmq() {
    assert_sets("default_pass = a b # note", &[("default_pass", "\"a b\"")]);
    assert_sets("default_pass = 'a#b' # note", &[("default_pass", "\"a#b\"")]);
    assert_eq!(load("default_pass = \"a\"").unwrap().0.first_boot.password, "\"a\"");
    assert_sets("# note\n\n heartbeat=$(PORT)\n", &[("heartbeat", "\"5999s\"")]);
    assert_refused("heartbeat = $(UNSET)", "rabbitmq.conf:1: heartbeat: the environment variable");
    assert_refused("\n[{rabbit, [{a, b}]}].", "rabbitmq.conf:2: expected KEY = VALUE");
    assert_refused("default_pass = encrypted:abc", "encrypted values are not supported");
}

#[test]
fn amqp_listeners_accept_ports_and_both_ip_versions() {
    assert_sets(
        "listeners.tcp.10 = :::3\nlisteners.tcp.2 = 127.0.0.1:2\nlisteners.tcp.1 = 1",
        &[("listeners.amqp", r#"["0.0.0.0:1", "127.0.0.1:2", "[::]:3"]"#)],
    );
    assert_sets(
        &format!("{CERTIFICATE}listeners.tcp = none\nlisteners.ssl.default = [::1]:5671"),
        &[("listeners.amqp", "\"none\""), ("listeners.amqps", "\"[::1]:5671\"")],
    );
}

#[test]
fn configuring_only_https_disables_http() {
    let https = "management.ssl.certfile = c\nmanagement.ssl.keyfile = k\n";
    assert_sets(https, &[("listeners.http", "\"none\""), ("listeners.https", "\"0.0.0.0:15671\"")]);
    assert_sets(
        &format!("{https}management.tcp.ip = 127.0.0.1"),
        &[("listeners.http", "\"127.0.0.1:15672\""), ("management.tls.key", "\"k\"")],
    );
    assert_sets(
        "management.listener.port = 443\nmanagement.listener.ssl = true\n\
         management.listener.ssl_opts.certfile = c\nmanagement.listener.ssl_opts.keyfile = k",
        &[("listeners.http", "\"none\""), ("listeners.https", "\"0.0.0.0:443\"")],
    );
}

#[test]
fn plain_metrics_listener_stays_open_unless_disabled() {
    for (text, address) in [
        ("prometheus.tcp.listener = none", "none"),
        ("prometheus.tcp.listener = 127.0.0.1:9419", "127.0.0.1:9419"),
        ("prometheus.ssl.certfile = c\nprometheus.ssl.keyfile = k", "0.0.0.0:15692"),
    ] {
        assert_sets(text, &[("listeners.metrics", &format!("\"{address}\""))]);
    }
}

#[test]
fn derived_values_do_not_replace_explicit_ones() {
    assert_sets(
        "tls.ca = ca\ntls.verify = required\nssl_options.fail_if_no_peer_cert = true",
        &[("tls.verify", "\"required\"")],
    );
    assert_sets(
        "management.ssl.cacertfile = ca\nmanagement.ssl.verify = verify_peer\n\
         management.listener.ssl_opts.verify = verify_none",
        &[("management.tls.verify", "\"required\"")],
    );
}

#[test]
fn single_seed_node_is_joined_or_can_be_joined() {
    for (seed, peers) in [("mq1", 1), ("mq2", 0)] {
        let text = format!("cluster_formation.classic_config.nodes.1 = rabbit@{seed}");
        let Config { cluster, node, .. } = load(&text).unwrap().0;
        assert_eq!((cluster.peers.len(), cluster.discovery.addresses.len()), (peers, 1 - peers));
        assert_eq!(node.name, "mq2");
    }
}

#[test]
fn tls_variables_of_images_open_listeners_unless_a_file_overrides_them() {
    let load = |text: &str, variables: &[(&str, &str)]| {
        let mut host = host();
        let files = [("SSL_CERTFILE", "c"), ("SSL_KEYFILE", "k"), ("SSL_CACERTFILE", "ca")];
        let variables = files.iter().chain(variables);
        host.variables.extend(variables.map(|it| (format!("RABBITMQ_{}", it.0), it.1.to_owned())));
        let translation = translate_files(&[("rabbitmq.conf".into(), text.to_owned())], &[], &host);
        let (_, effective) = Config::from_entries(translation.entries, translation.errors).unwrap();
        ["listeners.amqps", "tls.verify"].map(|key| effective.value(key).to_string()).join(" ")
    };
    assert_eq!(load("", &[]), r#""0.0.0.0:5671" "required""#);
    let optional = [("SSL_FAIL_IF_NO_PEER_CERT", "no"), ("NODE_SSL_PORT_NUMBER", "1")];
    assert_eq!(load("", &optional), r#""0.0.0.0:1" "optional""#);
    let file = "listeners.ssl.local = 2\nssl_options.verify = verify_none";
    assert_eq!(load(file, &[]), r#""0.0.0.0:2" "none""#);
}

#[test]
fn client_certificates_are_required_unless_made_optional() {
    let verify = "ssl_options.cacertfile = ca\nssl_options.verify = verify_peer\n";
    assert_sets(verify, &[("tls.verify", "\"required\"")]);
    let optional = format!("{verify}ssl_options.fail_if_no_peer_cert = false");
    assert_sets(&optional, &[("tls.verify", "\"optional\"")]);
    assert_sets(
        "ssl_options.depth = 2\nssl_options.versions.1 = tlsv1.3\nssl_options.versions.2 = tlsv1",
        &[("tls.verify", "\"none\""), ("tls.versions", "[\"1.3\"]")],
    );
    assert_sets(&format!("{verify}ssl_options.depth = 2"), &[("tls.verify", "\"required\"")]);
    assert_refused(&format!("{verify}ssl_options.depth = 0"), "not safe to ignore");
}

#[test]
fn thresholds_use_the_units_of_rabbitmq() {
    for (text, key, value) in [
        ("vm_memory_high_watermark.relative = 0.57", "memory.limit", "57%"),
        ("vm_memory_high_watermark.relative = 0", "memory.limit", "0B"),
        ("vm_memory_high_watermark.absolute = 2Gi", "memory.limit", "2GiB"),
        ("vm_memory_high_watermark.absolute = 512M", "memory.limit", "512MB"),
        ("total_memory_available_override_value = 10GB", "memory.limit", "6GB"),
        ("disk_free_limit.relative = 1.5", "disk.free_limit", "12GiB"),
        (
            "disk_free_limit.absolute = 50MB\ndisk_free_limit.relative = 2",
            "disk.free_limit",
            "50MB",
        ),
        ("connection_max = infinity", "limits.connections", "unlimited"),
        ("consumer_timeout = 31622400000", "consumer_timeout", "none"),
        ("log.file.level = debug\nlog.console.level = warning", "log.level", "warn"),
    ] {
        assert_sets(text, &[(key, &format!("\"{value}\""))]);
    }
    assert_sets("runtime_parameters.limits.shovel = 0", &[("limits.shovels_per_vhost", "0")]);
    assert_refused("disk_free_limit.absolute = 1.5GB", "is not a size");
    assert_refused("vm_memory_high_watermark.relative = 60", "60 is not a fraction");
}

#[test]
fn guest_stays_restricted_unless_released_explicitly() {
    assert_sets("loopback_users.ops = true", &[("loopback_users", r#"["guest", "ops"]"#)]);
    assert_sets("loopback_users.guest = false", &[("loopback_users", "[]")]);
    assert_sets("loopback_users = none", &[("loopback_users", "[]")]);
}

#[test]
fn authentication_backends_keep_their_order_and_roles() {
    let Translation { entries, errors, .. } = translate(
        "auth_backends.10 = rabbit_auth_backend_oauth2\nauth_backends.2.authn = cache\n\
         auth_backends.2.authz = internal\nauth_backends.1 = internal\n\
         auth_cache.cached_backend = http",
    );
    let expected = ["internal", "http+internal", "oauth2"].map(RawValue::from).to_vec();
    assert_eq!((errors, &entries[0].raw, entries.len()), (vec![], &RawValue::List(expected), 1));
}

#[test]
fn classic_peer_discovery_becomes_a_peer_list() {
    let (config, _) = load(
        "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_classic_config\n\
         cluster_formation.classic_config.nodes.1 = rabbit@mq1.example.com\n\
         cluster_formation.classic_config.nodes.2 = rabbit@mq2.example.com",
    )
    .unwrap();
    assert_eq!(config.node.name, "mq2.example.com");
    assert_eq!(config.cluster.peers[0].address.to_string(), "mq1.example.com:25672");
    assert_eq!(config.cluster.secret, "a cookie of 16 or more");
}

#[test]
fn settings_that_affect_security_or_durability_stop_the_start() {
    for text in [
        "auth_backends.1 = dummy",
        "auth_oauth2.signing_keys.a = key.pem",
        "cluster_formation.peer_discovery_backend = consul",
        "credential_validator.min_length = 30",
        "default_permissions.write = ^$",
        "default_user_tags.monitoring = true",
        "definitions.import_backend = https",
        "management.disable_basic_auth = true",
        "mqtt.sparkplug = true",
        "mqtt.ssl_cert_client_id_from = distinguished_name",
        "prometheus.authentication.enabled = true",
        "raft.data_dir = /srv/raft",
        "ssl_options.crl_check = true",
        "web_mqtt.ssl.crl_check = true",
        "web_stomp.hsts.policy = max-age=60",
    ] {
        assert_refused(text, "not supported");
    }
    assert_refused("ssl_options.ciphers.1 = DES-CBC3-SHA", "no listed suite is supported");
    assert_refused("proxy_protocol = true", "proxy.trusted");
    assert_refused("hartbeat = 5", "unknown key hartbeat; did you mean heartbeat?");
}

#[test]
fn settings_that_are_safe_to_ignore_only_warn() {
    for text in [
        "anonymous_login_user = app",
        "management.oauth_client_secret = a",
        "stomp.implicit_connect = true",
        "vhost_max = 10",
        "web_mqtt.use_http_auth = true",
    ] {
        assert_eq!(load(text).unwrap().0, Config::default(), "{text}");
        assert!(matches!(translate(text).notices[0].outcome, Outcome::Unsupported(_)), "{text}");
    }
}

#[test]
fn defaults_of_virtual_hosts_have_the_units_of_rabbitmq() {
    for (key, value, expected) in [
        ("default_limits.vhosts.1.pattern", "[123]", "\"[123]\""),
        ("default_limits.vhosts.1.max_queues", "-1", "\"unlimited\""),
        ("default_policies.operator.a.max_length_bytes", "2GB", "\"2GiB\""),
        ("default_policies.operator.a.expires", "1w1h500ms", "\"608400500ms\""),
        ("default_policies.operator.a.message_ttl", "5000", "\"5s\""),
        ("default_policies.operator.a.classic_queues.queue_version", "2", "2"),
    ] {
        assert_sets(&format!("{key} = {value}"), &[(key, expected)]);
    }
    assert_refused("default_policies.operator.a.classic_queues.ha_mode = all", "unknown key");
    assert_refused("default_policies.operator.a.expires = soon", "is not a duration");
}

#[test]
fn key_that_keeps_its_name_is_not_reported() {
    assert!(translate("heartbeat = 5").notices.is_empty());
}

#[test]
fn every_key_is_reported() {
    let text = "frame_max = 8192\ncluster_partition_handling = autoheal\nmotd_file = m";
    let notices: Vec<String> = translate(text).notices.iter().map(ToString::to_string).collect();
    assert_eq!(
        notices,
        [
            "rabbitmq.conf:1: frame_max is mapped to limits.frame_size",
            "rabbitmq.conf:2: cluster_partition_handling is unnecessary: Raft resolves partitions",
            "rabbitmq.conf:3: motd_file is not supported and is ignored: the product name is fixed",
        ]
    );
}

#[test]
fn native_keys_are_accepted_too() {
    let (config, _) = load("log.level = debug\njournal.lease = 3s\nnode.zone = \"a b\"").unwrap();
    assert_eq!((config.log.level.as_str(), config.node.zone.as_deref()), ("debug", Some("a b")));
    assert_eq!(config.journal.lease, Duration::from_secs(3));
}

#[test]
fn variables_of_the_container_image_are_translated() {
    let variables = [
        ("RABBITMQ_DEFAULT_USER", "app"),
        ("RABBITMQ_DEFAULT_PASS", "\"[x]\""),
        ("RABBITMQ_DEFAULT_VHOST", ""),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let Translation { entries, errors, .. } = translate_environment(&Host { variables, ..host() });
    let (config, _) = Config::from_entries(entries, errors).unwrap();
    let defaults = config.first_boot;
    assert_eq!((defaults.user.as_deref(), &*defaults.password), (Some("app"), "\"[x]\""));
    assert_eq!(defaults.vhost, "/");
}

#[test]
fn port_variable_does_not_open_a_closed_listener() {
    for (text, expected) in [("", "\"0.0.0.0:5673\""), ("listeners.tcp = none", "\"none\"")] {
        let host = with_variable("RABBITMQ_NODE_PORT", "5673");
        let Translation { entries, errors, .. } =
            translate_files(&[("rabbitmq.conf".into(), text.to_owned())], &[], &host);
        let (_, effective) = Config::from_entries(entries, errors).unwrap();
        assert_eq!(effective.value("listeners.amqp").to_string(), expected);
    }
}

#[test]
fn distribution_port_comes_from_the_key_or_else_the_variable() {
    let mut host = host();
    host.add_environment_file(std::path::Path::new("env"), "DIST_PORT=31301");
    let nodes = "cluster_formation.classic_config.nodes.1 = rabbit@mq1\n\
                 cluster_formation.classic_config.nodes.2 = rabbit@mq2\n";
    for (key, port) in [("", 31301), ("distribution.listener.port_range.min = 31302", 31302)] {
        let Translation { entries, errors, .. } =
            translate_files(&[("rabbitmq.conf".into(), format!("{nodes}{key}"))], &[], &host);
        let (config, effective) = Config::from_entries(entries, errors).unwrap();
        assert_eq!(config.cluster.peers[0].address.to_string(), format!("mq1:{port}"));
        assert!(effective.value("listeners.peer").to_string().contains(&format!(":{port}")));
    }
}

#[test]
fn pair_of_numbers_is_reported_under_its_own_key() {
    let result = translate_erlang("", "[{rabbit, [{credit_flow_default_credit, {400, 200}}]}].");
    let names: Vec<&str> = result.notices.iter().map(|notice| notice.name.as_str()).collect();
    assert_eq!(names, ["credit_flow_default_credit"]);
}

fn with_variable(name: &str, value: &str) -> Host {
    Host { variables: [(name.to_owned(), value.to_owned())].into(), ..host() }
}

#[test]
fn erlang_flags_are_translated_or_refused() {
    let load = |flags: &str| {
        let host = with_variable("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", flags);
        let Translation { entries, errors, .. } = translate_files(&[], &[], &host);
        Config::from_entries(entries, errors).map(|(_, effective)| effective)
    };
    let effective = load(
        "+S 2:2 -rabbit log_levels [{connection, error}] heartbeat 7 loopback_users [] -kernel a b \
         -rabbitmq_management load_definitions \"/etc/my definitions.json\"",
    );
    let value = |key| effective.as_ref().unwrap().value(key).to_string();
    assert_eq!(value("definitions.path"), "\"/etc/my definitions.json\"");
    assert_eq!([value("heartbeat"), value("loopback_users")], ["\"7s\"", "[]"]);
    for flags in [
        "-rabbit auth_backends [rabbit_auth_backend_dummy]",
        "-rabbit ssl_options [{verify,",
        "-config /etc/other",
        "-rabbit heartbeat",
        "-mnesia dir /data",
    ] {
        assert!(load(flags).is_err(), "{flags}");
    }
}

fn translate_erlang(conf: &str, erlang: &str) -> Translation {
    let files = [("rabbitmq.conf".into(), conf.to_owned())];
    translate_files(&files, &[("advanced.config".into(), erlang.to_owned())], &host())
}

/// Asserts that `conf` and `erlang` together give the configuration that `expected` gives.
#[track_caller]
fn assert_equivalent(conf: &str, erlang: &str, expected: &str) {
    let Translation { entries, errors, .. } = translate_erlang(conf, erlang);
    let (config, _) = Config::from_entries(entries, errors).expect(erlang);
    assert_eq!(config, load(expected).unwrap().0, "{erlang}");
}

#[test]
fn erlang_settings_equal_their_keys() {
    for (settings, expected) in [
        ("{consumer_timeout, undefined}", ""),
        ("{default_consumer_prefetch, {false, 50}}", "default_consumer_prefetch = 50"),
        ("{tcp_listeners, []}", "listeners.tcp = none"),
        (
            r#"{tcp_listeners, [1, {"::1", 2}, {{127,0,0,1}, 3}]}"#,
            "listeners.tcp.1 = 1\nlisteners.tcp.2 = ::1:2\nlisteners.tcp.3 = 127.0.0.1:3",
        ),
        (r#"{loopback_users, [<<"a.b">>]}"#, "loopback_users = none\nloopback_users.a\\.b = true"),
        (
            r#"{default_pass, <<"[a]">>}, {default_user_tags, [administrator]},
               {default_permissions, [<<".*">>, <<".*">>, <<".*">>]}"#,
            "default_pass = [a]",
        ),
        ("{vm_memory_high_watermark, 0.4}", "memory.limit = 40%"),
        (r#"{vm_memory_high_watermark, {absolute, "1024MiB"}}"#, "memory.limit = 1GiB"),
        ("{disk_free_limit, {mem_relative, 1.0}}", "disk.free_limit = 8GiB"),
        ("{log, [{console, [{enabled, true}, {level, warning}]}]}", "log.level = warn"),
        ("{auth_mechanisms, ['EXTERNAL', 'PLAIN']}", "auth.mechanisms = EXTERNAL,PLAIN"),
        ("{cluster_nodes, {[], disc}}", ""),
        (
            "{cluster_nodes, {['rabbit@mq1', rabbit@mq2], disc}}, {cluster_formation, []}",
            "cluster_formation.classic_config.nodes.1 = rabbit@mq1\n\
             cluster_formation.classic_config.nodes.2 = rabbit@mq2",
        ),
        (
            "{quorum_membership_reconciliation_enabled, true}",
            "quorum_queue.continuous_membership_reconciliation.enabled = true",
        ),
        (
            r#"{ssl_listeners, [5671]}, {ssl_options, [{certfile, "c"}, {keyfile, "k"},
               {cacertfile, "ca"}, {verify, verify_peer}, {depth, 2}, {versions, ['tlsv1.2']},
               {ciphers, [{ecdhe_rsa, aes_256_gcm, aead, sha384}, {rsa, aes_256_cbc, sha}]}]}"#,
            "listeners.ssl.1 = 5671\ntls.certificate = c\ntls.key = k\ntls.ca = ca\n\
             tls.verify = required\ntls.versions = 1.2\ntls.ciphers = ECDHE-RSA-AES256-GCM-SHA384",
        ),
    ] {
        assert_equivalent("", &format!("[{{rabbit, [{settings}]}}]."), expected);
    }
}

#[test]
fn erlang_settings_of_plugins_equal_their_keys() {
    let https = "management.ssl.port = 1\nmanagement.ssl.certfile = c\nmanagement.ssl.keyfile = k";
    for (erlang, expected) in [
        (
            r#"[{rabbitmq_management, [{listener, [{port, 1}, {ssl, true},
               {ssl_opts, [{certfile, "c"}, {keyfile, "k"}]}]}]}]."#,
            https,
        ),
        (
            r#"[{rabbitmq_management, [{ssl_config, [{port, 1},
               {ssl_opts, [{certfile, "c"}, {keyfile, "k"}]}]}]}]."#,
            https,
        ),
        (r#"[{rabbitmq_management, [{load_definitions, "d"}]}]."#, "load_definitions = d"),
        ("[{rabbitmq_prometheus, [{tcp_config, []}]}].", "listeners.metrics = none"),
        (
            "[{rabbitmq_mqtt, [{tcp_listeners, [1]}, {allow_anonymous, false}]},
              {rabbitmq_stomp, [{tcp_listeners, [2]}]}].",
            "mqtt.listeners.tcp.1 = 1\nmqtt.allow_anonymous = false\nstomp.listeners.tcp.1 = 2",
        ),
        (
            r#"[{rabbit, [{auth_backends, [rabbit_auth_backend_internal,
                                {rabbit_auth_backend_cache, rabbit_auth_backend_internal}]}]},
               {rabbitmq_auth_backend_cache, [{cached_backend, rabbit_auth_backend_http}]},
               {rabbitmq_auth_backend_http, [{user_path, "http://a/user"}]}]."#,
            "auth.backends = internal,http+internal\nauth_http.user_path = http://a/user",
        ),
        (
            "[{kernel, [{inet_dist_listen_min, 25672}, {inet_dist_listen_max, 25672}]},
              {rabbit, [{no_such_key, [1]}, {tcp_listen_options, [binary, {linger, {true, 0}},
                                                      {raw, 6, 18, <<5000:64/native>>}]}]},
              {rabbitmq_shovel, [{shovels, []}]}, {lager, [{f, fun m:f/1}]}].",
            "",
        ),
    ] {
        assert_equivalent("", erlang, expected);
    }
}

#[test]
fn erlang_setting_replaces_all_its_options() {
    assert_equivalent(
        "listeners.tcp.a = 1\nloopback_users.guest = false\nheartbeat = 5\nlog.format = json",
        r#"[{rabbit, [{tcp_listeners, [2]}, {loopback_users, [<<"guest">>]}, {log, []}]}]."#,
        "listeners.tcp.a = 2\nheartbeat = 5\nlog.format = json",
    );
}

#[test]
fn all_risky_erlang_settings_are_reported_with_their_lines() {
    let erlang = r#"[{rabbit, [{auth_backends, [rabbit_auth_backend_dummy]},
        {default_pass, {encrypted, <<"secret">>}},
        {ssl_options, [{verify_fun, {fun m:f/3, []}}]},
        {auth_mechanisms, []},
        {default_user_tags, []},
        {heartbeat, [1]}]},
        {rabbitmq_auth_backend_ldap, [{other_bind, {"cn=a", {encrypted, "secret"}}}]},
        {mnesia, [{dir, "/data"}]},
        {rabbitmq_stomp, [implicit_connect]}]."#;
    let errors = translate_erlang("", erlang).errors;
    let mut origins: Vec<String> = errors.iter().map(|error| error.origin.to_string()).collect();
    origins.sort();
    let expected: Vec<String> = (1..=9).map(|line| format!("advanced.config:{line}")).collect();
    assert_eq!(origins, expected, "{errors:?}");
    assert!(errors.iter().all(|error| !error.message.contains("secret")), "{errors:?}");
}

#[test]
fn data_directories_of_rabbitmq_are_used_or_refused() {
    let entry = default_data_dir(&with_variable("RABBITMQ_MNESIA_BASE", "/data/")).unwrap();
    assert_eq!(entry.raw, "/data/leveret".into());
    assert_eq!(translate_environment(&with_variable("RABBITMQ_QUORUM_DIR", "/q")).errors.len(), 1);
}

/// Returns the open MQTT and STOMP listeners as `NAME ADDRESS`, given `enabled_plugins`.
fn protocol_listeners(plugins: Option<&str>, text: &str) -> Vec<String> {
    let plugins = plugins.map(|text| EnabledPlugins::parse(text, Origin::CommandLine));
    let files = [("rabbitmq.conf".into(), text.to_owned())];
    let Translation { entries, errors, .. } =
        translate_files(&files, &[], &Host { plugins, ..host() });
    let mut listeners = Vec::new();
    for (listener, addresses) in Config::from_entries(entries, errors).unwrap().0.listeners.clients
    {
        listeners.extend(addresses.iter().map(|address| format!("{} {address}", listener.name)));
    }
    listeners.retain(|listener| !listener.starts_with("amqp"));
    listeners
}

#[test]
fn mqtt_and_stomp_listeners_are_translated() {
    let text = "mqtt.listeners.tcp.1 = 1\nmqtt.listeners.ssl.default = ::1:2\n\
                web_mqtt.tcp.ip = 127.0.0.1\nweb_mqtt.ssl.port = 4\n\
                stomp.listeners.tcp.a = 127.0.0.1:5\nstomp.listeners.ssl.1 = 6\n\
                web_stomp.port = 7\nweb_stomp.ssl.listener = 127.0.0.1:8";
    assert_eq!(
        protocol_listeners(None, &format!("{CERTIFICATE}{text}")),
        [
            "mqtt 0.0.0.0:1",
            "mqtts [::1]:2",
            "web_mqtt 127.0.0.1:15675",
            "web_mqtts 0.0.0.0:4",
            "stomp 127.0.0.1:5",
            "stomps 0.0.0.0:6",
            "web_stomp 0.0.0.0:7",
            "web_stomps 127.0.0.1:8",
        ]
    );
    assert!(protocol_listeners(None, "mqtt.vhost = a\nweb_stomp.ws_path = /s").is_empty());
}

#[test]
fn enabled_plugins_open_their_default_ports() {
    let open = |plugins| protocol_listeners(Some(plugins), "");
    assert!(open("[rabbitmq_management]. % rabbitmq_mqtt").is_empty());
    assert_eq!(open("[rabbitmq_shovel,\r\n 'rabbitmq_mqtt']."), ["mqtt 0.0.0.0:1883"]);
    for plugins in ["[rabbitmq_web_stomp].", "[rabbitmq_web_stomp_examples]."] {
        assert_eq!(open(plugins), ["stomp 0.0.0.0:61613", "web_stomp 0.0.0.0:15674"]);
    }
    assert_eq!(open("ALL").len(), 4);
}

#[test]
fn configured_listeners_replace_default_ports() {
    let open = |text: &str| protocol_listeners(Some("[rabbitmq_web_mqtt]."), text);
    assert_eq!(open("mqtt.listeners.tcp = none\nweb_mqtt.tcp.port = 1"), ["web_mqtt 0.0.0.0:1"]);
    assert!(open("listeners.mqtt = none\nweb_mqtt.tcp.listener = none").is_empty());
    assert_eq!(
        open(&format!("{CERTIFICATE}mqtt.listeners.ssl.1 = 2")),
        ["mqtt 0.0.0.0:1883", "mqtts 0.0.0.0:2", "web_mqtt 0.0.0.0:15675"]
    );
}

#[test]
fn keys_of_a_plugin_that_is_not_enabled_have_no_effect() {
    let text = "stomp.listeners.tcp.1 = 1\nstomp.implicit_connect = true\n\
                stomp.proxy_protocol = true\nproxy_protocol = false\n\
                web_mqtt.ssl.port = 2\nlisteners.web_stomp = 127.0.0.1:3";
    assert_eq!(
        protocol_listeners(Some("[rabbitmq_mqtt]."), text),
        ["mqtt 0.0.0.0:1883", "web_stomp 127.0.0.1:3"]
    );
}

#[test]
fn mqtt_and_stomp_settings_are_translated() {
    for (text, key, value) in [
        ("mqtt.vhost = iot", "mqtt.vhost", r#""iot""#),
        ("mqtt.allow_anonymous = false", "mqtt.allow_anonymous", "false"),
        ("mqtt.ssl_cert_login = true", "mqtt.certificate_login", "true"),
        ("mqtt.max_session_expiry_interval_seconds = 7", "mqtt.max_session_expiry", r#""7s""#),
        ("mqtt.max_session_expiry_interval_seconds = 0", "mqtt.max_session_expiry", r#""1s""#),
        ("mqtt.subscription_ttl = 7000", "mqtt.max_session_expiry", r#""7s""#),
        ("stomp.default_vhost = shop", "stomp.vhost", r#""shop""#),
        ("stomp.default_topic_exchange = events", "stomp.topic_exchange", r#""events""#),
        ("stomp.default_nack_requeue = false", "stomp.nack_requeue", "false"),
        ("web_mqtt.ws_path = /mqtt", "web_mqtt.path", r#""/mqtt""#),
        ("web_mqtt.allow_origins = none", "web_mqtt.allow_origins", "[]"),
        ("web_stomp.allow_origins.1 = https://a", "web_stomp.allow_origins", r#"["https://a"]"#),
        ("stomp.default_user = app", "auth.anonymous_user", r#""none""#),
    ] {
        assert_sets(text, &[(key, value)]);
    }
    for value in ["infinity", "4294967295"] {
        let text = format!("mqtt.max_session_expiry_interval_seconds = {value}");
        assert_sets(&text, &[("mqtt.max_session_expiry", "\"none\"")]);
    }
    assert_sets(
        "proxy.trusted = 10.0.0.1\nweb_stomp.proxy_protocol = true\nproxy_protocol = true\n\
         mqtt.proxy_protocol = false",
        &[("proxy.protocol", r#"["amqp", "amqps", "web_stomp", "web_stomps"]"#)],
    );
}

#[test]
fn websocket_listeners_share_the_tls_settings_unless_they_conflict() {
    let web = "web_mqtt.ssl.port = 1\nweb_mqtt.ssl.certfile = c\nweb_mqtt.ssl.keyfile = k\n";
    let verify = |group| format!("{group}.cacertfile = ca\n{group}.verify = verify_peer\n");
    let (amqp_verify, web_verify) = (verify("ssl_options"), verify("web_mqtt.ssl"));
    assert_sets(web, &[("tls.certificate", "\"c\""), ("tls.key", "\"k\"")]);
    assert_sets(
        &format!("{CERTIFICATE}{amqp_verify}{web}{web_verify}"),
        &[("tls.verify", "\"required\"")],
    );
    assert_refused(&format!("{web}ssl_options.certfile = d"), "differs from rabbitmq.conf:2");
    for one_side in [amqp_verify, web_verify] {
        assert_refused(&format!("{CERTIFICATE}{web}{one_side}"), "verify clients differently");
    }
}

proptest! {
    #[test]
    fn arbitrary_values_never_panic(
        name in "listeners.tcp.1|disk_free_limit.(absolute|relative)|vm_memory_high_watermark.relative|\
                 auth_backends.1|loopback_users.a|cluster_formation.classic_config.nodes.1|[a-z_.]{0,9}",
        value in "[0-9]{1,22}[kMGiB]{0,3}|[-0-9.e]{1,6}|\\PC{0,12}",
    ) {
        drop(load(&format!("{name} = {value}")));
    }
}

#[test]
fn secret_that_a_comment_would_cut_is_refused_and_another_value_is_reported() {
    for line in ["default_pass = Xk#93", "default_pass = Xk #93", "cluster.secret = Xk# 93"] {
        assert_refused(line, "ends at #");
    }
    assert_sets("default_vhost = a#b", &[("default_vhost", "\"a\"")]);
    assert!(translate("default_vhost = a#b").notices[0].to_string().contains("ends at #"));
}

#[test]
fn values_can_span_lines_and_refer_to_other_keys() {
    let text = "default_pass = '''\na'#\nb\n''' # note\ndefault_vhost = $(default_user)-$(PORT)\n\
                default_user = 'x y'\nbroken";
    assert_refused(text, "rabbitmq.conf:7: expected KEY");
    let (config, _) = load(text.trim_end_matches("broken")).unwrap();
    assert_eq!((&*config.first_boot.password, &*config.first_boot.vhost), ("a'#\nb", "x y-5999"));
    assert_refused("default_user = $(default_vhost)\ndefault_vhost = $(default_user)", "itself");
}

#[test]
fn numbers_and_keywords_keep_the_meaning_of_rabbitmq() {
    assert_sets(
        "consumer_timeout = 1800\nhandshake_timeout = 500\nmax_message_size = 16\n\
         vm_memory_high_watermark.absolute = 4G\ndisk_free_limit.absolute = 1Gi\n\
         loopback_users.guest = FALSE\ndefault_pass = FALSE\ndefault_queue_type = Quorum",
        &[
            ("consumer_timeout", "\"1800ms\""),
            ("handshake_timeout", "\"500ms\""),
            ("limits.message_size", "\"16B\""),
            ("memory.limit", "\"4GB\""),
            ("disk.free_limit", "\"1GiB\""),
            ("loopback_users", "[]"),
            ("default_pass", "\"FALSE\""),
            ("default_queue_type", "\"quorum\""),
        ],
    );
    assert_refused("memory.limit = 60", "needs a unit; write \"60B\" or \"60MB\"");
}

#[test]
fn node_with_only_a_cookie_is_joinable_unless_a_cluster_is_configured() {
    let mut host = host();
    assert_eq!(joinable_node(&host, &[]), []);
    host.variables.insert("RABBITMQ_DIST_PORT".into(), "25672".into());
    let (config, effective) = Config::from_entries(joinable_node(&host, &[]), Vec::new()).unwrap();
    let cookie = Origin::Environment("RABBITMQ_ERLANG_COOKIE".into());
    assert_eq!(effective.origin("cluster.secret"), cookie);
    assert_eq!((&*config.node.name, config.starts_alone()), ("mq2", true));
    assert_eq!(config.cluster.advertised.unwrap().to_string(), "mq2:25672");
    assert_eq!(joinable_node(&host, &translate("node.name = a").entries), []);
}

const DIRECTORY: &str = "auth_backends.1 = ldap\nauth_ldap.servers.1 = dc1\n\
                         auth_ldap.user_dn_pattern = uid=${username},dc=example\n";
const QUERIES: &str = "auth_ldap.queries.vhost_access = {constant, true}\n\
                       auth_ldap.queries.resource_access = {constant, true}\n";

#[test]
fn directory_settings_are_translated_from_both_formats() {
    let text = format!("{DIRECTORY}{QUERIES}auth_ldap.use_ssl = true\nauth_ldap.port = 636");
    assert_sets(&text, &[("auth.ldap.servers", "[\"ldaps://dc1:636\"]")]);
    assert_equivalent(
        "",
        r#"[{rabbit, [{auth_backends, [rabbit_auth_backend_ldap]}]},
            {rabbitmq_auth_backend_ldap, [{servers, ["dc1"]},
               {user_dn_pattern, "uid=${username},dc=example"},
               {other_bind, {"cn=broker", "secret"}},
               {vhost_access_query, {constant, true}},
               {resource_access_query, {constant, true}}]}]."#,
        &format!(
            "{DIRECTORY}{QUERIES}auth_ldap.other_bind.user_dn = cn=broker\n\
             auth_ldap.other_bind.password = secret"
        ),
    );
}

#[test]
fn directory_settings_that_would_admit_too_much_stop_the_start() {
    assert_refused(DIRECTORY, "allows every user everything");
    for (line, reason) in [
        ("auth_ldap.user_dn_pattern = cn=admin", "one password would admit every name"),
        ("auth_ldap.queries.topic_access = {in_group, \"cn=a\"}", "need an account"),
        ("auth_ldap.queries.topic_access = {in_grup, \"cn=a\"}", "is not a query"),
        ("auth_ldap.ssl_options.crl_check = true", "revocation lists"),
        ("auth_ldap.ssl_options.sni = disable", "name in its certificate"),
        (
            "auth.backends = ldap+internal\nauth_ldap.queries.tags = [{a, {constant, true}}]",
            "internal user",
        ),
    ] {
        assert_refused(&format!("{DIRECTORY}{QUERIES}{line}"), reason);
    }
}

#[test]
fn invalid_static_shovel_is_named_without_its_password() {
    for settings in [
        r#"{source, [{uris, ["amqp://a:secret@b"]}]}"#,
        r#"{source, [{uris, "amqp://a:secret@b"}, {queue, <<"q">>}]}, {destination, [{uris, ["amqp://"]}]}"#,
        r#"{source, [{url, "amqp://a:secret@b"}]}"#,
        r#"{source, [{uris, []}, "amqp://a:secret@b"]}"#,
    ] {
        let erlang = format!("[{{rabbitmq_shovel, [{{shovels, [{{feed, [{settings}]}}]}}]}}].");
        let Translation { entries, errors, .. } = translate_erlang("", &erlang);
        let error = Config::from_entries(entries, errors).expect_err(settings)[0].to_string();
        assert!(error.contains("'feed'") && !error.contains("secret"), "{error}");
    }
}
