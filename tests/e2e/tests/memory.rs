//! Deliveries under the memory budget, for every queue type.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, Setup, quorum};
use e2e::http::Api;
use e2e::pair::pair;
use e2e::table;
use e2e::wait::until;

const SIZE: usize = 2 << 20;
const COUNT: usize = 16;

fn setup() -> Setup {
    Setup::new().set("memory.limit", "256MiB")
}

fn reserved(cluster: &Cluster, node: usize) -> usize {
    let metrics = Api::new(cluster.nodes[node].metrics).request("GET", "/metrics", None).unwrap();
    let (text, name) = (metrics.text(), "leveret_memory_budget_used_bytes{pool=\"deliveries\"} ");
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap()
}

/// Subscribes many times on one connection, which then does not read one large message each.
fn stall(cluster: &Cluster, node: usize, queue: &str) -> Client {
    let (mut publisher, mut consumer) = (cluster.channel(0), cluster.channel(node));
    for number in 0..COUNT {
        consumer.consume(1, queue, &format!("c{number}")).unwrap();
    }
    publisher.confirm_select(1).unwrap();
    for number in 0..=COUNT {
        publisher.put(1, queue, vec![number as u8; SIZE]).unwrap();
    }
    assert_eq!(publisher.confirms(1, COUNT + 1).unwrap().acked().len(), COUNT + 1);
    until("deliveries are reserved", || reserved(cluster, node) >= SIZE);
    assert!(reserved(cluster, node) <= 5 * SIZE);
    consumer
}

fn receive_all(mut consumer: Client) {
    let deliveries = consumer.deliveries(1, COUNT + 1).unwrap();
    let mut numbers: Vec<usize> = deliveries.iter().map(|one| one.body[0].into()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..=COUNT).collect::<Vec<_>>());
}

#[test]
fn unread_deliveries_of_classic_queues_are_bounded_per_connection() {
    let cluster = pair(setup());
    for queue in ["local", "remote"] {
        cluster.channel(0).queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    for (node, queue) in [(0, "local"), (1, "remote"), (1, "q")] {
        cluster.await_served(node, queue);
        receive_all(stall(&cluster, node, queue));
        assert_eq!(cluster.channel(node).get_soon(1, queue).body.len(), SIZE);
        until("the memory is released", || reserved(&cluster, node) == 0);
    }
}

#[test]
fn deliveries_that_wait_for_credit_survive_a_leader_change() {
    let mut cluster = setup().start();
    cluster.channel(0).queue(1, "q", DURABLE, &quorum()).unwrap();
    cluster.await_served(1, "q");
    let consumer = stall(&cluster, 1, "q");
    cluster.kill(0);
    cluster.await_served(1, "q");
    receive_all(consumer);
}
