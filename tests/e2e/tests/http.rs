//! The HTTP management API on a single node.

use std::time::{Duration, Instant};

use e2e::broker::Broker;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::client::{Client, ClientError, assert_channel_error};
use e2e::content::Properties;
use e2e::http::Api;
use e2e::node::NodeBuilder;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal};
use serde_json::{Value, json};

#[test]
fn paginated_response_is_always_an_object() {
    let broker = Broker::start();
    let base = format!("queues/{}", broker.vhost_segment());
    let assert_page = |query: &str, items: usize, total: u64| {
        let page = broker.api.get_json(&format!("{base}?{query}"));
        assert_eq!(page["items"].as_array().map(Vec::len), Some(items), "{query}: {page}");
        assert_eq!(page["page"], 1, "{query}");
        assert_eq!(page["total_count"], total, "{query}");
        assert_eq!(page["filtered_count"], items as u64, "{query}");
        assert_eq!(page["item_count"], items as u64, "{query}");
    };
    assert_page("page=1&page_size=100", 0, 0);
    assert_eq!(broker.api.get_json(&base), json!([]));
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    assert_page("page=1&page_size=100", 1, 1);
    assert_page("page=1&page_size=100&name=nothing", 0, 1);
    assert_page("page=1&page_size=100&name=%5Eq%24&use_regex=true", 1, 1);
    assert_eq!(broker.api.get_json(&base).as_array().map(Vec::len), Some(1));
    let response = broker.api.get(&format!("{base}?page=7&page_size=100"));
    assert_eq!(response.status, 400);
    assert_eq!(response.json()["error"], "page_out_of_range");
    let response = broker.api.get(&format!("{base}?page=1&page_size=100&name=%5B&use_regex=true"));
    assert!(response.status == 400 || !broker.is_leveret(), "{}", response.status);
}

/// Returns the queue's arguments without `x-queue-type`, which RabbitMQ 4.3 adds to all queues.
fn declared_arguments(queue: &Value) -> Value {
    let mut arguments = queue["arguments"].clone();
    if let Some(fields) = arguments.as_object_mut() {
        fields.remove("x-queue-type");
    }
    arguments
}

#[test]
fn new_queue_reports_statistics_immediately() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let queue = broker.api.get_json(&broker.queue_path("q"));
    if !broker.is_leveret() {
        return; // RabbitMQ 4.3 fills in some fields later.
    }
    for key in ["messages", "messages_ready", "messages_unacknowledged", "consumers"] {
        assert_eq!(queue[key], 0, "{key}: {queue}");
    }
    for key in ["consumer_details", "incoming", "deliveries"] {
        assert!(queue[key].is_array(), "{key}: {queue}");
    }
    assert_eq!(queue["state"], "running");
    assert_eq!(queue["type"], "classic");
    assert_eq!(queue["durable"], true);
    assert_eq!(queue["auto_delete"], false);
    assert_eq!(queue["exclusive"], false);
}

#[test]
fn empty_maps_serialize_as_objects() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for queue in [
        broker.api.get_json(&broker.queue_path("q")),
        broker.api.get_json(&format!("queues/{}", broker.vhost_segment()))[0].clone(),
    ] {
        assert_eq!(declared_arguments(&queue), json!({}));
        if broker.is_leveret() {
            assert_eq!(queue["effective_policy_definition"], json!({}));
        }
        assert!(queue.get("message_stats").is_none_or(Value::is_object));
    }
    let exchange = broker.api.get_json(&broker.exchange_path("amq.direct"));
    assert_eq!(exchange["arguments"], json!({}));
    broker.set_policy("p", "^q$", &json!({ "max-length": 5 }));
    until_equal("the policy is shown", &json!({ "max-length": 5 }), || {
        broker.api.get_json(&broker.queue_path("q"))["effective_policy_definition"].clone()
    });
    assert_eq!(broker.api.get_json(&broker.queue_path("q"))["policy"], "p");
}

#[test]
fn publishing_to_a_full_queue_is_400() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let arguments = table! { "x-max-length" => 1, "x-overflow" => "reject-publish" };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    let path = format!("{}/publish", broker.exchange_path("amq.default"));
    let body = json!({
        "routing_key": "q", "properties": { "delivery_mode": 2, "headers": { "a": 1 } },
        "payload": "hello", "payload_encoding": "string",
    });
    let response = broker.api.post(&path, &body);
    assert_eq!((response.status, response.json()), (200, json!({ "routed": true })));
    until("the queue is full", || {
        let response = broker.api.post(&path, &body);
        if response.status == 200 {
            return false;
        }
        assert_eq!(response.status, 400, "{}", response.text());
        assert!(response.reason().contains("Unable to publish message. Check queue limits."));
        true
    });
    let mut unroutable = body;
    unroutable["routing_key"] = json!("nobody");
    assert_eq!(broker.api.post(&path, &unroutable).json(), json!({ "routed": false }));
    let get = json!({ "count": 5, "ackmode": "ack_requeue_false", "encoding": "auto" });
    let messages = broker.api.post(&format!("{}/get", broker.queue_path("q")), &get).json();
    let first = &messages[0];
    assert_eq!(first["payload"], "hello");
    assert_eq!(first["payload_bytes"], 5);
    assert_eq!(first["payload_encoding"], "string");
    assert_eq!(first["routing_key"], "q");
    assert_eq!(first["exchange"], "");
    assert_eq!(first["redelivered"], false);
    assert_eq!(first["properties"]["headers"], json!({ "a": 1 }));
    assert_eq!(first["properties"]["delivery_mode"], 2);
    let missing = format!("{}/publish", broker.exchange_path("missing"));
    assert_eq!(broker.api.post(&missing, &unroutable).status, 404);
}

#[test]
fn publishing_oversized_message_is_400() {
    let Some(broker) = Broker::start_local(NodeBuilder::new().set("limits.message_size", "1KiB"))
    else {
        return;
    };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let path = format!("{}/publish", broker.exchange_path("amq.default"));
    let publish = |size: usize| {
        let body = json!({
            "routing_key": "q", "properties": {}, "payload": "x".repeat(size),
            "payload_encoding": "string",
        });
        broker.api.post(&path, &body)
    };
    assert_eq!(publish(1024).json(), json!({ "routed": true }));
    let response = publish(1025);
    assert_eq!(response.status, 400, "{}", response.text());
    assert_eq!(
        response.reason(),
        "406 PRECONDITION_FAILED - message size 1025 is larger than configured max size 1024"
    );
}

#[test]
fn users_without_a_password_cannot_log_in() {
    let broker = Broker::start();
    for (user, body) in [
        ("empty-hash", json!({ "password_hash": "", "tags": "management" })),
        ("no-password", json!({ "tags": "management" })),
    ] {
        let response = broker.api.put(&format!("users/{user}"), &body);
        assert!(response.status < 300, "{user}: {}", response.text());
        broker.set_permissions(user, ".*", ".*", ".*");
        for password in ["", "guest", "secret"] {
            let failure = broker.options().login(user, password).connect().unwrap_err();
            assert_eq!(failure.reply().map(|(code, _)| code), Some(403), "{failure:?}");
            let response = broker.api.login(user, password).get("whoami");
            assert_eq!(response.status, 401, "{user} {password:?}");
        }
        broker.api.delete(&format!("users/{user}"));
    }
    let response = broker.api.put("users/no-tags", &json!({ "password": "secret" }));
    assert_eq!(response.status, 400);
    assert!(response.text().contains("tags"), "{}", response.text());
}

fn assert_numbers_are_finite(value: &Value, path: &str) {
    match value {
        Value::Null => panic!("{path} is null"),
        Value::Number(number) => {
            assert!(number.as_f64().is_some_and(f64::is_finite), "{path}: {number}");
        }
        Value::Array(items) => {
            for item in items {
                assert_numbers_are_finite(item, path);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                assert_numbers_are_finite(field, &format!("{path}.{name}"));
            }
        }
        Value::Bool(_) | Value::String(_) => {}
    }
}

#[test]
fn rates_are_finite() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for _ in 0..20 {
        client.publish_to_queue(1, "q", "m").unwrap();
        client.flush().unwrap();
        for path in ["overview".to_owned(), broker.queue_path("q")] {
            let body = broker.api.get_json(&path);
            for name in ["message_stats", "queue_totals", "churn_rates"] {
                if let Some(part) = body.get(name) {
                    assert_numbers_are_finite(part, name);
                }
            }
        }
    }
}

#[test]
fn publish_rate_does_not_exceed_total() {
    let broker = Broker::start();
    if !broker.is_leveret() {
        return; // An external broker's overview includes the traffic of other tests.
    }
    let total = scaled_count(2000, 100_000);
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let started_at = Instant::now();
    for _ in 0..total {
        client.publish_to_queue(1, "q", "m").unwrap();
    }
    client.round_trip(1).unwrap();
    until("the messages are counted", || {
        let stats = &broker.api.get_json("overview")["message_stats"];
        let rate = stats["publish_details"]["rate"].as_f64().unwrap_or_default();
        // Samples are at least one second apart, so the rate cannot exceed the total.
        assert!(rate <= total as f64, "{rate} after {:?}", started_at.elapsed());
        stats["publish"].as_u64() == Some(total as u64)
    });
}

#[test]
fn disable_stats_keeps_definition_fields() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! { "x-max-length" => 5 }).unwrap();
    let list =
        broker.api.get_json(&format!("queues/{}?disable_stats=true", broker.vhost_segment()));
    let queue = &list[0];
    for (key, value) in [
        ("name", json!("q")),
        ("vhost", json!(broker.vhost)),
        ("durable", json!(true)),
        ("auto_delete", json!(false)),
        ("exclusive", json!(false)),
    ] {
        assert_eq!(queue[key], value, "{key}: {queue}");
    }
    assert_eq!(declared_arguments(queue), json!({ "x-max-length": 5 }));
}

#[test]
fn vhost_queue_limit_is_enforced() {
    let broker = Broker::start();
    let path = format!("vhost-limits/{}/max-queues", broker.vhost_segment());
    assert!(broker.api.put(&path, &json!({ "value": 2 })).status < 300);
    let mut client = broker.channel();
    client.declare_queue(1, "q1", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q2", DURABLE, &table! {}).unwrap();
    assert_channel_error(
        client.declare_queue(1, "q3", DURABLE, &table! {}),
        406,
        &format!(
            "PRECONDITION_FAILED - cannot declare queue 'q3': queue limit in vhost '{0}' (2) is \
             reached",
            broker.vhost
        ),
    );
    client.open_channel(1).unwrap();
    client.declare_queue(1, "q1", DURABLE, &table! {}).unwrap();
    client.delete_queue(1, "q1").unwrap();
    client.declare_queue(1, "q3", DURABLE, &table! {}).unwrap();
    assert_eq!(broker.api.delete(&path).status, 204);
    client.declare_queue(1, "q4", DURABLE, &table! {}).unwrap();
}

#[test]
fn absent_queue_type_is_equivalent_on_redeclare() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let typed = table! { "x-queue-type" => "classic" };
    client.declare_queue(1, "absent", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "absent", DURABLE, &typed).unwrap();
    client.declare_queue(1, "typed", DURABLE, &typed).unwrap();
    client.declare_queue(1, "typed", DURABLE, &table! {}).unwrap();
    let response =
        broker.api.put(&broker.queue_path("absent"), &json!({ "durable": true, "arguments": {} }));
    assert_eq!(response.status, 204, "{}", response.text());
    let response = broker.api.put(
        &broker.queue_path("absent"),
        &json!({ "durable": true, "arguments": { "x-max-length": 5 } }),
    );
    assert_eq!(response.status, 400, "{}", response.text());
    assert!(response.reason().contains("inequivalent arg 'x-max-length'"), "{}", response.text());
}

#[test]
fn overview_queue_and_metric_totals_agree() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let total = 100_u64;
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for _ in 0..total {
        client.publish_to_queue(1, "q", "m").unwrap();
    }
    client.collect_confirms(1, total as usize).unwrap();
    for _ in 0..30 {
        let message = client.get(1, "q", false).unwrap().unwrap();
        client.ack(1, message.tag, false).unwrap();
    }
    for _ in 0..20 {
        client.get(1, "q", true).unwrap().unwrap();
    }
    let requeued = client.get(1, "q", false).unwrap().unwrap();
    client.nack(1, requeued.tag, false, true).unwrap();
    client.round_trip(1).unwrap();
    client.open_channel(2).unwrap();
    client.qos(2, 10, false).unwrap();
    client.consume(2, "q", "c").unwrap();
    for message in client.await_deliveries(2, 10).unwrap() {
        client.ack(2, message.tag, false).unwrap();
    }
    client.await_deliveries(2, 10).unwrap();
    client.round_trip(2).unwrap();
    let field = |stats: &Value, name: &str| stats[name].as_u64().unwrap_or_default();
    let names =
        ["publish", "confirm", "get", "get_no_ack", "deliver", "ack", "redeliver", "deliver_get"];
    let expected = [100, 100, 31, 20, 20, 40, 1, 71];
    let api = &broker.api;
    until_equal("the overview's totals", &expected, || {
        let stats = api.get_json("overview")["message_stats"].clone();
        names.map(|name| field(&stats, name))
    });
    let counts = |value: &Value| {
        ["messages", "messages_ready", "messages_unacknowledged"].map(|name| field(value, name))
    };
    until_equal("the overview's depth", &[40, 30, 10], || {
        counts(&api.get_json("overview")["queue_totals"])
    });
    let path = broker.queue_path("q");
    until_equal("the queue's depth", &[40, 30, 10], || counts(&api.get_json(&path)));
    let stats = api.get_json(&path)["message_stats"].clone();
    for (name, expected_count) in names.into_iter().zip(expected) {
        if name != "confirm" {
            assert_eq!(field(&stats, name), expected_count, "{name} of the queue: {stats}");
        }
    }
    let metrics = Api::new(broker.node().metrics);
    let text = metrics.request("GET", "/metrics", None).unwrap().text();
    let value = |name: &str| -> u64 {
        text.lines()
            .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum::<f64>() as u64
    };
    assert_eq!(value("rabbitmq_queue_messages_ready"), 30);
    assert_eq!(value("rabbitmq_queue_messages_unacked"), 10);
    assert_eq!(value("rabbitmq_global_messages_received_total"), 100);
    assert_eq!(value("rabbitmq_global_messages_confirmed_total"), 100);
    assert_eq!(value("rabbitmq_global_messages_acknowledged_total"), 40);
    assert_eq!(value("rabbitmq_global_messages_redelivered_total"), 1);
}

#[test]
fn listing_succeeds_during_queue_churn() {
    let broker = Broker::start();
    broker.set_policy("p", "^churn", &json!({ "max-length": 5 }));
    let rounds = scaled_count(100, 2000);
    let path = format!("queues/{}", broker.vhost_segment());
    std::thread::scope(|scope| {
        let churn = scope.spawn(|| {
            let mut client = broker.channel();
            for n in 0..rounds {
                let name = format!("churn-{}", n % 7);
                client.declare_queue(1, &name, DURABLE, &table! {}).unwrap();
                client.publish_to_queue(1, &name, "m").unwrap();
                client.delete_queue(1, &name).unwrap();
            }
        });
        while !churn.is_finished() {
            let response = broker.api.get(&path);
            assert_eq!(response.status, 200, "{}", response.text());
            let paged = broker.api.get(&format!("{path}?page=1&page_size=10"));
            assert_eq!(paged.status, 200, "{}", paged.text());
        }
    });
}

#[test]
fn metrics_scale_to_many_queues() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let total = scaled_count(500, 10_000);
    let mut client = broker.channel();
    let names: Vec<String> = (0..total).map(|n| format!("q-{n}")).collect();
    client.declare_durable_queues(1, &names).unwrap();
    let metrics = Api::new(broker.node().metrics);
    let started_at = Instant::now();
    let response = metrics.request("GET", "/metrics", None).unwrap();
    let took = started_at.elapsed();
    assert_eq!(response.status, 200);
    assert!(response.text().contains(&format!("rabbitmq_queues {total}")));
    assert!(took < Duration::from_secs(30), "{took:?}");
    let started_at = Instant::now();
    let page = broker.api.get_json("queues?page=2&page_size=100");
    assert_eq!(page["items"].as_array().map(Vec::len), Some(100));
    eprintln!("{total} queues: /metrics took {took:?}, a page of 100 {:?}", started_at.elapsed());
}

#[test]
fn half_open_connections_do_not_break_listings() {
    let broker = Broker::start();
    let _silent = Client::connect_raw(broker.amqp).unwrap();
    let mut half_open = Client::connect_raw(broker.amqp).unwrap();
    half_open.write(e2e::client::connect::PROTOCOL_HEADER).unwrap();
    half_open.await_event(0, |event| event.id == (10, 10)).unwrap();
    let _tuning = Client::connect_until_tune(&broker.options()).unwrap();
    let _established = broker.channel();
    let response = broker.api.get("connections");
    assert_eq!(response.status, 200, "{}", response.text());
    let path = format!("vhosts/{}/connections", broker.vhost_segment());
    until_equal("only the established connection is listed", &Some(1), || {
        broker.api.get_json(&path).as_array().map(Vec::len)
    });
    assert_eq!(broker.api.get("channels").status, 200);
    assert_eq!(broker.api.get("consumers").status, 200);
}

/// RabbitMQ missed some vhosts when tracing was enabled on several concurrently (RabbitMQ #16755).
#[test]
fn tracing_can_be_enabled_on_many_vhosts_concurrently() {
    let broker = Broker::start();
    let vhosts: Vec<String> = (0..10).map(|n| format!("e2e-traced-{n}")).collect();
    std::thread::scope(|scope| {
        for vhost in &vhosts {
            let api = &broker.api;
            scope.spawn(move || {
                assert!(
                    api.put(&format!("vhosts/{vhost}"), &json!({ "tracing": true })).status < 300
                );
                let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
                assert!(api.put(&format!("permissions/{vhost}/guest"), &all).status < 300);
            });
        }
    });
    for vhost in &vhosts {
        let mut client = broker.options().vhost(vhost).connect().unwrap();
        client.open_channel(1).unwrap();
        client.declare_queue(1, "spy", EXCLUSIVE, &table! {}).unwrap();
        client.bind(1, "spy", "amq.rabbitmq.trace", "#", &table! {}).unwrap();
        client.declare_queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
        client.declare_exchange(1, "x", "fanout", 0, &table! {}).unwrap();
        client.bind(1, "q", "x", "", &table! {}).unwrap();
        let properties = Properties::with_headers(table! { "own" => 7 });
        client.publish(1, "x", "key", &properties, "body").unwrap();
        client.consume(1, "q", "tag").unwrap();
        assert_eq!(client.await_delivery(1).unwrap().text(), "body");
        let traces = [client.await_get(1, "spy"), client.await_get(1, "spy")];
        let keys = traces.each_ref().map(|trace| trace.routing_key.as_str());
        assert_eq!(keys, ["publish.x", "deliver.q"], "{vhost}");
        for trace in &traces {
            assert_eq!(trace.text(), "body");
            let text = |name| format!("{:?}", trace.properties.header(name));
            assert!(text("exchange_name").contains("\"x\""), "{}", text("exchange_name"));
            assert!(text("routing_keys").contains("\"key\""), "{}", text("routing_keys"));
            assert!(text("properties").contains("own"), "{}", text("properties"));
            assert!(text("vhost").contains(vhost.as_str()), "{}", text("vhost"));
        }
        assert!(format!("{:?}", traces[0].properties.header("routed_queues")).contains("\"q\""));
        // Deliveries of trace messages are not traced themselves.
        assert!(client.get(1, "spy", true).unwrap().is_none());
        drop(client);
        broker.api.delete(&format!("vhosts/{vhost}"));
    }
}

#[test]
fn channels_report_message_stats() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for _ in 0..5 {
        client.publish_to_queue(1, "q", "x").unwrap();
    }
    client.collect_confirms(1, 5).unwrap();
    client.get(1, "q", true).unwrap();
    let fetched = client.get(1, "q", false).unwrap().expect("the queue is not empty");
    client.ack(1, fetched.tag, false).unwrap();
    client.consume(1, "q", "tag").unwrap();
    let last = client.await_deliveries(1, 3).unwrap().pop().expect("three messages were delivered");
    client.ack(1, last.tag, true).unwrap();
    client.flush().unwrap();
    let path = format!("vhosts/{}/channels", broker.vhost_segment());
    let expected = [("publish", 5), ("confirm", 5), ("get_no_ack", 1), ("get", 1), ("deliver", 3)];
    until("the channel statistics are updated", || {
        let stats = &broker.api.get_json(&path)[0]["message_stats"];
        expected.iter().chain(&[("ack", 4)]).all(|(name, count)| stats[name] == *count)
    });
}

#[test]
fn deleting_a_connection_closes_it_with_320() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let path = format!("vhosts/{}/connections", broker.vhost_segment());
    let name = e2e::wait::until_some("the connection is listed", || {
        broker.api.get_json(&path)[0]["name"].as_str().map(str::to_owned)
    });
    let response = broker.api.delete(&format!("connections/{}", e2e::http::encode_segment(&name)));
    assert_eq!(response.status, 204, "{}", response.text());
    match client.await_close() {
        ClientError::Connection { code: 320, text, .. } => {
            assert_eq!(text, "CONNECTION_FORCED - Closed via management plugin");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn unknown_names_are_404_and_unknown_fields_are_ignored() {
    let broker = Broker::start();
    assert_eq!(broker.api.get("nodes/unheard@of").status, 404);
    for path in ["queues/%2F/unheard-of", "exchanges/%2F/unheard-of", "vhosts/unheard-of"] {
        let response = broker.api.get(path);
        assert_eq!(response.status, 404, "{path}");
        assert!(response.json()["error"].is_string(), "{path}: {}", response.text());
    }
    let response = broker.api.put(
        &broker.queue_path("q"),
        &json!({ "durable": true, "unheard_of": { "a": [1, 2] }, "name": "q", "arguments": {} }),
    );
    assert_eq!(response.status, 201, "{}", response.text());
    for body in ["{", "[]", "\"text\"", "{\"durable\": {}}", "{\"arguments\": 7}"] {
        let response = broker.api.call("PUT", &broker.queue_path("bad"), Some(body));
        if broker.is_leveret() {
            assert_eq!(response.status, 400, "{body}: {}", response.text());
        }
    }
    let response = broker.api.delete(&broker.queue_path("unheard-of"));
    assert_eq!(response.status, 404);
    assert_eq!(broker.api.delete(&broker.queue_path("q")).status, 204);
}

#[test]
fn api_checks_credentials_and_user_tags() {
    let broker = Broker::start();
    let response = broker.api.anonymous().get("overview");
    assert_eq!(response.status, 401);
    assert!(response.header("www-authenticate").is_some_and(|value| value.starts_with("Basic")));
    assert_eq!(broker.api.login("guest", "wrong").get("overview").status, 401);
    let user = "http-user";
    let created = broker.api.put(&format!("users/{user}"), &json!({ "password": "p", "tags": "" }));
    assert_eq!(created.status, 201);
    let response = broker.api.login(user, "p").get("overview");
    assert_eq!(response.status, 401);
    let body = json!({ "password": "p", "tags": "management" });
    assert_eq!(broker.api.put(&format!("users/{user}"), &body).status, 204);
    assert_eq!(broker.api.login(user, "p").get("overview").status, 200);
    assert_eq!(broker.api.login(user, "p").get_json("whoami")["name"], user);
    let response = broker.api.login(user, "p").put("users/another", &body);
    assert_eq!(response.status, 401, "{}", response.text());
    assert_eq!(broker.api.delete(&format!("users/{user}")).status, 204);
}

#[test]
fn listing_succeeds_during_exclusive_queue_churn() {
    let broker = Broker::start();
    let rounds = scaled_count(50, 1000);
    std::thread::scope(|scope| {
        let churn = scope.spawn(|| {
            for _ in 0..rounds {
                let mut client = broker.channel();
                let queue = client.declare_queue(1, "", EXCLUSIVE, &table! {}).unwrap().name;
                client.consume(1, &queue, "c").unwrap();
                client.close().unwrap();
            }
        });
        while !churn.is_finished() {
            for path in ["queues", "consumers", "channels", "connections", "overview"] {
                let response = broker.api.get(path);
                assert_eq!(response.status, 200, "{path}: {}", response.text());
            }
        }
    });
    if let Some(node) = &broker.node {
        let log = node.log();
        assert!(!log.contains("ERROR") && !log.contains("panic"), "{log}");
    }
}
