//! `/queues/VHOST/NAME/parked`: retrying or skipping the messages that have parked their groups.

use admin_api::request::Groups;
use message::group;
use metadata::objects::queue::Queue;
use model::groups::{GroupList, ParkedAction};
use model::id::Seq;
use model::scheduling::GroupSelection;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{find_usable, no_groups};
use crate::api::access::Access;
use crate::api::context::RequestContext;
use crate::api::loss::Removal;
use crate::api::moves::parse_ids;
use crate::api::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

pub(super) fn routes() -> [Route; 2] {
    let route = |handler| Route::new(Access::VhostPermission, handler);
    [route(handler!(retry)), route(handler!(skip)).removes(Removal::Parked)]
}

/// Selects parked messages. Needs exactly one of the fields.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"group": "ada"})))]
struct ParkedSelection {
    /// Up to 10,000 message IDs, which groups list as `parked_id`.
    ids: Option<Vec<String>>,
    /// The key of a message group.
    group: Option<String>,
    /// Selects all parked messages of the queue. Only for a retry.
    all: Option<bool>,
}

/// The result of retrying or skipping parked messages.
#[derive(Debug, Serialize, ToSchema)]
struct ParkedResult {
    /// The number of selected messages that were parked. Any others are left alone.
    count: usize,
}

/// Delivers parked messages again, with a delivery count of 0, before the rest of their groups.
///
/// Requires read permission on the queue. Fails with 400 for a queue without groups.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/parked/retry",
    request_body = ParkedSelection, responses((status = 200, body = ParkedResult)))]
async fn retry(cx: RequestContext) -> ApiResult {
    resolve(&cx, ParkedAction::Retry).await
}

/// Removes parked messages, so that their groups continue without them.
///
/// They are dead-lettered if the queue has a dead letter exchange, and otherwise deleted. Requires read
/// permission on the queue. Fails with 400 for a queue without groups.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/parked/skip",
    request_body = ParkedSelection, responses((status = 200, body = ParkedResult)))]
async fn skip(cx: RequestContext) -> ApiResult {
    resolve(&cx, ParkedAction::Skip).await
}

/// The messages that a skip would delete. Beyond a full listing, every selected one counts.
pub(in crate::api) async fn skipped(cx: &RequestContext, queue: &Queue) -> ApiResult<Vec<Seq>> {
    let (_, mut seqs) = select(cx, queue, ParkedAction::Skip).await?;
    let parked = list(cx, queue, GroupSelection::Parked).await?;
    if cx.state.effective_queue(queue).dead_letter_exchange.is_some() {
        seqs.clear();
    }
    seqs.retain(|seq| parked.len() == GroupList::MAX_GROUPS || parked.contains(seq));
    Ok(seqs)
}

/// The parked messages of the selected groups.
async fn list(cx: &RequestContext, queue: &Queue, groups: GroupSelection) -> ApiResult<Vec<Seq>> {
    // Nothing is parked before cluster version 2, whose commands older nodes cannot read.
    if !cx.state.has_safeguards() {
        return Ok(Vec::new());
    }
    let listing = super::call_leader(cx, queue, Groups { queue: queue.id, selection: groups });
    let groups = listing.await?.into_iter().flat_map(|list| list.groups);
    Ok(groups.filter_map(|group| group.state.parked).collect())
}

async fn select(
    cx: &RequestContext,
    queue: &Queue,
    action: ParkedAction,
) -> ApiResult<(ParkedAction, Vec<Seq>)> {
    let ParkedSelection { ids, group, all } = cx.decode()?;
    if cx.state.effective_queue(queue).scheduling.groups.is_none() {
        return Err(no_groups(queue));
    }
    match (ids, group, all.unwrap_or(false)) {
        (Some(ids), None, false) => Ok((action, parse_ids(&ids)?.into_iter().map(Seq).collect())),
        (None, Some(key), false) => {
            let selection = GroupSelection::One(group::group_id(key.as_bytes()));
            Ok((action, list(cx, queue, selection).await?))
        }
        (None, None, true) if action == ParkedAction::Retry => {
            Ok((ParkedAction::RetryAll, Vec::new()))
        }
        _ => Err(ApiError::bad_request("give exactly one of ids, group and, for a retry, all")),
    }
}

async fn resolve(cx: &RequestContext, action: ParkedAction) -> ApiResult {
    let queue = find_usable(cx, "retrying or skipping parked messages").await?;
    let (action, seqs) = select(cx, &queue, action).await?;
    let mut count = 0;
    if cx.state.has_safeguards() {
        count = cx.node.resolve_parked(&cx.user, &queue, action, seqs).await?.len();
    }
    let ([vhost, queue], by) = (cx.params(), cx.actor.as_str());
    let verb = if action == ParkedAction::Skip { "skipped" } else { "retried" };
    tracing::info!(target: "audit", by, vhost, queue, count, "{verb} parked messages");
    Ok(ApiResponse::json(&ParkedResult { count }))
}
