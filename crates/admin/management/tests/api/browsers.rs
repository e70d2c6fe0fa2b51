//! The console's files, the path prefix, CORS and compression.

use axum::body::Body;
use axum::http::Request;
use management::config::ManagementConfig;
use serde_json::json;

use crate::support::{TestApi, test_api, test_config};

const ORIGIN: &str = "https://tools.example";
const GZIP: (&str, &str) = ("accept-encoding", "gzip, br");

fn api_allowing(origin: &str) -> TestApi {
    let config = ManagementConfig { cors_origins: vec![origin.into()], ..test_config() };
    TestApi::new(test_api().node, config, "")
}

/// Passes with and without a built console.
#[tokio::test]
async fn console_is_public_and_only_its_hashed_files_are_cached() {
    let api = test_api().anonymous();
    let index = api.fetch("GET", "/", &[]).await;
    assert_eq!(index.status, 200);
    assert_eq!(index.headers["content-type"], "text/html; charset=utf-8");
    assert_eq!(index.headers["cache-control"], "no-cache");
    assert_eq!(index.headers["referrer-policy"], "same-origin");
    assert!(!index.headers["content-security-policy"].to_str().unwrap().contains("unsafe"));
    for value in index.text.split('"') {
        let content_type = match value.rsplit_once('.') {
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            _ => continue,
        };
        let file = api.fetch("GET", &format!("/{}", value.trim_start_matches("./")), &[]).await;
        assert_eq!(file.headers["content-type"], content_type);
        assert_eq!(file.headers["cache-control"], "max-age=31536000, immutable");
    }
    for path in ["/absent.js", "/..", "/..%2FCargo.toml", "/..%5CCargo.toml", "/%00", "/a/b"] {
        let response = api.fetch("GET", path, &[]).await;
        assert_eq!(response.status, 404, "{path}");
        assert_eq!(response.headers["cache-control"], "no-cache, no-store");
    }
    assert_eq!(api.get("version").await.headers["cache-control"], "no-cache, no-store");
}

#[tokio::test]
async fn everything_is_served_below_the_path_prefix() {
    let config = ManagementConfig { path_prefix: "/tools/mq".into(), ..test_config() };
    let api = TestApi::new(test_api().node, config, "");
    for (path, status) in [
        ("/", 404),
        ("/api/overview", 404),
        ("/tools/mqx/api/overview", 404),
        ("/tools/mq/", 200),
        ("/tools/mq/index.html", 200),
        ("/tools/mq/api/overview", 200),
    ] {
        assert_eq!(api.fetch("GET", path, &[]).await.status, status, "{path}");
    }
    assert_eq!(api.fetch("GET", "/tools/mq", &[]).await.headers["location"], "/tools/mq/");
    let exchange = api.fetch("GET", "/tools/mq/api/exchanges/%2F/amq.direct", &[]).await;
    assert_eq!(exchange.json["name"], "amq.direct");
    let overview = api.fetch("GET", "/tools/mq/api/overview", &[]).await;
    assert_eq!(overview.json["contexts"][0]["path"], "/tools/mq");
    let description = api.fetch("GET", "/tools/mq/api/openapi.json", &[]).await;
    assert_eq!(description.json["servers"][0]["url"], "/tools/mq/api");
    let form = Body::from("username=guest&password=guest");
    let login = api.send_request(Request::post("/tools/mq/api/login"), &[], form).await;
    assert!(login.headers["set-cookie"].to_str().unwrap().contains("; Path=/tools/mq;"));
}

#[tokio::test]
async fn preflight_succeeds_only_for_allowed_origins_and_never_allows_credentials() {
    let headers = [("origin", ORIGIN), ("access-control-request-headers", "authorization")];
    for allowed in [ORIGIN, "*"] {
        let response =
            api_allowing(allowed).anonymous().fetch("OPTIONS", "/api/nodes", &headers).await;
        assert_eq!(response.status, 200);
        assert_eq!(response.headers["access-control-allow-origin"], ORIGIN);
        assert_eq!(response.headers["access-control-allow-headers"], "authorization");
        assert_eq!(response.headers["access-control-max-age"], "1800");
        assert!(!response.headers.contains_key("access-control-allow-credentials"));
    }
    for api in [test_api(), api_allowing("https://tools.example.org")] {
        let response = api.fetch("OPTIONS", "/api/nodes", &headers).await;
        assert!(!response.headers.contains_key("access-control-allow-origin"));
        assert_eq!(api.fetch("PUT", "/api/vhosts/v", &headers).await.status, 403);
    }
}

/// Without a preflight, the credentials may be those that the browser remembers.
#[tokio::test]
async fn allowed_origins_may_make_only_changes_that_need_a_preflight() {
    for api in [api_allowing(ORIGIN), api_allowing("*")] {
        for (header, status) in [
            (("content-type", "application/json; charset=utf-8"), 204),
            (("content-type", "application/x-www-form-urlencoded"), 403),
            (("content-type", "multipart/form-data; boundary=application/json"), 403),
            (("content-type", "text/plain"), 403),
            (("x-requested-with", "com.example.webview"), 403),
        ] {
            let headers = [("origin", ORIGIN), header];
            let response = api.send("POST", "definitions", &headers, "{}".into()).await;
            assert_eq!(response.status, status, "{header:?}");
            assert_eq!(response.headers["access-control-allow-origin"], ORIGIN);
        }
        assert_eq!(api.fetch("PUT", "/api/vhosts/v", &[("origin", ORIGIN)]).await.status, 201);
    }
}

#[tokio::test]
async fn large_and_streamed_responses_are_compressed_on_request() {
    let api = test_api();
    for number in 0..150 {
        api.put(&format!("queues/%2F/{number:0>200}"), json!({})).await;
    }
    for (path, is_streamed) in [("/api/definitions", false), ("/api/queues", true)] {
        let plain = api.fetch("GET", path, &[]).await;
        assert_eq!(plain.headers.contains_key("content-length"), !is_streamed, "{path}");
        assert!(!plain.headers.contains_key("content-encoding"));
        let compressed = api.fetch("GET", path, &[GZIP]).await;
        assert_eq!(compressed.headers["content-encoding"], "gzip");
        assert!(!compressed.headers.contains_key("content-length"));
        assert!(compressed.text.len() < plain.text.len() / 2, "{path}");
        assert_eq!(api.fetch("HEAD", path, &[GZIP]).await.text, "");
    }
    for path in ["/api/whoami", "/api/backup/definitions"] {
        let response = api.fetch("GET", path, &[GZIP]).await;
        assert_eq!(response.status, 200, "{path}");
        assert!(!response.headers.contains_key("content-encoding"), "{path}");
    }
}
