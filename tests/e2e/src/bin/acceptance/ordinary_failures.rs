//! `ordinary-failures`: restarts, crashes, partitions, pauses and stalled disks must only delay the
//! clients of running nodes.

#![allow(clippy::print_stdout, reason = "each row is printed as soon as it is measured")]

mod clients;

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use e2e::cgroup::Cgroup;
use e2e::cluster::{Cluster, ClusterBuilder, node_name};
use e2e::hanging_disk::HangingDisk;
use e2e::wait::until_ok_within;
use serde_json::json;

use self::clients::{Clients, Delay, Incident, Observations, QUORUM, STREAM};
use crate::Measurement;

const NODES: [usize; 3] = [0, 1, 2];
/// Long enough for the other nodes to notice the failure and to elect leaders.
const DOWNTIME: Duration = Duration::from_secs(4);
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);
const QUARTER_CORE: &str = "--quarter-core";

#[derive(Debug, Clone, Copy)]
enum Fault {
    RollingRestart,
    Kill(usize),
    Interrupt(Interruption, Scope, Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Partition,
    Pause,
    DiskStall,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The node that leads the metadata group, the quorum queue and the stream.
    Leader,
    All,
}

fn faults() -> Vec<(String, Fault)> {
    let mut faults = vec![("rolling-restart".to_owned(), Fault::RollingRestart)];
    faults.extend(NODES.map(|node| (format!("kill-{}", node_name(node)), Fault::Kill(node))));
    for (name, interruption, scope) in [
        ("partition-leader", Interruption::Partition, Scope::Leader),
        ("partition-all", Interruption::Partition, Scope::All),
        ("pause-leader", Interruption::Pause, Scope::Leader),
        ("disk-stall-leader", Interruption::DiskStall, Scope::Leader),
        ("disk-stall-all", Interruption::DiskStall, Scope::All),
    ] {
        faults.extend([2, 10, 20].map(|seconds| {
            let fault = Fault::Interrupt(interruption, scope, Duration::from_secs(seconds));
            (format!("{name}-{seconds}s"), fault)
        }));
    }
    faults
}

/// The fields are dropped in this order: a process that is blocked on a frozen disk cannot be
/// killed, and a control group with a process cannot be removed.
struct Scenario {
    disks: Vec<HangingDisk>,
    cluster: Cluster,
    quotas: Vec<Cgroup>,
    clients: Clients,
}

/// Each argument is `--quarter-core`, or selects the faults whose names contain it.
pub(crate) fn measure(arguments: &[String]) -> Measurement {
    run(arguments).unwrap_or_else(|reason| Measurement {
        summary: format!("not run, {reason}"),
        passed: false,
    })
}

fn run(arguments: &[String]) -> Result<Measurement, String> {
    let (options, patterns): (Vec<_>, Vec<_>) =
        arguments.iter().map(String::as_str).partition(|argument| *argument == QUARTER_CORE);
    let mut faults = faults();
    let is_known = |pattern: &str| faults.iter().any(|(name, _)| name.contains(pattern));
    if let Some(unknown) = patterns.iter().find(|pattern| !is_known(pattern)) {
        let names: Vec<&str> = faults.iter().map(|(name, _)| name.as_str()).collect();
        return Err(format!("{unknown} is neither {QUARTER_CORE} nor part of one of {names:?}"));
    }
    faults.retain(|(name, _)| {
        patterns.is_empty() || patterns.iter().any(|pattern| name.contains(pattern))
    });

    let started = Instant::now();
    let mut scenario = Scenario::start(!options.is_empty())?;
    println!("Delays are in seconds: on any node, and in brackets on the nodes without the fault.");
    let titles = ["nacks", "closed", "cancelled", "refused logins", "lost"];
    let delay_titles = ["confirm", "delivery gap", "declaration"];
    print_row("fault", "node", titles.map(str::to_owned), delay_titles.map(str::to_owned), "");
    let (mut passed, mut details) = (0, Vec::new());
    for (name, fault) in &faults {
        let (nodes, injected) = scenario.inject(*fault);
        let recovered = scenario.await_recovery();
        let seen = scenario.clients.take_observations();
        let is_stuck = recovered.is_err();
        let mut failures: Vec<String> =
            [injected, recovered].into_iter().filter_map(Result::err).collect();
        failures.extend(seen.violations());
        print_observations(name, &nodes, &seen, failures.is_empty());
        passed += usize::from(failures.is_empty());
        details.extend(failures.iter().map(|failure| format!("\n  {name}: {failure}")));
        if is_stuck {
            details.push("\n  any later faults were not run".to_owned());
            break;
        }
    }
    let periods: Vec<_> = scenario.quotas.iter().map(Cgroup::periods).collect();
    let is_valid = passed == faults.len() && periods.iter().all(|(limited, _)| *limited > 0);
    if !is_valid {
        scenario.cluster.save_logs();
    }
    let throttling = periods.iter().enumerate().map(|(node, (limited, throttled))| {
        format!("; {} throttled in {throttled} of {limited} periods", node_name(node))
    });
    let summary = format!(
        "{passed} of {} faults caused only delays, in {:.0?}{}{}",
        faults.len(),
        started.elapsed(),
        throttling.collect::<String>(),
        details.concat(),
    );
    Ok(Measurement { summary, passed: is_valid })
}

impl Scenario {
    fn start(has_quota: bool) -> Result<Self, String> {
        let disks = NODES.iter().map(|_| HangingDisk::new()).collect::<Result<Vec<_>, _>>()?;
        let mut setup = ClusterBuilder::new().proxied();
        for (node, disk) in disks.iter().enumerate() {
            setup = setup.set_on(node, "data_dir", disk.data_dir().display().to_string());
        }
        let cluster = setup.prepare();
        let clients = Clients::default();
        let mut scenario = Self { disks, cluster, quotas: Vec::new(), clients };
        for node in NODES {
            if has_quota {
                let quota = Cgroup::limit_cpu(scenario.cluster.node(node), 25)
                    .map_err(|error| format!("cannot set a CPU quota: {error}"))?;
                scenario.quotas.push(quota);
            }
            scenario.cluster.spawn(node);
        }
        scenario.cluster.await_formed();
        scenario.clients.start(&scenario.cluster);
        scenario.await_recovery()?;
        let violations = scenario.clients.take_observations().violations();
        if violations.is_empty() {
            Ok(scenario)
        } else {
            Err(format!("clients fail without a fault: {violations:?}"))
        }
    }

    /// Returns the affected nodes, and an error if the fault had no effect.
    fn inject(&mut self, fault: Fault) -> (Vec<usize>, Result<(), String>) {
        match fault {
            Fault::RollingRestart => {
                let result = NODES.into_iter().try_for_each(|node| {
                    self.clients.expect_shutdown(node);
                    let status = self.cluster.node(node).stop();
                    self.start_again(node)?;
                    require(status.success(), format!("{} exited with {status}", node_name(node)))?;
                    self.await_recovery()
                });
                (NODES.to_vec(), result)
            }
            Fault::Kill(node) => {
                self.clients.expect_shutdown(node);
                self.cluster.kill(node);
                sleep(DOWNTIME);
                (vec![node], self.start_again(node))
            }
            Fault::Interrupt(interruption, scope, duration) => {
                let nodes = match scope {
                    Scope::All => NODES.to_vec(),
                    Scope::Leader => match until_ok_within(RECOVERY_TIMEOUT, || self.lead_all()) {
                        Ok(leader) => vec![leader],
                        Err(error) => return (Vec::new(), Err(error)),
                    },
                };
                let result = self.interrupt(interruption, &nodes, duration);
                (nodes, result)
            }
        }
    }

    fn start_again(&mut self, node: usize) -> Result<(), String> {
        self.cluster.node(node).start();
        let was_noticed = self.clients.reconnect(node);
        require(was_noticed, format!("no effect: {} disconnected no client", node_name(node)))
    }

    /// Returns the metadata leader if it also leads the queues, and otherwise moves them there.
    fn lead_all(&self) -> Result<usize, String> {
        let node = self.cluster.metadata_leader().ok_or("the metadata group has no leader")?;
        let (api, name) = (self.cluster.api(node), format!("leveret@{}", node_name(node)));
        for queue in [QUORUM, STREAM] {
            let path = format!("queues/quorum/%2F/{queue}");
            let status = api.get(&format!("{path}/status")).json();
            let mut members = status.as_array().into_iter().flatten();
            if !members.any(|row| row["Node Name"] == name && row["Raft State"] == "leader") {
                let response = api.put(&format!("{path}/leader"), &json!({ "node": name }));
                return Err(format!("{name} does not lead {queue}: {}", response.text()));
            }
        }
        Ok(node)
    }

    fn interrupt(
        &mut self,
        interruption: Interruption,
        nodes: &[usize],
        duration: Duration,
    ) -> Result<(), String> {
        for &node in nodes {
            match interruption {
                Interruption::Partition => self.cluster.isolate(node),
                Interruption::Pause => self.cluster.pause(node),
                Interruption::DiskStall => self.disks[node].freeze(),
            }
        }
        let began = Instant::now();
        sleep(duration);
        let spared = nodes.iter().copied().find(|&node| match interruption {
            // The other nodes can still store the messages of this node's clients.
            Interruption::DiskStall => !waits_for_disk(self.cluster.node(node).pid()),
            Interruption::Partition | Interruption::Pause => {
                self.clients.has_quorum_confirm(node, began)
            }
        });
        for &node in nodes {
            match interruption {
                Interruption::Partition => self.cluster.rejoin(node),
                Interruption::Pause => self.cluster.resume(node),
                Interruption::DiskStall => self.disks[node].thaw(),
            }
        }
        spared.map_or(Ok(()), |node| Err(format!("no effect on {}", node_name(node))))
    }

    /// Waits until all data has its copies, every client makes progress and every message so far
    /// is settled.
    fn await_recovery(&self) -> Result<(), String> {
        let ended = Instant::now();
        until_ok_within(RECOVERY_TIMEOUT, || self.clients.check_progress(ended))?;
        until_ok_within(RECOVERY_TIMEOUT, || self.check_health())?;
        self.clients.await_settled(RECOVERY_TIMEOUT)
    }

    fn check_health(&self) -> Result<(), String> {
        for check in ["journals-are-in-sync", "node-is-quorum-critical", "ready-to-serve-clients"] {
            for node in NODES {
                let response = self.cluster.api(node).get(&format!("health/checks/{check}"));
                let failure = format!("{check} fails on {}: {}", node_name(node), response.text());
                require(response.status == 200, failure)?;
            }
        }
        Ok(())
    }
}

fn require(condition: bool, failure: String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(failure) }
}

/// Returns whether a thread of the process is in uninterruptible sleep.
fn waits_for_disk(pid: u32) -> bool {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("list threads");
    tasks
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok())
        .any(|stat| stat.contains(") D "))
}

fn print_observations(name: &str, nodes: &[usize], seen: &Observations, passed: bool) {
    let counts =
        [Incident::Nack, Incident::Closed, Incident::Cancelled, Incident::Refused, Incident::Lost]
            .map(|incident| seen.count(incident).to_string());
    let delays = [Delay::Confirm, Delay::DeliveryGap, Delay::Declaration].map(|delay| {
        let longest = |node| seen.longest(delay, node);
        let others = NODES.into_iter().filter(|node| !nodes.contains(node)).map(longest).max();
        let others = others.map(|others| format!(" ({:.1})", others.as_secs_f64()));
        let all = NODES.into_iter().map(longest).max().unwrap_or_default();
        format!("{:.1}{}", all.as_secs_f64(), others.unwrap_or_default())
    });
    let node = if let [node] = nodes { node_name(*node) } else { "all".to_owned() };
    print_row(name, &node, counts, delays, if passed { "ok" } else { "FAILED" });
}

fn print_row(fault: &str, node: &str, counts: [String; 5], delays: [String; 3], result: &str) {
    let [nacks, closed, cancelled, refused, lost] = counts;
    let [confirm, gap, declaration] = delays;
    println!(
        "{fault:<22}{node:>5}{nacks:>7}{closed:>8}{cancelled:>11}{refused:>16}{lost:>6}\
         {confirm:>14}{gap:>14}{declaration:>14}  {result}"
    );
}
