//! A node behind HAProxy: the PROXY protocol and forwarded addresses. See `haproxy.cfg`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};

use e2e::broker::Broker;
use e2e::client::connect::ConnectOptions;
use e2e::http::{Api, format_request};
use e2e::wait::{until, until_some};

use crate::listeners::{GUEST, free_address, https, node_with_certificate, testdata};

const FRONTENDS: [&str; 10] = [
    "V1",
    "V2",
    "NO_HEADER",
    "PASSTHROUGH",
    "PASSTHROUGH_CLIENT",
    "TERMINATION",
    "TERMINATION_CLIENT",
    "HTTP",
    "HTTPS",
    "HTTPS_PASSTHROUGH",
];

/// A node with the user `alice`, and the proxy in front of it.
struct Deployment {
    broker: Broker,
    haproxy: Child,
    frontends: BTreeMap<&'static str, SocketAddr>,
}

impl Deployment {
    fn start(proxy_protocol: &str) -> Option<Self> {
        let (amqps, api) = (free_address(), free_address());
        let setup = node_with_certificate()
            .set("listeners.amqps", amqps.to_string())
            .set("listeners.https", api.to_string())
            .set("proxy.trusted", "127.0.0.2/32")
            .set("proxy.protocol", proxy_protocol);
        let mut broker = Broker::start_local(setup)?;
        broker.add_user("alice", ".*", ".*", ".*");
        let certificate = broker.node().temp_dir().join("haproxy.pem");
        let parts = ["server.pem", "server.key"].map(|name| fs::read(testdata(name)).unwrap());
        fs::write(&certificate, parts.concat()).unwrap();
        let frontends = BTreeMap::from(FRONTENDS.map(|name| (name, free_address())));
        let haproxy = Command::new("haproxy")
            .args(["-db", "-f", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/haproxy.cfg")])
            .env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()))
            .envs(frontends.iter().map(|(name, address)| (name, address.to_string())))
            .env("NODE_AMQP", broker.amqp.to_string())
            .env("NODE_AMQPS", amqps.to_string())
            .env("NODE_HTTP", broker.api.address.to_string())
            .env("NODE_HTTPS", api.to_string())
            .env("CERTIFICATE", certificate)
            .env("CA", testdata("ca.pem"))
            .spawn()
            .expect("haproxy must be installed; run `make deps`");
        let deployment = Self { broker, haproxy, frontends };
        let http = Api::new(deployment.frontends["HTTP"]).anonymous();
        until("HAProxy serves", || http.request("GET", "/api/auth", None).is_ok());
        Some(deployment)
    }

    fn options(&self, frontend: &str) -> ConnectOptions {
        ConnectOptions::new(self.frontends[frontend])
    }

    fn assert_guest_is_refused(&self, frontend: &str) {
        let error = self.options(frontend).connect().map(drop).unwrap_err();
        assert_eq!(error.reply().map(|(code, _)| code), Some(403), "{frontend}: {error:?}");
    }

    /// Waits for a log line that contains both texts.
    fn await_log(&mut self, message: &str, detail: &str) {
        let node = self.broker.node();
        until(&format!("the log has {message:?} with {detail:?}"), || {
            node.log().lines().any(|line| line.contains(message) && line.contains(detail))
        });
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        drop(self.haproxy.kill());
        drop(self.haproxy.wait());
    }
}

#[test]
fn proxy_protocol_reports_the_client_and_never_admits_guest() {
    let Some(mut deployment) = Deployment::start("amqp,amqps") else { return };
    let routes = [
        ("V1", "192.0.2.1", "V1", false),
        ("V2", "127.0.0.1", "V2", false),
        ("PASSTHROUGH_CLIENT", "192.0.2.3", "PASSTHROUGH", true),
        ("TERMINATION_CLIENT", "192.0.2.4", "TERMINATION", false),
    ];
    for (frontend, client, destination, is_tls) in routes {
        let connection = deployment.options(frontend).login("alice", "secret").connect().unwrap();
        let port = deployment.frontends[destination].port();
        let listed = until_some("the connection is listed with the proxy's port", || {
            let all = deployment.broker.api.get_json("connections");
            all.as_array()?.iter().find(|listed| listed["port"] == port).cloned()
        });
        assert_eq!(listed["peer_host"], client);
        assert_eq!(listed["ssl"], is_tls);
        deployment.await_log("connection opened", client);
        connection.close().unwrap();
    }
    let log = deployment.broker.node().log();
    for noise in ["connection lost", "TLS handshake", "trusted proxy"] {
        assert!(!log.contains(noise), "health checks must not be logged: {log}");
    }
    for (frontend, client, ..) in routes {
        deployment.assert_guest_is_refused(frontend);
        deployment.await_log("can only connect via localhost", client);
    }
}

#[test]
fn the_header_is_required_from_proxies_and_refused_from_others() {
    let Some(mut deployment) = Deployment::start("amqp,amqps") else { return };
    assert!(deployment.options("NO_HEADER").login("alice", "secret").connect().is_err());
    deployment.await_log("missing or invalid PROXY header", "127.0.0.2");

    deployment.broker.connect().close().unwrap();
    let mut direct = TcpStream::connect(deployment.broker.amqp).unwrap();
    direct.write_all(b"PROXY TCP4 192.0.2.9 127.0.0.1 1 2\r\nAMQP\0\0\x09\x01").unwrap();
    let mut reply = [0; 4];
    direct.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"AMQP", "the header is treated as an unsupported protocol");
}

#[test]
fn guest_is_refused_through_a_proxy_without_the_proxy_protocol() {
    let Some(deployment) = Deployment::start("") else { return };
    deployment.options("NO_HEADER").login("alice", "secret").connect().unwrap();
    deployment.assert_guest_is_refused("NO_HEADER");
}

#[test]
fn forwarded_headers_are_used_only_from_proxies() {
    let Some(mut deployment) = Deployment::start("amqp,amqps,https") else { return };
    let forged = [("x-forwarded-for", "192.0.2.9")];
    let whoami = |api: &Api| api.request_with_headers("GET", "/api/whoami", &forged, None).unwrap();
    // A proxy that is not declared cannot choose the address, and does not pass for a local client.
    assert_eq!(whoami(&deployment.broker.api).reason(), "User can only log in via localhost");
    let proxied = Api::new(deployment.frontends["HTTP"]);
    assert_eq!(whoami(&proxied.login("alice", "secret")).status, 200);
    assert_eq!(whoami(&proxied).reason(), "User can only log in via localhost");
    deployment.await_log("login refused", "127.0.0.1");

    let login = format_request("POST", "/api/login", &[], "username=alice&password=secret");
    let response = https(deployment.frontends["HTTPS"], &[], &login).unwrap();
    assert!(response.header("set-cookie").unwrap().ends_with("; Secure"));

    // A proxy that forwards TCP cannot vouch for HTTP headers.
    let request = format_request("GET", "/api/whoami", &[GUEST, forged[0]], "");
    let response = https(deployment.frontends["HTTPS_PASSTHROUGH"], &[], &request).unwrap();
    assert_eq!(response.status, 401);
    deployment.await_log("login refused", "192.0.2.5");
    assert!(!deployment.broker.node().log().contains("192.0.2.9"));
}
