//! `/policies` and `/operator-policies`.

pub(super) mod dry_run;

use admin_api::body::definitions::PolicySettings;
use admin_api::response;
use metadata::command::Command;
use metadata::objects::policy::{ApplyTo, Policy};

use super::access::Access;
use super::context::RequestContext;
use super::loss::Removal;
use super::router::{Route, handler};
use crate::http::body::{JsonObject, decode};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list_regular)).alias("/policies/{vhost}"),
        Route::new(Access::Management, handler!(get_regular)),
        Route::new(Access::VhostPolicymaker, handler!(put_regular))
            .changes_policies()
            .removes(Removal::SetPolicy),
        Route::new(Access::VhostPolicymaker, handler!(delete_regular))
            .changes_policies()
            .removes(Removal::DeletePolicy),
        Route::new(Access::Management, handler!(list_operator)).alias("/operator-policies/{vhost}"),
        Route::new(Access::Management, handler!(get_operator)),
        Route::new(Access::Administrator, handler!(put_operator))
            .changes_policies()
            .removes(Removal::SetOperatorPolicy),
        Route::new(Access::Administrator, handler!(delete_operator))
            .changes_policies()
            .removes(Removal::DeleteOperatorPolicy),
        Route::new(Access::VhostPolicymaker, handler!(regular in dry_run)),
        Route::new(Access::Administrator, handler!(operator in dry_run)),
    ]
}

response! {
    /// A policy or operator policy.
    #[schema(as = Policy)]
    struct PolicyBody<'a>(policy: &'a Policy) {
        vhost: &'a str = &policy.vhost,
        name: &'a str = &policy.name,
        #[serde(flatten)]
        settings: PolicySettings = settings(policy),
    }
}

/// Lists policies.
#[utoipa::path(get, path = "/policies", params(list::ListParams),
    responses((status = 200, body = Vec<PolicyBody<'_>>)))]
async fn list_regular(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let policies = vhosts.iter().flat_map(|vhost| cx.state.policies(&vhost.name));
    list::respond(policies.map(PolicyBody::new), &cx.query)
}

/// Returns a policy.
#[utoipa::path(get, path = "/policies/{vhost}/{name}", params(list::ItemParams),
    responses((status = 200, body = PolicyBody<'_>)))]
async fn get_regular(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let policy =
        cx.state.policy(vhost, name).ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    Ok(list::respond_one(PolicyBody::new(policy), &cx.query))
}

/// Sets a policy.
#[utoipa::path(put, path = "/policies/{vhost}/{name}", request_body = PolicySettings,
    responses((status = 201), (status = 204)))]
async fn put_regular(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let policy = parse(&cx.body, vhost, name)?;
    if !cx.user.is_administrator() {
        let access = cx.user.access(&cx.state, vhost).await?;
        cx.user
            .authorize(&access, |access| access.check_policy(&cx.state, &policy.definition))
            .await?;
    }
    Ok(ApiResponse::for_put(cx.submit(Command::PutPolicy(policy)).await?))
}

/// Deletes a policy.
#[utoipa::path(delete, path = "/policies/{vhost}/{name}", responses((status = 204)))]
async fn delete_regular(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.state.policy(vhost, name).ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    let command = Command::DeletePolicy { vhost: vhost.into(), name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Lists operator policies.
#[utoipa::path(get, path = "/operator-policies", params(list::ListParams),
    responses((status = 200, body = Vec<PolicyBody<'_>>)))]
async fn list_operator(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let policies = vhosts.iter().flat_map(|vhost| cx.state.operator_policies(&vhost.name));
    list::respond(policies.map(PolicyBody::new), &cx.query)
}

/// Returns an operator policy.
#[utoipa::path(get, path = "/operator-policies/{vhost}/{name}", params(list::ItemParams),
    responses((status = 200, body = PolicyBody<'_>)))]
async fn get_operator(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let policy = cx
        .state
        .operator_policy(vhost, name)
        .ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    Ok(list::respond_one(PolicyBody::new(policy), &cx.query))
}

/// Sets an operator policy.
#[utoipa::path(put, path = "/operator-policies/{vhost}/{name}", request_body = PolicySettings,
    responses((status = 201), (status = 204)))]
async fn put_operator(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let command = Command::PutOperatorPolicy(parse(&cx.body, vhost, name)?);
    Ok(ApiResponse::for_put(cx.submit(command).await?))
}

/// Deletes an operator policy.
#[utoipa::path(delete, path = "/operator-policies/{vhost}/{name}", responses((status = 204)))]
async fn delete_operator(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    remove_operator(&cx, vhost, name).await
}

pub(super) async fn remove_operator(cx: &RequestContext, vhost: &str, name: &str) -> ApiResult {
    cx.state
        .operator_policy(vhost, name)
        .ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    let command = Command::DeleteOperatorPolicy { vhost: vhost.into(), name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Parses a policy from a request body or a definitions entry.
pub(super) fn parse(body: &JsonObject, vhost: &str, name: &str) -> ApiResult<Policy> {
    let PolicySettings { pattern, definition, apply_to, priority } = decode(body)?;
    let apply_to = match apply_to.as_str() {
        "" => ApplyTo::All,
        value => ApplyTo::parse(value).ok_or_else(|| {
            ApiError::bad_request(format!(
                "Validation failed\n\n\
                 apply-to '{value}' unrecognised; should be one of: 'queues', 'classic_queues',  \
                 'quorum_queues', 'streams', 'exchanges', or 'all'\n"
            ))
        })?,
    };
    Ok(Policy { vhost: vhost.into(), name: name.into(), pattern, apply_to, definition, priority })
}

pub(super) fn settings(policy: &Policy) -> PolicySettings {
    let Policy { pattern, apply_to, definition, priority, .. } = policy.clone();
    PolicySettings { pattern, definition, apply_to: apply_to.as_str().to_owned(), priority }
}
