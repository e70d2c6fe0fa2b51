//! Limits on requests and responses, and probes of a stalled node.

use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi as _;
use axum::body::Body;
use axum::http::Request;
use futures_util::{StreamExt as _, stream};
use management::api::context::Api;
use management::api::user_scheduler::UserScheduler;
use serde_json::json;
use tokio::time::{Instant, timeout};
use tower::ServiceExt as _;

use crate::support::{TestApi, api_state, test_api, test_config};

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

/// An administrator and two other users of a node with small pools and a listing of 1.2 MB.
async fn three_users() -> [TestApi; 3] {
    let admin = test_api();
    admin.node.memory().set_limit(0);
    for key in ["a", "b"] {
        let binding = json!({"routing_key": key, "arguments": {"k": "\u{1}".repeat(100_000)}});
        assert_eq!(admin.post("bindings/%2F/e/amq.direct/e/amq.fanout", binding).await.status, 201);
    }
    let hostile = admin.create_user("hostile", "management", true).await;
    let other = admin.create_user("other", "management", true).await;
    [admin, hostile, other]
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_of_a_user_delay_no_other_user() {
    let [admin, hostile, other] = three_users().await;
    for _ in 0..10 {
        let chunks = stream::iter([Ok::<_, String>(vec![b' '; 20_000])]).chain(stream::pending());
        let (hostile, path) = (hostile.clone(), "exchanges/%2F/amq.direct/publish");
        tokio::spawn(
            async move { hostile.send_unread("POST", path, Body::from_stream(chunks)).await },
        );
    }
    // The paused clock advances only when all ten uploads are waiting.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(admin.node.memory().http_users.used() > 0);
    let started = Instant::now();
    for user in [admin, other] {
        assert!(user.put("queues/%2F/q", json!({"k": "x".repeat(100_000)})).await.status < 300);
        assert_eq!(user.get("bindings").await.status, 200);
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn unread_responses_are_counted_and_aborted() {
    let [admin, hostile, other] = three_users().await;
    let (pool, started) = (&admin.node.memory().http_users, Instant::now());
    let request = || hostile.send_unread("GET", "bindings", Body::empty());
    let _unread = (request().await, request().await);
    assert!(pool.used() > 2_000_000);
    assert_eq!(other.get("bindings").await.status, 200);
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert_eq!(hostile.get("bindings").await.status, 200);
    assert_eq!(started.elapsed(), Duration::from_secs(10));
}

#[tokio::test]
async fn listing_of_a_non_administrator_must_fit_half_the_pool() {
    let [admin, user, _] = three_users().await;
    admin.node.memory().http_users.set_capacity(2_000_000);
    for (query, status) in
        [("", 400), ("sort=source", 400), ("columns=source", 200), ("page=2&page_size=1", 200)]
    {
        assert_eq!(user.get(&format!("bindings?{query}")).await.status, status, "{query}");
        assert_eq!(admin.get(&format!("bindings?{query}")).await.status, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn administrators_and_probes_do_not_wait_for_the_thread_of_other_users() {
    let [admin, ..] = three_users().await;
    let stalled = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let scheduler = Arc::new(UserScheduler::new(stalled.handle().clone()));
    let api = Api { scheduler, ..api_state(Arc::clone(&admin.node), test_config(), "") };
    let admin = TestApi::with_state(admin.node, api);
    let user = admin.with_credentials("hostile", "pw");
    timeout(Duration::from_secs(1), user.get("whoami")).await.unwrap_err();
    assert_eq!(admin.get("whoami").await.status, 200);
    assert_eq!(admin.anonymous().get("health/checks/is-in-service").await.status, 200);
    stalled.shutdown_background();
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
