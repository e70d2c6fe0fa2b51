//! `/policies` and `/operator-policies`.

use admin_api::AdminApi;
use metadata::command::Command;
use metadata::objects::policy::{ApplyTo, Policy};
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::router::Route;
use crate::http::body::JsonBody;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(list_regular)).alias("/policies/{vhost}"),
        Route::new(Access::Management, routes!(get_regular)),
        Route::new(Access::VhostPolicymaker, routes!(put_regular)),
        Route::new(Access::VhostPolicymaker, routes!(delete_regular)),
        Route::new(Access::Management, routes!(list_operator)).alias("/operator-policies/{vhost}"),
        Route::new(Access::Management, routes!(get_operator)),
        Route::new(Access::Administrator, routes!(put_operator)),
        Route::new(Access::Administrator, routes!(delete_operator)),
    ]
}

/// Lists policies.
#[utoipa::path(get, path = "/policies", params(list::ListParams))]
async fn list_regular<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let policies = vhosts.iter().flat_map(|vhost| cx.state.policies(&vhost.name));
    list::respond(policies.map(to_json), &cx.query)
}

/// Returns a policy.
#[utoipa::path(get, path = "/policies/{vhost}/{name}")]
async fn get_regular<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let policy = cx.state.policy(vhost, name).ok_or_else(ApiError::not_found)?;
    Ok(list::respond_one(to_json(policy), &cx.query))
}

/// Sets a policy with `pattern`, `definition`, `apply-to` and `priority`.
#[utoipa::path(put, path = "/policies/{vhost}/{name}", responses((status = 201), (status = 204)))]
async fn put_regular<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let command = Command::PutPolicy(parse(&cx.body, vhost, name)?);
    Ok(ApiResponse::for_put(cx.submit(command).await?))
}

/// Deletes a policy.
#[utoipa::path(delete, path = "/policies/{vhost}/{name}", responses((status = 204)))]
async fn delete_regular<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.state.policy(vhost, name).ok_or_else(ApiError::not_found)?;
    let command = Command::DeletePolicy { vhost: vhost.into(), name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Lists operator policies.
#[utoipa::path(get, path = "/operator-policies", params(list::ListParams))]
async fn list_operator<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let policies = vhosts.iter().flat_map(|vhost| cx.state.operator_policies(&vhost.name));
    list::respond(policies.map(to_json), &cx.query)
}

/// Returns an operator policy.
#[utoipa::path(get, path = "/operator-policies/{vhost}/{name}")]
async fn get_operator<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let policy = cx.state.operator_policy(vhost, name).ok_or_else(ApiError::not_found)?;
    Ok(list::respond_one(to_json(policy), &cx.query))
}

/// Sets an operator policy with `pattern`, `definition`, `apply-to` and `priority`.
#[utoipa::path(put, path = "/operator-policies/{vhost}/{name}",
    responses((status = 201), (status = 204)))]
async fn put_operator<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let command = Command::PutOperatorPolicy(parse(&cx.body, vhost, name)?);
    Ok(ApiResponse::for_put(cx.submit(command).await?))
}

/// Deletes an operator policy.
#[utoipa::path(delete, path = "/operator-policies/{vhost}/{name}", responses((status = 204)))]
async fn delete_operator<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    remove_operator(&cx, vhost, name).await
}

pub(super) async fn remove_operator<N: AdminApi>(
    cx: &RequestContext<N>,
    vhost: &str,
    name: &str,
) -> ApiResult {
    cx.state.operator_policy(vhost, name).ok_or_else(ApiError::not_found)?;
    let command = Command::DeleteOperatorPolicy { vhost: vhost.into(), name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Parses a policy from a request body or a definitions entry.
pub(super) fn parse(body: &JsonBody, vhost: &str, name: &str) -> ApiResult<Policy> {
    body.required("definition")?;
    let apply_to = match body.string_or("apply-to", "")?.as_str() {
        "" => ApplyTo::All,
        value => ApplyTo::parse(value).ok_or_else(|| {
            ApiError::bad_request(format!(
                "Validation failed\n\n\
                 apply-to '{value}' unrecognised; should be one of: 'queues', 'classic_queues',  \
                 'quorum_queues', 'streams', 'exchanges', or 'all'\n"
            ))
        })?,
    };
    Ok(Policy {
        vhost: vhost.into(),
        name: name.into(),
        pattern: body.string("pattern")?,
        apply_to,
        definition: body.object("definition")?,
        priority: body.integer("priority")?.unwrap_or(0),
    })
}

pub(super) fn to_json(policy: &Policy) -> Value {
    json!({
        "vhost": &*policy.vhost,
        "name": &*policy.name,
        "pattern": policy.pattern,
        "apply-to": policy.apply_to.as_str(),
        "definition": policy.definition,
        "priority": policy.priority,
    })
}
