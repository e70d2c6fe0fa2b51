//! The fields and problems that describe retries, delivery limits and message groups.

use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;
use model::id::QueueId;
use model::scheduling::{GroupTotals, WaitReason};
use model::time::Timestamp;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

fn setup() -> (TestApi, QueueId) {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let queue = api.node.declare_quorum_queue("q", &[LOCAL_ID]);
    add_running_member(&api, queue, RaftRole::Leader);
    (api, queue)
}

fn fair_policy(by: &str) -> Value {
    let definition = json!({"group-by": by, "group-mode": "fair", "delivery-rate": "5/s"});
    json!({"pattern": "^q$", "apply-to": "quorum_queues", "definition": definition})
}

#[tokio::test]
async fn a_queue_reports_its_limits_and_why_messages_wait() {
    let (api, queue) = setup();
    assert_eq!(api.put("policies/%2F/p", fair_policy("header:tenant")).await.status, 201);
    let groups = GroupTotals { groups: 3, eligible: 2, without_key: 1, ..GroupTotals::default() };
    let stats = QueueStats {
        waiting_for: Some(WaitReason::Rate),
        limited_seconds: Some([0, 7, 0, 0, 0]),
        groups: Some(groups),
        ..QueueStats::default()
    };
    api.node.set_leader_stats(queue, stats);
    let columns = "waiting_for,delivery_rate,delivery_burst,max_unacked,message_groups";
    assert_eq!(
        api.get(&format!("queues/%2F/q?columns={columns}")).await.json,
        json!({
            "waiting_for": "rate", "delivery_rate": "5/s", "delivery_burst": 1,
            "message_groups": {
                "by": "header:tenant", "mode": "fair", "count": 3, "eligible": 2, "parked": 0,
                "messages_without_key": 1, "table_full": false,
            },
        })
    );
    let text = api.scrape("/metrics/per-object").await.text;
    for series in [
        r#"leveret_queue_groups{vhost="/",queue="q"} 3"#,
        r#"leveret_queue_groups_eligible{vhost="/",queue="q"} 2"#,
        r#"leveret_queue_groups_parked{vhost="/",queue="q"} 0"#,
        r#"leveret_queue_messages_without_key{vhost="/",queue="q"} 1"#,
        r#"leveret_queue_paused{vhost="/",queue="q"} 0"#,
        r#"leveret_queue_limited_seconds_total{vhost="/",queue="q",reason="rate"} 7"#,
    ] {
        assert!(text.lines().any(|line| line == series), "{series}");
    }
}

#[tokio::test]
async fn a_classic_queue_reports_its_back_off() {
    let api = test_api();
    let arguments = json!({
        "x-delayed-retry-min": 10, "x-delayed-retry-max": 80, "x-delayed-retry-multiplier": 2,
    });
    assert_eq!(api.put("queues/%2F/q", json!({"arguments": arguments})).await.status, 201);
    let queue = api.get("queues/%2F/q").await.json;
    assert_eq!(queue["delayed_retry"], "failed (min: 10ms, max: 80ms, multiplier: 2, jitter: 20%)");
    assert_eq!(queue["delivery_limit"], 20);
}

#[tokio::test(start_paused = true)]
async fn a_pause_and_groups_that_do_not_work_are_problems() {
    let (api, queue) = setup();
    assert_eq!(api.put("policies/%2F/p", fair_policy("header:tenant")).await.status, 201);
    let kinds = async |groups: GroupTotals, recent_without_key: u64| {
        let groups = Some(groups);
        let stats = QueueStats { ready: 100, groups, recent_without_key, ..QueueStats::default() };
        api.node.set_leader_stats(queue, stats);
        let list = api.get("problems?fresh=true").await.json;
        list["problems"].as_array().unwrap().iter().map(|it| it["kind"].clone()).collect::<Value>()
    };
    let old_backlog = GroupTotals { without_key: 100, ..GroupTotals::default() };
    assert_eq!(kinds(old_backlog, 32).await, json!([]));
    assert_eq!(kinds(old_backlog, 33).await, json!(["group_key_missing"]));
    let full = GroupTotals { is_table_full: true, ..old_backlog };
    assert_eq!(kinds(full, 0).await, json!(["group_table_full"]));
    assert_eq!(api.get("queues/%2F/q").await.json["message_groups"]["table_full"], true);
    assert_eq!(kinds(GroupTotals { parked: 1, ..old_backlog }, 0).await, json!(["group_parked"]));
    let blocked = |since| GroupTotals { blocked_since: Some(Timestamp(since)), ..old_backlog };
    assert_eq!(kinds(blocked(1), 0).await, json!(["group_blocked"]));
    assert_eq!(kinds(blocked(u64::MAX), 0).await, json!([]));
    assert!(api.put("queues/%2F/q/pause", json!({})).await.status < 300);
    assert_eq!(kinds(old_backlog, 0).await, json!(["queue_paused"]));
}

#[tokio::test(start_paused = true)]
async fn dry_run_of_a_policy_reports_changed_limits_and_warns_about_groups() {
    let (api, queue) = setup();
    api.node.set_leader_stats(queue, QueueStats { ready: 1, ..QueueStats::default() });
    let preview = async |by: &str| {
        let report = api.post("dry-run/policies/%2F/p", fair_policy(by)).await.json;
        json!([report["objects"][0]["changes"], report["objects"][0]["warnings"]])
    };
    let changes = [
        "delivery-rate: from none to 5/s",
        "delivery-burst: from none to 1",
        "group-by: from none to header:a",
        "group-mode: from none to fair",
    ];
    let warnings = [
        "Messages that have a group key are delivered regardless of their priority.",
        "Existing messages have no key, so no group limit applies to them.",
    ];
    assert_eq!(preview("header:a").await, json!([changes, warnings]));
    assert_eq!(api.put("policies/%2F/p", fair_policy("header:a")).await.status, 201);
    assert_eq!(preview("header:a").await, json!([[], []]));
    assert_eq!(
        preview("header:b").await,
        json!([
            ["group-by: from header:a to header:b"],
            ["Existing messages stay in the groups of their old keys."],
        ])
    );
}
