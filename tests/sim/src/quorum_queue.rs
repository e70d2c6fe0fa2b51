//! Deterministic simulation of quorum queues on three or five nodes in virtual time.
//!
//! Clients publish, consume and disconnect while nodes lose power and unsynced writes, links are
//! delayed, congested or cut, and tasks stall.
//!
//! ```text
//!  set up ─► inject faults under load ─► heal ─► every queue is available and can be drained,
//!            invariants are checked              all replicas have the same state
//! ```
//!
//! The seed determines the whole run, and a failure prints the command that reproduces it.

mod clients;
mod disk;
mod faults;
mod net;
mod node;
mod oracle;
mod plan;
pub(crate) mod rng;
mod world;

use std::sync::Arc;
use std::time::Duration;

use oracle::Stats;
use plan::Plan;
use queue_quorum::queue::{QuorumEvent, RaftEvent};
use queue_shard::command::Command;
use raft::sim::{stall, watch};
use rng::Rng;
use tokio::sync::oneshot;
use tokio::time::Instant;
use world::World;

/// Time allowed for the queues to become available after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time without progress while draining a queue.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of one simulation run.
#[derive(Debug, Clone)]
struct RunResult {
    failure: Option<String>,
    trace_digest: u64,
    stats: Stats,
    /// Time taken after the fault phase to get a confirm from every queue through every node.
    recovery_ms: u64,
    /// Total virtual time.
    elapsed_ms: u64,
}

fn run(plan: Plan) -> RunResult {
    raft::sim::init(plan.seed);
    stall::set_rate(plan.stalls_per_mille);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        // Poll timers only when the runtime is idle, not after a fixed number of task polls. The
        // number of polls of some openraft tasks is not determined by the seed.
        .event_interval(u32::MAX)
        .build()
        .expect("failed to build the runtime");
    let outcome = runtime.block_on(async move {
        let world = World::new(plan);
        let mut failed = world.failed.subscribe();
        let mut recovery_ms = 0;
        tokio::select! {
            biased;
            _ = failed.wait_for(|failed| *failed) => {}
            time = random_script(Arc::clone(&world)) => recovery_ms = time,
        }
        world.shutdown();
        RunResult {
            failure: world.failure(),
            trace_digest: world.digest(),
            stats: world.oracle.lock().stats,
            recovery_ms,
            elapsed_ms: world.elapsed(),
        }
    });
    drop(runtime);
    outcome
}

/// Runs clients under random faults. Returns the recovery time in milliseconds.
async fn random_script(world: Arc<World>) -> u64 {
    let plan = world.plan.clone();
    let mut rng = Rng::new(plan.seed ^ 0xa5a5);
    for node in world.node_ids() {
        world.boot(node);
    }
    let nodes = world.node_ids();
    for (index, &node) in nodes.iter().enumerate() {
        for &peer in &nodes[index + 1..] {
            tokio::spawn(Arc::clone(&world).run_link(node, peer, rng.fork()));
        }
    }
    tokio::time::sleep(Duration::from_millis(plan.declare_at_ms)).await;
    world.declare_queues();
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
        for _ in 0..plan.getters {
            let (world, rng) = (Arc::clone(&world), rng.fork());
            clients.spawn(clients::run_getter(world, queue, rng, stop.subscribe()));
        }
    }
    let mut no_ack_rng = Rng::new(plan.seed ^ 0xca4e);
    for queue in world.queues() {
        for _ in 0..plan.no_ack_consumers {
            let (world, rng) = (Arc::clone(&world), no_ack_rng.fork());
            clients.spawn(clients::run_no_ack_consumer(world, queue, rng, stop.subscribe()));
        }
    }
    let checker = tokio::spawn(check_replicas_periodically(Arc::clone(&world), stop.subscribe()));
    faults::run_fault_phase(Arc::clone(&world), rng.fork()).await;
    stop.send_replace(true);
    let all_finished = async { while clients.join_next().await.is_some() {} };
    if tokio::time::timeout(Duration::from_secs(60), all_finished).await.is_err() {
        world.fail("clients failed to stop".into());
    }
    drop(checker.await);
    // Half of the runs drain first, to check that the queues recover without a publish waking them.
    let publish_first = plan.seed.is_multiple_of(2);
    let mut recovery_ms = 0;
    for publish in [publish_first, !publish_first] {
        let since = Instant::now();
        for queue in world.queues() {
            let alive = world.live_nodes();
            if publish {
                for node in &alive {
                    if !clients::check_available(&world, node, queue).await {
                        let details = world.oracle.lock().describe(queue);
                        let node = node.local.node;
                        world.fail(format!(
                            "queue {queue} is unavailable from node {node}: {details}"
                        ));
                    }
                }
            } else if let Some(node) = rng.pick(&alive) {
                clients::drain(&world, node, queue, DRAIN_IDLE_TIMEOUT).await;
            }
        }
        if publish {
            recovery_ms = since.elapsed().as_millis() as u64;
            if since.elapsed() > RECOVERY_TIMEOUT {
                world.fail("recovery timed out".into());
            }
        }
    }
    for queue in world.queues() {
        if !publish_first {
            for node in world.live_nodes().iter().take(1) {
                clients::drain(&world, node, queue, DRAIN_IDLE_TIMEOUT).await;
            }
        }
    }
    wait_for_convergence(&world).await;
    for (id, status) in world.oracle.lock().lost_messages().into_iter().take(3) {
        world.fail(format!("confirmed message {id:?} was lost: {status:?}"));
    }
    recovery_ms
}

/// Waits until every running replica has applied the whole log, then checks the states.
async fn wait_for_convergence(world: &Arc<World>) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    for queue in world.queues() {
        for node in world.members(queue) {
            if world.node(node).is_none() {
                continue;
            }
            loop {
                let (applied, last) = {
                    let oracle = world.oracle.lock();
                    (oracle.applied(queue, node), oracle.last_index(queue))
                };
                if applied == last {
                    break;
                }
                if Instant::now() > deadline {
                    world.fail(format!(
                        "queue {queue}: node {node} applied only {applied:?} of {last:?}"
                    ));
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    check_replicas(world).await;
}

/// Checks the replica states until the clients stop.
async fn check_replicas_periodically(world: Arc<World>, stop: clients::StopSignal) {
    while !*stop.borrow() {
        tokio::time::sleep(Duration::from_millis(400)).await;
        check_replicas(&world).await;
    }
}

/// Checks each replica's state against the oracle's state at the same log index.
async fn check_replicas(world: &Arc<World>) {
    for queue in world.queues() {
        for node in world.members(queue) {
            let Some(node) = world.node(node) else { continue };
            let local = node.local;
            let Some(index) = world.oracle.lock().applied(queue, local.node) else { continue };
            let (reply, state) = oneshot::channel();
            let input = RaftEvent::Snapshot(reply);
            node.post(Command::internal(queue, QuorumEvent::Raft { stream: queue.into(), input }));
            let mut dead = node.dead.subscribe();
            drop(node);
            let state = tokio::select! {
                biased;
                _ = dead.wait_for(|dead| *dead) => continue,
                state = state => state,
            };
            let found = state.ok().as_ref().and_then(oracle::snapshot_digest);
            let expected = world.oracle.lock().state_after(queue, index);
            if world.is_alive(local) && (found.is_none() || found != expected) {
                world.fail(format!(
                    "queue {queue}: state of node {} diverged at index {index}",
                    local.node
                ));
            }
        }
    }
}

/// Formats a failure with the command that reproduces it. Returns `None` if the run passed.
fn failure_report(seed: u64, outcome: &RunResult) -> Option<String> {
    let failure = outcome.failure.as_ref()?;
    let (elapsed_ms, stats) = (outcome.elapsed_ms, outcome.stats);
    Some(format!(
        "{failure}\n    ended after {elapsed_ms} ms; {stats:?}\n    reproduce with: SIM_SEED={seed} SIM_TRACE=1 make sim ONLY=quorum_queue"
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

/// Runs the seed in `SIM_SEED`, or `SIM_SEEDS` seeds starting at `SIM_FIRST` (default: 8 seeds).
#[test]
fn invariants_hold_under_random_faults() {
    let seeds = match (env_u64("SIM_SEED"), env_u64("SIM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, Some(count)) => {
            let first = env_u64("SIM_FIRST").unwrap_or(0);
            first..first + count
        }
        (None, None) => 8..16,
    };
    let failed = sweep(seeds, Plan::new);
    assert!(failed.is_empty(), "{} seeds failed", failed.len());
}

#[test]
fn same_seed_is_deterministic() {
    for seed in 0..4 {
        let (first, second) = (run(Plan::new(seed)), run(Plan::new(seed)));
        assert_eq!(first.trace_digest, second.trace_digest, "seed {seed}");
    }
}
