//! `chaos`: kills, pauses, partitions or wipes one node at a time under a workload of numbered
//! messages, with default settings.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, node_name, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::load::Rng;
use e2e::table;
use e2e::wait::{until, until_some_within};
use e2e::workload::{Workload, WorkloadSpec};

use crate::Measurement;

const FAULT_INTERVAL: Duration = Duration::from_secs(10);
/// Number of queues. Their leaders are assigned round-robin, and every second one is a quorum queue.
const QUEUES: usize = 6;
/// Messages per second per queue.
const RATE: u32 = 200;
/// Every queue must be available within this time after a fault is healed.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(5);
/// A queue that is unavailable for this long is reported as stuck.
const STUCK_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    Kill,
    Pause,
    Partition,
    Drain,
    Wipe,
}

pub(crate) fn measure(minutes: usize, seed: u64) -> Measurement {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let loads: Vec<Workload> = (0..QUEUES).map(|number| start_load(&cluster, number)).collect();
    let mut rng = Rng::new(seed);
    let end = Instant::now() + Duration::from_secs(60 * minutes as u64);
    let mut next_fault = Instant::now() + FAULT_INTERVAL / 2;
    let mut slowest = (Duration::ZERO, String::new());
    let mut counts = [0_usize; 4];
    let mut stuck = Vec::new();
    while next_fault < end {
        std::thread::sleep(next_fault.saturating_duration_since(Instant::now()));
        next_fault += FAULT_INTERVAL;
        let victim = rng.below(3);
        let kind = rng.below(10) / 3;
        let fault = [Fault::Kill, Fault::Pause, Fault::Partition, Fault::Wipe][kind];
        counts[kind] += 1;
        let fault_duration = Duration::from_millis(500 + rng.below(4500) as u64);
        set_fault(&mut cluster, victim, fault, true);
        std::thread::sleep(fault_duration);
        set_fault(&mut cluster, victim, fault, false);
        for (elapsed, queue) in measure_recovery(&loads) {
            let description =
                format!("{queue} after {fault:?} of {} for {fault_duration:?}", node_name(victim));
            if elapsed > STUCK_TIMEOUT {
                stuck.push(description);
            } else if elapsed > slowest.0 {
                slowest = (elapsed, description);
            }
        }
        cluster.await_formed();
        if matches!(fault, Fault::Wipe) {
            await_repair(&cluster);
            next_fault = next_fault.max(Instant::now());
        }
        if let Some(status) = cluster.nodes.iter_mut().find_map(e2e::node::Node::try_wait) {
            stuck.push(format!("a node exited unexpectedly: {status}"));
            break;
        }
    }
    let mut passed = slowest.0 <= MAX_RECOVERY_TIME && stuck.is_empty();
    let mut details = String::new();
    let mut totals = [0_usize; 5];
    for load in loads {
        let report = load.finish(STUCK_TIMEOUT);
        passed &= report.is_valid();
        if !report.is_valid() {
            write!(details, "\n  {report}").expect("writing to a String cannot fail");
        }
        let values = [
            report.confirmed,
            report.nacked,
            report.unknown,
            report.duplicates,
            report.missing.len(),
        ];
        for (total, value) in totals.iter_mut().zip(values) {
            *total += value;
        }
    }
    let [confirmed, nacked, unknown, duplicates, lost] = totals;
    let [kills, pauses, partitions, wipes] = counts;
    if !stuck.is_empty() {
        write!(details, "\n  stuck: {stuck:?}").expect("writing to a String cannot fail");
        cluster.save_logs();
    }
    Measurement {
        summary: format!(
            "{minutes} minutes, seed {seed}: {kills} kills, {pauses} pauses, {partitions} \
             partitions, {wipes} wipes; {confirmed} confirmed, {lost} of them lost; {nacked} nacked, \
             {unknown} unconfirmed, {duplicates} redelivered; slowest recovery {:?} ({}){details}",
            slowest.0, slowest.1,
        ),
        passed,
    }
}

fn start_load(cluster: &Cluster, number: usize) -> Workload {
    let queue = format!("chaos-{number}");
    let arguments = if number.is_multiple_of(2) {
        quorum_arguments()
    } else {
        table! {}
    };
    cluster.channel(number % 3).declare_queue(1, &queue, DURABLE, &arguments).expect("declare");
    let nodes_from = |first: usize| [0, 1, 2].map(|offset| cluster.amqp((first + offset) % 3));
    // Vary the placement of the clients relative to the leader.
    let spec = WorkloadSpec::new(&queue, &nodes_from(number), &nodes_from(number + number / 3));
    WorkloadSpec { rate: RATE, timeout: Duration::from_secs(4), ..spec }.start()
}

/// Waits until the health checks allow the next failure.
fn await_repair(cluster: &Cluster) {
    let checks = ["quorum-queues-without-lost-members", "node-is-quorum-critical"];
    let passes = |node: usize| {
        checks.iter().all(|it| cluster.api(node).get(&format!("health/checks/{it}")).status == 200)
    };
    until_some_within(STUCK_TIMEOUT, "the copies are restored", || {
        (0..3).all(passes).then_some(())
    });
}

pub(crate) fn set_fault(cluster: &mut Cluster, victim: usize, fault: Fault, inject: bool) {
    match (fault, inject) {
        (Fault::Kill, true) => cluster.kill(victim),
        (Fault::Wipe, true) => {
            cluster.kill(victim);
            cluster.node(victim).wipe();
        }
        (Fault::Kill | Fault::Wipe, false) => cluster.spawn(victim),
        (Fault::Pause, true) => cluster.pause(victim),
        (Fault::Pause, false) => cluster.resume(victim),
        (Fault::Partition, true) => cluster.isolate(victim),
        (Fault::Partition, false) => cluster.rejoin(victim),
        (Fault::Drain, _) => {
            let name = format!("leveret@{}", node_name(victim));
            let command = [if inject { "drain" } else { "revive" }, &name];
            until("the command succeeds", || leveretctl(&cluster.api(victim), &command).code == 0);
        }
    }
}

/// Returns, per queue, the time until it has both confirmed and delivered a message, or
/// `Duration::MAX` if it is stuck.
fn measure_recovery(loads: &[Workload]) -> Vec<(Duration, String)> {
    let started = Instant::now();
    let before: Vec<usize> = loads.iter().map(Workload::confirmed).collect();
    let mut elapsed: Vec<Option<Duration>> = vec![None; loads.len()];
    while elapsed.contains(&None) && started.elapsed() < STUCK_TIMEOUT {
        for ((load, before), elapsed) in loads.iter().zip(&before).zip(&mut elapsed) {
            let delivered = load.last_received().is_some_and(|last| last > started);
            if elapsed.is_none() && delivered && load.confirmed() > *before {
                *elapsed = Some(started.elapsed());
            }
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    elapsed
        .into_iter()
        .zip(loads)
        .map(|(elapsed, load)| (elapsed.unwrap_or(Duration::MAX), load.queue().to_owned()))
        .collect()
}
