//! Pagination, sorting, column selection and rates.

use serde_json::{Value, json};

use crate::support::{assert_finite_rates, assert_shape, test_api};

#[tokio::test]
async fn paginated_responses_are_always_objects() {
    let api = test_api();
    let shape =
        "items:a page:n page_size:n page_count:n item_count:n filtered_count:n total_count:n";
    for query in ["page=1&page_size=100", "page=1&page_size=100&name=none", "pagination=true"] {
        let response = api.get(&format!("queues?{query}")).await;
        assert_shape(&response.json, shape);
        assert_eq!(response.json["items"], json!([]), "{query}");
    }
    api.put("queues/%2F/one", json!({})).await;
    assert_eq!(api.get("queues?page=1&page_size=100").await.json["item_count"], 1);
    let response = api.get("queues?page=2&page_size=100").await;
    assert_eq!((response.status, &response.json["error"]), (400, &json!("page_out_of_range")));
    assert!(api.get("queues").await.json.is_array());
}

#[tokio::test]
async fn lists_support_column_selection_and_sorting() {
    let api = test_api();
    for (name, messages) in [("a", 1), ("b", 3), ("c", 2)] {
        api.put(&format!("queues/%2F/{name}"), json!({})).await;
        for _ in 0..messages {
            let message = json!({
                "routing_key": name, "properties": {}, "payload": "x", "payload_encoding": "string",
            });
            api.post("exchanges/%2F/amq.default/publish", message).await;
        }
    }
    let response = api
        .get("queues?columns=name,messages,message_stats.publish&sort=messages&sort_reverse=true")
        .await;
    assert_eq!(response.names(), ["b", "c", "a"]);
    // `message_stats` is omitted because the queue has no recorded activity.
    assert_eq!(response.json[0], json!({"name": "b", "messages": 3}));
    let response = api.get("queues/%2F/a?columns=name").await;
    assert_eq!(response.json, json!({"name": "a"}));
}

#[tokio::test]
async fn page_by_name_fetches_the_statistics_of_its_queues_only() {
    let api = test_api();
    api.put("vhosts/other", json!({})).await;
    for queue in ["%2F/d", "%2F/b1", "%2F/c", "other/b2", "other/a"] {
        api.put(&format!("queues/{queue}"), json!({})).await;
    }
    for (path, expected, filtered_count) in [
        ("queues?page=1", ["b1", "c"], 5),
        ("queues?page=2", ["d", "a"], 5),
        ("queues?page=1&sort_reverse=true", ["b2", "a"], 5),
        ("queues?page=1&sort=name", ["a", "b1"], 5),
        ("queues?page=1&sort=name&sort_reverse=true", ["d", "c"], 5),
        ("queues?page=1&name=B&disable_stats=true", ["b1", "b2"], 2),
        ("queues/other?page=1", ["a", "b2"], 2),
    ] {
        let page = api.get(&format!("{path}&page_size=2")).await.json;
        let items = page["items"].as_array().unwrap();
        let names: Vec<&str> = items.iter().map(|item| item["name"].as_str().unwrap()).collect();
        assert_eq!(names, expected, "{path}");
        assert_eq!(page["filtered_count"], filtered_count, "{path}");
        let queries = api.node.take_stats_queries();
        let counts: Vec<_> =
            queries.iter().map(|query| Some(query.selected_queues()?.len())).collect();
        assert_eq!(counts, [Some(2)], "{path}");
    }
}

#[tokio::test]
async fn disable_stats_keeps_definition_fields() {
    let api = test_api();
    api.put("queues/%2F/q", json!({"arguments": {"x-max-length": 5}})).await;
    let response = api.get("queues?disable_stats=true").await;
    assert_shape(
        &response.json[0],
        "name:s vhost:s type:s durable:b auto_delete:b exclusive:b arguments:o",
    );
    assert_eq!(
        response.json[0]["arguments"],
        json!({"x-max-length": 5, "x-queue-type": "classic"})
    );
    assert!(response.json[0].get("messages").is_none());
    let response = api.get("queues?disable_stats=true&enable_queue_totals=true").await;
    assert_eq!(response.json[0]["messages"], 0);
}

#[tokio::test]
async fn rates_are_finite_and_correct() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    api.sample_at(10_000).await;
    let message = json!({
        "routing_key": "q", "properties": {}, "payload": "x", "payload_encoding": "string",
    });
    for _ in 0..10 {
        api.post("exchanges/%2F/amq.default/publish", message.clone()).await;
    }
    api.sample_at(10_000).await;
    let rate = |overview: &Value| overview["message_stats"]["publish_details"]["rate"].clone();
    assert_eq!(rate(&api.get("overview").await.json), json!(0.0));
    api.sample_at(15_000).await;
    let overview = api.get("overview").await.json;
    assert_eq!(rate(&overview), json!(2.0));
    assert_finite_rates(&overview["message_stats"]);
    assert_finite_rates(&overview["queue_totals"]);
    assert_finite_rates(&overview["churn_rates"]);
    assert_eq!(overview["queue_totals"]["messages_details"]["rate"], json!(2.0));
    let queue = api.get("queues/%2F/q").await.json;
    assert_eq!(queue["messages_ready_details"]["rate"], json!(2.0));
    let overview = api.get("overview?msg_rates_age=60&msg_rates_incr=5").await.json;
    let details = &overview["message_stats"]["publish_details"];
    assert_eq!(details["samples"][0], json!({"sample": 10, "timestamp": 15_000}));
}

#[tokio::test]
async fn filter_searches_the_requested_fields() {
    let api = test_api();
    api.put("queues/%2F/a", json!({"arguments": {"x-overflow": "reject-publish"}})).await;
    api.put("queues/%2F/rejected", json!({})).await;
    let hidden = json!({"arguments": {"k": "a".repeat(2000) + "reject"}});
    api.put("queues/%2F/too-long-to-search", hidden).await;
    for (fields, expected) in
        [("", 1), ("&filter_fields=type", 0), ("&filter_fields=name,arguments", 2)]
    {
        let page = api.get(&format!("queues?page=1&name=REJECT{fields}")).await.json;
        assert_eq!(page["filtered_count"], expected, "{fields}");
    }
}
