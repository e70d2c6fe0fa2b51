//! `idle-reconciliation`: the cost of reconciler passes over many hibernating quorum queues that
//! need no changes.

use std::thread;
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::hibernation::HibernationStats;
use e2e::wait::until_some_within;
use serde_json::{Value, json};

use crate::Measurement;
use crate::many_queues::declare_pipelined;

const CONFIG_PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
const STEP_TIMEOUT: Duration = Duration::from_mins(10);
/// How long idle CPU usage is measured.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
const PASSES: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sums a field over the reports of all nodes.
fn sum(reports: &Value, key: &str) -> u64 {
    reports.as_array().into_iter().flatten().filter_map(|node| node[key].as_u64()).sum()
}

fn per_node(reports: &Value, key: &str) -> Vec<u64> {
    let nodes = reports.as_array().into_iter().flatten();
    nodes.map(|node| node[key].as_u64().unwrap_or_default()).collect()
}

/// Triggers a pass on all nodes, waits for it to finish and returns their reports.
fn run_pass(cluster: &Cluster) -> Value {
    let passes = |reports: &Value| per_node(reports, "passes");
    let before = passes(&cluster.api(0).get_json("reconciliation"));
    assert_eq!(cluster.api(0).post("reconciliation/now", &json!({})).status, 200);
    until_some_within(STEP_TIMEOUT, "all nodes have finished a pass", || {
        thread::sleep(POLL_INTERVAL);
        let reports = cluster.api(0).get_json("reconciliation");
        let now = passes(&reports);
        (now.iter().zip(&before).all(|(now, before)| now > before)).then_some(reports)
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn measure(count: usize) -> Vec<Measurement> {
    let cluster = ClusterBuilder::new()
        .set(&format!("{CONFIG_PREFIX}.enabled"), "true")
        .set(&format!("{CONFIG_PREFIX}.target_group_size"), "3")
        .set("journal.segment_size", "32MiB")
        .start();
    let mut client = cluster.channel(0);
    declare_pipelined(&mut client, 0, count);
    drop(client);
    let members = count as u64 * 3;
    // Wait for the passes triggered by the declarations. The next periodic pass is an hour away.
    until_some_within(STEP_TIMEOUT, "all members hibernate and the reconciler is idle", || {
        thread::sleep(POLL_INTERVAL * 10);
        let reports = cluster.api(0).get_json("reconciliation");
        let is_settled = sum(&reports, "queues") == count as u64
            && sum(&reports, "waiting") == 0
            && sum(&reports, "running") == 0
            && per_node(&reports, "passes").iter().all(|passes| *passes > 0)
            && HibernationStats::scrape(&cluster).all_hibernating(members);
        is_settled.then_some(())
    });
    let (started, before) = (Instant::now(), cluster.cpu_time());
    thread::sleep(IDLE_PERIOD);
    let idle_cpu =
        cluster.cpu_time().saturating_sub(before).as_secs_f64() / started.elapsed().as_secs_f64();

    let baseline = HibernationStats::scrape(&cluster);
    let first = cluster.api(0).get_json("reconciliation");
    let (started, before) = (Instant::now(), cluster.cpu_time());
    let mut longest = 0;
    let mut last = first.clone();
    for _ in 0..PASSES {
        last = run_pass(&cluster);
        longest = per_node(&last, "last_duration").into_iter().fold(longest, u64::max);
    }
    let (elapsed, cpu_used) = (started.elapsed(), cluster.cpu_time().saturating_sub(before));
    let cpu_per_pass = cpu_used.saturating_sub(elapsed.mul_f64(idle_cpu)) / PASSES;
    let after = HibernationStats::scrape(&cluster);
    let checked = sum(&last, "checked") - sum(&first, "checked");
    let steps = |reports: &Value| -> u64 {
        let nodes = reports.as_array().into_iter().flatten();
        let kinds = nodes.flat_map(|node| [&node["done"], &node["failed"]]);
        kinds.filter_map(Value::as_object).flatten().filter_map(|(_, count)| count.as_u64()).sum()
    };
    let steps = steps(&last) - steps(&first);
    let woken =
        after.hibernations - baseline.hibernations + (members - after.hibernating.min(members));
    vec![Measurement {
        summary: format!(
            "{PASSES} passes over {count} hibernating quorum queues on three nodes: {checked} \
             queues checked, {steps} steps, {woken} of {members} members woken; longest pass \
             {longest} ms; {} ms of CPU per pass across all nodes above the idle usage ({:.1} % \
             of one core)",
            millis(cpu_per_pass),
            idle_cpu * 100.0,
        ),
        passed: baseline.all_hibernating(members)
            && checked >= count as u64 * u64::from(PASSES)
            && steps == 0
            && woken == 0,
    }]
}
