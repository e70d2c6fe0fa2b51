//! `resource-limits`, first part: an unthrottled publisher and a consumer that cannot keep up.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use e2e::client::basic::NO_ACK;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::node::NodeBuilder;
use e2e::table;

use crate::{Measurement, format_mib};

/// Memory usage, in bytes, at which the alarm blocks publishers.
const MEMORY_LIMIT: u64 = 512 << 20;
/// Bytes that may be written before the disk alarm blocks publishers.
const DISK_BUDGET: u64 = 8 << 30;

/// Long, because another process that fills the disk can keep the publisher blocked.
const DELIVERY_TIMEOUT: Duration = Duration::from_hours(1);

pub(crate) fn measure(seconds: usize) -> Measurement {
    let free = free_bytes();
    let node = NodeBuilder::new()
        .set("journal.segment_size", "32MiB")
        .set("memory.limit", "512MiB")
        .set("disk.free_limit", free.saturating_sub(DISK_BUDGET).to_string())
        .start();
    let mut client = ConnectOptions::new(node.amqp).connect().expect("connect");
    client.open_channel(1).expect("open channel");
    for queue in ["slow", "other"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).expect("declare");
    }
    let duration = Duration::from_secs(seconds as u64);
    // The consumer speeds up when the time is up, not when the publisher finishes: the publisher
    // may be blocked for lack of disk space, which only consuming frees.
    let stop = AtomicBool::new(false);
    let total = AtomicU64::new(u64::MAX);
    let (peak, slowest) = (AtomicU64::new(0), AtomicU64::new(0));
    let address = node.amqp;
    let body = vec![b'x'; 1000];
    let (published, consumed, probes) = std::thread::scope(|scope| {
        let (stop, total) = (&stop, &total);
        let publisher = scope.spawn(|| {
            let mut client = ConnectOptions::new(address).connect().expect("connect");
            client.open_channel(1).expect("open channel");
            let started = Instant::now();
            let mut published = 0_u64;
            while started.elapsed() < duration {
                let mut text = format!("{published}-").into_bytes();
                text.extend_from_slice(&body);
                client.publish_to_queue(1, "slow", text).expect("publish");
                published += 1;
            }
            client.timeout = Duration::from_hours(1);
            client.round_trip(1).expect("sync after the last publish");
            total.store(published, Ordering::Relaxed);
            published
        });
        // Reads at most a thousand messages per second.
        let consumer = scope.spawn(move || {
            let mut client = ConnectOptions::new(address).connect().expect("connect");
            client.open_channel(1).expect("open channel");
            client.consume_with(1, "slow", "c", NO_ACK, &table! {}).expect("consume");
            let mut expected = 0_u64;
            let mut out_of_order = 0_u64;
            client.timeout = DELIVERY_TIMEOUT;
            while expected < total.load(Ordering::Relaxed) {
                let slow = !stop.load(Ordering::Relaxed);
                let Ok(message) = client.await_delivery(1) else { break };
                let number: u64 =
                    message.text().split('-').next().and_then(|t| t.parse().ok()).unwrap_or(0);
                out_of_order += u64::from(number != expected);
                expected = number + 1;
                if slow {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            (expected, out_of_order)
        });
        // An unrelated client, whose passive declares and gets must still be served.
        let prober = scope.spawn(|| {
            let mut client = ConnectOptions::new(address).connect().expect("connect");
            client.open_channel(1).expect("open channel");
            let mut probes = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                client.inspect_queue(1, "other").expect("passive declare");
                client.get(1, "other", true).expect("basic.get");
                let elapsed = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
                slowest.fetch_max(elapsed, Ordering::Relaxed);
                peak.fetch_max(node.resident_bytes(), Ordering::Relaxed);
                probes += 1;
                std::thread::sleep(Duration::from_millis(20));
            }
            probes
        });
        std::thread::sleep(duration);
        stop.store(true, Ordering::Relaxed);
        let published = publisher.join().expect("publisher thread panicked");
        (
            published,
            consumer.join().expect("consumer thread panicked"),
            prober.join().expect("probe thread panicked"),
        )
    });
    let (received, out_of_order) = consumed;
    let peak = peak.into_inner();
    Measurement {
        summary: format!(
            "{seconds} s of unthrottled publishing: {published} published, {received} received, \
             {out_of_order} out of order or lost; peak RSS {} (limit {}); {probes} probes by \
             another client, slowest {} ms",
            format_mib(peak),
            format_mib(MEMORY_LIMIT),
            slowest.into_inner() / 1000
        ),
        passed: received == published && out_of_order == 0 && peak <= MEMORY_LIMIT,
    }
}

/// Returns the free space on the file system of the temporary directory.
fn free_bytes() -> u64 {
    let output = std::process::Command::new("df")
        .args(["--output=avail", "-B1"])
        .arg(std::env::temp_dir())
        .output()
        .expect("run df");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines().nth(1).and_then(|line| line.trim().parse().ok()).expect("parse df output")
}
