//! Listing message groups, and deleting messages by ID or by group.

use metadata::command::Command;
use model::message::Message;
use model::version::V2;
use serde_json::{Value, json};

use crate::support::{TestApi, test_api};

const GROUPS: &str = "queues/%2F/q/groups";
const DELETE: &str = "queues/%2F/q/messages/delete";

/// Each byte of `keys` is the key of one message.
async fn with_keys(kind: &str, keys: &[u8]) -> TestApi {
    let api = test_api();
    api.put("queues/%2F/q", json!({"durable": true, "arguments": {"x-queue-type": kind}})).await;
    for key in keys {
        api.node.enqueue("q", Message::from_parts("", "q", &[0, 0], &[*key]));
    }
    api
}

#[tokio::test]
async fn groups_are_selected_and_described() {
    let api = with_keys("quorum", b"a\xffb").await;
    let groups = api.get(GROUPS).await.json;
    let expected = json!({
        "id": "ca978112ca1bbdca", "key": "a", "key_encoding": "string", "key_truncated": false,
        "messages_ready": 3, "messages_unacknowledged": 2, "messages_delayed": 1,
        "oldest_id": "1", "oldest_age_ms": 500, "due_at": null, "blocked_since": 1200,
        "parked_id": null, "paused": false,
        "holder": {
            "kind": "move", "consumer_tag": null, "channel": null, "connection_name": null,
            "user": null, "node": null,
        },
    });
    assert_eq!(groups[0], expected);
    assert_eq!(json!([groups[1]["key"], groups[1]["key_encoding"]]), json!(["/w==", "base64"]));
    for (query, keys) in
        [("blocked=true", json!(["a"])), ("key=b", json!(["b"])), ("key=c", json!([]))]
    {
        let found = api.get(&format!("{GROUPS}?{query}")).await.json;
        let found: Value = found.as_array().unwrap().iter().map(|it| it["key"].clone()).collect();
        assert_eq!(found, keys, "{query}");
    }
    assert_eq!(api.get(&format!("{GROUPS}?key=a&blocked=true")).await.status, 400);
}

#[tokio::test]
async fn a_deletion_reports_the_ids_that_it_did_not_find() {
    let api = with_keys("classic", b"abc").await;
    assert_eq!(api.post(DELETE, json!({"ids": ["1", "2", "2"]})).await.json, json!({"deleted": 2}));
    let partial = api.post(DELETE, json!({"ids": ["9", "3", "2"]})).await.json;
    assert_eq!(partial, json!({"deleted": 1, "not_deleted": ["2", "9"]}));
    assert_eq!(api.node.deleted_ids(), [2, 1, 3]);
}

#[tokio::test]
async fn a_group_is_deleted_up_to_its_last_message_and_the_oldest_goes_last() {
    for body in [json!({"group": "a"}), json!({"group_id": "ca978112ca1bbdca"})] {
        let api = with_keys("quorum", b"abaaaab").await;
        assert_eq!(api.post(DELETE, body).await.json, json!({"deleted": 5}));
        assert_eq!(api.node.deleted_ids(), [3, 5, 4, 6, 1]);
    }
}

#[tokio::test]
async fn invalid_requests_delete_nothing() {
    let api = with_keys("classic", b"a").await;
    for (body, reason) in [
        (json!({}), "exactly one of"),
        (json!({"ids": ["1"], "group": "a"}), "exactly one of"),
        (json!({"ids": []}), "1 to 10000"),
        (json!({"ids": ["1", "first"]}), "decimal numbers"),
        (json!({"group_id": "z"}), "group_id must be"),
        (json!({"group": "a"}), "has no message groups"),
    ] {
        let response = api.post(DELETE, body).await;
        assert!(response.status == 400 && response.text.contains(reason), "{}", response.text);
    }
    assert!(api.get(GROUPS).await.text.contains("has no message groups"));

    let writer = api.create_user("writer", "administrator", false).await;
    api.put("permissions/%2F/writer", json!({"configure": ".*", "write": ".*", "read": "^x$"}))
        .await;
    assert_eq!(writer.post(DELETE, json!({"ids": ["1"]})).await.status, 401);
    assert_eq!(writer.get(GROUPS).await.status, 401);
    assert!(api.node.deleted_ids().is_empty());
}

#[tokio::test]
async fn only_parked_messages_are_listed_retried_and_skipped() {
    let api = with_keys("quorum", b"abc").await;
    let resolve =
        async |action: &str, body| api.post(&format!("queues/%2F/q/parked/{action}"), body).await;
    let parked = async || api.get(&format!("{GROUPS}?parked=true")).await.json;
    assert_eq!(resolve("retry", json!({"all": true})).await.status, 400);
    let definition = json!({"group-by": "routing-key", "group-mode": "fair"});
    api.put("policies/%2F/p", json!({"pattern": "q", "definition": definition})).await;
    // Older nodes would not understand the requests.
    assert_eq!(parked().await, json!([]));
    assert_eq!(resolve("retry", json!({"all": true})).await.json, json!({"count": 0}));

    api.node.apply(Command::RaiseVersion(V2)).unwrap();
    assert_eq!(parked().await[0]["parked_id"], "3");
    for (action, body, count) in [
        ("retry", json!({"all": true}), 1),
        ("retry", json!({"ids": ["2", "3"]}), 1),
        ("skip", json!({"group": "a"}), 0),
        ("skip", json!({"group": "c"}), 1),
    ] {
        assert_eq!(resolve(action, body).await.json, json!({"count": count}));
    }
    for body in [json!({}), json!({"all": true}), json!({"ids": ["3"], "group": "c"})] {
        assert_eq!(resolve("skip", body).await.status, 400);
    }
    assert_eq!(api.node.deleted_ids(), [3]);
}
