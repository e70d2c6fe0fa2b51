//! Runs the same workloads against two brokers and generates `docs/benchmarks.md` or
//! `docs/benchmarks-quorum-NODES.md`.
//!
//! Absolute results on a shared host are noisy, so the runs are interleaved and reported with
//! ratios. Each round runs every workload on both brokers, alternating which broker goes first.

use std::fmt::Write as _;
use std::io::Write as _;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};

use crate::options::{CompareOptions, Options};
use crate::report::{Percentiles, Report, format_thousands};
use crate::{process, run};

/// A benchmark scenario, reported as one table row.
struct Workload {
    name: &'static str,
    size: u32,
    /// Each queue has one publisher and one consumer.
    queue_count: u16,
    /// Persistent messages, up to 1000 unconfirmed, acknowledged in batches of 10.
    durable: bool,
    /// Messages per write.
    batch: Option<u64>,
}

impl Workload {
    const fn new(name: &'static str, size: u32, durable: bool) -> Self {
        Self { name, size, queue_count: 1, durable, batch: None }
    }

    fn options(&self, compare: &CompareOptions, uri: &str, pids: &[u32]) -> Options {
        Options {
            uri: uri.to_owned(),
            publishers: self.queue_count,
            consumers: self.queue_count,
            size: self.size,
            persistent: self.durable,
            confirms: self.durable.then_some(1000),
            ack_every: self.durable.then_some(10),
            prefetch: self.durable.then_some(1000),
            queue: "leveret-perf-compare".to_owned(),
            queues: (self.queue_count > 1).then_some(self.queue_count),
            queue_args: compare.quorum.then(|| r#"{"x-queue-type":"quorum"}"#.to_owned()),
            batch: self.batch,
            duration: Some(compare.seconds),
            drain: true,
            stall: 60.0,
            broker_pid: pids.to_vec(),
            quiet: true,
            ..Options::default()
        }
    }
}

const WORKLOADS: [Workload; 7] = [
    Workload::new("16 B, automatic ack, no confirms", 16, false),
    Workload::new("1 KiB, automatic ack, no confirms", 1024, false),
    Workload::new("16 B, persistent, confirms, acks", 16, true),
    Workload::new("1 KiB, persistent, confirms, acks", 1024, true),
    Workload { batch: Some(1), ..Workload::new("16 B, automatic ack, single writes", 16, false) },
    Workload { queue_count: 4, ..Workload::new("four queues, 16 B, automatic ack", 16, false) },
    Workload { queue_count: 4, ..Workload::new("four queues, 16 B, persistent", 16, true) },
];

/// Quorum queues always write to disk, so all of these workloads are persistent and confirmed.
const QUORUM_WORKLOADS: [Workload; 4] = [
    Workload::new("16 B", 16, true),
    Workload::new("1 KiB", 1024, true),
    Workload { queue_count: 8, ..Workload::new("eight queues, 16 B", 16, true) },
    Workload { queue_count: 8, ..Workload::new("eight queues, 1 KiB", 1024, true) },
];

struct Broker<'a> {
    uri: &'a str,
    pids: &'a [u32],
}

/// Runs the comparison and writes the Markdown report.
pub fn run(compare: &CompareOptions) -> Result<()> {
    let mut brokers = vec![Broker { uri: &compare.uri, pids: &compare.pid }];
    if let Some(uri) = &compare.peer_uri {
        brokers.push(Broker { uri, pids: &compare.peer_pid });
    }
    let host = process::host_info();
    let workloads: &[Workload] = if compare.quorum { &QUORUM_WORKLOADS } else { &WORKLOADS };
    let selected: Vec<&Workload> = workloads
        .iter()
        .filter(|workload| compare.only.as_deref().is_none_or(|part| workload.name.contains(part)))
        .collect();
    if selected.is_empty() {
        bail!("no workload has {:?} in its name", compare.only.as_deref().unwrap_or_default());
    }
    // `results[workload][broker]` holds one report per round.
    let mut results: Vec<Vec<Vec<Report>>> = vec![vec![Vec::new(); brokers.len()]; selected.len()];
    for round in 0..compare.rounds {
        for (workload, results) in selected.iter().zip(&mut results) {
            let mut order: Vec<usize> = (0..brokers.len()).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            for index in order {
                let Broker { uri, pids } = brokers[index];
                let outcome = run::run(workload.options(compare, uri, pids))
                    .with_context(|| format!("{} at broker {}", workload.name, index + 1))?;
                let report = Report::from_outcome(&outcome);
                let line = format!(
                    "round {}  {:<36} {:<22} {:>10}/s  {:>7.2} µs",
                    round + 1,
                    workload.name,
                    report.broker_version,
                    format_thousands(report.consume_rate),
                    cpu_per_message(&report),
                );
                drop(writeln!(std::io::stderr(), "{line}"));
                if !report.is_success() {
                    bail!(
                        "workload {} on {}: not all messages were delivered and confirmed",
                        workload.name,
                        report.broker_version
                    );
                }
                results[index].push(report);
            }
        }
    }
    let page = render_markdown(compare, &host, &selected, &results);
    match &compare.out {
        Some(path) => std::fs::write(path, page)
            .with_context(|| format!("cannot write {}", path.display()))?,
        None => std::io::stdout().write_all(page.as_bytes())?,
    }
    Ok(())
}

fn cpu_per_message(report: &Report) -> f64 {
    report.broker.map_or(f64::NAN, |cost| cost.cpu_us_per_message)
}

fn median(reports: &[Report], metric: impl Fn(&Report) -> f64) -> f64 {
    let mut values: Vec<f64> = reports.iter().map(metric).collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[middle],
        _ => f64::midpoint(values[middle - 1], values[middle]),
    }
}

const LEGEND: &[&str] = &[
    "Queues are durable and of the broker's default type. Messages are transient unless stated \
     otherwise.",
    "\"Persistent, confirms, acks\": delivery mode 2, at most 1000 unconfirmed messages, prefetch 1000, one acknowledgement for every ten messages.",
    "Publishers batch up to 64 KiB per write. With \"single writes\" each message is written \
     separately, as in most client libraries.",
    "\"Four queues\": each queue has one publisher and one consumer.",
];
const QUORUM_LEGEND: &[&str] = &[
    "Quorum queues with a member on every node; clients connect to the first one.",
    "Messages are persistent, at most 1000 unconfirmed for each publisher; prefetch 1000, one acknowledgement for every ten messages.",
    "CPU and memory usage are summed over all nodes.",
    "\"Eight queues\": each queue has one publisher and one consumer.",
];

fn render_markdown(
    compare: &CompareOptions,
    host: &[(&str, String)],
    workloads: &[&Workload],
    results: &[Vec<Vec<Report>>],
) -> String {
    let version = |broker: usize| {
        let report = results.first().and_then(|brokers| brokers.get(broker)?.first());
        report.map_or("?", |report| report.broker_version.as_str())
    };
    let has_peer = compare.peer_uri.is_some();
    let mut page = String::from("# Benchmarks\n\n");
    let mut line = |text: &str| {
        page.push_str(text);
        page.push('\n');
    };
    line("Written by `leveret-perf compare` (`make bench`); do not edit.");
    line("Each figure is the median of the rounds.");
    line(
        "A round runs every workload on both brokers in turn, and the next round changes the order.",
    );
    line("The client runs on the same machine and competes with the broker for CPU.");
    line(
        "CPU is the broker's own (user and system, all threads), divided by the messages consumed.",
    );
    line("");
    line("| | |");
    line("|---|---|");
    line(&format!("| date | {} |", today()));
    for (name, value) in host {
        line(&format!("| {name} | {value} |"));
    }
    line(&format!("| broker | {} |", version(0)));
    if has_peer {
        line(&format!("| compared with | {} |", version(1)));
    }
    line(&format!(
        "| rounds | {} of {} s publishing, then draining |",
        compare.rounds, compare.seconds
    ));
    line(&format!("| nodes | {} |", compare.pid.len()));
    line("");
    for text in if compare.quorum { QUORUM_LEGEND } else { LEGEND } {
        line(text);
    }
    line("");
    line("## CPU per message and throughput");
    line("");
    if has_peer {
        let (a, b) = (version(0), version(1));
        line(&format!("| workload | {a} | {b} | CPU ratio | throughput ratio |"));
        line("|---|---|---|---|---|");
    } else {
        line(&format!("| workload | {} |", version(0)));
        line("|---|---|");
    }
    for (workload, brokers) in workloads.iter().zip(results) {
        let mut row = format!("| {} |", workload.name);
        let rate = |broker: usize| median(&brokers[broker], |report| report.consume_rate);
        let cost = |broker: usize| median(&brokers[broker], cpu_per_message);
        for broker in 0..brokers.len() {
            let _ = write!(row, " {}/s, {:.2} µs |", format_thousands(rate(broker)), cost(broker));
        }
        if has_peer {
            let _ = write!(row, " {:.1} | {:.1} |", cost(1) / cost(0), rate(0) / rate(1));
        }
        line(&row);
    }
    line("");
    line("## Latency, memory, waits");
    line("");
    line(
        "Latency is measured from publish to delivery at full speed, so without confirms it \
         mostly reflects queue depth.",
    );
    line("Memory is the peak resident set size since the process started.");
    line("Waits are the broker's voluntary context switches per thousand messages.");
    line("");
    line(
        "| workload | broker | confirm p50, p99 | latency p50, p99 | peak memory | waits | client CPU |",
    );
    line("|---|---|---|---|---|---|---|");
    for (workload, brokers) in workloads.iter().zip(results) {
        for reports in brokers {
            let milliseconds = |metric: fn(&Report) -> Option<Percentiles>| {
                let p50 = median(reports, |report| metric(report).map_or(f64::NAN, |ms| ms.p50));
                let p99 = median(reports, |report| metric(report).map_or(f64::NAN, |ms| ms.p99));
                if p50.is_nan() { "–".to_owned() } else { format!("{p50:.2}, {p99:.2} ms") }
            };
            let confirm = milliseconds(|report| report.confirms.as_ref()?.latency);
            let latency = milliseconds(|report| report.latency);
            let sample_median = |field: fn(&process::ResourceUsage) -> u64| {
                median(reports, |report| {
                    report.broker.map_or(f64::NAN, |cost| field(&cost.sample) as f64)
                })
            };
            let messages = median(reports, |report| report.consumed as f64);
            line(&format!(
                "| {} | {} | {confirm} | {latency} | {:.0} MiB | {:.1} | {:.2} µs |",
                workload.name,
                reports.first().map_or("?", |report| report.broker_version.as_str()),
                sample_median(|sample| sample.rss_peak) / 1_048_576.0,
                sample_median(|sample| sample.voluntary_switches) / messages * 1000.0,
                median(reports, |report| report.client.cpu_us_per_message),
            ));
        }
    }
    page
}

/// Today's date (UTC) as `2026-11-29`.
fn today() -> String {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format_date(since.as_secs() / 86_400)
}

/// Formats a number of days since 1970-01-01.
fn format_date(day: u64) -> String {
    (chrono::DateTime::UNIX_EPOCH.date_naive() + chrono::Days::new(day)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_date_handles_leap_years() {
        for (day, date) in [
            (0, "1970-01-01"),
            (59, "1970-03-01"),
            (789, "1972-02-29"),
            (11_016, "2000-02-29"),
            (20_786, "2026-11-29"),
        ] {
            assert_eq!(format_date(day), date);
        }
    }
}
