//! `/parameters` and `/global-parameters`.

use admin_api::body::definitions::{Parameter, ParameterValue};
use admin_api::links::{Owner, SHOVEL, redacted_definition};
use admin_api::response;
use metadata::command::Command;
use metadata::federation::{UPSTREAM, UPSTREAM_SET};
use metadata::objects::parameter::GlobalParameter;
use serde_json::{Value, json};

use super::access::Access;
use super::context::RequestContext;
use super::loss::Removal;
use super::router::{Route, handler};
use super::{federation, limits, policies, shovels};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Policymaker, handler!(list))
            .alias("/parameters/{component}")
            .alias("/parameters/{component}/{vhost}"),
        Route::new(Access::VhostPolicymaker, handler!(get)),
        Route::new(Access::VhostPolicymaker, handler!(put))
            .changes_policies()
            .removes(Removal::SetOperatorPolicy),
        Route::new(Access::VhostPolicymaker, handler!(delete))
            .changes_policies()
            .removes(Removal::DeleteOperatorPolicy),
        Route::new(Access::Policymaker, handler!(list_global)),
        Route::new(Access::Policymaker, handler!(get_global)),
        Route::new(Access::Administrator, handler!(put_global)),
        Route::new(Access::Administrator, handler!(delete_global)),
    ]
}

response! {
    /// A parameter of the cluster.
    #[schema(as = GlobalParameter)]
    pub(super) struct GlobalParameterBody<'a>(parameter: &'a GlobalParameter) {
        name: &'a str = &parameter.name,
        value: &'a Value = &parameter.value,
    }
}

/// Lists virtual host parameters.
#[utoipa::path(get, path = "/parameters", params(list::ListParams),
    responses((status = 200, body = Vec<Parameter>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let component = cx.param("component");
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let parameters = vhosts.iter().flat_map(|vhost| vhost_parameters(&cx, &vhost.name));
    let is_selected = |item: &Parameter| component.is_none_or(|name| item.component == name);
    list::respond(parameters.filter(is_selected), &cx.query)
}

/// Returns a virtual host parameter.
#[utoipa::path(get, path = "/parameters/{component}/{vhost}/{name}", params(list::ItemParams),
    responses((status = 200, body = Parameter)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [component, vhost, name] = cx.params();
    let mut all = vhost_parameters(&cx, vhost).into_iter();
    let found = all.find(|item| item.component == component && item.name == name);
    Ok(list::respond_one(found.ok_or_else(ApiError::not_found)?, &cx.query))
}

/// The parameters of a virtual host, for listings and exports. Includes limits and operator
/// policies, which RabbitMQ models as parameters. Only administrators and the owner of a shovel
/// or an upstream get the credentials in its URIs.
pub(super) fn vhost_parameters(cx: &RequestContext, vhost: &str) -> Vec<Parameter> {
    let mut items = Vec::new();
    let limits = limits::vhost_limits(cx, vhost);
    if !limits.is_empty() {
        items.push(parameter("vhost-limits", vhost, "limits", json!(limits)));
    }
    items.extend(cx.state.operator_policies(vhost).map(|policy| {
        parameter("operator_policy", vhost, &policy.name, json!(policies::settings(policy)))
    }));
    items.extend(cx.state.parameters(vhost).map(|stored| {
        let owner = Owner::of(stored);
        let is_trusted = cx.user.is_administrator() || owner == Some(Owner::new(&cx.user));
        let definition = if is_trusted {
            stored.value["definition"].clone()
        } else {
            redacted_definition(stored)
        };
        let owner = owner.map(|owner| json!(owner.exported(&cx.state)));
        Parameter { owner, ..parameter(&stored.component, vhost, &stored.name, definition) }
    }));
    items
}

pub(super) fn parameter(component: &str, vhost: &str, name: &str, value: Value) -> Parameter {
    let vhost = Some(vhost.to_owned());
    Parameter { component: component.to_owned(), vhost, name: name.to_owned(), value, owner: None }
}

/// Sets a parameter to `value`.
///
/// The component is `shovel`, `federation-upstream`, `federation-upstream-set`, `vhost-limits` or
/// `operator_policy`. The last two need an administrator.
#[utoipa::path(put, path = "/parameters/{component}/{vhost}/{name}", request_body = ParameterValue,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [component, vhost, name] = cx.params();
    let ParameterValue { value } = cx.decode()?;
    // RabbitMQ models limits and operator policies as parameters; here they have dedicated
    // commands.
    match (component, &value) {
        ("vhost-limits", Value::Object(limits)) => limits::put_all(&cx, vhost, limits).await,
        ("operator_policy", Value::Object(policy)) => {
            cx.require_administrator()?;
            let policy = policies::parse(policy, vhost, name)?;
            let command = Command::PutOperatorPolicy(policy);
            Ok(ApiResponse::for_put(cx.submit(command).await?))
        }
        (SHOVEL, _) => shovels::put(&cx, vhost, name, value.clone()).await,
        (UPSTREAM | UPSTREAM_SET, _) => {
            federation::put(&cx, [component, vhost, name], &value).await
        }
        // Other parameters would have no effect. RabbitMQ refuses those of missing plugins too.
        _ => Err(validation_error(&format!("component {component} not found"))),
    }
}

/// Deletes a parameter. The components `vhost-limits` and `operator_policy` need an administrator.
#[utoipa::path(delete, path = "/parameters/{component}/{vhost}/{name}", responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [component, vhost, name] = cx.params();
    match component {
        "vhost-limits" => limits::delete_all(&cx, vhost).await,
        "operator_policy" => {
            cx.require_administrator()?;
            policies::remove_operator(&cx, vhost, name).await
        }
        SHOVEL => remove(&cx, "Shovel", [component, vhost, name]).await,
        UPSTREAM | UPSTREAM_SET => {
            federation::require_owner(&cx, [component, vhost, name])?;
            remove(&cx, "Parameter", [component, vhost, name]).await
        }
        _ => remove(&cx, "Parameter", [component, vhost, name]).await,
    }
}

/// Deletes a stored parameter, which an error calls `kind`. The caller checks access to `vhost`.
pub(super) async fn remove(
    cx: &RequestContext,
    kind: &str,
    [component, vhost, name]: [&str; 3],
) -> ApiResult {
    cx.state
        .parameter(component, vhost, name)
        .ok_or_else(|| ApiError::missing_in(kind, vhost, name))?;
    let (component, vhost, name) = (component.into(), vhost.into(), name.into());
    cx.submit(Command::DeleteParameter { component, vhost, name }).await?;
    Ok(ApiResponse::NoContent)
}

/// 400 for an invalid parameter, in RabbitMQ's format.
pub(super) fn validation_error(reason: &str) -> ApiError {
    ApiError::bad_request(format!("Validation failed\n\n{reason}\n"))
}

/// Whether the user may read a global parameter. Leveret's own tools keep their state under this
/// prefix, and that state describes all virtual hosts.
fn is_visible(cx: &RequestContext, parameter: &GlobalParameter) -> bool {
    cx.user.is_administrator() || !parameter.name.starts_with("leveret_")
}

/// Lists global parameters. Only administrators see those whose names begin with `leveret_`.
#[utoipa::path(get, path = "/global-parameters", params(list::ListParams),
    responses((status = 200, body = Vec<GlobalParameterBody<'_>>)))]
async fn list_global(cx: RequestContext) -> ApiResult {
    let visible = cx.state.global_parameters().filter(|parameter| is_visible(&cx, parameter));
    list::respond(visible.map(|parameter| GlobalParameterBody::new(parameter)), &cx.query)
}

/// Returns a global parameter.
#[utoipa::path(get, path = "/global-parameters/{name}", params(list::ItemParams),
    responses((status = 200, body = GlobalParameterBody<'_>)))]
async fn get_global(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let found = cx
        .state
        .global_parameter(name)
        .filter(|parameter| is_visible(&cx, parameter))
        .ok_or_else(|| ApiError::missing("Global parameter", name))?;
    Ok(list::respond_one(GlobalParameterBody::new(found), &cx.query))
}

/// Sets a global parameter to `value`.
#[utoipa::path(put, path = "/global-parameters/{name}", request_body = ParameterValue,
    responses((status = 201), (status = 204)))]
async fn put_global(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let ParameterValue { value } = cx.decode()?;
    let command = Command::PutGlobalParameter(GlobalParameter { name: name.into(), value });
    Ok(ApiResponse::for_put(cx.submit(command).await?))
}

/// Deletes a global parameter.
#[utoipa::path(delete, path = "/global-parameters/{name}", responses((status = 204)))]
async fn delete_global(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    cx.state.global_parameter(name).ok_or_else(|| ApiError::missing("Global parameter", name))?;
    let command = Command::DeleteGlobalParameter { name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}
