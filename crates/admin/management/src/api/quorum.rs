//! `/queues/quorum/...`: Raft status, leadership transfer and snapshots of quorum queues and
//! streams.

use admin_api::body::TargetNode;
use admin_api::body::members::{QueueResult, QueueSelection, QuorumMember};
use admin_api::request::TransferLeadership;
use admin_api::view::raft::MemberReport;
use metadata::objects::queue::Queue;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use super::{queues, replicas};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(status)),
        Route::new(Access::Administrator, handler!(transfer_leadership)),
        Route::new(Access::Administrator, handler!(snapshot)),
        Route::new(Access::Administrator, handler!(snapshot_matching)),
    ]
}

/// Lists the Raft status of each member of a quorum queue.
#[utoipa::path(get, path = "/queues/quorum/{vhost}/{name}/status", params(list::ListParams),
    responses((status = 200, body = Vec<QuorumMember>)))]
async fn status(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let (reports, health) =
        tokio::join!(cx.node.quorum_status(queue.id), cx.node.member_health(Some(queue.id)));
    let names = cx.node.node_names();
    let to_row = |report: &MemberReport| {
        let warning = names.find(&report.node).and_then(|node| health.warning(queue.id, node));
        QuorumMember::new(report, warning)
    };
    list::respond(reports.iter().map(to_row), &cx.query)
}

/// Transfers the leadership of a replicated queue to `node`, which becomes its home.
#[utoipa::path(put, path = "/queues/quorum/{vhost}/{name}/leader", request_body = TargetNode,
    responses((status = 204)))]
async fn transfer_leadership(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let to = replicas::resolve_node(&cx, &cx.decode::<TargetNode>()?.node)?;
    cx.node.call_queue_server(queue.id, TransferLeadership { queue: queue.id, to }).await?;
    super::cluster::set_homes(&cx, vec![(queue.id, to)]).await?;
    Ok(ApiResponse::NoContent)
}

/// Makes every member of a quorum queue take a snapshot and compact its log.
#[utoipa::path(post, path = "/queues/quorum/{vhost}/{name}/checkpoint", responses((status = 204)))]
async fn snapshot(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    match cx.node.snapshot_queues(vec![queue.id]).await.remove(&queue.id) {
        None => Ok(ApiResponse::NoContent),
        Some(reason) => Err(ApiError::unavailable(reason)),
    }
}

/// Snapshots the queues that match `vhost_pattern` and `queue_pattern`; one row per queue.
#[utoipa::path(post, path = "/queues/quorum/replicas/checkpoint", request_body = QueueSelection,
    responses((status = 200, body = Vec<QueueResult>)))]
async fn snapshot_matching(cx: RequestContext) -> ApiResult {
    let queues = replicas::matching_queues(&cx, &cx.decode()?)?;
    let failed = cx.node.snapshot_queues(queues.iter().map(|queue| queue.id).collect()).await;
    let row = |queue: &Queue| QueueResult::new(queue, failed.get(&queue.id).map(String::as_str));
    Ok(ApiResponse::json(&queues.into_iter().map(row).collect::<Vec<_>>()))
}

pub(super) fn find<'a>(cx: &'a RequestContext, vhost: &str, name: &str) -> ApiResult<&'a Queue> {
    let queue = queues::find(cx, vhost, name)?;
    if queue.has_raft_group() {
        return Ok(queue);
    }
    let detail = format!(
        "Queue '{name}' in virtual host '{vhost}' is a classic queue with one copy, which has no members"
    );
    Err(ApiError::bad_request("not a quorum queue").with_detail(detail))
}
