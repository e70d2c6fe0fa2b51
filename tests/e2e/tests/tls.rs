//! TLS for clients and peers, with generated certificates: verification, mutual TLS, SASL EXTERNAL
//! and reloading.

use std::path::Path;
use std::process::{Command, Output};

use e2e::broker::Broker;
use e2e::client::topology::DURABLE;
use e2e::cluster::{self, Cluster, quorum_arguments};
use e2e::node::{NodeBuilder, free_port};
use e2e::wait::until;

/// The default key type, because generating an RSA key takes longer than starting a node.
const ECDSA: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const RSA: &str = "rsa:2048";

pub(crate) fn openssl(directory: &Path, arguments: &str) {
    let output = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(directory)
        .output()
        .expect("openssl must be installed; run `make deps`");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Creates `{name}.key` and the self-signed `{name}.pem`. The one named `ca` is the CA.
pub(crate) fn self_sign(directory: &Path, name: &str, common_name: &str) {
    self_sign_with_key_type(directory, name, common_name, ECDSA);
}

fn self_sign_with_key_type(directory: &Path, name: &str, common_name: &str, key_type: &str) {
    let files = format!("-keyout {name}.key -out {name}.pem");
    openssl(
        directory,
        &format!("req -x509 -newkey {key_type} -nodes {files} -days 2 -subj /CN={common_name}"),
    );
}

/// Creates `{name}.key` and `{name}.pem`, signed by the CA in `directory`.
pub(crate) fn issue_certificate(directory: &Path, name: &str, common_name: &str) {
    issue_with_key_type(directory, name, common_name, ECDSA);
}

fn issue_with_key_type(directory: &Path, name: &str, common_name: &str, key_type: &str) {
    std::fs::write(
        directory.join("extensions"),
        "subjectAltName=DNS:localhost,IP:127.0.0.1,DNS:alice\nbasicConstraints=CA:FALSE\n",
    )
    .unwrap();
    openssl(
        directory,
        &format!(
            "req -newkey {key_type} -nodes -keyout {name}.key -out {name}.request -subj \
             /CN={common_name}"
        ),
    );
    openssl(
        directory,
        &format!(
            "x509 -req -in {name}.request -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out \
             {name}.pem -extfile extensions"
        ),
    );
}

/// Returns the output of a TLS handshake, which includes the server's certificate.
fn handshake(directory: &Path, port: u16) -> String {
    let output = Command::new("openssl")
        .args(["s_client", "-CAfile", "ca.pem", "-connect", &format!("127.0.0.1:{port}")])
        .current_dir(directory)
        .output()
        .expect("openssl must be installed; run `make deps`");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn run_script(python: &std::ffi::OsStr, directory: &Path, port: u16, step: &str) -> Output {
    Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../python/tls.py"))
        .arg(port.to_string())
        .arg(step)
        .current_dir(directory)
        .output()
        .expect("failed to run python")
}

/// The certificates of these tests are valid for two days.
fn assert_expires_within_a_week(api: &e2e::http::Api, protocol: &str, certificate: &str) {
    assert_eq!(api.get("health/checks/certificate-expiration/1/days").status, 200);
    let response = api.get("health/checks/certificate-expiration/1/weeks");
    assert_eq!((response.status, &*response.reason()), (503, "Certificates expiring"));
    let expired = &response.json()["expired"][0];
    assert_eq!(expired["protocol"], protocol);
    let listeners = api.get_json("overview")["listeners"].take();
    let is_encrypted =
        |listener: &serde_json::Value| listener["protocol"] == protocol && listener["tls"] == true;
    assert!(listeners.as_array().unwrap().iter().any(is_encrypted), "{listeners}");
    assert_eq!(expired["certfile"], certificate);
    assert!(expired["certfile_expires_on"][0].is_string(), "{expired}");
    assert!(expired["cacertfile_expires_on"][0].is_string(), "{expired}");
}

#[test]
fn tls_with_client_certificates_and_reload() {
    let python = e2e::node::python();
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    self_sign(directory, "ca", "authority");
    issue_certificate(directory, "server", "localhost");
    issue_certificate(directory, "client", "alice");
    let port = free_port();
    let path = |name: &str| directory.join(name).display().to_string();
    let setup = NodeBuilder::new()
        .set("listeners.amqps", format!("127.0.0.1:{port}"))
        .set("tls.certificate", path("server.pem"))
        .set("tls.key", path("server.key"))
        .set("tls.ca", path("ca.pem"))
        .set("tls.verify", "optional")
        .set("tls.login_from", "common_name")
        .set("auth.mechanisms", "PLAIN, EXTERNAL");
    let Some(broker) = Broker::start_local(setup) else { return };
    broker.add_user("alice", ".*", ".*", ".*");
    let run_step = |step: &str| {
        let output = run_script(&python, directory, port, step);
        assert!(
            output.status.success(),
            "{step}: {}\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_expires_within_a_week(&broker.api, "amqp/ssl", &path("server.pem"));
    assert_eq!(run_step("external"), "alice");
    let listed = run_step(&format!("list-connections={}", broker.api.address));
    let connection = &serde_json::from_str::<serde_json::Value>(&listed).unwrap()[0];
    assert_eq!(connection["ssl"], true);
    assert_eq!(connection["peer_cert_subject"], "CN=alice");
    assert_eq!(connection["peer_cert_issuer"], "CN=authority");
    for field in
        ["peer_cert_validity", "ssl_protocol", "ssl_cipher", "ssl_hash", "ssl_key_exchange"]
    {
        assert!(connection[field].is_string(), "{field}");
    }
    run_step("external-without-certificate");
    run_step("plaintext-on-the-tls-port");
    run_step("resume");
    // A new certificate is used for new connections without a restart.
    issue_certificate(directory, "next", "localhost");
    let next = std::fs::read_to_string(directory.join("next.pem")).unwrap();
    std::fs::rename(directory.join("next.key"), directory.join("server.key")).unwrap();
    std::fs::rename(directory.join("next.pem"), directory.join("server.pem")).unwrap();
    until("the new certificate is served", || handshake(directory, port).contains(next.trim()));
    run_step("plain");
}

#[test]
fn login_by_alternative_name_with_a_restricted_cipher_suite() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    // The other tests use ECDSA, so this one covers RSA in every role.
    self_sign_with_key_type(directory, "ca", "authority", RSA);
    issue_with_key_type(directory, "server", "localhost", RSA);
    issue_with_key_type(directory, "client", "unknown", RSA);
    let port = free_port();
    let path = |name: &str| directory.join(name).display().to_string();
    let setup = NodeBuilder::new()
        .set("listeners.amqps", format!("127.0.0.1:{port}"))
        .set("tls.certificate", path("server.pem"))
        .set("tls.key", path("server.key"))
        .set("tls.ca", path("ca.pem"))
        .set("tls.verify", "optional")
        .set("tls.ciphers", "ECDHE-RSA-AES128-GCM-SHA256")
        .set("tls.login_from", "subject_alternative_name")
        .set("tls.login_san_index", "1")
        .set("auth.mechanisms", "PLAIN, EXTERNAL");
    let Some(broker) = Broker::start_local(setup) else { return };
    broker.add_user("alice", ".*", ".*", ".*");
    let run_step = |step: &str| {
        let output = run_script(&e2e::node::python(), directory, port, step);
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    run_step("external");
    let listed = run_step(&format!("list-connections={}", broker.api.address));
    let connection = &serde_json::from_slice::<serde_json::Value>(&listed).unwrap()[0];
    assert_eq!(connection["ssl_cipher"], "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
}

#[test]
fn peer_tls_requires_a_trusted_certificate() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    self_sign(directory, "ca", "authority");
    issue_certificate(directory, "node", "node");
    let path = |name: &str| directory.join(name).display().to_string();
    let install_certificate = |from: &str| {
        for file in ["key", "pem"] {
            std::fs::copy(path(&format!("{from}.{file}")), path(&format!("third.{file}"))).unwrap();
        }
    };
    install_certificate("node");
    let mut cluster = cluster::ClusterBuilder::new()
        .set("cluster.tls.certificate", path("node.pem"))
        .set("cluster.tls.key", path("node.key"))
        .set("cluster.tls.ca", path("ca.pem"))
        .set_on(2, "cluster.tls.certificate", path("third.pem"))
        .set_on(2, "cluster.tls.key", path("third.key"))
        .start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "x").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked().len(), 1);
    assert_eq!(cluster.channel(2).await_get(1, "q").text(), "x");
    // The node acknowledges after get-ok; this count is ordered behind that acknowledgement.
    assert_eq!(cluster.channel(2).inspect_queue(1, "q").unwrap().messages, 0);
    assert_expires_within_a_week(&cluster.api(0), "clustering", &path("node.pem"));
    // Restart n2 with the correct cluster secret but a self-signed certificate.
    cluster.kill(2);
    self_sign(directory, "own", "own");
    install_certificate("own");
    cluster.spawn(2);
    until("the certificate is refused", || cluster.nodes[0].log().contains("TLS: "));
    let running = |cluster: &Cluster| {
        let nodes = cluster.api(0).get_json("nodes");
        nodes.as_array().unwrap().iter().filter(|node| node["running"] == true).count()
    };
    assert_eq!(running(&cluster), 2);
    // With a certificate signed by the CA, n2 is accepted without a restart.
    install_certificate("node");
    cluster.await_formed();
    assert_eq!(running(&cluster), 3);
    assert_eq!(cluster.channel(2).inspect_queue(1, "q").unwrap().messages, 0);
}

#[test]
fn chain_is_completed_from_the_ca_file() {
    let temp = tempfile::tempdir().unwrap();
    let (root, inner) = (temp.path(), temp.path().join("inner"));
    std::fs::create_dir(&inner).unwrap();
    self_sign(root, "ca", "root");
    let files = "-keyout inner/ca.key -out inner/ca.pem -CA ca.pem -CAkey ca.key";
    openssl(root, &format!("req -x509 -newkey {ECDSA} -nodes {files} -days 2 -subj /CN=inner"));
    issue_certificate(&inner, "server", "localhost");
    let bundle = [root, &inner].map(|it| std::fs::read_to_string(it.join("ca.pem")).unwrap());
    std::fs::write(root.join("bundle.pem"), format!("\u{feff}{}", bundle.concat())).unwrap();
    let port = free_port();
    let _node = NodeBuilder::new()
        .set("listeners.amqps", format!("127.0.0.1:{port}"))
        .set("tls.certificate", inner.join("server.pem").to_str().unwrap())
        .set("tls.key", inner.join("server.key").to_str().unwrap())
        .set("tls.ca", root.join("bundle.pem").to_str().unwrap())
        .start();
    assert!(handshake(root, port).contains("Verification: OK"));
}
