//! AMQP connection and channel semantics, including races and resource cleanup.

use e2e::broker::Broker;
use e2e::client::basic::NO_ACK;
use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE};
use e2e::client::{
    ClientError, HEARTBEAT, METHOD, assert_channel_error, assert_connection_error,
    truncate_reply_text,
};
use e2e::codec::{Table, Value, Writer, frame};
use e2e::content::Properties;
use e2e::node::NodeBuilder;
use e2e::table;
use e2e::wait::{scaled_count, until_equal};

#[test]
fn heartbeat_on_a_channel_is_505() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.write(&frame(HEARTBEAT, 1, &[])).unwrap();
    match client.await_failure(0) {
        ClientError::Connection { code: 505, text, .. } => {
            assert!(text.starts_with("UNEXPECTED_FRAME"), "{text}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn failed_channel_discards_frames_until_close_ok() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.open_channel(2).unwrap();
    client.declare_queue(2, "q", DURABLE, &table! {}).unwrap();
    client.auto_close_ok = false;
    client.ack(1, 77, false).unwrap();
    assert_channel_error(
        client.round_trip(1),
        406,
        "PRECONDITION_FAILED - unknown delivery tag 77",
    );
    for tag in 1..50 {
        client.ack(1, tag, false).unwrap();
        client.publish_to_queue(1, "q", "lost").unwrap();
    }
    // Channel 2 is unaffected, and no publish on channel 1 has reached the queue.
    client.publish_to_queue(2, "q", "kept").unwrap();
    until_equal("the message is in the queue", &1, || {
        client.inspect_queue(2, "q").unwrap().messages
    });
    assert_eq!(client.take_channel_failure(1), None, "only one channel.close");
    client.send_channel_close_ok(1).unwrap();
    client.auto_close_ok = true;
    client.open_channel(1).unwrap();
    client.publish_to_queue(1, "q", "again").unwrap();
    until_equal("the reopened channel works", &2, || {
        client.inspect_queue(1, "q").unwrap().messages
    });
}

#[test]
fn acks_before_channel_close_are_applied() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for round in 0..scaled_count(5, 50) {
        let mut confirms = e2e::client::confirms::Confirms::default();
        for _ in 0..100 {
            client.publish_to_queue(1, "q", "m").unwrap();
        }
        // Publish sequence numbers continue across rounds.
        confirms.skip_through((round * 100) as u64);
        client.await_confirms(1, &mut confirms, 100).unwrap();
        client.open_channel(2).unwrap();
        for _ in 0..100 {
            let message = client.get(2, "q", false).unwrap().expect("a message is ready");
            client.ack(2, message.tag, false).unwrap();
        }
        client.close_channel(2).unwrap();
        assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 0, "round {round}");
    }
    assert_eq!(client.delete_queue(1, "q").unwrap(), 0);
}

#[test]
fn multiple_nack_with_tag_zero_requeues_all() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for n in 0..5 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    client.consume(1, "q", "c").unwrap();
    let first = client.await_deliveries(1, 5).unwrap();
    assert!(first.iter().all(|message| !message.redelivered));
    client.nack(1, 0, true, true).unwrap();
    let redeliveries = client.await_deliveries(1, 5).unwrap();
    assert!(redeliveries.iter().all(|message| message.redelivered));
    assert_eq!(
        redeliveries.iter().map(|message| message.tag).collect::<Vec<_>>(),
        [6, 7, 8, 9, 10]
    );
    let texts: Vec<_> = redeliveries.iter().map(e2e::content::Delivery::text).collect();
    assert_eq!(texts, ["0", "1", "2", "3", "4"]);
    client.ack(1, 1, false).unwrap();
    assert_channel_error(client.round_trip(1), 406, "PRECONDITION_FAILED - unknown delivery tag 1");
}

#[test]
fn tx_ack_all_succeeds_with_nothing_outstanding() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.tx_select(1).unwrap();
    client.ack(1, 0, true).unwrap();
    client.tx_commit(1).unwrap();
    client.round_trip(1).unwrap();
}

#[test]
fn tx_recover_does_not_strand_an_uncommitted_ack() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    client.open_channel(2).unwrap();
    client.consume(2, "q", "c").unwrap();
    let message = client.await_delivery(2).unwrap();
    client.tx_select(2).unwrap();
    client.ack(2, message.tag, false).unwrap();
    client.recover(2, true).unwrap();
    client.tx_rollback(2).unwrap();
    client.close_channel(2).unwrap();
    until_equal("the message is requeued", &1, || client.inspect_queue(1, "q").unwrap().messages);
    assert!(client.get(1, "q", true).unwrap().unwrap().redelivered);
}

#[test]
fn failed_commit_has_no_effect() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "got").unwrap();
    client.open_channel(2).unwrap();
    let message = client.await_get_unacked(2, "q");
    client.tx_select(2).unwrap();
    client.ack(2, message.tag, false).unwrap();
    client.publish_to_queue(2, "q", "new").unwrap();
    client.publish(2, "missing", "q", &Properties::persistent(), "nowhere").unwrap();
    let text = format!("NOT_FOUND - no exchange 'missing' in vhost '{}'", broker.vhost);
    assert_channel_error(client.tx_commit(2), 404, &text);
    until_equal("the message is requeued", &1, || client.inspect_queue(1, "q").unwrap().messages);
    assert_eq!(client.get(1, "q", true).unwrap().unwrap().body, b"got");
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 0);
}

#[test]
fn recover_without_requeue_is_540() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    client.consume(1, "q", "c").unwrap();
    client.await_delivery(1).unwrap();
    assert_connection_error(client.recover(1, false), 540, "NOT_IMPLEMENTED - requeue=false");
    let mut client = broker.channel();
    until_equal("the message is requeued", &1, || client.inspect_queue(1, "q").unwrap().messages);
}

#[test]
fn cancel_leaves_deliveries_unacknowledged() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for n in 0..3 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    client.consume(1, "q", "c").unwrap();
    let unacked = client.await_deliveries(1, 3).unwrap();
    client.cancel(1, "c").unwrap();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 0);
    assert_eq!(client.inspect_queue(1, "q").unwrap().consumers, 0);
    client.ack(1, unacked[2].tag, true).unwrap();
    client.close_channel(1).unwrap();
    client.open_channel(1).unwrap();
    assert_eq!(client.delete_queue(1, "q").unwrap(), 0);
}

#[test]
fn cancel_preserves_in_flight_deliveries() {
    let broker = Broker::start();
    let total = scaled_count(500, 5000);
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for n in 0..total {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    client.collect_confirms(1, total).unwrap();
    client.open_channel(2).unwrap();
    let mut seen = Vec::new();
    let mut tag = 0;
    while seen.len() < total {
        tag += 1;
        client.qos(2, 20, false).unwrap();
        client.consume(2, "q", &format!("c{tag}")).unwrap();
        client.cancel(2, &format!("c{tag}")).unwrap();
        let mut last = None;
        while let Some(message) = client.take_delivery(2) {
            last = Some(message.tag);
            assert!(!message.redelivered, "unexpected redelivery");
            seen.push(message.text());
        }
        if let Some(last) = last {
            client.ack(2, last, true).unwrap();
        }
    }
    client.close_channel(2).unwrap();
    seen.sort_by_key(|text| text.parse::<usize>().unwrap());
    seen.dedup();
    assert_eq!(seen.len(), total, "no duplicates");
    assert_eq!(client.delete_queue(1, "q").unwrap(), 0);
}

const LOCKED_ERROR: &str = "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q' in \
     vhost 'VHOST'. It could be originally declared on another connection or the exclusive \
     property value does not match that of the original declaration.";

#[test]
fn exclusive_is_checked_before_durable() {
    let broker = Broker::start();
    let text = truncate_reply_text(&LOCKED_ERROR.replace("VHOST", &broker.vhost));
    let mut owner = broker.channel();
    owner.declare_queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
    let mut other = broker.channel();
    assert_channel_error(other.declare_queue(1, "q", DURABLE, &table! {}), 405, &text);
    for flags in [0, DURABLE | EXCLUSIVE, e2e::client::topology::PASSIVE] {
        other.open_channel(1).unwrap();
        assert_channel_error(other.declare_queue(1, "q", flags, &table! {}), 405, &text);
    }
    other.open_channel(1).unwrap();
    assert_channel_error(other.consume(1, "q", "c"), 405, &text);
    other.open_channel(1).unwrap();
    assert_channel_error(other.get(1, "q", true), 405, &text);
    other.open_channel(1).unwrap();
    assert_channel_error(other.purge(1, "q"), 405, &text);
    other.open_channel(1).unwrap();
    assert_channel_error(other.delete_queue(1, "q"), 405, &text);
    other.open_channel(1).unwrap();
    assert_channel_error(other.bind(1, "q", "amq.direct", "k", &table! {}), 405, &text);
}

#[test]
fn exclusive_queue_is_deleted_before_close_ok() {
    let broker = Broker::start();
    for _ in 0..scaled_count(30, 200) {
        let mut owner = broker.channel();
        owner.declare_queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
        owner.close().unwrap();
        let mut next = broker.channel();
        if next.declare_queue(1, "q", EXCLUSIVE, &table! {}).is_err() && !broker.is_leveret() {
            // RabbitMQ 4.3 sometimes sends `close-ok` before the queue is deleted.
            return;
        }
        next.publish_to_queue(1, "q", "m").unwrap();
        assert!(next.get(1, "q", true).unwrap().is_some(), "cleanup must not delete the new queue");
        next.close().unwrap();
    }
    // After an abrupt disconnect, cleanup is asynchronous but must not delete the new queue.
    for _ in 0..scaled_count(10, 200) {
        let mut owner = broker.channel();
        owner.declare_queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
        owner.stream().shutdown(std::net::Shutdown::Both).unwrap();
        drop(owner);
        let mut next = broker.connect();
        e2e::wait::until("the name is free", || {
            next.open_channel(1).unwrap();
            match next.declare_queue(1, "q", EXCLUSIVE, &table! {}) {
                Ok(_) => true,
                Err(ClientError::Channel { code: 405, .. }) => false,
                Err(other) => panic!("{other:?}"),
            }
        });
        next.publish_to_queue(1, "q", "m").unwrap();
        assert!(next.get(1, "q", true).unwrap().is_some(), "cleanup must not delete the new queue");
        next.close().unwrap();
    }
}

#[test]
fn argument_equivalence_ignores_integer_width() {
    let broker = Broker::start();
    let vhost = &broker.vhost;
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! { "x-max-length" => 10 }).unwrap();
    for value in [Value::I64(10), Value::I16(10), Value::I8(10), Value::U8(10)] {
        client.declare_queue(1, "q", DURABLE, &table! { "x-max-length" => value }).unwrap();
    }
    assert_channel_error(
        client.declare_queue(1, "q", DURABLE, &table! { "x-max-length" => 11_i64 }),
        406,
        &format!(
            "PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost \
             '{vhost}': received '11' but current is '10'"
        ),
    );
}

#[test]
fn max_priority_is_limited_to_255() {
    let broker = Broker::start();
    let vhost = broker.vhost.clone();
    let mut client = broker.channel();
    client.declare_queue(1, "ok", DURABLE, &table! { "x-max-priority" => 255 }).unwrap();
    assert_channel_error(
        client.declare_queue(1, "q", DURABLE, &table! { "x-max-priority" => 256 }),
        406,
        &format!(
            "PRECONDITION_FAILED - invalid arg 'x-max-priority' for queue 'q' in vhost \
             '{vhost}': {{max_value_exceeded,256}}"
        ),
    );
}

#[test]
fn header_with_x_death_may_exceed_frame_max() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.frame_max = Some(8192);
    let mut client = options.connect().unwrap();
    client.open_channel(1).unwrap();
    let arguments = table! {
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead"
    };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    let headers = table! { "big" => "x".repeat(8192 - 60) };
    client.publish(1, "", "q", &Properties::with_headers(headers), "m").unwrap();
    let message = client.await_get_unacked(1, "q");
    client.reject(1, message.tag, false).unwrap();
    // A content header cannot be split, so it is delivered unchanged in an oversized frame.
    client.open_channel(2).unwrap();
    client.consume(2, "dead", "c").unwrap();
    assert_eq!(client.await_delivery(2).unwrap().properties.deaths().len(), 1);
    assert!(client.largest_frame > 8192, "{}", client.largest_frame);
    // A client with a larger `frame_max` receives the message too.
    drop(client);
    let mut client = broker.channel();
    let message = client.await_get(1, "dead");
    assert_eq!(message.text(), "m");
    assert_eq!(message.properties.deaths().len(), 1);
}

#[test]
fn confirms_work_with_longest_exchange_name() {
    let broker = Broker::start();
    let total = scaled_count(1000, 10_000);
    let name = "x".repeat(255);
    let mut client = broker.channel();
    client.declare_exchange(1, &name, "fanout", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", &name, "", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for _ in 0..total {
        client.publish(1, &name, "k", &Properties::persistent(), "m").unwrap();
    }
    assert_eq!(client.collect_confirms(1, total).unwrap().acked().len(), total);
    assert_eq!(client.get(1, "q", true).unwrap().unwrap().exchange, name);
}

#[test]
fn amqp_0_9_field_types_do_not_break_restart() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    for kind in *b"LU" {
        let mut client = broker.channel();
        let value = if kind == b'L' { vec![0, 0, 0, 0, 0, 0, 0, 9] } else { vec![0, 9] };
        let body = Writer::default().short_str("x-own").u8(kind).raw(&value).0;
        let declare = Writer::method(50, 10).u16(0).short_str("q").u8(DURABLE).long_str(&body);
        match client.call(1, &declare, (50, 11)) {
            Ok(_) => {}
            Err(ClientError::Connection { code: 501 | 502, .. }) => {}
            Err(other) => panic!("{other:?}"),
        }
    }
    broker.node().restart();
    broker.channel().round_trip(1).unwrap();
}

#[test]
fn get_racing_with_delete_gets_a_reply() {
    let broker = Broker::start();
    let rounds = scaled_count(100, 1000);
    let mut deleter = broker.channel();
    let mut getter = broker.channel();
    for _ in 0..rounds {
        deleter.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
        deleter.publish_to_queue(1, "q", "m").unwrap();
        deleter.round_trip(1).unwrap();
        let get = Writer::method(60, 70).u16(0).short_str("q").u8(1).frame(METHOD, 1);
        let delete = Writer::method(50, 40).u16(0).short_str("q").u8(0).frame(METHOD, 1);
        getter.write(&get).unwrap();
        deleter.write(&delete).unwrap();
        deleter.await_event(1, |event| event.id == (50, 41)).unwrap();
        match getter.await_event(1, |event| matches!(event.id, (60, 71 | 72))) {
            Ok(_) => {}
            Err(ClientError::Channel { code: 404, .. }) => getter.open_channel(1).unwrap(),
            Err(other) => panic!("{other:?}"),
        }
    }
}

#[test]
fn cancel_notification_requires_capability() {
    let broker = Broker::start();
    let mut capable = broker.channel();
    let mut legacy = broker.options().without_capabilities().connect().unwrap();
    legacy.open_channel(1).unwrap();
    capable.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    capable.consume(1, "q", "able").unwrap();
    legacy.consume(1, "q", "unable").unwrap();
    let mut deleter = broker.channel();
    deleter.delete_queue(1, "q").unwrap();
    assert_eq!(capable.await_cancel(1).unwrap(), "able");
    capable.round_trip(1).unwrap();
    assert_eq!(capable.pending_methods(1), [], "basic.cancel must be sent only once");
    // A client without `consumer_cancel_notify` is not notified, but can reuse its consumer tag.
    legacy.round_trip(1).unwrap();
    assert_eq!(legacy.pending_methods(1), []);
    deleter.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    legacy.consume(1, "q", "unable").unwrap();
    capable.consume(1, "q", "able").unwrap();
}

#[test]
fn non_utf8_queue_name_does_not_break_listings() {
    let broker = Broker::start();
    let mut client = broker.channel();
    match client.declare_queue(1, [b'q', 0xFF], DURABLE, &table! {}) {
        Ok(_) => {}
        Err(failure) => {
            let (code, _) = failure.reply().expect("a clean refusal");
            assert!([406, 501, 502].contains(&code), "{failure:?}");
        }
    }
    assert_eq!(broker.api.get("queues").status, 200);
    assert_eq!(broker.api.get(&format!("queues/{}", broker.vhost_segment())).status, 200);
}

#[test]
fn guest_can_connect_from_ipv4_mapped_loopback() {
    let port = e2e::node::free_port();
    let Some(broker) =
        Broker::start_local(NodeBuilder::new().set("listeners.amqp", format!("[::]:{port}")))
    else {
        return;
    };
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], port));
    let mut client = e2e::client::connect::ConnectOptions::new(address).connect().unwrap();
    client.open_channel(1).unwrap();
    drop(broker);
}

#[test]
fn connection_limit_holds_in_a_burst() {
    let broker = Broker::start();
    let path = format!("vhost-limits/{}/max-connections", broker.vhost_segment());
    assert!(broker.api.put(&path, &serde_json::json!({ "value": 10 })).status < 300);
    let attempts = scaled_count(60, 200);
    let options = broker.options();
    let clients: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..attempts)
            .map(|_| {
                let options = options.clone();
                scope.spawn(move || options.connect())
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let text = format!(
        "NOT_ALLOWED - access to vhost '{}' refused for user 'guest': connection limit (10) is \
         reached",
        broker.vhost
    );
    let mut succeeded = 0;
    for client in &clients {
        match client {
            Ok(_) => succeeded += 1,
            Err(ClientError::Connection { code: 530, text: actual, .. }) => {
                assert_eq!(*actual, text);
            }
            Err(other) => panic!("{other:?}"),
        }
    }
    // RabbitMQ 4.3 may exceed the limit by one or two connections.
    assert!(succeeded <= 10 || !broker.is_leveret(), "{succeeded} of {attempts}");
    assert!(succeeded > 0 || !broker.is_leveret());
    drop(clients);
    // Closing the connections frees their slots.
    e2e::wait::until("a connection succeeds", || options.connect().is_ok());
}

#[test]
fn auto_delete_queues_leak_no_resources() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let rounds = scaled_count(300, 100_000);
    let churn = |broker: &Broker, rounds: usize| {
        for _ in 0..rounds {
            let mut client = broker.channel();
            let queue = client.declare_queue(1, "", AUTO_DELETE, &table! {}).unwrap().name;
            client.consume_with(1, &queue, "", NO_ACK, &Table::default()).unwrap();
            client.close().unwrap();
        }
    };
    churn(&broker, rounds / 3 + 50);
    let (memory, files) = (broker.node().resident_bytes(), broker.node().open_fds());
    churn(&broker, rounds);
    until_equal("all queues are deleted", &0, || {
        broker.api.get_json("queues").as_array().map_or(0, Vec::len)
    });
    let node = broker.node();
    e2e::wait::until("the file descriptors are closed", || node.open_fds() <= files + 5);
    let growth = node.resident_bytes().saturating_sub(memory);
    assert!(growth < 16 << 20, "{rounds} rounds added {growth} bytes");
}

#[test]
fn queue_churn_leaks_no_file_descriptors() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    let files = broker.node().open_fds();
    for _ in 0..scaled_count(200, 1000) {
        client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
        client.consume(1, "q", "c").unwrap();
        client.delete_queue(1, "q").unwrap();
        assert_eq!(client.await_cancel(1).unwrap(), "c");
    }
    let after = broker.node().open_fds();
    assert!(after <= files + 5, "{files} before, {after} after");
}
