//! HTTPS, TLS versions and listeners with several addresses.

use std::io::Write as _;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use e2e::broker::Broker;
use e2e::client::connect::ConnectOptions;
use e2e::http::{Api, HttpResponse, format_request, parse_response};
use e2e::node::{NodeBuilder, free_port};

pub(crate) const GUEST: (&str, &str) = ("authorization", "Basic Z3Vlc3Q6Z3Vlc3Q=");

pub(crate) fn testdata(name: &str) -> String {
    format!(
        "{}/../../crates/protocols/connection-driver/testdata/{name}",
        env!("CARGO_MANIFEST_DIR")
    )
}

pub(crate) fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

pub(crate) fn node_with_certificate() -> NodeBuilder {
    NodeBuilder::new()
        .set("tls.certificate", testdata("server.pem"))
        .set("tls.key", testdata("server.key"))
}

/// Sends `request` with `openssl s_client`, and returns all that the server sends until it closes.
fn exchange_over_tls(address: SocketAddr, options: &[&str], request: &str) -> Vec<u8> {
    let mut client = Command::new("openssl")
        .args(["s_client", "-quiet", "-verify_return_error", "-CAfile", &testdata("ca.pem")])
        .args(["-connect", &address.to_string()])
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("openssl must be installed; run `make deps`");
    // The process has already exited if the handshake failed.
    drop(client.stdin.take().unwrap().write_all(request.as_bytes()));
    client.wait_with_output().unwrap().stdout
}

/// Returns `None` if the handshake fails.
pub(crate) fn https(address: SocketAddr, options: &[&str], request: &str) -> Option<HttpResponse> {
    parse_response(&exchange_over_tls(address, options, request))
}

fn listed(api: &Api, protocol: &str) -> Vec<serde_json::Value> {
    let mut listeners = api.get_json("overview")["listeners"].as_array().unwrap().clone();
    listeners.retain(|listener| listener["protocol"] == protocol);
    listeners
}

#[test]
fn api_and_metrics_are_served_over_tls() {
    let (api, metrics) = (free_address(), free_address());
    let setup = node_with_certificate()
        .set("listeners.https", api.to_string())
        .set("listeners.metrics_tls", metrics.to_string())
        .set("metrics.tls.ca", testdata("ca.pem"))
        .set("metrics.tls.verify", "required");
    let Some(broker) = Broker::start_local(setup) else { return };
    let _stalled_handshake = std::net::TcpStream::connect(api).unwrap();
    let send = |request: String| https(api, &[], &request).unwrap();
    assert_eq!(send(format_request("GET", "/api/whoami", &[GUEST], "")).json()["name"], "guest");
    let login = send(format_request("POST", "/api/login", &[], "username=guest&password=guest"));
    assert!(login.header("set-cookie").unwrap().ends_with("; Secure"));
    for (origin, status) in [("http://localhost", 403), ("https://localhost", 201)] {
        let request = format_request("PUT", "/api/vhosts/v", &[GUEST, ("origin", origin)], "{}");
        assert_eq!(send(request).status, status, "{origin}");
    }

    let scrape = format_request("GET", "/metrics", &[], "");
    assert!(https(metrics, &[], &scrape).is_none(), "a client certificate is required");
    let (certificate, key) = (testdata("client.pem"), testdata("client.key"));
    let response = https(metrics, &["-cert", &certificate, "-key", &key], &scrape).unwrap();
    assert!(response.text().contains("rabbitmq_identity_info"));

    let expiring = broker.api.get("health/checks/certificate-expiration/9000/years").json();
    for (index, protocol) in ["https", "https/prometheus"].into_iter().enumerate() {
        assert_eq!(listed(&broker.api, protocol)[0]["tls"], true);
        assert_eq!(expiring["expired"][index]["protocol"], protocol);
    }
}

#[test]
fn each_listener_accepts_only_its_tls_versions() {
    let (amqps, api) = (free_address(), free_address());
    let setup = node_with_certificate()
        .set("listeners.amqps", amqps.to_string())
        .set("listeners.https", api.to_string())
        .set("tls.versions", "1.3")
        .set("management.tls.versions", "1.2");
    let Some(_broker) = Broker::start_local(setup) else { return };
    // The node answers an unsupported protocol header with its own, and closes.
    assert!(exchange_over_tls(amqps, &["-tls1_3"], "not AMQP").starts_with(b"AMQP"));
    assert!(exchange_over_tls(amqps, &["-tls1_2"], "not AMQP").is_empty());
    let request = format_request("GET", "/api/whoami", &[GUEST], "");
    assert_eq!(https(api, &["-tls1_2"], &request).unwrap().status, 200);
    assert!(https(api, &["-tls1_3"], &request).is_none());
}

#[test]
fn a_listener_opens_all_its_addresses() {
    let [first, second, http, other_http] = [(); 4].map(|()| free_address());
    // The IPv6 wildcard shares its port with an IPv4 address.
    let setup = NodeBuilder::new()
        .set("listeners.amqp", format!("[::]:{},{first},{second}", first.port()))
        .set("listeners.http", format!("{other_http},{http}"));
    let Some(broker) = Broker::start_local(setup) else { return };
    for address in [first, second] {
        ConnectOptions::new(address).connect().unwrap();
    }
    assert_eq!(listed(&Api::new(other_http), "http").len(), 2);
    let amqp = listed(&broker.api, "amqp");
    assert_eq!(amqp.len(), 3);
    assert!(amqp.iter().any(|listener| listener["ip_address"] == "::"), "{amqp:?}");
}
