//! The rules that hold for every protocol and transport, on a paused clock.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client_api::request::{Delivery, Error, Event};
use client_api::status::ConnectionStatus;
use model::flow::FlowReason;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use runtime::memory::{MemoryBudget, Pool};
use tokio::time::{Instant, sleep, timeout};

use crate::driver::ServerHandle;
use crate::memory::{budget, request_credit};
use crate::peer::{BINARY, variants, websocket_frame};
use crate::protocols::{MIB, Protocol, Received};

const OUT_OF_MEMORY: [&str; 4] = ["506", "resource_error", "0x97", "resource-limit-exceeded"];

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl ServerHandle {
    /// The response follows the events that were posted before.
    async fn status(&self) -> ConnectionStatus {
        self.mailbox.request_status().await.unwrap()
    }

    async fn raise_alarm(&self) {
        self.shared.has_alarm.store(true, Ordering::SeqCst);
        self.mailbox.post_one(Event::Blocked(FlowReason::MemoryAlarm));
        assert_eq!(self.status().await.session.state, "blocking");
    }

    fn clear_alarm(&self) {
        self.shared.has_alarm.store(false, Ordering::SeqCst);
        self.mailbox.post_one(Event::Unblocked);
    }

    fn begin_outage(&self, duration: Duration) {
        *self.shared.outage_ends_at.lock().unwrap() = Some(Instant::now() + duration);
    }

    /// Delivers a persistent message.
    fn deliver(&self, key: &str, seq: u64, size: usize) {
        self.mailbox.post_one(Event::Deliver(Delivery {
            channel: 1,
            consumer: Some(ConsumerId(1)),
            queue: QueueId(1),
            seq: Seq(seq),
            redelivered: false,
            message: Message::from_parts("", key, &[0x10, 0, 2], &vec![7; size]),
        }));
    }

    fn has_logged(&self, prefix: &str) -> bool {
        self.shared.log.lock().unwrap().iter().any(|line| line.starts_with(prefix))
    }

    async fn wait_for(&self, prefix: &str) {
        let logged = self.shared.wait_until(|log| log.iter().any(|line| line.starts_with(prefix)));
        timeout(seconds(8), logged).await.expect(prefix);
    }

    /// Waits for the end of the connection, and returns the reason for the log.
    async fn closed_within(self, limit: u64) -> String {
        timeout(seconds(limit), self.task).await.unwrap().unwrap().reason.unwrap_or_default()
    }
}

#[tokio::test(start_paused = true)]
async fn messages_up_to_the_maximum_size_pass_and_larger_ones_are_refused_early() {
    for variant in variants() {
        let (mut peer, _server) = variant.subscribe().await;
        // AMQP 1.0 does not announce the size, and counts the encoding of the body.
        let is_counted = variant.protocol == Protocol::Amqp10;
        for (number, size) in (1..).zip([0, 1, 10_000, if is_counted { MIB - 8 } else { MIB }]) {
            peer.publish(number, size).await;
            assert_eq!(peer.next().await, Received::Delivery(size));
            assert_eq!(peer.next().await, Received::Ack(number));
        }
        let start = peer.start_of_publish(2 * MIB, if is_counted { 1_150_000 } else { 2000 });
        peer.write(&start).await;
        peer.expect_error(["406", "precondition_failed", "0x95", "message-size-exceeded"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_consumer_is_evicted_only_when_the_pool_is_full() {
    for variant in variants() {
        let memory = budget();
        let (mut peer, server) = variant.connect_with(&memory).await;
        peer.call(&variant.protocol.subscribe()).await;
        request_credit(&server, 1).await;
        sleep(seconds(8)).await;
        assert_eq!(server.status().await.session.state, "running");
        assert!(memory.deliveries.used() >= MIB as u64);
        let exhausted = memory.deliveries.charge(MIB as u64);
        server.wait_for("channel closed").await;
        peer.expect_error(OUT_OF_MEMORY).await;
        drop((peer, exhausted));
        assert!(server.closed_within(1).await.contains("memory for deliveries"));
        assert_eq!(memory.deliveries.used(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_deliveries_beyond_the_pool_close_their_connection() {
    // An MQTT session sends only a window of its deliveries.
    for variant in variants().filter(|it| !it.protocol.is_mqtt()) {
        let pool = Pool::new(MIB as u64);
        let memory = MemoryBudget { unacknowledged: pool.clone(), ..MemoryBudget::default() };
        let _neighbour = pool.charge(MIB as u64);
        let (mut peer, server) = variant.connect_with(&memory).await;
        peer.call(&variant.protocol.subscribe()).await;
        // The first 256 are free, and a seventeenth of the pool has room for 481.
        for seq in 1..730 {
            server.deliver("q", seq, 0);
            assert_eq!(peer.next().await, Received::Delivery(0));
        }
        (730..1400).for_each(|seq| server.deliver("q", seq, 0));
        server.wait_for("channel closed").await;
        drop(peer);
        assert!(server.closed_within(1).await.contains("memory for unacknowledged messages"));
        assert_eq!(pool.used(), MIB as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn partial_messages_are_reserved_and_evicted_for_an_active_publisher() {
    for variant in variants() {
        let memory = budget();
        let (mut active, _server) = variant.connect_with(&memory).await;
        // AMQP 1.0 announces only the size of each frame, so it reserves and evicts in several steps.
        let (length, wait) =
            if variant.protocol == Protocol::Amqp10 { (900_000, 18) } else { (2000, 6) };
        let (start, mut stalled) = (active.start_of_publish(MIB, length), Vec::new());
        for _ in 0..30 {
            let (mut peer, _) = variant.connect_with(&memory).await;
            _ = timeout(Duration::from_millis(1), peer.write(&start)).await;
            stalled.push(peer);
        }
        active.expect_silence().await;
        assert!((2 << 20..3 << 20).contains(&memory.incoming.used()));
        timeout(Duration::from_millis(1), active.publish(1, 100_000)).await.unwrap();
        assert_eq!(active.next().await, Received::Ack(1));
        timeout(seconds(wait), active.publish(2, MIB - 8)).await.unwrap();
        assert_eq!(active.next().await, Received::Ack(2));
        stalled[0].expect_error(OUT_OF_MEMORY).await;
    }
}

#[tokio::test]
async fn expensive_input_costs_its_connection_turns() {
    for variant in variants() {
        let (mut peer, server) = variant.connect().await;
        server.shared.expensive_publishes.store(true, Ordering::SeqCst);
        peer.publish(1, 0).await;
        server.wait_for("publish").await;
        let (mut ack, mut turns) = (pin!(peer.next()), 0);
        loop {
            tokio::select! {
                biased;
                _ = &mut ack => break,
                () = tokio::task::yield_now() => turns += 1,
            }
        }
        assert!(turns >= 20, "{turns}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_input_before_a_login_is_limited() {
    for variant in variants().filter(|it| it.is_websocket) {
        let (mut peer, server) = variant.start(MIB, &MemoryBudget::default());
        peer.upgrade("").await;
        peer.write(&websocket_frame(BINARY, &[]).repeat(20_000)).await;
        assert!(server.closed_within(5).await.contains("without logging in"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversized_login_is_refused_before_it_is_read() {
    for variant in variants() {
        let (mut peer, server) = variant.start(4096, &MemoryBudget::default());
        peer.upgrade("").await;
        peer.send(variant.protocol.oversized_login()).await;
        peer.expect_error(["501", "Bad frame", "", ""]).await;
        assert!(!server.has_logged("login"));
        assert_ne!(server.closed_within(5).await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn an_alarm_blocks_a_publish_and_suspends_the_heartbeat_timeout() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        server.raise_alarm().await;
        server.deliver("q", 100, 5);
        assert_eq!(peer.next().await, Received::Delivery(5));
        peer.send(&variant.protocol.ack_of_first_delivery()).await;
        server.wait_for("settle 1").await;

        peer.publish(1, 6).await;
        peer.wait_while_blocked().await;
        assert_eq!(server.status().await.session.state, "blocked");
        assert!(!server.has_logged("publish"));
        server.deliver("q", 101, 5);
        assert_eq!(peer.next().await, Received::Delivery(5));
        server.clear_alarm();
        assert_eq!(
            [peer.next().await, peer.next().await],
            [Received::Delivery(6), Received::Ack(1)]
        );
        peer.expect_silence().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_held_publish_blocks_its_connection_like_an_alarm() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        server.begin_outage(seconds(70));
        peer.publish(1, 6).await;
        peer.publish(2, 7).await;
        peer.wait_while_blocked().await;
        assert_eq!(server.status().await.session.state, "blocked");
        assert!(!server.has_logged("publish"));
        server.deliver("q", 100, 5);
        for size in 5..=7 {
            let mut received = peer.next().await;
            while matches!(received, Received::Ack(_)) {
                received = peer.next().await;
            }
            assert_eq!(received, Received::Delivery(size));
        }
        assert_eq!(server.status().await.session.state, "running");
    }
}

#[tokio::test(start_paused = true)]
async fn a_held_publish_stays_reserved() {
    for variant in variants() {
        let memory = budget();
        let (mut peer, server) = variant.connect_with(&memory).await;
        server.begin_outage(seconds(90));
        peer.publish(1, MIB - 8).await;
        sleep(seconds(60)).await;
        assert!(memory.incoming.used() >= MIB as u64 - 8);
        assert_eq!(peer.next().await, Received::Ack(1));
        peer.expect_silence().await;
        assert_eq!(memory.incoming.used(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_sent_during_a_slow_request() {
    for variant in variants() {
        let (mut peer, server) = variant.connect().await;
        server.begin_outage(seconds(35));
        peer.send(&variant.protocol.subscribe()).await;
        while timeout(seconds(10), peer.next_frame()).await.unwrap() != Received::Ready {
            peer.send(variant.protocol.heartbeat()).await;
        }
        peer.expect_silence().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_admission_does_not_count_towards_the_handshake_timeout() {
    for variant in variants() {
        let (mut peer, server) = variant.start(4096, &MemoryBudget::default());
        server.begin_outage(seconds(9));
        peer.upgrade("").await;
        sleep(seconds(15)).await;
        peer.call(&variant.protocol.login()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_mqtt_client_is_not_timed_out_while_it_waits_for_the_broker() {
    for variant in variants().filter(|variant| variant.protocol.is_mqtt()) {
        let (mut peer, server) = variant.start(4096, &MemoryBudget::default());
        peer.upgrade("").await;
        sleep(seconds(1)).await;
        for request in [variant.protocol.login(), variant.protocol.subscribe()] {
            server.begin_outage(seconds(90));
            peer.call(&request).await;
        }
        peer.expect_silence().await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_step_of_mqtt_qos_2_waits_until_the_session_is_saved() {
    for variant in variants().filter(|variant| variant.protocol == Protocol::Mqtt3) {
        let (mut peer, server) = variant.start(4096, &MemoryBudget::default());
        server.shared.has_session.store(true, Ordering::SeqCst);
        peer.upgrade("").await;
        peer.call(&variant.protocol.login()).await;
        peer.send(b"\x34\x05\0\x01t\0\x01").await;
        assert_eq!(peer.next().await, Received::Ack(1));
        server.begin_outage(seconds(5));
        peer.send(b"\x62\x02\0\x01").await;
        peer.expect_silence().await;
        assert_eq!(peer.next().await, Received::Ack(1));
        server.shared.has_session.store(false, Ordering::SeqCst);
        peer.send(b"\x62\x02\0\x02").await;
        if variant.is_websocket {
            assert_eq!(peer.next_websocket_frame().await, None);
        } else {
            assert_eq!(peer.next().await, Received::Closed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_alarm_blocks_the_commit_of_a_stomp_transaction() {
    for variant in variants().filter(|variant| variant.protocol == Protocol::Stomp) {
        let (mut peer, server) = variant.connect().await;
        peer.send(b"BEGIN\ntransaction:t\n\n\0SEND\ndestination:q\ntransaction:t\n\n\0").await;
        peer.expect_silence().await;
        server.raise_alarm().await;
        peer.send(b"\nCOMMIT\ntransaction:t\nreceipt:1\n\n\0").await;
        peer.expect_silence().await;
        assert!(!server.has_logged("commit"));
        server.clear_alarm();
        assert_eq!(peer.next().await, Received::Ack(1));
        assert!(server.has_logged("commit 1"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_disconnect_of_a_blocked_publisher_is_detected() {
    for variant in variants() {
        let (mut peer, server) = variant.connect().await;
        server.raise_alarm().await;
        peer.publish(1, 1).await;
        peer.expect_silence().await;
        assert_eq!(server.status().await.session.state, "blocked");
        assert_eq!(*server.shared.wait.lock().unwrap(), Some(FlowReason::MemoryAlarm));
        drop(peer);
        // Sooner than the first regular heartbeat.
        server.closed_within(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn backpressure_pauses_only_reading() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        server.shared.full.store(true, Ordering::SeqCst);
        assert!(server.status().await.is_throttled);
        server.deliver("q", 100, 5);
        assert_eq!(peer.next().await, Received::Delivery(5));
        let mut publish = pin!(peer.publish(1, 5000));
        // This outlasts the heartbeat timeout, which must not expire while input is left unread.
        assert!(timeout(seconds(60), &mut publish).await.is_err());
        server.shared.full.store(false, Ordering::SeqCst);
        server.shared.capacity_freed.notify_waiters();
        publish.await;
        server.wait_for("publish 5000").await;
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledgements_wait_for_their_confirms_and_keep_their_order() {
    for variant in variants() {
        let (mut peer, server) = variant.connect().await;
        server.shared.withholds_confirms.store(true, Ordering::SeqCst);
        let confirm = |number| {
            server.mailbox.post_one(Event::Confirmed { channel: 1, number });
        };
        for number in 1..=3 {
            peer.publish(number, 1).await;
        }
        peer.expect_silence().await;
        confirm(1);
        assert_eq!(peer.next().await, Received::Ack(1));
        // AMQP allows any order, and acknowledges several publishes at once.
        let is_ordered = !matches!(variant.protocol, Protocol::Amqp | Protocol::Amqp10);
        confirm(3);
        if is_ordered {
            peer.expect_silence().await;
        }
        confirm(2);
        if is_ordered {
            assert_eq!(peer.next().await, Received::Ack(2));
        }
        assert_eq!(peer.next().await, Received::Ack(3));
    }
}

#[tokio::test(start_paused = true)]
async fn deliveries_are_reported_once_written_and_do_not_delay_acknowledgements() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        (1..=8).for_each(|seq| server.deliver("q", seq, 70_000));
        server.status().await;
        peer.send(&variant.protocol.ack_of_first_delivery()).await;
        server.wait_for("settle 1").await;
        for count in 0..8 {
            assert_eq!(server.shared.written_count(), count);
            assert_eq!(peer.next().await, Received::Delivery(70_000));
        }
        assert_eq!(server.shared.written_count(), 8);
    }
}

#[tokio::test(start_paused = true)]
async fn a_delivery_that_matches_no_mqtt_filter_is_reported_as_written() {
    for variant in variants().filter(|variant| variant.protocol.is_mqtt()) {
        let (mut peer, server) = variant.subscribe().await;
        server.deliver("other", 1, 5);
        peer.expect_silence().await;
        assert!(server.has_logged("settle 1"));
        assert_eq!(server.shared.written_count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_is_listed_and_gets_nothing_after_its_revocation() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        let status = server.status().await.session;
        assert_eq!(status.protocol.starts_with("Web "), variant.is_websocket);
        let [consumer] = &status.channels[0].consumers[..] else { panic!("{status:?}") };
        server.mailbox.post_one(Event::ConsumerRevoked { channel: 1, consumer: consumer.id });
        server.deliver("q", 1, 5);
        match variant.protocol {
            Protocol::Mqtt3 => assert_eq!(peer.next().await, Received::Closed),
            Protocol::Mqtt5 => assert_eq!(peer.next().await, Received::Error("0x87".into())),
            // The cancellation that follows requeues the delivery.
            Protocol::Amqp10 => peer.expect_silence().await,
            _ => {
                peer.expect_silence().await;
                assert!(server.has_logged("settle 1"));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_broker_closes_a_connection() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        server.mailbox.post_one(Event::Close(Error::new(320, "shutdown")));
        peer.expect_error(["320", "connection_forced", "0x98", "forced"]).await;
        if let Some(close_ok) = variant.protocol.close_ok() {
            peer.send(&close_ok).await;
        }
        assert!(server.closed_within(2).await.contains("shutdown"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_cannot_prevent_a_close() {
    for variant in variants() {
        let (_peer, server) = variant.subscribe().await;
        server.deliver("q", 1, 100_000);
        server.mailbox.post_one(Event::Close(Error::new(320, "shutdown")));
        server.wait_for("channel closed 1").await;
        assert!(server.closed_within(35).await.contains("shutdown"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_releases_its_messages() {
    for variant in variants() {
        let (mut peer, server) = variant.subscribe().await;
        server.deliver("q", 1, 5);
        peer.next().await;
        drop(peer);
        server.wait_for("disconnected").await;
        let log = server.shared.log.lock().unwrap().clone();
        assert_eq!(log[log.len() - 2..], ["channel closed 1", "disconnected"]);
        assert!(server.mailbox.request_status().await.is_err());
        assert_eq!(server.closed_within(1).await, "client unexpectedly closed the connection");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_handshake_times_out() {
    for variant in variants() {
        let (mut peer, server) = variant.start(4096, &MemoryBudget::default());
        peer.upgrade("").await;
        let started_at = Instant::now();
        for byte in &variant.protocol.login()[..9] {
            peer.send(&[*byte]).await;
            sleep(seconds(1)).await;
        }
        peer.expect_error([""; 4]).await;
        assert_eq!(started_at.elapsed().as_secs(), 10);
        let summary = server.task.await.unwrap();
        assert_eq!(
            (summary.reason.as_deref(), summary.was_open),
            (Some("handshake timeout"), false)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_a_connection_open_until_they_stop() {
    for variant in variants() {
        let (mut peer, server) = variant.connect().await;
        for _ in 0..5 {
            sleep(seconds(10)).await;
            peer.send(variant.protocol.heartbeat()).await;
            assert_eq!(peer.next_frame().await, Received::Heartbeat);
        }
        let silent_since = Instant::now();
        peer.expect_error(["", "", "0x8d", "resource-limit-exceeded"]).await;
        let expected = if variant.protocol.is_mqtt() { 15 } else { 20 };
        assert_eq!(silent_since.elapsed().as_secs(), expected);
        assert!(server.closed_within(2).await.starts_with("missed heartbeats from client"));
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_input_closes_the_connection_before_the_next_frame() {
    for variant in variants() {
        let ((mut peer, server), protocol) = (variant.connect().await, variant.protocol);
        peer.send(&[protocol.malformed_frame(), &protocol.publish(1, 1)].concat()).await;
        peer.expect_error(["501", "Bad frame", "0x81", "framing-error"]).await;
        assert!(!server.has_logged("publish"));
        assert_ne!(server.closed_within(5).await, "");
    }
}
