//! The store of retained MQTT messages.

use admin_api::AdminApi as _;
use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;
use metadata::command::{Command, DeclareQueue};
use model::id::QueueId;
use model::mqtt::RETAINED_QUEUE;
use serde_json::json;

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

fn setup() -> (TestApi, QueueId) {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let declare = DeclareQueue::retained_store("/".into(), "guest".into());
    let declare = DeclareQueue { members: vec![LOCAL_ID], ..declare };
    api.node.apply(Command::DeclareQueue(declare)).unwrap();
    let store = api.node.state().queue("/", RETAINED_QUEUE).unwrap().id;
    add_running_member(&api, store, RaftRole::Leader);
    (api, store)
}

#[tokio::test]
async fn retained_store_is_no_definition() {
    let (api, _) = setup();
    assert_eq!(api.get("definitions").await.json["queues"], json!([]));
    assert_eq!(api.get("bindings").await.json, json!([]));

    let api = test_api();
    let file = json!({"queues": [{"vhost": "/", "name": RETAINED_QUEUE, "type": "quorum"}]});
    assert_eq!(api.post("definitions", file).await.status, 204);
    assert_eq!(api.get("queues").await.json, json!([]));
}

#[tokio::test]
async fn non_administrator_cannot_browse_retained_messages() {
    let (api, _) = setup();
    let user = api.create_user("app", "management", true).await;
    let response = user.get(&format!("queues/%2F/{RETAINED_QUEUE}/messages")).await;
    assert!(response.text.contains("cannot be used directly"), "{}", response.text);
}

#[tokio::test(start_paused = true)]
async fn retained_store_is_a_problem_only_near_a_limit() {
    let (api, store) = setup();
    let full = json!("retained_store_full");
    for (ready, ready_bytes, kind) in
        [(79_999, 51 << 20, &json!(null)), (80_000, 0, &full), (1, 52 << 20, &full)]
    {
        let stats =
            QueueStats { ready, ready_bytes, oldest_ready_ms: Some(1), ..QueueStats::default() };
        api.node.set_leader_stats(store, stats);
        assert_eq!(&api.get("problems?fresh=true").await.json["problems"][0]["kind"], kind);
    }
    let definition = json!({"max-length-bytes": 128 << 20});
    let policy = json!({"pattern": "amq.mqtt.retained", "definition": definition});
    assert_eq!(api.put("operator-policies/%2F/p", policy).await.status, 201);
    assert_eq!(api.get("problems?fresh=true").await.json["problems"][0]["kind"], json!(null));
}
