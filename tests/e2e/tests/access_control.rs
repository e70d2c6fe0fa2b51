//! Revocation, login sessions, first boot, cluster-wide limits, the audit log and file modes.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;

use e2e::client::basic::NO_ACK;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::{AUTO_DELETE, DURABLE, PASSIVE};
use e2e::client::{Client, ClientResult};
use e2e::codec::Writer;
use e2e::content::Properties;
use e2e::http::{Api, encode_segment};
use e2e::wait::{until, until_some};
use e2e::{cluster, node, table};
use serde_json::{Value, json};

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

fn put(api: &Api, path: &str, body: &Value) {
    let response = api.put(path, body);
    assert!(response.status < 300, "{path}: {}", response.text());
}

/// Creates or updates the user `app`, who may read the queues that match `read`.
fn grant(api: &Api, read: &str) {
    grant_to(api, "app", read);
}

fn grant_to(api: &Api, user: &str, read: &str) {
    put(api, &format!("users/{user}"), &json!({"password": "s3cret", "tags": "administrator"}));
    let permissions = json!({"configure": ".*", "write": ".*", "read": read});
    put(api, &format!("permissions/%2F/{user}"), &permissions);
}

fn connect_as_app(address: SocketAddr) -> ClientResult<Client> {
    connect_as(address, "app")
}

fn connect_as(address: SocketAddr, user: &str) -> ClientResult<Client> {
    let mut client = ConnectOptions::new(address).login(user, "s3cret").connect()?;
    client.open_channel(1)?;
    Ok(client)
}

#[track_caller]
fn reply_code<T: Debug>(outcome: ClientResult<T>) -> u16 {
    outcome.unwrap_err().reply().unwrap().0
}

#[test]
fn access_rules_apply_across_the_cluster() {
    let mut cluster = cluster::ClusterBuilder::new().start();
    e2e::scenarios!(
        login_session_works_on_every_node_until_the_password_changes(&cluster),
        direct_replies_do_not_cross_vhosts(&cluster),
        revoked_read_permission_cancels_consumers_of_every_queue_type(&cluster),
        connection_and_channel_limits_count_across_the_cluster(&mut cluster),
    );
}

fn login_session_works_on_every_node_until_the_password_changes(cluster: &cluster::Cluster) {
    grant(&cluster.api(0), ".*");
    let headers = [("content-type", "application/x-www-form-urlencoded")];
    let form = Some("username=app&password=s3cret");
    let browser = cluster.api(0).anonymous();
    let login = browser.request_with_headers("POST", "/api/login", &headers, form).unwrap();
    let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap();
    let all_nodes_answer = |status: u16| {
        let headers = [("cookie", cookie), ("x-requested-with", "test")];
        (0..3).all(|node| {
            let api = cluster.api(node).anonymous();
            api.request_with_headers("GET", "/api/whoami", &headers, None).unwrap().status == status
        })
    };
    until("all nodes accept the session", || all_nodes_answer(200));
    put(&cluster.api(1), "users/app", &json!({"password": "new", "tags": "administrator"}));
    until("all nodes refuse the session", || all_nodes_answer(401));
}

#[test]
fn cleared_permissions_apply_to_open_channels_and_transactions() {
    let node = node::NodeBuilder::new().start();
    let api = Api::new(node.http);
    grant(&api, ".*");
    let mut client = connect_as_app(node.amqp).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "caches the route").unwrap();
    client.open_channel(2).unwrap();
    client.tx_select(2).unwrap();
    client.publish_to_queue(2, "q", "uncommitted").unwrap();
    client.open_channel(3).unwrap();
    client.consume_with(3, REPLY_TO, "replies", NO_ACK, &table! {}).unwrap();

    assert_eq!(api.delete("permissions/%2F/app").status, 204);
    assert_eq!(client.await_failure(3).reply().unwrap().0, 403);
    client.publish_to_queue(1, "q", "refused").unwrap();
    assert_eq!(reply_code(client.round_trip(1)), 403);
    assert_eq!(reply_code(client.tx_commit(2)), 403);
    client.open_channel(4).unwrap();
    assert_eq!(reply_code(client.delete_queue(4, "q")), 403);

    grant(&api, ".*");
    client.open_channel(5).unwrap();
    assert_eq!(client.inspect_queue(5, "q").unwrap().messages, 1);
}

fn revoked_read_permission_cancels_consumers_of_every_queue_type(cluster: &cluster::Cluster) {
    let api = cluster.api(0);
    grant(&api, ".*");
    put(
        &api,
        "journals/pair",
        &json!({"node": cluster::node_name(0), "backup": cluster::node_name(2)}),
    );
    let queues = [
        ("local", 1, DURABLE, table! {}),
        ("paired", 0, DURABLE, table! { "x-journal" => "pair" }),
        ("quorum", 0, DURABLE, cluster::quorum_arguments()),
        ("remote", 0, DURABLE | AUTO_DELETE, table! {}),
        ("allowed", 0, DURABLE, table! {}),
    ];
    let mut client = connect_as_app(cluster.amqp(1)).unwrap();
    for (name, home, flags, arguments) in &queues {
        cluster.channel(*home).declare_queue(1, name, *flags, arguments).unwrap();
        cluster.await_available(1, name);
        client.consume(1, name, name).unwrap();
    }

    grant(&api, "^allowed$");
    let mut cancelled = [(); 4].map(|()| client.await_cancel(1).unwrap());
    cancelled.sort();
    assert_eq!(cancelled, ["local", "paired", "quorum", "remote"]);
    until("the auto-delete queue is gone", || api.get("queues/%2F/remote").status == 404);
    for name in ["local", "paired", "quorum", "allowed"] {
        assert_eq!(client.inspect_queue(1, name).unwrap().consumers, u32::from(name == "allowed"));
    }
    assert_eq!(api.delete("permissions/%2F/app").status, 204);
    assert_eq!(client.await_cancel(1).unwrap(), "allowed");
    assert_eq!(api.delete("users/app").status, 204);
    assert_eq!(client.await_close().reply().unwrap().0, 320);
}

#[test]
fn a_request_that_waits_for_its_queue_postpones_no_revocation() {
    let mut cluster = cluster::ClusterBuilder::new().set("cluster.silence_timeout", "60s").start();
    let near = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let far = (near + 1) % 3;
    grant(&cluster.api(near), ".*");
    let mut owner = cluster.channel(far);
    owner.declare_queue(1, "far", DURABLE, &table! {}).unwrap();
    for _ in 0..3 {
        owner.publish_to_queue(1, "far", "secret").unwrap();
    }
    owner.round_trip(1).unwrap();
    let mut owner = cluster.channel(near);
    owner.declare_queue(1, "near", DURABLE, &table! {}).unwrap();
    let [mut getter, mut consumer, mut purger] =
        [(); 3].map(|()| connect_as_app(cluster.amqp(near)).unwrap());
    consumer.qos(1, 1, false).unwrap();
    getter.consume_with(1, "near", "running", NO_ACK, &table! {}).unwrap();
    let mut closed = cluster.channel(near);
    closed.consume_with(1, "near", "running", NO_ACK, &table! {}).unwrap();
    let arguments = table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "far" };
    owner.declare_queue(1, "source", DURABLE, &arguments).unwrap();
    for body in ["rejected", "kept"] {
        owner.publish_to_queue(1, "source", body).unwrap();
    }
    owner.flush().unwrap();
    let rejected = purger.await_get_unacked(1, "source");
    cluster.pause(far);
    for client in [&mut getter, &mut closed] {
        client.send(1, &Writer::method(60, 70).u16(0).short_str("far").u8(0)).unwrap();
        client.flush().unwrap();
    }
    let consume = Writer::method(60, 20).u16(0).short_str("far").short_str("pending").u8(0).u32(0);
    consumer.send(1, &consume).unwrap();
    consumer.flush().unwrap();
    purger.reject(1, rejected.tag, false).unwrap();
    purger.send(1, &Writer::method(50, 30).u16(0).short_str("source").u8(0)).unwrap();
    purger.flush().unwrap();

    // This change waits for the paused node's lease, so the requests precede the revocation.
    put(&cluster.api(near), "vhosts/barrier", &json!({}));
    assert_eq!(cluster.api(near).delete("permissions/%2F/app").status, 204);
    let name = format!("{} -> {}", closed.stream().local_addr().unwrap(), cluster.amqp(near));
    assert_eq!(
        cluster.api(near).delete(&format!("connections/{}", encode_segment(&name))).status,
        204
    );

    until("the consumers have ended", || owner.inspect_queue(1, "near").unwrap().consumers == 0);
    cluster.resume(far);
    assert_eq!(getter.await_failure(1).reply().unwrap().0, 403);
    assert_eq!(consumer.await_cancel(1).unwrap(), "pending");
    assert!(consumer.take_delivery(1).is_none());
    assert_eq!(purger.await_failure(1).reply().unwrap().0, 403);
    cluster.await_depth(near, "source", 1);
    cluster.await_depth(near, "far", 4);
}

/// Prepares requests that would each remove the only message of a queue on `far`. Returns each with
/// its queue and a connection of `user` to `near`.
fn prepare_requests(
    cluster: &cluster::Cluster,
    near: usize,
    far: usize,
    user: &str,
) -> Vec<(String, Client, Writer)> {
    grant_to(&cluster.api(near), user, ".*");
    let quorum = table! {
        "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1, "x-delivery-limit" => 0,
    };
    let (mut owner, mut requests) = (cluster.channel(far), Vec::new());
    for (kind, arguments) in [("classic", table! {}), ("quorum", quorum)] {
        for method in ["purge", "delete", "get", "consume"] {
            let queue = format!("{user}.{kind}.{method}");
            owner.declare_queue(1, &queue, DURABLE, &arguments).unwrap();
            owner.publish_to_queue(1, &queue, "secret").unwrap();
            owner.flush().unwrap();
            cluster.await_depth(near, &queue, 1);
            let request = |class, id| Writer::method(class, id).u16(0).short_str(&queue);
            let request = match method {
                "purge" => request(50, 30).u8(0),
                "delete" => request(50, 40).u8(0),
                "get" => request(60, 70).u8(1),
                _ => request(60, 20).short_str("tag").u8(NO_ACK).u32(0),
            };
            requests.push((queue, connect_as(cluster.amqp(near), user).unwrap(), request));
        }
    }
    requests
}

#[test]
fn a_revocation_a_forced_close_and_a_disconnect_abandon_requests_that_wait_for_their_queue() {
    let mut cluster = cluster::ClusterBuilder::new().set("cluster.silence_timeout", "60s").start();
    let near = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let (far, api) = ((near + 1) % 3, cluster.api(near));
    let [mut revoked, mut deleted, mut disconnected] = ["revoked", "deleted", "disconnected"]
        .map(|user| prepare_requests(&cluster, near, far, user));
    cluster.channel(far).declare_queue(1, "committed", DURABLE, &table! {}).unwrap();

    cluster.pause(far);
    let mut committer = connect_as(cluster.amqp(near), "deleted").unwrap();
    committer.tx_select(1).unwrap();
    committer.publish_to_queue(1, "committed", "body").unwrap();
    deleted.push(("committed".into(), committer, Writer::method(90, 20)));
    for (_, client, request) in revoked.iter_mut().chain(&mut deleted).chain(&mut disconnected) {
        client.send(1, request).unwrap();
        client.flush().unwrap();
    }
    for (_, client, _) in &mut disconnected {
        client.shut_down_writes().unwrap();
    }
    // This change waits for the paused node's lease, so the requests are slow and precede the
    // changes that follow.
    put(&api, "vhosts/barrier", &json!({}));
    assert_eq!(api.delete("permissions/%2F/revoked").status, 204);
    assert_eq!(api.delete("users/deleted").status, 204);
    let mut queues = Vec::new();
    for (queue, client, _) in &mut deleted {
        assert_eq!(client.await_close().reply().map(|it| it.0), Some(320), "{queue}");
        queues.push(queue.clone());
    }
    drop(deleted);

    cluster.resume(far);
    for (queue, mut client, _) in revoked {
        assert_eq!(client.await_failure(1).reply().map(|it| it.0), Some(403), "{queue}");
        queues.push(queue);
    }
    for (queue, mut client, _) in disconnected {
        assert_eq!(client.await_close().reply().map(|it| it.0), Some(320), "{queue}");
        queues.push(queue);
    }
    for queue in queues {
        cluster.await_depth(near, &queue, 1);
    }
}

#[test]
fn a_completed_revocation_applies_behind_a_broken_link() {
    let cluster = cluster::ClusterBuilder::new().proxied().start();
    let leader = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let (middle, end) = ((leader + 1) % 3, (leader + 2) % 3);
    grant(&cluster.api(middle), ".*");
    cluster.channel(middle).declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let mut client = connect_as_app(cluster.amqp(end)).unwrap();
    cluster.cut(leader, end, true);
    cluster.cut(end, leader, true);
    assert_eq!(cluster.api(middle).delete("permissions/%2F/app").status, 204);
    assert_eq!(reply_code(client.get(1, "q", false)), 403);
}

#[test]
fn consumers_of_a_reconnecting_node_resume_neither_after_a_revocation_nor_as_a_recreated_user() {
    let mut cluster = cluster::ClusterBuilder::new().start();
    let api = cluster.api(0);
    grant(&api, ".*");
    put(
        &api,
        "journals/pair",
        &json!({"node": cluster::node_name(0), "backup": cluster::node_name(1)}),
    );
    let queues = [
        ("paired", table! { "x-journal" => "pair" }),
        ("quorum", cluster::quorum_arguments()),
        ("stream", table! { "x-queue-type" => "stream" }),
    ];
    let mut publisher = cluster.channel(0);
    grant_to(&api, "recreated", ".*");
    let [mut revoked, mut recreated] = ["app", "recreated"].map(|user| {
        let mut consumer = connect_as(cluster.amqp(2), user).unwrap();
        consumer.qos(1, 10, false).unwrap();
        consumer
    });
    for (name, arguments) in &queues {
        publisher.declare_queue(1, name, DURABLE, arguments).unwrap();
        cluster.await_depth(2, name, 0);
        let flags = if *name == "stream" { 0 } else { NO_ACK };
        for consumer in [&mut revoked, &mut recreated] {
            consumer.consume_with(1, name, name, flags, &table! {}).unwrap();
        }
    }

    cluster.pause(2);
    until("the link is down", || {
        api.get(&format!("nodes/leveret@{}", cluster::node_name(2))).json()["running"] == false
    });
    until("the permission is cleared", || {
        matches!(api.delete("permissions/%2F/app").status, 204 | 404)
    });
    assert_eq!(api.delete("users/recreated").status, 204);
    grant_to(&api, "recreated", ".*");
    for (name, _) in &queues {
        publisher.publish_to_queue(1, name, "secret").unwrap();
        publisher.inspect_queue(1, name).unwrap();
    }
    cluster.resume(2);

    assert_eq!(recreated.await_close().reply().unwrap().0, 320);
    for _ in &queues {
        revoked.await_cancel(1).unwrap();
    }
    for consumer in [&mut revoked, &mut recreated] {
        assert_eq!(consumer.take_delivery(1).map(|delivery| delivery.routing_key), None);
    }
    for (name, _) in &queues {
        cluster.await_depth(0, name, 1);
    }
}

fn check_first_boot_is_not_repeated(nodes: &mut [node::Node]) {
    let api = Api::new(nodes[0].http);
    grant(&api, ".*");
    let api = api.login("app", "s3cret");
    assert_eq!(api.delete("users/guest").status, 204);
    assert_eq!(api.delete("vhosts/%2F").status, 204);
    nodes.iter_mut().for_each(node::Node::kill);
    nodes.iter_mut().for_each(node::Node::spawn);
    until("the node serves without a vhost", || {
        let ready = api.request("GET", "/api/health/checks/ready-to-serve-clients", None);
        ready.is_ok_and(|response| response.status == 200)
    });
    until("changes are accepted", || api.put("vhosts/new", &json!({})).status < 300);
    assert_eq!((api.get("users/guest").status, api.get("vhosts/%2F").status), (404, 404));
}

#[test]
fn a_node_without_vhosts_does_not_recreate_the_default_user() {
    check_first_boot_is_not_repeated(&mut [node::NodeBuilder::new().start()]);
}

#[test]
fn a_cluster_without_vhosts_does_not_recreate_the_default_user() {
    check_first_boot_is_not_repeated(&mut cluster::ClusterBuilder::new().start().nodes);
}

fn connection_and_channel_limits_count_across_the_cluster(cluster: &mut cluster::Cluster) {
    let api = cluster.api(0);
    until("earlier connections have closed", || api.get_json("connections") == json!([]));
    grant(&api, ".*");
    let limits = [
        "user-limits/app/max-connections",
        "user-limits/app/max-channels",
        "vhost-limits/%2F/max-connections",
    ];
    for limit in limits {
        put(&api, limit, &json!({"value": 1}));
        // A clean close frees the slot for the next node at once.
        for node in 0..3 {
            let client = connect_as_app(cluster.amqp(node)).unwrap();
            assert_eq!(reply_code(connect_as_app(cluster.amqp((node + 1) % 3))), 530, "{limit}");
            client.close().unwrap();
        }
        assert_eq!(api.delete(limit).status, 204);
    }
    let _older_than_the_limit = connect_as_app(cluster.amqp(2)).unwrap();
    put(&api, limits[0], &json!({"value": 1}));
    assert_eq!(reply_code(connect_as_app(cluster.amqp(0))), 530);
    cluster.kill(2);
    until_some("the slot of the dead node is free", || connect_as_app(cluster.amqp(0)).ok());
}

fn direct_replies_do_not_cross_vhosts(cluster: &cluster::Cluster) {
    put(&cluster.api(0), "vhosts/other", &json!({}));
    let mut requester = cluster.channel(0);
    requester.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    requester.consume_with(1, REPLY_TO, "replies", NO_ACK, &table! {}).unwrap();
    let request = Properties { reply_to: Some(REPLY_TO.into()), ..Properties::default() };
    requester.publish(1, "", "q", &request, "request").unwrap();
    let address = requester.await_get(1, "q").properties.reply_to.unwrap();
    for node in [0, 1] {
        for vhost in ["other", "/"] {
            let mut server =
                ConnectOptions::new(cluster.amqp(node)).vhost(vhost).connect().unwrap();
            server.open_channel(1).unwrap();
            server.publish_to_queue(1, &address, vhost).unwrap();
            assert_eq!(
                server.declare_queue(1, &address, PASSIVE, &table! {}).is_ok(),
                vhost == "/"
            );
        }
        assert_eq!(requester.await_delivery(1).unwrap().text(), "/");
    }
}

#[test]
fn changes_failed_logins_and_channel_errors_are_logged() {
    let node = node::NodeBuilder::new().set("log.level", "info").start();
    let api = Api::new(node.http);
    grant(&api, ".*");
    let definitions = json!({"vhosts": [{"name": "imported"}]});
    assert_eq!(api.login("app", "s3cret").post("definitions", &definitions).status, 204);
    assert_eq!(api.login("intruder", "s3cret").get("whoami").status, 401);
    assert_eq!(
        reply_code(ConnectOptions::new(node.amqp).login("intruder", "s3cret").connect()),
        403
    );
    assert_eq!(reply_code(connect_as_app(node.amqp).unwrap().inspect_queue(1, "misspelt")), 404);

    let log = node.await_log("misspelt");
    for parts in [
        [r#"create user "app""#, "administrator", r#"by="guest""#],
        [r#"set permissions of user "app""#, "applied", r#"by="guest""#],
        [r#"create vhost "imported""#, "applied", r#"by="app""#],
        ["login refused", "intruder", r#"protocol="http""#],
        ["login refused", "intruder", r#"protocol="amqp""#],
        ["misspelt", "queue.declare", r#"user="app""#],
    ] {
        let found = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        assert!(found, "{parts:?} in {log}");
    }
    let hash = &api.get_json("users/app")["password_hash"];
    assert!(!log.contains("s3cret") && !log.contains(hash.as_str().unwrap()));
    let metrics = Api::new(node.metrics).request("GET", "/metrics", None).unwrap().text();
    for protocol in ["amqp091", "http"] {
        let line = format!("rabbitmq_auth_attempts_failed_total{{protocol=\"{protocol}\"}} 1\n");
        assert!(metrics.contains(&line), "{line}");
    }
}

#[test]
fn data_files_and_exports_are_private() {
    let mut node = node::NodeBuilder::new().start();
    let export = node.temp_dir().join("definitions.json");
    let command = ["export_definitions", export.to_str().unwrap()];
    assert_eq!(e2e::ctl::leveretctl(&Api::new(node.http), &command).code, 0);
    node.stop();
    let mut paths = vec![export, node.directory.clone()];
    while let Some(path) = paths.pop() {
        let mode = path.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", path.display());
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
    }
}
