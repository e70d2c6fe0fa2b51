//! Start offsets, filters and flow control of consumers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use e2e::client::Client;
use e2e::client::basic::EXCLUSIVE_CONSUMER;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Value;
use e2e::content::{Delivery, Properties};
use e2e::table;
use e2e::wait::until;

use super::{
    STREAM, assert_reads, body, offsets_of, publish, publish_all, recreate, retained, starting_at,
    subscribe,
};

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Asserts that channel 1 has no delivery by the time another channel has replayed the stream.
#[track_caller]
fn assert_no_delivery(client: &mut Client) {
    client.open_channel(2).unwrap();
    let count = client.inspect_queue(2, STREAM).unwrap().messages as usize;
    client.qos(2, 1000, false).unwrap();
    client.consume_with(2, STREAM, "barrier", 0, &starting_at("first")).unwrap();
    client.await_deliveries(2, count).unwrap();
    client.close_channel(2).unwrap();
    assert_eq!(client.take_delivery(1).map(|delivery| delivery.offset()), None);
}

#[test]
fn consumers_select_their_messages() {
    let cluster = ClusterBuilder::new().size(1).start();
    e2e::scenarios!(
        consumer_starts_at_a_named_or_numeric_offset(&cluster),
        consumer_starts_at_a_timestamp_or_an_interval(&cluster),
        delivery_keeps_the_properties_and_replaces_the_offset_header(&cluster),
        filters_select_exactly_the_matching_messages(&cluster),
        every_one_of_many_filtering_consumers_gets_its_message(&cluster),
    );
}

fn consumer_starts_at_a_named_or_numeric_offset(cluster: &Cluster) {
    recreate(cluster, table! {});
    let mut from_empty =
        ["first", "last", "next"].map(|name| subscribe(cluster, 0, 100, &starting_at(name)));
    publish(cluster, 0, 0..10);
    let consumers = [
        (table! {}, 10),
        (starting_at("next"), 10),
        (starting_at("first"), 0),
        (starting_at("last"), 9),
        (starting_at(0), 0),
        (starting_at(-5), 0),
        (starting_at(Value::U8(3)), 3),
        (starting_at(7_i64), 7),
        (starting_at(12), 12),
    ]
    .map(|(arguments, first)| (subscribe(cluster, 0, 100, &arguments), first));
    publish(cluster, 0, 10..15);
    for (mut client, first) in consumers {
        assert_reads(&mut client, first..15);
    }
    for client in &mut from_empty {
        assert_reads(client, 0..15);
    }
    assert_eq!(retained(cluster, 0), 15);
}

fn consumer_starts_at_a_timestamp_or_an_interval(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..3);
    // Arrival times have a resolution of one second.
    let boundary = since_epoch().as_secs() + 2;
    until("the boundary has passed", || {
        since_epoch() > Duration::from_millis(boundary * 1000 + 100)
    });
    publish(cluster, 0, 3..6);
    let consumers = [
        (starting_at(Value::Time(boundary - 3600)), 0),
        (starting_at(Value::Time(boundary)), 3),
        (starting_at(Value::Time(boundary + 3600)), 6),
        (starting_at("1h"), 0),
    ]
    .map(|(arguments, first)| (subscribe(cluster, 0, 100, &arguments), first));
    publish(cluster, 0, 6..7);
    for (mut client, first) in consumers {
        assert_reads(&mut client, first..7);
    }
    let mut next = 7;
    until("an interval excludes the oldest messages", || {
        let mut client = subscribe(cluster, 0, 1, &starting_at("1s"));
        publish(cluster, 0, next..next + 1);
        next += 1;
        client.await_delivery(1).unwrap().offset() >= 3
    });
}

fn delivery_keeps_the_properties_and_replaces_the_offset_header(cluster: &Cluster) {
    recreate(cluster, table! {});
    let nested = table! { "list" => vec![1, 2] };
    let properties = Properties {
        headers: Some(table! { "x-stream-offset" => "forged", "nested" => nested.clone() }),
        expiration: Some("0".into()),
        priority: Some(9),
        message_id: Some("id".into()),
        ..Properties::persistent()
    };
    let messages = [(Properties::default(), body(0)), (properties.clone(), body(1))];
    publish_all(&mut cluster.channel(0), messages);
    let mut client = subscribe(cluster, 0, 10, &starting_at("first"));
    assert_reads(&mut client, [0]);
    let mut delivery = client.await_delivery(1).unwrap();
    assert_eq!((delivery.offset(), &*delivery.exchange, &*delivery.routing_key), (1, "", STREAM));
    let headers = delivery.properties.headers.take().unwrap();
    assert_eq!((headers.0.len(), headers.get("nested")), (2, Some(&Value::Table(nested))));
    assert_eq!(delivery.properties, Properties { headers: None, ..properties });
}

fn filters_select_exactly_the_matching_messages(cluster: &Cluster) {
    recreate(cluster, table! {});
    // Offsets 0, 4, 8 and so on have no filter value.
    let messages = (0..400_u64).map(|offset| {
        let value = [None, Some("red"), Some("green"), Some("reddish")][offset as usize % 4];
        let headers = value.map(|value| table! { "x-stream-filter-value" => value });
        (Properties { headers, ..Properties::persistent() }, body(offset))
    });
    publish_all(&mut cluster.channel(0), messages);
    for (mut arguments, remainders) in [
        (table! { "x-stream-filter" => "red" }, vec![1]),
        (table! { "x-stream-filter" => vec!["green", "reddish", "blue"] }, vec![2, 3]),
        (table! { "x-stream-filter" => "red", "x-stream-match-unfiltered" => true }, vec![0, 1]),
        (table! {}, vec![0, 1, 2, 3]),
    ] {
        arguments.insert("x-stream-offset", "first");
        // Skipped messages must not use up the prefetch capacity.
        let mut client = subscribe(cluster, 0, 3, &arguments);
        assert_reads(&mut client, (0..400_u64).filter(|offset| remainders.contains(&(offset % 4))));
    }
}

/// The filtering takes many time slices.
fn every_one_of_many_filtering_consumers_gets_its_message(cluster: &Cluster) {
    recreate(cluster, table! {});
    let mut client = cluster.channel(0);
    client.qos(1, 1, false).unwrap();
    for tag in (0..200).map(|index| index.to_string()) {
        let arguments = table! { "x-stream-filter" => "last", "x-stream-offset" => "first" };
        client.consume_with(1, STREAM, &tag, 0, &arguments).unwrap();
    }
    let messages = (0..=5000_u64).map(|offset| {
        let value = if offset == 5000 { "last" } else { "other" };
        (Properties::with_headers(table! { "x-stream-filter-value" => value }), body(offset))
    });
    publish_all(&mut cluster.channel(0), messages);
    assert_eq!(offsets_of(&client.await_deliveries(1, 200).unwrap()), [5000; 200]);
}

#[test]
fn prefetch_limits_deliveries() {
    let cluster = ClusterBuilder::new().size(1).start();
    e2e::scenarios!(
        every_settlement_returns_prefetch_capacity_without_a_redelivery(&cluster),
        two_consumers_on_one_channel_hold_the_same_messages(&cluster),
        global_prefetch_is_shared_by_the_consumers_of_a_channel(&cluster),
    );
}

fn every_settlement_returns_prefetch_capacity_without_a_redelivery(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..10);
    for global in [false, true] {
        let mut client = cluster.channel(0);
        client.qos(1, 3, global).unwrap();
        client.consume_with(1, STREAM, "reader", 0, &starting_at("first")).unwrap();
        let held = client.await_deliveries(1, 3).unwrap();
        assert_eq!(offsets_of(&held), [0, 1, 2]);
        assert_no_delivery(&mut client);
        client.ack(1, held[0].tag, false).unwrap();
        client.nack(1, held[1].tag, false, true).unwrap();
        client.reject(1, held[2].tag, false).unwrap();
        assert_eq!(offsets_of(&client.await_deliveries(1, 3).unwrap()), [3, 4, 5]);
        assert_no_delivery(&mut client);
    }
}

fn two_consumers_on_one_channel_hold_the_same_messages(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..4);
    let mut client = cluster.channel(0);
    client.qos(1, 2, false).unwrap();
    for tag in ["a", "b"] {
        // Streams ignore the exclusive flag.
        client.consume_with(1, STREAM, tag, EXCLUSIVE_CONSUMER, &starting_at("first")).unwrap();
    }
    let held = client.await_deliveries(1, 4).unwrap();
    for tag in ["b", "a"] {
        let own: Vec<_> =
            held.iter().filter(|delivery| delivery.consumer == tag).cloned().collect();
        assert_eq!(offsets_of(&own), [0, 1]);
        for delivery in &own {
            client.ack(1, delivery.tag, false).unwrap();
        }
        let next = client.await_deliveries(1, 2).unwrap();
        assert_eq!(offsets_of(&next), [2, 3]);
        assert!(next.iter().all(|delivery| delivery.consumer == tag));
        assert_no_delivery(&mut client);
    }
}

fn global_prefetch_is_shared_by_the_consumers_of_a_channel(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..10);
    let mut client = cluster.channel(0);
    client.qos(1, 3, true).unwrap();
    for tag in ["a", "b"] {
        client.consume_with(1, STREAM, tag, 0, &starting_at("first")).unwrap();
    }
    let mut received = client.await_deliveries(1, 3).unwrap();
    assert_no_delivery(&mut client);
    for index in 0..17 {
        client.ack(1, received[index].tag, false).unwrap();
        received.push(client.await_delivery(1).unwrap());
    }
    for tag in ["a", "b"] {
        let own = received.iter().filter(|delivery| delivery.consumer == tag);
        assert!(own.map(Delivery::offset).eq(0..10), "{tag}");
    }
}

pub(super) fn message_larger_than_the_consumer_credit_is_delivered(cluster: &Cluster) {
    recreate(cluster, table! { "x-initial-cluster-size" => 1 });
    let bodies = [body(0), "a".repeat(6 << 20), "b".repeat(3 << 20), body(3)];
    publish_all(
        &mut cluster.channel(0),
        bodies.clone().map(|text| (Properties::persistent(), text)),
    );
    // Node 1 has no member.
    for node in 0..2 {
        let mut client = subscribe(cluster, node, 10, &starting_at("first"));
        let deliveries = client.await_deliveries(1, 4).unwrap();
        assert_eq!(offsets_of(&deliveries), [0, 1, 2, 3]);
        assert!(deliveries.iter().map(Delivery::text).eq(bodies.iter().cloned()), "node {node}");
    }
}
