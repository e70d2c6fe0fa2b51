//! Previews reconciliation, assuming that every step succeeds and nothing else changes.

use model::id::{KeyspaceId, NodeId};

use crate::desired::DesiredState;
use crate::observed::{Member, MemberRecord, MemberStage, ObservedState};
use crate::plan::{Plan, plan};
use crate::step::Action;

/// Returns successive plans up to the first without a step, but at most `limit`.
pub fn dry_run(desired: &DesiredState, mut observed: ObservedState, limit: usize) -> Vec<Plan> {
    let mut plans = Vec::new();
    while plans.len() < limit {
        let next = plan(desired, &observed);
        let action = next.steps.first().map(|step| step.action.clone());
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
        Action::Add { node }
        | Action::Promote { node }
        | Action::Replace { replacement: node, .. } => add_voter(observed, node.id),
        Action::AddBoth { node, second } => {
            add_voter(observed, node.id);
            add_voter(observed, second.id);
        }
        Action::Remove { node } => remove_member(observed, node.id),
        Action::Relocate { from, to } => {
            add_voter(observed, to.id);
            remove_member(observed, from.id);
        }
    }
    // A leader transfers its leadership before it is removed.
    let successor =
        observed.members.iter().find(|member| member.is_voter && observed.is_running(member));
    if let (None, Some(successor)) = (observed.member(observed.local_id), successor) {
        observed.local_id = successor.node;
    }
}

/// Puts a voter in the place of the members on `node` and its previous incarnations.
fn add_voter(observed: &mut ObservedState, node: NodeId) {
    let mut ids = observed.node(node).map_or_default(|node| node.previous_ids.clone());
    ids.push(node);
    let replaces = ids.iter().find_map(|id| observed.record(*id)?.replaces);
    observed.members.retain(|member| !ids.contains(&member.node));
    observed.records.retain(|record| !ids.contains(&record.node));
    let match_index = Some(observed.last_index);
    observed.members.push(Member { node, name: None, is_voter: true, match_index });
    observed.members.sort_unstable_by_key(|member| member.node);
    let record = MemberRecord::unstarted(KeyspaceId(0), node);
    observed.records.push(MemberRecord { stage: MemberStage::Started, replaces, ..record });
}

fn remove_member(observed: &mut ObservedState, node: NodeId) {
    observed.members.retain(|member| member.node != node);
    observed.records.retain(|record| record.node != node);
}
