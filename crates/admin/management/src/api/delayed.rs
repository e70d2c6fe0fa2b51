//! `/exchanges/VHOST/NAME/delayed`: the pending messages of an `x-delayed-message` exchange.

use admin_api::delayed::{DelayedMessage, DelayedQuery};
use admin_api::request::Delayed;
use axum::http::StatusCode;
use metadata::access::Right;
use metadata::objects::queue::Queue;
use model::cursor::DelayedPosition;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::exchanges;
use super::loss::{self, Removal};
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

const DEFAULT_COUNT: usize = 50;
const MAX_COUNT: usize = 500;
/// An estimate of the memory for a full page with long routing keys and IDs.
const PAGE_BYTES: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::VhostPermission, handler!(list)),
        Route::new(Access::VhostPermission, handler!(purge)).removes(Removal::Exchange),
        Route::new(Access::VhostPermission, handler!(cancel)),
    ]
}

/// The query of a listing of pending messages.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct DelayedParams {
    /// The `next` value of the previous page.
    cursor: Option<String>,
    /// Maximum number of messages to return: 50 by default, at most 500.
    count: Option<usize>,
}

/// The pending messages of a delayed exchange, in order of their due time.
#[derive(Debug, Serialize, ToSchema)]
struct PendingMessagePage {
    items: Vec<PendingMessage>,
    /// The `cursor` of the next page, or null on the last page. Any page can be shorter than
    /// `count`.
    next: Option<String>,
    /// As `shown`, makes a cancellation fail if the exchange has been declared again.
    token: String,
}

/// A message that a delayed exchange still holds.
#[derive(Debug, Serialize, ToSchema)]
struct PendingMessage {
    /// The sequence number in the delay queue, in decimal.
    id: String,
    /// When the message will be routed, in milliseconds since the Unix epoch.
    due: u64,
    /// The exchange to which it was published, which is where a scheduled message goes.
    exchange: Option<String>,
    routing_key: String,
    /// The `message_id` property.
    message_id: Option<String>,
    /// The `x-delay-id` header.
    delay_id: Option<String>,
    /// The size of the body.
    payload_bytes: u32,
    /// It is due, and waits for a queue or message group that is full or unavailable.
    overdue: bool,
}

impl From<DelayedMessage> for PendingMessage {
    fn from(message: DelayedMessage) -> Self {
        Self {
            id: message.position.id.to_string(),
            due: runtime::clock::to_wall_time(message.position.due_ms),
            exchange: message.exchange,
            routing_key: message.routing_key,
            message_id: message.message_id,
            delay_id: message.delay_id,
            payload_bytes: message.body_bytes,
            overdue: message.is_overdue,
        }
    }
}

/// Lists the pending and overdue messages of a delayed exchange.
///
/// Requires read permission on the exchange. Fails with 400 for an exchange of another type.
#[utoipa::path(get, path = "/exchanges/{vhost}/{exchange}/delayed", params(DelayedParams),
    responses((status = 200, body = PendingMessagePage)))]
async fn list(cx: RequestContext) -> ApiResult {
    let queue = find_delay_queue(&cx, Right::Read).await?;
    let params: DelayedParams = cx.query.decode()?;
    let after = params.cursor.as_deref().map(parse_cursor).transpose()?.unwrap_or_default();
    let max_messages = params.count.unwrap_or(DEFAULT_COUNT).clamp(1, MAX_COUNT);
    let _memory = cx.memory.reserve(PAGE_BYTES).await?;
    let (token, queue) = (loss::listing_token(&cx, queue).await, queue.id);
    let query = DelayedQuery { queue, after, max_messages };
    let page = cx.node.read_queue(queue, Delayed { query }).await?;
    let response = PendingMessagePage {
        items: page.messages.into_iter().map(PendingMessage::from).collect(),
        next: page.next.map(|next| format!("{}-{}", next.due_ms, next.id)),
        token,
    };
    Ok(ApiResponse::json(&response))
}

/// Removes all messages of a delayed exchange, including those that are due.
///
/// Requires configure permission on the exchange. Fails with 400 for an exchange of another type.
// Not `…/delayed`, which a cancellation with an empty ID would reach.
#[utoipa::path(delete, path = "/exchanges/{vhost}/{exchange}/contents", responses((status = 204)))]
async fn purge(cx: RequestContext) -> ApiResult {
    let queue = find_delay_queue(&cx, Right::Configure).await?;
    let count = cx.node.purge_delayed(queue.id).await?;
    let [vhost, exchange] = cx.params();
    let by = cx.actor.as_str();
    tracing::info!(target: "audit", by, vhost, exchange, count, "purged delayed messages");
    Ok(ApiResponse::NoContent)
}

/// Cancels a pending message of a delayed exchange.
///
/// Requires configure permission on the exchange. Fails with 404 if the message is unknown or
/// already due, and with 400 for an exchange of another type.
#[utoipa::path(delete, path = "/exchanges/{vhost}/{exchange}/delayed/{id}",
    params(("shown" = Option<String>, Query, description = "The `token` of the message listing.")),
    responses((status = 204), (status = 412)))]
async fn cancel(cx: RequestContext) -> ApiResult {
    let queue = find_delay_queue(&cx, Right::Configure).await?;
    let [vhost, exchange, text] = cx.params();
    let not_pending = || {
        let reason =
            format!("no pending message '{text}' in exchange '{exchange}' in vhost '{vhost}'");
        ApiError::new(StatusCode::NOT_FOUND, "not_found", reason)
    };
    let id: u64 = text.parse().map_err(|_| not_pending())?;
    loss::check_listing(&cx, queue).await?;
    if !cx.node.cancel_delayed(queue.id, id).await? {
        return Err(not_pending());
    }
    let by = cx.actor.as_str();
    tracing::info!(target: "audit", by, vhost, exchange, id, "cancelled a delayed message");
    Ok(ApiResponse::NoContent)
}

/// Checks `right` on the exchange in the path, and looks up its delay queue.
pub(super) async fn find_delay_queue(cx: &RequestContext, right: Right) -> ApiResult<&Queue> {
    let [vhost, name] = cx.params();
    let access = cx.user.access(&cx.state, vhost).await?;
    cx.user.authorize(&access, |access| access.check_exchange(right, name)).await?;
    exchanges::find(cx, vhost, name)?;
    cx.state.delay_queue(vhost, name).map(AsRef::as_ref).ok_or_else(|| {
        ApiError::bad_request(format!(
            "exchange '{name}' in vhost '{vhost}' is not of type x-delayed-message"
        ))
    })
}

/// Parses `DUE-ID`.
fn parse_cursor(cursor: &str) -> ApiResult<DelayedPosition> {
    let position = cursor.split_once('-').and_then(|(due, id)| {
        Some(DelayedPosition { due_ms: due.parse().ok()?, id: id.parse().ok()? })
    });
    position.ok_or_else(|| ApiError::bad_request("cursor must be the next value of a page"))
}
