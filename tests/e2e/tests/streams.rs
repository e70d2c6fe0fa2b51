//! Streams over AMQP 0.9.1. The body of a test message is usually the offset that it must get.

mod consuming;
mod refusals;
mod replication;
mod retention;
mod tracking;

use std::ops::Range;

use e2e::client::topology::DURABLE;
use e2e::client::{Client, assert_channel_error};
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::{Table, Value};
use e2e::content::{Delivery, Properties};
use e2e::table;
use e2e::wait::{until_equal, until_some};
use serde_json::json;

const STREAM: &str = "events";
const STREAM_PATH: &str = "queues/%2F/events";
const BODY_BYTES: usize = 1000;
/// The channel on which [`publish_all`] publishes.
const PUBLISH_CHANNEL: u16 = 9;

fn stream_arguments(mut arguments: Table) -> Table {
    arguments.insert("x-queue-type", "stream");
    arguments
}

/// Starts the nodes, declares the stream on node 0 and waits until it is available through all.
fn start(builder: ClusterBuilder, arguments: Table) -> Cluster {
    let cluster = builder.start();
    declare(&cluster, arguments);
    cluster
}

fn declare(cluster: &Cluster, arguments: Table) {
    cluster.channel(0).declare_queue(1, STREAM, DURABLE, &stream_arguments(arguments)).unwrap();
    for node in 0..cluster.nodes.len() {
        cluster.await_depth(node, STREAM, 0);
    }
}

/// Replaces the stream, if there is one, in a cluster that several cases share.
fn recreate(cluster: &Cluster, arguments: Table) {
    cluster.api(0).delete(STREAM_PATH);
    declare(cluster, arguments);
}

fn start_single(arguments: Table) -> Cluster {
    start(ClusterBuilder::new().size(1), arguments)
}

fn body(offset: u64) -> String {
    format!("{offset:<BODY_BYTES$}")
}

/// Publishes the messages and requires an ack for each.
fn publish_all(client: &mut Client, messages: impl IntoIterator<Item = (Properties, String)>) {
    client.open_channel(PUBLISH_CHANNEL).unwrap();
    client.confirm_select(PUBLISH_CHANNEL).unwrap();
    let mut count = 0;
    for (properties, text) in messages {
        client.publish(PUBLISH_CHANNEL, "", STREAM, &properties, text).unwrap();
        count += 1;
    }
    assert_eq!(client.collect_confirms(PUBLISH_CHANNEL, count).unwrap().acked().len(), count);
    client.close_channel(PUBLISH_CHANNEL).unwrap();
}

fn publish(cluster: &Cluster, node: usize, offsets: Range<u64>) {
    let messages = offsets.map(|offset| (Properties::persistent(), body(offset)));
    publish_all(&mut cluster.channel(node), messages);
}

fn starting_at(offset: impl Into<Value>) -> Table {
    let mut arguments = Table::default();
    arguments.insert("x-stream-offset", offset);
    arguments
}

/// Opens a connection with the consumer `reader` on channel 1.
fn subscribe(cluster: &Cluster, node: usize, prefetch: u16, arguments: &Table) -> Client {
    let mut client = cluster.channel(node);
    client.qos(1, prefetch, false).unwrap();
    client.consume_with(1, STREAM, "reader", 0, arguments).unwrap();
    client
}

/// Asserts that the next deliveries have these offsets and their bodies, and acknowledges each.
#[track_caller]
fn assert_reads(client: &mut Client, offsets: impl IntoIterator<Item = u64>) {
    for offset in offsets {
        let delivery = client.await_delivery(1).unwrap();
        assert_eq!((delivery.offset(), delivery.redelivered), (offset, false));
        assert_eq!(delivery.text(), body(offset));
        client.ack(1, delivery.tag, false).unwrap();
    }
    client.flush().unwrap();
}

/// Asserts that a new consumer reads these offsets from the start of the stream.
#[track_caller]
fn assert_replays(cluster: &Cluster, node: usize, offsets: Range<u64>) {
    assert_reads(&mut subscribe(cluster, node, 100, &starting_at("first")), offsets);
}

fn offsets_of(deliveries: &[Delivery]) -> Vec<u64> {
    deliveries.iter().map(Delivery::offset).collect()
}

fn retained(cluster: &Cluster, node: usize) -> u64 {
    cluster.channel(node).inspect_queue(1, STREAM).unwrap().messages.into()
}

/// Waits until retention has left at most `limit` messages, and returns their number.
fn await_trimmed(cluster: &Cluster, limit: u64) -> u64 {
    until_some("retention removes messages", || {
        Some(retained(cluster, 0)).filter(|count| *count <= limit)
    })
}

fn set_policy(cluster: &Cluster, definition: &serde_json::Value) {
    let policy = json!({ "pattern": STREAM, "definition": definition, "apply-to": "streams" });
    let response = cluster.api(0).put("policies/%2F/retention", &policy);
    assert!(response.status < 300, "{}", response.text());
}

fn set_offset(cluster: &Cluster, node: usize, name: &str, offset: u64) {
    let path = format!("{STREAM_PATH}/offsets/{name}");
    let response = cluster.api(node).put(&path, &json!({ "offset": offset }));
    assert_eq!(response.status, 204, "{}", response.text());
}

/// Waits until `reader` is the only tracked name and has this position.
fn await_tracked(cluster: &Cluster, node: usize, offset: u64, lag: u64) {
    let expected = json!([{ "name": "reader", "offset": offset, "lag": lag }]);
    until_equal("the offset is stored", &expected, || {
        cluster.api(node).get(&format!("{STREAM_PATH}/offsets")).json()
    });
}

#[test]
fn stream_is_used_through_nodes_without_a_member() {
    let cluster = ClusterBuilder::new().start();
    replication::node_without_a_member_replays_and_follows_the_stream(&cluster);
    consuming::message_larger_than_the_consumer_credit_is_delivered(&cluster);
    tracking::offsets_are_listed_set_and_deleted_through_any_node(&cluster);
}

#[test]
fn messages_and_offsets_survive_a_stop_and_a_kill() {
    let mut cluster = start_single(table! {});
    publish(&cluster, 0, 0..10);
    set_offset(&cluster, 0, "reader", 4);
    cluster.node(0).restart();
    publish(&cluster, 0, 10..20);
    cluster.node(0).kill_and_restart();
    publish(&cluster, 0, 20..30);
    assert_eq!(retained(&cluster, 0), 30);
    assert_replays(&cluster, 0, 0..30);
    await_tracked(&cluster, 0, 4, 26);
}

#[test]
fn duplicates_take_no_offset_before_or_after_a_restart() {
    let mut cluster = start_single(table! { "x-message-deduplication" => true });
    let keyed = |offset: u64| {
        let headers = table! { "x-deduplication-header" => offset.to_string() };
        (Properties::with_headers(headers), body(offset))
    };
    publish_all(&mut cluster.channel(0), [0, 0, 1, 0, 2].map(keyed));
    assert_replays(&cluster, 0, 0..3);
    cluster.node(0).kill_and_restart();
    publish_all(&mut cluster.channel(0), [1, 3, 2, 4].map(keyed));
    assert_eq!(retained(&cluster, 0), 5);
    assert_replays(&cluster, 0, 0..5);
}

#[test]
fn deletion_checks_conditions_and_cancels_consumers() {
    let cluster = start_single(table! {});
    publish(&cluster, 0, 0..3);
    let (mut consumer, mut client) = (subscribe(&cluster, 0, 10, &table! {}), cluster.channel(0));
    for (if_empty, reason) in [(false, "in use"), (true, "not empty")] {
        let refusal = cluster.channel(0).delete_queue_if(1, STREAM, !if_empty, if_empty);
        let text = format!("PRECONDITION_FAILED - queue '{STREAM}' in vhost '/' {reason}");
        assert_channel_error(refusal, 406, &text);
    }
    assert_eq!(client.delete_queue(1, STREAM).unwrap(), 0);
    assert_eq!(consumer.await_cancel(1).unwrap(), "reader");
    client.declare_queue(1, STREAM, DURABLE, &stream_arguments(table! {})).unwrap();
    publish(&cluster, 0, 0..1);
    assert_eq!(retained(&cluster, 0), 1);
    assert_replays(&cluster, 0, 0..1);
}
