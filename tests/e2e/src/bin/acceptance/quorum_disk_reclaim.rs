//! `quorum-disk-reclaim`: journal size while gigabytes pass through a quorum queue in which one
//! message stays unacknowledged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, quorum_arguments};
use e2e::node::directory_size;

use crate::{Measurement, format_mib};

/// Maximum number of unconfirmed publishes.
const WINDOW: usize = 1000;
const PREFETCH: u16 = 2000;
/// How far the publisher may run ahead of the consumer's acks. A backlog is live data and would
/// distort the measurement of unreclaimed space.
const MAX_BACKLOG: usize = 2 * WINDOW + PREFETCH as usize;
/// Messages per acknowledgement.
const ACK_BATCH: usize = 100;

pub(crate) fn measure(gib: usize) -> Measurement {
    // The bound is defined for the default segment size.
    let segment_size: u64 = 32 << 20;
    let cluster = ClusterBuilder::new().set("journal.segment_size", "32MiB").start();
    let total = gib << 20;
    let mut holder = cluster.channel(0);
    holder.declare_queue(1, "q", DURABLE, &quorum_arguments()).expect("declare");
    holder.confirm_select(1).expect("enable confirms");
    holder.publish_to_queue(1, "q", "held for the whole time").expect("publish");
    holder.collect_confirms(1, 1).expect("await confirms");
    holder.get(1, "q", false).expect("basic.get").expect("queue is empty");

    let peaks: Vec<AtomicU64> = (0..3).map(|_| AtomicU64::new(0)).collect();
    let stop = AtomicBool::new(false);
    let started = Instant::now();
    std::thread::scope(|scope| {
        let _stop_guard = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                for (node, peak) in cluster.nodes.iter().zip(&peaks) {
                    peak.fetch_max(
                        directory_size(&node.directory.join("journal")),
                        Ordering::Relaxed,
                    );
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        let (ack_tx, ack_rx) = mpsc::channel();
        let consumer = scope.spawn(|| {
            let ack_tx = ack_tx;
            let mut client = cluster.channel(2);
            client.qos(1, PREFETCH, false).expect("qos");
            client.consume(1, "q", "c").expect("consume");
            for n in 1..=total {
                let message = client.await_delivery(1).expect("await delivery");
                if n.is_multiple_of(ACK_BATCH) || n == total {
                    client.ack(1, message.tag, true).expect("ack");
                    client.flush().expect("flush");
                    // The publisher may already have finished.
                    ack_tx.send(()).ok();
                }
            }
            client.round_trip(1).expect("sync after the last ack");
        });
        let mut publisher = cluster.channel(1);
        publisher.confirm_select(1).expect("enable confirms");
        let body = vec![b'x'; 1024];
        let mut confirms = Confirms::default();
        for n in 1..=total {
            publisher.publish_to_queue(1, "q", &body).expect("publish");
            if n > MAX_BACKLOG && n.is_multiple_of(ACK_BATCH) {
                publisher.flush().expect("flush");
                ack_rx.recv().expect("consumer exited early");
            }
            if n > WINDOW && n.is_multiple_of(ACK_BATCH) {
                publisher.await_confirms(1, &mut confirms, n - WINDOW).expect("await confirms");
                confirms.prune();
            }
        }
        publisher.await_confirms(1, &mut confirms, total).expect("await confirms");
        consumer.join().expect("consumer thread panicked");
    });
    let elapsed = started.elapsed();
    let peaks: Vec<u64> = peaks.into_iter().map(AtomicU64::into_inner).collect();
    // Live data: the unacknowledged message, the messages in flight, and the log tail retained for
    // lagging members.
    let live_bytes = MAX_BACKLOG as u64 * 1100 + (8 << 20);
    let bound = 3 * live_bytes + 8 * segment_size;
    let peak = peaks.iter().copied().max().unwrap_or_default();
    let formatted: Vec<String> = peaks.iter().map(|peak| format_mib(*peak)).collect();
    Measurement {
        summary: format!(
            "{gib} GiB in {total} messages in {elapsed:?} with one message unacknowledged: peak \
             journal sizes {} (limit {}); total RSS {}",
            formatted.join(", "),
            format_mib(bound),
            format_mib(cluster.resident_bytes()),
        ),
        passed: peak <= bound,
    }
}

/// Sets the stop flag when dropped, including on panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
