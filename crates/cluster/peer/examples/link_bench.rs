//! Measures message throughput and CPU cost between two in-process nodes on loopback.
//!
//! `cargo run --release -p peer --example link_bench [MILLIONS]`
//!
//! CPU time covers both nodes. The sender keeps the send queue full.

#![expect(clippy::print_stdout, reason = "prints benchmark results")]
#![expect(clippy::cast_precision_loss, reason = "results are approximate")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::id::NodeId;
use peer::handler::{DisconnectReason, Handler};
use peer::identity::Identity;
use peer::links::Links;
use peer::options::{DEFAULT_MAX_QUEUE_BYTES, Options};
use peer::responder::Responder;
use peer::secret::Secret;
use tokio::sync::Notify;
use tokio::task::JoinSet;

const B: NodeId = NodeId(2);

#[derive(Default)]
struct Counter {
    messages: AtomicU64,
    calls: AtomicU64,
    up: Notify,
    received: Notify,
}

impl Handler for Counter {
    fn on_up(&self, _: &Identity) {
        self.up.notify_one();
    }

    fn on_down(&self, peer: &Identity, reason: DisconnectReason) {
        println!("{} is down: {reason}", peer.name);
    }

    fn on_messages(&self, _: NodeId, _: u8, messages: &mut Vec<Bytes>) {
        self.messages.fetch_add(messages.len() as u64, Ordering::Relaxed);
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.received.notify_one();
    }

    fn on_request(&self, _: NodeId, _: u8, payload: Bytes, responder: Responder) {
        responder.send(payload);
    }
}

fn options(name: &str, id: u64) -> Options {
    let (name, address) = (name.into(), String::new());
    Options {
        identity: Identity { name, id: NodeId(id), boot: 1, address, handshake_info: Bytes::new() },
        cluster: "bench".into(),
        secret: Secret::new(b"secret"),
        listen: ([127, 0, 0, 1], 0).into(),
        peers: Vec::new(),
        silence_timeout: Duration::from_secs(2),
        max_queue_bytes: DEFAULT_MAX_QUEUE_BYTES,
        tls: None,
    }
}

/// User and system time of the process so far.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("read process statistics");
    let fields: Vec<_> =
        stat.rsplit(") ").next().expect("fields after the command name").split(' ').collect();
    let ticks: u64 =
        fields[11].parse::<u64>().expect("utime") + fields[12].parse::<u64>().expect("stime");
    Duration::from_millis(ticks * 10)
}

struct Stopwatch(Instant, Duration);

impl Stopwatch {
    fn new() -> Self {
        Self(Instant::now(), cpu_time())
    }

    fn report(&self, label: &str, count: u64) {
        let (time, cpu) = (self.0.elapsed(), cpu_time().saturating_sub(self.1));
        println!(
            "{label:<40} {:>10.0}/s {:>8.3} µs CPU each",
            count as f64 / time.as_secs_f64(),
            cpu.as_secs_f64() * 1e6 / count as f64
        );
    }
}

async fn bench_messages(a: &Links, counter: &Counter, count: u64, bytes: usize) {
    let payload = Bytes::from(vec![7; bytes]);
    counter.messages.store(0, Ordering::Relaxed);
    counter.calls.store(0, Ordering::Relaxed);
    let stopwatch = Stopwatch::new();
    for _ in 0..count {
        while a.send(B, 1, payload.clone()).is_err() {
            a.wait_for_capacity(B, 1).await;
        }
    }
    while counter.messages.load(Ordering::Relaxed) < count {
        counter.received.notified().await;
    }
    stopwatch.report(&format!("messages of {bytes} B"), count);
    let calls = counter.calls.load(Ordering::Relaxed);
    println!("{:<40} {:>10.1}", "  messages per batch", count as f64 / calls as f64);
}

async fn bench_requests(a: &Arc<Links>, count: u64, concurrency: u64, bytes: usize) {
    let payload = Bytes::from(vec![7; bytes]);
    let stopwatch = Stopwatch::new();
    let mut tasks = JoinSet::new();
    for _ in 0..concurrency {
        let (links, payload) = (Arc::clone(a), payload.clone());
        tasks.spawn(async move {
            for _ in 0..count / concurrency {
                let timeout = Duration::from_secs(10);
                links.request(B, 2, payload.clone(), timeout).await.expect("request succeeds");
            }
        });
    }
    tasks.join_all().await;
    stopwatch.report(&format!("requests of {bytes} B, {concurrency} at once"), count);
}

#[tokio::main]
async fn main() {
    let millions: u64 = std::env::args().nth(1).map_or(4, |text| text.parse().expect("a number"));
    let (counter_a, counter_b) = (Arc::new(Counter::default()), Arc::new(Counter::default()));
    let handler = Arc::clone(&counter_a) as Arc<dyn Handler>;
    let a = Links::bind(options("a", 1)).await.expect("start node a");
    a.serve(handler);
    let mut options = options("b", 2);
    options.peers.push(("a".into(), a.local_addr().to_string()));
    let handler = Arc::clone(&counter_b) as Arc<dyn Handler>;
    let b = Links::bind(options).await.expect("start node b");
    b.serve(handler);
    counter_a.up.notified().await;
    counter_b.up.notified().await;
    for bytes in [16, 100, 1024, 16 * 1024] {
        let divisor = if bytes > 1024 { 20 } else { 1 };
        bench_messages(&a, &counter_b, millions * 1_000_000 / divisor, bytes).await;
    }
    for (count, concurrency) in [(20_000, 1), (200_000, 100)] {
        bench_requests(&a, count * millions / 4, concurrency, 100).await;
    }
    a.stop().await;
    b.stop().await;
}
