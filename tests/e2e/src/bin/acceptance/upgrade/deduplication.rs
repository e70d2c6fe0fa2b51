//! Checks of message deduplication during and after the upgrade.

use e2e::client::ClientResult;
use e2e::client::topology::DURABLE;
use e2e::cluster::Cluster;
use e2e::content::Properties;
use e2e::pair::SYNC_TIMEOUT;
use e2e::table;
use e2e::wait::{until_equal, until_ok_within};
use serde_json::json;

use super::transfer_leadership;

/// Declared with the argument before the upgrade. Version 0.2.0 stores and ignores it.
pub(super) const OLD_QUEUE: &str = "deduplicated-old";
const NEW_QUEUE: &str = "deduplicated-new";

pub(super) fn declare(cluster: &Cluster, node: usize, queue: &str) -> ClientResult<()> {
    let arguments = table! {
        "x-queue-type" => "quorum", "x-message-deduplication" => true, "x-cache-size" => 100,
    };
    cluster.channel(node).declare_queue(1, queue, DURABLE, &arguments).map(drop)
}

/// Publishes `key` `count` times, drains the queue and returns the number of messages.
fn count_copies(cluster: &Cluster, node: usize, queue: &str, key: &str, count: usize) -> usize {
    let mut client = cluster.channel(node);
    client.confirm_select(1).expect("enable confirms");
    let properties = Properties::with_headers(table! { "x-deduplication-header" => key });
    for _ in 0..count {
        client.publish(1, "", queue, &properties, key).expect("publish");
    }
    assert_eq!(client.collect_confirms(1, count).expect("confirm").acked().len(), count);
    let messages = client.drain_queue(1, queue).expect("drain");
    messages.iter().filter(|message| message.text() == key).count()
}

/// Clients must be able to redeclare and use the old queue, whichever version leads it.
pub(super) fn assert_old_queue_works(cluster: &Cluster, stage: usize) {
    for leader in 0..3 {
        transfer_leadership(cluster, OLD_QUEUE, leader);
        for node in 0..3 {
            declare(cluster, node, OLD_QUEUE).expect("redeclare the queue");
            let key = format!("stage-{stage}-{leader}-{node}");
            assert_eq!(count_copies(cluster, node, OLD_QUEUE, &key, 1), 1, "{key}");
        }
    }
}

/// `node` must run the new version, and another node a version without deduplication.
pub(super) fn assert_is_refused(cluster: &Cluster, node: usize) {
    let reason = "deduplicating queues require all nodes to support them";
    let error = declare(cluster, node, NEW_QUEUE).expect_err("versions are mixed");
    assert!(matches!(error.reply(), Some((406, text)) if text.contains(reason)), "{error:?}");
    let reason = "deduplication policies require all nodes to support them";
    let policy = json!({ "pattern": NEW_QUEUE, "definition": { "message-deduplication": true } });
    let response = cluster.api(node).put("policies/%2F/deduplication", &policy);
    assert!(response.status == 400 && response.reason().contains(reason), "{}", response.text());
}

pub(super) fn assert_works(cluster: &Cluster) {
    for node in 0..3 {
        until_ok_within(SYNC_TIMEOUT, || declare(cluster, node, NEW_QUEUE))
            .expect("declare a deduplicating queue after the upgrade");
    }
    assert_eq!(count_copies(cluster, 0, NEW_QUEUE, "key", 2), 1);
    let mut attempt = 0;
    until_equal("the old queue deduplicates", &1, || {
        attempt += 1;
        count_copies(cluster, 0, OLD_QUEUE, &format!("attempt-{attempt}"), 2)
    });
}
