//! `/reconciliation` and `/queues/quorum/VHOST/NAME/plan`: membership reconciliation of quorum
//! queues.

use admin_api::AdminApi;
use admin_api::view::reconciliation::{PlanReport, ReconciliationReport};
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::quorum;
use super::router::Route;
use crate::http::error::ApiResult;
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Monitoring, routes!(status)),
        Route::new(Access::Administrator, routes!(trigger)),
        Route::new(Access::Management, routes!(plan)),
    ]
}

/// Returns one reconciliation report per responding node.
#[utoipa::path(get, path = "/reconciliation", params(list::ListParams),
    responses((status = 200, body = Vec<ReconciliationReport>)))]
async fn status<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let reports = cx.node.reconciliation_reports().await;
    let reports = reports.iter().map(|report| json!(report));
    list::respond(reports, &cx.query)
}

/// Starts a reconciliation pass on every reachable node.
#[utoipa::path(post, path = "/reconciliation/now")]
async fn trigger<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let results = cx.node.reconcile_now().await;
    let rows = results.into_iter().map(|(node, result)| match result {
        Ok(()) => json!({"node": node, "result": "ok"}),
        Err(reason) => json!({"node": node, "result": "error", "reason": reason}),
    });
    Ok(ApiResponse::Json(Value::Array(rows.collect())))
}

/// Returns the reconciler's plan for a quorum queue.
#[utoipa::path(get, path = "/queues/quorum/{vhost}/{name}/plan",
    responses((status = 200, body = PlanReport)))]
async fn plan<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = quorum::find(&cx, vhost, name)?;
    let plan = cx.node.reconciliation_plan(queue.id).await?;
    Ok(ApiResponse::Json(json!(plan)))
}
