//! `containment`: with default limits, a careless application must not disturb a well-behaved one in
//! the same virtual host.

mod careless;
mod well_behaved;

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use e2e::cgroup::Cgroup;
use e2e::client::connect::ConnectOptions;
use e2e::client::{Client, ClientError, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, node_name};
use e2e::ctl::leveretctl;
use e2e::hanging_disk::HangingDisk;
use e2e::wait::until_ok_within;
use serde_json::json;

use self::careless::Mistake;
use self::well_behaved::WellBehaved;
use crate::full_disk::Tmpfs;
use crate::{Measurement, format_mib};

/// Leaves about 700 MiB for files. A new node takes 202 MiB, and `disk.free_limit` is 256 MiB.
const DISK_BYTES: u64 = 730 << 20;
const MEMORY_BYTES: u64 = 512 << 20;
/// The longest time for which the well-behaved application may wait for an answer.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How long the broker may take to stop and name the careless application.
const CONTAINMENT_TIMEOUT: Duration = Duration::from_secs(90);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the careless application keeps trying after it was first stopped.
const PERSISTENCE: Duration = Duration::from_secs(3);

/// The fields are dropped in this order, because each uses the later ones.
struct Scenario {
    cluster: Cluster,
    cgroups: Vec<Cgroup>,
    /// The nodes cannot use the tmpfs directly, because their files would count as their memory.
    _disks: Vec<HangingDisk>,
    _images: Tmpfs,
}

/// Runs the cases whose names contain one of `filters`, or all.
pub(crate) fn measure(filters: &[String]) -> Vec<Measurement> {
    let mut measurements = Vec::new();
    for nodes in [1, 3] {
        let name = |mistake: Mistake| format!("{nodes}-node-{}", mistake.name());
        let mut mistakes = Mistake::ALL.to_vec();
        mistakes.retain(|mistake| {
            filters.is_empty() || filters.iter().any(|it| name(*mistake).contains(it.as_str()))
        });
        if mistakes.is_empty() {
            continue;
        }
        let mut scenario = match Scenario::start(nodes) {
            Ok(scenario) => scenario,
            Err(summary) => return vec![Measurement { summary, passed: false }],
        };
        for mistake in mistakes {
            let result = scenario.run(mistake);
            let passed = result.is_ok();
            let (Ok(text) | Err(text)) = result;
            let summary = format!("{}: {text}", name(mistake));
            eprintln!("{summary}");
            measurements.push(Measurement { summary, passed });
            if !passed {
                // The remains of this case would fail the next ones.
                scenario.cluster.save_logs();
                break;
            }
        }
    }
    if measurements.is_empty() {
        let summary = format!("the name of no case contains one of {filters:?}");
        measurements.push(Measurement { summary, passed: false });
    }
    measurements
}

impl Scenario {
    fn start(nodes: usize) -> Result<Self, String> {
        let images =
            Tmpfs::mount(nodes, 3 * DISK_BYTES).ok_or("failed to mount a tmpfs; run as root")?;
        let disks = (0..nodes).map(|_| HangingDisk::allocated_in(&images.0, DISK_BYTES));
        let disks = disks.collect::<Result<Vec<_>, _>>().map_err(|error| {
            format!("failed to mount a small disk; run as root, with loop devices: {error}")
        })?;
        // The harness lowers this default.
        let mut builder = ClusterBuilder::new().size(nodes).set("journal.segment_size", "33MiB");
        for (node, disk) in disks.iter().enumerate() {
            builder = builder.set_on(node, "data_dir", disk.data_dir().to_string_lossy());
        }
        let cluster = builder.prepare();
        let mut scenario = Self { cluster, cgroups: Vec::new(), _disks: disks, _images: images };
        for node in &mut scenario.cluster.nodes {
            let cgroup = Cgroup::limit_memory(node, MEMORY_BYTES).map_err(|error| {
                format!(
                    "failed to create a cgroup that limits memory; run as root, with a writable \
                     /sys/fs/cgroup and the memory controller: {error}"
                )
            })?;
            scenario.cgroups.push(cgroup);
            node.spawn();
        }
        scenario.cluster.await_formed();
        let api = scenario.cluster.api(0);
        let limit = api.get_json("nodes/leveret@n0")["mem_limit"].as_u64();
        if limit.is_none_or(|limit| limit >= MEMORY_BYTES) {
            return Err(format!("the node has not detected its cgroup; its limit is {limit:?}"));
        }
        let permissions = json!({ "configure": ".*", "write": ".*", "read": ".*" });
        for user in [careless::USER, well_behaved::USER] {
            let account = json!({ "password": user, "tags": "" });
            assert_eq!(api.put(&format!("users/{user}"), &account).status, 201);
            assert_eq!(api.put(&format!("permissions/%2F/{user}"), &permissions).status, 201);
        }
        Ok(scenario)
    }

    /// Returns what was measured, or what failed.
    fn run(&mut self, mistake: Mistake) -> Result<String, String> {
        let application = WellBehaved::start(self.cluster.addresses())
            .map_err(|error| format!("the well-behaved application failed to start: {error:?}"))?;
        let containment = self.contain(mistake);
        let report = application.stop();
        for (index, node) in self.cluster.nodes.iter_mut().enumerate() {
            if let Some(status) = node.try_wait() {
                return Err(format!("{} has exited: {status}", node_name(index)));
            }
        }
        let peak = self.cluster.nodes.iter().map(e2e::node::Node::peak_resident_bytes).max();
        let passed = containment.is_ok()
            && report.error.is_none()
            && report.requests > 0
            && report.longest_wait <= MAX_WAIT;
        let (Ok(containment) | Err(containment)) = containment;
        let text =
            format!("{containment}; {report}; peak RSS {}", format_mib(peak.unwrap_or_default()));
        if passed { Ok(text) } else { Err(text) }
    }

    /// Runs the careless application until it is stopped and named, then ends its mistake.
    fn contain(&self, mistake: Mistake) -> Result<String, String> {
        let (cluster, cause, started) = (&self.cluster, mistake.cause(), Instant::now());
        // The careless application uses the first node.
        let api = cluster.api(cluster.nodes.len() - 1);
        let doctor = || leveretctl(&api, &["doctor"]).stdout;
        let describe = |error: ClientError| format!("the careless application failed: {error:?}");
        let mut application = mistake.start(cluster.amqp(0)).map_err(describe)?;
        let (mut stopped_after, mut is_named) = (None, false);
        let stopped_after = loop {
            if application.misbehave().map_err(describe)? {
                stopped_after.get_or_insert(started.elapsed());
                sleep(Duration::from_millis(200));
            }
            is_named = is_named || doctor().contains(cause);
            match stopped_after {
                Some(after) if is_named && started.elapsed() >= after + PERSISTENCE => break after,
                _ if started.elapsed() < CONTAINMENT_TIMEOUT => {}
                Some(_) => return Err(format!("doctor does not name {cause}: {:?}", doctor())),
                None => return Err("the careless application was not stopped".into()),
            }
        };

        let ended = Instant::now();
        application.end(&api).map_err(|error| format!("failed to end the cause: {error}"))?;
        until_ok_within(RECOVERY_TIMEOUT, || {
            let problems = doctor();
            if problems.contains(cause) || api.get("health/checks/alarms").status != 200 {
                return Err(format!("the problem remains: {problems:?}"));
            }
            careless::work_again(cluster.amqp(0))
                .map_err(|error| format!("the careless user cannot work again: {error:?}"))
        })?;
        Ok(format!("stopped after {stopped_after:.1?}, recovered in {:.1?}", ended.elapsed()))
    }
}

/// Logs in with the user name as the password, and opens channel 1.
fn connect(address: SocketAddr, user: &str) -> ClientResult<Client> {
    let mut client = ConnectOptions::new(address).login(user, user).connect()?;
    client.open_channel(1)?;
    Ok(client)
}
