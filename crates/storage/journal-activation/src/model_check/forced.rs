//! Tests for register loss and operator-forced values.

use crate::class::{BlockReason, CopyClass};
use crate::model_check::exhaustive::SMALL_BOUNDS;
use crate::model_check::fixtures::{
    activate, apply_steps, confirm_replicated, confirm_unreplicated, detach, outcomes, pair, stop,
};
use crate::model_check::invariants::{class_on_disk, is_active};
use crate::model_check::search::Search;
use crate::model_check::steps::Step;
use crate::model_check::world::{Bounds, DriverModel, MAX_NODES, Node, World};
use crate::register::Register;

fn stopped(register: i64, sequences: &[u64]) -> World {
    let mut nodes = [Node::BLANK; MAX_NODES];
    for (node, sequence) in nodes.iter_mut().zip(sequences) {
        *node = Node::with_copy(*sequence, 0);
    }
    World::stopped(register, &nodes)
}

fn force(world: &World, sequence: u64) -> World {
    world.successor(Step::Force(sequence), DriverModel::Correct)
}

/// No node serves until an operator forces the sequence of the newest copy.
#[test]
fn lost_register_blocks_until_forced() {
    let world = confirm_unreplicated(detach(confirm_replicated(pair(), 0, 1), 0), 0);
    let world = apply_steps(stop(world, 0), &[Step::BreakBackupEnd(1), Step::Crash(1)]);
    for recreated in [false, true] {
        let lost = apply_steps(world.clone(), &[Step::LoseRegister(recreated)]);
        assert_eq!(outcomes(&lost).len(), 0);
        for index in [0, 1] {
            assert_eq!(class_on_disk(&lost, index), CopyClass::Blocked(BlockReason::RegisterLost));
        }
        let recovered = force(&lost, 2);
        assert_eq!(outcomes(&recovered).into_iter().collect::<Vec<_>>(), [(0, 3)]);
        assert_eq!(recovered.confirmed, 0b11, "nothing is lost");
    }
}

#[test]
fn no_confirms_after_register_loss() {
    for (nodes, faults) in [(2, 1), (3, 0)] {
        let bounds =
            Bounds { nodes, faults, register_losses: 1, operations: 0, pauses: 1, ..SMALL_BOUNDS };
        let mut lost = 0_u32;
        let result = Search::new(bounds).run(&confirm_replicated(pair(), 0, 1), |world| {
            if world.register_losses > 0 {
                lost += 1;
                let confirms = |node: &Node| node.can_confirm(DriverModel::Correct);
                assert!(!world.nodes.iter().any(confirms), "{world:?}");
            }
        });
        eprintln!("{nodes} nodes: {} states, {lost} of them without the register", result.states);
        assert!(result.violation.is_none(), "{:?}", result.violation);
        assert!(lost > 100, "only {lost}");
    }
}

#[test]
fn other_incarnation_is_detected() {
    let mut world = stopped(3, &[3]);
    world.incarnation.0 += 1;
    assert_eq!(outcomes(&world).len(), 0);
}

/// In another cluster the register is missing or has a different incarnation. This blocks even a
/// copy at sequence 0.
#[test]
fn copy_from_other_cluster_is_blocked() {
    for sequence in [0, 3] {
        for register in [None, Some(0), Some(3)] {
            let mut world = stopped(0, &[sequence]);
            world.register = register.and_then(Register::from_signed);
            world.incarnation.0 += 1;
            let lost = CopyClass::Blocked(BlockReason::RegisterLost);
            assert_eq!(class_on_disk(&world, 0), lost, "{sequence} against {register:?}");
            assert_eq!(outcomes(&world).len(), 0);
        }
    }
}

/// A copy that is ahead of the forced value is blocked, not discarded.
#[test]
fn forced_value_selects_matching_copy() {
    let world = force(&stopped(7, &[6, 5, 4]), 5);
    let classes = [0, 1, 2].map(|index| class_on_disk(&world, index));
    assert_eq!(
        classes,
        [CopyClass::Blocked(BlockReason::LocalAhead), CopyClass::InSync, CopyClass::Stale]
    );
    let world = activate(world, 1);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(1, 6)]);
}

#[test]
fn forced_value_overrides_open_claim() {
    let world = force(&stopped(-9, &[5, 4]), 5);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, 6)]);
}

/// The invariants hold for the data the operator chose to keep, and copies ahead of the forced
/// value are never modified.
#[test]
fn invariants_hold_with_forced_values() {
    for (name, world, bounds) in [
        ("a pair", pair(), Bounds { forces: 1, faults: 2, ..SMALL_BOUNDS }),
        (
            "older copies",
            stopped(3, &[3, 1]),
            Bounds { forces: 1, faults: 1, max_sequence: 5, ..SMALL_BOUNDS },
        ),
        (
            "after a loss",
            stopped(2, &[2, 1]),
            Bounds { forces: 1, register_losses: 1, max_sequence: 4, ..SMALL_BOUNDS },
        ),
        (
            "three",
            stopped(3, &[2, 3, 1]),
            Bounds {
                nodes: 3,
                forces: 1,
                faults: 0,
                max_sequence: 4,
                operations: 0,
                ..SMALL_BOUNDS
            },
        ),
    ] {
        let mut forced = 0_u32;
        let result = Search::new(bounds).run(&world, |world| {
            forced += u32::from(world.forces > 0 && world.nodes.iter().any(is_active));
        });
        eprintln!("{name}: {} states, {forced} of them served after a force", result.states);
        assert!(result.violation.is_none(), "{name}: {:?}", result.violation);
        assert!(forced > 0);
    }
}
