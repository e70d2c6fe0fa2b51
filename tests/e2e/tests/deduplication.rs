//! Message deduplication in quorum queues.

use e2e::client::Client;
use e2e::client::basic::MANDATORY;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::codec::Table;
use e2e::content::{Delivery, Properties};
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder};
use e2e::table;
use e2e::wait::{until, until_equal, until_some};
use serde_json::json;

const QUEUE: &str = "unique";

/// Adds the arguments of a quorum queue that remembers keys after their messages have left.
fn with_window(mut arguments: Table) -> Table {
    arguments.insert("x-queue-type", "quorum");
    arguments.insert("x-message-deduplication", true);
    arguments.insert("x-cache-size", 100);
    arguments
}

/// Starts a node with the queue `unique`. The client has confirms enabled.
fn start_node(arguments: &Table) -> (Node, Api, Client) {
    let node = NodeBuilder::new().start();
    let (api, mut client) = (Api::new(node.http), channel(node.amqp).unwrap());
    client.declare_queue(1, QUEUE, DURABLE, arguments).unwrap();
    client.confirm_select(1).unwrap();
    (node, api, client)
}

fn keyed(key: &str) -> Properties {
    let headers = Some(table! { "x-deduplication-header" => key });
    Properties { headers, ..Properties::persistent() }
}

/// Publishes a mandatory message and requires an ack.
#[track_caller]
fn publish(client: &mut Client, exchange: &str, properties: &Properties, body: &str) {
    client.publish_with(1, exchange, QUEUE, MANDATORY, properties, body.as_bytes()).unwrap();
    let confirm = client.await_event(1, |event| matches!(event.id, (60, 80 | 120))).unwrap();
    assert_eq!(confirm.id, (60, 80), "{body} was nacked");
}

/// Publishes `key`, which is also the body, until it is acked.
fn publish_with_retries(cluster: &Cluster, node: usize, key: &str) {
    until_some("the publish is acked", || {
        let mut client = channel(cluster.amqp(node)).ok()?;
        client.confirm_select(1).ok()?;
        client.publish_with(1, "", QUEUE, MANDATORY, &keyed(key), key.as_bytes()).ok()?;
        let is_acked = client.collect_confirms(1, 1).ok()?.acked() == [1];
        (is_acked && client.pending_methods(1).is_empty()).then_some(())
    });
}

fn drain(client: &mut Client) -> Vec<String> {
    client.drain_queue(1, QUEUE).unwrap().iter().map(Delivery::text).collect()
}

#[test]
fn duplicate_is_acked_and_not_returned() {
    let (_node, _, mut client) = start_node(&with_window(table! {}));
    for (key, body) in [("a", "first"), ("a", "duplicate"), ("b", "other")] {
        publish(&mut client, "", &keyed(key), body);
    }
    assert_eq!(drain(&mut client), ["first", "other"]);
    publish(&mut client, "", &keyed("a"), "duplicate of a consumed message");
    for _ in 0..2 {
        publish(&mut client, "", &Properties::persistent(), "no key");
    }
    assert_eq!(drain(&mut client), ["no key", "no key"]);
    assert!(!client.pending_methods(1).contains(&(60, 50)), "a duplicate was returned");
}

#[test]
fn policy_enables_and_disables_deduplication() {
    let (_node, api, mut client) = start_node(&quorum_arguments());
    let mut attempt = 0;
    let mut count_copies = || {
        attempt += 1;
        let properties = Properties::with_headers(table! { "id" => format!("key-{attempt}") });
        for _ in 0..2 {
            publish(&mut client, "", &properties, "copy");
        }
        drain(&mut client).len()
    };
    assert_eq!(count_copies(), 2);
    let definition = json!({ "message-deduplication": true, "deduplication-header": "id" });
    let policy = json!({ "pattern": QUEUE, "definition": definition });
    assert_eq!(api.put("policies/%2F/unique", &policy).status, 201);
    until_equal("the queue deduplicates", &1, &mut count_copies);
    assert_eq!(api.delete("policies/%2F/unique").status, 204);
    until_equal("the queue keeps duplicates", &2, count_copies);
}

#[test]
fn classic_queue_refuses_the_argument() {
    let node = NodeBuilder::new().start();
    let reason = "only quorum queues and streams deduplicate messages";
    let arguments = table! { "x-message-deduplication" => true };
    let mut client = channel(node.amqp).unwrap();
    let error = client.declare_queue(1, QUEUE, DURABLE, &arguments).unwrap_err();
    assert!(matches!(error.reply(), Some((406, text)) if text.contains(reason)), "{error:?}");
    let api = Api::new(node.http);
    let body = json!({ "durable": true, "arguments": { "x-message-deduplication": true } });
    let response = api.put("queues/%2F/unique", &body);
    assert!(response.status == 400 && response.reason().contains(reason), "{}", response.text());
    assert_eq!(api.get_json("queues"), json!([]));
}

#[test]
fn window_survives_a_failover_and_a_cluster_restart() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, QUEUE, DURABLE, &with_window(table! {})).unwrap();
    until("n0 leads the queue", || cluster.queue_info(0, QUEUE)["leader"] == "leveret@n0");
    publish_with_retries(&cluster, 1, "purged");
    assert_eq!(client.purge(1, QUEUE).unwrap(), 1);

    cluster.kill(0);
    for key in ["purged", "failover"] {
        publish_with_retries(&cluster, 2, key);
    }
    cluster.kill(1);
    cluster.kill(2);
    for node in 0..3 {
        cluster.spawn(node);
    }
    for key in ["purged", "failover", "restart"] {
        publish_with_retries(&cluster, 0, key);
    }
    assert_eq!(drain(&mut cluster.channel(0)), ["failover", "restart"]);
}

#[test]
fn dead_letter_returns_through_a_retry_queue() {
    let dead_letter_to = |queue: &str| {
        table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => queue }
    };
    let (_node, _, mut client) = start_node(&with_window(dead_letter_to("retry")));
    let mut arguments = dead_letter_to(QUEUE);
    arguments.insert("x-message-ttl", 1);
    client.declare_queue(1, "retry", DURABLE, &arguments).unwrap();
    publish(&mut client, "", &keyed("a"), "first");
    let tag = client.await_get_unacked(1, QUEUE).tag;
    client.reject(1, tag, false).unwrap();
    let message = client.await_get(1, QUEUE);
    assert_eq!((&*message.text(), message.properties.deaths().len()), ("first", 2));
    publish(&mut client, "", &keyed("a"), "duplicate");
    assert_eq!(client.get(1, QUEUE, true).unwrap(), None);
}

#[test]
fn message_that_is_moved_away_and_back_is_kept() {
    let (_node, api, mut client) = start_node(&with_window(table! {}));
    client.declare_queue(1, "parked", DURABLE, &table! {}).unwrap();
    publish(&mut client, "", &keyed("a"), "first");
    for (source, destination) in [(QUEUE, "parked"), ("parked", QUEUE)] {
        let response =
            api.post("moves/%2F", &json!({ "source": source, "destination": destination }));
        assert_eq!(response.status, 201, "{}", response.text());
        let path = format!("moves/%2F/{}", response.json()["id"].as_str().unwrap());
        until_equal("the move completes", &(json!("completed"), json!(1)), || {
            let status = api.get_json(&path);
            (status["state"].clone(), status["moved"].clone())
        });
    }
    publish(&mut client, "", &keyed("a"), "duplicate");
    assert_eq!(drain(&mut client), ["first"]);
}

#[test]
fn message_that_is_shovelled_back_is_kept() {
    let (node, api, mut client) = start_node(&with_window(table! {}));
    client.declare_queue(1, "parked", DURABLE, &table! {}).unwrap();
    client.bind(1, "parked", "amq.fanout", "", &table! {}).unwrap();
    client.bind(1, QUEUE, "amq.direct", QUEUE, &table! {}).unwrap();
    publish(&mut client, "", &keyed("a"), "first");
    assert_eq!(drain(&mut client), ["first"]);
    let remote = format!("amqp://{}", node.amqp);
    for (uri, key, target) in [
        ("amqp://", "dest-queue", QUEUE),
        ("amqp://", "dest-exchange", "amq.direct"),
        (remote.as_str(), "dest-queue", QUEUE),
    ] {
        publish(&mut client, "amq.fanout", &keyed("a"), key);
        let mut value = json!({
            "src-uri": "amqp://", "src-queue": "parked", "src-delete-after": 1, "dest-uri": uri,
        });
        value[key] = json!(target);
        let response = api.put("parameters/shovel/%2F/back", &json!({ "value": value }));
        assert_eq!(response.status, 201, "{}", response.text());
        until_equal("the shovel finishes", &json!([]), || api.get_json("shovels"));
        publish(&mut client, "", &keyed("a"), "duplicate");
        assert_eq!(drain(&mut client), [key]);
    }
}

#[test]
fn message_that_is_retried_through_a_delayed_exchange_is_kept() {
    let (_node, _api, mut client) = start_node(&with_window(table! {}));
    let arguments = table! { "x-delayed-type" => "fanout" };
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, &arguments).unwrap();
    client.bind(1, QUEUE, "later", "", &table! {}).unwrap();
    publish(&mut client, "", &keyed("a"), "first");
    assert_eq!(client.await_get(1, QUEUE).text(), "first");
    let mut headers = keyed("a").headers.unwrap();
    headers.insert("x-delay", 20);
    for _ in 0..2 {
        publish(&mut client, "later", &Properties::with_headers(headers.clone()), "retry");
        assert_eq!(client.await_get(1, QUEUE).text(), "retry");
    }
}

#[test]
fn repeated_publish_with_a_delay_is_dropped_although_the_original_was_consumed() {
    let (_node, api, mut client) = start_node(&with_window(table! {}));
    let arguments = table! { "x-delayed-type" => "fanout" };
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, &arguments).unwrap();
    client.bind(1, QUEUE, "later", "", &table! {}).unwrap();
    let expiring = table! { "x-dead-letter-exchange" => "later", "x-message-ttl" => 5000 };
    client.declare_queue(1, "wait", DURABLE, &expiring).unwrap();
    client.bind(1, "wait", "amq.fanout", "", &table! {}).unwrap();
    publish(&mut client, "amq.fanout", &keyed("a"), "reminder");
    for delay in [5000, 3000] {
        let mut headers = keyed("a").headers.unwrap();
        headers.insert("x-delay", delay);
        publish(&mut client, "later", &Properties::with_headers(headers), "reminder");
    }
    assert_eq!(client.await_get(1, QUEUE).text(), "reminder");
    let dropped = || api.get_json(&format!("queues/%2F/{QUEUE}"))["messages_deduplicated"].clone();
    until_equal("both copies are dropped", &json!(2), dropped);
}
