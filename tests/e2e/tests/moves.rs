//! Moving messages and replaying dead letters.

use std::collections::BTreeSet;
use std::time::Duration;

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::Table;
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::wait::{scaled_count, until, until_equal, until_some, until_some_within};
use e2e::{pair, table};
use serde_json::{Value, json};

/// The most messages that one failure may duplicate.
const BATCH: usize = 1024;

fn declare(cluster: &Cluster, node: usize, queue: &str, arguments: &Table) {
    cluster.channel(node).declare_queue(1, queue, DURABLE, arguments).unwrap();
    for other in cluster.reachable() {
        let path = format!("queues/%2F/{queue}");
        until("every node knows the queue", || cluster.api(other).get(&path).status == 200);
    }
}

/// Publishes the numbers below `count` and waits for their confirms.
fn fill(cluster: &Cluster, exchange: &str, key: &str, count: usize) {
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    for number in 0..count {
        client.publish(1, exchange, key, &Properties::persistent(), number.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, count).unwrap().acked().len(), count);
}

fn numbers(messages: &[Delivery]) -> Vec<usize> {
    messages.iter().map(|message| message.text().parse().unwrap()).collect()
}

fn ready(client: &mut Client, queue: &str) -> usize {
    client.inspect_queue(1, queue).unwrap().messages as usize
}

/// Starts a move and returns its path.
fn start(cluster: &Cluster, node: usize, request: &Value) -> String {
    let response = cluster.api(node).post("moves/%2F", request);
    assert_eq!(response.status, 201, "{}", response.text());
    format!("moves/%2F/{}", response.json()["id"].as_str().unwrap())
}

fn await_end(cluster: &Cluster, node: usize, path: &str, state: &str) -> Value {
    let status = until_some_within(Duration::from_mins(1), "the move ends", || {
        Some(cluster.api(node).get_json(path)).filter(|status| !status["finished_at"].is_null())
    });
    assert_eq!(status["state"], state, "{status}");
    status
}

#[test]
fn messages_move_between_nodes() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        selected_and_cancelled_moves_leave_other_messages_untouched(&cluster),
        concurrent_moves_between_all_queue_types_duplicate_nothing(&cluster),
        message_of_the_maximum_size_is_browsed_and_moved(&cluster),
        full_target_keeps_its_messages_whatever_its_overflow_mode(&cluster),
    );
}

fn full_target_keeps_its_messages_whatever_its_overflow_mode(cluster: &Cluster) {
    declare(cluster, 0, "overflowed", &table! {});
    // The move runs on node 0.
    for (node, kind, overflow) in [
        (0, "classic", "drop-head"),
        (1, "classic", "drop-head"),
        (1, "classic", "reject-publish-dlx"),
        (1, "quorum", "drop-head"),
    ] {
        let target = format!("{node}-{kind}-{overflow}");
        let source = format!("to-{target}");
        let arguments = table! {
            "x-queue-type" => kind, "x-max-length" => 3, "x-overflow" => overflow,
            "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "overflowed",
        };
        declare(cluster, node, &target, &arguments);
        declare(cluster, 0, &source, &table! {});
        fill(cluster, "", &target, 2);
        fill(cluster, "", &source, 4);
        let path = start(cluster, 0, &json!({ "source": source, "destination": target }));
        until_equal("the move waits", &json!(format!("target queue '{target}' is full")), || {
            cluster.api(0).get_json(&path)["waiting"].clone()
        });
        assert_eq!(cluster.api(0).delete(&path).status, 200);
        assert_eq!(await_end(cluster, 0, &path, "cancelled")["moved"], 1, "{target}");
        let mut client = cluster.channel(0);
        assert_eq!(numbers(&client.drain_queue(1, &target).unwrap()), [0, 1, 0], "{target}");
        assert_eq!(numbers(&client.drain_queue(1, &source).unwrap()), [1, 2, 3], "{target}");
        assert_eq!(ready(&mut client, "overflowed"), 0, "{target}");
    }
}

fn concurrent_moves_between_all_queue_types_duplicate_nothing(cluster: &Cluster) {
    let listed = || cluster.api(1).get_json("moves").as_array().unwrap().len();
    let earlier = listed();
    let response = cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" }));
    assert_eq!(response.status, 201, "{}", response.text());
    pair::await_in_sync(cluster, 0);
    declare(cluster, 0, "classic", &table! {});
    declare(cluster, 0, "paired", &table! { "x-journal" => "j" });
    let single = table! { "x-queue-type" => "quorum", "x-single-active-consumer" => true };
    declare(cluster, 1, "quorum", &single);
    let count = 2 * BATCH + 1;
    fill(cluster, "", "classic", count);
    for (source, destination) in
        [("classic", "paired"), ("paired", "quorum"), ("quorum", "classic")]
    {
        let request = json!({ "source": source, "destination": destination });
        let paths = [0, 2].map(|node| start(cluster, node, &request));
        let moved = paths.map(|path| await_end(cluster, 1, &path, "completed")["moved"].as_u64());
        assert_eq!(moved.into_iter().sum::<Option<u64>>(), Some(count as u64), "from {source}");
        assert_eq!(ready(&mut cluster.channel(1), source), 0);
    }
    let mut arrived = numbers(&cluster.channel(0).consume_ready(1, "classic").unwrap());
    arrived.sort_unstable();
    assert_eq!(arrived, (0..count).collect::<Vec<_>>());
    assert_eq!(listed(), earlier + 6);
}

fn message_of_the_maximum_size_is_browsed_and_moved(cluster: &Cluster) {
    declare(cluster, 0, "large-classic", &table! {});
    declare(cluster, 1, "large-quorum", &quorum_arguments());
    let body = "0123456789abcdef".repeat(1 << 20);
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    client.publish(1, "", "large-classic", &Properties::persistent(), &body).unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked().len(), 1);
    // Node 2 serves neither queue, so every page and every copy crosses a link.
    for (source, destination) in
        [("large-classic", "large-quorum"), ("large-quorum", "large-classic")]
    {
        let page = cluster.api(2).get_json(&format!("queues/%2F/{source}/messages?truncate=16"));
        assert_eq!(page["items"][0]["payload"], "0123456789abcdef", "in {source}");
        assert_eq!(page["items"][0]["payload_bytes"], body.len(), "in {source}");
        let path = start(cluster, 2, &json!({ "source": source, "destination": destination }));
        assert_eq!(await_end(cluster, 2, &path, "completed")["moved"], 1);
        assert_eq!(ready(&mut client, source), 0);
    }
    let is_intact = client.await_get(1, "large-classic").body == body.as_bytes();
    assert!(is_intact, "the moves changed the body");
}

fn selected_and_cancelled_moves_leave_other_messages_untouched(cluster: &Cluster) {
    declare(cluster, 0, "source", &table! {});
    declare(cluster, 1, "small", &table! { "x-max-length" => 2, "x-overflow" => "reject-publish" });
    fill(cluster, "", "source", 5);
    // A new classic queue numbers its messages from 1.
    let output = leveretctl(&cluster.api(2), &["move_messages", "source", "small", "--ids", "4,9"]);
    assert!(output.stdout.ends_with("moved\t1\nskipped\t1\nnot_found\t1\n"), "{output:?}");

    let path = start(cluster, 2, &json!({ "source": "source", "destination": "small" }));
    until_equal("the move waits", &json!("target queue 'small' is full"), || {
        cluster.api(0).get_json(&path)["waiting"].clone()
    });
    assert_eq!(cluster.api(1).delete(&path).status, 200);
    assert_eq!(await_end(cluster, 0, &path, "cancelled")["moved"], 1);
    cluster.await_depth(0, "source", 3);
    let mut client = cluster.channel(0);
    let remaining = client.drain_queue(1, "source").unwrap();
    assert_eq!(numbers(&remaining), [1, 2, 4]);
    assert!(remaining.iter().all(|message| !message.redelivered));
    assert_eq!(numbers(&client.drain_queue(1, "small").unwrap()), [3, 0]);
}

/// Dead-letters `count` messages from `work` to `dead`, which node 0 leads. `work` then accepts
/// only half of them, so that a replay cannot finish before [`lift_limit`].
fn start_with_dead_letters(count: usize) -> Cluster {
    let cluster =
        ClusterBuilder::new().set("quorum_queue.consumer_disconnected_timeout", "2s").start();
    declare(&cluster, 0, "dead", &quorum_arguments());
    let arguments = table! {
        "x-queue-type" => "quorum", "x-overflow" => "reject-publish",
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    };
    declare(&cluster, 2, "work", &arguments);
    let mut client = cluster.channel(0);
    client.bind(1, "work", "amq.direct", "key", &table! {}).unwrap();
    fill(&cluster, "amq.direct", "key", count);
    client.consume(1, "work", "rejecter").unwrap();
    for done in (0..count).step_by(1000) {
        let deliveries = client.await_deliveries(1, (count - done).min(1000)).unwrap();
        client.nack(1, deliveries.last().unwrap().tag, true, false).unwrap();
    }
    client.cancel(1, "rejecter").unwrap();
    until_equal("all are dead letters", &count, || ready(&mut client, "dead"));
    let policy = json!({ "pattern": "^work$", "definition": { "max-length": count / 2 } });
    assert_eq!(cluster.api(2).put("policies/%2F/limit", &policy).status, 201);
    cluster
}

fn lift_limit(cluster: &Cluster) {
    until("the policy is deleted", || {
        matches!(cluster.api(2).delete("policies/%2F/limit").status, 204 | 404)
    });
}

/// Starts a replay on node 1, and kills `victim` once the replay has made progress.
fn replay_and_kill(cluster: &mut Cluster, victim: usize) -> String {
    let path = start(cluster, 1, &json!({ "source": "dead", "replay": true }));
    until("the replay makes progress", || {
        cluster.api(1).get_json(&path)["moved"].as_u64().is_some_and(|moved| moved > 0)
    });
    cluster.kill(victim);
    lift_limit(cluster);
    path
}

/// Checks that `work` has every message, and returns the number of duplicates.
fn count_duplicates(cluster: &Cluster, count: usize) -> usize {
    let mut client = cluster.channel(2);
    assert_eq!(ready(&mut client, "dead"), 0);
    let replayed = client.consume_ready(1, "work").unwrap();
    let distinct: BTreeSet<usize> = numbers(&replayed).into_iter().collect();
    assert!(distinct.iter().copied().eq(0..count), "{} of {count} arrived", distinct.len());
    for message in &replayed {
        assert_eq!((&*message.exchange, &*message.routing_key), ("amq.direct", "key"));
        assert_eq!(message.properties.deaths().len(), 1);
    }
    replayed.len() - count
}

#[test]
fn replay_continues_when_the_source_leader_is_killed() {
    let count = scaled_count(3_000, 100_000);
    let mut cluster = start_with_dead_letters(count);
    let path = replay_and_kill(&mut cluster, 0);
    assert_eq!(await_end(&cluster, 2, &path, "completed")["moved"], count);
    assert_eq!(count_duplicates(&cluster, count), 0);
}

#[test]
fn replay_loses_nothing_when_its_node_is_killed() {
    let count = scaled_count(3_000, 100_000);
    let mut cluster = start_with_dead_letters(count);
    let path = replay_and_kill(&mut cluster, 1);
    let response = cluster.api(2).get(&path);
    assert_eq!(response.status, 503);
    assert!(response.reason().contains("'leveret@n1', which runs this move, is down"));
    until_some("the source puts back the messages in flight", || {
        cluster.queue_info(0, "dead")["messages_unacknowledged"].as_u64().filter(|held| *held == 0)
    });
    let output = leveretctl(&cluster.api(2), &["replay_dead_letters", "dead"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(count_duplicates(&cluster, count) <= BATCH);
}
