//! Streams: statistics, metrics, refusals, tracked offsets and definitions.

use admin_api::view::queue::QueueStats;
use admin_api::view::raft::RaftRole;
use model::counters::MessageCounters;
use model::id::QueueId;
use model::message::Message;
use model::stream::StreamStats;
use serde_json::json;

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

/// The stream `s`, whose statistics would be an unconsumed backlog in any other queue.
fn setup() -> (TestApi, QueueId) {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let queue = api.node.declare_replicated_queue("stream", "s", &[LOCAL_ID]);
    add_running_member(&api, queue, RaftRole::Leader);
    let stream = StreamStats {
        first_offset: 10,
        next_offset: 60,
        first_timestamp_ms: Some(1000),
        segments: 3,
        tracked_offsets: 2,
        max_lag: 7,
        max_missed: 0,
    };
    let stats = QueueStats {
        ready: 50,
        oldest_ready_ms: Some(1000),
        counters: MessageCounters { publish: 60, ..MessageCounters::default() },
        stream: Some(stream),
        ..QueueStats::default()
    };
    api.node.set_leader_stats(queue, stats);
    (api, queue)
}

#[tokio::test]
async fn row_has_the_offsets_and_members() {
    let (api, _) = setup();
    let row = api.get("queues/%2F/s").await.json;
    let expected = json!({
        "type": "stream", "leader": LOCAL_NAME, "members": [LOCAL_NAME], "online": [LOCAL_NAME],
        "messages": 50, "segments": 3, "readers": {LOCAL_NAME: 0}, "first_timestamp": 1000,
        "first_offset": 10, "next_offset": 60, "tracked_offsets": 2, "max_lag": 7,
    });
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&row[field], value, "{field}");
    }
    assert!(row.get("messages_by_priority").is_none() && row.get("delivery_limit").is_none());
    assert_eq!(api.get("queues").await.json[0]["next_offset"], 60);
    assert_eq!(api.get("queues/quorum/%2F/s/status").await.status, 200);
}

#[tokio::test]
async fn metrics_have_the_offsets_of_streams_only() {
    let (api, _) = setup();
    api.put("queues/%2F/classic", json!({})).await;
    for path in ["/metrics/per-object", "/metrics/detailed?family=queue_coarse_metrics"] {
        let text = api.scrape(path).await.text;
        let series: Vec<_> =
            text.lines().filter(|line| line.starts_with("leveret_stream_")).collect();
        assert_eq!(series.len(), 3, "{series:?}");
        for (name, value) in [("first_offset", 10), ("next_offset", 60), ("max_consumer_lag", 7)] {
            let line = format!(r#"leveret_stream_{name}{{vhost="/",queue="s"}} {value}"#);
            assert!(series.contains(&line.as_str()), "{line} is missing in {series:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retained_messages_are_not_a_backlog() {
    let (api, _) = setup();
    assert_eq!(api.get("problems").await.json["problems"], json!([]));
    let text = api.scrape("/metrics").await.text;
    assert!(text.contains("\nleveret_queue_oldest_ready_age_seconds 0\n"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn tracked_offset_behind_retention_is_a_problem() {
    let (api, queue) = setup();
    let stream = Some(StreamStats { max_missed: 4, ..StreamStats::default() });
    api.node.set_leader_stats(queue, QueueStats { stream, ..QueueStats::default() });
    let problem = &api.get("problems").await.json["problems"][0];
    assert_eq!(problem["kind"], "stream_messages_missed");
    assert_eq!(problem["command"], "leveretctl list_stream_offsets --vhost=/ s");
}

#[tokio::test]
async fn operations_on_removable_messages_are_refused() {
    let (api, _) = setup();
    let get = json!({"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"});
    for response in [
        api.post("queues/%2F/s/get", get).await,
        api.delete("queues/%2F/s/contents").await,
        api.get("queues/%2F/s/unacknowledged").await,
        api.get("queues/%2F/s/groups").await,
        api.post("queues/%2F/s/messages/delete", json!({"ids": [1]})).await,
    ] {
        assert_eq!(response.status, 400);
        assert!(response.refusal().1.contains("not supported by stream"), "{}", response.text);
    }
}

#[tokio::test]
async fn offsets_are_set_listed_and_deleted() {
    let (api, _) = setup();
    api.node.enqueue("s", Message::from_parts("", "s", &[0, 0], b"body"));
    let path = "queues/%2F/s/offsets/a%2Fb";
    assert_eq!(api.put(path, json!({"offset": 0})).await.status, 204);
    for invalid in
        [json!({}), json!({"offset": -1}), json!({"offset": 2}), json!({"offset": "first"})]
    {
        assert_eq!(api.put(path, invalid).await.status, 400);
    }
    let listed = api.get("queues/%2F/s/offsets").await.json;
    assert_eq!(listed, json!([{"name": "a/b", "offset": 0, "lag": 1}]));
    assert_eq!(api.put("queues/%2F/s/offsets/second", json!({"offset": 1})).await.status, 204);
    assert_eq!(api.put("queues/%2F/s/offsets/excess", json!({"offset": 1})).await.status, 400);
    assert_eq!(api.delete(path).await.status, 204);
    assert_eq!(api.delete(path).await.status, 404);

    api.put("queues/%2F/classic", json!({})).await;
    assert_eq!(api.get("queues/%2F/classic/offsets").await.status, 400);
}

#[tokio::test]
async fn offsets_are_listed_with_read_and_changed_with_configure_permission() {
    let (api, _) = setup();
    let user = api.create_user("writer", "management", true).await;
    api.put("permissions/%2F/writer", json!({"configure": ".*", "write": ".*", "read": "^$"}))
        .await;
    assert_eq!(user.get("queues/%2F/s/offsets").await.status, 401);
    assert_eq!(user.put("queues/%2F/s/offsets/a", json!({"offset": 0})).await.status, 204);
    api.put("permissions/%2F/writer", json!({"configure": "^$", "write": ".*", "read": ".*"}))
        .await;
    assert_eq!(user.get("queues/%2F/s/offsets").await.status, 200);
    assert_eq!(user.put("queues/%2F/s/offsets/a", json!({"offset": 0})).await.status, 401);
    assert_eq!(user.delete("queues/%2F/s/offsets/a").await.status, 401);
}

#[tokio::test]
async fn backup_and_restore_of_offsets_need_no_permission_in_the_vhost() {
    let (api, queue) = setup();
    let admin = api.create_user("admin", "administrator", false).await;
    let (path, offsets) = ("restore/queues/%2F/s/offsets?run=", json!({"a": 0, "b": 5}));
    let refused = admin.post(path, offsets.clone()).await;
    assert_eq!(refused.refusal(), (400, "no restore is in progress"));
    let marker = metadata::objects::parameter::GlobalParameter {
        name: admin_api::browse::RESTORE_PARAMETER.into(),
        value: json!("r1"),
    };
    api.node.apply(metadata::command::Command::PutGlobalParameter(marker)).unwrap();
    assert_eq!(admin.post(&format!("{path}r0"), offsets.clone()).await.status, 400);
    assert_eq!(admin.post(&format!("{path}r1"), offsets.clone()).await.status, 204);
    assert_eq!(admin.get(&format!("backup/queues/{}/offsets", queue.0)).await.json, offsets);
}

#[tokio::test]
async fn definitions_keep_streams_and_their_default() {
    let api = test_api();
    let arguments = json!({"x-queue-type": "stream", "x-max-age": "7D"});
    let definitions = json!({
        "vhosts": [{"name": "v", "metadata": {"default_queue_type": "rabbit_stream_queue"}}],
        "queues": [{"vhost": "v", "name": "s", "type": "stream", "arguments": {"x-max-age": "7D"}}],
    });
    let response = api.post("definitions", definitions).await;
    assert!(response.status < 300 && !response.text.contains("reason"), "{}", response.text);
    assert_eq!(api.get("vhosts/v").await.json["default_queue_type"], "stream");
    let exported = api.get("definitions").await.json;
    assert_eq!(exported["queues"][0]["type"], "stream");
    assert_eq!(exported["queues"][0]["arguments"], arguments);
}
