//! Tests of the connection driver over small in-memory pipes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic};
use amqp::config::SessionConfig;
use amqp::session::Session;
use client_api::mailbox::Mailbox;
use client_api::request::{Error, Event};
use connection_driver::driver::{CloseSummary, Connection, serve};
use model::cancel::CancelReason;
use model::id::ConsumerId;
use runtime::memory::MemoryBudget;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::task::JoinHandle;

use crate::broker::{BrokerState, EchoBroker, GET_BODY_BYTES};
use crate::client::Client;

pub(crate) struct ServerHandle {
    pub(crate) shared: Arc<BrokerState>,
    pub(crate) mailbox: Mailbox,
    pub(crate) task: JoinHandle<CloseSummary>,
}

/// Serves a connection over a pipe of `capacity` bytes.
fn start(capacity: usize) -> (DuplexStream, ServerHandle) {
    start_with(capacity, SessionConfig::default(), MemoryBudget::default())
}

pub(crate) fn start_with(
    capacity: usize,
    config: SessionConfig,
    memory: MemoryBudget,
) -> (DuplexStream, ServerHandle) {
    let (client_stream, server_stream) = tokio::io::duplex(capacity);
    let shared = Arc::new(BrokerState::default());
    let mailbox = Mailbox::new();
    let connection = Connection {
        alternative: None,
        broker: Box::new(EchoBroker::new(Arc::clone(&shared), mailbox.clone())),
        mailbox: mailbox.clone(),
        session: Session::boxed(Arc::new(config), 1),
        memory,
    };
    let task = tokio::spawn(serve(server_stream, None, connection, None));
    (client_stream, ServerHandle { shared, mailbox, task })
}

#[tokio::test]
async fn publish_consume_ack_and_close() {
    let (stream, server) = start(1 << 16);
    let mut client = Client::open(stream, "PLAIN").await;
    client.enable_confirms().await;
    client.consume().await;
    for size in [0, 1, 10_000, 200_000] {
        let publish = client.publish(size);
        publish.await;
        assert!(matches!(
            client.next_method().await,
            AMQPClass::Basic(basic::AMQPMethod::Deliver(_))
        ));
        assert!(matches!(client.next_method().await, AMQPClass::Basic(basic::AMQPMethod::Ack(_))));
    }
    client.ack(2, true).await;
    server.shared.wait_until(|log| log.iter().any(|line| line == "settle 2")).await;
    let status = server.mailbox.request_status().await.unwrap();
    assert_eq!(status.session.state, "running");
    assert_eq!(status.session.channels[0].unsettled, 2);
    assert_eq!(status.session.channels[0].consumers[0].tag, "c");
    assert!(status.bytes_in > 210_000 && status.bytes_out > 210_000);
    client.close().await;
    let summary = server.task.await.unwrap();
    assert_eq!(summary.reason, None);
    assert!(summary.was_open);
    let log = server.shared.log.lock().unwrap();
    assert_eq!(log[log.len() - 3..], ["channel closed 2", "closing", "disconnected"]);
    assert_eq!(server.shared.written_count(), 4);
}

#[tokio::test(start_paused = true)]
async fn the_socket_stays_open_after_close_ok_but_resources_are_released() {
    let (stream, server) = start(4096);
    let mut client = Client::open(stream, "PLAIN").await;
    let closed_at = tokio::time::Instant::now();
    client.close_session().await;
    client.close_session().await;
    assert_eq!(Arc::strong_count(&server.shared), 1, "the broker handle is dropped");
    assert_eq!(client.next_frame().await, None);
    assert_eq!(closed_at.elapsed().as_secs(), 30);
    assert_eq!(server.task.await.unwrap().reason, None);
}

/// Records the size of the buffer for the latest read.
struct ReadProbe<R>(R, Arc<AtomicUsize>);

impl<R: AsyncRead + Unpin> AsyncRead for ReadProbe<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.1.store(buffer.remaining(), Ordering::SeqCst);
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_releases_its_read_buffer() {
    let (stream, server_stream) = tokio::io::duplex(1 << 20);
    let (reader, writer) = tokio::io::split(server_stream);
    let (room, mailbox) = (Arc::new(AtomicUsize::new(0)), Mailbox::new());
    let connection = Connection {
        alternative: None,
        broker: Box::new(EchoBroker::new(Arc::default(), mailbox.clone())),
        mailbox,
        session: Session::boxed(Arc::new(SessionConfig::default()), 1),
        memory: MemoryBudget::default(),
    };
    let probed = tokio::io::join(ReadProbe(reader, Arc::clone(&room)), writer);
    let _server = tokio::spawn(serve(probed, None, connection, None));
    let mut client = Client::open(stream, "PLAIN").await;
    client.publish(100_000).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(room.load(Ordering::SeqCst) > 4096);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(room.load(Ordering::SeqCst), 512);
}

#[tokio::test]
async fn unread_replies_are_bounded() {
    let (stream, server) = start(1 << 16);
    let mut client = Client::open(stream, "PLAIN").await;
    let get = basic::AMQPMethod::Get(basic::Get { queue: "q".into(), no_ack: true });
    let mut bytes = bytes::BytesMut::new();
    for _ in 0..500 {
        amqp_codec::method::write_method(&mut bytes, 1, &AMQPClass::Basic(get.clone()));
    }
    client.stream.write_all(&bytes).await.unwrap();
    // Poll until the driver pauses reading.
    while !server.mailbox.request_status().await.unwrap().is_throttled {}
    assert_eq!(*server.shared.wait.lock().unwrap(), Some(model::flow::FlowReason::UnreadReplies));
    let get_count =
        || server.shared.log.lock().unwrap().iter().filter(|line| *line == "get").count();
    let capacity = 4 * 1024 * 1024;
    assert!(
        (capacity..capacity + 2 * GET_BODY_BYTES).contains(&(get_count() * GET_BODY_BYTES)),
        "{} messages",
        get_count()
    );
    // All requests are served once the client reads.
    for _ in 0..500 {
        assert!(matches!(
            client.next_method().await,
            AMQPClass::Basic(basic::AMQPMethod::GetOk(_))
        ));
    }
    client.close().await;
    assert_eq!(get_count(), 500);
}

/// One read may hold thousands of messages, and each may go to thousands of queues.
#[tokio::test]
async fn backpressure_applies_within_a_read() {
    let (stream, server) = start(1 << 16);
    let mut client = Client::open(stream, "PLAIN").await;
    server.shared.full_after.store(3, Ordering::SeqCst);
    let mut bytes = bytes::BytesMut::new();
    for length in 0..20 {
        amqp_codec::publish::write(&mut bytes, 1, "", "q", false, &[0, 0], &vec![7; length], 4096);
    }
    client.stream.write_all(&bytes).await.unwrap();
    let published = |log: &[String]| {
        let lengths = log.iter().filter_map(|line| line.strip_prefix("publish "));
        lengths.map(|length| length.parse().unwrap()).collect::<Vec<usize>>()
    };
    server.shared.wait_until(|log| !published(log).is_empty()).await;
    assert!(server.mailbox.request_status().await.unwrap().is_throttled);
    assert_eq!(published(&server.shared.log.lock().unwrap()), [0, 1, 2]);
    server.shared.full.store(false, Ordering::SeqCst);
    server.shared.capacity_freed.notify_waiters();
    server.shared.wait_until(|log| published(log).len() == 20).await;
    assert_eq!(published(&server.shared.log.lock().unwrap()), (0..20).collect::<Vec<_>>());
    client.close().await;
}

#[tokio::test(start_paused = true)]
async fn slow_permission_checks_do_not_suspend_confirms_or_a_forced_close() {
    let (stream, server) = start(1 << 16);
    let mut client = Client::open(stream, "PLAIN").await;
    client.enable_confirms().await;
    server.shared.slow_permissions.store(true, Ordering::SeqCst);
    let started_at = tokio::time::Instant::now();
    for _ in 0..60 {
        client.publish(0).await;
    }
    // This outlasts the heartbeat timeout, which must not expire while input is left unread.
    for _ in 0..40 {
        assert!(matches!(client.next_method().await, AMQPClass::Basic(basic::AMQPMethod::Ack(_))));
    }
    server.mailbox.post_one(Event::Close(Error::new(320, "credential expired")));
    while !matches!(client.next_method().await, AMQPClass::Connection(_)) {}
    assert!(started_at.elapsed() < Duration::from_secs(45));
}

#[tokio::test]
async fn other_protocols_receive_amqp_header() {
    let (mut stream, server) = start(1 << 16);
    stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    assert_eq!(response, b"AMQP\x00\x00\x09\x01");
    drop(stream);
    let reason = server.task.await.unwrap().reason.unwrap();
    assert!(reason.starts_with("looks like an HTTP request"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_connection_older_than_a_year_sleeps_until_its_deadline() {
    let (stream, server) = start(4096);
    let _client = Client::open(stream, "PLAIN").await;
    tokio::time::advance(Duration::from_hours(366 * 24)).await;
    let resumed_at = tokio::time::Instant::now();
    // The paused clock reaches the heartbeat timeout only if the driver sleeps.
    assert!(server.task.await.unwrap().reason.unwrap().contains("missed heartbeats"));
    assert!((20..30).contains(&resumed_at.elapsed().as_secs()));
}

#[tokio::test]
async fn cancelled_consumer_is_reported_once() {
    let (stream, server) = start(1 << 16);
    let mut client = Client::open(stream, "PLAIN").await;
    client.consume().await;
    for reason in [CancelReason::Disconnected, CancelReason::QueueDeleted] {
        let consumer = ConsumerId(1);
        server.mailbox.post_one(Event::ConsumerCancelled { channel: 1, consumer, reason });
    }
    // Status requests are answered after the events that precede them.
    server.mailbox.request_status().await.unwrap();
    let log = server.shared.log.lock().unwrap();
    let reports: Vec<_> = log.iter().filter(|line| line.starts_with("cancelled")).collect();
    assert_eq!(reports, ["cancelled q disconnected"]);
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_is_reported_only_to_a_request_that_has_waited() {
    for is_slow in [false, true] {
        let (stream, server) = start(1 << 16);
        let mut client = Client::open(stream, "PLAIN").await;
        server.shared.slow_permissions.store(is_slow, Ordering::SeqCst);
        client.publish(1).await;
        let consume = basic::Consume { queue: "q".into(), ..basic::Consume::default() };
        client.cast(AMQPClass::Basic(basic::AMQPMethod::Consume(consume))).await;
        drop(client);
        server.task.await.unwrap();
        assert_eq!(server.mailbox.is_client_gone(), is_slow);
    }
}
