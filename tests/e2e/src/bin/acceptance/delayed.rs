//! `delayed`: memory usage, punctuality and safety of a delayed exchange with many pending messages.
//!
//! The leader of the delay queue is killed while messages are published, and again while they fall
//! due. Leadership is moved to the same node before each kill, so that the other two nodes keep
//! their clients and their memory baseline. Times are microseconds since the start of the scenario.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use e2e::client::basic::NO_ACK;
use e2e::client::topology::DURABLE;
use e2e::client::{BODY, Client, ClientError, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, channel, node_name};
use e2e::codec::{Reader, Writer};
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::load::Rng;
use e2e::table;
use e2e::wait::{until_ok_within, until_some, until_some_within};

use crate::{Measurement, format_mib};

const EXCHANGE: &str = "later";
const DELAY_QUEUE: &str = "amq.delayed.later";
const TARGET: &str = "target";
const KILLED_NODE: usize = 0;
const PUBLISHER_NODE: usize = 1;
/// Also hosts the target, a classic queue.
const CONSUMER_NODE: usize = 2;

const BODY_BYTES: usize = 100;
const MAX_BYTES_PER_MESSAGE: u64 = 200;
const MAX_IN_FLIGHT: usize = 2000;
const SECOND: i64 = 1_000_000;
/// The mean interval between due times, for 10,000 messages per second.
const DUE_INTERVAL: usize = 100;
/// The allocator returns freed buffers to the operating system gradually. Resident memory counts
/// as stable once it has stayed within [`STABLE_TOLERANCE`] bytes for this long.
const STABLE_PERIOD: Duration = Duration::from_secs(3);
const STABLE_TOLERANCE: u64 = 512 << 10;
/// Must leave enough of [`PENDING_TIME`] for the other steps.
const STABLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the first failover, the memory measurement and the leadership transfer.
const PENDING_TIME: i64 = 45 * SECOND;
/// How long a failover is considered to last after the killed node is ready again.
const CATCH_UP_TIME: i64 = 5 * SECOND;
const TIMEOUT: Duration = Duration::from_mins(2);

/// State shared between the publisher, the consumer and the main thread.
struct Progress {
    started: Instant,
    confirmed: AtomicUsize,
    /// Excludes duplicates and warm-up messages.
    received: AtomicUsize,
    stop: AtomicBool,
}

impl Progress {
    fn now(&self) -> i64 {
        i64::try_from(self.started.elapsed().as_micros()).expect("elapsed time fits in i64")
    }
}

/// Bounds of the time at which the broker considers a confirmed message due.
#[derive(Clone, Copy, Default)]
struct DueBounds {
    /// Send time plus delay.
    earliest: i64,
    /// Confirm time plus delay.
    latest: i64,
}

struct Publisher {
    progress: Arc<Progress>,
    /// Maps a message number and the current time to the delay.
    delay: Box<dyn Fn(usize, i64) -> i64 + Send>,
    unsent: VecDeque<usize>,
    /// Message number, send time and delay, by publish sequence number.
    in_flight: BTreeMap<u64, (usize, i64, i64)>,
    /// Indexed by message number.
    due: Vec<DueBounds>,
    republished: usize,
    last_ack: Instant,
}

impl Publisher {
    fn new(
        progress: &Arc<Progress>,
        numbers: Range<usize>,
        delay: impl Fn(usize, i64) -> i64 + Send + 'static,
    ) -> Self {
        Self {
            progress: Arc::clone(progress),
            delay: Box::new(delay),
            due: vec![DueBounds::default(); numbers.end],
            unsent: numbers.collect(),
            in_flight: BTreeMap::new(),
            republished: 0,
            last_ack: Instant::now(),
        }
    }

    /// Publishes until every message has been acked.
    fn run(mut self, address: SocketAddr) -> Self {
        loop {
            let mut client = until_some("the publisher connects", || channel(address).ok());
            let Err(error) = self.publish_on(&mut client) else { return self };
            assert!(self.last_ack.elapsed() < TIMEOUT, "failed to publish: {error:?}");
            let unconfirmed = std::mem::take(&mut self.in_flight);
            self.republished += unconfirmed.len();
            self.unsent.extend(unconfirmed.into_values().map(|(number, ..)| number));
        }
    }

    fn publish_on(&mut self, client: &mut Client) -> ClientResult<()> {
        client.confirm_select(1)?;
        let mut sequence = 0;
        while !(self.unsent.is_empty() && self.in_flight.is_empty()) {
            // Refilling in batches saves system calls.
            let room = MAX_IN_FLIGHT - self.in_flight.len();
            if room >= MAX_IN_FLIGHT / 4 {
                for _ in 0..room {
                    let Some(number) = self.unsent.pop_front() else { break };
                    sequence += 1;
                    self.send(client, sequence, number)?;
                }
            }
            self.read_confirm(client)?;
        }
        Ok(())
    }

    fn send(&mut self, client: &mut Client, sequence: u64, number: usize) -> ClientResult<()> {
        let now = self.progress.now();
        let delay_ms = ((self.delay)(number, now) / 1000).max(1);
        let delay = delay_ms * 1000;
        self.in_flight.insert(sequence, (number, now, delay));
        // Each copy of a republished message carries its own earliest arrival time.
        let mut body = Writer::default().u64(number as u64).u64((now + delay).cast_unsigned()).0;
        body.resize(BODY_BYTES, b'x');
        let headers = Some(table! { "x-delay" => delay_ms });
        client.publish(1, EXCHANGE, "", &Properties { headers, ..Properties::persistent() }, body)
    }

    fn read_confirm(&mut self, client: &mut Client) -> ClientResult<()> {
        let event = client.await_event(1, |event| matches!(event.id, (60, 80 | 120)))?;
        let now = self.progress.now();
        let mut reader = Reader(&event.arguments);
        let last = reader.u64()?;
        let first = if reader.u8()? & 1 == 0 { last } else { 0 };
        let sequences: Vec<u64> = self.in_flight.range(first..=last).map(|(key, _)| *key).collect();
        for sequence in sequences {
            let (number, sent, delay) = self.in_flight.remove(&sequence).expect("is in flight");
            if event.id == (60, 80) {
                self.due[number] = DueBounds { earliest: sent + delay, latest: now + delay };
                self.progress.confirmed.fetch_add(1, Ordering::Relaxed);
            } else {
                self.republished += 1;
                self.unsent.push_back(number);
            }
        }
        if event.id == (60, 80) {
            self.last_ack = Instant::now();
        }
        assert!(self.last_ack.elapsed() < TIMEOUT, "all publishes were nacked for {TIMEOUT:?}");
        Ok(())
    }
}

#[derive(Default)]
struct Arrivals {
    /// The time of the first arrival, indexed by message number.
    first: Vec<Option<i64>>,
    duplicates: usize,
    early: usize,
    /// The largest amount by which a message was early.
    max_early: i64,
}

/// Records the arrivals of messages `0..count` until it is stopped. It decodes only body frames,
/// which saves CPU time for the brokers.
fn consume(mut client: Client, count: usize, progress: &Progress) -> ClientResult<Arrivals> {
    let mut arrivals = Arrivals { first: vec![None; count], ..Arrivals::default() };
    loop {
        let frame = match client.read_frame(Instant::now() + Duration::from_secs(1)) {
            Ok(frame) if frame.kind == BODY => frame,
            Err(ClientError::Timeout) if progress.stop.load(Ordering::Relaxed) => {
                return Ok(arrivals);
            }
            Ok(_) | Err(ClientError::Timeout) => continue,
            Err(error) => return Err(error),
        };
        let now = progress.now();
        let mut reader = Reader(&frame.payload);
        let number = usize::try_from(reader.u64()?).expect("message number fits in usize");
        let early_by = reader.u64()?.cast_signed() - now;
        arrivals.early += usize::from(early_by > 0);
        arrivals.max_early = arrivals.max_early.max(early_by);
        match arrivals.first.get_mut(number) {
            Some(Some(_)) => arrivals.duplicates += 1,
            Some(first) => {
                *first = Some(now);
                progress.received.fetch_add(1, Ordering::Relaxed);
            }
            // A warm-up message.
            None => {}
        }
    }
}

pub(crate) fn measure(count: usize) -> Vec<Measurement> {
    let mut cluster = ClusterBuilder::new().set("journal.segment_size", "32MiB").start();
    let progress = Arc::new(Progress {
        started: Instant::now(),
        confirmed: AtomicUsize::new(0),
        received: AtomicUsize::new(0),
        stop: AtomicBool::new(false),
    });
    let (client, shared) = (declare_and_subscribe(&cluster), Arc::clone(&progress));
    let consumer = thread::spawn(move || consume(client, count, &shared));
    let address = cluster.amqp(PUBLISHER_NODE);

    eprintln!("warming up");
    move_leader(&cluster);
    Publisher::new(&progress, count..count + count / 10, |_, _| SECOND / 10).run(address);
    await_held(&cluster, |held| held == 0).expect("the warm-up messages are delivered");
    let baseline = settled_memory(&cluster);
    progress.confirmed.store(0, Ordering::Relaxed);

    eprintln!("publishing {count} messages");
    let to_time = |value: usize| i64::try_from(value).expect("time fits in i64");
    let due_period = to_time(count * DUE_INTERVAL);
    let publish_start = progress.now();
    // Publishing may be as slow as delivery.
    let first_due = publish_start + due_period + PENDING_TIME;
    let mut rng = Rng::new(1);
    let due_times: Vec<i64> =
        (0..count).map(|_| first_due + to_time(rng.below(count * DUE_INTERVAL))).collect();
    let publisher = Publisher::new(&progress, 0..count, move |number, now| due_times[number] - now);
    let publisher = thread::spawn(move || (publisher.run(address), Instant::now()));
    let wait_limit = TIMEOUT + Duration::from_micros((first_due + due_period).cast_unsigned());
    until_some_within(wait_limit, "half of the messages are confirmed", || {
        let is_halfway = progress.confirmed.load(Ordering::Relaxed) >= count / 2;
        (is_halfway || publisher.is_finished()).then_some(())
    });
    kill_and_restart_leader(&mut cluster);
    let (publisher, finished) = publisher.join().expect("the publisher failed");
    let publish_time = finished
        .duration_since(progress.started + Duration::from_micros(publish_start.cast_unsigned()));
    let loaded = settled_memory(&cluster);
    let pending = await_held(&cluster, |held| held >= count as u64).unwrap_or_else(|held| held);
    let all_pending = pending >= count as u64 && progress.now() < first_due;
    let mut measurements = vec![Measurement {
        summary: format!(
            "{count} messages of {BODY_BYTES} B confirmed in {publish_time:.1?}, {} republished; \
             {pending} pending {} s before the first was due",
            publisher.republished,
            (first_due - progress.now()) / SECOND,
        ),
        passed: all_pending,
    }];
    for ((node, before), (_, after)) in baseline.into_iter().zip(loaded) {
        measurements.push(check_memory(node, before, after, pending));
    }
    move_leader(&cluster);

    eprintln!("waiting for the messages to fall due");
    until_some_within(wait_limit, "a third of the messages are due", || {
        (progress.now() >= first_due + due_period / 3).then_some(())
    });
    let killed_at = progress.now();
    kill_and_restart_leader(&mut cluster);
    let failover = killed_at..progress.now() + CATCH_UP_TIME;
    let remaining = (first_due + due_period - progress.now()).max(0).cast_unsigned();
    // Messages that are still missing after the timeout are reported as lost.
    until_ok_within(TIMEOUT + Duration::from_micros(remaining), || {
        (progress.received.load(Ordering::Relaxed) == count).then_some(()).ok_or(())
    })
    .ok();
    let left = await_held(&cluster, |held| held == 0).unwrap_or_else(|held| held);
    progress.stop.store(true, Ordering::Relaxed);
    let arrivals = consumer.join().expect("the consumer panicked").expect("consume");
    measurements.push(check_arrivals(&publisher.due, &arrivals, &failover, left));
    if measurements.iter().any(|measurement| !measurement.passed) {
        cluster.save_logs();
    }
    measurements
}

fn declare_and_subscribe(cluster: &Cluster) -> Client {
    let mut client = cluster.channel(CONSUMER_NODE);
    let arguments = table! { "x-delayed-type" => "fanout" };
    client
        .declare_exchange(1, EXCHANGE, "x-delayed-message", DURABLE, &arguments)
        .expect("declare exchange");
    client.declare_queue(1, TARGET, DURABLE, &table! {}).expect("declare queue");
    client.bind(1, TARGET, EXCHANGE, "", &table! {}).expect("bind");
    client.consume_with(1, TARGET, "", NO_ACK, &table! {}).expect("consume");
    client
}

fn is_led_by_killed_node(cluster: &Cluster) -> bool {
    let queue = cluster.api(KILLED_NODE).get(&format!("queues/%2F/{DELAY_QUEUE}")).json();
    queue["leader"] == format!("leveret@{}", node_name(KILLED_NODE)).as_str()
}

/// Makes [`KILLED_NODE`] the leader of the delay queue.
fn move_leader(cluster: &Cluster) {
    let leader = format!("leveret@{}", node_name(KILLED_NODE));
    until_ok_within(TIMEOUT, || {
        let arguments = ["transfer_leadership", DELAY_QUEUE, &leader];
        let output = leveretctl(&cluster.api(KILLED_NODE), &arguments);
        if is_led_by_killed_node(cluster) { Ok(()) } else { Err(output) }
    })
    .expect("transfer the leadership of the delay queue");
}

fn kill_and_restart_leader(cluster: &mut Cluster) {
    // Load can cause an election.
    if !is_led_by_killed_node(cluster) {
        move_leader(cluster);
    }
    eprintln!("killing the leader");
    cluster.kill(KILLED_NODE);
    cluster.await_down(PUBLISHER_NODE, KILLED_NODE);
    cluster.start(KILLED_NODE);
}

/// Waits until the number of pending and due messages meets `condition`, and returns it. On
/// timeout, the error is the last reported number.
fn await_held(cluster: &Cluster, condition: impl Fn(u64) -> bool) -> Result<u64, u64> {
    until_ok_within(Duration::from_secs(30), || {
        let held = until_some("the delay queue reports statistics", || {
            let row = cluster.api(PUBLISHER_NODE).get(&format!("exchanges/%2F/{EXCHANGE}")).json();
            Some(row["messages_delayed"].as_u64()? + row["messages_due"].as_u64()?)
        });
        if condition(held) { Ok(held) } else { Err(held) }
    })
}

/// Returns the nodes that are never restarted, each with its resident bytes once they are stable.
fn settled_memory(cluster: &Cluster) -> [(usize, u64); 2] {
    let sample =
        || [PUBLISHER_NODE, CONSUMER_NODE].map(|node| (node, cluster.nodes[node].resident_bytes()));
    let (mut reference, mut since) = (sample(), Instant::now());
    until_ok_within(STABLE_TIMEOUT, || {
        let current = sample();
        let has_changed = current
            .iter()
            .zip(&reference)
            .any(|((_, now), (_, before))| now.abs_diff(*before) > STABLE_TOLERANCE);
        if has_changed {
            (reference, since) = (current, Instant::now());
        }
        if since.elapsed() >= STABLE_PERIOD { Ok(current) } else { Err(current) }
    })
    .unwrap_or_else(|last| {
        eprintln!("resident memory is not stable after {STABLE_TIMEOUT:?}; using the last sample");
        last
    })
}

fn check_memory(node: usize, before: u64, after: u64, pending: u64) -> Measurement {
    let growth = after.saturating_sub(before);
    Measurement {
        summary: format!(
            "RSS of {} went from {} to {}: {} B per pending message (limit \
             {MAX_BYTES_PER_MESSAGE})",
            node_name(node),
            format_mib(before),
            format_mib(after),
            growth / pending.max(1),
        ),
        // A process that has exited has no resident memory.
        passed: after > 0 && growth <= pending * MAX_BYTES_PER_MESSAGE,
    }
}

fn check_arrivals(
    due: &[DueBounds],
    arrivals: &Arrivals,
    failover: &Range<i64>,
    left: u64,
) -> Measurement {
    let (mut after_confirm, mut after_send, mut in_failover) = (Vec::new(), Vec::new(), Vec::new());
    let mut lost = 0_usize;
    for (bounds, arrival) in due.iter().zip(&arrivals.first) {
        match *arrival {
            None => lost += 1,
            Some(time) if time >= failover.start && bounds.earliest < failover.end => {
                in_failover.push(time - bounds.earliest);
            }
            Some(time) => {
                after_confirm.push(time - bounds.latest);
                after_send.push(time - bounds.earliest);
            }
        }
    }
    Measurement {
        summary: format!(
            "{lost} lost, {} early (by up to {} µs), {} duplicates, {left} left in the delay queue\
             \n  lateness after confirm time + delay: {}\
             \n  lateness after send time + delay: {}\
             \n  the same during the failover ({} s): {}",
            arrivals.early,
            arrivals.max_early,
            arrivals.duplicates,
            format_percentiles(after_confirm),
            format_percentiles(after_send),
            (failover.end - failover.start) / SECOND,
            format_percentiles(in_failover),
        ),
        passed: lost == 0 && arrivals.early == 0 && left == 0,
    }
}

fn format_percentiles(mut times: Vec<i64>) -> String {
    times.sort_unstable();
    let Some(last) = times.len().checked_sub(1) else { return "no messages".to_owned() };
    let parts = [("p50", 500), ("p90", 900), ("p99", 990), ("p99.9", 999), ("max", 1000)]
        .map(|(label, rank)| format!("{label} {} ms", times[last * rank / 1000] / 1000));
    format!("{} ({} messages)", parts.join(", "), times.len())
}
