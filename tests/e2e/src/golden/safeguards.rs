//! The content that archives have since 0.5.0: messages that were set aside, histories, parked and
//! paused groups, changed settings, federation, and the other protocols.

use std::num::NonZeroU16;

use fe2o3_amqp::types::messaging::{ApplicationProperties, Body, Message, Properties as Section};
use fe2o3_amqp::types::primitives::Value as AmqpValue;
use serde_json::{Value, json};

use super::content::{
    HISTORIES, RETRY_DELAY_MILLIS, assert_success, await_field, drain, message_ids, publish,
    take_queue_snapshot, verify_deliverable,
};
use crate::amqp10::{self, Received};
use crate::client::Client;
use crate::client::topology::DURABLE;
use crate::cluster::Cluster;
use crate::content::Properties;
use crate::http::Api;
use crate::mqtt::{self, Publish, QoS};
use crate::table;
use crate::wait::{until, until_equal, until_some};

/// Every start imports this file, which has the virtual host `deleted`.
pub(super) const DEFINITIONS_FILE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/golden/imported.json");

const KINDS: [&str; 2] = ["classic", "quorum"];

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("create a runtime").block_on(future)
}

pub(super) fn write(cluster: &Cluster) {
    let (api, mut client) = (cluster.api(0), cluster.channel(0));
    assert_success(&api.delete("vhosts/deleted"));
    for history in HISTORIES {
        for kind in KINDS {
            write_history(cluster, &mut client, &format!("{kind}-history-{history}"), kind);
        }
        write_parked_group(cluster, &mut client, &format!("parked-{history}"));
    }
    for prefix in ["classic-history", "quorum-history", "parked"] {
        take_queue_snapshot(&api, &format!("{prefix}-snapshot"));
    }
    publish(&mut client, "", "missing", "homeless");
    until_equal("the messages are set aside", &5, || api.set_aside().len());
    write_link(&api, &mut client);
    block_on(write_sections(cluster));
    block_on(write_sessions(cluster));
    client.close().expect("close");
}

/// Does nothing for the archive of an earlier release. A backup has no histories, no progress of
/// QoS 2, no record of imported files, and links that wait for an operator.
pub(super) fn verify(cluster: &Cluster, export: &Value, is_restored: bool) {
    let queues = export["queues"].as_array().expect("list of queues");
    if !queues.iter().any(|queue| queue["name"] == "parked-log") {
        return;
    }
    let (api, mut client) = (cluster.api(0), cluster.channel(0));
    let mut expected = vec!["homeless no_queue missing".to_owned()];
    for history in HISTORIES {
        for kind in KINDS {
            let queue = format!("{kind}-history-{history}");
            expected.push(format!("failed failed {queue}"));
            if !is_restored {
                verify_history(&api, &queue);
            }
        }
        verify_parked_group(cluster, &mut client, &format!("parked-{history}"), is_restored);
    }
    expected.sort();
    until_equal("the messages are still set aside", &expected, || api.set_aside());
    if !is_restored {
        assert_eq!(api.get("vhosts/deleted").status, 404, "the file was imported again");
        publish(&mut client, "published", "", "federated");
        assert_eq!(message_ids(&drain(cluster, "federated", 1)), ["federated"]);
    }
    block_on(verify_sections(cluster));
    block_on(verify_sessions(cluster, is_restored));
}

/// Fetches the next message, and sends a command for it.
fn report(client: &mut Client, queue: &str, command: &str) {
    let tag = client.await_get_unacked(1, queue).tag.cast_signed();
    let properties = Properties::with_headers(table! { "x-delivery-tag" => tag });
    client.publish(1, "amq.jobs", command, &properties, "410 Gone").expect("publish");
    client.round_trip(1).expect("send the command");
}

/// The queue remembers a job that was retried and finished, and sets another aside.
fn write_history(cluster: &Cluster, client: &mut Client, queue: &str, kind: &str) {
    let arguments = table! { "x-queue-type" => kind, "x-history-length" => 9 };
    client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
    // On fewer than three nodes, a classic queue is converted for its history.
    let status = format!("queues/quorum/%2F/{queue}/status");
    until("the queue has a Raft group", || cluster.api(0).get(&status).status == 200);
    publish(client, "", queue, "done");
    report(client, queue, "retry");
    let mut worker = cluster.channel(0);
    worker.consume(1, queue, "worker").expect("consume");
    let tag = worker.await_delivery(1).expect("delivery").tag;
    worker.ack(1, tag, false).expect("ack");
    worker.close().expect("close");
    publish(client, "", queue, "failed");
    report(client, queue, "fail");
    await_field(cluster, queue, "messages", &json!(0));
}

fn verify_history(api: &Api, queue: &str) {
    let record = until_some("the history has the job", || {
        let found = api.get("find/%2F?message_id=done").json();
        found["settled"].as_array()?.iter().find(|record| record["source"] == queue).cloned()
    });
    let fields = ["/outcome", "/last_error", "/holder/user"].map(|path| record.pointer(path));
    let fields = fields.map(|field| field.and_then(Value::as_str));
    assert_eq!(fields, ["acknowledged", "410 Gone", "guest"].map(Some), "{queue}");
}

/// The group `a` is parked, `b` is paused, and `c` is free.
fn write_parked_group(cluster: &Cluster, client: &mut Client, queue: &str) {
    let arguments = table! {
        "x-queue-type" => "quorum", "x-group-by" => "header:key", "x-delivery-limit" => 0,
    };
    client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
    let (api, path) = (cluster.api(0), format!("queues/%2F/{queue}"));
    assert_success(&api.put(&format!("{path}/groups/pause"), &json!({ "group": "b" })));
    let settings = json!({ "delivery-rate": "1000/d", "delivery-burst": 100 });
    assert_success(&api.put(&format!("{path}/settings"), &settings));
    publish(client, "", queue, "a-1");
    report(client, queue, "retry");
    await_field(cluster, queue, "messages_delayed", &json!(1));
    for id in ["a-2", "b-1", "c-1"] {
        publish(client, "", queue, id);
    }
}

fn verify_parked_group(cluster: &Cluster, client: &mut Client, queue: &str, is_restored: bool) {
    let (api, path) = (cluster.api(0), format!("queues/%2F/{queue}"));
    let settings = api.get(&format!("{path}/settings")).text();
    assert!(settings.contains("1000/d"), "{queue}: {settings}");
    await_field(cluster, queue, "messages_delayed", &json!(1));
    verify_deliverable(client, queue, &["c-1"]);
    assert_success(&api.put(&format!("{path}/groups/resume"), &json!({ "group": "b" })));
    verify_deliverable(client, queue, &["b-1"]);
    assert_success(&api.post(&format!("{path}/parked/retry"), &json!({ "group": "a" })));
    let job = client.await_get_unacked(1, queue);
    assert_eq!(job.text(), "a-1", "{queue}");
    let error = job.properties.header("x-last-error").and_then(crate::codec::Value::as_str);
    assert!(error == Some("410 Gone") || is_restored, "{queue}: {error:?}");
    client.ack(1, job.tag, false).expect("ack");
    verify_deliverable(client, queue, &["a-2"]);
}

/// The exchange `followed` gets the messages of `published`, through a link within the cluster.
fn write_link(api: &Api, client: &mut Client) {
    for exchange in ["published", "followed"] {
        let path = format!("exchanges/%2F/{exchange}");
        assert_success(&api.put(&path, &json!({ "type": "fanout", "durable": true })));
    }
    client.declare_queue(1, "federated", DURABLE, &table! {}).expect("declare");
    client.bind(1, "federated", "followed", "", &table! {}).expect("bind");
    let upstream = json!({ "value": { "uri": "amqp://", "exchange": "published" } });
    assert_success(&api.put("parameters/federation-upstream/%2F/main", &upstream));
    let policy =
        json!({ "pattern": "^followed$", "definition": { "federation-upstream": "main" } });
    assert_success(&api.put("policies/%2F/follow", &policy));
    until("the link runs", || api.get_json("federation-links")[0]["status"] == "running");
}

/// A message of AMQP 1.0 with values that AMQP 0.9.1 cannot represent.
fn with_sections() -> Message<Body<AmqpValue>> {
    Message {
        properties: Some(Section::builder().message_id(7_u64).subject("subject").build()),
        application_properties: Some(ApplicationProperties::builder().insert("n", 1_u8).build()),
        ..amqp10::text("now")
    }
}

async fn write_sections(cluster: &Cluster) {
    let mut client = amqp10::Client::connect(cluster.amqp(0)).await;
    for message in [with_sections(), amqp10::scheduled("later", RETRY_DELAY_MILLIS)] {
        assert!(client.send("/queue/sections", message).await.is_accepted());
    }
}

async fn verify_sections(cluster: &Cluster) {
    let mut client = amqp10::Client::connect(cluster.amqp(0)).await;
    let mut receiver = client.receiver("/queues/sections", 2).await;
    let delivery: Received = receiver.recv().await.expect("receive");
    let bare = Message { header: None, message_annotations: None, ..delivery.into_message() };
    assert_eq!(bare, with_sections());
    let all = json!({ "all": true });
    assert_success(&cluster.api(0).post("exchanges/%2F/amq.scheduled/deliver-now", &all));
    assert_eq!(amqp10::take(&mut receiver, 1).await, ["later"]);
}

async fn connect(cluster: &Cluster, client_id: &str) -> mqtt::Client {
    let options = mqtt::Options::new(cluster.listener(0, "mqtt"), client_id).session(u32::MAX);
    options.connect().await.expect("connect")
}

fn payment(payload: &str, dup: bool) -> Publish {
    let packet_id = Some(NonZeroU16::MAX);
    Publish { dup, packet_id, ..mqtt::message("pay", payload, QoS::ExactlyOnce) }
}

/// The session `billing` is offline, and has a message that `till` has not released.
async fn write_sessions(cluster: &Cluster) {
    let mut billing = connect(cluster, "billing").await;
    billing.subscribe("pay", QoS::ExactlyOnce).await.expect("subscribe");
    billing.disconnect().await.expect("disconnect");
    let mut till = connect(cluster, "till").await;
    till.publish(mqtt::retained("price", "25")).await.expect("publish");
    till.send_publish(payment("once", false)).await.expect("publish");
    till.await_ack(NonZeroU16::MAX).await.expect("receive PUBREC");
    till.disconnect().await.expect("disconnect");
}

async fn verify_sessions(cluster: &Cluster, is_restored: bool) {
    let mut till = connect(cluster, "till").await;
    if !is_restored {
        till.publish(payment("once", true)).await.expect("repeat the publish");
    }
    till.publish(payment("end", false)).await.expect("publish");
    let mut billing = connect(cluster, "billing").await;
    assert!(billing.session_present);
    for expected in ["once", "end"] {
        assert_eq!(billing.consume().await.expect("receive").payload, expected);
    }
    billing.subscribe("price", QoS::AtLeastOnce).await.expect("subscribe");
    assert_eq!(billing.consume().await.expect("receive").payload, "25");
}
