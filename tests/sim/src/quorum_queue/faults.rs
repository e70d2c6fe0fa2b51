//! Random fault injection for the quorum queue simulation.

use std::sync::Arc;
use std::time::Duration;

use model::id::NodeId;
use tokio::time::Instant;

use super::disk::SyncLatency;
use super::rng::Rng;
use super::world::World;

/// Injects faults for the planned duration, then heals the cluster. The plan may keep a minority
/// down.
pub(super) async fn run_fault_phase(world: Arc<World>, mut rng: Rng) {
    let plan = &world.plan;
    let deadline = Instant::now() + Duration::from_millis(plan.fault_phase_ms);
    while plan.max_fault_interval_ms > 0 && Instant::now() < deadline {
        tokio::time::sleep(rng.millis(1, plan.max_fault_interval_ms)).await;
        inject_fault(&world, &mut rng);
    }
    tokio::time::sleep_until(deadline).await;
    world.log(|| "fault phase ended".into());
    world.trace(3, &[]);
    world.heal_all();
    let mut down: Vec<NodeId> = world.node_ids();
    down.retain(|node| world.node(*node).is_none());
    let minority = (plan.members as usize - 1) / 2;
    if plan.minority_stays_down && down.is_empty() && plan.members == plan.nodes {
        let victims = world.node_ids();
        if let Some(victim) = rng.pick(&victims) {
            world.crash(*victim);
            down.push(*victim);
        }
    }
    let keep_down =
        if plan.minority_stays_down && plan.members == plan.nodes { minority } else { 0 };
    for node in down.into_iter().skip(keep_down) {
        world.boot(node);
    }
    for node in world.live_nodes() {
        node.disk.set_latency(plan.sync_latency_for(node.local.node));
        node.disk.set_full(false);
    }
}

fn inject_fault(world: &Arc<World>, rng: &mut Rng) {
    let all = world.node_ids();
    let alive = world.live_nodes();
    let (Some(&target), Some(&other)) = (rng.pick(&all), rng.pick(&all)) else { return };
    match rng.below(13) {
        0..=2 => {
            let min_alive = if world.plan.blackouts { 0 } else { all.len() / 2 + 1 };
            if alive.len() > min_alive {
                let duration =
                    if rng.chance(50) { rng.millis(0, 300) } else { rng.millis(300, 4_000) };
                world.crash(target);
                schedule(world, duration, move |world| world.boot(target));
            }
        }
        3 if world.plan.blackouts => {
            for node in alive {
                let id = node.local.node;
                world.crash(id);
                let duration = rng.millis(0, 1_500);
                schedule(world, duration, move |world| world.boot(id));
            }
        }
        3 | 4 if target != other => {
            // Cut one direction only.
            world.cut(target, other);
            let duration = rng.millis(50, 5_000);
            schedule(world, duration, move |world| world.heal(target, other));
        }
        5 | 6 if target != other => {
            world.cut(target, other);
            world.cut(other, target);
            let duration = rng.millis(50, 5_000);
            schedule(world, duration, move |world| {
                world.heal(target, other);
                world.heal(other, target);
            });
        }
        7 => {
            // Isolate the target.
            let others: Vec<NodeId> = all.into_iter().filter(|node| *node != target).collect();
            let (outbound, inbound) = (rng.chance(80), rng.chance(80));
            for &other in &others {
                if outbound {
                    world.cut(target, other);
                }
                if inbound {
                    world.cut(other, target);
                }
            }
            let duration = rng.millis(500, 8_000);
            schedule(world, duration, move |world| {
                for &other in &others {
                    world.heal(target, other);
                    world.heal(other, target);
                }
            });
        }
        8 if target != other => world.reset(target, other),
        9 | 10 => {
            let Some(node) = world.node(target) else { return };
            let latency = *rng
                .pick(&[
                    SyncLatency { min_ms: 20, max_ms: 200 },
                    SyncLatency { min_ms: 500, max_ms: 2_500 },
                ])
                .expect("list is not empty");
            node.disk.set_latency(latency);
            let normal_latency = world.plan.sync_latency_for(target);
            schedule(world, rng.millis(100, 3_000), move |_| node.disk.set_latency(normal_latency));
        }
        12 => {
            let Some(node) = world.node(target) else { return };
            node.disk.set_full(true);
            schedule(world, rng.millis(100, 2_500), move |_| node.disk.set_full(false));
        }
        11 => {
            let Some(queue) = rng.pick(&world.queues()).copied() else { return };
            for node in alive {
                let host = node.host.clone();
                tokio::spawn(async move {
                    // Every node but the leader refuses the transfer.
                    drop(host.transfer_leadership(queue.into(), target).await);
                });
            }
        }
        _ => {}
    }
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
