//! `wiped-node` and `forget-node`: the time to restore many quorum queues to three members, and the
//! impact on a publisher.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel, node_name, quorum_arguments};
use e2e::wait::{until, until_some_within};
use serde_json::Value;

use crate::Measurement;
use crate::many_queues::declare_pipelined;

const CONFIG_PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
const STEP_TIMEOUT: Duration = Duration::from_mins(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long confirm latency is sampled before the fault.
const BASELINE_PERIOD: Duration = Duration::from_secs(20);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(5);

/// Publishes one message at a time and records its send time and confirm latency.
struct Publisher {
    done: Arc<AtomicBool>,
    handle: JoinHandle<Samples>,
}

#[derive(Default)]
struct Samples {
    confirms: Vec<(Instant, Duration)>,
    errors: Vec<String>,
}

impl Publisher {
    fn start(address: SocketAddr, queue: &str) -> Self {
        let done = Arc::new(AtomicBool::new(false));
        let (stop, queue) = (Arc::clone(&done), queue.to_owned());
        let handle = thread::spawn(move || {
            let mut samples = Samples::default();
            while !stop.load(Ordering::Relaxed) {
                if let Err(error) = publish(address, &queue, &stop, &mut samples.confirms) {
                    samples.errors.push(error);
                }
            }
            samples
        });
        Self { done, handle }
    }

    fn finish(self) -> Samples {
        self.done.store(true, Ordering::Relaxed);
        self.handle.join().expect("publisher thread panicked")
    }
}

fn publish(
    address: SocketAddr,
    queue: &str,
    stop: &AtomicBool,
    confirms: &mut Vec<(Instant, Duration)>,
) -> Result<(), String> {
    let mut client = channel(address).map_err(|error| format!("{error:?}"))?;
    client.confirm_select(1).map_err(|error| format!("{error:?}"))?;
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        client.publish_to_queue(1, queue, "m").map_err(|error| format!("{error:?}"))?;
        let response = client.collect_confirms(1, 1).map_err(|error| format!("{error:?}"))?;
        confirms.push((started, started.elapsed()));
        if response.acked().is_empty() {
            return Err("publish was nacked".to_owned());
        }
        thread::sleep(PUBLISH_INTERVAL);
    }
    Ok(())
}

impl Samples {
    fn latencies_between(&self, since: Instant, until: Instant) -> Vec<Duration> {
        let within = self.confirms.iter().filter(|(at, _)| (since..until).contains(at));
        let mut latencies: Vec<Duration> = within.map(|(_, latency)| *latency).collect();
        latencies.sort_unstable();
        latencies
    }
}

fn p99(sorted: &[Duration]) -> Duration {
    sorted.get(sorted.len() * 99 / 100).copied().unwrap_or_default()
}

/// Samples the total CPU usage every second until `done` is set. Returns the peak, in percent of
/// one core.
fn measure_peak_cpu(cluster: &Cluster, done: &AtomicBool) -> u128 {
    let mut peak_cpu = 0;
    let mut last = (Instant::now(), cluster.cpu_time());
    while !done.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_secs(1));
        let now = (Instant::now(), cluster.cpu_time());
        let used = now.1.saturating_sub(last.1).as_millis() * 100;
        peak_cpu = peak_cpu.max(used / now.0.duration_since(last.0).as_millis().max(1));
        last = now;
    }
    peak_cpu
}

/// Counts the queues whose members or online members differ from `members`.
fn count_unconverged(cluster: &Cluster, members: &[String]) -> Option<usize> {
    let path = "queues/%2F?columns=name,members,online&disable_stats=true";
    let response = cluster.api(0).request("GET", &format!("/api/{path}"), None).ok()?;
    let queues = response.json();
    let names = |value: &Value| -> Vec<String> {
        let texts = value.as_array().into_iter().flatten().filter_map(Value::as_str);
        let mut names: Vec<String> = texts.map(str::to_owned).collect();
        names.sort();
        names
    };
    let is_converged =
        |queue: &&Value| names(&queue["members"]) == members && names(&queue["online"]) == members;
    let queues = queues.as_array()?;
    Some(queues.iter().filter(|queue| !is_converged(queue)).count())
}

fn all_members_are_voters(cluster: &Cluster) -> bool {
    let check = "health/checks/new-quorum-queue-replicas-have-finished-initial-sync";
    cluster.reachable().into_iter().all(|node| cluster.api(node).get(check).status == 200)
}

fn declare_queues(cluster: &Cluster, count: usize) -> String {
    let mut client = cluster.channel(0);
    client.declare_queue(1, "watched", DURABLE, &quorum_arguments()).expect("declare");
    declare_pipelined(&mut client, 0, count)
}

#[allow(clippy::print_stdout, reason = "progress output for a step that takes minutes")]
fn await_converged(cluster: &Cluster, members: &[String]) -> Duration {
    let (started, mut last_report) = (Instant::now(), Instant::now());
    until_some_within(STEP_TIMEOUT, "all queues have the expected members", || {
        let remaining = count_unconverged(cluster, members);
        if last_report.elapsed() > Duration::from_secs(20) {
            last_report = Instant::now();
            println!("  {:?}: {remaining:?} queues have not converged", started.elapsed());
        }
        if remaining == Some(0) && all_members_are_voters(cluster) {
            return Some(started.elapsed());
        }
        thread::sleep(POLL_INTERVAL);
        None
    })
}

fn member_names(nodes: &[usize]) -> Vec<String> {
    nodes.iter().map(|node| format!("leveret@{}", node_name(*node))).collect()
}

/// Stops one of three nodes, wipes its data and rejoins it under the same name.
pub(crate) fn measure_wiped_node(count: usize) -> Vec<Measurement> {
    let mut cluster = ClusterBuilder::new()
        .set(&format!("{CONFIG_PREFIX}.enabled"), "true")
        .set("journal.segment_size", "32MiB")
        .start();
    let declare_rate = declare_queues(&cluster, count);
    let all_members = member_names(&[0, 1, 2]);
    await_converged(&cluster, &all_members);
    let publisher = Publisher::start(cluster.amqp(0), "watched");
    let started = Instant::now();
    thread::sleep(BASELINE_PERIOD);
    let stopped = Instant::now();
    cluster.node(2).signal_stop();
    cluster.node(2).await_exit();
    cluster.node(2).wipe();
    cluster.spawn(2);
    cluster.node(2).await_ready();
    let joined = Instant::now();
    let done = AtomicBool::new(false);
    let (elapsed, peak_cpu) = thread::scope(|scope| {
        let cpu_monitor = scope.spawn(|| measure_peak_cpu(&cluster, &done));
        let elapsed = await_converged(&cluster, &all_members);
        done.store(true, Ordering::Relaxed);
        (elapsed, cpu_monitor.join().unwrap_or_default())
    });
    let end = Instant::now();
    let samples = publisher.finish();
    let (before, during) =
        (samples.latencies_between(started, stopped), samples.latencies_between(stopped, end));
    let gap = during.last().copied().unwrap_or_default();
    vec![Measurement {
        summary: format!(
            "{count} quorum queues (declared at {declare_rate}), one of three nodes wiped: \
             rejoined after {:?}, all queues converged {elapsed:?} later (limit 10 min); peak CPU \
             {peak_cpu} % of one core; maximum confirm latency {gap:?} (limit 1 s), p99 {:?} \
             before and {:?} during recovery (limit 3x); {} confirms, errors {:?}",
            joined.duration_since(stopped),
            p99(&before),
            p99(&during),
            samples.confirms.len(),
            samples.errors,
        ),
        passed: elapsed <= Duration::from_mins(10)
            && gap <= Duration::from_secs(1)
            && p99(&during) <= p99(&before) * 3
            && samples.errors.is_empty(),
    }]
}

/// Forgets one of four nodes: once completely, and once interrupted before its queue members are
/// removed.
pub(crate) fn measure_forget_node(count: usize) -> Vec<Measurement> {
    vec![measure_complete_forget(count), measure_interrupted_forget(count)]
}

fn start_four_nodes(count: usize) -> (Cluster, String) {
    let mut cluster = ClusterBuilder::new()
        .size(4)
        .set(&format!("{CONFIG_PREFIX}.enabled"), "true")
        .set(&format!("{CONFIG_PREFIX}.target_group_size"), "3")
        .set("journal.segment_size", "32MiB")
        .prepare();
    for node in 0..4 {
        cluster.node(node).write_config(&format!("{CONFIG_PREFIX}.auto_remove = false\n"));
        cluster.spawn(node);
    }
    cluster.await_formed();
    let declare_rate = declare_queues(&cluster, count);
    until("all members are voters", || all_members_are_voters(&cluster));
    (cluster, declare_rate)
}

fn forget(cluster: &Cluster, keep_members: bool) -> u16 {
    let body = serde_json::json!({ "keep_members": keep_members }).to_string();
    let path = "/api/nodes/leveret%40n3";
    let response = cluster.api(1).request("DELETE", path, Some(&body));
    response.map_or(0, |response| response.status)
}

/// Kills the last node and waits until all other nodes report it as down.
fn kill_last_node(cluster: &mut Cluster) {
    cluster.kill(3);
    for observer in 0..3 {
        until("the node is reported as down", || {
            let nodes = cluster.api(observer).get_json("nodes");
            let mut nodes = nodes.as_array().into_iter().flatten();
            nodes.any(|node| node["name"] == "leveret@n3" && node["running"] == false)
        });
    }
}

fn measure_complete_forget(count: usize) -> Measurement {
    let (mut cluster, declare_rate) = start_four_nodes(count);
    let publisher = Publisher::start(cluster.amqp(0), "watched");
    kill_last_node(&mut cluster);
    let started = Instant::now();
    // Retry, because a queue may be electing a leader.
    until_some_within(STEP_TIMEOUT, "the node is forgotten", || {
        (forget(&cluster, false) == 200).then_some(())
    });
    let forget_time = started.elapsed();
    await_converged(&cluster, &member_names(&[0, 1, 2]));
    let elapsed = started.elapsed();
    let samples = publisher.finish();
    Measurement {
        summary: format!(
            "{count} queues on four nodes (declared at {declare_rate}), auto_remove off, a dead node \
             forgotten in {forget_time:?}: three members each after {elapsed:?} (2 min allowed), publisher \
             {} confirms, errors {:?}",
            samples.confirms.len(),
            samples.errors,
        ),
        passed: elapsed <= Duration::from_mins(2) && samples.errors.is_empty(),
    }
}

fn measure_interrupted_forget(count: usize) -> Measurement {
    let (mut cluster, _) = start_four_nodes(count);
    kill_last_node(&mut cluster);
    let status = forget(&cluster, true);
    cluster.kill(1);
    cluster.start(1);
    let forgotten = |cluster: &Cluster| -> u64 {
        let nodes = cluster.api(0).get_json("reconciliation");
        let nodes = nodes.as_array().into_iter().flatten();
        nodes.filter_map(|node| node["blocked"]["node_forgotten"].as_u64()).sum()
    };
    let expected = count as u64 / 2;
    until_some_within(STEP_TIMEOUT, "the members of forgotten nodes are reported", || {
        (forgotten(&cluster) >= expected).then_some(())
    });
    let listed = forgotten(&cluster);
    let lost_check_status =
        cluster.api(0).get("health/checks/quorum-queues-without-lost-members").status;
    let started = Instant::now();
    for node in 0..3 {
        cluster.node(node).write_config(&format!("{CONFIG_PREFIX}.auto_remove = true\n"));
        cluster.node(node).reload();
    }
    await_converged(&cluster, &member_names(&[0, 1, 2]));
    let elapsed = started.elapsed();
    let remaining = forgotten(&cluster);
    Measurement {
        summary: format!(
            "interrupted forget (status {status}, coordinating node killed) with {count} queues: \
             {listed} reported, lost member check returns {lost_check_status}; with \
             auto_remove, three members each after {elapsed:?}, {remaining} left"
        ),
        passed: lost_check_status == 503 && remaining == 0,
    }
}
