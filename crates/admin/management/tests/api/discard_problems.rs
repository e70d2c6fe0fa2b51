//! The problems that report unintended discards.

use std::sync::Arc;

use admin_api::view::raft::RaftRole;
use message::properties::Properties;
use model::discards::DiscardReason::{
    DeadLetterCycle, DeadLetterUnroutable, DeliveryLimit, Expired, Returned, Unroutable,
};
use model::discards::{DiscardReason, DiscardSeries, DiscardedMessage, Source};
use model::message::Message;
use model::time::Timestamp;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::problems::add_running_member;
use crate::support::{TestApi, test_api};

fn minutes_ago(minutes: u64) -> Timestamp {
    Timestamp(runtime::clock::system_time_ms() - minutes * 60_000)
}

/// A run of 13 discards that has just begun.
fn series(source: Source<&str>, reason: DiscardReason, key: &str) -> DiscardSeries {
    let at = minutes_ago(0);
    let message = Message::from_parts("", key, &Properties::default().encode(), b"");
    DiscardSeries {
        count: 13,
        run_count: 13,
        messages: [DiscardedMessage { at, body_bytes: 0, publisher: None, message }].into(),
        ..DiscardSeries::new("/".into(), source.map(Arc::from), reason, at)
    }
}

fn unroutable(exchange: &str, key: &str) -> DiscardSeries {
    series(Source::Exchange(exchange), Unroutable, key)
}

/// Declares the queue `orders`, and binds it to `amq.topic` and `amq.direct`.
async fn setup() -> TestApi {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    api.put("queues/%2F/orders", json!({})).await;
    bind(&api, "amq.topic", "order.created").await;
    bind(&api, "amq.direct", "order.created").await;
    api
}

async fn bind(api: &TestApi, exchange: &str, key: &str) {
    let path = format!("bindings/%2F/e/{exchange}/q/orders");
    assert_eq!(api.post(&path, json!({"routing_key": key})).await.status, 201);
}

async fn problems(api: &TestApi) -> Value {
    api.get("problems?fresh=true").await.json["problems"].take()
}

async fn set_policy(api: &TestApi, definition: Value) {
    let policy = json!({"pattern": "^q", "apply-to": "queues", "definition": definition});
    assert!(api.put("policies/%2F/p", policy).await.status < 300);
}

#[tokio::test(start_paused = true)]
async fn delivery_limit_is_a_problem_until_the_queue_has_a_dead_letter_exchange() {
    let api = setup().await;
    add_running_member(&api, api.node.declare_quorum_queue("q", &[LOCAL_ID]), RaftRole::Leader);
    api.node.add_discards(series(Source::Queue("orders"), Expired, "k"));
    api.node.add_discards(series(Source::Queue("q"), DeliveryLimit, "k"));
    let list = problems(&api).await;
    assert_eq!((&list[0]["kind"], &list[1]), (&json!("delivery_limit_discards"), &Value::Null));
    assert_eq!(list[0]["object"]["name"], "q");
    set_policy(&api, json!({"dead-letter-exchange": "", "dead-letter-routing-key": "orders"}))
        .await;
    assert_eq!(problems(&api).await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn dead_letter_route_has_one_cause_at_a_time() {
    let api = setup().await;
    let expect = async |cause: &str| {
        let list = problems(&api).await;
        assert!(list[0]["cause"].as_str().unwrap().contains(cause) && list[1].is_null(), "{list}");
    };
    api.put("queues/%2F/q", json!({})).await;
    set_policy(&api, json!({"dead-letter-exchange": "dead"})).await;
    expect("does not exist").await;
    api.node.add_discards(series(Source::Queue("q"), DeadLetterUnroutable, "lost"));
    expect("does not exist").await;
    api.put("exchanges/%2F/dead", json!({"type": "direct"})).await;
    expect("has no bindings").await;
    bind(&api, "dead", "other").await;
    expect("to no queue").await;
    bind(&api, "dead", "lost").await;
    assert_eq!(problems(&api).await, json!([]));
    api.node.add_discards(series(Source::Queue("q"), DeadLetterCycle, "lost"));
    expect("would return").await;
}

#[tokio::test(start_paused = true)]
async fn problems_of_one_queue_are_listed_even_if_it_is_no_example() {
    let api = setup().await;
    for number in 0..7 {
        api.put(&format!("queues/%2F/q{number}"), json!({})).await;
    }
    set_policy(&api, json!({"dead-letter-exchange": "", "dead-letter-routing-key": "gone"})).await;
    assert_eq!(problems(&api).await[0]["count"], 7);
    let path = "problems?vhost=%2F&queue=q6";
    assert_eq!(api.get(path).await.json["problems"][0]["object"]["name"], "q6");
    let outsider = api.create_user("outsider", "monitoring", false).await;
    assert_eq!(outsider.get(path).await.json["problems"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn only_new_or_misspelt_unroutable_messages_are_a_problem() {
    let (now, days_ago) = (minutes_ago(0), minutes_ago(5000));
    let (other, misspelt) =
        (unroutable("amq.direct", "invoice"), unroutable("amq.topic", "order.creatd"));
    let old = |series: &DiscardSeries, run_started_at| DiscardSeries {
        first_at: days_ago,
        run_started_at,
        count: 1000,
        ..series.clone()
    };
    for (series, is_problem) in [
        (other.clone(), true),
        (unroutable("", "absent"), true),
        (old(&misspelt, days_ago), true),
        (DiscardSeries { run_count: 1, ..misspelt.clone() }, true),
        (DiscardSeries { last_at: minutes_ago(11), ..misspelt }, false),
        (DiscardSeries { run_count: 1, ..other.clone() }, false),
        (DiscardSeries { reason: Returned, ..other.clone() }, false),
        (old(&other, days_ago), false),
        (old(&other, now), false),
        (unroutable("amq.topic", "order.paid"), false),
        (unroutable("amq.fanout", "k"), false),
        (unroutable("", "amq.gen-1"), false),
        (unroutable("deleted", "k"), false),
    ] {
        let api = setup().await;
        api.node.add_discards(series.clone());
        let list = problems(&api).await;
        assert_eq!(list[0]["kind"] == "messages_unroutable", is_problem, "{series:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unroutable_keys_need_read_permission_and_clear_once_they_route() {
    let api = setup().await;
    api.node.add_discards(unroutable("amq.topic", "order.creatd"));
    let list = problems(&api).await;
    let near = "'order.created' to queue 'orders': the key has 'creatd' instead of 'created'";
    let keys = json!([{"routing_key": "order.creatd", "near_match": near}]);
    assert_eq!(list[0]["examples"][0]["routing_keys"], keys);
    assert_eq!(list[0]["command"], "leveretctl explain_route --vhost=/ amq.topic order.creatd");

    let restricted = api.create_user("restricted", "management", true).await;
    let topic = json!({"exchange": "amq.topic", "write": ".*", "read": "^invoice"});
    api.put("topic-permissions/%2F/restricted", topic).await;
    for user in [restricted, api.create_user("outsider", "monitoring", false).await] {
        let text = user.get("problems").await.text;
        assert!(text.contains("messages_unroutable") && !text.contains("order."), "{text}");
    }
    bind(&api, "amq.topic", "order.*").await;
    assert_eq!(problems(&api).await, json!([]));
}
