//! The broker under test: a local Leveret node or an external broker.
//!
//! Set `E2E_BROKER_URI=amqp://HOST:PORT` and `E2E_BROKER_HTTP=http://HOST:PORT` to validate the
//! tests' expectations against a running RabbitMQ 4.3. Each test then gets its own virtual host.
//! Tests check [`Broker::is_leveret`] where Leveret differs intentionally.

use std::net::{SocketAddr, ToSocketAddrs};

use serde_json::json;

use crate::client::Client;
use crate::client::connect::ConnectOptions;
use crate::http::{Api, encode_segment};
use crate::node::{Node, NodeBuilder};

/// A handle to the broker under test.
#[derive(Debug)]
pub struct Broker {
    pub amqp: SocketAddr,
    /// Management API client, authenticated as `guest`.
    pub api: Api,
    pub vhost: String,
    /// The local node; `None` for an external broker.
    pub node: Option<Node>,
}

impl Broker {
    /// Uses the external broker if one is configured, and otherwise starts a local node.
    pub fn start() -> Self {
        Self::start_with(NodeBuilder::new())
    }

    /// Like [`start`](Self::start). `setup` applies only to a local node.
    pub fn start_with(setup: NodeBuilder) -> Self {
        Self::external().unwrap_or_else(|| Self::spawn_local(setup))
    }

    /// Starts a local node, or returns `None` if the tests run against an external broker.
    pub fn start_local(setup: NodeBuilder) -> Option<Self> {
        if external_address().is_some() {
            eprintln!("skipped: requires a local node");
            return None;
        }
        Some(Self::spawn_local(setup))
    }

    fn spawn_local(setup: NodeBuilder) -> Self {
        let node = setup.start();
        Self { amqp: node.amqp, api: Api::new(node.http), vhost: "/".into(), node: Some(node) }
    }

    fn external() -> Option<Self> {
        let amqp = external_address()?;
        let http =
            std::env::var("E2E_BROKER_HTTP").expect("E2E_BROKER_URI requires E2E_BROKER_HTTP");
        let api = Api::new(resolve_uri(&http));
        let name = std::thread::current().name().unwrap_or("case").replace("::", "-");
        let vhost = format!("e2e-{name}");
        api.delete(&format!("vhosts/{}", encode_segment(&vhost)));
        let response = api.put(&format!("vhosts/{}", encode_segment(&vhost)), &json!({}));
        assert!(response.status < 300, "failed to create the virtual host: {}", response.text());
        let full_access = json!({ "configure": ".*", "write": ".*", "read": ".*" });
        api.put(&format!("permissions/{}/guest", encode_segment(&vhost)), &full_access);
        Some(Self { amqp, api, vhost, node: None })
    }

    /// Returns whether this is a local Leveret node, to which the intentional differences from
    /// RabbitMQ apply.
    pub fn is_leveret(&self) -> bool {
        self.node.is_some()
    }

    /// Returns the local node. Panics for an external broker.
    pub fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("this test requires a local node")
    }

    /// Returns connection options for `guest` on the test's virtual host.
    pub fn options(&self) -> ConnectOptions {
        ConnectOptions::new(self.amqp).vhost(&self.vhost)
    }

    /// Connects as `guest`.
    pub fn connect(&self) -> Client {
        self.options().connect().expect("connect as guest")
    }

    /// Connects and opens channel 1.
    pub fn channel(&self) -> Client {
        let mut client = self.connect();
        client.open_channel(1).expect("open channel");
        client
    }

    /// Returns the percent-encoded virtual host name.
    pub fn vhost_segment(&self) -> String {
        encode_segment(&self.vhost)
    }

    /// Returns the API path of a queue.
    pub fn queue_path(&self, queue: &str) -> String {
        format!("queues/{}/{}", self.vhost_segment(), encode_segment(queue))
    }

    /// Returns the API path of an exchange.
    pub fn exchange_path(&self, exchange: &str) -> String {
        format!("exchanges/{}/{}", self.vhost_segment(), encode_segment(exchange))
    }

    /// Creates a management user with the password `secret` and the given permissions.
    pub fn add_user(&self, name: &str, configure: &str, write: &str, read: &str) {
        let response = self.api.put(
            &format!("users/{}", encode_segment(name)),
            &json!({ "password": "secret", "tags": "management" }),
        );
        assert!(response.status < 300, "user {name}: {}", response.text());
        self.set_permissions(name, configure, write, read);
    }

    /// Sets a user's permissions on the test's virtual host.
    pub fn set_permissions(&self, name: &str, configure: &str, write: &str, read: &str) {
        let path = format!("permissions/{}/{}", self.vhost_segment(), encode_segment(name));
        let body = json!({ "configure": configure, "write": write, "read": read });
        let response = self.api.put(&path, &body);
        assert!(response.status < 300, "permissions of {name}: {}", response.text());
    }

    /// Sets a policy on the test's virtual host.
    pub fn set_policy(&self, name: &str, pattern: &str, definition: &serde_json::Value) {
        let path = format!("policies/{}/{name}", self.vhost_segment());
        let body = json!({ "pattern": pattern, "definition": definition, "apply-to": "all" });
        let response = self.api.put(&path, &body);
        assert!(response.status < 300, "policy {name}: {}", response.text());
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if self.node.is_none() && !std::thread::panicking() {
            self.api.delete(&format!("vhosts/{}", self.vhost_segment()));
        }
    }
}

fn external_address() -> Option<SocketAddr> {
    std::env::var("E2E_BROKER_URI").ok().map(|uri| resolve_uri(&uri))
}

fn resolve_uri(uri: &str) -> SocketAddr {
    let host = uri.split_once("://").map_or(uri, |(_, rest)| rest);
    let host = host.rsplit('@').next().unwrap_or_default();
    let host = host.split('/').next().unwrap_or_default();
    host.to_socket_addrs()
        .ok()
        .and_then(|mut addresses| addresses.next())
        .unwrap_or_else(|| panic!("failed to resolve {uri:?}"))
}
