//! Checks which nodes can become active after a failure at each point of the protocol.
//!
//! Tests start either from stopped copies around sequence `I`, or from a new pair at sequence 1.

use std::cell::Cell;

use crate::class::CopyClass;
use crate::copy_state::CopyState;
use crate::gate::ConfirmGate;
use crate::machine::{AfterClose, IncrementStep, PassivePhase, Phase};
use crate::model_check::fixtures::{
    activate, apply_steps, attach, confirm_replicated, confirm_unreplicated, detach, make_passive,
    outcomes, pair, register, run_until, start_sync, stop, unreplicated,
};
use crate::model_check::invariants::{class_on_disk, is_active};
use crate::model_check::steps::Step;
use crate::model_check::world::{MAX_NODES, Node, World};

const A: usize = 0;
const B: usize = 1;
const I: u64 = 5;

/// Both nodes are down, and both copies contain one confirmed operation.
fn stopped(register: i64, a: u64, b: u64) -> World {
    let mut nodes = [Node::BLANK; MAX_NODES];
    (nodes[A], nodes[B]) = (Node::with_copy(a, 1), Node::with_copy(b, 1));
    World::stopped(register, &nodes)
}

/// Asserts the exact set of possible (active node, register value) outcomes.
fn assert_outcomes(world: &World, expected: &[(usize, i64)]) {
    assert_eq!(outcomes(world).into_iter().collect::<Vec<_>>(), expected);
}

fn gate(world: &World, index: usize) -> ConfirmGate {
    world.nodes[index].machine.map_or(ConfirmGate::Closed, |machine| machine.gate())
}

/// A has lost its backup B and reached `step` of the increment.
fn incrementing(step: IncrementStep) -> World {
    let world = apply_steps(
        confirm_replicated(pair(), A, B),
        &[Step::Operation(A), Step::BreakActiveEnd(A)],
    );
    run_until(
        world,
        A,
        |node| matches!(node.phase(), Phase::Incrementing { step: current, .. } if current == step),
    )
}

#[test]
fn crash_before_claim() {
    assert_outcomes(&stopped(5, I, I), &[(A, 6), (B, 6)]);
    let mut world = apply_steps(incrementing(IncrementStep::Claim), &[Step::Crash(A)]);
    // An in-flight claim may be applied before the lock is reassigned.
    assert_outcomes(&world, &[(A, 2), (A, 3), (B, 2), (B, 3)]);
    world.delayed = None;
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

#[test]
fn crash_after_claim() {
    assert_outcomes(&stopped(-6, I, I), &[(A, 7), (B, 7)]);
    assert_outcomes(
        &apply_steps(incrementing(IncrementStep::WriteFile), &[Step::Crash(A)]),
        &[(A, 3), (B, 3)],
    );
}

#[test]
fn crash_after_state_write() {
    assert_outcomes(&stopped(-6, I + 1, I), &[(A, 7), (B, 7)]);
    let world = apply_steps(incrementing(IncrementStep::Commit), &[Step::Crash(A)]);
    assert_outcomes(&world, &[(A, 3), (B, 3)]);
    // If B wins, A is stale.
    let world = make_passive(activate(world, B), A);
    assert_eq!(class_on_disk(&world, A), CopyClass::Stale);
}

#[test]
fn crash_after_commit() {
    assert_outcomes(&stopped(6, I + 1, I), &[(A, 7)]);
}

#[test]
fn crash_after_unreplicated_confirm() {
    let world = confirm_unreplicated(detach(confirm_replicated(pair(), A, B), A), A);
    assert_outcomes(&apply_steps(world, &[Step::Crash(A)]), &[(A, 3)]);
}

#[test]
fn refused_claim_closes_gate() {
    let world = incrementing(IncrementStep::Claim);
    let world = apply_steps(
        world,
        &[Step::ExpireLease(A), Step::ExpireLock, Step::Swap(A), Step::DeliverResponse(A)],
    );
    assert_eq!(gate(&world, A), ConfirmGate::Closed);
    assert_eq!(
        (world.confirmed, world.nodes[A].unconfirmed),
        (1, 0),
        "the withheld confirm is dropped"
    );
    assert_eq!(register(&world), 1);
}

#[test]
fn failed_state_write_leaves_repairable_claim() {
    let world = apply_steps(incrementing(IncrementStep::WriteFile), &[Step::FailWrite(A)]);
    assert_eq!((world.confirmed, register(&world)), (1, -2));
    // A is a candidate too once its disk works again.
    assert_outcomes(&world, &[(A, 3), (B, 3)]);
    assert_eq!(register(&activate(world, B)), 3);
}

#[test]
fn commit_timeout_closes_gate() {
    let requested = incrementing(IncrementStep::Commit);
    let not_applied = apply_steps(requested.clone(), &[Step::Unavailable(A)]);
    let applied = apply_steps(requested, &[Step::Swap(A), Step::Unavailable(A)]);
    for world in [&not_applied, &applied] {
        assert_eq!(gate(world, A), ConfirmGate::Closed);
        assert_eq!(world.confirmed, 1);
    }
    assert_outcomes(&applied, &[(A, 3)]);
    // The delayed commit is fenced once another node holds the lock.
    let outcomes = outcomes(&not_applied);
    assert!(outcomes.contains(&(A, 3)) && outcomes.contains(&(B, 3)), "{outcomes:?}");
    let world = activate(apply_steps(not_applied, &[Step::Closed(A), Step::Crash(A)]), B);
    assert_eq!(register(&apply_steps(world, &[Step::ApplyDelayed])), 3);
}

#[test]
fn crash_after_file_repair() {
    assert_outcomes(&stopped(-6, I, I + 1), &[(A, 7), (B, 7)]);
}

#[test]
fn crash_with_both_copies_at_claimed_sequence() {
    assert_outcomes(&stopped(-6, I + 1, I + 1), &[(A, 7), (B, 7)]);
}

#[test]
fn crash_after_register_repair() {
    assert_outcomes(&stopped(6, I, I + 1), &[(B, 7)]);
}

#[test]
fn crash_after_register_repair_with_equal_copies() {
    assert_outcomes(&stopped(6, I + 1, I + 1), &[(A, 7), (B, 7)]);
}

#[test]
fn crash_after_post_repair_claim() {
    assert_outcomes(&stopped(-7, I, I + 1), &[(B, 8)]);
}

#[test]
fn crash_after_post_repair_claim_with_equal_copies() {
    assert_outcomes(&stopped(-7, I + 1, I + 1), &[(A, 8), (B, 8)]);
}

#[test]
fn crash_after_post_repair_state_write() {
    assert_outcomes(&stopped(-7, I, I + 2), &[(B, 8)]);
    assert_outcomes(&stopped(-7, I + 1, I + 2), &[(A, 8), (B, 8)]);
}

#[test]
fn crash_after_post_repair_commit() {
    assert_outcomes(&stopped(7, I, I + 2), &[(B, 8)]);
    assert_outcomes(&stopped(7, I + 1, I + 2), &[(B, 8)]);
}

/// A new journal with A as its initial member.
fn new_journal(register: i64, a: Option<u64>, b: Option<u64>) -> World {
    let node = |sequence: Option<u64>| {
        sequence.map_or(Node::BLANK, |sequence| Node::with_copy(sequence, 0))
    };
    let mut nodes = [Node::BLANK; MAX_NODES];
    (nodes[A], nodes[B]) = (node(a), node(b));
    World::stopped(register, &nodes)
}

#[test]
fn crash_before_first_state_write() {
    assert_outcomes(&new_journal(0, None, None), &[(A, 1)]);
}

#[test]
fn crash_before_first_claim() {
    assert_outcomes(&new_journal(0, Some(0), None), &[(A, 1)]);
    assert_outcomes(&new_journal(0, Some(0), Some(0)), &[(A, 1)]);
}

#[test]
fn crash_after_first_claim() {
    assert_outcomes(&new_journal(-1, Some(0), None), &[(A, 2)]);
    assert_outcomes(&new_journal(-1, Some(0), Some(0)), &[(A, 2)]);
}

#[test]
fn crash_after_writing_first_sequence() {
    assert_outcomes(&new_journal(-1, Some(1), None), &[(A, 2)]);
    assert_outcomes(&new_journal(-1, Some(1), Some(0)), &[(A, 2)]);
}

#[test]
fn crash_after_first_commit() {
    assert_outcomes(&new_journal(1, Some(1), None), &[(A, 2)]);
    assert_outcomes(&new_journal(1, Some(1), Some(0)), &[(A, 2)]);
}

#[test]
fn missing_register_prevents_activation() {
    for (a, b) in [(None, None), (Some(0), None), (Some(5), Some(4))] {
        let mut world = new_journal(0, a, b);
        world.register = None;
        assert_outcomes(&world, &[]);
    }
}

#[test]
fn backup_crash_during_initial_sync() {
    let world = apply_steps(start_sync(make_passive(unreplicated(), B), A, B), &[Step::Crash(B)]);
    assert_eq!(class_on_disk(&world, B), CopyClass::Incomplete);
    let world = apply_steps(world, &[Step::BreakActiveEnd(A)]);
    assert_eq!(
        (register(&world), gate(&world, A)),
        (1, ConfirmGate::LocalOnly),
        "no increment is needed"
    );
    // The initial sync restarts from scratch.
    attach(make_passive(confirm_unreplicated(world, A), B), A, B);
}

#[test]
fn active_crash_during_initial_sync() {
    let world = apply_steps(
        start_sync(make_passive(unreplicated(), B), A, B),
        &[Step::Crash(A), Step::BreakBackupEnd(B)],
    );
    assert_outcomes(&world, &[(A, 2)]);
}

/// A has sent the end of the initial sync to B.
fn sync_done_sent() -> World {
    apply_steps(
        start_sync(make_passive(confirm_unreplicated(unreplicated(), A), B), A, B),
        &[Step::CopySent(A)],
    )
}

#[test]
fn backup_crash_before_writing_sequence() {
    let world = apply_steps(sync_done_sent(), &[Step::Crash(B), Step::Operation(A)]);
    assert_eq!(gate(&world, A), ConfirmGate::Hold);
    let world = apply_steps(world, &[Step::BreakActiveEnd(A)]);
    assert_eq!(gate(&world, A), ConfirmGate::Hold, "B may be in sync");
    let world = run_until(world, A, is_active);
    assert_eq!((register(&world), gate(&world, A)), (2, ConfirmGate::LocalOnly));
}

/// B has persisted its sequence, but A has not received the acknowledgement.
fn persisted() -> World {
    run_until(sync_done_sent(), B, |node| node.phase() == Phase::Passive(PassivePhase::InSync))
}

#[test]
fn lost_sync_ack_makes_backup_stale() {
    let world = detach(apply_steps(persisted(), &[Step::BreakBackupEnd(B)]), A);
    assert_eq!(register(&world), 2);
    assert_eq!(class_on_disk(&world, B), CopyClass::Stale);
}

#[test]
fn active_crash_after_lost_sync_ack() {
    let before = apply_steps(persisted(), &[Step::Crash(A), Step::BreakBackupEnd(B)]);
    assert_outcomes(&before, &[(A, 2), (B, 2)]);
    let crash_during_increment = [Step::BreakActiveEnd(A), Step::Swap(A), Step::Crash(A)];
    let world = apply_steps(persisted(), &crash_during_increment);
    assert_eq!(register(&world), -2);
    assert_outcomes(&apply_steps(world, &[Step::BreakBackupEnd(B)]), &[(A, 3), (B, 3)]);
}

#[test]
fn backup_finishing_sync_late_is_stale() {
    let world = confirm_unreplicated(detach(sync_done_sent(), A), A);
    let world = run_until(world, B, |node| node.phase() == Phase::Passive(PassivePhase::InSync));
    assert_eq!((register(&world), class_on_disk(&world, B)), (2, CopyClass::Stale));
    assert_outcomes(&apply_steps(world, &[Step::Crash(A), Step::BreakBackupEnd(B)]), &[(A, 3)]);
}

/// The journal UID and the sequence share one file, so there is no intermediate state.
#[test]
fn state_write_is_atomic() {
    let world = apply_steps(sync_done_sent(), &[Step::SyncDone(B), Step::WriteFile(B)]);
    let lost = apply_steps(world.clone(), &[Step::PowerLoss(B), Step::Start(B)]);
    assert_eq!(lost.nodes[B].file.state, CopyState::Syncing);
    let kept = apply_steps(world, &[Step::Crash(B), Step::Start(B)]);
    assert_eq!(class_on_disk(&kept, B), CopyClass::InSync);
}

#[test]
fn backup_power_loss_after_writing_sequence() {
    let mut world = apply_steps(persisted(), &[Step::Crash(A)]);
    (world.nodes[B].unsynced, world.nodes[B].machine) = (0, None);
    assert_eq!(world.nodes[B].durable & world.confirmed, world.confirmed);
}

#[test]
fn either_node_activates_after_power_loss() {
    let mut world = confirm_replicated(pair(), A, B);
    for node in &mut world.nodes {
        *node = Node { file: node.file, durable: node.durable, ..Node::BLANK };
    }
    (world.links, world.lock) = ([None; MAX_NODES], None);
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

#[test]
fn active_stop_during_initial_sync() {
    let world = stop(start_sync(make_passive(unreplicated(), B), A, B), A);
    assert_outcomes(&apply_steps(world, &[Step::BreakBackupEnd(B)]), &[(A, 2)]);
}

#[test]
fn only_last_active_restarts_after_unreplicated_stop() {
    let world = stop(detach(apply_steps(pair(), &[Step::Crash(B)]), A), A);
    assert_outcomes(&world, &[(A, 3)]);
}

#[test]
fn clean_stop_switches_over() {
    let world = stop(confirm_replicated(pair(), A, B), A);
    assert_eq!(register(&world), 1, "A does not increment");
    let world = activate(world, B);
    assert_eq!(register(&world), 2);
    make_passive(world, A);
}

#[test]
fn active_crash_while_stopping() {
    let world = apply_steps(confirm_replicated(pair(), A, B), &[Step::Stop(A), Step::Crash(A)]);
    assert_outcomes(&apply_steps(world, &[Step::BreakBackupEnd(B)]), &[(A, 2), (B, 2)]);
}

#[test]
fn active_crash_right_after_backup_stop() {
    let world = apply_steps(stop(confirm_replicated(pair(), A, B), B), &[Step::Crash(A)]);
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

#[test]
fn restarted_stale_backup_stays_passive() {
    let world = stop(detach(stop(confirm_replicated(pair(), A, B), B), A), A);
    let world = make_passive(world, B);
    assert_outcomes(&world, &[(A, 3)]);
}

#[test]
fn either_node_activates_after_both_crash() {
    let world = apply_steps(confirm_replicated(pair(), A, B), &[Step::Crash(A), Step::Crash(B)]);
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
    let world = make_passive(activate(world, B), A);
    attach(world, B, A);
}

/// A has started a switchover to B.
fn stepping_down() -> World {
    apply_steps(confirm_replicated(pair(), A, B), &[Step::StepDown(A)])
}

/// A has released the lock.
fn stepped_down() -> World {
    run_until(stepping_down(), A, |node| matches!(node.phase(), Phase::AwaitingSuccessor { .. }))
}

#[test]
fn successor_crash_before_switchover() {
    let world = detach(apply_steps(pair(), &[Step::Crash(B)]), A);
    assert_eq!((register(&world), gate(&world, A)), (2, ConfirmGate::LocalOnly));
}

#[test]
fn active_crash_while_stepping_down() {
    let world = stepping_down();
    let closing = Phase::Closing {
        token: world.nodes[A].machine.unwrap().token(),
        after_close: AfterClose::SwitchOver { rejoin: true },
    };
    assert_eq!((world.nodes[A].phase(), gate(&world, A)), (closing, ConfirmGate::Closed));
    // The lock becomes free when its lease expires.
    let world = apply_steps(world, &[Step::Crash(A), Step::BreakBackupEnd(B)]);
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

#[test]
fn successor_crash_before_claim() {
    let world = apply_steps(stepped_down(), &[Step::Crash(B), Step::SuccessorTimeout(A)]);
    assert_eq!(register(&activate(world.clone(), A)), 2);
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

/// The successor B has reached `step` of the increment.
fn successor_incrementing(step: IncrementStep) -> World {
    run_until(
        stepped_down(),
        B,
        |node| matches!(node.phase(), Phase::Incrementing { step: current, .. } if current == step),
    )
}

#[test]
fn successor_crash_after_claim() {
    for step in [IncrementStep::WriteFile, IncrementStep::Commit] {
        let world =
            apply_steps(successor_incrementing(step), &[Step::Crash(B), Step::SuccessorTimeout(A)]);
        assert_eq!(register(&world), -2);
        assert_eq!(register(&activate(world.clone(), A)), 3);
        assert_outcomes(&world, &[(A, 3), (B, 3)]);
    }
}

#[test]
fn successor_crash_after_commit() {
    let world =
        apply_steps(activate(stepped_down(), B), &[Step::Crash(B), Step::SuccessorTimeout(A)]);
    let world = make_passive(world, A);
    assert_eq!(world.nodes[A].durable, 1, "the copy is kept until a sync source exists");
    assert_outcomes(&world, &[(B, 3)]);
}

#[test]
fn either_node_activates_after_successor_timeout() {
    let world = apply_steps(stepped_down(), &[Step::SuccessorTimeout(A)]);
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

#[test]
fn quorum_loss_during_switchover() {
    let world = run_until(stepped_down(), B, |node| node.phase() == Phase::Acquiring);
    let world = apply_steps(
        world,
        &[Step::Unavailable(B), Step::SuccessorTimeout(A), Step::Unavailable(A)],
    );
    assert_eq!(
        (world.nodes[A].phase(), world.nodes[B].phase()),
        (Phase::AwaitingQuorum, Phase::AwaitingQuorum)
    );
    assert_outcomes(&world, &[(A, 2), (B, 2)]);
}

/// The announcement timeout is not modelled; the failback test in `machine::tests` covers it.
#[test]
fn replication_continues_without_announcement() {
    let world = pair();
    assert_eq!(gate(&world, A), ConfirmGate::Replicated, "replication continues");
}

/// Fails each register request of an activation in turn. Nothing is confirmed, and some node can
/// still become active.
#[test]
fn quorum_loss_during_activation() {
    for (register, a) in [(5, I), (-6, I), (-6, I + 1)] {
        let start = apply_steps(stopped(register, a, I), &[Step::Start(A)]);
        let mut requests = 0;
        for steps in 0.. {
            let steps_taken = Cell::new(0);
            let world = run_until(start.clone(), A, |_| {
                steps_taken.replace(steps_taken.get() + 1) == steps
            });
            if is_active(&world.nodes[A]) {
                break;
            }
            let node = &world.nodes[A];
            if node.request.is_none() && node.response.is_none() {
                continue;
            }
            requests += 1;
            let disconnected = apply_steps(world, &[Step::Unavailable(A)]);
            assert_eq!((gate(&disconnected, A), disconnected.confirmed), (ConfirmGate::Closed, 1));
            assert!(!outcomes(&disconnected).is_empty(), "{register}, after {steps} steps");
        }
        assert!(requests >= 5, "two reads, the lock, the claim, the commit: {requests}");
    }
}

/// The outage outlasts the lease, so the node stops without confirming. Either node can repair the
/// claim afterwards.
#[test]
fn quorum_loss_between_claim_and_commit() {
    for step in [IncrementStep::WriteFile, IncrementStep::Commit] {
        let world =
            apply_steps(incrementing(step), &[Step::ExpireLease(A), Step::NotifyLeaseExpiry(A)]);
        assert_eq!((gate(&world, A), world.confirmed), (ConfirmGate::Closed, 1));
        let mut world = apply_steps(world, &[Step::ExpireLock]);
        // Drop the in-flight request.
        world.delayed = None;
        assert_outcomes(&apply_steps(world, &[Step::BreakBackupEnd(B)]), &[(A, 3), (B, 3)]);
    }
}
