//! Offsets that the broker stores for named consumers.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::table;
use serde_json::json;

use super::refusals::assert_refused;
use super::{
    STREAM, STREAM_PATH, assert_reads, assert_replays, await_tracked, publish, recreate,
    set_offset, start_single, starting_at, subscribe,
};

/// Subscribes with tracking. `default_offset` applies if no offset is stored.
fn resume(cluster: &Cluster, node: usize, default_offset: &str) -> Client {
    let mut arguments = starting_at(default_offset);
    arguments.insert("x-stream-automatic-offset-tracking", true);
    subscribe(cluster, node, 100, &arguments)
}

#[test]
fn settlements_advance_the_tracked_offset() {
    let cluster = ClusterBuilder::new().size(1).start();
    e2e::scenarios!(
        consumer_resumes_at_its_lowest_unacknowledged_offset(&cluster),
        requeued_message_holds_the_offset_unless_a_later_one_is_acknowledged(&cluster),
    );
}

fn consumer_resumes_at_its_lowest_unacknowledged_offset(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..10);
    let mut client = resume(cluster, 0, "first");
    let held = client.await_deliveries(1, 10).unwrap();
    client.ack(1, held[2].tag, true).unwrap();
    client.ack(1, held[5].tag, false).unwrap();
    client.close().unwrap();
    await_tracked(cluster, 0, 3, 7);
    // A consumer with the same tag but without tracking neither uses nor changes the offset.
    assert_replays(cluster, 0, 0..10);

    let mut client = resume(cluster, 0, "last");
    assert_reads(&mut client, 3..10);
    await_tracked(cluster, 0, 10, 0);
    publish(cluster, 0, 10..12);
    assert_reads(&mut client, [10]);
    client.cancel(1, "reader").unwrap();
    await_tracked(cluster, 0, 11, 1);
}

#[test]
fn only_known_tags_are_tracked_during_an_alarm() {
    let mut cluster = start_single(table! {});
    publish(&cluster, 0, 0..2);
    set_offset(&cluster, 0, "reader", 0);
    cluster.kill(0);
    cluster.node(0).set("memory.limit", "0");
    cluster.start(0);

    set_offset(&cluster, 0, "reader", 1);
    let mut client = resume(&cluster, 0, "first");
    assert_reads(&mut client, [1]);
    let tracking = table! { "x-stream-automatic-offset-tracking" => true };
    assert_refused(client.consume_with(1, STREAM, "new", 0, &tracking), "resource alarm");
    let path = format!("{STREAM_PATH}/offsets/new");
    assert_eq!(cluster.api(0).put(&path, &json!({ "offset": 0 })).status, 503);
    await_tracked(&cluster, 0, 2, 0);
}

fn requeued_message_holds_the_offset_unless_a_later_one_is_acknowledged(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..5);
    let mut client = resume(cluster, 0, "first");
    let held = client.await_deliveries(1, 5).unwrap();
    client.nack(1, held[0].tag, false, true).unwrap();
    client.ack(1, held[1].tag, false).unwrap();
    client.reject(1, held[2].tag, false).unwrap();
    client.nack(1, held[4].tag, true, true).unwrap();
    client.close().unwrap();
    await_tracked(cluster, 0, 3, 2);
    let mut client = resume(cluster, 0, "first");
    assert_reads(&mut client, 3..5);
    await_tracked(cluster, 0, 5, 0);
}

pub(super) fn offsets_are_listed_set_and_deleted_through_any_node(cluster: &Cluster) {
    recreate(cluster, table! { "x-initial-cluster-size" => 1 });
    let (api, offsets) = (cluster.api(2), format!("{STREAM_PATH}/offsets"));
    publish(cluster, 0, 0..10);
    assert_eq!(api.get_json(&offsets), json!([]));
    for (name, offset) in [("reader", 8), ("audit", 1), ("reader", 6)] {
        set_offset(cluster, 1, name, offset);
    }
    let expected = json!([
        { "name": "audit", "offset": 1, "lag": 9 },
        { "name": "reader", "offset": 6, "lag": 4 },
    ]);
    assert_eq!(api.get_json(&offsets), expected);
    for status in [204, 404] {
        assert_eq!(api.delete(&format!("{offsets}/audit")).status, status);
    }

    let mut client = resume(cluster, 1, "first");
    assert_reads(&mut client, 6..10);
    await_tracked(cluster, 2, 10, 0);
    // A running consumer does not recreate a deleted offset.
    assert_eq!(api.delete(&format!("{offsets}/reader")).status, 204);
    publish(cluster, 0, 10..11);
    assert_reads(&mut client, [10]);
    client.close().unwrap();
    assert_reads(&mut resume(cluster, 1, "first"), 0..11);

    cluster.channel(2).declare_queue(1, "quorum", DURABLE, &quorum_arguments()).unwrap();
    assert_eq!(api.get("queues/%2F/quorum/offsets").status, 400);
    assert_eq!(api.get("queues/%2F/missing/offsets").status, 404);
}
