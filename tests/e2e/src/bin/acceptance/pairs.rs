//! Journal pair scenarios.
//!
//! `pair-failover` measures the gap between confirms while nodes are killed, stopped, paused or
//! partitioned, or their disks hang. `pair-throughput` measures the cost of replication.

use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::ctl::leveretctl;
use e2e::hanging_disk::HangingDisk;
use e2e::pair::{SYNC_TIMEOUT, await_in_sync, journal_info, journal_state, start_pair};
use e2e::wait::{until, until_some, until_some_within};
use e2e::workload::{Workload, WorkloadReport, WorkloadSpec};
use serde_json::json;

use crate::Measurement;

const MAX_GAP_ACTIVE_KILLED: Duration = Duration::from_secs(4);
/// Applies if the killed active node also led the metadata group.
const MAX_GAP_LEADER_KILLED: Duration = Duration::from_secs(7);
const MAX_GAP_SWITCHOVER: Duration = Duration::from_millis(300);
const MAX_GAP_BACKUP_KILLED: Duration = Duration::from_secs(1);
/// `backup_timeout` (3 s) plus one second.
const MAX_GAP_BACKUP_UNRESPONSIVE: Duration = Duration::from_secs(4);
/// No failover time is guaranteed for a hung disk; this only checks that failover happens.
const MAX_GAP_ACTIVE_HUNG: Duration = Duration::from_secs(30);
/// Messages per second.
const RATE: u32 = 1000;
/// Before every n-th kill, try to make the active node the metadata leader.
const LEADER_TRANSFER_EVERY: usize = 2;

/// A fault injected into a journal pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillActive,
    StopActive,
    KillBackup,
    PauseBackup,
    IsolateBackup,
    CutLink,
    HangBackupDisk,
    HangActiveDisk,
}

pub(crate) fn measure_failover(rounds: usize) -> Vec<Measurement> {
    let reduced_rounds = (rounds / 10).max(2);
    vec![
        measure_fault(Fault::KillActive, rounds),
        measure_fault(Fault::StopActive, reduced_rounds),
        measure_fault(Fault::KillBackup, reduced_rounds),
        measure_fault(Fault::PauseBackup, reduced_rounds),
        measure_fault(Fault::IsolateBackup, reduced_rounds),
        measure_fault(Fault::CutLink, reduced_rounds),
        measure_hung_disk(false, reduced_rounds),
        measure_hung_disk(true, reduced_rounds),
        measure_rolling_restart(reduced_rounds),
    ]
}

/// Compares the confirm rate and the CPU time per message with and without an in-sync backup.
pub(crate) fn measure_throughput(seconds: usize) -> Measurement {
    let duration = Duration::from_secs(seconds as u64);
    let mut cluster = start_pair(ClusterBuilder::new());
    await_in_sync(&cluster, 0);
    let (replicated, replicated_report) = run_unthrottled(&mut cluster, duration);
    let removed = leveretctl(&cluster.api(0), &["journal", "remove_backup", "j"]);
    assert_eq!(removed.code, 0, "{removed:?}");
    until("the journal is unreplicated", || {
        journal_state(&cluster, 0).as_deref() == Some("active_unreplicated")
    });
    let (unreplicated, unreplicated_report) = run_unthrottled(&mut cluster, duration);
    let ratio = replicated.rate / unreplicated.rate;
    Measurement {
        summary: format!(
            "{seconds} s per run, 100-byte messages, 200 in flight, no consumer: replicated \
             {replicated}; unreplicated {unreplicated}; ratio {:.0} % (minimum 60 %); lost {}",
            ratio * 100.0,
            replicated_report.missing.len() + unreplicated_report.missing.len(),
        ),
        passed: ratio >= 0.6 && replicated_report.is_valid() && unreplicated_report.is_valid(),
    }
}

/// The result of an unthrottled run.
struct Throughput {
    /// Confirms per second.
    rate: f64,
    /// CPU time of the active node and of the backup, in microseconds per confirm.
    cpu: [f64; 2],
}

impl std::fmt::Display for Throughput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [active, backup] = self.cpu;
        write!(
            f,
            "{:.0} confirms/s, CPU per message {active:.1} µs on the active node and {backup:.1} \
             µs on the backup, {:.1} µs in total",
            self.rate,
            active + backup
        )
    }
}

/// Publishes to the first node as fast as possible for `duration`.
fn run_unthrottled(cluster: &mut Cluster, duration: Duration) -> (Throughput, WorkloadReport) {
    let spec = WorkloadSpec::new("q", &[cluster.amqp(0)], &[]);
    let load = WorkloadSpec { rate: u32::MAX, ..spec }.start();
    load.await_more_confirms(1000);
    let cpu_times = |cluster: &mut Cluster| [0, 1].map(|node| cluster.node(node).cpu_time());
    let (before, first, started) = (cpu_times(cluster), load.confirmed(), Instant::now());
    std::thread::sleep(duration);
    let (after, last, elapsed) = (cpu_times(cluster), load.confirmed(), started.elapsed());
    let report = load.finish(SYNC_TIMEOUT);
    #[allow(clippy::cast_precision_loss, reason = "the results are rounded for printing")]
    let messages = (last - first).max(1) as f64;
    let cpu =
        [0, 1].map(|node| after[node].saturating_sub(before[node]).as_secs_f64() * 1e6 / messages);
    (Throughput { rate: messages / elapsed.as_secs_f64(), cpu }, report)
}

/// Hangs the disk of the active node or the backup, so that writes neither fail nor complete.
fn measure_hung_disk(active: bool, rounds: usize) -> Measurement {
    let fault = if active { Fault::HangActiveDisk } else { Fault::HangBackupDisk };
    let disks = match (HangingDisk::new(), HangingDisk::new()) {
        (Ok(first), Ok(second)) => [first, second],
        (Err(reason), _) | (_, Err(reason)) => {
            return Measurement { summary: format!("{fault:?}: not run, {reason}"), passed: false };
        }
    };
    let data_dir = |node: usize| disks[node].data_dir().display().to_string();
    let setup =
        ClusterBuilder::new().set_on(0, "data_dir", data_dir(0)).set_on(1, "data_dir", data_dir(1));
    let mut cluster = start_pair(setup);
    // Rebind so that the disks are dropped before the nodes: a process blocked on a frozen disk
    // cannot be killed.
    let disks = disks;
    let load = start_workload(&cluster);
    let mut faults = Vec::new();
    for _ in 0..rounds {
        let active_node = await_replicated(&cluster);
        load.await_more_confirms(300);
        let victim = if active { active_node } else { 1 - active_node };
        let was_leader = cluster.metadata_leader() == Some(victim);
        let started = Instant::now();
        disks[victim].freeze();
        await_unreplicated(&cluster, victim, fault);
        load.await_more_confirms(300);
        let end = Instant::now();
        disks[victim].thaw();
        if cluster.node(victim).try_wait().is_some() {
            cluster.start(victim);
        }
        faults.push((started, end, was_leader));
    }
    await_replicated(&cluster);
    let report = load.finish(SYNC_TIMEOUT);
    evaluate(fault, &report, &faults)
}

fn start_workload(cluster: &Cluster) -> Workload {
    let addresses = [cluster.amqp(0), cluster.amqp(1)];
    // No consumer, so that every confirm waits for both disks.
    let spec = WorkloadSpec::new("q", &addresses, &[]);
    WorkloadSpec { timeout: Duration::from_secs(8), rate: RATE, ..spec }.start()
}

/// Injects `fault` repeatedly and measures the pause in confirms after each injection.
fn measure_fault(fault: Fault, rounds: usize) -> Measurement {
    let needs_proxy = matches!(fault, Fault::IsolateBackup | Fault::CutLink);
    let mut cluster = start_pair(if needs_proxy {
        ClusterBuilder::new().proxied()
    } else {
        ClusterBuilder::new()
    });
    let load = start_workload(&cluster);
    let mut faults = Vec::new();
    for round in 0..rounds {
        let active = await_replicated(&cluster);
        load.await_more_confirms(300);
        if fault == Fault::KillActive && round % LEADER_TRANSFER_EVERY == 0 {
            try_transfer_leadership(&cluster, active);
        }
        let leader_node = cluster.metadata_leader();
        let victim = match fault {
            Fault::KillActive | Fault::StopActive => active,
            _ => 1 - active,
        };
        let started = Instant::now();
        set_fault(&mut cluster, fault, victim, true);
        // In-flight messages are still confirmed for a few milliseconds after the fault.
        if fault != Fault::StopActive {
            await_unreplicated(&cluster, victim, fault);
        }
        load.await_more_confirms(300);
        // Later gaps are not caused by the fault.
        let end = Instant::now();
        set_fault(&mut cluster, fault, victim, false);
        faults.push((started, end, leader_node == Some(victim)));
    }
    await_replicated(&cluster);
    let report = load.finish(SYNC_TIMEOUT);
    evaluate(fault, &report, &faults)
}

fn evaluate(
    fault: Fault,
    report: &WorkloadReport,
    faults: &[(Instant, Instant, bool)],
) -> Measurement {
    let gaps = |leader_failed: bool| {
        let matching = faults.iter().filter(|(_, _, was_leader)| *was_leader == leader_failed);
        let mut gaps: Vec<Duration> =
            matching.map(|(started, end, _)| report.longest_gap_in(*started, *end)).collect();
        gaps.sort_unstable();
        gaps
    };
    let (follower_gaps, leader_gaps) = (gaps(false), gaps(true));
    let (bound, leader_bound) = match fault {
        Fault::KillActive => (MAX_GAP_ACTIVE_KILLED, MAX_GAP_LEADER_KILLED),
        Fault::StopActive => (MAX_GAP_SWITCHOVER, MAX_GAP_SWITCHOVER),
        Fault::KillBackup => (MAX_GAP_BACKUP_KILLED, MAX_GAP_BACKUP_KILLED),
        Fault::PauseBackup | Fault::IsolateBackup | Fault::CutLink | Fault::HangBackupDisk => {
            (MAX_GAP_BACKUP_UNRESPONSIVE, MAX_GAP_BACKUP_UNRESPONSIVE)
        }
        Fault::HangActiveDisk => (MAX_GAP_ACTIVE_HUNG, MAX_GAP_ACTIVE_HUNG),
    };
    let within = |gaps: &[Duration], bound| gaps.last().is_none_or(|longest| *longest <= bound);
    let summarize = |gaps: &[Duration]| {
        let percentile = |percent: usize| {
            gaps.get((gaps.len() * percent / 100).min(gaps.len().saturating_sub(1)))
        };
        format!(
            "{} samples: median {:?}, longest {:?}",
            gaps.len(),
            percentile(50).copied().unwrap_or_default(),
            gaps.last().copied().unwrap_or_default()
        )
    };
    let passed =
        report.is_valid() && within(&follower_gaps, bound) && within(&leader_gaps, leader_bound);
    Measurement {
        summary: format!(
            "{fault:?}: longest gap between confirms, {} (limit {bound:?}); when the node also \
             led the metadata group, {} (limit {leader_bound:?}); {} confirmed, {} of them lost, \
             {} nacked, {} unconfirmed{}",
            summarize(&follower_gaps),
            summarize(&leader_gaps),
            report.confirmed,
            report.missing.len(),
            report.nacked,
            report.unknown,
            if report.is_valid() { String::new() } else { format!("\n  {report}") },
        ),
        passed,
    }
}

/// Restarts the pair's nodes alternately, waiting only until the pair is in sync.
fn measure_rolling_restart(rounds: usize) -> Measurement {
    let mut cluster = start_pair(ClusterBuilder::new());
    let load = start_workload(&cluster);
    let started = Instant::now();
    for _ in 0..rounds {
        for node in 0..2 {
            await_replicated(&cluster);
            load.await_more_confirms(300);
            assert!(cluster.node(node).stop().success(), "node did not shut down cleanly");
            cluster.start(node);
        }
    }
    await_replicated(&cluster);
    load.await_more_confirms(300);
    let elapsed = started.elapsed();
    let report = load.finish(SYNC_TIMEOUT);
    Measurement {
        summary: format!(
            "{rounds} rolling restarts of both brokers in {elapsed:?}: longest gap between \
             confirms {:?}; {} confirmed, {} of them lost, {} nacked, {} unconfirmed",
            report.longest_gap(),
            report.confirmed,
            report.missing.len(),
            report.nacked,
            report.unknown,
        ),
        passed: report.is_valid(),
    }
}

fn set_fault(cluster: &mut Cluster, fault: Fault, victim: usize, inject: bool) {
    match (fault, inject) {
        (Fault::KillActive | Fault::KillBackup, true) => cluster.kill(victim),
        (Fault::StopActive, true) => {
            assert!(cluster.node(victim).stop().success(), "node did not shut down cleanly");
        }
        (Fault::KillActive | Fault::KillBackup | Fault::StopActive, false) => cluster.start(victim),
        (Fault::PauseBackup, true) => cluster.pause(victim),
        (Fault::PauseBackup, false) => cluster.resume(victim),
        (Fault::IsolateBackup, true) => cluster.isolate(victim),
        (Fault::IsolateBackup, false) => cluster.rejoin(victim),
        (Fault::HangBackupDisk | Fault::HangActiveDisk, _) => {
            unreachable!("disk faults are injected by `measure_hung_disk`")
        }
        (Fault::CutLink, _) => {
            cluster.cut(0, 1, inject);
            cluster.cut(1, 0, inject);
        }
    }
}

/// Waits until the pair is in sync and returns the active node.
fn await_replicated(cluster: &Cluster) -> usize {
    until_some_within(SYNC_TIMEOUT, "the pair is in sync", || {
        (0..2).find(|node| journal_state(cluster, *node).as_deref() == Some("active_replicated"))
    })
}

/// Waits until the surviving node is active without a backup. If only the link is cut, either node
/// may survive.
fn await_unreplicated(cluster: &Cluster, victim: usize, fault: Fault) {
    let is_unreplicated =
        |node: usize| journal_state(cluster, node).as_deref() == Some("active_unreplicated");
    until("a node is active without a backup", || {
        is_unreplicated(1 - victim) || (fault == Fault::CutLink && is_unreplicated(victim))
    });
}

/// Tries to make `target` the metadata leader by draining the current leader. Leadership moves to
/// the first other node, which may not be `target`.
fn try_transfer_leadership(cluster: &Cluster, target: usize) {
    let current = until_some("the metadata group has a leader", || cluster.metadata_leader());
    if current == target {
        return;
    }
    let node = format!("nodes/leveret@n{current}");
    let api = cluster.api(target);
    api.post(&format!("{node}/drain"), &json!({}));
    api.post(&format!("{node}/revive"), &json!({}));
    await_in_sync(cluster, target);
    until("the node reports the journal", || journal_info(cluster, target).is_some());
}
