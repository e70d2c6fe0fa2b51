//! Federation links between two sites, the guides of `docs/federation.md`, and static shovels.

use std::collections::BTreeSet;
use std::ops::Range;

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, channel};
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder, free_port};
use e2e::proxy::Proxy;
use e2e::runbook::Runbook;
use e2e::table;
use e2e::wait::{DEFAULT_TIMEOUT, until, until_equal, until_ok_within};
use e2e::workload::WorkloadSpec;
use serde_json::{Value, json};

use crate::shovels::{assert_success, number, owner, publish, ready, remote_uri, take_exactly};

const UPSTREAM: &str = "parameters/federation-upstream/%2F/main";

fn guide(api: &Api) -> Runbook {
    let mut guide = Runbook::open("../federation.md");
    guide.set("LEVERET_URL", format!("http://{}", api.address));
    guide
}

fn site(name: &str) -> (Node, Api, Client) {
    let setup = NodeBuilder::new();
    let node = if name.is_empty() { setup } else { setup.set("cluster.name", name) }.start();
    let (api, client) = (Api::new(node.http), channel(node.amqp).unwrap());
    (node, api, client)
}

/// Binds the queue `orders` to the exchange `events`.
fn subscribe(client: &mut Client) {
    client.declare_exchange(1, "events", "topic", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "orders", DURABLE, &table! {}).unwrap();
    client.bind(1, "orders", "events", "order.*", &table! {}).unwrap();
}

fn send(address: std::net::SocketAddr, range: Range<usize>) {
    publish(address, ("events", "order.new"), &Properties::persistent(), range);
}

fn put_upstream(api: &Api, uri: &str) {
    assert_success(&api.put(UPSTREAM, &json!({"value": {"uri": uri, "reconnect-delay": 1}})));
}

fn follow(api: &Api) {
    let policy = json!({"pattern": "^events$", "definition": {"federation-upstream": "main"}});
    assert_success(&api.put("policies/%2F/follow", &policy));
}

/// Waits until the status of the only link satisfies `predicate`, and returns it.
#[track_caller]
fn await_link(api: &Api, predicate: impl Fn(&Value) -> bool) -> Value {
    let result = until_ok_within(DEFAULT_TIMEOUT, || {
        let status = api.get("federation-links").json()[0].clone();
        if predicate(&status) { Ok(status) } else { Err(status) }
    });
    result.expect("timed out waiting for the link's status")
}

fn is_running(status: &Value) -> bool {
    status["status"] == "running"
}

fn has_one_running(node: &Node, metric: &str) -> bool {
    let page = Api::new(node.metrics).request_with_headers("GET", "/metrics", &[], None).unwrap();
    let is_match =
        |line: &str| line.starts_with(metric) && line.contains("running") && line.ends_with(" 1");
    page.text().lines().any(is_match)
}

/// Takes messages from `orders` until all of `range` have arrived. Some may be repeated.
fn take_all(client: &mut Client, range: Range<usize>) {
    let mut missing: BTreeSet<usize> = range.collect();
    while !missing.is_empty() {
        missing.remove(&number(&client.await_get(1, "orders")));
    }
}

#[test]
fn guide_feeds_a_second_site_through_the_loss_of_a_node_on_each_side() {
    let mut main = ClusterBuilder::new().set("cluster.name", "main").start();
    let mut second = ClusterBuilder::new().set("cluster.name", "second").start();
    subscribe(&mut second.channel(0));
    let mut guide = guide(&second.api(0));
    guide.set("UPSTREAM_URI", remote_uri(main.amqp(0)));
    guide.run("Follow an exchange");
    guide.run("Wait for the link");
    send(main.amqp(1), 0..20);
    let messages = take_exactly(&mut second.channel(0), "orders", 0..20);
    let headers = format!("{:?}", messages[0].properties.headers);
    assert!(headers.contains("x-received-from") && !headers.contains("guest"), "{headers}");

    // The only node that the link knows goes away, with one copy of the backlog.
    main.await_copies(1, "federation: events -> second");
    let runner = owner(&await_link(&second.api(0), is_running));
    main.kill(0);
    second.kill(runner);
    send(main.amqp(1), 20..40);
    let survivor = (runner + 1) % 3;
    second.await_available(survivor, "orders");
    let uri = remote_uri(main.amqp(2));
    until("the upstream is edited", || {
        second.api(survivor).put(UPSTREAM, &json!({"value": {"uri": uri}})).status < 300
    });
    take_all(&mut second.channel(survivor), 20..40);
}

#[test]
fn guide_moves_an_application_under_load() {
    let (old, _, mut client) = site("old");
    let (mut new, api, _) = site("new");
    client.declare_queue(1, "orders", DURABLE, &table! {}).unwrap();
    let mut guide = guide(&api);
    guide.set("OLD_API", format!("http://guest:guest@{}", old.http));
    guide.set("OLD_URI", remote_uri(old.amqp));
    guide.run("Copy the definitions");
    guide.run("Federate the queues");
    await_link(&api, is_running);
    let load =
        WorkloadSpec { rate: 500, ..WorkloadSpec::new("orders", &[old.amqp], &[new.amqp]) }.start();
    until("messages follow the consumer", || load.received() > 100);
    new.kill_and_restart();
    load.await_more_confirms(100);
    let report = load.finish(DEFAULT_TIMEOUT);
    assert!(report.missing.is_empty(), "{report}");

    // The link may still have to move copies of what it delivered before the kill.
    let mut consumer = channel(new.amqp).unwrap();
    consumer.consume_with(1, "orders", "", e2e::client::basic::NO_ACK, &table! {}).unwrap();
    guide.run("Wait until RabbitMQ is empty");
    guide.run("Remove the links");
    until("the link unsubscribes", || client.inspect_queue(1, "orders").unwrap().consumers == 0);
    assert_eq!(api.get_json("federation-links"), json!([]));
}

#[test]
fn queue_link_waits_for_a_consumer_and_for_room() {
    let (old, _, mut upstream) = site("old");
    let (_new, api, mut client) = site("new");
    upstream.declare_queue(1, "events", DURABLE, &table! {}).unwrap();
    put_upstream(&api, &remote_uri(old.amqp));
    follow(&api);
    client.qos(1, 1, false).unwrap();
    for kind in ["classic", "quorum"] {
        publish(old.amqp, ("", "events"), &Properties::persistent(), 0..20);
        let arguments = table! { "x-queue-type" => kind, "x-max-length" => 5_i64 };
        client.declare_queue(1, "events", DURABLE, &arguments).unwrap();
        await_link(&api, |it| is_running(it) && it["backlog"] == 20);
        assert_eq!(ready(&mut client, "events"), 0);
        client.consume(1, "events", kind).unwrap();
        let mut missing: BTreeSet<usize> = (0..20).collect();
        while !missing.is_empty() {
            let delivery = client.await_delivery(1).unwrap();
            missing.remove(&number(&delivery));
            client.ack(1, delivery.tag, false).unwrap();
        }
        client.cancel(1, kind).unwrap();
        until("the link pauses", || upstream.inspect_queue(1, "events").unwrap().consumers == 0);
        client.delete_queue(1, "events").unwrap();
    }
}

#[test]
fn sites_never_share_an_upstream_queue() {
    let (hub, ..) = site("hub");
    let [mut first, mut second, mut twin] = ["", "", "twin"].map(site);
    for (_, api, client) in [&mut first, &mut second] {
        subscribe(client);
        put_upstream(api, &remote_uri(hub.amqp));
        follow(api);
        await_link(api, is_running);
    }
    assert_success(&twin.1.put("cluster-name", &first.1.get_json("cluster-name")));
    subscribe(&mut twin.2);
    put_upstream(&twin.1, &remote_uri(hub.amqp));
    follow(&twin.1);
    await_link(&twin.1, |it| it["error"].as_str().is_some_and(|it| it.contains("its own name")));
    send(hub.amqp, 0..10);
    assert!(has_one_running(&first.0, "rabbitmq_federation_links"));
    take_exactly(&mut first.2, "orders", 0..10);
    take_exactly(&mut second.2, "orders", 0..10);

    // Nothing tells a site that is away from one that is gone.
    first.0.kill();
    send(hub.amqp, 10..20);
    await_link(&twin.1, |it| it["error"].as_str().is_some_and(|it| it.contains("take-over-queue")));
    let upstream = json!({"uri": remote_uri(hub.amqp), "take-over-queue": true});
    assert_success(&twin.1.put(UPSTREAM, &json!({ "value": upstream })));
    take_all(&mut twin.2, 10..20);
}

#[test]
fn backlog_is_forwarded_when_another_policy_takes_precedence() {
    let [(upstream, upstream_api, _), (_node, api, mut client)] = ["there", "here"].map(site);
    let port = free_port();
    let proxy = Proxy::start(port, upstream.amqp);
    subscribe(&mut client);
    put_upstream(&api, &format!("amqp://127.0.0.1:{port}/%2F"));
    follow(&api);
    await_link(&api, is_running);
    proxy.reject(true);
    proxy.reset();
    await_link(&api, |it| it["error"].is_string());
    send(upstream.amqp, 0..100);
    let other =
        json!({"pattern": "^events$", "priority": 1, "definition": {"alternate-exchange": "rest"}});
    assert_success(&api.put("policies/%2F/other", &other));
    proxy.reject(false);
    take_all(&mut client, 0..100);
    until_equal("the queue is deleted", &json!([]), || upstream_api.get_json("queues"));
}

#[test]
fn backlog_of_a_removed_link_waits_for_the_rights_of_its_owner() {
    let (node, api, mut client) = site("here");
    let set_tags = |tags: &str| {
        assert_success(&api.put("users/maker", &json!({"password": "secret", "tags": tags})));
    };
    let is_refused =
        |it: &Value| it["error"].as_str().is_some_and(|it| it.contains("user 'maker'"));
    subscribe(&mut client);
    set_tags("policymaker");
    let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_success(&api.put("permissions/%2F/maker", &all));
    let upstream = json!({"value": {"uri": "amqp://", "exchange": "origin"}});
    assert_success(&api.login("maker", "secret").put(UPSTREAM, &upstream));
    follow(&api);
    await_link(&api, is_running);
    set_tags("");
    await_link(&api, is_refused);
    publish(node.amqp, ("origin", "order.new"), &Properties::persistent(), 0..100);
    let lost_queues =
        |path: &str| api.delete(&format!("loss/{path}")).json()["queue_count"].clone();
    assert_eq!(lost_queues("policies/%2F/follow"), 0);
    assert_success(&api.delete("policies/%2F/follow"));
    let status = await_link(&api, |it| it["error"].to_string().contains("keeps its backlog"));
    assert!(is_refused(&status));
    assert_eq!(lost_queues(UPSTREAM), 1);
    assert_eq!(ready(&mut client, "orders"), 0);
    set_tags("policymaker");
    take_all(&mut client, 0..100);
}

#[test]
fn backlog_survives_an_outage_and_a_change_of_the_upstream() {
    let [(first, first_api, _), (second, ..), (mut node, api, mut client)] =
        ["twin", "twin", "here"].map(site);
    let port = free_port();
    let proxy = Proxy::start(port, first.amqp);
    subscribe(&mut client);
    assert_success(&first_api.put("users/link", &json!({"password": "hidden-word", "tags": ""})));
    let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_success(&first_api.put("permissions/%2F/link", &all));
    put_upstream(&api, &format!("amqp://link:hidden-word@127.0.0.1:{port}/%2F"));
    follow(&api);
    await_link(&api, is_running);

    proxy.reject(true);
    proxy.reset();
    let status = await_link(&api, |it| it["error"].is_string());
    send(first.amqp, 0..100);
    let doctor = until_ok_within(DEFAULT_TIMEOUT, || {
        let output = leveretctl(&api, &["doctor"]);
        if output.stdout.contains("events") { Ok(output.stdout) } else { Err(output) }
    });
    let metrics =
        Api::new(node.metrics).request_with_headers("GET", "/metrics", &[], None).unwrap().text();
    let shown = [status.to_string(), doctor.unwrap(), metrics, node.log()];
    assert!(shown.iter().all(|text| !text.contains("hidden-word")), "{shown:?}");

    put_upstream(&api, &remote_uri(second.amqp));
    node.kill_and_restart();
    proxy.reject(false);
    let mut client = channel(node.amqp).unwrap();
    take_all(&mut client, 0..100);
    until_equal("the old queue is deleted", &json!([]), || first_api.get_json("queues"));
    until("the new upstream is bound", || {
        Api::new(second.http).get("exchanges/%2F/events/bindings/source").json()[0].is_object()
    });
    send(second.amqp, 100..110);
    take_all(&mut client, 100..110);
}

#[test]
fn link_that_is_removed_during_an_outage_cleans_up() {
    let [(mut upstream, upstream_api, _), (_node, api, mut client)] = ["there", "here"].map(site);
    subscribe(&mut client);
    put_upstream(&api, &remote_uri(upstream.amqp));
    follow(&api);
    await_link(&api, is_running);
    upstream.kill();
    assert_success(&api.delete("policies/%2F/follow"));
    await_link(&api, |it| it["status"] == "shutdown");
    upstream.start();
    until_equal("the queue is deleted", &json!([]), || upstream_api.get_json("queues"));
    until_equal("the link is gone", &json!([]), || api.get_json("federation-links"));
    assert!(!upstream_api.get("exchanges").text().contains("federation: "));
}

#[test]
fn policymaker_cannot_reach_another_virtual_host_through_a_link() {
    let (_node, api, mut client) = site("here");
    subscribe(&mut client);
    assert_success(&api.put("vhosts/private", &json!({})));
    assert_success(&api.put("users/maker", &json!({"password": "secret", "tags": "policymaker"})));
    assert_success(
        &api.put("permissions/%2F/maker", &json!({"configure": ".*", "write": ".*", "read": ".*"})),
    );
    let maker = api.login("maker", "secret");
    assert_eq!(maker.put(UPSTREAM, &json!({"value": {"uri": "amqp:///private"}})).status, 400);
    let policy = json!({"pattern": "^events$", "definition": {"federation-upstream-set": "all"}});
    assert_success(&maker.put("policies/%2F/follow", &policy));
    put_upstream(&api, "amqp:///private");
    await_link(&api, |it| it["error"].as_str().is_some_and(|it| it.contains("did not set")));
    assert_eq!(maker.put("policies/%2F/follow", &policy).status, 400);
    assert_eq!(maker.delete(UPSTREAM).status, 401);
    assert_eq!(api.get_json("queues/private"), json!([]));
}

#[test]
fn static_shovel_of_rabbitmq_runs_with_its_declarations() {
    let (source, ..) = site("source");
    let etc = tempfile::tempdir().unwrap();
    let config = format!(
        r#"[{{rabbitmq_shovel, [{{shovels, [{{feed, [
            {{source, [{{protocol, amqp091}}, {{uris, ["{}"]}}, {{queue, <<>>}},
              {{declarations, [{{'exchange.declare', [{{exchange, <<"events">>}}, {{type, <<"topic">>}}, durable]}},
                'queue.declare',
                {{'queue.bind', [{{exchange, <<"events">>}}, {{queue, <<>>}}, {{routing_key, <<"order.*">>}}]}}]}}]}},
            {{destination, [{{protocol, amqp091}}, {{uris, ["amqp://"]}},
              {{declarations, [{{'queue.declare', [{{queue, <<"orders">>}}, durable]}}]}},
              {{publish_fields, [{{exchange, <<>>}}, {{routing_key, <<"orders">>}}]}}]}},
            {{ack_mode, on_confirm}}, {{reconnect_delay, 1}}]}}]}}]}}]."#,
        remote_uri(source.amqp)
    );
    std::fs::write(etc.path().join("advanced.config"), config).unwrap();
    let mut node =
        NodeBuilder::new().environment("LEVERET_CONFIG", etc.path().to_str().unwrap()).start();
    let api = Api::new(node.http);
    until_equal("the shovel runs", &json!("running"), || {
        api.get_json("shovels")[0]["state"].clone()
    });
    assert_eq!(api.get_json("shovels")[0]["type"], "static");
    assert!(has_one_running(&node, "rabbitmq_shovel_static"));
    node.kill();
    send(source.amqp, 0..10);
    node.start();
    take_exactly(&mut channel(node.amqp).unwrap(), "orders", 0..10);
}
