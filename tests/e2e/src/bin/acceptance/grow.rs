//! `grow`: grows a single node with a backlog to three nodes under load, then destroys it.

use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, SECRET, quorum_arguments};
use e2e::recovery_fixture::{check_voters, start_single};
use e2e::wait::{until_ok_within, until_some_within};
use e2e::workload::WorkloadSpec;

use crate::Measurement;

pub(crate) fn measure(messages: usize) -> Measurement {
    let timeout = Duration::from_secs(60 + messages as u64 / 1000);
    let mut cluster = start_single(
        ClusterBuilder::new()
            .set("journal.segment_size", "32MiB")
            .set("quorum_queue.continuous_membership_reconciliation.enabled", "true")
            .set("quorum_queue.continuous_membership_reconciliation.trigger_interval", "200ms"),
    );
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).expect("declare");
    let mut spec = WorkloadSpec::new("q", &cluster.addresses(), &[]);
    spec.burst = messages;
    spec.rate = 500;
    let load = spec.start();
    until_some_within(timeout, "the backlog is confirmed", || {
        (load.confirmed() >= messages).then_some(())
    });

    let (started, backlog) = (Instant::now(), load.confirmed());
    eprintln!("{backlog} messages confirmed; adding two nodes");
    cluster.node(0).set("cluster.secret", SECRET);
    cluster.node(0).restart();
    cluster.spawn(1);
    cluster.start(2);
    until_ok_within(timeout, || check_voters(&cluster, 0, "q")).expect("grow to three voters");
    let (elapsed, meanwhile) = (started.elapsed(), load.confirmed() - backlog);

    eprintln!("three voters after {elapsed:.1?}; destroying the first node");
    cluster.kill(0);
    cluster.node(0).wipe();
    load.await_more_confirms(500);
    let report = load.finish(timeout);
    if !report.is_valid() {
        cluster.save_logs();
    }
    Measurement {
        summary: format!(
            "{backlog} messages replicated to three nodes in {elapsed:.1?}, {meanwhile} more \
             confirmed meanwhile; after the loss of the first node, {report}"
        ),
        passed: report.is_valid(),
    }
}
