//! `/queues`.

mod counts;
mod row;
pub(super) mod settings;

use std::sync::Arc;

use admin_api::WARNING;
use admin_api::stats_query::StatsQuery;
use amq_protocol_types::AMQPValue;
use axum::response::{IntoResponse as _, Response};
use client_api::request::{QueueDeclare, Request};
use metadata::access::Right;
use metadata::command::Command;
use metadata::objects::queue::Queue;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use self::row::{Details, RowBuilder};
use super::access::Access;
use super::context::RequestContext;
use super::deletion;
use super::history::HistoryWriter;
use super::loss::Removal;
use super::router::{Route, handler};
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::{Joined, ListItem};
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::http::{self, list, table};

/// Estimated memory of the statistics of one queue, in bytes.
const STATS_BYTES: usize = 1024;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list))
            .alias("/queues/detailed")
            .alias("/queues/{vhost}")
            .alias("/users/{user}/queues"),
        Route::new(Access::Management, handler!(get)),
        Route::new(Access::VhostPermission, handler!(put)),
        Route::new(Access::VhostPermission, handler!(delete)).removes(Removal::Queue),
        Route::new(Access::VhostPermission, handler!(purge)).removes(Removal::Purge),
        Route::new(Access::VhostPermission, handler!(pause)).changes_policies(),
        Route::new(Access::VhostPermission, handler!(resume)).changes_policies(),
        Route::new(Access::VhostPermission, handler!(run_action)),
        Route::new(Access::Management, handler!(get in settings)),
        Route::new(Access::VhostPolicymaker, handler!(change in settings))
            .changes_policies()
            .removes(Removal::Settings),
    ]
}

/// The properties of a new queue.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default)]
#[schema(examples(json!({"durable": true, "arguments": {"x-message-ttl": 60_000}})))]
struct QueueDeclaration {
    durable: bool,
    auto_delete: bool,
    /// The arguments of `queue.declare`, such as `x-queue-type`, `x-message-ttl` or `x-max-length`.
    arguments: Map<String, Value>,
    /// `classic`, `quorum` or `stream`. Used if there is no `x-queue-type` argument.
    queue_type: Option<String>,
}

/// An action for mirrored queues.
#[derive(Deserialize, ToSchema)]
struct QueueAction {
    /// `sync` or `cancel_sync`.
    action: String,
}

/// Lists queues, except `amq.set-aside`.
///
/// With a `user` in the path, lists only the queues that this user declared.
#[utoipa::path(get, path = "/queues",
    params(
        list::ListParams, RangeParams, ("disable_stats" = Option<bool>, Query),
        ("enable_queue_totals" = Option<bool>, Query,
            description = "Includes the statistics despite `disable_stats`."),
    ),
    responses((status = 200, body = Vec<row::Queue<'_>>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let mut history = HistoryWriter::new(&cx)?;
    let with_stats = !cx.query.is_true("disable_stats") || cx.query.is_true("enable_queue_totals");
    let mut queues: Vec<&Arc<Queue>> = Vec::new();
    for vhost in &vhosts {
        queues.extend(cx.state.queues(&vhost.name).filter(|queue| !queue.is_set_aside_store()));
    }
    if let Some(user) = cx.param("user") {
        queues.retain(|queue| *queue.user_who_performed_action == *user);
    }
    // Statistics cost far more than names, so they are fetched only for the page if possible.
    let page = if list::is_page_by_name(&cx.query) {
        let named = queues.iter().map(|&queue| (&*queue.name, queue)).collect();
        Some(list::select_by_name(named, &cx.query)?)
    } else {
        None
    };
    let listed = page.as_ref().map_or(&queues, |(page, _)| page);
    let is_subset = page.is_some() || listed.len() < cx.state.all_queues().count() / 2;
    if with_stats
        && !is_subset
        && let Some(rows) = counts::rows(&cx, &queues).await
    {
        let (rows, envelope) = list::select(rows, &cx.query, ListItem::select, |_| 0)?;
        return envelope.respond(rows.into_iter().map(Ok));
    }
    let only_queues = is_subset.then(|| listed.iter().map(|queue| queue.id.0).collect());
    // Needed even without statistics: the metadata does not record which node leads a queue or
    // which members are online.
    let query = StatsQuery { only_queues, head_timestamps: with_stats, ..StatsQuery::QUEUES };
    let builder = row_builder(&cx, query, with_stats).await;
    if with_stats && list::is_plain_query(&cx.query) && !history.is_requested() {
        let queues = queues.into_iter().cloned().collect();
        let memory =
            cx.memory.admit(builder.cluster_stats.queues.values().len() * STATS_BYTES).await?;
        return Ok(list::respond_streaming(builder.stream_rows(queues), memory));
    }
    let (queues, envelope) = page.map_or_else(
        || list::select(queues, &cx.query, |it, by| builder.row(it).select(by), |_| 0),
        Ok,
    )?;
    let rows = queues.into_iter().filter_map(|queue| Some((builder.row(queue)?, queue.id)));
    envelope.respond(rows.map(|(row, id)| history.extended(row, Object::Queue(id))))
}

async fn row_builder(cx: &RequestContext, query: StatsQuery, with_stats: bool) -> RowBuilder {
    let cluster_stats = cx.cluster_stats(query).await;
    RowBuilder {
        cluster_stats,
        state: Arc::clone(&cx.state),
        rates: Arc::clone(&cx.rates),
        with_stats,
    }
}

/// Returns a queue with its consumers.
#[utoipa::path(get, path = "/queues/{vhost}/{name}", params(RangeParams, list::ItemParams),
    responses((status = 200, body = row::Queue<'_>)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let builder = row_builder(&cx, StatsQuery::queue(queue.id), true).await;
    let mut item = builder.row(queue).ok_or_else(ApiError::not_found)?;
    item.details = builder.cluster_stats.queues.get(&queue.id).map(Details::new);
    let item = Joined(item, json!({"incoming": [], "deliveries": []}));
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Queue(queue.id)])
}

/// Declares a queue.
#[utoipa::path(put, path = "/queues/{vhost}/{name}", request_body = QueueDeclaration,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = http::name::validate_name("queue", name.to_owned())?;
    let QueueDeclaration { durable, auto_delete, arguments, queue_type } = cx.decode()?;
    let mut arguments = table::from_json(&arguments)?;
    // rabbitmqadmin sends the type as a top-level field instead of an argument.
    if let Some(kind) = queue_type.filter(|_| !arguments.contains_key("x-queue-type")) {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    }
    let is_new = cx.state.queue(vhost, &queue).is_none();
    let declare =
        QueueDeclare { queue, durable, auto_delete, arguments, ..QueueDeclare::default() };
    cx.node.perform(&cx.user, vhost, Request::QueueDeclare(declare)).await?;
    Ok(ApiResponse::for_put(is_new))
}

/// Deletes a queue.
#[utoipa::path(delete, path = "/queues/{vhost}/{name}",
    params(
        ("if-unused" = Option<bool>, Query,
            description = "Fails with 400 if the queue has consumers, or the exchange has bindings."),
        ("if-empty" = Option<bool>, Query,
            description = "Fails with 400 if the queue has messages."),
    ),
    responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    let (if_unused, if_empty) = (cx.query.is_true("if-unused"), cx.query.is_true("if-empty"));
    let delete = Request::QueueDelete { channel: 0, queue: name.to_owned(), if_unused, if_empty };
    cx.node.perform(&cx.user, vhost, delete).await?;
    Ok(ApiResponse::NoContent)
}

/// Removes all messages of a queue except unacknowledged ones. Streams cannot be purged.
///
/// From `amq.set-aside`, removes only the messages that the user may read.
#[utoipa::path(delete, path = "/queues/{vhost}/{name}/contents", responses((status = 204)))]
async fn purge(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    require_destructive_reads(queue, "queue.purge")?;
    if deletion::is_partial_purge(&cx, queue) {
        deletion::execute(&cx, queue, Removal::Purge).await?;
        return Ok(ApiResponse::NoContent);
    }
    cx.node
        .perform(&cx.user, vhost, Request::QueuePurge { channel: 0, queue: name.to_owned() })
        .await?;
    Ok(ApiResponse::NoContent)
}

/// Stops the deliveries of a classic or quorum queue until it is resumed.
///
/// Requires configure permission. Publishing continues, and consumers stay subscribed.
#[utoipa::path(put, path = "/queues/{vhost}/{name}/pause", responses((status = 204)))]
async fn pause(cx: RequestContext) -> ApiResult<Response> {
    set_paused(&cx, true).await
}

/// Resumes the deliveries of a paused queue.
///
/// Requires configure permission.
#[utoipa::path(put, path = "/queues/{vhost}/{name}/resume", responses((status = 204)))]
async fn resume(cx: RequestContext) -> ApiResult<Response> {
    set_paused(&cx, false).await
}

/// Looks up the queue of a request that needs configure permission, and a classic or quorum queue.
pub(super) async fn find_controlled(cx: &RequestContext) -> ApiResult<Arc<Queue>> {
    let [vhost, name] = cx.params();
    let access = cx.user.access(&cx.state, vhost).await?;
    cx.user
        .authorize(&access, |access| access.check_queue(&cx.state, Right::Configure, name))
        .await?;
    Ok(cx.state.check_controlled_queue(vhost, name)?)
}

async fn set_paused(cx: &RequestContext, paused: bool) -> ApiResult<Response> {
    let ([vhost, name], queue) = (cx.params(), find_controlled(cx).await?);
    cx.submit(Command::SetQueuePaused { vhost: vhost.into(), name: name.into(), paused }).await?;
    cx.node.wait_for_settings(queue.id).await?;
    let has_paused_groups = !paused && !queue.paused_groups.is_empty();
    let warning =
        has_paused_groups.then_some([(WARNING, "some message groups stay paused; resume each")]);
    Ok((warning, ApiResponse::NoContent).into_response())
}

/// Accepts and ignores an `action` for mirrored queues.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/actions", request_body = QueueAction,
    responses((status = 204)))]
async fn run_action(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    match cx.decode::<QueueAction>()?.action.as_str() {
        "sync" | "cancel_sync" => Ok(ApiResponse::NoContent),
        other => Err(ApiError::bad_request(format!("not_an_action: {other}"))),
    }
}

/// Refuses `operation` with 400 on a stream, whose messages clients neither hold nor remove.
pub(super) fn require_destructive_reads(queue: &Queue, operation: &str) -> ApiResult<()> {
    if queue.kind.capabilities().destructive_reads {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "{operation} not supported by stream queues queue '{}' in vhost '{}'",
        queue.name, queue.vhost
    )))
}

/// Looks up a queue that the user may view.
pub(super) fn find<'a>(cx: &'a RequestContext, vhost: &str, name: &str) -> ApiResult<&'a Queue> {
    cx.require_vhost_visible(vhost)?;
    cx.state
        .queue(vhost, name)
        .map(AsRef::as_ref)
        .ok_or_else(|| ApiError::missing_in("Queue", vhost, name))
}
