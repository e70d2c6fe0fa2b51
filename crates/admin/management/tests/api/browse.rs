//! Browsing and searching messages, and listing unacknowledged messages.

use admin_api::AdminApi as _;
use amq_protocol_types::FieldTable;
use message::properties::Properties;
use metadata::command::{Command, DeclareQueue};
use model::id::ConnectionId;
use model::message::Message;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::support::{TestApi, test_api};

async fn with_bodies<B: AsRef<[u8]>>(bodies: impl IntoIterator<Item = B>) -> TestApi {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    for body in bodies {
        api.node.enqueue("q", Message::from_parts("x", "key", &[0, 0], body.as_ref()));
    }
    api
}

/// Returns the IDs, `scanned` and `next` of a page.
async fn browse(api: &TestApi, query: &str) -> Value {
    let response = api.get(&format!("queues/%2F/q/messages?{query}")).await;
    assert_eq!(response.status, 200, "{}", response.text);
    let page = response.json;
    let ids: Value =
        page["items"].as_array().unwrap().iter().map(|item| item["id"].clone()).collect();
    json!([ids, page["scanned"], page["next"]])
}

#[tokio::test(start_paused = true)]
async fn pages_exclude_later_messages() {
    let api = with_bodies(["a", "b", "c", "d"]).await;
    assert_eq!(browse(&api, "count=2").await, json!([["1", "2"], 2, "3-4"]));
    api.node.enqueue("q", Message::from_parts("", "q", &[0, 0], b"later"));
    assert_eq!(browse(&api, "count=2&cursor=3-4").await, json!([["3", "4"], 2, null]));
    assert_eq!(browse(&api, "cursor=5").await, json!([["5"], 1, null]));
    assert_eq!(browse(&api, "cursor=9-2").await, json!([[], 0, null]));
    for query in ["cursor=x", "cursor=1-", "count=-1", "state=lost", "header_value=v"] {
        assert_eq!(api.get(&format!("queues/%2F/q/messages?{query}")).await.status, 400, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn payloads_are_truncated_and_available_by_id() {
    let api = with_bodies(["aü".as_bytes().to_vec(), vec![0xff], vec![0; 200_000]]).await;
    let page = api.get("queues/%2F/q/messages?truncate=2").await.json;
    let expected = json!({
        "id": "1", "state": "ready", "dead_letter_reason": null, "redelivered": false,
        "delivery_count": 0, "arrived_at": null, "expires_in_ms": null, "exchange": "x", "routing_key": "key",
        "properties": {}, "headers_omitted": false, "payload": "a", "payload_encoding": "string",
        "payload_bytes": 3, "payload_truncated": true,
    });
    assert_eq!(page["items"][0], expected);
    assert_eq!(page["items"][1]["payload_encoding"], "base64");
    let large = api.get("queues/%2F/q/messages/3").await.json;
    assert_eq!(large["payload"], "\0".repeat(200_000));
    assert_eq!(api.node.memory().http.used(), 0);
    assert_eq!(api.get("queues/%2F/q/messages/4").await.refusal(), (404, "message_not_found"));
}

#[tokio::test(start_paused = true)]
async fn search_matches_all_filters_and_hides_bcc() {
    let api = with_bodies(["plain"]).await;
    for headers in [json!({"k": "value", "BCC": ["secret"]}), json!({"k": [{"count": 7}]})] {
        let body = json!({
            "routing_key": "q", "properties": {"headers": headers},
            "payload": "a needle", "payload_encoding": "string",
        });
        assert_eq!(api.post("exchanges/%2F/amq.default/publish", body).await.status, 200);
    }
    for (query, ids) in [
        ("header=k", json!(["2", "3"])),
        ("header=k&header_value=alu", json!(["2"])),
        ("header=k&header_value=7", json!(["3"])),
        ("routing_key=key.%23", json!(["1"])),
        ("routing_key=ke", json!([])),
        ("body=a+needle&truncate=1", json!(["2", "3"])),
        ("body=needle&routing_key=key", json!([])),
        ("state=dead_letter", json!([])),
        ("header=BCC", json!([])),
    ] {
        assert_eq!(browse(&api, query).await, json!([ids, 3, null]), "{query}");
    }
    assert_eq!(browse(&api, "header=k&count=1").await, json!([["2"], 2, "3-3"]));
    let message = api.get("queues/%2F/q/messages/2").await.json;
    assert_eq!(message["properties"]["headers"], json!({"k": "value"}));
}

#[tokio::test(start_paused = true)]
async fn scan_is_bounded_in_messages_and_bytes() {
    let api = with_bodies((1..=10_002).map(|number| format!("<{number}>"))).await;
    assert_eq!(browse(&api, "body=%3C10001").await, json!([[], 10_000, "10001-10002"]));
    assert_eq!(browse(&api, "body=%3C10001&cursor=10001-10002").await, json!([["10001"], 2, null]));
    let body = vec![b'x'; 12 << 20];
    let api = with_bodies([&body; 4]).await;
    assert_eq!(browse(&api, "").await, json!([["1", "2", "3"], 3, "4-4"]));
}

#[tokio::test(start_paused = true)]
async fn hostile_headers_do_not_fail_a_page() {
    let api = with_bodies(["plain"]).await;
    let mut deep = b"\x01kV".to_vec();
    for _ in 0..1000 {
        let length = u32::try_from(deep.len()).unwrap().to_be_bytes();
        deep = [&b"\x01kF"[..], &length[..], &deep[..]].concat();
    }
    let tables = [
        deep,
        b"\x01k?".to_vec(),
        b"\x01kS\xff\xff\xff\xff".to_vec(),
        b"\x01\xffV\x01kd\x7f\xf8\0\0\0\0\0\0\x01dD\xff\0\0\0\x01".to_vec(),
        b"\x01kV".repeat(100_000),
    ];
    for headers in &tables {
        let properties = Properties { headers: Some(headers.as_slice()), ..Properties::default() };
        api.node.enqueue("q", Message::from_parts("", "q", &properties.encode(), b""));
    }
    assert_eq!(browse(&api, "header=k&header_value=x").await, json!([[], 6, null]));
    let page = api.get("queues/%2F/q/messages").await.json;
    assert_eq!(page["items"][4]["properties"]["headers"]["k"], Value::Null);
    let omitted: Vec<_> = (1..=5).map(|index| &page["items"][index]["headers_omitted"]).collect();
    assert_eq!(omitted, [true, true, true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn browsing_needs_read_permission_and_refuses_exclusive_queues() {
    let api = with_bodies(["a"]).await;
    let admin = api.create_user("admin", "administrator", false).await;
    let paths = ["queues/%2F/q/messages", "queues/%2F/q/messages/1"];
    assert_eq!(admin.get(paths[0]).await.status, 404);
    for (read, status) in [("^other$", 401), ("^q$", 200)] {
        let permissions = json!({"configure": ".*", "write": ".*", "read": read});
        api.put("permissions/%2F/admin", permissions).await;
        for path in paths {
            assert_eq!(admin.get(path).await.status, status, "{path}");
        }
    }
    let declare = DeclareQueue {
        vhost: "/".into(),
        name: "private".into(),
        generated: false,
        durable: false,
        auto_delete: false,
        exclusive_owner: Some(ConnectionId(1)),
        arguments: FieldTable::default(),
        user: "guest".into(),
        home: LOCAL_ID,
        members: Vec::new(),
        offline_members: Vec::new(),
    };
    api.node.apply(Command::DeclareQueue(declare)).unwrap();
    assert_eq!(api.get("queues/%2F/private/messages").await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn browsing_fails_while_the_memory_pool_stays_full() {
    let api = with_bodies(["a"]).await;
    let pool = &api.node.memory().http;
    let _full = pool.charge(pool.capacity());
    assert_eq!(api.get("queues/%2F/q/messages").await.status, 503);
}

#[tokio::test]
async fn holders_of_other_users_are_visible_only_to_monitors() {
    let api = with_bodies(["a"]).await;
    api.node.add_connection(4000);
    let monitor = api.create_user("monitor", "monitoring", true).await;
    let page = monitor.get("queues/%2F/q/unacknowledged").await.json;
    let name = "127.0.0.1:4000 -> 127.0.0.1:5672";
    let expected = json!({
        "id": "1", "payload_bytes": 3, "redelivered": false, "delivery_count": 0,
        "delivered_at": 1000, "age_ms": 500,
        "holder": {
            "kind": "consumer", "consumer_tag": "ctag", "channel": 1, "connection_name": name,
            "user": "guest", "node": LOCAL_NAME,
        },
    });
    assert_eq!(page["items"][0], expected);
    assert_eq!(page["items"][1]["holder"]["connection_name"], name);

    let other = api.create_user("other", "management", true).await;
    let page = other.get("queues/%2F/q/unacknowledged").await.json;
    for (index, kind) in ["consumer", "get"].into_iter().enumerate() {
        let hidden = json!({
            "kind": kind, "consumer_tag": null, "channel": null, "connection_name": null,
            "user": null, "node": null,
        });
        assert_eq!(page["items"][index]["holder"], hidden);
    }
}
