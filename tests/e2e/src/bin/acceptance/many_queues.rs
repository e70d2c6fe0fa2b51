//! `many-queues`: declaration rate and idle resource usage of many quorum queues.

use std::time::{Duration, Instant};

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::hibernation::HibernationStats;
use e2e::wait::until_some_within;

use crate::Measurement;
use crate::leader_failover::declare_sequentially;

/// How long idle CPU usage is measured.
const IDLE_PERIOD: Duration = Duration::from_mins(1);
/// Interval between requests for the metrics and the queue listing.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// Number of queues that get a consumer and messages in the last phase.
const QUEUES_WITH_CONSUMERS: usize = 2000;
/// Number of queues used to measure the sequential declaration rate.
const SEQUENTIAL_DECLARES: usize = 1000;

pub(crate) fn measure(count: usize) -> Vec<Measurement> {
    let mut cluster = ClusterBuilder::new().set("journal.segment_size", "32MiB").start();
    let empty_rss = cluster.resident_bytes();
    // The background work of the first start would inflate the baseline. Nothing reports its end.
    std::thread::sleep(Duration::from_secs(10));
    let empty_cpu = measure_idle_cpu(&cluster, false);
    let mut client = cluster.channel(0);
    let sequential = count.min(SEQUENTIAL_DECLARES);
    let elapsed = declare_sequentially(&mut client, "many", sequential).expect("declare");
    let rate = per_second(sequential, elapsed);
    let pipelined_rate = declare_pipelined(&mut client, sequential, count);
    drop(client);
    let mut measurements = vec![Measurement {
        summary: format!(
            "{sequential} quorum queues declared sequentially: {rate}/s (minimum 300/s); up to \
             {count} with 100 requests in flight: {pipelined_rate}"
        ),
        passed: rate >= 300,
    }];
    await_hibernation(&cluster, count);
    let cpu_growth = measure_idle_cpu(&cluster, false).saturating_sub(empty_cpu);
    let rss_growth = cluster.resident_bytes().saturating_sub(empty_rss);
    let bytes_per_member = rss_growth / (count as u64 * 3);
    measurements.push(Measurement {
        summary: format!(
            "{count} idle queues: {} % of one core (limit 5 %) above the {} % of three empty \
             nodes; {bytes_per_member} bytes of RSS per member (limit 20480), {} in total",
            format_percent(cpu_growth),
            format_percent(empty_cpu),
            crate::format_mib(rss_growth)
        ),
        passed: cpu_growth <= 50 && bytes_per_member <= 20 << 10,
    });
    let recovery_time = restart_all(&mut cluster, count);
    measurements.push(Measurement {
        summary: format!(
            "full cluster restart: all {count} queues confirm after {recovery_time:?} (limit 30s)"
        ),
        passed: recovery_time <= Duration::from_secs(30),
    });
    let consumer_count = count.min(QUEUES_WITH_CONSUMERS);
    let _consumers = add_idle_consumers(&cluster, consumer_count);
    await_hibernation(&cluster, count);
    let cpu_per_mille = measure_idle_cpu(&cluster, false);
    let scraped_cpu = measure_idle_cpu(&cluster, true);
    measurements.push(Measurement {
        summary: format!(
            "CPU with an idle consumer and ten messages on each of {consumer_count} queues: {} \
             % (limit 10 %); when scraped every {SCRAPE_INTERVAL:?}: {} % (limit 15 %)",
            format_percent(cpu_per_mille),
            format_percent(scraped_cpu)
        ),
        passed: cpu_per_mille <= 100 && scraped_cpu <= 150,
    });
    measurements
}

/// Waits until all three members of each of the `count` queues are idle.
fn await_hibernation(cluster: &Cluster, count: usize) {
    until_some_within(Duration::from_mins(5), "all members hibernate", || {
        HibernationStats::scrape(cluster).all_hibernating(count as u64 * 3).then_some(())
    });
}

fn per_second(count: usize, elapsed: Duration) -> u128 {
    count as u128 * 1000 / elapsed.as_millis().max(1)
}

/// Formats a per-mille value as a percentage.
fn format_percent(cpu_per_mille: u128) -> String {
    format!("{}.{}", cpu_per_mille / 10, cpu_per_mille % 10)
}

/// Declares the queues numbered `from..to` with 100 requests in flight. Returns the formatted rate.
pub(crate) fn declare_pipelined(client: &mut Client, from: usize, to: usize) -> String {
    use e2e::codec::Writer;
    let started = Instant::now();
    for number in from..to {
        let declare = Writer::method(50, 10).u16(0).short_str(format!("many-{number}")).u8(DURABLE);
        client.send(1, &declare.table(&quorum_arguments())).expect("send");
        if number - from >= 100 {
            client.await_event(1, |event| event.id == (50, 11)).expect("declare");
        }
    }
    for _ in 0..(to - from).min(100) {
        client.await_event(1, |event| event.id == (50, 11)).expect("declare");
    }
    if to == from {
        return "n/a".to_owned();
    }
    format!("{}/s", per_second(to - from, started.elapsed()))
}

/// Returns the total CPU usage of all nodes, in thousandths of a core.
fn measure_idle_cpu(cluster: &Cluster, scraped: bool) -> u128 {
    let (started, before) = (Instant::now(), cluster.cpu_time());
    let mut next_scrape = started;
    while started.elapsed() < IDLE_PERIOD {
        if scraped && Instant::now() >= next_scrape {
            next_scrape += SCRAPE_INTERVAL;
            for node in 0..3 {
                cluster.api(node).get("queues");
                let metrics = cluster
                    .nodes
                    .get(node)
                    .map(|node| node.metrics)
                    .expect("node index out of range");
                e2e::http::Api::new(metrics).request("GET", "/metrics", None).ok();
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    cluster.cpu_time().saturating_sub(before).as_millis() * 1000 / started.elapsed().as_millis()
}

fn restart_all(cluster: &mut Cluster, count: usize) -> Duration {
    for node in &mut cluster.nodes {
        node.signal_stop();
    }
    for node in &mut cluster.nodes {
        node.await_exit();
    }
    let started = Instant::now();
    for node in 0..3 {
        cluster.spawn(node);
    }
    until_some_within(Duration::from_mins(5), "all queues confirm", || {
        let mut client = e2e::cluster::channel(cluster.amqp(1)).ok()?;
        client.confirm_select(1).ok()?;
        for number in 0..count {
            client.publish_to_queue(1, &format!("many-{number}"), "m").ok()?;
        }
        let confirms = client.collect_confirms(1, count).ok()?;
        (confirms.acked().len() == count).then(|| started.elapsed())
    })
}

/// Adds ten messages and a consumer that never acks to each of the first `consumer_count` queues.
fn add_idle_consumers(cluster: &Cluster, consumer_count: usize) -> Vec<Client> {
    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).expect("enable confirms");
    for number in 0..consumer_count {
        for _ in 0..10 {
            publisher.publish_to_queue(1, &format!("many-{number}"), "m").expect("publish");
        }
    }
    publisher.collect_confirms(1, consumer_count * 10).expect("await confirms");
    (0..3)
        .map(|node| {
            let mut client = cluster.channel(node);
            client.qos(1, 5, false).expect("qos");
            for number in (node..consumer_count).step_by(3) {
                let queue = format!("many-{number}");
                client.consume(1, &queue, &queue).expect("consume");
            }
            client.read_available();
            client
        })
        .collect()
}
