//! Relocation of the members of nodes that stay down.

use model::id::NodeId;
use model::time::Millis;
use reconciler_planner::desired::DesiredState;
use reconciler_planner::dry_run::{apply_action, dry_run};
use reconciler_planner::observed::{MemberStage, ObservedState};
use reconciler_planner::plan::plan;
use reconciler_planner::step::{Action, StepReason};

use crate::fixture::{
    Rng, blocker_messages, desired, down, drained, first_step, next_step, observed, recorded,
    relocating, sizes, update_member, update_nodes, wiped, zone,
};
use crate::properties::{has_quorum, random_state};

const DELAY: u64 = 60_000;

fn replacing(desired: DesiredState) -> DesiredState {
    DesiredState { replace_after: Some(Millis(DELAY)), ..desired }
}

fn down_for(mut world: ObservedState, id: u64, millis: u64) -> ObservedState {
    update_nodes(&mut world, |node| {
        if node.id.0 == id {
            node.downtime = Some(Millis(millis));
        }
    });
    down(world, &[id])
}

/// The actions of a dry run.
fn actions(world: ObservedState) -> Vec<String> {
    let plans = dry_run(&replacing(desired(3)), world, 20);
    plans.iter().filter_map(|plan| Some(plan.steps.first()?.action.to_string())).collect()
}

#[test]
fn relocation_is_announced_and_then_planned() {
    let world = |millis| down_for(observed(4, &[1, 2, 3]), 3, millis);
    let action = "replace the member on n3 with a new member on n4";
    let announcement = format!("in 20 s, unless its node returns: {action}");
    assert_eq!(blocker_messages(&replacing(desired(3)), &world(40_500)), [announcement]);
    assert_eq!(actions(world(DELAY)), [action]);
    assert_eq!(next_step(&desired(3), &world(DELAY * 1000)), None, "the setting is opt-in");
}

#[test]
fn node_that_only_the_leader_misses_keeps_its_member() {
    let world = down(observed(4, &[1, 2, 3]), &[3]);
    let expected = "n3 is unreachable, but the other nodes do not confirm that it is down";
    assert_eq!(blocker_messages(&replacing(desired(3)), &world), [expected]);
}

#[test]
fn obstacles_to_a_relocation_are_reported() {
    let world = || down_for(observed(4, &[1, 2, 3]), 3, DELAY);
    for (world, expected) in [
        (drained(world(), &[3]), "waiting for n3, which is in maintenance"),
        (drained(world(), &[4]), "cannot replace the member on n3, which is down: no eligible"),
        (
            ObservedState { failed_nodes: vec![NodeId(4)], ..world() },
            "adding a member on n4 failed",
        ),
        (
            relocating(recorded(down(world(), &[4]), 4, MemberStage::Unstarted), 3, 4),
            "a membership change is in",
        ),
        (ObservedState { transfer_bytes: 1 << 30, ..world() }, "would have to be copied"),
        (down(world(), &[2]), "1 of 2 remaining voters are running"),
    ] {
        let messages = blocker_messages(&replacing(desired(3)), &world);
        assert!(messages.iter().any(|message| message.contains(expected)), "{messages:?}");
    }
}

#[test]
fn relocation_prefers_the_zone_that_loses_the_member() {
    let mut world = down_for(observed(6, &[1, 2, 3]), 3, DELAY);
    update_nodes(&mut world, |node| {
        node.zone = Some(zone(&(node.id.0 % 3).to_string()));
        node.load = node.id.0;
    });
    assert_eq!(actions(world.clone()), ["replace the member on n3 with a new member on n6"]);
    assert_eq!(actions(down(world, &[6])), ["replace the member on n3 with a new member on n4"]);
}

fn with_headroom(world: ObservedState, headroom: &[(u64, u64)]) -> ObservedState {
    let disk_headroom = headroom.iter().map(|(id, bytes)| (NodeId(*id), *bytes)).collect();
    ObservedState { disk_headroom, ..world }
}

#[test]
fn new_member_is_placed_only_where_its_copy_fits() {
    let node_down = down_for(observed(5, &[1, 2, 3]), 3, DELAY);
    for (world, action) in [
        (node_down, "replace the member on n3 with a new member on n"),
        (observed(5, &[1, 2]), "add a member on n"),
    ] {
        let desired = replacing(desired(3));
        assert!(plan(&desired, &world).needs_space());
        for (large, small) in [(4, 5), (5, 4)] {
            let world = with_headroom(world.clone(), &[(3, 0), (large, 1001), (small, 1000)]);
            assert_eq!(actions(world), [format!("{action}{large}")]);
        }
        // A disk alarm excludes a node even for an empty queue.
        let full =
            with_headroom(ObservedState { transfer_bytes: 0, ..world }, &[(3, 0), (4, 0), (5, 0)]);
        let messages = blocker_messages(&desired, &full);
        assert!(messages[0].contains("the copy needs 0 bytes above"), "{messages:?}");
    }
}

#[test]
fn queue_does_not_grow_to_an_even_size_for_lack_of_space() {
    let world = with_headroom(observed(3, &[1]), &[(2, 5000), (3, 500)]);
    let messages = blocker_messages(&desired(3), &world);
    assert!(messages[0].starts_with("cannot add a member on n3"), "{messages:?}");
}

#[test]
fn a_wiped_node_gets_a_copy_only_if_it_fits() {
    let world = |headroom| with_headroom(wiped(observed(3, &[1, 2, 3]), 3, 30), &[(30, headroom)]);
    let blocked = plan(&desired(3), &world(0));
    assert!(blocked.steps.is_empty() && blocked.blockers[0].kind() == "no_space", "{blocked:?}");
    let step = first_step(&desired(3), &world(u64::MAX)).unwrap();
    assert!(matches!(step.action, Action::Replace { .. }), "{step:?}");
}

#[test]
fn queue_above_its_target_keeps_its_size() {
    let world = down_for(down_for(observed(7, &[1, 2, 3, 4, 5]), 4, DELAY), 5, DELAY);
    assert_eq!(sizes(&replacing(desired(3)), world), (vec![5, 5, 5], Vec::new()));
}

#[test]
fn lost_and_unfinished_members_are_relocated_too() {
    let lost = down_for(wiped(observed(4, &[1, 2, 3]), 3, 30), 30, DELAY);
    assert_eq!(actions(lost), ["replace the member on n3 with a new member on n4"]);
    let mut learner = observed(4, &[1, 2, 3]);
    update_member(&mut learner, 3, |member| member.is_voter = false);
    let unstarted = recorded(observed(4, &[1, 2]), 3, MemberStage::Unstarted);
    for world in [learner, unstarted] {
        let expected = ["remove the member on n3", "add a member on n4"];
        assert_eq!(actions(down_for(world, 3, DELAY)), expected);
    }
}

#[test]
fn relocations_are_safe_and_converge() {
    let (mut rng, mut relocations) = (Rng(85), 0);
    for _ in 0..20_000 {
        let (desired, mut world) = random_state(&mut rng);
        let (desired, leader) = (replacing(desired), world.local_id);
        update_nodes(&mut world, |node| {
            node.is_up &= node.id == leader || !rng.one_in(5);
            // The downtime of a node that has just returned is outdated.
            node.downtime = rng.pick(&[None, Some(DELAY - 1), Some(DELAY)]).map(Millis);
        });
        let mut steps = 0;
        while let Some(step) = first_step(&desired, &world) {
            steps += 1;
            assert!(steps <= 20, "did not converge: {world:#?}");
            if let Action::Relocate { from: old, .. } | Action::Remove { node: old } = &step.action
                && step.reason == StepReason::NodeDown
            {
                let node = world.current_node(old.id).unwrap();
                let is_due = !node.is_up && node.downtime == Some(Millis(DELAY));
                assert!(is_due && !node.is_drained, "{step:?}: {world:#?}");
            }
            if let Action::Relocate { to, .. } = &step.action {
                let node = world.node(to.id).unwrap();
                let is_eligible = node.is_up && node.hosts_queues && !node.is_drained;
                assert!(is_eligible && world.member(to.id).is_none(), "{step:?}: {world:#?}");
                relocations += 1;
            }
            let had_quorum = has_quorum(&world);
            apply_action(&mut world, &step.action);
            assert!(!had_quorum || has_quorum(&world), "{step:?} loses the quorum: {world:#?}");
        }
    }
    assert!(relocations > 200, "{relocations}");
}
