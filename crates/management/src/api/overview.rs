//! `/overview`.

use admin_api::AdminApi;
use admin_api::view::counters::{ChurnCounters, MessageCounters};
use admin_api::view::node::NodeStats;
use chrono::{DateTime, SecondsFormat, Utc};
use serde_json::{Map, Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::router::Route;
use super::vhosts::VhostTotals;
use super::{nodes, stats};
use crate::history::RETENTION;
use crate::history::readings::Object;
use crate::http::error::ApiResult;
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::sampler::{QueueDepth, Rates, SamplePair, rate_details};
use crate::version;

/// A JSON field name and the accessor for its value.
type ChurnField = (&'static str, fn(&ChurnCounters) -> u64);

/// The fields of `churn_rates` and of each node, named as in RabbitMQ.
pub(super) const CHURN_FIELDS: [ChurnField; 7] = [
    ("connection_created", |churn| churn.connection_created),
    ("connection_closed", |churn| churn.connection_closed),
    ("channel_created", |churn| churn.channel_created),
    ("channel_closed", |churn| churn.channel_closed),
    ("queue_declared", |churn| churn.queue_declared),
    ("queue_created", |churn| churn.queue_created),
    ("queue_deleted", |churn| churn.queue_deleted),
];

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(get)),
        Route::new(Access::Public, routes!(get_version)),
    ]
}

/// Returns cluster-wide totals and rates.
///
/// Users without monitoring access get the totals of their own virtual hosts and no node details.
#[utoipa::path(get, path = "/overview", params(RangeParams))]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let is_monitor = cx.user.is_monitor();
    let node = cx.node.stats();
    let vhosts = cx.monitored_vhosts();
    let (cluster_stats, queue_sums) = cx.node.cluster_totals().await;
    let connections = cluster_stats.connections.iter();
    let connections = connections.filter(|&connection| cx.can_view_object(connection)).count();
    let channels =
        cluster_stats.channels.iter().filter(|&channel| cx.can_view_object(channel)).count();
    let consumers: u64 =
        cluster_stats.channels.iter().map(|channel| u64::from(channel.consumers)).sum();
    let queues: usize = vhosts.iter().map(|vhost| cx.state.queue_count(&vhost.name)).sum();
    let exchanges: usize = vhosts.iter().map(|vhost| cx.state.exchanges(&vhost.name).count()).sum();
    let mut churn_totals = ChurnCounters::default();
    let mut message_totals = MessageCounters::default();
    for info in cluster_stats.nodes.values() {
        message_totals.add(&info.messages);
        churn_totals.add(&info.churn);
    }
    let mut totals = VhostTotals::default();
    totals.add_clients(&cluster_stats.nodes, &vhosts);
    for sum in queue_sums.iter().filter(|sum| cx.can_monitor_vhost(&sum.vhost)) {
        totals.add_queue(&sum.counters, QueueDepth::from_sum(sum));
    }
    if is_monitor {
        // Node-wide counters also cover deleted queues and unroutable messages.
        totals.messages = message_totals;
    }
    let rates = &*cx.rates;
    let sampled = rates.map(|sample| {
        if is_monitor {
            VhostTotals::sampled_for_cluster(sample)
        } else {
            VhostTotals::sampled_for_vhosts(&cx, &vhosts, sample)
        }
    });
    let message_stats = stats::for_totals(&totals.messages, &sampled, |sum| &sum.messages);
    let ages = RETENTION.map(|(age, _)| age);
    let mut item = json!({
        "management_version": version::RABBITMQ_VERSION,
        "rabbitmq_version": version::RABBITMQ_VERSION,
        "erlang_version": version::ERLANG_VERSION,
        "erlang_full_version": version::ERLANG_FULL_VERSION,
        "crypto_lib_version": version::CRYPTO_LIBRARY,
        "product_name": version::PRODUCT_NAME,
        "product_version": version::PRODUCT_VERSION,
        "rates_mode": "basic",
        "sample_retention_policies": {"global": ages, "basic": ages, "detailed": []},
        "cluster_name": node.cluster_name,
        "cluster_tags": cluster_tags(&cx),
        "node_tags": {},
        "release_series_support_status": "supported",
        "statistics_db_event_queue": 0,
        "disable_stats": false,
        "enable_queue_totals": false,
        "is_op_policy_updating_enabled": true,
        "default_queue_type": node.default_queue_type,
        "exchange_types": nodes::exchange_types(&node),
        "object_totals": {
            "connections": connections,
            "channels": channels,
            "queues": queues,
            "exchanges": exchanges,
        },
        "queue_totals": queue_totals(totals.depth, &sampled),
        "message_stats": message_stats,
        "churn_rates": churn(&churn_totals, rates),
    });
    if is_monitor {
        let node_stats: Vec<&NodeStats> =
            cluster_stats.nodes.values().filter_map(|info| info.stats.as_ref()).collect();
        item["node"] = json!(node.name);
        item["listeners"] = nodes::listeners_to_json(&node_stats);
        item["contexts"] = nodes::contexts_to_json(&node_stats, &cx.config.path_prefix, true);
        item["object_totals"]["consumers"] = json!(consumers);
    }
    let objects: Vec<Object> = if is_monitor {
        vec![Object::Cluster]
    } else {
        vhosts.iter().map(|vhost| Object::Vhost(vhost.incarnation)).collect()
    };
    HistoryWriter::new(&cx)?.respond_one(item, &objects)
}

/// Returns the RabbitMQ version that the node is compatible with.
#[utoipa::path(get, path = "/version")]
async fn get_version() -> ApiResponse {
    ApiResponse::Json(Value::from(version::RABBITMQ_VERSION))
}

fn cluster_tags<N: AdminApi>(cx: &RequestContext<N>) -> Value {
    let parameter = cx.state.global_parameter("cluster_tags");
    match parameter.map(|parameter| &parameter.value) {
        Some(tags @ Value::Object(_)) => tags.clone(),
        _ => json!({}),
    }
}

fn queue_totals(depth: QueueDepth, sampled: &SamplePair<VhostTotals>) -> Value {
    let mut totals = Map::new();
    for (name, details_key, value) in stats::DEPTH_FIELDS {
        let details = rate_details(sampled.signed_rate(|sum| value(&sum.depth)));
        totals.insert(name.to_owned(), json!(value(&depth)));
        totals.insert(details_key.to_owned(), details);
    }
    Value::Object(totals)
}

fn churn(churn: &ChurnCounters, rates: &Rates) -> Value {
    let mut object = Map::new();
    for (name, value) in CHURN_FIELDS {
        let rate = rates.counter_rate(|sample| Some(value(&sample.churn)));
        object.insert(name.to_owned(), json!(value(churn)));
        object.insert(format!("{name}_details"), rate_details(rate));
    }
    Value::Object(object)
}

/// Formats milliseconds since the Unix epoch as RabbitMQ does: `2026-01-31T12:00:00.000+00:00`,
/// always in UTC.
pub(super) fn format_timestamp(at_ms: u64) -> String {
    let time = i64::try_from(at_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(SecondsFormat::Millis, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_gregorian() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000+00:00");
        assert_eq!(format_timestamp(951_782_400_123), "2000-02-29T00:00:00.123+00:00");
        assert_eq!(format_timestamp(1_767_225_599_000), "2025-12-31T23:59:59.000+00:00");
    }
}
