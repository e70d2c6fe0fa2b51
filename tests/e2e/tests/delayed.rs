//! The `x-delayed-message` exchange.

use std::time::{Duration, Instant};

use e2e::client::basic::{MANDATORY, NO_ACK};
use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientResult, assert_channel_error};
use e2e::cluster::{Cluster, ClusterBuilder, channel};
use e2e::codec::{Table, Value};
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder};
use e2e::table;
use e2e::wait::{until, until_equal, until_some};
use serde_json::json;

const DELAY_QUEUE: &str = "amq.delayed.later";
const EXCHANGE_PATH: &str = "exchanges/%2F/later";
const PENDING_PATH: &str = "exchanges/%2F/later/delayed";
/// A delay that outlasts every test.
const HOUR: i32 = 3_600_000;

fn declare(client: &mut Client, arguments: &Table) -> ClientResult<()> {
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, arguments)
}

/// Declares the direct delayed exchange `later` and enables confirms.
fn declare_direct(client: &mut Client, mut arguments: Table) {
    arguments.insert("x-delayed-type", "direct");
    declare(client, &arguments).unwrap();
    client.confirm_select(1).unwrap();
}

/// Declares a queue and binds it to `later` with the key `key`.
fn bind_queue(client: &mut Client, queue: &str, arguments: &Table) {
    client.declare_queue(1, queue, DURABLE, arguments).unwrap();
    client.bind(1, queue, "later", "key", &table! {}).unwrap();
}

/// Declares the exchange `later` and the queue `target`, replacing those of an earlier case.
fn reset(node: &Node, arguments: Table) -> (Api, Client) {
    let (api, mut client) = (Api::new(node.http), channel(node.amqp).unwrap());
    for path in [EXCHANGE_PATH, "queues/%2F/target"] {
        api.delete(path);
    }
    declare_direct(&mut client, arguments);
    bind_queue(&mut client, "target", &table! {});
    (api, client)
}

/// Starts three nodes. `n0` leads the delay queue and `n2` hosts `target`. The client uses `n2`.
fn start_cluster() -> (Cluster, Client) {
    let cluster = ClusterBuilder::new().start();
    declare_direct(&mut cluster.channel(0), table! {});
    until("n2 has the exchange", || cluster.api(2).get(EXCHANGE_PATH).status == 200);
    until("n0 leads the delay queue", || {
        cluster.queue_info(0, DELAY_QUEUE)["leader"] == "leveret@n0"
    });
    let mut client = cluster.channel(2);
    bind_queue(&mut client, "target", &table! {});
    client.confirm_select(1).unwrap();
    (cluster, client)
}

fn persistent(headers: Table) -> Properties {
    Properties { headers: Some(headers), ..Properties::persistent() }
}

fn delay(milliseconds: i32) -> Properties {
    persistent(table! { "x-delay" => milliseconds })
}

/// Waits for the confirm of the only unconfirmed publish, and returns whether it is an ack.
fn is_acked(client: &mut Client) -> bool {
    client.await_event(1, |event| matches!(event.id, (60, 80 | 120))).unwrap().id == (60, 80)
}

#[track_caller]
fn publish(client: &mut Client, properties: &Properties, body: &str) {
    client.publish(1, "later", "key", properties, body).unwrap();
    assert!(is_acked(client), "{body} was nacked");
}

fn await_counts(api: &Api, delayed: u64, due: u64) {
    until_equal("the exchange reports its messages", &(Some(delayed), Some(due)), || {
        let exchange = api.get(EXCHANGE_PATH).json();
        (exchange["messages_delayed"].as_u64(), exchange["messages_due"].as_u64())
    });
}

fn delay_header(message: &Delivery) -> Option<i64> {
    message.properties.header("x-delay").and_then(Value::as_i64)
}

#[test]
fn messages_are_routed_when_due() {
    let node = NodeBuilder::new().start();
    e2e::scenarios!(
        declaration_requires_a_valid_inner_type(&node),
        messages_arrive_in_due_order_with_a_negated_header(&node),
        mandatory_returns_only_messages_without_a_delay(&node),
        expiration_starts_when_the_message_is_due(&node),
        unroutable_due_message_goes_to_the_alternate_exchange(&node),
        exchange_bindings_alternate_exchanges_and_dead_letters_are_delayed(&node),
    );
}

fn declaration_requires_a_valid_inner_type(node: &Node) {
    let unknown = "'x-delayed-type' must be an existing exchange type";
    for (arguments, reason) in [
        (table! {}, unknown),
        (table! { "x-delayed-type" => "unheard-of" }, unknown),
        (
            table! { "x-delayed-type" => "x-delayed-message" },
            "'x-delayed-message' can't be used for 'x-delayed-type'",
        ),
    ] {
        let result = declare(&mut channel(node.amqp).unwrap(), &arguments);
        let text = format!("PRECONDITION_FAILED - Invalid argument, {reason}");
        assert_channel_error(result, 406, &text);
    }
    assert_eq!(Api::new(node.http).get_json("queues"), json!([]));
}

fn messages_arrive_in_due_order_with_a_negated_header(node: &Node) {
    let (_, mut client) = reset(node, table! {});
    client.consume_with(1, "target", "", NO_ACK, &table! {}).unwrap();
    let sent = Instant::now();
    for header in [Value::from("1200"), Value::F64(600.0), Value::I32(0)] {
        client.publish(1, "later", "key", &persistent(table! { "x-delay" => header }), "").unwrap();
    }
    assert_eq!(client.collect_confirms(1, 3).unwrap().acked(), [1, 2, 3]);
    assert_eq!(delay_header(&client.await_delivery(1).unwrap()), Some(0));
    for milliseconds in [600, 1200] {
        let message = client.await_delivery(1).unwrap();
        assert!(sent.elapsed() >= Duration::from_millis(milliseconds), "{message:?} is early");
        let negated = match message.properties.header("x-delay").unwrap() {
            Value::F64(number) => *number as i64,
            Value::Str(text) => text.parse().unwrap(),
            integer => integer.as_i64().unwrap(),
        };
        assert_eq!(negated, -(milliseconds as i64));
        assert_eq!((&*message.exchange, &*message.routing_key), ("later", "key"));
        assert_eq!(message.properties.header("x-death"), None);
    }
}

fn mandatory_returns_only_messages_without_a_delay(node: &Node) {
    let (api, mut client) = reset(node, table! {});
    for (milliseconds, body) in [(HOUR, "pending"), (1, "dropped"), (0, "returned")] {
        let properties = delay(milliseconds);
        client.publish_with(1, "later", "other", MANDATORY, &properties, body.as_bytes()).unwrap();
        assert!(is_acked(&mut client), "{body}");
    }
    assert_eq!(client.await_return(1).unwrap().body, b"returned");
    await_counts(&api, 1, 0);
    client.round_trip(1).unwrap();
    assert!(!client.pending_methods(1).contains(&(60, 50)));
}

fn expiration_starts_when_the_message_is_due(node: &Node) {
    let (_, mut client) = reset(node, table! {});
    bind_queue(&mut client, "expiring", &table! { "x-dead-letter-exchange" => "amq.fanout" });
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.bind(1, "dead", "amq.fanout", "", &table! {}).unwrap();
    let sent = Instant::now();
    publish(&mut client, &Properties { expiration: Some("200".into()), ..delay(300) }, "");
    let dead = client.await_get(1, "dead");
    // Each of the two deadlines is rounded to milliseconds.
    assert!(sent.elapsed() >= Duration::from_millis(498), "expired after {:?}", sent.elapsed());
    assert_eq!(dead.properties.header("x-first-death-queue"), Some(&"expiring".into()));
}

fn unroutable_due_message_goes_to_the_alternate_exchange(node: &Node) {
    let (_, mut client) = reset(node, table! { "alternate-exchange" => "amq.fanout" });
    client.bind(1, "target", "amq.fanout", "", &table! {}).unwrap();
    client.publish(1, "later", "other", &delay(50), "").unwrap();
    let message = client.await_get(1, "target");
    assert_eq!((&*message.routing_key, delay_header(&message)), ("other", Some(-50)));
}

fn exchange_bindings_alternate_exchanges_and_dead_letters_are_delayed(node: &Node) {
    let (_, mut client) = reset(node, table! {});
    client.bind_exchange(1, "later", "amq.fanout", "", &table! {}).unwrap();
    let arguments = table! { "alternate-exchange" => "later" };
    client.declare_exchange(1, "unbound", "direct", DURABLE, &arguments).unwrap();
    let arguments = table! { "x-dead-letter-exchange" => "later", "x-message-ttl" => 0 };
    client.declare_queue(1, "key", DURABLE, &arguments).unwrap();
    for exchange in ["amq.fanout", "unbound", ""] {
        let sent = Instant::now();
        client.publish(1, exchange, "key", &delay(100), exchange).unwrap();
        let message = client.await_get(1, "target");
        assert!(sent.elapsed() >= Duration::from_millis(100), "{message:?} is early");
        assert_eq!((&*message.text(), delay_header(&message)), (exchange, Some(-100)));
    }
}

#[test]
fn delay_queue_holds_pending_messages() {
    let node = NodeBuilder::new().start();
    e2e::scenarios!(
        pending_messages_are_replaced_and_cancelled_by_id(&node),
        delay_queue_refuses_clients_and_is_not_exported(&node),
        full_target_is_retried_without_affecting_other_targets(&node),
        publishes_beyond_the_length_limit_are_nacked(&node),
    );
}

fn pending_messages_are_replaced_and_cancelled_by_id(node: &Node) {
    let (api, mut client) = reset(node, table! {});
    for id in [Value::from("a"), Value::from(7)] {
        publish(&mut client, &persistent(table! { "x-delay" => HOUR, "x-delay-id" => id }), "old");
    }
    await_counts(&api, 2, 0);
    for id in [Value::from(7), Value::from("unknown")] {
        publish(&mut client, &persistent(table! { "x-delay-cancel" => id }), "cancel");
    }
    await_counts(&api, 1, 0);
    publish(&mut client, &persistent(table! { "x-delay" => 1, "x-delay-id" => "a" }), "new");
    assert_eq!(client.await_get(1, "target").text(), "new");
    await_counts(&api, 0, 0);
    assert_eq!(client.get(1, "target", true).unwrap(), None);
}

#[test]
fn pending_messages_are_replicated() {
    let (mut cluster, mut client) = start_cluster();
    e2e::scenarios!(
        pending_messages_are_listed_cancelled_and_purged_through_a_follower(&cluster, &mut client),
        pending_messages_fire_after_a_failover_and_a_cluster_restart(&mut cluster, &mut client),
    );
}

fn pending_messages_are_listed_cancelled_and_purged_through_a_follower(
    cluster: &Cluster,
    client: &mut Client,
) {
    for hours in [3, 1, 2] {
        let headers = table! { "x-delay" => hours * HOUR, "x-delay-id" => format!("id-{hours}") };
        let properties = Properties { message_id: Some(hours.to_string()), ..persistent(headers) };
        publish(client, &properties, "body");
    }
    let api = cluster.api(1);
    await_counts(&api, 3, 0);
    let list = || {
        let (mut items, mut query) = (Vec::new(), String::new());
        for _ in 0..10 {
            let page = api.get_json(&format!("{PENDING_PATH}?count=2{query}"));
            let page_items = page["items"].as_array().unwrap();
            assert!(page_items.len() <= 2, "{page}");
            items.extend_from_slice(page_items);
            let Some(cursor) = page["next"].as_str() else { return items };
            query = format!("&cursor={}", e2e::http::encode_segment(cursor));
        }
        panic!("the listing does not end: {items:?}");
    };
    let items = list();
    assert_eq!(
        items.iter().map(|item| item["message_id"].clone()).collect::<Vec<_>>(),
        ["1", "2", "3"]
    );
    assert_eq!(items[0]["routing_key"], "key");
    assert_eq!(items[0]["delay_id"], "id-1");
    assert_eq!(items[0]["payload_bytes"], 4);

    let second = format!("{PENDING_PATH}/{}", items[1]["id"].as_str().unwrap());
    assert_eq!(api.delete(&second).status, 204);
    assert_eq!(api.delete(&second).status, 404);
    assert_eq!(list(), [items[0].clone(), items[2].clone()]);
    assert_eq!(api.delete("exchanges/%2F/later/contents").status, 204);
    assert_eq!(list().len(), 0);
    await_counts(&api, 0, 0);
    assert_eq!(client.get(1, "target", true).unwrap(), None);
    assert_eq!(api.get("exchanges/%2F/amq.direct/delayed").status, 400);
}

fn delay_queue_refuses_clients_and_is_not_exported(node: &Node) {
    let (api, mut client) = reset(node, table! {});
    publish(&mut client, &delay(HOUR), "pending");
    let connect = || channel(node.amqp).unwrap();
    let text = format!(
        "ACCESS_REFUSED - queue '{DELAY_QUEUE}' in vhost '/' belongs to delayed exchange 'later' \
         and cannot be used directly"
    );
    assert_channel_error(connect().consume(1, DELAY_QUEUE, ""), 403, &text);
    assert_channel_error(connect().get(1, DELAY_QUEUE, true), 403, &text);
    assert_channel_error(connect().purge(1, DELAY_QUEUE), 403, &text);
    assert_channel_error(
        connect().delete_queue(1, DELAY_QUEUE),
        403,
        &format!("{text}; delete the exchange instead"),
    );
    assert_channel_error(connect().bind(1, DELAY_QUEUE, "amq.direct", "", &table! {}), 403, &text);
    let path = format!("queues/%2F/{DELAY_QUEUE}");
    for response in [
        api.delete(&path),
        api.delete(&format!("{path}/contents")),
        api.get(&format!("{path}/messages")),
    ] {
        assert!(response.reason().contains("cannot be used directly"), "{}", response.text());
    }
    client.publish_with(1, "", DELAY_QUEUE, MANDATORY, &delay(HOUR), b"").unwrap();
    assert_eq!(client.await_return(1).unwrap().code, 312);
    await_counts(&api, 1, 0);
    assert_eq!(api.get_json(&path)["delayed_exchange"], "later");

    let definitions = api.get_json("definitions");
    assert!(!definitions.to_string().contains(DELAY_QUEUE), "{definitions}");
    client.delete_exchange(1, "later", false).unwrap();
    assert_eq!(api.get(&path).status, 404);
    assert_eq!(api.post("definitions", &definitions).status, 204);
    await_counts(&api, 0, 0);
    client.publish(1, "later", "key", &delay(1), "imported").unwrap();
    assert_eq!(delay_header(&client.await_get(1, "target")), Some(-1));
}

fn full_target_is_retried_without_affecting_other_targets(node: &Node) {
    let (api, mut client) = reset(node, table! {});
    let arguments = table! { "x-max-length" => 1, "x-overflow" => "reject-publish" };
    bind_queue(&mut client, "full", &arguments);
    client.publish_to_queue(1, "full", "filler").unwrap();
    assert!(is_acked(&mut client));
    for body in ["first", "second"] {
        publish(&mut client, &delay(1), body);
        assert_eq!(client.await_get(1, "target").text(), body);
    }
    await_counts(&api, 0, 2);
    let mut bodies: Vec<String> = (0..3).map(|_| client.await_get(1, "full").text()).collect();
    bodies.sort_unstable();
    assert_eq!(bodies, ["filler", "first", "second"]);
    await_counts(&api, 0, 0);
    for queue in ["target", "full"] {
        assert_eq!(client.get(1, queue, true).unwrap(), None, "{queue}");
    }
}

fn publishes_beyond_the_length_limit_are_nacked(node: &Node) {
    let (api, mut client) = reset(node, table! { "x-max-length" => 2 });
    let acks = [(); 4].map(|()| {
        client.publish(1, "later", "key", &delay(HOUR), "").unwrap();
        is_acked(&mut client)
    });
    // A quorum queue can exceed its limit by one message.
    assert!(matches!(acks, [true, true, _, false]), "{acks:?}");
    await_counts(&api, 2 + u64::from(acks[2]), 0);
    publish(&mut client, &delay(0), "not delayed");
}

/// Uses only `target` after each fault, so that no request can wake the delay queue.
fn pending_messages_fire_after_a_failover_and_a_cluster_restart(
    cluster: &mut Cluster,
    client: &mut Client,
) {
    publish(client, &delay(1000), "failover");
    cluster.kill(0);
    assert_eq!(client.await_get(1, "target").text(), "failover");

    let sent = Instant::now();
    publish(client, &delay(2000), "restart");
    cluster.kill(1);
    cluster.kill(2);
    for node in 0..3 {
        cluster.spawn(node);
    }
    until_some("the pending message arrives", || {
        let message = channel(cluster.amqp(2)).ok()?.get(1, "target", true).ok()??;
        // The first message may be repeated.
        (message.body == b"restart").then_some(())
    });
    assert!(sent.elapsed() >= Duration::from_secs(2), "arrived after {:?}", sent.elapsed());
}

#[test]
fn backup_keeps_pending_messages() {
    let source = NodeBuilder::new().start();
    let (api, mut client) = reset(&source, table! {});
    publish(&mut client, &persistent(table! { "x-delay" => HOUR, "x-delay-id" => "a" }), "late");
    publish(&mut client, &delay(2000), "soon");
    let original = api.get_json(PENDING_PATH)["items"].as_array().unwrap().last().unwrap().clone();
    let path = source.temp_dir().join("backup");
    let output = leveretctl(&api, &["backup", path.to_str().unwrap()]);
    assert_eq!(output.code, 0, "{output:?}");

    let target = NodeBuilder::new().start();
    let api = Api::new(target.http);
    let output = leveretctl(&api, &["restore", path.to_str().unwrap()]);
    assert_eq!(output.code, 0, "{output:?}");
    let mut client = channel(target.amqp).unwrap();
    let message = client.await_get(1, "target");
    assert_eq!((&*message.text(), delay_header(&message)), ("soon", Some(-2000)));
    assert_eq!((&*message.exchange, &*message.routing_key), ("later", "key"));
    await_counts(&api, 1, 0);
    let page = api.get_json(PENDING_PATH);
    let postponed = page["items"][0]["due"].as_i64().unwrap() - original["due"].as_i64().unwrap();
    assert!((-100..5000).contains(&postponed), "the due time moved by {postponed} ms");
    client.publish(1, "later", "", &persistent(table! { "x-delay-cancel" => "a" }), "").unwrap();
    client.flush().unwrap();
    await_counts(&api, 0, 0);
}
