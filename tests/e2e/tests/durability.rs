//! Recovery from restarts and crashes, disk usage and resource alarms on a single node.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use e2e::broker::Broker;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::client::{Client, ClientError};
use e2e::content::Properties;
use e2e::load::CrashTest;
use e2e::node::{NodeBuilder, directory_size};
use e2e::table;
use e2e::wait::{scaled_count, until};
use serde_json::json;

#[test]
fn a_confirmed_message_survives_a_restart_and_a_crash() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! { "x-max-priority" => 3 }).unwrap();
    client.declare_exchange(1, "x", "topic", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", "x", "a.#", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    let properties = Properties {
        headers: Some(table! { "k" => "v" }),
        priority: Some(2),
        message_id: Some("id".into()),
        ..Properties::persistent()
    };
    client.publish(1, "x", "a.b", &properties, "persistent").unwrap();
    client.publish(1, "x", "a.b", &Properties::transient(), "transient").unwrap();
    client.collect_confirms(1, 2).unwrap();
    for crash in [false, true, false] {
        if crash {
            broker.node().kill_and_restart();
        } else {
            broker.node().restart();
        }
        let mut client = broker.channel();
        assert_eq!(
            client.inspect_queue(1, "q").unwrap().messages,
            1,
            "the transient message must be dropped"
        );
        let message = client.get(1, "q", false).unwrap().unwrap();
        assert_eq!(message.text(), "persistent");
        assert_eq!(message.properties, properties);
        assert_eq!((message.exchange.as_str(), message.routing_key.as_str()), ("x", "a.b"));
        client.nack(1, message.tag, false, true).unwrap();
        client.round_trip(1).unwrap();
    }
    let mut client = broker.channel();
    client.publish(1, "x", "a.c", &Properties::persistent(), "routed as before").unwrap();
    client.round_trip(1).unwrap();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 2);
}

#[test]
fn metadata_survives_a_crash() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "durable", DURABLE, &table! { "x-max-length" => 7 }).unwrap();
    client.declare_queue(1, "transient", 0, &table! {}).unwrap();
    client.declare_queue(1, "exclusive", EXCLUSIVE, &table! {}).unwrap();
    client.declare_exchange(1, "x", "direct", DURABLE, &table! {}).unwrap();
    client.declare_exchange(1, "gone", "direct", 0, &table! {}).unwrap();
    client.bind(1, "durable", "x", "k", &table! {}).unwrap();
    client.bind(1, "transient", "x", "k", &table! {}).unwrap();
    client.publish_to_queue(1, "transient", "m").unwrap();
    client.round_trip(1).unwrap();
    broker.add_user("alice", ".*", ".*", ".*");
    broker.set_policy("p", "^durable$", &json!({ "message-ttl": 60_000 }));
    broker.node().kill_and_restart();
    let mut names: Vec<String> = broker
        .api
        .get_json("queues")
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|queue| queue["name"].as_str().map(str::to_owned))
        .collect();
    names.sort();
    assert_eq!(names, ["durable"]);
    let queue = broker.api.get_json(&broker.queue_path("durable"));
    assert_eq!(queue["arguments"]["x-max-length"], 7);
    assert_eq!(queue["policy"], "p");
    assert_eq!(broker.api.get(&broker.exchange_path("gone")).status, 404);
    let bindings = broker.api.get_json(&format!("{}/bindings/source", broker.exchange_path("x")));
    assert_eq!(bindings.as_array().map(Vec::len), Some(1));
    let mut client = broker.options().login("alice", "secret").connect().unwrap();
    client.open_channel(1).unwrap();
    client.declare_queue(1, "durable", DURABLE, &table! { "x-max-length" => 7 }).unwrap();
    transient_queue_starts_empty(&broker);
}

fn transient_queue_starts_empty(broker: &Broker) {
    let mut client = broker.channel();
    match client.inspect_queue(1, "transient") {
        Err(ClientError::Channel { code: 404, .. }) => {}
        other => panic!("{other:?}"),
    }
    client.open_channel(1).unwrap();
    client.declare_queue(1, "transient", 0, &table! {}).unwrap();
    assert_eq!(client.inspect_queue(1, "transient").unwrap().messages, 0);
}

#[test]
fn crash_under_load_loses_no_confirmed_messages() {
    if std::env::var_os("E2E_BROKER_URI").is_some() {
        return;
    }
    for fanout in [false, true] {
        let mut node = NodeBuilder::new().start();
        let mut report = CrashTest::new(7, fanout);
        for _ in 0..scaled_count(2, 100) {
            report.run_round(&mut node);
        }
        eprintln!("{report}");
        report.assert_valid();
    }
}

/// Returns each file under `directory` with its length, excluding trailing zeros. Files that
/// contain only zeros are skipped.
fn used_file_lengths(directory: &std::path::Path) -> Vec<(std::path::PathBuf, u64)> {
    let mut found = Vec::new();
    let mut pending_dirs = vec![directory.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                pending_dirs.push(path);
            } else if let Ok(bytes) = fs::read(&path)
                && let Some(last) = bytes.iter().rposition(|byte| *byte != 0)
            {
                found.push((path, last as u64 + 1));
            }
        }
    }
    found.sort();
    found
}

#[test]
fn torn_journal_tail_preserves_earlier_messages() {
    // A cut of one byte is the smallest that recovery must detect.
    let cuts = [1, 300, 7, 64, 513, 4096];
    for cut in cuts.into_iter().take(scaled_count(2, cuts.len())) {
        for zero_fill in [false, true] {
            let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
            let mut client = broker.channel();
            client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
            client.confirm_select(1).unwrap();
            for n in 0..100 {
                client.publish_to_queue(1, "q", format!("{n}-{}", "x".repeat(500))).unwrap();
            }
            client.collect_confirms(1, 100).unwrap();
            broker.node().kill();
            let journal = broker.node().directory.join("journal");
            let (path, length) = used_file_lengths(&journal)
                .into_iter()
                .filter(|(path, _)| fs::metadata(path).is_ok_and(|m| m.len() >= 1 << 20))
                .max_by_key(|(_, length)| *length)
                .expect("the journal has a segment with content");
            let size = fs::metadata(&path).unwrap().len();
            let file = File::options().write(true).open(&path).unwrap();
            file.set_len(length.saturating_sub(cut)).unwrap();
            if zero_fill {
                file.set_len(size).unwrap();
            }
            drop(file);
            broker.node().start();
            let mut client = broker.channel();
            let rest: Vec<usize> = client
                .consume_ready(1, "q")
                .unwrap()
                .iter()
                .map(|message| message.text().split('-').next().unwrap().parse().unwrap())
                .collect();
            assert!(rest.len() >= 80, "cut {cut}, zero {zero_fill}: {} of 100 left", rest.len());
            assert_eq!(rest, (0..rest.len()).collect::<Vec<_>>(), "expected an ordered prefix");
            client.publish_to_queue(1, "q", "new").unwrap();
            assert_eq!(client.await_get(1, "q").text(), "new");
        }
    }
}

#[test]
fn old_unacked_message_does_not_block_reclaim() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "old").unwrap();
    client.collect_confirms(1, 1).unwrap();
    client.get(1, "q", false).unwrap().expect("the queue has a message");
    let total = scaled_count(30_000, 2_000_000);
    let peak = run_traffic(&mut broker, "q", total);
    // Allow three times the live data (the in-flight window) plus eight segments of 4 MiB.
    let bound = 3 * (2 << 20) + 8 * (4 << 20);
    assert!(peak < bound, "{peak} bytes of journal at peak, {bound} allowed");
    eprintln!("peak journal size for {total} messages of 1 KiB: {peak} bytes");
}

/// Publishes and consumes `total` messages of 1 KiB. Returns the peak journal size in bytes.
fn run_traffic(broker: &mut Broker, queue: &str, total: usize) -> u64 {
    let window = 1000;
    let mut consumer = broker.channel();
    consumer.qos(1, 500, false).unwrap();
    consumer.consume(1, queue, "c").unwrap();
    let mut publisher = broker.channel();
    publisher.confirm_select(1).unwrap();
    let mut confirms = e2e::client::confirms::Confirms::default();
    let journal = broker.node().directory.join("journal");
    let mut peak = 0;
    let body = vec![b'x'; 1024];
    for n in 1..=total {
        publisher.publish_to_queue(1, queue, &body).unwrap();
        if n % window == 0 {
            publisher.await_confirms(1, &mut confirms, n).unwrap();
            for _ in 0..window {
                let message = consumer.await_delivery(1).unwrap();
                if message.tag.is_multiple_of(100) {
                    consumer.ack(1, message.tag, true).unwrap();
                    consumer.flush().unwrap();
                }
            }
            peak = peak.max(directory_size(&journal));
        }
    }
    peak
}

#[test]
fn consumer_churn_uses_no_disk_space() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let churn_consumers = |client: &mut Client, times: usize| {
        for _ in 0..times {
            client.consume(1, "q", "c").unwrap();
            client.cancel(1, "c").unwrap();
            assert!(client.get(1, "q", true).unwrap().is_none());
        }
    };
    // Wait until the journal has finished preallocating its first segments.
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut before = 0;
    while before != broker.node().disk_usage() {
        assert!(Instant::now() < deadline, "disk usage did not stabilise: {before} bytes");
        before = broker.node().disk_usage();
        churn_consumers(&mut client, 500);
    }
    churn_consumers(&mut client, scaled_count(500, 200_000));
    let after = broker.node().disk_usage();
    assert!(after <= before + (1 << 20), "{before} bytes before, {after} after");
}

#[test]
fn disk_space_of_expired_messages_is_reclaimed() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    // In both cases, far more is written than the bound below.
    let (total, size) = (scaled_count(2000, 1_000_000), scaled_count(20_000, 500));
    let mut client = broker.channel();
    let arguments = table! {
        "x-message-ttl" => 100,
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    let mut consumer = broker.channel();
    consumer.qos(1, 1000, false).unwrap();
    consumer.consume(1, "dead", "c").unwrap();
    client.confirm_select(1).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut confirms = e2e::client::confirms::Confirms::default();
            for n in 1..=total {
                client.publish_to_queue(1, "q", vec![b'x'; size]).unwrap();
                if n % 1000 == 0 {
                    client.await_confirms(1, &mut confirms, n).unwrap();
                }
            }
            client.await_confirms(1, &mut confirms, total).unwrap();
        });
        for n in 1..=total {
            let message = consumer.await_delivery(1).unwrap();
            if n % 100 == 0 || n == total {
                consumer.ack(1, message.tag, true).unwrap();
                consumer.flush().unwrap();
            }
        }
    });
    consumer.round_trip(1).unwrap();
    let bound = 8 * (4 << 20) + (1 << 20);
    let node = broker.node();
    until("the disk space is reclaimed", || {
        directory_size(&node.directory.join("journal")) <= bound
    });
}

fn declare_is_atomic_during_disk_alarm(broker: &Broker) {
    let mut client = broker.connect();
    let declared =
        client.open_channel(1).and_then(|()| client.declare_queue(1, "new", DURABLE, &table! {}));
    let exists = broker.api.get(&broker.queue_path("new")).status == 200;
    assert_eq!(declared.is_ok(), exists, "{declared:?}");
}

#[test]
fn alarms_block_publishers_only() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for n in 0..10 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    client.collect_confirms(1, 10).unwrap();
    broker.node().stop();
    // No disk has this much free space, so the alarm is raised at startup.
    broker.node().set("disk.free_limit", "900TiB");
    broker.node().spawn();
    until("the node accepts AMQP connections", || {
        broker.node.as_ref().is_some_and(e2e::node::Node::accepts_amqp)
    });
    let mut publisher = broker.channel();
    publisher.publish_to_queue(1, "q", "blocked").unwrap();
    let reason = publisher.await_blocked().unwrap();
    assert!(reason.starts_with("low on disk (node ") && reason.ends_with("queue 'q')"), "{reason}");
    // Consumers are not blocked.
    let mut consumer = broker.channel();
    consumer.consume(1, "q", "c").unwrap();
    for n in 0..10 {
        let message = consumer.await_delivery(1).unwrap();
        assert_eq!(message.text(), n.to_string());
        consumer.ack(1, message.tag, false).unwrap();
    }
    consumer.round_trip(1).unwrap();
    // No publish is stored, not even the one that triggered `connection.blocked`.
    publisher.publish_to_queue(1, "q", "waits in the socket").unwrap();
    publisher.flush().unwrap();
    assert_eq!(consumer.inspect_queue(1, "q").unwrap().messages, 0);
    assert!(consumer.take_delivery(1).is_none());
    // Publishing over HTTP is refused.
    let path = format!("{}/publish", broker.exchange_path("amq.default"));
    let body = json!({
        "routing_key": "q", "properties": {}, "payload": "m", "payload_encoding": "string",
    });
    let response = broker.api.post(&path, &body);
    assert!(response.status >= 400, "{} {}", response.status, response.text());
    let response = broker.api.get("health/checks/local-alarms");
    assert_eq!(response.status, 503, "{}", response.text());
    let node = broker.api.get_json("nodes")[0].clone();
    assert_eq!(node["disk_free_alarm"], true);
    assert_eq!(node["mem_alarm"], false);
    declare_is_atomic_during_disk_alarm(&broker);
}

#[test]
fn zero_memory_limit_blocks_publishers() {
    let Some(broker) = Broker::start_local(NodeBuilder::new().set("memory.limit", "0")) else {
        return;
    };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "blocked").unwrap();
    assert_eq!(client.await_blocked().unwrap(), "low on memory");
    // No publish is read, not even the one that triggered `connection.blocked`.
    client.publish_to_queue(1, "q", "waits in the socket").unwrap();
    client.flush().unwrap();
    let mut other = broker.channel();
    assert_eq!(other.inspect_queue(1, "q").unwrap().messages, 0);
}

#[test]
fn startup_with_many_queues_is_fast() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let queues = scaled_count(500, 10_000);
    let messages_per_queue = scaled_count(10, 100);
    let mut client = broker.channel();
    let names: Vec<String> = (0..queues).map(|n| format!("q-{n}")).collect();
    client.declare_durable_queues(1, &names).unwrap();
    client.confirm_select(1).unwrap();
    let mut confirms = e2e::client::confirms::Confirms::default();
    let mut published = 0;
    for _ in 0..messages_per_queue {
        for name in &names {
            client.publish_to_queue(1, name, "message").unwrap();
            published += 1;
            if published % 500 == 0 {
                client.await_confirms(1, &mut confirms, published).unwrap();
                confirms.prune();
            }
        }
    }
    client.await_confirms(1, &mut confirms, published).unwrap();
    let restart_time = broker.node().restart();
    let recovery_time = broker.node().kill_and_restart();
    eprintln!(
        "startup with {queues} queues: {restart_time:?} after a clean stop, {recovery_time:?} \
         after a crash"
    );
    assert!(restart_time < Duration::from_secs(30) && recovery_time < Duration::from_secs(30));
    let mut client = broker.channel();
    for n in [0, queues / 2, queues - 1] {
        assert_eq!(
            client.inspect_queue(1, &format!("q-{n}")).unwrap().messages as usize,
            messages_per_queue
        );
    }
}

#[test]
fn large_backlog_survives_a_crash() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let total = scaled_count(20_000, 1_000_000);
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! { "x-delivery-limit" => 100 }).unwrap();
    client.confirm_select(1).unwrap();
    let mut confirms = e2e::client::confirms::Confirms::default();
    for n in 1..=total {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
        if n % 5000 == 0 || n == total {
            client.await_confirms(1, &mut confirms, n).unwrap();
        }
    }
    // Ack a third of the deliveries, reject a third and leave the rest unacknowledged.
    client.open_channel(2).unwrap();
    for n in 1..=30 {
        let message = client.get(2, "q", false).unwrap().unwrap();
        assert_eq!(message.text(), n.to_string());
        match n % 3 {
            0 => client.ack(2, message.tag, false).unwrap(),
            1 => {}
            _ => client.nack(2, message.tag, false, false).unwrap(),
        }
    }
    client.round_trip(2).unwrap();
    // The acks are durable once a later publish is confirmed.
    client.publish_to_queue(1, "q", (total + 1).to_string()).unwrap();
    client.await_confirms(1, &mut confirms, total + 1).unwrap();
    broker.node().kill_and_restart();
    let mut client = broker.channel();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages as usize, total + 1 - 20);
    let first = client.get(1, "q", true).unwrap().unwrap();
    assert_eq!((first.text().as_str(), first.redelivered), ("1", true));
    let all = client.consume_ready(1, "q").unwrap();
    let numbers: Vec<usize> = all.iter().map(|message| message.text().parse().unwrap()).collect();
    let expected: Vec<usize> = (2..=total + 1).filter(|n| *n > 30 || n % 3 == 1).collect();
    assert_eq!(numbers, expected);
}

#[test]
fn shutdown_is_clean_when_a_client_ignores_connection_close() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut silent = broker.channel();
    silent.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for n in 0..2 {
        silent.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    until("both messages are queued", || silent.inspect_queue(1, "q").unwrap().messages == 2);
    assert_eq!(silent.await_get_unacked(1, "q").text(), "0");
    broker.node().restart();
    drop(silent);
    let messages = broker.channel().consume_ready(1, "q").unwrap();
    let redelivered: Vec<_> = messages.iter().map(|message| message.redelivered).collect();
    assert_eq!(redelivered, [true, false]);
}

#[test]
fn shared_fanout_bodies_survive_compaction() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let total = scaled_count(1000, 20_000);
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "fanout", DURABLE, &table! {}).unwrap();
    let queues: Vec<String> = (0..10).map(|n| format!("q{n}")).collect();
    for queue in &queues {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        client.bind(1, queue, "x", "", &table! {}).unwrap();
    }
    client.confirm_select(1).unwrap();
    let body = vec![b'x'; 2000];
    for _ in 0..total {
        client.publish(1, "x", "", &Properties::persistent(), &body).unwrap();
    }
    client.collect_confirms(1, total).unwrap();
    let stored = directory_size(&broker.node().directory.join("journal"));
    assert!(
        stored < (total as u64 * 2000) * 3 + (24 << 20),
        "ten queues share one copy: {stored} bytes for {total} messages"
    );
    // Drain the queues one at a time, with traffic in between to trigger journal compaction.
    client.declare_queue(1, "filler", DURABLE, &table! {}).unwrap();
    for (index, queue) in queues.iter().enumerate() {
        if index == 9 {
            broker.node().kill_and_restart();
            client = broker.channel();
        }
        let messages = client.consume_ready(1, queue).unwrap();
        assert_eq!(messages.len(), total, "{queue}");
        assert!(messages.iter().all(|message| message.body == body));
        if index < 8 {
            run_traffic(&mut broker, "filler", 3000);
        }
    }
}

#[test]
fn restarts_do_not_increase_disk_usage() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    client.collect_confirms(1, 1).unwrap();
    drop(client);
    let count_files = |directory: &std::path::Path| {
        let mut seen = 0_usize;
        let mut pending_dirs = vec![directory.to_owned()];
        while let Some(dir) = pending_dirs.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                seen += 1;
                if entry.path().is_dir() {
                    pending_dirs.push(entry.path());
                }
            }
        }
        seen
    };
    let node = broker.node();
    let mut disk_usage = Vec::new();
    for round in 0..scaled_count(6, 300) {
        let _ = if round % 2 == 0 { node.restart() } else { node.kill_and_restart() };
        disk_usage.push((count_files(&node.directory), node.disk_usage()));
    }
    // Each start opens a new segment, and the next restart can come before compaction frees one.
    let (files, bytes) = disk_usage[1];
    until(&format!("the disk usage returns to its early level: {disk_usage:?}"), || {
        count_files(&node.directory) <= files + 10 && node.disk_usage() <= bytes + (8 << 20)
    });
    let mut client = broker.channel();
    assert_eq!(client.consume_ready(1, "q").unwrap().len(), 1);
}

#[test]
fn acks_survive_a_clean_stop() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for n in 0..1000 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    client.collect_confirms(1, 1000).unwrap();
    client.consume(1, "q", "c").unwrap();
    let unacked = client.await_deliveries(1, 1000).unwrap();
    for message in unacked.iter().step_by(2) {
        client.ack(1, message.tag, false).unwrap();
    }
    client.round_trip(1).unwrap();
    broker.node().restart();
    let mut client = broker.channel();
    let rest = client.consume_ready(1, "q").unwrap();
    let numbers: Vec<usize> = rest.iter().map(|message| message.text().parse().unwrap()).collect();
    assert_eq!(numbers, (0..1000).filter(|n| n % 2 == 1).collect::<Vec<_>>());
    assert!(rest.iter().all(|message| message.redelivered));
}

#[test]
fn idle_node_does_not_write_to_disk() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let directory = broker.node().directory.clone();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    broker.set_policy("p", "^q$", &json!({ "max-length": 10 }));
    client.round_trip(1).unwrap();
    let written = || broker.node.as_ref().unwrap().written_bytes();
    // The node must not be polled meanwhile, because its responses also count as written bytes.
    let idle_for = |millis: usize| std::thread::sleep(Duration::from_millis(millis as u64));
    until("the node has preallocated its files", || {
        let before = written();
        idle_for(1000);
        written() - before < 64 << 10
    });
    let (disk, before) = (directory_size(&directory), written());
    idle_for(scaled_count(3000, 600_000));
    let idle_bytes = written() - before;
    // Files are preallocated in large chunks, so the bound does not depend on the idle time.
    assert!(idle_bytes < 4 << 20, "{idle_bytes} bytes written while idle");
    assert!(directory_size(&directory) <= disk + (256 << 10));
}

#[test]
#[ignore = "needs OTHER_BIN, a broker with another RocksDB library; `make test-full` provides it"]
fn metadata_store_is_portable_between_rocksdb_libraries() {
    let mut node = NodeBuilder::new().start();
    let mut other = std::env::var_os("OTHER_BIN").expect("OTHER_BIN is set").into();
    let api = e2e::http::Api::new(node.http);
    // Each binary reads the other's tables after a shutdown, and its write-ahead log after a kill.
    for round in 0..6 {
        assert_eq!(api.put(&format!("vhosts/v{round}"), &json!({})).status, 201);
        std::mem::swap(&mut node.binary, &mut other);
        if round / 2 == 1 {
            node.kill();
        } else {
            assert!(node.stop().success());
        }
        node.start();
        for earlier in 0..=round {
            api.get_json(&format!("vhosts/v{earlier}"));
        }
    }
    // An automatic rebuild would hide a store that cannot be read.
    assert!(!node.log().contains("rebuilding the metadata store"));
}
