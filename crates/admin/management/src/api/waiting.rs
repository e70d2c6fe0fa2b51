//! Ends the wait of retries and delayed messages, and pauses single message groups.

use admin_api::WARNING;
use axum::response::{IntoResponse as _, Response};
use message::group::group_id;
use metadata::access::Right;
use metadata::command::Command;
use model::id::Seq;
use model::job::MAX_ENDED_DELAYS;
use model::version::V2;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::delayed::find_delay_queue;
use super::groups::{find_usable, no_groups};
use super::moves::parse_ids;
use super::router::{Route, handler};
use super::{loss, queues};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    let route = |handler| Route::new(Access::VhostPermission, handler);
    vec![
        route(handler!(retry_now)),
        route(handler!(deliver_now)),
        route(handler!(list_paused)),
        route(handler!(pause_group)).changes_policies(),
        route(handler!(resume_group)).changes_policies(),
    ]
}

/// Selects waiting messages. Needs exactly one of the fields.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"all": true})))]
struct WaitingSelection {
    /// Up to 10,000 message IDs, as listings show them.
    ids: Option<Vec<String>>,
    /// The key of a message group. Only for a queue.
    group: Option<String>,
    all: Option<bool>,
}

impl WaitingSelection {
    /// The group and the IDs, which are empty for all.
    fn decode(cx: &RequestContext) -> ApiResult<(Option<String>, Vec<Seq>)> {
        cx.state.require_version(V2, "early retries and deliveries")?;
        let Self { ids, group, all } = cx.decode()?;
        match (ids, group, all.unwrap_or(false)) {
            (Some(ids), None, false) => Ok((None, parse_ids(&ids)?.into_iter().map(Seq).collect())),
            (None, group, all) if group.is_some() != all => Ok((group, Vec::new())),
            _ => Err(ApiError::bad_request("give exactly one of ids, group and all")),
        }
    }
}

/// The result of ending the wait of messages.
#[derive(Debug, Serialize, ToSchema)]
struct EndedWaits {
    /// The number of selected messages that were waiting. Any others are left alone.
    count: usize,
}

/// Makes messages that wait for a retry ready at once.
///
/// They keep their delivery counts, and parked ones stay parked. Requires read permission on the queue.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/retry-now",
    request_body = WaitingSelection, responses((status = 200, body = EndedWaits)))]
async fn retry_now(cx: RequestContext) -> ApiResult {
    let queue = find_usable(&cx, "retrying messages").await?;
    let (group, seqs) = WaitingSelection::decode(&cx)?;
    if group.is_some() && cx.state.effective_queue(&queue).scheduling.groups.is_none() {
        return Err(no_groups(&queue));
    }
    loss::check_listing(&cx, &queue).await?;
    let group = group.map(|key| group_id(key.as_bytes()));
    let count = cx.node.end_delays(&cx.user, &queue, group, seqs).await?.len();
    let ([vhost, queue], by) = (cx.params(), cx.actor.as_str());
    tracing::info!(target: "audit", by, vhost, queue, count, "retried waiting messages");
    Ok(ApiResponse::json(&EndedWaits { count }))
}

/// Routes pending messages of a delayed exchange at once.
///
/// Requires configure permission on the exchange. After a 503, some may have been routed.
#[utoipa::path(post, path = "/exchanges/{vhost}/{exchange}/deliver-now",
    request_body = WaitingSelection, responses((status = 200, body = EndedWaits)))]
async fn deliver_now(cx: RequestContext) -> ApiResult {
    let queue = find_delay_queue(&cx, Right::Configure).await?;
    let (None, seqs) = WaitingSelection::decode(&cx)? else {
        return Err(ApiError::bad_request("a delayed exchange has no groups; give ids or all"));
    };
    loss::check_listing(&cx, queue).await?;
    let mut count = 0;
    loop {
        let ended = cx.node.end_delays(&cx.user, queue, None, seqs.clone()).await?.len();
        count += ended;
        if ended < MAX_ENDED_DELAYS || !seqs.is_empty() {
            break;
        }
    }
    let ([vhost, exchange], by) = (cx.params(), cx.actor.as_str());
    tracing::info!(target: "audit", by, vhost, exchange, count, "delivered delayed messages early");
    Ok(ApiResponse::json(&EndedWaits { count }))
}

/// Names a message group.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"group": "ada"})))]
struct GroupName {
    /// The key. It need not have any messages.
    group: String,
}

/// Lists the keys of the paused message groups, which need not have any messages.
///
/// Requires read permission on the queue.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/groups/paused",
    responses((status = 200, body = Vec<String>)))]
async fn list_paused(cx: RequestContext) -> ApiResult {
    Ok(ApiResponse::json(&find_usable(&cx, "listing message groups").await?.paused_groups))
}

/// Stops the deliveries of one message group until it is resumed.
///
/// Requires configure permission. Fails with 400 for a queue without groups.
#[utoipa::path(put, path = "/queues/{vhost}/{name}/groups/pause", request_body = GroupName,
    responses((status = 204)))]
async fn pause_group(cx: RequestContext) -> ApiResult<Response> {
    set_paused(&cx, true).await
}

/// Resumes the deliveries of a paused message group.
///
/// Requires configure permission.
#[utoipa::path(put, path = "/queues/{vhost}/{name}/groups/resume", request_body = GroupName,
    responses((status = 204)))]
async fn resume_group(cx: RequestContext) -> ApiResult<Response> {
    set_paused(&cx, false).await
}

async fn set_paused(cx: &RequestContext, paused: bool) -> ApiResult<Response> {
    let (queue, GroupName { group }) = (queues::find_controlled(cx).await?, cx.decode()?);
    if paused && cx.state.effective_queue(&queue).scheduling.groups.is_none() {
        return Err(no_groups(&queue));
    }
    let is_unknown = !paused && !queue.paused_groups.contains(&group);
    let warning = is_unknown.then_some([(WARNING, "no group with this key was paused")]);
    let (vhost, name) = (queue.vhost.clone(), queue.name.clone());
    cx.submit(Command::SetGroupPaused { vhost, name, group, paused }).await?;
    cx.node.wait_for_settings(queue.id).await?;
    Ok((warning, ApiResponse::NoContent).into_response())
}
