//! Limits on request bodies, and probes of a stalled node.

use admin_api::AdminApi as _;
use axum::body::Body;
use axum::http::Request;
use management::api::context::Api;
use serde_json::json;
use tower::ServiceExt as _;

use crate::support::{api_state, test_api, test_config};

#[tokio::test]
async fn requests_are_authorised_before_their_body_is_parsed() {
    let viewer = test_api().create_user("viewer", "management", false).await;
    for (method, path, status) in [
        ("PUT", "users/x", 401),
        ("PUT", "policies/%2F/p", 401),
        ("POST", "definitions", 401),
        ("POST", "exchanges/%2F/amq.direct/publish", 404),
    ] {
        assert_eq!(viewer.send(method, path, &[], "{".into()).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn bodies_are_limited_on_the_wire_and_when_parsed() {
    let objects = json!({"k": vec![json!({"": 0}); 5000]});
    for (body, reason) in [
        (json!({"k": "x".repeat(1 << 20)}), "size limit"),
        (json!({"arguments": objects.to_string()}), "must be an object"),
        (json!({"$serde_json::private::RawValue": objects.to_string()}), "not_json"),
        (objects, "when parsed"),
    ] {
        let response = test_api().put("queues/%2F/q", body).await;
        assert!(response.status == 400 && response.text.contains(reason), "{}", response.text);
    }
}

#[tokio::test(start_paused = true)]
async fn only_large_bodies_wait_for_memory() {
    let client = test_api();
    let pool = &client.node.memory().http;
    let (reservation, large) = (pool.charge(pool.capacity()), json!({"k": "x".repeat(100_000)}));
    assert_eq!(client.put("queues/%2F/small", json!({})).await.status, 201);
    assert_eq!(client.put("queues/%2F/large", large.clone()).await.status, 408);
    drop(reservation);
    assert_eq!(client.put("queues/%2F/large", large).await.status, 201);
    assert_eq!(pool.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn probes_fail_while_the_client_runtime_is_stalled() {
    // No thread drives this runtime.
    let stalled = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let api = Api {
        client_runtime: stalled.handle().clone(),
        ..api_state(test_api().node, test_config(), "")
    };
    let router = management::server::router(api);
    for path in [
        "health/checks/is-in-service",
        "health/checks/ready-to-serve-clients",
        "aliveness-test/%2F",
        "healthchecks/node",
    ] {
        let request = Request::get(format!("/api/{path}")).body(Body::empty()).unwrap();
        assert_eq!(router.clone().oneshot(request).await.unwrap().status(), 503);
    }
    stalled.shutdown_background();
}
