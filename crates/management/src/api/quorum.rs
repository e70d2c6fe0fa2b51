//! `/queues/quorum/...`: Raft status, leadership transfer and snapshots of quorum queues.

use admin_api::node::Node;
use admin_api::view::raft::MemberReport;
use metadata::objects::queue::{Queue, QueueKind};
use serde_json::{Value, json};

use super::context::RequestContext;
use super::{queues, replicas};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// `GET /queues/quorum/VHOST/NAME/status`.
pub(super) async fn status<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    let queue = find(cx, vhost, name)?;
    let reports = cx.node.quorum_status(queue.id).await;
    list::respond(reports.iter().map(to_json), &cx.query)
}

/// `PUT /queues/quorum/VHOST/NAME/leader` with `{"node": NODE}`.
pub(super) async fn transfer_leadership<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    let queue = find(cx, vhost, name)?;
    let node = cx.body.string("node")?;
    let to = cx.node.node_names().find(&node).ok_or_else(ApiError::not_found)?;
    cx.node.transfer_leadership(queue.id, to).await?;
    Ok(ApiResponse::NoContent)
}

/// `POST /queues/quorum/VHOST/NAME/checkpoint`: makes every member take a snapshot and compact its
/// log.
pub(super) async fn snapshot<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    let queue = find(cx, vhost, name)?;
    match cx.node.snapshot_queues(vec![queue.id]).await.remove(&queue.id) {
        None => Ok(ApiResponse::NoContent),
        Some(reason) => Err(ApiError::unavailable(reason)),
    }
}

/// `POST /queues/quorum/replicas/checkpoint`, optionally with `vhost_pattern` and `queue_pattern`:
/// snapshots all matching queues and returns one row per queue.
pub(super) async fn snapshot_matching<N: Node>(
    cx: &RequestContext<'_, N>,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    let queues = replicas::matching_queues(cx)?;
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

pub(super) fn find<'a, N: Node>(
    cx: &'a RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<&'a Queue> {
    let queue = queues::find(cx, vhost, name)?;
    if queue.kind == QueueKind::Quorum {
        return Ok(queue);
    }
    Err(ApiError::bad_request("not a quorum queue"))
}

fn to_json(report: &MemberReport) -> Value {
    match &report.member {
        Ok(member) => json!({
            "Node Name": report.node,
            "Raft State": member.role.state(),
            "Membership": member.role.membership(),
            "Last Log Index": member.last_index,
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
