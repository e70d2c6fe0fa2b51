//! Watching the messages of an exchange or a queue.

use message::tap::{TapBatch, TappedMessage};
use model::discards::Publisher;
use model::id::NodeId;
use serde_json::json;

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::support::test_api;

const PATH: &str = "tail/%2F";

fn tapped(at: u64, key: &str) -> TappedMessage {
    let publisher = Publisher { user: "shop".into(), user_backend: None, connection: "c".into() };
    TappedMessage {
        at,
        routing_key: key.into(),
        publisher: Some(publisher),
        properties: vec![0, 0],
        ..TappedMessage::default()
    }
}

#[tokio::test]
async fn messages_are_ordered_and_gaps_are_reported() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    api.node.register_node(NodeId(7), "leveret@down");
    let queue = api.node.declare_quorum_queue("q", &[LOCAL_ID]);
    let cut = TappedMessage {
        body: vec![b'a', 0xc3],
        body_bytes: 3,
        queues: vec![queue],
        queue_count: 1,
        ..tapped(1, "first")
    };
    let messages = vec![tapped(2, "second"), cut];
    api.node.set_tap_batch(TapBatch { messages, skipped: 5, is_new: true });
    let batch = api.post(PATH, json!({"id": "1", "exchange": "amq.topic"})).await.json;
    assert_eq!(batch["skipped"], 5);
    assert_eq!(batch["started_nodes"], json!(["test"]));
    assert_eq!(batch["unreachable_nodes"], json!(["down"]));
    let first = &batch["messages"][0];
    assert_eq!(
        json!([first["routing_key"], first["payload"], first["queues"], first["connection"]]),
        json!(["first", "a", ["q"], "c"])
    );
}

#[tokio::test]
async fn invalid_requests_create_no_tap() {
    let api = test_api();
    for (request, status) in [
        (json!({"id": "1"}), 400),
        (json!({"id": "1", "exchange": "amq.topic", "queue": "q"}), 400),
        (json!({"id": "1", "exchange": "amq.default"}), 400),
        (json!({"id": "1", "exchange": ""}), 400),
        (json!({"id": "1", "exchange": "amq.topic", "header_value": "x"}), 400),
        (json!({"id": "1", "exchange": "amq.topic", "body": "x".repeat(256)}), 400),
        (json!({"id": "1", "exchange": "absent"}), 404),
        (json!({"id": "1", "queue": "absent"}), 404),
    ] {
        assert_eq!(api.post(PATH, request.clone()).await.status, status, "{request}");
    }
    assert!(api.node.take_polled_taps().is_empty());
}

#[tokio::test]
async fn every_poll_needs_read_permission() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let user = api.create_user("app", "management", true).await;
    let requests = [json!({"id": "1", "queue": "q"}), json!({"id": "1", "exchange": "amq.direct"})];
    for (read, status, polls) in [(".*", 200, 1), ("^other$", 401, 0)] {
        let permissions = json!({"configure": ".*", "write": ".*", "read": read});
        api.put("permissions/%2F/app", permissions).await;
        for request in &requests {
            assert_eq!(user.post(PATH, request.clone()).await.status, status, "{request}");
            let polled = api.node.take_polled_taps();
            assert_eq!(polled.len(), polls);
            assert!(polled.iter().all(|tap| tap.user.0 == "app" && !tap.is_administrator));
        }
    }
}

#[tokio::test]
async fn topic_permissions_hide_messages_and_restrict_filters() {
    let api = test_api();
    let user = api.create_user("app", "management", true).await;
    let topics = json!({"exchange": "amq.topic", "write": ".*", "read": "^public\\."});
    api.put("topic-permissions/%2F/app", topics).await;
    let messages = vec![tapped(1, "secret.a"), tapped(2, "public.a")];
    api.node.set_tap_batch(TapBatch { messages, ..TapBatch::default() });

    let mut request = json!({"id": "1", "exchange": "amq.topic"});
    let batch = user.post(PATH, request.clone()).await.json;
    let [message] = batch["messages"].as_array().unwrap().as_slice() else { panic!("{batch}") };
    assert_eq!(message["routing_key"], "public.a");
    assert!(message["connection"].is_null() && message["user"].is_null());

    request["body"] = json!("password");
    assert_eq!(user.post(PATH, request.clone()).await.status, 401);
    request["routing_key"] = json!("public.#");
    assert_eq!(user.post(PATH, request).await.status, 200);
}
