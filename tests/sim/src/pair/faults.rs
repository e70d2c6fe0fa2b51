//! Random fault injection for the journal pair simulation.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use journal::sim::Fault;
use metadata::command::{Command, JournalChange};
use model::id::NodeId;
use tokio::time::Instant;

use super::crash_point::ArmedFault;
use super::disk::SyncLatency;
use super::world::{CrashKind, JOURNAL_NAME, World};
use crate::quorum_queue::rng::Rng;

/// Injects faults for the planned duration, then heals the cluster. Returns the node that stays
/// down, if any, and whether it shut down cleanly.
pub(super) async fn run_fault_phase(world: Arc<World>, mut rng: Rng) -> Option<(NodeId, bool)> {
    let plan = &world.plan;
    let started_at = Instant::now();
    let deadline = started_at + Duration::from_millis(plan.fault_phase_ms);
    let mut is_paired = !plan.pair_later;
    while Instant::now() < deadline {
        tokio::time::sleep(rng.millis(1, plan.max_fault_interval_ms)).await;
        if !is_paired && started_at.elapsed() > Duration::from_millis(plan.fault_phase_ms / 5) {
            is_paired = set_backup(&world, &mut rng);
        }
        inject_fault(&world, &mut rng);
    }
    world.armed_faults.lock().clear();
    world.faults_ended.store(true, Ordering::Relaxed);
    world.log(|| "fault phase ended".into());
    world.trace(3, &[]);
    while !is_paired {
        is_paired = set_backup(&world, &mut rng);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut absent = None;
    if plan.late_restart {
        let victim = *rng.pick(&world.pair()).expect("list is not empty");
        *world.absent.lock() = Some(victim);
        let stopped_cleanly = rng.chance(40) && stop_cleanly(&world, victim).await;
        world.crash_node(
            victim,
            if rng.chance(50) { CrashKind::Kill } else { CrashKind::PowerLoss },
        );
        absent = Some((victim, stopped_cleanly));
    }
    world.heal_all();
    for node in world.live_nodes() {
        node.resume();
    }
    for drive in world.drives() {
        drive.disk.clear_faults();
        drive.set_latency(plan.sync_latency);
    }
    world.notify_changed();
    let absent_node = absent.map(|(node, _)| node);
    for node in world.node_ids() {
        if Some(node) != absent_node {
            world.boot(node);
        }
    }
    absent
}

/// Assigns the journal's backup through a random node. Returns `false` if no node is running.
fn set_backup(world: &Arc<World>, rng: &mut Rng) -> bool {
    let Some(node) = rng.pick(&world.live_nodes()).cloned() else { return false };
    world.log(|| "assigning a backup to the journal".into());
    node.metadata.submit_detached(Command::ChangeJournal(JournalChange::SetBackup {
        name: JOURNAL_NAME.into(),
        node: world.pair()[1].0,
    }));
    true
}

/// Shuts a node down cleanly. Returns whether the shutdown completed.
async fn stop_cleanly(world: &Arc<World>, id: NodeId) -> bool {
    let Some(node) = world.node(id).filter(|node| !node.process.is_paused()) else { return false };
    let Some(stopped) = node.stop() else { return false };
    world.log(|| format!("stopping node {id}"));
    world.oracle.lock().stats.stops += 1;
    let mut dead = node.dead.subscribe();
    tokio::select! {
        biased;
        _ = dead.wait_for(|dead| *dead) => false,
        stopped = tokio::time::timeout(Duration::from_secs(20), stopped) => {
            if stopped.is_err() && world.is_alive(node.local) && !node.process.is_paused() {
                let details = world.oracle.lock().describe();
                world.fail(format!("node {id} failed to stop; {details}"));
            }
            stopped.is_ok_and(|stopped| stopped.is_ok())
        }
    }
}

fn inject_fault(world: &Arc<World>, rng: &mut Rng) {
    let (all, pair) = (world.node_ids(), world.pair());
    // Prefer the nodes of the pair.
    let victims = if rng.chance(75) { &pair[..] } else { &all[..] };
    let target = *rng.pick(victims).expect("list is not empty");
    let other = *rng.pick(&all).expect("list is not empty");
    let kind = match world.plan.crash_point {
        Some(_) if rng.chance(60) => 18,
        _ => rng.below(20),
    };
    match kind {
        0..=2 => {
            let crash_kind = if rng.chance(50) { CrashKind::Kill } else { CrashKind::PowerLoss };
            crash(world, rng, target, crash_kind);
        }
        3 if world.plan.blackouts => {
            for node in all {
                crash(world, rng, node, CrashKind::PowerLoss);
            }
        }
        3 => {
            for node in pair {
                crash(world, rng, node, CrashKind::PowerLoss);
            }
        }
        // Cut a link in one direction (4) or both (5).
        4 if target != other => cut(world, rng, &[(target, other)]),
        5 if target != other => cut(world, rng, &[(target, other), (other, target)]),
        6 => cut(world, rng, &[(pair[0], pair[1]), (pair[1], pair[0])]),
        // Separate the target from the metadata voters outside the pair.
        7 => {
            let (voters, _) = world.voters_and_learners();
            let paths: Vec<_> = voters
                .into_iter()
                .filter(|voter| !pair.contains(voter))
                .flat_map(|voter| [(target, voter), (voter, target)])
                .filter(|(from, to)| from != to)
                .collect();
            cut(world, rng, &paths);
        }
        // Isolate the target.
        8 => {
            let others = all.iter().copied().filter(|node| *node != target);
            let paths: Vec<_> = others.flat_map(|node| [(target, node), (node, target)]).collect();
            cut(world, rng, &paths);
        }
        // Break the metadata group's quorum.
        9 => {
            let (voters, _) = world.voters_and_learners();
            let mut paths = Vec::new();
            for from in &voters {
                for to in &voters {
                    let within_pair = pair.contains(from) && pair.contains(to);
                    if from != to && !within_pair {
                        paths.push((*from, *to));
                    }
                }
            }
            cut(world, rng, &paths);
            if !world.plan.dedicated_metadata_nodes {
                let duration = rng.millis(100, 6_000);
                crash_for(world, NodeId(3), CrashKind::Kill, duration);
            }
        }
        10 if target != other => world.reset(target, other),
        11 | 12 => pause(world, rng, target),
        13 => {
            let drive = world.drive(target);
            let speed = *rng
                .pick(&[
                    SyncLatency { min_ms: 20, max_ms: 200 },
                    SyncLatency { min_ms: 500, max_ms: 4_000 },
                ])
                .expect("list is not empty");
            drive.set_latency(speed);
            let normal_speed = world.plan.sync_latency;
            schedule(world, rng.millis(100, 4_000), move |_| drive.set_latency(normal_speed));
        }
        14 => {
            let drive = world.drive(target);
            let disk = &drive.disk;
            let fault = if rng.chance(50) { Fault::IoError } else { Fault::Offline };
            disk.fail_at(disk.steps() + rng.below(30), fault);
            world.log(|| format!("the disk of node {target} will fail"));
            world.oracle.lock().stats.disk_errors += 1;
        }
        15 => {
            let (world, duration) = (Arc::clone(world), rng.millis(0, 3_000));
            let crash_kind = if rng.chance(50) { CrashKind::Kill } else { CrashKind::PowerLoss };
            tokio::spawn(async move {
                let Some(node) = world.node(target) else { return };
                stop_cleanly(&world, target).await;
                if world.is_alive(node.local) {
                    world.crash_node(target, crash_kind);
                    tokio::time::sleep(duration).await;
                    world.boot(target);
                }
            });
        }
        16..=18 => {
            let fault = ArmedFault::new(rng, world.plan.crash_point);
            world.log(|| format!("armed {fault:?}"));
            world.armed_faults.lock().push(fault);
        }
        19 if world.plan.wipes && pair.contains(&target) => wipe(world, rng, target),
        _ => {}
    }
}

/// Erases a node's disk and restarts the node with a new ID.
fn wipe(world: &Arc<World>, rng: &mut Rng, node: NodeId) {
    world.crash_node(node, CrashKind::PowerLoss);
    // Wait until the node's proposals are committed or lost before deciding whether the wipe is
    // safe.
    schedule(world, rng.millis(500, 4_000), move |world| {
        world.wipe(node);
        world.boot(node);
    });
}

pub(super) fn crash(world: &Arc<World>, rng: &mut Rng, node: NodeId, crash_kind: CrashKind) {
    let duration = if rng.chance(50) { rng.millis(0, 300) } else { rng.millis(300, 6_000) };
    crash_for(world, node, crash_kind, duration);
}

fn crash_for(world: &Arc<World>, node: NodeId, crash_kind: CrashKind, duration: Duration) {
    if world.node(node).is_none() {
        return;
    }
    {
        let stats = &mut world.oracle.lock().stats;
        match crash_kind {
            CrashKind::Kill => stats.kills += 1,
            CrashKind::PowerLoss => stats.power_cuts += 1,
        }
    }
    world.crash_node(node, crash_kind);
    schedule(world, duration, move |world| world.boot(node));
}

pub(super) fn cut(world: &Arc<World>, rng: &mut Rng, paths: &[(NodeId, NodeId)]) {
    world.oracle.lock().stats.cuts += 1;
    world.log(|| format!("cut: {paths:?}"));
    for &(from, to) in paths {
        world.cut(from, to);
    }
    let paths = paths.to_vec();
    schedule(world, rng.millis(50, 7_000), move |world| {
        for (from, to) in paths {
            world.heal(from, to);
        }
    });
}

pub(super) fn pause(world: &Arc<World>, rng: &mut Rng, node: NodeId) {
    let Some(node) = world.node(node) else { return };
    world.log(|| format!("pausing node {}", node.local.node));
    world.oracle.lock().stats.pauses += 1;
    node.pause();
    world.notify_changed();
    let duration = if rng.chance(40) { rng.millis(50, 800) } else { rng.millis(800, 7_000) };
    schedule(world, duration, move |world| {
        node.resume();
        world.notify_changed();
    });
}

fn schedule(
    world: &Arc<World>,
    duration: Duration,
    action: impl FnOnce(&Arc<World>) + Send + 'static,
) {
    let world = Arc::downgrade(world);
    tokio::spawn(async move {
        tokio::time::sleep(duration).await;
        if let Some(world) = world.upgrade() {
            action(&world);
        }
    });
}
