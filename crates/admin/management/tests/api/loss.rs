//! Previews of the requests that remove messages, and the parameter `shown`.

use admin_api::view::queue::{QueueState, QueueStats};
use admin_api::view::raft::RaftRole;
use model::balance::Balance;
use model::cursor::DelayedPosition;
use model::id::QueueId;
use model::message::Message;
use serde_json::{Value, json};

use crate::fake::LOCAL_ID;
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

const QUEUE: &str = "queues/%2F/q";
const PURGE: &str = "queues/%2F/q/contents";
const DELETE: &str = "queues/%2F/q/messages/delete";

fn enqueue(api: &TestApi, count: usize) {
    for _ in 0..count {
        api.node.enqueue("q", Message::from_parts("", "q", &[0, 0], b"a"));
    }
}

async fn declare(api: &TestApi, kind: &str, messages: usize) {
    let body = json!({"durable": true, "arguments": {"x-queue-type": kind}});
    assert_eq!(api.put(QUEUE, body).await.status, 201);
    enqueue(api, messages);
}

fn quorum_queue(api: &TestApi, stats: QueueStats) -> QueueId {
    let queue = api.node.declare_quorum_queue("q", &[LOCAL_ID]);
    add_running_member(api, queue, RaftRole::Leader);
    api.node.set_leader_stats(queue, stats);
    queue
}

fn limit(max_length: u64, priority: i64) -> Value {
    json!({
        "pattern": "^q$", "apply-to": "queues", "priority": priority,
        "definition": {"max-length": max_length},
    })
}

/// Returns the count, and the path that acts on it.
async fn preview(api: &TestApi, method: &str, path: &str, body: &Value) -> (u64, String) {
    let response = api.send(method, &format!("loss/{path}"), &[], body.to_string()).await;
    assert_eq!(response.status, 200, "{method} {path}: {}", response.text);
    (response.json["messages"].as_u64().unwrap(), shown(path, &response.json))
}

fn shown(path: &str, response: &Value) -> String {
    format!("{path}?shown={}", response["token"].as_str().unwrap())
}

#[tokio::test]
async fn a_preview_counts_every_state_that_its_request_removes() {
    let api = test_api();
    let stats = QueueStats {
        ready: 1,
        delayed: 40,
        dead_letters: 200,
        unsettled: 3000,
        ..QueueStats::default()
    };
    quorum_queue(&api, stats);
    let if_empty = "queues/%2F/q?if-empty=true";
    for (path, expected) in [(PURGE, 241), (QUEUE, 3241), ("vhosts/%2F", 3241), (if_empty, 0)] {
        assert_eq!(preview(&api, "DELETE", path, &json!({})).await.0, expected, "{path}");
    }
    assert_eq!(api.get(QUEUE).await.json["messages"], 3241);
}

#[tokio::test]
async fn every_removal_is_refused_if_more_messages_have_arrived() {
    let imported = |policy: Value| {
        let policy = admin_api::body::with_fields(policy, json!({"vhost": "/", "name": "new"}));
        json!({"policies": [policy]})
    };
    let none = || json!({});
    for (method, path, body, expected) in [
        ("DELETE", PURGE, none(), 200),
        ("DELETE", QUEUE, none(), 200),
        ("DELETE", "vhosts/%2F", none(), 200),
        ("DELETE", "policies/%2F/high", none(), 195),
        ("PUT", "policies/%2F/high", limit(3, 1), 197),
        ("PUT", "operator-policies/%2F/new", limit(3, 0), 197),
        ("PUT", "parameters/operator_policy/%2F/new", json!({"value": limit(3, 0)}), 197),
        ("POST", "definitions", imported(limit(3, 2)), 197),
        ("POST", "definitions/%2F", imported(limit(3, 2)), 197),
    ] {
        let api = test_api();
        api.put("policies/%2F/low", limit(5, 0)).await;
        api.put("policies/%2F/high", limit(1000, 1)).await;
        declare(&api, "classic", 200).await;
        let objects = async || {
            let mut export = api.get("definitions").await.json;
            export["explanation"].take();
            (export, api.get(QUEUE).await.json["messages"].clone())
        };

        let (count, stale) = preview(&api, method, path, &body).await;
        assert_eq!(count, expected, "{method} {path}");
        enqueue(&api, 1);
        let before = objects().await;
        let refused = api.send(method, &stale, &[], body.to_string()).await;
        assert_eq!(refused.status, 412, "{method} {path}");
        let (count, current) = preview(&api, method, path, &body).await;
        assert_eq!((count, objects().await), (expected + 1, before), "{method} {path}");
        let accepted = api.send(method, &current, &[], body.to_string()).await;
        assert!(accepted.status < 300, "{method} {path}: {}", accepted.text);
    }
}

#[tokio::test]
async fn deleting_an_operator_policy_reveals_the_next_one() {
    let api = test_api();
    api.put("operator-policies/%2F/low", limit(5, 0)).await;
    api.put("operator-policies/%2F/high", limit(1000, 1)).await;
    declare(&api, "classic", 20).await;
    for (path, expected) in [
        ("operator-policies/%2F/high", 15),
        ("parameters/operator_policy/%2F/high", 15),
        ("operator-policies/%2F/low", 0),
        ("parameters/shovel/%2F/high", 0),
    ] {
        assert_eq!(preview(&api, "DELETE", path, &json!({})).await.0, expected, "{path}");
    }
}

#[tokio::test]
async fn consumed_messages_are_tolerated_unless_others_replace_them() {
    let api = test_api();
    let stats = |ready, entered| {
        let balance = Balance { entered, ..Balance::default() };
        QueueStats { ready, balance: Some(balance), ..QueueStats::default() }
    };
    let queue = quorum_queue(&api, stats(10, 10));
    let (_, path) = preview(&api, "DELETE", PURGE, &json!({})).await;
    let status = async |query: &str| api.delete(&format!("loss/{path}{query}")).await.status;
    api.node.set_leader_stats(queue, stats(4, 10));
    assert_eq!(status("").await, 200);
    api.node.set_leader_stats(queue, stats(10, 16));
    assert_eq!((status("").await, status("&allow-more=true").await), (412, 200));
    // A requeued message has not arrived, but was not counted either.
    api.node.set_leader_stats(queue, stats(11, 10));
    assert_eq!(status("").await, 412);
}

#[tokio::test]
async fn an_unavailable_queue_is_not_shown_as_empty() {
    let api = test_api();
    let queue = quorum_queue(&api, QueueStats { state: QueueState::Down, ..QueueStats::default() });
    let loss = api.delete("loss/vhosts/%2F").await.json;
    let expected = json!([{"vhost": "/", "name": "q", "messages": 0, "may_lose_more": true}]);
    assert_eq!(loss["queues"], expected);
    api.node.set_leader_stats(queue, QueueStats { ready: 9, ..QueueStats::default() });
    assert_eq!(api.delete(&shown("vhosts/%2F", &loss)).await.status, 412);
}

#[tokio::test]
async fn ids_do_not_apply_to_a_queue_that_was_declared_again() {
    let api = test_api();
    api.put("queues/%2F/target", json!({"durable": true})).await;
    declare(&api, "classic", 1).await;
    let listing = api.get("queues/%2F/q/messages").await.json;
    let (_, purge) = preview(&api, "DELETE", PURGE, &json!({})).await;
    api.delete(QUEUE).await;
    declare(&api, "classic", 1).await;

    let ids = json!({"ids": ["1"]});
    let refused = api.post(&shown(DELETE, &listing), ids.clone()).await;
    assert!(refused.status == 412 && refused.text.contains("declared again"), "{}", refused.text);
    let request = json!({"source": "q", "destination": "target", "ids": ["1"]});
    assert_eq!(api.post(&shown("moves/%2F", &listing), request).await.status, 412);
    assert_eq!(api.delete(&format!("{purge}&allow-more=true")).await.status, 412);
    for token in ["", "1", "1-x", "1-2-3"] {
        assert_eq!(api.post(&format!("{DELETE}?shown={token}"), ids.clone()).await.status, 400);
    }
    assert!(api.node.deleted_ids().is_empty());

    let listing = api.get("queues/%2F/q/messages").await.json;
    assert_eq!(api.post(&shown(DELETE, &listing), ids).await.json, json!({"deleted": 1}));
}

#[tokio::test]
async fn ids_do_not_apply_to_a_delayed_exchange_that_was_declared_again() {
    const EXCHANGE: &str = "exchanges/%2F/later";
    let api = test_api();
    let declare_and_list = async || {
        let body = json!({
            "type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "direct"},
        });
        assert_eq!(api.put(EXCHANGE, body).await.status, 201);
        let queue = admin_api::AdminApi::state(&*api.node).delay_queue("/", "later").unwrap().id;
        api.node.add_delayed(queue, DelayedPosition { due_ms: 1000, id: 1 });
        shown("exchanges/%2F/later/delayed/1", &api.get("exchanges/%2F/later/delayed").await.json)
    };
    let stale = declare_and_list().await;
    api.delete(EXCHANGE).await;
    let current = declare_and_list().await;
    assert_eq!(api.delete(&stale).await.status, 412);
    assert_eq!(api.delete(&current).await.status, 204);
}

#[tokio::test]
async fn a_preview_of_ids_counts_those_that_exist_and_covers_no_others() {
    let api = test_api();
    declare(&api, "quorum", 3).await;
    let (count, path) = preview(&api, "POST", DELETE, &json!({"ids": ["1", "9000"]})).await;
    assert_eq!((count, api.post(&path, json!({"ids": ["2"]})).await.status), (1, 412));
}

#[tokio::test]
async fn a_group_loses_only_the_messages_that_were_counted() {
    let api = test_api();
    declare(&api, "quorum", 7).await;
    let group = json!({"group": "a"});
    let (count, path) = preview(&api, "POST", DELETE, &group).await;
    enqueue(&api, 20);
    assert_eq!((count, api.post(&path, group).await.json), (7, json!({"deleted": 7})));
    assert_eq!(api.node.deleted_ids().into_iter().max(), Some(7));
}
