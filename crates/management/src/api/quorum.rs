//! `/queues/quorum/...`: Raft status, leadership transfer and snapshots of quorum queues and
//! streams.

use admin_api::AdminApi;
use admin_api::view::raft::MemberReport;
use metadata::objects::queue::Queue;
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::router::Route;
use super::{queues, replicas};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(status)),
        Route::new(Access::Administrator, routes!(transfer_leadership)),
        Route::new(Access::Administrator, routes!(snapshot)),
        Route::new(Access::Administrator, routes!(snapshot_matching)),
    ]
}

/// Lists the Raft status of each member of a quorum queue.
#[utoipa::path(get, path = "/queues/quorum/{vhost}/{name}/status", params(list::ListParams))]
async fn status<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let (reports, health) =
        tokio::join!(cx.node.quorum_status(queue.id), cx.node.member_health(Some(queue.id)));
    let names = cx.node.node_names();
    let to_row = |report: &MemberReport| {
        let mut row = to_json(report);
        let node = names.find(&report.node);
        if let Some(warning) = node.and_then(|node| health.warning(queue.id, node)) {
            row["Warning"] = json!(warning);
        }
        row
    };
    list::respond(reports.iter().map(to_row), &cx.query)
}

/// Transfers the leadership of a quorum queue to `node`.
#[utoipa::path(put, path = "/queues/quorum/{vhost}/{name}/leader", responses((status = 204)))]
async fn transfer_leadership<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let to = replicas::resolve_node(&cx, &cx.body.string("node")?)?;
    cx.node.transfer_leadership(queue.id, to).await?;
    Ok(ApiResponse::NoContent)
}

/// Makes every member of a quorum queue take a snapshot and compact its log.
#[utoipa::path(post, path = "/queues/quorum/{vhost}/{name}/checkpoint", responses((status = 204)))]
async fn snapshot<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    match cx.node.snapshot_queues(vec![queue.id]).await.remove(&queue.id) {
        None => Ok(ApiResponse::NoContent),
        Some(reason) => Err(ApiError::unavailable(reason)),
    }
}

/// Snapshots the queues that match `vhost_pattern` and `queue_pattern`; one row per queue.
#[utoipa::path(post, path = "/queues/quorum/replicas/checkpoint")]
async fn snapshot_matching<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let queues = replicas::matching_queues(&cx)?;
    let failed = cx.node.snapshot_queues(queues.iter().map(|queue| queue.id).collect()).await;
    let row = |queue: &&Queue| {
        let result = match failed.get(&queue.id) {
            None => "ok".to_owned(),
            Some(reason) => format!("error: {reason}"),
        };
        json!({"vhost": &*queue.vhost, "name": &*queue.name, "result": result})
    };
    Ok(ApiResponse::Json(queues.iter().map(row).collect()))
}

pub(super) fn find<'a, N: AdminApi>(
    cx: &'a RequestContext<N>,
    vhost: &str,
    name: &str,
) -> ApiResult<&'a Queue> {
    let queue = queues::find(cx, vhost, name)?;
    if queue.has_raft_group() {
        return Ok(queue);
    }
    Err(ApiError::bad_request("not a quorum queue"))
}

fn to_json(report: &MemberReport) -> Value {
    match &report.member {
        Ok(member) => json!({
            "Node Name": report.node,
            "Raft State": member.state(),
            "Membership": member.role.membership(),
            "Last Log Index": member.last_index,
            "Last Log Term": member.last_term,
            "Last Written": member.last_index,
            "Last Applied": member.applied_index,
            "Commit Index": member.commit_index,
            "Snapshot Index": member.snapshot_index,
            "Term": member.term,
            "Machine Version": member.machine_version,
            "Hibernated": member.hibernated,
        }),
        Err(reason) => json!({
            "Node Name": report.node,
            "Raft State": reason,
            "Membership": "",
            "Last Log Index": "",
            "Last Log Term": "",
            "Last Written": "",
            "Last Applied": "",
            "Commit Index": "",
            "Snapshot Index": "",
            "Term": "",
            "Machine Version": "",
            "Hibernated": "",
        }),
    }
}
