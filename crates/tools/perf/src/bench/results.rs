//! The saved results of the suite, and the metrics derived from them.

use serde::{Deserialize, Serialize};

use super::workloads::Workload;
use crate::report::{Report, format_thousands};

/// The share of the offered rate that a broker must deliver to sustain it.
const SUSTAINED_SHARE: f64 = 0.95;
/// The ratio above which one result is considered worse than another.
const TOLERANCE: f64 = 1.1;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    /// Labels and values that describe the machine and the settings.
    pub conditions: Vec<(String, String)>,
    /// Product and version of Leveret and, if there is one, of the other broker.
    pub brokers: Vec<String>,
    pub rows: Vec<Row>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub workload: Workload,
    /// In the order of [`Results::brokers`].
    pub brokers: Vec<Rounds>,
}

/// The runs of one workload on one broker. Empty if it was not run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Rounds {
    pub reports: Vec<Report>,
    pub errors: Vec<String>,
}

impl Rounds {
    /// The median over the rounds, or `None` if one failed or none has the metric.
    pub(super) fn median(&self, metric: &Metric) -> Option<f64> {
        let mut values: Vec<f64> = self.reports.iter().filter_map(metric.value).collect();
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1).filter(|_| self.errors.is_empty())?;
        Some(f64::midpoint(values[last / 2], values[values.len() / 2]))
    }
}

impl Row {
    /// Whether `broker` delivered too few of the messages that were offered at a fixed rate.
    pub(super) fn is_overloaded(&self, broker: usize) -> bool {
        let rates = self.workload.offered_rate().zip(self.brokers[broker].median(&RATE));
        rates.is_some_and(|(offered, rate)| rate < f64::from(offered) * SUSTAINED_SHARE)
    }

    /// Describes each compared metric in which Leveret is more than 10% worse.
    pub(super) fn shortfalls(&self) -> Vec<String> {
        let [leveret, other] = &self.brokers[..] else { return Vec::new() };
        if self.is_overloaded(1) && !self.is_overloaded(0) {
            // Costs per message at different rates are not comparable.
            return Vec::new();
        }
        let describe = |metric: &Metric| {
            let (ours, theirs) = (leveret.median(metric)?, other.median(metric)?);
            let is_worse = if metric.is_cost {
                // Do not list fractions of the displayed unit, such as stray disk writes.
                ours > theirs * TOLERANCE && metric.format(ours) != metric.format(theirs)
            } else {
                ours < theirs * (2.0 - TOLERANCE)
            };
            let (ours, theirs) = (metric.format(ours), metric.format(theirs));
            is_worse.then(|| format!("{}: {ours} against {theirs}", metric.label))
        };
        METRICS.iter().filter_map(describe).collect()
    }
}

/// A column of the result tables.
pub(super) struct Metric {
    pub label: &'static str,
    decimals: usize,
    /// Whether lower values are better.
    is_cost: bool,
    value: fn(&Report) -> Option<f64>,
}

impl Metric {
    const fn cost(label: &'static str, decimals: usize, value: fn(&Report) -> Option<f64>) -> Self {
        Self { label, decimals, is_cost: true, value }
    }

    pub(super) fn format(&self, value: f64) -> String {
        if self.decimals == 0 || value >= 1000.0 {
            return format_thousands(value);
        }
        format!("{value:.*}", self.decimals)
    }
}

pub(super) const RATE: Metric =
    Metric { label: "rate, 1/s", decimals: 0, is_cost: false, value: |run| Some(run.consume_rate) };
pub(super) const CPU: Metric =
    Metric::cost("CPU, µs", 1, |run| Some(run.broker?.cpu_us_per_message));
pub(super) const LATENCY: [Metric; 2] = [
    Metric::cost("latency p50, ms", 2, |run| Some(run.latency?.p50)),
    Metric::cost("latency p99, ms", 2, |run| Some(run.latency?.p99)),
];
pub(super) const CONFIRM: [Metric; 2] = [
    Metric::cost("confirm p50, ms", 2, |run| Some(run.confirms.as_ref()?.latency?.p50)),
    Metric::cost("confirm p99, ms", 2, |run| Some(run.confirms.as_ref()?.latency?.p99)),
];
const MEMORY: Metric =
    Metric::cost("memory, MiB", 0, |run| Some(run.broker?.sample.rss_peak as f64 / 1_048_576.0));
const DISK: Metric = Metric::cost("disk, B", 0, |run| {
    let operations = if run.published > 0 { run.published } else { run.consumed };
    Some(run.machine_disk_bytes as f64 / operations.max(1) as f64)
});

pub(super) const METRICS: [Metric; 8] = {
    let ([latency_p50, latency_p99], [confirm_p50, confirm_p99]) = (LATENCY, CONFIRM);
    [RATE, CPU, latency_p50, latency_p99, confirm_p50, confirm_p99, MEMORY, DISK]
};

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(rates: &[f64], disk_bytes: u64) -> Rounds {
        let report = |rate: &f64| Report {
            consume_rate: *rate,
            machine_disk_bytes: disk_bytes,
            ..Report::default()
        };
        Rounds { reports: rates.iter().map(report).collect(), errors: Vec::new() }
    }

    fn row(leveret: Rounds, other: Rounds) -> Row {
        let workload = super::super::workloads::all().remove(0);
        assert_eq!(workload.offered_rate(), Some(100));
        Row { workload, brokers: vec![leveret, other] }
    }

    #[test]
    fn only_differences_above_ten_percent_are_shortfalls() {
        assert!(row(rounds(&[91.0], 109), rounds(&[100.0], 100)).shortfalls().is_empty());
        assert!(row(rounds(&[1.0], 500), Rounds::default()).shortfalls().is_empty());
        assert_eq!(
            row(rounds(&[200.0, 89.0, 1.0], 111), rounds(&[100.0], 100)).shortfalls(),
            ["rate, 1/s: 89 against 100", "disk, B: 111 against 100"]
        );
    }

    #[test]
    fn overload_is_a_rate_below_the_offered_one() {
        let row = row(rounds(&[96.0], 500), rounds(&[94.0], 100));
        assert!(row.shortfalls().is_empty());
        assert_eq!((row.is_overloaded(0), row.is_overloaded(1)), (false, true));
    }
}
