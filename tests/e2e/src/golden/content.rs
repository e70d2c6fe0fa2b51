//! The definitions and messages in a golden archive.
//!
//! The checks run against every release. Put new content into new queues, and check those only if
//! the archive's definitions list them.

use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use crate::client::Client;
use crate::client::connect::ConnectOptions;
use crate::client::topology::DURABLE;
use crate::cluster::{Cluster, quorum_arguments};
use crate::codec::{self, Table};
use crate::content::{Delivery, Properties};
use crate::http::{Api, HttpResponse};
use crate::table;
use crate::wait::{until, until_equal};

/// Prefixes of the queue names.
const KINDS: [&str; 3] = ["classic", "quorum", "journal"];
/// Suffixes of the queues with a message in each state. The quorum queues differ in whether these
/// states are recovered from a Raft snapshot or from the log.
pub(super) const HISTORIES: [&str; 2] = ["snapshot", "log"];
/// Ten years, the longest TTL that the broker accepts.
const TTL_SECONDS: u64 = 315_360_000;
/// Prefixes of the queues with message groups.
const GROUP_MODES: [&str; 2] = ["ordered", "fair"];
/// Fifty years, so that an archived retry does not become due.
pub(super) const RETRY_DELAY_MILLIS: i64 = 50 * 365 * 86_400_000;

fn arguments(kind: &str) -> Table {
    match kind {
        "quorum" => quorum_arguments(),
        "journal" => table! { "x-max-priority" => 9, "x-journal" => "j" },
        _ => table! { "x-max-priority" => 9 },
    }
}

/// An ID such as `a-1` denotes the first message of the group `a`.
fn properties(id: &str) -> Properties {
    let mut headers = table! { "origin" => "golden" };
    if let Some((key, _)) = id.split_once('-') {
        headers.insert("key", key);
    }
    Properties {
        headers: Some(headers),
        content_type: Some("text/plain".into()),
        message_id: Some(id.into()),
        priority: Some(if id == "urgent" { 9 } else { 1 }),
        expiration: (id == "expiring").then(|| (TTL_SECONDS * 1000).to_string()),
        timestamp: Some(1_700_000_000),
        ..Properties::persistent()
    }
}

fn body(id: &str) -> String {
    id.repeat(if id == "shared" { 20_000 } else { 1 })
}

fn now_seconds() -> u64 {
    UNIX_EPOCH.elapsed().expect("the clock is past 1970").as_secs()
}

#[track_caller]
pub(super) fn assert_success(response: &HttpResponse) {
    assert!(response.status < 300, "{}", response.text());
}

pub(super) fn publish(client: &mut Client, exchange: &str, key: &str, id: &str) {
    client.open_channel(2).expect("open channel");
    client.confirm_select(2).expect("enable confirms");
    client.publish(2, exchange, key, &properties(id), body(id)).expect("publish");
    assert_eq!(client.collect_confirms(2, 1).expect("confirm").acked(), [1], "{id} to {key}");
    client.close_channel(2).expect("close channel");
}

/// Writes the content, and returns the client that holds the unacknowledged messages.
pub(super) fn write(cluster: &Cluster) -> Client {
    let api = cluster.api(0);
    assert_success(&api.call("POST", "definitions", Some(include_str!("definitions.json"))));
    // Half a segment of log triggers a metadata snapshot. Later declarations form the log's tail.
    for round in 0..20_u32 {
        let filler = json!({ "value": (round % 10).to_string().repeat(30_000) });
        assert_success(&api.put("global-parameters/filler", &filler));
    }
    assert_success(&api.delete("global-parameters/filler"));
    assert_success(&api.put("global-parameters/written_at", &json!({ "value": now_seconds() })));

    let mut client = cluster.channel(0);
    for kind in KINDS {
        let (dead, ttl) = (format!("{kind}-dead"), format!("{kind}-ttl"));
        let mut arguments = arguments(kind);
        for queue in [&dead, &ttl] {
            client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
        }
        publish(&mut client, "", &ttl, "expiring");
        arguments.insert("x-dead-letter-exchange", "");
        arguments.insert("x-dead-letter-routing-key", dead.as_str());
        for history in HISTORIES {
            let queue = format!("{kind}-{history}");
            client.declare_queue(1, &queue, DURABLE, &arguments).expect("declare");
            client.bind(1, &queue, "all", "", &table! {}).expect("bind");
            let [acked, rejected, _, requeued] =
                ["acked", "rejected", "unacked", "requeued"].map(|id| {
                    publish(&mut client, "", &queue, id);
                    client.await_get_unacked(1, &queue).tag
                });
            client.ack(1, acked, false).expect("ack");
            client.reject(1, rejected, false).expect("reject");
            client.reject(1, requeued, true).expect("requeue");
            publish(&mut client, "", &queue, "ready");
            publish(&mut client, "", &queue, "urgent");
        }
        cluster.await_depth(0, &dead, 2);
    }
    for history in HISTORIES {
        for mode in GROUP_MODES {
            write_grouped_queue(cluster, &mut client, &format!("{mode}-{history}"), mode);
        }
        for kind in KINDS {
            write_paused_queue(&api, &mut client, &format!("{kind}-paused-{history}"), kind);
        }
    }
    for prefix in ["quorum", "ordered", "fair", "quorum-paused"] {
        take_queue_snapshot(&api, &format!("{prefix}-snapshot"));
    }
    // Passes through an alternate exchange and two exchange bindings to every bound queue.
    publish(&mut client, "entry", "eu.order", "shared");
    client
}

/// Writes three groups of two messages. The message `a-1` waits for a retry in `ordered` mode, and
/// is unacknowledged in `fair` mode.
fn write_grouped_queue(cluster: &Cluster, client: &mut Client, queue: &str, mode: &str) {
    // The burst covers every delivery, so the checks do not depend on the age of the archive.
    let mut arguments = table! {
        "x-queue-type" => "quorum", "x-group-by" => "header:key", "x-group-mode" => mode,
        "x-group-concurrency" => 1, "x-group-rate" => "1/h", "x-group-burst" => 10,
    };
    // In `fair` mode, a back-off could delay the unacknowledged message when its client is lost.
    let has_back_off = mode == "ordered";
    if has_back_off {
        arguments.insert("x-delayed-retry-min", RETRY_DELAY_MILLIS);
        arguments.insert("x-delayed-retry-max", 2 * RETRY_DELAY_MILLIS);
        arguments.insert("x-delayed-retry-multiplier", 2);
    }
    client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
    publish(client, "", queue, "a-1");
    let tag = client.await_get_unacked(1, queue).tag;
    if has_back_off {
        client.reject(1, tag, true).expect("requeue");
        client.flush().expect("flush");
        await_field(cluster, queue, "messages_delayed", &json!(1));
    }
    for id in ["a-2", "b-1", "b-2", "c-1", "c-2"] {
        publish(client, "", queue, id);
    }
}

/// Writes a paused queue with delivery limits and four messages.
fn write_paused_queue(api: &Api, client: &mut Client, queue: &str, kind: &str) {
    let mut arguments = arguments(kind);
    arguments.insert("x-max-unacked", 2);
    arguments.insert("x-delivery-rate", "1/h");
    arguments.insert("x-delivery-burst", 3);
    client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
    assert_success(&api.call("PUT", &format!("queues/%2F/{queue}/pause"), None));
    for id in ["1", "2", "3", "4"] {
        publish(client, "", queue, id);
    }
}

pub(super) fn await_field(cluster: &Cluster, queue: &str, field: &str, expected: &Value) {
    until_equal(&format!("{queue} reports {field}"), expected, || {
        cluster.queue_info(0, queue)[field].clone()
    });
}

pub(super) fn take_queue_snapshot(api: &Api, queue: &str) {
    let path = format!("queues/quorum/%2F/{queue}");
    assert_success(&api.post(&format!("{path}/checkpoint"), &json!({})));
    until("every member has a snapshot", || {
        let status = api.get_json(&format!("{path}/status"));
        let members = status.as_array().expect("list of members");
        members.iter().all(|member| member["Snapshot Index"].as_u64() > Some(0))
    });
}

fn connect_as_alice(cluster: &Cluster) -> Client {
    let options = ConnectOptions::new(cluster.amqp(0)).vhost("shop").login("alice", "secret");
    let mut client = options.connect().expect("log in with the stored password");
    client.open_channel(1).expect("open channel");
    client
}

/// Adds queues and messages in the current format.
pub(super) fn extend(cluster: &Cluster) {
    let mut client = cluster.channel(0);
    for kind in KINDS {
        for history in HISTORIES {
            cluster.await_depth(0, &format!("{kind}-{history}"), 5);
        }
        let queue = format!("{kind}-new");
        client.declare_queue(1, &queue, DURABLE, &arguments(kind)).expect("declare");
        client.bind(1, &queue, "all", "", &table! {}).expect("bind");
    }
    publish(&mut client, "entry", "eu.order", "new");
    publish(&mut connect_as_alice(cluster), "amq.topic", "eu.order", "new");
}

/// Checks that every node has every object of the archived export.
pub(super) fn verify_definitions(cluster: &Cluster, export: &Value) {
    for node in cluster.reachable() {
        let actual = cluster.api(node).get_json("definitions");
        for (section, objects) in export.as_object().expect("definitions") {
            // A restore keeps the cluster ID of its target, and a link renames its exchange at every start.
            let is_stable = |object: &&Value| {
                let is_of_link = section != "queues" && object.to_string().contains("federation: ");
                object["name"] != "internal_cluster_id" && !is_of_link
            };
            for object in objects.as_array().into_iter().flatten().filter(is_stable) {
                // A restore also keeps the target's hash of the default password.
                let mut object = object.clone();
                if section == "users" && object["name"] == "guest" {
                    object.as_object_mut().expect("user").remove("password_hash");
                }
                let found = actual[section].as_array().expect("list of objects");
                let is_present = found.iter().any(|candidate| includes(candidate, &object));
                assert!(is_present, "n{node} lacks {object} in {section}: {found:?}");
            }
        }
    }
}

/// Compares two values, ignoring fields that a later release has added.
fn includes(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(fields) => fields.iter().all(|(key, value)| includes(&actual[key], value)),
        _ => actual == expected,
    }
}

/// Consumes and checks the messages of `write` and `extend`.
///
/// With `check_redelivered`, a classic queue must also remember which messages it has never delivered,
/// which requires that every shutdown was clean.
pub(super) fn verify_messages(cluster: &Cluster, check_redelivered: bool) {
    let written_at = cluster.api(0).get_json("global-parameters/written_at")["value"].as_u64();
    let may_have_expired = now_seconds() + 3600 > written_at.expect("timestamp") + TTL_SECONDS;
    for kind in KINDS {
        for history in HISTORIES {
            let queue = format!("{kind}-{history}");
            let (mut returned, fresh): (Vec<_>, Vec<_>) = drain(cluster, &queue, 6)
                .into_iter()
                .partition(|message| matches!(message_id(message), "unacked" | "requeued"));
            assert_eq!(message_ids(&fresh), ["urgent", "ready", "shared", "new"], "{queue}");
            assert_eq!((&*fresh[2].exchange, &*fresh[2].routing_key), ("entry", "eu.order"));
            // Their position depends on the queue type and on the way they were returned.
            returned.sort_by_key(Delivery::text);
            assert_eq!(message_ids(&returned), ["requeued", "unacked"], "{queue}");
            assert!(returned.iter().all(|message| message.redelivered), "{queue}");
            if kind == "quorum" || (kind == "classic" && check_redelivered) {
                assert!(fresh.iter().all(|message| !message.redelivered), "{queue}");
            }
            if kind == "quorum" {
                let count = returned[0].properties.header("x-delivery-count");
                assert_eq!(count.and_then(codec::Value::as_i64), Some(1), "{queue}");
            }
        }
        let dead = drain(cluster, &format!("{kind}-dead"), 2);
        assert_eq!(message_ids(&dead), ["rejected", "rejected"], "{kind}");
        for message in &dead {
            let reason = message.properties.header("x-first-death-reason");
            assert_eq!(reason.and_then(codec::Value::as_str), Some("rejected"), "{kind}");
        }
        assert_eq!(message_ids(&drain(cluster, &format!("{kind}-new"), 1)), ["new"], "{kind}");
        if !may_have_expired {
            let messages = drain(cluster, &format!("{kind}-ttl"), 1);
            assert_eq!(message_ids(&messages), ["expiring"], "{kind}");
        }
    }
    let mut alice = connect_as_alice(cluster);
    alice.consume(1, "orders", "c").expect("consume");
    assert_eq!(alice.await_delivery(1).expect("delivery").text(), "new");
    let error = alice.delete_queue(1, "orders").expect_err("alice may not configure queues");
    assert!(matches!(error.reply(), Some((403, _))), "{error:?}");
}

/// Checks the message groups, delivery limits and paused queues, which archives have since 0.4.0.
pub(super) fn verify_work_queues(cluster: &Cluster, export: &Value, is_restored: bool) {
    let queues = export["queues"].as_array().expect("list of queues");
    if !queues.iter().any(|queue| queue["name"] == "ordered-log") {
        return;
    }
    for history in HISTORIES {
        for mode in GROUP_MODES {
            // A restore makes a message that waits for a retry ready.
            let is_delayed = mode == "ordered" && !is_restored;
            verify_grouped_queue(cluster, &format!("{mode}-{history}"), is_delayed);
        }
        for kind in KINDS {
            verify_paused_queue(cluster, &format!("{kind}-paused-{history}"));
        }
    }
}

/// With `is_delayed`, the group `a` must still wait for the retry of its first message.
fn verify_grouped_queue(cluster: &Cluster, queue: &str, is_delayed: bool) {
    cluster.await_depth(0, queue, 6 - u32::from(is_delayed));
    await_field(cluster, queue, "messages_delayed", &json!(u32::from(is_delayed)));
    let mut client = cluster.channel(0);
    // These join the archived groups only if a key still maps to the same group.
    for id in ["a-3", "b-3", "c-3"] {
        publish(&mut client, "", queue, id);
    }
    for ids in [["a-1", "b-1", "c-1"], ["a-2", "b-2", "c-2"], ["a-3", "b-3", "c-3"]] {
        verify_deliverable(&mut client, queue, &ids[usize::from(is_delayed)..]);
    }
}

fn verify_paused_queue(cluster: &Cluster, queue: &str) {
    cluster.await_depth(0, queue, 4);
    await_field(cluster, queue, "paused", &json!(true));
    let mut client = cluster.channel(0);
    verify_deliverable(&mut client, queue, &[]);
    assert_success(&cluster.api(0).call("PUT", &format!("queues/%2F/{queue}/resume"), None));
    // `x-max-unacked` holds back the third message, and the rate holds back the fourth.
    verify_deliverable(&mut client, queue, &["1", "2"]);
    verify_deliverable(&mut client, queue, &["3"]);
}

/// Checks that the queue delivers exactly the sorted `ids`, in any order, and then acknowledges them.
pub(super) fn verify_deliverable(client: &mut Client, queue: &str, ids: &[&str]) {
    let mut messages: Vec<_> = ids.iter().map(|_| client.await_get_unacked(1, queue)).collect();
    messages.sort_by_key(Delivery::text);
    assert_eq!(message_ids(&messages), ids, "{queue}");
    assert_eq!(client.get(1, queue, false).expect("get"), None, "{queue}");
    for message in &messages {
        assert_unchanged(message, queue);
        client.ack(1, message.tag, false).expect("ack");
    }
}

/// Waits for `count` messages, empties the queue, and checks each body and its properties.
pub(super) fn drain(cluster: &Cluster, queue: &str, count: u32) -> Vec<Delivery> {
    cluster.await_depth(0, queue, count);
    let messages = cluster.channel(0).drain_queue(1, queue).expect("drain");
    for message in &messages {
        assert_unchanged(message, queue);
    }
    messages
}

fn assert_unchanged(message: &Delivery, queue: &str) {
    let id = message_id(message);
    let mut published = message.properties.clone();
    if let Some(headers) = &mut published.headers {
        headers.0.retain(|(name, _)| !name.starts_with("x-"));
    }
    assert_eq!(published, properties(id), "{queue}");
    assert_eq!(message.text(), body(id), "{queue}");
}

fn message_id(message: &Delivery) -> &str {
    message.properties.message_id.as_deref().unwrap_or_default()
}

pub(super) fn message_ids(messages: &[Delivery]) -> Vec<&str> {
    messages.iter().map(message_id).collect()
}
