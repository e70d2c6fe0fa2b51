//! Pausing a queue, and the requests that an ordered queue refuses.

use std::sync::Arc;

use admin_api::AdminApi as _;
use amq_protocol_types::AMQPValue;
use client_api::request::{Reply, Request};
use client_api::session::ClientSession as _;
use metadata::command::Command;

use super::fixture::{Fixture, queue, with_argument};
use crate::admin::AdminBackend;

async fn set_paused(fixture: &Fixture, paused: bool) {
    let backend = AdminBackend::new(Arc::clone(&fixture.running.node));
    let command = Command::SetQueuePaused { vhost: "/".into(), name: "q".into(), paused };
    backend.submit(command, "guest").await.unwrap();
    backend.wait_for_settings(fixture.queue_id("q").unwrap()).await.unwrap();
}

#[tokio::test]
async fn a_pause_survives_a_restart() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    client.publish("q", true, b"body");
    set_paused(&fixture, true).await;
    assert!(client.get("q").await.is_none());
    drop(client);
    let fixture = fixture.restart().await;
    let mut client = fixture.client().await;
    assert!(client.get("q").await.is_none());
    set_paused(&fixture, false).await;
    assert!(client.get("q").await.is_some());
}

#[tokio::test]
async fn invalid_arguments_and_no_ack_on_an_ordered_queue_are_refused() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    let mut ordered = queue("q");
    for (key, value) in [("x-queue-type", "quorum"), ("x-group-by", "routing-key")] {
        ordered.arguments.insert(key.into(), AMQPValue::LongString(value.into()));
    }
    client.declare(ordered).await;
    let get = Request::Get { channel: 1, queue: "q".into(), no_ack: true, max_bytes: u64::MAX };
    let declare = Request::QueueDeclare(with_argument(queue("other"), "x-max-unacked", 0));
    for (request, reason) in [(get, "manual acknowledgements"), (declare, "x-max-unacked")] {
        let reply = client.gateway.call(request).await;
        assert!(matches!(&reply, Reply::Refused(it) if it.text.contains(reason)), "{reply:?}");
    }
}
