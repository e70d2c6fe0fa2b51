//! The alert rules and the dashboard in `config/monitoring`, checked with Prometheus.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, quorum_arguments};
use e2e::http::{Api, encode_segment};
use e2e::node::free_port;
use e2e::pair;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Metrics without a series on a healthy plaintext cluster, and the modules that define them.
const CONDITIONAL_METRICS: [(&str, &str); 7] = [
    ("leveret_certificate_expiry_timestamp_seconds", "health"),
    ("leveret_reconciliation_failures_total", "reconciliation"),
    ("leveret_reconciliation_queues_blocked", "reconciliation"),
    ("leveret_reconciliation_steps_total", "reconciliation"),
    ("leveret_set_aside_messages", "aggregated"),
    ("leveret_set_aside_nearly_full", "aggregated"),
    ("leveret_shortage_queue_bytes", "aggregated"),
];

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(repository_path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()))
}

/// A Prometheus server with the shipped configuration and rules. Killed when dropped.
struct Prometheus {
    child: Child,
    api: Api,
    _directory: TempDir,
}

impl Prometheus {
    fn start(targets: &[SocketAddr]) -> Self {
        let directory = TempDir::new().unwrap();
        let mut config = read("config/monitoring/prometheus.yml").replace("15s", "500ms");
        for (host, target) in ["a", "b", "c"].into_iter().zip(targets) {
            config = config.replace(&format!("{host}.example.com:15692"), &target.to_string());
        }
        config = config.replace("/etc/prometheus/leveret-password", "/dev/null");
        fs::write(directory.path().join("prometheus.yml"), config).unwrap();
        let rules = read("config/monitoring/alerts.yml");
        fs::write(directory.path().join("alerts.yml"), rules).unwrap();
        let address = free_address();
        let child = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(directory.path())
            .spawn()
            .expect("failed to start prometheus; run `make deps`");
        Self { child, api: Api::new(address).anonymous(), _directory: directory }
    }

    fn is_ready(&self) -> bool {
        self.api.request("GET", "/-/ready", None).is_ok_and(|response| response.status == 200)
    }

    fn get(&self, path: &str) -> Value {
        self.api.get_json(&format!("v1/{path}"))["data"].take()
    }

    /// Returns the number of series in the result of an instant query.
    fn count(&self, query: &str) -> usize {
        items(&self.get(&format!("query?query={}", encode_segment(query)))["result"]).count()
    }

    fn rule_queries(&self) -> Vec<String> {
        let rules = self.get("rules");
        let rules = items(&rules["groups"]).flat_map(|group| items(&group["rules"]));
        rules.map(|rule| text(&rule["query"])).collect()
    }

    /// Returns the names of the pending and firing alerts.
    fn active_alerts(&self) -> BTreeSet<String> {
        let alerts = self.get("alerts");
        items(&alerts["alerts"]).map(|alert| text(&alert["labels"]["alertname"])).collect()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Returns the dashboard's queries, with values for Grafana's variables.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read("config/monitoring/dashboard.json")).unwrap();
    items(&dashboard["panels"])
        .flat_map(|panel| items(&panel["targets"]))
        .map(|target| text(&target["expr"]))
        .map(|query| query.replace("$job", "leveret").replace("$__rate_interval", "1m"))
        .collect()
}

fn metric_names(query: &str) -> impl Iterator<Item = &str> {
    query
        .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| ["leveret_", "rabbitmq_", "process_"].iter().any(|p| word.starts_with(p)))
}

#[test]
fn rules_pass_promtool_checks_and_unit_tests() {
    for arguments in [
        ["check", "config", "prometheus.yml"],
        ["check", "rules", "alerts.yml"],
        ["test", "rules", "alerts.test.yml"],
    ] {
        let status = Command::new("promtool")
            .args(arguments)
            .current_dir(repository_path("config/monitoring"))
            .status()
            .expect("failed to run promtool; run `make deps`");
        assert!(status.success(), "promtool {arguments:?} failed");
    }
}

#[test]
fn every_alert_is_tested_and_documented() {
    let rules = read("config/monitoring/alerts.yml");
    let tests = read("config/monitoring/alerts.test.yml");
    let manual = read("docs/monitoring.md");
    let rules: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(!rules.is_empty());
    for rule in rules {
        let name = rule.lines().next().unwrap();
        let field = |key: &str| {
            let value = rule.lines().find_map(|line| line.trim().strip_prefix(key));
            value.unwrap_or_else(|| panic!("{name} has no {key}"))
        };
        assert!(["warning", "critical"].contains(&field("severity: ")), "{name}");
        assert!(!field("summary: ").is_empty(), "{name}");
        for expected in ["exp_alerts: []", "exp_alerts:\n"] {
            let case = format!("alertname: {name}\n        {expected}");
            assert!(tests.contains(&case), "{name} has no test with {expected:?}");
        }
        let anchor = field("runbook: docs/monitoring.md#");
        let section = manual.split("\n### ").find(|section| {
            section.lines().next().unwrap().to_lowercase().replace(' ', "-") == anchor
        });
        let is_documented = section.is_some_and(|section| section.contains(&format!("`{name}`")));
        assert!(is_documented, "docs/monitoring.md#{anchor} does not describe {name}");
    }
}

#[test]
fn rules_and_dashboard_match_a_running_cluster() {
    // Prometheus takes five seconds to discover its targets, so it starts first.
    let targets = [free_address(), free_address(), free_address()];
    let prometheus = Prometheus::start(&targets);
    let mut setup = ClusterBuilder::new()
        .set("quorum_queue.continuous_membership_reconciliation.enabled", "true")
        .set("quorum_queue.continuous_membership_reconciliation.trigger_interval", "100ms");
    for (node, target) in targets.iter().enumerate() {
        setup = setup.set_on(node, "listeners.metrics", target.to_string());
    }
    let mut cluster = setup.start();
    let response = cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" }));
    assert_eq!(response.status, 201, "{}", response.text());
    pair::await_in_sync(&cluster, 0);
    pair::declare_pair_queue(&mut cluster, 0);
    let mut client = cluster.channel(0);
    client.declare_queue(1, "quorum", DURABLE, &quorum_arguments()).unwrap();
    client
        .declare_queue(1, "stream", DURABLE, &e2e::table! { "x-queue-type" => "stream" })
        .unwrap();
    cluster.await_depth(0, "stream", 0);
    cluster.await_available(0, "quorum");
    cluster.await_available(0, "q");
    assert!(cluster.api(0).post("reconciliation/now", &json!({})).status < 300);

    until("Prometheus is ready", || prometheus.is_ready());
    until_equal("targets with two samples", &6, || prometheus.count("sum_over_time(up[1m]) >= 2"));
    let (rules, panels) = (prometheus.rule_queries(), dashboard_queries());
    assert!(!rules.is_empty() && !panels.is_empty());

    let mut names: BTreeSet<&str> =
        rules.iter().chain(&panels).flat_map(|query| metric_names(query)).collect();
    for (name, module) in CONDITIONAL_METRICS {
        let source = read(&format!("crates/admin/management/src/metrics/{module}.rs"));
        assert!(names.remove(name) && source.contains(&format!("\"{name}\"")), "{name}");
    }
    until_equal("all metrics exist", &Vec::new(), || {
        names.iter().filter(|name| prometheus.count(name) == 0).collect()
    });
    until_equal("all dashboard queries return data", &Vec::new(), || {
        panels.iter().filter(|query| prometheus.count(query) == 0).collect()
    });
    // The list of alerts is also empty before the rules have been evaluated.
    until_equal("no rule matches", &Vec::new(), || {
        rules.iter().filter(|query| prometheus.count(query) > 0).collect()
    });
    until_equal("no alert is active", &BTreeSet::new(), || prometheus.active_alerts());

    let await_alerts = |expected: &[&str]| {
        until_equal("no expected alert is missing", &Vec::new(), || {
            let active = prometheus.active_alerts();
            expected.iter().filter(|name| !active.contains(**name)).collect()
        });
    };
    cluster.kill(1);
    await_alerts(&["LeveretNodeDown", "LeveretPeerUnreachable", "LeveretJournalPairNotInSync"]);
    assert!(!prometheus.active_alerts().contains("LeveretJournalNotServed"));
    cluster.kill(2);
    await_alerts(&["LeveretQuorumQueueWithoutLeader", "LeveretJournalNotServed"]);
}
