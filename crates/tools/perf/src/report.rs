//! The report of a run, as JSON or text.

use std::fmt;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::consumer::ConsumerStats;
use crate::process::ResourceUsage;
use crate::publisher::PublisherStats;
use crate::run::MonitorSummary;
use crate::state::{Latencies, RunState};

/// The results of a run. Rates are per second, latencies in milliseconds and memory in bytes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    /// Product and version of the broker, if this run had publishers.
    pub broker_version: String,
    /// Body size in bytes.
    pub size: u32,
    /// The time from the first publish to the end of the run.
    pub seconds: f64,
    /// Messages written.
    pub published: u64,
    /// Averaged over the publishing period.
    pub publish_rate: f64,
    /// Present with `--confirms`.
    pub confirms: Option<ConfirmReport>,
    /// Messages returned as unroutable.
    pub returned: u64,
    /// Time spent blocked, summed over all publishers.
    pub blocked_seconds: f64,
    /// Deliveries, including duplicates.
    pub consumed: u64,
    /// Averaged up to the last delivery.
    pub consume_rate: f64,
    /// Deliveries marked as redelivered.
    pub redelivered: u64,
    /// From publish to delivery.
    pub latency: Option<Percentiles>,
    /// Present with `--verify`.
    pub verify: Option<VerifyReport>,
    /// Whether consumers timed out or publishers could not write all of `--messages`.
    pub stalled: bool,
    /// Present with `--broker-pid`.
    pub broker: Option<CostReport>,
    /// The load generator's own usage.
    pub client: CostReport,
    /// Bytes written to block devices during the run by all processes of this machine.
    pub machine_disk_bytes: u64,
}

/// Publisher confirm results.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ConfirmReport {
    pub acked: u64,
    pub nacked: u64,
    /// Messages neither acked nor nacked by the end of the run.
    pub unconfirmed: u64,
    /// From publish to confirm.
    pub latency: Option<Percentiles>,
}

/// Delivery verification results.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VerifyReport {
    /// Published messages that were never delivered, excluding nacked, returned and unconfirmed
    /// messages.
    pub lost: u64,
    /// Duplicates without the redelivered flag.
    pub duplicated: u64,
    /// Duplicates with the redelivered flag.
    pub repeated: u64,
    /// Messages that reached a consumer after a later message from the same publisher.
    pub reordered: u64,
    /// Messages from other runs.
    pub foreign: u64,
}

/// Latency percentiles in milliseconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Percentiles {
    pub p50: f64,
    pub p95: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// Resource usage during the run.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct CostReport {
    /// Microseconds of CPU per consumed message (published, without consumers).
    pub cpu_us_per_message: f64,
    /// Cores that were busy, on average.
    pub cores: f64,
    #[serde(flatten)]
    pub sample: ResourceUsage,
}

impl Report {
    pub(crate) fn new(
        state: &RunState,
        summary: &MonitorSummary,
        publishers: &[PublisherStats],
        consumers: &[ConsumerStats],
    ) -> Self {
        let options = &state.options;
        let seconds_until = |end: Instant| (end - summary.start).as_secs_f64().max(1e-9);
        let total_secs = seconds_until(summary.end);
        let sum = |field: fn(&PublisherStats) -> u64| publishers.iter().map(field).sum::<u64>();
        let published = sum(|stats| stats.sent);
        let publish_end = publishers.iter().filter_map(|stats| stats.finished_at).max();
        let consumed: u64 = consumers.iter().map(|stats| stats.count).sum();
        let consume_end = consumers.iter().filter_map(|stats| stats.last_delivery_at).max();
        let foreign = consumers.iter().map(|stats| stats.foreign).sum();
        let confirms = options.confirms.map(|_| ConfirmReport {
            acked: sum(|stats| stats.confirms.acked),
            nacked: sum(|stats| stats.confirms.nacked),
            unconfirmed: sum(|stats| stats.unconfirmed().count() as u64),
            latency: percentiles(publishers.iter().map(|stats| &stats.confirm_latency)),
        });
        let messages = if options.consumers > 0 { consumed } else { published };
        let cost = |sample: ResourceUsage| CostReport {
            cpu_us_per_message: sample.cpu_us as f64 / messages.max(1) as f64,
            cores: sample.cpu_us as f64 / 1e6 / total_secs,
            sample,
        };
        let broker_version = publishers.first().map(|stats| stats.server_version.clone());
        let unwritten = options.publishers > 0 && published < options.messages.unwrap_or(0);
        Self {
            broker_version: broker_version.unwrap_or_default(),
            size: options.size,
            seconds: total_secs,
            published,
            publish_rate: published as f64 / publish_end.map_or(total_secs, seconds_until),
            confirms,
            returned: sum(|stats| stats.returned),
            blocked_seconds: publishers.iter().map(|stats| stats.blocked.as_secs_f64()).sum(),
            consumed,
            consume_rate: consumed as f64 / consume_end.map_or(total_secs, seconds_until),
            redelivered: consumers.iter().map(|stats| stats.redelivered).sum(),
            latency: percentiles(consumers.iter().map(|stats| &stats.latency)),
            verify: options.verify.then(|| verify(state, publishers, foreign)),
            stalled: summary.stalled || unwritten,
            broker: summary.broker.map(cost),
            client: cost(summary.client),
            machine_disk_bytes: summary.machine_disk_bytes,
        }
    }

    /// Whether the run finished without stalls, missing confirms or verification failures.
    pub fn is_success(&self) -> bool {
        let unconfirmed = self.confirms.as_ref().map_or(0, |confirms| confirms.unconfirmed);
        let is_clean =
            |verify: &VerifyReport| verify.lost + verify.duplicated + verify.reordered == 0;
        !self.stalled && unconfirmed == 0 && self.verify.as_ref().is_none_or(is_clean)
    }
}

fn verify(state: &RunState, publishers: &[PublisherStats], foreign: u64) -> VerifyReport {
    let mut result = VerifyReport { foreign, ..VerifyReport::default() };
    let groups = &state.trackers;
    for (index, tracker) in groups.iter().flat_map(|trackers| trackers.iter().enumerate()) {
        let tracker = tracker.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        // A consume-only run can only detect gaps below the highest sequence number received.
        let published = publishers.get(index).map_or(tracker.next_seq(), |stats| stats.sent);
        // The broker is allowed to lose unconfirmed messages.
        let unconfirmed = publishers.get(index).into_iter().flat_map(PublisherStats::unconfirmed);
        let excused = unconfirmed.filter(|seq| !tracker.contains(*seq)).count() as u64;
        result.lost += tracker.lost(published).saturating_sub(excused);
        result.duplicated += tracker.duplicated;
        result.repeated += tracker.repeated;
        result.reordered += tracker.reordered;
    }
    // Nacked and returned messages leave gaps but are not lost.
    let refused: u64 = publishers.iter().map(PublisherStats::refused).sum();
    result.lost = result.lost.saturating_sub(refused * groups.len() as u64);
    result
}

fn percentiles<'a>(workers: impl Iterator<Item = &'a Latencies>) -> Option<Percentiles> {
    let Latencies(mut sum) = Latencies::default();
    for Latencies(histogram) in workers {
        sum.add(histogram).ok()?;
    }
    if sum.is_empty() {
        return None;
    }
    let quantile_ms = |quantile| sum.value_at_quantile(quantile) as f64 / 1e6;
    Some(Percentiles {
        p50: quantile_ms(0.5),
        p95: quantile_ms(0.95),
        p99: quantile_ms(0.99),
        p999: quantile_ms(0.999),
        max: sum.max() as f64 / 1e6,
    })
}

/// Rounds to an integer and inserts thousands separators.
pub fn format_thousands(number: f64) -> String {
    let digits = format!("{number:.0}");
    let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join(",")
}

impl fmt::Display for Percentiles {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { p50, p95, p99, p999, max } = self;
        write!(out, "p50 {p50:.3}  p95 {p95:.3}  p99 {p99:.3}  p99.9 {p999:.3}  max {max:.3} ms")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |number: u64| format_thousands(number as f64);
        let mib = |bytes: u64| bytes as f64 / 1_048_576.0;
        let rate = |rate: f64| format!("{}/s", format_thousands(rate));
        if self.published > 0 {
            let (published, rate) = (count(self.published), rate(self.publish_rate));
            writeln!(out, "published    {published:>14}   {rate:>12}")?;
        }
        if let Some(confirms) = &self.confirms {
            write!(out, "confirmed    {:>14}", count(confirms.acked))?;
            if confirms.nacked > 0 {
                write!(out, "   {} refused", count(confirms.nacked))?;
            }
            if confirms.unconfirmed > 0 {
                write!(out, "   {} NOT CONFIRMED", count(confirms.unconfirmed))?;
            }
            writeln!(out)?;
            if let Some(latency) = confirms.latency {
                writeln!(out, "confirm      {latency}")?;
            }
        }
        if self.returned > 0 {
            writeln!(out, "returned     {:>14}", count(self.returned))?;
        }
        if self.blocked_seconds > 0.0 {
            writeln!(out, "blocked      {:>14.1} s", self.blocked_seconds)?;
        }
        if self.consumed > 0 || self.stalled {
            let (consumed, rate) = (count(self.consumed), rate(self.consume_rate));
            writeln!(out, "consumed     {consumed:>14}   {rate:>12}")?;
        }
        if self.redelivered > 0 {
            writeln!(out, "redelivered  {:>14}", count(self.redelivered))?;
        }
        if let Some(latency) = self.latency {
            writeln!(out, "latency      {latency}")?;
        }
        if let Some(VerifyReport { lost, duplicated, repeated, reordered, foreign }) = self.verify {
            write!(
                out,
                "verify       {lost} lost, {duplicated} duplicated, {reordered} reordered"
            )?;
            if repeated > 0 {
                write!(out, ", {repeated} repeated as redelivered")?;
            }
            if foreign > 0 {
                write!(out, ", {foreign} of another run")?;
            }
            writeln!(out)?;
        }
        if self.stalled {
            writeln!(out, "STALLED      no progress within the --stall timeout")?;
        }
        for (name, cost) in [("broker", self.broker.as_ref()), ("client", Some(&self.client))] {
            let Some(CostReport { cpu_us_per_message, cores, sample }) = cost else { continue };
            writeln!(
                out,
                "{name:<12} {cpu_us_per_message:.2} µs CPU per message, {cores:.2} cores, \
                 {:.0} MiB resident (peak {:.0}), {} waits",
                mib(sample.rss),
                mib(sample.rss_peak),
                count(sample.voluntary_switches),
            )?;
        }
        if self.broker.is_some() {
            let written = mib(self.machine_disk_bytes);
            writeln!(out, "disk         {written:.1} MiB written, machine-wide")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_thousands_separators() {
        for (number, text) in
            [(0.0, "0"), (999.4, "999"), (1000.0, "1,000"), (1_234_567.0, "1,234,567")]
        {
            assert_eq!(format_thousands(number), text);
        }
    }
}
