//! The listing of recent discards.

use std::sync::Arc;

use message::properties::Properties;
use model::discards::{DiscardReason, DiscardSeries, DiscardedMessage, Publisher, Source};
use model::id::NodeId;
use model::message::Message;
use model::time::Timestamp;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::support::{TestApi, test_api};

/// A series in `/` that lists all its messages, which are given by time and routing key.
fn series(source: Source<&str>, reason: DiscardReason, listed: &[(u64, &str)]) -> DiscardSeries {
    let properties = Properties { message_id: Some(b"m1"), ..Properties::default() }.encode();
    let first_at = Timestamp(listed[0].0);
    let mut series = DiscardSeries::new("/".into(), source.map(Arc::from), reason, first_at);
    for &(at, key) in listed {
        let (at, message) = (Timestamp(at), Message::from_parts("x", key, &properties, b""));
        series.messages.push_back(DiscardedMessage { at, body_bytes: 5, publisher: None, message });
        series.count += 1;
        series.last_at = at;
    }
    series
}

fn expired(queue: &str, listed: &[(u64, &str)]) -> DiscardSeries {
    series(Source::Queue(queue), DiscardReason::Expired, listed)
}

fn unroutable(exchange: &str, listed: &[(u64, &str)]) -> DiscardSeries {
    series(Source::Exchange(exchange), DiscardReason::Unroutable, listed)
}

fn pluck(items: &Value, field: &str) -> Value {
    items.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// For each series at `path`: its source, its count and the routing keys of its messages.
async fn summary(api: &TestApi, path: &str) -> Value {
    let response = api.get(path).await;
    assert_eq!(response.status, 200, "{}", response.text);
    let all = response.json["series"].as_array().unwrap().iter();
    all.map(|it| json!([it["source"], it["count"], pluck(&it["messages"], "routing_key")]))
        .collect()
}

#[test]
fn console_and_manual_explain_every_reason() {
    let console = include_str!("../../console/src/parts/discards.tsx");
    let manual = include_str!("../../../../../docs/dead-lettering.md");
    for label in DiscardReason::ALL.map(DiscardReason::label) {
        assert!(console.contains(&format!(" {label}: [")), "the console lacks {label}");
        assert!(manual.contains(&format!("`{label}`")), "the manual lacks {label}");
    }
}

#[tokio::test]
async fn series_of_several_nodes_are_merged_and_missing_nodes_are_named() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    api.node.register_node(NodeId(2), "leveret@down");
    api.node.add_discards(DiscardSeries { count: 100, ..expired("q", &[(10, "a"), (30, "c")]) });
    api.node.add_discards(expired("q", &[(20, "b")]));

    let message = |time: u64, key: &str| {
        json!({
            "time": time, "exchange": "x", "routing_key": key, "message_id": "m1",
            "correlation_id": null, "payload_bytes": 5, "user": null, "connection": null,
            "app_id": null,
        })
    };
    let expected = json!({
        "omitted": 0, "unreachable_nodes": ["leveret@down"],
        "series": [{
            "vhost": "/", "source_type": "queue", "source": "q", "reason": "expired",
            "count": 101, "listed": 3, "first_at": 10, "last_at": 30,
            "messages": [message(30, "c"), message(20, "b")],
        }],
    });
    assert_eq!(api.get("discards/%2F?count=2").await.json, expected);
}

#[tokio::test]
async fn filters_select_a_source_and_a_reason() {
    let api = test_api();
    api.node.add_discards(expired("same", &[(1, "a")]));
    api.node.add_discards(series(Source::Queue("same"), DiscardReason::Deleted, &[(2, "b")]));
    api.node.add_discards(unroutable("same", &[(3, "c")]));
    api.node.add_discards(unroutable("", &[(4, "d")]));
    for (query, expected) in [
        ("queue=same", json!([["same", 1, ["b"]], ["same", 1, ["a"]]])),
        ("queue=same&reason=deleted", json!([["same", 1, ["b"]]])),
        ("exchange=same", json!([["same", 1, ["c"]]])),
        ("exchange=amq.default", json!([["", 1, ["d"]]])),
        ("reason=unroutable&count=0", json!([["", 1, []], ["same", 1, []]])),
        ("queue=absent", json!([])),
    ] {
        assert_eq!(summary(&api, &format!("discards/%2F?{query}")).await, expected, "{query}");
    }
    for query in ["queue=a&exchange=b", "reason=lost", "count=-1"] {
        assert_eq!(api.get(&format!("discards/%2F?{query}")).await.status, 400, "{query}");
    }
}

#[tokio::test]
async fn oldest_series_are_omitted_and_counted() {
    let api = test_api();
    for at in 1..=203 {
        api.node.add_discards(expired(&format!("q{at}"), &[(at, "a")]));
    }
    let listed = api.get("discards/%2F").await.json;
    assert_eq!(listed["omitted"], 3);
    assert_eq!(listed["series"][199]["source"], "q4");
}

#[tokio::test]
async fn messages_need_read_and_topic_permissions_but_counts_do_not() {
    let api = test_api();
    let user = api.create_user("app", "management", false).await;
    let permissions = json!({"configure": ".*", "write": ".*", "read": "^(own|amq.topic|gone)$"});
    api.put("permissions/%2F/app", permissions).await;
    api.put("exchanges/%2F/gone", json!({"type": "topic"})).await;
    for exchange in ["amq.topic", "gone"] {
        let topic = json!({"exchange": exchange, "write": ".*", "read": "^public"});
        assert!(api.put("topic-permissions/%2F/app", topic).await.status < 300);
    }
    api.delete("exchanges/%2F/gone").await;
    api.node.add_discards(expired("own", &[(9, "a")]));
    api.node.add_discards(expired("foreign", &[(8, "b")]));
    let purged = series(Source::Queue("own"), DiscardReason::Purged, &[(2, "exclusive")]);
    api.node.add_discards(DiscardSeries { is_private: true, ..purged });
    api.node.add_discards(unroutable("amq.direct", &[(7, "c")]));
    api.node.add_discards(unroutable("amq.topic", &[(5, "public"), (6, "secret")]));
    api.node.add_discards(unroutable("gone", &[(3, "public"), (4, "secret")]));

    let expected = json!([
        ["own", 1, ["a"]],
        ["foreign", 1, []],
        ["amq.direct", 1, []],
        ["amq.topic", 2, ["public"]],
        ["gone", 2, ["public"]],
        ["own", 1, []],
    ]);
    assert_eq!(summary(&user, "discards/%2F").await, expected);
    api.delete("permissions/%2F/app").await;
    assert_eq!(user.get("discards/%2F").await.status, 404);
}

#[tokio::test]
async fn listing_of_all_virtual_hosts_has_the_counts_of_the_visible_ones() {
    let api = test_api();
    api.put("vhosts/other", json!({})).await;
    api.node.add_discards(expired("here", &[(3, "a")]));
    for (vhost, at) in [("other", 2), ("deleted", 1)] {
        api.node.add_discards(DiscardSeries { vhost: vhost.into(), ..expired("q", &[(at, "b")]) });
    }
    let monitor = api.create_user("monitor", "monitoring", true).await;
    assert_eq!(summary(&monitor, "discards").await, json!([["here", 1, []]]));
    assert_eq!(monitor.get("discards/other").await.status, 404);
    assert_eq!(summary(&api, "discards/other").await, json!([["q", 1, ["b"]]]));

    // An administrator without a permission entry sees only the counts.
    assert_eq!(api.delete("permissions/other/guest").await.status, 204);
    assert_eq!(summary(&api, "discards/other").await, json!([["q", 1, []]]));
    assert_eq!(pluck(&api.get("discards").await.json["series"], "vhost"), json!(["/", "other"]));
}

#[tokio::test]
async fn publisher_is_visible_to_itself_and_to_monitoring_users() {
    let api = test_api();
    let mut discards = unroutable("amq.direct", &[(1, "a"), (2, "b"), (3, "c")]);
    // The last publisher is an external user who only has the same name as the first.
    let publishers = [("app", None), ("other", None), ("app", Some("http"))];
    for (message, (user, backend)) in discards.messages.iter_mut().zip(publishers) {
        message.publisher = Some(Publisher {
            user: user.to_owned(),
            user_backend: backend.map(str::to_owned),
            connection: format!("of {user}"),
        });
    }
    api.node.add_discards(discards);
    for (name, tag, users, connections) in [
        ("app", "management", json!([null, null, "app"]), json!([null, null, "of app"])),
        (
            "m",
            "monitoring",
            json!(["app", "other", "app"]),
            json!(["of app", "of other", "of app"]),
        ),
    ] {
        let listed = api.create_user(name, tag, true).await.get("discards/%2F").await.json;
        let messages = &listed["series"][0]["messages"];
        assert_eq!((pluck(messages, "user"), pluck(messages, "connection")), (users, connections));
    }
}
