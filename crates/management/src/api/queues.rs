//! `/queues`.

mod row;

use std::sync::Arc;

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::view::declaration::{QueueDeclaration, QueueDeletion};
use amq_protocol_types::AMQPValue;
use metadata::objects::queue::Queue;
use serde_json::{Value, json};
use utoipa_axum::routes;

use self::row::{DefinitionRow, RowBuilder};
use super::access::Access;
use super::consumers;
use super::context::RequestContext;
use super::router::Route;
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::ListItem;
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
#[utoipa::path(get, path = "/queues", params(list::ListParams,
    ("disable_stats" = Option<bool>, Query), ("enable_queue_totals" = Option<bool>, Query)))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let queues = vhosts.iter().flat_map(|vhost| cx.state.queues(&vhost.name));
    let user = cx.param("user");
    let queues =
        queues.filter(|queue| user.is_none_or(|user| *queue.user_who_performed_action == *user));
    if cx.query.is_true("disable_stats") && !cx.query.is_true("enable_queue_totals") {
        // The metadata does not record which node leads a queue or which members are online.
        let query = StatsQuery { head_timestamps: false, ..StatsQuery::QUEUES };
        let cluster_stats = cx.node.cluster_stats(query).await;
        let items = queues.filter_map(|queue| {
            let placement = Arc::clone(&cluster_stats.queues.get(&queue.id)?.placement);
            Some(DefinitionRow::new(&cx.state, queue, placement))
        });
        return list::respond(items, &cx.query);
    }
    let builder = row_builder(&cx, StatsQuery::QUEUES).await;
    if list::is_plain_query(&cx.query) {
        return Ok(list::respond_streaming(builder.stream_rows(queues.cloned().collect())));
    }
    list::respond(queues.filter_map(|queue| builder.row(queue)), &cx.query)
}

async fn row_builder<N: AdminApi>(cx: &RequestContext<N>, query: StatsQuery) -> RowBuilder {
    let cluster_stats = cx.node.cluster_stats(query).await;
    RowBuilder { cluster_stats, state: Arc::clone(&cx.state), rates: Arc::clone(&cx.rates) }
}

/// Returns a queue with its consumers.
#[utoipa::path(get, path = "/queues/{vhost}/{name}")]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = find(&cx, vhost, name)?;
    let builder = row_builder(&cx, StatsQuery::queue(queue.id)).await;
    let consumer_details: Value =
        builder.cluster_stats.consumers().map(consumers::to_json).collect();
    let mut item = builder.row(queue).ok_or_else(ApiError::not_found)?.into_value();
    item["consumer_details"] = consumer_details;
    item["incoming"] = json!([]);
    item["deliveries"] = json!([]);
    Ok(list::respond_one(item, &cx.query))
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
        user: cx.username().to_owned(),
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
        user: cx.username().to_owned(),
    };
    cx.node.delete_queue(deletion).await?;
    Ok(ApiResponse::NoContent)
}

/// Purges the ready messages of a queue.
#[utoipa::path(delete, path = "/queues/{vhost}/{name}/contents", responses((status = 204)))]
async fn purge<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    cx.node.purge_queue(vhost, name, cx.username()).await?;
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

/// Looks up a queue that the user may view.
pub(super) fn find<'a, N: AdminApi>(
    cx: &'a RequestContext<N>,
    vhost: &str,
    name: &str,
) -> ApiResult<&'a Queue> {
    cx.require_vhost_visible(vhost)?;
    cx.state.queue(vhost, name).map(AsRef::as_ref).ok_or_else(ApiError::not_found)
}
