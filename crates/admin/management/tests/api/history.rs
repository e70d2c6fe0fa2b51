//! The history of samples in `*_details` objects.

use admin_api::view::report::{ExchangeReport, NodeReport};
use model::counters::ExchangeCounters;
use model::id::NodeId;
use serde_json::{Value, json};

use crate::fake::LOCAL_NAME;
use crate::support::{TestApi, test_api};

async fn publish(api: &TestApi, vhost: &str, count: usize) {
    let message = json!({
        "routing_key": "q", "properties": {}, "payload": "x", "payload_encoding": "string",
    });
    for _ in 0..count {
        api.post(&format!("exchanges/{vhost}/amq.default/publish"), message.clone()).await;
    }
}

/// The values of the samples, newest first.
fn values(details: &Value) -> Vec<u64> {
    let samples = details["samples"].as_array().unwrap_or_else(|| panic!("no samples: {details}"));
    samples.iter().map(|sample| sample["sample"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn queue_lengths_have_samples_and_averages() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    api.sample_at(10_000).await;
    publish(&api, "%2F", 10).await;
    api.sample_at(15_000).await;
    let expected = json!({
        "rate": 2.0, "avg": 5.0, "avg_rate": 2.0,
        "samples": [{"sample": 10, "timestamp": 15_000}, {"sample": 0, "timestamp": 10_000}],
    });
    for (path, item) in [
        ("queues/%2F/q?", ""),
        ("queues?", "/0"),
        ("queues?page=1&", "/items/0"),
        ("queues?page=1&sort=messages&columns=messages_details&", "/items/0"),
        ("vhosts?", "/0"),
        ("vhosts/%2F?", ""),
        ("overview?", "/queue_totals"),
    ] {
        let response = api.get(&format!("{path}lengths_age=60&lengths_incr=5")).await.json;
        assert_eq!(response.pointer(item).unwrap()["messages_details"], expected, "{path}");
    }
}

#[tokio::test]
async fn each_range_applies_to_its_own_fields() {
    let api = test_api();
    api.node.add_connection(5000);
    let counters = ExchangeCounters { publish_in: 7, ..ExchangeCounters::default() };
    let exchanges = vec![ExchangeReport { vhost: "/".into(), name: String::new(), counters }];
    api.node.add_node("second", NodeReport { exchanges, ..NodeReport::empty(NodeId(200)) });
    api.sample_at(10_000).await;
    api.sample_at(15_000).await;
    let node = format!("nodes/{LOCAL_NAME}");
    for (path, field, range, value) in [
        ("connections", "/0/send_oct_details", "data_rates", 200),
        ("channels", "/0/message_stats/ack_details", "msg_rates", 0),
        ("exchanges", "/0/message_stats/publish_in_details", "msg_rates", 7),
        ("exchanges/%2F/amq.default", "/message_stats/publish_in_details", "msg_rates", 7),
        ("overview", "/churn_rates/queue_created_details", "msg_rates", 0),
        ("nodes", "/0/mem_used_details", "node_stats", 50_000_000),
        (node.as_str(), "/mem_used_details", "node_stats", 50_000_000),
    ] {
        for requested in ["lengths", "msg_rates", "data_rates", "node_stats"] {
            let response = api.get(&format!("{path}?{requested}_age=60&{requested}_incr=5")).await;
            let details = response.json.pointer(field).unwrap();
            if requested == range {
                assert_eq!(values(details), [value, value], "{path}");
            } else {
                assert_eq!(*details, json!({"rate": 0.0}), "{path} with {requested}");
            }
        }
    }
}

#[tokio::test]
async fn overview_has_the_history_of_visible_virtual_hosts_only() {
    let api = test_api();
    api.put("vhosts/other", json!({})).await;
    api.sample_at(10_000).await;
    for (vhost, count) in [("%2F", 1), ("other", 5)] {
        api.put(&format!("queues/{vhost}/q"), json!({})).await;
        publish(&api, vhost, count).await;
    }
    api.sample_at(15_000).await;
    let path = "overview?lengths_age=60&lengths_incr=5&msg_rates_age=60&msg_rates_incr=5";
    assert_eq!(values(&api.get(path).await.json["queue_totals"]["messages_details"]), [6, 0]);
    let restricted = api.create_user("user", "management", true).await.get(path).await.json;
    assert_eq!(values(&restricted["queue_totals"]["messages_details"]), [1, 0]);
    assert!(restricted["churn_rates"]["queue_created_details"].get("samples").is_none());
}

#[tokio::test]
async fn recreated_virtual_host_has_no_history() {
    let api = test_api();
    api.put("vhosts/v", json!({})).await;
    api.put("queues/v/q", json!({})).await;
    publish(&api, "v", 3).await;
    api.sample_at(10_000).await;
    api.delete("vhosts/v").await;
    api.put("vhosts/v", json!({})).await;
    api.sample_at(15_000).await;
    let vhost = api.get("vhosts/v?lengths_age=60&lengths_incr=5").await.json;
    assert_eq!(values(&vhost["messages_details"]), [0, 0]);
}

#[tokio::test]
async fn ranges_and_responses_are_bounded() {
    let api = test_api();
    for (age, incr) in [(0, 5), (60, 0), (60, -5), (501, 1), (i64::MAX, i64::MAX)] {
        let response = api.get(&format!("queues?lengths_age={age}&lengths_incr={incr}")).await;
        let reason = format!("Invalid range parameters: age {age}, incr {incr}");
        assert_eq!(response.refusal(), (400, reason.as_str()));
    }
    assert_eq!(api.get("queues?lengths_age=0&lengths_incr=x").await.status, 200);
    for number in 0..170 {
        api.put(&format!("queues/%2F/q{number}"), json!({})).await;
    }
    api.sample_at(1000).await;
    api.sample_at(501_000).await;
    // Each queue has three lengths with 501 samples each.
    let path = "queues?lengths_age=500&lengths_incr=1";
    assert_eq!(api.get(&format!("{path}&columns=name")).await.status, 400);
    assert_eq!(api.get(&format!("{path}&page=1&page_size=2")).await.status, 200);
}
