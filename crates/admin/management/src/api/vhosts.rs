//! `/vhosts`.

use std::collections::BTreeMap;

use admin_api::body::definitions::VhostSettings;
use admin_api::body::statistics::{
    MessageStats, QueueTotals, SamplePair, Statistics as _, Traffic,
};
use admin_api::cluster_stats::NodeInfo;
use admin_api::response;
use admin_api::view::queue::QueueDepth;
use metadata::command::Command;
use metadata::objects::permission::Permission;
use metadata::objects::vhost::Vhost;
use model::counters::{ByteCounters, MessageCounters};

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::loss::Removal;
use super::router::{Route, handler};
use crate::history::readings::Object;
use crate::http::body::{JsonObject, decode};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::sampler::Sample;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list)),
        Route::new(Access::Administrator, handler!(get)),
        Route::new(Access::Administrator, handler!(put)),
        Route::new(Access::Administrator, handler!(delete)).removes(Removal::Vhost),
        Route::new(Access::Administrator, handler!(protect)),
        Route::new(Access::Administrator, handler!(unprotect)),
        Route::new(Access::Administrator, handler!(start)),
    ]
}

response! {
    /// A virtual host.
    #[schema(as = Vhost)]
    struct VhostBody<'a>(
        vhost: &'a Vhost,
        nodes: &'a [String],
        totals: &VhostTotals,
        samples: &SamplePair<VhostTotals>,
    ) {
        name: &'a str = &vhost.name,
        #[serde(flatten)]
        description: VhostMetadata<'a> = VhostMetadata::new(vhost),
        protected_from_deletion: bool = vhost.protected,
        tracing: bool = vhost.tracing,
        metadata: VhostMetadata<'a> = VhostMetadata::new(vhost),
        /// `running`, by node name. Every running node serves all virtual hosts.
        cluster_state: BTreeMap<&'a str, &'a str> =
            nodes.iter().map(|node| (node.as_str(), "running")).collect(),
        #[serde(flatten)]
        depth: QueueTotals = QueueTotals::new(&totals.depth, &samples.map(|sum| Some(sum.depth))),
        #[serde(flatten)]
        traffic: Traffic = Traffic::new(&totals.bytes, &samples.map(|sum| Some(sum.bytes))),
        message_stats: MessageStats =
            MessageStats::new(&totals.messages, &samples.map(|sum| Some(sum.messages))),
    }
}

response! {
    /// The settings of a virtual host that RabbitMQ repeats in `metadata`.
    pub(super) struct VhostMetadata<'a>(vhost: &'a Vhost) {
        description: &'a str = &vhost.description,
        tags: &'a [String] = &vhost.tags,
        /// `classic`, `quorum` or `stream`.
        default_queue_type: &'a str = vhost.default_queue_type.as_deref().unwrap_or("classic"),
    }
}

/// Lists the virtual hosts that the user may monitor.
#[utoipa::path(get, path = "/vhosts", params(list::ListParams, RangeParams),
    responses((status = 200, body = Vec<VhostBody<'_>>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let totals = VhostTotals::by_vhost(&cx).await;
    let nodes = running_nodes(&cx);
    HistoryWriter::new(&cx)?.respond(
        cx.monitored_vhosts(),
        |vhost| describe(&cx, vhost, &totals, &nodes),
        |vhost| Object::Vhost(vhost.incarnation),
    )
}

/// Returns a virtual host.
#[utoipa::path(get, path = "/vhosts/{vhost}", params(RangeParams, list::ItemParams),
    responses((status = 200, body = VhostBody<'_>)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let vhost = find(&cx, name)?;
    let totals = VhostTotals::by_vhost(&cx).await;
    let nodes = running_nodes(&cx);
    let item = describe(&cx, vhost, &totals, &nodes);
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Vhost(vhost.incarnation)])
}

/// Creates or updates a virtual host.
///
/// The creator gets full permissions in the virtual host.
#[utoipa::path(put, path = "/vhosts/{vhost}", request_body = VhostSettings,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let vhost = parse(&cx.body, cx.state.vhost(name).map(AsRef::as_ref), name)?;
    let is_new = cx.submit(Command::PutVhost(vhost)).await?;
    if is_new && cx.user.has_internal_permissions() {
        let match_all = || ".*".to_owned();
        let permission = Permission {
            vhost: name.into(),
            user: cx.username().into(),
            configure: match_all(),
            write: match_all(),
            read: match_all(),
        };
        cx.submit(Command::PutPermission(permission)).await?;
    }
    Ok(ApiResponse::for_put(is_new))
}

/// Deletes a virtual host with all its objects.
#[utoipa::path(delete, path = "/vhosts/{vhost}", responses((status = 204), (status = 412)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let vhost = find(&cx, name)?;
    if vhost.protected {
        return Err(ApiError::precondition_failed(format!(
            "Refusing to delete virtual host '{name}' because it is protected from deletion"
        )));
    }
    cx.submit(Command::DeleteVhost { name: name.into() }).await?;
    Ok(ApiResponse::NoContent)
}

/// Protects a virtual host from deletion.
#[utoipa::path(post, path = "/vhosts/{vhost}/deletion/protection", responses((status = 204)))]
async fn protect(cx: RequestContext) -> ApiResult {
    set_protection(&cx, true).await
}

/// Lifts the deletion protection of a virtual host.
#[utoipa::path(delete, path = "/vhosts/{vhost}/deletion/protection", responses((status = 204)))]
async fn unprotect(cx: RequestContext) -> ApiResult {
    set_protection(&cx, false).await
}

async fn set_protection(cx: &RequestContext, protected: bool) -> ApiResult {
    let [name] = cx.params();
    let vhost = Vhost { protected, ..find(cx, name)?.clone() };
    cx.submit(Command::PutVhost(vhost)).await?;
    Ok(ApiResponse::NoContent)
}

/// Does nothing, since virtual hosts are always running.
#[utoipa::path(post, path = "/vhosts/{vhost}/start/{node}", responses((status = 204)))]
async fn start(cx: RequestContext) -> ApiResult {
    let [name, node] = cx.params();
    find(&cx, name)?;
    if !cx.node.running_nodes().contains(&super::replicas::resolve_node(&cx, node)?) {
        return Err(ApiError::unavailable(format!("node {node} is down or cut off")));
    }
    Ok(ApiResponse::NoContent)
}

/// Parses a virtual host from a request body or a definitions entry. Omitted fields are taken from
/// `existing`.
pub(super) fn parse(body: &JsonObject, existing: Option<&Vhost>, name: &str) -> ApiResult<Vhost> {
    if name.is_empty() {
        return Err(ApiError::bad_request("a virtual host's name must not be empty"));
    }
    let mut vhost = existing.cloned().unwrap_or_else(|| Vhost::named(name));
    let settings: VhostSettings = decode(body)?;
    let metadata = settings.metadata.as_ref().map(decode::<VhostSettings>).transpose()?;
    for settings in metadata.into_iter().chain([settings]) {
        vhost.description = settings.description.unwrap_or(vhost.description);
        vhost.tags = settings.tags.unwrap_or(vhost.tags);
        if let Some(kind) = settings.default_queue_type {
            vhost.default_queue_type = match kind.as_str() {
                // RabbitMQ and its tools use these values for "not set".
                "" | "undefined" => None,
                "classic" | "rabbit_classic_queue" => Some("classic".to_owned()),
                "quorum" | "rabbit_quorum_queue" => Some("quorum".to_owned()),
                "stream" | "rabbit_stream_queue" => Some("stream".to_owned()),
                other => {
                    let reason = format!("Unsupported default queue type: {other}");
                    return Err(ApiError::bad_request(reason));
                }
            };
        }
        vhost.protected = settings.protected_from_deletion.unwrap_or(vhost.protected);
        vhost.tracing = settings.tracing.unwrap_or(vhost.tracing);
    }
    Ok(vhost)
}

fn find<'a>(cx: &'a RequestContext, name: &str) -> ApiResult<&'a Vhost> {
    cx.state.vhost(name).map(AsRef::as_ref).ok_or_else(|| ApiError::missing("Virtual host", name))
}

/// Statistics summed over the queues and connections of one or more virtual hosts.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct VhostTotals {
    pub(super) depth: QueueDepth,
    bytes: ByteCounters,
    pub(super) messages: MessageCounters,
}

impl VhostTotals {
    async fn by_vhost(cx: &RequestContext) -> BTreeMap<String, Self> {
        let mut totals: BTreeMap<String, Self> = BTreeMap::new();
        let (cluster_stats, queue_sums) = cx.cluster_totals().await;
        for sum in queue_sums {
            let depth = QueueDepth::from_sum(&sum);
            totals.entry(sum.vhost).or_default().add_queue(&sum.counters, depth);
        }
        for node in cluster_stats.nodes.into_values() {
            for (vhost, counters) in node.vhosts {
                totals.entry(vhost).or_default().messages.add(&counters);
            }
            for (vhost, bytes) in node.vhost_bytes {
                totals.entry(vhost).or_default().bytes.add(&bytes);
            }
        }
        totals
    }

    pub(super) fn sampled_for_cluster(sample: &Sample) -> Self {
        Self { depth: sample.depth, messages: sample.messages, ..Self::default() }
    }

    /// The sums over the clients and queues of these virtual hosts in a sample.
    pub(super) fn sampled_for_vhosts(vhosts: &[&Vhost], sample: &Sample) -> Self {
        let mut total = Self::default();
        total.add_clients(&sample.nodes, vhosts);
        for sum in vhosts.iter().filter_map(|vhost| sample.vhosts.get(&*vhost.name)) {
            total.add_queue(&sum.counters, QueueDepth::from_sum(sum));
        }
        total
    }

    /// Adds the depth and the disk activity of a queue.
    pub(super) fn add_queue(&mut self, counters: &MessageCounters, depth: QueueDepth) {
        self.depth.add(depth);
        self.messages.disk_reads += counters.disk_reads;
        self.messages.disk_writes += counters.disk_writes;
    }

    /// Adds the client message and byte counters of `vhosts`.
    pub(super) fn add_clients(&mut self, nodes: &BTreeMap<String, NodeInfo>, vhosts: &[&Vhost]) {
        for node in nodes.values() {
            for counters in vhosts.iter().filter_map(|vhost| node.vhosts.get(&*vhost.name)) {
                self.messages.add(counters);
            }
            for bytes in vhosts.iter().filter_map(|vhost| node.vhost_bytes.get(&*vhost.name)) {
                self.bytes.add(bytes);
            }
        }
    }
}

fn running_nodes(cx: &RequestContext) -> Vec<String> {
    let others = cx.node.other_nodes().into_iter().filter(|other| other.running);
    std::iter::once(cx.node.stats().name).chain(others.map(|other| other.name)).collect()
}

fn describe<'a>(
    cx: &RequestContext,
    vhost: &'a Vhost,
    totals: &BTreeMap<String, VhostTotals>,
    nodes: &'a [String],
) -> VhostBody<'a> {
    let samples = cx.rates.map(|sample| Some(VhostTotals::sampled_for_vhosts(&[vhost], sample)));
    VhostBody::new(vhost, nodes, &totals.get(&*vhost.name).copied().unwrap_or_default(), &samples)
}
