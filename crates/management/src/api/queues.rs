//! `/queues`.

mod row;

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::cluster_stats::QueueInfo;
use admin_api::view::declaration::{QueueDeclaration, QueueDeletion};
use amq_protocol_types::AMQPValue;
use metadata::objects::queue::Queue;
use serde_json::{Value, json};
use utoipa_axum::routes;

use self::row::{DefinitionRow, RowBuilder};
use super::access::Access;
use super::consumers;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::router::Route;
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::{JsonText, ListItem};
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::http::{self, list, table};

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(list))
            .alias("/queues/detailed")
            .alias("/queues/{vhost}")
            .alias("/users/{user}/queues"),
        Route::new(Access::Management, routes!(get)),
        Route::new(Access::VhostPermission, routes!(put)),
        Route::new(Access::VhostPermission, routes!(delete)),
        Route::new(Access::VhostPermission, routes!(purge)),
        Route::new(Access::VhostPermission, routes!(run_action)),
    ]
}

/// Lists queues.
///
/// With a `user` in the path, lists only the queues that this user declared.
#[utoipa::path(get, path = "/queues", params(list::ListParams, RangeParams,
    ("disable_stats" = Option<bool>, Query), ("enable_queue_totals" = Option<bool>, Query)))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let mut history = HistoryWriter::new(&cx)?;
    let with_stats = !cx.query.is_true("disable_stats") || cx.query.is_true("enable_queue_totals");
    let mut queues: Vec<&Arc<Queue>> = Vec::new();
    for vhost in &vhosts {
        queues.extend(cx.state.queues(&vhost.name));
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
    let only_queues = page.as_ref().map(|(page, _)| page.iter().map(|queue| queue.id.0).collect());
    // Needed even without statistics: the metadata does not record which node leads a queue or
    // which members are online.
    let query = StatsQuery { only_queues, head_timestamps: with_stats, ..StatsQuery::QUEUES };
    let builder = row_builder(&cx, query).await;
    if with_stats && list::is_plain_query(&cx.query) && !history.is_requested() {
        let queues = queues.into_iter().cloned().collect();
        return Ok(list::respond_streaming(builder.stream_rows(queues)));
    }
    let row = |queue: &Queue| {
        if with_stats {
            return builder.row(queue).map(JsonText::new);
        }
        let placement = Arc::clone(&builder.cluster_stats.queues.get(&queue.id)?.placement);
        Some(JsonText::new(DefinitionRow::new(&cx.state, queue, placement)))
    };
    let (queues, envelope) = match page {
        Some(page) => page,
        None => list::select(queues, &cx.query, |queue| {
            row(queue).map_or(Value::Null, ListItem::into_value)
        })?,
    };
    let rows = queues.into_iter().filter_map(|queue| Some((row(queue)?, queue.id)));
    envelope.respond(rows.map(|(text, id)| history.serialize(text, Object::Queue(id))))
}

async fn row_builder<N: AdminApi>(cx: &RequestContext<N>, query: StatsQuery) -> RowBuilder {
    let cluster_stats = cx.node.cluster_stats(query).await;
    RowBuilder { cluster_stats, state: Arc::clone(&cx.state), rates: Arc::clone(&cx.rates) }
}

/// Returns a queue with its consumers.
#[utoipa::path(get, path = "/queues/{vhost}/{name}", params(RangeParams))]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let builder = row_builder(&cx, StatsQuery::queue(queue.id)).await;
    let consumer_details: Value =
        builder.cluster_stats.consumers().map(consumers::to_json).collect();
    let mut item = builder.row(queue).ok_or_else(ApiError::not_found)?.into_value();
    item["consumer_details"] = consumer_details;
    if let Some(info) = builder.cluster_stats.queues.get(&queue.id)
        && info.stats.stream.is_some()
    {
        item["readers"] = json!(count_readers(info));
    }
    item["incoming"] = json!([]);
    item["deliveries"] = json!([]);
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Queue(queue.id)])
}

/// The number of consumers of a stream on each node that has a member or a consumer.
fn count_readers(info: &QueueInfo) -> BTreeMap<&str, u64> {
    let mut readers: BTreeMap<&str, u64> =
        info.placement.members.iter().map(|node| (node.as_str(), 0)).collect();
    for consumer in &info.consumers {
        *readers.entry(consumer.node.as_str()).or_default() += 1;
    }
    readers
}

/// Declares a queue with `durable`, `auto_delete` and `arguments`.
#[utoipa::path(put, path = "/queues/{vhost}/{name}", responses((status = 201), (status = 204)))]
async fn put<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = http::name::validate_name("queue", name.to_owned())?;
    let mut arguments = table::from_json(&cx.body.object("arguments")?)?;
    // rabbitmqadmin sends the type as a top-level field instead of an argument.
    if cx.body.get("queue_type").is_some() && !arguments.contains_key("x-queue-type") {
        let kind = AMQPValue::LongString(cx.body.string("queue_type")?.into());
        arguments.insert("x-queue-type".into(), kind);
    }
    let declaration = QueueDeclaration {
        vhost: vhost.to_owned(),
        queue,
        durable: cx.body.bool_or("durable", false)?,
        auto_delete: cx.body.bool_or("auto_delete", false)?,
        arguments,
        user: cx.user.clone(),
    };
    Ok(ApiResponse::for_put(cx.node.declare_queue(declaration).await?))
}

/// Deletes a queue.
#[utoipa::path(delete, path = "/queues/{vhost}/{name}",
    params(("if-unused" = Option<bool>, Query), ("if-empty" = Option<bool>, Query)),
    responses((status = 204)))]
async fn delete<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    let deletion = QueueDeletion {
        vhost: vhost.to_owned(),
        queue: name.to_owned(),
        if_unused: cx.query.is_true("if-unused"),
        if_empty: cx.query.is_true("if-empty"),
        user: cx.user.clone(),
    };
    cx.node.delete_queue(deletion).await?;
    Ok(ApiResponse::NoContent)
}

/// Purges the ready messages of a queue. Streams cannot be purged.
#[utoipa::path(delete, path = "/queues/{vhost}/{name}/contents", responses((status = 204)))]
async fn purge<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    require_destructive_reads(find(&cx, vhost, name)?, "queue.purge")?;
    cx.node.purge_queue(vhost, name, &cx.user).await?;
    Ok(ApiResponse::NoContent)
}

/// Accepts and ignores an `action` for mirrored queues.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/actions", responses((status = 204)))]
async fn run_action<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    match cx.body.string("action")?.as_str() {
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
pub(super) fn find<'a, N: AdminApi>(
    cx: &'a RequestContext<N>,
    vhost: &str,
    name: &str,
) -> ApiResult<&'a Queue> {
    cx.require_vhost_visible(vhost)?;
    cx.state.queue(vhost, name).map(AsRef::as_ref).ok_or_else(ApiError::not_found)
}
