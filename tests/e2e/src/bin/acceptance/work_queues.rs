//! `work-queues`: the order, memory, latency and throughput of message groups, and the accuracy of
//! delivery rates.

#![allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientError, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, channel};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::load::Rng;
use e2e::table;
use e2e::wait::until_ok_within;

use crate::backlog::{await_stable_memory, time_restart};
use crate::{Measurement, format_mib};

const QUEUE: &str = "q";
const KEYS: usize = 1000;
/// Consecutive messages of one key in `order`, which a queue without groups would deliver together.
const RUN: usize = 4;
const MESSAGES_PER_KILL: usize = 20_000;
const PARTS: [&str; 4] = ["order", "backlog", "rate", "throughput"];

/// The arguments are names of parts, and the scale in percent.
pub(crate) fn measure(arguments: &[String]) -> Vec<Measurement> {
    let percent: usize = arguments.iter().find_map(|text| text.parse().ok()).unwrap_or(100);
    let scaled = |full: usize| (full * percent).div_ceil(100).max(1);
    let run = |part: &str| match part {
        "order" => vec![order(scaled(20))],
        "backlog" => [1, scaled(10_000_000)].map(|keys| backlog(scaled(10_000_000), keys)).into(),
        "rate" => [10, 5000].map(|limit| rate(limit, scaled(10).max(2))).into(),
        "throughput" => [false, true].map(|drains| throughput(scaled(500_000), drains)).into(),
        _ => vec![Measurement { summary: format!("{part} is none of {PARTS:?}"), passed: false }],
    };
    let names = arguments.iter().map(String::as_str);
    let selected: Vec<_> = names.filter(|text| text.parse::<usize>().is_err()).collect();
    let parts = if selected.is_empty() { PARTS.to_vec() } else { selected };
    parts.into_iter().flat_map(run).collect()
}

fn ordered() -> Table {
    // The workers requeue every tenth message, and the default back-off would leave them idle.
    table! { "x-group-by" => "header:key", "x-delayed-retry-type" => "disabled" }
}

/// Starts a cluster with a quorum queue, which the first node leads.
fn start(nodes: usize, mut arguments: Table) -> Cluster {
    let cluster = ClusterBuilder::new().size(nodes).set("journal.segment_size", "32MiB").start();
    arguments.insert("x-queue-type", "quorum");
    cluster.channel(0).declare_queue(1, QUEUE, DURABLE, &arguments).expect("declare");
    for node in 0..nodes {
        // A node that does not know the queue yet would ack a publish as unroutable.
        cluster.await_depth(node, QUEUE, 0);
    }
    cluster
}

fn keyed(key: usize) -> Properties {
    Properties { headers: Some(table! { "key" => key.to_string() }), ..Properties::persistent() }
}

/// Publishes each number as a body of 100 bytes, and waits until all are acked.
fn publish(address: SocketAddr, numbers: Range<usize>, key_of: impl Fn(usize) -> usize) {
    let mut client = channel(address).expect("connect");
    client.confirm_select(1).expect("enable confirms");
    let (mut confirms, count) = (Confirms::default(), numbers.len());
    for (sent, number) in (1_usize..).zip(numbers) {
        let body = format!("{number:0100}");
        client.publish(1, "", QUEUE, &keyed(key_of(number)), body).expect("publish");
        if sent == count || sent.is_multiple_of(200) {
            let required = if sent == count { count } else { sent.saturating_sub(2000) };
            client.await_confirms(1, &mut confirms, required).expect("await confirms");
            assert!(confirms.nacked().is_empty(), "the queue refused a message");
            confirms.prune();
        }
    }
}

fn subscribe(address: SocketAddr, prefetch: u16) -> ClientResult<Client> {
    let mut client = channel(address)?;
    client.qos(1, prefetch, false)?;
    client.consume(1, QUEUE, "")?;
    Ok(client)
}

/// The deliveries that the workers of `order` have observed.
#[derive(Default)]
struct History {
    /// By message number: whether a worker has sent an ack.
    is_acked: Vec<bool>,
    acked: usize,
    /// By key: the highest message number that has been delivered.
    newest: Vec<usize>,
    out_of_order: usize,
    requeues: usize,
    kills_requested: usize,
    kills: usize,
    is_finished: bool,
}

fn lock(history: &Mutex<History>) -> MutexGuard<'_, History> {
    history.lock().expect("a worker failed")
}

fn key_in_runs(number: usize) -> usize {
    number / RUN % KEYS
}

/// Checks and settles deliveries until the connection fails, or the worker is killed or finished.
fn work(address: SocketAddr, shared: &Mutex<History>, rng: &mut Rng) -> ClientResult<()> {
    let mut client = subscribe(address, 16)?;
    client.timeout = Duration::from_secs(2);
    while !lock(shared).is_finished {
        let message = match client.await_delivery(1) {
            Err(ClientError::Timeout) => continue,
            result => result?,
        };
        let number: usize = message.text().parse().expect("the body is a number");
        let distance = if number.is_multiple_of(RUN) { (KEYS - 1) * RUN + 1 } else { 1 };
        let mut history = lock(shared);
        if number < history.newest[key_in_runs(number)] {
            drop(history);
            // A delivery from a node that has since been killed proves nothing.
            client.round_trip(1)?;
            history = lock(shared);
            history.out_of_order += 1;
        } else {
            history.newest[key_in_runs(number)] = number;
        }
        if number.checked_sub(distance).is_some_and(|previous| !history.is_acked[previous]) {
            history.out_of_order += 1;
        }
        if history.kills < history.kills_requested {
            history.kills += 1;
            break;
        }
        if rng.below(10) == 0 {
            history.requeues += 1;
            client.nack(1, message.tag, false, true)?;
        } else {
            let was_acked = std::mem::replace(&mut history.is_acked[number], true);
            history.acked += usize::from(!was_acked);
            client.ack(1, message.tag, false)?;
        }
    }
    Ok(())
}

fn order(kills: usize) -> Measurement {
    let mut cluster = start(3, ordered());
    let (is_acked, newest) = (vec![false; kills * MESSAGES_PER_KILL], vec![0; KEYS]);
    let shared = Arc::new(Mutex::new(History { is_acked, newest, ..History::default() }));
    for (seed, address) in (1..).zip(cluster.addresses().repeat(2)) {
        let (shared, mut rng) = (Arc::clone(&shared), Rng::new(seed));
        thread::spawn(move || {
            while !lock(&shared).is_finished {
                until_ok_within(Duration::from_secs(1), || work(address, &shared, &mut rng)).ok();
            }
        });
    }
    let await_acked = |count: usize| {
        let probe = || (lock(&shared).acked >= count).then_some(()).ok_or(());
        until_ok_within(Duration::from_mins(2), probe).is_ok()
    };
    let (mut published, mut leader_kills) = (0, 0);
    while leader_kills < kills && await_acked(published) {
        let leader = cluster.await_leader(QUEUE);
        // The publisher's node resends what the killed leader has not confirmed.
        let address = cluster.amqp((leader + 1) % 3);
        let numbers = published..published + MESSAGES_PER_KILL;
        let publisher = thread::spawn(move || publish(address, numbers, key_in_runs));
        await_acked(published + MESSAGES_PER_KILL / 20);
        lock(&shared).kills_requested += 1;
        cluster.kill(leader);
        cluster.start(leader);
        publisher.join().expect("the publisher failed");
        published += MESSAGES_PER_KILL;
        leader_kills += 1;
    }
    await_acked(published);
    let mut history = lock(&shared);
    history.is_finished = true;
    let lost = published - history.acked;
    let passed = lost == 0 && history.out_of_order == 0 && history.kills == kills;
    if !passed {
        cluster.save_logs();
    }
    Measurement {
        summary: format!(
            "{published} messages with {KEYS} keys, {} requeues, {leader_kills} leader kills, {} \
             consumer kills: {lost} lost or stuck, {} delivered out of order",
            history.requeues, history.kills, history.out_of_order
        ),
        passed,
    }
}

/// The median time from publish to delivery for new keys. Other deliveries stay unacknowledged.
fn median_latency(address: SocketAddr) -> Duration {
    let mut client = subscribe(address, 10).expect("consume");
    let mut latencies: [Duration; 501] = std::array::from_fn(|index| {
        let started = Instant::now();
        client.publish(1, "", QUEUE, &keyed(index + 1), "probe").expect("publish");
        loop {
            let message = client.await_delivery(1).expect("receive the probe");
            if message.body == b"probe" {
                client.ack(1, message.tag, false).expect("ack");
                return started.elapsed();
            }
        }
    });
    client.close().expect("close the connection");
    latencies.sort_unstable();
    latencies[latencies.len() / 2]
}

fn backlog(count: usize, keys: usize) -> Measurement {
    let mut cluster = start(1, ordered());
    let node = cluster.node(0);
    let empty_latency = median_latency(node.amqp);
    // The first messages also fill caches of a fixed size.
    let [warm, filled] = [0..count / 5, count / 5..count].map(|numbers| {
        publish(node.amqp, numbers, |number| number % keys);
        await_stable_memory(node)
    });
    let per_message = filled.saturating_sub(warm) as f64 / (count - count / 5) as f64;
    let [after_kill, after_stop] = [true, false].map(|kill| time_restart(node, kill));
    let restarted = await_stable_memory(node);
    let recovered = cluster.channel(0).inspect_queue(1, QUEUE).expect("inspect").messages as usize;
    // With many keys, the probes would rightly wait for the whole backlog.
    let latency = (keys == 1).then(|| median_latency(cluster.amqp(0)));
    let latency_text = latency.map_or_else(String::new, |latency| {
        format!("; another key waits {latency:.0?}, and {empty_latency:.0?} in an empty queue")
    });
    Measurement {
        summary: format!(
            "{count} messages with {keys} key(s): {per_message:.1} bytes each (limit 26), {} in all \
             and {} after a restart; restart took {after_stop:.1?} after a stop, \
             {after_kill:.1?} after a kill (limit 3 s); {recovered} recovered{latency_text}",
            format_mib(filled),
            format_mib(restarted),
        ),
        passed: per_message <= 26.0
            && after_kill.max(after_stop) <= Duration::from_secs(3)
            && recovered == count
            && latency.is_none_or(|latency| latency <= 2 * empty_latency),
    }
}

/// Consumes for three phases of `seconds`, and kills the leader after the first.
fn rate(limit: u16, seconds: usize) -> Measurement {
    let mut cluster = start(3, table! { "x-delivery-rate" => format!("{limit}/s") });
    let (phase, prefetch) = (usize::from(limit) * seconds, limit / 10 + 1);
    publish(cluster.amqp(0), 0..3 * phase, |_| 0);
    let leader = cluster.await_leader(QUEUE);
    let mut client = subscribe(cluster.amqp((leader + 1) % 3), prefetch).expect("consume");
    let (started, mut times) = (Instant::now(), Vec::new());
    while times.len() < 3 * phase {
        let message = client.await_delivery(1).expect("receive a message");
        times.push(started.elapsed().as_secs_f64());
        client.ack(1, message.tag, false).expect("ack");
        if times.len() == phase {
            cluster.kill(leader);
        }
    }
    let per_second = f64::from(limit);
    let [before, after] = [0, 2 * phase].map(|first| {
        100.0 * (phase - 1) as f64 / (times[first + phase - 1] - times[first]) / per_second
    });
    // Deliveries can arrive in bursts. However, the queue decides on delivery `i + prefetch` only
    // after `i` has arrived, so the limit applies to all but `prefetch` of any period's deliveries.
    let (mut lowest, mut peak) = (f64::INFINITY, 0.0_f64);
    for (index, time) in times.iter().enumerate() {
        let ahead = index as f64 - per_second * time;
        lowest = lowest.min(ahead);
        peak = peak.max(ahead - lowest + 1.0);
    }
    // The burst, 20 ms of slack, and the resolution of the broker's clock.
    let allowed = 1.0 + per_second * 0.021 + f64::from(prefetch);
    Measurement {
        summary: format!(
            "rate {limit}/s: {before:.1}% reached before a leader kill and {after:.1}% after it \
             (98% required); a period had at most {peak:.1} deliveries more than the rate (limit \
             {allowed:.1}, including a prefetch of {prefetch})"
        ),
        passed: before.min(after) >= 98.0 && peak <= allowed,
    }
}

/// With `drains`, all messages are published before the consumer starts.
fn throughput(count: usize, drains: bool) -> Measurement {
    let [plain, grouped] = [table! {}, ordered()].map(|arguments| {
        let cluster = start(3, arguments);
        let address = cluster.amqp(0);
        let fill = move || publish(address, 0..count, |number| Rng::new(number as u64).below(KEYS));
        if drains {
            fill();
        }
        let started = Instant::now();
        let mut client = subscribe(address, 500).expect("consume");
        let publisher = (!drains).then(|| thread::spawn(fill));
        for remaining in (0..count).rev() {
            let message = client.await_delivery(1).expect("receive a message");
            // Near the end, too few keys remain to fill a batch.
            if remaining < 2000 || remaining.is_multiple_of(50) {
                client.ack(1, message.tag, true).expect("ack");
            }
        }
        let elapsed = started.elapsed();
        if let Some(publisher) = publisher {
            publisher.join().expect("the publisher failed");
        }
        count as f64 / elapsed.as_secs_f64()
    });
    let percent = 100.0 * grouped / plain;
    let required = 40.0;
    Measurement {
        summary: format!(
            "{} of {count} messages: {plain:.0}/s without groups, {grouped:.0}/s with {KEYS} keys, \
             which is {percent:.0}% ({required}% required)",
            if drains { "draining a backlog" } else { "a flow" }
        ),
        passed: percent >= required,
    }
}
