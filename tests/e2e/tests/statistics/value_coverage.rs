//! Runs a workload and fails for every metric, health check and API field other than a string that
//! had only one value throughout. The exceptions are the constants that `docs/compatibility.md`
//! lists, and the entries of `covered.txt`, which name the test that makes the value change.

use std::collections::{BTreeMap, BTreeSet};

use e2e::client::basic::{EXCLUSIVE_CONSUMER, NO_ACK};
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE};
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::wait::until;
use e2e::{pair, table};
use serde_json::{Value, json};

use super::{QUEUES, declare_queues, exercise, publish, publish_unroutable, scrape};

/// The name of each audited resource, and its path.
const RESOURCES: [(&str, &str); 12] = [
    ("overview", "overview"),
    ("node", "nodes"),
    ("node", "nodes/leveret@n0/memory"),
    ("logins", "auth/attempts/leveret@n0"),
    ("vhost", "vhosts"),
    ("exchange", "exchanges"),
    ("queue", "queues"),
    ("connection", "connections"),
    ("channel", "channels"),
    ("consumer", "consumers"),
    ("replica", "queues/quorum/%2F/quorum/status"),
    ("reconciliation", "reconciliation"),
];

const HEALTH_CHECKS: [&str; 17] = [
    "alarms",
    "local-alarms",
    "virtual-hosts",
    "is-in-service",
    "ready-to-serve-clients",
    "below-node-connection-limit",
    "reached-target-cluster-size",
    "protocol-listener/amqp",
    "certificate-expiration/1/days",
    "node-is-quorum-critical",
    "metadata-store/initialized",
    "new-quorum-queue-replicas-have-finished-initial-sync",
    "quorum-queues-without-lost-members",
    "quorum-queues-without-elected-leaders/all-vhosts",
    "journals-are-served",
    "journals-are-in-sync",
    "journal-integrity",
];

/// Fields that only echo what a client has sent.
const ECHOED_FIELDS: [&str; 3] = ["arguments", "client_properties", "effective_policy_definition"];

/// The distinct values seen under each name, such as `node.mem_used` or `metric.rabbitmq_queues`.
#[derive(Default)]
struct Audit {
    values: BTreeMap<String, BTreeSet<String>>,
    /// Names that had a string or an object, so that null and `[]` are not their only values.
    populated: BTreeSet<String>,
}

impl Audit {
    /// Reads everything from node 1, and what is node-specific from the other running nodes too.
    fn observe(&mut self, cluster: &Cluster) {
        for (name, path) in RESOURCES {
            let response = cluster.api(1).get(path);
            let items = match response.json() {
                _ if response.status != 200 => continue,
                Value::Array(items) => items,
                item => vec![item],
            };
            for item in &items {
                match item["type"].as_str().filter(|_| name == "queue") {
                    Some(kind) => self.record(&format!("{kind}_queue"), item),
                    None => self.record(name, item),
                }
            }
        }
        let port = format!("port-listener/{}", cluster.amqp(1).port());
        for node in cluster.reachable() {
            for journal in cluster.api(node).get("journals").json().as_array().into_iter().flatten()
            {
                self.record("journal", journal);
            }
            for check in HEALTH_CHECKS.into_iter().chain([&*port]) {
                let status = cluster.api(node).get(&format!("health/checks/{check}")).status;
                self.record(&format!("check.{}", check.split('/').next().unwrap()), &json!(status));
            }
            let detailed = "/metrics/detailed?family=vhost_status&family=exchange_names&family=exchange_bindings";
            for (name, path) in [
                ("metric", "/metrics"),
                ("object_metric", "/metrics/per-object"),
                ("metric", detailed),
            ] {
                for (series, value) in scrape(cluster, node, path) {
                    let family = series.split('{').next().unwrap();
                    let kind = if series.contains("rabbit_quorum_queue") { "quorum_" } else { "" };
                    self.record(&format!("{kind}{name}.{family}"), &json!(value));
                }
            }
        }
    }

    fn record(&mut self, name: &str, value: &Value) {
        match value {
            // One function derives every rate from its total; the sampler's tests cover it.
            Value::Object(fields) if fields.get("rate").is_some_and(Value::is_number) => {}
            Value::Object(fields) => {
                for (key, value) in
                    fields.iter().filter(|(key, _)| !ECHOED_FIELDS.contains(&key.as_str()))
                {
                    self.record(&format!("{name}.{key}"), value);
                }
                self.populated.insert(name.to_owned());
            }
            Value::Array(items) if !items.is_empty() => {
                for item in items {
                    self.record(name, item);
                }
            }
            Value::String(_) => {
                self.populated.insert(name.to_owned());
            }
            _ => {
                self.values.entry(name.to_owned()).or_default().insert(value.to_string());
            }
        }
    }

    /// Observes until each of `names` has had two values, or is a text that has appeared.
    fn await_change(&mut self, cluster: &Cluster, names: &[&str]) {
        for name in names {
            until(&format!("{name} changes"), || {
                self.observe(cluster);
                self.populated.contains(*name)
                    || self.values.get(*name).is_some_and(|values| values.len() > 1)
            });
        }
    }

    fn unexplained(&self) -> Vec<String> {
        let (constants, covered) = (documented_constants(), covered_elsewhere());
        let is_exempt = |name: &str| {
            constants
                .iter()
                .chain(&covered)
                .any(|part| format!(".{name}.").contains(&format!(".{part}.")))
        };
        let is_placeholder = |name: &String, value: &String| {
            self.populated.contains(name) && ["null", "[]"].contains(&value.as_str())
        };
        let unchanged = self.values.iter().filter(|(_, values)| values.len() == 1);
        unchanged
            .map(|(name, values)| (name, values.first().unwrap()))
            .filter(|(name, value)| !is_exempt(name) && !is_placeholder(name, value))
            .map(|(name, value)| format!("{name} = {value}"))
            .collect()
    }
}

fn read_repo_file(path: &str) -> String {
    let path = format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The names in the first column of the table of constants.
fn documented_constants() -> Vec<String> {
    let text = read_repo_file("docs/compatibility.md");
    let section = text.lines().skip_while(|line| *line != "### Constants").skip(1);
    let rows = section.take_while(|line| !line.starts_with('#'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// The names in `covered.txt`, after checking that their tests exist.
fn covered_elsewhere() -> Vec<String> {
    let mut names = Vec::new();
    for line in read_repo_file("tests/e2e/tests/statistics/covered.txt").lines() {
        if line.starts_with(' ') {
            names.push(line.trim().to_owned());
        } else if let Some((path, test)) = line.split_once("::") {
            assert!(
                read_repo_file(path).contains(&format!("fn {test}(")),
                "there is no test {line}"
            );
        }
    }
    names
}

#[test]
fn every_reported_value_changes_or_is_a_documented_constant() {
    let reconciliation = |key| format!("quorum_queue.continuous_membership_reconciliation.{key}");
    let mut cluster = ClusterBuilder::new()
        .single_copy()
        .set("quorum_queue.hibernate_after", "500ms")
        .set_on(1, &reconciliation("enabled"), "false")
        .set_on(2, &reconciliation("enabled"), "false")
        .set_on(1, &reconciliation("auto_remove"), "false")
        .set_on(0, &reconciliation("target_group_size"), "4")
        .set_on(0, &reconciliation("trigger_interval"), "100ms")
        .set_on(2, "memory.limit", "3GiB")
        .set_on(2, "disk.free_limit", "1MiB")
        .set_on(2, "limits.connections", "8")
        .start();
    let mut audit = Audit::default();
    audit.observe(&cluster);
    declare_queues(&cluster);
    exercise_messaging(&cluster, &mut audit);
    exercise_dead_lettering(&cluster, &mut audit);
    exercise_scheduling(&cluster, &mut audit);
    exercise_set_aside(&cluster, &mut audit);
    exercise_clients(&cluster, &mut audit);
    exercise_outages(&mut cluster, &mut audit);
    for (name, _) in RESOURCES {
        assert!(audit.populated.iter().any(|seen| seen.ends_with(name)), "{name} was never read");
    }
    let unexplained = audit.unexplained();
    assert!(unexplained.is_empty(), "these never changed:\n{}", unexplained.join("\n"));
}

fn exercise_set_aside(cluster: &Cluster, audit: &mut Audit) {
    let limit = json!({"pattern": "^amq\\.set-aside$", "definition": {"max-length": 20}});
    assert_eq!(cluster.api(1).put("operator-policies/%2F/set-aside", &limit).status, 201);
    let mut client = cluster.channel(1);
    client.confirm_select(1).unwrap();
    for _ in 0..4 {
        client.publish(1, "", "undeclared", &Properties::persistent(), "early").unwrap();
    }
    client.collect_confirms(1, 4).unwrap();
    audit.observe(cluster);
}

fn exercise_messaging(cluster: &Cluster, audit: &mut Audit) {
    let mut client = cluster.channel(1);
    audit.observe(cluster);
    for _ in 0..2 {
        for queue in QUEUES {
            exercise(&mut client, queue);
        }
        audit.observe(cluster);
    }
    // On a busy machine, the queue can hibernate before a whole observation reaches it. Only a log
    // entry wakes it. A purge is always one, whereas an empty get bypasses the log.
    until("the queue is seen awake", || {
        client.purge(1, "quorum").unwrap();
        let rows = cluster.api(1).get_json("queues/quorum/%2F/quorum/status");
        audit.record("replica", &rows);
        rows.as_array().unwrap().iter().any(|row| row["Hibernated"] == false)
    });
    publish_unroutable(&mut client);
    client.qos(1, 1, false).unwrap();
    for queue in QUEUES {
        client.consume(1, queue, queue).unwrap();
        publish(&mut client, queue, 5, 2);
    }
    assert!(cluster.api(1).post("queues/quorum/%2F/quorum/checkpoint", &json!({})).status < 300);
    audit.await_change(cluster, &["replica.Snapshot Index", "replica.Hibernated"]);
    client.close().unwrap();
}

fn exercise_dead_lettering(cluster: &Cluster, audit: &mut Audit) {
    let mut client = cluster.channel(1);
    client.declare_queue(1, "deleted", DURABLE, &Table::default()).unwrap();
    let mut consumer = cluster.channel(1);
    consumer.consume(1, "deleted", "cancelled").unwrap();
    assert!(cluster.api(1).delete("queues/%2F/deleted").status < 300);
    client.declare_queue(1, "dead", DURABLE, &Table::default()).unwrap();
    let policy = json!({"pattern": "^mirrored$", "definition": {"ha-mode": "all"}});
    assert_eq!(cluster.api(0).put("policies/%2F/mirrored", &policy).status, 201);
    client.declare_queue(1, "mirrored", DURABLE, &Table::default()).unwrap();
    for kind in ["classic", "quorum"] {
        let queue = format!("dying-{kind}");
        let arguments = table! {
            "x-queue-type" => kind, "x-max-length" => 2, "x-delivery-limit" => 0,
            "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
        };
        client.declare_queue(1, &queue, DURABLE, &arguments).unwrap();
        publish(&mut client, &queue, 3, 2);
        for requeue in [false, true] {
            let tag = client.await_get_unacked(1, &queue).tag;
            client.reject(1, tag, requeue).unwrap();
        }
        let expiring = Properties { expiration: Some("0".into()), ..Properties::default() };
        client.publish(1, "", &queue, &expiring, "x").unwrap();
    }
    // One message waits for its retry, another for a dead-letter target that does not exist yet.
    let arguments = table! {
        "x-queue-type" => "quorum", "x-overflow" => "reject-publish",
        "x-dead-letter-strategy" => "at-least-once", "x-dead-letter-exchange" => "amq.fanout",
        "x-delayed-retry-type" => "all", "x-delayed-retry-min" => 600_000,
    };
    client.declare_queue(1, "pending", DURABLE, &arguments).unwrap();
    publish(&mut client, "pending", 3, 2);
    for requeue in [false, true] {
        let tag = client.await_get_unacked(1, "pending").tag;
        client.reject(1, tag, requeue).unwrap();
    }
    client.round_trip(1).unwrap();
    audit.await_change(cluster, &["quorum_queue.messages_dlx", "quorum_queue.messages_delayed"]);
    client.bind(1, "dead", "amq.fanout", "", &Table::default()).unwrap();
    let tag = client.await_get_unacked(1, "pending").tag;
    client.reject(1, tag, false).unwrap();
    client.round_trip(1).unwrap();
    cluster.await_depth(1, "dead", 9);
}

fn exercise_scheduling(cluster: &Cluster, audit: &mut Audit) {
    let mut client = cluster.channel(1);
    for limit in [1, 2] {
        let limited = table! {
            "x-queue-type" => "classic",
            "x-delivery-rate" => "100/s", "x-delivery-burst" => limit, "x-max-unacked" => limit,
            "x-delayed-retry-min" => 600_000, "x-delayed-retry-max" => 600_000,
            "x-delayed-retry-multiplier" => 1, "x-delivery-limit" => 10 * limit,
        };
        let grouped = table! {
            "x-queue-type" => "quorum",
            "x-delivery-rate" => "100/s", "x-delivery-burst" => limit, "x-max-unacked" => limit,
            "x-group-by" => "routing-key", "x-group-mode" => "fair", "x-group-concurrency" => limit,
            "x-group-rate" => "100/s", "x-group-burst" => limit, "x-group-max-length" => 10 * limit,
        };
        client.declare_queue(1, format!("limited-{limit}"), DURABLE, &limited).unwrap();
        client.declare_queue(1, format!("grouped-{limit}"), DURABLE, &grouped).unwrap();
    }
    let keyless = table! { "x-queue-type" => "quorum", "x-group-by" => "header:missing" };
    client.declare_queue(1, "keyless", DURABLE, &keyless).unwrap();
    for (queue, count) in [("limited-1", 4), ("grouped-1", 4), ("grouped-2", 4), ("keyless", 40)] {
        publish(&mut client, queue, count, 2);
    }
    let parking = table! {
        "x-queue-type" => "quorum", "x-group-by" => "routing-key", "x-delivery-limit" => 0,
    };
    client.declare_queue(1, "parking", DURABLE, &parking).unwrap();
    publish(&mut client, "parking", 1, 2);
    for queue in ["limited-1", "parking"] {
        let tag = client.await_get_unacked(1, queue).tag;
        client.reject(1, tag, true).unwrap();
    }
    // Each group is blocked by as many messages as its concurrency allows.
    for queue in ["grouped-1", "grouped-2", "grouped-2"] {
        audit.observe(cluster);
        client.await_get_unacked(1, queue);
    }
    for queue in ["limited-1", "keyless"] {
        assert!(cluster.api(1).put(&format!("queues/%2F/{queue}/pause"), &json!({})).status < 300);
    }
    audit.await_change(
        cluster,
        &[
            "classic_queue.messages_delayed",
            "quorum_queue.message_groups.blocked_since",
            "quorum_queue.message_groups.parked",
            "object_metric.leveret_queue_groups_parked",
            "object_metric.leveret_queue_limited_seconds_total",
        ],
    );
    let problems = cluster.api(0).get_json("problems?fresh=true").to_string();
    assert!(problems.contains("40 of the last 64 lack header:missing"), "{problems}");
    for queue in ["limited-1", "limited-2", "grouped-1", "grouped-2", "keyless", "parking"] {
        assert!(cluster.api(1).delete(&format!("queues/%2F/{queue}")).status < 300);
    }
}

fn exercise_clients(cluster: &Cluster, audit: &mut Audit) {
    let api = cluster.api(1);
    api.put("journals/unpaired", &json!({ "node": "n1" }));
    api.put(
        "vhosts/other",
        &json!({ "tracing": true, "protected_from_deletion": true, "tags": "a" }),
    );
    api.put(
        "exchanges/%2F/temporary",
        &json!({ "type": "direct", "durable": false, "auto_delete": true }),
    );
    for kind in ["policies", "operator-policies"] {
        api.put(
            &format!("{kind}/%2F/all"),
            &json!({ "pattern": "", "definition": { "max-length": 1000 } }),
        );
    }
    let definition = json!({ "alternate-exchange": "amq.direct" });
    api.put("policies/other/all", &json!({ "pattern": "", "definition": definition }));
    assert!(ConnectOptions::new(cluster.amqp(0)).login("guest", "wrong").connect().is_err());

    let options = ConnectOptions {
        frame_max: Some(8192),
        channel_max: Some(20),
        heartbeat: 600,
        ..ConnectOptions::new(cluster.amqp(0))
    };
    let mut client = options.connect().unwrap();
    for channel in 1..=3 {
        client.open_channel(channel).unwrap();
    }
    client.declare_queue(1, "own", EXCLUSIVE | AUTO_DELETE, &Table::default()).unwrap();
    client.consume_with(1, "own", "own", NO_ACK | EXCLUSIVE_CONSUMER, &Table::default()).unwrap();
    for kind in ["classic", "quorum"] {
        let queue = format!("single-{kind}");
        let arguments = table! { "x-queue-type" => kind, "x-single-active-consumer" => true };
        client.declare_queue(2, &queue, DURABLE, &arguments).unwrap();
        for _ in 0..2 {
            client
                .consume_with(2, &queue, "", 0, &table! { "x-consumer-timeout" => 600_000 })
                .unwrap();
        }
    }
    client.qos(3, 7, true).unwrap();
    client.tx_select(3).unwrap();
    let tag = client.await_get_unacked(3, "dead").tag;
    client.ack(3, tag, false).unwrap();
    client.publish_to_queue(3, "dead", "uncommitted").unwrap();
    client.declare_queue(3, "unused", DURABLE, &quorum_arguments()).unwrap();
    // The client stops reading, and gets more than the socket buffers hold.
    let mut publisher = cluster.channel(0);
    publisher.declare_queue(1, "", EXCLUSIVE, &Table::default()).unwrap();
    for _ in 0..2 {
        publisher.publish_to_queue(1, "own", vec![0; 12 << 20]).unwrap();
    }
    publisher.round_trip(1).unwrap();
    let _at_limit: Vec<_> =
        (0..8).map(|_| ConnectOptions::new(cluster.amqp(2)).connect()).collect();
    audit.await_change(cluster, &["connection.send_pend", "check.below-node-connection-limit"]);
}

fn exercise_outages(cluster: &mut Cluster, audit: &mut Audit) {
    assert!(cluster.api(1).post("nodes/leveret@n0/drain", &json!({})).status < 300);
    pair::await_in_sync(cluster, 1);
    audit.observe(cluster);
    // The nodes that took over the queues have no bodies in memory.
    let mut client = cluster.channel(1);
    for queue in QUEUES {
        client.await_get(1, queue);
    }
    // The dead-letter target is on the node that stops.
    let arguments = table! {
        "x-message-ttl" => 0, "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "remote",
    };
    client.declare_queue(1, "stranded", DURABLE, &arguments).unwrap();
    cluster.kill(0);
    publish(&mut client, "stranded", 1, 2);
    pair::await_state(cluster, 1, &["active_unreplicated"]);
    audit.await_change(
        cluster,
        &["node.running", "check.journals-are-in-sync", "classic_queue.messages_dlx"],
    );

    cluster.kill(2);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "quorum", "unconfirmed").unwrap();
    client.round_trip(1).unwrap();
    audit.await_change(
        cluster,
        &[
            "check.journals-are-served",
            "check.quorum-queues-without-elected-leaders",
            "journal.here.reason",
        ],
    );

    cluster.node(2).set("memory.limit", "0");
    cluster.node(2).set("disk.free_limit", "1000000GiB");
    cluster.spawn(2);
    cluster.node(2).await_ready();
    audit.await_change(cluster, &["node.mem_alarm", "node.disk_free_alarm", "check.local-alarms"]);
}
