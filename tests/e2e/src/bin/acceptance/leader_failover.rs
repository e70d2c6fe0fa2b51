//! `leader-failover`: kills or partitions the node that leads 1,001 quorum queues and measures the
//! gap between confirms for a publisher on another node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::wait::until_some;
use e2e::workload::WorkloadSpec;

use crate::Measurement;

/// Number of queues in addition to the measured queue.
const BACKGROUND_QUEUES: usize = 1000;
const DEFAULT_ROUNDS: usize = 5;
const MAX_KILL_GAP: Duration = Duration::from_millis(500);
const MAX_PARTITION_GAP: Duration = Duration::from_secs(3);

/// Declares quorum queues one at a time and returns the elapsed time.
pub(crate) fn declare_sequentially(
    client: &mut Client,
    prefix: &str,
    count: usize,
) -> ClientResult<Duration> {
    let started = Instant::now();
    for number in 0..count {
        client.declare_queue(1, format!("{prefix}-{number}"), DURABLE, &quorum_arguments())?;
    }
    Ok(started.elapsed())
}

pub(crate) fn measure(rounds: Option<usize>) -> Vec<Measurement> {
    let rounds = rounds.unwrap_or(DEFAULT_ROUNDS);
    vec![
        measure_variant("quiet", rounds, false, false),
        measure_variant("two busy loops", rounds, true, false),
        measure_variant("partition", rounds.min(3), false, true),
    ]
}

fn measure_variant(label: &str, rounds: usize, busy: bool, partition: bool) -> Measurement {
    let stop = AtomicBool::new(false);
    let mut gaps = Vec::new();
    let mut recovery_times = Vec::new();
    let mut violations = String::new();
    std::thread::scope(|scope| {
        for _ in 0..if busy { 2 } else { 0 } {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        for _ in 0..rounds {
            let (gap, recovery_time, violation) = run_round(partition);
            gaps.push(gap);
            recovery_times.push(recovery_time);
            violations.push_str(&violation);
        }
        stop.store(true, Ordering::Relaxed);
    });
    gaps.sort_unstable();
    recovery_times.sort_unstable();
    let median = gaps.get(gaps.len() / 2).copied().unwrap_or_default();
    let limit = if partition { MAX_PARTITION_GAP } else { MAX_KILL_GAP };
    Measurement {
        summary: format!(
            "{label}, {} queues: longest gap between confirms {gaps:?}, median {median:?}, {limit:?} \
             allowed; all queues confirm again after {recovery_times:?}{violations}",
            BACKGROUND_QUEUES + 1,
        ),
        passed: median <= limit && violations.is_empty(),
    }
}

/// Returns the longest time between two confirms, the time until all background queues confirmed
/// again, and a description of any violations.
fn run_round(partition: bool) -> (Duration, Duration, String) {
    let mut setup = ClusterBuilder::new();
    if partition {
        setup = setup.proxied();
    }
    let mut cluster = setup.start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "watched", DURABLE, &quorum_arguments()).expect("declare");
    declare_sequentially(&mut client, "other", BACKGROUND_QUEUES).expect("declare");
    let mut spec = WorkloadSpec::new("watched", &[cluster.amqp(1)], &[cluster.amqp(2)]);
    spec.rate = 1000;
    let load = spec.start();
    load.await_more_confirms(3000);
    let started = Instant::now();
    if partition {
        cluster.isolate(0);
    } else {
        cluster.kill(0);
    }
    let recovery_time = until_some("all queues confirm", || {
        probe_background_queues(&cluster).then(|| started.elapsed())
    });
    load.await_more_confirms(1000);
    let end = Instant::now();
    let report = load.finish(Duration::from_secs(30));
    let violation = if report.is_valid() { String::new() } else { format!("\n  {report}") };
    (report.longest_gap_in(started, end), recovery_time, violation)
}

/// Publishes to every background queue and returns whether all messages were acked.
fn probe_background_queues(cluster: &Cluster) -> bool {
    let mut client = cluster.channel(2);
    let mut run = || -> ClientResult<usize> {
        client.confirm_select(1)?;
        for number in 0..BACKGROUND_QUEUES {
            client.publish_to_queue(1, &format!("other-{number}"), "m")?;
        }
        Ok(client.collect_confirms(1, BACKGROUND_QUEUES)?.acked().len())
    };
    run() == Ok(BACKGROUND_QUEUES)
}
