//! Dynamic shovels, within a cluster and between brokers.

mod exchanges;
mod migration;
mod streams;
mod unforwardable;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use e2e::client::Client;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::http::{Api, HttpResponse};
use e2e::node::{Node, NodeBuilder, free_port};
use e2e::table;
use e2e::wait::{DEFAULT_TIMEOUT, until, until_equal, until_ok_within};
use serde_json::{Value, json};

use crate::tls::{issue_certificate, self_sign};

/// The URI of the virtual host `/` in the shovel's own cluster.
const LOCAL: &str = "amqp://";
/// The parameter of the shovel `s`, which is the only shovel in most tests.
const PARAMETER: &str = "parameters/shovel/%2F/s";
/// How long to watch a stalled shovel when checking an upper bound.
const OBSERVATION: Duration = Duration::from_millis(500);

pub(crate) fn remote_uri(address: SocketAddr) -> String {
    format!("amqp://guest:guest@{address}/%2F")
}

/// Starts a node with the queues `source` and `destination`.
fn start_node(builder: NodeBuilder) -> (Node, Api, Client) {
    let node = builder.start();
    let (api, mut client) = (Api::new(node.http), channel(node.amqp).unwrap());
    declare(&mut client, "source");
    declare(&mut client, "destination");
    (node, api, client)
}

/// Removes the shovel `s`, `source` and `destination` from a node that several cases share.
fn clear(node: &Node) -> (Api, Client) {
    let api = Api::new(node.http);
    api.delete(PARAMETER);
    // A shovel that is still connected could declare its queues again.
    until_equal("the connections close", &json!([]), || api.get_json("connections"));
    for queue in ["source", "destination"] {
        api.delete(&format!("queues/%2F/{queue}"));
    }
    (api, channel(node.amqp).unwrap())
}

/// Leaves a shared node without the shovel `s`, and with empty queues `source` and `destination`.
fn reset(node: &Node) -> (Api, Client) {
    let (api, mut client) = clear(node);
    declare(&mut client, "source");
    declare(&mut client, "destination");
    (api, client)
}

fn declare(client: &mut Client, queue: &str) {
    client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
}

#[track_caller]
pub(crate) fn assert_success(response: &HttpResponse) {
    assert!(response.status < 300, "status {}: {}", response.status, response.text());
}

/// Returns a local shovel from `source` to `destination`, with `overrides` applied. A null value
/// removes its key.
fn definition(overrides: &Value) -> Value {
    let mut definition = json!({
        "src-uri": LOCAL, "src-queue": "source",
        "dest-uri": LOCAL, "dest-queue": "destination",
        "reconnect-delay": 1,
    });
    let keys = definition.as_object_mut().unwrap();
    keys.extend(overrides.as_object().unwrap().clone());
    keys.retain(|_, value| !value.is_null());
    definition
}

/// Creates or replaces the shovel `s`.
#[track_caller]
fn put_shovel(api: &Api, overrides: &Value) {
    assert_success(&api.put(PARAMETER, &json!({ "value": definition(overrides) })));
}

/// Deletes the shovel `s` and waits until it has unsubscribed from `source`.
fn delete_shovel(api: &Api, client: &mut Client) {
    assert_success(&api.delete(PARAMETER));
    until("the shovel unsubscribes", || client.inspect_queue(1, "source").unwrap().consumers == 0);
    until_equal("the shovel is not listed", &json!([]), || api.get_json("shovels"));
}

/// Waits until the status of the only shovel satisfies `predicate`, and returns it.
#[track_caller]
fn await_status(api: &Api, mut predicate: impl FnMut(&Value) -> bool) -> Value {
    let result = until_ok_within(DEFAULT_TIMEOUT, || {
        let status = api.get("shovels").json()[0].clone();
        if predicate(&status) { Ok(status) } else { Err(status) }
    });
    result.expect("timed out waiting for the shovel's status")
}

fn is_running(status: &Value) -> bool {
    status["state"] == "running"
}

fn reason(status: &Value) -> &str {
    status["reason"].as_str().unwrap_or_default()
}

fn is_blocked(status: &Value) -> bool {
    is_running(status) && status["blocked_status"] == "blocked" && !reason(status).is_empty()
}

fn is_terminated(status: &Value) -> bool {
    status["state"] == "terminated" && !reason(status).is_empty()
}

fn is_idle(status: &Value) -> bool {
    is_running(status) && status["pending"] == 0 && reason(status).is_empty()
}

/// Returns the index of the node that runs the shovel.
pub(crate) fn owner(status: &Value) -> usize {
    status["node"].as_str().unwrap().strip_prefix("leveret@n").unwrap().parse().unwrap()
}

/// Publishes each number as a message, and waits for the confirms.
pub(crate) fn publish(
    address: SocketAddr,
    route: (&str, &str),
    properties: &Properties,
    range: Range<usize>,
) {
    let mut client = channel(address).unwrap();
    client.confirm_select(1).unwrap();
    let count = range.len();
    for number in range {
        client.publish(1, route.0, route.1, properties, number.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, count).unwrap().acked().len(), count);
}

fn fill_source(address: SocketAddr, range: Range<usize>) {
    publish(address, ("", "source"), &Properties::persistent(), range);
}

pub(crate) fn ready(client: &mut Client, queue: &str) -> usize {
    client.inspect_queue(1, queue).unwrap().messages as usize
}

pub(crate) fn number(message: &Delivery) -> usize {
    // Unlike trimming, splitting does not scan the padding of a large message.
    message.text().split(' ').next().unwrap().parse().unwrap()
}

/// Takes the numbers in `range` from a queue, and checks that they arrive once and in order.
#[track_caller]
pub(crate) fn take_exactly(client: &mut Client, queue: &str, range: Range<usize>) -> Vec<Delivery> {
    until_equal("all messages arrive", &range.len(), || ready(client, queue));
    let messages = client.consume_ready(1, queue).unwrap();
    assert_eq!(messages.iter().map(number).collect::<Vec<_>>(), range.collect::<Vec<_>>());
    messages
}

/// Takes messages from `destination` until `count` distinct numbers have arrived, and returns
/// these in the order of their first arrival.
fn take_distinct(client: &mut Client, count: usize) -> Vec<usize> {
    let (mut seen, mut numbers) = (BTreeSet::new(), Vec::new());
    while numbers.len() < count {
        let next = number(&client.await_get(1, "destination"));
        if seen.insert(next) {
            numbers.push(next);
        }
    }
    numbers
}

/// Checks that the numbers below `count` reach `destination` in order, ignoring duplicates.
#[track_caller]
fn assert_first_arrivals(client: &mut Client, count: usize) {
    assert_eq!(take_distinct(client, count), (0..count).collect::<Vec<_>>());
}

fn sample_properties() -> Properties {
    Properties {
        content_type: Some("text/plain".into()),
        content_encoding: Some("identity".into()),
        headers: Some(table! { "trace" => table! { "hops" => vec![1_i64, 2] } }),
        delivery_mode: Some(2),
        priority: Some(3),
        correlation_id: Some("correlation".into()),
        reply_to: Some("replies".into()),
        expiration: Some("3600000".into()),
        message_id: Some("id".into()),
        timestamp: Some(1_700_000_000),
        kind: Some("order".into()),
        user_id: Some("guest".into()),
        app_id: Some("shop".into()),
        cluster_id: None,
    }
}

#[track_caller]
fn assert_unchanged(messages: &[Delivery], route: (&str, &str)) {
    for message in messages {
        assert_eq!((&*message.exchange, &*message.routing_key), route);
        assert_eq!(message.properties, sample_properties());
    }
}

#[test]
fn shovels_follow_their_definitions() {
    let node = NodeBuilder::new().start();
    e2e::scenarios!(
        exchange_shovel_filters_by_key_and_adds_forward_headers(&node),
        local_shovel_keeps_order_and_properties(&node),
        delete_after_forwards_exactly_the_requested_messages(&node),
        deleted_destination_is_declared_again(&node),
        exported_shovel_runs_after_an_import(&node),
        policymaker_cannot_log_in_as_guest_over_loopback(&node),
    );
}

fn local_shovel_keeps_order_and_properties(node: &Node) {
    let (api, mut client) = reset(node);
    assert_success(&api.put("vhosts/other", &json!({})));
    let permissions = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    assert_success(&api.put("permissions/other/guest", &permissions));
    client.bind(1, "source", "amq.direct", "key", &table! {}).unwrap();
    let (original, rewritten) = (("amq.direct", "key"), ("", "destination"));
    for (overrides, vhost, route) in [
        (json!({ "src-prefetch-count": 7 }), "/", rewritten),
        (json!({ "dest-keep-route": true }), "/", original),
        (json!({ "dest-uri": "amqp:///other" }), "other", rewritten),
    ] {
        publish(node.amqp, original, &sample_properties(), 0..50);
        put_shovel(&api, &overrides);
        publish(node.amqp, original, &sample_properties(), 50..100);
        let status = await_status(&api, |status| is_idle(status) && status["forwarded"] == 100);
        assert_eq!(status["src_queue"], "source");
        assert_eq!(status["dest_queue"], "destination");
        let mut receiver = ConnectOptions::new(node.amqp).vhost(vhost).connect().unwrap();
        receiver.open_channel(1).unwrap();
        assert_unchanged(&take_exactly(&mut receiver, "destination", 0..100), route);
        delete_shovel(&api, &mut client);
        assert_eq!(ready(&mut client, "source"), 0, "{overrides}");
    }
}

fn exchange_shovel_filters_by_key_and_adds_forward_headers(node: &Node) {
    let (api, mut client) = reset(node);
    client.bind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
    let overrides = json!({
        "src-queue": null, "src-exchange": "amq.topic", "src-exchange-key": "orders.*",
        "dest-queue": null, "dest-exchange": "amq.fanout",
        "dest-add-forward-headers": true, "dest-add-timestamp-header": true,
    });
    put_shovel(&api, &overrides);
    await_status(&api, is_running);
    publish(node.amqp, ("amq.topic", "invoices.eu"), &sample_properties(), 9..10);
    publish(node.amqp, ("amq.topic", "orders.eu"), &sample_properties(), 0..3);
    for message in take_exactly(&mut client, "destination", 0..3) {
        assert_eq!((&*message.exchange, &*message.routing_key), ("amq.fanout", "orders.eu"));
        let header = |name: &str| message.properties.header(name).expect(name);
        assert_eq!(Some(header("trace")), sample_properties().header("trace"));
        assert!(header("x-shovelled-timestamp").as_i64().unwrap() > 1_700_000_000);
        let hops = header("x-shovelled").as_array().unwrap();
        assert_eq!(hops.len(), 1);
        for (key, expected) in
            [("shovel-name", "s"), ("shovel-vhost", "/"), ("shovel-type", "dynamic")]
        {
            assert_eq!(hops[0].as_table().unwrap().get(key).unwrap().as_str(), Some(expected));
        }
    }
    assert_success(&api.delete(PARAMETER));
    until_equal("the shovel's queue is deleted", &2, || {
        api.get_json("queues").as_array().unwrap().len()
    });
}

#[test]
fn shovels_connect_to_another_broker() {
    let (near, far) = (NodeBuilder::new().start(), NodeBuilder::new().start());
    e2e::scenarios!(
        remote_shovels_push_and_pull(&near, &far),
        remote_ends_are_listed_limited_and_closed(&near, &far),
    );
}

fn remote_shovels_push_and_pull(near: &Node, far: &Node) {
    let (api, mut client) = reset(near);
    let uri = remote_uri(far.amqp);
    publish(near.amqp, ("", "source"), &sample_properties(), 0..200);
    put_shovel(&api, &json!({ "dest-uri": uri, "dest-queue": "relay" }));
    await_status(&api, |status| is_idle(status) && status["forwarded"] == 200);
    let mut far_client = channel(far.amqp).unwrap();
    assert_eq!(ready(&mut far_client, "relay"), 200);

    put_shovel(&api, &json!({ "src-uri": uri, "src-queue": "relay", "src-prefetch-count": 30 }));
    assert_unchanged(&take_exactly(&mut client, "destination", 0..200), ("", "destination"));
    until_equal("the remote messages are acknowledged", &json!(0), || {
        Api::new(far.http).get_json("queues/%2F/relay")["messages"].take()
    });
    assert_eq!(ready(&mut client, "source"), 0);
}

fn remote_ends_are_listed_limited_and_closed(near: &Node, far: &Node) {
    let (api, _client) = reset(near);
    let (_, mut far_client) = reset(far);
    let uri = remote_uri(far.amqp);
    put_shovel(&api, &json!({ "src-uri": uri, "dest-uri": uri, "reconnect-delay": 0.1 }));
    await_status(&api, is_idle);
    until_equal("both ends are listed", &Some(2), || {
        api.get_json("connections/username/shovel").as_array().map(Vec::len)
    });
    assert_success(&api.put("vhost-limits/%2F/max-connections", &json!({ "value": 0 })));
    assert_success(&api.delete("connections/username/shovel"));
    await_status(&api, |status| reason(status).contains("connection limit (0)"));
    fill_source(far.amqp, 0..5);
    assert_eq!(ready(&mut far_client, "source"), 5);
    assert_success(&api.delete("vhost-limits/%2F/max-connections"));
    take_exactly(&mut far_client, "destination", 0..5);
}

#[test]
fn tls_shovel_verifies_the_server() {
    let scratch = tempfile::tempdir().unwrap();
    for name in ["ca", "untrusted"] {
        self_sign(scratch.path(), name, name);
    }
    issue_certificate(scratch.path(), "server", "localhost");
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let address = format!("127.0.0.1:{}", free_port());
    let builder = NodeBuilder::new()
        .set("listeners.amqps", address.as_str())
        .set("tls.certificate", path("server.pem"))
        .set("tls.key", path("server.key"));
    let (node, api, mut client) = start_node(builder);
    let uri = |ca: &str| format!("amqps://guest:guest@{address}/%2F?cacertfile={}", path(ca));
    fill_source(node.amqp, 0..10);

    put_shovel(&api, &json!({ "dest-uri": uri("untrusted.pem") }));
    let status = await_status(&api, is_terminated);
    assert!(reason(&status).contains("certificate"), "{status}");
    assert_eq!(ready(&mut client, "source"), 10);

    put_shovel(&api, &json!({ "src-uri": uri("ca.pem"), "dest-uri": uri("ca.pem") }));
    take_exactly(&mut client, "destination", 0..10);
}

fn deleted_destination_is_declared_again(node: &Node) {
    let (api, mut client) = reset(node);
    for uri in [LOCAL.to_owned(), remote_uri(node.amqp)] {
        put_shovel(&api, &json!({ "dest-uri": uri, "reconnect-delay": 0.1 }));
        await_status(&api, is_running);
        client.delete_queue(1, "destination").unwrap();
        fill_source(node.amqp, 0..1);
        await_status(&api, |status| is_idle(status) && status["forwarded"] == 1);
        take_exactly(&mut client, "destination", 0..1);
        delete_shovel(&api, &mut client);
    }
}

#[test]
fn blocked_shovels_lose_nothing() {
    let node = NodeBuilder::new().start();
    e2e::scenarios!(
        deleted_predeclared_destination_blocks_the_shovel_and_loses_nothing(&node),
        alarm_blocks_the_shovel_from_its_first_message(&node),
        shovel_stops_while_its_creator_lacks_a_permission(&node),
        stalled_shovel_holds_a_bounded_number_of_large_messages(&node),
        full_destination_is_retried_with_backoff(&node),
    );
    waiting_source_does_not_expire(&node);
}

fn deleted_predeclared_destination_blocks_the_shovel_and_loses_nothing(node: &Node) {
    let (api, mut client) = reset(node);
    for uri in [LOCAL.to_owned(), remote_uri(node.amqp)] {
        put_shovel(&api, &json!({ "dest-uri": uri, "dest-predeclared": true }));
        await_status(&api, is_running);
        client.delete_queue(1, "destination").unwrap();
        // With one message in flight, none can overtake another when the queue reappears.
        fill_source(node.amqp, 0..1);
        await_status(&api, is_blocked);
        fill_source(node.amqp, 1..20);
        assert_eq!(await_status(&api, is_blocked)["forwarded"], 0, "{uri}");
        declare(&mut client, "destination");
        take_exactly(&mut client, "destination", 0..20);
        await_status(&api, is_idle);
        delete_shovel(&api, &mut client);
    }
}

fn alarm_blocks_the_shovel_from_its_first_message(node: &Node) {
    let (api, mut client) = reset(node);
    let set_limit = |limit: &str, status: u16| {
        let set = leveretctl(&api, &["set_disk_free_limit", limit]);
        assert_eq!(set.code, 0, "{set:?}");
        until("the alarm changes", || api.get("health/checks/local-alarms").status == status);
    };
    for uri in [LOCAL.to_owned(), remote_uri(node.amqp)] {
        fill_source(node.amqp, 0..5);
        set_limit("900TiB", 503);
        put_shovel(&api, &json!({ "dest-uri": uri }));
        await_status(&api, |status| {
            reason(status).contains("low on disk") && status["pending"] != 0
        });
        assert_eq!(ready(&mut client, "destination"), 0, "{uri}");
        set_limit("0", 200);
        take_exactly(&mut client, "destination", 0..5);
        await_status(&api, is_idle);
        delete_shovel(&api, &mut client);
    }
}

fn full_destination_is_retried_with_backoff(node: &Node) {
    const COUNT: usize = 20;
    let (api, mut client) = reset(node);
    // Every attempt through the exchange leaves a copy in `attempts`.
    declare(&mut client, "attempts");
    for queue in ["destination", "attempts"] {
        client.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
    }
    let limit = json!({ "max-length": 1, "overflow": "reject-publish" });
    let policy = json!({ "pattern": "^destination$", "definition": limit });
    let through_exchange =
        |uri: &str| json!({ "dest-uri": uri, "dest-queue": null, "dest-exchange": "amq.fanout" });
    for (overrides, min_attempts) in [
        (json!({}), 0),
        (through_exchange(LOCAL), 3),
        (through_exchange(&remote_uri(node.amqp)), 3),
    ] {
        assert_success(&api.put("policies/%2F/limit", &policy));
        fill_source(node.amqp, 0..COUNT);
        let created = Instant::now();
        put_shovel(&api, &overrides);
        await_status(&api, is_blocked);
        let blocked = Instant::now();
        until("the shovel retries", || {
            let attempts = ready(&mut client, "attempts");
            // One attempt per message, then at most one per 50 ms.
            let allowed = COUNT + created.elapsed().as_millis() as usize / 50;
            assert!(attempts <= allowed, "{attempts} attempts with {overrides}");
            attempts >= min_attempts && blocked.elapsed() >= OBSERVATION
        });
        assert_success(&api.delete("policies/%2F/limit"));
        take_exactly(&mut client, "destination", 0..COUNT);
        await_status(&api, is_idle);
        delete_shovel(&api, &mut client);
        client.purge(1, "attempts").unwrap();
    }
}

#[test]
fn unreachable_remote_destination_is_reconnected() {
    let (near, api, mut client) = start_node(NodeBuilder::new());
    let mut far = NodeBuilder::new().prepare();
    fill_source(near.amqp, 0..10);
    put_shovel(&api, &json!({ "dest-uri": remote_uri(far.amqp) }));
    let status = await_status(&api, is_terminated);
    assert!(reason(&status).contains(&far.amqp.to_string()), "{status}");
    assert_eq!(ready(&mut client, "source"), 10, "the source must not be subscribed yet");
    far.start();
    await_status(&api, |status| is_idle(status) && status["forwarded"] == 10);

    far.kill();
    fill_source(near.amqp, 10..20);
    await_status(&api, is_terminated);
    far.start();
    assert_first_arrivals(&mut channel(far.amqp).unwrap(), 20);
    await_status(&api, is_idle);
}

/// Creates a shovel whose queues do not exist yet, and returns the node that runs it.
fn put_predeclared_shovel(cluster: &Cluster, mut overrides: Value) -> usize {
    overrides["src-predeclared"] = json!(true);
    overrides["dest-predeclared"] = json!(true);
    // Shovels are refused until the nodes have announced that they support them.
    let body = json!({ "value": definition(&overrides) });
    until_ok_within(DEFAULT_TIMEOUT, || {
        let response = cluster.api(0).put(PARAMETER, &body);
        if response.status < 300 { Ok(()) } else { Err(response.text()) }
    })
    .unwrap();
    owner(&await_status(&cluster.api(0), is_terminated))
}

#[test]
fn local_destination_on_a_stopped_node_loses_nothing() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let owner = put_predeclared_shovel(&cluster, json!({}));
    let (api, host) = (cluster.api(owner), (owner + 1) % 3);
    declare(&mut cluster.channel(host), "destination");
    declare(&mut cluster.channel(owner), "source");
    await_status(&api, is_running);

    cluster.kill(host);
    cluster.await_down(owner, host);
    fill_source(cluster.amqp(owner), 0..1);
    await_status(&api, |status| is_blocked(status) || is_terminated(status));
    fill_source(cluster.amqp(owner), 1..20);
    cluster.start(host);
    assert_first_arrivals(&mut cluster.channel(host), 20);
    await_status(&api, is_idle);
}

fn stalled_shovel_holds_a_bounded_number_of_large_messages(node: &Node) {
    const COUNT: usize = 24;
    /// 16 MiB, plus one message.
    const MAX_PENDING: u64 = 17;
    let (api, mut client) = reset(node);
    let padding = " ".repeat(1 << 20);
    for uri in [LOCAL.to_owned(), remote_uri(node.amqp)] {
        for number in 0..COUNT {
            client.publish_to_queue(1, "source", format!("{number}{padding}")).unwrap();
        }
        until_equal("the source is filled", &COUNT, || ready(&mut client, "source"));
        put_shovel(
            &api,
            &json!({ "src-uri": uri, "dest-queue": null, "dest-exchange": "amq.fanout" }),
        );
        await_status(&api, is_blocked);
        let blocked = Instant::now();
        await_status(&api, |status| {
            let pending = status["pending"].as_u64().unwrap();
            assert!((1..=MAX_PENDING).contains(&pending), "{status}");
            blocked.elapsed() >= OBSERVATION
        });
        client.bind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
        let mut numbers = take_distinct(&mut client, COUNT);
        numbers.sort_unstable();
        assert_eq!(numbers, (0..COUNT).collect::<Vec<_>>(), "{uri}");
        await_status(&api, is_idle);
        delete_shovel(&api, &mut client);
        client.unbind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
        client.purge(1, "destination").unwrap();
    }
}

fn delete_after_forwards_exactly_the_requested_messages(node: &Node) {
    let (api, mut client) = reset(node);
    fill_source(node.amqp, 0..10);
    for (uri, delete_after, range) in [
        (LOCAL.to_owned(), json!(3), 0..3),
        (remote_uri(node.amqp), json!(2), 3..5),
        (LOCAL.to_owned(), json!("queue-length"), 5..10),
        (LOCAL.to_owned(), json!("queue-length"), 10..10),
    ] {
        put_shovel(&api, &json!({ "src-uri": uri, "src-delete-after": delete_after }));
        until("the shovel deletes itself", || api.get(PARAMETER).status == 404);
        until_equal("the shovel is not listed", &json!([]), || api.get_json("shovels"));
        until_equal("the rest stays", &(10 - range.end), || ready(&mut client, "source"));
        take_exactly(&mut client, "destination", range);
    }
}

#[test]
fn another_node_takes_over_when_the_owner_is_killed() {
    // The source must requeue the dead node's messages before the takeover, to keep their order.
    let mut cluster =
        ClusterBuilder::new().set("quorum_queue.consumer_disconnected_timeout", "2s").start();
    let overrides =
        json!({ "src-prefetch-count": 20, "dest-queue": null, "dest-exchange": "amq.fanout" });
    let victim = put_predeclared_shovel(&cluster, overrides);
    let survivor = (victim + 1) % 3;
    let (api, mut client) = (cluster.api(survivor), cluster.channel(survivor));
    client.declare_queue(1, "source", DURABLE, &quorum_arguments()).unwrap();
    client.declare_queue(1, "destination", DURABLE, &quorum_arguments()).unwrap();
    // Changing the binding through the owner makes it effective there at once.
    let mut owner_client = cluster.channel(victim);
    until("the owner knows the queue", || {
        cluster.api(victim).get("queues/%2F/destination").status == 200
    });
    owner_client.bind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
    fill_source(cluster.amqp(survivor), 0..50);
    await_status(&api, |status| is_idle(status) && status["forwarded"] == 50);

    // The owner dies with unacknowledged messages, and more wait in the source.
    owner_client.unbind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
    fill_source(cluster.amqp(survivor), 50..100);
    await_status(&api, is_blocked);
    cluster.kill(victim);
    until("the binding is restored", || {
        cluster.channel(survivor).bind(1, "destination", "amq.fanout", "", &table! {}).is_ok()
    });
    let status = await_status(&api, is_running);
    assert_ne!(owner(&status), victim);
    assert_first_arrivals(&mut client, 100);
    await_status(&api, is_idle);
    assert_eq!(client.inspect_queue(1, "source").unwrap().consumers, 1);
}

#[test]
fn shovel_survives_a_restart_with_its_pending_messages() {
    let (mut node, api, _) = start_node(NodeBuilder::new());
    fill_source(node.amqp, 0..1);
    put_shovel(&api, &json!({ "dest-queue": null, "dest-exchange": "amq.fanout" }));
    await_status(&api, is_blocked);
    node.restart();
    await_status(&api, is_blocked);
    fill_source(node.amqp, 1..20);
    let mut client = channel(node.amqp).unwrap();
    client.bind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
    take_exactly(&mut client, "destination", 0..20);
}

fn shovel_stops_while_its_creator_lacks_a_permission(node: &Node) {
    let (api, mut client) = reset(node);
    let user = json!({ "password": "secret", "tags": "policymaker" });
    assert_success(&api.put("users/alice", &user));
    let grant = |write: &str, read: &str| {
        let permissions = json!({ "configure": ".*", "write": write, "read": read });
        assert_success(&api.put("permissions/%2F/alice", &permissions));
    };
    grant(".*", ".*");
    put_shovel(&api.login("alice", "secret"), &json!({}));
    for (write, read) in [(".*", "^$"), ("^$", ".*")] {
        await_status(&api, is_idle);
        grant(write, read);
        if read == "^$" {
            await_status(&api, is_terminated);
        }
        fill_source(node.amqp, 0..5);
        await_status(&api, |status| is_terminated(status) && reason(status).contains("alice"));
        assert_eq!(ready(&mut client, "destination"), 0, "write {write}, read {read}");
        grant(".*", ".*");
        take_exactly(&mut client, "destination", 0..5);
    }
}

#[test]
fn suspended_node_leaves_its_shovels_to_other_nodes() {
    let mut cluster = ClusterBuilder::new().set("shovels.suspended", "true").start();
    let api = cluster.api(0);
    put_shovel(&api, &json!({}));
    await_status(&api, |status| reason(status).contains("suspended on leveret@n0, leveret@n1"));
    assert!(leveretctl(&api, &["doctor"]).stdout.contains("Shovels are suspended"));

    cluster.node(1).set("shovels.suspended", "false");
    cluster.node(1).restart();
    assert_eq!(owner(&await_status(&api, is_running)), 1);
    assert_success(&api.delete(PARAMETER));
    until_equal("the connections close", &json!([]), || api.get_json("connections"));
}

#[test]
fn passwords_appear_in_neither_status_nor_logs() {
    const PASSWORD: &str = "correct-horse-battery";
    let (mut node, api, mut client) = start_node(NodeBuilder::new().set("log.level", "debug"));
    assert_success(&api.put("users/alice", &json!({ "password": PASSWORD, "tags": "" })));
    let permissions = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    assert_success(&api.put("permissions/%2F/alice", &permissions));
    let uri = |suffix: &str, host: &str| format!("amqp://alice:{PASSWORD}{suffix}@{host}/%2F");
    let address = node.amqp.to_string();
    let mut outputs = Vec::new();

    let invalid = definition(&json!({ "dest-uri": uri("", "127.0.0.1:port") }));
    let response = api.put(PARAMETER, &json!({ "value": invalid }));
    assert_eq!(response.status, 400);
    outputs.push(response.text());

    fill_source(node.amqp, 0..1);
    for (suffix, state) in [("-wrong", "terminated"), ("", "running")] {
        let overrides = json!({
            "src-uri": uri("", ""), "dest-uri": uri(suffix, &address),
            "dest-add-forward-headers": true,
        });
        put_shovel(&api, &overrides);
        outputs.push(await_status(&api, |status| status["state"] == state).to_string());
        outputs.push(api.get_json("shovels/vhost/%2F/s").to_string());
        let output = leveretctl(&api, &["shovel_status"]);
        assert!(output.stdout.contains(state), "{output:?}");
        outputs.push(output.stdout);
    }
    outputs.push(format!("{:?}", client.await_get(1, "destination").properties));
    delete_shovel(&api, &mut client);
    node.stop();
    outputs.push(node.log());
    for line in outputs.iter().flat_map(|output| output.lines()) {
        assert!(!line.contains(PASSWORD), "{line}");
    }
}

fn exported_shovel_runs_after_an_import(node: &Node) {
    let (api, mut client) = reset(node);
    assert_success(&api.put("users/alice", &json!({ "password": "a", "tags": "policymaker" })));
    let permissions = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    assert_success(&api.put("permissions/%2F/alice", &permissions));
    let overrides = json!({ "ack-mode": "on-publish" });
    put_shovel(&api.login("alice", "a"), &overrides);
    let exported = api.get_json("definitions");
    let parameter = json!({
        "component": "shovel", "vhost": "/", "name": "s", "value": definition(&overrides),
        "owner": "alice",
    });
    assert_eq!(exported["parameters"], json!([parameter]));
    await_status(&api, is_running);
    delete_shovel(&api, &mut client);
    fill_source(node.amqp, 0..5);

    assert_success(&api.post("definitions", &exported));
    take_exactly(&mut client, "destination", 0..5);
    assert_eq!(api.get_json("definitions")["parameters"], exported["parameters"]);
}

fn waiting_source_does_not_expire(node: &Node) {
    let (api, mut client) = reset(node);
    for (queue, uri) in [("local", LOCAL.to_owned()), ("remote", remote_uri(node.amqp))] {
        client.declare_queue(1, queue, DURABLE, &table! { "x-expires" => 3000 }).unwrap();
        let source = json!({"src-uri": uri, "src-queue": queue, "dest-predeclared": true,
            "dest-queue": "missing"});
        let value = json!({ "value": definition(&source) });
        assert_success(&api.put(&format!("parameters/shovel/%2F/{queue}"), &value));
    }
    client.declare_queue(1, "unused", DURABLE, &table! { "x-expires" => 4000 }).unwrap();
    until("an unused queue expires", || api.get("queues/%2F/unused").status == 404);
    for queue in ["local", "remote"] {
        assert_eq!(api.get(&format!("queues/%2F/{queue}")).status, 200, "{queue}");
    }
}

fn policymaker_cannot_log_in_as_guest_over_loopback(node: &Node) {
    let (api, _client) = reset(node);
    assert_success(&api.put("users/maker", &json!({"password": "secret", "tags": "policymaker"})));
    let permissions = json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_success(&api.put("permissions/%2F/maker", &permissions));
    put_shovel(&api.login("maker", "secret"), &json!({"src-uri": remote_uri(node.amqp)}));
    await_status(&api, |status| reason(status).contains("loopback"));
}
