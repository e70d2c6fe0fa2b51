//! The saved results of the suite, and the metrics derived from them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::workloads::{Target, Workload};
use crate::report::{Report, format_thousands};

/// The ratio above which one result is considered worse than another.
const TOLERANCE: f64 = 1.1;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    /// Labels and values that describe the machine and the settings.
    pub conditions: Vec<(String, String)>,
    /// Product and version of Leveret and, if there is one, of the other broker.
    pub brokers: Vec<String>,
    /// By [`Workload::id`], and then in the order of `brokers`.
    pub runs: BTreeMap<String, Vec<Rounds>>,
}

/// The runs of one workload on one broker. Empty if it was not run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Rounds {
    pub reports: Vec<Report>,
    pub errors: Vec<String>,
}

impl Results {
    /// The median over the rounds for each broker, or `None` if a round failed or none has the
    /// metric.
    pub(super) fn medians(
        &self,
        workload: &Workload,
        target: Target,
        metric: &Metric,
    ) -> Vec<Option<f64>> {
        let median = |broker: usize| {
            let rounds = self.runs.get(&workload.id(target))?.get(broker)?;
            let mut values: Vec<f64> = rounds.reports.iter().filter_map(metric.value).collect();
            values.sort_by(f64::total_cmp);
            let last = values.len().checked_sub(1).filter(|_| rounds.errors.is_empty())?;
            Some(f64::midpoint(values[last / 2], values[values.len() / 2]))
        };
        (0..self.brokers.len()).map(median).collect()
    }

    /// The formatted median of each broker.
    pub(super) fn figures(
        &self,
        workload: &Workload,
        target: Target,
        metric: &Metric,
    ) -> Vec<String> {
        let medians = self.medians(workload, target, metric);
        medians.into_iter().map(|median| metric.format(median)).collect()
    }

    /// Describes each metric in which Leveret is more than 10% worse. It omits the disk bytes of
    /// classic queues, which the page explains once.
    pub(super) fn shortfalls(&self, workload: &Workload, target: Target) -> Vec<String> {
        let describe = |metric: &Metric| {
            let medians = self.medians(workload, target, metric);
            let [Some(ours), Some(theirs)] = medians[..] else { return None };
            let is_worse = if metric.is_cost {
                ours > theirs * TOLERANCE
            } else {
                ours < theirs * (2.0 - TOLERANCE)
            };
            let (ours, theirs) = (metric.format(Some(ours)), metric.format(Some(theirs)));
            // Do not list fractions of the displayed unit.
            (is_worse && ours != theirs)
                .then(|| format!("{}: {ours} against {theirs}", metric.label))
        };
        let metrics = [RATE, CPU, LATENCY_P50, LATENCY_P99, CONFIRM_P50, CONFIRM_P99, MEMORY];
        metrics.iter().chain(target.is_quorum().then_some(&DISK)).filter_map(describe).collect()
    }
}

/// A figure that is derived from a report.
pub(super) struct Metric {
    label: &'static str,
    decimals: usize,
    /// Whether lower values are better.
    is_cost: bool,
    value: fn(&Report) -> Option<f64>,
}

impl Metric {
    const fn cost(label: &'static str, decimals: usize, value: fn(&Report) -> Option<f64>) -> Self {
        Self { label, decimals, is_cost: true, value }
    }

    pub(super) fn format(&self, value: Option<f64>) -> String {
        match value {
            None => "–".to_owned(),
            Some(value) if value >= 100.0 => format_thousands(value),
            Some(value) => format!("{value:.*}", self.decimals),
        }
    }
}

pub(super) const RATE: Metric =
    Metric { label: "rate, 1/s", decimals: 0, is_cost: false, value: |run| Some(run.consume_rate) };
pub(super) const CPU: Metric =
    Metric::cost("CPU, µs", 1, |run| Some(run.broker?.cpu_us_per_message));
pub(super) const LATENCY_P50: Metric =
    Metric::cost("latency p50, ms", 2, |run| Some(run.latency?.p50));
pub(super) const LATENCY_P99: Metric =
    Metric::cost("latency p99, ms", 2, |run| Some(run.latency?.p99));
const CONFIRM_P50: Metric =
    Metric::cost("confirm p50, ms", 2, |run| Some(run.confirms.as_ref()?.latency?.p50));
const CONFIRM_P99: Metric =
    Metric::cost("confirm p99, ms", 2, |run| Some(run.confirms.as_ref()?.latency?.p99));
pub(super) const MEMORY: Metric =
    Metric::cost("memory, MiB", 0, |run| Some(run.broker?.sample.rss_peak as f64 / 1_048_576.0));
pub(super) const DISK: Metric = Metric::cost("disk bytes per message", 0, |run| {
    (run.published > 0).then(|| run.machine_disk_bytes as f64 / run.published as f64)
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::workloads::named;

    fn rounds(rates: &[f64], disk_bytes: u64) -> Rounds {
        let report = |rate: &f64| Report {
            consume_rate: *rate,
            published: 1,
            machine_disk_bytes: disk_bytes,
            ..Report::default()
        };
        Rounds { reports: rates.iter().map(report).collect(), errors: Vec::new() }
    }

    fn shortfalls(target: Target, leveret: Rounds, other: Rounds) -> Vec<String> {
        let runs = BTreeMap::from([(named("steady-1000").id(target), vec![leveret, other])]);
        let results = Results { conditions: Vec::new(), brokers: vec![String::new(); 2], runs };
        results.shortfalls(named("steady-1000"), target)
    }

    #[test]
    fn only_differences_above_ten_percent_are_shortfalls() {
        let other = || rounds(&[100.0], 100);
        assert!(shortfalls(Target::Quorum, rounds(&[91.0], 109), other()).is_empty());
        assert!(shortfalls(Target::Quorum, rounds(&[1.0], 500), Rounds::default()).is_empty());
        assert_eq!(
            shortfalls(Target::Quorum, rounds(&[200.0, 89.0, 1.0], 111), other()),
            ["rate, 1/s: 89 against 100", "disk bytes per message: 111 against 100"]
        );
    }

    #[test]
    fn disk_bytes_of_classic_queues_are_not_listed() {
        assert!(shortfalls(Target::Classic, rounds(&[1.0], 500), rounds(&[1.0], 1)).is_empty());
    }
}
