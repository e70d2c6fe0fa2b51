//! Publishing, fetching and purging messages over HTTP.

use serde_json::{Value, json};

use crate::support::{TestApi, test_api};

fn publish_body(payload: &str) -> Value {
    json!({
        "routing_key": "q",
        "properties": {"delivery_mode": 2, "headers": {"k": "v"}},
        "payload": payload,
        "payload_encoding": "string",
    })
}

fn get_body(count: u32, mode: &str) -> Value {
    json!({"count": count, "ackmode": mode, "encoding": "auto"})
}

async fn with_messages(payloads: &[&str]) -> TestApi {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    for payload in payloads {
        let response = api.post("exchanges/%2F/amq.default/publish", publish_body(payload)).await;
        assert_eq!((response.status, response.json), (200, json!({"routed": true})));
    }
    api
}

#[tokio::test]
async fn get_returns_messages_and_honours_ack_mode() {
    let api = with_messages(&["one", "two"]).await;
    let response = api.post("queues/%2F/q/get", get_body(1, "ack_requeue_true")).await.json;
    assert_eq!(
        response,
        json!([{
            "payload_bytes": 3, "redelivered": false, "exchange": "", "routing_key": "q",
            "message_count": 1, "properties": {"delivery_mode": 2, "headers": {"k": "v"}},
            "payload": "one", "payload_encoding": "string",
        }])
    );
    let response = api.post("queues/%2F/q/get", get_body(5, "ack_requeue_false")).await.json;
    assert_eq!(
        (&response[0]["redelivered"], &response[1]["payload"]),
        (&json!(true), &json!("two"))
    );
    let response = api.post("queues/%2F/q/get", get_body(5, "ack_requeue_false")).await;
    assert_eq!((response.status, response.json), (200, json!([])));
}

#[tokio::test]
async fn get_accepts_numeric_strings_and_truncates_payloads() {
    let api = with_messages(&["hello"]).await;
    let body = json!({
        "count": "1", "ackmode": "reject_requeue_true", "encoding": "base64", "truncate": "2",
    });
    let response = api.post("queues/%2F/q/get", body).await.json;
    assert_eq!(
        (&response[0]["payload"], &response[0]["payload_bytes"]),
        (&json!("aGU="), &json!(5))
    );
}

#[tokio::test]
async fn base64_is_decoded() {
    let api = with_messages(&[]).await;
    let mut body = publish_body("aGk=");
    body["payload_encoding"] = json!("base64");
    api.post("exchanges/%2F//publish", body).await;
    let response = api.post("queues/%2F/q/get", get_body(1, "ack_requeue_false")).await.json;
    assert_eq!(response[0]["payload"], "hi");
}

#[tokio::test]
async fn bad_requests_are_refused() {
    let api = with_messages(&[]).await;
    for field in ["routing_key", "properties", "payload", "payload_encoding"] {
        let mut body = publish_body("x");
        body.as_object_mut().unwrap().remove(field);
        let response = api.post("exchanges/%2F/amq.default/publish", body).await;
        assert_eq!(response.refusal(), (400, format!("[{{key_missing,{field}}}]").as_str()));
    }
    let mut body = publish_body("!");
    body["payload_encoding"] = json!("base64");
    assert_eq!(api.post("exchanges/%2F/amq.default/publish", body).await.status, 400);
    let response = api.post("exchanges/%2F/absent/publish", publish_body("x")).await;
    assert_eq!(response.status, 404);
    let detail = "Exchange 'absent' does not exist in vhost '/'; declare it first";
    assert_eq!(response.json["detail"], detail);
    assert_eq!(
        api.post("queues/%2F/absent/get", get_body(1, "ack_requeue_true")).await.status,
        404
    );
    assert_eq!(api.post("queues/%2F/q/get", get_body(1, "nonsense")).await.status, 400);
    assert_eq!(api.post("queues/%2F/q/get", json!({})).await.status, 400);
}

#[tokio::test]
async fn unroutable_messages_are_not_routed() {
    let api = with_messages(&[]).await;
    let response = api.post("exchanges/%2F/amq.fanout/publish", publish_body("x")).await;
    assert_eq!(response.json, json!({"routed": false}));
}

#[tokio::test]
async fn publish_to_full_queue_returns_400() {
    let api = with_messages(&[]).await;
    api.node.set_reject(true);
    let response = api.post("exchanges/%2F/amq.default/publish", publish_body("x")).await;
    assert_eq!(
        response.refusal(),
        (400, "rejected: Unable to publish message. Check queue limits. Cause: a queue is full")
    );
}

#[tokio::test]
async fn alarms_block_publishing_over_http() {
    let api = with_messages(&[]).await;
    api.node.set_alarm(true);
    let response = api.post("exchanges/%2F/amq.default/publish", publish_body("x")).await;
    assert_eq!((response.status, &response.json["error"]), (503, &json!("service_unavailable")));
}

#[tokio::test]
async fn queues_are_purged() {
    let api = with_messages(&["one", "two"]).await;
    assert_eq!(api.get("queues/%2F/q").await.json["messages"], 2);
    let response = api.delete("queues/%2F/q?if-empty=true").await;
    assert_eq!(response.status, 400);
    assert_eq!(api.delete("queues/%2F/q/contents").await.status, 204);
    assert_eq!(api.get("queues/%2F/q").await.json["messages"], 0);
    assert_eq!(api.delete("queues/%2F/q?if-empty=true").await.status, 204);
}

#[tokio::test]
async fn get_response_size_is_bounded() {
    let large = "x".repeat(17 << 20);
    let api = with_messages(&[&large, &large, &large]).await;
    let response = api.post("queues/%2F/q/get", get_body(5, "ack_requeue_true")).await;
    assert_eq!(response.json.as_array().unwrap().len(), 2);
}
