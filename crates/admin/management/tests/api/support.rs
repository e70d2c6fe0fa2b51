//! An in-process API client and response assertions.

use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi as _;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use management::api::context::Api;
use management::api::user_scheduler::UserScheduler;
use management::config::ManagementConfig;
use management::sampler::SharedRates;
use management::server::{metrics_router, router, take_sample};
use management::session::SessionKey;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::description::check_response;
use crate::fake::FakeNode;

/// Sends requests to the management router of a fake node.
#[derive(Clone)]
pub(crate) struct TestApi {
    pub(crate) node: Arc<FakeNode>,
    pub(crate) rates: Arc<SharedRates>,
    router: Router,
    credentials: Option<(String, String)>,
}

/// A fully buffered response.
#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    /// The body as text.
    pub(crate) text: String,
    /// The parsed body; `Null` if it is not JSON.
    pub(crate) json: Value,
}

/// Creates a fake node and returns a client authenticated as its administrator.
pub(crate) fn test_api() -> TestApi {
    TestApi::new(Arc::new(FakeNode::new()), test_config(), "")
}

pub(crate) fn test_config() -> ManagementConfig {
    ManagementConfig {
        path_prefix: String::new(),
        session_lifetime: Duration::from_hours(8),
        cors_origins: Vec::new(),
        cors_max_age: Duration::from_mins(30),
        oauth: None,
    }
}

pub(crate) fn api_state(
    node: Arc<FakeNode>,
    config: ManagementConfig,
    cluster_secret: &str,
) -> Api {
    Api {
        node,
        config: Arc::new(config),
        session_key: Arc::new(SessionKey::new(cluster_secret)),
        rates: Arc::default(),
        client_runtime: tokio::runtime::Handle::current(),
        scheduler: Arc::new(UserScheduler::new(tokio::runtime::Handle::current())),
    }
}

impl TestApi {
    /// Returns a client authenticated as the administrator.
    pub(crate) fn new(node: Arc<FakeNode>, config: ManagementConfig, cluster_secret: &str) -> Self {
        let api = api_state(Arc::clone(&node), config, cluster_secret);
        Self::with_state(node, api)
    }

    /// Like [`Self::new`], with a modified [`api_state`] of `node`.
    pub(crate) fn with_state(node: Arc<FakeNode>, api: Api) -> Self {
        let credentials = Some(("guest".into(), "guest".into()));
        Self { router: router(api.clone()), node, rates: api.rates, credentials }
    }

    pub(crate) fn with_credentials(&self, user: &str, password: &str) -> Self {
        Self { credentials: Some((user.into(), password.into())), ..self.clone() }
    }

    pub(crate) fn anonymous(&self) -> Self {
        Self { credentials: None, ..self.clone() }
    }

    /// Creates a user with the password `pw` and returns a client for that user.
    pub(crate) async fn create_user(
        &self,
        name: &str,
        tag: &str,
        grant_default_vhost: bool,
    ) -> Self {
        let body = json!({"password": "pw", "tags": tag});
        assert_eq!(self.put(&format!("users/{name}"), body).await.status, 201);
        if grant_default_vhost {
            let permissions = json!({"configure": ".*", "write": ".*", "read": ".*"});
            assert_eq!(self.put(&format!("permissions/%2F/{name}"), permissions).await.status, 201);
        }
        self.with_credentials(name, "pw")
    }

    /// Records a rate sample with the given timestamp, in place of the periodic sampler.
    pub(crate) async fn sample_at(&self, at_ms: u64) {
        let mut sample = take_sample(&*self.node).await;
        sample.at_ms = at_ms;
        self.rates.push(sample, self.node.sample_history_bytes());
    }

    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        self.send("GET", path, &[], String::new()).await
    }

    pub(crate) async fn put(&self, path: &str, body: Value) -> TestResponse {
        self.send("PUT", path, &[], body.to_string()).await
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> TestResponse {
        self.send("POST", path, &[], body.to_string()).await
    }

    pub(crate) async fn delete_with_body(&self, path: &str, body: Value) -> TestResponse {
        self.send("DELETE", path, &[], body.to_string()).await
    }

    pub(crate) async fn delete(&self, path: &str) -> TestResponse {
        self.send("DELETE", path, &[], String::new()).await
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> TestResponse {
        self.send_body(method, path, headers, Body::from(body)).await
    }

    pub(crate) async fn send_body(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Body,
    ) -> TestResponse {
        let request = Request::builder().method(method).uri(format!("/api/{path}"));
        self.send_request(request, headers, body).await
    }

    /// Sends a request without a body to an absolute path.
    pub(crate) async fn fetch(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> TestResponse {
        self.send_request(Request::builder().method(method).uri(path), headers, Body::empty()).await
    }

    pub(crate) async fn send_request(
        &self,
        mut request: axum::http::request::Builder,
        headers: &[(&str, &str)],
        body: Body,
    ) -> TestResponse {
        if let Some((user, password)) = &self.credentials {
            let encoded = STANDARD.encode(format!("{user}:{password}"));
            request = request.header("authorization", format!("Basic {encoded}"));
        }
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        dispatch(self.router.clone(), request.body(body).unwrap()).await
    }

    /// Sends a request and leaves the body of the response unread.
    pub(crate) async fn send_unread(
        &self,
        method: &str,
        path: &str,
        body: Body,
    ) -> axum::response::Response {
        let (user, password) = self.credentials.as_ref().unwrap();
        let authorization = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
        let request = Request::builder().method(method).uri(format!("/api/{path}"));
        let request = request.header("authorization", authorization).body(body).unwrap();
        self.router.clone().oneshot(request).await.unwrap()
    }

    /// Sends a GET request to the metrics router.
    pub(crate) async fn scrape(&self, path: &str) -> TestResponse {
        let local = model::address::ClientAddress::direct([127, 0, 0, 1].into());
        let request = Request::builder().uri(path).extension(local).body(Body::empty()).unwrap();
        let node = Arc::clone(&self.node);
        dispatch(metrics_router(node), request).await
    }

    /// Like [`Self::scrape`], from another host and with this client's credentials.
    pub(crate) async fn scrape_remotely(&self, path: &str) -> TestResponse {
        let node = Arc::clone(&self.node);
        Self { router: metrics_router(node), ..self.clone() }.fetch("GET", path, &[]).await
    }
}

/// Fetches the API description from a separate node, so that the node under test is not affected.
pub(crate) async fn fetch_description() -> Value {
    let authorization = format!("Basic {}", STANDARD.encode("guest:guest"));
    let request = Request::get("/api/openapi.json").header("authorization", authorization);
    dispatch_unchecked(test_api().router, request.body(Body::empty()).unwrap()).await.json
}

/// Sends a request and validates the response against the API description.
async fn dispatch(router: Router, request: Request<Body>) -> TestResponse {
    let (method, uri) = (request.method().to_string(), request.uri().to_string());
    let response = dispatch_unchecked(router, request).await;
    if let Some(target) = uri.strip_prefix("/api/") {
        let result = check_response(&method, target, &response).await;
        assert_eq!(result, Ok(()), "{method} {uri} violates the API description");
    }
    response
}

async fn dispatch_unchecked(router: Router, request: Request<Body>) -> TestResponse {
    let response = router.oneshot(request).await.unwrap();
    let (parts, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap();
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let json = serde_json::from_str(&text).unwrap_or_default();
    TestResponse { status: parts.status.as_u16(), headers: parts.headers, text, json }
}

impl TestResponse {
    /// Returns the status and the `reason` of an error response.
    pub(crate) fn refusal(&self) -> (u16, &str) {
        (self.status, self.json["reason"].as_str().unwrap_or_default())
    }

    /// Returns the `name` of each item in a list response.
    pub(crate) fn names(&self) -> Vec<&str> {
        self.json.as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect()
    }
}

/// Asserts that `object` has the fields in `shape`, a space-separated list of `key:type`. The types
/// are `s` (string), `n` (number), `b` (boolean), `o` (object) and `a` (array). An upper-case type
/// also allows null.
#[track_caller]
pub(crate) fn assert_shape(object: &Value, shape: &str) {
    for field in shape.split_whitespace() {
        let (key, kind) = field.split_once(':').unwrap();
        let value = object.get(key).unwrap_or_else(|| panic!("{key} is missing in {object:#}"));
        let type_matches = match kind.to_ascii_lowercase().as_str() {
            "s" => value.is_string(),
            "n" => value.is_number(),
            "b" => value.is_boolean(),
            "o" => value.is_object(),
            "a" => value.is_array(),
            other => panic!("unknown kind {other}"),
        };
        let may_be_null = kind.chars().all(char::is_uppercase);
        assert!(type_matches || may_be_null && value.is_null(), "{key} is {value}");
    }
}

/// Asserts that every rate in a `*_details` field is finite.
#[track_caller]
pub(crate) fn assert_finite_rates(object: &Value) {
    for (key, value) in object.as_object().unwrap() {
        if key.ends_with("_details")
            && let Some(rate) = value.get("rate")
        {
            assert!(rate.as_f64().is_some_and(f64::is_finite), "{key} has rate {rate}");
        }
    }
}
