//! Deliveries under the memory budget, for every queue type.

use std::collections::BTreeMap;

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::content::Properties;
use e2e::http::Api;
use e2e::pair::start_pair;
use e2e::table;
use e2e::wait::until;

const MESSAGE_BYTES: usize = 2 << 20;
const CONSUMER_COUNT: usize = 16;

fn setup() -> ClusterBuilder {
    ClusterBuilder::new().set("memory.limit", "256MiB")
}

fn reserved_bytes(cluster: &Cluster, node: usize) -> usize {
    let metrics = Api::new(cluster.nodes[node].metrics).request("GET", "/metrics", None).unwrap();
    let (text, name) = (metrics.text(), "leveret_memory_budget_used_bytes{pool=\"deliveries\"} ");
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap()
}

/// Opens a connection with many consumers and publishes a large message for each, without reading
/// any. Asserts that the reserved memory stays bounded.
fn stall_consumers(cluster: &Cluster, node: usize, queue: &str) -> Client {
    let (mut publisher, mut consumer) = (cluster.channel(0), cluster.channel(node));
    for number in 0..CONSUMER_COUNT {
        consumer.consume(1, queue, &format!("c{number}")).unwrap();
    }
    publisher.confirm_select(1).unwrap();
    for number in 0..=CONSUMER_COUNT {
        publisher.publish_to_queue(1, queue, vec![number as u8; MESSAGE_BYTES]).unwrap();
    }
    assert_eq!(
        publisher.collect_confirms(1, CONSUMER_COUNT + 1).unwrap().acked().len(),
        CONSUMER_COUNT + 1
    );
    until("deliveries are reserved", || reserved_bytes(cluster, node) >= MESSAGE_BYTES);
    assert!(reserved_bytes(cluster, node) <= 5 * MESSAGE_BYTES);
    consumer
}

fn receive_all(mut consumer: Client) {
    let deliveries = consumer.await_deliveries(1, CONSUMER_COUNT + 1).unwrap();
    // Each consumer waits for its own credit, so deliveries are ordered only per consumer.
    let mut last_numbers = BTreeMap::new();
    for delivery in &deliveries {
        let (tag, number) = (&delivery.consumer, delivery.body[0]);
        let previous = last_numbers.insert(tag, number);
        assert!(previous < Some(number), "{tag} received {number} after {previous:?}");
    }
    let mut numbers: Vec<usize> =
        deliveries.iter().map(|delivery| delivery.body[0].into()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..=CONSUMER_COUNT).collect::<Vec<_>>());
}

#[test]
fn unread_deliveries_of_classic_queues_are_bounded_per_connection() {
    let cluster = start_pair(setup());
    for queue in ["local", "remote"] {
        cluster.channel(0).declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    for (node, queue) in [(0, "local"), (1, "remote"), (1, "q")] {
        cluster.await_available(node, queue);
        receive_all(stall_consumers(&cluster, node, queue));
        assert_eq!(cluster.channel(node).await_get(1, queue).body.len(), MESSAGE_BYTES);
        until("the memory is released", || reserved_bytes(&cluster, node) == 0);
    }
}

#[test]
fn deliveries_that_wait_for_credit_survive_a_leader_change() {
    let mut cluster = setup().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.await_available(1, "q");
    let consumer = stall_consumers(&cluster, 1, "q");
    cluster.kill(0);
    cluster.await_depth(1, "q", 0);
    receive_all(consumer);
}

#[test]
fn fan_out_beyond_the_publish_window_keeps_the_order_of_each_queue() {
    let cluster = setup().set("limits.publish_window", "64KiB").start();
    let (classic, quorum) = (table! {}, quorum_arguments());
    let queues =
        [("local", 0, &classic), ("remote", 1, &classic), ("a", 0, &quorum), ("b", 1, &quorum)];
    for (queue, node, arguments) in queues {
        let mut client = cluster.channel(node);
        client.declare_queue(1, queue, DURABLE, arguments).unwrap();
        client.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
    }
    let mut client = cluster.channel(0);
    for (queue, ..) in queues {
        cluster.await_available(0, queue);
    }
    client.publish(1, "amq.fanout", "", &Properties::persistent(), vec![1; MESSAGE_BYTES]).unwrap();
    for (queue, ..) in queues {
        client.publish_to_queue(1, queue, vec![2]).unwrap();
    }
    for (queue, ..) in queues {
        assert_eq!(client.await_get(1, queue).body.len(), MESSAGE_BYTES, "{queue}");
        assert_eq!(client.await_get(1, queue).body.len(), 1, "{queue}");
    }
}
