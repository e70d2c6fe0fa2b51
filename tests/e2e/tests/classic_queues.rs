//! Classic queues in a cluster: each is stored on its home node and accessible through any node.

use std::time::{Duration, Instant};

use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE, PASSIVE};
use e2e::client::{ClientError, assert_channel_error};
use e2e::cluster::{Cluster, ClusterBuilder, channel};
use e2e::content::Properties;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal};
use serde_json::json;

const HOME_NODE_DOWN_ERROR: &str =
    "NOT_FOUND - home node 'n0' of durable queue 'q' in vhost '/' is down or inaccessible";

fn fill(cluster: &Cluster, node: usize, queue: &str, bodies: std::ops::Range<usize>) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    let count = bodies.len();
    for n in bodies {
        client.publish_to_queue(1, queue, n.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, count).unwrap().acked().len(), count);
}

#[test]
fn queues_are_usable_through_every_node() {
    let mut cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        every_operation_works_through_another_node(&cluster),
        order_is_preserved_through_another_node(&cluster),
        an_auto_delete_queue_can_be_redeclared_on_any_node_right_after_close_ok(&cluster),
        node_deletes_its_transient_queues_when_it_stops(&mut cluster),
    );
}

fn every_operation_works_through_another_node(cluster: &Cluster) {
    for (home, via) in [(0, 1), (1, 2), (2, 0), (0, 0)] {
        let queue = format!("q-{home}-{via}");
        cluster.channel(home).declare_queue(1, &queue, DURABLE, &table! {}).unwrap();
        fill(cluster, via, &queue, 0..20);
        let mut client = cluster.channel(via);
        assert_eq!(client.inspect_queue(1, &queue).unwrap().messages, 20);
        let first = client.get(1, &queue, false).unwrap().unwrap();
        assert_eq!((first.text().as_str(), first.redelivered, first.remaining), ("0", false, 19));
        client.nack(1, first.tag, false, true).unwrap();
        let redelivery = client.await_get_unacked(1, &queue);
        assert_eq!((redelivery.text().as_str(), redelivery.redelivered), ("0", true));
        client.ack(1, redelivery.tag, false).unwrap();
        client.qos(1, 5, false).unwrap();
        client.consume(1, &queue, "c").unwrap();
        for n in 1..10 {
            let message = client.await_delivery(1).unwrap();
            assert_eq!(message.text(), n.to_string());
            client.ack(1, message.tag, false).unwrap();
        }
        client.cancel(1, "c").unwrap();
        client.recover(1, true).unwrap();
        until_equal("the remaining messages are requeued", &10, || {
            client.inspect_queue(1, &queue).unwrap().messages
        });
        assert_eq!(client.purge(1, &queue).unwrap(), 10);
        assert_eq!(client.delete_queue(1, &queue).unwrap(), 0);
        match cluster.channel(home).declare_queue(1, &queue, PASSIVE, &table! {}) {
            Err(ClientError::Channel { code: 404, .. }) => {}
            other => panic!("expected 404 for a deleted queue, got {other:?}"),
        }
    }
}

fn order_is_preserved_through_another_node(cluster: &Cluster) {
    cluster.channel(0).declare_queue(1, "ordered", DURABLE, &table! {}).unwrap();
    let total = scaled_count(2000, 5000);
    let mut consumer = cluster.channel(2);
    consumer.qos(1, 100, false).unwrap();
    consumer.consume(1, "ordered", "c").unwrap();
    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).unwrap();
    for n in 0..total {
        publisher.publish_to_queue(1, "ordered", n.to_string()).unwrap();
    }
    publisher.flush().unwrap();
    for n in 0..total {
        let message = consumer.await_delivery(1).unwrap();
        assert_eq!(message.text(), n.to_string());
        consumer.ack(1, message.tag, false).unwrap();
    }
    assert_eq!(publisher.collect_confirms(1, total).unwrap().acked().len(), total);
    let body = vec![7; 2_000_000];
    publisher.publish(1, "", "ordered", &Properties::persistent(), &body).unwrap();
    publisher.flush().unwrap();
    assert!(consumer.await_delivery(1).unwrap().body == body);
}

#[test]
fn queues_recover_from_crashes_of_their_home_node() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    declare_and_consume_fail_while_home_node_is_down(&mut cluster);
    e2e::scenarios!(
        remote_publisher_gets_each_confirm_once_when_home_node_crashes(&mut cluster),
        a_late_acknowledgement_settles_no_message_of_a_later_boot(&mut cluster),
        messages_that_expire_while_the_node_is_down_follow_the_current_policy(&mut cluster),
    );
}

fn declare_and_consume_fail_while_home_node_is_down(cluster: &mut Cluster) {
    cluster.channel(0).declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    fill(cluster, 0, "q", 0..5);
    let mut consumer = cluster.channel(1);
    consumer.consume(1, "q", "c").unwrap();
    consumer.await_deliveries(1, 5).unwrap();
    cluster.kill(0);
    // The consumer receives `basic.cancel`.
    assert_eq!(consumer.await_cancel(1).unwrap(), "c");
    cluster.await_formed();
    for node in [1, 2] {
        let mut client = cluster.channel(node);
        assert_channel_error(
            client.declare_queue(1, "q", DURABLE, &table! {}),
            404,
            HOME_NODE_DOWN_ERROR,
        );
        client.open_channel(1).unwrap();
        assert_channel_error(
            client.declare_queue(1, "q", PASSIVE, &table! {}),
            404,
            HOME_NODE_DOWN_ERROR,
        );
        client.open_channel(1).unwrap();
        assert_channel_error(client.consume(1, "q", "c"), 404, HOME_NODE_DOWN_ERROR);
        client.open_channel(1).unwrap();
        let text = "PRECONDITION_FAILED - queue 'q' in vhost '/' is unavailable, so if-unused and \
                    if-empty cannot be checked; try again, or delete it without conditions";
        for (if_unused, if_empty) in [(true, false), (false, true)] {
            assert_channel_error(client.delete_queue_if(1, "q", if_unused, if_empty), 406, text);
            client.open_channel(1).unwrap();
        }
        // A publish cannot be enqueued, but still gets a response.
        client.confirm_select(1).unwrap();
        client.publish_to_queue(1, "q", "m").unwrap();
        assert_eq!(client.collect_confirms(1, 1).unwrap().count(), 1);
    }
    cluster.start(0);
    until("the queue is available again", || {
        channel(cluster.amqp(2)).is_ok_and(|mut client| {
            client.inspect_queue(1, "q").is_ok_and(|queue| queue.messages >= 5)
        })
    });
    let mut client = cluster.channel(2);
    for n in 0..5 {
        let message = client.get(1, "q", true).unwrap().unwrap();
        assert_eq!((message.text(), message.redelivered), (n.to_string(), true));
    }
}

#[test]
fn exclusive_queue_is_deleted_on_connection_or_node_loss() {
    let grace_period = Duration::from_secs(3);
    let mut cluster =
        ClusterBuilder::new().set("quorum_queue.consumer_disconnected_timeout", "3s").start();
    let is_deleted = |cluster: &Cluster, node: usize| {
        channel(cluster.amqp(node)).is_ok_and(|mut client| {
            matches!(
                client.declare_queue(1, "mine", PASSIVE, &table! {}),
                Err(ClientError::Channel { code: 404, .. })
            )
        })
    };
    let mut owner = cluster.channel(1);
    owner.declare_queue(1, "mine", EXCLUSIVE, &table! {}).unwrap();
    match cluster.channel(2).declare_queue(1, "mine", PASSIVE, &table! {}) {
        Err(ClientError::Channel { code: 405, .. }) => {}
        other => panic!("expected 405 for another connection's exclusive queue, got {other:?}"),
    }
    drop(owner);
    until("the queue is deleted after its connection closed", || {
        is_deleted(&cluster, 1) && is_deleted(&cluster, 2)
    });
    let mut owner = cluster.channel(1);
    owner.declare_queue(1, "mine", EXCLUSIVE, &table! {}).unwrap();
    let killed_at = Instant::now();
    cluster.kill(1);
    until("the queue is deleted after its node crashed", || is_deleted(&cluster, 2));
    assert!(killed_at.elapsed() >= grace_period, "refused connections prove nothing");
    cluster.start(1);
    cluster.channel(1).declare_queue(1, "mine", EXCLUSIVE, &table! {}).unwrap();
}

fn node_deletes_its_transient_queues_when_it_stops(cluster: &mut Cluster) {
    cluster.channel(1).declare_queue(1, "cache", 0, &table! {}).unwrap();
    cluster.node(1).stop();
    cluster.channel(2).declare_queue(1, "cache", 0, &table! {}).unwrap();
}

fn remote_publisher_gets_each_confirm_once_when_home_node_crashes(cluster: &mut Cluster) {
    cluster.channel(0).declare_queue(1, "confirmed", DURABLE, &table! {}).unwrap();
    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).unwrap();
    let mut confirms = e2e::client::confirms::Confirms::default();
    for n in 0..1000 {
        publisher.publish_to_queue(1, "confirmed", n.to_string()).unwrap();
    }
    publisher.await_confirms(1, &mut confirms, 100).unwrap();
    cluster.kill(0);
    publisher.timeout = Duration::from_secs(40);
    publisher.await_confirms(1, &mut confirms, 1000).unwrap();
    assert_eq!((confirms.duplicates.len(), confirms.acked_after_nack.len()), (0, 0));
    let confirmed = confirms.acked();
    cluster.start(0);
    let mut client = cluster.channel(1);
    let stored: std::collections::BTreeSet<usize> = client
        .consume_ready(1, "confirmed")
        .unwrap()
        .iter()
        .map(|message| message.text().parse().unwrap())
        .collect();
    for number in confirmed {
        assert!(
            stored.contains(&(number as usize - 1)),
            "message {number} was confirmed and is lost"
        );
    }
}

#[test]
fn the_balanced_locator_spreads_all_but_exclusive_queues() {
    let cluster = &ClusterBuilder::new().start();
    let balanced = table! { "x-queue-leader-locator" => "balanced" };
    let mut client = cluster.channel(0);
    let mut homes = |prefix: &str, flags| {
        let mut homes = [0, 1, 2].map(|number| {
            let queue = format!("{prefix}{number}");
            client.declare_queue(1, &queue, flags, &balanced).unwrap();
            fill(cluster, 0, &queue, 0..1);
            assert_eq!(client.await_get(1, &queue).text(), "0");
            cluster.queue_info(0, &queue)["node"].as_str().unwrap().to_owned()
        });
        homes.sort();
        homes
    };
    assert_eq!(homes("shared", DURABLE), ["leveret@n0", "leveret@n1", "leveret@n2"]);
    assert_eq!(homes("exclusive", EXCLUSIVE), ["leveret@n0"; 3]);
}

fn an_auto_delete_queue_can_be_redeclared_on_any_node_right_after_close_ok(cluster: &Cluster) {
    let mut clients = [0, 1, 2].map(|node| cluster.channel(node));
    for round in 0..scaled_count(18, 36) {
        clients[round % 3]
            .declare_queue(1, "auto-delete", DURABLE | AUTO_DELETE, &table! {})
            .unwrap();
        let consumer = &mut clients[round / 3 % 3];
        consumer.open_channel(2).unwrap();
        consumer.consume(2, "auto-delete", "c").unwrap();
        consumer.close_channel(2).unwrap();
    }
}

fn a_late_acknowledgement_settles_no_message_of_a_later_boot(cluster: &mut Cluster) {
    cluster.channel(0).declare_queue(1, "late", DURABLE, &table! {}).unwrap();
    let mut client = cluster.channel(1);
    client.publish_with(1, "", "late", 0, &Properties::transient(), b"transient").unwrap();
    let lost = client.await_get_unacked(1, "late");
    cluster.kill(0);
    cluster.start(0);
    cluster.await_depth(1, "late", 0);
    client.publish_to_queue(1, "late", "kept").unwrap();
    client.await_get_unacked(1, "late");

    client.ack(1, lost.tag, false).unwrap();

    client.close_channel(1).unwrap();
    cluster.await_depth(1, "late", 1);
}

fn messages_that_expire_while_the_node_is_down_follow_the_current_policy(cluster: &mut Cluster) {
    cluster.channel(1).declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    let ttl = table! { "x-message-ttl" => 3000 };
    cluster.channel(0).declare_queue(1, "expiring", DURABLE, &ttl).unwrap();
    fill(cluster, 0, "expiring", 0..3);
    let expired_at = Instant::now() + Duration::from_secs(3);
    cluster.kill(0);
    let definition = json!({ "dead-letter-exchange": "", "dead-letter-routing-key": "dead" });
    let policy = json!({ "pattern": "^expiring$", "definition": definition });
    until("the policy is set", || cluster.api(1).put("policies/%2F/p", &policy).status < 300);
    until("the messages have expired", || Instant::now() >= expired_at);

    cluster.start(0);

    cluster.await_depth(1, "dead", 3);
}

#[test]
fn expiry_that_waits_for_a_majority_does_not_delay_a_shutdown() {
    let mut cluster = ClusterBuilder::new().size(2).start();
    let expires = table! { "x-expires" => 500 };
    let mut consumer = cluster.channel(0);
    consumer.declare_queue(1, "q", DURABLE, &expires).unwrap();
    consumer.consume_with(1, "q", "c", 0, &table! {}).unwrap();
    cluster.kill(1);
    cluster.await_down(0, 1);
    drop(consumer);
    let expired_at = Instant::now() + Duration::from_millis(1500);
    until("the queue has expired", || Instant::now() >= expired_at);
    cluster.channel(0).inspect_queue(1, "q").unwrap();

    cluster.node(0).stop();

    assert!(!cluster.node(0).log().contains("stopped while"));
}
