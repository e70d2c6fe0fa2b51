//! API fields, metrics and health checks report what happened, for every queue type and through
//! every node.

mod history;
mod streams;
mod sums;
mod value_coverage;

use e2e::client::Client;
use e2e::client::basic::{MANDATORY, NO_ACK};
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::http::Api;
use e2e::wait::{until, until_equal, until_some};
use e2e::{pair, table};
use serde_json::{Value, json};

/// One queue of each type, named as seen by a client of node 1. `local` is on node 1; the others
/// start on node 0.
const QUEUES: [&str; 4] = ["local", "remote", "paired", "quorum"];

/// The `timestamp` property of the first message of [`publish`].
const TIMESTAMP: u64 = 1_700_000_000;

fn declare_queues(cluster: &Cluster) {
    let journal = cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" }));
    assert_eq!(journal.status, 201, "{}", journal.text());
    pair::await_in_sync(cluster, 0);
    let mut client = cluster.channel(0);
    client.declare_queue(1, "remote", DURABLE, &Table::default()).unwrap();
    client.declare_queue(1, "paired", DURABLE, &table! { "x-journal" => "j" }).unwrap();
    client.declare_queue(1, "quorum", DURABLE, &e2e::cluster::quorum_arguments()).unwrap();
    cluster.channel(1).declare_queue(1, "local", DURABLE, &Table::default()).unwrap();
    for node in 0..3 {
        cluster.await_depth(node, "local", 0);
    }
}

/// Publishes ten-byte messages with ascending timestamps, and waits for their confirms.
fn publish(client: &mut Client, queue: &str, count: u64, delivery_mode: u8) {
    client.open_channel(9).unwrap();
    client.confirm_select(9).unwrap();
    for index in 0..count {
        let (timestamp, delivery_mode) = (Some(TIMESTAMP + index), Some(delivery_mode));
        let properties = Properties { timestamp, delivery_mode, ..Properties::default() };
        client.publish(9, "", queue, &properties, "0123456789").unwrap();
    }
    assert!(client.collect_confirms(9, count as usize).unwrap().nacked().is_empty());
    client.close_channel(9).unwrap();
}

/// Consumes from an empty queue in every way. The result is [`expected_stats`].
fn exercise(client: &mut Client, queue: &str) {
    assert!(client.get(1, queue, false).unwrap().is_none());
    publish(client, queue, 6, 2);
    let first = client.get(1, queue, false).unwrap().unwrap();
    client.reject(1, first.tag, true).unwrap();
    let redelivery = client.get(1, queue, false).unwrap().unwrap();
    client.ack(1, redelivery.tag, false).unwrap();
    client.get(1, queue, true).unwrap().unwrap();
    client.consume(1, queue, "manual").unwrap();
    let last = client.await_deliveries(1, 4).unwrap()[3].tag;
    client.ack(1, last, true).unwrap();
    client.cancel(1, "manual").unwrap();
    publish(client, queue, 3, 2);
    client.consume_with(1, queue, "auto", NO_ACK, &Table::default()).unwrap();
    client.await_deliveries(1, 3).unwrap();
    client.cancel(1, "auto").unwrap();
}

fn expected_stats(queues: u64) -> Value {
    json!({
        "get_empty": queues, "get": 2 * queues, "get_no_ack": queues, "redeliver": queues,
        "deliver": 4 * queues, "deliver_no_ack": 3 * queues, "ack": 5 * queues,
    })
}

/// Publishes one message that is dropped and one that is returned, on channel 1 in confirm mode.
fn publish_unroutable(client: &mut Client) {
    client.confirm_select(1).unwrap();
    for flags in [0, MANDATORY] {
        client.publish_with(1, "", "nowhere", flags, &Properties::default(), b"x").unwrap();
    }
    client.collect_confirms(1, 2).unwrap();
}

/// Waits until an object has the expected fields. A missing field matches `null`.
fn await_fields(description: &str, expected: &Value, object: impl Fn() -> Value) {
    until_equal(description, expected, || {
        let (object, keys) = (object(), expected.as_object().unwrap().keys());
        keys.map(|key| (key.clone(), object[key].clone())).collect()
    });
}

/// Every series of a metrics endpoint, with its labels, and its value.
fn scrape(cluster: &Cluster, node: usize, path: &str) -> Vec<(String, f64)> {
    let text = Api::new(cluster.nodes[node].metrics).request("GET", path, None).unwrap().text();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let samples = lines.map(|line| line.rsplit_once(' ').unwrap());
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

/// The sum of the series of a family whose labels contain `label`, rounded down.
pub(crate) fn metric(cluster: &Cluster, node: usize, family: &str, label: &str) -> u64 {
    let mut samples = scrape(cluster, node, "/metrics/per-object");
    samples
        .retain(|(series, _)| series.split('{').next() == Some(family) && series.contains(label));
    samples.iter().map(|(_, value)| value).sum::<f64>() as u64
}

#[test]
fn traffic_is_reported() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        messages_are_counted_once_for_every_queue_type(&cluster),
        priorities_and_bytes_are_reported_through_other_nodes(&cluster),
    );
}

fn messages_are_counted_once_for_every_queue_type(cluster: &Cluster) {
    let created = || {
        (0..3).map(|node| metric(cluster, node, "rabbitmq_queues_created_total", "")).sum::<u64>()
    };
    let created_before = created();
    declare_queues(cluster);
    assert_eq!(created() - created_before, 4);

    let mut client = cluster.channel(1);
    for queue in QUEUES {
        exercise(&mut client, queue);
        client.consume(1, queue, queue).unwrap();
    }
    publish_unroutable(&mut client);
    let published =
        json!({ "publish": 38, "confirm": 38, "drop_unroutable": 1, "return_unroutable": 1 });
    for node in 0..3 {
        let stats = |path: &str| cluster.api(node).get_json(path)["message_stats"].take();
        for queue in QUEUES {
            await_fields(queue, &expected_stats(1), || stats(&format!("queues/%2F/{queue}")));
        }
        for path in ["overview", "vhosts/%2F"] {
            await_fields(path, &expected_stats(4), || stats(path));
            await_fields(path, &published, || stats(path));
        }
        // Global metrics belong to the client's node.
        let acks = "rabbitmq_global_messages_acknowledged_total";
        let series = [(acks, "classic"), (acks, "quorum"), ("rabbitmq_global_consumers", "")];
        until_equal("global metrics", &if node == 1 { [15, 5, 4] } else { [0; 3] }, || {
            series.map(|(family, label)| metric(cluster, node, family, label))
        });
    }

    // Exchanges count on the client's node, too.
    let routed = "rabbitmq_queue_exchange_messages_published_total";
    for queue in QUEUES {
        let labels = format!("vhost=\"/\",exchange=\"\",queue=\"{queue}\"");
        assert_eq!([0, 1, 2].map(|node| metric(cluster, node, routed, &labels)), [0, 9, 0]);
    }
    let outcomes = ["published", "confirmed", "unroutable_returned", "unroutable_dropped"];
    let family = |outcome| format!("rabbitmq_exchange_messages_{outcome}_total");
    assert_eq!(outcomes.map(|outcome| metric(cluster, 1, &family(outcome), "")), [38, 38, 1, 1]);
    // Node 1 hosts `local` and follows `quorum`.
    let roles = ["classic_queue\",membership=\"leader", "quorum_queue\",membership=\"follower"];
    assert_eq!(roles.map(|role| metric(cluster, 1, "rabbitmq_queue_info", role)), [1, 1]);

    let moved =
        cluster.api(0).put("queues/quorum/%2F/quorum/leader", &json!({ "node": "leveret@n2" }));
    assert!(moved.status < 300, "{}", moved.text());
    until("the leader has moved", || cluster.queue_info(0, "quorum")["leader"] == "leveret@n2");
    // Empty gets are not in the log, so only their leader has counted them.
    let mut replicated = expected_stats(1);
    replicated["get_empty"] = 0.into();
    await_fields("the new leader", &replicated, || {
        cluster.queue_info(0, "quorum")["message_stats"].take()
    });
    let listed = cluster.api(0).get_json("queues?disable_stats=true&page=1&name=quorum");
    assert_eq!(listed["items"][0]["leader"], "leveret@n2");
}

fn priorities_and_bytes_are_reported_through_other_nodes(cluster: &Cluster) {
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &e2e::cluster::quorum_arguments()).unwrap();
    for priority in [None, Some(9), Some(9)] {
        let properties = Properties { priority, ..Properties::default() };
        client.publish(1, "", "q", &properties, vec![0; 1 << 20]).unwrap();
    }
    let expected = json!({ "messages_by_priority": { "4": 1, "9": 2 } });
    await_fields("priorities", &expected, || cluster.queue_info(2, "q"));
    client.await_get(1, "q");
    client.close().unwrap();

    let api = cluster.api(2);
    let mebibytes = |bytes: &Value| bytes.as_u64().unwrap() >> 20;
    until("the connection has closed", || api.get_json("connections") == json!([]));
    let vhost = api.get_json("vhosts/%2F");
    assert_eq!([&vhost["recv_oct"], &vhost["send_oct"]].map(mebibytes), [3, 1]);
    until("the leader has sent the messages over both links", || {
        let links = api.get_json("nodes/leveret@n0")["cluster_links"].take();
        let links = links.as_array().unwrap();
        links.iter().filter(|link| mebibytes(&link["send_bytes"]) >= 3).count() == 2
    });
}

#[test]
fn message_ages_survive_failover_and_restart() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    declare_queues(&cluster);
    let mut client = cluster.channel(1);
    let arrivals = QUEUES.map(|queue| {
        publish(&mut client, queue, 3, 2);
        publish(&mut client, queue, 1, 1);
        client.get(1, queue, false).unwrap().unwrap();
        let persistent = if queue == "quorum" { 4 } else { 3 };
        let expected = json!({
            "messages": 4, "messages_persistent": persistent,
            "message_bytes_persistent": persistent * 10,
            "head_message_timestamp": (queue != "quorum").then_some(TIMESTAMP),
        });
        await_fields(queue, &expected, || cluster.queue_info(2, queue));
        cluster.queue_info(2, queue)["oldest_ready_at"].as_u64().unwrap()
    });
    for queue in QUEUES {
        for state in ["ready", "unacked"] {
            let family = format!("leveret_queue_oldest_{state}_age_seconds");
            until(&family, || (0..3).any(|node| metric(&cluster, node, &family, queue) >= 1));
        }
    }
    client.close().unwrap();

    cluster.node(0).stop();
    pair::await_active(&cluster, 1);
    cluster.start(0);
    for (queue, before) in QUEUES.into_iter().zip(arrivals) {
        let after = until_some(queue, || cluster.queue_info(2, queue)["oldest_ready_at"].as_u64());
        assert!((before - 30_000..before + 1000).contains(&after), "{queue}: {before}, {after}");
        let expected =
            json!({ "head_message_timestamp": (queue != "quorum").then_some(TIMESTAMP) });
        await_fields(queue, &expected, || cluster.queue_info(2, queue));
    }
}

#[test]
fn journal_writes_and_outages_are_reported() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    declare_queues(&cluster);
    e2e::scenarios!(
        io_of_named_journals_is_counted_on_both_nodes(&cluster),
        unavailable_queues_and_nodes_do_not_report_zeros(&mut cluster),
    );
}

fn unavailable_queues_and_nodes_do_not_report_zeros(cluster: &mut Cluster) {
    for queue in QUEUES {
        publish(&mut cluster.channel(1), queue, 5, 2);
    }
    cluster.await_replicated(2, "quorum");
    cluster.kill(1);
    cluster.kill(0);
    for queue in QUEUES {
        let expected = match queue {
            "quorum" => json!({ "state": "minority", "messages": 5 }),
            _ => json!({ "state": "down", "messages": null }),
        };
        await_fields(queue, &expected, || cluster.queue_info(2, queue));
        await_fields(queue, &expected, || {
            cluster.api(2).get_json(&format!("queues?page=1&name={queue}"))["items"][0].take()
        });
    }
    let expected = json!({ "running": false, "disk_free": null });
    await_fields("a stopped node", &expected, || cluster.api(2).get_json("nodes/leveret@n0"));
    until_equal("unreachable peers", &2, || {
        metric(cluster, 2, "rabbitmq_unreachable_cluster_peers_count", "")
    });
}

#[test]
fn the_startup_probe_waits_for_formation_but_not_for_stopped_nodes() {
    let probe = |cluster: &Cluster| {
        let path = "/api/health/checks/reached-target-cluster-size";
        until_some("the API responds", || cluster.api(0).request("GET", path, None).ok()).status
    };
    let mut cluster = ClusterBuilder::new().prepare();
    cluster.spawn(0);
    assert_eq!(probe(&cluster), 503);
    assert_ne!(cluster.api(0).get("health/checks/metadata-store/initialized").status, 200);
    assert_eq!(metric(&cluster, 0, "leveret_node_serving", ""), 0);
    assert_eq!(metric(&cluster, 0, "leveret_metadata_current", ""), 0);
    cluster.spawn(1);
    cluster.start(2);
    cluster.kill(2);
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(probe(&cluster), 200);
    assert_eq!(metric(&cluster, 0, "leveret_node_serving", ""), 1);
    assert_eq!(metric(&cluster, 0, "leveret_metadata_current", ""), 1);
}

#[test]
fn node_resources_are_those_of_the_process() {
    let mut cluster = ClusterBuilder::new().size(1).prepare();
    cluster.node(0).write_config("");
    cluster.start(0);
    let limits =
        std::fs::read_to_string(format!("/proc/{}/limits", cluster.nodes[0].pid())).unwrap();
    let files = limits.split_once("Max open files").unwrap().1;
    let files: u64 = files.split_whitespace().next().unwrap().parse().unwrap();
    let node = &cluster.api(0).get_json("nodes")[0];
    assert_eq!(node["fd_total"], files);
    assert_eq!(metric(&cluster, 0, "rabbitmq_process_max_fds", ""), files);
    assert_eq!(node["processors"], std::thread::available_parallelism().unwrap().get());
    assert!(node["config_files"][0].is_string());
}

fn io_of_named_journals_is_counted_on_both_nodes(cluster: &Cluster) {
    let written = |node| metric(cluster, node, "rabbitmq_io_write_bytes_total", "");
    let before = [0, 1].map(written);
    let mut client = cluster.channel(0);
    client.publish_to_queue(1, "paired", vec![0; 4 << 20]).unwrap();
    client.round_trip(1).unwrap();
    until("both copies are counted", || (0..2).all(|node| written(node) - before[node] >= 4 << 20));
}

#[test]
fn a_frozen_backup_shows_as_replication_lag() {
    let setup = ClusterBuilder::new()
        .set("journal.backup_timeout", "30s")
        .set("cluster.silence_timeout", "30s");
    let mut cluster = pair::start_pair(setup.set("journal.lease", "30s"));
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    cluster.pause(1);
    client.publish_to_queue(1, "q", "x").unwrap();
    client.round_trip(1).unwrap();
    for name in ["unconfirmed_operations", "backup_lag_bytes", "backup_lag_seconds"] {
        until(name, || metric(&cluster, 0, &format!("leveret_journal_{name}"), "") > 0);
    }
}
