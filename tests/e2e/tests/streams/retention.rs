//! Removal of old messages by size and by age.

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::table;
use e2e::wait::until_equal;
use serde_json::json;

use super::{
    STREAM, STREAM_PATH, assert_reads, assert_replays, await_trimmed, publish, retained,
    set_policy, start, start_single, starting_at, stream_arguments, subscribe,
};

/// Polls the statistics which, unlike a passive declare, send no command to the stream.
fn await_first_offset(cluster: &Cluster, offset: u64) {
    until_equal("old messages are removed", &Some(offset), || {
        cluster.api(0).get(STREAM_PATH).json()["first_offset"].as_u64()
    });
}

#[test]
fn size_limit_removes_the_oldest_messages() {
    let mut cluster = start_single(table! { "x-max-length-bytes" => 100_000 });
    publish(&cluster, 0, 0..1);
    let mut overtaken = subscribe(&cluster, 0, 1, &starting_at("first"));
    let held = overtaken.await_delivery(1).unwrap();
    publish(&cluster, 0, 1..300);
    let count = await_trimmed(&cluster, 100);
    assert!(count >= 75, "removed more than a segment beyond the limit: {count} are left");
    let first = 300 - count;
    overtaken.ack(1, held.tag, false).unwrap();
    assert_reads(&mut overtaken, first..300);
    cluster.node(0).await_log("retention removed stream messages before a consumer read them");
    drop(overtaken);
    assert_reads(&mut subscribe(&cluster, 0, 100, &starting_at(5)), first..300);

    cluster.node(0).kill_and_restart();
    assert_replays(&cluster, 0, first..300);
    publish(&cluster, 0, 300..400);
    let count = await_trimmed(&cluster, 100);
    assert_replays(&cluster, 0, 400 - count..400);
}

#[test]
fn size_limit_keeps_the_newest_segment() {
    let cluster = start_single(table! { "x-max-length-bytes" => 100 });
    publish(&cluster, 0, 0..5);
    assert_eq!(await_trimmed(&cluster, 1), 1);
    assert_replays(&cluster, 0, 4..5);
}

#[test]
fn age_limit_empties_an_idle_stream() {
    let builder = ClusterBuilder::new().size(1).set("quorum_queue.hibernate_after", "500ms");
    let cluster = start(builder, table! { "x-max-age" => "1s" });
    publish(&cluster, 0, 0..3);
    await_first_offset(&cluster, 3);
    assert_eq!(retained(&cluster, 0), 0);
    // The next message must not expire before it is read.
    set_policy(&cluster, &json!({ "max-age": "1h" }));
    let mut client = subscribe(&cluster, 0, 10, &starting_at("first"));
    publish(&cluster, 0, 3..4);
    assert_reads(&mut client, [3]);
}

#[test]
fn age_limit_applies_after_a_restart() {
    let mut cluster = start_single(table! { "x-max-age" => "2s" });
    let mut client = cluster.channel(0);
    client
        .declare_queue(1, "kept", DURABLE, &stream_arguments(table! { "x-max-age" => "1h" }))
        .unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "kept", "recent").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    publish(&cluster, 0, 0..3);
    cluster.node(0).kill_and_restart();
    await_first_offset(&cluster, 3);
    assert_eq!(cluster.channel(0).inspect_queue(1, "kept").unwrap().messages, 1);
}

#[test]
fn policy_overrides_the_arguments() {
    let cluster = ClusterBuilder::new().size(1).start();
    set_policy(&cluster, &json!({ "max-length-bytes": 200_000 }));
    let arguments =
        stream_arguments(table! { "x-max-length-bytes" => 50_000, "x-max-age" => "1h" });
    cluster.channel(0).declare_queue(1, STREAM, DURABLE, &arguments).unwrap();
    publish(&cluster, 0, 0..100);
    assert_replays(&cluster, 0, 0..100);
    assert_eq!(cluster.api(0).delete("policies/%2F/retention").status, 204);
    let count = await_trimmed(&cluster, 50);
    assert_replays(&cluster, 0, 100 - count..100);
    set_policy(&cluster, &json!({ "max-age": "1s" }));
    await_first_offset(&cluster, 100);
}
