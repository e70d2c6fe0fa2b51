//! Delayed exchanges: pending messages, statistics, metrics and problems.

use admin_api::AdminApi as _;
use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;
use model::cursor::DelayedPosition;
use model::id::QueueId;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

const EXCHANGE: &str = "exchanges/%2F/later";
const PENDING: &str = "exchanges/%2F/later/delayed";

/// Declares the exchange `later` with three pending messages. Returns the ID of its delay queue.
async fn setup() -> (TestApi, QueueId) {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let arguments = json!({"x-delayed-type": "direct"});
    let body = json!({"type": "x-delayed-message", "durable": true, "arguments": arguments});
    assert_eq!(api.put(EXCHANGE, body).await.status, 201);
    let queue = api.node.state().delay_queue("/", "later").unwrap().id;
    add_running_member(&api, queue, RaftRole::Leader);
    for (due_ms, id) in [(3000, 1), (1000, 2), (1000, 3)] {
        api.node.add_delayed(queue, DelayedPosition { due_ms, id });
    }
    (api, queue)
}

fn ids(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["id"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn pending_messages_are_paged_in_due_order() {
    let (api, _) = setup().await;
    let first = api.get(&format!("{PENDING}?count=1")).await.json;
    let expected = json!([{"id": "2", "due": 1000, "routing_key": "key", "message_id": null,
        "exchange": "later", "delay_id": "job-2", "payload_bytes": 3, "overdue": false}]);
    assert_eq!(first["items"], expected);
    let cursor = first["next"].as_str().unwrap();
    let rest = api.get(&format!("{PENDING}?cursor={cursor}")).await.json;
    assert_eq!(ids(&rest), ["3", "1"]);
    assert!(rest["next"].is_null());
    assert_eq!(api.get(&format!("{PENDING}?cursor=7")).await.status, 400);
}

#[tokio::test]
async fn pending_messages_can_be_cancelled_and_purged() {
    let (api, _) = setup().await;
    for (id, status) in [("3", 204), ("3", 404), ("x", 404)] {
        assert_eq!(api.delete(&format!("{PENDING}/{id}")).await.status, status, "{id}");
    }
    assert_eq!(ids(&api.get(PENDING).await.json), ["2", "1"]);
    assert_eq!(api.delete(&format!("{PENDING}/")).await.status, 405);
    assert_eq!(api.delete("exchanges/%2F/later/contents").await.status, 204);
    assert!(ids(&api.get(PENDING).await.json).is_empty());
}

/// The statuses of listing, cancelling and purging.
async fn statuses(api: &TestApi, path: &str) -> [u16; 3] {
    let listed = api.get(path).await.status;
    let cancelled = api.delete(&format!("{path}/1")).await.status;
    [listed, cancelled, api.delete(&path.replace("/delayed", "/contents")).await.status]
}

#[tokio::test]
async fn listing_needs_read_permission_and_removing_needs_configure_permission() {
    let (api, _) = setup().await;
    let user = api.create_user("app", "management", false).await;
    for (configure, read, expected) in
        [("", "^later$", [200, 401, 401]), ("^later$", "", [401, 204, 204])]
    {
        let permissions = json!({"configure": configure, "write": ".*", "read": read});
        api.put("permissions/%2F/app", permissions).await;
        assert_eq!(statuses(&user, PENDING).await, expected);
    }
}

#[tokio::test]
async fn other_exchange_types_and_unavailable_queues_are_refused() {
    let (api, _) = setup().await;
    assert_eq!(statuses(&api, "exchanges/%2F/amq.direct/delayed").await, [400; 3]);
    api.node.lose_majority();
    assert_eq!(statuses(&api, PENDING).await, [503; 3]);
}

#[tokio::test]
async fn exchange_reports_the_counts_of_its_delay_queue() {
    let (api, queue) = setup().await;
    let stats = QueueStats { delayed: 3, dead_letters: 2, ..QueueStats::default() };
    api.node.set_leader_stats(queue, stats);
    let columns = "columns=delay_queue,messages_delayed,messages_due";
    assert_eq!(
        api.get(&format!("{EXCHANGE}?{columns}")).await.json,
        json!({"delay_queue": "amq.delayed.later", "messages_delayed": 3, "messages_due": 2})
    );
    let plain = api.get(&format!("{EXCHANGE}?disable_stats=true")).await.json;
    assert!(plain["delay_queue"].is_string() && plain.get("messages_delayed").is_none());
    assert!(api.get("exchanges/%2F/amq.direct").await.json.get("delay_queue").is_none());
    assert_eq!(api.get("queues").await.json[0]["delayed_exchange"], "later");

    for path in ["/metrics", "/metrics/per-object", "/metrics/detailed?family=exchange_metrics"] {
        let text = api.scrape(path).await.text;
        for (name, value) in [("delayed", 3), ("due", 2)] {
            let prefix = format!("leveret_exchange_messages_{name}{{");
            let series: Vec<_> = text.lines().filter(|line| line.starts_with(&prefix)).collect();
            assert_eq!(series, [format!(r#"{prefix}vhost="/",exchange="later"}} {value}"#)]);
        }
    }
}

#[tokio::test]
async fn delay_queue_is_neither_exported_nor_bound_to_the_default_exchange() {
    let (api, _) = setup().await;
    for path in ["definitions", "definitions/%2F"] {
        let export = api.get(path).await.json;
        assert_eq!(export["queues"], json!([]), "{path}");
        assert_eq!(export["exchanges"][0]["type"], "x-delayed-message", "{path}");
    }
    for path in [
        "bindings",
        "queues/%2F/amq.delayed.later/bindings",
        "exchanges/%2F/amq.default/bindings/source",
        "bindings/%2F/e/amq.default/q/amq.delayed.later",
    ] {
        assert_eq!(api.get(path).await.json, json!([]), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_overdue_messages_are_a_problem() {
    let (api, queue) = setup().await;
    let kinds = async |stats: QueueStats| {
        api.node.set_leader_stats(queue, stats);
        let list = api.get("problems?fresh=true").await.json;
        let problems = list["problems"].as_array().unwrap();
        problems.iter().map(|problem| problem["kind"].clone()).collect::<Vec<_>>()
    };
    let waiting =
        QueueStats { delayed: 100, forwarding_stalled_ms: Some(1), ..QueueStats::default() };
    let overdue = json!("delayed_messages_overdue");
    assert!(!kinds(waiting.clone()).await.contains(&overdue));
    assert!(kinds(QueueStats { dead_letters: 1, ..waiting }).await.contains(&overdue));
}
