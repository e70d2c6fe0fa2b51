//! Admin operations on the reconcilers of all nodes.

use std::collections::BTreeMap;

use admin_api::admin_request::{self, AdminRequest, AdminResult};
use admin_api::view::reconciliation::{PlanReport, ReconciliationReport};
use model::address::qualified_node_name;
use model::id::QueueId;

use crate::admin::rpc::{QUERY_TIMEOUT, broadcast, send};
use crate::admin::{member_health, report};
use crate::node::Node;

/// Returns the reconciler report of every node that responds, sorted by node name.
pub(super) async fn reports(node: &Node) -> Vec<ReconciliationReport> {
    let mut reports = vec![node.reconciler.report()];
    for (from, response) in broadcast(node, &AdminRequest::Reconciliation).await {
        match response.map(|bytes| admin_request::decode(&bytes)) {
            Some(Ok(report)) => reports.push(report),
            Some(Err(error)) => {
                tracing::warn!(
                    node = %node.router.state().node_name(from), %error,
                    "failed to decode reconciliation report"
                );
            }
            None => {}
        }
    }
    reports.sort_by(|a: &ReconciliationReport, b| a.node.cmp(&b.node));
    reports
}

/// Triggers a reconciliation pass on all nodes and returns the result for each node name.
pub(super) async fn trigger_all(node: &Node) -> Vec<(String, AdminResult)> {
    let names = report::node_names(node);
    let local_id = node.cluster.local.node;
    let mut results: BTreeMap<String, AdminResult> = BTreeMap::new();
    // Trigger the local pass first, so that an unresponsive peer does not delay it.
    let local_result = trigger_local(node);
    for peer in node.router.state().nodes().filter(|peer| !peer.lost && peer.id != local_id) {
        results
            .insert(qualified_node_name(&peer.name), Err("the node is not connected".to_owned()));
    }
    for (from, response) in broadcast(node, &AdminRequest::ReconcileNow).await {
        let result = match response.map(|bytes| admin_request::decode::<AdminResult>(&bytes)) {
            Some(Ok(result)) => result,
            Some(Err(error)) => Err(error.to_string()),
            None => Err("the node did not respond".to_owned()),
        };
        results.insert(names.name_of(from).to_owned(), result);
    }
    results.insert(names.name_of(local_id).to_owned(), local_result);
    results.into_iter().collect()
}

/// Triggers a reconciliation pass over the queues that this node leads.
pub(super) fn trigger_local(node: &Node) -> AdminResult {
    if !node.reconciler.settings().enabled {
        return Err("reconciliation is disabled".to_owned());
    }
    node.subsystems.triggers.request_pass();
    Ok(())
}

/// Returns the membership changes that the leader of `queue` would make (a dry run).
pub(super) async fn plan(node: &Node, queue: QueueId) -> Result<PlanReport, String> {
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

async fn fetch_plan(node: &Node, queue: QueueId) -> Result<PlanReport, String> {
    const NO_LEADER: &str = "the queue has no leader";
    let leader = node.members.find_leader(queue).await.ok_or(NO_LEADER)?;
    if leader == node.cluster.local.node {
        return node.reconciler.plan_report(queue).await.ok_or_else(|| NO_LEADER.to_owned());
    }
    let request = AdminRequest::ReconciliationPlan(queue);
    let response = send(node, leader, request, QUERY_TIMEOUT).await;
    let response = response.ok_or("the leader's node did not respond")?;
    let plan: Option<PlanReport> =
        admin_request::decode(&response).map_err(|error| error.to_string())?;
    plan.ok_or_else(|| "the leader has changed".to_owned())
}
