//! `/shovels`, and the validation of shovel parameters.

use std::collections::BTreeMap;

use admin_api::AdminApi;
use admin_api::body::definitions::Parameter;
use admin_api::body::messages::Shovel;
use admin_api::links::{
    EndpointUri, LEASE_PREFIX, LinkKind, LinkProgress, LinkSpec, LinkStatus, Owner, SHOVEL,
    StoredShovel, redacted_definition,
};
use admin_api::request::{NodesExt as _, RestartShovel, Shovels};
use admin_api::stats_query::StatsQuery;
use chrono::DateTime;
use metadata::command::Command;
use metadata::state::State;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::sync::OnceCell;

use super::access::Access;
use super::context::RequestContext;
use super::loss::Removal;
use super::parameters;
use super::router::{Route, handler};
use crate::clock::now_ms;
use crate::http::body::JsonObject;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::name::validate_name;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::MonitoringOrPolicymaker, handler!(list)).alias("/shovels/{vhost}"),
        Route::new(Access::MonitoringOrPolicymaker, handler!(get)),
        Route::new(Access::VhostPolicymaker, handler!(delete)).removes(Removal::Shovel),
        Route::new(Access::VhostPolicymaker, handler!(restart)),
    ]
}

/// Lists the status of shovels. A shovel that no node reports is `starting`.
///
/// Needs the `monitoring` or `policymaker` tag, and covers the user's virtual hosts.
#[utoipa::path(get, path = "/shovels", params(list::ListParams),
    responses((status = 200, body = Vec<Shovel>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let (mut reported, mut items, suspension) = (BTreeMap::new(), Vec::new(), OnceCell::new());
    for status in collect(&*cx.node).await {
        match status.kind.clone() {
            LinkKind::Shovel => {
                reported.insert((status.vhost.clone(), status.name.clone()), status);
            }
            // One whose virtual host is missing must still be seen to fail.
            LinkKind::StaticShovel(definition)
                if cx.param("vhost").is_none_or(|it| it == status.vhost)
                    && cx.can_view_vhost(&status.vhost) =>
            {
                let timestamp = timestamp(status.since_ms);
                items.push(Shovel::new(status, timestamp, &definition));
            }
            LinkKind::StaticShovel(_) | LinkKind::Federation { .. } => {}
        }
    }
    // The metadata decides which shovels exist: a node may still report one that was deleted.
    for parameter in vhosts.iter().flat_map(|vhost| cx.state.parameters(&vhost.name)) {
        let Some(stored) = StoredShovel::from_parameter(parameter) else { continue };
        let key = (parameter.vhost.to_string(), parameter.name.to_string());
        let status = if let Some(status) = reported.remove(&key) {
            status
        } else {
            let reason = suspension.get_or_init(|| describe_suspension(&cx)).await.clone();
            let progress = LinkProgress { reason, ..LinkProgress::default() };
            let (vhost, name) = key;
            LinkStatus { vhost, name, since_ms: now_ms(), progress, ..LinkStatus::default() }
        };
        let timestamp = timestamp(status.since_ms);
        items.push(Shovel::new(status, timestamp, &stored.definition));
    }
    list::respond(items, &cx.query)
}

/// Formats Unix time as RabbitMQ does in the status of a link.
pub(super) fn timestamp(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or_default().format("%Y-%m-%d %-H:%M:%S").to_string()
}

/// Names the nodes that are suspended, for a link that no node runs. `None` if there are none.
pub(super) async fn describe_suspension(cx: &RequestContext) -> Option<String> {
    let nodes = cx.cluster_stats(StatsQuery::NODES).await.nodes.into_values();
    let suspended = nodes.filter_map(|info| info.stats).filter(|stats| stats.shovels_suspended);
    let names = suspended.map(|stats| stats.name).collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| format!("no node runs it; shovels are suspended on {names}"))
}

/// Returns the parameter that defines a shovel, without the credentials in its URIs.
///
/// Needs the `monitoring` or `policymaker` tag, and access to the virtual host.
#[utoipa::path(get, path = "/shovels/vhost/{vhost}/{name}", params(list::ItemParams),
    responses((status = 200, body = Parameter)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let stored = cx.state.parameter(SHOVEL, vhost, name);
    let stored = stored.ok_or_else(|| ApiError::missing_in("Shovel", vhost, name))?;
    let item = parameters::parameter(SHOVEL, vhost, name, redacted_definition(stored));
    Ok(list::respond_one(item, &cx.query))
}

/// Deletes a shovel. Its unconfirmed messages return to the source queue. If the source is an
/// exchange, its queue is deleted with them.
#[utoipa::path(delete, path = "/shovels/vhost/{vhost}/{name}", responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    parameters::remove(&cx, "Shovel", [SHOVEL, vhost, name]).await
}

/// Restarts a shovel, which reconnects both endpoints and resets its counters.
#[utoipa::path(delete, path = "/shovels/vhost/{vhost}/{name}/restart", responses((status = 204)))]
async fn restart(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let is_static = |it: &LinkStatus| {
        matches!(it.kind, LinkKind::StaticShovel(_)) && it.vhost == vhost && it.name == name
    };
    if find(&cx.state, vhost, name).is_none() && !collect(&*cx.node).await.iter().any(is_static) {
        return Err(ApiError::missing_in("Shovel", vhost, name));
    }
    restart_link(&cx, "shovel", vhost, name).await
}

pub(super) async fn restart_link(
    cx: &RequestContext,
    kind: &str,
    vhost: &str,
    name: &str,
) -> ApiResult {
    let request = RestartShovel { vhost: vhost.to_owned(), name: name.to_owned() };
    if !cx.node.collect(request).await.contains(&true) {
        return Err(ApiError::unavailable(format!(
            "{kind} '{name}' in vhost '{vhost}' is not running on any reachable node; it starts as \
             soon as a node takes it over"
        )));
    }
    tracing::info!(target: "audit", by = cx.actor.as_str(), vhost, shovel = name, "restart {kind}");
    Ok(ApiResponse::NoContent)
}

/// Collects the shovels and federation links of all nodes that respond.
pub(super) async fn collect(node: &dyn AdminApi) -> Vec<LinkStatus> {
    // Most clusters have no links, and need not ask their nodes. Static and removed ones have only locks.
    let state = node.state();
    let has_parameters = state.vhosts().any(|vhost| state.parameters(&vhost.name).next().is_some());
    if has_parameters || state.locks().any(|lock| lock.id.starts_with(LEASE_PREFIX)) {
        node.collect(Shovels).await.concat()
    } else {
        Vec::new()
    }
}

pub(super) fn find(state: &State, vhost: &str, name: &str) -> Option<StoredShovel> {
    StoredShovel::from_parameter(state.parameter(SHOVEL, vhost, name)?)
}

/// Validates the name and definition of a shovel. The error contains no credentials.
pub(super) fn validate(name: &str, definition: &Value) -> Result<LinkSpec, String> {
    validate_name("shovel", name.to_owned()).map_err(|error| error.reason)?;
    LinkSpec::of_shovel(name, definition)
}

/// Creates or replaces a shovel, which the user then owns. The caller checks access to `vhost`.
pub(super) async fn put(
    cx: &RequestContext,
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
    entry: &JsonObject,
    old: Option<&metadata::objects::parameter::Parameter>,
) -> ApiResult<Option<Owner>> {
    let invalid = |_| ApiError::bad_request("the owner of a parameter must be a user name");
    let exported = entry
        .get("owner")
        .filter(|owner| !owner.is_null())
        .map(Owner::deserialize)
        .transpose()
        .map_err(invalid)?;
    let is_kept = |old: &Owner| exported.as_ref().is_none_or(|new| new.name() == old.name());
    Ok(old.and_then(Owner::of).filter(is_kept).or(exported))
}

/// Checks that a user who is not an administrator may use `uri`.
pub(super) fn authorize_uri(cx: &RequestContext, uri: &EndpointUri) -> Result<(), String> {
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
