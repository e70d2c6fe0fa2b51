//! Runs the suite.
//!
//! Absolute results on a shared host are noisy, so each workload runs on both brokers in turn, and
//! the broker that goes first alternates.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use regex::Regex;

use super::results::{RATE, Results, Rounds};
use super::workloads::{self, Target, Workload};
use crate::options::Options;
use crate::report::{ConfirmReport, Report};
use crate::{client, process, run, stamp};

/// The time that a run may take for setup, draining and teardown.
const GRACE: Duration = Duration::from_mins(1);

/// Options of the `compare` subcommand.
#[derive(Debug, Clone, Args)]
pub struct CompareOptions {
    /// Leveret's deployments, as space-separated KEY=VALUE pairs with comma-separated lists: uri,
    /// tls-uri and pid of a single node; cluster-uri and cluster-pid of three nodes;
    /// slow-disk-uri and slow-cluster-uri of a node and a cluster whose syncs take 2 ms longer.
    /// Workloads whose URI is missing are not run
    #[arg(long, value_name = "SPEC", value_parser = Broker::parse)]
    leveret: Broker,
    /// The other broker's deployments, in the same form
    #[arg(long, value_name = "SPEC", value_parser = Broker::parse)]
    peer: Option<Broker>,
    /// Runs per workload and broker
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Seconds of publishing per run
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Run only the workloads whose name, such as quorum/steady-1000, matches this expression
    #[arg(long, value_name = "REGEX", default_value = "")]
    only: Regex,
    /// How the brokers are configured, for the page
    #[arg(long, value_name = "TEXT", default_value = "not recorded")]
    setup: String,
    /// The JSON file to write
    #[arg(long, value_name = "FILE")]
    results: PathBuf,
}

#[derive(Debug, Clone, Default)]
struct Broker {
    uris: Vec<String>,
    tls_uris: Vec<String>,
    slow_disk_uris: Vec<String>,
    slow_cluster_uris: Vec<String>,
    pids: Vec<String>,
    cluster_uris: Vec<String>,
    cluster_pids: Vec<String>,
}

impl Broker {
    fn parse(spec: &str) -> Result<Self> {
        let mut broker = Self::default();
        for pair in spec.split_whitespace() {
            let (list, values) = match pair.split_once('=') {
                Some(("uri", values)) => (&mut broker.uris, values),
                Some(("tls-uri", values)) => (&mut broker.tls_uris, values),
                Some(("slow-disk-uri", values)) => (&mut broker.slow_disk_uris, values),
                Some(("slow-cluster-uri", values)) => (&mut broker.slow_cluster_uris, values),
                Some(("pid", values)) => (&mut broker.pids, values),
                Some(("cluster-uri", values)) => (&mut broker.cluster_uris, values),
                Some(("cluster-pid", values)) => (&mut broker.cluster_pids, values),
                _ => bail!("{pair:?} is not a known KEY=VALUE pair; see --help"),
            };
            list.extend(values.split_terminator(',').map(str::to_owned));
        }
        Ok(broker)
    }

    /// Asks the broker for its product and version.
    fn version(&self) -> Option<String> {
        let uri = self.uris.first().or(self.cluster_uris.first())?;
        let version = run::block_on(async {
            let client = client::connect(uri, "leveret-perf control", &Options::default()).await?;
            let version = client.server_version.clone();
            client::close(client).await.map(|()| version)
        });
        version.ok()
    }

    /// The options that run `workload` on this broker, or `None` if a URI is missing.
    fn arguments(&self, workload: &Workload, target: Target) -> Option<Vec<&str>> {
        let (uris, pids) = match target {
            Target::Classic => (&self.uris, self.pids.as_slice()),
            Target::Tls => (&self.tls_uris, self.pids.as_slice()),
            Target::SlowDisk => (&self.slow_disk_uris, [].as_slice()),
            Target::SlowCluster => (&self.slow_cluster_uris, [].as_slice()),
            Target::Cluster | Target::Quorum | Target::Follower => {
                (&self.cluster_uris, self.cluster_pids.as_slice())
            }
        };
        let first = uris.first()?.as_str();
        let mut arguments = match target {
            Target::Follower => vec!["--uri", uris.get(1)?.as_str(), "--declare-uri", first],
            Target::Tls => vec!["--uri", first, "--insecure"],
            _ => vec!["--uri", first],
        };
        arguments.extend(pids.iter().flat_map(|pid| ["--broker-pid", pid.as_str()]));
        if target.is_quorum() {
            arguments.extend(["--queue-args", r#"{"x-queue-type":"quorum"}"#]);
        }
        arguments.extend(workload.options.split(' '));
        Some(arguments)
    }
}

/// Runs the suite, saving the results after every workload. Returns whether all runs succeeded.
pub fn compare(options: &CompareOptions) -> Result<bool> {
    let brokers: Vec<&Broker> = [&options.leveret].into_iter().chain(&options.peer).collect();
    let selected: Vec<_> = workloads::all()
        .filter(|(workload, target)| options.only.is_match(&workload.id(*target)))
        .collect();
    ensure!(!selected.is_empty(), "no workload matches {:?}", options.only.as_str());
    let names = brokers.iter().zip(["Leveret", "other broker"]);
    let names = names.map(|(broker, fallback)| broker.version().unwrap_or(fallback.to_owned()));
    let runs = BTreeMap::new();
    let mut results = Results { conditions: conditions(options)?, brokers: names.collect(), runs };
    for (index, (workload, target)) in selected.into_iter().enumerate() {
        let (id, mut rounds) = (workload.id(target), vec![Rounds::default(); brokers.len()]);
        for round in 0..usize::from(options.rounds) {
            for turn in 0..brokers.len() {
                let broker = (round + index + turn) % brokers.len();
                let Some(arguments) = brokers[broker].arguments(workload, target) else { continue };
                let started = Instant::now();
                let summary = match measure(&id, &arguments, options.seconds) {
                    Ok(report) => {
                        let rate = RATE.format(Some(report.consume_rate));
                        rounds[broker].reports.push(report);
                        format!("{rate:>10}/s")
                    }
                    Err(error) => {
                        rounds[broker].errors.push(format!("{error:#}"));
                        format!("failed: {error:#}")
                    }
                };
                let (name, took) = (&results.brokers[broker], started.elapsed().as_secs_f64());
                drop(writeln!(std::io::stderr(), "{id:<32} {name:<16} {took:>5.1} s {summary}"));
            }
        }
        results.runs.insert(id, rounds);
        std::fs::write(&options.results, serde_json::to_vec_pretty(&results)?)
            .with_context(|| format!("cannot write {}", options.results.display()))?;
    }
    Ok(results.runs.values().flatten().all(|rounds| rounds.errors.is_empty()))
}

/// Runs one workload in a child process, which can be killed if the broker hangs.
fn measure(id: &str, arguments: &[&str], seconds: f64) -> Result<Report> {
    // Keep writeback from earlier runs out of the disk counters.
    rustix::fs::sync();
    let timeout = Duration::try_from_secs_f64(seconds)? + GRACE;
    let mut child = Command::new(std::env::current_exe()?)
        .args(["--json", "--quiet", "--drain", "--duration", &seconds.to_string()])
        .args(["--queue", &format!("bench-{}", id.replace('/', "-"))])
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let started = Instant::now();
    // The output is much smaller than a pipe's buffer, so it can be read after the exit.
    while child.try_wait()?.is_none() {
        if started.elapsed() > timeout {
            child.kill()?;
            child.wait()?;
            bail!("no result within {} s", timeout.as_secs());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let output = child.wait_with_output()?;
    let Ok(report) = serde_json::from_slice::<Report>(&output.stdout) else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{} ({})", stderr.lines().next().unwrap_or("no output"), output.status);
    };
    let ConfirmReport { nacked, unconfirmed, .. } = report.confirms.clone().unwrap_or_default();
    ensure!(
        report.is_success() && nacked == 0,
        "{} messages published, {nacked} nacked, {unconfirmed} unconfirmed, {} delivered",
        report.published,
        report.consumed
    );
    Ok(report)
}

fn conditions(options: &CompareOptions) -> Result<Vec<(String, String)>> {
    let date = chrono::DateTime::from_timestamp_nanos(stamp::now().try_into()?).date_naive();
    let rounds = format!("{} of {} s", options.rounds, options.seconds);
    let settings =
        [("date", date.to_string()), ("rounds", rounds), ("setup", options.setup.clone())];
    let all = settings.into_iter().chain(process::host_info());
    Ok(all.map(|(label, value)| (label.to_owned(), value)).collect())
}
