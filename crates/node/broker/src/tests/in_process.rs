//! Connections of clients inside the node.

use std::sync::Arc;

use admin_api::AdminApi;
use admin_api::browse::{BrowsedMessage, MessageState};
use amq_protocol_types::AMQPValue;
use auth::Principal;
use client_api::request::{Event, Publish, QueueDeclare};
use client_api::session::ClientSession;
use gateway::in_process::{LocalConnection, LocalLogin};
use message::properties::Properties;
use model::flow::FlowReason;
use model::id::Seq;
use model::message::Message;

use super::fixture::{Fixture, queue};
use crate::admin::AdminBackend;

async fn connect_as_guest(fixture: &Fixture) -> LocalConnection {
    let cx = Arc::clone(&fixture.running.node.gateway);
    let guest = Principal::internal(cx.router.state().user("guest").unwrap());
    LocalConnection::open(cx, "test".into(), LocalLogin::Trusted(guest), "/").await.unwrap()
}

fn transient_from_alice(number: u64) -> Publish {
    let properties = Properties {
        user_id: Some(b"alice".as_slice()),
        delivery_mode: Some(1),
        ..Properties::default()
    };
    let message = Message::from_parts("orders", "new", &properties.encode(), b"x");
    Publish { channel: 1, confirm: Some(number), mandatory: true, message, options: None }
}

#[tokio::test]
async fn publish_to_queue_stores_the_message_durably_and_unchanged_or_returns_it() {
    let fixture = Fixture::start().await;
    let mut connection = connect_as_guest(&fixture).await;
    let refused = connection.gateway.publish_to_queue("q", transient_from_alice(1)).await;
    assert_eq!(refused.unwrap_err().code, 406);

    connection.trust_user_id();
    connection.gateway.publish_to_queue("q", transient_from_alice(2)).await.unwrap();
    connection.gateway.end_of_batch();
    let events = connection.wait(false).await;
    assert!(
        matches!(events[..], [Event::Returned { .. }, Event::ConfirmedUnrouted { number: 2, .. }]),
        "{events:?}"
    );

    fixture.client().await.declare(QueueDeclare { durable: true, ..queue("q") }).await;
    connection.gateway.publish_to_queue("q", transient_from_alice(3)).await.unwrap();
    connection.gateway.end_of_batch();
    let events = connection.wait(false).await;
    assert!(matches!(events[..], [Event::Confirmed { number: 3, .. }]), "{events:?}");

    drop(connection);
    let fixture = fixture.restart().await;
    let stored = fixture.client().await.get("q").await.expect("the message is durable").message;
    let sent = transient_from_alice(3).message;
    assert_eq!(
        (stored.route(), stored.encoded_properties()),
        (sent.route(), sent.encoded_properties())
    );
}

#[tokio::test]
async fn dropping_an_in_process_connection_deletes_its_exclusive_queues() {
    let fixture = Fixture::start().await;
    let mut connection = connect_as_guest(&fixture).await;
    connection.declare(QueueDeclare { exclusive: true, ..queue("own") }).await.unwrap();
    assert!(fixture.queue_id("own").is_some());
    drop(connection);
    // The commands of a node are applied in order.
    fixture.client().await.declare(queue("later")).await;
    assert_eq!(fixture.queue_id("own"), None);
}

#[tokio::test]
async fn restore_is_refused_during_an_alarm() {
    let fixture = Fixture::start().await;
    fixture.client().await.declare(queue("q")).await;
    let (node, id) = (&fixture.running.node, fixture.queue_id("q").unwrap());
    let message = BrowsedMessage {
        seq: Seq(1),
        state: MessageState::Ready,
        delivered: false,
        durable: true,
        delivery_count: 0,
        ttl: None,
        arrived_at: None,
        body_bytes: 1,
        message: transient_from_alice(1).message,
    };
    let backend = AdminBackend::new(Arc::clone(node));
    for (has_alarm, ready) in [(true, 0), (false, 1)] {
        node.resource_alarms.on_named_journal_full(has_alarm);
        let result = backend.restore_messages(id, vec![message.clone()]).await;
        assert_eq!((result.is_err(), fixture.view("q").await.ready), (has_alarm, ready));
    }
}

#[tokio::test]
async fn each_wait_is_counted_once_and_each_nack_with_its_queue() {
    let fixture = Fixture::start().await;
    let mut full = queue("q");
    full.arguments.insert("x-max-length".into(), AMQPValue::LongInt(0));
    full.arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    fixture.client().await.declare(full).await;
    let mut connection = connect_as_guest(&fixture).await;
    connection.trust_user_id();
    connection.gateway.publish_to_queue("q", transient_from_alice(1)).await.unwrap();
    connection.gateway.end_of_batch();
    let events = connection.wait(false).await;
    let cause = FlowReason::QueueFull.of_queue(&"q".into());
    assert_eq!(events[0].confirm(), Some((1, Some(&cause))));

    let alarm = Some(FlowReason::DiskAlarm);
    for reason in [alarm, alarm, None, alarm] {
        connection.gateway.set_wait(reason.map(Into::into));
    }
    let node = &fixture.running.node;
    let [waits, nacks] = node.totals.discards.get().held;
    assert_eq!([waits[FlowReason::DiskAlarm as usize], nacks[cause.reason as usize]], [2, 1]);
    let record = node.gateway.connections.all().pop().unwrap();
    assert_eq!(*record.wait.lock(), alarm.map(Into::into));
    assert_eq!(*record.last_nack.lock(), Some(cause));
}
