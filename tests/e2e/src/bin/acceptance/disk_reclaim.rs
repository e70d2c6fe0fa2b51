//! `disk-reclaim`: journal size while gigabytes pass through a classic queue in which one message
//! stays unacknowledged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::node::{NodeBuilder, directory_size};
use e2e::table;

use crate::{Measurement, format_mib};

/// Maximum number of unconfirmed publishes.
const WINDOW: usize = 1000;

pub(crate) fn measure(gib: usize) -> Measurement {
    // The default segment size.
    let segment_size: u64 = 32 << 20;
    let node = NodeBuilder::new().set("journal.segment_size", "32MiB").start();
    let total = gib << 20;
    let mut holder = ConnectOptions::new(node.amqp).connect().expect("connect");
    holder.open_channel(1).expect("open channel");
    holder.declare_queue(1, "q", DURABLE, &table! {}).expect("declare");
    holder.confirm_select(1).expect("enable confirms");
    holder.publish_to_queue(1, "q", "held for the whole time").expect("publish");
    holder.collect_confirms(1, 1).expect("await confirms");
    holder.get(1, "q", false).expect("basic.get").expect("queue is empty");

    let journal = node.directory.join("journal");
    let (peak, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let started = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                peak.fetch_max(directory_size(&journal), Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let address = node.amqp;
        // Keeps a backlog from forming, which the limit would have to allow for.
        let (published_tx, published_rx) = mpsc::sync_channel(WINDOW / 100);
        let consumer = scope.spawn(move || {
            let mut client = ConnectOptions::new(address).connect().expect("connect");
            client.open_channel(1).expect("open channel");
            client.qos(1, 2000, false).expect("qos");
            client.consume(1, "q", "c").expect("consume");
            for n in 1..=total {
                let message = client.await_delivery(1).expect("await delivery");
                if n % 100 == 0 || n == total {
                    client.ack(1, message.tag, true).expect("ack");
                    client.flush().expect("flush");
                    _ = published_rx.recv();
                }
            }
            client.round_trip(1).expect("wait until the last ack is processed");
        });
        let mut publisher = ConnectOptions::new(address).connect().expect("connect");
        publisher.open_channel(1).expect("open channel");
        publisher.confirm_select(1).expect("enable confirms");
        let body = vec![b'x'; 1024];
        let mut confirms = Confirms::default();
        for n in 1..=total {
            publisher.publish_to_queue(1, "q", &body).expect("publish");
            if n.is_multiple_of(100) {
                publisher.flush().expect("flush");
                published_tx.send(()).expect("the consumer is running");
            }
            if n > WINDOW && n.is_multiple_of(100) {
                publisher.await_confirms(1, &mut confirms, n - WINDOW).expect("await confirms");
                confirms.prune();
            }
        }
        drop(published_tx);
        publisher.await_confirms(1, &mut confirms, total).expect("await confirms");
        consumer.join().expect("consumer thread panicked");
        stop.store(true, Ordering::Relaxed);
    });
    let peak = peak.into_inner();
    // Live data: the unacknowledged message and the messages in flight.
    let live_bytes = (2 * WINDOW as u64 + 2000) * 1100;
    // The limit documented for `journal.segment_size`.
    let bound = 3 * live_bytes + 8 * segment_size;
    let remaining = holder.inspect_queue(1, "q").expect("inspect queue").messages;
    Measurement {
        summary: format!(
            "{gib} GiB in {total} messages in {:?} with one message unacknowledged: peak journal \
             size {} (limit {}); RSS {}; {remaining} messages still ready",
            started.elapsed(),
            format_mib(peak),
            format_mib(bound),
            format_mib(node.resident_bytes()),
        ),
        passed: peak <= bound && remaining == 0,
    }
}
