//! Authentication backends: Argon2 passwords, an HTTP service and an OAuth 2 provider.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use e2e::broker::Broker;
use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientError};
use e2e::content::Properties;
use e2e::http::HttpResponse;
use e2e::node::NodeBuilder;
use e2e::{table, wait};
use serde_json::{Value, json};

pub(crate) fn connect(broker: &Broker, user: &str, password: &str) -> Result<Client, ClientError> {
    let mut client = broker.options().login(user, password).connect()?;
    client.open_channel(1)?;
    Ok(client)
}

pub(crate) fn error_code<T>(result: Result<T, ClientError>) -> Option<u16> {
    result.err()?.reply().map(|(code, _)| code)
}

pub(crate) fn get_with(broker: &Broker, path: &str, header: (&str, &str)) -> HttpResponse {
    let headers = [header, ("x-requested-with", "test")];
    broker.api.anonymous().request_with_headers("GET", path, &headers, None).unwrap()
}

#[test]
fn argon2_passwords_survive_a_restart_and_an_export() {
    let setup = NodeBuilder::new().set("auth.password_hashing", "argon2");
    let Some(mut broker) = Broker::start_local(setup) else { return };
    broker.add_user("app", ".*", ".*", ".*");
    let exported = broker.api.get_json("users/app");
    assert!(exported["password_hash"].as_str().unwrap().starts_with("$argon2id$"));
    assert_eq!(broker.api.put("users/copy", &exported).status, 201);
    let costly = exported["password_hash"].as_str().unwrap().replace("m=19456", "m=4000000");
    let costly = json!({"password_hash": costly, "tags": ""});
    assert_eq!(broker.api.put("users/costly", &costly).status, 400);

    broker.node().set("auth.password_hashing", "sha256");
    broker.node().restart();
    connect(&broker, "app", "secret").unwrap();
    assert_eq!(error_code(connect(&broker, "app", "wrong")), Some(403));
    assert_eq!(broker.api.login("copy", "secret").get("whoami").status, 200);
    broker.api.put("users/app", &json!({"password": "changed", "tags": ""}));
    assert_eq!(error_code(connect(&broker, "app", "secret")), Some(403));
}

/// An HTTP backend that accepts the password `external`, the virtual host `/` and names that start
/// with `own`. It never answers about the user `slow`.
#[derive(Default)]
struct Service {
    is_down: bool,
    /// Requests to this path are denied.
    revoked: Option<&'static str>,
    /// Requests that contain this are never answered.
    ignored: Option<&'static str>,
    /// The form of each request.
    requests: Vec<String>,
    unanswered: Vec<TcpStream>,
}

impl Service {
    fn serve(&mut self, stream: TcpStream) -> Option<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head).ok()? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "))?;
        let mut form = vec![0; length.parse().ok()?];
        reader.read_exact(&mut form).ok()?;
        let form = String::from_utf8(form).ok()?;
        self.requests.push(form.clone());
        let mut stream = reader.into_inner();
        if form.starts_with("username=slow") || self.ignored.is_some_and(|it| form.contains(it)) {
            self.unanswered.push(stream);
            return None;
        }
        let path = head.split(' ').nth(1)?;
        let required = match path {
            _ if self.is_down => return None,
            "/user" => "&password=external",
            "/vhost" => "&vhost=%2F&",
            "/topic" => "&routing_key=own",
            _ if form.contains("&name=amq.") => "&permission=write",
            _ => "&name=own",
        };
        let is_allowed = form.contains(required) && self.revoked != Some(path);
        let body = if is_allowed { "allow management" } else { "deny" };
        write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}").ok()
    }
}

fn start_with_service(timeout: &str, cache_ttl: &str) -> Option<(Broker, Arc<Mutex<Service>>)> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let service = Arc::new(Mutex::new(Service::default()));
    let shared = Arc::clone(&service);
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            shared.lock().unwrap().serve(stream);
        }
    });
    let mut setup = NodeBuilder::new()
        .listeners(&["mqtt"])
        .set("auth.backends", "internal,http")
        .set("auth.http.cache_ttl", cache_ttl)
        .set("auth.http.timeout", timeout);
    for kind in ["user", "vhost", "resource", "topic"] {
        setup = setup.set(&format!("auth.http.{kind}_path"), format!("http://{address}/{kind}"));
    }
    Some((Broker::start_local(setup)?, service))
}

#[test]
fn http_backend_decides_instead_of_an_internal_user_of_the_same_name() {
    let Some((broker, service)) = start_with_service("30s", "1m") else { return };
    broker.add_user("app", ".*", ".*", ".*");
    assert_eq!(error_code(connect(&broker, "app", "wrong")), Some(403));
    let mut client = connect(&broker, "app", "external").unwrap();
    assert_eq!(error_code(client.declare_queue(1, "other", DURABLE, &table! {})), Some(403));

    assert_eq!(broker.api.delete("users/app").status, 204);
    client.open_channel(1).unwrap();
    client.declare_queue(1, "own", DURABLE, &table! {}).unwrap();
    for body in [b"1", b"2", b"3"] {
        client.publish(1, "", "own", &Properties::default(), body).unwrap();
    }
    for body in [b"1", b"2", b"3"] {
        assert_eq!(client.await_get(1, "own").body, body);
    }
    let requests = service.lock().unwrap().requests.clone();
    let publishes = requests.iter().filter(|form| form.contains("name=amq.default")).count();
    assert_eq!(publishes, 1, "the decision is cached");

    client.publish(1, "amq.topic", "own", &Properties::default(), b"").unwrap();
    client.round_trip(1).unwrap();
    client.publish(1, "amq.topic", "other", &Properties::default(), b"").unwrap();
    assert_eq!(client.await_failure(1).reply().unwrap().0, 403);
}

#[tokio::test]
async fn external_user_cannot_disconnect_an_mqtt_client_with_the_same_user_name() {
    let Some((mut broker, _service)) = start_with_service("30s", "1m") else { return };
    broker.add_user("app", ".*", ".*", ".*");
    let address = broker.node().listener("mqtt");
    let device = |password| e2e::mqtt::Options::new(address, "device").login("app", password);
    let mut owner = device("secret").connect().await.unwrap();
    device("external").connect().await.unwrap().ping().await.unwrap();
    owner.ping().await.unwrap();
}

#[test]
fn consumer_outlasts_an_outage_of_the_http_backend_but_not_a_denial() {
    let Some((broker, service)) = start_with_service("30s", "0s") else { return };
    let mut client = connect(&broker, "app", "external").unwrap();
    client.declare_queue(1, "own", DURABLE, &table! {}).unwrap();
    client.consume(1, "own", "c").unwrap();
    service.lock().unwrap().is_down = true;
    service.lock().unwrap().requests.clear();
    wait::until("the second check has begun", || service.lock().unwrap().requests.len() > 2);
    service.lock().unwrap().revoked = Some("/resource");
    service.lock().unwrap().is_down = false;
    assert_eq!(client.await_cancel(1).unwrap(), "c");
    service.lock().unwrap().revoked = Some("/vhost");
    assert_eq!(client.await_close().reply().unwrap().0, 320);
}

#[test]
fn a_slow_check_of_one_consumer_postpones_no_other_revocation() {
    let Some((broker, service)) = start_with_service("60s", "0s") else { return };
    let mut client = connect(&broker, "app", "external").unwrap();
    for queue in ["own1", "own2"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        client.consume(1, queue, queue).unwrap();
    }
    {
        let mut service = service.lock().unwrap();
        (service.ignored, service.revoked) = (Some("name=own1"), Some("/resource"));
    }
    assert_eq!(client.await_cancel(1).unwrap(), "own2");
    service.lock().unwrap().revoked = Some("/vhost");
    assert_eq!(client.await_close().reply().unwrap().0, 320);
}

#[test]
fn login_session_of_an_http_user_depends_on_the_backend() {
    let Some((broker, service)) = start_with_service("30s", "1m") else { return };
    broker.api.put("vhosts/hidden", &json!({}));
    let form = Some("username=guest&password=external");
    let login = broker.api.anonymous().request_with_headers("POST", "/api/login", &[], form);
    let login = login.unwrap();
    let cookie = ("cookie", login.header("set-cookie").unwrap().split(';').next().unwrap());
    assert_eq!(get_with(&broker, "/api/whoami", cookie).json()["tags"], json!(["management"]));
    assert_eq!(get_with(&broker, "/api/users", cookie).status, 401);
    assert_eq!(get_with(&broker, "/api/vhosts", cookie).json().as_array().unwrap().len(), 1);

    let api = broker.api.login("guest", "external");
    assert_eq!(api.put("queues/%2F/own", &json!({"durable": true})).status, 201);
    assert_eq!(api.put("queues/%2F/other", &json!({"durable": true})).status, 401);
    service.lock().unwrap().is_down = true;
    assert_eq!(get_with(&broker, "/api/whoami", cookie).status, 503);
    assert_eq!(api.get("whoami").status, 503);
}

#[test]
fn slow_http_backend_delays_no_other_client() {
    let Some((broker, service)) = start_with_service("60s", "1m") else { return };
    let options = broker.options().login("slow", "external");
    let slow = thread::spawn(move || error_code(options.connect()));
    wait::until("the backend is asked", || !service.lock().unwrap().unanswered.is_empty());
    broker.channel();
    connect(&broker, "app", "external").unwrap();
    assert!(!slow.is_finished());
    service.lock().unwrap().unanswered.clear();
    assert_eq!(slow.join().unwrap(), Some(320));
}

#[test]
fn slow_or_failed_http_backend_causes_a_temporary_refusal() {
    let Some((broker, service)) = start_with_service("1s", "1m") else { return };
    assert_eq!(error_code(connect(&broker, "slow", "external")), Some(320));
    let mut client = connect(&broker, "app", "external").unwrap();
    service.lock().unwrap().is_down = true;
    assert_eq!(error_code(connect(&broker, "app", "external")), Some(320));
    assert_eq!(error_code(client.declare_queue(1, "own", DURABLE, &table! {})), Some(541));
    service.lock().unwrap().is_down = false;
    let mut client = connect(&broker, "app", "external").unwrap();
    client.declare_queue(1, "own", DURABLE, &table! {}).unwrap();
}

/// The process of `oidc-provider.cjs`.
struct Provider {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Provider {
    fn start_with_broker() -> Option<(Broker, Self)> {
        let mut process = Command::new("node")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/oidc-provider.cjs"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to run node; run `make deps`");
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut provider = Self { process, output };
        let setup = NodeBuilder::new()
            .set("auth.backends", "internal,oauth2")
            .set("auth.oauth2.resource_server_id", "mq")
            .set("auth.oauth2.issuer", provider.read_line())
            .set("management.oauth.enabled", "true")
            .set("management.oauth.client_id", "console");
        Some((Broker::start_local(setup)?, provider))
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "the OIDC provider exited; run `npm ci` in tests/console");
        line.trim().to_owned()
    }

    fn call(&mut self, line: &str) -> String {
        writeln!(self.process.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.read_line()
    }

    /// Returns a token with all permissions, with `changes` applied to its claims.
    fn token(&mut self, changes: &Value) -> String {
        let scope = "mq.configure:*/* mq.write:*/* mq.read:*/* mq.tag:management";
        let mut claims = json!({"sub": "app", "aud": "mq", "scope": scope, "expiresIn": 600});
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        self.call(&claims.to_string())
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[test]
fn oauth2_tokens_grant_access() {
    let Some((broker, mut provider)) = Provider::start_with_broker() else { return };
    e2e::scenarios!(
        only_valid_tokens_are_accepted(&broker, &mut provider),
        login_is_refused_if_browsers_would_drop_the_cookie(&broker, &mut provider),
        new_token_applies_to_consumers_and_publishers(&broker, &mut provider),
        connection_closes_when_its_token_expires_unless_renewed(&broker, &mut provider),
        rotated_key_replaces_the_old_key(&broker, &mut provider),
    );
}

fn only_valid_tokens_are_accepted(broker: &Broker, provider: &mut Provider) {
    let whoami = |token: &str| {
        get_with(broker, "/api/whoami", ("authorization", format!("Bearer {token}").as_str()))
    };
    let valid = provider.token(&json!({"sub": "guest"}));
    connect(broker, "", &valid).unwrap();
    assert_eq!(whoami(&valid).json()["tags"], json!(["management"]));

    let payload = valid.split('.').nth(1).unwrap();
    for invalid in [
        provider.token(&json!({"expiresIn": -1})),
        provider.token(&json!({"aud": "other"})),
        provider.token(&json!({"iss": "https://other.example"})),
        format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)),
    ] {
        assert_eq!(error_code(connect(broker, "", &invalid)), Some(403));
        assert_eq!(whoami(&invalid).status, 401);
    }
    let elsewhere = provider.token(&json!({"sub": "guest", "scope": "mq.read:other/*"}));
    assert_eq!(error_code(connect(broker, "guest", &elsewhere)), Some(530));

    let settings = broker.api.anonymous().get("auth");
    let issuer = settings.json()["oauth_provider_url"].as_str().unwrap().to_owned();
    assert!(settings.header("content-security-policy").unwrap().ends_with(&issuer));
}

fn login_is_refused_if_browsers_would_drop_the_cookie(broker: &Broker, provider: &mut Provider) {
    let mut log_in = |claims: Value| {
        let form = format!("username=app&password={}", provider.token(&claims));
        let api = broker.api.anonymous();
        api.request_with_headers("POST", "/api/login", &[], Some(form.as_str())).unwrap()
    };
    assert_eq!(log_in(json!({})).status, 200);
    let refused = log_in(json!({"padding": "x".repeat(2500)}));
    assert_eq!(refused.status, 400);
    assert_eq!(refused.json()["error"], "cookie_too_large");
    assert!(refused.header("set-cookie").is_none());
}

fn rotated_key_replaces_the_old_key(broker: &Broker, provider: &mut Provider) {
    let old = provider.token(&json!({}));
    connect(broker, "", &old).unwrap();
    provider.call("rotate");
    let new = provider.token(&json!({}));
    wait::until("the new key is fetched", || connect(broker, "", &new).is_ok());
    assert_eq!(error_code(connect(broker, "", &old)), Some(403));
}

fn connection_closes_when_its_token_expires_unless_renewed(
    broker: &Broker,
    provider: &mut Provider,
) {
    let short = provider.token(&json!({"expiresIn": 4}));
    let mut renewed = connect(broker, "", &short).unwrap();
    let mut expiring = connect(broker, "", &short).unwrap();
    renewed.update_secret(&provider.token(&json!({})), "renewal").unwrap();
    assert_eq!(
        expiring.await_close().reply(),
        Some((320, "CONNECTION_FORCED - credential expired"))
    );
    renewed.declare_queue(1, "q", DURABLE, &table! {}).unwrap();

    let other_user = provider.token(&json!({"sub": "other"}));
    assert_eq!(error_code(renewed.update_secret(&other_user, "renewal")), Some(530));
}

fn new_token_applies_to_consumers_and_publishers(broker: &Broker, provider: &mut Provider) {
    let mut client = connect(broker, "", &provider.token(&json!({}))).unwrap();
    for queue in ["consumed", "published"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    client.consume(1, "consumed", "c").unwrap();
    client.publish(1, "", "published", &Properties::default(), b"").unwrap();
    let narrow = provider.token(&json!({"scope": "mq.read:%2F/other"}));
    client.update_secret(&narrow, "renewal").unwrap();
    assert_eq!(client.await_cancel(1).unwrap(), "c");
    client.publish(1, "", "published", &Properties::default(), b"").unwrap();
    assert_eq!(client.await_failure(1).reply().unwrap().0, 403);
}

#[test]
fn http_backend_decides_who_may_use_a_message_that_was_set_aside() {
    const MESSAGES: &str = "queues/%2F/amq.set-aside/messages";
    let Some((broker, service)) = start_with_service("30s", "1m") else { return };
    let mut client = connect(&broker, "guest", "guest").unwrap();
    client.confirm_select(1).unwrap();
    for queue in ["own-1", "other", "own-2", "own-2"] {
        client.publish(1, "", queue, &Properties::default(), "early").unwrap();
    }
    client.collect_confirms(1, 4).unwrap();
    let app = broker.api.login("app", "external");
    let count = |api: &e2e::http::Api| api.get_json(MESSAGES)["items"].as_array().unwrap().len();
    assert_eq!(count(&app), 3);
    let questions = service.lock().unwrap().requests.clone();
    assert_eq!(questions.iter().filter(|form| form.contains("&name=own-2")).count(), 1);

    for queue in ["own-1", "other"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    let replay = app.post("moves/%2F", &json!({"source": "amq.set-aside", "replay": true}));
    assert_eq!(replay.status, 201, "{}", replay.text());
    wait::until("the replay ends", || app.get_json("moves")[0]["state"] == "completed");
    assert_eq!(app.delete("queues/%2F/amq.set-aside/contents").status, 204);
    assert_eq!(count(&broker.api), 1);
    let depths = ["own-1", "other"].map(|queue| client.inspect_queue(1, queue).unwrap().messages);
    assert_eq!(depths, [1, 0]);
}
