//! `/overview`.

use admin_api::body::cluster::{Capability, Listener, ObjectTotals, Overview, Versions};
use admin_api::body::statistics::{Churn, MessageStats, QueueTotals, Statistics as _};
use admin_api::version;
use admin_api::view::node::NodeStats;
use admin_api::view::queue::QueueDepth;
use chrono::{DateTime, SecondsFormat, Utc};
use model::counters::{ChurnCounters, MessageCounters};
use model::gauges::ClientGauges;
use serde_json::json;

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::nodes;
use super::router::{Route, handler};
use super::vhosts::VhostTotals;
use crate::history::RETENTION;
use crate::history::readings::Object;
use crate::http::error::ApiResult;
use crate::http::list;
use crate::http::object::Joined;
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(get)),
        Route::new(Access::Public, handler!(get_version)),
    ]
}

/// Returns cluster-wide totals and rates.
///
/// Users without monitoring access get the totals of their own virtual hosts and no node details.
#[utoipa::path(get, path = "/overview", params(RangeParams, list::ItemParams),
    responses((status = 200, body = Overview)))]
async fn get(cx: RequestContext) -> ApiResult {
    let is_monitor = cx.user.is_monitor();
    let node = cx.node.stats();
    let vhosts = cx.monitored_vhosts();
    let (cluster_stats, queue_sums) = cx.cluster_totals().await;
    let mut clients = cluster_stats.client_gauges;
    if !is_monitor {
        clients = ClientGauges::default();
        let own = cluster_stats.connections.iter().filter(|&it| cx.owns(it));
        own.for_each(|connection| clients += connection.gauges());
    }
    let [connections, channels] =
        [clients.connections, clients.channels].map(|it| it.try_into().unwrap_or(usize::MAX));
    let queues: usize = vhosts.iter().map(|vhost| cx.state.listed_queue_count(&vhost.name)).sum();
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
    let samples = cx.rates.map(|sample| {
        Some(if is_monitor {
            VhostTotals::sampled_for_cluster(sample)
        } else {
            VhostTotals::sampled_for_vhosts(&vhosts, sample)
        })
    });
    let node_stats: Vec<&NodeStats> =
        cluster_stats.nodes.values().filter_map(|info| info.stats.as_ref()).collect();
    let listeners = nodes::all_listeners(&node_stats).map(|(on, it)| Listener::new(&on.name, it));
    let tags = cx.state.global_parameter("cluster_tags").and_then(|tags| tags.value.as_object());
    let consumers = is_monitor.then_some(clients.consumers);
    let overview = Overview {
        exchange_types: Capability::exchange_types(&node),
        cluster_name: node.cluster_name,
        cluster_tags: tags.cloned().unwrap_or_default(),
        versions: Versions::new(),
        default_queue_type: node.default_queue_type,
        object_totals: ObjectTotals { connections, channels, exchanges, queues, consumers },
        queue_totals: QueueTotals::new(&totals.depth, &samples.map(|sum| Some(sum.depth))),
        message_stats: MessageStats::new(&totals.messages, &samples.map(|sum| Some(sum.messages))),
        churn_rates: Churn::new(&churn_totals, &cx.rates.map(|sample| Some(sample.churn))),
        node: is_monitor.then_some(node.name),
        listeners: is_monitor.then(|| listeners.collect()),
    };
    let ages = RETENTION.map(|(age, _)| age);
    let mut constants = json!({
        "management_version": version::RABBITMQ_VERSION,
        "sample_retention_policies": {"global": ages, "basic": ages, "detailed": []},
        "rates_mode": "basic", "node_tags": {}, "release_series_support_status": "supported",
        "statistics_db_event_queue": 0, "disable_stats": false, "enable_queue_totals": false,
        "is_op_policy_updating_enabled": true,
    });
    if is_monitor {
        constants["contexts"] = nodes::contexts_to_json(&node_stats, &cx.config.path_prefix, true);
    }
    let item = Joined(overview, constants);
    let objects: Vec<Object> = if is_monitor {
        vec![Object::Cluster]
    } else {
        vhosts.iter().map(|vhost| Object::Vhost(vhost.incarnation)).collect()
    };
    HistoryWriter::new(&cx)?.respond_one(item, &objects)
}

/// Returns the RabbitMQ version that the node is compatible with.
#[utoipa::path(get, path = "/version",
    responses((status = 200, body = String, content_type = "application/json")))]
async fn get_version() -> ApiResponse {
    ApiResponse::json(&version::RABBITMQ_VERSION)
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
