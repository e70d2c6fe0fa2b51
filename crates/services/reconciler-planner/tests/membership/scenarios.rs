//! Planner scenarios based on RabbitMQ's test suites and bug reports for this feature.

use model::id::NodeId;
use reconciler_planner::desired::{DesiredState, TargetSize};
use reconciler_planner::dry_run::apply_action;
use reconciler_planner::observed::{MemberStage, ObservedState};
use reconciler_planner::plan::plan;
use reconciler_planner::step::Step;

use crate::fixture::{
    blocker_messages, desired, down, drained, first_step, forgotten, member, member_ids, next_step,
    node, observed, recorded, sizes, update_member, wiped, with_auto_remove,
};

fn joined(mut observed: ObservedState, id: u64) -> ObservedState {
    observed.nodes.push(node(id));
    observed
}

#[test]
fn queue_grows_as_nodes_join() {
    let one_node = observed(1, &[1]);
    assert_eq!(sizes(&desired(3), one_node.clone()).0, [1]);
    let two_nodes = joined(one_node, 2);
    assert_eq!(sizes(&desired(3), two_nodes.clone()).0, [1]);
    assert_eq!(sizes(&desired(3), joined(two_nodes, 3)).0, [1, 3]);
}

#[test]
fn drained_node_is_not_a_candidate() {
    let world = joined(joined(observed(1, &[1]), 2), 3);
    let in_maintenance = drained(world.clone(), &[2]);
    assert_eq!(sizes(&desired(3), in_maintenance).0, [1]);
    assert_eq!(sizes(&desired(3), world).0, [1, 3]);
}

#[test]
fn queue_shrinks_when_node_is_forgotten() {
    let world = observed(3, &[1, 2, 3]);
    let stopped = down(world, &[3]);
    assert_eq!(sizes(&with_auto_remove(3), stopped.clone()).0, [3], "a stopped node may return");
    assert_eq!(sizes(&with_auto_remove(3), forgotten(stopped, &[3])).0, [3, 2]);
}

#[test]
fn clearing_policy_keeps_added_members() {
    let mut world = observed(5, &[1, 2, 3]);
    let with_policy = DesiredState {
        target: TargetSize { policy: Some(5), ..TargetSize::default() },
        ..desired(0)
    };
    while let Some(step) = first_step(&with_policy, &world) {
        apply_action(&mut world, &step.action);
    }
    assert_eq!(member_ids(&world), [1, 2, 3, 4, 5]);
    assert_eq!(sizes(&desired(0), world).0, [5], "cleared");
}

#[test]
fn lower_target_never_shrinks_group() {
    for target in 0..5 {
        assert_eq!(sizes(&with_auto_remove(target), observed(5, &[1, 2, 3, 4, 5])).0, [5]);
    }
}

/// The queue argument is compared numerically with the other sources and does not override them.
#[test]
fn largest_target_source_applies() {
    for nodes in [5, 10] {
        for source in 0..4 {
            let mut target = TargetSize::default();
            match source {
                0 => target.configured = 3,
                1 => target.policy = Some(3),
                2 => target.operator_policy = Some(3),
                _ => target.argument = Some(3),
            }
            let desired = DesiredState { target, ..desired(0) };
            assert_eq!(sizes(&desired, observed(nodes, &[1])).0, [1, 3]);
        }
        let all = TargetSize {
            configured: 1,
            policy: Some(3),
            operator_policy: Some(2),
            argument: Some(0),
            declared: 0,
        };
        let desired = DesiredState { target: all, ..desired(0) };
        assert_eq!(sizes(&desired, observed(nodes, &[1])).0, [1, 3]);
    }
}

#[test]
fn zero_target_means_unset() {
    let zero = TargetSize { policy: Some(0), argument: Some(0), ..TargetSize::default() };
    let desired = DesiredState { target: zero, ..desired(0) };
    let actual = plan(&desired, &observed(5, &[1]));
    assert!(actual.steps.is_empty() && actual.blockers.is_empty() && actual.is_idle());
}

/// The blocker names the member, so that an operator can see why the queue does not grow.
#[test]
fn offline_member_blocks_growth() {
    let world = down(observed(5, &[1, 2, 3]), &[2]);
    assert_eq!(blocker_messages(&desired(5), &world), ["cannot grow: the member on n2 is down"]);
}

/// Taking an empty list at face value would make every member look forgotten.
#[test]
fn unreadable_node_list_removes_no_members() {
    let mut world = observed(3, &[1, 2, 3]);
    world.nodes.clear();
    assert_eq!(
        blocker_messages(&with_auto_remove(3), &world),
        ["this node is not in the cluster's list of nodes"]
    );
    // A list that lacks the local node is not trusted either.
    let world = forgotten(observed(3, &[1, 2, 3]), &[1]);
    let expected = "this node is not in the cluster's list of nodes";
    assert_eq!(blocker_messages(&with_auto_remove(3), &world), [expected]);
}

// The node was wiped and rejoined under the same name without being forgotten.
/// A wiped node has lost its log and its votes, so it must not resume as the same member.
#[test]
fn wiped_member_is_replaced_without_auto_remove_or_target() {
    let world = wiped(observed(3, &[1, 2, 3]), 3, 30);
    let step = "replace the member on n3 with a new member on n3: \
                the node lost the member's data";
    assert_eq!(next_step(&desired(0), &world).as_deref(), Some(step));
    let mut world = world;
    while let Some(step) = first_step(&desired(0), &world) {
        apply_action(&mut world, &step.action);
    }
    assert_eq!(member_ids(&world), [1, 2, 30]);
}

#[test]
fn queue_with_a_wiped_member_is_unfinished_until_that_is_replaced() {
    let progress = |world: &ObservedState| {
        let plan = plan(&desired(3), world);
        (plan.is_below_target(), plan.has_work())
    };
    let mut world = wiped(observed(3, &[1, 2, 3]), 3, 30);
    assert_eq!(progress(&world), (true, true));
    assert_eq!(progress(&ObservedState { is_changing: true, ..world.clone() }), (true, true));
    assert_eq!(progress(&down(world.clone(), &[30])), (true, false), "the queue is blocked");
    while let Some(step) = first_step(&desired(3), &world) {
        apply_action(&mut world, &step.action);
    }
    assert_eq!(progress(&world), (false, false));
}

#[test]
fn interrupted_replacement_is_completed() {
    let mut world = recorded(wiped(observed(3, &[1, 2, 3]), 3, 30), 30, MemberStage::Started);
    world.members.push(member(30));
    let step = "remove the member on n3: it has already been replaced";
    assert_eq!(next_step(&desired(0), &world).as_deref(), Some(step));
}

#[test]
fn replacement_waits_for_eligible_node() {
    let world = wiped(observed(4, &[1, 2, 3]), 3, 30);
    assert_eq!(
        blocker_messages(&with_auto_remove(5), &down(world.clone(), &[30])),
        ["waiting for n3, which is down"]
    );
    let in_maintenance = drained(world.clone(), &[30]);
    assert_eq!(
        blocker_messages(&with_auto_remove(5), &in_maintenance),
        ["waiting for n3, which is in maintenance"]
    );
    let mut failed = world.clone();
    failed.failed_nodes = vec![NodeId(30)];
    let expected = "adding a member on n3 failed; will retry later";
    assert_eq!(blocker_messages(&with_auto_remove(5), &failed), [expected]);
    // A witness gets no replacement, but the lost member is still removed.
    let mut witness = world.clone();
    crate::fixture::update_nodes(&mut witness, |node| node.hosts_queues &= node.id.0 != 30);
    let step =
        "remove the member on n3: the node lost the member's data and no longer hosts queues";
    assert_eq!(next_step(&desired(3), &witness).as_deref(), Some(step));
    // A node that was wiped and then forgotten is treated as forgotten.
    let removed = forgotten(world, &[30]);
    let expected = "the member on n3 is kept: its node was forgotten, and auto_remove is off";
    assert_eq!(blocker_messages(&desired(3), &removed), [expected]);
    let step = "remove the member on n3: the node was forgotten";
    assert_eq!(next_step(&with_auto_remove(3), &removed).as_deref(), Some(step));
}

/// Otherwise several members could be catching up at once.
#[test]
fn learner_blocks_growth() {
    let mut world = observed(5, &[1, 2, 3]);
    update_member(&mut world, 3, |member| {
        member.is_voter = false;
        member.match_index = Some(1);
    });
    let actual = plan(&desired(5), &world);
    assert!(actual.steps.iter().all(Step::is_mandatory), "{actual:?}");
    assert_eq!(actual.blockers[0].to_string(), "cannot grow: the member on n3 is still a learner");
    assert!(plan(&desired(3), &world).is_below_target(), "learners do not count");
}

#[test]
fn removal_requires_running_majority() {
    // Of five members, one is forgotten and two are down. After the removal, the quorum would be
    // three of four with only two running.
    let world = forgotten(down(observed(5, &[1, 2, 3, 4, 5]), &[3, 4]), &[5]);
    assert_eq!(
        blocker_messages(&with_auto_remove(3), &world),
        ["cannot remove the member on n5: 2 of 4 remaining voters are running, no majority"]
    );
}

#[test]
fn failed_node_is_avoided() {
    let mut world = observed(4, &[1, 2]);
    let first = next_step(&desired(3), &world).unwrap();
    let (tried, other) = if first.contains("n3") { (3, 4) } else { (4, 3) };
    world.failed_nodes = vec![NodeId(tried)];
    let step = format!("add a member on n{other}: the queue has 2 of 3 members");
    assert_eq!(next_step(&desired(3), &world), Some(step));
    world.failed_nodes = vec![NodeId(3), NodeId(4)];
    let expected = "adding a member on n3 failed; will retry later";
    assert_eq!(blocker_messages(&desired(3), &world), [expected]);
}

#[test]
fn lag_and_large_log_block_growth() {
    let mut world = observed(5, &[1, 2, 3]);
    update_member(&mut world, 2, |member| member.match_index = Some(900));
    let expected = "cannot grow: the member on n2 is 100 entries behind, limit 10";
    assert_eq!(blocker_messages(&desired(5), &world), [expected]);
    update_member(&mut world, 2, |member| member.match_index = None);
    let expected = "cannot grow: replication progress of the member on n2 is unknown";
    assert_eq!(blocker_messages(&desired(5), &world), [expected]);
    let mut world = observed(5, &[1, 2, 3]);
    world.transfer_bytes = (1 << 20) + 1;
    let expected = "cannot grow: 1048577 bytes would have to be copied, limit 1048576";
    assert_eq!(blocker_messages(&desired(5), &world), [expected]);
    world.is_changing = true;
    assert_eq!(blocker_messages(&desired(5), &world), ["a membership change is in progress"]);
}

#[test]
fn no_optional_step_when_disabled() {
    let off = DesiredState { enabled: false, ..with_auto_remove(5) };
    let world = wiped(forgotten(observed(5, &[1, 2, 3]), &[2]), 3, 30);
    let expected = "continuous membership reconciliation is disabled";
    assert_eq!(blocker_messages(&off, &world), [expected]);
}

#[test]
fn witness_is_not_a_candidate() {
    let mut world = observed(3, &[1, 2]);
    crate::fixture::update_nodes(&mut world, |node| node.hosts_queues = node.id.0 != 3);
    let expected = "2 of 3 members; no eligible node";
    assert_eq!(blocker_messages(&desired(3), &world), [expected]);
}

/// The majority side waits for the missing member; the minority side has no leader.
#[test]
fn partition_does_not_change_membership() {
    let world = observed(5, &[1, 2, 3]);
    assert_eq!(sizes(&with_auto_remove(5), down(world, &[3, 4])).0, [3]);
}

#[test]
fn declared_size_is_default_target() {
    let declared = TargetSize { declared: 3, policy: Some(0), ..TargetSize::default() };
    assert_eq!(
        sizes(&DesiredState { target: declared, ..desired(0) }, observed(5, &[1])).0,
        [1, 3]
    );
    assert_eq!(TargetSize { policy: Some(1), ..declared }.effective(), 1);
    assert_eq!(TargetSize { configured: 5, ..declared }.effective(), 5);
}

#[test]
fn unknown_progress_wakes_a_group_only_if_it_can_grow() {
    for (nodes, can_grow) in [(5, true), (4, false), (3, false)] {
        let mut idle = observed(nodes, &[1, 2, 3]);
        for member in &mut idle.members {
            member.match_index = None;
        }
        let actual = plan(&desired(5), &idle);
        assert_eq!((actual.awaits_progress(), actual.is_idle()), (can_grow, !can_grow));
    }
}
