//! Builders and helpers for planner tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::id::{NodeId, QueueId};
use reconciler_planner::desired::{DesiredState, SafetyLimits, TargetSize};
use reconciler_planner::observed::{Leadership, Member, Node, ObservedState, ReplicaData};
use reconciler_planner::plan::{Plan, plan};
use reconciler_planner::step::Action;

/// The index of the leader's last entry.
pub(crate) const LAST_INDEX: u64 = 1000;

pub(crate) const LIMITS: SafetyLimits = SafetyLimits { max_lag: 10, max_transfer_bytes: 1 << 20 };

/// A queue led by the first of its members, in a cluster of `nodes` nodes that are all up.
pub(crate) fn observed(nodes: u64, members: &[u64]) -> ObservedState {
    let mut sorted: Vec<u64> = members.to_vec();
    sorted.sort_unstable();
    let mut observed = ObservedState {
        queue: QueueId(1),
        local_id: NodeId(members[0]),
        leadership: Leadership::Local,
        nodes: (1..=nodes).map(node).collect(),
        members: sorted.into_iter().map(member).collect(),
        unstarted: Vec::new(),
        outgoing: Vec::new(),
        is_changing: false,
        last_index: LAST_INDEX,
        transfer_bytes: 1000,
        disk_headroom: BTreeMap::new(),
        failed_nodes: Vec::new(),
    };
    recompute_load(&mut observed);
    observed
}

pub(crate) fn node(id: u64) -> Node {
    Node {
        id: NodeId(id),
        name: format!("n{id}").into(),
        is_up: true,
        downtime: None,
        is_drained: false,
        hosts_queues: true,
        zone: None,
        load: 0,
    }
}

pub(crate) fn member(id: u64) -> Member {
    Member {
        node: NodeId(id),
        name: Some(format!("n{id}").into()),
        is_voter: true,
        match_index: Some(LAST_INDEX),
        data: ReplicaData::Intact,
    }
}

/// Sets each node's load as if this were the only queue.
pub(crate) fn recompute_load(observed: &mut ObservedState) {
    let members: Vec<NodeId> = observed.members.iter().map(|member| member.node).collect();
    update_nodes(observed, |node| node.load = u64::from(members.contains(&node.id)));
}

pub(crate) fn update_nodes(observed: &mut ObservedState, mut update: impl FnMut(&mut Node)) {
    let mut nodes = observed.nodes.to_vec();
    nodes.iter_mut().for_each(&mut update);
    observed.nodes = nodes.into();
}

pub(crate) fn down(mut observed: ObservedState, member_ids: &[u64]) -> ObservedState {
    update_nodes(&mut observed, |node| node.is_up &= !member_ids.contains(&node.id.0));
    observed
}

pub(crate) fn drained(mut observed: ObservedState, member_ids: &[u64]) -> ObservedState {
    update_nodes(&mut observed, |node| node.is_drained |= member_ids.contains(&node.id.0));
    observed
}

/// Removes the given nodes from the cluster.
pub(crate) fn forgotten(mut observed: ObservedState, member_ids: &[u64]) -> ObservedState {
    observed.nodes =
        observed.nodes.iter().filter(|node| !member_ids.contains(&node.id.0)).cloned().collect();
    observed
}

/// Models a node that was wiped and rejoined with a new ID.
pub(crate) fn wiped(mut observed: ObservedState, old: u64, new: u64) -> ObservedState {
    let mut nodes = observed.nodes.to_vec();
    for node in nodes.iter_mut().filter(|node| node.id.0 == old) {
        node.id = NodeId(new);
        node.load = 0;
    }
    observed.nodes = nodes.into();
    update_member(&mut observed, old, |member| {
        member.data = ReplicaData::Lost { replacement: NodeId(new) }
    });
    observed
}

pub(crate) fn update_member(
    observed: &mut ObservedState,
    id: u64,
    change: impl FnOnce(&mut Member),
) {
    let member = observed.members.iter_mut().find(|member| member.node.0 == id);
    change(member.expect("the member exists"));
}

pub(crate) fn desired(target: u64) -> DesiredState {
    let target = TargetSize { configured: target, ..TargetSize::default() };
    DesiredState {
        enabled: true,
        auto_remove: false,
        replace_after: None,
        target,
        limits: Some(LIMITS),
    }
}

pub(crate) fn with_auto_remove(target: u64) -> DesiredState {
    DesiredState { auto_remove: true, ..desired(target) }
}

/// Returns the successive group sizes of a dry run, and the final blockers.
pub(crate) fn sizes(desired: &DesiredState, observed: ObservedState) -> (Vec<u64>, Vec<String>) {
    let plans = reconciler_planner::dry_run::dry_run(desired, observed, 20);
    let sizes = plans.iter().map(|plan| plan.size).collect();
    let last = plans.last().expect("a dry run has at least one plan");
    assert!(last.step.is_none(), "did not converge: {plans:#?}");
    (sizes, last.blockers.iter().map(ToString::to_string).collect())
}

/// The next step, formatted.
pub(crate) fn next_step(desired: &DesiredState, observed: &ObservedState) -> Option<String> {
    plan(desired, observed).step.map(|step| step.to_string())
}

/// Asserts that no step is planned and returns the formatted blockers.
pub(crate) fn blocker_messages(desired: &DesiredState, observed: &ObservedState) -> Vec<String> {
    let plan: Plan = plan(desired, observed);
    assert_eq!(plan.step, None);
    plan.blockers.iter().map(ToString::to_string).collect()
}

pub(crate) fn member_ids(observed: &ObservedState) -> Vec<u64> {
    observed.members.iter().map(|member| member.node.0).collect()
}

/// The node that a step adds a member on.
pub(crate) fn added_node(action: &Action) -> Option<u64> {
    match action {
        Action::Add { node } => Some(node.id.0),
        Action::Promote { .. }
        | Action::Remove { .. }
        | Action::Replace { .. }
        | Action::Relocate { .. } => None,
    }
}

pub(crate) fn zone(name: &str) -> Arc<str> {
    name.into()
}

/// A seeded `SplitMix64` generator.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        let index = usize::try_from(self.below(choices.len() as u64)).expect("index fits in usize");
        choices[index].clone()
    }

    /// Returns true with probability `1 / cases`.
    pub(crate) fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }
}
