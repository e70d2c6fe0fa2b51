//! Browsing messages and listing their holders, for each queue type and through each node.

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::pair::await_in_sync;
use e2e::table;
use e2e::wait::until;
use serde_json::{Value, json};

const QUEUES: [&str; 3] = ["classic", "paired", "quorum"];
/// Fills more than one page.
const BACKLOG: usize = 20;

/// Starts three nodes, with a backlog in a queue of each type on the first.
fn start_with_backlog() -> Cluster {
    let cluster = ClusterBuilder::new().start();
    let api = cluster.api(0);
    assert_eq!(api.put("journals/j", &json!({"node": "n0", "backup": "n1"})).status, 201);
    await_in_sync(&cluster, 0);
    api.put("policies/%2F/p", &json!({"pattern": "paired", "definition": {"x-journal": "j"}}));
    let mut client = cluster.channel(0);
    for (queue, arguments) in QUEUES.into_iter().zip([table! {}, table! {}, quorum_arguments()]) {
        client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
        client.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
    }
    client.confirm_select(1).unwrap();
    for number in 0..BACKLOG {
        let body = format!("<{number}>{:60000}", "");
        client.publish(1, "amq.fanout", "key", &Properties::persistent(), body).unwrap();
    }
    assert_eq!(client.collect_confirms(1, BACKLOG).unwrap().acked().len(), BACKLOG);
    for api in [cluster.api(1), cluster.api(2)] {
        until("the node knows the queues", || api.get("queues/%2F/quorum").status == 200);
    }
    cluster
}

/// Collects the value at a JSON pointer from each item of a page.
fn column(page: &Value, pointer: &str) -> Value {
    let items = page["items"].as_array().unwrap().iter();
    items.map(|item| item.pointer(pointer).unwrap().clone()).collect()
}

#[test]
fn every_queue_type_is_browsed_unchanged_through_every_node() {
    let cluster = start_with_backlog();
    let mut client = cluster.channel(1);
    client.qos(1, 1, false).unwrap();
    for queue in QUEUES {
        let cancelled = format!("cancelled-{queue}");
        for tag in [cancelled.as_str(), queue] {
            client.consume(1, queue, tag).unwrap();
            client.await_delivery(1).unwrap();
        }
        client.cancel(1, &cancelled).unwrap();
        client.await_get_unacked(1, queue);

        for node in 0..3 {
            let api = cluster.api(node);
            let get = |path: &str| api.get_json(&format!("queues/%2F/{queue}/{path}"));
            let held = get("unacknowledged");
            let kinds = json!(["cancelled_consumer", "consumer", "get"]);
            assert_eq!(column(&held, "/holder/kind"), kinds, "{queue} through {node}");
            assert_eq!(column(&held, "/holder/consumer_tag"), json!([null, queue, null]));
            assert_eq!(column(&held, "/holder/node"), json!(vec!["leveret@n1"; 3]));
            assert!(held["items"][0]["age_ms"].is_u64(), "{held}");
            let first = get("unacknowledged?count=2");
            let rest = get(&format!("unacknowledged?cursor={}", first["next"].as_str().unwrap()));
            assert_eq!(column(&rest, "/id"), json!([held["items"][2]["id"]]));

            let unacknowledged = get("messages?state=unacknowledged");
            assert_eq!(column(&unacknowledged, "/id"), column(&held, "/id"));
            let id = held["items"][1]["id"].as_str().unwrap();
            let message = get(&format!("messages/{id}"));
            assert_eq!(message["payload"].as_str().unwrap().trim_end(), "<1>");
        }
        let args = ["browse_messages", queue, "--body", "<19>", "--truncate", "4"];
        let output = leveretctl(&cluster.api(2), &args);
        assert!(output.stdout.ends_with("\t<19>\n"), "{output:?}");

        let next = client.await_get(1, queue);
        assert_eq!((next.text().trim_end(), next.redelivered), ("<3>", false), "{queue}");
    }

    let api = cluster.api(0);
    let route = api.post("exchanges/%2F/amq.fanout/route", &json!({})).json();
    assert_eq!(route["queues"], json!(QUEUES));
    let definitions = json!({"queues": [{"name": "new", "type": "quorum"}]});
    let report = api.post("dry-run/definitions/%2F", &definitions).json();
    assert_eq!(report["objects"][0]["result"], "created");
    assert_eq!(api.get("queues/%2F/new").status, 404);
}

#[test]
fn messages_are_deleted_from_every_queue_type_through_every_node() {
    let cluster = start_with_backlog();
    let mut client = cluster.channel(1);
    for queue in QUEUES {
        client.await_get_unacked(1, queue);
        let path = format!("queues/%2F/{queue}/messages");
        let list = || column(&cluster.api(0).get_json(&path), "/id");
        let ids = list();
        for node in 0..3 {
            let request = json!({"ids": [ids[0], ids[node + 1]]});
            let result = cluster.api(node).post(&format!("{path}/delete"), &request).json();
            let expected = json!({"deleted": 1, "not_deleted": [ids[0]]});
            assert_eq!(result, expected, "{queue} through {node}");
        }
        assert_eq!(list()[1], ids[4], "{queue}");
    }
}
