//! Reads of retained MQTT messages.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gateway::mqtt::retained::RetainedReader as _;
use model::mqtt::TopicCursor;

use super::fixture::{Fixture, queue};
use crate::admin::retained::LeaderReader;

#[tokio::test]
async fn read_times_out_while_its_virtual_host_has_no_memory() {
    let fixture = Fixture::start().await;
    // Any local queue can stand in for the store, because the read never reaches it.
    fixture.client().await.declare(queue("q")).await;
    let (node, store) = (&fixture.running.node, fixture.queue_id("q").unwrap());
    let share = node.memory.reads.share("/");
    let _reservation = share.charge(share.capacity());
    let reader = LeaderReader(Arc::new(OnceLock::from(Arc::downgrade(node))));
    // A continued read skips the read barrier, whose timeout could expire early in paused time.
    let cursor = TopicCursor { filter: "#".into(), after: "a".into() };

    tokio::time::pause();
    let read = tokio::time::timeout(Duration::from_mins(1), reader.read(store, cursor, 1));
    let refusal = read.await.expect("the read stops waiting").unwrap_err();
    assert!(refusal.text.contains("is not serving"), "{refusal}");
}
