//! Deterministic simulation of a journal pair in virtual time.
//!
//! Clients publish and consume while disks fail or lose unsynced writes, individual links are cut,
//! the metadata group loses its quorum, and nodes are killed, lose power, pause or shut down
//! cleanly.
//!
//! ```text
//!  set up ─► inject faults under load ─► heal, possibly with one node down ─► restart that node
//!            invariants are checked      the others serve, unless they        all queues serve; no
//!            at every step               need that node's copy                confirmed message lost
//! ```
//!
//! The production code runs for pair drivers, activation, replication, initial sync, the journal
//! state machine, shards and queues, queue RPC, the metadata state machine, proposals and lease
//! expiry. Metadata consensus, links, disks and threads are simulated. The seed determines the
//! whole run, and a failure prints the command that reproduces it.

mod clients;
mod crash_point;
mod disk;
mod env;
mod fanout;
mod faults;
mod group;
mod net;
mod node;
mod oracle;
mod plan;
mod probe;
mod process;
mod scripts;
mod world;

use std::sync::Arc;
use std::time::Duration;

use model::id::NodeId;
use oracle::Stats;
use plan::Plan;
use raft::sim::watch;
use tokio::time::Instant;
use world::World;

use crate::quorum_queue::rng::Rng;

/// Time allowed for a queue to become available after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the switchover to the primary.
const FAILBACK_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum time without progress while draining a queue.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of one simulation run.
#[derive(Debug, Clone)]
struct RunResult {
    failure: Option<String>,
    trace_digest: u64,
    stats: Stats,
    /// Time from the end of the faults until every node could use every queue.
    recovery_ms: u64,
    /// Total virtual time.
    elapsed_ms: u64,
}

fn run(plan: Plan) -> RunResult {
    run_script(plan, random_script)
}

/// Runs `script` in a new world until it returns its recovery time or a check fails.
fn run_script<F>(plan: Plan, script: impl FnOnce(Arc<World>) -> F) -> RunResult
where
    F: Future<Output = u64>,
{
    raft::sim::init(plan.seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .event_interval(u32::MAX)
        .build()
        .expect("failed to build the runtime");
    let outcome = runtime.block_on(async move {
        env::install();
        let world = World::new(plan);
        let mut failed = world.failed.subscribe();
        let mut recovery_ms = 0;
        tokio::select! {
            biased;
            _ = failed.wait_for(|failed| *failed) => {}
            time = script(Arc::clone(&world)) => recovery_ms = time,
        }
        world.shutdown();
        let mut stats = world.oracle.lock().stats;
        stats.elections = world.group.lock().term;
        RunResult {
            failure: world.failure(),
            trace_digest: world.digest(),
            stats,
            recovery_ms,
            elapsed_ms: world.elapsed(),
        }
    });
    drop(runtime);
    env::uninstall();
    outcome
}

/// Starts the metadata group, all nodes and the links between them.
fn start_cluster(world: &Arc<World>, rng: &mut Rng) {
    tokio::spawn(Arc::clone(world).run_elections());
    let nodes = world.node_ids();
    for node in &nodes {
        world.boot(*node);
    }
    for (index, &node) in nodes.iter().enumerate() {
        for &peer in &nodes[index + 1..] {
            tokio::spawn(Arc::clone(world).run_link(node, peer, rng.fork()));
        }
    }
}

/// Runs clients under random faults. Returns the recovery time in milliseconds.
async fn random_script(world: Arc<World>) -> u64 {
    let plan = world.plan.clone();
    let mut rng = Rng::new(plan.seed ^ 0xa5a5);
    start_cluster(&world, &mut rng);
    let stop = watch::Sender::new(false);
    let mut clients = tokio::task::JoinSet::new();
    for queue in world.queues() {
        for _ in 0..plan.publishers {
            let (world, rng) = (Arc::clone(&world), rng.fork());
            clients.spawn(clients::run_publisher(world, queue, rng, stop.subscribe()));
        }
        for _ in 0..plan.consumers {
            let (world, rng) = (Arc::clone(&world), rng.fork());
            clients.spawn(clients::run_consumer(world, queue, rng, stop.subscribe()));
        }
    }
    let absent = faults::run_fault_phase(Arc::clone(&world), rng.fork()).await;
    stop.send_replace(true);
    if let Some((node, stopped)) = absent {
        check_availability_without(&world, node, stopped).await;
        *world.absent.lock() = None;
        world.boot(node);
    }
    let since = Instant::now();
    for queue in world.queues() {
        for node in world.node_ids() {
            if !clients::check_available(&world, node, queue, RECOVERY_TIMEOUT).await {
                let details = world.oracle.lock().describe();
                world.fail(format!("queue {queue} is unavailable from node {node}: {details}"));
            }
        }
    }
    let recovery_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
    if plan.settings.allow_failback {
        // Wait for the failback, in case the other node is active.
        tokio::time::sleep(FAILBACK_TIMEOUT).await;
        for queue in world.queues() {
            let preferred = world.pair()[0];
            if !clients::check_available(&world, preferred, queue, RECOVERY_TIMEOUT).await {
                let details = world.oracle.lock().describe();
                world.fail(format!("queue {queue} is unavailable after failback: {details}"));
            }
        }
        if let Err(details) = world.oracle.lock().check_active(world.pair()[0]) {
            world.fail(details);
        }
    }
    let all_finished = async { while clients.join_next().await.is_some() {} };
    if tokio::time::timeout(Duration::from_secs(60), all_finished).await.is_err() {
        world.fail(format!("clients failed to stop; {}", world.oracle.lock().describe()));
    }
    for queue in world.queues() {
        let nodes = world.live_nodes();
        if let Some(node) = rng.pick(&nodes) {
            clients::drain(&world, node, queue, DRAIN_IDLE_TIMEOUT).await;
        }
    }
    recovery_ms
}

/// Checks that the journal is available with one node of the pair down, unless the state of the
/// remaining copy justifies waiting.
async fn check_availability_without(world: &Arc<World>, absent: NodeId, stopped: bool) {
    // Connect through the witness or a dedicated metadata node.
    let pair = world.pair();
    let witness = world.node_ids().into_iter().rfind(|node| !pair.contains(node));
    let (Some(node), Some(queue)) = (witness, world.queues().first().copied()) else { return };
    if clients::check_available(world, node, queue, RECOVERY_TIMEOUT).await {
        world.oracle.lock().stats.available_with_node_down += 1;
    } else if let Err(details) = world.check_wait_is_justified(absent, stopped) {
        world.fail(details);
    }
}

/// Formats a failure with the command that reproduces it. Returns `None` if the run passed.
fn failure_report(seed: u64, outcome: &RunResult) -> Option<String> {
    let failure = outcome.failure.as_ref()?;
    let (elapsed_ms, stats) = (outcome.elapsed_ms, outcome.stats);
    Some(format!(
        "{failure}\n    ended after {elapsed_ms} ms; {stats:?}\n    reproduce with: SIM_SEED={seed} SIM_TRACE=1 make sim ONLY=journal_pair"
    ))
}

/// Runs the seeds on all cores, prints a summary and returns the failed runs.
/// `SIM_FAIL_FAST=1` skips the remaining seeds after a failure.
fn sweep(seeds: std::ops::Range<u64>, plan: impl Fn(u64) -> Plan + Sync) -> Vec<(u64, RunResult)> {
    let next = std::sync::atomic::AtomicU64::new(seeds.start);
    let failed = parking_lot::Mutex::new(Vec::new());
    let totals = parking_lot::Mutex::new((Stats::default(), 0, 0));
    let started_at = std::time::Instant::now();
    let fail_fast = env_u64("SIM_FAIL_FAST").is_some();
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    if seed >= seeds.end || (fail_fast && !failed.lock().is_empty()) {
                        return;
                    }
                    let outcome = run(plan(seed));
                    let mut totals = totals.lock();
                    totals.0.add(&outcome.stats);
                    totals.1 = totals.1.max(outcome.recovery_ms);
                    totals.2 += outcome.elapsed_ms;
                    if let Some(failure_report) = failure_report(seed, &outcome) {
                        println!("seed {seed}: {failure_report}");
                        failed.lock().push((seed, outcome));
                    }
                }
            });
        }
    });
    let (stats, recovery_ms, elapsed_ms) = totals.into_inner();
    println!(
        "seeds {seeds:?}: {} failed; {:.1} s real, {} s virtual; recovered within {recovery_ms} \
         ms; {stats:?}",
        failed.lock().len(),
        started_at.elapsed().as_secs_f64(),
        elapsed_ms / 1000,
    );
    failed.into_inner()
}

fn env_u64(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs the seed in `SIM_SEED`, or `SIM_SEEDS` seeds starting at `SIM_FIRST` (default: 8
/// seeds).
#[test]
fn invariants_hold_under_random_faults() {
    let seeds = match (env_u64("SIM_SEED"), env_u64("SIM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, Some(count)) => {
            let first = env_u64("SIM_FIRST").unwrap_or(0);
            first..first + count
        }
        (None, None) => 0..8,
    };
    let failed = sweep(seeds, Plan::new);
    assert!(failed.is_empty(), "{} seeds failed", failed.len());
}

/// Repeatedly kills, pauses or partitions a node of the pair at each crash point.
#[test]
fn invariants_hold_at_every_crash_point() {
    let rounds = env_u64("SIM_ROUNDS").unwrap_or(1);
    for (index, point) in crash_point::CrashPoint::ALL.into_iter().enumerate() {
        let first = 100_000 + index as u64 * 1_000;
        // Not every run reaches its crash point, so seeds are tried until enough have.
        let reached = (first..first + rounds * 30).filter(|&seed| {
            let outcome = run(Plan {
                crash_point: Some(point),
                max_fault_interval_ms: 1_500,
                ..Plan::new(seed)
            });
            assert_eq!(failure_report(seed, &outcome), None, "{point:?}");
            println!("{point:?}, seed {seed}: fired {} times", outcome.stats.crash_points_fired);
            outcome.stats.crash_points_fired > 0
        });
        let wanted = usize::try_from(rounds).unwrap();
        assert_eq!(reached.take(wanted).count(), wanted, "runs in which {point:?} fired");
    }
}

#[test]
fn same_seed_is_deterministic() {
    for seed in 0..3 {
        let (first, second) = (run(Plan::new(seed)), run(Plan::new(seed)));
        assert_eq!(first.trace_digest, second.trace_digest, "seed {seed}");
    }
}
