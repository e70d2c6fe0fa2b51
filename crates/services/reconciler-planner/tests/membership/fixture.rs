//! Builders and helpers for planner tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::id::{KeyspaceId, NodeId, QueueId};
use reconciler_planner::desired::{DesiredState, TargetSize};
use reconciler_planner::observed::{Member, MemberRecord, MemberStage, Node, ObservedState};
use reconciler_planner::plan::{Plan, plan};
use reconciler_planner::step::{Action, Step};

/// The index of the leader's last entry.
pub(crate) const LAST_INDEX: u64 = 1000;

pub(crate) const MAX_LAG: u64 = 10;
pub(crate) const MAX_TRANSFER_BYTES: u64 = 1 << 20;

/// A queue led by the first of its members, in a cluster of `nodes` nodes that are all up.
pub(crate) fn observed(nodes: u64, members: &[u64]) -> ObservedState {
    let mut sorted: Vec<u64> = members.to_vec();
    sorted.sort_unstable();
    let mut observed = ObservedState {
        queue: QueueId(1),
        local_id: NodeId(members[0]),
        nodes: (1..=nodes).map(node).collect(),
        records: sorted.iter().map(|id| record(*id, MemberStage::Started)).collect(),
        members: sorted.into_iter().map(member).collect(),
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
        previous_ids: Vec::new(),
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
    }
}

pub(crate) fn record(id: u64, stage: MemberStage) -> MemberRecord {
    MemberRecord { stage, ..MemberRecord::unstarted(KeyspaceId(1), NodeId(id)) }
}

/// Adds or replaces the record of the member on `id`.
pub(crate) fn recorded(mut observed: ObservedState, id: u64, stage: MemberStage) -> ObservedState {
    observed.records.retain(|record| record.node.0 != id);
    observed.records.push(record(id, stage));
    observed
}

/// Records that the member on `new` takes the place of the one on `old`.
pub(crate) fn relocating(mut observed: ObservedState, old: u64, new: u64) -> ObservedState {
    let record = observed.records.iter_mut().find(|record| record.node.0 == new);
    record.expect("the member is recorded").replaces = Some(NodeId(old));
    observed
}

/// Sets each node's load as if this were the only queue.
pub(crate) fn recompute_load(observed: &mut ObservedState) {
    let members: Vec<NodeId> = observed.members.iter().map(|member| member.node).collect();
    update_nodes(observed, |node| node.load = u64::from(members.contains(&node.id)));
}

pub(crate) fn update_nodes(observed: &mut ObservedState, update: impl FnMut(&mut Node)) {
    observed.nodes.iter_mut().for_each(update);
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
    observed.nodes.retain(|node| !member_ids.contains(&node.id.0));
    observed
}

/// Models a node that was wiped and rejoined with a new ID.
pub(crate) fn wiped(mut observed: ObservedState, old: u64, new: u64) -> ObservedState {
    for node in observed.nodes.iter_mut().filter(|node| node.id.0 == old) {
        node.previous_ids.push(node.id);
        node.id = NodeId(new);
        node.load = 0;
    }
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
        max_lag: MAX_LAG,
        max_transfer_bytes: MAX_TRANSFER_BYTES,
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
    assert!(last.steps.is_empty(), "did not converge: {plans:#?}");
    (sizes, last.blockers.iter().map(ToString::to_string).collect())
}

pub(crate) fn first_step(desired: &DesiredState, observed: &ObservedState) -> Option<Step> {
    plan(desired, observed).steps.into_iter().next()
}

pub(crate) fn describe(step: &Step) -> String {
    format!("{}: {}", step.action, step.reason)
}

/// The next step, formatted.
pub(crate) fn next_step(desired: &DesiredState, observed: &ObservedState) -> Option<String> {
    first_step(desired, observed).as_ref().map(describe)
}

/// Asserts that no step is planned and returns the formatted blockers.
pub(crate) fn blocker_messages(desired: &DesiredState, observed: &ObservedState) -> Vec<String> {
    let plan: Plan = plan(desired, observed);
    assert_eq!(plan.steps, []);
    plan.blockers.iter().map(ToString::to_string).collect()
}

pub(crate) fn member_ids(observed: &ObservedState) -> Vec<u64> {
    observed.members.iter().map(|member| member.node.0).collect()
}

/// The node that a step adds a member on.
pub(crate) fn added_node(action: &Action) -> Option<u64> {
    match action {
        Action::Add { node } | Action::AddBoth { node, .. } => Some(node.id.0),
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
