//! Admin operations on the reconciler.

use admin_api::request::{NodesExt as _, ReconciliationPlan};
use admin_api::view::reconciliation::PlanReport;
use metadata::refusal::Refusal;
use model::address::qualified_node_name;
use model::id::QueueId;

use crate::admin::{member_health, report};
use crate::node::Node;

/// Returns the membership changes that the leader of `queue` would make (a dry run).
pub(super) async fn plan(node: &Node, queue: QueueId) -> Result<PlanReport, Refusal> {
    let (plan, health) =
        tokio::join!(fetch_plan(node, queue), member_health::probe(node, Some(queue)));
    let (mut plan, names) = (plan?, report::node_names(node));
    // Only the report changes: these members recover without being replaced.
    for member in plan.members.iter_mut().filter(|member| member.state == "voter") {
        let Some(id) = names.find(&qualified_node_name(&member.node)) else { continue };
        member.running &= !health.is_down(queue, id);
        if let Some(warning) = health.warning(queue, id) {
            warning.clone_into(&mut member.state);
        }
    }
    Ok(plan)
}

async fn fetch_plan(node: &Node, queue: QueueId) -> Result<PlanReport, Refusal> {
    let no_leader = || Refusal::unavailable("the queue has no leader");
    let leader = node.members.find_leader(queue).await.ok_or_else(no_leader)?;
    node.call(leader, ReconciliationPlan { queue }).await?.ok_or_else(no_leader)
}

/// Triggers a reconciliation pass over the queues that this node leads.
pub(super) fn trigger(node: &Node) -> Result<(), Refusal> {
    if !node.reconciler.settings().enabled {
        return Err(Refusal::precondition("reconciliation is disabled"));
    }
    node.subsystems.triggers.request_pass();
    Ok(())
}
