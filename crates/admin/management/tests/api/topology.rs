//! Queues, exchanges, bindings, virtual hosts, policies.

use serde_json::{Value, json};

use crate::support::{assert_finite_rates, assert_shape, test_api};

#[tokio::test]
async fn queues_are_declared_and_deleted() {
    let api = test_api();
    let body = json!({"durable": "true", "auto_delete": "false", "arguments": {"x-max-length": 5}});
    assert_eq!(api.put("queues/%2F/q", body.clone()).await.status, 201);
    assert_eq!(api.put("queues/%2F/q", body).await.status, 204);
    let response = api.put("queues/%2F/q", json!({"durable": false})).await;
    assert_eq!(response.status, 400);
    let reason = response.json["reason"].as_str().unwrap();
    assert!(reason.starts_with("inequivalent arg 'durable' for queue 'q'"), "{reason}");
    assert_eq!(api.delete("queues/%2F/q").await.status, 204);
    assert_eq!(api.delete("queues/%2F/q").await.status, 404);
}

#[tokio::test]
async fn new_queue_has_all_fields() {
    let api = test_api();
    api.put("queues/%2F/queue", json!({})).await;
    api.node.add_connection(5001);
    for response in
        [api.get("queues/%2F/queue").await.json, api.get("queues").await.json[0].clone()]
    {
        assert_shape(
            &response,
            "name:s vhost:s type:s durable:b auto_delete:b exclusive:b arguments:o node:s leader:s \
             members:a online:a state:s consumers:n consumer_utilisation:n consumer_capacity:n \
             messages:n messages_ready:n messages_unacknowledged:n messages_details:o \
             messages_ready_details:o messages_unacknowledged_details:o messages_ram:n \
             messages_persistent:n message_bytes:n message_bytes_ready:n \
             message_bytes_unacknowledged:n message_bytes_ram:n message_bytes_persistent:n memory:n \
             policy:S operator_policy:S effective_policy_definition:o exclusive_consumer_tag:S \
             single_active_consumer_tag:S head_message_timestamp:N garbage_collection:o \
             message_stats:o storage_version:n",
        );
        assert_eq!(response["effective_policy_definition"], json!({}));
        assert_eq!(response["arguments"], json!({"x-queue-type": "classic"}));
        assert_finite_rates(&response);
        assert_finite_rates(&response["message_stats"]);
    }
    let response = api.get("queues/%2F/queue").await.json;
    assert_shape(&response, "consumer_details:a incoming:a deliveries:a");
    assert_eq!(response["consumer_details"][0]["consumer_tag"], "ctag");
}

#[tokio::test]
async fn exchanges_are_declared_and_deleted() {
    let api = test_api();
    let body = json!({"type": "topic", "durable": true});
    assert_eq!(api.put("exchanges/%2F/x", body.clone()).await.status, 201);
    assert_eq!(api.put("exchanges/%2F/x", body).await.status, 204);
    assert_eq!(api.put("exchanges/%2F/x", json!({"type": "fanout"})).await.status, 400);
    assert_eq!(api.put("exchanges/%2F/y", json!({"type": "nonsense"})).await.status, 400);
    let response = api.get("exchanges/%2F/x").await.json;
    assert_shape(
        &response,
        "name:s vhost:s type:s durable:b auto_delete:b internal:b arguments:o policy:S \
         user_who_performed_action:s message_stats:o incoming:a outgoing:a",
    );
    assert_eq!(api.get("exchanges/%2F/amq.default").await.json["name"], "");
    assert_eq!(api.delete("exchanges/%2F/amq.direct").await.status, 401);
    assert_eq!(api.delete("exchanges/%2F/x").await.status, 204);
    let names = api.get("exchanges").await;
    assert!(names.names().contains(&"amq.topic"));
}

#[tokio::test]
async fn bindings_are_addressed_by_properties_key() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let path = "bindings/%2F/e/amq.topic/q/q";
    let response = api.post(path, json!({"routing_key": "a.#"})).await;
    assert_eq!(response.status, 201);
    assert_eq!(response.headers["location"], "q/a.%2523");
    assert_eq!(api.post(path, json!({"routing_key": "a.#"})).await.status, 201);
    let response = api.post(path, json!({})).await;
    assert_eq!(response.headers["location"], "q/~");
    let with_arguments = json!({"routing_key": "k", "arguments": {"x": 1}});
    let response = api.post(path, with_arguments).await;
    let key = response.headers["location"].to_str().unwrap().rsplit('/').next().unwrap().to_owned();

    let listed = api.get(path).await.json;
    assert_eq!(listed.as_array().unwrap().len(), 3);
    assert_shape(
        &listed[0],
        "source:s vhost:s destination:s destination_type:s routing_key:s arguments:o \
         properties_key:s",
    );
    assert_eq!(api.get(&format!("{path}/a.%2523")).await.json["properties_key"], "a.%23");
    assert_eq!(api.get(&format!("{path}/a.%23")).await.json["routing_key"], "a.#");
    let response = api.get(&format!("{path}/{key}")).await.json;
    assert_eq!(response["arguments"], json!({"x": 1}));
    assert_eq!(api.delete(&format!("{path}/{key}")).await.status, 204);
    assert_eq!(api.delete(&format!("{path}/{key}")).await.status, 404);
    assert_eq!(api.delete(&format!("{path}/~")).await.status, 204);
    assert_eq!(api.get(path).await.json.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn bindings_are_deleted_by_a_key_that_is_only_partly_escaped() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let path = "bindings/%2F/e/amq.topic/q/q";
    for (key, segment) in
        [("user:created", "user:created"), ("a@b=$c&d", "a@b=$c&d"), ("a+b", "a%2Bb")]
    {
        api.post(path, json!({"routing_key": key})).await;
        assert_eq!(api.delete(&format!("{path}/{segment}")).await.status, 204, "{key}");
        assert_eq!(api.get(path).await.json, json!([]));
    }
}

#[tokio::test]
async fn bindings_whose_properties_keys_collide_are_addressed_separately() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let path = "bindings/%2F/e/amq.headers/q/q";
    let mut keys = Vec::new();
    for value in ["177385600", "715093619"] {
        let response =
            api.post(path, json!({"routing_key": "a b", "arguments": {"x": value}})).await;
        let key = response.headers["location"].to_str().unwrap().replace("q/a", "a");
        assert_eq!(api.get(&format!("{path}/{key}")).await.json["arguments"]["x"], value);
        keys.push(key);
    }
    assert_eq!(keys[0], "a%2Bb~tA6azg");
    let listed = api.get(path).await.json;
    assert_ne!(listed[0]["properties_key"], listed[1]["properties_key"]);
    assert_eq!(api.get("exchanges/%2F/amq.headers/bindings/source").await.json, listed);
    // The longer key stays valid after the collision has ended.
    for (key, remaining) in keys.iter().zip([json!([{"x": "715093619"}]), json!([])]) {
        assert_eq!(api.delete(&format!("{path}/{key}")).await.status, 204);
        let rest = api.get(path).await.json;
        let rest: Value =
            rest.as_array().unwrap().iter().map(|it| it["arguments"].clone()).collect();
        assert_eq!(rest, remaining);
    }
}

#[tokio::test]
async fn bindings_are_listed_by_vhost_source_and_destination() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    api.put("exchanges/%2F/x", json!({"type": "fanout"})).await;
    let response = api.post("bindings/%2F/e/amq.direct/e/x", json!({"routing_key": "k"})).await;
    assert_eq!(response.headers["location"], "x/k");
    api.post("bindings/%2F/e/x/q/q", json!({})).await;
    let count = async |path: &str| api.get(path).await.json.as_array().unwrap().len();
    assert_eq!(count("bindings").await, 3);
    assert_eq!(count("bindings/%2F").await, 3);
    assert_eq!(count("queues/%2F/q/bindings").await, 2);
    assert_eq!(count("exchanges/%2F/x/bindings/source").await, 1);
    assert_eq!(count("exchanges/%2F/x/bindings/destination").await, 1);
    assert_eq!(count("exchanges/%2F/amq.default/bindings/source").await, 1);
    assert_eq!(count("bindings/%2F/e//q/q").await, 1);
    assert_eq!(count("bindings/%2F/e/amq.default/q/q").await, 1);
    let default = api.get("bindings/%2F/e//q/q/q").await.json;
    assert_eq!((&default["source"], &default["routing_key"]), (&json!(""), &json!("q")));
}

#[tokio::test]
async fn queues_of_a_user_are_those_it_declared_in_visible_vhosts() {
    let api = test_api();
    let other = api.create_user("other", "management", true).await;
    api.put("vhosts/hidden", json!({})).await;
    api.put("queues/%2F/a", json!({})).await;
    api.put("queues/hidden/b", json!({})).await;
    other.put("queues/%2F/c", json!({})).await;
    assert_eq!(api.get("users/guest/queues").await.names(), ["a", "b"]);
    assert_eq!(api.get("users/other/queues?disable_stats=true").await.names(), ["c"]);
    assert_eq!(api.get("users/other/queues?page=1").await.json["total_count"], 1);
    assert_eq!(other.get("users/guest/queues").await.names(), ["a"]);
    assert!(api.get("users/absent/queues").await.names().is_empty());
}

#[tokio::test]
async fn vhosts_are_created_and_deleted() {
    let api = test_api();
    let body = json!({
        "description": "d", "tags": "a,b", "default_queue_type": "quorum", "tracing": "true",
    });
    assert_eq!(api.put("vhosts/v", body).await.status, 201);
    assert_eq!(api.put("vhosts/v", json!({})).await.status, 204);
    assert_eq!(api.get("permissions/v/guest").await.json["configure"], ".*");
    let response = api.get("vhosts/v").await.json;
    assert_shape(
        &response,
        "name:s description:s tags:a default_queue_type:s protected_from_deletion:b metadata:o \
         tracing:b cluster_state:o messages:n messages_ready:n messages_unacknowledged:n recv_oct:n \
         send_oct:n message_stats:o",
    );
    assert_eq!(response["tags"], json!(["a", "b"]));
    assert_eq!(response["metadata"]["default_queue_type"], "quorum");
    assert_eq!(api.post("vhosts/v/deletion/protection", json!({})).await.status, 204);
    assert_eq!(api.delete("vhosts/v").await.status, 412);
    assert_eq!(api.delete("vhosts/v/deletion/protection").await.status, 204);
    assert_eq!(api.delete("vhosts/v").await.status, 204);
    assert_eq!(api.delete("vhosts/v").await.status, 404);
}

#[tokio::test]
async fn unsupported_default_queue_type_is_refused() {
    let api = test_api();
    for body in [
        json!({"default_queue_type": "mqtt"}),
        json!({"metadata": {"default_queue_type": "rabbit_mqtt_qos0_queue"}}),
    ] {
        let response = api.put("vhosts/v", body).await;
        assert_eq!(response.status, 400);
        assert!(
            response.refusal().1.contains("Unsupported default queue type"),
            "{}",
            response.text
        );
    }
    assert_eq!(api.get("vhosts/v").await.status, 404);
}

#[tokio::test]
async fn recreated_vhost_is_empty() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    assert_eq!(api.delete("vhosts/%2F").await.status, 204);
    assert_eq!(api.put("vhosts/%2F", json!({})).await.status, 201);
    let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_eq!(api.put("permissions/%2F/guest", all).await.status, 204);
    assert_eq!(api.get("queues").await.json, json!([]));
    assert_eq!(api.put("queues/%2F/q", json!({})).await.status, 201);
}

#[tokio::test]
async fn dry_run_of_a_policy_reports_precedence_and_dropped_messages() {
    let api = test_api();
    for queue in ["full", "refusing", "taken", "left", "other"] {
        let overflow = if queue == "refusing" { "reject-publish" } else { "drop-head" };
        api.put(&format!("queues/%2F/{queue}"), json!({"arguments": {"x-overflow": overflow}}))
            .await;
        for _ in 0..3 {
            api.node.enqueue(queue, model::message::Message::from_parts("", "", &[0, 0], b"m"));
        }
    }
    let policy = |pattern, max| json!({"pattern": pattern, "definition": {"max-length": max}});
    api.put("policies/%2F/first", policy("taken", 9)).await;
    api.put("policies/%2F/p", policy("left", 9)).await;
    let report = api.post("dry-run/policies/%2F/p", policy("full|refusing|taken", 1)).await.json;
    let row = |it: &Value| json!([it["name"], it["result"], it["other_policy"], it["dropped"]]);
    assert_eq!(
        report["objects"].as_array().unwrap().iter().map(row).collect::<Value>(),
        json!([
            ["full", "applies", null, 2],
            ["left", "removed", null, 0],
            ["taken", "overridden", "first", 0],
            ["refusing", "applies", null, 0],
        ])
    );
    assert_eq!(api.get("queues/%2F/full").await.json["policy"], Value::Null);

    for number in 0..300 {
        api.put(&format!("exchanges/%2F/{number:a>250}"), json!({"type": "direct"})).await;
    }
    let costly = policy(r"(?:(?=[a-y]*\d).)*(.)\1z", 1);
    assert_eq!(api.post("dry-run/policies/%2F/p", costly).await.status, 400);
}

#[tokio::test]
async fn policies_take_effect_and_are_listed() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    let policy = json!({
        "pattern": "^q", "definition": {"max-length": 10, "message-ttl": 5}, "priority": "1",
        "apply-to": "queues",
    });
    assert_eq!(api.put("policies/%2F/p", policy.clone()).await.status, 201);
    assert_eq!(api.put("policies/%2F/p", policy).await.status, 204);
    let operator = json!({"pattern": "^q", "definition": {"max-length": 5}});
    assert_eq!(api.put("operator-policies/%2F/o", operator).await.status, 201);
    let queue = api.get("queues/%2F/q").await.json;
    assert_eq!((&queue["policy"], &queue["operator_policy"]), (&json!("p"), &json!("o")));
    assert_eq!(queue["effective_policy_definition"], json!({"max-length": 5, "message-ttl": 5}));
    assert_eq!(
        api.get("policies").await.json,
        json!([{
            "vhost": "/", "name": "p", "pattern": "^q", "apply-to": "queues", "priority": 1,
            "definition": {"max-length": 10, "message-ttl": 5},
        }])
    );
    assert_eq!(api.get("operator-policies/%2F/o").await.json["apply-to"], "all");
    assert_eq!(api.delete("policies/%2F/p").await.status, 204);
    assert_eq!(api.delete("operator-policies/%2F/o").await.status, 204);
    let bad = json!({"pattern": ".*", "definition": {"nonsense-key": 1}});
    assert_eq!(api.put("policies/%2F/bad", bad).await.status, 400);
}

#[tokio::test]
async fn limits_and_parameters_are_set_and_cleared() {
    let api = test_api();
    assert_eq!(api.get("vhost-limits").await.json, json!([]));
    assert_eq!(api.put("vhost-limits/%2F/max-queues", json!({"value": "1"})).await.status, 204);
    assert_eq!(
        api.get("vhost-limits").await.json,
        json!([{"vhost": "/", "value": {"max-queues": 1}}])
    );
    assert_eq!(api.put("queues/%2F/one", json!({})).await.status, 201);
    assert_eq!(api.put("queues/%2F/two", json!({})).await.status, 400);
    assert_eq!(api.delete("vhost-limits/%2F/max-queues").await.status, 204);
    assert_eq!(api.put("user-limits/guest/max-channels", json!({"value": 5})).await.status, 204);
    assert_eq!(
        api.get("user-limits/guest").await.json,
        json!([{"user": "guest", "value": {"max-channels": 5}}])
    );
    assert_eq!(api.delete("user-limits/guest/max-channels").await.status, 204);

    let response = api.put("parameters/other/%2F/s", json!({"value": {"uri": "amqp://"}})).await;
    let refused = "Validation failed\n\ncomponent other not found\n";
    assert_eq!(response.refusal(), (400, refused));
    assert_eq!(api.get("parameters").await.json, json!([]));
    assert_eq!(api.put("global-parameters/g", json!({"value": [1]})).await.status, 201);
    assert_eq!(api.get("global-parameters/g").await.json, json!({"name": "g", "value": [1]}));
    assert_eq!(api.delete("global-parameters/g").await.status, 204);
}
