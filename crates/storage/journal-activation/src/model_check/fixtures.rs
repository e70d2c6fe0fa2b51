//! Initial states and helpers for scripted scenarios.

use std::collections::BTreeSet;

use crate::machine::{ActiveMode, PassivePhase, Phase};
use crate::model_check::exhaustive::SMALL_BOUNDS;
use crate::model_check::invariants::{Invariant, first_violation, is_active};
use crate::model_check::search::Search;
use crate::model_check::steps::Step;
use crate::model_check::world::{Bounds, DriverModel, MAX_NODES, Node, World};

/// Enables every transition except disk wipes.
pub(super) const MAX_BOUNDS: Bounds = Bounds {
    nodes: MAX_NODES,
    faults: u8::MAX,
    pauses: u8::MAX,
    operations: 8,
    max_sequence: u64::MAX,
    power_loss: true,
    stale_reads: true,
    delayed_commands: true,
    stops_and_disk_faults: true,
    register_losses: u8::MAX,
    forces: u8::MAX,
    wipes: 0,
    wipe_last_copy: false,
};

/// Applies `steps`, asserting that each is enabled and preserves the invariants.
pub(super) fn apply_steps(mut world: World, steps: &[Step]) -> World {
    for step in steps {
        let mut enabled = Vec::new();
        world.enabled_steps(&MAX_BOUNDS, DriverModel::Correct, &mut enabled);
        assert!(enabled.contains(step), "{step:?} is not among {enabled:?}");
        let next = world.successor(*step, DriverModel::Correct);
        assert_eq!(
            first_violation(&Invariant::ALL, &world, &next, DriverModel::Correct),
            None,
            "{step:?}"
        );
        world = next;
    }
    world
}

/// Runs one node without injecting faults until `goal` holds.
pub(super) fn run_until(mut world: World, index: usize, goal: impl Fn(&Node) -> bool) -> World {
    for _ in 0..200 {
        if goal(&world.nodes[index]) {
            return world;
        }
        let value = world.register.map(crate::register::Register::signed);
        let by_priority = [
            Step::Start(index),
            Step::WriteFile(index),
            Step::SyncFile(index),
            Step::DeliverResponse(index),
            Step::Swap(index),
            Step::Read(index, value),
            Step::Acquire(index),
            Step::Loaded(index),
            Step::Closed(index),
            Step::NotifyLeaseExpiry(index),
            Step::SyncDone(index),
            Step::ExpireLock,
            Step::Timer(index),
            Step::BreakBackupEnd(index),
        ];
        let mut enabled = Vec::new();
        world.enabled_steps(&MAX_BOUNDS, DriverModel::Correct, &mut enabled);
        let step = by_priority.into_iter().find(|step| enabled.contains(step));
        let step = step.unwrap_or_else(|| panic!("no enabled step: {:?}", world.nodes[index]));
        world = apply_steps(world, &[step]);
    }
    panic!("goal not reached within 200 steps: {:?}", world.nodes[index])
}

pub(super) fn activate(world: World, index: usize) -> World {
    run_until(world, index, is_active)
}

/// Runs a node until it is passive. Panics if it does not become passive.
pub(super) fn make_passive(world: World, index: usize) -> World {
    run_until(world, index, |node| node.phase() == Phase::Passive(PassivePhase::Discovering))
}

/// Stops a node cleanly.
pub(super) fn stop(world: World, index: usize) -> World {
    run_until(apply_steps(world, &[Step::Stop(index)]), index, |node| node.machine.is_none())
}

/// Registers `backup` with `active` and runs it until it is receiving the initial sync.
pub(super) fn start_sync(world: World, active: usize, backup: usize) -> World {
    let world = apply_steps(world, &[Step::Register(active, backup)]);
    run_until(world, backup, |node| node.phase() == Phase::Passive(PassivePhase::Syncing))
}

/// Completes an initial sync, including its acknowledgement.
pub(super) fn attach(world: World, active: usize, backup: usize) -> World {
    let world = apply_steps(start_sync(world, active, backup), &[Step::CopySent(active)]);
    let world =
        run_until(world, backup, |node| node.phase() == Phase::Passive(PassivePhase::InSync));
    apply_steps(world, &[Step::InSync(active)])
}

/// Drops the backup and runs `active` until it serves unreplicated.
pub(super) fn detach(world: World, active: usize) -> World {
    let world = apply_steps(world, &[Step::BreakActiveEnd(active)]);
    run_until(world, active, |node| {
        matches!(node.phase(), Phase::Active { mode: ActiveMode::Unreplicated, .. })
    })
}

/// Node 0 serves a new journal at sequence 1 without a backup.
pub(super) fn unreplicated() -> World {
    activate(World::new(), 0)
}

/// Node 0 is active and node 1 is in sync, at sequence 1.
pub(super) fn pair() -> World {
    attach(make_passive(unreplicated(), 1), 0, 1)
}

/// Writes and confirms one client operation without a backup.
pub(super) fn confirm_unreplicated(world: World, index: usize) -> World {
    apply_steps(world, &[Step::Operation(index), Step::Sync(index), Step::Confirm(index)])
}

/// Writes, replicates and confirms one client operation.
pub(super) fn confirm_replicated(world: World, active: usize, backup: usize) -> World {
    let steps = [
        Step::Operation(active),
        Step::Sync(active),
        Step::Receive(backup),
        Step::Sync(backup),
        Step::Ack(backup),
        Step::Confirm(active),
    ];
    apply_steps(world, &steps)
}

/// The signed value of the register.
pub(super) fn register(world: &World) -> i64 {
    world.register.expect("the register exists").signed()
}

/// Returns each node that can become active first without further faults, with the resulting
/// register value.
pub(super) fn outcomes(world: &World) -> BTreeSet<(usize, i64)> {
    let bounds =
        Bounds { nodes: 2, operations: world.operations, max_sequence: 20, ..SMALL_BOUNDS };
    let bounds = Bounds { faults: 0, ..bounds };
    let is_terminal = |world: &World| world.nodes.iter().any(is_active);
    let search = Search { is_terminal: Some(&is_terminal), ..Search::new(bounds) };
    let mut outcomes = BTreeSet::new();
    let result = search.run(world, |world| {
        let serving = (0..MAX_NODES).filter(|index| is_active(&world.nodes[*index]));
        outcomes.extend(serving.map(|index| (index, register(world))));
    });
    assert_eq!(result.violation.map(|(invariant, _)| invariant), None);
    outcomes
}
