//! Checks of streams during and after the upgrade.

use e2e::client::ClientResult;
use e2e::client::topology::DURABLE;
use e2e::cluster::Cluster;
use e2e::pair::SYNC_TIMEOUT;
use e2e::table;
use e2e::wait::until_ok_within;
use serde_json::json;

const STREAM: &str = "events";

fn declare(cluster: &Cluster, node: usize) -> ClientResult<()> {
    let arguments = table! { "x-queue-type" => "stream" };
    cluster.channel(node).declare_queue(1, STREAM, DURABLE, &arguments).map(drop)
}

/// `node` must run the new version, and another node a version without streams.
pub(super) fn assert_is_refused(cluster: &Cluster, node: usize) {
    let reason = "streams require all nodes to support them";
    let error = declare(cluster, node).expect_err("versions are mixed");
    assert!(matches!(error.reply(), Some((406, text)) if text.contains(reason)), "{error:?}");
    let response = cluster.api(node).put("vhosts/logs", &json!({ "default_queue_type": "stream" }));
    assert!(response.status == 400 && response.reason().contains(reason), "{}", response.text());
}

pub(super) fn assert_works(cluster: &Cluster) {
    for node in 0..3 {
        until_ok_within(SYNC_TIMEOUT, || declare(cluster, node))
            .expect("declare a stream after the upgrade");
    }
    let (mut publisher, mut consumer) = (cluster.channel(0), cluster.channel(1));
    consumer.qos(1, 1, false).expect("set the prefetch count");
    consumer.consume_with(1, STREAM, "", 0, &table! {}).expect("consume");
    publisher.publish_to_queue(1, STREAM, "event").expect("publish");
    publisher.flush().expect("flush");
    assert_eq!(consumer.await_delivery(1).expect("delivery").offset(), 0);
}
