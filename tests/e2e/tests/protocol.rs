//! Connections and channels: cases 1 to 15 and 20 to 22.

use e2e::broker::Broker;
use e2e::client::basic::NO_ACK;
use e2e::client::topology::{AUTO_DELETE, DURABLE, EXCLUSIVE};
use e2e::client::{
    Failure, HEARTBEAT, METHOD, assert_channel_error, assert_connection_error, reply_text,
};
use e2e::codec::{Table, Value, Writer, frame};
use e2e::content::Properties;
use e2e::node::Setup;
use e2e::table;
use e2e::wait::{count, until_equal};

#[test]
fn case_001_heartbeat_on_a_channel_is_505() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.write(&frame(HEARTBEAT, 1, &[])).unwrap();
    match client.await_failure(0) {
        Failure::Connection { code: 505, text, .. } => {
            assert!(text.starts_with("UNEXPECTED_FRAME"), "{text}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn case_002_a_channel_with_an_error_discards_everything() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.open(2).unwrap();
    client.queue(2, "q", DURABLE, &table! {}).unwrap();
    client.answers_close = false;
    client.ack(1, 77, false).unwrap();
    assert_channel_error(client.sync(1), 406, "PRECONDITION_FAILED - unknown delivery tag 77");
    for tag in 1..50 {
        client.ack(1, tag, false).unwrap();
        client.put(1, "q", "lost").unwrap();
    }
    // The other channel lives, and nothing of the first has reached the queue.
    client.put(2, "q", "kept").unwrap();
    until_equal("the message is in the queue", &1, || client.depth(2, "q").unwrap().messages);
    assert_eq!(client.channel_failure(1), None, "only one channel.close");
    client.send_channel_close_ok(1).unwrap();
    client.answers_close = true;
    client.open(1).unwrap();
    client.put(1, "q", "again").unwrap();
    until_equal("the channel is as new", &2, || client.depth(1, "q").unwrap().messages);
}

#[test]
fn case_003_acks_before_channel_close_count() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for round in 0..count(5, 50) {
        let mut confirms = e2e::client::confirms::Confirms::default();
        for _ in 0..100 {
            client.put(1, "q", "m").unwrap();
        }
        // Confirm numbers go on over the rounds.
        confirms.skip((round * 100) as u64);
        client.await_confirms(1, &mut confirms, 100).unwrap();
        client.open(2).unwrap();
        for _ in 0..100 {
            let message = client.get(2, "q", false).unwrap().expect("a message is ready");
            client.ack(2, message.tag, false).unwrap();
        }
        client.close_channel(2).unwrap();
        assert_eq!(client.depth(1, "q").unwrap().messages, 0, "round {round}");
    }
    assert_eq!(client.delete_queue(1, "q").unwrap(), 0);
}

#[test]
fn case_004_nack_zero_multiple_returns_all() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    for n in 0..5 {
        client.put(1, "q", n.to_string()).unwrap();
    }
    client.consume(1, "q", "c").unwrap();
    let first = client.deliveries(1, 5).unwrap();
    assert!(first.iter().all(|message| !message.redelivered));
    client.nack(1, 0, true, true).unwrap();
    let again = client.deliveries(1, 5).unwrap();
    assert!(again.iter().all(|message| message.redelivered));
    assert_eq!(again.iter().map(|message| message.tag).collect::<Vec<_>>(), [6, 7, 8, 9, 10]);
    let texts: Vec<_> = again.iter().map(e2e::content::Delivery::text).collect();
    assert_eq!(texts, ["0", "1", "2", "3", "4"]);
    client.ack(1, 1, false).unwrap();
    assert_channel_error(client.sync(1), 406, "PRECONDITION_FAILED - unknown delivery tag 1");
}

#[test]
fn case_005_tx_ack_all_with_nothing_outstanding() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.tx_select(1).unwrap();
    client.ack(1, 0, true).unwrap();
    client.tx_commit(1).unwrap();
    client.sync(1).unwrap();
}

#[test]
fn case_006_tx_recover_does_not_strand_an_uncommitted_ack() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    client.put(1, "q", "m").unwrap();
    client.open(2).unwrap();
    client.consume(2, "q", "c").unwrap();
    let message = client.delivery(2).unwrap();
    client.tx_select(2).unwrap();
    client.ack(2, message.tag, false).unwrap();
    client.recover(2, true).unwrap();
    client.tx_rollback(2).unwrap();
    client.close_channel(2).unwrap();
    until_equal("the message is back", &1, || client.depth(1, "q").unwrap().messages);
    assert!(client.get(1, "q", true).unwrap().unwrap().redelivered);
}

#[test]
fn a_commit_that_fails_does_nothing() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    client.put(1, "q", "got").unwrap();
    client.open(2).unwrap();
    let message = client.get_soon_unsettled(2, "q");
    client.tx_select(2).unwrap();
    client.ack(2, message.tag, false).unwrap();
    client.put(2, "q", "new").unwrap();
    client.publish(2, "missing", "q", &Properties::persistent(), "nowhere").unwrap();
    let text = format!("NOT_FOUND - no exchange 'missing' in vhost '{}'", broker.vhost);
    assert_channel_error(client.tx_commit(2), 404, &text);
    until_equal("the message is back", &1, || client.depth(1, "q").unwrap().messages);
    assert_eq!(client.get(1, "q", true).unwrap().unwrap().body, b"got");
    assert_eq!(client.depth(1, "q").unwrap().messages, 0);
}

#[test]
fn case_007_recover_without_requeue_is_540() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    client.put(1, "q", "m").unwrap();
    client.consume(1, "q", "c").unwrap();
    client.delivery(1).unwrap();
    assert_connection_error(client.recover(1, false), 540, "NOT_IMPLEMENTED - requeue=false");
    let mut client = broker.channel();
    until_equal("the message is back", &1, || client.depth(1, "q").unwrap().messages);
}

#[test]
fn case_008_cancel_leaves_deliveries_unacknowledged() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    for n in 0..3 {
        client.put(1, "q", n.to_string()).unwrap();
    }
    client.consume(1, "q", "c").unwrap();
    let held = client.deliveries(1, 3).unwrap();
    client.cancel(1, "c").unwrap();
    assert_eq!(client.depth(1, "q").unwrap().messages, 0);
    assert_eq!(client.depth(1, "q").unwrap().consumers, 0);
    client.ack(1, held[2].tag, true).unwrap();
    client.close_channel(1).unwrap();
    client.open(1).unwrap();
    assert_eq!(client.delete_queue(1, "q").unwrap(), 0);
}

#[test]
fn case_009_cancel_while_deliveries_are_in_flight() {
    let broker = Broker::start();
    let total = count(500, 5000);
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for n in 0..total {
        client.put(1, "q", n.to_string()).unwrap();
    }
    client.confirms(1, total).unwrap();
    client.open(2).unwrap();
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
            assert!(!message.redelivered, "nobody gave it back");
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

const LOCKED: &str = "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q' in \
     vhost 'VHOST'. It could be originally declared on another connection or the exclusive \
     property value does not match that of the original declaration.";

#[test]
fn case_010_exclusive_is_checked_before_durable() {
    let broker = Broker::start();
    let text = reply_text(&LOCKED.replace("VHOST", &broker.vhost));
    let mut owner = broker.channel();
    owner.queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
    let mut other = broker.channel();
    assert_channel_error(other.queue(1, "q", DURABLE, &table! {}), 405, &text);
    for flags in [0, DURABLE | EXCLUSIVE, e2e::client::topology::PASSIVE] {
        other.open(1).unwrap();
        assert_channel_error(other.queue(1, "q", flags, &table! {}), 405, &text);
    }
    other.open(1).unwrap();
    assert_channel_error(other.consume(1, "q", "c"), 405, &text);
    other.open(1).unwrap();
    assert_channel_error(other.get(1, "q", true), 405, &text);
    other.open(1).unwrap();
    assert_channel_error(other.purge(1, "q"), 405, &text);
    other.open(1).unwrap();
    assert_channel_error(other.delete_queue(1, "q"), 405, &text);
    other.open(1).unwrap();
    assert_channel_error(other.bind(1, "q", "amq.direct", "k", &table! {}), 405, &text);
}

#[test]
fn case_011_exclusive_queue_is_gone_before_close_ok() {
    let broker = Broker::start();
    for _ in 0..count(30, 200) {
        let mut owner = broker.channel();
        owner.queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
        owner.close().unwrap();
        let mut next = broker.channel();
        if next.queue(1, "q", EXCLUSIVE, &table! {}).is_err() && !broker.is_ours() {
            // RabbitMQ 4.3 answers close-ok before the queue is gone, now and then.
            return;
        }
        next.put(1, "q", "m").unwrap();
        assert!(next.get(1, "q", true).unwrap().is_some(), "the old clean-up left the new queue");
        next.close().unwrap();
    }
    // Killed instead of closed: it may take a moment, but then the new queue stays.
    for _ in 0..count(10, 200) {
        let mut owner = broker.channel();
        owner.queue(1, "q", EXCLUSIVE, &table! {}).unwrap();
        owner.stream().shutdown(std::net::Shutdown::Both).unwrap();
        drop(owner);
        let mut next = broker.connect();
        e2e::wait::until("the name is free", || {
            next.open(1).unwrap();
            match next.queue(1, "q", EXCLUSIVE, &table! {}) {
                Ok(_) => true,
                Err(Failure::Channel { code: 405, .. }) => false,
                Err(other) => panic!("{other:?}"),
            }
        });
        next.put(1, "q", "m").unwrap();
        assert!(next.get(1, "q", true).unwrap().is_some(), "the old clean-up left the new queue");
        next.close().unwrap();
    }
}

#[test]
fn case_012_integer_width_does_not_matter() {
    let broker = Broker::start();
    let vhost = &broker.vhost;
    let mut client = broker.channel();
    client.queue(1, "q", DURABLE, &table! { "x-max-length" => 10 }).unwrap();
    for value in [Value::I64(10), Value::I16(10), Value::I8(10), Value::U8(10)] {
        client.queue(1, "q", DURABLE, &table! { "x-max-length" => value }).unwrap();
    }
    assert_channel_error(
        client.queue(1, "q", DURABLE, &table! { "x-max-length" => 11_i64 }),
        406,
        &format!(
            "PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost \
             '{vhost}': received '11' but current is '10'"
        ),
    );
}

#[test]
fn case_013_largest_priority_is_255() {
    let broker = Broker::start();
    let vhost = broker.vhost.clone();
    let mut client = broker.channel();
    client.queue(1, "ok", DURABLE, &table! { "x-max-priority" => 255 }).unwrap();
    assert_channel_error(
        client.queue(1, "q", DURABLE, &table! { "x-max-priority" => 256 }),
        406,
        &format!(
            "PRECONDITION_FAILED - invalid arg 'x-max-priority' for queue 'q' in vhost \
             '{vhost}': {{max_value_exceeded,256}}"
        ),
    );
}

#[test]
fn case_014_x_death_may_outgrow_the_frame() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.frame_max = Some(8192);
    let mut client = options.connect().unwrap();
    client.open(1).unwrap();
    let arguments = table! {
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead"
    };
    client.queue(1, "q", DURABLE, &arguments).unwrap();
    client.queue(1, "dead", DURABLE, &table! {}).unwrap();
    let headers = table! { "big" => "x".repeat(8192 - 60) };
    client.publish(1, "", "q", &Properties::with_headers(headers), "m").unwrap();
    let message = client.get_soon_unsettled(1, "q");
    client.reject(1, message.tag, false).unwrap();
    // A content header cannot be split, so it is delivered unchanged in an oversized frame.
    client.open(2).unwrap();
    client.consume(2, "dead", "c").unwrap();
    assert_eq!(client.delivery(2).unwrap().properties.deaths().len(), 1);
    assert!(client.largest_frame > 8192, "{}", client.largest_frame);
    // A client with larger frames gets it in any case.
    drop(client);
    let mut client = broker.channel();
    let message = client.get_soon(1, "dead");
    assert_eq!(message.text(), "m");
    assert_eq!(message.properties.deaths().len(), 1);
}

#[test]
fn case_015_confirms_with_the_longest_exchange_name() {
    let broker = Broker::start();
    let total = count(1000, 10_000);
    let name = "x".repeat(255);
    let mut client = broker.channel();
    client.exchange(1, &name, "fanout", DURABLE, &table! {}).unwrap();
    client.queue(1, "q", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", &name, "", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for _ in 0..total {
        client.publish(1, &name, "k", &Properties::persistent(), "m").unwrap();
    }
    assert_eq!(client.confirms(1, total).unwrap().acked().len(), total);
    assert_eq!(client.get(1, "q", true).unwrap().unwrap().exchange, name);
}

#[test]
fn case_020_tables_of_0_9_do_not_poison_the_broker() {
    let Some(mut broker) = Broker::own(Setup::new()) else { return };
    for kind in *b"LU" {
        let mut client = broker.channel();
        let value = if kind == b'L' { vec![0, 0, 0, 0, 0, 0, 0, 9] } else { vec![0, 9] };
        let body = Writer::default().short("x-own").u8(kind).raw(&value).0;
        let declare = Writer::method(50, 10).u16(0).short("q").u8(DURABLE).long(&body);
        match client.call(1, &declare, (50, 11)) {
            Ok(_) => {}
            Err(Failure::Connection { code: 501 | 502, .. }) => {}
            Err(other) => panic!("{other:?}"),
        }
    }
    broker.node().restart();
    broker.channel().sync(1).unwrap();
}

#[test]
fn case_021_get_racing_delete() {
    let broker = Broker::start();
    let rounds = count(100, 1000);
    let mut deleter = broker.channel();
    let mut getter = broker.channel();
    for _ in 0..rounds {
        deleter.queue(1, "q", DURABLE, &table! {}).unwrap();
        deleter.put(1, "q", "m").unwrap();
        deleter.sync(1).unwrap();
        let get = Writer::method(60, 70).u16(0).short("q").u8(1).frame(METHOD, 1);
        let delete = Writer::method(50, 40).u16(0).short("q").u8(0).frame(METHOD, 1);
        getter.write(&get).unwrap();
        deleter.write(&delete).unwrap();
        deleter.await_event(1, |event| event.id == (50, 41)).unwrap();
        match getter.await_event(1, |event| matches!(event.id, (60, 71 | 72))) {
            Ok(_) => {}
            Err(Failure::Channel { code: 404, .. }) => getter.open(1).unwrap(),
            Err(other) => panic!("{other:?}"),
        }
    }
}

#[test]
fn case_022_cancel_is_sent_to_clients_that_understand_it() {
    let broker = Broker::start();
    let mut able = broker.channel();
    let mut unable = broker.options().incapable().connect().unwrap();
    unable.open(1).unwrap();
    able.queue(1, "q", DURABLE, &table! {}).unwrap();
    able.consume(1, "q", "able").unwrap();
    unable.consume(1, "q", "unable").unwrap();
    let mut deleter = broker.channel();
    deleter.delete_queue(1, "q").unwrap();
    assert_eq!(able.await_cancel(1).unwrap(), "able");
    able.sync(1).unwrap();
    assert_eq!(able.waiting(1), [], "only once");
    // The other one hears nothing, and may use the tag again.
    unable.sync(1).unwrap();
    assert_eq!(unable.waiting(1), []);
    deleter.queue(1, "q", DURABLE, &table! {}).unwrap();
    unable.consume(1, "q", "unable").unwrap();
    able.consume(1, "q", "able").unwrap();
}

#[test]
fn case_079_names_that_are_no_utf8() {
    let broker = Broker::start();
    let mut client = broker.channel();
    match client.queue(1, [b'q', 0xFF], DURABLE, &table! {}) {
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
fn case_082_guest_from_a_mapped_loopback_address() {
    let port = e2e::node::free_port();
    let Some(broker) = Broker::own(Setup::new().set("listeners.amqp", format!("[::]:{port}")))
    else {
        return;
    };
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], port));
    let mut client = e2e::client::connect::Options::new(address).connect().unwrap();
    client.open(1).unwrap();
    drop(broker);
}

#[test]
fn case_090_connection_limit_holds_in_a_burst() {
    let broker = Broker::start();
    let path = format!("vhost-limits/{}/max-connections", broker.vhost_segment());
    assert!(broker.api.put(&path, &serde_json::json!({ "value": 10 })).status < 300);
    let attempts = count(60, 200);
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
            Err(Failure::Connection { code: 530, text: seen, .. }) => assert_eq!(*seen, text),
            Err(other) => panic!("{other:?}"),
        }
    }
    // RabbitMQ 4.3 lets one or two more through.
    assert!(succeeded <= 10 || !broker.is_ours(), "{succeeded} of {attempts}");
    assert!(succeeded > 0 || !broker.is_ours());
    drop(clients);
    // The places are free again.
    e2e::wait::until("a connection succeeds", || options.connect().is_ok());
}

#[test]
fn case_094_auto_delete_queues_leave_nothing_behind() {
    let Some(mut broker) = Broker::own(Setup::new()) else { return };
    let rounds = count(300, 100_000);
    let churn = |broker: &Broker, rounds: usize| {
        for _ in 0..rounds {
            let mut client = broker.channel();
            let queue = client.queue(1, "", AUTO_DELETE, &table! {}).unwrap().name;
            client.consume_with(1, &queue, "", NO_ACK, &Table::default()).unwrap();
            client.close().unwrap();
        }
    };
    churn(&broker, rounds / 3 + 50);
    let (memory, files) = (broker.node().resident(), broker.node().descriptors());
    churn(&broker, rounds);
    until_equal("all queues are gone", &0, || {
        broker.api.json("queues").as_array().map_or(0, Vec::len)
    });
    let node = broker.node();
    e2e::wait::until("descriptors are as before", || node.descriptors() <= files + 5);
    let grown = node.resident().saturating_sub(memory);
    assert!(grown < 16 << 20, "{rounds} rounds added {grown} bytes");
}

#[test]
fn case_103_declare_consume_delete_leaves_no_files_open() {
    let Some(mut broker) = Broker::own(Setup::new()) else { return };
    let mut client = broker.channel();
    let files = broker.node().descriptors();
    for _ in 0..count(200, 1000) {
        client.queue(1, "q", DURABLE, &table! {}).unwrap();
        client.consume(1, "q", "c").unwrap();
        client.delete_queue(1, "q").unwrap();
        assert_eq!(client.await_cancel(1).unwrap(), "c");
    }
    let after = broker.node().descriptors();
    assert!(after <= files + 5, "{files} before, {after} after");
}
