//! Login sessions.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use management::config::ManagementConfig;
use model::address::ClientAddress;
use serde_json::json;

use crate::support::{TestApi, TestResponse, test_api, test_config};

const SCRIPTED: (&str, &str) = ("x-requested-with", "test");

fn set_cookie(response: &TestResponse) -> (&str, &str) {
    response.headers["set-cookie"].to_str().unwrap().split_once("; ").unwrap()
}

/// Logs in and returns the cookie as `NAME=TOKEN`.
async fn log_in(api: &TestApi, user: &str, password: &str) -> String {
    let form = format!("username={user}&password={password}");
    set_cookie(&api.anonymous().send("POST", "login", &[], form).await).0.to_owned()
}

/// The user that `cookie` authenticates, or `None` if the client counts as logged out.
async fn session_user(api: &TestApi, cookie: &str) -> Option<String> {
    let headers = [("cookie", cookie), SCRIPTED];
    let response = api.anonymous().fetch("GET", "/api/whoami", &headers).await;
    if response.status != 200 {
        assert_eq!(response.json["error"], "not_authorized");
        assert!(!response.headers.contains_key("www-authenticate"));
    }
    response.json["name"].as_str().map(str::to_owned)
}

#[tokio::test]
async fn session_on_a_node_that_admits_no_clients_gives_only_diagnostics() {
    let api = test_api().anonymous();
    api.node.lose_majority();
    let cookie = log_in(&api, "guest", "guest").await;
    assert_eq!(session_user(&api, &cookie).await.as_deref(), Some("guest"));
    assert_eq!(api.fetch("GET", "/api/users", &[("cookie", &cookie), SCRIPTED]).await.status, 503);
}

#[tokio::test]
async fn login_sets_a_cookie_and_logout_clears_it() {
    let api = test_api().anonymous();
    let form = || "username=guest&password=guest".to_owned();
    let login = api.send("POST", "login", &[], form()).await;
    let (cookie, attributes) = set_cookie(&login);
    assert_eq!(attributes, "Path=/; Max-Age=28800; HttpOnly; SameSite=Strict");
    let name = cookie.split_once('=').unwrap().0;
    let among_others = format!("other=ü; {name}=stale; {cookie}; last=1");
    assert_eq!(session_user(&api, &among_others).await.as_deref(), Some("guest"));

    let https = [("origin", "https://broker"), ("host", "broker")];
    assert!(set_cookie(&api.send("POST", "login", &https, form()).await).1.ends_with("; Secure"));
    let refused = api.send("POST", "login", &[SCRIPTED], form() + "x").await;
    assert_eq!(refused.status, 401);
    assert!(!refused.headers.contains_key("set-cookie"));
    assert!(!refused.headers.contains_key("www-authenticate"));

    let logout = api.delete("login").await;
    assert_eq!(set_cookie(&logout).0, format!("{name}="));
    assert!(set_cookie(&logout).1.starts_with("Path=/; Max-Age=0;"));
}

#[tokio::test]
async fn cookie_is_accepted_only_from_scripts_of_the_same_origin() {
    let config = ManagementConfig { cors_origins: vec!["*".into()], ..test_config() };
    let api = TestApi::new(test_api().node, config, "").anonymous();
    let cookie = log_in(&api, "guest", "guest").await;
    for (mut headers, status) in [
        (vec![], 401),
        (vec![SCRIPTED, ("sec-fetch-site", "same-site"), ("origin", "http://broker")], 401),
        (vec![SCRIPTED, ("host", "broker:15672"), ("origin", "http://broker:8080")], 401),
        (vec![SCRIPTED, ("sec-fetch-site", "same-origin")], 201),
    ] {
        headers.push(("cookie", cookie.as_str()));
        assert_eq!(api.fetch("PUT", "/api/vhosts/v", &headers).await.status, status, "{headers:?}");
    }
}

#[tokio::test]
async fn session_takes_precedence_over_remembered_basic_credentials() {
    let api = test_api();
    api.create_user("ops", "management", false).await;
    let cookie = log_in(&api, "ops", "pw").await;
    let response = api.fetch("GET", "/api/whoami", &[("cookie", cookie.as_str()), SCRIPTED]).await;
    assert_eq!(response.json["name"], "ops");
    assert_eq!(api.fetch("GET", "/api/whoami", &[SCRIPTED]).await.json["name"], "guest");
}

#[tokio::test]
async fn session_needs_the_same_secret_and_expires() {
    let node = test_api().node;
    let start = |config, secret: &str| TestApi::new(Arc::clone(&node), config, secret);
    let cookie = log_in(&start(test_config(), "secret"), "guest", "guest").await;
    assert!(session_user(&start(test_config(), "secret"), &cookie).await.is_some());
    assert_eq!(session_user(&start(test_config(), "other"), &cookie).await, None);
    let expired = ManagementConfig { session_lifetime: Duration::ZERO, ..test_config() };
    assert_eq!(session_user(&start(expired, "secret"), &cookie).await, None);

    let cookie = log_in(&start(test_config(), ""), "guest", "guest").await;
    assert_eq!(session_user(&start(test_config(), ""), &cookie).await, None);
}

#[tokio::test]
async fn altered_tokens_are_refused() {
    let api = test_api();
    api.create_user("ops", "management", false).await;
    let cookie = log_in(&api, "ops", "pw").await;
    let (name, token) = cookie.split_once('=').unwrap();
    let [user, time, signature]: [&str; 3] =
        token.split('.').collect::<Vec<_>>().try_into().unwrap();
    for token in [
        // `guest` in Base64.
        format!("Z3Vlc3Q.{time}.{signature}"),
        format!("{user}.{time}0.{signature}"),
        format!("{user}.{time}."),
        String::new(),
    ] {
        assert_eq!(session_user(&api, &format!("{name}={token}")).await, None, "{token}");
    }
}

#[tokio::test]
async fn session_ends_when_the_password_changes_or_the_user_is_recreated() {
    let api = test_api();
    api.create_user("ops", "management", false).await;
    let cookie = log_in(&api, "ops", "pw").await;
    let old = api.get("users/ops").await.json["password_hash"].clone();
    for body in [
        json!({"password_hash": "", "tags": "management"}),
        json!({"password_hash": old, "tags": "management"}),
        json!({"password": "new", "tags": "management"}),
    ] {
        api.put("users/ops", body).await;
        assert_eq!(session_user(&api, &cookie).await, None);
    }

    let cookie = log_in(&api, "ops", "new").await;
    let hash = api.get("users/ops").await.json["password_hash"].clone();
    api.delete("users/ops").await;
    assert_eq!(session_user(&api, &cookie).await, None);
    api.put("users/ops", json!({"password_hash": hash, "tags": "management"})).await;
    assert_eq!(session_user(&api, &cookie).await, None);
    assert!(session_user(&api, &log_in(&api, "ops", "new").await).await.is_some());
}

#[tokio::test]
async fn tags_and_the_address_are_checked_on_every_request() {
    let api = test_api();
    api.create_user("ops", "administrator", false).await;
    let hash = api.get("users/ops").await.json["password_hash"].clone();
    let (browser, cookie) = (api.anonymous(), log_in(&api, "ops", "pw").await);
    for (tags, error) in [
        ("administrator", None),
        ("management", Some("not_authorised")),
        ("", Some("not_authorized")),
    ] {
        api.put("users/ops", json!({"password_hash": hash, "tags": tags})).await;
        let headers = [("cookie", cookie.as_str()), SCRIPTED];
        let response = browser.fetch("GET", "/api/users/ops", &headers).await;
        assert_eq!(response.json["error"].as_str(), error, "{tags}");
    }

    let cookie = log_in(&api, "guest", "guest").await;
    for (ip, is_proxied, status) in
        [("127.0.0.1", false, 200), ("127.0.0.1", true, 401), ("192.0.2.1", false, 401)]
    {
        let peer = ClientAddress { ip: ip.parse().unwrap(), is_proxied };
        let request = Request::get("/api/whoami").extension(peer);
        let headers = [("cookie", cookie.as_str()), SCRIPTED];
        assert_eq!(browser.send_request(request, &headers, Body::empty()).await.status, status);
    }
}

#[tokio::test]
async fn clusters_have_different_cookie_names() {
    let (api, mut cookies) = (test_api(), Vec::new());
    for id in ["a", "b"] {
        api.put("global-parameters/internal_cluster_id", json!({"value": id})).await;
        cookies.push(log_in(&api, "guest", "guest").await);
    }
    assert_ne!(cookies[0].split('=').next(), cookies[1].split('=').next());
}

#[tokio::test]
async fn accepted_secret_keeps_sessions_but_issues_none() {
    let node = test_api().node;
    let start = |secret: &str, accepted: &str| {
        let mut api = crate::support::api_state(Arc::clone(&node), test_config(), "");
        let key = management::session::SessionKey::new(secret).with_accepted(accepted);
        api.session_key = Arc::new(key);
        TestApi::with_state(Arc::clone(&node), api)
    };
    let before = log_in(&start("old", ""), "guest", "guest").await;
    let during = log_in(&start("new", "old"), "guest", "guest").await;
    assert!(session_user(&start("new", "old"), &before).await.is_some());
    assert!(session_user(&start("new", ""), &during).await.is_some());
    assert_eq!(session_user(&start("new", ""), &before).await, None);
}

/// A change of the name or value would revive the sessions that ended before an upgrade.
#[tokio::test]
async fn stored_form_of_a_logout_is_unchanged() {
    let api = test_api();
    let cookie = log_in(&api, "guest", "guest").await;
    let issued_at_ms: u64 = cookie.split('.').nth(1).unwrap().parse().unwrap();

    api.anonymous().fetch("DELETE", "/api/login", &[("cookie", &cookie)]).await;

    let state = admin_api::AdminApi::state(&*api.node);
    let stored = state.internal_parameters("").map(|it| (it.name.to_string(), it.value.as_u64()));
    let name = format!("leveret_internal.logout.hJg8YPfarcHLhphi.{issued_at_ms:016}");
    assert_eq!(stored.collect::<Vec<_>>(), [(name, Some(issued_at_ms))]);
}

#[tokio::test]
async fn logout_ends_only_its_session_and_keeps_few_records() {
    let api = test_api();
    let next_login = async || {
        let began = runtime::clock::system_time_ms();
        while runtime::clock::system_time_ms() < began + 2 {
            tokio::task::yield_now().await;
        }
        log_in(&api, "guest", "guest").await
    };
    let log_out = async |cookie: &str| {
        let headers = [("cookie", cookie)];
        assert_eq!(api.anonymous().fetch("DELETE", "/api/login", &headers).await.status, 204);
    };
    let (first, other) = (next_login().await, next_login().await);
    log_out(&first).await;
    assert_eq!(session_user(&api, &first).await, None);
    assert_eq!(session_user(&api, &first.replacen('.', ".0", 1)).await, None);
    assert!(session_user(&api, &other).await.is_some());
    assert!(!api.get("definitions").await.text.contains("logout"));

    for _ in 0..110 {
        log_out(&next_login().await).await;
    }
    assert_eq!(admin_api::AdminApi::state(&*api.node).internal_parameters("").count(), 100);
    assert_eq!(session_user(&api, &first).await, None);
    assert!(session_user(&api, &next_login().await).await.is_some());
}
