//! `/queues/VHOST/NAME/unacknowledged`: which clients hold the messages of a queue.

use std::collections::BTreeMap;

use admin_api::request::Unacknowledged;
use admin_api::stats_query::{ClientDetail, StatsQuery};
use admin_api::view::connection::ConnectionInfo;
use model::unacknowledged::{Holder, UnacknowledgedQuery};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::access::Access;
use super::browse::{format_cursor, parse_cursor};
use super::context::RequestContext;
use super::queues;
use super::router::{Route, handler};
use crate::http::error::ApiResult;
use crate::http::response::ApiResponse;

const DEFAULT_COUNT: usize = 100;
/// An estimate of the memory for a full page with long names.
const PAGE_BYTES: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::Management, handler!(list))]
}

/// The query of a listing of unacknowledged messages.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct UnacknowledgedParams {
    /// The `next` value of the previous page, or the ID of the first message.
    cursor: Option<String>,
    /// Maximum number of messages to return: 100 by default, at most 500.
    count: Option<usize>,
}

/// Unacknowledged messages in order of arrival.
#[derive(Debug, Serialize, ToSchema)]
struct UnacknowledgedList {
    items: Vec<UnacknowledgedMessage>,
    /// The `cursor` of the next page, or null on the last page.
    next: Option<String>,
}

/// A message that a client has neither acknowledged nor rejected.
#[derive(Debug, Serialize, ToSchema)]
struct UnacknowledgedMessage {
    /// The sequence number in the queue, in decimal.
    id: String,
    /// The size of the body.
    payload_bytes: u32,
    /// Whether another delivery preceded this one.
    redelivered: bool,
    /// The number of earlier failed deliveries.
    delivery_count: u32,
    /// In milliseconds since the Unix epoch. Null while the message is assigned to a consumer whose
    /// connection cannot take it yet.
    delivered_at: Option<u64>,
    /// Milliseconds since `delivered_at`, by the clock of the queue.
    age_ms: Option<u64>,
    holder: MessageHolder,
}

/// The client that holds a message. Details are null if they are unknown, or if they belong to
/// another user and the caller lacks the `monitoring` tag.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct MessageHolder {
    kind: MessageHolderKind,
    /// Known only for the kind `consumer`.
    consumer_tag: Option<String>,
    /// The channel number. Known only for the kind `consumer`.
    channel: Option<u16>,
    connection_name: Option<String>,
    user: Option<String>,
    /// The node that the client is connected to.
    node: Option<String>,
}

/// How the client received the message. `get` is `basic.get`; `move` is a move or replay.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum MessageHolderKind {
    Consumer,
    CancelledConsumer,
    Get,
    Move,
}

/// Lists the unacknowledged messages of a queue with their holders, without their content.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/unacknowledged", params(UnacknowledgedParams),
    responses((status = 200, body = UnacknowledgedList)))]
async fn list(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = queues::find(&cx, vhost, name)?;
    queues::require_destructive_reads(queue, "listing unacknowledged messages")?;
    if queue.is_set_aside_store() {
        cx.require_administrator()?;
    }
    let queue = queue.id;
    let params: UnacknowledgedParams = cx.query.decode()?;
    let range = parse_cursor(params.cursor.as_deref())?;
    let max_messages = params.count.unwrap_or(DEFAULT_COUNT);
    let _memory = cx.memory.reserve(PAGE_BYTES).await?;
    let query = UnacknowledgedQuery { queue, range, max_messages };
    let page = cx.node.read_queue(queue, Unacknowledged { query }).await?;
    let connections =
        if page.messages.is_empty() { BTreeMap::new() } else { visible_connections(&cx).await };
    let now = page.now;
    let items = page.messages.into_iter().map(|message| UnacknowledgedMessage {
        id: message.seq.to_string(),
        payload_bytes: message.body_bytes,
        redelivered: message.redelivered,
        delivery_count: message.delivery_count,
        delivered_at: message.delivered_at,
        age_ms: message.delivered_at.map(|at| now.saturating_sub(at)),
        holder: describe_holder(&cx, message.holder, &connections),
    });
    let response =
        UnacknowledgedList { items: items.collect(), next: page.next.map(format_cursor) };
    Ok(ApiResponse::json(&response))
}

/// The connections that the user may view, by ID.
pub(super) async fn visible_connections(cx: &RequestContext) -> BTreeMap<u64, ConnectionInfo> {
    let query = StatsQuery { client_detail: ClientDetail::Names, ..cx.visible_connections() };
    let all = cx.cluster_stats(query).await.connections;
    let visible = all.into_iter().filter(|connection| cx.can_view_object(connection));
    visible.map(|connection| (connection.id.0, connection)).collect()
}

/// `connections` are the [`visible_connections`].
pub(super) fn describe_holder(
    cx: &RequestContext,
    holder: Holder,
    connections: &BTreeMap<u64, ConnectionInfo>,
) -> MessageHolder {
    let describe = |kind: MessageHolderKind, id: Option<u64>| {
        let connection = id.and_then(|id| connections.get(&id));
        MessageHolder {
            kind,
            consumer_tag: None,
            channel: None,
            connection_name: connection.map(|connection| connection.name.clone()),
            user: connection.map(|connection| connection.user.clone()),
            node: connection.map(|connection| connection.node.clone()),
        }
    };
    match holder {
        // The queue knows its consumers even if their node does not respond, but not their backend.
        Holder::Consumer { connection, channel, tag, user }
            if cx.user.is_monitor() || connections.contains_key(&connection) =>
        {
            MessageHolder {
                consumer_tag: Some(tag),
                channel: Some(channel),
                user: Some(user),
                ..describe(MessageHolderKind::Consumer, Some(connection))
            }
        }
        Holder::Consumer { .. } => describe(MessageHolderKind::Consumer, None),
        Holder::CancelledConsumer { connection } => {
            describe(MessageHolderKind::CancelledConsumer, connection)
        }
        Holder::Get { connection } => describe(MessageHolderKind::Get, connection),
        Holder::Move => describe(MessageHolderKind::Move, None),
    }
}
