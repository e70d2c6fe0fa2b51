//! Benchmarks the queue state machine: nanoseconds per message and bytes per ready message.
//!
//! `cargo run --release -p queue-core --example queue_bench [MESSAGES]` (default: 10 million).

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "figures are rounded and counts are small"
)]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::time::Instant;

use model::id::{ConsumerId, Seq};
use model::scheduling::{GroupBy, GroupId, GroupRules, Grouping};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, NewMessage, Outcome, Subscription};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::settings::{Semantics, Settings};

const NOW: Timestamp = Timestamp(1_000_000);

/// Maps a sequence number to a group key.
type KeyOf = fn(u64) -> u64;

const BLOCKED_KEY: u64 = u64::MAX;
const KEY_PATTERNS: [(&str, KeyOf); 4] = [
    ("one key", |_| 0),
    ("distinct keys", |seq| seq),
    ("1000 keys", |seq| hash(seq) % 1000),
    ("a blocked key", |seq| if hash(seq).is_multiple_of(100) { BLOCKED_KEY } else { seq }),
];

fn main() {
    let mut arguments = std::env::args().skip(1);
    let messages = arguments.next().map_or(10_000_000, |count| {
        count.parse().expect("the first argument is a number of messages")
    });
    if let Some(name) = arguments.next() {
        return match KEY_PATTERNS.iter().find(|(pattern, _)| *pattern == name) {
            Some((_, key_of)) => bench_keyed_backlog(&name, messages, *key_of),
            None => bench_backlog(&name, messages),
        };
    }
    bench_flow("one consumer, ack each", messages, 1, 1, |_| {});
    bench_flow("one consumer, ack every 10", messages, 1, 10, |_| {});
    bench_flow("one consumer, ack every 1000", messages, 1, 1000, |_| {});
    bench_flow("one consumer, no ack", messages, 1, 10, |subscription| subscription.no_ack = true);
    bench_flow("one consumer, window and timeout", messages, 1, 10, |subscription| {
        subscription.window_bytes = 1 << 20;
        subscription.timeout = Some(Millis(1_800_000));
    });
    bench_flow("ten consumers, ack each run", messages, 10, 10, |subscription| {
        subscription.prefetch = 100;
    });
    bench_requeue(messages / 10);
    bench_keyed_flow(
        "quorum queue without groups",
        Settings::new(Semantics::Quorum),
        0,
        messages / 10,
    );
    bench_keyed_flow("1000 keys, empty queue", ordered_groups(), 0, messages / 10);
    bench_keyed_flow(
        "1000 keys behind a blocked backlog",
        ordered_groups(),
        messages,
        messages / 10,
    );
    println!("{:<48} {:>7} bytes", "an empty queue", size_of::<Queue>());
    let keyed = KEY_PATTERNS.map(|(name, _)| name);
    for name in ["ordinary", "deadline", "priorities"].into_iter().chain(keyed) {
        // Use a fresh process, because memory freed by an earlier run would distort the RSS.
        let program = std::env::current_exe().expect("a running program has a path");
        let status =
            std::process::Command::new(program).args([&messages.to_string(), name]).status();
        assert!(status.is_ok_and(|status| status.success()), "backlog of {name}");
    }
}

fn enqueue_command(seq: u64) -> Command {
    let priority = Some((seq % 10) as u8);
    Command::Enqueue(NewMessage {
        seq: Seq(seq),
        bytes: 1024,
        properties_bytes: 0,
        priority,
        ttl: None,
        group: None,
        restored: None,
    })
}

fn report(name: &str, messages: u64, start: Instant) {
    let elapsed = start.elapsed().as_nanos() as f64;
    println!("{name:<48} {:>7.1} ns/message", elapsed / messages as f64);
}

/// Enqueues, delivers and settles each message without building a backlog.
fn bench_flow(
    name: &str,
    messages: u64,
    consumers: u64,
    ack_batch: usize,
    configure: impl Fn(&mut Subscription),
) {
    let mut queue = Queue::new(Settings::new(Semantics::Classic), NOW);
    let mut effects = Vec::new();
    let mut subscription = Subscription::new(ConsumerId(0));
    for consumer in 0..consumers {
        subscription = Subscription::new(ConsumerId(consumer));
        configure(&mut subscription);
        queue.apply(NOW, Command::Consume(subscription), &mut effects);
    }
    effects.clear();
    let mut delivered: Vec<(ConsumerId, Seq)> = Vec::new();
    let start = Instant::now();
    for seq in 0..messages {
        queue.apply(NOW, enqueue_command(seq), &mut effects);
        for effect in effects.drain(..) {
            if let Effect::Deliver { consumer, seq, .. } = effect {
                delivered.push((consumer, seq));
            }
        }
        if delivered.len() < ack_batch {
            continue;
        }
        if subscription.window_bytes > 0 {
            let messages = delivered.len() as u32;
            let bytes = u64::from(messages) * 1024;
            queue.apply(
                NOW,
                Command::Sent { consumer: ConsumerId(0), messages, bytes },
                &mut effects,
            );
        }
        if subscription.no_ack {
            delivered.clear();
        }
        let mut runs = delivered.drain(..);
        let mut next = runs.next();
        while let Some((consumer, first)) = next {
            let mut last = first;
            next = runs.next();
            while let Some((next_consumer, seq)) = next
                && next_consumer == consumer
                && seq == last.next()
            {
                last = seq;
                next = runs.next();
            }
            let consumer = Some(consumer);
            let settle =
                Command::Settle { consumer, first, last, outcome: Outcome::Accept, more: false };
            queue.apply(NOW, settle, &mut effects);
        }
        effects.clear();
    }
    report(name, messages, start);
    assert_eq!(queue.ready_count(), 0);
}

/// Repeatedly requeues and redelivers 1,000 messages.
fn bench_requeue(messages: u64) {
    let mut queue = Queue::new(Settings::new(Semantics::Classic), NOW);
    let mut effects = Vec::new();
    for seq in 0..1_000 {
        queue.apply(NOW, enqueue_command(seq), &mut effects);
    }
    let consumer = ConsumerId(0);
    queue.apply(NOW, Command::Consume(Subscription::new(consumer)), &mut effects);
    let start = Instant::now();
    for _ in 0..messages / 1_000 {
        effects.clear();
        let settle = Command::Settle {
            consumer: Some(consumer),
            first: Seq(0),
            last: Seq(999),
            outcome: Outcome::Return,
            more: false,
        };
        queue.apply(NOW, settle, &mut effects);
    }
    report("requeue and redeliver", messages, start);
    assert_eq!(queue.unsettled_count(), 1_000);
}

/// Builds a backlog, then measures snapshots, draining, restoring and purging.
fn bench_backlog(name: &str, messages: u64) {
    let plain = Settings::new(Semantics::Classic);
    let settings = match name {
        "ordinary" => plain,
        "deadline" => Settings { message_ttl: Some(Millis(60_000)), ..plain },
        "priorities" => Settings { max_priority: Some(9), ..plain },
        _ => panic!("unknown backlog kind; use ordinary, deadline, priorities or a key pattern"),
    };
    let mut effects = Vec::new();
    let before = resident_bytes();
    let mut queue = Queue::new(settings.clone(), NOW);
    let start = Instant::now();
    for seq in 0..messages {
        queue.apply(NOW, enqueue_command(seq), &mut effects);
    }
    report(&format!("backlog of {name}: fill"), messages, start);
    assert_eq!(queue.ready_count(), messages);
    report_backlog(name, &queue, before);
    bench_drain(name, queue);

    let mut restored = Queue::new(settings, NOW);
    let Command::Enqueue(incoming) = enqueue_command(0) else { return };
    let meta = restored.initial_meta(NOW, &incoming);
    let start = Instant::now();
    for seq in 0..messages {
        restored.restore_message(Seq(seq), &meta, None, true).expect("the sequence numbers ascend");
    }
    report(&format!("backlog of {name}: restore"), messages, start);
    let start = Instant::now();
    restored.apply(NOW, Command::Purge, &mut effects);
    report(&format!("backlog of {name}: purge"), messages, start);
}

/// Measures the memory that was allocated since it was `before`, and a snapshot.
fn report_backlog(name: &str, queue: &Queue, before: u64) {
    let messages = queue.ready_count();
    let bytes = resident_bytes().saturating_sub(before);
    println!(
        "{:<48} {:>7.1} bytes/message, {} MiB",
        format!("backlog of {name}: memory"),
        bytes as f64 / messages as f64,
        bytes >> 20
    );
    let mut snapshot = Vec::new();
    let start = Instant::now();
    queue.encode(&mut snapshot);
    report(&format!("backlog of {name}: encode"), messages, start);
    println!(
        "{:<48} {:>7.1} bytes/message",
        format!("backlog of {name}: snapshot"),
        snapshot.len() as f64 / messages as f64
    );
    let start = Instant::now();
    drop(Queue::decode(&snapshot).expect("the snapshot was just encoded"));
    report(&format!("backlog of {name}: decode"), messages, start);
}

fn bench_drain(name: &str, mut queue: Queue) {
    let (messages, mut effects) = (queue.ready_count(), Vec::new());
    let subscription = Subscription { prefetch: 100, ..Subscription::new(ConsumerId(0)) };
    let start = Instant::now();
    queue.apply(NOW, Command::Consume(subscription), &mut effects);
    let mut batch = Vec::new();
    while !effects.is_empty() {
        std::mem::swap(&mut batch, &mut effects);
        for effect in batch.drain(..) {
            if let Effect::Deliver { seq, .. } = effect {
                queue.apply(NOW, ack(seq), &mut effects);
            }
        }
    }
    report(&format!("backlog of {name}: drain, ack each"), messages, start);
    assert_eq!((queue.ready_count(), queue.unsettled_count()), (0, 0));
}

fn ack(seq: Seq) -> Command {
    let (consumer, outcome) = (Some(ConsumerId(0)), Outcome::Accept);
    Command::Settle { consumer, first: seq, last: seq, outcome, more: false }
}

fn ordered_groups() -> Settings {
    let rules = GroupRules { concurrency: Some(1), ..GroupRules::UNLIMITED };
    let mut settings = Settings::new(Semantics::Quorum);
    settings.scheduling.groups = Some(Box::new(Grouping { by: GroupBy::RoutingKey, rules }));
    settings
}

/// The finalizer of `SplitMix64`. Regular values would compress better than real ones.
fn hash(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// A message of 900 to 1,155 bytes.
fn keyed_command(seq: u64, key: u64) -> Command {
    Command::Enqueue(NewMessage {
        seq: Seq(seq),
        bytes: 900 + (hash(!seq) % 256) as u32,
        properties_bytes: 0,
        priority: None,
        ttl: None,
        group: Some(GroupId(hash(key))),
        restored: None,
    })
}

/// Enqueues, delivers and settles messages of 1,000 keys, behind `blocked` messages of another.
fn bench_keyed_flow(name: &str, settings: Settings, blocked: u64, messages: u64) {
    let (mut queue, mut effects) = (Queue::new(settings, NOW), Vec::new());
    queue.apply(NOW, Command::Consume(Subscription::new(ConsumerId(0))), &mut effects);
    for seq in 0..blocked {
        queue.apply(NOW, keyed_command(seq, BLOCKED_KEY), &mut effects);
    }
    let start = Instant::now();
    for seq in blocked..blocked + messages {
        effects.clear();
        queue.apply(NOW, keyed_command(seq, hash(seq) % 1000), &mut effects);
        queue.apply(NOW, ack(Seq(seq)), &mut effects);
    }
    report(name, messages, start);
    assert_eq!(queue.ready_count() + queue.unsettled_count(), blocked);
}

/// Builds a backlog of keyed messages. If it has [`BLOCKED_KEY`], the others are consumed around
/// that key's messages.
fn bench_keyed_backlog(name: &str, messages: u64, key_of: KeyOf) {
    /// By how many messages the consumer lags.
    const LAG: u64 = 1000;
    let is_consumed = (0..LAG).any(|seq| key_of(seq) == BLOCKED_KEY);
    let before = resident_bytes();
    let (mut queue, mut effects) = (Queue::new(ordered_groups(), NOW), Vec::new());
    let start = Instant::now();
    for seq in 0..messages {
        queue.apply(NOW, keyed_command(seq, key_of(seq)), &mut effects);
        if is_consumed && seq >= LAG && key_of(seq - LAG) != BLOCKED_KEY {
            queue.apply(NOW, Command::DeleteMessage { seq: Seq(seq - LAG) }, &mut effects);
            effects.clear();
        }
    }
    report(&format!("backlog of {name}: fill"), messages, start);
    report_backlog(name, &queue, before);
    bench_drain(name, queue);
}

fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("runs on Linux");
    let pages: u64 = statm
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse().ok())
        .expect("the second field is the resident set");
    pages * 4096
}
