//! The routing tester.

use serde_json::json;

use crate::support::test_api;

#[tokio::test]
async fn route_test_explains_the_route_without_publishing() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let arguments = json!({"alternate-exchange": "amq.topic"});
    api.put("exchanges/%2F/x", json!({"type": "direct", "arguments": arguments})).await;
    api.post("bindings/%2F/e/amq.topic/q/q", json!({"routing_key": "a"})).await;
    let request = json!({"routing_key": "k", "headers": {"BCC": ["a"]}});
    let response = api.post("exchanges/%2F/x/route", request).await;
    let expected = json!({
        "queues": ["q"], "random": false, "truncated": false, "refusal": null,
        "permission_refusal": null, "near_matches": [], "near_matches_truncated": false,
        "routing_keys": [{"key": "k", "source": "routing_key"}, {"key": "a", "source": "BCC"}],
        "steps": [
            {"exchange": "x", "exchange_type": "direct", "selection": "match", "bindings": [],
             "has_bindings": false, "alternate_exchange": "amq.topic"},
            {"exchange": "amq.topic", "exchange_type": "topic", "selection": "match",
             "has_bindings": true, "alternate_exchange": null, "bindings": [
                {"destination": "q", "destination_type": "queue", "routing_key": "a",
                 "arguments": {}, "properties_key": "a", "matched_key": "a"},
            ]},
        ],
    });
    assert_eq!(response.json, expected);
    let direct = api.post("exchanges/%2F/amq.default/route", json!({"routing_key": "q"})).await;
    assert_eq!(direct.json["queues"], json!(["q"]));
    assert_eq!(api.get("queues/%2F/q/messages").await.json["scanned"], 0);
}

#[tokio::test]
async fn route_test_reports_random_choices_and_refusals() {
    let api = test_api();
    api.put("exchanges/%2F/x", json!({"type": "x-random", "internal": true})).await;
    let result = api.post("exchanges/%2F/x/route", json!({})).await.json;
    assert_eq!(result["random"], true);
    assert_eq!(result["refusal"], "clients cannot publish to an internal exchange");
    for request in [
        json!({"headers": {"CC": "a"}}),
        json!({"headers": {"a": null}}),
        json!({"routing_key": "k".repeat(256)}),
        json!({"timestamp": -1}),
    ] {
        assert_eq!(api.post("exchanges/%2F/x/route", request).await.status, 400);
    }
    assert_eq!(api.post("exchanges/%2F/absent/route", json!({})).await.status, 404);
}

#[tokio::test]
async fn route_test_lists_near_matches_and_checks_permissions() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    api.post("bindings/%2F/e/amq.topic/q/q", json!({"routing_key": "order.*"})).await;
    let user = api.create_user("u", "management", false).await;
    api.put("permissions/%2F/u", json!({"configure": "", "write": "topic", "read": ""})).await;
    let topic = json!({"exchange": "amq.topic", "write": "^order", "read": ""});
    api.put("topic-permissions/%2F/u", topic).await;
    let route = async |exchange: &str, key: &str| {
        let path = format!("exchanges/%2F/{exchange}/route");
        user.post(&path, json!({"routing_key": key})).await.json
    };
    let result = route("amq.topic", "ordr.paid").await;
    assert_eq!(result["near_matches"][0]["binding"]["routing_key"], "order.*");
    assert_eq!(result["near_matches"][0]["reason"], "the key has 'ordr' instead of 'order'");
    assert!(result["permission_refusal"].is_string(), "{result}");
    assert!(route("amq.topic", "order.paid").await["permission_refusal"].is_null());
    assert!(route("amq.direct", "order.paid").await["permission_refusal"].is_string());
}
