//! `soak`: resource use of three nodes under a mixed workload with occasional faults.
//!
//! The workload runs twice: as a warm-up that fills caches and journals, and as the measured run.
//! Both end with everything consumed and no client connected, so their final samples are comparable.

mod flows;

use std::thread;
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder, node_name};
use e2e::ctl::leveretctl;
use e2e::load::Rng;
use e2e::node::Node;
use e2e::wait::until_ok_within;
use e2e::workload::WorkloadSpec;

use self::flows::Flows;
use crate::Measurement;
use crate::chaos::{Fault, set_fault};

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Drain, Fault::Partition];
const FAULT_INTERVAL: Duration = Duration::from_secs(30);
/// Long enough for one fault of each kind, and for the stream to reach its retention limit.
const WARM_UP: Duration = Duration::from_mins(2);
/// Time for the nodes to close connections, compact their logs and release memory.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const STUCK_TIMEOUT: Duration = Duration::from_mins(1);
/// Messages per second of the quorum queue and of the paired queue.
const RATE: u32 = 30;

/// A measured quantity. `tests/e2e/README.md` explains the tolerances.
struct Resource {
    name: &'static str,
    read: fn(&Node) -> u64,
    /// Allowed growth from the baseline to the end.
    idle_tolerance: u64,
    /// Allowed growth from the first tenth of the run to any later one.
    load_tolerance: u64,
}

const RESOURCES: [Resource; 4] = [
    Resource {
        name: "memory (MiB)",
        read: |node| node.anonymous_bytes() >> 20,
        idle_tolerance: 16,
        load_tolerance: 24,
    },
    Resource {
        name: "disk (MiB)",
        read: |node| node.disk_usage() >> 20,
        idle_tolerance: 32,
        load_tolerance: 32,
    },
    Resource {
        name: "descriptors",
        read: |node| node.open_fds() as u64,
        idle_tolerance: 8,
        load_tolerance: 32,
    },
    Resource {
        name: "threads",
        read: |node| node.threads() as u64,
        idle_tolerance: 8,
        load_tolerance: 16,
    },
];

/// Values by resource and node.
type Sample = [[u64; 3]; RESOURCES.len()];

struct Soak {
    cluster: Cluster,
    rng: Rng,
    faults: usize,
    confirmed: usize,
    lost: usize,
    failures: Vec<String>,
}

pub(crate) fn measure(minutes: usize, seed: u64) -> Measurement {
    let cluster = ClusterBuilder::new()
        .proxied()
        .listeners(&["mqtt", "stomp"])
        // Saved copies of the journal pair are kept for a day, and would look like a leak.
        .set("journal.max_saved_copies", "0")
        .start();
    let flows = Flows::declare(&cluster);
    let mut soak =
        Soak { cluster, rng: Rng::new(seed), faults: 0, confirmed: 0, lost: 0, failures: vec![] };
    print_row("", RESOURCES.map(|resource| resource.name.to_owned()));
    print_row("", RESOURCES.map(|_| format!("{:>5}{:>5}{:>5}", "n0", "n1", "n2")));
    soak.run(&flows, WARM_UP, &["warm-up".to_owned()]);
    let baseline = soak.sample_idle("baseline");
    let labels: Vec<String> = (1..=10).map(|tenth| format!("{tenth}0%")).collect();
    let tenths = soak.run(&flows, Duration::from_mins(minutes as u64) / 10, &labels);
    let end = soak.sample_idle("end");

    for (label, tenth) in labels.iter().zip(&tenths) {
        soak.check_growth(label, &tenths[0], tenth, |resource| resource.load_tolerance);
    }
    soak.check_growth("the end", &baseline, &end, |resource| resource.idle_tolerance);
    let Soak { cluster, faults, mut confirmed, mut lost, mut failures, .. } = soak;
    let mut counts = Vec::new();
    for flow in &flows.flows {
        let ledger = flow.ledger();
        counts.push(format!("{} {}", flow.name, ledger.received.len()));
        confirmed += ledger.confirmed;
        lost += ledger.missing.len();
        if let Some(first) = ledger.missing.first() {
            failures.push(format!("{} lost {}, first {first}", flow.name, ledger.missing.len()));
        }
    }
    let passed = failures.is_empty();
    if !passed {
        cluster.save_logs();
    }
    let summary = format!(
        "{minutes} minutes, seed {seed}: {faults} faults; {confirmed} confirmed, {lost} of them \
         lost; completed: {}",
        counts.join(", "),
    );
    failures.insert(0, summary);
    Measurement { summary: failures.join("\n  "), passed }
}

impl Soak {
    /// Runs the workload for one `period` per label, and consumes everything. Prints and returns
    /// the median sample of each period.
    fn run(&mut self, flows: &Flows, period: Duration, labels: &[String]) -> Vec<Sample> {
        let mut addresses = self.cluster.addresses();
        let loads = ["quorum", "q"].map(|queue| {
            addresses.rotate_left(1);
            let mut spec = WorkloadSpec::new(queue, &addresses, &addresses);
            spec.consumer.reverse();
            (spec.rate, spec.size, spec.timeout) = (RATE, flows::BODY_SIZE, flows::TIMEOUT);
            spec.start()
        });
        flows.run(|| {
            let mut period_end = Instant::now();
            let mut next_fault = period_end + FAULT_INTERVAL / 2;
            let mut medians = Vec::new();
            for label in labels {
                period_end += period;
                let mut samples = Vec::new();
                while samples.is_empty() || Instant::now() < period_end {
                    if Instant::now() >= next_fault {
                        next_fault = Instant::now() + FAULT_INTERVAL;
                        let fault = self.inject_fault();
                        let progress = || {
                            let loads = loads.iter().map(|load| (load.queue(), load.received()));
                            let flows = flows.flows.iter();
                            let flows = flows.map(|flow| (flow.name, flow.ledger().received.len()));
                            loads.chain(flows).collect()
                        };
                        await_progress(&fault, flows, progress);
                    }
                    thread::sleep(Duration::from_secs(1));
                    samples.push(self.sample());
                }
                medians.push(print_sample(label, median(&samples)));
            }
            flows.stop_publishing();
            for load in loads {
                let report = load.finish(STUCK_TIMEOUT);
                self.confirmed += report.confirmed;
                self.lost += report.missing.len();
                if !report.is_valid() {
                    self.failures.push(report.to_string());
                }
            }
            let consumed = until_ok_within(STUCK_TIMEOUT, || flows.check_consumed(&self.cluster));
            self.failures.extend(consumed.err());
            medians
        })
    }

    /// Injects and heals the next fault, and returns its description.
    fn inject_fault(&mut self) -> String {
        let fault = FAULTS[self.faults % FAULTS.len()];
        self.faults += 1;
        // n0 keeps its process and its connections, so that their leaks accumulate.
        let first = usize::from(matches!(fault, Fault::Kill | Fault::Drain));
        let victim = first + self.rng.below(3 - first);
        set_fault(&mut self.cluster, victim, fault, true);
        thread::sleep(Duration::from_millis(500 + self.rng.below(7500) as u64));
        set_fault(&mut self.cluster, victim, fault, false);
        self.cluster.await_formed();
        // Otherwise the leaders gather on n0, and later faults miss them.
        leveretctl(&self.cluster.api(0), &["rebalance", "quorum"]);
        format!("fault {} ({fault:?} of {})", self.faults, node_name(victim))
    }

    fn sample(&self) -> Sample {
        let nodes = &self.cluster.nodes;
        RESOURCES.map(|resource| std::array::from_fn(|node| (resource.read)(&nodes[node])))
    }

    fn sample_idle(&mut self, label: &str) -> Sample {
        thread::sleep(SETTLE_TIME);
        // A node that has exited would report no use at all.
        assert_eq!(self.cluster.nodes.iter_mut().find_map(Node::try_wait), None, "a node exited");
        print_sample(label, self.sample())
    }

    fn check_growth(
        &mut self,
        label: &str,
        before: &Sample,
        after: &Sample,
        tolerance: fn(&Resource) -> u64,
    ) {
        for ((resource, before), after) in RESOURCES.iter().zip(before).zip(after) {
            for (node, value) in after.iter().enumerate() {
                // A node that had just restarted may grow to the level of n0.
                let limit = before[node].max(before[0]) + tolerance(resource);
                if *value > limit {
                    let (name, node) = (resource.name, node_name(node));
                    self.failures.push(format!("{name} of {node} at {label}: {value} > {limit}"));
                }
            }
        }
    }
}

/// Waits until each of the named counters has increased.
///
/// # Panics
/// Panics on timeout, because the resource use of a stalled workload proves nothing.
fn await_progress<'a>(fault: &str, flows: &Flows, counters: impl Fn() -> Vec<(&'a str, usize)>) {
    let before = counters();
    let result = until_ok_within(STUCK_TIMEOUT, || {
        counters().into_iter().find(|counter| before.contains(counter)).map_or(Ok(()), Err)
    });
    if let Err((name, _)) = result {
        let flow = flows.flows.iter().find(|flow| flow.name == name);
        let error = flow.map(|flow| flow.ledger().last_error.clone());
        panic!("{name} is stuck after {fault}; last error: {error:?}");
    }
}

/// The median ignores the peaks that follow a fault.
fn median(samples: &[Sample]) -> Sample {
    std::array::from_fn(|resource| {
        std::array::from_fn(|node| {
            let mut values: Vec<u64> = samples.iter().map(|item| item[resource][node]).collect();
            values.sort_unstable();
            values[values.len() / 2]
        })
    })
}

fn print_sample(label: &str, sample: Sample) -> Sample {
    print_row(label, sample.map(|[n0, n1, n2]| format!("{n0:>5}{n1:>5}{n2:>5}")));
    sample
}

#[allow(clippy::print_stdout, reason = "the table shows the progress of a long run")]
fn print_row(label: &str, cells: [String; RESOURCES.len()]) {
    println!("{label:<8}{}", cells.map(|cell| format!("{cell:>18}")).concat());
}
