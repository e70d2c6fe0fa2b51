//! Connections under the memory budget, on a paused clock.

use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, tx};
use amqp::config::SessionConfig;
use client_api::request::{CreditRequest, Error, Event};
use connection_driver::protocol::Limits;
use model::flow::FlowReason;
use model::id::{ConsumerId, QueueId, Seq};
use runtime::memory::{MemoryBudget, Pool};
use tokio::io::DuplexStream;
use tokio::time::timeout;

use crate::client::Client;
use crate::driver::{ServerHandle, start_with};
use crate::protocols::MIB;

pub(crate) fn budget() -> MemoryBudget {
    let (incoming, deliveries) = (Pool::new(2 << 20), Pool::new(2 << 20));
    MemoryBudget { incoming, deliveries, overflow: Pool::new(2 << 20), ..MemoryBudget::default() }
}

async fn connect(memory: &MemoryBudget) -> (Client<DuplexStream>, ServerHandle) {
    connect_to(memory, "/").await
}

async fn connect_to(memory: &MemoryBudget, vhost: &str) -> (Client<DuplexStream>, ServerHandle) {
    let config = SessionConfig {
        limits: Limits { message_size: 1 << 20, ..Limits::default() },
        ..SessionConfig::default()
    };
    let (stream, server) = start_with(4096, config, memory.clone());
    (Client::open_vhost(stream, "PLAIN", vhost).await, server)
}

pub(crate) async fn request_credit(server: &ServerHandle, last: u64) {
    let (consumer, queue) = (ConsumerId(1), QueueId(1));
    let request = CreditRequest { channel: 1, consumer, queue, last: Seq(last), bytes: 1 << 20 };
    server.mailbox.post_one(Event::CreditRequest(request));
    server.mailbox.request_status().await.unwrap();
}

async fn close_code(client: &mut Client<DuplexStream>) -> u16 {
    loop {
        match client.next_method().await {
            AMQPClass::Connection(connection::AMQPMethod::Close(close)) => return close.reply_code,
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => return close.reply_code,
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_gets_no_more_credit_until_it_reads() {
    let (mut client, server) = connect(&budget()).await;
    client.consume().await;
    request_credit(&server, 1).await;
    request_credit(&server, 2).await;
    let both =
        server.shared.wait_until(|log| log.iter().filter(|line| *line == "credit").count() == 2);
    assert!(timeout(Duration::from_secs(8), both).await.is_err());
    for _ in 0..2 {
        assert!(matches!(
            client.next_method().await,
            AMQPClass::Basic(basic::AMQPMethod::Deliver(_))
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_consumers_are_closed_so_that_a_get_is_served() {
    // One stalled consumer fills the overflow pool.
    let memory = MemoryBudget { overflow: Pool::new(512 << 10), ..budget() };
    let mut stalled = Vec::new();
    for _ in 0..30 {
        let (mut client, server) = connect(&memory).await;
        client.consume().await;
        request_credit(&server, 1).await;
        stalled.push(client);
    }
    assert!(memory.deliveries.used() < 3 << 20);
    let (mut client, _server) = connect(&memory).await;
    let get = basic::AMQPMethod::Get(basic::Get { queue: "large".into(), no_ack: true });
    let reply = timeout(Duration::from_secs(6), client.call(AMQPClass::Basic(get))).await;
    assert!(matches!(reply, Ok(AMQPClass::Basic(basic::AMQPMethod::GetOk(_)))));
    assert_eq!(close_code(&mut stalled[0]).await, 506);
}

#[tokio::test(start_paused = true)]
async fn stalled_consumers_of_a_limited_vhost_do_not_delay_another() {
    let memory = budget();
    memory.set_limited_vhosts(&["hostile".into()].into());
    let mut stalled = Vec::new();
    for _ in 0..30 {
        let (mut client, server) = connect_to(&memory, "hostile").await;
        client.consume().await;
        request_credit(&server, 1).await;
        stalled.push(client);
    }
    let (mut client, server) = connect(&memory).await;
    client.consume().await;
    for last in 1..=20 {
        request_credit(&server, last).await;
        let delivery = timeout(Duration::from_millis(1), client.next_method()).await;
        assert!(matches!(delivery, Ok(AMQPClass::Basic(basic::AMQPMethod::Deliver(_)))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_for_a_marked_queue_does_not_keep_a_full_pool() {
    for (reason, is_full, is_closed) in [
        (FlowReason::DiskShortage, true, true),
        (FlowReason::DiskShortage, false, false),
        (FlowReason::NoMajority, true, false),
    ] {
        let memory = budget();
        let (mut client, server) = connect(&memory).await;
        let end = tokio::time::Instant::now() + Duration::from_hours(1);
        *server.shared.outage_ends_at.lock().unwrap() = Some(end);
        *server.shared.hold_reason.lock().unwrap() = Some(reason);
        client.publish(MIB).await;
        let _others = memory.incoming.charge(if is_full { 2 << 20 } else { 0 });
        let code = timeout(Duration::from_secs(8), close_code(&mut client)).await;
        assert_eq!(code.ok(), is_closed.then_some(506), "{reason:?}, {is_full}");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_output_that_needs_no_credit_closes_the_connection() {
    let memory = budget();
    let (mut client, _server) = connect(&memory).await;
    client.consume().await;
    for _ in 0..8 {
        client.publish(MIB).await;
    }
    assert!(memory.deliveries.used() < 1 << 20);
    assert_eq!(close_code(&mut client).await, 506);
}

#[tokio::test(start_paused = true)]
async fn the_charge_for_unacknowledged_deliveries_is_reported() {
    let memory = budget();
    let (mut client, server) = connect(&memory).await;
    client.consume().await;
    for _ in 0..600 {
        client.publish(1).await;
        client.next_method().await;
    }
    assert!(memory.unacknowledged.used() > 0);
    assert_eq!(server.mailbox.unsettled_bytes(), memory.unacknowledged.used());
}

#[tokio::test(start_paused = true)]
async fn an_oversized_transaction_closes_its_channel() {
    let memory = budget();
    let (mut client, _server) = connect(&memory).await;
    client.call(AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}))).await;
    for _ in 0..3 {
        client.publish(MIB).await;
    }
    assert_eq!(close_code(&mut client).await, 406);
    assert_eq!(memory.incoming.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_charged_to_its_virtual_host() {
    let memory = MemoryBudget::new(64 << 20);
    let (stream, server) = start_with(4096, SessionConfig::default(), memory.clone());
    let mut client = Client::open_vhost(stream, "PLAIN", "/").await;
    client.consume().await;
    client.call(AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}))).await;
    client.publish(MIB).await;
    request_credit(&server, 1).await;
    client.next_frame().await.unwrap();
    let account = memory.account("/");
    for (share, pool) in
        [(&account.incoming, &memory.incoming), (&account.deliveries, &memory.deliveries)]
    {
        let share = share.used();
        assert!(share >= MIB as u64 && share == pool.used(), "{share}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_partly_written_body_is_charged_in_full() {
    let memory = budget();
    let (mut client, server) = connect(&memory).await;
    client.consume().await;
    request_credit(&server, 1).await;
    for _ in 0..8 {
        client.next_frame().await.unwrap();
    }
    assert!(memory.deliveries.used() >= 1 << 20);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_get_takes_no_message_after_its_channel_has_closed() {
    let memory = budget();
    let exhausted = (memory.deliveries.charge(4 << 20), memory.overflow.charge(4 << 20));
    let (mut client, server) = connect(&memory).await;
    let get = basic::AMQPMethod::Get(basic::Get { queue: "large".into(), no_ack: true });
    assert!(timeout(Duration::from_secs(1), client.call(AMQPClass::Basic(get))).await.is_err());
    let error = Error::new(406, "timed out");
    server.mailbox.post_one(Event::CloseChannel { channel: 1, error });
    assert_eq!(close_code(&mut client).await, 406);
    drop(exhausted);
    client.close().await;
    assert!(!server.shared.log.lock().unwrap().iter().any(|line| line == "get"));
}
