//! Crash test: kills a node at a random time under persistent, confirmed load and checks the
//! recovered queues.
//!
//! There are two queues with one consumer each, and two publishers. Either each publisher has its
//! own queue, or both publish to a fanout exchange so that the queues share bodies. Each body
//! carries its round, number and publisher, so these violations can be detected after the restart:
//!
//! - *lost*: confirmed and not acked by the consumer, but missing.
//! - *reordered*: a publisher's numbers decrease within a queue.
//! - *duplicated*: present in a queue more than once.
//! - *redelivered after a durable ack*: acked but present, although a later publish to the queue
//!   was confirmed, whose group commit covers the ack. Other redeliveries are allowed.
//! - *unmarked*: delivered again without the `redelivered` flag.
//! - *resurrected*: present although it was durably settled in an earlier round.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::client::confirms::Confirms;
use crate::client::connect::ConnectOptions;
use crate::client::topology::DURABLE;
use crate::client::{Client, ClientResult};
use crate::content::{Delivery, Properties};
use crate::node::Node;
use crate::table;

/// Publishes in flight per publisher.
const WINDOW: usize = 300;
/// Number of queues, and also of publishers.
const QUEUES: usize = 2;
/// The fanout exchange.
const EXCHANGE: &str = "load";

/// A seeded xorshift generator for reproducible runs.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    /// Returns a number in `0..bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) as usize % bound
    }
}

/// Publisher index and message number.
type MessageKey = (usize, usize);

/// The sends and confirms of one publisher in a round.
#[derive(Debug, Default)]
struct PublisherHistory {
    /// Send times, indexed by message number minus one.
    sent_at: Vec<Instant>,
    confirms: Confirms,
}

/// The deliveries and acks of one consumer in a round.
#[derive(Debug, Default)]
struct ConsumerHistory {
    received: BTreeSet<MessageKey>,
    /// Acks sent, each with the time by which the broker had received it, if known.
    acked: BTreeMap<MessageKey, Option<Instant>>,
}

/// Runs crash rounds and accumulates their statistics and violations.
#[derive(Debug)]
pub struct CrashTest {
    rng: Rng,
    fanout: bool,
    rounds: usize,
    retained: usize,
    published: usize,
    confirmed: usize,
    received: usize,
    lost: Vec<String>,
    reordered: Vec<String>,
    duplicated: Vec<String>,
    redelivered_unacked: usize,
    redelivered_acked: usize,
    redelivered_after_durable_ack: Vec<String>,
    unmarked: Vec<String>,
    resurrected: Vec<String>,
    slowest_restart: Duration,
}

impl CrashTest {
    /// Creates a test. With `fanout`, both publishers publish to both queues.
    pub fn new(seed: u64, fanout: bool) -> Self {
        Self {
            rng: Rng::new(seed),
            fanout,
            rounds: 0,
            retained: 0,
            published: 0,
            confirmed: 0,
            received: 0,
            lost: Vec::new(),
            reordered: Vec::new(),
            duplicated: Vec::new(),
            redelivered_unacked: 0,
            redelivered_acked: 0,
            redelivered_after_durable_ack: Vec::new(),
            unmarked: Vec::new(),
            resurrected: Vec::new(),
            slowest_restart: Duration::ZERO,
        }
    }

    /// Applies load, kills and restarts the node, and checks the queues.
    ///
    /// # Panics
    /// Panics if the node does not restart. Violations are only recorded.
    pub fn run_round(&mut self, node: &mut Node) {
        self.rounds += 1;
        let round = self.rounds;
        let mut client = connect(node.amqp).expect("connect");
        for queue in 0..QUEUES {
            client.declare_queue(1, queue_name(queue), DURABLE, &table! {}).expect("declare queue");
        }
        if self.fanout {
            client.declare_exchange(1, EXCHANGE, "fanout", DURABLE, &table! {}).expect("declare");
            for queue in 0..QUEUES {
                client.bind(1, &queue_name(queue), EXCHANGE, "", &table! {}).expect("bind");
            }
        }
        // One message per round is never consumed, which forces the journal to relocate it.
        client.declare_queue(1, "kept", DURABLE, &table! {}).expect("declare queue");
        client.confirm_select(1).expect("publisher confirms");
        client.publish_to_queue(1, "kept", round.to_string()).expect("publish");
        client.collect_confirms(1, 1).expect("publisher confirms");
        self.retained += 1;
        drop(client);

        let kill_after = 50 + self.rng.below(4000);
        let confirmed = AtomicUsize::new(0);
        let stop = AtomicBool::new(false);
        let address = node.amqp;
        let fanout = self.fanout;
        let seeds: Vec<u64> = (0..QUEUES * 2).map(|_| self.rng.below(1 << 30) as u64).collect();
        let histories = std::thread::scope(|scope| {
            let pairs: Vec<_> = (0..QUEUES)
                .map(|queue| {
                    let (counter, stop) = (&confirmed, &stop);
                    let rng = Rng::new(seeds.get(queue * 2).copied().unwrap_or(1));
                    let target = if fanout {
                        (EXCHANGE.to_owned(), String::new())
                    } else {
                        (String::new(), queue_name(queue))
                    };
                    let publisher = scope.spawn(move || {
                        publish(address, (round, queue), &target, rng, counter, stop)
                    });
                    let rng = Rng::new(seeds.get(queue * 2 + 1).copied().unwrap_or(2));
                    let consumer = scope.spawn(move || consume(address, queue, rng));
                    (publisher, consumer)
                })
                .collect();
            let deadline = Instant::now() + Duration::from_secs(30);
            while confirmed.load(Ordering::Relaxed) < kill_after && Instant::now() < deadline {
                std::thread::yield_now();
            }
            node.kill();
            stop.store(true, Ordering::Relaxed);
            pairs
                .into_iter()
                .map(|(publisher, consumer)| {
                    let published = publisher.join().expect("publisher thread panicked");
                    (published, consumer.join().expect("consumer thread panicked"))
                })
                .collect::<Vec<_>>()
        });

        self.slowest_restart = self.slowest_restart.max(node.start());
        let mut client = connect(node.amqp).expect("connect after restart");
        client.confirm_select(1).expect("publisher confirms");
        let retained = client.inspect_queue(1, "kept").map(|queue| queue.messages as usize);
        if retained.as_ref() != Ok(&self.retained) {
            self.lost.push(format!(
                "round {round}: found {retained:?} of {} retained messages",
                self.retained
            ));
        }
        for (published, consumed) in &histories {
            self.published += published.sent_at.len();
            self.confirmed += published.confirms.acked().len();
            self.received += consumed.received.len();
        }
        for (queue, (_, consumed)) in histories.iter().enumerate() {
            let publishers: BTreeMap<usize, &PublisherHistory> = histories
                .iter()
                .enumerate()
                .filter(|(publisher, _)| fanout || *publisher == queue)
                .map(|(publisher, (published, _))| (publisher, published))
                .collect();
            let recovered =
                client.consume_ready(1, &queue_name(queue)).expect("consume recovered messages");
            self.check_queue(queue, &publishers, consumed, &recovered);
            // Publish a barrier: its confirm shows that these settlements are durable, so the
            // messages must not reappear.
            client.round_trip(1).expect("sync channel");
            client.publish_to_queue(1, &queue_name(queue), "barrier").expect("publish");
        }
        client.collect_confirms(1, QUEUES).expect("publisher confirms");
    }

    fn check_queue(
        &mut self,
        queue: usize,
        publishers: &BTreeMap<usize, &PublisherHistory>,
        consumed: &ConsumerHistory,
        recovered: &[Delivery],
    ) {
        let round = self.rounds;
        // Send time of the last confirmed publish, whose group commit covers all earlier
        // operations.
        let durable_until = publishers
            .values()
            .flat_map(|published| {
                let acked = published.confirms.acked();
                acked.into_iter().filter_map(|number| published.sent_at.get(to_usize(number) - 1))
            })
            .max()
            .copied();
        let mut present = BTreeSet::new();
        let mut previous: BTreeMap<usize, usize> = BTreeMap::new();
        for message in recovered {
            let text = message.text();
            let mut fields = text.split('-');
            let mut number =
                || fields.next().and_then(|field| field.parse::<usize>().ok()).unwrap_or_default();
            let (message_round, number, publisher) = (number(), number(), number());
            let key = (publisher, number);
            let description = format!("round {round}, queue {queue}, message {key:?}");
            if message_round == 0 {
                continue; // The previous round's barrier.
            }
            if message_round != round {
                self.resurrected.push(format!("{description} of round {message_round}"));
                continue;
            }
            if !present.insert(key) {
                self.duplicated.push(description.clone());
            }
            let previous = previous.entry(publisher).or_default();
            if number < *previous {
                self.reordered.push(format!("{description} after {previous}"));
            }
            *previous = number;
            if consumed.received.contains(&key) {
                if !message.redelivered {
                    self.unmarked.push(description.clone());
                }
                match consumed.acked.get(&key) {
                    None => self.redelivered_unacked += 1,
                    Some(acked_at) => {
                        self.redelivered_acked += 1;
                        if acked_at.is_some_and(|acked_at| {
                            durable_until.is_some_and(|sent_at| sent_at > acked_at)
                        }) {
                            self.redelivered_after_durable_ack.push(description);
                        }
                    }
                }
            }
        }
        for (publisher, published) in publishers {
            for number in published.confirms.acked() {
                let key = (*publisher, to_usize(number));
                if !present.contains(&key) && !consumed.acked.contains_key(&key) {
                    self.lost.push(format!("round {round}, queue {queue}, message {key:?}"));
                }
            }
        }
    }

    /// # Panics
    /// Panics if any violation was recorded.
    pub fn assert_valid(&self) {
        assert!(self.is_valid(), "{self}{}", self.details());
    }

    /// Formats the first five violations of each kind.
    pub fn details(&self) -> String {
        let mut text = String::new();
        for (description, list) in [
            ("lost", &self.lost),
            ("reordered", &self.reordered),
            ("duplicated", &self.duplicated),
            ("redelivered after a durable ack", &self.redelivered_after_durable_ack),
            ("unmarked", &self.unmarked),
            ("resurrected", &self.resurrected),
        ] {
            if !list.is_empty() {
                let first: Vec<_> = list.iter().take(5).collect();
                write!(text, "\n  {description}: {first:?}")
                    .expect("writing to a String cannot fail");
            }
        }
        text
    }

    /// Returns `true` if no violation was recorded.
    pub fn is_valid(&self) -> bool {
        self.lost.is_empty()
            && self.reordered.is_empty()
            && self.duplicated.is_empty()
            && self.redelivered_after_durable_ack.is_empty()
            && self.unmarked.is_empty()
            && self.resurrected.is_empty()
    }
}

impl fmt::Display for CrashTest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} rounds: {} published, {} confirmed, {} received; lost {}, reordered {}, \
             duplicated {}, redelivered without an ack {}, after a non-durable ack {}, after a \
             durable ack {}, not marked redelivered {}, resurrected {}; slowest restart {:?}",
            self.rounds,
            self.published,
            self.confirmed,
            self.received,
            self.lost.len(),
            self.reordered.len(),
            self.duplicated.len(),
            self.redelivered_unacked,
            self.redelivered_acked - self.redelivered_after_durable_ack.len(),
            self.redelivered_after_durable_ack.len(),
            self.unmarked.len(),
            self.resurrected.len(),
            self.slowest_restart,
        )
    }
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("sequence number fits in usize")
}

fn queue_name(queue: usize) -> String {
    format!("load-{queue}")
}

fn connect(address: SocketAddr) -> ClientResult<Client> {
    let mut client = ConnectOptions::new(address).connect()?;
    client.open_channel(1)?;
    Ok(client)
}

/// Most bodies are small; a few span several frames.
fn random_body_size(rng: &mut Rng) -> usize {
    match rng.below(200) {
        0 => 100_000 + rng.below(900_000),
        1..20 => 4_000 + rng.below(60_000),
        _ => 20 + rng.below(2_000),
    }
}

fn publish(
    address: SocketAddr,
    (round, publisher): (usize, usize),
    (exchange, key): &(String, String),
    mut rng: Rng,
    counter: &AtomicUsize,
    stop: &AtomicBool,
) -> PublisherHistory {
    let mut history = PublisherHistory::default();
    let filler = vec![b'x'; 1_000_000];
    let mut run = || -> ClientResult<()> {
        let mut client = connect(address)?;
        client.confirm_select(1)?;
        let mut counted = 0;
        let mut result = Ok(());
        while result.is_ok() && !stop.load(Ordering::Relaxed) {
            let number = history.sent_at.len() + 1;
            let mut body = format!("{round}-{number}-{publisher}-").into_bytes();
            body.extend_from_slice(filler.get(..random_body_size(&mut rng)).unwrap_or_default());
            history.sent_at.push(Instant::now());
            result = client.publish(1, exchange, key, &Properties::persistent(), body);
            if result.is_ok() && number > WINDOW {
                result = client.await_confirms(1, &mut history.confirms, number - WINDOW);
            } else if number.is_multiple_of(32) {
                client.read_available();
                client.take_confirms(1, &mut history.confirms);
            }
            let confirmed = history.confirms.results.len();
            counter.fetch_add(confirmed - counted, Ordering::Relaxed);
            counted = confirmed;
        }
        // Read the confirms that the broker sent before it was killed.
        let total = history.sent_at.len();
        client.await_confirms(1, &mut history.confirms, total)
    };
    // A disconnect is expected, because the broker is killed.
    run().err();
    history
}

fn consume(address: SocketAddr, queue: usize, mut rng: Rng) -> ConsumerHistory {
    let mut history = ConsumerHistory::default();
    let mut run = || -> ClientResult<()> {
        let mut client = connect(address)?;
        client.qos(1, 200, false)?;
        client.consume(1, &queue_name(queue), "c")?;
        let mut batch = Vec::new();
        let mut limit = 10;
        loop {
            let message = client.await_delivery(1)?;
            let text = message.text();
            let mut fields = text.split('-').skip(1).map_while(|field| field.parse().ok());
            let (Some(number), Some(publisher)) = (fields.next(), fields.next()) else {
                client.ack(1, message.tag, false)?;
                continue;
            };
            let key: MessageKey = (publisher, number);
            history.received.insert(key);
            // Leave some messages unacknowledged.
            if !number.is_multiple_of(50) {
                batch.push((key, message.tag));
            }
            if batch.len() >= limit {
                limit = 1 + rng.below(40);
                for (key, tag) in &batch {
                    history.acked.insert(*key, None);
                    client.ack(1, *tag, false)?;
                }
                client.round_trip(1)?;
                let now = Instant::now();
                for (key, _) in batch.drain(..) {
                    history.acked.insert(key, Some(now));
                }
            }
        }
    };
    run().err();
    history
}
