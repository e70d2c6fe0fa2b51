//! Unacknowledged messages return in order, however their channel, connection or node goes away.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, Setup, quorum};
use e2e::pair::pair;
use e2e::table;
use serde_json::json;

const TYPES: [&str; 2] = ["classic", "quorum"];

fn fill(client: &mut Client, queue: &str) {
    for n in 0..6 {
        client.put(1, queue, n.to_string()).unwrap();
    }
    assert_eq!(client.depth(1, queue).unwrap().messages, 6);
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
    client.queue(1, queue, DURABLE, &arguments).unwrap();
    fill(&mut client, queue);
}

fn consumer(cluster: &Cluster, node: usize, queue: &str, prefetch: u16) -> Client {
    let mut client = cluster.channel(node);
    client.qos(1, prefetch, false).unwrap();
    client.consume(1, queue, "c").unwrap();
    client
}

fn bodies(client: &mut Client, count: usize) -> String {
    (0..count).map(|_| client.delivery(1).unwrap().text()).collect()
}

#[test]
fn the_next_active_consumer_gets_requeued_messages_first() {
    let cluster = pair(Setup::new());
    for kind in ["classic", "quorum", "journal"] {
        for (node, how) in [(0, "channel"), (0, "socket"), (1, "connection"), (1, "error")] {
            let queue = format!("{kind}-{how}");
            declare(&cluster, &queue, kind, 1);
            let mut active = consumer(&cluster, node, &queue, 3);
            assert_eq!(bodies(&mut active, 3), "012");
            // A second consumer that goes away at the same time must not get a turn.
            let channel = if matches!(how, "socket" | "connection") { 2 } else { 1 };
            active.open(2).unwrap();
            active.consume(channel, &queue, "second").unwrap();
            let mut next = consumer(&cluster, 1 - node, &queue, 0);
            match how {
                "channel" => active.close_channel(1).unwrap(),
                "connection" => active.close().unwrap(),
                "error" => assert!(active.depth(1, "missing").is_err()),
                _ => drop(active),
            }
            assert_eq!(bodies(&mut next, 6), "012345", "{queue}");
        }
    }
}

#[test]
fn draining_or_killing_a_node_keeps_the_order_and_the_delivery_limit() {
    let mut cluster = Setup::new().start();
    for (node, how) in [(1, "drain"), (2, "kill")] {
        let queues = TYPES.map(|kind| {
            let queue = format!("{kind}-{how}");
            declare(&cluster, &queue, kind, 0);
            let mut leaving = [3, 1, 2].map(|prefetch| consumer(&cluster, node, &queue, prefetch));
            assert_eq!(bodies(&mut leaving[0], 3), "012");
            (consumer(&cluster, 0, &queue, 0), leaving, queue)
        });
        if how == "drain" {
            let answer = cluster.api(node).post("nodes/leveret%40n1/drain", &json!({}));
            assert!(answer.status < 300, "{}", answer.text());
        } else {
            cluster.kill(node);
        }
        for (mut next, _leaving, queue) in queues {
            assert_eq!(bodies(&mut next, 6), "012345", "{queue}");
        }
    }
}

#[test]
fn messages_held_on_a_node_that_stays_down_return_after_a_cluster_restart() {
    let mut cluster = Setup::new().set("quorum_queue.consumer_disconnected_timeout", "10m").start();
    let mut client = cluster.channel(0);
    client.queue(1, "q", DURABLE, &quorum()).unwrap();
    fill(&mut client, "q");
    client.consume(1, "q", "c").unwrap();
    assert_eq!(bodies(&mut client, 6), "012345");
    // Freezing first keeps the nodes from noticing each other's exit.
    (0..3).for_each(|node| cluster.freeze(node));
    (0..3).for_each(|node| cluster.kill(node));
    cluster.run(1);
    cluster.start(2);
    cluster.await_depth(2, "q", 6);
}

#[test]
fn the_consumer_timeout_applies_to_basic_get() {
    let cluster = Setup::new().start();
    for kind in TYPES {
        let mut owner = cluster.channel(0);
        let arguments = table! { "x-queue-type" => kind, "x-consumer-timeout" => 200 };
        owner.queue(1, kind, DURABLE, &arguments).unwrap();
        fill(&mut owner, kind);
        let mut slow = cluster.channel(1);
        slow.get(1, kind, false).unwrap().unwrap();
        assert_eq!(slow.await_failure(1).reply().unwrap().0, 406);
        cluster.await_depth(0, kind, 6);
        let properties = owner.get_soon(1, kind).properties;
        assert_eq!(properties.header("x-acquired-count").is_some(), kind == "quorum");
        assert!(properties.header("x-delivery-count").is_none());
    }
}
