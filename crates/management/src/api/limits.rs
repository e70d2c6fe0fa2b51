//! `/vhost-limits` and `/user-limits`.

use admin_api::node::Node;
use metadata::command::Command;
use metadata::objects::limit::{UserLimit, VhostLimit};
use metadata::objects::vhost::Vhost;
use serde_json::{Map, Value, json};

use super::context::RequestContext;
use super::users;
use crate::http::body::{JsonBody, missing_field};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// `GET /vhost-limits`, `/vhost-limits/VHOST`. Omits virtual hosts without limits.
pub(super) fn list_vhost<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: Option<&str>,
) -> ApiResult<ApiResponse> {
    if let Some(vhost) = vhost {
        cx.require_vhost_monitoring(vhost)?;
    }
    let is_selected = |candidate: &&Vhost| vhost.is_none_or(|name| *candidate.name == *name);
    let vhosts = cx.monitored_vhosts().into_iter().filter(is_selected);
    let items = vhosts.filter_map(|vhost| {
        let value = vhost_limits(cx, &vhost.name);
        (!value.is_empty()).then(|| json!({"vhost": &*vhost.name, "value": value}))
    });
    list::respond(items, &cx.query)
}

pub(super) fn vhost_limits<N: Node>(cx: &RequestContext<'_, N>, vhost: &str) -> Map<String, Value> {
    let limits = cx.state.vhost_limits(vhost);
    limits.map(|(limit, value)| (limit.as_str().to_owned(), Value::from(value))).collect()
}

/// `GET /vhost-limits/VHOST/NAME`.
pub(super) fn get_vhost<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_vhost_monitoring(vhost)?;
    match vhost_limits(cx, vhost).remove(name) {
        Some(value) => Ok(ApiResponse::Json(json!({"vhost": vhost, "value": {name: value}}))),
        None => Err(ApiError::not_found()),
    }
}

/// `PUT /vhost-limits/VHOST/NAME`.
pub(super) async fn put_vhost<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    cx.require_vhost_exists(vhost)?;
    let limit = parse_vhost_limit(name)?;
    let value = cx.body.integer("value")?.ok_or_else(|| missing_field("value"))?;
    let command = Command::PutVhostLimit { vhost: vhost.into(), limit, value };
    cx.node.submit(command, cx.username()).await?;
    Ok(ApiResponse::NoContent)
}

/// `DELETE /vhost-limits/VHOST/NAME`.
pub(super) async fn delete_vhost<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    cx.require_vhost_exists(vhost)?;
    let limit = parse_vhost_limit(name)?;
    if cx.state.vhost_limits(vhost).any(|(existing, _)| existing == limit) {
        let command = Command::DeleteVhostLimit { vhost: vhost.into(), limit: Some(limit) };
        cx.node.submit(command, cx.username()).await?;
    }
    Ok(ApiResponse::NoContent)
}

/// `PUT /parameters/vhost-limits/VHOST/limits`: replaces all limits of the virtual host.
pub(super) async fn put_all<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    limits: &JsonBody,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    let mut requested = Vec::new();
    for name in limits.keys() {
        let value = limits.integer(name)?.ok_or_else(|| missing_field(name))?;
        requested.push((parse_vhost_limit(name)?, value));
    }
    let previous: Vec<VhostLimit> = cx.state.vhost_limits(vhost).map(|(limit, _)| limit).collect();
    let is_new = previous.is_empty();
    for limit in previous
        .into_iter()
        .filter(|limit| requested.iter().all(|(new_limit, _)| new_limit != limit))
    {
        let command = Command::DeleteVhostLimit { vhost: vhost.into(), limit: Some(limit) };
        cx.node.submit(command, cx.username()).await?;
    }
    for (limit, value) in requested {
        let command = Command::PutVhostLimit { vhost: vhost.into(), limit, value };
        cx.node.submit(command, cx.username()).await?;
    }
    Ok(ApiResponse::for_put(is_new))
}

/// `DELETE /parameters/vhost-limits/VHOST/limits`.
pub(super) async fn delete_all<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    if cx.state.vhost_limits(vhost).next().is_none() {
        return Err(ApiError::not_found());
    }
    let command = Command::DeleteVhostLimit { vhost: vhost.into(), limit: None };
    cx.node.submit(command, cx.username()).await?;
    Ok(ApiResponse::NoContent)
}

pub(super) fn parse_vhost_limit(name: &str) -> ApiResult<VhostLimit> {
    VhostLimit::parse(name).ok_or_else(|| unknown_limit_error(name))
}

/// `GET /user-limits`, `/user-limits/USER`. Omits users without limits. Users may always view their
/// own limits.
pub(super) fn list_user<N: Node>(
    cx: &RequestContext<'_, N>,
    user: Option<&str>,
) -> ApiResult<ApiResponse> {
    match user {
        None => cx.require_administrator()?,
        Some(user) => {
            cx.require_user_visible(user)?;
            users::find(cx, user)?;
        }
    }
    let users =
        cx.state.users().filter(|candidate| user.is_none_or(|name| &*candidate.name == name));
    let items = users.filter_map(|user| {
        let value = user_limits(cx, &user.name);
        (!value.is_empty()).then(|| json!({"user": &*user.name, "value": value}))
    });
    list::respond(items, &cx.query)
}

fn user_limits<N: Node>(cx: &RequestContext<'_, N>, user: &str) -> Map<String, Value> {
    let limits = cx.state.user_limits(user);
    limits.map(|(limit, value)| (limit.as_str().to_owned(), Value::from(value))).collect()
}

/// `GET /user-limits/USER/NAME`.
pub(super) fn get_user<N: Node>(
    cx: &RequestContext<'_, N>,
    user: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_user_visible(user)?;
    match user_limits(cx, user).remove(name) {
        Some(value) => Ok(ApiResponse::Json(json!({"user": user, "value": {name: value}}))),
        None => Err(ApiError::not_found()),
    }
}

/// `PUT /user-limits/USER/NAME`.
pub(super) async fn put_user<N: Node>(
    cx: &RequestContext<'_, N>,
    user: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    users::find(cx, user)?;
    let limit = UserLimit::parse(name).ok_or_else(|| unknown_limit_error(name))?;
    let value = cx.body.integer("value")?.ok_or_else(|| missing_field("value"))?;
    let command = Command::PutUserLimit { user: user.into(), limit, value };
    cx.node.submit(command, cx.username()).await?;
    Ok(ApiResponse::NoContent)
}

/// `DELETE /user-limits/USER/NAME`.
pub(super) async fn delete_user<N: Node>(
    cx: &RequestContext<'_, N>,
    user: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    users::find(cx, user)?;
    let limit = UserLimit::parse(name).ok_or_else(|| unknown_limit_error(name))?;
    if cx.state.user_limits(user).any(|(existing, _)| existing == limit) {
        let command = Command::DeleteUserLimit { user: user.into(), limit: Some(limit) };
        cx.node.submit(command, cx.username()).await?;
    }
    Ok(ApiResponse::NoContent)
}

fn unknown_limit_error(name: &str) -> ApiError {
    ApiError::bad_request(format!("Unrecognised terms: {name}"))
}
