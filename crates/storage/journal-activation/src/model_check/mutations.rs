//! Shows that each safety rule is necessary.
//!
//! The `detects_…` tests violate the driver contract and print a shortest counterexample. The other
//! tests search the states in which one rule of the state machine matters; the patches in
//! `tests/mutations` remove these rules and expect the tests to fail.

use crate::model_check::exhaustive::SMALL_BOUNDS;
use crate::model_check::fixtures::{activate, confirm_replicated, make_passive, pair, stop};
use crate::model_check::invariants::Invariant;
use crate::model_check::search::Search;
use crate::model_check::world::{Bounds, DriverModel, MAX_NODES, Node, World};

struct Mutation {
    name: &'static str,
    driver: DriverModel,
    /// The driver for the control run, which must find no violation.
    baseline: DriverModel,
    bounds: Bounds,
    start: World,
    expected: Invariant,
}

impl Mutation {
    fn driver(name: &'static str, driver: DriverModel, start: World, expected: Invariant) -> Self {
        let baseline = DriverModel::Correct;
        Self { name, driver, baseline, bounds: SMALL_BOUNDS, start, expected }
    }

    fn bounds(mut self, bounds: Bounds) -> Self {
        self.bounds = bounds;
        self
    }

    /// Asserts that the expected invariant is violated with the mutation and holds without it.
    fn check(&self) {
        let search =
            |driver| Search { driver, invariants: vec![self.expected], ..Search::new(self.bounds) };
        let result = search(self.driver).run(&self.start, |_| {});
        let (invariant, trace) =
            result.violation.unwrap_or_else(|| panic!("{}: mutation was not detected", self.name));
        assert_eq!(invariant, self.expected);
        eprintln!(
            "{}: {invariant:?} after {} steps, {} states",
            self.name,
            trace.len(),
            result.states
        );
        eprintln!("    {trace:?}");
        let result = search(self.baseline).run(&self.start, |_| {});
        assert!(result.violation.is_none(), "{}: {:?}", self.name, result.violation);
    }
}

const WITH_POWER_LOSS: Bounds = Bounds { power_loss: true, faults: 2, ..SMALL_BOUNDS };
const WITH_PAUSE: Bounds = Bounds { pauses: 1, ..SMALL_BOUNDS };

fn stopped(register: i64, first: u64, second: u64) -> World {
    let mut nodes = [Node::BLANK; MAX_NODES];
    (nodes[0], nodes[1]) = (Node::with_copy(first, 0), Node::with_copy(second, 0));
    World::stopped(register, &nodes)
}

#[test]
fn detects_multiple_confirming_nodes() {
    let expected = Invariant::MutualExclusion;
    Mutation::driver("lock reassigned early", DriverModel::EarlyExpiry, pair(), expected).check();
    Mutation::driver("no lease check", DriverModel::NoLeaseCheck, pair(), expected)
        .bounds(WITH_PAUSE)
        .check();
}

#[test]
fn detects_non_exclusive_sequence() {
    let expected = Invariant::ExclusiveSequence;
    // Fencing is sufficient by itself, and so is the lease if all clocks are accurate.
    let unfenced = DriverModel::NoFencingNorLeaseCheck;
    let case = Mutation::driver("no fencing", unfenced, pair(), expected);
    Mutation { baseline: DriverModel::NoLeaseCheck, ..case }
        .bounds(Bounds { delayed_commands: true, pauses: 1, faults: 0, ..SMALL_BOUNDS })
        .check();
    Mutation::driver("state file not synced", DriverModel::UnsyncedFile, World::new(), expected)
        .bounds(WITH_POWER_LOSS)
        .check();
}

#[test]
fn detects_lost_confirmed_operations() {
    let expected = Invariant::Durability;
    Mutation::driver(
        "backup acknowledges before fsync",
        DriverModel::UnsyncedAcks,
        pair(),
        expected,
    )
    .bounds(WITH_POWER_LOSS)
    .check();
    let start = confirm_unreplicated_then_pair();
    Mutation::driver("the copy is not durable", DriverModel::UnsyncedCopy, start, expected)
        .bounds(WITH_POWER_LOSS)
        .check();
    let wiped = "wiped node keeps its sequence";
    Mutation::driver(wiped, DriverModel::WipeKeepsState, pair(), expected)
        .bounds(Bounds { wipes: 1, ..SMALL_BOUNDS })
        .check();
    Mutation::driver("confirm before local fsync", DriverModel::UnsyncedConfirms, pair(), expected)
        .bounds(WITH_POWER_LOSS)
        .check();
}

#[test]
fn detects_register_regression() {
    Mutation::driver(
        "unconditional write",
        DriverModel::UnconditionalWrites,
        pair(),
        Invariant::MonotonicRegister,
    )
    .bounds(Bounds { delayed_commands: true, faults: 0, ..SMALL_BOUNDS })
    .check();
}

fn assert_holds(invariant: Invariant, start: &World, bounds: Bounds) {
    let result = Search { invariants: vec![invariant], ..Search::new(bounds) }.run(start, |_| {});
    assert!(result.violation.is_none(), "{:?}", result.violation);
}

#[test]
fn unacknowledged_sync_keeps_sequence_exclusive() {
    assert_holds(Invariant::ExclusiveSequence, &syncing_pair(), SMALL_BOUNDS);
}

#[test]
fn unacknowledged_sync_keeps_confirmed_operations() {
    assert_holds(Invariant::Durability, &syncing_pair(), SMALL_BOUNDS);
}

#[test]
fn repair_keeps_sequence_exclusive() {
    assert_holds(Invariant::ExclusiveSequence, &stopped(-2, 2, 2), SMALL_BOUNDS);
}

#[test]
fn paused_candidate_keeps_sequence_exclusive() {
    assert_holds(
        Invariant::ExclusiveSequence,
        &stopped(1, 1, 1),
        Bounds { pauses: 1, ..SMALL_BOUNDS },
    );
}

#[test]
fn backup_loss_keeps_confirmed_operations() {
    assert_holds(Invariant::Durability, &pair(), SMALL_BOUNDS);
}

#[test]
fn forced_value_keeps_confirmed_operations() {
    assert_holds(
        Invariant::Durability,
        &newer_and_older_copy(),
        Bounds { forces: 1, faults: 0, max_sequence: 4, operations: 2, ..SMALL_BOUNDS },
    );
}

#[test]
fn stale_copy_is_discarded_safely() {
    assert_holds(Invariant::SafeServeAndDiscard, &stale(), SMALL_BOUNDS);
}

/// A copy is ahead of the register after an operator forced too low a value.
#[test]
fn copy_ahead_of_register_is_not_discarded() {
    assert_holds(
        Invariant::SafeServeAndDiscard,
        &stopped(3, 3, 1),
        Bounds { forces: 1, ..SMALL_BOUNDS },
    );
}

/// The linearizable read is the last of three guards: nothing is discarded before an active node
/// accepts, and an unreplicated active node has the only copy at its sequence.
///
/// The search starts from stopped nodes because `pair()` runs the discard path under test, so a
/// defect there could yield a start state from which no discard is reachable.
#[test]
fn stale_read_causes_no_unsafe_discard() {
    assert_holds(
        Invariant::SafeServeAndDiscard,
        &stopped(1, 1, 1),
        Bounds { stale_reads: true, ..SMALL_BOUNDS },
    );
}

#[test]
fn interrupted_repair_leaves_claim_repairable() {
    assert_holds(Invariant::RepairableClaim, &stopped(-2, 1, 1), SMALL_BOUNDS);
}

/// A pair whose initial sync is about to complete.
fn syncing_pair() -> World {
    crate::model_check::fixtures::start_sync(
        make_passive(crate::model_check::fixtures::unreplicated(), 1),
        0,
        1,
    )
}

/// The newer copy has an operation that the older one lacks.
fn newer_and_older_copy() -> World {
    let mut world = stopped(2, 2, 1);
    (world.nodes[0].durable, world.confirmed, world.operations) = (1, 1, 1);
    world
}

fn confirm_unreplicated_then_pair() -> World {
    let world = crate::model_check::fixtures::confirm_unreplicated(
        crate::model_check::fixtures::unreplicated(),
        0,
    );
    crate::model_check::fixtures::start_sync(make_passive(world, 1), 0, 1)
}

/// Node 1 is active; node 0 is down with a stale copy.
fn stale() -> World {
    let world = confirm_replicated(pair(), 0, 1);
    activate(stop(world, 0), 1)
}
