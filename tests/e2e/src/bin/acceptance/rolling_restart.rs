//! `rolling-restart`: restarts the nodes one at a time under load.

use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, quorum_arguments};
use e2e::workload::{Workload, WorkloadSpec};

use crate::Measurement;

/// Number of queues. Their leaders are assigned round-robin.
const QUEUES: usize = 6;

pub(crate) fn measure(rounds: usize) -> Measurement {
    let mut cluster = ClusterBuilder::new().start();
    let addresses = cluster.addresses();
    let loads: Vec<Workload> = (0..QUEUES)
        .map(|number| {
            let queue = format!("rolling-{number}");
            cluster
                .channel(number % 3)
                .declare_queue(1, &queue, DURABLE, &quorum_arguments())
                .expect("declare");
            let nodes_from = |first: usize| -> Vec<_> {
                (0..3).filter_map(|offset| addresses.get((first + offset) % 3).copied()).collect()
            };
            let mut spec =
                WorkloadSpec::new(&queue, &nodes_from(number), &nodes_from(number + number / 3));
            spec.rate = 500;
            spec.start()
        })
        .collect();
    let started = Instant::now();
    for _ in 0..rounds {
        for node in 0..3 {
            await_more_confirms(&loads, 500);
            assert!(cluster.node(node).stop().success(), "node did not shut down cleanly");
            await_more_confirms(&loads, 100);
            cluster.start(node);
        }
    }
    await_more_confirms(&loads, 500);
    let elapsed = started.elapsed();
    let reports: Vec<_> =
        loads.into_iter().map(|load| load.finish(Duration::from_secs(30))).collect();
    let sum = |field: fn(&e2e::workload::WorkloadReport) -> usize| {
        reports.iter().map(field).sum::<usize>()
    };
    let gaps: Vec<Duration> =
        reports.iter().map(e2e::workload::WorkloadReport::longest_gap).collect();
    let violations: Vec<String> = reports
        .iter()
        .filter(|report| !report.is_valid())
        .map(|report| format!("\n  {report}"))
        .collect();
    Measurement {
        summary: format!(
            "{rounds} rolling restarts of three nodes in {elapsed:?}: {} confirmed, {} of them \
             lost, {} nacked, {} unconfirmed; longest gap {:?} (per queue {gaps:?}){}",
            sum(|report| report.confirmed),
            sum(|report| report.missing.len()),
            sum(|report| report.nacked),
            sum(|report| report.unknown),
            gaps.iter().max().copied().unwrap_or_default(),
            violations.concat(),
        ),
        passed: violations.is_empty(),
    }
}

fn await_more_confirms(loads: &[Workload], count: usize) {
    for load in loads {
        load.await_more_confirms(count);
    }
}
