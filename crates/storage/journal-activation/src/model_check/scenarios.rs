//! Scenarios that motivate the activation sequence, including those tested by Artemis.

use crate::class::CopyClass;
use crate::gate::ConfirmGate;
use crate::machine::{PassivePhase, Phase};
use crate::model_check::exhaustive::SMALL_BOUNDS;
use crate::model_check::fixtures::{
    activate, apply_steps, attach, confirm_replicated, confirm_unreplicated, detach, make_passive,
    outcomes, pair, register, run_until, stop, unreplicated,
};
use crate::model_check::invariants::{class_on_disk, is_active};
use crate::model_check::search::Search;
use crate::model_check::steps::Step;
use crate::model_check::world::{Bounds, MAX_NODES, Node, World};

/// The node that stopped first has a stale copy and must not serve it, even as the only running
/// node.
#[test]
fn node_that_stopped_first_stays_passive() {
    let world = confirm_replicated(pair(), 0, 1);
    assert_eq!(register(&world), 1);
    let world = confirm_unreplicated(activate(stop(world, 0), 1), 1);
    assert_eq!(register(&world), 2);
    let world = make_passive(stop(world, 1), 0);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(1, 3)]);
    let world = activate(world, 1);
    assert_eq!(register(&world), 3);
    let world = attach(world, 1, 0);
    assert_eq!(world.nodes[0].durable & world.confirmed, 0b11, "no message is lost");
    let world = activate(stop(world, 1), 0);
    assert_eq!(register(&world), 4);
}

/// The replication link fails while both nodes reach the metadata quorum. Node 1 finds the lock
/// busy, node 0 increments the activation sequence and crashes, and node 1 sees the new value and
/// becomes passive.
#[test]
fn partitioned_backup_becomes_stale() {
    let world = apply_steps(confirm_replicated(pair(), 0, 1), &[Step::BreakBackupEnd(1)]);
    let world = run_until(world, 1, |node| node.phase() == Phase::Backoff);
    let world =
        run_until(apply_steps(world, &[Step::Timer(1)]), 1, |node| node.phase() == Phase::Backoff);
    let world = confirm_unreplicated(detach(world, 0), 0);
    let world = make_passive(apply_steps(world, &[Step::Crash(0), Step::ExpireLock]), 1);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, 3)]);
}

/// A claim that is never committed must not block both nodes.
#[test]
fn backup_repairs_abandoned_claim() {
    let world = apply_steps(
        confirm_replicated(pair(), 0, 1),
        &[Step::BreakActiveEnd(0), Step::Swap(0), Step::Crash(0)],
    );
    assert_eq!(register(&world), -2);
    let world =
        confirm_unreplicated(activate(apply_steps(world, &[Step::BreakBackupEnd(1)]), 1), 1);
    assert_eq!(register(&world), 3);
    let world = make_passive(world, 0);
    assert_eq!(class_on_disk(&world, 0), CopyClass::Stale);
    attach(world, 1, 0);
}

/// The claimant must not serve while the repairing node is down, even if it had persisted the
/// claimed sequence.
#[test]
fn claimant_is_stale_after_repair() {
    let sequence =
        |node: &Node| node.file.state.sequence().map(crate::sequence::ActivationSequence::get);
    for local in [1, 2] {
        let world = apply_steps(
            confirm_replicated(pair(), 0, 1),
            &[Step::BreakActiveEnd(0), Step::Swap(0)],
        );
        let world = run_until(world, 0, |node| sequence(node) == Some(local));
        let world = apply_steps(world, &[Step::Crash(0)]);
        assert_eq!((register(&world), sequence(&world.nodes[0])), (-2, Some(local)));
        let world =
            confirm_unreplicated(activate(apply_steps(world, &[Step::BreakBackupEnd(1)]), 1), 1);
        assert_eq!(register(&world), 3);
        let world = stop(world, 1);
        assert_eq!(class_on_disk(&world, 0), CopyClass::Stale);
        assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(1, 4)]);
    }
}

#[test]
fn only_last_active_node_reactivates() {
    let detached = confirm_unreplicated(detach(confirm_replicated(pair(), 0, 1), 0), 0);
    let value = register(&detached);
    let world = apply_steps(detached, &[Step::BreakBackupEnd(1), Step::Crash(0)]);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, value + 1)]);
    for (register, local, expected) in [(-6, 5, 7), (-6, 6, 7)] {
        let world = stopped(register, local, 1);
        assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, expected)]);
    }
}

#[test]
fn active_node_stops_serving_on_quorum_loss() {
    let world = apply_steps(
        confirm_replicated(pair(), 0, 1),
        &[Step::ExpireLease(0), Step::NotifyLeaseExpiry(0)],
    );
    let world = apply_steps(world, &[Step::Closed(0), Step::Unavailable(0)]);
    assert_eq!(world.nodes[0].phase(), Phase::AwaitingQuorum);
    assert_eq!(world.nodes[0].machine.map(|machine| machine.gate()), Some(ConfirmGate::Closed));
}

#[test]
fn failover_and_failback_increment_sequence() {
    let world = activate(stop(confirm_replicated(pair(), 0, 1), 0), 1);
    assert_eq!(register(&world), 2);
    let world = attach(make_passive(world, 0), 1, 0);
    let world = run_until(apply_steps(world, &[Step::StepDown(1)]), 1, |node| {
        matches!(node.phase(), Phase::AwaitingSuccessor { .. })
    });
    let world = activate(world, 0);
    assert_eq!(register(&world), 3);
    let world = attach(make_passive(apply_steps(world, &[Step::SuccessorTimeout(1)]), 1), 0, 1);
    assert_eq!(register(&world), 3);
    let world = detach(stop(world, 1), 0);
    assert_eq!(register(&world), 4);
}

#[test]
fn backup_loss_increments_sequence() {
    assert_eq!(register(&detach(apply_steps(pair(), &[Step::Crash(1)]), 0)), 2);
}

#[test]
fn backup_may_start_first() {
    let world = make_passive(World::new(), 1);
    attach(activate(world, 0), 0, 1);
}

#[test]
fn stale_node_releases_lock() {
    let mut world = stopped(1, 1, 1);
    world = run_until(world, 1, |node| node.phase() == Phase::Acquiring);
    world.register = crate::register::Register::from_signed(2);
    let world = make_passive(world, 1);
    assert_eq!(world.lock, None);
}

#[test]
fn stale_node_does_not_wait_for_lock() {
    let world = activate(stopped(2, 2, 1), 0);
    assert!(world.lock.is_some());
    let world = apply_steps(world, &[Step::Start(1)]);
    let value = register(&world);
    let world = apply_steps(world, &[Step::Read(1, Some(value))]);
    assert_eq!(
        world.nodes[1].phase(),
        Phase::Passive(PassivePhase::Discovering),
        "one register read is enough to detect a stale copy"
    );
}

#[test]
fn node_repairs_own_claim() {
    assert_eq!(register(&activate(stopped(-2, 2, 1), 0)), 3);
}

/// The metadata quorum is lost between the state file write and the commit.
#[test]
fn node_repairs_claim_after_quorum_loss() {
    let world =
        run_until(apply_steps(pair(), &[Step::Crash(1), Step::BreakActiveEnd(0)]), 0, |node| {
            node.pending_write.is_none()
                && node.file.state.sequence().is_some_and(|sequence| sequence.get() == 2)
        });
    let world = apply_steps(world, &[Step::Unavailable(0), Step::Closed(0), Step::Unavailable(0)]);
    assert_eq!((world.nodes[0].phase(), register(&world)), (Phase::AwaitingQuorum, -2));
    assert_eq!(register(&activate(world, 0)), 3);
}

#[test]
fn either_node_may_repair_claim() {
    let world = stopped(-2, 1, 1);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, 3), (1, 3)]);
    attach(make_passive(activate(world, 1), 0), 1, 0);
}

/// The local clock stops confirms before the state machine is notified and before the lock can be
/// reassigned.
#[test]
fn confirms_stop_at_local_lease_expiry() {
    let world = apply_steps(pair(), &[Step::ExpireLease(0)]);
    assert!(is_active(&world.nodes[0]));
    let driver = crate::model_check::world::DriverModel::Correct;
    assert!(!world.nodes[0].can_confirm(driver));
    let world = apply_steps(world, &[Step::NotifyLeaseExpiry(0)]);
    assert_eq!(world.nodes[0].machine.map(|machine| machine.gate()), Some(ConfirmGate::Closed));
}

#[test]
fn pair_recovers_from_quorum_outage() {
    let world = apply_steps(
        confirm_replicated(pair(), 0, 1),
        &[Step::ExpireLease(0), Step::NotifyLeaseExpiry(0)],
    );
    let world =
        apply_steps(world, &[Step::BreakBackupEnd(1), Step::Unavailable(1), Step::ExpireLock]);
    assert_eq!(world.nodes[1].phase(), Phase::AwaitingQuorum);
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, 2), (1, 2)]);
}

#[test]
fn incomplete_copy_is_not_activated_after_outage() {
    let world = crate::model_check::fixtures::start_sync(make_passive(unreplicated(), 1), 0, 1);
    let world = apply_steps(
        world,
        &[Step::ExpireLease(0), Step::NotifyLeaseExpiry(0), Step::BreakBackupEnd(1)],
    );
    assert_eq!(outcomes(&world).into_iter().collect::<Vec<_>>(), [(0, 2)]);
}

/// After a pause longer than its lease, the node fails to increment the activation sequence,
/// confirms nothing and rejoins as a backup.
#[test]
fn paused_node_is_fenced_and_rejoins() {
    let world = apply_steps(confirm_replicated(pair(), 0, 1), &[Step::Operation(0), Step::Sync(0)]);
    let world =
        apply_steps(world, &[Step::ExpireLease(0), Step::BreakBackupEnd(1), Step::ExpireLock]);
    let world = confirm_unreplicated(activate(world, 1), 1);
    // Node 0 resumes, detects the backup loss and attempts an increment.
    let world =
        apply_steps(world, &[Step::BreakActiveEnd(0), Step::Swap(0), Step::DeliverResponse(0)]);
    assert_eq!(world.nodes[0].machine.map(|machine| machine.gate()), Some(ConfirmGate::Closed));
    let world = attach(make_passive(world, 0), 1, 0);
    assert_eq!(world.nodes[0].durable & world.confirmed, world.confirmed);
}

#[test]
fn only_last_active_of_three_nodes_restarts() {
    let world = attach(make_passive(activate(World::new(), 0), 1), 0, 1);
    let world = confirm_unreplicated(activate(stop(world, 0), 1), 1);
    let world = attach(make_passive(world, 2), 1, 2);
    let world = confirm_unreplicated(activate(stop(world, 1), 2), 2);
    let world = stop(world, 2);
    let world = make_passive(make_passive(world, 0), 1);
    let world = activate(world, 2);
    assert_eq!(register(&world), 4);
    let world = attach(world, 2, 0);
    assert_eq!(world.nodes[0].durable & world.confirmed, world.confirmed);
}

/// Searches exhaustively with one crash.
#[test]
fn safe_with_three_different_copies() {
    let mut nodes = [Node::BLANK; MAX_NODES];
    nodes = [Node::with_copy(1, 0), Node::with_copy(2, 0), nodes[2]];
    for register in [2, -2, -3] {
        let world = World::stopped(register, &nodes);
        let bounds = Bounds { nodes: 3, faults: 1, operations: 0, max_sequence: 4, ..SMALL_BOUNDS };
        let result = Search::new(bounds).run(&world, |_| {});
        eprintln!("register {register}: {} states", result.states);
        assert!(result.violation.is_none(), "{:?}", result.violation);
    }
}

fn stopped(register: i64, first: u64, second: u64) -> World {
    let mut nodes = [Node::BLANK; MAX_NODES];
    (nodes[0], nodes[1]) = (Node::with_copy(first, 0), Node::with_copy(second, 0));
    World::stopped(register, &nodes)
}
