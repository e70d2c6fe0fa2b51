//! The MQTT and STOMP front ends.

mod clients;
mod cluster;
mod exactly_once;
mod single_node;

use e2e::mqtt::{Client, Options, Publish, PublishAckReason, QoS, message};

/// A session expiry that no test outlasts, in seconds.
const HOUR: u32 = 3600;

async fn connect(options: &Options) -> Client {
    options.connect().await.unwrap()
}

/// Connects and subscribes with QoS 1.
async fn subscriber(options: &Options, filter: &str) -> Client {
    let mut client = connect(options).await;
    client.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
    client
}

/// Publishes with QoS 1 to a topic that has a subscriber.
async fn publish(client: &mut Client, topic: &str, payload: &str) {
    let reason = client.publish(message(topic, payload, QoS::AtLeastOnce)).await.unwrap();
    assert_eq!(reason, PublishAckReason::Success, "{topic}: {payload}");
}

/// Stores a retained message, or deletes it if the payload is empty.
async fn retain(client: &mut Client, topic: &str, payload: &str) {
    assert_accepted(client.publish(e2e::mqtt::retained(topic, payload)).await.unwrap());
}

fn is_accepted(reason: PublishAckReason) -> bool {
    matches!(reason, PublishAckReason::Success | PublishAckReason::NoMatchingSubscribers)
}

#[track_caller]
fn assert_accepted(reason: PublishAckReason) {
    assert!(is_accepted(reason), "{reason:?}");
}

fn text(message: &Publish) -> String {
    String::from_utf8_lossy(&message.payload).into_owned()
}

/// Acknowledges the next `count` messages and returns their payloads.
async fn consume(client: &mut Client, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    for _ in 0..count {
        payloads.push(text(&client.consume().await.unwrap()));
    }
    payloads
}

/// Returns all retained messages under `prefix` as `TOPIC=PAYLOAD`.
async fn retained_under(options: &Options, prefix: &str) -> Vec<String> {
    let mut client = subscriber(options, &format!("{prefix}/#")).await;
    // Live messages follow the retained ones.
    publish(&mut client, prefix, "end").await;
    let mut messages = Vec::new();
    loop {
        let message = client.consume().await.unwrap();
        if !message.retain {
            assert_eq!(text(&message), "end");
            client.disconnect().await.unwrap();
            return messages;
        }
        messages.push(format!("{}={}", message.topic, text(&message)));
    }
}
