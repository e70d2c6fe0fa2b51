//! `/discards`: the messages that the nodes have recently discarded.

use std::collections::BTreeSet;

use admin_api::body::discards::{Discard, DiscardGroup, RecentDiscards};
use admin_api::request::{Discards, NodesExt as _};
use admin_api::view::discards::{self, DiscardQuery, DiscardReport, SeriesReport};
use metadata::access::{self, Right};
use model::address::qualified_node_name;
use model::discards::{DiscardReason, Publisher, Source};
use serde::Deserialize;

use super::access::{Access, UserObject};
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

const MAX_SERIES: usize = 200;
const DEFAULT_MESSAGES: usize = 20;
/// An estimate of the memory for the responses of the nodes, which are usually much smaller.
const RESPONSE_BYTES: usize = 2 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::Management, handler!(list)).alias("/discards/{vhost}")]
}

/// The query of a listing of recent discards.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct DiscardParams {
    /// Selects the discards of this queue.
    queue: Option<String>,
    /// Selects the discards of this exchange. The default exchange is `amq.default`.
    exchange: Option<String>,
    /// Selects one reason.
    reason: Option<String>,
    /// The number of messages for each source and reason. The default is 20.
    count: Option<usize>,
}

impl UserObject for Publisher {
    fn owner(&self) -> (&str, Option<&str>) {
        (&self.user, self.user_backend.as_deref())
    }
}

/// Lists recent discards by source and reason.
///
/// The messages are included only with a `vhost` in the path, and require read permission on their
/// queue, or on their exchange and its topic. A node forgets its discards when it restarts.
#[utoipa::path(get, path = "/discards", params(DiscardParams),
    responses((status = 200, body = RecentDiscards)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhost = cx.param("vhost");
    let visible: BTreeSet<&str> =
        cx.visible_vhosts(vhost)?.into_iter().map(|vhost| &*vhost.name).collect();
    let DiscardParams { queue, exchange, reason, count } = cx.query.decode()?;
    let source = match (queue, exchange.as_deref()) {
        (Some(_), Some(_)) => return Err(ApiError::bad_request("give either queue or exchange")),
        (None, Some("amq.default")) => Some(Source::Exchange(String::new())),
        (queue, _) => queue.map(Source::Queue).or(exchange.map(Source::Exchange)),
    };
    let reasons = reason.as_deref().map(parse_reason).transpose()?.into_iter().collect();
    // The counts are statistics, which an administrator sees even without a permission entry.
    let access = match vhost {
        Some(vhost) => cx.user.access(&cx.state, vhost).await.ok(),
        None => None,
    };
    let max_messages = if access.is_some() { count.unwrap_or(DEFAULT_MESSAGES) } else { 0 };
    let query = DiscardQuery {
        vhost: vhost.map(str::to_owned),
        source,
        reasons,
        selector: None,
        max_messages,
    };
    let _memory = cx.memory.reserve(RESPONSE_BYTES).await?;
    let (mut all, unreachable_nodes) = collect(&cx, query).await;
    all.retain(|report| visible.contains(report.vhost.as_str()));
    let omitted = all.len().saturating_sub(MAX_SERIES) as u64;
    let mut series = Vec::new();
    for mut report in all.into_iter().take(MAX_SERIES) {
        report.messages.truncate(max_messages);
        series.push(match &access {
            Some(access) => describe(&cx, access, report).await,
            None => describe_counts(report),
        });
    }
    Ok(ApiResponse::json(&RecentDiscards { series, omitted, unreachable_nodes }))
}

fn parse_reason(label: &str) -> ApiResult<DiscardReason> {
    DiscardReason::ALL.into_iter().find(|reason| reason.label() == label).ok_or_else(|| {
        let labels = DiscardReason::ALL.map(DiscardReason::label).join(", ");
        ApiError::bad_request(format!("unknown reason '{label}'; use one of {labels}"))
    })
}

/// Returns the merged series of all nodes, and the names of the nodes that have not responded.
pub(super) async fn collect(
    cx: &RequestContext,
    query: DiscardQuery,
) -> (Vec<SeriesReport>, Vec<String>) {
    let (mut all, mut responded) = (Vec::new(), BTreeSet::new());
    for (node, outcome) in cx.node.broadcast(Discards { query }).await {
        if let Ok(series) = outcome {
            responded.insert(node);
            all.extend(series);
        }
    }
    let missing = cx.state.nodes().filter(|node| !node.lost && !responded.contains(&node.id));
    (discards::merge(all), missing.map(|node| qualified_node_name(&node.name)).collect())
}

/// Whether the user may read a message that `source` has discarded: in a queue as a consumer could,
/// and at an exchange as a binding could.
pub(super) async fn may_read(
    cx: &RequestContext,
    access: &access::Access,
    source: &Source<String>,
    routing_key: &str,
) -> bool {
    let check = |access: &access::Access| match source {
        Source::Queue(queue) => access.check_queue(&cx.state, Right::Read, queue),
        Source::Exchange(name) => access.check_exchange_message(&cx.state, name, routing_key),
    };
    cx.user.authorize(access, check).await.is_ok()
}

/// Converts a series, without the messages that the user may not read.
pub(super) async fn describe(
    cx: &RequestContext,
    access: &access::Access,
    mut series: SeriesReport,
) -> DiscardGroup {
    if series.is_private && !cx.user.is_administrator() {
        return describe_counts(series);
    }
    let mut messages = Vec::new();
    for message in std::mem::take(&mut series.messages) {
        if may_read(cx, access, &series.source, &message.routing_key).await {
            messages.push(describe_message(cx, message));
        }
    }
    DiscardGroup { messages, ..describe_counts(series) }
}

fn describe_counts(series: SeriesReport) -> DiscardGroup {
    let (source_type, source) = match series.source {
        Source::Queue(name) => ("queue", name),
        Source::Exchange(name) => ("exchange", name),
    };
    DiscardGroup {
        vhost: series.vhost,
        source_type: source_type.to_owned(),
        source,
        reason: series.reason.label().to_owned(),
        count: series.count,
        listed: series.listed,
        first_at: series.first_at,
        last_at: series.last_at,
        messages: Vec::new(),
    }
}

fn describe_message(cx: &RequestContext, message: DiscardReport) -> Discard {
    let publisher = message.publisher.filter(|publisher| cx.can_view_object(publisher));
    let (user, connection) = publisher.map(|it| (it.user, it.connection)).unzip();
    Discard {
        time: message.at,
        exchange: message.exchange,
        routing_key: message.routing_key,
        message_id: message.message_id,
        correlation_id: message.correlation_id,
        payload_bytes: message.body_bytes,
        user: user.or(message.user_id),
        connection,
        app_id: message.app_id,
    }
}
