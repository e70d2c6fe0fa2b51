//! The API fields and metrics that only streams have.

use e2e::client::topology::DURABLE;
use e2e::cluster::ClusterBuilder;
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::json;

use super::{await_fields, metric, publish};

#[test]
fn stream_statistics_follow_retention_and_consumers() {
    let cluster = ClusterBuilder::new().start();
    let arguments = table! { "x-queue-type" => "stream" };
    cluster.channel(0).declare_queue(1, "events", DURABLE, &arguments).unwrap();
    cluster.await_depth(1, "events", 0);
    let (api, mut client) = (cluster.api(1), cluster.channel(1));
    let info = || cluster.queue_info(1, "events");
    let metrics = || {
        ["first_offset", "next_offset", "max_consumer_lag"]
            .map(|name| metric(&cluster, 0, &format!("leveret_stream_{name}"), "\"events\""))
    };

    publish(&mut client, "events", 5, 2);
    assert_eq!(api.put("queues/%2F/events/offsets/slow", &json!({ "offset": 2 })).status, 204);
    client.qos(1, 10, false).unwrap();
    client.consume_with(1, "events", "c", 0, &table! { "x-stream-offset" => "first" }).unwrap();
    client.await_deliveries(1, 5).unwrap();
    let expected = json!({
        "type": "stream", "leader": "leveret@n0", "consumers": 1,
        "messages": 5, "messages_ready": 5, "messages_unacknowledged": 0,
        "first_offset": 0, "next_offset": 5, "tracked_offsets": 1, "max_lag": 3,
    });
    await_fields("the stream reports its messages", &expected, info);
    until("the stream reports its reader and its segments", || {
        let stream = info();
        stream["readers"]["leveret@n1"] == 1
            && stream["segments"].as_u64() > Some(0)
            && stream["first_timestamp"].as_u64() > Some(1_700_000_000_000)
    });
    until_equal("the metrics report the messages", &[0, 5, 3], metrics);

    let policy = json!({ "pattern": "events", "definition": { "max-age": "1s" } });
    assert_eq!(api.put("policies/%2F/short", &policy).status, 201);
    let expected =
        json!({ "messages": 0, "first_offset": 5, "next_offset": 5, "max_lag": 0, "segments": 0 });
    await_fields("the stream is empty", &expected, info);
    until_equal("the metrics report an empty stream", &[5, 5, 0], metrics);
}
