//! `/parameters` and `/global-parameters`.

use admin_api::node::Node;
use metadata::command::Command;
use metadata::objects::parameter::{GlobalParameter, Parameter};
use serde_json::{Value, json};

use super::context::RequestContext;
use super::resource::PolicyKind;
use super::{limits, policies};
use crate::http::body::{JsonBody, missing_field};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// Supported parameter components. Shovel and federation parameters would have no effect, so they
/// are refused as in RabbitMQ without those plugins.
const COMPONENTS: [&str; 0] = [];

/// `GET /parameters`, `/parameters/COMPONENT`, `/parameters/COMPONENT/VHOST`.
pub(super) fn list<N: Node>(
    cx: &RequestContext<'_, N>,
    component: Option<&str>,
    vhost: Option<&str>,
) -> ApiResult<ApiResponse> {
    cx.require_policymaker()?;
    let vhosts = cx.visible_vhosts(vhost)?;
    let parameters = vhosts.iter().flat_map(|vhost| vhost_parameters(cx, &vhost.name));
    let is_selected =
        |item: &Value| component.is_none_or(|component| item["component"] == component);
    list::respond(parameters.filter(is_selected), &cx.query)
}

/// `GET /parameters/COMPONENT/VHOST/NAME`.
pub(super) fn get<N: Node>(
    cx: &RequestContext<'_, N>,
    component: &str,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_policymaker_in(vhost)?;
    let mut all = vhost_parameters(cx, vhost).into_iter();
    let found = all.find(|item| item["component"] == component && item["name"] == name);
    Ok(list::respond_one(found.ok_or_else(ApiError::not_found)?, &cx.query))
}

/// The parameters of a virtual host, for listings and exports. Includes limits and operator
/// policies, which RabbitMQ models as parameters.
pub(super) fn vhost_parameters<N: Node>(cx: &RequestContext<'_, N>, vhost: &str) -> Vec<Value> {
    let to_json = |component: &str, name: &str, value: Value| json!({"component": component, "vhost": vhost, "name": name, "value": value});
    let stored = cx.state.parameters(vhost);
    let mut items: Vec<Value> = stored
        .map(|parameter| to_json(&parameter.component, &parameter.name, parameter.value.clone()))
        .collect();
    let limits = limits::vhost_limits(cx, vhost);
    if !limits.is_empty() {
        items.push(to_json("vhost-limits", "limits", Value::Object(limits)));
    }
    items.extend(cx.state.operator_policies(vhost).map(|policy| {
        let mut value = policies::to_json(policy);
        if let Value::Object(fields) = &mut value {
            fields.retain(|name, _| name != "vhost" && name != "name");
        }
        to_json("operator_policy", &policy.name, value)
    }));
    items
}

/// `PUT /parameters/COMPONENT/VHOST/NAME`.
pub(super) async fn put<N: Node>(
    cx: &RequestContext<'_, N>,
    component: &str,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_policymaker_in(vhost)?;
    let value = cx.body.get("value").cloned().ok_or_else(|| missing_field("value"))?;
    // RabbitMQ models limits and operator policies as parameters; here they have dedicated
    // commands.
    match (component, &value) {
        ("vhost-limits", Value::Object(limits)) => {
            return limits::put_all(cx, vhost, &JsonBody::from(limits.clone())).await;
        }
        ("operator_policy", Value::Object(policy)) => {
            cx.require_administrator()?;
            let policy = policies::parse(&JsonBody::from(policy.clone()), vhost, name)?;
            let command = Command::PutOperatorPolicy(policy);
            return Ok(ApiResponse::for_put(cx.node.submit(command, cx.username()).await?));
        }
        _ => {}
    }
    let parameter = parse(component, vhost, name, value)?;
    Ok(ApiResponse::for_put(cx.node.submit(Command::PutParameter(parameter), cx.username()).await?))
}

/// `DELETE /parameters/COMPONENT/VHOST/NAME`.
pub(super) async fn delete<N: Node>(
    cx: &RequestContext<'_, N>,
    component: &str,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_policymaker_in(vhost)?;
    match component {
        "vhost-limits" => return limits::delete_all(cx, vhost).await,
        "operator_policy" => {
            return policies::delete(cx, PolicyKind::Operator, vhost, name).await;
        }
        _ => {}
    }
    cx.state.parameter(component, vhost, name).ok_or_else(ApiError::not_found)?;
    let command = Command::DeleteParameter {
        component: component.into(),
        vhost: vhost.into(),
        name: name.into(),
    };
    cx.node.submit(command, cx.username()).await?;
    Ok(ApiResponse::NoContent)
}

/// Builds a parameter. Fails with 400 for an unsupported component.
pub(super) fn parse(
    component: &str,
    vhost: &str,
    name: &str,
    value: Value,
) -> ApiResult<Parameter> {
    if !COMPONENTS.contains(&component) {
        return Err(ApiError::bad_request(format!(
            "Validation failed\n\ncomponent {component} not found\n"
        )));
    }
    Ok(Parameter { component: component.into(), vhost: vhost.into(), name: name.into(), value })
}

/// `GET /global-parameters`.
pub(super) fn list_global<N: Node>(cx: &RequestContext<'_, N>) -> ApiResult<ApiResponse> {
    cx.require_policymaker()?;
    let items = cx.state.global_parameters().map(|parameter| global_to_json(parameter));
    list::respond(items, &cx.query)
}

/// `GET /global-parameters/NAME`.
pub(super) fn get_global<N: Node>(
    cx: &RequestContext<'_, N>,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_policymaker()?;
    let found = cx.state.global_parameter(name).ok_or_else(ApiError::not_found)?;
    Ok(list::respond_one(global_to_json(found), &cx.query))
}

/// `PUT /global-parameters/NAME`.
pub(super) async fn put_global<N: Node>(
    cx: &RequestContext<'_, N>,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    let value = cx.body.get("value").cloned().ok_or_else(|| missing_field("value"))?;
    let command = Command::PutGlobalParameter(GlobalParameter { name: name.into(), value });
    Ok(ApiResponse::for_put(cx.node.submit(command, cx.username()).await?))
}

/// `DELETE /global-parameters/NAME`.
pub(super) async fn delete_global<N: Node>(
    cx: &RequestContext<'_, N>,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    cx.state.global_parameter(name).ok_or_else(ApiError::not_found)?;
    let command = Command::DeleteGlobalParameter { name: name.into() };
    cx.node.submit(command, cx.username()).await?;
    Ok(ApiResponse::NoContent)
}

pub(super) fn global_to_json(parameter: &GlobalParameter) -> Value {
    json!({"name": &*parameter.name, "value": parameter.value})
}
