//! `max-storage-bytes`.

use std::sync::Arc;

use admin_api::AdminApi;
use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::{Consume, Flow, Outcome, Publish, Reply, Request};
use client_api::session::ClientSession;
use message::properties::Properties;
use metadata::command::Command;
use metadata::objects::limit::VhostLimit;
use model::message::Message;

use super::fixture::{Fixture, queue, until};
use crate::admin::AdminBackend;

async fn start_with_limit(value: i64) -> Fixture {
    let fixture = Fixture::start().await;
    let command =
        Command::PutVhostLimit { vhost: "/".into(), limit: VhostLimit::MaxStorageBytes, value };
    AdminBackend::new(Arc::clone(&fixture.running.node)).submit(command, "test").await.unwrap();
    fixture
}

/// A persistent message to the queue `q`.
fn publish(header: &str, value: AMQPValue, body: &[u8]) -> Publish {
    let mut table = FieldTable::default();
    table.insert(header.into(), value);
    let headers = message::table::encode(&table);
    let properties = Properties {
        delivery_mode: Some(2),
        headers: Some(&headers[4..]),
        ..Properties::default()
    };
    let message = Message::from_parts("", "q", &properties.encode(), body);
    Publish { channel: 1, confirm: None, mandatory: false, message, options: None }
}

#[tokio::test]
async fn headers_count_until_their_message_is_acknowledged() {
    for kind in ["classic", "quorum"] {
        let fixture = start_with_limit(50_000).await;
        let (mut client, mut declare) = (fixture.client().await, queue("q"));
        declare.arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        client.declare(declare).await;
        let header = AMQPValue::LongString("x".repeat(60_000).into());
        client.try_publish(publish("large", header, b"")).unwrap();
        let delivery = client.get("q").await.expect("the message is stored");
        let node = &fixture.running.node;
        // The headers in a Raft log count once the log is compacted, as it is during a disk alarm.
        if kind == "quorum" {
            node.resource_alarms.on_named_journal_full(true);
        }
        let is_full = |vhost| node.resource_alarms.holds().of_connection(Some(vhost)).is_some();
        assert!(until(async || is_full("/")).await, "{kind}");
        assert!(!is_full("other"));
        client.settle(&delivery, Outcome::Accept);
        assert!(until(async || !is_full("/")).await, "{kind}");
    }
}

#[tokio::test]
async fn a_fan_out_that_exceeds_the_limit_is_refused() {
    let fixture = start_with_limit(1 << 20).await;
    let mut client = fixture.client().await;
    for name in ["q", "a", "b"] {
        client.declare(queue(name)).await;
    }
    for (others, is_accepted) in [(&["a", "b"][..], false), (&["a"], true)] {
        let keys: Vec<_> = others.iter().map(|key| AMQPValue::LongString((*key).into())).collect();
        let publish = publish("CC", AMQPValue::FieldArray(keys.into()), &vec![0; 5 << 20]);
        assert_eq!(client.try_publish(publish).is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn the_shares_of_a_virtual_host_end_with_its_limit() {
    let fixture = start_with_limit(1 << 20).await;
    let node = &fixture.running.node;
    let (account, capacity) = (node.memory.account("/"), node.memory.incoming.capacity());
    assert!(until(async || account.incoming.capacity() == capacity / 4).await);
    let command = Command::DeleteVhostLimit { vhost: "/".into(), limit: None };
    AdminBackend::new(Arc::clone(node)).submit(command, "test").await.unwrap();
    assert!(until(async || account.incoming.capacity() == capacity).await);
}

#[tokio::test]
async fn a_connection_gets_a_few_consumers_although_others_have_filled_the_pool() {
    let fixture = Fixture::start().await;
    let account = fixture.running.node.memory.account("/");
    let _leaked = account.consumers.charge(account.consumers.capacity());
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    for number in 1..=17 {
        let consume = Consume {
            channel: 1,
            queue: "q".into(),
            tag: format!("t{number}"),
            no_ack: false,
            exclusive: false,
            arguments: FieldTable::default(),
            flow: Flow::Prefetch(1),
        };
        let reply = client.gateway.call(Request::Consume(consume)).await;
        assert_eq!(matches!(reply, Reply::Refused(_)), number == 17, "{reply:?}");
    }
}
