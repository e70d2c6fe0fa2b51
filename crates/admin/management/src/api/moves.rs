//! `/moves`: moving messages to another queue and replaying dead letters.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::num::NonZeroU64;

use admin_api::body::messages::NewMove;
use admin_api::moves::{MoveRequest, MoveStatus, check_permissions};
use admin_api::request::{Moves, NodesExt as _};
use axum::http::StatusCode;
use serde_json::json;

use super::access::Access;
use super::context::RequestContext;
use super::loss;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

const MAX_IDS: usize = 10_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list)).alias("/moves/{vhost}"),
        Route::new(Access::VhostPermission, handler!(start)),
        Route::new(Access::Management, handler!(status)),
        Route::new(Access::Management, handler!(cancel)),
    ]
}

/// Lists running and recently finished moves, newest first. Moves of nodes that are down are
/// omitted. Users without the `monitoring` tag see only their own.
#[utoipa::path(get, path = "/moves", responses((status = 200, body = Vec<MoveStatus>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_visible(vhost)?;
    }
    let mut moves = cx.node.collect(Moves).await.concat();
    moves.retain(|entry| vhost.is_none_or(|vhost| vhost == entry.vhost) && can_view(&cx, entry));
    moves.sort_by_key(|entry| Reverse(entry.started_at));
    Ok(ApiResponse::json(&moves))
}

/// Starts moving messages to another queue, or replaying dead letters, in the background.
///
/// Needs read permission on the source and write permission on `amq.default`.
#[utoipa::path(post, path = "/moves/{vhost}", request_body = NewMove,
    params(("shown" = Option<String>, Query, description = "The `token` of the message listing.")),
    responses((status = 201, body = MoveStatus), (status = 412)))]
async fn start(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    let NewMove { source, destination, replay, ids, group, reason, limit } = cx.decode()?;
    if destination.is_some() == replay {
        return Err(ApiError::bad_request("give either a destination or \"replay\": true"));
    }
    if let Some(queue) = cx.state.queue(vhost, &source) {
        loss::check_listing(&cx, queue).await?;
    }
    let request = MoveRequest {
        vhost: vhost.to_owned(),
        source,
        destination,
        ids: ids.as_deref().map(parse_ids).transpose()?,
        group,
        reason,
        limit: limit.map(NonZeroU64::get),
        user_backend: cx.user.user_backend().map(str::to_owned),
    };
    let access = cx.user.access(&cx.state, vhost).await?;
    let access = cx
        .user
        .prefetch_decisions(&access, |access| {
            check_permissions(&cx.state, access, &request.source).is_ok()
        })
        .await?;
    let started = cx.node.start_move(cx.user.clone(), access, request)?;
    tracing::info!(
        target: "audit", by = cx.actor.as_str(), id = started.id.as_str(), vhost,
        queue = started.source.as_str(), destination = started.destination.as_deref(),
        "start move"
    );
    Ok(ApiResponse::Status(StatusCode::CREATED, json!(started)))
}

pub(super) fn parse_ids(ids: &[String]) -> ApiResult<BTreeSet<u64>> {
    if !(1..=MAX_IDS).contains(&ids.len()) {
        return Err(ApiError::bad_request(format!("ids must list 1 to {MAX_IDS} messages")));
    }
    let parsed: Result<BTreeSet<u64>, _> = ids.iter().map(|id| id.parse::<u64>()).collect();
    parsed.map_err(|_| ApiError::bad_request("ids must be decimal numbers in strings"))
}

/// Returns the progress of a move. The status is 503 while its node is down, and 404 once that
/// node has restarted.
#[utoipa::path(get, path = "/moves/{vhost}/{id}", responses((status = 200, body = MoveStatus)))]
async fn status(cx: RequestContext) -> ApiResult {
    let (_, found) = find(&cx).await?;
    Ok(ApiResponse::json(&found))
}

/// Cancels a move. Messages that were already moved stay in their targets.
///
/// Only administrators may cancel the moves of other users. A finished move is left unchanged.
#[utoipa::path(delete, path = "/moves/{vhost}/{id}", responses((status = 200, body = MoveStatus)))]
async fn cancel(cx: RequestContext) -> ApiResult {
    let (id, found) = find(&cx).await?;
    if !cx.owns(&found) {
        cx.require_administrator()?;
    }
    tracing::info!(target: "audit", by = cx.actor.as_str(), id, "cancel move");
    let cancelled = cx.node.move_status(id, true).await?.ok_or_else(move_not_found)?;
    Ok(ApiResponse::json(&cancelled))
}

async fn find(cx: &RequestContext) -> ApiResult<(u64, MoveStatus)> {
    let [vhost, id] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let id: u64 = id.parse().map_err(|_| move_not_found())?;
    let found = cx.node.move_status(id, false).await?;
    let visible = found.filter(|found| found.vhost == vhost && can_view(cx, found));
    Ok((id, visible.ok_or_else(move_not_found)?))
}

fn can_view(cx: &RequestContext, entry: &MoveStatus) -> bool {
    cx.can_view_vhost(&entry.vhost) && cx.can_view_object(entry)
}

fn move_not_found() -> ApiError {
    let reason = "no such move; a move ends when its node restarts and leaves the remaining \
                  messages in the source, so it can be started again";
    ApiError::new(StatusCode::NOT_FOUND, "not_found", reason)
}
