//! Third-party clients over TCP, TLS and WebSocket.

use std::ffi::OsStr;
use std::process::Command;

use e2e::broker::Broker;
use e2e::node::{self, NodeBuilder};
use serde_json::json;
use tempfile::TempDir;

use crate::tls::{issue_certificate, self_sign};

const LISTENERS: [&str; 8] =
    ["mqtt", "mqtts", "web_mqtt", "web_mqtts", "stomp", "stomps", "web_stomp", "web_stomps"];
const PYTHON_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../python/mqtt_stomp.py");
const NODE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/web-clients.cjs");

/// A node with all listeners, and a certificate with which clients log in as `alice`.
struct Fixture {
    broker: Broker,
    certificates: TempDir,
}

impl Fixture {
    fn start(setup: NodeBuilder) -> Option<Self> {
        let certificates = tempfile::tempdir().unwrap();
        let directory = certificates.path();
        self_sign(directory, "ca", "ca");
        issue_certificate(directory, "server", "localhost");
        issue_certificate(directory, "client", "alice");
        let path = |name: &str| directory.join(name).display().to_string();
        let setup = setup
            .listeners(&LISTENERS)
            .set("tls.certificate", path("server.pem"))
            .set("tls.key", path("server.key"))
            .set("tls.ca", path("ca.pem"))
            .set("tls.verify", "optional")
            .set("tls.login_from", "common_name")
            .set("mqtt.certificate_login", "true")
            .set("stomp.certificate_login", "true");
        let broker = Broker::start_local(setup)?;
        broker.add_user("alice", ".*", ".*", ".*");
        Some(Self { broker, certificates })
    }

    fn port(&self, listener: &str) -> u16 {
        self.broker.node.as_ref().unwrap().listener(listener).port()
    }

    /// Runs a program in the directory of the certificates. Returns its standard output, or all its
    /// output if it fails.
    fn run<'a>(
        &self,
        program: impl AsRef<OsStr>,
        arguments: impl IntoIterator<Item = &'a str>,
    ) -> Result<String, String> {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(&self.certificates);
        let output = command
            .output()
            .unwrap_or_else(|error| panic!("failed to run {command:?}: {error}; run `make deps`"));
        let [out, error] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        if output.status.success() { Ok(out.into()) } else { Err(format!("{out}{error}")) }
    }

    fn run_script(&self, interpreter: impl AsRef<OsStr>, script: &str, steps: &[&str]) {
        let names = LISTENERS.into_iter().chain(["amqp", "http"]);
        let ports: serde_json::Value = names.map(|name| (name, json!(self.port(name)))).collect();
        let ports = ports.to_string();
        if let Err(output) = self.run(interpreter, [&[script, &ports], steps].concat()) {
            panic!("{script} failed:\n{output}");
        }
    }

    /// Runs `mosquitto_pub` or `mosquitto_sub` with arguments that are separated by spaces.
    fn mosquitto(&self, tool: &str, listener: &str, arguments: &str) -> Result<String, String> {
        let arguments = format!("-h localhost -p {} {arguments}", self.port(listener));
        self.run(format!("mosquitto_{tool}"), arguments.split(' '))
    }
}

#[test]
fn mosquitto_clients() {
    let Some(fixture) = Fixture::start(NodeBuilder::new()) else { return };
    let logins = [
        ("mqtt", "-u guest -P guest"),
        ("mqtts", "--cafile ca.pem -u guest -P guest"),
        ("mqtts", "--cafile ca.pem --cert client.pem --key client.key"),
    ];
    for (qos, (listener, login)) in logins.into_iter().enumerate() {
        for version in ["31", "311", "5"] {
            let id = format!("{version}-{qos}");
            let run = |tool, arguments: &str| {
                let arguments = format!("{login} -V {version} -q {qos} -t t/{id} {arguments}");
                fixture.mosquitto(tool, listener, &arguments).unwrap()
            };
            let (properties, expected) = match version {
                "5" => {
                    ("-m hello -D publish content-type a/b -D publish user-property k v", "a/b|k:v")
                }
                _ => ("-m hello", "|"),
            };
            // A stored session lets the programs run one after the other.
            run("sub", &format!("-c -i {id} -E"));
            // An offline session gets no message with QoS 0, except a retained one when it subscribes.
            run("pub", &format!("{properties}{}", if qos == 0 { " -r" } else { "" }));
            let received = run("sub", &format!("-c -i {id} -C 1 -W 30 -F %t|%q|%p|%C|%P"));
            assert_eq!(received.trim(), format!("t/{id}|{qos}|hello|{expected}"));
        }
    }
    for login in ["--cafile ca.pem", "--cafile ca.pem -u guest -P wrong"] {
        let error = fixture.mosquitto("pub", "mqtts", &format!("{login} -t t -m m")).unwrap_err();
        assert!(error.contains("bad user name or password"), "{error}");
    }
}

#[test]
fn paho_stomp_py_and_pika_exchange_messages_with_properties() {
    let Some(fixture) = Fixture::start(NodeBuilder::new()) else { return };
    fixture.run_script(node::python(), PYTHON_SCRIPT, &[]);
}

#[test]
fn mqtt_js_and_stompjs_exchange_messages_and_only_trusted_pages_log_in_as_guest() {
    let setup = NodeBuilder::new().set("auth.anonymous_user", "guest");
    let Some(mut fixture) = Fixture::start(setup) else { return };
    fixture.run_script("node", NODE_SCRIPT, &["messages", "unlisted-origins"]);
    let node = fixture.broker.node();
    node.set("web_mqtt.allow_origins", "https://app.example");
    node.set("web_stomp.allow_origins", "https://app.example");
    node.restart();
    fixture.run_script("node", NODE_SCRIPT, &["listed-origins"]);
}
