//! The message balances of queues and exchanges, in the API and as metrics.

use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;
use admin_api::view::report::{ExchangeReport, NodeReport};
use model::balance::{Balance, Exit};
use model::counters::ExchangeCounters;
use model::id::NodeId;
use serde_json::json;

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::test_api;

#[tokio::test]
async fn queue_reports_where_its_messages_went() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let mut counted = Balance { initial: 2, entered: 20, ..Balance::default() };
    counted.add_left(Exit::Acknowledged, 10);
    counted.add_left(Exit::DeadLetteredExpired, 6);
    for (name, balance) in [("counted", Some(counted)), ("internal", None)] {
        let queue = api.node.declare_quorum_queue(name, &[LOCAL_ID]);
        add_running_member(&api, queue, RaftRole::Leader);
        let stats = QueueStats { ready: 1, unsettled: 2, delayed: 3, ..QueueStats::default() };
        api.node.set_leader_stats(queue, QueueStats { dead_letters: 4, balance, ..stats });
    }

    let left = json!({"acknowledged": 10, "dead_lettered_expired": 6});
    let expected = json!({"initial": 2, "entered": 20, "present": 6, "left": left});
    assert_eq!(api.get("queues/%2F/counted").await.json["message_balance"], expected);
    let listed = api.get("queues").await.json;
    assert_eq!(listed[0]["message_balance"], expected);
    assert!(listed[1].get("message_balance").is_none(), "{listed}");

    let expected = [
        r#"entered_total{vhost="/",queue="counted"} 20"#,
        r#"left_total{vhost="/",queue="counted",reason="acknowledged"} 10"#,
        r#"left_total{vhost="/",queue="counted",reason="dead_lettered_expired"} 6"#,
    ];
    for path in ["/metrics/per-object", "/metrics/detailed?family=queue_metrics"] {
        let text = api.scrape(path).await.text;
        let series = text.lines().filter_map(|line| line.strip_prefix("leveret_queue_messages_"));
        assert_eq!(series.collect::<Vec<_>>(), expected, "{path}");
    }
}

#[tokio::test]
async fn exchange_sums_the_counts_of_all_nodes() {
    let api = test_api();
    let counters = ExchangeCounters {
        publish_in: 10,
        routed: 7,
        drop_unroutable: 2,
        return_unroutable: 1,
        publish_out: 14,
        refused: 4,
        duplicate: 3,
        confirm: 0,
    };
    let report = ExchangeReport { vhost: "/".to_owned(), name: "amq.topic".to_owned(), counters };
    api.node.add_exchange_report(report.clone());
    let peer = NodeReport { exchanges: vec![report], ..NodeReport::empty(NodeId(2)) };
    api.node.add_node("leveret@b", peer);

    let expected = json!({
        "received": 20, "routed": 14, "unroutable": 4, "returned": 2,
        "copies": 28, "refused": 8, "duplicate": 6,
    });
    assert_eq!(api.get("exchanges/%2F/amq.topic").await.json["message_balance"], expected);
    let without_stats = api.get("exchanges/%2F/amq.topic?disable_stats=true").await.json;
    assert!(without_stats.get("message_balance").is_none(), "{without_stats}");

    // A node exports only its own counts.
    for path in ["/metrics/per-object", "/metrics/detailed?family=exchange_metrics"] {
        let text = api.scrape(path).await.text;
        for (name, count) in [("routed", 7), ("refused", 4), ("duplicate", 3)] {
            let labels = r#"{vhost="/",exchange="amq.topic"}"#;
            let series = format!("leveret_exchange_messages_{name}_total{labels} {count}\n");
            assert!(text.contains(&series), "{series} is missing in {path}");
        }
    }
}
