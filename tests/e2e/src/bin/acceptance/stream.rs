//! `stream`: replay of a stream that is much larger than memory, and the cost of catching up a
//! restarted member. Each body starts with the offset that the message must get.

use std::net::SocketAddr;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use e2e::client::Client;
use e2e::client::confirms::Confirms;
use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, channel_with_timeout};
use e2e::node::NodeBuilder;
use e2e::table;

use crate::{Measurement, format_mib};

const STREAM: &str = "events";
const BODY_BYTES: usize = 1024;
const MESSAGES_PER_MIB: usize = (1 << 20) / BODY_BYTES;
const MEMORY_LIMIT: u64 = 256 << 20;
const CONSUMERS: usize = 10;
const PREFETCH: u16 = 2000;
const ACK_INTERVAL: u64 = 500;
const MAX_IN_FLIGHT: usize = 2000;
/// The size of the replicated stream when its member stops.
const REPLICATED_MIB: usize = 200;
const MISSED_MIB: usize = 40;
const TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) fn measure(mib: usize) -> Vec<Measurement> {
    vec![measure_replay(mib), measure_catch_up()]
}

fn measure_replay(mib: usize) -> Measurement {
    let node = NodeBuilder::new()
        .set("journal.segment_size", "32MiB")
        .set("memory.limit", format!("{}MiB", MEMORY_LIMIT >> 20))
        .start();
    let (address, count) = (node.amqp, mib * MESSAGES_PER_MIB);
    eprintln!("publishing {count} messages");
    let started = Instant::now();
    publish(address, 0..count);
    let publish_time = started.elapsed();
    let publish_peak = node.peak_resident_bytes();

    eprintln!("replaying with {CONSUMERS} consumers");
    let started = Instant::now();
    let consumers: Vec<_> =
        (0..CONSUMERS).map(|_| thread::spawn(move || replay(address, count))).collect();
    let errors: Vec<String> = consumers
        .into_iter()
        .filter_map(|consumer| consumer.join().expect("the consumer panicked").err())
        .collect();
    let replay_time = started.elapsed();
    let peak = node.peak_resident_bytes();
    let outcome = if errors.is_empty() {
        format!(
            "{CONSUMERS} consumers replayed them in order in {replay_time:.1?} \
             ({} deliveries/s, {} MiB/s)",
            per_second(count * CONSUMERS, replay_time),
            per_second(mib * CONSUMERS, replay_time),
        )
    } else {
        format!("{} of {CONSUMERS} consumers failed: {errors:?}", errors.len())
    };
    Measurement {
        summary: format!(
            "{count} messages of {BODY_BYTES} B confirmed in {publish_time:.1?} ({}/s); {outcome}; \
             peak RSS {} after publishing, {} after the replay (limit {})",
            per_second(count, publish_time),
            format_mib(publish_peak),
            format_mib(peak),
            format_mib(MEMORY_LIMIT),
        ),
        // A process that has exited has no resident memory.
        passed: errors.is_empty() && (1..=MEMORY_LIMIT).contains(&peak),
    }
}

fn measure_catch_up() -> Measurement {
    let mut cluster = ClusterBuilder::new().proxied().set("journal.segment_size", "32MiB").start();
    let replicated = REPLICATED_MIB * MESSAGES_PER_MIB;
    let count = replicated + MISSED_MIB * MESSAGES_PER_MIB;
    eprintln!("publishing {count} messages on three nodes");
    publish(cluster.amqp(0), 0..replicated);
    cluster.await_replicated(0, STREAM);
    cluster.node(2).stop();
    publish(cluster.amqp(0), replicated..count);

    let (before, started) = (cluster.peer_bytes(), Instant::now());
    cluster.start(2);
    cluster.await_replicated(0, STREAM);
    let (traffic, catch_up_time) = ((cluster.peer_bytes() - before) as u64, started.elapsed());
    let replayed = replay(cluster.amqp(2), count);
    let missed = (MISSED_MIB as u64) << 20;
    let limit = missed + missed / 2;
    // Less traffic would mean that the measurement ended before the member had caught up.
    let passed = replayed.is_ok() && (missed..=limit).contains(&traffic);
    if !passed {
        cluster.save_logs();
    }
    Measurement {
        summary: format!(
            "a member that had {REPLICATED_MIB} MiB and missed {MISSED_MIB} MiB restarted and \
             caught up in {catch_up_time:.1?}, with {} of traffic between the nodes (limit {}); \
             replay through its node: {}",
            format_mib(traffic),
            format_mib(limit),
            replayed.err().as_deref().unwrap_or("complete and in order"),
        ),
        passed,
    }
}

fn connect(address: SocketAddr) -> Client {
    channel_with_timeout(address, TIMEOUT).expect("connect")
}

/// Declares the stream and appends the messages with these offsets.
fn publish(address: SocketAddr, offsets: Range<usize>) {
    let mut client = connect(address);
    let arguments = table! { "x-queue-type" => "stream" };
    client.declare_queue(1, STREAM, DURABLE, &arguments).expect("declare stream");
    client.confirm_select(1).expect("enable confirms");
    let (mut confirms, mut body, count) = (Confirms::default(), [b'x'; BODY_BYTES], offsets.len());
    for (sent, offset) in (1_usize..).zip(offsets) {
        body[..8].copy_from_slice(&(offset as u64).to_be_bytes());
        client.publish_to_queue(1, STREAM, body.as_slice()).expect("publish");
        if sent == count || sent.is_multiple_of(MAX_IN_FLIGHT / 10) {
            let required = if sent == count { sent } else { sent.saturating_sub(MAX_IN_FLIGHT) };
            client.await_confirms(1, &mut confirms, required).expect("await confirms");
            assert!(confirms.nacked().is_empty(), "the stream rejected a message");
            confirms.prune();
        }
    }
}

/// Reads the first `count` messages. The error describes the first one that is wrong or missing.
fn replay(address: SocketAddr, count: usize) -> Result<(), String> {
    let mut client = connect(address);
    client.qos(1, PREFETCH, false).expect("set the prefetch count");
    client
        .consume_with(1, STREAM, "", 0, &table! { "x-stream-offset" => "first" })
        .expect("consume");
    for offset in 0..count as u64 {
        let delivery =
            client.await_delivery(1).map_err(|error| format!("{error:?} at offset {offset}"))?;
        if delivery.offset() != offset {
            return Err(format!("received offset {} instead of {offset}", delivery.offset()));
        }
        if delivery.body.len() != BODY_BYTES || !delivery.body.starts_with(&offset.to_be_bytes()) {
            return Err(format!("wrong body at offset {offset}"));
        }
        if delivery.tag.is_multiple_of(ACK_INTERVAL) {
            client.ack(1, delivery.tag, true).expect("acknowledge");
        }
    }
    Ok(())
}

fn per_second(count: usize, time: Duration) -> u128 {
    count as u128 * 1000 / time.as_millis().max(1)
}
