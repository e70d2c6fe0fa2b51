//! Finding a message in the queues and recent discards of a virtual host.

use admin_api::AdminApi as _;
use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;
use message::properties::Properties;
use model::discards::{DiscardReason, DiscardSeries, DiscardedMessage, Source};
use model::id::NodeId;
use model::message::Message;
use model::scheduling::WaitReason;
use model::time::Timestamp;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

fn message(id: &str) -> Message {
    let properties = Properties { message_id: Some(id.as_bytes()), ..Properties::default() };
    Message::from_parts("x", "key", &properties.encode(), b"body")
}

async fn add_queue(api: &TestApi, name: &str, ids: &[&str]) {
    api.put(&format!("queues/%2F/{name}"), json!({})).await;
    for id in ids {
        api.node.enqueue(name, message(id));
    }
}

async fn find(api: &TestApi, query: &str) -> Value {
    let response = api.get(&format!("find/%2F?{query}")).await;
    assert_eq!(response.status, 200, "{}", response.text);
    response.json
}

async fn resume(api: &TestApi, query: &str, step: &Value) -> Value {
    find(api, &format!("{query}&cursor={}", step["next"].as_str().unwrap())).await
}

/// The source and ID of each item.
fn places(step: &Value) -> Value {
    step["items"].as_array().unwrap().iter().map(|it| json!([it["source"], it["id"]])).collect()
}

#[tokio::test(start_paused = true)]
async fn match_says_where_the_message_is_and_why() {
    let api = test_api();
    add_queue(&api, "empty", &[]).await;
    let queue = api.node.declare_quorum_queue("dead", &[LOCAL_ID]);
    add_running_member(&api, queue, RaftRole::Leader);
    let waiting_for = Some(WaitReason::Consumers);
    api.node.set_leader_stats(queue, QueueStats { ready: 2, waiting_for, ..QueueStats::default() });
    let properties = Properties {
        correlation_id: Some(b"c"),
        headers: Some(
            b"\x07x-deathA\0\0\0\x24F\0\0\0\x1f\x06reasonS\0\0\0\x07expired\x05queueS\0\0\0\x01q",
        ),
        ..Properties::default()
    };
    api.node.enqueue("dead", message("other"));
    api.node.enqueue("dead", Message::from_parts("x", "key", &properties.encode(), b""));
    let step = find(&api, "term=c").await;
    let expected = json!([{
        "source_type": "queue", "source": "dead", "id": "2", "state": "ready", "delivery_count": 0,
        "routing_key": "key", "reason": "no_consumers", "correlation_id": "c",
        "death_reason": "expired", "death_queue": "q",
    }]);
    assert_eq!(step["items"], expected);
    let progress = json!({"queues": 2, "queues_done": 2, "messages": 2, "messages_searched": 2});
    assert_eq!((&step["progress"], &step["next"]), (&progress, &Value::Null));
    assert_eq!(find(&api, "message_id=c").await["items"], json!([]));
    for query in ["", "header=h&message_id=m", "term=c&cursor=1", "term=c&cursor=0-0-1"] {
        assert_eq!(api.get(&format!("find/%2F?{query}")).await.status, 400, "{query}");
    }
    for (query, count) in [("message_id=other", 1), ("correlation_id=c", 1), ("message_id=c", 0)] {
        let page = api.get(&format!("queues/%2F/dead/messages?{query}")).await.json;
        assert_eq!(page["items"].as_array().unwrap().len(), count, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_does_not_hide_other_queues_and_each_step_checks_permissions() {
    let api = test_api();
    add_queue(&api, "long", &vec!["other"; 33_000]).await;
    api.node.enqueue("long", message("m"));
    add_queue(&api, "short", &["m"]).await;
    let first = find(&api, "term=m").await;
    assert_eq!(places(&first), json!([["short", "1"]]));
    assert_eq!(first["progress"]["queues_done"], 1);
    let second = resume(&api, "term=m", &first).await;
    assert_eq!(places(&second), json!([["long", "33001"]]));
    assert_eq!(second["progress"]["messages_searched"], 33_002);
    assert!(second["next"].is_null());

    let permissions = json!({"configure": ".*", "write": ".*", "read": "^short$"});
    api.put("permissions/%2F/guest", permissions).await;
    let revoked = resume(&api, "term=m", &first).await;
    assert_eq!(revoked["items"], json!([]));
    assert_eq!(revoked["skipped_queues"], json!({"no read permission": ["long"]}));

    // The cursor names a queue of another virtual host.
    api.put("vhosts/other", json!({})).await;
    api.put("permissions/other/guest", json!({"configure": "", "write": "", "read": ".*"})).await;
    let cursor = first["next"].as_str().unwrap();
    assert_eq!(
        api.get(&format!("find/other?term=m&cursor={cursor}")).await.json["items"],
        json!([])
    );
}

#[tokio::test(start_paused = true)]
async fn full_step_continues_at_the_next_message() {
    let api = test_api();
    add_queue(&api, "a", &["m"; 101]).await;
    add_queue(&api, "b", &["m"]).await;
    let first = find(&api, "term=m").await;
    assert_eq!(first["items"].as_array().unwrap().len(), 100);
    let second = resume(&api, "term=m", &first).await;
    assert_eq!(places(&second), json!([["a", "101"], ["b", "1"]]));
}

#[tokio::test(start_paused = true)]
async fn unavailable_queues_and_nodes_are_not_covered() {
    let api = test_api();
    api.node.register_node(NodeId(200), "leveret@down");
    api.node.declare_quorum_queue("lost", &[NodeId(200)]);
    let step = find(&api, "term=m").await;
    assert_eq!(step["skipped_queues"], json!({"down or without a majority": ["lost"]}));
    assert_eq!(step["not_covered"][0], "The discards of node leveret@down: no response");
    assert_eq!(step["unreachable_nodes"], json!(["leveret@down"]));
}

#[tokio::test(start_paused = true)]
async fn delayed_messages_need_read_permission_on_their_exchange_and_topic() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let arguments = json!({"x-delayed-type": "topic"});
    let body = json!({"type": "x-delayed-message", "durable": true, "arguments": arguments});
    assert_eq!(api.put("exchanges/%2F/later", body).await.status, 201);
    let queue = api.node.state().delay_queue("/", "later").unwrap().id;
    add_running_member(&api, queue, RaftRole::Leader);
    api.node.set_leader_stats(queue, QueueStats { delayed: 1, ..QueueStats::default() });
    api.node.enqueue("amq.delayed.later", message("m"));
    let step = find(&api, "term=m").await;
    assert_eq!(places(&step), json!([["later", "1"]]));
    assert_eq!(step["items"][0]["state"], "delayed");

    let topics = json!({"exchange": "later", "write": ".*", "read": "^other$"});
    assert_eq!(api.put("topic-permissions/%2F/guest", topics).await.status, 201);
    assert_eq!(find(&api, "term=m").await["items"], json!([]));
    api.put("permissions/%2F/guest", json!({"configure": "", "write": "", "read": "^amq"})).await;
    let step = find(&api, "term=m").await;
    assert_eq!(step["skipped_queues"], json!({"no read permission": ["amq.delayed.later"]}));
}

#[tokio::test(start_paused = true)]
async fn discards_are_found_and_sampling_is_reported() {
    let api = test_api();
    let (source, at) = (Source::Queue("q".into()), Timestamp(1000));
    let mut series = DiscardSeries::new("/".into(), source, DiscardReason::Expired, at);
    series.count = 5;
    for id in ["m", "other"] {
        let message = message(id);
        series.messages.push_back(DiscardedMessage { at, body_bytes: 4, publisher: None, message });
    }
    api.node.remember_discards(series);
    let step = find(&api, "term=m").await;
    let messages = step["discards"][0]["messages"].as_array().unwrap();
    assert_eq!((messages.len(), &messages[0]["message_id"]), (1, &json!("m")));
    let sampled = json!("3 of 5 discards of queue 'q' (expired): counted, but not listed");
    assert!(step["not_covered"].as_array().unwrap().contains(&sampled), "{step}");
    assert_eq!(find(&api, "term=absent").await["discards"], json!([]));

    api.put("permissions/%2F/guest", json!({"configure": "", "write": "", "read": "^x$"})).await;
    assert_eq!(find(&api, "term=m").await["discards"], json!([]));
}
