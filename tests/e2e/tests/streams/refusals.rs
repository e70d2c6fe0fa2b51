//! Declarations and operations that streams do not support.

use std::fmt::Debug;

use e2e::client::basic::NO_ACK;
use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE};
use e2e::client::{ClientError, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Table;
use e2e::table;
use serde_json::json;

use super::{STREAM, STREAM_PATH, publish, recreate, retained, starting_at, stream_arguments};

/// Asserts that the channel was closed with 406 and a text that contains `reason`.
#[track_caller]
pub(super) fn assert_refused<T: Debug>(result: ClientResult<T>, reason: &str) {
    match result {
        Err(ClientError::Channel { code: 406, text, .. }) if text.contains(reason) => {}
        other => panic!("expected channel error 406 with {reason:?}, got {other:?}"),
    }
}

/// Asserts that the connection was closed with 540 and a text that contains `reason`.
#[track_caller]
fn assert_not_implemented<T: Debug>(result: ClientResult<T>, reason: &str) {
    match result {
        Err(ClientError::Connection { code: 540, text, .. }) if text.contains(reason) => {}
        other => panic!("expected connection error 540 with {reason:?}, got {other:?}"),
    }
}

#[test]
fn unsupported_requests_are_refused() {
    let cluster = ClusterBuilder::new().size(1).start();
    e2e::scenarios!(
        invalid_declarations_are_refused(&cluster),
        invalid_consumers_are_refused(&cluster),
        destructive_reads_are_refused(&cluster),
    );
}

fn invalid_declarations_are_refused(cluster: &Cluster) {
    recreate(cluster, table! { "x-max-age" => "1h" });
    let declare = |name: &str, flags, arguments| {
        cluster.channel(0).declare_queue(1, name, flags, &stream_arguments(arguments))
    };
    for (flags, property) in [
        (0, "non-durable"),
        (DURABLE | EXCLUSIVE, "exclusive-owner"),
        (DURABLE | AUTO_DELETE, "auto-delete"),
    ] {
        assert_refused(
            declare("other", flags, table! {}),
            &format!("invalid property '{property}'"),
        );
    }
    for arguments in [
        table! { "x-max-age" => "7d" },
        table! { "x-max-age" => "0s" },
        table! { "x-max-age" => "10" },
        table! { "x-stream-max-segment-size-bytes" => 3_000_000_001_i64 },
        table! { "x-stream-filter-size-bytes" => 15 },
        table! { "x-stream-filter-size-bytes" => 256 },
        table! { "x-max-length" => 10 },
        table! { "x-message-ttl" => 1000 },
        table! { "x-expires" => 1000 },
        table! { "x-overflow" => "reject-publish" },
        table! { "x-dead-letter-exchange" => "amq.fanout" },
        table! { "x-max-priority" => 5 },
        table! { "x-delivery-limit" => 5 },
        table! { "x-single-active-consumer" => true },
    ] {
        let name = arguments.0[0].0.clone();
        assert_refused(declare("other", DURABLE, arguments), &name);
    }
    assert_refused(declare(STREAM, DURABLE, table! { "x-max-age" => "2h" }), "x-max-age");
    declare(STREAM, DURABLE, table! { "x-max-age" => "60m" }).unwrap();
    let accepted = table! {
        "x-max-length-bytes" => 1_000_000, "x-initial-cluster-size" => 1,
        "x-stream-max-segment-size-bytes" => 500_000, "x-stream-filter-size-bytes" => 32,
    };
    declare("other", DURABLE, accepted).unwrap();
}

fn invalid_consumers_are_refused(cluster: &Cluster) {
    recreate(cluster, table! {});
    assert_refused(cluster.channel(0).consume(1, STREAM, "c"), "prefetch count is not set");
    let consume = |flags: u8, arguments: Table| {
        let mut client = cluster.channel(0);
        client.qos(1, 10, false).unwrap();
        client.consume_with(1, STREAM, "c", flags, &arguments)
    };
    assert_not_implemented(consume(NO_ACK, table! {}), "automatic acknowledgement");
    for arguments in
        [starting_at("7"), starting_at("7d"), starting_at(true), table! { "x-priority" => 1 }]
    {
        let reason = format!("invalid arg '{}'", arguments.0[0].0);
        assert_refused(consume(0, arguments), &reason);
    }
}

fn destructive_reads_are_refused(cluster: &Cluster) {
    recreate(cluster, table! {});
    publish(cluster, 0, 0..3);
    assert_not_implemented(cluster.channel(0).get(1, STREAM, false), "basic.get not supported");
    assert_not_implemented(cluster.channel(0).purge(1, STREAM), "queue.purge not supported");
    let api = cluster.api(0);
    let get = json!({ "count": 1, "ackmode": "ack_requeue_false", "encoding": "auto" });
    assert_eq!(api.post(&format!("{STREAM_PATH}/get"), &get).status, 400);
    assert_eq!(api.delete(&format!("{STREAM_PATH}/contents")).status, 400);
    cluster.channel(0).declare_queue(1, "target", DURABLE, &table! {}).unwrap();
    let response = api.post("moves/%2F", &json!({ "source": STREAM, "destination": "target" }));
    assert_eq!(response.status, 400, "{}", response.text());
    assert_eq!(retained(cluster, 0), 3);
}
