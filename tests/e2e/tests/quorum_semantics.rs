//! Edge cases of queue semantics and resource usage, for quorum queues on three nodes.
//!
//! Queues are led by `n0` and used through `n1`, so that every operation crosses a link.

use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::topology::{DURABLE, PASSIVE};
use e2e::client::{Client, ClientError};
use e2e::cluster::{Cluster, ClusterBuilder, channel, node_name, quorum_arguments};
use e2e::codec::{Table, Value};
use e2e::content::{Delivery, Properties};
use e2e::node::directory_size;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal, until_some};
use serde_json::json;

/// Journal segment size of the test nodes.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Returns the arguments of a quorum queue, extended with `extra`.
fn quorum_with(extra: Table) -> Table {
    let mut arguments = quorum_arguments();
    arguments.0.extend(extra.0);
    arguments
}

/// Starts three nodes and connects a client to `n1`.
fn start_cluster() -> (Cluster, Client) {
    let cluster = ClusterBuilder::new().start();
    let client = cluster.channel(1);
    (cluster, client)
}

fn declare(cluster: &Cluster, queue: &str, arguments: &Table) {
    cluster.channel(0).declare_queue(1, queue, DURABLE, arguments).unwrap();
}

fn fill(cluster: &Cluster, queue: &str, total: usize, properties: &Properties) {
    let mut client = cluster.channel(1);
    client.confirm_select(1).unwrap();
    let mut confirms = Confirms::default();
    for n in 0..total {
        client.publish(1, "", queue, properties, n.to_string()).unwrap();
        if n % 1000 == 999 {
            client.await_confirms(1, &mut confirms, n - 500).unwrap();
        }
    }
    client.await_confirms(1, &mut confirms, total).unwrap();
    assert_eq!(confirms.acked().len(), total);
}

fn fill_persistent(cluster: &Cluster, queue: &str, total: usize) {
    fill(cluster, queue, total, &Properties::persistent());
}

fn numbers(messages: &[Delivery]) -> Vec<usize> {
    messages.iter().map(|message| message.text().parse().unwrap()).collect()
}

fn journal_sizes(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| directory_size(&node.directory.join("journal"))).collect()
}

fn depth(client: &mut Client, queue: &str) -> u32 {
    client.inspect_queue(1, queue).unwrap().messages
}

#[test]
fn consumers_and_acknowledgements_work_across_nodes() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        acks_before_channel_close_are_applied(&cluster),
        cancel_preserves_in_flight_deliveries(&cluster),
        requeued_message_is_delivered_next(&cluster),
        consumer_timeout_cancels_and_requeues(&cluster),
        single_active_consumer_fails_over_on_timeout(&cluster),
        higher_priority_becomes_single_active_consumer(&cluster),
    );
}

fn acks_before_channel_close_are_applied(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    declare(cluster, "acked", &quorum_arguments());
    for round in 0..scaled_count(2, 50) {
        fill_persistent(cluster, "acked", 100);
        client.open_channel(2).unwrap();
        for _ in 0..100 {
            let message = client.get(2, "acked", false).unwrap().expect("a message is ready");
            client.ack(2, message.tag, false).unwrap();
        }
        client.close_channel(2).unwrap();
        assert_eq!(depth(&mut client, "acked"), 0, "round {round}");
    }
    assert_eq!(client.delete_queue(1, "acked").unwrap(), 0);
}

fn cancel_preserves_in_flight_deliveries(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    let total = scaled_count(500, 5000);
    declare(cluster, "cancelled", &quorum_arguments());
    fill_persistent(cluster, "cancelled", total);
    client.open_channel(2).unwrap();
    let mut seen = Vec::new();
    let mut round = 0;
    let deadline = Instant::now() + Duration::from_secs(100);
    while seen.len() < total {
        assert!(Instant::now() < deadline, "{} of {total} after {round} rounds", seen.len());
        round += 1;
        client.qos(2, 20, false).unwrap();
        client.consume(2, "cancelled", &format!("c{round}")).unwrap();
        client.cancel(2, &format!("c{round}")).unwrap();
        let mut last = None;
        while let Some(message) = client.take_delivery(2) {
            last = Some(message.tag);
            assert!(!message.redelivered, "unexpected redelivery of {}", message.text());
            seen.push(message.text());
        }
        if let Some(last) = last {
            client.ack(2, last, true).unwrap();
        }
    }
    client.close_channel(2).unwrap();
    seen.sort_by_key(|text| text.parse::<usize>().unwrap());
    seen.dedup();
    assert_eq!(seen.len(), total, "no duplicates");
    assert_eq!(client.delete_queue(1, "cancelled").unwrap(), 0);
}

#[test]
fn queue_defaults_and_expiry_apply_on_all_nodes() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        queue_expiry_counts_from_last_use(&cluster),
        vhost_default_queue_type_applies_on_all_nodes(&cluster),
    );
}

fn queue_expiry_counts_from_last_use(cluster: &Cluster) {
    // The queues are used through nodes other than their leader or home node.
    let mut client = cluster.channel(1);
    let mut third_client = cluster.channel(2);
    let expires = Duration::from_secs(3);
    for (kind, base) in [("quorum", quorum_arguments()), ("classic", table! {})] {
        let mut arguments = base;
        arguments.insert("x-expires", 3000);
        let created = Instant::now();
        let name = |usage: &str| format!("{kind}-{usage}");
        for usage in ["idle", "declared", "looked-at", "got", "consumed"] {
            declare(cluster, &name(usage), &arguments);
        }
        client.consume(1, &name("consumed"), kind).unwrap();
        let api = cluster.api(2);
        let exists = |usage: &str| {
            let response = api.get(&format!("queues/%2F/{}", name(usage)));
            assert!(
                [200, 404].contains(&response.status),
                "{} {}",
                response.status,
                response.text()
            );
            response.status == 200
        };
        until("the idle queue expires", || {
            client.declare_queue(1, name("declared"), DURABLE, &arguments).unwrap();
            client.declare_queue(1, name("looked-at"), PASSIVE, &table! {}).unwrap();
            assert!(third_client.get(1, &name("got"), true).unwrap().is_none());
            !exists("idle")
        });
        let elapsed = created.elapsed();
        assert!(elapsed >= expires, "{kind}: expired after {elapsed:?}");
        for usage in ["declared", "looked-at", "got", "consumed"] {
            assert!(exists(usage), "{} is in use", name(usage));
        }
        client.cancel(1, kind).unwrap();
        until("the other queues expire", || {
            !["declared", "looked-at", "got", "consumed"].iter().any(|usage| exists(usage))
        });
    }
}

#[test]
fn messages_expire_and_are_dead_lettered_across_nodes() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        cycle_detection_does_not_affect_other_targets(&cluster),
        dead_lettering_preserves_order(&cluster),
        dead_lettering_continues_during_membership_changes(&cluster),
    );
}

fn cycle_detection_does_not_affect_other_targets(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    client.declare_exchange(1, "dlx", "fanout", DURABLE, &table! {}).unwrap();
    let arguments = quorum_with(table! {
        "x-dead-letter-exchange" => "dlx", "x-message-ttl" => 30,
        "x-dead-letter-strategy" => "at-least-once", "x-overflow" => "reject-publish",
    });
    declare(cluster, "cycle", &arguments);
    declare(cluster, "other", &quorum_arguments());
    for queue in ["cycle", "other"] {
        client.bind(1, queue, "dlx", "", &table! {}).unwrap();
    }
    fill_persistent(cluster, "cycle", 20);
    until_equal("all messages have expired", &20, || depth(&mut client, "other"));
    until_equal("the source queue is empty", &0, || depth(&mut client, "cycle"));
    assert_eq!(depth(&mut client, "other"), 20);
}

fn dead_lettering_preserves_order(cluster: &Cluster) {
    for strategy in ["at-most-once", "at-least-once"] {
        let mut client = cluster.channel(1);
        let total = scaled_count(200, 1000);
        let dead_letter_args = |extra: Table| {
            let mut arguments = quorum_with(extra);
            arguments.insert("x-dead-letter-exchange", "");
            arguments.insert("x-dead-letter-routing-key", "ordered");
            if strategy == "at-least-once" {
                arguments.insert("x-dead-letter-strategy", strategy);
                arguments.insert("x-overflow", "reject-publish");
            }
            arguments
        };
        declare(cluster, "ordered", &quorum_arguments());
        let assert_in_order = |client: &mut Client, reason: &str| {
            until_equal(
                &format!("all messages are dead-lettered: {reason}"),
                &(total as u32),
                || depth(client, "ordered"),
            );
            let order = numbers(&client.consume_ready(1, "ordered").unwrap());
            assert_eq!(order, (0..total).collect::<Vec<_>>(), "{reason}, {strategy}");
            until_equal("the queue is empty", &0, || depth(client, "ordered"));
        };
        if strategy == "at-most-once" {
            declare(cluster, "maxlen", &dead_letter_args(table! { "x-max-length" => 1 }));
            fill_persistent(cluster, "maxlen", total + 1);
            assert_in_order(&mut client, "maxlen");
        }
        let queue = format!("rejected-{strategy}");
        declare(cluster, &queue, &dead_letter_args(table! {}));
        fill_persistent(cluster, &queue, total);
        client.consume(1, &queue, "c").unwrap();
        let unacked = client.await_deliveries(1, total).unwrap();
        client.nack(1, unacked[total / 2].tag, true, false).unwrap();
        for message in &unacked[total / 2 + 1..] {
            client.reject(1, message.tag, false).unwrap();
        }
        assert_in_order(&mut client, "rejected");

        let queue = format!("expired-{strategy}");
        declare(cluster, &queue, &dead_letter_args(table! { "x-message-ttl" => 50 }));
        fill_persistent(cluster, &queue, total);
        assert_in_order(&mut client, "expired");

        let queue = format!("limited-{strategy}");
        declare(cluster, &queue, &dead_letter_args(table! { "x-delivery-limit" => 1 }));
        fill_persistent(cluster, &queue, total);
        client.open_channel(2).unwrap();
        client.consume(2, &queue, "c").unwrap();
        for _ in 0..2 {
            for message in client.await_deliveries(2, total).unwrap() {
                client.reject(2, message.tag, true).unwrap();
            }
        }
        assert_in_order(&mut client, "limited");
    }
}

fn single_active_consumer_fails_over_on_timeout(cluster: &Cluster) {
    let arguments = table! { "x-single-active-consumer" => true, "x-consumer-timeout" => 1000 };
    declare(cluster, "single", &quorum_with(arguments));
    fill_persistent(cluster, "single", 3);
    let mut first = cluster.channel(1);
    first.qos(1, 1, false).unwrap();
    first.consume(1, "single", "first").unwrap();
    let mut second = cluster.channel(2);
    second.qos(1, 1, false).unwrap();
    second.consume(1, "single", "second").unwrap();
    assert_eq!(first.await_delivery(1).unwrap().text(), "0");
    assert_eq!(first.await_cancel(1).unwrap(), "first");
    let message = second.await_delivery(1).unwrap();
    assert_eq!((message.text().as_str(), message.redelivered), ("0", true));
    assert_eq!(second.await_cancel(1).unwrap(), "second");
    let mut third_client = cluster.channel(0);
    third_client.consume(1, "single", "third").unwrap();
    let message = third_client.await_delivery(1).unwrap();
    assert_eq!(message.text(), "0");
    third_client.ack(1, message.tag, false).unwrap();
}

fn requeued_message_is_delivered_next(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    declare(cluster, "requeued", &quorum_arguments());
    fill_persistent(cluster, "requeued", 3);
    client.qos(1, 1, false).unwrap();
    client.consume(1, "requeued", "c").unwrap();
    for round in 0..3 {
        let message = client.await_delivery(1).unwrap();
        assert_eq!((message.text().as_str(), message.redelivered), ("0", round > 0));
        client.nack(1, message.tag, false, true).unwrap();
    }
    for expected in ["0", "1", "2"] {
        let message = client.await_delivery(1).unwrap();
        assert_eq!(message.text(), expected);
        client.ack(1, message.tag, false).unwrap();
    }
}

fn consumer_timeout_cancels_and_requeues(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    declare(cluster, "timeout", &quorum_with(table! { "x-consumer-timeout" => 1000 }));
    fill_persistent(cluster, "timeout", 1);
    let started_at = Instant::now();
    client.consume(1, "timeout", "slow").unwrap();
    client.await_delivery(1).unwrap();
    assert_eq!(client.await_cancel(1).unwrap(), "slow");
    assert!(started_at.elapsed() >= Duration::from_secs(1), "{:?}", started_at.elapsed());
    let mut other = cluster.channel(2);
    other.consume(1, "timeout", "other").unwrap();
    let message = other.await_delivery(1).unwrap();
    assert!(message.redelivered);
    other.ack(1, message.tag, false).unwrap();
    until_equal("the queue is empty", &0, || depth(&mut client, "timeout"));
}

/// Gets and requeues a message twice. `first` is its expected delivery count.
fn reject_twice(client: &mut Client, queue: &str, first: i64) {
    for n in first..first + 2 {
        let message = client.await_get_unacked(1, queue);
        let delivery_count = message.properties.header("x-delivery-count").and_then(Value::as_i64);
        assert_eq!(delivery_count.unwrap_or(0), n);
        assert_eq!(message.redelivered, n > 0);
        client.reject(1, message.tag, true).unwrap();
    }
}

#[test]
fn delivery_counts_and_unsettled_messages_survive_leader_crash() {
    let (mut cluster, mut rejecting) = start_cluster();
    let arguments = quorum_with(table! {
        "x-delivery-limit" => 3,
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    });
    declare(&cluster, "dead", &quorum_arguments());
    declare(&cluster, "limited", &arguments);
    fill_persistent(&cluster, "limited", 1);
    reject_twice(&mut rejecting, "limited", 0);
    until_equal("the message is requeued", &1, || depth(&mut rejecting, "limited"));

    declare(&cluster, "q", &quorum_arguments());
    fill_persistent(&cluster, "q", 1000);
    // One consumer is on the node that crashes and one on a survivor. Both disconnect without
    // acking.
    let mut on_leader = cluster.channel(0);
    on_leader.qos(1, 500, false).unwrap();
    on_leader.consume(1, "q", "near").unwrap();
    on_leader.await_deliveries(1, 500).unwrap();
    let mut on_follower = cluster.channel(1);
    on_follower.consume(1, "q", "far").unwrap();
    on_follower.await_deliveries(1, 500).unwrap();

    cluster.kill(0);

    reject_twice(&mut rejecting, "limited", 2);
    assert_eq!(rejecting.await_get(1, "dead").text(), "0");

    let mut client = cluster.channel(2);
    on_follower.await_deliveries(1, 500).unwrap();
    drop((on_leader, on_follower));
    until_equal("all messages are requeued", &1000, || depth(&mut client, "q"));
    let mut all = client.consume_ready(1, "q").unwrap();
    assert!(all.iter().all(|message| message.redelivered));
    all.sort_by_key(|message| message.text().parse::<usize>().unwrap());
    assert_eq!(numbers(&all), (0..1000).collect::<Vec<_>>());
    cluster.start(0);
    until_equal("the queue is empty", &0, || depth(&mut cluster.channel(0), "q"));
    until_equal("all messages are settled", &Some(0), || {
        cluster.queue_info(0, "q")["messages_unacknowledged"].as_u64()
    });
}

/// Publishes and consumes `total` messages of 1 KiB through the followers. Returns the peak journal
/// size of any node in bytes.
fn run_traffic(cluster: &Cluster, queue: &str, total: usize) -> u64 {
    let window = 1000;
    let mut consumer = cluster.channel(2);
    consumer.qos(1, 500, false).unwrap();
    consumer.consume(1, queue, "flow").unwrap();
    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).unwrap();
    let mut confirms = Confirms::default();
    let mut peak = 0;
    let body = vec![b'x'; 1024];
    for n in 1..=total {
        publisher.publish_to_queue(1, queue, &body).unwrap();
        if n % window == 0 {
            publisher.await_confirms(1, &mut confirms, n).unwrap();
            for _ in 0..window {
                let message = consumer.await_delivery(1).unwrap();
                if message.tag.is_multiple_of(100) {
                    consumer.ack(1, message.tag, true).unwrap();
                    consumer.flush().unwrap();
                }
            }
            peak = peak.max(journal_sizes(cluster).into_iter().max().unwrap_or_default());
        }
    }
    consumer.cancel(1, "flow").unwrap();
    peak
}

#[test]
fn old_unacked_message_does_not_block_reclaim_across_restarts() {
    let (mut cluster, mut client) = start_cluster();
    declare(&cluster, "q", &quorum_arguments());
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "old").unwrap();
    client.collect_confirms(1, 1).unwrap();
    client.get(1, "q", false).unwrap().expect("the queue has a message");
    let total = scaled_count(30_000, 1_000_000);
    // Allow three times the live data (the in-flight window and the log tail retained for lagging
    // members) plus eight segments.
    let bound = 3 * ((2 << 20) + (8 << 20)) + 8 * SEGMENT_BYTES;
    let peak = run_traffic(&cluster, "q", total);
    eprintln!("peak journal size for {total} messages of 1 KiB: {peak} bytes");
    assert!(peak < bound, "{peak} bytes of journal at peak, {bound} allowed");
    for node in [0, 2] {
        cluster.node(node).stop();
        cluster.start(node);
    }
    let peak = run_traffic(&cluster, "q", total);
    assert!(peak < bound, "{peak} bytes of journal at peak after a restart, {bound} allowed");
    drop(client);
    assert_eq!(cluster.channel(0).await_get(1, "q").text(), "old");
}

#[test]
fn nodes_report_and_release_their_resources() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        queue_churn_leaks_no_file_descriptors(&cluster),
        idle_cluster_does_not_write_to_disk(&cluster),
    );
}

fn idle_cluster_does_not_write_to_disk(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    declare(cluster, "q", &quorum_arguments());
    fill_persistent(cluster, "q", 1);
    let definition = json!({ "pattern": "^q$", "definition": { "delivery-limit": -1 } });
    assert!(cluster.api(0).put("policies/%2F/p", &definition).status < 300);
    client.round_trip(1).unwrap();
    let written =
        || -> Vec<u64> { cluster.nodes.iter().map(e2e::node::Node::written_bytes).collect() };
    std::thread::sleep(Duration::from_secs(3));
    let before = written();
    let time = Duration::from_secs(scaled_count(5, 600) as u64);
    std::thread::sleep(time);
    for (node, (before, after)) in before.into_iter().zip(written()).enumerate() {
        let idle_bytes = after - before;
        assert!(idle_bytes < 4 << 20, "{} wrote {idle_bytes} bytes in {time:?}", node_name(node));
    }
}

#[test]
fn disk_space_of_expired_messages_is_reclaimed() {
    let cluster = &ClusterBuilder::new().start();
    let total = scaled_count(10_000, 1_000_000);
    let arguments = quorum_with(table! {
        "x-message-ttl" => 100,
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "expired",
    });
    declare(cluster, "expiring", &arguments);
    declare(cluster, "expired", &quorum_arguments());
    let mut consumer = cluster.channel(2);
    consumer.qos(1, 1000, false).unwrap();
    consumer.consume(1, "expired", "c").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| fill_persistent(cluster, "expiring", total));
        for n in 1..=total {
            let message = consumer.await_delivery(1).unwrap();
            if n % 100 == 0 || n == total {
                consumer.ack(1, message.tag, true).unwrap();
                consumer.flush().unwrap();
            }
        }
    });
    consumer.round_trip(1).unwrap();
    let bound = 8 * SEGMENT_BYTES + (9 << 20);
    until("the disk space is reclaimed", || {
        journal_sizes(cluster).iter().all(|disk| *disk <= bound)
    });
}

#[test]
fn queues_that_are_deleted_while_a_node_is_down_stay_deleted() {
    let mut cluster = ClusterBuilder::new().start();
    restarted_node_learns_of_queue_deletion(&mut cluster);
}

#[test]
fn queue_churn_during_node_restarts_leaves_no_queues() {
    let cluster = &mut ClusterBuilder::new().start();
    let (clients, queues_per_client) = (scaled_count(4, 20), scaled_count(15, 250));
    let addresses = cluster.addresses();
    std::thread::scope(|scope| {
        for number in 0..clients {
            let addresses = &addresses;
            scope.spawn(move || {
                let mut attempt = number;
                for n in 0..queues_per_client {
                    let queue = format!("q-{number}-{n}");
                    for delete in [false, true] {
                        until("the queue is declared or deleted", || {
                            let Ok(mut client) = channel(addresses[attempt % 2]) else {
                                attempt += 1;
                                return false;
                            };
                            client.timeout = Duration::from_secs(10);
                            let done = if delete {
                                client.delete_queue(1, &queue).is_ok()
                            } else {
                                client
                                    .declare_queue(1, &queue, DURABLE, &quorum_arguments())
                                    .is_ok()
                            };
                            attempt += 1;
                            done
                        });
                    }
                }
            });
        }
        for _ in 0..scaled_count(2, 3) {
            cluster.kill(2);
            cluster.start(2);
        }
    });
    for node in 0..3 {
        until("no queue is left", || {
            cluster.api(node).get_json("queues").as_array().is_some_and(Vec::is_empty)
        });
    }
    for number in 0..clients {
        let queue = format!("q-{number}-{}", queues_per_client - 1);
        cluster.channel(number % 3).declare_queue(1, &queue, DURABLE, &quorum_arguments()).unwrap();
        cluster.await_available((number + 1) % 3, &queue);
    }
}

#[test]
fn publishers_stay_blocked_until_a_majority_has_space() {
    let mut cluster = ClusterBuilder::new()
        .set_on(1, "disk.free_limit", "900TiB")
        .set_on(2, "disk.free_limit", "900TiB")
        .prepare();
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    declare(&cluster, "q", &quorum_arguments());
    let alarms = |cluster: &Cluster, check: &str| {
        let response = cluster.api(0).get(&format!("health/checks/{check}"));
        let nodes = response.json()["alarms"].as_array().map(|alarms| {
            let name =
                |alarm: &serde_json::Value| format!("{} {}", alarm["node"], alarm["resource"]);
            alarms.iter().map(name).collect::<Vec<_>>()
        });
        (response.status, nodes.unwrap_or_default())
    };
    let disk_alarm = |node: usize| format!("\"leveret@n{node}\" \"disk\"");
    until_equal("both alarms are reported", &(503, vec![disk_alarm(1), disk_alarm(2)]), || {
        alarms(&cluster, "alarms")
    });
    assert_eq!(alarms(&cluster, "local-alarms"), (200, vec![]));
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    publisher.publish_to_queue(1, "q", "blocked").unwrap();
    let reason = publisher.await_blocked().unwrap();
    assert!(reason.starts_with("low on disk") && reason.ends_with("queue 'q')"), "{reason}");

    cluster.node(1).stop();
    publisher.read_available();
    assert_eq!(publisher.pending_methods(0), [], "a stopped node counts as one with space");
    cluster.node(1).set("disk.free_limit", "1MiB");
    cluster.start(1);
    publisher.await_unblocked().unwrap();
    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(alarms(&cluster, "alarms"), (503, vec![disk_alarm(2)]));
    assert_eq!(publisher.pending_methods(0), [], "connection.unblocked must be sent only once");
}

fn vhost_default_queue_type_applies_on_all_nodes(cluster: &Cluster) {
    let api = cluster.api(0);
    let body = json!({ "default_queue_type": "quorum" });
    assert!(api.put("vhosts/replicated", &body).status < 300);
    let permissions = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    assert!(api.put("permissions/replicated/guest", &permissions).status < 300);
    for node in 0..3 {
        let options =
            e2e::client::connect::ConnectOptions::new(cluster.amqp(node)).vhost("replicated");
        let mut client = options.connect().unwrap();
        client.open_channel(1).unwrap();
        client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
        client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
        let exclusive = e2e::client::topology::EXCLUSIVE;
        client.declare_queue(1, format!("own-{node}"), exclusive, &table! {}).unwrap();
    }
    let queue = cluster.api(2).get_json("queues/replicated/q");
    assert_eq!(queue["type"], "quorum", "{queue}");
}

fn higher_priority_becomes_single_active_consumer(cluster: &Cluster) {
    let mut low = cluster.channel(1);
    declare(cluster, "priority", &quorum_with(table! { "x-single-active-consumer" => true }));
    low.qos(1, 1, false).unwrap();
    low.consume_with(1, "priority", "low", 0, &table! { "x-priority" => 1 }).unwrap();
    fill_persistent(cluster, "priority", 1);
    let message = low.await_delivery(1).unwrap();
    let mut high = cluster.channel(2);
    high.consume_with(1, "priority", "high", 0, &table! { "x-priority" => 5 }).unwrap();
    low.nack(1, message.tag, false, true).unwrap();
    low.flush().unwrap();
    let message = high.await_delivery(1).unwrap();
    assert_eq!((message.text().as_str(), message.redelivered), ("0", true));
    low.round_trip(1).unwrap();
    assert_eq!(low.pending_methods(1), []);
}

fn queue_churn_leaks_no_file_descriptors(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    let files: Vec<usize> = cluster.nodes.iter().map(e2e::node::Node::open_fds).collect();
    for _ in 0..scaled_count(25, 1000) {
        client.declare_queue(1, "churn", DURABLE, &quorum_arguments()).unwrap();
        client.consume(1, "churn", "c").unwrap();
        client.delete_queue(1, "churn").unwrap();
        assert_eq!(client.await_cancel(1).unwrap(), "c");
    }
    for (node, before) in files.into_iter().enumerate() {
        let after = cluster.nodes[node].open_fds();
        assert!(after <= before + 5, "{}: {before} before, {after} after", node_name(node));
    }
}

#[test]
fn per_object_metrics_are_well_formed() {
    let cluster = &ClusterBuilder::new().start();
    let mut client = cluster.channel(1);
    for queue in ["one", "two", "t\"h\\ree"] {
        declare(cluster, queue, &quorum_arguments());
        fill_persistent(cluster, queue, 10);
    }
    client.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    client.consume(1, "one", "c").unwrap();
    client.await_deliveries(1, 10).unwrap();
    for (node, process) in cluster.nodes.iter().enumerate() {
        let metrics = e2e::http::Api::new(process.metrics).anonymous();
        for path in
            ["/metrics", "/metrics/per-object", "/metrics/detailed?family=queue_coarse_metrics"]
        {
            let response = metrics.request("GET", path, None).unwrap();
            assert_eq!(response.status, 200, "{path}");
            let families = e2e::exposition::check(&response.text())
                .unwrap_or_else(|error| panic!("{}{path}: {error}", node_name(node)));
            assert!(!families.is_empty(), "{path}");
            if path == "/metrics/per-object" && node == 0 {
                assert_eq!(families.get("rabbitmq_queue_messages_ready"), Some(&3), "{families:?}");
            }
        }
    }
}

#[test]
fn large_backlog_survives_crash_of_all_nodes() {
    let (mut cluster, mut client) = start_cluster();
    let total = scaled_count(20_000, 1_000_000);
    declare(&cluster, "q", &quorum_with(table! { "x-delivery-limit" => 100 }));
    fill_persistent(&cluster, "q", total);
    for n in 0..30 {
        let message = client.get(1, "q", false).unwrap().unwrap();
        assert_eq!(message.text(), n.to_string());
        match n % 3 {
            0 => client.ack(1, message.tag, false).unwrap(),
            1 => {}
            _ => client.nack(1, message.tag, false, false).unwrap(),
        }
    }
    client.round_trip(1).unwrap();
    until_equal("30 messages are settled or unacked", &(total as u32 - 30), || {
        depth(&mut client, "q")
    });
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    let remaining = total - 20;
    cluster.await_depth(1, "q", remaining as u32);
    let mut client = cluster.channel(1);
    let all = client.consume_ready(1, "q").unwrap();
    let expected: Vec<usize> = (0..total).filter(|n| *n >= 30 || n % 3 == 1).collect();
    assert_eq!(numbers(&all), expected);
    assert!(all[..10].iter().all(|message| message.redelivered));
    until_equal("the queue is empty", &0, || depth(&mut client, "q"));
}

fn dead_lettering_continues_during_membership_changes(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    let (changes, batch_size) = (scaled_count(2, 50), 500);
    let arguments = quorum_with(table! {
        "x-message-ttl" => 10, "x-overflow" => "reject-publish",
        "x-dead-letter-strategy" => "at-least-once",
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    });
    declare(cluster, "q", &arguments);
    declare(cluster, "dead", &quorum_arguments());
    client.qos(1, 1000, false).unwrap();
    client.consume(1, "dead", "c").unwrap();
    std::thread::scope(|scope| {
        let member_churn = scope.spawn(|| {
            let (api, node) = (cluster.api(2), json!({ "node": "leveret@n2" }).to_string());
            for (queue, _) in ["q", "dead"].iter().cycle().zip(0..2 * changes) {
                for (method, action) in [("DELETE", "delete"), ("POST", "add")] {
                    let path = format!("queues/quorum/%2F/{queue}/replicas/{action}");
                    // An election during the change makes its outcome unknown.
                    let response = until_some("the change has an outcome", || {
                        Some(api.call(method, &path, Some(&node))).filter(|it| it.status != 503)
                    });
                    assert!(
                        response.status < 300,
                        "{path}: {} {}",
                        response.status,
                        response.text()
                    );
                }
            }
        });
        let mut rounds = 0;
        while !member_churn.is_finished() || rounds == 0 {
            fill_persistent(cluster, "q", batch_size);
            let mut dead_letters = std::collections::BTreeSet::new();
            while dead_letters.len() < batch_size {
                let message = client.await_delivery(1).unwrap();
                dead_letters.insert(message.text());
                client.ack(1, message.tag, false).unwrap();
                client.flush().unwrap();
            }
            rounds += 1;
        }
        eprintln!(
            "dead-lettered {rounds} batches of {batch_size} messages during {} membership changes",
            4 * changes
        );
    });
    for queue in ["q", "dead"] {
        until_equal("the queue is empty", &0, || depth(&mut cluster.channel(2), queue));
    }
}

fn restarted_node_learns_of_queue_deletion(cluster: &mut Cluster) {
    let mut client = cluster.channel(1);
    declare(cluster, "q", &quorum_arguments());
    fill_persistent(cluster, "q", 10);
    cluster.kill(2);
    client.delete_queue(1, "q").unwrap();
    cluster.start(2);
    match cluster.channel(2).declare_queue(1, "q", PASSIVE, &table! {}) {
        Err(ClientError::Channel { code: 404, .. }) => {}
        other => panic!("expected 404 for a deleted queue, got {other:?}"),
    }
    declare(cluster, "q", &quorum_arguments());
    assert_eq!(depth(&mut cluster.channel(2), "q"), 0);
    cluster.await_available(2, "q");
}
