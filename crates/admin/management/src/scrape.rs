//! The metrics listener: `/metrics`, `/metrics/per-object`, `/metrics/detailed`.

use std::sync::Arc;

use admin_api::AdminApi;
use admin_api::stats_query::StatsQuery;
use admin_api::view::report::NodeReport;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use metadata::objects::exchange::Exchange;
use metadata::pattern::Matcher;
use model::address::ClientAddress;
use model::id::NodeId;
use prometheus::TEXT_FORMAT;

use crate::api::authentication::check_credentials;
use crate::clock::now_ms;
use crate::http::client::ClientCertificate;
use crate::http::credentials::Credentials;
use crate::http::error::{ApiError, ApiResult};
use crate::http::uri::Query;
use crate::metrics::aggregated;
use crate::metrics::detailed::{self, Selection};
use crate::metrics::family::{MetricFamilies, to_f64};
use crate::metrics::{
    clients, exchanges, health, identity, journals, links, memory, raft, reconciliation,
};

const PER_OBJECT_FAMILIES: [&str; 9] = [
    "queue_coarse_metrics",
    "queue_metrics",
    "queue_consumer_count",
    "queue_delivery_metrics",
    "queue_exchange_metrics",
    "exchange_metrics",
    "connection_coarse_metrics",
    "channel_metrics",
    "ra_metrics",
];

/// The families that describe individual queues and therefore include `rabbitmq_queue_info`.
const QUEUE_INFO_FAMILIES: [&str; 3] =
    ["queue_coarse_metrics", "queue_metrics", "queue_consumer_count"];

const NEEDS_LOGIN: &str = "these metrics name queues and clients; send the credentials of a user with \
                           the tag monitoring, or scrape /metrics without credentials";

/// Whether the client may see the names of objects.
///
/// # Errors
/// Refuses credentials that are wrong, or whose user lacks the tag `monitoring`.
pub(crate) async fn may_see_names(node: &dyn AdminApi, request: &Parts) -> ApiResult<bool> {
    if request.extensions.get::<ClientAddress>().is_some_and(|it| it.is_local())
        || request.extensions.get::<ClientCertificate>().is_some()
    {
        return Ok(true);
    }
    let headers = &request.headers;
    let credentials = Credentials::from_bearer(headers).or(Credentials::from_headers(headers));
    let Some(Credentials { user, password }) = credentials else { return Ok(false) };
    let user = check_credentials(node, request, &user, Some(password.as_slice())).await?;
    user.is_monitor().then_some(true).ok_or_else(|| ApiError::not_authorised(NEEDS_LOGIN))
}

/// Handles a scrape request.
pub(crate) async fn handle(node: Arc<dyn AdminApi>, request: &Parts, has_names: bool) -> Response {
    let query = Query::new(request.uri.clone());
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    let mut families =
        if has_names { MetricFamilies::default() } else { MetricFamilies::without_names() };
    match request.uri.path().trim_end_matches('/') {
        "/metrics/per-object" | "/metrics/detailed" if !has_names => {
            return ApiError::not_authenticated(NEEDS_LOGIN).into_response();
        }
        "/metrics" => {
            identity::write(node.as_ref(), &mut families, "aggregated");
            write_common(node.as_ref(), &mut families, true).await;
        }
        "/metrics/per-object" => {
            identity::write(node.as_ref(), &mut families, "per-object");
            write_common(node.as_ref(), &mut families, false).await;
            let selection = Selection {
                families: PER_OBJECT_FAMILIES.map(str::to_owned).into_iter().collect(),
                ..Selection::default()
            };
            write_object_families(node.as_ref(), &mut families, &selection).await;
        }
        "/metrics/detailed" => {
            identity::write(node.as_ref(), &mut families, "detailed");
            let selection = match parse_selection(&query) {
                Ok(selection) => selection,
                Err(reason) => return (StatusCode::BAD_REQUEST, reason).into_response(),
            };
            write_cluster_families(node.as_ref(), &mut families, &selection);
            families.set_prefix("rabbitmq_detailed_");
            write_node_families(node.as_ref(), &mut families, &selection);
            write_object_families(node.as_ref(), &mut families, &selection).await;
        }
        _ => return StatusCode::NOT_FOUND.into_response(),
    }
    let content_type = format!("{TEXT_FORMAT}; charset=utf-8");
    ([(header::CONTENT_TYPE, content_type)], families.encode()).into_response()
}

fn parse_selection(query: &Query) -> Result<Selection, String> {
    let queue = match query.get("queue") {
        None | Some("") => None,
        Some(pattern) => Some(
            Matcher::filter(pattern).map_err(|error| format!("invalid queue pattern: {error}"))?,
        ),
    };
    Ok(Selection {
        families: query.get_all("family").map(str::to_owned).collect(),
        vhosts: query.get_all("vhost").map(str::to_owned).collect(),
        queue,
    })
}

/// Writes the node-wide families. `with_sums` must be false if per-object families follow, because
/// they use the same names.
async fn write_common(node: &dyn AdminApi, families: &mut MetricFamilies, with_sums: bool) {
    memory::write(families, node.memory());
    let stats = node.stats();
    let state = node.state();
    let now_ms = now_ms();
    // Report only local objects, because dashboards sum over all nodes.
    let report = node.collect_reports(StatsQuery::SUMS.local_only()).await.into_iter().next();
    let report = report.unwrap_or_else(|| NodeReport::empty(NodeId(0)));
    aggregated::write_object_counts(families, &state, &report);
    aggregated::write_node(families, &stats, now_ms);
    aggregated::write_journal(families, &stats);
    health::write(families, &stats, &node.certificates());
    let unreachable = node.other_nodes().iter().filter(|other| !other.running).count();
    let help = "Cluster members that this node is not connected to";
    families.gauge("rabbitmq_unreachable_cluster_peers_count", help, unreachable as u64);
    families.gauges(
        "leveret_peer_send_queue_bytes",
        "Size of the messages that wait to be written to another node",
        stats
            .links
            .iter()
            .map(|link| (vec![("peer", link.name.as_str())], to_f64(link.unwritten_bytes))),
    );
    let counters = node.counters();
    let client_gauges = report.client_gauges();
    aggregated::write_globals(families, &counters, client_gauges.consumers);
    aggregated::write_churn(families, &counters);
    aggregated::write_auth(families, &counters);
    if with_sums {
        aggregated::write_queues(families, &report.queue_gauges, &counters.queues, now_ms);
        exchanges::write_delayed(families, &state, &report.queues, &Selection::default());
        exchanges::write_routed_sum(families, counters.routed_copies);
        clients::write_sums(families, &client_gauges, &counters.messages());
    }
    let members = node.raft_members();
    raft::write_node(families, &members, node.hibernations());
    reconciliation::write(families, &node.local_reconciliation_report());
    links::write(families, &node.local_links());
    journals::write(families, &state, &node.journal_copies());
    if with_sums {
        raft::write_sums(families, &members);
        let series = report.queue_gauges.commit_latency.map(|max| (Vec::new(), max.as_secs_f64()));
        raft::write_commit_latency(families, series);
    }
}

fn write_node_families(node: &dyn AdminApi, families: &mut MetricFamilies, selection: &Selection) {
    let is_requested = |family: &str| selection.families.contains(family);
    if is_requested("node_coarse_metrics") || is_requested("node_metrics") {
        aggregated::write_node(families, &node.stats(), now_ms());
    }
    if is_requested("node_persister_metrics") {
        aggregated::write_journal(families, &node.stats());
    }
    if is_requested("connection_churn_metrics") {
        aggregated::write_churn(families, &node.counters());
    }
    if is_requested("auth_attempt_metrics") {
        aggregated::write_auth(families, &node.counters());
    }
}

async fn write_object_families(
    node: &dyn AdminApi,
    families: &mut MetricFamilies,
    selection: &Selection,
) {
    let is_requested =
        |family: &str| selection.families.iter().any(|name| name.starts_with(family));
    let query = StatsQuery {
        queues: is_requested("queue_") || is_requested("ra_metrics"),
        head_timestamps: is_requested("queue_metrics"),
        connections: is_requested("connection_coarse_metrics")
            || is_requested("connection_metrics")
            || is_requested("channel_"),
        channels: is_requested("channel_"),
        ..StatsQuery::QUEUES.local_only()
    };
    let cluster_stats = node.cluster_stats(query.clone()).await;
    let state = node.state();
    if query.queues {
        let queues = cluster_stats.queues.into_iter();
        let stats = queues.map(|(id, queue)| (id, queue.stats)).collect();
        detailed::write_queues(families, &state, &stats, selection);
        if QUEUE_INFO_FAMILIES.into_iter().any(is_requested) {
            detailed::write_queue_info(families, &state, &stats, &node.raft_members(), selection);
        }
    }
    if is_requested("exchange_metrics") {
        let delay_queues = state.all_queues().filter(|queue| queue.delayed_exchange.is_some());
        let only_queues = Some(delay_queues.map(|queue| queue.id.0).collect());
        let query = StatsQuery { queues: true, only_queues, ..StatsQuery::EXCHANGES.local_only() };
        for report in node.collect_reports(query).await {
            exchanges::write_exchanges(families, &report.exchanges, selection);
            exchanges::write_delayed(families, &state, &report.queues, selection);
        }
    }
    if is_requested("queue_exchange_metrics") {
        exchanges::write_routed(families, &state, &node.queue_exchange_counters(), selection);
    }
    if is_requested("connection_coarse_metrics") || is_requested("connection_metrics") {
        clients::write_connections(families, &cluster_stats.connections);
    }
    if is_requested("channel_") {
        clients::write_channels(families, &cluster_stats.channels);
    }
    if selection.families.contains("ra_metrics") {
        raft::write_members(families, &state, &node.raft_members(), selection);
    }
}

fn write_cluster_families(
    node: &dyn AdminApi,
    families: &mut MetricFamilies,
    selection: &Selection,
) {
    let state = node.state();
    let is_requested = |family: &str| selection.families.contains(family);
    if is_requested("vhost_status") {
        let series = state.vhosts().map(|vhost| (vec![("vhost", &*vhost.name)], 1.0));
        let help = "Whether a given vhost is running";
        families.gauges("rabbitmq_cluster_vhost_status", help, series);
    }
    let exchanges: Vec<_> = state.vhosts().flat_map(|vhost| state.exchanges(&vhost.name)).collect();
    if is_requested("exchange_names") {
        let series = exchanges.iter().map(|exchange| (exchange_labels(exchange), 1.0));
        let help = "Enumerates exchanges without any additional info";
        families.gauges("rabbitmq_cluster_exchange_name", help, series);
    }
    if is_requested("exchange_bindings") {
        let series = exchanges.iter().map(|exchange| {
            let count = state.bindings_from(&exchange.vhost, &exchange.name).count();
            (exchange_labels(exchange), to_f64(count as u64))
        });
        let help = "Number of bindings for an exchange";
        families.gauges("rabbitmq_cluster_exchange_bindings", help, series);
    }
}

fn exchange_labels(exchange: &Exchange) -> Vec<(&str, &str)> {
    let kind = exchange.kind.as_str();
    vec![("vhost", &*exchange.vhost), ("exchange", &*exchange.name), ("type", kind)]
}
