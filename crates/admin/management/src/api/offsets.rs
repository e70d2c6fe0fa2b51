//! `/queues/VHOST/NAME/offsets`: the positions that a stream tracks for named consumers.

use admin_api::body::messages::OffsetRequest;
use admin_api::{AdminApi, response};
use axum::http::StatusCode;
use metadata::access::Right;
use model::id::QueueId;
use model::stream::{OffsetCommand, OffsetReply, TrackedOffset};

use super::access::Access;
use super::browse::find_readable;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// An estimate of the memory for the longest list and its JSON.
pub(super) const LIST_BYTES: usize = 6 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::VhostPermission, handler!(list)),
        Route::new(Access::VhostPermission, handler!(put)),
        Route::new(Access::VhostPermission, handler!(delete)),
    ]
}

response! {
    /// The position that a stream tracks for a consumer.
    struct ConsumerOffset(tracked: TrackedOffset) {
        /// The consumer tag.
        name: String = tracked.name,
        /// The first offset that the consumer has not acknowledged.
        offset: u64 = tracked.offset,
        /// The number of retained messages from `offset` on.
        lag: u64 = tracked.lag,
    }
}

/// Lists the tracked consumer offsets of a stream, sorted by name.
///
/// Requires read permission on the stream.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/offsets",
    responses((status = 200, body = Vec<ConsumerOffset>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let queue = find_readable(&cx).await?;
    let _memory = cx.memory.reserve(LIST_BYTES).await?;
    let offsets = execute(&*cx.node, queue, OffsetCommand::List).await?;
    Ok(ApiResponse::json(&offsets.into_iter().map(ConsumerOffset::new).collect::<Vec<_>>()))
}

/// Sets the `offset` at which a consumer resumes when it next subscribes.
///
/// Requires configure permission on the stream. The offset must not be beyond the end of the stream.
/// A running consumer moves the offset forwards again.
#[utoipa::path(put, path = "/queues/{vhost}/{name}/offsets/{consumer}",
    request_body = OffsetRequest, responses((status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let id = find_configurable(&cx).await?;
    let [vhost, queue, consumer] = cx.params();
    let OffsetRequest { offset } = cx.decode()?;
    // The end only moves forwards, so the check still holds when the offset is set.
    let end = next_offset(&*cx.node, id).await?;
    if offset > end {
        return Err(ApiError::bad_request(format!(
            "offset {offset} is beyond the end of stream '{queue}'; use an offset up to {end}"
        )));
    }
    execute(&*cx.node, id, OffsetCommand::Set { name: consumer.to_owned(), offset }).await?;
    tracing::info!(
        target: "audit", by = cx.actor.as_str(), vhost, queue, consumer, offset, "set stream offset"
    );
    Ok(ApiResponse::NoContent)
}

/// Deletes the tracked offset of a consumer, which then starts at its `x-stream-offset` again.
///
/// Requires configure permission on the stream.
#[utoipa::path(delete, path = "/queues/{vhost}/{name}/offsets/{consumer}",
    responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let id = find_configurable(&cx).await?;
    let [vhost, queue, consumer] = cx.params();
    execute(&*cx.node, id, OffsetCommand::Delete { name: consumer.to_owned() }).await?;
    tracing::info!(
        target: "audit", by = cx.actor.as_str(), vhost, queue, consumer, "delete stream offset"
    );
    Ok(ApiResponse::NoContent)
}

/// Checks configure permission on the queue in the path, and looks it up.
async fn find_configurable(cx: &RequestContext) -> ApiResult<QueueId> {
    let [vhost, name] = cx.params();
    let access = cx.user.access(&cx.state, vhost).await?;
    cx.user
        .authorize(&access, |access| access.check_queue(&cx.state, Right::Configure, name))
        .await?;
    Ok(cx.state.check_use_queue(vhost, name, None, None)?.id)
}

/// Returns the offset that the next message of a stream will get.
pub(super) async fn next_offset(node: &dyn AdminApi, queue: QueueId) -> ApiResult<u64> {
    match node.stream_offsets(queue, OffsetCommand::NextOffset).await? {
        OffsetReply::NextOffset(offset) => Ok(offset),
        _ => Err(ApiError::unavailable("the stream did not report its next offset")),
    }
}

/// Returns the offsets for [`OffsetCommand::List`], and nothing for a change.
pub(super) async fn execute(
    node: &dyn AdminApi,
    queue: QueueId,
    command: OffsetCommand,
) -> ApiResult<Vec<TrackedOffset>> {
    match node.stream_offsets(queue, command).await? {
        OffsetReply::Listed(offsets) => Ok(offsets),
        OffsetReply::Changed | OffsetReply::NextOffset(_) => Ok(Vec::new()),
        OffsetReply::NotFound => {
            let reason = "the stream tracks no offset for this consumer";
            Err(ApiError::new(StatusCode::NOT_FOUND, "not_found", reason))
        }
        OffsetReply::LimitReached => Err(ApiError::bad_request(
            "the stream already tracks the maximum number of consumers; delete unused offsets",
        )),
    }
}
