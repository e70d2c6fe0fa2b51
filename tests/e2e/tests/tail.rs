//! Watching the messages of exchanges and queues in a cluster.

use e2e::client::basic::MANDATORY;
use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, quorum_arguments};
use e2e::content::Properties;
use e2e::wait::until;
use e2e::{stomp, table};
use serde_json::{Value, json};

#[test]
fn a_viewer_sees_the_messages_of_all_nodes_without_changing_their_routes() {
    let mut cluster = ClusterBuilder::new().listeners(&["stomp"]).start();
    let mut client = cluster.channel(0);
    client.declare_exchange(1, "other", "direct", DURABLE, &table! {}).unwrap();
    let alternate = table! {"alternate-exchange" => "other"};
    client.declare_exchange(1, "events", "topic", DURABLE, &alternate).unwrap();
    let dead_letters = table! {"x-dead-letter-exchange" => "other"};
    client.declare_queue(1, "orders", DURABLE, &dead_letters).unwrap();
    client.declare_queue(1, "rest", DURABLE, &quorum_arguments()).unwrap();
    client.bind(1, "orders", "events", "order.*", &table! {}).unwrap();
    for key in ["stray", "order.new"] {
        client.bind(1, "rest", "other", key, &table! {}).unwrap();
    }
    // The connection caches this route before anybody watches.
    let (mut remote, plain) = (cluster.channel(1), Properties::default());
    remote.publish(1, "events", "stray", &plain, "early").unwrap();
    remote.round_trip(1).unwrap();
    cluster.await_depth(0, "rest", 1);

    let api = cluster.api(2);
    let viewers = [
        json!({"id": "1", "exchange": "events"}),
        json!({"id": "1", "exchange": "other"}),
        json!({"id": "1", "queue": "rest", "routing_key": "order.#"}),
    ];
    let poll = |viewer: &Value| api.post("tail/%2F", viewer).json();
    let mut sender = stomp::Client::connect(cluster.listener(2, "stomp")).unwrap();
    for viewer in &viewers {
        assert_eq!(poll(viewer)["started_nodes"].as_array().unwrap().len(), 3);
    }
    for body in ["stray 1", "stray 2"] {
        remote.publish(1, "events", "stray", &plain, body).unwrap();
    }
    remote.publish_with(1, "events", "lost", MANDATORY, &plain, b"lost").unwrap();
    remote.await_return(1).unwrap();
    sender.call("SEND", &[("destination", "/exchange/events/order.new")], "order").unwrap();
    let delivery = client.await_get_unacked(1, "orders");
    client.reject(1, delivery.tag, false).unwrap();
    client.round_trip(1).unwrap();
    cluster.await_depth(0, "rest", 4);

    let seen = viewers.each_ref().map(|viewer| {
        let batch = poll(viewer);
        let messages = batch["messages"].as_array().unwrap().iter();
        let mut seen: Vec<_> = messages.map(|it| json!([it["payload"], it["queues"]])).collect();
        seen.sort_by_key(Value::to_string);
        Value::Array(seen)
    });
    let expected = |order: &str| {
        json!([["lost", []], ["order", [order]], ["stray 1", ["rest"]], ["stray 2", ["rest"]]])
    };
    assert_eq!(seen, [expected("orders"), expected("rest"), json!([["order", ["rest"]]])]);

    for _ in 0..2000 {
        remote.publish(1, "events", "lost", &plain, "flood").unwrap();
    }
    remote.round_trip(1).unwrap();
    let batch = poll(&viewers[0]);
    let (shown, skipped) = (batch["messages"].as_array().unwrap().len(), &batch["skipped"]);
    assert!(shown < 2000 && *skipped == 2000 - shown, "{shown} shown, {skipped} skipped");

    cluster.kill(1);
    until("the node is reported", || poll(&viewers[0])["unreachable_nodes"] == json!(["n1"]));
}
