//! Configuration changes at runtime, shutdown through the API, and notifications to systemd.

use std::os::unix::net::UnixDatagram;

use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, channel};
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder, free_port};
use e2e::table;
use e2e::wait::{DEFAULT_TIMEOUT, until, until_some};
use serde_json::{Value, json};
use tempfile::TempDir;

const STARTED: &str = "Server startup complete";
const NODE: &str = "nodes/leveret@leveret";

fn start(config: &str) -> (Node, Api) {
    let mut node = NodeBuilder::new().prepare();
    node.write_config(config);
    node.start();
    let api = Api::new(node.http);
    (node, api)
}

/// Replaces the configuration file, sends SIGHUP and returns the log line with the outcome.
fn reload(node: &mut Node, config: &str) -> String {
    let is_outcome = |line: &&str| {
        line.contains("configuration reloaded") || line.contains("invalid configuration")
    };
    let earlier = node.log().lines().filter(is_outcome).count();
    node.write_config(config);
    node.reload();
    until_some("the node logs the outcome of the reload", || {
        node.log().lines().filter(is_outcome).nth(earlier).map(str::to_owned)
    })
}

fn setting(api: &Api, node_path: &str, key: &str) -> Value {
    let settings = api.get_json(&format!("{node_path}/config"));
    settings.as_array().unwrap().iter().find(|setting| setting["key"] == key).unwrap().clone()
}

#[test]
fn sighup_changes_the_log_level_and_names_keys_that_need_a_restart() {
    let (mut node, api) = start("log.level = \"warn\"");
    assert!(!node.log().contains("connection opened"));
    let outcome = reload(&mut node, "log.level = \"info\"\nheartbeat = 5");
    assert!(
        outcome.contains(r#"applied=["log.level"] restart_required=["heartbeat"]"#),
        "{outcome}"
    );
    assert!(node.accepts_amqp());
    until("the connection is logged", || node.log().contains("connection opened"));
    assert_eq!(setting(&api, NODE, "heartbeat")["origin"], "default");
}

#[test]
fn sighup_changes_the_limits_of_clients() {
    let (mut node, api) = start("");
    let options = ConnectOptions::new(node.amqp);
    let mut client = channel(node.amqp).unwrap();
    client.declare_queue(1, "first", DURABLE, &table! {}).unwrap();

    reload(&mut node, "limits.connections = 1\nlimits.queues = 1");
    let error = options.connect().map(drop).unwrap_err();
    assert!(format!("{error:?}").contains("node connection limit (1)"), "{error:?}");
    assert_eq!(api.get("health/checks/below-node-connection-limit").status, 503);
    let error = client.declare_queue(1, "second", DURABLE, &table! {}).map(drop).unwrap_err();
    assert!(format!("{error:?}").contains("queue limit of this node (1)"), "{error:?}");

    reload(&mut node, "limits.channels_per_connection = 7");
    let (_, (channel_max, ..)) = e2e::client::Client::connect_until_tune(&options).unwrap();
    assert_eq!(channel_max, 7);
    channel(node.amqp).unwrap().declare_queue(1, "second", DURABLE, &table! {}).unwrap();
}

#[test]
fn memory_limit_resizes_the_pools() {
    let (mut node, api) = start("memory.limit = \"800MiB\"");
    for (limit, pool_mib) in [("1600MiB", 100), ("0", 100), ("400MiB", 25)] {
        reload(&mut node, &format!("memory.limit = \"{limit}\""));
        let metrics = Api::new(node.metrics).request("GET", "/metrics", None).unwrap().text();
        let line =
            format!("leveret_memory_budget_capacity_bytes{{pool=\"http\"}} {}\n", pool_mib << 20);
        assert!(metrics.contains(&line), "{limit}");
    }
    assert_eq!(api.get_json("nodes/rabbit@leveret")["mem_limit"], 400 << 20);
}

#[test]
fn invalid_configuration_changes_nothing() {
    let (mut node, api) = start("limits.queues = 5");
    let outcome = reload(&mut node, "limits.queues = 6\nmemory.limit = \"much\"");
    assert!(outcome.contains("invalid configuration") && outcome.contains("memory.limit"));
    let response = api.post(&format!("{NODE}/config/reload"), &json!({}));
    assert_eq!(response.status, 400);
    assert!(response.reason().contains(":2: memory.limit"), "{}", response.text());
    assert_eq!(setting(&api, NODE, "limits.queues")["value"], "5");
}

#[test]
fn only_administrators_may_reconfigure_or_stop_a_node() {
    let (_node, api) = start("");
    let user = json!({"password": "secret", "tags": "monitoring,policymaker"});
    assert_eq!(api.put("users/observer", &user).status, 201);
    let observer = api.login("observer", "secret");
    assert_eq!(observer.get(NODE).status, 200);
    for (method, path, body) in [
        ("GET", "config", None),
        ("POST", "config/reload", None),
        ("PUT", "config/log.level", Some(r#"{"value": "off"}"#)),
        ("POST", "shutdown", None),
    ] {
        assert_eq!(observer.call(method, &format!("{NODE}/{path}"), body).status, 401, "{path}");
    }
}

#[test]
fn any_node_can_be_reconfigured_and_stopped_through_another() {
    let mut cluster = ClusterBuilder::new().size(2).prepare();
    cluster.node(1).write_config("");
    cluster.spawn(0);
    cluster.spawn(1);
    cluster.await_formed();
    let (api, target) = (cluster.api(0), "nodes/leveret@n1");
    let set = |key: &str, value: &str| {
        api.put(&format!("{target}/config/{key}"), &json!({"value": value})).status
    };

    assert_eq!(set("disk.free_limit", "1MiB"), 204);
    assert_eq!(
        setting(&api, target, "disk.free_limit"),
        json!({"key": "disk.free_limit", "value": "1MiB", "origin": "HTTP API", "reloadable": true})
    );
    assert_eq!(api.get_json(target)["disk_free_limit"], 1 << 20);
    assert_eq!(setting(&api, "nodes/leveret@n0", "disk.free_limit")["origin"], "default");
    assert_eq!(set("disk.free_limit", "much"), 400);
    assert_eq!(set("cluster.secret", "must-not-be-logged"), 400);
    assert_eq!(setting(&api, target, "cluster.secret")["value"], "********");

    cluster.node(1).write_config("heartbeat = 5");
    let report = api.post(&format!("{target}/config/reload"), &json!({})).json();
    assert_eq!(report, json!({"applied": ["disk.free_limit"], "restart_required": ["heartbeat"]}));

    assert_eq!(api.post(&format!("{target}/shutdown"), &json!({})).status, 202);
    assert!(cluster.node(1).await_exit().success());
    assert_eq!(api.get(&format!("{target}/config")).status, 503);
    assert_eq!(api.get("nodes/leveret@absent/config").status, 404);

    for change in [r#"set "disk.free_limit" to "1MiB" on"#, "reload configuration of", "shut down"]
    {
        let entry = format!(r#"audit: {change} node "leveret@n1" by="guest" outcome="applied""#);
        cluster.node(0).await_log(&entry);
    }
    assert!(!cluster.node(0).log().contains("must-not-be-logged"));
}

/// The receiving end of `NOTIFY_SOCKET`.
struct ServiceManager {
    socket: UnixDatagram,
    _directory: TempDir,
}

impl ServiceManager {
    fn spawn(builder: NodeBuilder) -> (Self, Node) {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
        let node = builder.environment("NOTIFY_SOCKET", path.to_str().unwrap()).spawn();
        (Self { socket, _directory: directory }, node)
    }

    fn expect_message(&self, prefix: &str) {
        let mut buffer = [0; 512];
        let length = self.socket.recv(&mut buffer).unwrap();
        let message = String::from_utf8_lossy(&buffer[..length]);
        assert!(message.starts_with(prefix), "{message}");
    }
}

#[test]
fn service_manager_is_notified_of_readiness_and_shutdown() {
    let (manager, mut node) = ServiceManager::spawn(NodeBuilder::new());
    manager.expect_message("EXTEND_TIMEOUT_USEC=");
    manager.expect_message("READY=1\nSTATUS=Serving clients");
    assert!(node.accepts_amqp());
    assert_eq!(node.await_log(STARTED).matches(STARTED).count(), 1);
    assert_eq!(Api::new(node.http).post(&format!("{NODE}/shutdown"), &json!({})).status, 202);
    manager.expect_message("STOPPING=1");
    assert!(node.await_exit().success());
}

#[test]
fn node_that_waits_for_its_cluster_reports_that_it_has_started() {
    let builder = NodeBuilder::new()
        .set("listeners.peer", format!("127.0.0.1:{}", free_port()))
        .set("cluster.peers", format!("absent@127.0.0.1:{}", free_port()))
        .set("cluster.secret", e2e::cluster::SECRET);
    let (manager, node) = ServiceManager::spawn(builder);
    manager.expect_message("EXTEND_TIMEOUT_USEC=");
    manager.expect_message("READY=1\nSTATUS=Waiting for other nodes");
    assert!(!node.accepts_amqp());
    assert!(!node.log().contains(STARTED));
}
