//! Classic queues in Raft groups: they behave as with one copy, and outlast any node.

use e2e::client::Client;
use e2e::client::assert_channel_error;
use e2e::client::basic::EXCLUSIVE_CONSUMER;
use e2e::client::topology::{AUTO_DELETE, DURABLE, PASSIVE};
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Table;
use e2e::content::{Delivery, Properties};
use e2e::load::Rng;
use e2e::pair::SYNC_TIMEOUT;
use e2e::table;
use e2e::wait::until;
use e2e::workload::WorkloadSpec;
use serde_json::json;

const RECONCILIATION: &str = "quorum_queue.continuous_membership_reconciliation";

fn setup() -> ClusterBuilder {
    ClusterBuilder::new().set(&format!("{RECONCILIATION}.trigger_interval"), "200ms")
}

fn opt_out() -> serde_json::Value {
    json!({"pattern": "^single", "definition": {"ha-mode": "exactly", "ha-params": 1}})
}

/// Starts three nodes, on which queues whose names start with `single` have one copy.
fn start() -> Cluster {
    let cluster = setup().start();
    assert_eq!(cluster.api(0).put("policies/%2F/single", &opt_out()).status, 201);
    cluster
}

fn publish(client: &mut Client, queue: &str, count: usize) {
    for n in 0..count {
        client.publish_to_queue(1, queue, n.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, count).unwrap().acked().len(), count);
}

fn confirming(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    client
}

/// Runs random operations on a new queue, and returns everything that its client has observed.
fn transcript(client: &mut Client, queue: &str, arguments: &Table, seed: u64) -> Vec<String> {
    client.declare_queue(1, queue, DURABLE, arguments).unwrap();
    let (mut rng, mut held, mut seen) = (Rng::new(seed), Vec::new(), Vec::new());
    for n in 0..80 {
        match rng.below(10) {
            0..4 => {
                let priority = [None, Some(1), Some(2), Some(9)][rng.below(4)];
                let properties = Properties { priority, ..Properties::default() };
                client.publish(1, "", queue, &properties, n.to_string()).unwrap();
                seen.push(format!(
                    "confirmed {}",
                    client.collect_confirms(1, 1).unwrap().acked().len()
                ));
            }
            4..7 => {
                let Some(got) = client.get(1, queue, false).unwrap() else { continue };
                seen.push(format!("{} {} {:?}", got.text(), got.redelivered, got.properties));
                held.push(got.tag);
            }
            _ if held.is_empty() => {}
            action => {
                let tag = held.swap_remove(rng.below(held.len()));
                if action == 7 { client.ack(1, tag, false) } else { client.reject(1, tag, true) }
                    .unwrap();
            }
        }
        let ready = client.declare_queue(1, queue, PASSIVE, &table! {}).unwrap().messages;
        seen.push(format!("{ready} ready"));
    }
    seen
}

#[test]
fn one_copy_and_three_give_the_same_deliveries() {
    let cluster = start();
    let variants = [
        table! {},
        table! { "x-max-priority" => 3 },
        table! { "x-max-length" => 4, "x-max-priority" => 2 },
        table! { "x-max-length" => 3, "x-overflow" => "reject-publish" },
        table! { "x-single-active-consumer" => true },
    ];
    for (seed, arguments) in (0..).zip(&variants) {
        let [single, group] = [format!("single{seed}"), format!("group{seed}")].map(|queue| {
            let seen = transcript(&mut confirming(&cluster, 0), &queue, arguments, seed);
            (seen, cluster.queue_info(0, &queue)["members"].as_array().unwrap().len())
        });
        assert_eq!((single.1, group.1), (1, 3));
        assert_eq!(single.0, group.0, "{arguments:?}");
    }
}

#[test]
fn messages_outlive_every_disk_that_confirmed_them() {
    let mut cluster = start();
    for queue in ["orders", "single"] {
        let mut client = confirming(&cluster, 0);
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        publish(&mut client, queue, 20);
    }
    for node in 0..3 {
        cluster.await_copies(node, "orders");
        cluster.kill(node);
        cluster.node(node).wipe();
        cluster.start(node);
        if node == 0 {
            until("the emptied queue is reported", || {
                cluster.api(1).get("problems").text().contains("queue_emptied")
            });
        }
    }
    let mut client = cluster.channel(0);
    for n in 0..20 {
        assert_eq!(client.await_get(1, "orders").text(), n.to_string());
    }
    assert_eq!(cluster.queue_info(0, "orders")["type"], "classic");
}

#[test]
fn a_refused_message_is_dead_lettered_and_an_exclusive_consumer_excludes_others() {
    let cluster = start();
    let mut client = confirming(&cluster, 1);
    let arguments = table! {
        "x-max-length" => 1,
        "x-overflow" => "reject-publish-dlx",
        "x-dead-letter-exchange" => "",
        "x-dead-letter-routing-key" => "dead",
    };
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "full", DURABLE, &arguments).unwrap();
    publish(&mut client, "full", 1);
    client.publish_to_queue(1, "full", "refused").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().nacked().len(), 1);
    assert_eq!(client.await_get(1, "dead").text(), "refused");
    client.consume_with(1, "full", "only", EXCLUSIVE_CONSUMER, &table! {}).unwrap();
    assert_channel_error(
        cluster.channel(2).consume(1, "full", "other"),
        403,
        "ACCESS_REFUSED - queue 'full' in vhost '/' in exclusive use",
    );
}

#[test]
fn an_auto_delete_queue_survives_a_failover_and_ends_with_its_last_consumer() {
    let mut cluster = start();
    let arguments =
        table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead" };
    cluster.channel(0).declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    for queue in ["cancelled", "orphaned", "backlog"] {
        cluster.channel(0).declare_queue(1, queue, DURABLE | AUTO_DELETE, &arguments).unwrap();
    }
    let (mut on_leader, mut client) = (cluster.channel(0), confirming(&cluster, 1));
    on_leader.consume(1, "orphaned", "lost").unwrap();
    on_leader.consume(1, "backlog", "busy").unwrap();
    publish(&mut confirming(&cluster, 2), "backlog", 1);
    client.consume(1, "cancelled", "worker").unwrap();
    cluster.kill(0);
    until("the queue without consumers is gone", || {
        cluster.api(1).get("queues/%2F/orphaned").status == 404
    });
    assert_eq!(cluster.channel(2).await_get(1, "backlog").text(), "0");
    publish(&mut client, "cancelled", 1);
    let delivery = client.await_delivery(1).unwrap();
    client.reject(1, delivery.tag, false).unwrap();
    client.cancel(1, "worker").unwrap();
    assert_eq!(cluster.api(1).get("queues/%2F/cancelled").status, 404);
    assert_eq!(client.await_get(1, "dead").text(), "0");
}

#[test]
fn a_dead_node_loses_its_metadata_vote_until_it_returns() {
    let mut cluster = setup().size(4).set(&format!("{RECONCILIATION}.replace_after"), "1s").start();
    let mut client = confirming(&cluster, 0);
    client.declare_queue(1, "orders", DURABLE, &table! {}).unwrap();
    publish(&mut client, "orders", 5);
    let await_log = |cluster: &mut Cluster, text: &str| {
        until(text, || (1..4).any(|node| cluster.node(node).log().contains(text)));
    };
    cluster.kill(0);
    await_log(&mut cluster, "no longer counts towards the metadata majority");
    cluster.await_copies(2, "orders");
    cluster.kill(1);
    let mut client = cluster.channel(2);
    client.declare_queue(1, "later", DURABLE, &table! {}).unwrap();
    assert_eq!(client.await_get(1, "orders").text(), "0");
    cluster.start(1);
    cluster.start(0);
    await_log(&mut cluster, "promoted node to metadata voter");
}

#[test]
fn conversion_keeps_a_paged_backlog_and_disturbs_no_client() {
    const BACKLOG: usize = 20_000;
    let mut cluster = start();
    let mut home = confirming(&cluster, 0);
    for queue in ["single.backlog", "single.local", "single.remote"] {
        home.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    publish(&mut home, "single.backlog", BACKLOG);
    let held = [0, 1].map(|node| {
        let mut client = cluster.channel(node);
        let tag = client.await_get_unacked(1, "single.backlog").tag;
        (client, tag)
    });
    let loads = [("single.local", 0), ("single.remote", 1)].map(|(queue, node)| {
        let node = [cluster.amqp(node)];
        let load = WorkloadSpec { rate: 500, ..WorkloadSpec::new(queue, &node, &node) }.start();
        load.await_more_confirms(50);
        load
    });
    assert_eq!(cluster.api(0).delete("policies/%2F/single").status, 204);
    for queue in ["single.backlog", "single.local", "single.remote"] {
        cluster.await_copies(1, queue);
    }
    for load in loads {
        load.await_more_confirms(50);
        let report = load.finish(SYNC_TIMEOUT);
        report.assert_valid();
        assert_eq!((report.nacked, report.sessions), (0, (1, 1)), "{report}");
    }
    for (mut client, tag) in held {
        client.ack(1, tag, false).unwrap();
        client.inspect_queue(1, "single.backlog").unwrap();
    }
    cluster.kill(0);
    cluster.node(0).wipe();
    cluster.await_depth(1, "single.backlog", u32::try_from(BACKLOG - 2).unwrap());
    let messages = cluster.channel(1).consume_ready(1, "single.backlog").unwrap();
    assert!(messages.iter().all(|it| !it.redelivered));
    assert!(messages.iter().map(Delivery::text).eq((2..BACKLOG).map(|n| n.to_string())));
}

#[test]
fn conversions_leave_capacity_for_new_queues() {
    // This limit admits 682 queues with one copy, or half as many groups.
    let mut cluster = setup().set("memory.limit", "64MiB").start();
    assert_eq!(cluster.api(0).put("policies/%2F/single", &opt_out()).status, 201);
    let (mut client, names) = (cluster.channel(0), (0..520).map(|n| format!("single.{n}")));
    client.declare_durable_queues(1, &names.collect::<Vec<_>>()).unwrap();

    assert_eq!(cluster.api(0).delete("policies/%2F/single").status, 204);

    cluster.node(0).await_log("classic queues keep one copy");
    client.declare_queue(1, "new", DURABLE, &table! {}).unwrap();
}

#[test]
fn get_beside_a_fast_consumer_takes_the_next_message() {
    let cluster = start();
    let mut getter = confirming(&cluster, 0);
    getter.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    publish(&mut getter, "q", 300);
    let mut consumer = cluster.channel(1);
    consumer.qos(1, 1, false).unwrap();
    consumer.consume_with(1, "q", "fast", 0, &table! {}).unwrap();
    let mut numbers = 0..300;
    while let Some(number) = numbers.next() {
        let delivery = consumer.await_delivery(1).unwrap();
        assert_eq!((delivery.text(), delivery.redelivered), (number.to_string(), false));
        if number == 100 {
            // The queue may not have seen the last acknowledgement yet.
            consumer.inspect_queue(1, "q").unwrap();
            let got = getter.get(1, "q", true).unwrap().unwrap();
            assert_eq!((got.text(), got.redelivered), (numbers.next().unwrap().to_string(), false));
        }
        consumer.ack(1, delivery.tag, false).unwrap();
    }
}
