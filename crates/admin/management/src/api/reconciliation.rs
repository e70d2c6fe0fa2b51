//! `/reconciliation` and `/queues/quorum/VHOST/NAME/plan`: membership reconciliation of quorum
//! queues.

use std::collections::BTreeMap;

use admin_api::body::members::ReconciliationResult;
use admin_api::request::{NodesExt as _, ReconcileNow, Reconciliation};
use admin_api::view::reconciliation::{PlanReport, ReconciliationReport};
use metadata::refusal::Refusal;

use super::access::Access;
use super::context::RequestContext;
use super::quorum;
use super::router::{Route, handler};
use crate::http::error::ApiResult;
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Monitoring, handler!(status)),
        Route::new(Access::Administrator, handler!(trigger)),
        Route::new(Access::Management, handler!(plan)),
    ]
}

/// Returns one reconciliation report per responding node.
#[utoipa::path(get, path = "/reconciliation", params(list::ListParams),
    responses((status = 200, body = Vec<ReconciliationReport>)))]
async fn status(cx: RequestContext) -> ApiResult {
    let mut reports = cx.node.collect(Reconciliation).await;
    reports.sort_by(|a, b| a.node.cmp(&b.node));
    list::respond(reports, &cx.query)
}

/// Starts a reconciliation pass on every reachable node.
#[utoipa::path(post, path = "/reconciliation/now",
    responses((status = 200, body = Vec<ReconciliationResult>)))]
async fn trigger(cx: RequestContext) -> ApiResult {
    let names = cx.node.node_names();
    let not_connected = || Err(Refusal::unavailable("the node is not connected"));
    let outcomes = cx.node.broadcast(ReconcileNow).await;
    let known = cx.state.nodes().filter(|node| !node.lost).map(|node| (node.id, not_connected()));
    let results: BTreeMap<_, _> =
        known.chain(outcomes).map(|(node, outcome)| (names.name_of(node), outcome)).collect();
    let rows = results.into_iter().map(|(node, result)| {
        ReconciliationResult::new(node, result.err().map(|refusal| refusal.text))
    });
    Ok(ApiResponse::json(&rows.collect::<Vec<_>>()))
}

/// Returns the reconciler's plan for a quorum queue.
#[utoipa::path(get, path = "/queues/quorum/{vhost}/{name}/plan",
    responses((status = 200, body = PlanReport)))]
async fn plan(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = quorum::find(&cx, vhost, name)?;
    let plan = cx.node.reconciliation_plan(queue.id).await?;
    Ok(ApiResponse::json(&plan))
}
