//! Message groups, which only quorum queues have.

use std::path::Path;
use std::time::Instant;

use e2e::client::basic::NO_ACK;
use e2e::cluster::{Cluster, quorum_arguments};
use e2e::codec::Table;
use e2e::golden::{self, Deployment, Shutdown};
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

use super::{Fixture, Via, Worker, assert_took_at_least, builder};
use crate::conformance::set_policy;

fn quorum(cluster: Cluster, node: usize) -> Fixture {
    Fixture { cluster, node, kind: quorum_arguments() }
}

fn ordered() -> Table {
    table! { "x-group-by" => "header:key" }
}

fn fair(mut arguments: Table) -> Table {
    arguments.insert("x-group-by", "header:key");
    arguments.insert("x-group-mode", "fair");
    arguments
}

/// Receives `count` messages whose order is not defined, and returns their sorted bodies.
fn receive_sorted(worker: &mut Worker, count: usize) -> Vec<String> {
    let mut bodies: Vec<_> = (0..count).map(|_| worker.receive().body).collect();
    bodies.sort_unstable();
    bodies
}

#[test]
fn groups_decide_which_message_is_next() {
    let mut fixture = quorum(builder().size(1).start(), 0);
    e2e::scenarios!(
        for via in Via::MANUAL {
            ordered_group_waits_for_its_oldest_message(&fixture, via);
            concurrency_limits_each_group(&fixture, via);
        },
        for via in Via::ALL {
            fair_groups_take_turns_within_their_rate(&fixture, via);
        },
        shovel_continues_a_group_after_each_confirm(&fixture),
        group_waits_for_its_retry_and_its_rate(&fixture),
        length_limit_refuses_only_the_full_group(&fixture),
        missing_and_long_keys_are_accepted(&fixture),
        only_ordered_groups_refuse_no_ack(&fixture),
        group_is_listed_and_purged(&fixture),
    );
    fixture.kind = table! { "x-queue-type" => "stream" };
    fixture.assert_refuses_groups();
}

fn ordered_group_waits_for_its_oldest_message(fixture: &Fixture, via: Via) {
    let queue = &format!("ordered-{via:?}");
    fixture.declare(queue, &ordered());
    fixture.publish(queue, &["a1", "a2", "b1", "a3", "b2"]);
    let mut worker = fixture.worker(queue, via);
    let [a1, b1] = worker.expect(["a1", "b1"]);
    fixture.assert_waiting(queue, 3, "groups");
    worker.requeue(&a1);
    let [a1] = worker.expect(["a1"]);
    worker.ack(&b1);
    worker.expect(["b2"]);
    worker.ack(&a1);
    worker.expect(["a2"]);
    fixture.assert_waiting(queue, 1, "groups");
}

fn concurrency_limits_each_group(fixture: &Fixture, via: Via) {
    let queue = &format!("concurrency-{via:?}");
    fixture.declare(queue, &fair(table! { "x-group-concurrency" => 2 }));
    fixture.publish(queue, &["a1", "a2", "a3", "a4", "b1"]);
    let mut worker = fixture.worker(queue, via);
    let [_, _, a2] = worker.expect(["a1", "b1", "a2"]);
    fixture.assert_waiting(queue, 2, "groups");
    worker.ack(&a2);
    worker.expect(["a3"]);
    fixture.assert_waiting(queue, 1, "groups");
}

fn fair_groups_take_turns_within_their_rate(fixture: &Fixture, via: Via) {
    let queue = &format!("fair-{via:?}");
    fixture.declare(queue, &fair(table! { "x-group-rate" => "1/h", "x-group-burst" => 3 }));
    fixture.publish(queue, &["a1", "a2", "a3", "a4", "b1", "c1"]);
    let mut worker = fixture.worker(queue, via);
    worker.expect(["a1", "b1", "c1", "a2", "a3"]);
    fixture.assert_waiting(queue, 1, via.at_rate("groups"));
}

fn shovel_continues_a_group_after_each_confirm(fixture: &Fixture) {
    let queue = "shovelled";
    fixture.declare(queue, &ordered());
    fixture.publish(queue, &["a1", "a2", "a3", "b1"]);
    fixture.worker(queue, Via::Shovel).expect(["a1", "b1", "a2", "a3"]);
}

fn group_waits_for_its_retry_and_its_rate(fixture: &Fixture) {
    let queue = "timed";
    let arguments = table! {
        "x-group-by" => "header:key", "x-group-rate" => "20/s", "x-delayed-retry-min" => 200,
        "x-delayed-retry-max" => 200, "x-delayed-retry-multiplier" => 2,
        "x-delayed-retry-jitter" => 0,
    };
    fixture.declare(queue, &arguments);
    fixture.publish(queue, &["a1", "a2", "a3", "a4"]);
    let started = Instant::now();
    let mut worker = fixture.worker(queue, Via::Consumer);
    let [failed] = worker.expect(["a1"]);
    worker.requeue(&failed);
    for body in ["a1", "a2", "a3", "a4"] {
        let [job] = worker.expect([body]);
        worker.ack(&job);
    }
    assert_took_at_least(started, 200 + 3 * 50 - 20);
}

fn length_limit_refuses_only_the_full_group(fixture: &Fixture) {
    let queue = "length";
    fixture.declare(queue, &fair(table! { "x-group-max-length" => 1 }));
    let messages = [Some("a"), Some("a"), Some("b"), None, None].map(|key| (key, ""));
    assert_eq!(fixture.publish_keyed(queue, &messages), [2]);
    assert_eq!(fixture.client().drain_queue(1, queue).unwrap().len(), 4);
    fixture.publish(queue, &["a3"]);
}

fn missing_and_long_keys_are_accepted(fixture: &Fixture) {
    let queue = "keys";
    fixture.declare(queue, &ordered());
    // These differ only in their last byte.
    let long = ["a", "b"].map(|last| "k".repeat(20_000) + last);
    let [a, b] = long.each_ref().map(|key| Some(key.as_str()));
    let messages = [(a, "a1"), (a, "a2"), (b, "b1"), (None, "none1"), (None, "none2")];
    assert!(fixture.publish_keyed(queue, &messages).is_empty());
    // A key is the same in every protocol.
    let headers = [("destination", "/amq/queue/keys"), ("key", "c")];
    fixture.stomp().call("SEND", &headers, "c1").unwrap();
    fixture.publish(queue, &["c2"]);
    fixture.await_field(queue, "/message_groups/messages_without_key", 2);
    let mut worker = fixture.worker(queue, Via::Consumer);
    let [a1, ..] = worker.expect(["a1", "b1", "none1", "none2", "c1"]);
    fixture.assert_waiting(queue, 2, "groups");
    worker.ack(&a1);
    worker.expect(["a2"]);
}

fn only_ordered_groups_refuse_no_ack(fixture: &Fixture) {
    for (queue, arguments) in [("strict", ordered()), ("lenient", fair(table! {}))] {
        fixture.declare(queue, &arguments);
        fixture.publish(queue, &["a1", "a2"]);
    }
    for error in [
        fixture.client().consume_with(1, "strict", "", NO_ACK, &table! {}).unwrap_err(),
        fixture.client().get(1, "strict", true).unwrap_err(),
    ] {
        assert!(matches!(error.reply(), Some((406, _))), "{error:?}");
    }
    let mut subscriber = fixture.stomp();
    let headers = [("destination", "/amq/queue/strict"), ("id", "1"), ("ack", "auto")];
    subscriber.send("SUBSCRIBE", &headers, "").unwrap();
    subscriber.receive("ERROR").unwrap();
    assert_eq!(fixture.client().inspect_queue(1, "strict").unwrap().messages, 2);
    assert_eq!(fixture.client().consume_ready(1, "lenient").unwrap().len(), 2);
}

fn group_is_listed_and_purged(fixture: &Fixture) {
    let (queue, api) = ("listed", fixture.cluster.api(fixture.node));
    let list = |query: &str| -> Value {
        let groups = api.get_json(&format!("queues/%2F/{queue}/groups{query}"));
        let row =
            |it: &Value| json!([it["key"], it["messages_ready"], it["messages_unacknowledged"]]);
        groups.as_array().unwrap().iter().map(row).collect()
    };
    fixture.declare(queue, &ordered());
    fixture.publish(queue, &["x1", "x2", "x3", "y1", "y2", "z1"]);
    let mut worker = fixture.worker(queue, Via::Get);
    let [held] = worker.expect(["x1"]);
    assert_eq!(list(""), json!([["x", 2, 1], ["y", 2, 0], ["z", 1, 0]]));
    assert_eq!(list("?key=y"), json!([["y", 2, 0]]));
    assert_eq!(list("?blocked=true"), json!([["x", 2, 1]]));
    let output = fixture.ctl(&["list_groups", queue, "--key", "z"]);
    assert!(output.split_whitespace().any(|field| field == "z"), "{output}");

    fixture.ctl(&["purge_queue", queue, "--group", "x"]);
    let response = api.post("queues/%2F/listed/messages/delete", &json!({ "group": "y" }));
    assert_eq!(response.json()["deleted"], 2, "{}", response.text());
    assert_eq!(list("?key=x"), json!([["x", 0, 1]]));
    worker.ack(&held);
    until_equal("only one group remains", &json!([["z", 1, 0]]), || list(""));
    worker.expect(["z1"]);
}

#[test]
fn groups_survive_a_failover_a_snapshot_transfer_a_restart_and_a_restore() {
    let mut fixture = quorum(builder().start(), 1);
    let (queue, rated) = ("ordered", "rated");
    let assert_waiting = |fixture: &Fixture, ready: u32| {
        fixture.assert_waiting(queue, ready, "groups");
        fixture.assert_waiting(rated, 1, "consumers");
    };
    fixture.declare(queue, &ordered());
    fixture.declare(rated, &fair(table! { "x-group-rate" => "1/h" }));
    fixture.publish(queue, &["a1", "a2", "a3", "b1", "b2"]);
    fixture.publish(rated, &["a1", "a2"]);
    fixture.client().await_get(1, rated);
    let mut worker = fixture.worker(queue, Via::Consumer);
    let [a1, b1] = worker.expect(["a1", "b1"]);
    for name in [queue, rated] {
        fixture.cluster.await_replicated(0, name);
        assert_eq!(fixture.cluster.await_leader(name), 0);
    }

    fixture.cluster.kill(0);
    assert_waiting(&fixture, 3);
    worker.ack(&a1);
    worker.expect(["a2"]);
    fixture.publish(queue, &["c1", "c2"]);
    worker.expect(["c1"]);

    // A checkpoint removes the entries that n0 has missed, so it needs the snapshot.
    let api = fixture.cluster.api(1);
    let path = |name: &str, action: &str| format!("queues/quorum/%2F/{name}/{action}");
    let members_with_snapshot = |name: &str| {
        let status = api.get_json(&path(name, "status"));
        let members = status.as_array().unwrap().iter();
        members.filter(|member| member["Snapshot Index"].as_u64() > Some(0)).count()
    };
    for name in [queue, rated] {
        // The response can be an error, because one member is down.
        until_equal("the running members have a snapshot", &2, || {
            api.post(&path(name, "checkpoint"), &json!({}));
            members_with_snapshot(name)
        });
    }
    fixture.cluster.start(0);
    for name in [queue, rated] {
        fixture.cluster.await_replicated(1, name);
        until_equal("n0 has received the snapshot", &3, || members_with_snapshot(name));
        until("n0 leads the queue", || {
            api.put(&path(name, "leader"), &json!({ "node": "leveret@n0" }));
            fixture.cluster.await_leader(name) == 0
        });
    }
    assert_waiting(&fixture, 3);
    worker.ack(&b1);
    worker.expect(["b2"]);

    fixture.kill_and_restart();
    fixture.cluster.await_depth(1, queue, 5);
    let mut worker = fixture.worker(queue, Via::Consumer);
    assert_eq!(receive_sorted(&mut worker, 3), ["a2", "b2", "c1"]);
    assert_waiting(&fixture, 2);

    drop(worker);
    fixture.cluster.await_depth(1, queue, 5);
    let backup = fixture.cluster.nodes[0].temp_dir().join("backup");
    fixture.ctl(&["backup", backup.to_str().unwrap()]);
    let restored = quorum(builder().size(1).start(), 0);
    restored.ctl(&["restore", backup.to_str().unwrap()]);
    let mut worker = restored.worker(queue, Via::Consumer);
    assert_eq!(receive_sorted(&mut worker, 3), ["a2", "b2", "c1"]);
    restored.assert_waiting(queue, 2, "groups");
}

#[test]
fn parked_groups_wait_for_an_operator_across_a_failover_a_restart_and_a_restore() {
    let (mut fixture, queue) = (quorum(builder().start(), 1), "parking");
    let arguments = table! {
        "x-group-by" => "header:key", "x-delivery-limit" => 1, "x-delayed-retry-min" => 10,
    };
    let assert_parked = |fixture: &Fixture| {
        fixture.assert_waiting(queue, 3, "groups");
        fixture.await_field(queue, "/message_groups/parked", 3);
        let path = format!("queues/%2F/{queue}/groups?parked=true");
        let groups = fixture.cluster.api(fixture.node).get_json(&path);
        assert!((0..3).all(|row| groups[row]["parked_id"] == groups[row]["oldest_id"]), "{groups}");
    };
    fixture.declare(queue, &arguments);
    let mut worker = fixture.worker(queue, Via::Consumer);
    for bodies in [["a1", "a2"], ["b1", "b2"], ["c1", "c2"]] {
        fixture.publish(queue, &bodies);
        for _ in 0..2 {
            let [job] = worker.expect([bodies[0]]);
            worker.requeue(&job);
        }
    }
    fixture.publish(queue, &["d1"]);
    let [other] = worker.expect(["d1"]);
    worker.ack(&other);
    fixture.await_field(queue, "/messages", 6);
    assert_parked(&fixture);
    let problems = fixture.cluster.api(2).get_json("problems?fresh=true").to_string();
    assert!(problems.contains("group_parked"), "{problems}");

    fixture.cluster.await_replicated(0, queue);
    fixture.cluster.kill(0);
    assert_parked(&fixture);
    fixture.cluster.start(0);
    fixture.kill_and_restart();
    assert_parked(&fixture);
    let backup = fixture.cluster.nodes[0].temp_dir().join("backup");
    fixture.ctl(&["backup", backup.to_str().unwrap()]);
    let restored = quorum(builder().size(1).start(), 0);
    restored.ctl(&["restore", backup.to_str().unwrap()]);
    assert_parked(&restored);

    fixture.node = (fixture.cluster.await_leader(queue) + 1) % 3;
    let mut worker = fixture.worker(queue, Via::Consumer);
    fixture.ctl(&["retry_parked", queue, "--group", "a"]);
    let [a1] = worker.expect(["a1"]);
    worker.ack(&a1);
    worker.expect(["a2"]);
    let preview =
        fixture.ctl(&["skip_parked", queue, "--group=b", "--dry-run", "--formatter=json"]);
    assert_eq!(preview.parse::<Value>().unwrap()["messages"], 1);
    fixture.ctl(&["skip_parked", queue, "--group", "b"]);
    worker.expect(["b2"]);
    fixture.ctl(&["retry_parked", queue, "--all"]);
    worker.expect(["c1"]);
    fixture.await_field(queue, "/message_groups/parked", 0);
}

#[test]
fn policy_gives_groups_to_a_queue_of_version_0_3_0() {
    let release = Path::new(golden::DIRECTORY).join("0.3.0");
    let (_root, cluster) =
        golden::start_directories(&release, Deployment::Single, Shutdown::Stopped);
    let fixture = quorum(cluster, 0);
    let policy = json!({ "group-by": "header:key", "group-mode": "fair", "group-concurrency": 1 });
    for queue in ["quorum-snapshot", "quorum-log"] {
        fixture.cluster.await_depth(0, queue, 5);
        set_policy(&fixture.cluster, "policies", queue, &policy);
        fixture.await_field(queue, "/message_groups/messages_without_key", 5);
        fixture.publish(queue, &["a1", "a2", "b1"]);
        let mut worker = fixture.worker(queue, Via::Consumer);
        // The five old messages have no key, so no limit applies to them.
        let bodies = receive_sorted(&mut worker, 5 + 2);
        assert_eq!(bodies[..2], ["a1", "b1"]);
        fixture.assert_waiting(queue, 1, "groups");
    }
}
