//! The statistics and metrics of deduplicating queues.

use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::test_api;

#[tokio::test]
async fn only_deduplicating_queues_report_keys_and_duplicates() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    // A queue keeps its count of duplicates after deduplication is disabled.
    for (name, deduplication_keys) in [("enabled", Some(0)), ("disabled", None)] {
        let queue = api.node.declare_quorum_queue(name, &[LOCAL_ID]);
        add_running_member(&api, queue, RaftRole::Leader);
        let stats = QueueStats { deduplication_keys, duplicates: 2, ..QueueStats::default() };
        api.node.set_leader_stats(queue, stats);
    }

    let enabled = api.get("queues/%2F/enabled").await.json;
    let disabled = api.get("queues/%2F/disabled").await.json;
    for (field, metric, value) in [
        ("deduplication_keys", "leveret_queue_deduplication_keys", 0),
        ("messages_deduplicated", "leveret_queue_messages_deduplicated_total", 2),
    ] {
        assert_eq!(enabled[field], value, "{field}");
        assert!(disabled.get(field).is_none(), "{field}");
        for path in ["/metrics/per-object", "/metrics/detailed?family=queue_metrics"] {
            let text = api.scrape(path).await.text;
            let series: Vec<_> = text.lines().filter(|line| line.starts_with(metric)).collect();
            assert_eq!(series, [format!(r#"{metric}{{vhost="/",queue="enabled"}} {value}"#)]);
        }
    }
}
