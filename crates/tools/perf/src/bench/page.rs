//! Generates `docs/benchmarks.md` from saved results and the template `page.md.in`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::chart;
use super::results::{CPU, DISK, LATENCY_P50, LATENCY_P99, MEMORY, Metric, RATE, Results};
use super::workloads::Target::{self, Classic, Cluster, Quorum, SlowCluster, SlowDisk};
use super::workloads::{self, OPERATIONS, THROUGHPUT, Workload, named};

const PAGE: &str = "benchmarks.md";
const CHART: &str = "images/benchmarks.svg";
/// Starts the sections that other scripts write.
const FEATURES: &str = "\n## Protocols and features\n";

/// Writes `benchmarks.md` and `images/benchmarks.svg` in the directory `out`. It keeps the sections
/// of an existing page that other scripts write.
pub fn render(results: &Path, out: &Path) -> Result<()> {
    let load = || anyhow::Ok(serde_json::from_slice::<Results>(&fs::read(results)?)?);
    let results = load().with_context(|| format!("cannot read {}", results.display()))?;
    let write = |name: &str, text: &str| {
        fs::create_dir_all(out.join("images"))
            .and_then(|()| fs::write(out.join(name), text))
            .with_context(|| format!("cannot write {name} in {}", out.display()))
    };
    write(CHART, &chart::draw(&results)?)?;
    write(PAGE, &compose(&results, &fs::read_to_string(out.join(PAGE)).unwrap_or_default()))
}

fn compose(results: &Results, old_page: &str) -> String {
    // One table cell per metric, each with the figures of all brokers.
    let cells = |workload: &Workload, target: Target, metrics: &[Metric]| {
        let cell = |metric: &Metric| results.figures(workload, target, metric).join(" / ");
        join(metrics.iter().map(cell), " | ")
    };
    let operations = OPERATIONS.iter().map(|workload| {
        let figures =
            [Classic, Cluster, Quorum].map(|target| cells(workload, target, &[LATENCY_P50, CPU]));
        format!("| {} | {} |", workload.title, figures.join(" | "))
    });
    let slow_disk = |workload: &Workload, [slow, normal]: [Target; 2], metric: Metric| {
        let slow = results.figures(workload, slow, &metric).swap_remove(0);
        format!("{slow} | {}", cells(workload, normal, &[metric]))
    };
    let throughput = workloads::with_targets(THROUGHPUT).filter(|(_, target)| *target != SlowDisk);
    let throughput = throughput.map(|(workload, target)| {
        let figures = cells(workload, target, &[RATE, CPU, LATENCY_P99, MEMORY]);
        format!("| {} | {} | {figures} |", workload.title, target.name())
    });
    let shortfalls = workloads::all().filter_map(|(workload, target)| {
        let worse = results.shortfalls(workload, target).join("; ");
        (!worse.is_empty())
            .then(|| format!("- **{} ({})**: {worse}.", workload.title, target.name()))
    });
    let failures = results.runs.iter().flat_map(|(id, brokers)| {
        results.brokers.iter().zip(brokers).filter_map(move |(name, rounds)| {
            Some(format!("- **{id} failed on {name}**: {}\n", rounds.errors.first()?))
        })
    });
    let conditions = results.conditions.iter().map(|(key, value)| format!("| {key} | {value} |"));
    let options = OPERATIONS.iter().chain(THROUGHPUT);
    let options =
        options.map(|workload| format!("| {} | `{}` |", workload.title, workload.options));
    let page = format!(
        include_str!("page.md.in"),
        brokers = results.brokers.join(" and "),
        pair = results.brokers.join(" / "),
        chart = CHART,
        operations = join(operations, "\n"),
        lone_publisher = slow_disk(named("confirm"), [SlowDisk, Classic], LATENCY_P50),
        fifty_publishers = slow_disk(named("workers-50"), [SlowDisk, Classic], RATE),
        lone_consumer = slow_disk(named("prefetch-1"), [SlowCluster, Cluster], RATE),
        throughput = join(throughput, "\n"),
        disk_bytes = results.figures(named("steady-1000"), Classic, &DISK).join(" against "),
        shortfalls = join(shortfalls, "\n"),
        failures = join(failures, ""),
        conditions = join(conditions, "\n"),
        options = join(options, "\n"),
    );
    page + old_page.find(FEATURES).map_or("", |start| old_page.split_at(start).1)
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::bench::results::Rounds;
    use crate::report::Report;

    fn results() -> Results {
        let rate = |consume_rate: f64| Rounds {
            reports: vec![Report { consume_rate, ..Report::default() }],
            errors: Vec::new(),
        };
        let failed = Rounds { errors: vec!["no result".to_owned()], ..rate(1.0) };
        let runs = BTreeMap::from([
            (named("workers-50").id(Classic), vec![rate(2000.0), rate(4000.0)]),
            (named("workers-50").id(SlowDisk), vec![rate(1000.0), Rounds::default()]),
            (named("workers-50").id(Quorum), vec![rate(500.0), failed]),
        ]);
        Results { conditions: Vec::new(), brokers: vec!["L".to_owned(), "R&D".to_owned()], runs }
    }

    #[test]
    fn page_shows_figures_shortfalls_and_failures() {
        let page = compose(&results(), "");
        for expected in [
            "consumers: messages per second | 1,000 | 2,000 / 4,000 |\n",
            "consumers | classic | 2,000 / 4,000 | – / – |",
            "consumers | quorum | 500 / – |",
            "consumers (classic)**: rate, 1/s: 2,000 against 4,000.\n",
            "- **quorum/workers-50 failed on R&D**: no result\n",
        ] {
            assert!(page.contains(expected), "{expected:?} is missing from:\n{page}");
        }
    }

    #[test]
    fn sections_of_other_scripts_are_kept() {
        let page = compose(&results(), "# Old\n\n## Protocols and features\n\nFigures.\n");
        assert_eq!(page, compose(&results(), "") + "\n## Protocols and features\n\nFigures.\n");
    }

    #[test]
    fn chart_scales_each_pair_to_the_faster_broker() {
        let svg = chart::draw(&results()).unwrap();
        assert!(svg.contains(r#"<rect class="broker1" x="240" y="163" width="185""#), "{svg}");
        assert!(svg.contains(">4,000<") && svg.contains(">R&amp;D<"), "{svg}");
    }
}
