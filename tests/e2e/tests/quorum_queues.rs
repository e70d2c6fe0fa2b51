//! Quorum queue operations through each node of a three-node cluster.

use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::topology::{DURABLE, PASSIVE};
use e2e::client::{Client, ClientError};
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::content::{Delivery, Properties};
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal};
use serde_json::Value;

fn connect_to_all(cluster: &Cluster) -> Vec<Client> {
    (0..3).map(|node| cluster.channel(node)).collect()
}

fn texts(messages: &[Delivery]) -> Vec<String> {
    messages.iter().map(Delivery::text).collect()
}

/// Publishes on a temporary channel, so that confirms are numbered from 1, and waits for the acks.
fn fill(client: &mut Client, queue: &str, bodies: impl Iterator<Item = String>) {
    client.open_channel(9).unwrap();
    client.confirm_select(9).unwrap();
    let mut count = 0;
    for body in bodies {
        client.publish_to_queue(9, queue, body).unwrap();
        count += 1;
    }
    assert_eq!(client.collect_confirms(9, count).unwrap().acked().len(), count);
    client.close_channel(9).unwrap();
}

#[test]
fn queues_are_usable_through_every_node() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        every_operation_works_through_every_node(&cluster),
        properties_and_large_bodies_cross_nodes_unchanged(&cluster),
    );
    publish_order_is_preserved_between_any_two_nodes(&cluster);
    e2e::scenarios!(
        consumers_on_three_nodes_share_a_queue(&cluster),
        queue_deletion_cancels_consumers_on_all_nodes(&cluster),
        single_active_consumer_fails_over_between_nodes(&cluster),
        deletion_resolves_pending_confirms_and_redeclare_starts_empty(&cluster),
        publishes_to_queues_with_different_leaders_are_confirmed_once(&cluster),
    );
}

fn every_operation_works_through_every_node(cluster: &Cluster) {
    let mut clients = connect_to_all(cluster);
    for declaring_node in 0..scaled_count(1, 3) {
        for via in 0..3 {
            let queue = format!("q-{declaring_node}-{via}");
            clients[declaring_node].declare_queue(1, &queue, DURABLE, &quorum_arguments()).unwrap();
            // Use a new connection, because the previous one may still have deliveries from another
            // queue.
            clients[via] = cluster.channel(via);
            let client = &mut clients[via];
            // Publish, count, get, settle.
            fill(client, &queue, (0..20).map(|n| n.to_string()));
            assert_eq!(client.inspect_queue(1, &queue).unwrap().messages, 20);
            let first = client.get(1, &queue, false).unwrap().unwrap();
            assert_eq!((first.text().as_str(), first.redelivered), ("0", false));
            assert_eq!(first.remaining, 19);
            client.nack(1, first.tag, false, true).unwrap();
            let redelivery = client.await_get_unacked(1, &queue);
            assert_eq!((redelivery.text().as_str(), redelivery.redelivered), ("0", true));
            client.ack(1, redelivery.tag, false).unwrap();
            // Consume in order, settle, cancel.
            client.qos(1, 5, false).unwrap();
            client.consume(1, &queue, "c").unwrap();
            for n in 1..10 {
                let message = client.await_delivery(1).unwrap();
                let seen = (message.text(), message.redelivered);
                assert_eq!(seen, (n.to_string(), false), "{queue}");
                client.ack(1, message.tag, false).unwrap();
            }
            assert_eq!(client.inspect_queue(1, &queue).unwrap().consumers, 1);
            client.cancel(1, "c").unwrap();
            client.recover(1, true).unwrap();
            until_equal("the remaining messages are requeued", &10, || {
                client.inspect_queue(1, &queue).unwrap().messages
            });
            // Purge and delete.
            assert_eq!(client.purge(1, &queue).unwrap(), 10);
            assert_eq!(client.inspect_queue(1, &queue).unwrap().messages, 0);
            fill(client, &queue, std::iter::once("last".to_owned()));
            assert_eq!(client.delete_queue(1, &queue).unwrap(), 1);
            for other in &mut clients {
                match other.declare_queue(1, &queue, PASSIVE, &table! {}) {
                    Err(ClientError::Channel { code: 404, .. }) => other.open_channel(1).unwrap(),
                    other => panic!("expected 404 for a deleted queue, got {other:?}"),
                }
            }
        }
    }
}

fn properties_and_large_bodies_cross_nodes_unchanged(cluster: &Cluster) {
    let mut clients = connect_to_all(cluster);
    clients[0].declare_queue(1, "large", DURABLE, &quorum_arguments()).unwrap();
    let properties = Properties {
        content_type: Some("text/plain".into()),
        headers: Some(table! { "k" => "v", "n" => 7 }),
        message_id: Some("id".into()),
        correlation_id: Some("c".into()),
        timestamp: Some(1234),
        ..Properties::persistent()
    };
    let body: Vec<u8> =
        (0..3_000_000_u32).map(|n| n.to_le_bytes()[0] ^ n.to_le_bytes()[1]).collect();
    for (from, to) in [(0, 1), (1, 2), (2, 0), (1, 1)] {
        clients[from].publish(1, "amq.fanout", "", &properties, "nowhere").unwrap();
        clients[from].publish(1, "", "large", &properties, &body).unwrap();
        clients[from].flush().unwrap();
        let message = clients[to].await_get(1, "large");
        assert!(message.body == body, "{} bytes", message.body.len());
        assert_eq!(message.properties, properties);
    }
}

fn publish_order_is_preserved_between_any_two_nodes(cluster: &Cluster) {
    cluster.channel(0).declare_queue(1, "ordered", DURABLE, &quorum_arguments()).unwrap();
    let total = scaled_count(500, 2000);
    for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 2)] {
        let mut consumer = cluster.channel(to);
        consumer.qos(1, 100, false).unwrap();
        consumer.consume(1, "ordered", "c").unwrap();
        let mut publisher = cluster.channel(from);
        publisher.confirm_select(1).unwrap();
        for n in 0..total {
            publisher.publish_to_queue(1, "ordered", n.to_string()).unwrap();
        }
        publisher.flush().unwrap();
        for n in 0..total {
            let message = consumer.await_delivery(1).unwrap();
            assert_eq!((message.text(), message.redelivered), (n.to_string(), false));
            consumer.ack(1, message.tag, false).unwrap();
        }
        // Until its node notices the closed socket, the consumer would take part in the next round.
        consumer.cancel(1, "c").unwrap();
        assert_eq!(publisher.collect_confirms(1, total).unwrap().acked().len(), total);
    }
}

fn consumers_on_three_nodes_share_a_queue(cluster: &Cluster) {
    let mut clients = connect_to_all(cluster);
    clients[1].declare_queue(1, "shared", DURABLE, &quorum_arguments()).unwrap();
    for client in &mut clients {
        client.qos(1, 10, false).unwrap();
        client.consume(1, "shared", "c").unwrap();
    }
    let mut publisher = cluster.channel(0);
    fill(&mut publisher, "shared", (0..30).map(|n| n.to_string()));
    let mut all = Vec::new();
    for client in &mut clients {
        all.extend(client.await_deliveries(1, 10).unwrap());
    }
    let mut numbers: Vec<usize> = texts(&all).iter().map(|text| text.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..30).collect::<Vec<_>>());
    // The unacked messages of a closed connection go to the other consumers.
    let mut rest = clients.split_off(1);
    drop(clients);
    for client in &mut rest {
        client.ack(1, 0, true).unwrap();
    }
    let mut redeliveries: Vec<Delivery> = Vec::new();
    until("the other consumers receive the ten messages", || {
        for client in &mut rest {
            client.read_available();
            while let Some(message) = client.take_delivery(1) {
                redeliveries.push(message);
            }
        }
        redeliveries.len() >= 10
    });
    assert_eq!(redeliveries.len(), 10);
    assert!(redeliveries.iter().all(|message| message.redelivered));
}

fn queue_deletion_cancels_consumers_on_all_nodes(cluster: &Cluster) {
    let mut clients = connect_to_all(cluster);
    clients[0].declare_queue(1, "deleted", DURABLE, &quorum_arguments()).unwrap();
    for client in &mut clients {
        client.consume(1, "deleted", "c").unwrap();
    }
    cluster.channel(1).delete_queue(1, "deleted").unwrap();
    for client in &mut clients {
        assert_eq!(client.await_cancel(1).unwrap(), "c");
        client.round_trip(1).unwrap();
    }
}

fn single_active_consumer_fails_over_between_nodes(cluster: &Cluster) {
    let mut clients = connect_to_all(cluster);
    let arguments = table! { "x-queue-type" => "quorum", "x-single-active-consumer" => true };
    clients[0].declare_queue(1, "single", DURABLE, &arguments).unwrap();
    for client in &mut clients {
        client.consume(1, "single", "c").unwrap();
    }
    let mut publisher = cluster.channel(2);
    fill(&mut publisher, "single", (0..5).map(|n| n.to_string()));
    assert_eq!(texts(&clients[0].await_deliveries(1, 5).unwrap()), ["0", "1", "2", "3", "4"]);
    drop(clients.remove(0));
    let redeliveries = clients[0].await_deliveries(1, 5).unwrap();
    assert_eq!(texts(&redeliveries), ["0", "1", "2", "3", "4"]);
    clients[1].round_trip(1).unwrap();
    assert_eq!(clients[1].pending_methods(1), []);
}

#[test]
fn rejected_messages_are_retried_or_dead_lettered() {
    let mut cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        poison_message_is_dead_lettered_at_delivery_limit(&cluster),
        delayed_retry_backs_off_requeued_messages(&cluster),
        at_least_once_dead_letters_survive_leader_crash(&mut cluster),
    );
}

fn poison_message_is_dead_lettered_at_delivery_limit(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    let arguments = table! {
        "x-queue-type" => "quorum", "x-delivery-limit" => 3,
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "poisoned",
    };
    client.declare_queue(1, "limited", DURABLE, &arguments).unwrap();
    cluster.channel(2).declare_queue(1, "poisoned", DURABLE, &quorum_arguments()).unwrap();
    fill(&mut client, "limited", std::iter::once("poison".to_owned()));
    for delivery in 0..=3 {
        let message = client.await_get_unacked(1, "limited");
        let count = message.properties.header("x-delivery-count").cloned();
        assert_eq!(count.is_some(), delivery > 0, "{delivery}: {message:?}");
        client.reject(1, message.tag, true).unwrap();
    }
    client.round_trip(1).unwrap();
    let dead_letter = cluster.channel(0).await_get(1, "poisoned");
    assert_eq!(dead_letter.text(), "poison");
    assert_eq!(client.inspect_queue(1, "limited").unwrap().messages, 0);
}

fn at_least_once_dead_letters_survive_leader_crash(cluster: &mut Cluster) {
    let arguments = table! {
        "x-queue-type" => "quorum", "x-overflow" => "reject-publish",
        "x-dead-letter-strategy" => "at-least-once",
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    };
    let mut client = cluster.channel(0);
    cluster.channel(1).declare_queue(1, "q", DURABLE, &arguments).unwrap();
    let bounded_args = table! {
        "x-queue-type" => "quorum", "x-overflow" => "reject-publish", "x-max-length" => 1,
    };
    client.declare_queue(1, "dead", DURABLE, &bounded_args).unwrap();
    fill(&mut client, "q", (0..5).map(|n| n.to_string()));
    for _ in 0..5 {
        let message = client.await_get_unacked(1, "q");
        client.reject(1, message.tag, false).unwrap();
    }
    client.round_trip(1).unwrap();
    // The target accepts one dead letter. Then the leader that forwarded it crashes.
    until_equal("the target is full", &1, || client.inspect_queue(1, "dead").unwrap().messages);
    cluster.kill(1);
    let mut received = std::collections::BTreeSet::new();
    while received.len() < 5 {
        let message = client.await_get(1, "dead");
        assert!(message.properties.header("x-death").is_some(), "{message:?}");
        received.insert(message.text());
    }
    assert!(received.into_iter().eq((0..5).map(|n| n.to_string())));
}

fn delayed_retry_backs_off_requeued_messages(cluster: &Cluster) {
    let mut client = cluster.channel(1);
    let arguments = table! {
        "x-queue-type" => "quorum", "x-delayed-retry-type" => "all",
        "x-delayed-retry-min" => 1000, "x-delayed-retry-max" => 1500
    };
    client.declare_queue(1, "retried", DURABLE, &arguments).unwrap();
    fill(&mut client, "retried", ["first", "second"].into_iter().map(str::to_owned));
    let counts = |cluster: &Cluster| {
        let queue = cluster.queue_info(2, "retried");
        [&queue["messages_delayed"], &queue["messages_ready"], &queue["messages"]]
            .map(Value::as_u64)
    };
    // The delay grows with each attempt, up to `x-delayed-retry-max`.
    for (attempt, delay_ms) in [(1, 1000), (2, 1500), (3, 1500)] {
        let message = client.await_get_unacked(1, "retried");
        assert_eq!(message.text(), "first");
        let started_at = Instant::now();
        client.reject(1, message.tag, true).unwrap();
        if attempt == 1 {
            // The next message overtakes the delayed message.
            let second = client.await_get_unacked(1, "retried");
            assert_eq!(second.text(), "second");
            client.ack(1, second.tag, false).unwrap();
        }
        client.round_trip(1).unwrap();
        until_equal(
            &format!("the message is delayed after attempt {attempt}"),
            &[Some(1), Some(0), Some(1)],
            || counts(cluster),
        );
        until_equal("the message is ready again", &[Some(0), Some(1), Some(1)], || counts(cluster));
        assert!(
            started_at.elapsed() >= Duration::from_millis(delay_ms),
            "{:?}",
            started_at.elapsed()
        );
    }
}

fn publishes_to_queues_with_different_leaders_are_confirmed_once(cluster: &Cluster) {
    for (node, queue) in ["a", "b", "c"].iter().enumerate() {
        let mut client = cluster.channel(node);
        client.declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        client.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
    }
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    client.timeout = Duration::from_secs(20);
    for n in 0..300 {
        let exchange = if n % 3 == 0 { "amq.fanout" } else { "" };
        client.publish(1, exchange, "b", &Properties::persistent(), n.to_string()).unwrap();
    }
    let confirms = client.collect_confirms(1, 300).unwrap();
    assert_eq!(confirms.acked().len(), 300);
    assert_eq!((confirms.duplicates.len(), confirms.acked_after_nack.len()), (0, 0));
    for (queue, count) in [("a", 100), ("b", 300), ("c", 100)] {
        assert_eq!(client.inspect_queue(1, queue).unwrap().messages, count, "{queue}");
    }
}

#[test]
fn message_larger_than_the_send_queue_of_a_link_is_delivered_across_nodes() {
    // On a busy machine, copying the message can stall a node for seconds. If its links were reset,
    // the publishes in flight would be nacked.
    let cluster = ClusterBuilder::new()
        .set("limits.message_size", "128MiB")
        .set("cluster.silence_timeout", "60s")
        .start();
    let mut client = cluster.channel(1);
    client.declare_queue(1, "quorum", DURABLE, &quorum_arguments()).unwrap();
    client.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    // A period that is prime exposes fragments that are out of order.
    let body = (0..251).collect::<Vec<u8>>().repeat((scaled_count(33, 70) << 20) / 251);
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    for queue in ["quorum", "classic"] {
        publisher.publish_to_queue(1, queue, &body).unwrap();
        publisher.publish_to_queue(1, queue, "after").unwrap();
    }
    assert_eq!(publisher.collect_confirms(1, 4).unwrap().acked().len(), 4);
    let mut consumer = cluster.channel(2);
    for queue in ["quorum", "classic"] {
        assert!(consumer.await_get(1, queue).body == body, "{queue}");
        assert_eq!(consumer.await_get(1, queue).text(), "after");
    }
}

fn deletion_resolves_pending_confirms_and_redeclare_starts_empty(cluster: &Cluster) {
    let mut publisher = cluster.channel(1);
    publisher.declare_queue(1, "redeclared", DURABLE, &quorum_arguments()).unwrap();
    publisher.confirm_select(1).unwrap();
    let mut confirms = Confirms::default();
    let total = scaled_count(2000, 20_000);
    for number in 0..total {
        publisher.publish_to_queue(1, "redeclared", number.to_string()).unwrap();
        if number == total / 2 {
            publisher.await_confirms(1, &mut confirms, 100).unwrap();
            // Delete through another node while many publishes are in flight.
            cluster.channel(2).delete_queue(1, "redeclared").unwrap();
        }
    }
    // Publishes before the deletion are acked or nacked. Later ones are unroutable and are acked.
    publisher.await_confirms(1, &mut confirms, total).unwrap();
    assert_eq!((confirms.count(), &confirms.duplicates[..]), (total, &[][..]));
    until("the queue is deleted on all nodes", || {
        (0..3).all(|node| cluster.api(node).get("queues/%2F/redeclared").status == 404)
    });
    publisher.declare_queue(1, "redeclared", DURABLE, &quorum_arguments()).unwrap();
    publisher.publish_to_queue(1, "redeclared", "new").unwrap();
    publisher.await_confirms(1, &mut confirms, total + 1).unwrap();
    assert_eq!(confirms.results.last_key_value(), Some((&(total as u64 + 1), &true)));
    for node in 0..3 {
        cluster.await_depth(node, "redeclared", 1);
    }
    assert_eq!(cluster.channel(0).await_get(1, "redeclared").text(), "new");
}
