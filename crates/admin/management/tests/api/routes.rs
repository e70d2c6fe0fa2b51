//! The methods and access of every route, and the API description.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use serde_json::{Value, json};

use crate::support::test_api;

/// Fills a path template with the default virtual host and names that do not exist.
fn example_path(template: &str) -> String {
    let segments = template.split('/').skip(1).map(|segment| match segment {
        "{vhost}" => "%2F",
        _ if segment.starts_with('{') => "absent",
        _ => segment,
    });
    segments.collect::<Vec<_>>().join("/")
}

/// The rows of `routes.txt`: method, path template and statuses.
fn expected_routes() -> impl Iterator<Item = (&'static str, &'static str, Vec<u16>)> {
    include_str!("routes.txt").lines().filter(|line| !line.starts_with('#')).map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        (fields[5], fields[6], fields[..5].iter().map(|status| status.parse().unwrap()).collect())
    })
}

/// The method, path template and description of every documented operation.
async fn operations() -> Vec<(String, String, Value)> {
    let description = test_api().get("openapi.json").await.json;
    let mut operations = Vec::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            operations.push((method.to_uppercase(), path.clone(), operation.clone()));
        }
    }
    assert!(operations.len() > 150);
    operations
}

#[tokio::test]
async fn every_route_enforces_its_access() {
    let api = test_api();
    let clients = [
        api.anonymous(),
        api.create_user("outsider", "policymaker", false).await,
        api.create_user("management", "management", true).await,
        api.create_user("policymaker", "policymaker", true).await,
        api.create_user("monitoring", "monitoring", true).await,
    ];
    for (method, path, expected) in expected_routes() {
        for suffix in ["", "/"] {
            let (path, mut statuses) = (example_path(path) + suffix, Vec::new());
            for client in &clients {
                statuses.push(client.send(method, &path, &[], "{".into()).await.status);
            }
            assert_eq!(statuses, expected, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn node_that_admits_no_clients_serves_only_diagnostics() {
    let (api, mut served) = (test_api(), Vec::new());
    api.node.lose_majority();
    for (method, path, _) in expected_routes() {
        // Without credentials, only the readiness check can cause a 503, as no handler runs.
        let response = api.anonymous().send(method, &example_path(path), &[], String::new()).await;
        let is_refused = response.status == 503;
        if is_refused {
            let response = api.send(method, &example_path(path), &[], String::new()).await;
            assert_eq!(response.refusal(), (503, "no majority of the cluster is reachable"));
        }
        if path.starts_with("/health/checks/") {
            assert!(method == "GET" && !is_refused, "{method} {path}");
        } else if !is_refused {
            served.push(format!("{method} {path}"));
        }
    }
    let expected = [
        "GET /activation",
        "GET /activation/{journal}",
        "GET /auth",
        "GET /healthchecks/node",
        "GET /healthchecks/node/{node}",
        "GET /journals",
        "GET /journals/{name}",
        "POST /login",
        "DELETE /login",
        "GET /nodes",
        "GET /nodes/{node}",
        "GET /nodes/{node}/stop-check",
        "GET /overview",
        "GET /problems",
        "GET /queues",
        "GET /queues/quorum/{vhost}/{name}/plan",
        "GET /queues/quorum/{vhost}/{name}/status",
        "GET /queues/{vhost}",
        "GET /queues/{vhost}/{name}",
        "GET /reconciliation",
        "GET /replicas",
        "GET /version",
        "GET /whoami",
    ];
    assert_eq!(served, expected);
}

#[tokio::test]
async fn request_is_refused_if_the_node_is_cut_off_while_its_body_arrives() {
    let api = test_api();
    let node = Arc::clone(&api.node);
    let body = Body::from_stream(futures_util::stream::once(async move {
        node.lose_majority();
        std::io::Result::Ok("{}")
    }));
    assert_eq!(api.send_body("DELETE", "connections/username/guest", &[], body).await.status, 503);
}

#[tokio::test]
async fn paths_and_methods_are_checked_before_credentials() {
    let api = test_api().anonymous();
    for (_, path, _) in expected_routes() {
        let methods = expected_routes().filter(|route| route.1 == path).map(|route| route.0);
        let allow = methods.chain(["OPTIONS"]).collect::<Vec<_>>().join(", ");
        for (method, status) in [("OPTIONS", 200), ("PATCH", 405)] {
            let response = api.send(method, &example_path(path), &[], String::new()).await;
            assert_eq!(response.status, status, "{method} {path}");
            assert_eq!(response.headers["allow"], allow.replace("GET", "HEAD, GET"), "{path}");
        }
    }
    for path in ["", "nothing", "/overview", "overview//", "health/checks", "bindings/v/e/a/x/b"] {
        let response = api.get(path).await;
        assert_eq!(response.refusal(), (404, "Not Found"), "{path}");
        assert_eq!(response.headers["vary"], "accept, accept-encoding, origin");
    }
    assert_eq!(api.get("nothing/%FF").await.refusal(), (400, "the path is not valid UTF-8"));
    assert_eq!(api.send("HEAD", "overview", &[], String::new()).await.status, 401);
    assert_eq!(api.send("HEAD", "login", &[], String::new()).await.status, 405);
    assert_eq!(api.send("PUT", "nothing", &[("origin", "null")], String::new()).await.status, 403);
}

#[tokio::test(start_paused = true)]
async fn operations_refuse_anonymous_users_without_reading_the_body() {
    let (api, mut public) = (test_api().anonymous(), Vec::new());
    for (method, path, operation) in operations().await {
        if operation["security"].is_null() {
            public.push(path);
            continue;
        }
        let never = Body::from_stream(futures_util::stream::pending::<std::io::Result<Vec<u8>>>());
        let response = api.send_body(&method, &example_path(&path), &[], never).await;
        assert_eq!(response.refusal(), (401, "Not_Authorized"), "{method} {path}");
    }
    let expected = [
        "/auth",
        "/health/checks/below-node-connection-limit",
        "/health/checks/is-in-service",
        "/health/checks/reached-target-cluster-size",
        "/health/checks/ready-to-serve-clients",
        "/login",
        "/login",
        "/version",
    ];
    assert_eq!(public, expected);
}

#[tokio::test]
async fn operations_match_their_description() {
    let (api, mut ids) = (test_api(), BTreeSet::new());
    for (method, path, operation) in operations().await {
        let is_listed = expected_routes().any(|route| route.0 == method && route.1 == path);
        assert!(is_listed, "add {method} {path} to routes.txt");
        assert!(ids.insert(operation["operationId"].to_string()), "{operation}");
        assert!(operation["summary"].is_string() && operation["tags"][0].is_string(), "{path}");
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let in_path = parameters.filter(|parameter| parameter["in"] == "path").count();
        assert_eq!(in_path, path.matches('{').count(), "{operation}");
        let success = operation["responses"].get("200");
        let has_schema = success.is_none_or(|response| response["content"].is_object());
        assert!(has_schema, "describe the response body of {method} {path}");

        // An earlier operation may have deleted the virtual host.
        api.put("vhosts/%2F", json!({})).await;
        let response = api.send(&method, &example_path(&path), &[], String::new()).await;
        assert_ne!(response.status, 401, "{method} {path}");
    }
}

#[tokio::test]
async fn paths_accept_both_default_exchange_names() {
    let api = test_api();
    api.put("queues/%2F/a.%23", json!({})).await;
    for name in ["", "amq.default"] {
        assert_eq!(api.get(&format!("exchanges/%2F/{name}/")).await.json["name"], "");
        let path = format!("bindings/%2F/e/{name}/q/a.%23");
        assert_eq!(api.get(&path).await.json[0]["routing_key"], "a.#");
        for key in ["a.%2523", "a.%23"] {
            assert_eq!(api.get(&format!("{path}/{key}")).await.json["routing_key"], "a.#");
        }
    }
}

#[tokio::test]
async fn names_may_contain_slashes_or_resemble_fixed_segments() {
    let api = test_api();
    for vhost in ["a%2Fb", "quorum", "quorum2", "detailed", "a%20b"] {
        assert_eq!(api.put(&format!("vhosts/{vhost}/"), json!({})).await.status, 201);
        for name in ["c%2Fd", "replicas", "amq-default"] {
            let path = format!("queues/{vhost}/{name}");
            assert_eq!(api.put(&path, json!({})).await.status, 201, "{path}");
            let bindings = api.get(&format!("{path}/bindings")).await.json;
            assert_eq!(bindings[0]["destination"], name.replace("%2F", "/"), "{path}");
        }
    }
    assert_eq!(api.get("vhosts/a%2Bb").await.status, 404);
    assert_eq!(api.get("cluster%2Dname").await.status, 200);
}
