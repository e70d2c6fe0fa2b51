//! `/vhost-limits` and `/user-limits`.

use std::collections::BTreeMap;

use admin_api::body::definitions::LimitValue;
use metadata::command::Command;
use metadata::objects::limit::{UserLimit, VhostLimit};
use metadata::objects::vhost::Vhost;
use serde::Serialize;
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use super::users;
use crate::http::body::{JsonObject, decode};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list_vhost)).alias("/vhost-limits/{vhost}"),
        Route::new(Access::Management, handler!(get_vhost)),
        Route::new(Access::Administrator, handler!(put_vhost)),
        Route::new(Access::Administrator, handler!(delete_vhost)),
        Route::new(Access::Administrator, handler!(list_users)),
        Route::new(Access::Management, handler!(list_user)),
        Route::new(Access::Management, handler!(get_user)),
        Route::new(Access::Administrator, handler!(put_user)),
        Route::new(Access::Administrator, handler!(delete_user)),
    ]
}

/// Limits by name.
pub(super) type Limits = BTreeMap<&'static str, i64>;

/// `max-connections`, `max-queues` and `max-storage-bytes` of a virtual host, if set.
#[derive(Serialize, ToSchema)]
struct VhostLimits<'a> {
    vhost: &'a str,
    value: BTreeMap<&'static str, i64>,
}

/// `max-connections` and `max-channels` of a user, if set.
#[derive(Serialize, ToSchema)]
struct UserLimits<'a> {
    user: &'a str,
    value: BTreeMap<&'static str, i64>,
}

/// Lists the limits of the virtual hosts that have any.
#[utoipa::path(get, path = "/vhost-limits", params(list::ListParams),
    responses((status = 200, body = Vec<VhostLimits<'_>>)))]
async fn list_vhost(cx: RequestContext) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_monitoring(vhost)?;
    }
    let is_selected = |candidate: &&Vhost| vhost.is_none_or(|name| *candidate.name == *name);
    let vhosts = cx.monitored_vhosts().into_iter().filter(is_selected);
    let items = vhosts.filter_map(|vhost| {
        let value = vhost_limits(&cx, &vhost.name);
        (!value.is_empty()).then_some(VhostLimits { vhost: &vhost.name, value })
    });
    list::respond(items, &cx.query)
}

pub(super) fn vhost_limits(cx: &RequestContext, vhost: &str) -> Limits {
    let limits = cx.state.vhost_limits(vhost);
    limits.map(|(limit, value)| (limit.as_str(), value)).collect()
}

/// Returns a limit of a virtual host.
#[utoipa::path(get, path = "/vhost-limits/{vhost}/{name}",
    responses((status = 200, body = VhostLimits<'_>)))]
async fn get_vhost(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_monitoring(vhost)?;
    let value = vhost_limits(&cx, vhost).remove_entry(name).ok_or_else(ApiError::not_found)?;
    Ok(ApiResponse::json(&VhostLimits { vhost, value: [value].into() }))
}

/// Sets a limit of a virtual host to `value`.
#[utoipa::path(put, path = "/vhost-limits/{vhost}/{name}", request_body = LimitValue,
    responses((status = 204)))]
async fn put_vhost(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let limit = parse_vhost_limit(name)?;
    let LimitValue { value } = cx.decode()?;
    let command = Command::PutVhostLimit { vhost: vhost.into(), limit, value };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Clears a limit of a virtual host.
#[utoipa::path(delete, path = "/vhost-limits/{vhost}/{name}", responses((status = 204)))]
async fn delete_vhost(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let limit = parse_vhost_limit(name)?;
    if cx.state.vhost_limits(vhost).any(|(existing, _)| existing == limit) {
        let command = Command::DeleteVhostLimit { vhost: vhost.into(), limit: Some(limit) };
        cx.submit(command).await?;
    }
    Ok(ApiResponse::NoContent)
}

/// `PUT /parameters/vhost-limits/VHOST/limits`: replaces all limits of the virtual host.
pub(super) async fn put_all(cx: &RequestContext, vhost: &str, limits: &JsonObject) -> ApiResult {
    cx.require_administrator()?;
    let mut requested = Vec::new();
    for (name, value) in decode::<BTreeMap<String, i64>>(limits)? {
        requested.push((parse_vhost_limit(&name)?, value));
    }
    let previous: Vec<VhostLimit> = cx.state.vhost_limits(vhost).map(|(limit, _)| limit).collect();
    let is_new = previous.is_empty();
    let is_omitted = |limit: &VhostLimit| requested.iter().all(|(new_limit, _)| new_limit != limit);
    for limit in previous.into_iter().filter(is_omitted) {
        let command = Command::DeleteVhostLimit { vhost: vhost.into(), limit: Some(limit) };
        cx.submit(command).await?;
    }
    for (limit, value) in requested {
        let command = Command::PutVhostLimit { vhost: vhost.into(), limit, value };
        cx.submit(command).await?;
    }
    Ok(ApiResponse::for_put(is_new))
}

/// `DELETE /parameters/vhost-limits/VHOST/limits`.
pub(super) async fn delete_all(cx: &RequestContext, vhost: &str) -> ApiResult {
    cx.require_administrator()?;
    if cx.state.vhost_limits(vhost).next().is_none() {
        return Err(ApiError::not_found());
    }
    let command = Command::DeleteVhostLimit { vhost: vhost.into(), limit: None };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

pub(super) fn parse_vhost_limit(name: &str) -> ApiResult<VhostLimit> {
    VhostLimit::parse(name).ok_or_else(|| unknown_limit_error(name))
}

/// Lists the limits of the users that have any.
#[utoipa::path(get, path = "/user-limits", params(list::ListParams),
    responses((status = 200, body = Vec<UserLimits<'_>>)))]
async fn list_users(cx: RequestContext) -> ApiResult {
    respond_users(&cx, None)
}

/// Lists the limits of a user. Users may always view their own limits.
#[utoipa::path(get, path = "/user-limits/{user}", params(list::ListParams),
    responses((status = 200, body = Vec<UserLimits<'_>>)))]
async fn list_user(cx: RequestContext) -> ApiResult {
    let [user] = cx.params();
    cx.require_user_visible(user)?;
    users::find(&cx, user)?;
    respond_users(&cx, Some(user))
}

fn respond_users(cx: &RequestContext, user: Option<&str>) -> ApiResult {
    let users =
        cx.state.users().filter(|candidate| user.is_none_or(|name| &*candidate.name == name));
    let items = users.filter_map(|user| {
        let value = user_limits(cx, &user.name);
        (!value.is_empty()).then_some(UserLimits { user: &user.name, value })
    });
    list::respond(items, &cx.query)
}

fn user_limits(cx: &RequestContext, user: &str) -> Limits {
    let limits = cx.state.user_limits(user);
    limits.map(|(limit, value)| (limit.as_str(), value)).collect()
}

/// Returns a limit of a user.
#[utoipa::path(get, path = "/user-limits/{user}/{name}",
    responses((status = 200, body = UserLimits<'_>)))]
async fn get_user(cx: RequestContext) -> ApiResult {
    let [user, name] = cx.params();
    cx.require_user_visible(user)?;
    let value = user_limits(&cx, user).remove_entry(name).ok_or_else(ApiError::not_found)?;
    Ok(ApiResponse::json(&UserLimits { user, value: [value].into() }))
}

/// Sets a limit of a user to `value`.
#[utoipa::path(put, path = "/user-limits/{user}/{name}", request_body = LimitValue,
    responses((status = 204)))]
async fn put_user(cx: RequestContext) -> ApiResult {
    let [user, name] = cx.params();
    users::find(&cx, user)?;
    let limit = UserLimit::parse(name).ok_or_else(|| unknown_limit_error(name))?;
    let LimitValue { value } = cx.decode()?;
    let command = Command::PutUserLimit { user: user.into(), limit, value };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Clears a limit of a user.
#[utoipa::path(delete, path = "/user-limits/{user}/{name}", responses((status = 204)))]
async fn delete_user(cx: RequestContext) -> ApiResult {
    let [user, name] = cx.params();
    users::find(&cx, user)?;
    let limit = UserLimit::parse(name).ok_or_else(|| unknown_limit_error(name))?;
    if cx.state.user_limits(user).any(|(existing, _)| existing == limit) {
        let command = Command::DeleteUserLimit { user: user.into(), limit: Some(limit) };
        cx.submit(command).await?;
    }
    Ok(ApiResponse::NoContent)
}

fn unknown_limit_error(name: &str) -> ApiError {
    ApiError::bad_request(format!("Unrecognised terms: {name}"))
}
