//! `/nodes`, `/cluster-name`.

use std::collections::BTreeMap;

use admin_api::body::cluster::{Node, NodeDetails, NodeMemory};
use admin_api::body::statistics::{Churn, Statistics as _};
use admin_api::body::{Named, with_fields};
use admin_api::stats_query::StatsQuery;
use admin_api::view::node::{Listener, NodeStats, RemoteNodeStatus};
use admin_api::{response, version};
use metadata::command::Command;
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::queue::QueueKind;
use model::counters::{AuthCounters, ChurnCounters};
use serde_json::{Map, Value, json};

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::router::{Route, handler};
use crate::clock::now_ms;
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;

/// RabbitMQ's categories of memory that do not apply. Tools require every key, so they are 0.
const ERLANG_MEMORY: &str = "connection_readers connection_writers connection_channels \
    connection_other quorum_queue_dlx_procs stream_queue_replica_reader_procs \
    stream_queue_coordinator_procs plugins metadata_store other_proc metrics mgmt_db mnesia \
    quorum_ets metadata_store_ets other_ets msg_index code atom allocated_unused \
    reserved_unallocated";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Monitoring, handler!(list)),
        Route::new(Access::Monitoring, handler!(get)),
        Route::new(Access::Monitoring, handler!(memory_bytes)),
        Route::new(Access::Monitoring, handler!(memory_percent)),
        Route::new(Access::Management, handler!(cluster_name)),
        Route::new(Access::Administrator, handler!(rename_cluster)),
        Route::new(Access::Management, handler!(delete_cluster_name)).undocumented(),
        Route::new(Access::Monitoring, handler!(auth_attempts))
            .alias("/auth/attempts/{node}/source"),
    ]
}

response! {
    /// Logins since the node started.
    struct AuthAttempts(protocol: &'static str, counters: AuthCounters) {
        /// `http`, or `amqp091` for all messaging protocols.
        protocol: &'static str = protocol,
        auth_attempts: u64 = counters.succeeded + counters.failed,
        auth_attempts_failed: u64 = counters.failed,
        auth_attempts_succeeded: u64 = counters.succeeded,
    }
}

/// Lists the nodes of the cluster.
#[utoipa::path(get, path = "/nodes", params(list::ListParams, RangeParams),
    responses((status = 200, body = Vec<Node>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let mut nodes = BTreeMap::new();
    for other in cx.node.other_nodes() {
        nodes.insert(other.name.clone(), NodeLookup::Unreachable(other));
    }
    for (name, (stats, churn)) in fetch_node_stats(&cx).await {
        nodes.insert(name, NodeLookup::Reachable(Box::new(stats), churn));
    }
    HistoryWriter::new(&cx)?.respond(
        &nodes,
        |(_, node)| describe(&cx, node),
        |(name, _)| Object::Node(name.as_str().into()),
    )
}

/// Returns a node.
#[utoipa::path(get, path = "/nodes/{node}", params(RangeParams, list::ItemParams),
    responses((status = 200, body = Node)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let item = describe(&cx, &find_node(&cx, name).await?);
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Node(name.into())])
}

/// Returns the memory usage of a node in bytes.
#[utoipa::path(get, path = "/nodes/{node}/memory", params(list::ItemParams),
    responses((status = 200, body = NodeMemory)))]
async fn memory_bytes(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    memory(&cx, name, false).await
}

/// Returns the memory usage of a node in percent.
#[utoipa::path(get, path = "/nodes/{node}/memory/relative", params(list::ItemParams),
    responses((status = 200, body = NodeMemory)))]
async fn memory_percent(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    memory(&cx, name, true).await
}

async fn memory(cx: &RequestContext, name: &str, relative: bool) -> ApiResult {
    let NodeLookup::Reachable(stats, _) = find_node(cx, name).await? else {
        return Ok(list::respond_one(NodeMemory { memory: "not_available".into() }, &cx.query));
    };
    let is_local = cx.node.stats().name == name;
    let query = if is_local { StatsQuery::QUEUES.local_only() } else { StatsQuery::QUEUES };
    let queues = cx.cluster_stats(query).await.queues;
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
    let mut breakdown: Map<String, Value> =
        ERLANG_MEMORY.split(' ').map(|key| (key.to_owned(), json!(0))).collect();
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
    Ok(list::respond_one(NodeMemory { memory: breakdown.into() }, &cx.query))
}

fn percent(part: u64, total: u64) -> u64 {
    part.saturating_mul(100).checked_div(total).unwrap_or(0)
}

/// Returns the name of the cluster.
#[utoipa::path(get, path = "/cluster-name", responses((status = 200, body = Named)))]
async fn cluster_name(cx: RequestContext) -> ApiResponse {
    ApiResponse::json(&Named { name: cx.node.stats().cluster_name })
}

/// Renames the cluster to `name`.
#[utoipa::path(put, path = "/cluster-name", request_body = Named, responses((status = 204)))]
async fn rename_cluster(cx: RequestContext) -> ApiResult {
    let value = Value::from(cx.decode::<Named>()?.name);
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
#[utoipa::path(get, path = "/auth/attempts/{node}",
    responses((status = 200, body = Vec<AuthAttempts>)))]
async fn auth_attempts(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let NodeLookup::Reachable(stats, _) = find_node(&cx, name).await? else {
        return Err(ApiError::unavailable(format!("node {name} did not respond")));
    };
    let amqp = AuthAttempts::new("amqp091", stats.auth);
    Ok(ApiResponse::json(&[amqp, AuthAttempts::new("http", stats.http_auth)]))
}

/// The result of looking up a cluster node by name.
enum NodeLookup {
    Reachable(Box<NodeStats>, ChurnCounters),
    Unreachable(RemoteNodeStatus),
}

async fn find_node(cx: &RequestContext, name: &str) -> ApiResult<NodeLookup> {
    let local = cx.node.stats();
    if local.name == name {
        return Ok(NodeLookup::Reachable(Box::new(local), cx.node.counters().churn));
    }
    let other = cx.node.other_nodes().into_iter().find(|other| other.name == name);
    let other = other.ok_or_else(|| ApiError::unknown_node(name))?;
    Ok(match fetch_node_stats(cx).await.remove(name) {
        Some((stats, churn)) => NodeLookup::Reachable(Box::new(stats), churn),
        None => NodeLookup::Unreachable(other),
    })
}

/// Returns the statistics of the nodes that respond, by node name.
async fn fetch_node_stats(cx: &RequestContext) -> BTreeMap<String, (NodeStats, ChurnCounters)> {
    let nodes = cx.cluster_stats(StatsQuery::NODES).await.nodes;
    // Use the name that the node reports: the metadata has none for a node that has yet to register.
    let stats = nodes.into_values().filter_map(|info| Some((info.stats?, info.churn)));
    stats.map(|(stats, churn)| (stats.name.clone(), (stats, churn))).collect()
}

pub(super) fn all_listeners<'a>(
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

fn describe(cx: &RequestContext, node: &NodeLookup) -> Value {
    let (stats, churn) = match node {
        NodeLookup::Reachable(stats, churn) => (stats, churn),
        NodeLookup::Unreachable(RemoteNodeStatus { name, running, error, .. }) => {
            return json!(Node { link_error: error.clone(), ..Node::new(name, *running, None) });
        }
    };
    let samples = cx.rates.map(|sample| sample.nodes.get(&stats.name)?.stats.clone());
    let churn =
        Churn::new(churn, &cx.rates.map(|sample| Some(sample.nodes.get(&stats.name)?.churn)));
    let details = NodeDetails::new(stats, &samples, churn, now_ms());
    let application = json!({
        "name": "leveret",
        "description": version::PRODUCT_NAME,
        "version": version::PRODUCT_VERSION,
    });
    let constants = json!({
        "run_queue": 0, "proc_used": 0, "proc_total": 1_048_576, "context_switches": 0,
        "gc_num": 0, "gc_bytes_reclaimed": 0, "rates_mode": "basic", "net_ticktime": 60,
        "partitions": [], "ra_open_file_metrics": {}, "metrics_gc_queue_length": {},
        "applications": [application],
        "contexts": contexts_to_json(&[stats], &cx.config.path_prefix, false),
    });
    with_fields(Node::new(&stats.name, true, Some(details)), constants)
}
