//! QoS 2 while nodes are killed.

use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::mqtt::{Client, Options, Packet, Publish, QoS, ack, ack2, message};
use e2e::wait::DEFAULT_TIMEOUT;
use serde_json::json;

use super::{HOUR, assert_accepted, connect, consume};

fn on(cluster: &Cluster, node: usize, client_id: &str) -> Options {
    Options::new(cluster.listener(node, "mqtt"), client_id).session(HOUR)
}

async fn resume(options: &Options) -> Client {
    let started = Instant::now();
    loop {
        match options.connect().await {
            Ok(client) => return client,
            Err(error) => assert!(started.elapsed() < DEFAULT_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn payment(payload: &str, id: NonZeroU16, dup: bool) -> Publish {
    Publish { dup, packet_id: Some(id), ..message("pay", payload, QoS::ExactlyOnce) }
}

/// Node 0 has the clients and their queues. Node 2 has a queue that delays the confirm.
async fn a_crash_repeats_no_message(builder: ClusterBuilder) {
    let mut cluster = builder.listeners(&["mqtt"]).start();
    let (first, second) = (NonZeroU16::MIN, NonZeroU16::MAX);
    let mut billing = connect(&on(&cluster, 0, "billing")).await;
    billing.subscribe("pay", QoS::ExactlyOnce).await.unwrap();
    let mut till = connect(&on(&cluster, 0, "till")).await;
    till.send_publish(payment("confirmed", first, false)).await.unwrap();
    assert_accepted(till.await_ack(first).await.unwrap());
    assert_eq!(consume(&mut billing, 1).await, ["confirmed"]);

    let api = cluster.api(2);
    let one_copy =
        json!({"pattern": "^slow", "definition": {"ha-mode": "exactly", "ha-params": 1}});
    assert_eq!(api.put("policies/%2F/one-copy", &one_copy).status, 201);
    assert_eq!(api.put("queues/%2F/slow", &json!({"durable": true})).status, 201);
    let binding = json!({"routing_key": "pay"});
    assert_eq!(api.post("bindings/%2F/e/amq.topic/q/slow", &binding).status, 201);
    cluster.kill(2);
    till.send_publish(payment("unconfirmed", second, false)).await.unwrap();
    let id = billing.next_message().await.unwrap().packet_id.unwrap();
    billing.send(Packet::PublishReceived(ack(id))).await.unwrap();
    assert_eq!(billing.receive().await.unwrap(), Packet::PublishRelease(ack2(id)));
    cluster.kill(0);
    cluster.start(0);
    cluster.start(2);

    let mut billing = resume(&on(&cluster, 1, "billing")).await;
    assert_eq!(billing.receive().await.unwrap(), Packet::PublishRelease(ack2(id)));
    billing.send(Packet::PublishComplete(ack2(id))).await.unwrap();
    let mut till = resume(&on(&cluster, 1, "till")).await;
    for (payload, id) in [("confirmed", first), ("unconfirmed", second)] {
        assert_accepted(till.publish(payment(payload, id, true)).await.unwrap());
    }
    assert_accepted(till.publish(payment("end", first, false)).await.unwrap());
    assert_eq!(consume(&mut billing, 1).await, ["end"]);
}

#[tokio::test]
async fn a_crash_repeats_no_message_of_a_session_with_one_copy() {
    a_crash_repeats_no_message(ClusterBuilder::new().single_copy()).await;
}

#[tokio::test]
async fn a_crash_repeats_no_message_of_a_replicated_session() {
    a_crash_repeats_no_message(ClusterBuilder::new()).await;
}

#[tokio::test]
async fn a_crash_repeats_no_message_of_a_session_in_a_quorum_queue() {
    let builder = ClusterBuilder::new().set("mqtt.durable_queue_type", "quorum");
    a_crash_repeats_no_message(builder).await;
}
