//! `/shovels`, and the validation of shovel parameters.

use std::collections::BTreeMap;

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::shovels::{
    COMPONENT, EndpointUri, Origin, Owner, ShovelProgress, ShovelSpec, ShovelState, ShovelStatus,
    StoredShovel, Target,
};
use chrono::DateTime;
use metadata::command::Command;
use metadata::state::State;
use serde::{Deserialize as _, Serialize};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::parameters;
use super::router::Route;
use crate::clock::now_ms;
use crate::http::body::JsonBody;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::name::validate_name;
use crate::http::response::ApiResponse;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::MonitoringOrPolicymaker, routes!(list)).alias("/shovels/{vhost}"),
        Route::new(Access::MonitoringOrPolicymaker, routes!(get)),
        Route::new(Access::VhostPolicymaker, routes!(delete)),
        Route::new(Access::VhostPolicymaker, routes!(restart)),
    ]
}

/// The status of a shovel. Its counters restart when the shovel restarts or moves to another node.
#[derive(Debug, Serialize, ToSchema)]
struct Shovel {
    vhost: String,
    name: String,
    /// Always `dynamic`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The node that runs the shovel; empty if no node reports it.
    node: String,
    /// When the counters started, in milliseconds since the Unix epoch; 0 if `node` is empty.
    started_at: u64,
    /// `starting`, `running` or `terminated`.
    #[schema(value_type = String)]
    state: ShovelState,
    /// When the state last changed, in UTC, such as `2026-12-25 0:07:50`.
    timestamp: String,
    /// `blocked` if the shovel is running but cannot forward messages, otherwise `running`.
    blocked_status: &'static str,
    /// Why the shovel has terminated, is blocked or does not start.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// Messages that have been received and are not yet confirmed.
    pending: u64,
    /// Messages that the destination has confirmed.
    forwarded: u64,
    /// The number of messages to forward until the shovel deletes itself, or `unlimited`.
    remaining: Value,
    /// The same as `remaining`.
    remaining_unacked: Value,
    /// The offset at which a stream source would resume. Omitted until a message was received.
    #[serde(skip_serializing_if = "Option::is_none")]
    src_offset: Option<u64>,
    /// Messages that a stream source removed before the shovel had read them.
    skipped: u64,
    /// An upper bound on the messages that were forwarded twice because a connection failed.
    possible_duplicates: u64,
    /// Those of them that `forwarded` counts twice, because their acknowledgement was lost.
    forwarded_again: u64,
    /// The shovel forwards nothing more until it is restarted.
    is_halted: bool,
    /// Messages that stay in the source because they can never be forwarded.
    unforwardable_count: u64,
    /// The first 100 of them, each with a `message` that describes it and a `reason`.
    #[schema(value_type = Vec<Object>)]
    unforwardable: Vec<admin_api::shovels::UnforwardableMessage>,
    #[serde(flatten)]
    endpoints: ShovelEndpoints,
}

/// The source and destination of a shovel. Fields that do not apply are omitted.
#[derive(Debug, Default, Serialize, ToSchema)]
struct ShovelEndpoints {
    /// The first URI of the source, without credentials and query parameters.
    #[serde(skip_serializing_if = "Option::is_none")]
    src_uri: Option<String>,
    /// `amqp091` or `local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    src_protocol: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    src_queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    src_exchange: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    src_exchange_key: Option<String>,
    /// The first URI of the destination, without credentials and query parameters.
    #[serde(skip_serializing_if = "Option::is_none")]
    dest_uri: Option<String>,
    /// `amqp091` or `local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    dest_protocol: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dest_queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dest_exchange: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dest_exchange_key: Option<String>,
}

impl Shovel {
    fn new(status: ShovelStatus, definition: &Value) -> Self {
        let ShovelStatus { vhost, name, node, started_ms, since_ms, progress } = status;
        let since = i64::try_from(since_ms).ok().and_then(DateTime::from_timestamp_millis);
        let is_blocked = progress.state == ShovelState::Running && progress.reason.is_some();
        let remaining = progress.remaining.map_or_else(|| json!("unlimited"), Value::from);
        let spec = ShovelSpec::parse(&name, definition);
        Self {
            vhost,
            name,
            kind: "dynamic",
            node,
            started_at: started_ms,
            state: progress.state,
            timestamp: since.unwrap_or_default().format("%Y-%m-%d %-H:%M:%S").to_string(),
            blocked_status: if is_blocked { "blocked" } else { "running" },
            reason: progress.reason,
            pending: progress.pending,
            forwarded: progress.forwarded,
            remaining_unacked: remaining.clone(),
            remaining,
            src_offset: progress.source_offset,
            skipped: progress.skipped,
            possible_duplicates: progress.possible_duplicates,
            forwarded_again: progress.forwarded_again,
            is_halted: progress.is_halted,
            unforwardable_count: progress.unforwardable_count,
            unforwardable: progress.unforwardable,
            endpoints: spec.map(|spec| ShovelEndpoints::new(spec, definition)).unwrap_or_default(),
        }
    }
}

impl ShovelEndpoints {
    fn new(spec: ShovelSpec, definition: &Value) -> Self {
        let protocol = |key: &str| definition[key].as_str().unwrap_or("amqp091").to_owned();
        let (src_queue, src_exchange, src_exchange_key) = match spec.source.origin {
            Origin::Queue(queue) => (Some(queue.name), None, None),
            Origin::Exchange { name, binding_key } => (None, Some(name), Some(binding_key)),
        };
        let (dest_queue, dest_exchange, dest_exchange_key) = match spec.destination.target {
            Target::Queue { queue, .. } => (Some(queue.name), None, None),
            Target::Exchange { name, routing_key } => (None, name, routing_key),
        };
        Self {
            src_uri: spec.source.uris.first().map(ToString::to_string),
            src_protocol: Some(protocol("src-protocol")),
            src_queue,
            src_exchange,
            src_exchange_key,
            dest_uri: spec.destination.uris.first().map(ToString::to_string),
            dest_protocol: Some(protocol("dest-protocol")),
            dest_queue,
            dest_exchange,
            dest_exchange_key,
        }
    }
}

/// Lists the status of shovels. A shovel that no node reports is `starting`.
///
/// Needs the `monitoring` or `policymaker` tag, and covers the user's virtual hosts.
#[utoipa::path(get, path = "/shovels", params(list::ListParams),
    responses((status = 200, body = Vec<Shovel>)))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let mut reported = BTreeMap::new();
    for status in cx.node.shovels().await {
        reported.insert((status.vhost.clone(), status.name.clone()), status);
    }
    let (mut items, suspension) = (Vec::new(), OnceCell::new());
    // The metadata decides which shovels exist: a node may still report one that was deleted.
    for parameter in vhosts.iter().flat_map(|vhost| cx.state.parameters(&vhost.name)) {
        let Some(stored) = StoredShovel::from_parameter(parameter) else { continue };
        let key = (parameter.vhost.to_string(), parameter.name.to_string());
        let status = if let Some(status) = reported.remove(&key) {
            status
        } else {
            let reason = suspension.get_or_init(|| describe_suspension(&*cx.node)).await.clone();
            let progress = ShovelProgress { reason, ..ShovelProgress::default() };
            let (vhost, name) = key;
            ShovelStatus { vhost, name, since_ms: now_ms(), progress, ..ShovelStatus::default() }
        };
        items.push(json!(Shovel::new(status, &stored.definition)));
    }
    list::respond(items, &cx.query)
}

/// Names the nodes that are suspended, for a shovel that no node runs. `None` if there are none.
async fn describe_suspension(node: &impl AdminApi) -> Option<String> {
    let nodes = node.cluster_stats(StatsQuery::NODES).await.nodes.into_values();
    let suspended = nodes.filter_map(|info| info.stats).filter(|stats| stats.shovels_suspended);
    let names = suspended.map(|stats| stats.name).collect::<Vec<_>>().join(", ");
    (!names.is_empty())
        .then(|| format!("no node runs the shovel; shovels are suspended on {names}"))
}

/// Returns the parameter that defines a shovel, without the credentials in its URIs.
///
/// Needs the `monitoring` or `policymaker` tag, and access to the virtual host.
#[utoipa::path(get, path = "/shovels/vhost/{vhost}/{name}")]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let stored = find(&cx.state, vhost, name).ok_or_else(ApiError::not_found)?;
    let item = parameters::to_json(COMPONENT, vhost, name, &stored.redacted_definition());
    Ok(list::respond_one(item, &cx.query))
}

/// Deletes a shovel. Its unconfirmed messages return to the source queue.
#[utoipa::path(delete, path = "/shovels/vhost/{vhost}/{name}", responses((status = 204)))]
async fn delete<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    remove(&cx, vhost, name).await
}

/// Restarts a shovel, which reconnects both endpoints and resets its counters.
#[utoipa::path(delete, path = "/shovels/vhost/{vhost}/{name}/restart", responses((status = 204)))]
async fn restart<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    find(&cx.state, vhost, name).ok_or_else(ApiError::not_found)?;
    cx.node.restart_shovel(vhost, name).await?;
    tracing::info!(target: "audit", by = cx.username(), vhost, shovel = name, "restart shovel");
    Ok(ApiResponse::NoContent)
}

pub(super) fn find(state: &State, vhost: &str, name: &str) -> Option<StoredShovel> {
    StoredShovel::from_parameter(state.parameter(COMPONENT, vhost, name)?)
}

/// Validates the name and definition of a shovel. The error contains no credentials.
pub(super) fn validate(name: &str, definition: &Value) -> Result<ShovelSpec, String> {
    validate_name("shovel", name.to_owned()).map_err(|error| error.reason)?;
    ShovelSpec::parse(name, definition)
}

/// Creates or replaces a shovel, which the user then owns. The caller checks access to `vhost`.
pub(super) async fn put<N: AdminApi>(
    cx: &RequestContext<N>,
    vhost: &str,
    name: &str,
    definition: Value,
) -> ApiResult {
    let invalid = |reason: String| parameters::validation_error(&reason);
    let spec = validate(name, &definition).map_err(invalid)?;
    let owner = (!cx.user.is_administrator()).then(|| Owner::new(&cx.user));
    if let Some(owner) = &owner {
        spec.uris().try_for_each(|uri| authorize_uri(cx, uri)).map_err(invalid)?;
        if !owner.is_revocable_for(&spec) {
            return Err(parameters::validation_error(
                "the shovel of a user of an external backend must log in to this cluster; give \
                 one end a URI with credentials and without a host, like amqp://user:secret@/vhost",
            ));
        }
    }
    let previous = find(&cx.state, vhost, name);
    let shovel = StoredShovel::new(definition, owner, previous.as_ref(), now_ms());
    let parameter = shovel.into_parameter(vhost, name);
    Ok(ApiResponse::for_put(cx.submit(Command::PutParameter(parameter)).await?))
}

/// Returns the owner for the import of `entry` over `old`, which has the same definition. An import
/// must neither lift the restrictions of an owner, nor replace it with a new user of its name.
pub(super) fn imported_owner(
    entry: &JsonBody,
    old: Option<&StoredShovel>,
) -> ApiResult<Option<Owner>> {
    let invalid = |_| ApiError::bad_request("the owner of a shovel must be a user name");
    let exported = entry.get("owner").map(Owner::deserialize).transpose().map_err(invalid)?;
    let is_kept = |old: &Owner| exported.as_ref().is_none_or(|new| new.name() == old.name());
    Ok(old.and_then(|old| old.owner.clone()).filter(is_kept).or(exported))
}

/// Checks that a user who is not an administrator may use `uri`.
fn authorize_uri<N: AdminApi>(cx: &RequestContext<N>, uri: &EndpointUri) -> Result<(), String> {
    let (user, vhost) = (cx.username(), uri.vhost.as_str());
    if let Some(remote) = &uri.remote {
        // These files could give the user the identity of the node.
        if remote.tls.as_ref().is_some_and(|tls| tls.ca.is_some() || tls.identity.is_some()) {
            return Err("only administrators may use cacertfile, certfile and keyfile".to_owned());
        }
        return Ok(());
    }
    // The permissions of an external user cannot be checked once this request has ended.
    let has_access =
        cx.user.has_internal_permissions() && cx.state.permission(vhost, user).is_some();
    if has_access || uri.credentials.is_some() {
        Ok(())
    } else {
        Err(format!("user \"{user}\" may not connect to vhost \"{vhost}\""))
    }
}

/// Deletes a shovel. The caller checks access to `vhost`.
pub(super) async fn remove<N: AdminApi>(
    cx: &RequestContext<N>,
    vhost: &str,
    name: &str,
) -> ApiResult {
    cx.state.parameter(COMPONENT, vhost, name).ok_or_else(ApiError::not_found)?;
    let (component, vhost, name) = (COMPONENT.into(), vhost.into(), name.into());
    cx.submit(Command::DeleteParameter { component, vhost, name }).await?;
    Ok(ApiResponse::NoContent)
}
