//! Acceptance scenarios that take too long for the test suite: `acceptance SCENARIO [ARGUMENT]`.
//!
//! Each scenario prints its measurements and exits with status 1 if a limit is exceeded. See
//! `tests/e2e/README.md` for the list.

mod backlog;
mod chaos;
mod containment;
mod crash_recovery;
mod damage;
mod deduplication;
mod delayed;
mod disk_reclaim;
mod fill_disks;
mod full_disk;
mod grow;
mod idle_reconciliation;
mod leader_failover;
mod many_queues;
mod membership;
mod mqtt_restart;
mod mqtt_storm;
mod ordinary_failures;
mod pairs;
mod quorum_disk_reclaim;
mod restarts;
mod slow_consumer;
mod soak;
mod stream;
mod upgrade;
mod work_queues;

use std::process::ExitCode;

/// One result of a scenario.
struct Measurement {
    /// The measured values, formatted for printing.
    summary: String,
    /// Whether all values are within their limits.
    passed: bool,
}

#[allow(clippy::print_stdout, reason = "the measurements are the program's output")]
fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let scenario = arguments.next().unwrap_or_default();
    let argument: Option<usize> = arguments.next().and_then(|text| text.parse().ok());
    let seed = arguments.next().and_then(|text| text.parse().ok()).unwrap_or(1);
    let measurements = match scenario.as_str() {
        "crash-recovery" => {
            let rounds = argument.unwrap_or(100);
            vec![crash_recovery::measure(rounds, false), crash_recovery::measure(rounds, true)]
        }
        "disk-reclaim" => vec![disk_reclaim::measure(argument.unwrap_or(20))],
        "backlog" => {
            let count = argument.unwrap_or(1_000_000);
            vec![
                backlog::measure(count, 1024, 80 << 20),
                backlog::measure(count * 10, 100, 512 << 20),
            ]
        }
        "resource-limits" => {
            vec![slow_consumer::measure(argument.unwrap_or(600)), full_disk::measure()]
        }
        "chaos" => vec![chaos::measure(argument.unwrap_or(30), seed)],
        "containment" => containment::measure(&std::env::args().skip(2).collect::<Vec<_>>()),
        "damage" => vec![damage::measure(argument.unwrap_or(100), seed)],
        "fill-disks" => vec![fill_disks::measure(argument.unwrap_or(20), seed)],
        "deduplication" => vec![deduplication::measure(argument.unwrap_or(50))],
        "delayed" => delayed::measure(argument.unwrap_or(1_000_000)),
        "grow" => vec![grow::measure(argument.unwrap_or(1_000_000))],
        "leader-failover" => leader_failover::measure(argument),
        "many-queues" => many_queues::measure(argument.unwrap_or(10_000)),
        "mqtt-restart" => mqtt_restart::measure(argument.unwrap_or(5000)),
        "mqtt-storm" => mqtt_storm::measure(argument.unwrap_or(20_000)),
        "quorum-disk-reclaim" => vec![quorum_disk_reclaim::measure(argument.unwrap_or(5))],
        "ordinary-failures" => {
            vec![ordinary_failures::measure(&std::env::args().skip(2).collect::<Vec<_>>())]
        }
        "pair-failover" => pairs::measure_failover(argument.unwrap_or(100)),
        "pair-throughput" => vec![pairs::measure_throughput(argument.unwrap_or(20))],
        "wiped-node" => membership::measure_wiped_node(argument.unwrap_or(10_000)),
        "forget-node" => membership::measure_forget_node(argument.unwrap_or(1000)),
        "idle-reconciliation" => idle_reconciliation::measure(argument.unwrap_or(10_000)),
        "restarts" => vec![restarts::measure(argument.unwrap_or(300))],
        "soak" => vec![soak::measure(argument.unwrap_or(60), seed)],
        "stream" => stream::measure(argument.unwrap_or(10 * 1024)),
        "upgrade" => vec![upgrade::measure(argument.unwrap_or(5000))],
        "work-queues" => work_queues::measure(&std::env::args().skip(2).collect::<Vec<_>>()),
        _ => {
            eprintln!(
                "usage: acceptance SCENARIO [ARGUMENT]\n\
                 scenarios: crash-recovery, disk-reclaim, backlog, resource-limits, chaos, \
                 leader-failover, many-queues, quorum-disk-reclaim, ordinary-failures, \
                 pair-failover, pair-throughput, wiped-node, forget-node, idle-reconciliation, \
                 restarts, damage, fill-disks, deduplication, delayed, stream, grow, upgrade, \
                 soak, containment, work-queues, mqtt-storm, mqtt-restart \
                 (see tests/e2e/README.md)"
            );
            return ExitCode::from(64);
        }
    };
    let mut passed = true;
    for measurement in measurements {
        println!(
            "{scenario}: {} -> {}",
            measurement.summary,
            if measurement.passed { "PASS" } else { "FAIL" }
        );
        passed &= measurement.passed;
    }
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn format_mib(bytes: u64) -> String {
    format!("{}.{} MiB", bytes >> 20, ((bytes % (1 << 20)) * 10) >> 20)
}
