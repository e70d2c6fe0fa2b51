//! The safety invariants as predicates.

use crate::class::{CopyClass, classify};
use crate::copy_state::{CopyState, LocalState};
use crate::gate::ConfirmGate;
use crate::machine::Phase;
use crate::model_check::world::{DriverModel, Node, World};
use crate::register::Register;

/// The invariants, in the order of the `machine` module docs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    MutualExclusion,
    ExclusiveSequence,
    Durability,
    MonotonicRegister,
    SafeServeAndDiscard,
    RepairableClaim,
}

impl Invariant {
    pub(super) const ALL: [Self; 6] = [
        Self::MutualExclusion,
        Self::ExclusiveSequence,
        Self::Durability,
        Self::MonotonicRegister,
        Self::SafeServeAndDiscard,
        Self::RepairableClaim,
    ];

    /// Whether the invariant holds in `after` and for the transition from `before`.
    pub(super) fn holds(self, before: &World, after: &World, driver: DriverModel) -> bool {
        match self {
            Self::MutualExclusion => at_most_one_node_confirms(after, driver),
            Self::ExclusiveSequence => sequence_is_exclusive(after, driver),
            Self::Durability => confirmed_is_durable(after),
            Self::MonotonicRegister => register_is_monotonic(before, after),
            Self::SafeServeAndDiscard => {
                served_copies_are_in_sync(after, driver)
                    && discarded_copies_are_obsolete(before, after)
            }
            Self::RepairableClaim => claim_is_repairable(after),
        }
    }
}

pub(super) fn first_violation(
    invariants: &[Invariant],
    before: &World,
    after: &World,
    driver: DriverModel,
) -> Option<Invariant> {
    invariants.iter().copied().find(|invariant| !invariant.holds(before, after, driver))
}

fn at_most_one_node_confirms(world: &World, driver: DriverModel) -> bool {
    world.nodes.iter().filter(|node| node.can_confirm(driver)).count() <= 1
}

/// A node confirms without a backup only under a committed sequence that no other copy has.
fn sequence_is_exclusive(world: &World, driver: DriverModel) -> bool {
    world.nodes.iter().enumerate().all(|(index, node)| {
        let unreplicated = node.can_confirm(driver)
            && node.machine.is_some_and(|machine| machine.gate() == ConfirmGate::LocalOnly);
        let CopyState::Valid(sequence) = node.file.state else { return !unreplicated };
        let incarnation = node.file.incarnation;
        let is_shared = world.nodes.iter().enumerate().any(|(other, node)| {
            other != index
                && node.file.state == CopyState::Valid(sequence)
                && node.file.incarnation == incarnation
        });
        !unreplicated
            || (world.register == Some(Register::Committed(sequence))
                && sequence.get() > 0
                && !is_shared)
    })
}

/// Every confirmed operation is durable in every copy that may be activated.
fn confirmed_is_durable(world: &World) -> bool {
    (0..world.nodes.len()).all(|index| {
        let node = &world.nodes[index];
        !class_on_disk(world, index).may_activate()
            || world.confirmed & !node.durable == 0
            || node.file.state == CopyState::None
    })
}

/// The register only moves `i ► -(i + 1) ► i + 1`.
fn register_is_monotonic(before: &World, after: &World) -> bool {
    if before.register == after.register
        || before.register_losses != after.register_losses
        || before.forces != after.forces
    {
        return true;
    }
    match (before.register, after.register) {
        (Some(Register::Committed(from)), Some(Register::Claimed(to))) => to == from.next(),
        (Some(Register::Claimed(from)), Some(Register::Committed(to))) => to == from,
        _ => false,
    }
}

/// A serving node's copy is in sync, possibly with an increment in progress.
fn served_copies_are_in_sync(world: &World, driver: DriverModel) -> bool {
    (0..world.nodes.len()).all(|index| {
        let node = &world.nodes[index];
        !node.can_confirm(driver) || class_on_disk(world, index).may_activate()
    })
}

/// A copy is discarded only after a linearizable read showed it to be obsolete.
fn discarded_copies_are_obsolete(before: &World, after: &World) -> bool {
    before.nodes.iter().zip(&after.nodes).all(|(before, after)| {
        let marked = matches!(before.file.state, CopyState::Valid(_))
            && after.file.state == CopyState::Syncing;
        let emptied = before.written() & !after.written() != 0
            && before.machine.is_some()
            && after.machine.is_some();
        !(marked || emptied) || before.verified_obsolete || after.verified_obsolete
    })
}

/// While a claim `-i` is open, some copy at `i - 1` or `i` has every confirmed operation.
fn claim_is_repairable(world: &World) -> bool {
    let Some(Register::Claimed(claimed)) = world.register else { return true };
    world.nodes.iter().any(|node| {
        let can_repair = node
            .file
            .state
            .sequence()
            .is_some_and(|sequence| sequence == claimed || sequence.next() == claimed);
        can_repair && world.confirmed & !node.durable == 0
    })
}

/// Classifies a node's durable state, ignoring its in-memory state.
pub(super) fn class_on_disk(world: &World, index: usize) -> CopyClass {
    let Node { file, durable, .. } = world.nodes[index];
    let local = LocalState {
        record: file,
        is_empty: durable == 0,
        is_initial_member: world.is_initial_member(index),
    };
    classify(&local, &world.view())
}

pub(super) fn is_active(node: &Node) -> bool {
    matches!(node.phase(), Phase::Active { .. })
}
