//! Pausing queues, and the policy keys of work queues.

use serde_json::json;

use crate::support::test_api;

#[tokio::test]
async fn pausing_and_resuming_are_idempotent_and_need_configure_permission() {
    let api = test_api();
    assert_eq!(api.put("queues/%2F/q", json!({})).await.status, 201);
    let user = api.create_user("app", "management", false).await;
    api.put("permissions/%2F/app", json!({"configure": "", "write": ".*", "read": ".*"})).await;
    for (action, paused) in [("resume", false), ("pause", true), ("pause", true), ("resume", false)]
    {
        let path = format!("queues/%2F/q/{action}");
        assert_eq!(user.put(&path, json!({})).await.status, 401);
        assert_eq!(api.put(&path, json!({})).await.status, 204);
        assert_eq!(api.get("queues/%2F/q").await.json["paused"], paused);
    }
}

#[tokio::test]
async fn streams_and_unknown_queues_cannot_be_paused() {
    let api = test_api();
    let stream = json!({"durable": true, "queue_type": "stream"});
    assert_eq!(api.put("queues/%2F/s", stream).await.status, 201);
    assert_eq!(api.put("queues/%2F/s/pause", json!({})).await.status, 400);
    assert_eq!(api.put("queues/%2F/absent/pause", json!({})).await.status, 404);
}

#[tokio::test]
async fn a_policy_can_only_create_fair_groups() {
    let api = test_api();
    for (mode, status) in [("ordered", 400), ("fair", 201)] {
        let definition = json!({"group-by": "header:tenant", "group-mode": mode});
        let policy = json!({"pattern": "", "definition": definition});
        assert_eq!(api.put("policies/%2F/p", policy).await.status, status);
    }
}
