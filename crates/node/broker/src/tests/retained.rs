//! Reads of retained MQTT messages.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client_api::request::{Publish, PublishOptions, Reply};
use client_api::session::ClientSession as _;
use gateway::mqtt::retained::RetainedReader as _;
use model::message::Message;
use model::mqtt::{RETAINED_QUEUE, TopicCursor};

use super::fixture::{Fixture, queue};
use crate::admin::retained::LeaderReader;

#[tokio::test]
async fn read_times_out_while_its_virtual_host_has_no_memory() {
    let fixture = Fixture::start().await;
    // Any local queue can stand in for the store, because the read never reaches it.
    fixture.client().await.declare(queue("q")).await;
    let (node, store) = (&fixture.running.node, fixture.queue_id("q").unwrap());
    let account = node.memory.account("/");
    let _reservation = account.reads.charge(account.reads.capacity());
    let reader = LeaderReader(Arc::new(OnceLock::from(Arc::downgrade(node))));
    // A continued read skips the read barrier, whose timeout could expire early in paused time.
    let cursor = TopicCursor { filter: "#".into(), after: "a".into() };

    tokio::time::pause();
    let read = tokio::time::timeout(Duration::from_mins(1), reader.read(store, cursor, 1));
    let refusal = read.await.expect("the read stops waiting").unwrap_err();
    assert!(refusal.text.contains("is not serving"), "{refusal}");
}

#[tokio::test]
async fn read_returns_no_more_than_its_limit() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    for (key, bytes) in [("a", 10), ("b", 5000)] {
        let message = Message::from_parts("amq.topic", key, &[0, 0], &vec![0; bytes]);
        let options = Some(Box::new(PublishOptions { retain: true, ..PublishOptions::default() }));
        let publish = Publish { channel: 1, confirm: None, mandatory: false, message, options };
        client.gateway.authorize_and_publish(publish).await.unwrap();
        client.gateway.end_of_batch();
    }
    let reader = LeaderReader(Arc::new(OnceLock::from(Arc::downgrade(&fixture.running.node))));
    let store = fixture.queue_id(RETAINED_QUEUE).unwrap();

    let start = TopicCursor { filter: "#".into(), after: String::new() };
    let first = reader.read(store, start, 1000).await.unwrap();
    let Reply::Retained { messages, next: Some(next) } = first else { panic!("{first:?}") };
    assert_eq!(messages.len(), 1);
    let second = reader.read(store, next.clone(), 1000).await.unwrap();
    let Reply::TooLarge(bytes) = second else { panic!("{second:?}") };
    let third = reader.read(store, next, bytes).await.unwrap();
    let Reply::Retained { messages, next: None } = third else { panic!("{third:?}") };
    assert_eq!(messages[0].routing_key(), "b");
}
