//! `/queues/VHOST/NAME/groups`: the message groups of a quorum queue.

pub(super) mod parked;

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::body::messages::PayloadEncoding;
use admin_api::request::{Groups, Request};
use message::group;
use metadata::objects::queue::Queue;
use metadata::objects::queue::QueueKind;
use model::groups::ListedGroup;
use model::scheduling::GroupSelection;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::access::Access;
use super::browse::encode_payload;
use super::context::RequestContext;
use super::queues;
use super::router::{Route, handler};
use super::unacknowledged::{MessageHolder, describe_holder, visible_connections};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// An estimate of the memory for a full list with long keys and names.
const LIST_BYTES: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    [Route::new(Access::VhostPermission, handler!(list))]
        .into_iter()
        .chain(parked::routes())
        .collect()
}

/// The query of a listing of message groups.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct GroupParams {
    /// Selects the group with exactly this key.
    key: Option<String>,
    /// Selects the blocked groups, longest blocked first. Excludes `key`.
    blocked: Option<bool>,
    /// Selects the parked groups. Excludes `key` and `blocked`.
    parked: Option<bool>,
}

/// The messages that have the same key. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Serialize, ToSchema)]
struct MessageGroup {
    /// The hash of the key, in hexadecimal.
    id: String,
    /// The first 255 bytes of the key. Null if `group-by` has changed since the messages arrived, or
    /// if none of them could be read in time.
    key: Option<String>,
    key_encoding: PayloadEncoding,
    key_truncated: bool,
    messages_ready: u64,
    messages_unacknowledged: u64,
    /// Messages that wait for a retry, including a parked one.
    messages_delayed: u64,
    /// The ID of the oldest message in any state.
    oldest_id: String,
    /// Milliseconds since that message arrived.
    oldest_age_ms: Option<u64>,
    holder: Option<MessageHolder>,
    /// When the next retry is due, or the group's rate allows the next delivery.
    due_at: Option<u64>,
    /// Set while ready messages wait for the group's concurrency: since when it has finished none.
    blocked_since: Option<u64>,
    /// The ID of the message that has exceeded the delivery limit, and stops the group until it is
    /// retried or skipped.
    parked_id: Option<String>,
    /// Whether an operator has stopped its deliveries.
    paused: bool,
}

/// Lists up to 100 message groups of a queue, by default the largest.
///
/// `holder` has the group's oldest unacknowledged message. Requires read permission on the queue,
/// because keys are read from messages. Fails with 400 for a queue without groups.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/groups", params(GroupParams),
    responses((status = 200, body = Vec<MessageGroup>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let queue = find_usable(&cx, "listing message groups").await?;
    let GroupParams { key, blocked, parked } = cx.query.decode()?;
    let selection = match (key, blocked.unwrap_or(false), parked.unwrap_or(false)) {
        (None, false, false) => GroupSelection::Largest,
        (None, true, false) => GroupSelection::Blocked,
        (None, false, true) if cx.state.has_safeguards() => GroupSelection::Parked,
        (None, false, true) => return Ok(ApiResponse::json(&Vec::<MessageGroup>::new())),
        (Some(key), false, false) => GroupSelection::One(group::group_id(key.as_bytes())),
        _ => return Err(ApiError::bad_request("give only one of key, blocked and parked")),
    };
    let _memory = cx.memory.reserve(LIST_BYTES).await?;
    let listing = call_leader(&cx, &queue, Groups { queue: queue.id, selection }).await?;
    let listing = listing.ok_or_else(|| no_groups(&queue))?;
    let has_holders = listing.groups.iter().any(|group| group.holder.is_some());
    let connections = if has_holders { visible_connections(&cx).await } else { BTreeMap::new() };
    let now = listing.now;
    let to_wall_time = |time: Timestamp| runtime::clock::to_wall_time(time.0);
    let describe = |ListedGroup { state, key, arrived_at, holder }: ListedGroup| {
        let (text, encoding) = key.as_ref().map(|key| encode_payload(&key.bytes)).unzip();
        MessageGroup {
            id: format!("{:016x}", state.id.0),
            key: text,
            key_encoding: encoding.unwrap_or(PayloadEncoding::String),
            key_truncated: key.is_some_and(|key| key.is_truncated),
            messages_ready: state.ready,
            messages_unacknowledged: state.unsettled,
            messages_delayed: state.delayed,
            oldest_id: state.oldest.to_string(),
            oldest_age_ms: arrived_at.map(|at| now.0.saturating_sub(at.0)),
            holder: holder.map(|holder| describe_holder(&cx, holder, &connections)),
            due_at: state.due_at.map(to_wall_time),
            blocked_since: state.blocked_since.map(to_wall_time),
            paused: state.is_paused,
            parked_id: state.parked.map(|seq| seq.to_string()),
        }
    };
    let groups: Vec<MessageGroup> = listing.groups.into_iter().map(describe).collect();
    Ok(ApiResponse::json(&groups))
}

/// Looks up the queue with the checks of `basic.get`. Refuses streams and internal queues.
pub(super) async fn find_usable(cx: &RequestContext, operation: &str) -> ApiResult<Arc<Queue>> {
    let [vhost, name] = cx.params();
    let (user, state) = (&cx.user, &cx.state);
    let access = user.access(state, vhost).await?;
    let queue =
        user.authorize(&access, |access| state.check_use_queue(vhost, name, None, Some(access)));
    let queue = queue.await?;
    queues::require_destructive_reads(&queue, operation)?;
    Ok(queue)
}

/// Runs a request on the leader of `queue`. Returns `None` for a type of queue without groups.
pub(super) async fn call_leader<T>(
    cx: &RequestContext,
    queue: &Queue,
    request: impl Request<Response = Option<T>>,
) -> ApiResult<Option<T>> {
    if queue.kind != QueueKind::Quorum {
        return Ok(None);
    }
    Ok(cx.node.call_queue_server(queue.id, request).await?)
}

pub(super) fn no_groups(queue: &Queue) -> ApiError {
    ApiError::bad_request(format!(
        "queue '{}' in vhost '{}' has no message groups; they need a quorum queue with the argument \
         x-group-by or the policy key group-by",
        queue.name, queue.vhost
    ))
}
