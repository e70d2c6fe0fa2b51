//! `/exchanges`.

use std::collections::BTreeMap;

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::cluster_stats::{self, QueueInfoMap};
use admin_api::view::declaration::{ExchangeDeclaration, ExchangeDeletion};
use metadata::objects::exchange::Exchange;
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::router::Route;
use super::stats;
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::http::{self, list, table};

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(list)).alias("/exchanges/{vhost}"),
        Route::new(Access::Management, routes!(get)),
        Route::new(Access::VhostPermission, routes!(put)),
        Route::new(Access::VhostPermission, routes!(delete)),
    ]
}

/// Lists exchanges.
#[utoipa::path(get, path = "/exchanges",
    params(list::ListParams, RangeParams, ("disable_stats" = Option<bool>, Query)))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let exchanges = vhosts.iter().flat_map(|vhost| cx.state.exchanges(&vhost.name));
    let items = to_json(&cx, exchanges.map(AsRef::as_ref)).await;
    HistoryWriter::new(&cx)?.respond(items, Value::clone, |item| history_object(&cx, item))
}

/// Returns an exchange.
#[utoipa::path(get, path = "/exchanges/{vhost}/{exchange}", params(RangeParams))]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let exchange = find(&cx, vhost, name)?;
    let mut item = to_json(&cx, [exchange]).await.remove(0);
    item["incoming"] = json!([]);
    item["outgoing"] = json!([]);
    let object = history_object(&cx, &item);
    HistoryWriter::new(&cx)?.respond_one(item, &[object])
}

/// The exchange that `item` describes.
fn history_object<N>(cx: &RequestContext<N>, item: &Value) -> Object {
    let [vhost, name] = ["vhost", "name"].map(|key| item[key].as_str().unwrap_or_default());
    Object::Exchange(cx.state.vhost(vhost).map_or(0, |vhost| vhost.incarnation), name.into())
}

/// Declares an exchange with `type`, `durable`, `auto_delete`, `internal` and `arguments`.
#[utoipa::path(put, path = "/exchanges/{vhost}/{exchange}",
    responses((status = 201), (status = 204)))]
async fn put<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let declaration = ExchangeDeclaration {
        vhost: vhost.to_owned(),
        exchange: http::name::validate_short_string("exchange name", name.to_owned())?,
        kind: cx.body.string_or("type", "direct")?,
        durable: cx.body.bool_or("durable", false)?,
        auto_delete: cx.body.bool_or("auto_delete", false)?,
        internal: cx.body.bool_or("internal", false)?,
        arguments: table::from_json(&cx.body.object("arguments")?)?,
        user: cx.user.clone(),
    };
    Ok(ApiResponse::for_put(cx.node.declare_exchange(declaration).await?))
}

/// Deletes an exchange.
#[utoipa::path(delete, path = "/exchanges/{vhost}/{exchange}",
    params(("if-unused" = Option<bool>, Query)), responses((status = 204)))]
async fn delete<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    let deletion = ExchangeDeletion {
        vhost: vhost.to_owned(),
        exchange: name.to_owned(),
        if_unused: cx.query.is_true("if-unused"),
        user: cx.user.clone(),
    };
    cx.node.delete_exchange(deletion).await?;
    Ok(ApiResponse::NoContent)
}

/// Looks up an exchange that the user may view.
pub(super) fn find<'a, N: AdminApi>(
    cx: &'a RequestContext<N>,
    vhost: &str,
    name: &str,
) -> ApiResult<&'a Exchange> {
    cx.require_vhost_visible(vhost)?;
    cx.state.exchange(vhost, name).map(AsRef::as_ref).ok_or_else(ApiError::not_found)
}

async fn to_json<'a, N: AdminApi>(
    cx: &RequestContext<N>,
    exchanges: impl IntoIterator<Item = &'a Exchange>,
) -> Vec<Value> {
    let exchanges: Vec<&Exchange> = exchanges.into_iter().collect();
    let rates = &*cx.rates;
    let with_stats = !cx.query.is_true("disable_stats");
    let counters = if with_stats {
        cluster_stats::sum_exchange_counters(&cx.node.collect_reports(StatsQuery::EXCHANGES).await)
    } else {
        BTreeMap::new()
    };
    let delay_queue = |exchange: &Exchange| cx.state.delay_queue(&exchange.vhost, &exchange.name);
    let ids: Vec<u64> =
        exchanges.iter().copied().filter_map(delay_queue).map(|queue| queue.id.0).collect();
    let delay_queues = if with_stats && !ids.is_empty() {
        let query =
            StatsQuery { only_queues: Some(ids), head_timestamps: false, ..StatsQuery::QUEUES };
        cx.node.cluster_stats(query).await.queues
    } else {
        QueueInfoMap::default()
    };
    let to_json = |exchange: &Exchange| {
        let mut item = definition_to_json(exchange);
        item["user_who_performed_action"] = json!(&*exchange.user_who_performed_action);
        let policy = cx.state.exchange_policy(exchange);
        item["policy"] = json!(policy.map(|policy| &*policy.name));
        if with_stats {
            let key = (exchange.vhost.to_string(), exchange.name.to_string());
            let exchange_counters = counters.get(&key).copied().unwrap_or_default();
            item["message_stats"] =
                stats::for_exchange(&exchange_counters, rates, |sample| sample.exchanges.get(&key));
        }
        if let Some(queue) = delay_queue(exchange) {
            item["delay_queue"] = json!(&*queue.name);
            if let Some(info) = delay_queues.get(&queue.id).filter(|info| info.has_stats) {
                item["messages_delayed"] = json!(info.stats.delayed);
                item["messages_due"] = json!(info.stats.dead_letters);
            }
        }
        item
    };
    exchanges.into_iter().map(to_json).collect()
}

pub(super) fn definition_to_json(exchange: &Exchange) -> Value {
    json!({
        "name": &*exchange.name,
        "vhost": &*exchange.vhost,
        "type": exchange.kind.as_str(),
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "arguments": table::to_json(&exchange.arguments),
    })
}
