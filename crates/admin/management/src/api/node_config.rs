//! `/nodes/NODE/config`, `reset`, `start` and `shutdown`. RabbitMQ offers these operations only as
//! CLI commands.

use admin_api::body::cluster::{ConfigValue, ResetRequest};
use admin_api::request::{
    Config, NodesExt as _, ReloadConfig, Reset, SetConfig, Shutdown, StartApp,
};
use admin_api::view::config::{ConfigSetting, ReloadReport};

use super::access::Access;
use super::context::RequestContext;
use super::replicas::resolve_node;
use super::router::{Route, handler};
use crate::http::error::ApiResult;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Administrator, handler!(list)),
        Route::new(Access::Administrator, handler!(reload)),
        Route::new(Access::Administrator, handler!(set)),
        Route::new(Access::Administrator, handler!(reset)),
        Route::new(Access::Administrator, handler!(start)),
        Route::new(Access::Administrator, handler!(shutdown)),
    ]
}

/// Lists the value that a node uses for each configuration key. Secrets are hidden.
#[utoipa::path(get, path = "/nodes/{node}/config",
    responses((status = 200, body = Vec<ConfigSetting>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    Ok(ApiResponse::json(&cx.node.call(resolve_node(&cx, name)?, Config).await?))
}

/// Makes a node read its configuration again, as on SIGHUP.
///
/// If the configuration is invalid, the status is 400 and nothing changes.
#[utoipa::path(post, path = "/nodes/{node}/config/reload",
    responses((status = 200, body = ReloadReport)))]
async fn reload(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = resolve_node(&cx, name)?;
    Ok(ApiResponse::json(&cx.node.call_audited(node, ReloadConfig, &cx.actor).await?))
}

/// Sets a reloadable key on a node until its next reload or restart.
#[utoipa::path(put, path = "/nodes/{node}/config/{key}", request_body = ConfigValue,
    responses((status = 204)))]
async fn set(cx: RequestContext) -> ApiResult {
    let [name, key] = cx.params();
    let node = resolve_node(&cx, name)?;
    let ConfigValue { value } = cx.decode()?;
    cx.node.call_audited(node, SetConfig { key: key.to_owned(), value }, &cx.actor).await?;
    Ok(ApiResponse::NoContent)
}

/// Drains a node that is alone, and deletes its data when it is started or joins `seed`.
#[utoipa::path(post, path = "/nodes/{node}/reset", request_body = ResetRequest,
    responses((status = 202)))]
async fn reset(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let ResetRequest { seed, force } = cx.decode()?;
    cx.node.call_audited(resolve_node(&cx, name)?, Reset { seed, force }, &cx.actor).await?;
    Ok(ApiResponse::Accepted)
}

/// Revives a node, unless it has failed to join a cluster.
#[utoipa::path(post, path = "/nodes/{node}/start", responses((status = 202)))]
async fn start(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    cx.node.call(resolve_node(&cx, name)?, StartApp).await?;
    Ok(ApiResponse::Accepted)
}

/// Stops a node, as on SIGTERM. The response does not wait for the node to exit.
#[utoipa::path(post, path = "/nodes/{node}/shutdown", responses((status = 202)))]
async fn shutdown(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = resolve_node(&cx, name)?;
    cx.node.call_audited(node, Shutdown, &cx.actor).await?;
    Ok(ApiResponse::Accepted)
}
