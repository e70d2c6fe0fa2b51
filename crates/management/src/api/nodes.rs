//! `/nodes`, `/cluster-name`.

mod links;

use std::collections::BTreeMap;

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::view::counters::ChurnCounters;
use admin_api::view::node::{Listener, NodeStats, RemoteNodeStatus};
use metadata::command::Command;
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::queue::QueueKind;
use serde_json::{Map, Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::overview::CHURN_FIELDS;
use super::router::Route;
use crate::clock::now_ms;
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::sampler::rate_details;
use crate::version;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Monitoring, routes!(list)),
        Route::new(Access::Monitoring, routes!(get)),
        Route::new(Access::Monitoring, routes!(memory_bytes)),
        Route::new(Access::Monitoring, routes!(memory_percent)),
        Route::new(Access::Management, routes!(cluster_name)),
        Route::new(Access::Administrator, routes!(rename_cluster)),
        Route::new(Access::Management, routes!(delete_cluster_name)).undocumented(),
        Route::new(Access::Monitoring, routes!(auth_attempts))
            .alias("/auth/attempts/{node}/source"),
    ]
}

/// Lists the nodes of the cluster.
#[utoipa::path(get, path = "/nodes", params(list::ListParams, RangeParams))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let reachable = fetch_node_stats(&cx).await;
    let mut nodes: Vec<Value> =
        reachable.values().map(|(stats, churn)| to_json(&cx, stats, churn)).collect();
    let unreachable = cx.node.other_nodes();
    let unreachable = unreachable.iter().filter(|other| !reachable.contains_key(&other.name));
    nodes.extend(unreachable.map(unreachable_to_json));
    nodes.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    let object = |node: &Value| Object::Node(node["name"].as_str().unwrap_or_default().into());
    HistoryWriter::new(&cx)?.respond(nodes, Value::clone, object)
}

/// Returns a node.
#[utoipa::path(get, path = "/nodes/{node}", params(RangeParams))]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let item = match find_node(&cx, name).await? {
        NodeLookup::Reachable(stats, churn) => to_json(&cx, &stats, &churn),
        NodeLookup::Unreachable(other) => unreachable_to_json(&other),
    };
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Node(name.into())])
}

/// Returns the memory usage of a node in bytes.
#[utoipa::path(get, path = "/nodes/{node}/memory")]
async fn memory_bytes<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    memory(&cx, name, false).await
}

/// Returns the memory usage of a node in percent.
#[utoipa::path(get, path = "/nodes/{node}/memory/relative")]
async fn memory_percent<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    memory(&cx, name, true).await
}

async fn memory<N: AdminApi>(cx: &RequestContext<N>, name: &str, relative: bool) -> ApiResult {
    let NodeLookup::Reachable(stats, _) = find_node(cx, name).await? else {
        return Ok(list::respond_one(json!({ "memory": "not_available" }), &cx.query));
    };
    let is_local = cx.node.stats().name == name;
    let query = if is_local { StatsQuery::QUEUES.local_only() } else { StatsQuery::QUEUES };
    let queues = cx.node.cluster_stats(query).await.queues;
    let (mut classic, mut quorum, mut streams, mut bodies) = (0, 0, 0, 0);
    for (id, queue) in queues.into_iter().filter(|(_, queue)| queue.placement.node == name) {
        match cx.state.queue_by_id(id).map(|queue| queue.kind) {
            Some(QueueKind::Quorum) => quorum += queue.stats.memory,
            Some(QueueKind::Stream) => streams += queue.stats.memory,
            Some(QueueKind::Classic) | None => classic += queue.stats.memory,
        }
        bodies += queue.stats.in_memory_bytes;
    }
    let total = stats.memory_used;
    let mut breakdown = Map::new();
    // Tools require every key, so categories that do not apply are reported as 0.
    for key in [
        "connection_readers",
        "connection_writers",
        "connection_channels",
        "connection_other",
        "quorum_queue_dlx_procs",
        "stream_queue_replica_reader_procs",
        "stream_queue_coordinator_procs",
        "plugins",
        "metadata_store",
        "other_proc",
        "metrics",
        "mgmt_db",
        "mnesia",
        "quorum_ets",
        "metadata_store_ets",
        "other_ets",
        "msg_index",
        "code",
        "atom",
        "allocated_unused",
        "reserved_unallocated",
    ] {
        breakdown.insert(key.to_owned(), json!(0));
    }
    let measured = [
        ("queue_procs", classic),
        ("quorum_queue_procs", quorum),
        ("stream_queue_procs", streams),
        ("binary", bodies),
        ("other_system", total.saturating_sub(classic + quorum + streams + bodies)),
    ];
    for (key, bytes) in measured {
        let value = if relative { percent(bytes, total) } else { bytes };
        breakdown.insert(key.to_owned(), json!(value));
    }
    if relative {
        breakdown.insert("total".to_owned(), json!(100));
    } else {
        breakdown.insert("strategy".to_owned(), json!("rss"));
        let totals = json!({"rss": total, "allocated": total, "erlang": total});
        breakdown.insert("total".to_owned(), totals);
    }
    Ok(list::respond_one(json!({ "memory": breakdown }), &cx.query))
}

fn percent(part: u64, total: u64) -> u64 {
    part.saturating_mul(100).checked_div(total).unwrap_or(0)
}

/// Returns the name of the cluster.
#[utoipa::path(get, path = "/cluster-name")]
async fn cluster_name<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    ApiResponse::Json(json!({"name": cx.node.stats().cluster_name}))
}

/// Renames the cluster to `name`.
#[utoipa::path(put, path = "/cluster-name", responses((status = 204)))]
async fn rename_cluster<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let value = Value::from(cx.body.string("name")?);
    let command =
        Command::PutGlobalParameter(GlobalParameter { name: "cluster_name".into(), value });
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Refuses to delete the name of the cluster.
#[utoipa::path(delete, path = "/cluster-name")]
async fn delete_cluster_name() -> ApiError {
    ApiError::method_not_allowed()
}

/// Returns the authentication counters of a node.
#[utoipa::path(get, path = "/auth/attempts/{node}")]
async fn auth_attempts<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let NodeLookup::Reachable(stats, _) = find_node(&cx, name).await? else {
        return Err(ApiError::unavailable(format!("node {name} did not respond")));
    };
    let rows = [("amqp091", stats.auth), ("http", stats.http_auth)].map(|(protocol, auth)| {
        json!({
            "protocol": protocol,
            "auth_attempts": auth.succeeded + auth.failed,
            "auth_attempts_failed": auth.failed,
            "auth_attempts_succeeded": auth.succeeded,
        })
    });
    Ok(ApiResponse::Json(json!(rows)))
}

/// The result of looking up a cluster node by name.
enum NodeLookup {
    Reachable(Box<NodeStats>, ChurnCounters),
    Unreachable(RemoteNodeStatus),
}

async fn find_node<N: AdminApi>(cx: &RequestContext<N>, name: &str) -> ApiResult<NodeLookup> {
    let local = cx.node.stats();
    if local.name == name {
        return Ok(NodeLookup::Reachable(Box::new(local), cx.node.counters().churn));
    }
    let other = cx.node.other_nodes().into_iter().find(|other| other.name == name);
    let other = other.ok_or_else(ApiError::not_found)?;
    Ok(match fetch_node_stats(cx).await.remove(name) {
        Some((stats, churn)) => NodeLookup::Reachable(Box::new(stats), churn),
        None => NodeLookup::Unreachable(other),
    })
}

/// Returns the statistics of the nodes that respond, by node name.
async fn fetch_node_stats<N: AdminApi>(
    cx: &RequestContext<N>,
) -> BTreeMap<String, (NodeStats, ChurnCounters)> {
    let nodes = cx.node.cluster_stats(StatsQuery::NODES).await.nodes;
    // Use the name that the node reports: the metadata has none for a node that has yet to register.
    let stats = nodes.into_values().filter_map(|info| Some((info.stats?, info.churn)));
    stats.map(|(stats, churn)| (stats.name.clone(), (stats, churn))).collect()
}

pub(super) fn listeners_to_json(nodes: &[&NodeStats]) -> Value {
    let to_json = |(stats, listener): (&NodeStats, &Listener)| {
        json!({
            "node": stats.name,
            "protocol": listener.protocol,
            "ip_address": listener.address,
            "port": listener.port,
            "socket_opts": {},
            "tls": listener.tls,
        })
    };
    all_listeners(nodes).map(to_json).collect()
}

fn all_listeners<'a>(
    nodes: &'a [&NodeStats],
) -> impl Iterator<Item = (&'a NodeStats, &'a Listener)> {
    nodes.iter().flat_map(|stats| stats.listeners.iter().map(|listener| (*stats, listener)))
}

/// The HTTP listeners, in the format of RabbitMQ's `contexts` field. Nodes do not report their
/// path prefix, so `path_prefix` is assumed for all of them.
pub(super) fn contexts_to_json(nodes: &[&NodeStats], path_prefix: &str, with_node: bool) -> Value {
    let to_json = |(stats, listener): (&NodeStats, &Listener)| {
        let (description, path) = match listener.protocol.as_str() {
            "http" | "https" => ("RabbitMQ Management", path_prefix),
            "http/prometheus" | "https/prometheus" => ("RabbitMQ Prometheus", ""),
            _ => return None,
        };
        let mut context = json!({
            "description": description,
            "path": if path.is_empty() { "/" } else { path },
            "port": listener.port.to_string(),
            "ip": listener.address,
            "cowboy_opts": "[]",
            "ssl_opts": [],
        });
        if with_node {
            context["node"] = json!(stats.name);
        }
        Some(context)
    };
    all_listeners(nodes).filter_map(to_json).collect()
}

pub(super) fn exchange_types(stats: &NodeStats) -> Value {
    let to_json = |name: &String| {
        let description = format!("AMQP exchange type {name}");
        json!({"name": name, "description": description, "enabled": true})
    };
    stats.exchange_types.iter().map(to_json).collect()
}

/// A JSON field name and the accessor for its value.
type StatField = (&'static str, fn(&NodeStats) -> u64);

pub(super) const FIELDS_WITH_RATES: [StatField; 9] = [
    ("mem_used", |node| node.memory_used),
    ("fd_used", |node| node.fd_used),
    ("sockets_used", |node| node.sockets_used),
    ("disk_free", |node| node.disk_free),
    ("io_write_count", |node| node.journal.writes),
    ("io_write_bytes", |node| node.journal.written_bytes),
    ("io_read_count", |node| node.journal.reads),
    ("io_read_bytes", |node| node.journal.read_bytes),
    ("io_sync_count", |node| node.journal.syncs),
];

/// Describes a node that did not respond. As in RabbitMQ, statistics are omitted: zeros would look
/// like a full disk.
fn unreachable_to_json(other: &RemoteNodeStatus) -> Value {
    let mut item = json!({"name": other.name, "type": "disc", "running": other.running});
    if let Some(error) = &other.error {
        item["link_error"] = json!(error);
    }
    item
}

fn to_json<N>(cx: &RequestContext<N>, stats: &NodeStats, churn: &ChurnCounters) -> Value {
    let rates = &cx.rates;
    let data_dir = stats.data_dir.to_string_lossy();
    let config_files: Vec<_> =
        stats.config_files.iter().map(|file| file.to_string_lossy()).collect();
    let mechanisms: Vec<Value> = stats
        .auth_mechanisms
        .iter()
        .map(|name| json!({"name": name, "description": format!("SASL {name}"), "enabled": true}))
        .collect();
    let mut item = json!({
        "name": stats.name,
        "type": "disc",
        "running": true,
        "being_drained": stats.draining,
        "os_pid": stats.pid.to_string(),
        "uptime": now_ms().saturating_sub(stats.started_at_ms),
        "run_queue": 0,
        "processors": stats.processors,
        "fd_total": stats.fd_total,
        "sockets_total": stats.connection_limit.unwrap_or(stats.fd_total),
        "proc_used": 0,
        "proc_total": 1_048_576,
        "mem_limit": stats.memory_limit,
        "mem_alarm": stats.memory_alarm,
        "mem_calculation_strategy": "rss",
        "disk_free_limit": stats.disk_free_limit,
        "disk_free_alarm": stats.disk_alarm,
        "rates_mode": "basic",
        "net_ticktime": 60,
        "partitions": [],
        "cluster_links": links::to_json(stats, rates),
        "log_files": stats.log_files,
        "config_files": config_files,
        "db_dir": data_dir,
        "enabled_plugins": ["rabbitmq_management", "rabbitmq_prometheus"],
        "exchange_types": exchange_types(stats),
        "auth_mechanisms": mechanisms,
        "applications": [{
            "name": "leveret", "description": version::PRODUCT_NAME, "version": version::PRODUCT_VERSION,
        }],
        "contexts": contexts_to_json(&[stats], &cx.config.path_prefix, false),
        "ra_open_file_metrics": {},
        "metrics_gc_queue_length": {},
    });
    let journal = &stats.journal;
    let extra = json!({
        "rabbitmq_version": version::RABBITMQ_VERSION,
        "erlang_version": version::ERLANG_VERSION,
        "erlang_full_version": version::ERLANG_FULL_VERSION,
        "crypto_lib_version": version::CRYPTO_LIBRARY,
        "product_name": version::PRODUCT_NAME,
        "product_version": version::PRODUCT_VERSION,
        "io_sync_avg_time": mean_millis(journal.sync_micros, journal.syncs),
        "io_write_avg_time": mean_millis(journal.write_micros, journal.writes),
        "io_read_avg_time": mean_millis(journal.read_micros, journal.reads),
        "gc_num": 0,
        "gc_bytes_reclaimed": 0,
        "context_switches": 0,
    });
    if let (Value::Object(item), Value::Object(extra)) = (&mut item, extra) {
        item.extend(extra);
        for (name, value) in FIELDS_WITH_RATES {
            let rate = rates
                .signed_rate(|sample| Some(value(sample.nodes.get(&stats.name)?.stats.as_ref()?)));
            item.insert(name.to_owned(), json!(value(stats)));
            item.insert(format!("{name}_details"), rate_details(rate));
        }
        for (name, value) in CHURN_FIELDS {
            let rate =
                rates.counter_rate(|sample| Some(value(&sample.nodes.get(&stats.name)?.churn)));
            item.insert(name.to_owned(), json!(value(churn)));
            item.insert(format!("{name}_details"), rate_details(rate));
        }
    }
    item
}

#[expect(clippy::cast_precision_loss, reason = "a mean is shown with a few digits")]
fn mean_millis(micros: u64, count: u64) -> f64 {
    if count == 0 { 0.0 } else { micros as f64 / count as f64 / 1000.0 }
}
