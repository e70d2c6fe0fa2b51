//! Recent discards and the balances of queues, as the HTTP API reports them.

use e2e::client::Client;
use e2e::client::basic::MANDATORY;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::http::Api;
use e2e::table;
use e2e::wait::until_equal;
use serde_json::{Value, json};

const KINDS: [&str; 2] = ["classic", "quorum"];

/// Declares a queue that only the node of `client` hosts.
fn declare(client: &mut Client, queue: &str, kind: &str, mut arguments: Table) {
    arguments.insert("x-queue-type", kind);
    if kind == "quorum" {
        arguments.insert("x-quorum-initial-group-size", 1);
    }
    client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
}

fn with_id(id: &str) -> Properties {
    Properties { message_id: Some(id.to_owned()), ..Properties::persistent() }
}

/// Publishes one message for each ID, and waits until they are confirmed or nacked.
fn publish(cluster: &Cluster, node: usize, queue: &str, ids: &[&str]) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    for id in ids {
        client.publish(1, "", queue, &with_id(id), "body").unwrap();
    }
    client.collect_confirms(1, ids.len()).unwrap();
}

fn settle_next(client: &mut Client, queue: &str, settle: impl FnOnce(&mut Client, u64)) {
    let tag = client.await_get_unacked(1, queue).tag;
    settle(client, tag);
    client.flush().unwrap();
}

/// Returns the count and the sorted message IDs of each series at `discards/PATH`, by reason.
fn discards(api: &Api, path: &str) -> Value {
    let response = api.get_json(&format!("discards/{path}"));
    let series = response["series"].as_array().unwrap().iter().map(|series| {
        let messages = series["messages"].as_array().unwrap().iter();
        let mut ids: Vec<_> = messages.map(|message| message["message_id"].as_str()).collect();
        ids.sort_unstable();
        (series["reason"].as_str().unwrap().to_owned(), json!([series["count"], ids]))
    });
    Value::Object(series.collect())
}

fn await_discards(api: &Api, path: &str, expected: &Value) {
    until_equal(&format!("discards/{path} is complete"), expected, || discards(api, path));
}

/// Waits for `[initial, entered, present, left]`.
fn await_balance(cluster: &Cluster, node: usize, queue: &str, expected: &Value) {
    until_equal(&format!("the balance of {queue} is complete"), expected, || {
        let balance = &cluster.queue_info(node, queue)["message_balance"];
        json!([balance["initial"], balance["entered"], balance["present"], balance["left"]])
    });
}

#[test]
fn each_discard_is_counted_and_listed_through_another_node() {
    let cluster = ClusterBuilder::new().size(2).start();
    e2e::scenarios!(
        for kind in KINDS {
            queues_list_their_discards(&cluster, kind);
        },
        exchanges_list_their_discards(&cluster),
        a_new_virtual_host_has_no_discards_of_its_predecessor(&cluster),
    );
}

fn queues_list_their_discards(cluster: &Cluster, kind: &str) {
    let (mut home, mut client, api) = (cluster.channel(0), cluster.channel(1), cluster.api(1));
    let dead_letter = table! {
        "x-message-ttl" => 0, "x-dead-letter-exchange" => "amq.fanout",
        "x-dead-letter-strategy" => "at-most-once",
    };
    // The reason, the arguments, and the exit by which the message leaves if it enters at all.
    let cases = [
        ("expired", table! { "x-message-ttl" => 0 }, Some("expired")),
        ("maxlen", table! { "x-max-length" => 0 }, Some("maxlen")),
        ("rejected", table! {}, Some("rejected")),
        ("delivery_limit", table! { "x-delivery-limit" => 0 }, Some("delivery_limit")),
        ("purged", table! {}, Some("purged")),
        ("deleted", table! {}, Some("deleted")),
        ("dead_letter_unroutable", dead_letter, Some("dead_lettered_expired")),
        ("publish_refused", table! { "x-max-length" => 0, "x-overflow" => "reject-publish" }, None),
        ("queue_deleted", table! {}, None),
    ];
    for (reason, arguments, exit) in cases {
        if (kind, reason) == ("classic", "dead_letter_unroutable") {
            // A classic queue has no strategies, and sets the message aside.
            continue;
        }
        let queue = format!("{kind}-{reason}");
        declare(&mut home, &queue, kind, arguments);
        publish(cluster, 1, &queue, &[&queue]);
        match reason {
            "rejected" | "delivery_limit" => settle_next(&mut client, &queue, |client, tag| {
                client.reject(1, tag, reason == "delivery_limit").unwrap();
            }),
            "purged" => assert_eq!(client.purge(1, &queue).unwrap(), 1),
            "deleted" => {
                let path = format!("queues/%2F/{queue}/messages");
                let request = json!({ "ids": [api.get_json(&path)["items"][0]["id"]] });
                assert_eq!(api.post(&format!("{path}/delete"), &request).json()["deleted"], 1);
            }
            "queue_deleted" => assert_eq!(client.delete_queue(1, &queue).unwrap(), 1),
            _ => {}
        }
        await_discards(&api, &format!("%2F?queue={queue}"), &json!({ reason: [1, [queue]] }));
        if let Some(exit) = exit {
            await_balance(cluster, 1, &queue, &json!([0, 1, 0, { exit: 1 }]));
        }
    }
    await_balance(cluster, 1, &format!("{kind}-publish_refused"), &json!([0, 0, 0, {}]));
}

fn exchanges_list_their_discards(cluster: &Cluster) {
    let mut client = cluster.channel(0);
    client.publish(1, "amq.direct", "typo", &with_id("dropped"), "body").unwrap();
    client.publish_with(1, "amq.direct", "typo", MANDATORY, &with_id("back"), b"body").unwrap();
    client.await_return(1).unwrap();
    let (api, path) = (cluster.api(1), "%2F?exchange=amq.direct");
    await_discards(
        &api,
        path,
        &json!({ "unroutable": [1, ["dropped"]], "returned": [1, ["back"]] }),
    );
    let message = &api.get_json(&format!("discards/{path}"))["series"][0]["messages"][0];
    assert_eq!(
        json!([message["routing_key"], message["payload_bytes"], message["user"]]),
        json!(["typo", 4, "guest"])
    );
}

fn a_new_virtual_host_has_no_discards_of_its_predecessor(cluster: &Cluster) {
    let api = cluster.api(1);
    let create = || {
        assert!(api.put("vhosts/shop", &json!({})).status < 300);
        let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
        assert!(api.put("permissions/shop/guest", &all).status < 300);
    };
    create();
    let mut client = ConnectOptions::new(cluster.amqp(0)).vhost("shop").connect().unwrap();
    client.open_channel(1).unwrap();
    client.confirm_select(1).unwrap();
    // The deletion of the virtual host discards the messages of these queues.
    for kind in KINDS {
        declare(&mut client, kind, kind, table! {});
        client.publish(1, "", kind, &with_id(kind), "body").unwrap();
    }
    client.publish(1, "amq.direct", "typo", &with_id("old"), "body").unwrap();
    client.collect_confirms(1, 3).unwrap();
    await_discards(&api, "shop", &json!({ "unroutable": [1, ["old"]] }));
    let metric = || cluster.metric([0], "leveret_messages_discarded_total");
    let deleted = || metric().remove("queue_deleted").unwrap_or(0);
    let before = deleted();
    assert_eq!(api.delete("vhosts/shop").status, 204);
    create();
    until_equal("the queues are removed", &(before + 2), deleted);
    assert_eq!(discards(&api, "shop"), json!({}));
}

#[test]
fn messages_that_expire_after_a_restart_are_listed() {
    let mut cluster = ClusterBuilder::new().size(1).start();
    for kind in KINDS {
        declare(&mut cluster.channel(0), kind, kind, table! {});
        // Only the head of a queue expires, so the first message holds back the others.
        publish(&cluster, 0, kind, &["head"]);
        let mut client = cluster.channel(0);
        client.confirm_select(1).unwrap();
        for id in ["a", "b"] {
            let properties = Properties { expiration: Some("1".to_owned()), ..with_id(id) };
            client.publish(1, "", kind, &properties, "body").unwrap();
        }
        assert_eq!(client.collect_confirms(1, 2).unwrap().acked(), [1, 2]);
    }
    cluster.node(0).restart();
    // A classic queue counts from its start, and a quorum queue from its declaration.
    for (kind, initial, entered) in [("classic", 3, 0), ("quorum", 0, 3)] {
        cluster.await_depth(0, kind, 3);
        cluster.channel(0).await_get(1, kind);
        let expected = json!({ "expired": [2, ["a", "b"]] });
        await_discards(&cluster.api(0), &format!("%2F?queue={kind}"), &expected);
        let left = json!({ "acknowledged": 1, "expired": 2 });
        await_balance(&cluster, 0, kind, &json!([initial, entered, 0, left]));
    }
}

#[test]
fn the_balance_of_a_quorum_queue_survives_a_change_of_leader() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &table! { "x-queue-type" => "quorum" }).unwrap();
    publish(&cluster, 1, "q", &["a", "b", "c", "d"]);
    settle_next(&mut client, "q", |client, tag| client.ack(1, tag, false).unwrap());
    settle_next(&mut client, "q", |client, tag| client.reject(1, tag, false).unwrap());
    let before = json!([0, 4, 2, { "acknowledged": 1, "rejected": 1 }]);
    await_balance(&cluster, 1, "q", &before);

    let leader = cluster.await_leader("q");
    let node = (leader + 1) % 3;
    cluster.kill(leader);
    cluster.await_depth(node, "q", 2);
    await_balance(&cluster, node, "q", &before);
    assert_eq!(cluster.channel(node).purge(1, "q").unwrap(), 2);
    let after = json!([0, 4, 0, { "acknowledged": 1, "rejected": 1, "purged": 2 }]);
    await_balance(&cluster, node, "q", &after);
    // The recent discards of the former leader have ended with it.
    await_discards(&cluster.api(node), "%2F?queue=q", &json!({ "purged": [2, ["c", "d"]] }));
}
