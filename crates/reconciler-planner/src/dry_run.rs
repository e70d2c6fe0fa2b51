//! Previews reconciliation, assuming that every step succeeds and nothing else changes.

use std::sync::Arc;

use model::id::NodeId;

use crate::desired::DesiredState;
use crate::observed::{Member, ObservedState, ReplicaData};
use crate::plan::{Plan, plan};
use crate::step::Action;

/// Returns successive plans up to the first without a step, but at most `limit`.
pub fn dry_run(desired: &DesiredState, mut observed: ObservedState, limit: usize) -> Vec<Plan> {
    let mut plans = Vec::new();
    while plans.len() < limit {
        let next = plan(desired, &observed);
        let action = next.step.as_ref().map(|step| step.action.clone());
        plans.push(next);
        match action {
            Some(action) => apply_action(&mut observed, &action),
            None => break,
        }
    }
    plans
}

/// Updates `observed` as if `action` had succeeded.
pub fn apply_action(observed: &mut ObservedState, action: &Action) {
    match action {
        Action::Add { node } | Action::Promote { node } => add_voter(observed, node.id),
        Action::Remove { node } => remove_member(observed, node.id),
        Action::Replace { lost: from, replacement: to } | Action::Relocate { from, to } => {
            remove_member(observed, from.id);
            add_voter(observed, to.id);
        }
    }
}

/// Adds a voter, or promotes an existing member.
fn add_voter(observed: &mut ObservedState, node: NodeId) {
    let last_index = observed.last_index;
    if let Some(member) = observed.members.iter_mut().find(|member| member.node == node) {
        member.is_voter = true;
        member.match_index = Some(last_index);
        return;
    }
    observed.members.push(Member {
        node,
        name: observed.node(node).map(|node| Arc::clone(&node.name)),
        is_voter: true,
        match_index: Some(last_index),
        data: ReplicaData::Intact,
    });
    observed.members.sort_unstable_by_key(|member| member.node);
    adjust_load(observed, node, 1);
}

fn remove_member(observed: &mut ObservedState, node: NodeId) {
    observed.members.retain(|member| member.node != node);
    observed.unstarted.retain(|id| *id != node);
    adjust_load(observed, node, -1);
}

fn adjust_load(observed: &mut ObservedState, node: NodeId, delta: i64) {
    let mut nodes = observed.nodes.to_vec();
    for entry in nodes.iter_mut().filter(|entry| entry.id == node) {
        entry.load = entry.load.saturating_add_signed(delta);
    }
    observed.nodes = nodes.into();
}
