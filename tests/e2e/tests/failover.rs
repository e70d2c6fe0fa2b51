//! Quorum queue failover and catch-up when nodes crash, restart or lag.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, node_name, quorum_arguments};
use e2e::wait::{scaled_count, until, until_equal, until_some};
use e2e::workload::{Workload, WorkloadSpec};
use serde_json::json;

/// Time allowed for consuming the remaining messages once publishing stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Declares a quorum queue with its leader on `node`.
fn declare(cluster: &Cluster, node: usize, queue: &str) {
    cluster.channel(node).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
}

/// Starts a workload for faults that take seconds, during which the default rate would dominate
/// the CPU time. Only a full run uses that rate.
pub(crate) fn start_light_load(
    queue: &str,
    publisher: &[SocketAddr],
    consumer: &[SocketAddr],
) -> Workload {
    let rate = scaled_count(500, 5000) as u32;
    WorkloadSpec { rate, ..WorkloadSpec::new(queue, publisher, consumer) }.start()
}

#[test]
fn leader_crash_is_transparent_to_clients_on_other_nodes() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let load = WorkloadSpec::new("q", &[cluster.amqp(1)], &[cluster.amqp(2)]).start();
    load.await_more_confirms(scaled_count(500, 5000));
    cluster.kill(0);
    load.await_more_confirms(scaled_count(500, 5000));
    let report = load.finish(DRAIN_TIMEOUT);
    report.assert_valid();
    assert_eq!(
        report.sessions,
        (1, 1),
        "clients on survivors keep their connections: {:?}",
        report.disconnects
    );
    assert_eq!((report.unknown, report.nacked), (0, 0), "{report}");
    assert_eq!(report.duplicates, 0, "a surviving consumer must get no duplicates: {report}");
}

#[test]
fn rolling_crashes_lose_no_messages() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let addresses = cluster.addresses();
    let load = start_light_load("q", &addresses, &[addresses[1], addresses[2], addresses[0]]);
    for round in 0..scaled_count(2, 30) {
        let victim = round % 3;
        load.await_more_confirms(200);
        cluster.kill(victim);
        load.await_more_confirms(200);
        cluster.start(victim);
    }
    load.await_more_confirms(200);
    load.finish(DRAIN_TIMEOUT).assert_valid();
}

#[test]
fn restarted_follower_catches_up() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let publish = |cluster: &Cluster, from: usize, to: usize| {
        let mut client = cluster.channel(0);
        client.confirm_select(1).unwrap();
        for n in from..to {
            client.publish_to_queue(1, "q", n.to_string()).unwrap();
        }
        assert_eq!(client.collect_confirms(1, to - from).unwrap().acked().len(), to - from);
    };
    publish(&cluster, 0, 1000);
    cluster.kill(2);
    publish(&cluster, 1000, 3000);
    cluster.start(2);
    // With n1 down, a confirm requires n2, which proves that n2 has caught up.
    cluster.kill(1);
    publish(&cluster, 3000, 3100);
    cluster.kill(0);
    cluster.start(1);
    let mut client = cluster.channel(2);
    cluster.await_depth(2, "q", 3100);
    client.qos(1, 3100, false).unwrap();
    client.consume(1, "q", "c").unwrap();
    for n in 0..3100 {
        assert_eq!(client.await_delivery(1).unwrap().text(), n.to_string());
    }
    assert!(client.get(1, "q", true).unwrap().is_none());
}

#[test]
fn clients_stay_connected_and_get_nacks_until_majority_is_restored() {
    let mut cluster = ClusterBuilder::new().set("quorum_queue.publish_timeout", "3s").start();
    declare(&cluster, 0, "q");
    let mut consumer = cluster.channel(0);
    consumer.consume(1, "q", "c").unwrap();
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    publisher.publish_to_queue(1, "q", "before").unwrap();
    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(consumer.await_delivery(1).unwrap().text(), "before");
    // This queue also loses its leader.
    declare(&cluster, 1, "load");
    let load = start_light_load("load", &[cluster.amqp(0)], &[cluster.amqp(0)]);
    load.await_more_confirms(300);
    cluster.kill(1);
    cluster.kill(2);
    let started_at = Instant::now();
    let mut confirms = e2e::client::confirms::Confirms::default();
    confirms.skip_through(1);
    for _ in 0..10 {
        publisher.publish_to_queue(1, "q", "refused").unwrap();
    }
    publisher.await_confirms(1, &mut confirms, 10).unwrap();
    assert_eq!(confirms.nacked().len(), 10, "{confirms:?}");
    let waited = started_at.elapsed();
    assert!(
        waited >= Duration::from_millis(2500) && waited < Duration::from_secs(10),
        "nacked after {waited:?}"
    );
    consumer.round_trip(1).unwrap();
    assert_eq!(consumer.pending_methods(1), []);
    cluster.spawn(1);
    cluster.start(2);
    // The election can take longer than the publish timeout.
    cluster.await_depth(0, "q", 0);
    publisher.publish_to_queue(1, "q", "after").unwrap();
    publisher.await_confirms(1, &mut confirms, 11).unwrap();
    assert_eq!(confirms.acked(), [12]);
    // Nacked messages may have been enqueued anyway.
    let after = until_some("the message published after recovery arrives", || {
        let message = consumer.await_delivery(1).unwrap();
        (message.text() == "after").then_some(message)
    });
    consumer.ack(1, after.tag, true).unwrap();
    consumer.round_trip(1).unwrap();
    load.await_more_confirms(300);
    let report = load.finish(DRAIN_TIMEOUT);
    report.assert_valid();
    assert_eq!(report.sessions, (1, 1), "{:?}", report.disconnects);
}

type Request = fn(&mut Client) -> ClientResult<()>;

#[test]
fn requests_to_unavailable_queues_do_not_hang() {
    let mut cluster = ClusterBuilder::new().set("quorum_queue.publish_timeout", "1s").start();
    e2e::scenarios!(
        deletion_of_an_unavailable_queue_succeeds_or_has_no_effect(&mut cluster),
        requests_time_out_without_majority(&mut cluster),
    );
}

/// Requests fail with an error that names the queue instead of waiting indefinitely for a leader.
fn requests_time_out_without_majority(cluster: &mut Cluster) {
    declare(cluster, 0, "q");
    let clients = [(); 4].map(|()| cluster.channel(0));
    cluster.kill(1);
    cluster.kill(2);
    let requests: [(&str, Request); 4] = [
        ("get", |client| client.get(1, "q", false).map(drop)),
        ("consume", |client| client.consume(1, "q", "c").map(drop)),
        ("purge", |client| client.purge(1, "q").map(drop)),
        // Any other declaration would be refused for lack of a metadata majority.
        ("passive declare", |client| client.inspect_queue(1, "q").map(drop)),
    ];
    for ((operation, request), mut client) in requests.into_iter().zip(clients) {
        let started_at = Instant::now();
        let failure = request(&mut client).expect_err(operation);
        // Once the node has lost its read lease, it refuses a purge itself.
        let is_refused = operation == "purge"
            && matches!(failure.reply(), Some((541, text)) if text.contains("cannot confirm its"));
        if !is_refused {
            assert_eq!(failure.reply(), Some((541, &*timeout_error("q"))), "{operation}");
        }
        assert!(
            started_at.elapsed() < Duration::from_secs(10),
            "{operation}: {:?}",
            started_at.elapsed()
        );
    }
    cluster.spawn(1);
    cluster.start(2);
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    cluster.await_depth(0, "q", 0);
    client.publish_to_queue(1, "q", "after recovery").unwrap();
    client.collect_confirms(1, 1).unwrap();
    assert_eq!(client.await_get(1, "q").text(), "after recovery");
}

/// A deletion with a condition times out, and has no effect when the only member restarts. One
/// without succeeds.
fn deletion_of_an_unavailable_queue_succeeds_or_has_no_effect(cluster: &mut Cluster) {
    let mut single_member = quorum_arguments();
    single_member.insert("x-quorum-initial-group-size", 1_i32);
    for queue in ["alone", "unwanted"] {
        cluster.channel(2).declare_queue(1, queue, DURABLE, &single_member).unwrap();
    }
    cluster.kill(2);
    assert_eq!(cluster.channel(0).delete_queue(1, "unwanted").unwrap(), 0);
    let failure = cluster.channel(0).delete_queue_if(1, "alone", false, true);
    let failure = failure.expect_err("the only member is down");
    assert_eq!(failure.reply(), Some((541, &*timeout_error("alone"))));
    cluster.start(2);
    cluster.await_available(0, "alone");
}

fn timeout_error(queue: &str) -> String {
    format!(
        "INTERNAL_ERROR - queue '{queue}' in vhost '/': no majority of its members responded in \
         time"
    )
}

#[test]
fn clustered_node_shuts_down_cleanly() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).unwrap();
    publisher.publish_to_queue(1, "q", "0").unwrap();
    publisher.collect_confirms(1, 1).unwrap();
    drop(publisher);
    // Stop the leader, then a follower.
    for node in [0, 1] {
        assert!(cluster.node(node).stop().success());
        let log = cluster.node(node).log();
        assert!(!log.contains("stopped while"), "the journal was still in use at shutdown: {log}");
        cluster.start(node);
        until("both starts are logged as clean", || {
            cluster.node(node).log().matches("journal opened clean=true").count() == 2
        });
    }
}

#[test]
fn rolling_restart_under_load() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let addresses = cluster.addresses();
    let load = start_light_load("q", &addresses, &[addresses[2], addresses[0], addresses[1]]);
    for node in 0..3 {
        load.await_more_confirms(300);
        assert!(cluster.node(node).stop().success());
        load.await_more_confirms(300);
        cluster.start(node);
    }
    load.await_more_confirms(300);
    load.finish(DRAIN_TIMEOUT).assert_valid();
}

#[test]
fn deliveries_held_on_crashed_node_are_requeued_promptly() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    for n in 0..20 {
        publisher.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    assert_eq!(publisher.collect_confirms(1, 20).unwrap().acked().len(), 20);
    let mut holder = cluster.channel(1);
    holder.qos(1, 10, false).unwrap();
    holder.consume(1, "q", "holder").unwrap();
    holder.await_deliveries(1, 10).unwrap();
    let mut other = cluster.channel(2);
    other.consume(1, "q", "other").unwrap();
    let first = other.await_deliveries(1, 10).unwrap();
    assert_eq!(first[0].text(), "10");
    let started_at = Instant::now();
    cluster.kill(1);
    for n in 0..10 {
        let message = other.await_delivery(1).unwrap();
        assert_eq!((message.text(), message.redelivered), (n.to_string(), true));
    }
    // Well below `consumer_disconnected_timeout`, which defaults to one minute.
    assert!(started_at.elapsed() < Duration::from_secs(5), "{:?}", started_at.elapsed());
}

#[test]
fn surviving_consumer_keeps_unacked_deliveries() {
    let mut cluster = ClusterBuilder::new().start();
    declare(&cluster, 0, "q");
    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).unwrap();
    for n in 0..20 {
        publisher.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    assert_eq!(publisher.collect_confirms(1, 20).unwrap().acked().len(), 20);
    let mut consumer = cluster.channel(2);
    consumer.qos(1, 10, false).unwrap();
    consumer.consume(1, "q", "c").unwrap();
    let unacked = consumer.await_deliveries(1, 10).unwrap();
    cluster.kill(0);
    let mut confirms = e2e::client::confirms::Confirms::default();
    confirms.skip_through(20);
    publisher.publish_to_queue(1, "q", "20").unwrap();
    publisher.await_confirms(1, &mut confirms, 1).unwrap();
    // The new leader knows the holder of each delivery: it redelivers nothing and accepts the acks.
    let mut other = cluster.channel(1);
    assert_eq!(other.inspect_queue(1, "q").unwrap().messages, 11);
    consumer.round_trip(1).unwrap();
    assert_eq!(consumer.pending_methods(1), []);
    consumer.ack(1, unacked[9].tag, true).unwrap();
    let rest = consumer.await_deliveries(1, 10).unwrap();
    let texts: Vec<_> = rest.iter().map(e2e::content::Delivery::text).collect();
    assert_eq!(texts, (10..20).map(|n| n.to_string()).collect::<Vec<_>>());
    assert!(rest.iter().all(|message| !message.redelivered));
    drop(consumer);
    until("the unacked messages are requeued", || {
        other.inspect_queue(1, "q").unwrap().messages == 11
    });
}

#[test]
fn queues_can_be_declared_right_before_and_after_a_crash() {
    let mut cluster = ClusterBuilder::new().start();
    for round in 0..scaled_count(2, 3) {
        // The first victim leads the metadata group, and the others follow.
        let leader = until_some("the metadata group has a leader", || cluster.metadata_leader());
        let victim = (leader + round) % 3;
        let (before, after) = (format!("before{round}"), format!("after{round}"));
        declare(&cluster, victim, &before);
        cluster.kill(victim);
        let survivor = (victim + 1) % 3;
        let started_at = Instant::now();
        let took = cluster.await_available(survivor, &before);
        assert!(took < Duration::from_secs(5), "served after {took:?}");
        until("a surviving node accepts metadata changes", || {
            e2e::cluster::channel(cluster.amqp(survivor)).is_ok_and(|mut client| {
                client.declare_queue(1, &after, DURABLE, &quorum_arguments()).is_ok()
            })
        });
        // After the election, the change waits up to three seconds for the victim's read lease.
        assert!(started_at.elapsed() < Duration::from_secs(8), "{:?}", started_at.elapsed());
        cluster.await_available(survivor, &after);
        cluster.start(victim);
        cluster.await_available(victim, &after);
    }
}

/// Killing two of five nodes costs the queue its majority, while the metadata group keeps its own.
#[test]
fn policy_set_while_leaderless_applies_after_election() {
    let mut cluster = ClusterBuilder::new().size(5).start();
    declare(&cluster, 0, "q");
    let names = cluster.queue_info(0, "q")["members"].clone();
    let is_member = |node: &usize| {
        let name = format!("leveret@{}", node_name(*node));
        names.as_array().unwrap().iter().any(|member| *member == name)
    };
    let members: Vec<usize> = (0..5).filter(is_member).collect();
    let [0, victims @ ..] = &members[..] else { panic!("{names}") };
    assert_eq!(victims.len(), 2);
    for victim in victims {
        cluster.kill(*victim);
    }
    until("the queue has no leader", || cluster.queue_info(0, "q")["leader"].is_null());
    let policy = json!({"pattern": "^q$", "definition": {"max-length": 5}});
    until("the policy is set", || cluster.api(0).put("policies/%2F/p", &policy).status < 300);
    for victim in victims {
        cluster.spawn(*victim);
    }
    cluster.await_formed();
    let mut client = cluster.channel(victims[0]);
    client.confirm_select(1).unwrap();
    client.timeout = Duration::from_secs(30);
    for number in 0..10 {
        client.publish_to_queue(1, "q", number.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, 10).unwrap().acked().len(), 10);
    for node in [0, victims[0], victims[1]] {
        until_equal("the queue is trimmed to max-length", &5, || {
            cluster.channel(node).inspect_queue(1, "q").unwrap().messages
        });
    }
    assert_eq!(client.await_get(1, "q").text(), "5");
}
