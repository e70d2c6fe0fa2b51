//! A workload of numbered messages that checks delivery guarantees while nodes fail.
//!
//! Each queue has one publisher and one consumer, which fail over to the next node when theirs
//! stops responding. Every message has a unique number and is published once. A message that is
//! unconfirmed when its connection closes may or may not be delivered. The violations are:
//!
//! - *lost*: confirmed, but not received within the timeout after publishing stopped.
//! - *reordered*: a first delivery with a lower number than an earlier delivery from the same
//!   publisher connection. Order is guaranteed only per channel, so unconfirmed messages may arrive
//!   after messages from the next connection.
//! - *unmarked*: delivered again without the `redelivered` flag.
//! - *confirmed twice*: a second confirm for a message, or an ack that covers a nack.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::client::confirms::Confirms;
use crate::client::{Client, ClientError, ClientResult};
use crate::cluster::channel_with_timeout;

/// Maximum number of unconfirmed publishes.
const WINDOW: usize = 200;
/// Shorter gaps between confirms are not recorded.
const MIN_RECORDED_GAP: Duration = Duration::from_millis(50);
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// The parameters of a [`Workload`].
#[derive(Debug, Clone)]
pub struct WorkloadSpec {
    /// The queue must exist, be empty and have no consumers.
    pub queue: String,
    /// Nodes for the publisher, in failover order.
    pub publisher: Vec<SocketAddr>,
    /// Nodes for the consumer, in failover order. If empty, consuming starts in
    /// [`Workload::finish`].
    pub consumer: Vec<SocketAddr>,
    /// Maximum messages per second.
    pub rate: u32,
    /// Number of initial messages that are exempt from `rate`.
    pub burst: usize,
    /// Body size in bytes.
    pub size: usize,
    /// How long a client waits for a response before it fails over.
    pub timeout: Duration,
}

impl WorkloadSpec {
    /// Returns a spec for 5,000 messages of 100 bytes per second.
    pub fn new(queue: &str, publisher: &[SocketAddr], consumer: &[SocketAddr]) -> Self {
        Self {
            queue: queue.to_owned(),
            publisher: publisher.to_vec(),
            consumer: consumer.to_vec(),
            rate: 5000,
            burst: 0,
            size: 100,
            timeout: Duration::from_secs(30),
        }
    }

    /// Starts publishing and consuming.
    pub fn start(self) -> Workload {
        let shared = Arc::new(Shared::default());
        let publisher = {
            let (spec, shared) = (self.clone(), Arc::clone(&shared));
            thread::spawn(move || publish(&spec, &shared))
        };
        let consumer = (!self.consumer.is_empty()).then(|| {
            let (spec, shared) = (self.clone(), Arc::clone(&shared));
            thread::spawn(move || consume(&spec, &shared))
        });
        Workload { spec: self, shared, publisher: Some(publisher), consumer }
    }
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    drained: AtomicBool,
    confirmed: AtomicUsize,
    received: Mutex<ConsumerHistory>,
}

/// The confirms and disconnects seen by the publisher.
#[derive(Debug, Default)]
struct PublisherHistory {
    /// Indexed by message number, starting at 0.
    states: Vec<ConfirmState>,
    confirmed_twice: Vec<usize>,
    sessions: usize,
    gaps: Vec<(Instant, Duration)>,
    disconnects: Vec<String>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum ConfirmState {
    #[default]
    Unknown,
    Acked,
    Nacked,
}

/// The deliveries seen by the consumer.
#[derive(Debug, Default)]
struct ConsumerHistory {
    /// Indexed by message number.
    delivery_counts: Vec<u8>,
    count: usize,
    /// Highest message number received, per publisher connection.
    highest: BTreeMap<usize, usize>,
    reordered: Vec<(usize, usize)>,
    unmarked: Vec<usize>,
    sessions: usize,
    last_delivery: Option<Instant>,
}

impl ConsumerHistory {
    fn record_delivery(&mut self, number: usize, session: usize, redelivered: bool) {
        if self.delivery_counts.len() <= number {
            self.delivery_counts.resize(number + 1, 0);
        }
        let delivery_count = self.delivery_counts.get_mut(number).expect("resized above");
        if *delivery_count > 0 && !redelivered {
            self.unmarked.push(number);
        }
        *delivery_count = delivery_count.saturating_add(1);
        if !redelivered {
            let highest = self.highest.entry(session).or_insert(number);
            if number < *highest {
                self.reordered.push((number, *highest));
            }
            *highest = number.max(*highest);
        }
        self.count += 1;
        self.last_delivery = Some(Instant::now());
    }
}

/// A running publisher and consumer.
#[derive(Debug)]
pub struct Workload {
    spec: WorkloadSpec,
    shared: Arc<Shared>,
    publisher: Option<JoinHandle<PublisherHistory>>,
    consumer: Option<JoinHandle<()>>,
}

impl Workload {
    pub fn queue(&self) -> &str {
        &self.spec.queue
    }

    /// Messages confirmed so far.
    pub fn confirmed(&self) -> usize {
        self.shared.confirmed.load(Ordering::Relaxed)
    }

    /// Messages received so far.
    pub fn received(&self) -> usize {
        self.lock_received().count
    }

    /// When the last message was received.
    pub fn last_received(&self) -> Option<Instant> {
        self.lock_received().last_delivery
    }

    fn lock_received(&self) -> std::sync::MutexGuard<'_, ConsumerHistory> {
        self.shared.received.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `count` additional messages are confirmed.
    pub fn await_more_confirms(&self, count: usize) {
        let target = self.confirmed() + count;
        crate::wait::until("more messages are confirmed", || self.confirmed() >= target);
    }

    /// Stops the publisher, and consumes the remaining messages until none arrives for `timeout`.
    pub fn finish(mut self, timeout: Duration) -> WorkloadReport {
        self.shared.stop.store(true, Ordering::Relaxed);
        let publisher = self.publisher.take().expect("publisher was started");
        let published = publisher.join().expect("publisher thread panicked");
        if self.consumer.is_none() {
            let mut spec = self.spec.clone();
            spec.consumer.clone_from(&spec.publisher);
            let shared = Arc::clone(&self.shared);
            self.consumer = Some(thread::spawn(move || consume(&spec, &shared)));
        }
        let (mut deadline, mut fewest_missing) = (Instant::now(), usize::MAX);
        let missing = loop {
            let scan_started = Instant::now();
            let missing = find_missing(&published, &self.lock_received());
            if missing.len() < fewest_missing {
                (deadline, fewest_missing) = (Instant::now() + timeout, missing.len());
            }
            if missing.is_empty() || Instant::now() > deadline {
                break missing;
            }
            // The scan blocks the consumer, and is slow with a million messages.
            thread::sleep(Duration::from_millis(20) + 10 * scan_started.elapsed());
        };
        self.shared.drained.store(true, Ordering::Relaxed);
        if let Some(consumer) = self.consumer.take() {
            consumer.join().expect("consumer thread panicked");
        }
        let received = self.lock_received();
        let count_state = |state| published.states.iter().filter(|item| **item == state).count();
        WorkloadReport {
            queue: self.spec.queue.clone(),
            published: published.states.len(),
            confirmed: count_state(ConfirmState::Acked),
            nacked: count_state(ConfirmState::Nacked),
            unknown: count_state(ConfirmState::Unknown),
            received: received.count,
            duplicates: received
                .delivery_counts
                .iter()
                .filter(|delivery_count| **delivery_count > 1)
                .count(),
            nacked_received: published
                .states
                .iter()
                .zip(&received.delivery_counts)
                .filter(|(state, delivery_count)| {
                    **state == ConfirmState::Nacked && **delivery_count > 0
                })
                .count(),
            sessions: (published.sessions, received.sessions),
            missing,
            reordered: received.reordered.clone(),
            unmarked: received.unmarked.clone(),
            confirmed_twice: published.confirmed_twice,
            gaps: published.gaps,
            disconnects: published.disconnects,
        }
    }
}

fn find_missing(published: &PublisherHistory, received: &ConsumerHistory) -> Vec<usize> {
    let delivery_counts = received.delivery_counts.iter().copied().chain(std::iter::repeat(0));
    published
        .states
        .iter()
        .zip(delivery_counts)
        .enumerate()
        .filter(|(_, (state, delivery_count))| {
            **state == ConfirmState::Acked && *delivery_count == 0
        })
        .map(|(number, _)| number)
        .collect()
}

/// The statistics and violations of a finished workload.
#[derive(Debug)]
pub struct WorkloadReport {
    pub queue: String,
    /// Messages sent.
    pub published: usize,
    /// Messages acked by the broker.
    pub confirmed: usize,
    /// Messages nacked by the broker.
    pub nacked: usize,
    /// Messages that were unconfirmed when their connection closed.
    pub unknown: usize,
    /// Deliveries, including redeliveries.
    pub received: usize,
    /// Messages that were delivered more than once.
    pub duplicates: usize,
    /// Messages that were delivered although they were nacked, which is allowed.
    pub nacked_received: usize,
    /// Number of connections made by the publisher and by the consumer.
    pub sessions: (usize, usize),
    /// Messages that were confirmed but not received.
    pub missing: Vec<usize>,
    /// Out-of-order message numbers, each with the higher number that preceded it.
    pub reordered: Vec<(usize, usize)>,
    /// Messages delivered again without the `redelivered` flag.
    pub unmarked: Vec<usize>,
    pub confirmed_twice: Vec<usize>,
    /// End time and length of each gap of at least 50 ms between confirms.
    pub gaps: Vec<(Instant, Duration)>,
    /// The errors that ended the publisher's connections.
    pub disconnects: Vec<String>,
}

impl WorkloadReport {
    /// Returns `true` if there were no violations.
    pub fn is_valid(&self) -> bool {
        self.missing.is_empty()
            && self.reordered.is_empty()
            && self.unmarked.is_empty()
            && self.confirmed_twice.is_empty()
    }

    /// The longest time between two confirms.
    pub fn longest_gap(&self) -> Duration {
        self.gaps.iter().map(|(_, gap)| *gap).max().unwrap_or_default()
    }

    /// Returns the longest gap between confirms that overlaps `since..=until`.
    pub fn longest_gap_in(&self, since: Instant, until: Instant) -> Duration {
        let within = self.gaps.iter().filter(|(end, gap)| *end >= since && *end <= until + *gap);
        within.map(|(_, gap)| *gap).max().unwrap_or_default()
    }

    /// Prints the report and checks it.
    ///
    /// # Panics
    /// Panics if there was a violation or no message was confirmed.
    pub fn assert_valid(&self) {
        eprintln!("{self}");
        assert!(self.is_valid(), "{self}");
        assert!(self.confirmed > 0, "nothing was confirmed: {self}");
    }
}

impl fmt::Display for WorkloadReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn summarize<T: fmt::Debug>(list: &[T]) -> String {
            let first: Vec<String> = list.iter().take(5).map(|item| format!("{item:?}")).collect();
            if list.is_empty() {
                "0".to_owned()
            } else {
                format!("{} ({})", list.len(), first.join(", "))
            }
        }
        write!(
            formatter,
            "{}: {} published, {} confirmed, {} nacked ({} of these delivered), {} unknown; {} \
             deliveries, {} duplicates; lost {}, reordered {}, unmarked {}, confirmed twice {}; \
             {} publisher and {} consumer connections, longest gap {:?}",
            self.queue,
            self.published,
            self.confirmed,
            self.nacked,
            self.nacked_received,
            self.unknown,
            self.received,
            self.duplicates,
            summarize(&self.missing),
            summarize(&self.reordered),
            summarize(&self.unmarked),
            summarize(&self.confirmed_twice),
            self.sessions.0,
            self.sessions.1,
            self.longest_gap(),
        )
    }
}

/// Tries the nodes round-robin until a connection succeeds or `stop` is set.
fn connect(
    nodes: &[SocketAddr],
    timeout: Duration,
    node_index: &mut usize,
    stop: &AtomicBool,
) -> Option<Client> {
    while !stop.load(Ordering::Relaxed) {
        let address = nodes.get(*node_index % nodes.len()).copied().expect("index is in bounds");
        if let Ok(client) = channel_with_timeout(address, timeout) {
            return Some(client);
        }
        *node_index += 1;
        thread::sleep(RECONNECT_DELAY);
    }
    None
}

fn publish(spec: &WorkloadSpec, shared: &Shared) -> PublisherHistory {
    let mut history = PublisherHistory::default();
    let mut node_index = 0;
    let started = Instant::now();
    let mut last_confirm = started;
    while let Some(mut client) =
        connect(&spec.publisher, spec.timeout, &mut node_index, &shared.stop)
    {
        history.sessions += 1;
        let base = history.states.len();
        let mut confirms = Confirms::default();
        let result = publish_session(
            spec,
            shared,
            &mut client,
            &mut history,
            &mut confirms,
            &mut last_confirm,
            started,
        );
        if let Err(failure) = result {
            history.disconnects.push(format!("{failure:?}"));
            node_index += 1;
        }
        record_confirms(&mut history, base, &mut confirms, shared, &mut last_confirm);
        for number in confirms.duplicates.iter().chain(&confirms.acked_after_nack) {
            history.confirmed_twice.push(base + to_index(*number));
        }
    }
    history
}

fn to_index(number: u64) -> usize {
    usize::try_from(number).expect("sequence number fits in usize") - 1
}

/// Moves a channel's confirms into `history`. `base` is the number of the channel's first message.
fn record_confirms(
    history: &mut PublisherHistory,
    base: usize,
    confirms: &mut Confirms,
    shared: &Shared,
    last_confirm: &mut Instant,
) {
    let mut acked = 0;
    for (number, ack) in &confirms.results {
        let state = history
            .states
            .get_mut(base + to_index(*number))
            .expect("confirm for an unsent message");
        if *state == ConfirmState::Unknown {
            acked += usize::from(*ack);
        }
        *state = if *ack { ConfirmState::Acked } else { ConfirmState::Nacked };
    }
    confirms.prune();
    if acked > 0 {
        shared.confirmed.fetch_add(acked, Ordering::Relaxed);
        let now = Instant::now();
        let gap = now - *last_confirm;
        if gap >= MIN_RECORDED_GAP {
            history.gaps.push((now, gap));
        }
        *last_confirm = now;
    }
}

fn publish_session(
    spec: &WorkloadSpec,
    shared: &Shared,
    client: &mut Client,
    history: &mut PublisherHistory,
    confirms: &mut Confirms,
    last_confirm: &mut Instant,
    started: Instant,
) -> ClientResult<()> {
    client.confirm_select(1)?;
    let base = history.states.len();
    while !shared.stop.load(Ordering::Relaxed) {
        let number = history.states.len();
        let mut body = format!("{number} {} ", history.sessions).into_bytes();
        body.resize(spec.size.max(body.len()), b'x');
        history.states.push(ConfirmState::Unknown);
        client.publish_to_queue(1, &spec.queue, body)?;
        let sent = number + 1 - base;
        let due =
            started + Duration::from_secs(number.saturating_sub(spec.burst) as u64) / spec.rate;
        let delay = due.saturating_duration_since(Instant::now());
        if !delay.is_zero() {
            client.flush()?;
            thread::sleep(delay);
            // This blocks for a timer tick, which would cap the rate of a publisher that is behind.
            client.read_available();
        }
        if sent.is_multiple_of(WINDOW / 4) || !delay.is_zero() {
            client.take_confirms(1, confirms);
            if sent > WINDOW {
                client.await_confirms(1, confirms, sent - WINDOW)?;
            }
            record_confirms(history, base, confirms, shared, last_confirm);
        }
    }
    let sent = history.states.len() - base;
    client.await_confirms(1, confirms, sent)
}

fn consume(spec: &WorkloadSpec, shared: &Shared) {
    let mut node_index = 0;
    while let Some(mut client) =
        connect(&spec.consumer, spec.timeout, &mut node_index, &shared.drained)
    {
        shared.received.lock().unwrap_or_else(PoisonError::into_inner).sessions += 1;
        if consume_session(spec, shared, &mut client).is_err() {
            node_index += 1;
            thread::sleep(RECONNECT_DELAY);
        }
    }
}

fn consume_session(spec: &WorkloadSpec, shared: &Shared, client: &mut Client) -> ClientResult<()> {
    client.qos(1, 100, false)?;
    client.consume(1, &spec.queue, "c")?;
    let mut unflushed_acks = 0;
    let mut last_activity = Instant::now();
    loop {
        client.timeout = Duration::from_millis(50);
        let message = client.await_delivery(1);
        client.timeout = spec.timeout;
        let message = match message {
            Ok(message) => Some(message),
            Err(ClientError::Timeout) => None,
            Err(failure) => return Err(failure),
        };
        if let Some(message) = &message {
            last_activity = Instant::now();
            let text = message.text();
            let mut fields = text.split(' ').map(str::parse::<usize>);
            let mut received = shared.received.lock().unwrap_or_else(PoisonError::into_inner);
            if let (Some(Ok(number)), Some(Ok(session))) = (fields.next(), fields.next()) {
                received.record_delivery(number, session, message.redelivered);
            }
            drop(received);
            unflushed_acks += 1;
            client.ack(1, message.tag, false)?;
        }
        let idle = message.is_none();
        if unflushed_acks >= 10 || (idle && unflushed_acks > 0) {
            client.flush()?;
            unflushed_acks = 0;
        }
        if idle && shared.drained.load(Ordering::Relaxed) {
            return client.round_trip(1);
        }
        // Check that the node is still responsive.
        if idle && last_activity.elapsed() > spec.timeout.min(Duration::from_secs(2)) {
            client.round_trip(1)?;
            last_activity = Instant::now();
        }
    }
}
