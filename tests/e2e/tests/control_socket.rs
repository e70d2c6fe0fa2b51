//! The control socket, which serves the HTTP API without credentials.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;

use e2e::client::connect::ConnectOptions;
use e2e::cluster::ClusterBuilder;
use e2e::http::{Api, HttpResponse, format_request, parse_response};
use e2e::node::{Node, NodeBuilder};
use e2e::wait::{until, until_some};

/// Waits for the node's socket and sends one request.
fn call(node: &Node, method: &str, path: &str, body: &str) -> HttpResponse {
    let socket = node.directory.join("control.sock");
    let mut stream = until_some("the control socket opens", || UnixStream::connect(&socket).ok());
    let request = format_request(method, &format!("/api/{path}"), &[], body);
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    parse_response(&response).unwrap()
}

#[test]
fn administers_a_node_without_http_listeners() {
    let setup = NodeBuilder::new().set("listeners.http", "none");
    let node = setup.set("management.path_prefix", "/leveret").spawn();
    until("the node serves", || node.accepts_amqp());
    let message =
        r#"{"routing_key":"q","payload":"x","payload_encoding":"string","properties":{}}"#;
    for (method, path, body, status) in [
        ("PUT", "vhosts/v", "{}", 201),
        ("PUT", "queues/v/q", r#"{"durable":true}"#, 201),
        ("POST", "exchanges/v/amq.default/publish", message, 200),
        ("DELETE", "queues/v/q", "", 204),
        ("PUT", "users/guest", r#"{"password":"new","tags":"administrator"}"#, 204),
    ] {
        let response = call(&node, method, path, body);
        assert_eq!(response.status, status, "{method} {path}: {}", response.text());
    }
    ConnectOptions::new(node.amqp).login("guest", "new").connect().unwrap();
    let is_audited = |line: &str| line.contains("audit") && line.contains("(control socket)");
    until("the changes are audited", || node.log().lines().any(is_audited));
}

#[test]
fn is_private_replaced_after_a_kill_and_removed_on_shutdown() {
    let mut node = NodeBuilder::new().start();
    let socket = node.directory.join("control.sock");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(Api::new(node.http).anonymous().get("whoami").status, 401);
    node.kill_and_restart();
    assert_eq!(call(&node, "GET", "whoami", "").json()["name"], "(control socket)");
    assert!(node.stop().success());
    assert!(!socket.exists());

    node.set("control_socket", "absent/control.sock");
    node.start();
    node.await_log("failed to open the control socket");
}

#[test]
fn works_before_the_node_has_joined() {
    let mut cluster = ClusterBuilder::new().prepare();
    cluster.spawn(0);
    let node = cluster.node(0);
    assert_eq!(call(node, "GET", "nodes", "").status, 200);
    assert_eq!(call(node, "GET", "health/checks/ready-to-serve-clients", "").status, 503);
}
