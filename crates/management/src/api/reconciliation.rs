//! `/reconciliation` and `/queues/quorum/VHOST/NAME/plan`: membership reconciliation of quorum
//! queues.

use admin_api::node::Node;
use serde_json::{Value, json};

use super::context::RequestContext;
use super::quorum;
use crate::http::error::ApiResult;
use crate::http::list;
use crate::http::response::ApiResponse;

/// `GET /reconciliation`: returns one report per responding node.
pub(super) async fn status<N: Node>(cx: &RequestContext<'_, N>) -> ApiResult<ApiResponse> {
    cx.require_monitor()?;
    let reports = cx.node.reconciliation_reports().await;
    let reports = reports.iter().map(|report| json!(report));
    list::respond(reports, &cx.query)
}

/// `POST /reconciliation/now`: starts a pass on every reachable node.
pub(super) async fn trigger<N: Node>(cx: &RequestContext<'_, N>) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    let results = cx.node.reconcile_now().await;
    let rows = results.into_iter().map(|(node, result)| match result {
        Ok(()) => json!({"node": node, "result": "ok"}),
        Err(reason) => json!({"node": node, "result": "error", "reason": reason}),
    });
    Ok(ApiResponse::Json(Value::Array(rows.collect())))
}

/// `GET /queues/quorum/VHOST/NAME/plan`.
pub(super) async fn plan<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    let queue = quorum::find(cx, vhost, name)?;
    let plan = cx.node.reconciliation_plan(queue.id).await?;
    Ok(ApiResponse::Json(json!(plan)))
}
