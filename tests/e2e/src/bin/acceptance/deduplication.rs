//! `deduplication`: publishers resend everything unconfirmed while the queue's leader is killed.
//! Afterwards, the queue must hold each key exactly once.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use e2e::client::ClientResult;
use e2e::client::basic::NO_ACK;
use e2e::client::confirms::Confirms;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel};
use e2e::content::Properties;
use e2e::table;
use e2e::wait::{until_ok_within, until_some_within};

use crate::Measurement;

const QUEUE: &str = "unique";
/// Two for each node.
const PUBLISHERS: usize = 6;
const KEYS_PER_PUBLISHER: usize = 2000;
const KEYS_PER_ROUND: usize = PUBLISHERS * KEYS_PER_PUBLISHER;
const MAX_IN_FLIGHT: usize = 200;
const TIMEOUT: Duration = Duration::from_mins(2);

struct Publisher<'a> {
    /// The keys that all publishers have had acked in this round.
    confirmed: &'a AtomicUsize,
    unsent: VecDeque<usize>,
    /// Keys by publish sequence number.
    in_flight: BTreeMap<u64, usize>,
    resends: usize,
}

impl Publisher<'_> {
    /// Publishes until every key is acked, and returns the number of resends. Starts at `node`, and
    /// moves to the next node after each error.
    fn run(mut self, addresses: &[SocketAddr], mut node: usize) -> usize {
        until_ok_within(TIMEOUT, || {
            let result = self.publish_through(addresses[node % addresses.len()]);
            node += 1;
            self.resends += self.in_flight.len();
            for key in std::mem::take(&mut self.in_flight).into_values().rev() {
                self.unsent.push_front(key);
            }
            result
        })
        .expect("publish all keys");
        self.resends
    }

    fn publish_through(&mut self, address: SocketAddr) -> ClientResult<()> {
        let mut client = channel(address)?;
        client.confirm_select(1)?;
        let (mut confirms, mut sequence) = (Confirms::default(), 0);
        while !(self.unsent.is_empty() && self.in_flight.is_empty()) {
            while self.in_flight.len() < MAX_IN_FLIGHT
                && let Some(key) = self.unsent.pop_front()
            {
                sequence += 1;
                self.in_flight.insert(sequence, key);
                let headers = Some(table! { "x-deduplication-header" => key.to_string() });
                let properties = Properties { headers, ..Properties::persistent() };
                client.publish(1, "", QUEUE, &properties, key.to_string())?;
            }
            let count = confirms.count() + 1;
            client.await_confirms(1, &mut confirms, count)?;
            let results = &confirms.results;
            for (tag, key) in self.in_flight.extract_if(.., |tag, _| results.contains_key(tag)) {
                if results[&tag] {
                    self.confirmed.fetch_add(1, Ordering::Relaxed);
                } else {
                    self.resends += 1;
                    self.unsent.push_back(key);
                }
            }
        }
        Ok(())
    }
}

pub(crate) fn measure(kills: usize) -> Measurement {
    let mut cluster = ClusterBuilder::new().start();
    let keys = kills * KEYS_PER_ROUND;
    let arguments = table! {
        "x-queue-type" => "quorum", "x-message-deduplication" => true, "x-cache-size" => 10_000_000,
    };
    cluster.channel(0).declare_queue(1, QUEUE, DURABLE, &arguments).expect("declare");
    for node in 0..3 {
        // A node that does not know the queue yet would ack a publish as unroutable.
        cluster.await_depth(node, QUEUE, 0);
    }
    let resends: usize = (0..kills).map(|round| run_round(&mut cluster, round)).sum();

    let copies = count_copies(&cluster, keys);
    let lost = copies.iter().filter(|count| **count == 0).count();
    let duplicated = copies.iter().filter(|count| **count > 1).count();
    let dropped = cluster.queue_info(0, QUEUE)["messages_deduplicated"]
        .as_u64()
        .map_or_else(|| "an unknown number".to_owned(), |count| count.to_string());
    // Without a resend, the run has not tested deduplication.
    let passed = lost == 0 && duplicated == 0 && resends > 0;
    if !passed {
        cluster.save_logs();
    }
    Measurement {
        summary: format!(
            "{kills} leader kills, {keys} keys, {resends} resends, {dropped} dropped as \
             duplicates; {lost} keys lost, {duplicated} enqueued more than once"
        ),
        passed,
    }
}

fn keys_of(round: usize, publisher: usize) -> Range<usize> {
    let first = round * KEYS_PER_ROUND + publisher * KEYS_PER_PUBLISHER;
    first..first + KEYS_PER_PUBLISHER
}

/// Kills and restarts the leader while the round's keys are published. Returns the resends.
fn run_round(cluster: &mut Cluster, round: usize) -> usize {
    let leader = cluster.await_leader(QUEUE);
    let (addresses, confirmed) = (&cluster.addresses(), &AtomicUsize::new(0));
    thread::scope(|scope| {
        let publishers: [_; PUBLISHERS] = std::array::from_fn(|index| {
            let unsent = keys_of(round, index).collect();
            let publisher = Publisher { confirmed, unsent, in_flight: BTreeMap::new(), resends: 0 };
            scope.spawn(move || publisher.run(addresses, index))
        });
        until_some_within(TIMEOUT, "the publishers are under way", || {
            (confirmed.load(Ordering::Relaxed) >= KEYS_PER_ROUND / 8).then_some(())
        });
        cluster.kill(leader);
        cluster.start(leader);
        publishers.into_iter().map(|thread| thread.join().expect("a publisher failed")).sum()
    })
}

/// Drains the queue and returns the number of copies of each key.
fn count_copies(cluster: &Cluster, keys: usize) -> Vec<u32> {
    let mut client = cluster.channel(0);
    client.confirm_select(1).expect("enable confirms");
    client.publish_to_queue(1, QUEUE, "end").expect("publish");
    assert_eq!(client.collect_confirms(1, 1).expect("confirm").acked(), [1]);
    client.consume_with(1, QUEUE, "", NO_ACK, &table! {}).expect("consume");
    let mut copies = vec![0; keys];
    loop {
        let body = client.await_delivery(1).expect("drain the queue").text();
        if body == "end" {
            return copies;
        }
        copies[body.parse::<usize>().expect("the body is a key")] += 1;
    }
}
