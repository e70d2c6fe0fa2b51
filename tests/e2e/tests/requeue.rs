//! Unacknowledged messages are requeued in order when their channel, connection or node is lost.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::pair::start_pair;
use e2e::table;
use serde_json::json;

const QUEUE_TYPES: [&str; 2] = ["classic", "quorum"];

fn fill(client: &mut Client, queue: &str) {
    for n in 0..6 {
        client.publish_to_queue(1, queue, n.to_string()).unwrap();
    }
    assert_eq!(client.inspect_queue(1, queue).unwrap().messages, 6);
}

/// Declares and fills a queue with a single active consumer on node 0.
fn declare(cluster: &Cluster, queue: &str, kind: &str, delivery_limit: i32) {
    let arguments = match kind {
        "journal" => table! { "x-single-active-consumer" => true, "x-journal" => "j" },
        _ => table! {
            "x-single-active-consumer" => true,
            "x-queue-type" => kind,
            "x-delivery-limit" => delivery_limit,
        },
    };
    let mut client = cluster.channel(0);
    client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
    fill(&mut client, queue);
}

fn subscribe(cluster: &Cluster, node: usize, queue: &str, prefetch: u16) -> Client {
    let mut client = cluster.channel(node);
    client.qos(1, prefetch, false).unwrap();
    client.consume(1, queue, "c").unwrap();
    client
}

fn receive_bodies(client: &mut Client, count: usize) -> String {
    (0..count).map(|_| client.await_delivery(1).unwrap().text()).collect()
}

#[test]
fn the_next_active_consumer_gets_requeued_messages_first() {
    let cluster = start_pair(ClusterBuilder::new());
    for kind in ["classic", "quorum", "journal"] {
        for (node, cause) in [(0, "channel"), (0, "socket"), (1, "connection"), (1, "error")] {
            let queue = format!("{kind}-{cause}");
            declare(&cluster, &queue, kind, 1);
            let mut active = subscribe(&cluster, node, &queue, 3);
            assert_eq!(receive_bodies(&mut active, 3), "012");
            // A second consumer that is closed at the same time must not become active.
            let channel = if matches!(cause, "socket" | "connection") { 2 } else { 1 };
            active.open_channel(2).unwrap();
            active.consume(channel, &queue, "second").unwrap();
            let mut next = subscribe(&cluster, 1 - node, &queue, 0);
            match cause {
                "channel" => active.close_channel(1).unwrap(),
                "connection" => active.close().unwrap(),
                "error" => assert!(active.inspect_queue(1, "missing").is_err()),
                _ => drop(active),
            }
            assert_eq!(receive_bodies(&mut next, 6), "012345", "{queue}");
        }
    }
}

#[test]
fn messages_return_when_their_holder_times_out_or_leaves() {
    let mut cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        the_consumer_timeout_applies_to_basic_get(&cluster),
        draining_or_killing_a_node_keeps_the_order_and_the_delivery_limit(&mut cluster),
    );
}

fn draining_or_killing_a_node_keeps_the_order_and_the_delivery_limit(cluster: &mut Cluster) {
    for (node, cause) in [(1, "drain"), (2, "kill")] {
        let queues = QUEUE_TYPES.map(|kind| {
            let queue = format!("{kind}-{cause}");
            declare(cluster, &queue, kind, 0);
            let mut leaving = [3, 1, 2].map(|prefetch| subscribe(cluster, node, &queue, prefetch));
            assert_eq!(receive_bodies(&mut leaving[0], 3), "012");
            (subscribe(cluster, 0, &queue, 0), leaving, queue)
        });
        if cause == "drain" {
            let response = cluster.api(node).post("nodes/leveret%40n1/drain", &json!({}));
            assert!(response.status < 300, "{}", response.text());
        } else {
            cluster.kill(node);
        }
        for (mut next, _leaving, queue) in queues {
            assert_eq!(receive_bodies(&mut next, 6), "012345", "{queue}");
        }
    }
}

#[test]
fn messages_held_on_a_node_that_stays_down_return_after_a_cluster_restart() {
    let mut cluster =
        ClusterBuilder::new().set("quorum_queue.consumer_disconnected_timeout", "10m").start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    fill(&mut client, "q");
    client.consume(1, "q", "c").unwrap();
    assert_eq!(receive_bodies(&mut client, 6), "012345");
    // Pausing first keeps the nodes from noticing each other's exit.
    (0..3).for_each(|node| cluster.pause(node));
    (0..3).for_each(|node| cluster.kill(node));
    cluster.spawn(1);
    cluster.start(2);
    cluster.await_depth(2, "q", 6);
}

fn the_consumer_timeout_applies_to_basic_get(cluster: &Cluster) {
    for kind in QUEUE_TYPES {
        let mut owner = cluster.channel(0);
        let arguments = table! { "x-queue-type" => kind, "x-consumer-timeout" => 200 };
        owner.declare_queue(1, kind, DURABLE, &arguments).unwrap();
        fill(&mut owner, kind);
        let mut slow = cluster.channel(1);
        slow.get(1, kind, false).unwrap().unwrap();
        assert_eq!(slow.await_failure(1).reply().unwrap().0, 406);
        cluster.await_depth(0, kind, 6);
        let properties = owner.await_get(1, kind).properties;
        assert_eq!(properties.header("x-acquired-count").is_some(), kind == "quorum");
        assert!(properties.header("x-delivery-count").is_none());
    }
}
