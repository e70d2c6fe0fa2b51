//! The steps that complete interrupted changes.

use model::id::NodeId;
use reconciler_planner::desired::DesiredState;
use reconciler_planner::dry_run::{apply_action, dry_run};
use reconciler_planner::observed::MemberStage::{Initial, Lost, SoleSurvivor, Started, Unstarted};
use reconciler_planner::observed::ObservedState;
use reconciler_planner::plan::plan;
use reconciler_planner::step::{Action, Step};

use crate::fixture::{
    MAX_TRANSFER_BYTES, Rng, blocker_messages, describe, desired, down, drained, forgotten,
    observed, recorded, relocating, update_member, update_nodes, wiped,
};
use crate::properties::{has_quorum, random_state};

const ADD: &str = "add a member on n3: it is recorded but has not started";
const PROMOTE: &str = "promote the member on n3 to voter: it is still a learner";
const REPLACE: &str =
    "replace the member on n3 with a new member on n3: the node lost the member's data";
const NOTHING: [&str; 0] = [];

/// The steps of a dry run with reconciliation disabled.
fn steps(world: ObservedState) -> Vec<String> {
    let plans = dry_run(&DesiredState::default(), world, 20);
    plans.iter().filter_map(|plan| plan.steps.first().map(describe)).collect()
}

fn started(world: &ObservedState) -> Vec<u64> {
    plan(&DesiredState::default(), world).started.iter().map(|record| record.node.0).collect()
}

fn as_learner(mut world: ObservedState, id: u64) -> ObservedState {
    update_member(&mut world, id, |member| (member.is_voter, member.match_index) = (false, None));
    world
}

/// Each way in which the member on n3 can be unfinished, and the step that completes it.
fn unfinished() -> [(ObservedState, &'static str); 6] {
    let (absent, present) = (|| observed(4, &[1, 2]), || observed(4, &[1, 2, 3]));
    [
        (recorded(absent(), 3, Initial), ADD),
        (recorded(absent(), 3, Unstarted), ADD),
        (as_learner(recorded(present(), 3, Unstarted), 3), PROMOTE),
        (as_learner(present(), 3), PROMOTE),
        (recorded(absent(), 3, Lost), REPLACE),
        (recorded(present(), 3, Lost), REPLACE),
    ]
}

#[test]
fn unfinished_member_is_completed_once_its_node_is_ready() {
    for (world, step) in unfinished() {
        assert_eq!(steps(world.clone()), [step]);
        for (world, blocker) in [
            (down(world.clone(), &[3]), "waiting for n3, which is down"),
            (drained(world, &[3]), "waiting for n3, which is in maintenance"),
        ] {
            assert_eq!(blocker_messages(&desired(0), &world), [blocker]);
        }
    }
}

#[test]
fn limits_of_optional_steps_do_not_apply() {
    for (mut world, step) in unfinished() {
        update_member(&mut world, 2, |member| member.match_index = None);
        world.transfer_bytes = MAX_TRANSFER_BYTES + 1;
        world.failed_nodes = vec![NodeId(3)];
        world.disk_headroom = [(NodeId(3), 0)].into();
        for world in [drained(world.clone(), &[1]), world] {
            let actual = plan(&desired(5), &world);
            assert_eq!(actual.steps.iter().map(describe).collect::<Vec<_>>(), [step]);
            assert!(!actual.needs_space());
        }
    }
}

#[test]
fn voters_with_a_log_are_recorded_as_started() {
    let mut world = (1..=3).fold(observed(3, &[1, 2, 3]), |world, id| recorded(world, id, Initial));
    for id in [1, 3] {
        update_member(&mut world, id, |member| member.match_index = None);
    }
    assert_eq!(started(&world), [1, 2], "n3 has not responded");
    assert_eq!(
        started(&ObservedState { last_index: 0, ..world.clone() }),
        [0; 0],
        "the queue is unused"
    );
    assert_eq!(steps(world), NOTHING);
    assert_eq!(started(&recorded(observed(1, &[1]), 1, SoleSurvivor)), [1]);
    let leaving = relocating(recorded(observed(3, &[1, 2, 3]), 2, Unstarted), 2, 3);
    assert_eq!(started(&leaving), [2], "its removal may take long");
    assert_eq!(started(&recorded(observed(2, &[1, 2]), 2, Lost)), [0; 0]);
}

#[test]
fn stale_records_and_unrecorded_members_are_removed_first() {
    let mut world = recorded(recorded(observed(4, &[1, 4]), 3, Unstarted), 2, Started);
    world.records.retain(|record| record.node.0 != 4);
    let unrecorded = "remove the member on n4: it has no record in the metadata";
    assert_eq!(steps(world), [unrecorded, "remove the member on n2: only its record is left", ADD]);
}

#[test]
fn membership_that_may_be_incomplete_or_outdated_is_ignored() {
    let world = || recorded(recorded(observed(3, &[1, 2]), 3, Started), 2, Unstarted);
    let mut without_leader = world();
    without_leader.members.remove(0);
    let mut shrinking = recorded(world(), 1, SoleSurvivor);
    shrinking.records.retain(|record| record.stage == SoleSurvivor);
    let empty = ObservedState { members: Vec::new(), ..world() };
    for world in [without_leader, empty, shrinking, ObservedState { is_changing: true, ..world() }]
    {
        assert_eq!(blocker_messages(&desired(3), &world), ["a membership change is in progress"]);
        assert_eq!(started(&world), [0; 0]);
    }
}

#[test]
fn pending_member_of_a_wiped_node_moves_to_its_new_incarnation() {
    for stage in [Lost, Unstarted] {
        let once = wiped(recorded(observed(3, &[1]), 3, stage), 3, 33);
        let twice = wiped(recorded(once.clone(), 33, stage), 33, 34);
        assert_eq!(steps(twice.clone()), [REPLACE]);
        assert_eq!(steps(down(twice, &[34])), NOTHING);
        let stale = "remove the member on n3: only its record is left";
        assert_eq!(steps(recorded(once, 33, Unstarted)), [stale, ADD]);
    }
    // The replacement of a voter is mandatory only once it is recorded.
    let world = wiped(observed(3, &[1, 2, 3]), 3, 33);
    assert_eq!(steps(world.clone()), NOTHING);
    assert_eq!(steps(recorded(world, 33, Unstarted)), [REPLACE]);
}

#[test]
fn pending_member_is_dropped_if_no_node_can_take_it() {
    for stage in [Lost, Unstarted] {
        let world = recorded(observed(3, &[1, 2]), 3, stage);
        let mut witness = wiped(world.clone(), 3, 33);
        update_nodes(&mut witness, |node| node.hosts_queues = node.id.0 != 33);
        for world in [forgotten(world, &[3]), witness] {
            assert!(
                matches!(&steps(world)[..], [step] if step.ends_with("only its record is left"))
            );
        }
    }
    let in_group = forgotten(recorded(observed(3, &[1, 2, 3]), 3, Lost), &[3]);
    assert_eq!(steps(in_group), NOTHING);
}

#[test]
fn relocated_member_is_removed_once_its_replacement_votes() {
    let remove = |node: u64| format!("remove the member on n{node}: it has already been replaced");
    let world = || observed(4, &[1, 2, 3, 4]);
    let learner = as_learner(relocating(world(), 4, 3), 3);
    assert_eq!(steps(learner.clone()), [PROMOTE.to_owned(), remove(4)]);
    assert_eq!(steps(down(learner, &[3])), NOTHING);
    assert_eq!(steps(relocating(recorded(world(), 4, Lost), 4, 3)), [remove(4)]);
    assert_eq!(
        steps(relocating(recorded(world(), 3, Lost), 4, 3)),
        [REPLACE.to_owned(), remove(4)]
    );
    // The old member has returned and leads. The dry run continues with its successor.
    let leader = recorded(relocating(observed(4, &[1, 2, 4]), 1, 4), 3, Unstarted);
    assert_eq!(steps(leader), [remove(1), ADD.to_owned()]);
}

#[test]
fn lost_member_is_kept_without_a_majority() {
    let world = down(recorded(observed(3, &[1, 2, 3]), 3, Lost), &[2]);
    let expected =
        "cannot remove the member on n3: 1 of 2 remaining voters are running, no majority";
    assert_eq!(blocker_messages(&desired(3), &world), [expected]);
}

/// Gives the nodes of a random cluster records that need not match the Raft membership.
fn with_random_records(rng: &mut Rng, mut world: ObservedState) -> ObservedState {
    let ids: Vec<u64> = (1..=9).chain(world.nodes.iter().map(|node| node.id.0)).collect();
    for id in ids {
        match rng.below(16) {
            _ if id == world.local_id.0 => {}
            0 => world.records.retain(|record| record.node.0 != id),
            1 => world = recorded(world, id, rng.pick(&[Initial, Unstarted, Started, Lost])),
            _ => {}
        }
    }
    let (old, new) = (rng.pick(&world.records).node, rng.pick(&world.records).node);
    if old != new && rng.one_in(4) { relocating(world, old.0, new.0) } else { world }
}

/// Takes the mandatory steps in any order, as the scheduler does when some fail.
#[test]
fn mandatory_steps_are_safe_and_converge() {
    let (mut rng, disabled, mut taken) = (Rng(11), DesiredState::default(), 0);
    for _ in 0..20_000 {
        let (enabled, world) = random_state(&mut rng);
        let mut world = with_random_records(&mut rng, world);
        for count in 0.. {
            assert!(count <= 20, "did not converge: {world:#?}");
            let steps = plan(&disabled, &world).steps;
            let all = plan(&enabled, &world).steps;
            assert!(steps.iter().all(Step::is_mandatory) && all.starts_with(&steps), "{world:#?}");
            assert!(all.len() <= steps.len() + 1, "{world:#?}");
            if steps.is_empty() {
                break;
            }
            let step = rng.pick(&steps);
            if let Action::Remove { node } | Action::Replace { lost: node, .. } = &step.action {
                let is_intact = world.member(node.id).is_some()
                    && world.record(node.id).is_some()
                    && !world.is_lost(node.id);
                let is_replaced = world.records.iter().any(|record| {
                    record.replaces == Some(node.id)
                        && world.member(record.node).is_some_and(|member| member.is_voter)
                });
                assert!(!is_intact || is_replaced, "{step:?} deletes data: {world:#?}");
            }
            let had_quorum = has_quorum(&world);
            apply_action(&mut world, &step.action);
            assert!(!had_quorum || has_quorum(&world), "{step:?} loses the quorum: {world:#?}");
            taken += 1;
        }
        let has_witness = world.nodes.iter().any(|node| !node.hosts_queues);
        if plan(&disabled, &world).blockers.len() == 1 && !has_witness {
            assert!(
                world.members.iter().all(|member| world.record(member.node).is_some()),
                "{world:#?}"
            );
            for record in &world.records {
                let member = world.member(record.node);
                let is_complete =
                    member.is_some_and(|member| member.is_voter) && record.stage != Lost;
                let is_optional = member.is_some() && world.node(record.node).is_none();
                assert!(is_complete || is_optional, "{record:?} is left: {world:#?}");
            }
        }
    }
    assert!(taken > 10_000, "{taken}");
}
