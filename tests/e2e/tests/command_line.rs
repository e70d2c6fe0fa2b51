//! `leveretctl` against a real node, through the control socket and over HTTPS.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use e2e::http::Api;
use e2e::node::{self, Node, NodeBuilder, free_port};

use crate::tls::{issue_certificate, openssl};

/// A command line that has only the node's data directory to find the node by.
pub(crate) fn command(node: &Node, line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(node::binary().with_file_name("leveretctl"));
    command.arg0(words.next().unwrap()).args(words);
    command.env_clear().env("LEVERET_DATA_DIR", &node.directory);
    command
}

/// Checks the exit code and returns standard output followed by standard error.
pub(crate) fn expect_exit(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

pub(crate) fn ctl(node: &Node, arguments: &str) -> String {
    expect_exit(&mut command(node, &format!("leveretctl -s {arguments}")), 0)
}

#[test]
fn lost_administrator_password_is_reset_through_the_control_socket() {
    let node = NodeBuilder::new().set("default_user", "admin").set("default_pass", "lost").spawn();
    ctl(&node, "await_startup -t 60");
    let input = node.temp_dir().join("password");
    fs::write(&input, "new & secret\n").unwrap();
    let run_with_input = |line: &str, code| {
        expect_exit(command(&node, line).stdin(File::open(&input).unwrap()), code);
    };
    run_with_input("rabbitmqctl authenticate_user admin", 65);
    run_with_input("rabbitmqctl change_password admin", 0);
    run_with_input("rabbitmqctl authenticate_user admin", 0);
    let api = Api::new(node.http).login("admin", "new & secret");
    assert_eq!(api.get("users").status, 200);
    let login =
        format!("leveretctl --url http://{} --user admin --password-stdin status", node.http);
    run_with_input(&login, 0);
    ctl(&node, "clear_password admin");
    assert_eq!(api.get("users").status, 401);
}

#[test]
fn probes_and_hooks_follow_the_life_of_a_node() {
    let mut node = NodeBuilder::new().spawn();
    expect_exit(&mut command(&node, &format!("rabbitmqctl wait --pid {} -t 60", node.pid())), 0);
    assert!(node.accepts_amqp());
    for line in [
        "rabbitmq-diagnostics -q ping",
        "rabbitmq-diagnostics -q check_running",
        "rabbitmq-diagnostics -q check_port_connectivity",
        "rabbitmq-diagnostics -q status",
        "rabbitmq-diagnostics is_booting",
        "rabbitmq-diagnostics memory_breakdown",
        "rabbitmqctl --erlang-cookie x node_health_check",
        "rabbitmqctl start_app",
        "rabbitmqctl enable_feature_flag all",
        "rabbitmqctl list_queues --online --local name,messages",
        "rabbitmqctl list_unresponsive_queues",
        "rabbitmqctl -n rabbit@localhost await_online_nodes 1",
        "rabbitmq-upgrade await_online_quorum_plus_one -t 60",
        "rabbitmq-upgrade drain -t 60",
        "rabbitmq-diagnostics -q check_running",
    ] {
        expect_exit(&mut command(&node, line), 0);
    }
    expect_exit(&mut command(&node, "leveretctl check_running"), 69);
    assert_eq!(Api::new(node.http).get("aliveness-test/%2F").status, 503);
    let json = |line: &str| {
        serde_json::from_str::<serde_json::Value>(&ctl(&node, &format!("--formatter json {line}")))
            .unwrap()
    };
    assert_eq!(json("status")["is_under_maintenance"], true);
    assert_eq!(json("cluster_status")["running_nodes"][0], "leveret@leveret");
    let error = expect_exit(&mut command(&node, "rabbitmqctl purge_queue absent"), 65);
    assert!(error.contains("Queue 'absent' in virtual host '/' does not exist"), "{error}");
    let status = ctl(&node, "cluster_status");
    assert!(status.ends_with("\tnone\ttrue\t\n"), "{status}");
    ctl(&node, "shutdown");
    assert!(node.await_exit().success());
    let error = expect_exit(&mut command(&node, "rabbitmq-diagnostics -q ping"), 69);
    assert!(error.contains("cannot use the control socket"), "{error}");
}

#[test]
fn definitions_and_configuration_are_changed_through_the_control_socket() {
    let mut node = NodeBuilder::new().prepare();
    node.write_config("");
    node.spawn();
    node.await_ready();
    for line in [
        "add_vhost shop --tags eu",
        "update_vhost_metadata shop --description orders",
        "trace_on -p shop",
        "add_user alice secret",
        "set_permissions_globally alice a b c",
        "set_topic_permissions alice amq.topic w r",
        "set_cluster_name production",
        "set_log_level none",
        "set_log_level warning",
        "set_vm_memory_high_watermark 0.5",
        "set_vm_memory_high_watermark absolute 3Gi",
        "set_disk_free_limit 1MB",
    ] {
        ctl(&node, line);
    }
    let vhosts = ctl(&node, "list_vhosts name description tags tracing");
    assert!(vhosts.contains("shop\torders\t[eu]\ttrue\n"), "{vhosts}");
    assert_eq!(ctl(&node, "list_user_permissions alice"), "/\ta\tb\tc\nshop\ta\tb\tc\n");
    assert_eq!(ctl(&node, "list_topic_permissions"), "alice\tamq.topic\tw\tr\n");
    let report = ctl(&node, "report");
    for text in ["cluster\tproduction\n", "disk free limit (bytes)\t1000000\n", "3GiB"] {
        assert!(report.contains(text), "{text} is missing in {report}");
    }
    expect_exit(&mut command(&node, "leveretctl set_config data_dir other"), 65);
    node.write_config("[log]\nlevel = \"error\"\n[memory]\nmessage_cache = \"8MiB\"\n");
    let reloaded = ctl(&node, "reload");
    for line in ["log.level\tapplied\n", "memory.message_cache\trestart required\n"] {
        assert!(reloaded.contains(line), "{reloaded}");
    }
}

#[test]
fn https_verifies_the_server_and_presents_a_client_certificate() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    openssl(
        directory,
        "req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -days 2 -subj /CN=authority",
    );
    issue_certificate(directory, "server", "localhost");
    issue_certificate(directory, "client", "alice");
    let address = format!("127.0.0.1:{}", free_port());
    let path = |name: &str| directory.join(name).display().to_string();
    let node = NodeBuilder::new()
        .set("listeners.https", address.as_str())
        .set("management.tls.certificate", path("server.pem"))
        .set("management.tls.key", path("server.key"))
        .set("management.tls.ca", path("ca.pem"))
        .set("management.tls.verify", "required")
        .start();
    let run = |arguments: &str, code| {
        let line = format!("leveretctl --url https://{address} {arguments}");
        expect_exit(
            command(&node, &line).current_dir(directory).env("SSL_CERT_FILE", "client.pem"),
            code,
        )
    };
    let client = "--client-cert client.pem --client-key client.key";
    // The server's CA is not among the system's.
    run(&format!("{client} ping"), 69);
    run("--ca-cert ca.pem ping", 69);
    run("--ca-cert ca.pem --client-cert client.pem --client-key server.key ping", 65);
    let check = format!("--ca-cert ca.pem {client} check_certificate_expiration");
    run(&format!("{check} --within 1 --unit days"), 0);
    let error = run(&check, 69);
    assert!(error.contains("server.pem expires on"), "{error}");
}

#[test]
#[ignore = "downloads Ansible: make test-full"]
fn ansible_modules_are_idempotent() {
    let (node, programs) = (NodeBuilder::new().start(), tempfile::tempdir().unwrap());
    for name in ["rabbitmqctl", "rabbitmq-diagnostics", "rabbitmq-upgrade"] {
        let target = node::binary().with_file_name("leveretctl");
        std::os::unix::fs::symlink(target, programs.path().join(name)).unwrap();
    }
    let mut command = Command::new(node::python_with(&["ansible==11.11.0", "requests==2.34.2"]));
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../python/ansible_modules.py"));
    expect_exit(command.env("PATH", programs.path()).env("LEVERET_DATA_DIR", &node.directory), 0);
}

#[tokio::test]
async fn node_without_amqp_reports_its_other_listeners_and_clients() {
    let mut node = NodeBuilder::new().listeners(&["mqtt", "web_stomp"]).start();
    node.kill();
    node.set("listeners.amqp", "[]");
    node.spawn();
    let api = Api::new(node.http);
    e2e::wait::until("the node is ready", || {
        let response = api.request("GET", "/api/health/checks/ready-to-serve-clients", None);
        response.is_ok_and(|response| response.status == 200)
    });
    let run = |line, code| expect_exit(&mut command(&node, line), code);
    run("leveretctl check_port_connectivity", 0);
    run("leveretctl check_protocol_listener mqtt3.1.1,web-stomp,http/web-stomp", 0);
    run("leveretctl check_protocol_listener web-mqtt", 69);
    assert_eq!(
        api.get_json("nodes")[0]["enabled_plugins"].as_array().unwrap()[2..],
        ["rabbitmq_mqtt", "rabbitmq_stomp", "rabbitmq_web_stomp"]
    );

    let _client = e2e::mqtt::Options::new(node.listener("mqtt"), "sensor").connect().await.unwrap();
    let listed = run("leveretctl --silent list_mqtt_connections client_id protocol", 0);
    assert_eq!(listed, "sensor\tMQTT 5-0\n");
    assert_eq!(run("leveretctl --silent list_stomp_connections", 0), "");
    for path in ["connections", "channels"] {
        assert_eq!(api.get_json(path)[0]["user_provided_name"], "sensor", "{path}");
    }
    let metrics = Api::new(node.metrics).request("GET", "/metrics", None).unwrap().text();
    assert!(metrics.contains("leveret_connections{protocol=\"MQTT 5-0\"} 1\n"), "{metrics}");
}

#[test]
fn a_password_works_from_other_hosts_only_once_it_is_chosen() {
    let builder =
        || NodeBuilder::new().set("default_user", "admin").set("proxy.trusted", "127.0.0.1");
    let log_in = |node: &Node| {
        let (api, remote) = (Api::new(node.http), [("x-forwarded-for", "192.0.2.7")]);
        api.login("admin", "guest")
            .request_with_headers("GET", "/api/whoami", &remote, None)
            .unwrap()
    };
    let start = |builder: NodeBuilder| {
        let node = builder.spawn();
        ctl(&node, "await_startup -t 60");
        node
    };
    let node = start(builder());
    let refusal = log_in(&node);
    assert!(refusal.status == 401 && refusal.reason().contains("set default_pass"));
    node.await_log("default_pass is not set");
    ctl(&node, "change_password admin guest");
    assert_eq!(log_in(&node).status, 200);

    assert_eq!(log_in(&start(builder().set("default_pass", "guest"))).status, 200);

    let path = node.temp_dir().join("definitions.json");
    fs::write(
        &path,
        r#"{"users": [{"name": "admin", "password": "guest", "tags": "management"}]}"#,
    )
    .unwrap();
    let defined = NodeBuilder::new()
        .set("proxy.trusted", "127.0.0.1")
        .set("definitions.path", path.to_str().unwrap());
    assert_eq!(log_in(&start(defined)).status, 200);
}
