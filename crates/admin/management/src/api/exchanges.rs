//! `/exchanges`.

use std::collections::BTreeMap;

use admin_api::body::statistics::{ExchangeStats, Statistics as _};
use admin_api::cluster_stats::{self, QueueInfoMap};
use admin_api::response;
use admin_api::stats_query::StatsQuery;
use admin_api::view::queue::QueueStats;
use client_api::request::{ExchangeDeclare, Request};
use metadata::objects::exchange::Exchange;
use metadata::state::State;
use model::counters::ExchangeCounters;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::loss::Removal;
use super::router::{Route, handler};
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::Joined;
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::http::{self, list, table};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list)).alias("/exchanges/{vhost}"),
        Route::new(Access::Management, handler!(get)),
        Route::new(Access::VhostPermission, handler!(put)),
        Route::new(Access::VhostPermission, handler!(delete)).removes(Removal::Exchange),
    ]
}

response! {
    #[schema(as = Exchange)]
    struct ExchangeBody<'a>(exchange: &'a Exchange, state: &'a State, delayed: Option<&QueueStats>) {
        /// Empty for the default exchange.
        name: &'a str = &exchange.name,
        vhost: &'a str = &exchange.vhost,
        r#type: &'a str = exchange.kind.as_str(),
        durable: bool = exchange.durable,
        auto_delete: bool = exchange.auto_delete,
        /// Whether clients may not publish to the exchange.
        internal: bool = exchange.internal,
        arguments: Map<String, Value> = table::to_json(&exchange.arguments),
        user_who_performed_action: &'a str = &exchange.user_who_performed_action,
        policy: Option<&'a str> = state.exchange_policy(exchange).map(|policy| &*policy.name),
    } optional {
        /// Absent with `disable_stats`.
        message_stats: ExchangeStats,
        /// Absent with `disable_stats`.
        message_balance: ExchangeBalance,
        /// The queue that stores the messages of an `x-delayed-message` exchange.
        delay_queue: &'a str =
            state.delay_queue(&exchange.vhost, &exchange.name).map(|queue| &*queue.name),
        /// Messages whose delay has not elapsed. Absent for other types, with `disable_stats`, or
        /// if the delay queue did not report.
        messages_delayed: u64 = delayed.map(|stats| stats.delayed),
        /// Messages that are due, but that their target queues have not confirmed yet. Present with
        /// `messages_delayed`.
        messages_due: u64 = delayed.map(|stats| stats.dead_letters),
    }
}

response! {
    /// Where the messages that clients published to an exchange went: `received` equals
    /// `routed + unroutable + returned`. Each running node contributes its counts since its start.
    struct ExchangeBalance(counters: &ExchangeCounters) {
        received: u64 = counters.publish_in,
        /// Messages that were routed to at least one queue.
        routed: u64 = counters.routed,
        /// Messages that matched no queue and were dropped.
        unroutable: u64 = counters.drop_unroutable,
        /// Messages that matched no queue and were returned, because they were `mandatory`.
        returned: u64 = counters.return_unroutable,
        /// The routed messages, counted once for each of their queues.
        copies: u64 = counters.publish_out,
        /// Copies that their queue refused, or did not confirm in time.
        refused: u64 = counters.refused,
        /// Copies that their queue dropped as duplicates.
        duplicate: u64 = counters.duplicate,
    }
}

/// The properties of a new exchange.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default)]
#[schema(examples(json!({"type": "topic", "durable": true})))]
struct ExchangeDeclaration {
    /// One of the `exchange_types` of the overview; `direct` by default.
    r#type: Option<String>,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: Map<String, Value>,
}

/// Lists exchanges.
#[utoipa::path(get, path = "/exchanges",
    params(list::ListParams, RangeParams, ("disable_stats" = Option<bool>, Query)),
    responses((status = 200, body = Vec<ExchangeBody<'_>>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let exchanges = vhosts.iter().flat_map(|vhost| cx.state.exchanges(&vhost.name));
    let exchanges: Vec<&Exchange> = exchanges.map(AsRef::as_ref).collect();
    let stats = CollectedStats::fetch(&cx, &exchanges).await;
    let describe = |exchange| stats.describe(&cx, exchange);
    HistoryWriter::new(&cx)?.respond(exchanges, describe, |item| history_object(&cx, item))
}

/// Returns an exchange.
#[utoipa::path(get, path = "/exchanges/{vhost}/{exchange}",
    params(RangeParams, list::ItemParams, ("disable_stats" = Option<bool>, Query)),
    responses((status = 200, body = ExchangeBody<'_>)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let exchange = find(&cx, vhost, name)?;
    let item = CollectedStats::fetch(&cx, &[exchange]).await.describe(&cx, exchange);
    let item = Joined(item, json!({"incoming": [], "outgoing": []}));
    HistoryWriter::new(&cx)?.respond_one(item, &[history_object(&cx, exchange)])
}

fn history_object(cx: &RequestContext, exchange: &Exchange) -> Object {
    let vhost = cx.state.vhost(&exchange.vhost).map_or(0, |vhost| vhost.incarnation);
    Object::Exchange(vhost, exchange.name.clone())
}

/// Declares an exchange.
#[utoipa::path(put, path = "/exchanges/{vhost}/{exchange}", request_body = ExchangeDeclaration,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let ExchangeDeclaration { r#type, durable, auto_delete, internal, arguments } = cx.decode()?;
    let declaration = ExchangeDeclare {
        channel: 0,
        passive: false,
        exchange: http::name::validate_short_string("exchange name", name.to_owned())?,
        kind: r#type.unwrap_or_else(|| "direct".to_owned()),
        durable,
        auto_delete,
        internal,
        arguments: table::from_json(&arguments)?,
    };
    cx.node.perform(&cx.user, vhost, Request::ExchangeDeclare(declaration)).await?;
    Ok(ApiResponse::for_put(cx.state.exchange(vhost, name).is_none()))
}

/// Deletes an exchange.
#[utoipa::path(delete, path = "/exchanges/{vhost}/{exchange}",
    params(
        ("if-unused" = Option<bool>, Query,
            description = "Fails with 400 if the queue has consumers, or the exchange has bindings."),
    ),
    responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx, vhost, name)?;
    let (exchange, if_unused) = (name.to_owned(), cx.query.is_true("if-unused"));
    cx.node
        .perform(&cx.user, vhost, Request::ExchangeDelete { channel: 0, exchange, if_unused })
        .await?;
    Ok(ApiResponse::NoContent)
}

/// Looks up an exchange that the user may view.
pub(super) fn find<'a>(cx: &'a RequestContext, vhost: &str, name: &str) -> ApiResult<&'a Exchange> {
    cx.require_vhost_visible(vhost)?;
    cx.state
        .exchange(vhost, name)
        .map(AsRef::as_ref)
        .ok_or_else(|| ApiError::missing_in("Exchange", vhost, name))
}

/// The statistics of some exchanges, as the nodes report them.
#[derive(Default)]
struct CollectedStats {
    /// By virtual host and name; `None` with `disable_stats`.
    counters: Option<BTreeMap<(String, String), ExchangeCounters>>,
    delay_queues: QueueInfoMap,
}

impl CollectedStats {
    async fn fetch(cx: &RequestContext, exchanges: &[&Exchange]) -> Self {
        let mut stats = Self::default();
        if cx.query.is_true("disable_stats") {
            return stats;
        }
        let reports = cx.collect_reports(StatsQuery::EXCHANGES).await;
        stats.counters = Some(cluster_stats::sum_exchange_counters(&reports));
        let queues =
            exchanges.iter().filter_map(|item| cx.state.delay_queue(&item.vhost, &item.name));
        let ids: Vec<u64> = queues.map(|queue| queue.id.0).collect();
        if !ids.is_empty() {
            let query =
                StatsQuery { only_queues: Some(ids), head_timestamps: false, ..StatsQuery::QUEUES };
            stats.delay_queues = cx.cluster_stats(query).await.queues;
        }
        stats
    }

    fn describe<'a>(&self, cx: &'a RequestContext, exchange: &'a Exchange) -> ExchangeBody<'a> {
        let stats = self.counters.as_ref().map(|all| {
            let key = (exchange.vhost.to_string(), exchange.name.to_string());
            let counters = all.get(&key).copied().unwrap_or_default();
            let samples = cx.rates.map(|sample| sample.exchanges.get(&key).copied());
            (ExchangeStats::new(&counters, &samples), ExchangeBalance::new(&counters))
        });
        let (message_stats, message_balance) = stats.unzip();
        let queue = cx.state.delay_queue(&exchange.vhost, &exchange.name);
        let info = queue.and_then(|queue| self.delay_queues.get(&queue.id));
        let delayed = info.filter(|info| info.has_stats).map(|info| &info.stats);
        let body = ExchangeBody::new(exchange, &cx.state, delayed);
        ExchangeBody { message_stats, message_balance, ..body }
    }
}
