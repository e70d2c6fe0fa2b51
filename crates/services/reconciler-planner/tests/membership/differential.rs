//! Compares the planner with the oracle on random clusters.

use std::collections::BTreeMap;

use model::id::NodeId;
use reconciler_planner::blocker::Blocker;
use reconciler_planner::desired::{DesiredState, TargetSize};
use reconciler_planner::observed::ObservedState;
use reconciler_planner::plan::plan;
use reconciler_planner::step::Action;

use crate::fixture::{
    LAST_INDEX, MAX_LAG, MAX_TRANSFER_BYTES, Rng, added_node, desired, observed, recompute_load,
    update_member, update_nodes,
};
use crate::oracle::{Cluster, Decision, decide};

const ITERATIONS: u64 = 20_000;
/// The blockers that RabbitMQ's design lacks.
const SAFETY_CHECKS: [&str; 7] = [
    "changing",
    "log_too_large",
    "member_lags",
    "member_without_vote",
    "no_majority",
    "not_in_cluster",
    "recent_failure",
];

/// Up to nine nodes, some down or drained. Some members are on nodes that have left.
fn random_cluster(rng: &mut Rng) -> Cluster {
    let nodes = 1 + rng.below(9);
    let mut cluster: Vec<u64> = (1..=nodes).collect();
    let mut members: Vec<u64> = cluster.iter().copied().filter(|_| rng.one_in(2)).collect();
    if members.is_empty() {
        members.push(1 + rng.below(nodes));
    }
    let leader = rng.pick(&members);
    if rng.one_in(3) {
        cluster.retain(|_| !rng.one_in(4));
    }
    if rng.one_in(50) {
        cluster.clear();
    }
    let all_up = rng.one_in(2);
    let running = cluster.iter().copied().filter(|id| *id == leader || all_up || !rng.one_in(4));
    Cluster {
        running: running.collect(),
        drained: cluster.iter().copied().filter(|_| rng.one_in(8)).collect(),
        target: rng.below(8),
        auto_remove: rng.one_in(2),
        members,
        nodes: cluster,
        leader,
    }
}

fn as_observed(world: &Cluster) -> ObservedState {
    let leader = world.leader;
    let mut members = vec![leader];
    members.extend(world.members.iter().filter(|member| **member != leader));
    let mut observed = observed(9, &members);
    observed.nodes =
        observed.nodes.iter().filter(|node| world.nodes.contains(&node.id.0)).cloned().collect();
    update_nodes(&mut observed, |node| {
        node.is_up = world.running.contains(&node.id.0);
        node.is_drained = world.drained.contains(&node.id.0);
    });
    recompute_load(&mut observed);
    observed
}

/// Sets the target in one of the four explicit sources, and values up to it in the others.
fn as_desired(world: &Cluster, rng: &mut Rng) -> DesiredState {
    let mut lower_target = || rng.below(world.target + 1);
    let mut target = TargetSize {
        configured: lower_target(),
        policy: Some(lower_target()),
        operator_policy: Some(lower_target()),
        argument: Some(lower_target()),
        declared: 0,
    };
    match rng.below(4) {
        0 => target.configured = world.target,
        1 => target.policy = Some(world.target),
        2 => target.operator_policy = Some(world.target),
        _ => target.argument = Some(world.target),
    }
    DesiredState { auto_remove: world.auto_remove, target, ..desired(0) }
}

fn matches_oracle(decision: &Decision, action: Option<&Action>) -> bool {
    match (decision, action) {
        (Decision::Nothing, None) => true,
        (Decision::Remove(removed), Some(Action::Remove { node })) => node.id == NodeId(*removed),
        (Decision::AddOneOf(candidates), Some(action)) => {
            added_node(action).is_some_and(|node| candidates.contains(&node))
        }
        _ => false,
    }
}

/// Adds conditions that RabbitMQ's design ignores.
fn inject_faults(observed: &mut ObservedState, rng: &mut Rng) {
    let local_id = observed.local_id.0;
    for id in crate::fixture::member_ids(observed).into_iter().filter(|id| *id != local_id) {
        if rng.one_in(12) {
            update_member(observed, id, |member| member.is_voter = false);
        }
        if rng.one_in(12) {
            update_member(observed, id, |member| member.match_index = None);
        }
        if rng.one_in(12) {
            update_member(observed, id, |member| {
                member.match_index = Some(LAST_INDEX - MAX_LAG - 1);
            });
        }
    }
    observed.is_changing = rng.one_in(16);
    if rng.one_in(8) {
        observed.transfer_bytes = MAX_TRANSFER_BYTES + 1;
    }
    if rng.one_in(4) {
        observed.failed_nodes =
            observed.nodes.iter().map(|node| node.id).filter(|_| !rng.one_in(4)).collect();
    }
}

/// Every difference from the oracle is either a blocker from an additional safety check, or a
/// promotion that RabbitMQ's Raft performs automatically.
#[test]
fn safety_checks_explain_all_differences() {
    let (mut rng, mut matches) = (Rng(33), [0; 3]);
    let mut differences: BTreeMap<&str, u64> = BTreeMap::new();
    for iteration in 0..ITERATIONS {
        let world = random_cluster(&mut rng);
        let expected = decide(&world);
        let mut observed = as_observed(&world);
        inject_faults(&mut observed, &mut rng);
        let desired = as_desired(&world, &mut rng);
        let actual = plan(&desired, &observed);
        let action = actual.steps.first().map(|step| &step.action);
        if matches_oracle(&expected, action) {
            matches[match expected {
                Decision::Nothing => 0,
                Decision::Remove(_) => 1,
                Decision::AddOneOf(_) => 2,
            }] += 1;
            continue;
        }
        let context =
            || format!("cluster {iteration}: {world:?}\n{observed:?}\n{expected:?}\n{actual:#?}");
        if let Some(Action::Promote { node } | Action::AddBoth { node, .. }) = action {
            let member = observed.member(node.id).expect("the member exists");
            assert!(!member.is_voter, "{}", context());
            *differences.entry("promote").or_default() += 1;
            continue;
        }
        // If a member of a forgotten node cannot be removed yet, the planner tries the next.
        if let (Decision::Remove(first), Some(Action::Remove { node })) = (&expected, action) {
            assert_ne!(node.id.0, *first);
            assert!(
                actual.blockers.iter().any(|reason| reason.kind() == "no_majority"),
                "{}",
                context()
            );
            *differences.entry("next").or_default() += 1;
            continue;
        }
        assert_eq!(action, None, "{}", context());
        let safety_check =
            actual.blockers.iter().map(Blocker::kind).find(|kind| SAFETY_CHECKS.contains(kind));
        let safety_check = safety_check
            .unwrap_or_else(|| panic!("no safety check explains the difference: {}", context()));
        *differences.entry(safety_check).or_default() += 1;
    }
    // The comparison is meaningful only if every kind of decision is common.
    assert!(matches.iter().all(|count| *count > 200), "{matches:?}");
    for rule in SAFETY_CHECKS.into_iter().chain(["promote"]) {
        assert!(differences.get(rule).is_some_and(|count| *count > 10), "{rule}: {differences:?}");
    }
}
