//! Routing, HTTP methods, path encoding and request validation.

use axum::body::Body;
use serde_json::json;

use crate::support::test_api;

#[tokio::test]
async fn unknown_paths_and_objects_return_404() {
    let api = test_api();
    for path in [
        "nothing",
        "queues/%2F/absent",
        "queues/absent/q",
        "exchanges/%2F/absent",
        "nodes/absent",
        "users/absent",
        "vhosts/absent",
        "policies/%2F/absent",
        "permissions/%2F/absent",
        "connections/absent",
        "channels/absent",
        "parameters/shovel/%2F/absent",
        "global-parameters/absent",
        "bindings/%2F/e/amq.direct/q/absent/~",
        "health/checks/absent",
    ] {
        let response = api.get(path).await;
        assert_eq!(response.status, 404, "{path}");
        assert!(
            response.json["error"].is_string() && response.json["reason"].is_string(),
            "{path}"
        );
    }
    for path in [
        "queues/%2F/absent",
        "exchanges/%2F/absent",
        "users/absent",
        "vhosts/absent",
        "policies/%2F/absent",
        "permissions/%2F/absent",
        "connections/absent",
        "bindings/%2F/e/amq.direct/q/absent/~",
        "queues/%2F/absent/contents",
    ] {
        assert_eq!(api.delete(path).await.status, 404, "{path}");
    }
    let response = api.put("queues/absent/q", json!({})).await;
    assert_eq!(response.refusal(), (404, "vhost_not_found"));
    assert_eq!(api.get("bindings/%2F/e/amq.direct/q/absent").await.json, json!([]));
}

#[tokio::test]
async fn head_options_and_unsupported_methods_are_handled() {
    let api = test_api();
    let response = api.post("queues/%2F/q", json!({})).await;
    assert_eq!(response.status, 405);
    assert_eq!(response.json["error"], "method_not_allowed");
    let response = api.anonymous().send("OPTIONS", "queues/%2F/q", &[], String::new()).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.headers["allow"], "HEAD, GET, PUT, DELETE, OPTIONS");
    let response = api.send("HEAD", "overview", &[], String::new()).await;
    assert_eq!((response.status, response.text.as_str()), (200, ""));
    assert_eq!(response.headers["content-type"], "application/json");
    assert_eq!(api.get("users/bulk-delete").await.status, 405);
}

#[tokio::test]
async fn names_are_percent_decoded() {
    let api = test_api();
    assert_eq!(api.put("vhosts/a%20b", json!({})).await.status, 201);
    assert_eq!(api.get("vhosts/a+b").await.json["name"], "a b");
    api.put("permissions/a%20b/guest", json!({"configure": ".*", "write": ".*", "read": ".*"}))
        .await;
    assert_eq!(api.put("queues/a+b/x%2Fy%20z%25", json!({})).await.status, 201);
    assert_eq!(api.get("queues/a%20b").await.names(), ["x/y z%"]);
    assert_eq!(api.put("queues/%2F/a+b", json!({})).await.status, 201);
    assert_eq!(api.get("queues/%2F/a%2Bb").await.json["name"], "a+b");
    assert_eq!(api.get("queues/%2F/%FF").await.status, 400);
}

#[tokio::test]
async fn bad_bodies_are_refused() {
    let api = test_api();
    let put =
        async |path: &str, body: &str| api.send("PUT", path, &[], body.to_owned()).await.status;
    assert_eq!(put("queues/%2F/q", "{").await, 400);
    assert_eq!(put("queues/%2F/q", "[]").await, 400);
    assert_eq!(put("queues/%2F/q", r#"{"durable":"maybe"}"#).await, 400);
    assert_eq!(put("queues/%2F/q", r#"{"arguments":{"x":null}}"#).await, 400);
    assert_eq!(put("policies/%2F/p", r#"{"pattern":".*"}"#).await, 400);
    assert_eq!(put("policies/%2F/p", r#"{"pattern":"(","definition":{"expires":1}}"#).await, 400);
    assert_eq!(put("permissions/%2F/guest", r#"{"configure":".*"}"#).await, 400);
    assert_eq!(
        put("permissions/%2F/absent", r#"{"configure":"","write":"","read":""}"#).await,
        400
    );
    assert_eq!(put("vhost-limits/%2F/max-queues", "{}").await, 400);
    assert_eq!(put("vhost-limits/%2F/nonsense", r#"{"value":1}"#).await, 400);
    assert_eq!(put("parameters/nonsense/%2F/x", r#"{"value":1}"#).await, 400);
    assert_eq!(put("vhosts/v", r#"{"default_queue_type":5}"#).await, 400);
    assert_eq!(
        put("policies/%2F/p", r#"{"pattern":".*","definition":{"expires":1},"apply-to":5}"#).await,
        400
    );
    assert_eq!(put("queues/%2F/q", "").await, 201);
}

#[tokio::test]
async fn names_invalid_in_amqp_are_refused() {
    let api = test_api();
    let long = "x".repeat(256);
    let response = api.put(&format!("queues/%2F/{long}"), json!({})).await;
    assert_eq!(response.refusal(), (400, "queue name is longer than 255 bytes"));
    let response = api.put(&format!("exchanges/%2F/{long}"), json!({"type": "direct"})).await;
    assert_eq!(response.refusal(), (400, "exchange name is longer than 255 bytes"));
    let longest = "x".repeat(255);
    assert_eq!(api.put(&format!("queues/%2F/{longest}"), json!({})).await.status, 201);
    let path = format!("bindings/%2F/e/amq.direct/q/{longest}");
    let response = api.post(&path, json!({"routing_key": long})).await;
    assert_eq!(response.refusal(), (400, "routing_key is longer than 255 bytes"));
    for object in [
        json!({"queues": [{"vhost": "/", "name": long}]}),
        json!({"queues": [{"vhost": "/", "name": ""}]}),
        json!({"exchanges": [{"vhost": "/", "name": long}]}),
        json!({"bindings": [{
            "vhost": "/", "source": "amq.direct", "destination": longest, "routing_key": long,
        }]}),
    ] {
        assert_eq!(api.post("definitions", object.clone()).await.status, 400, "{object}");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_request_body_times_out() {
    let api = test_api();
    let never = futures_util::stream::pending::<std::io::Result<Vec<u8>>>();
    let response = api.send_body("PUT", "queues/%2F/q", &[], Body::from_stream(never)).await;
    assert_eq!((response.status, &response.json["error"]), (408, &json!("request_timeout")));
}
