//! Expected group sizes, checked against the oracle and the planner.

use reconciler_planner::desired::DesiredState;
use reconciler_planner::observed::ObservedState;

use crate::fixture::{desired, down, drained, forgotten, observed, sizes, with_auto_remove};
use crate::oracle::{self, Cluster};

/// Asserts the successive group sizes and the final blockers.
fn check(
    desired: &DesiredState,
    observed: ObservedState,
    expected: &[u64],
    expected_reasons: &[&str],
) {
    let select = |predicate: fn(&reconciler_planner::observed::Node) -> bool| {
        observed.nodes.iter().filter(|node| predicate(node)).map(|node| node.id.0).collect()
    };
    let world = Cluster {
        members: crate::fixture::member_ids(&observed),
        nodes: select(|_| true),
        running: select(|node| node.is_up),
        drained: select(|node| node.is_drained),
        target: desired.target.effective(),
        auto_remove: desired.auto_remove,
        leader: observed.local_id.0,
    };
    assert_eq!(oracle::sizes(world), expected, "the oracle");
    let (actual, reasons) = sizes(desired, observed);
    // Unlike the original rules, a group that grows from one to three never has two voters.
    let passes_two = expected.starts_with(&[1, 2, 3]);
    let expected: Vec<u64> =
        expected.iter().copied().filter(|it| !(passes_two && *it == 2)).collect();
    assert_eq!(actual, expected, "the plan");
    assert_eq!(reasons, expected_reasons);
}

#[test]
fn one_node_size_1_target_3_stays() {
    let reason = "1 of 3 members; no eligible node";
    check(&desired(3), observed(1, &[1]), &[1], &[reason]);
}

#[test]
fn two_nodes_size_1_target_3_stays() {
    let reason = "1 of 3 members; adding the only eligible node would make the size even";
    check(&desired(3), observed(2, &[1]), &[1], &[reason]);
}

#[test]
fn three_nodes_size_1_target_3_grows_twice() {
    check(&desired(3), observed(3, &[1]), &[1, 2, 3], &[]);
}

#[test]
fn three_nodes_size_2_target_3_grows() {
    check(&desired(3), observed(3, &[1, 2]), &[2, 3], &[]);
}

#[test]
fn three_nodes_one_drained_size_1_target_3_stays_until_it_is_back() {
    let reason = "1 of 3 members; adding the only eligible node would make the size even";
    check(&desired(3), drained(observed(3, &[1]), &[2]), &[1], &[reason]);
    check(&desired(3), observed(3, &[1]), &[1, 2, 3], &[]);
}

#[test]
fn four_nodes_size_3_target_4_stays() {
    let reason = "3 of 4 members; adding the only eligible node would make the size even";
    check(&desired(4), observed(4, &[1, 2, 3]), &[3], &[reason]);
}

#[test]
fn five_nodes_size_3_target_4_becomes_4() {
    check(&desired(4), observed(5, &[1, 2, 3]), &[3, 4], &[]);
}

#[test]
fn five_nodes_size_3_target_5_grows_twice() {
    check(&desired(5), observed(5, &[1, 2, 3]), &[3, 4, 5], &[]);
}

#[test]
fn three_nodes_size_1_target_5_becomes_3() {
    let reason = "3 of 5 members; no eligible node";
    check(&desired(5), observed(3, &[1]), &[1, 2, 3], &[reason]);
}

#[test]
fn five_nodes_size_5_target_3_stays() {
    check(&desired(3), observed(5, &[1, 2, 3, 4, 5]), &[5], &[]);
}

#[test]
fn down_member_blocks_growth_until_up_or_forgotten() {
    let reason = "cannot grow: the member on n3 is down";
    let world = observed(5, &[1, 2, 3]);
    check(&desired(5), down(world.clone(), &[3]), &[3], &[reason]);
    check(&desired(5), world.clone(), &[3, 4, 5], &[]);
    // The forgotten member is removed, which leaves too few nodes to reach five.
    let reason = "3 of 5 members; adding the only eligible node would make the size even";
    check(&with_auto_remove(5), forgotten(world, &[3]), &[3, 2, 3], &[reason]);
}

#[test]
fn auto_remove_removes_forgotten_node() {
    let reason = "2 of 3 members; no eligible node";
    let world = forgotten(observed(3, &[1, 2, 3]), &[3]);
    check(&with_auto_remove(3), world, &[3, 2], &[reason]);
    let world = forgotten(observed(4, &[1, 2, 3]), &[3]);
    check(&with_auto_remove(3), world, &[3, 2, 3], &[]);
}

#[test]
fn forgotten_node_blocks_growth_without_auto_remove() {
    let reason = "the member on n3 is kept: its node was forgotten, and auto_remove is off";
    let world = forgotten(observed(5, &[1, 2, 3]), &[3]);
    check(&desired(3), world.clone(), &[3], &[reason]);
    check(&desired(5), world, &[3], &[reason]);
}

#[test]
fn members_of_forgotten_nodes_are_removed_one_at_a_time() {
    let world = forgotten(observed(5, &[1, 2, 3, 4, 5]), &[4, 5]);
    check(&with_auto_remove(3), world, &[5, 4, 3], &[]);
}

#[test]
fn drained_leader_defers_to_next_leader() {
    let world = drained(observed(5, &[1, 2, 3]), &[1]);
    let reason = "leader node n1 is in maintenance";
    check(&desired(5), world.clone(), &[3], &[reason]);
    let world = ObservedState { local_id: model::id::NodeId(2), ..world };
    check(&desired(5), world, &[3, 4, 5], &[]);
}
