//! `/permissions` and `/topic-permissions`.

use admin_api::body::definitions::{PermissionSettings, TopicPermissionSettings};
use admin_api::response;
use metadata::command::Command;
use metadata::objects::permission::{Permission, TopicPermission};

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
        Route::new(Access::Administrator, handler!(list)),
        Route::new(Access::Administrator, handler!(list_for_vhost)),
        Route::new(Access::Administrator, handler!(list_for_user)),
        Route::new(Access::Administrator, handler!(get)),
        Route::new(Access::Administrator, handler!(put)),
        Route::new(Access::Administrator, handler!(delete)),
        Route::new(Access::Administrator, handler!(list_topics)),
        Route::new(Access::Administrator, handler!(list_topics_for_vhost)),
        Route::new(Access::Administrator, handler!(list_topics_for_user)),
        Route::new(Access::Administrator, handler!(get_topics)),
        Route::new(Access::Administrator, handler!(get_topic)),
        Route::new(Access::Administrator, handler!(put_topic)),
        Route::new(Access::Administrator, handler!(delete_topics))
            .alias("/topic-permissions/{vhost}/{user}/{exchange}"),
    ]
}

response! {
    /// Regular expressions for the names of queues and exchanges.
    #[schema(as = Permission)]
    pub(super) struct PermissionBody<'a>(permission: &'a Permission) {
        vhost: &'a str = &permission.vhost,
        user: &'a str = &permission.user,
        configure: &'a str = &permission.configure,
        write: &'a str = &permission.write,
        read: &'a str = &permission.read,
    }
}

response! {
    /// Regular expressions for the routing keys of a topic exchange.
    #[schema(as = TopicPermission)]
    pub(super) struct TopicPermissionBody<'a>(permission: &'a TopicPermission) {
        vhost: &'a str = &permission.vhost,
        user: &'a str = &permission.user,
        exchange: &'a str = &permission.exchange,
        write: &'a str = &permission.write,
        read: &'a str = &permission.read,
    }
}

/// Lists all permissions.
#[utoipa::path(get, path = "/permissions", params(list::ListParams),
    responses((status = 200, body = Vec<PermissionBody<'_>>)))]
async fn list(cx: RequestContext) -> ApiResult {
    respond(&cx, |_| true)
}

/// Lists the permissions in a virtual host.
#[utoipa::path(get, path = "/vhosts/{vhost}/permissions", params(list::ListParams),
    responses((status = 200, body = Vec<PermissionBody<'_>>)))]
async fn list_for_vhost(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_exists(vhost)?;
    respond(&cx, |permission| &*permission.vhost == vhost)
}

/// Lists the permissions of a user.
#[utoipa::path(get, path = "/users/{user}/permissions", params(list::ListParams),
    responses((status = 200, body = Vec<PermissionBody<'_>>)))]
async fn list_for_user(cx: RequestContext) -> ApiResult {
    let [user] = cx.params();
    users::find(&cx, user)?;
    respond(&cx, |permission| &*permission.user == user)
}

/// Returns the permissions of a user in a virtual host.
#[utoipa::path(get, path = "/permissions/{vhost}/{user}", params(list::ItemParams),
    responses((status = 200, body = PermissionBody<'_>)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [vhost, user] = cx.params();
    let permission = cx.state.permission(vhost, user).ok_or_else(ApiError::not_found)?;
    Ok(list::respond_one(PermissionBody::new(permission), &cx.query))
}

/// Sets the `configure`, `write` and `read` patterns of a user in a virtual host.
#[utoipa::path(put, path = "/permissions/{vhost}/{user}", request_body = PermissionSettings,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [vhost, user] = cx.params();
    require_vhost_and_user(&cx, vhost, user)?;
    let permission = parse(&cx.body, vhost, user)?;
    Ok(ApiResponse::for_put(cx.submit(Command::PutPermission(permission)).await?))
}

/// Revokes the permissions of a user in a virtual host.
#[utoipa::path(delete, path = "/permissions/{vhost}/{user}", responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [vhost, user] = cx.params();
    cx.state.permission(vhost, user).ok_or_else(ApiError::not_found)?;
    let command = Command::DeletePermission { vhost: vhost.into(), user: user.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Lists all topic permissions.
#[utoipa::path(get, path = "/topic-permissions", params(list::ListParams),
    responses((status = 200, body = Vec<TopicPermissionBody<'_>>)))]
async fn list_topics(cx: RequestContext) -> ApiResult {
    respond_topics(&cx, |_| true)
}

/// Lists the topic permissions in a virtual host.
#[utoipa::path(get, path = "/vhosts/{vhost}/topic-permissions", params(list::ListParams),
    responses((status = 200, body = Vec<TopicPermissionBody<'_>>)))]
async fn list_topics_for_vhost(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_exists(vhost)?;
    respond_topics(&cx, |permission| &*permission.vhost == vhost)
}

/// Lists the topic permissions of a user.
#[utoipa::path(get, path = "/users/{user}/topic-permissions", params(list::ListParams),
    responses((status = 200, body = Vec<TopicPermissionBody<'_>>)))]
async fn list_topics_for_user(cx: RequestContext) -> ApiResult {
    let [user] = cx.params();
    users::find(&cx, user)?;
    respond_topics(&cx, |permission| &*permission.user == user)
}

/// Lists the topic permissions of a user in a virtual host.
#[utoipa::path(get, path = "/topic-permissions/{vhost}/{user}", params(list::ListParams),
    responses((status = 200, body = Vec<TopicPermissionBody<'_>>)))]
async fn get_topics(cx: RequestContext) -> ApiResult {
    let [vhost, user] = cx.params();
    let found = find_topics(&cx, vhost, user, None);
    if found.is_empty() {
        return Err(ApiError::not_found());
    }
    list::respond(found.into_iter().map(TopicPermissionBody::new), &cx.query)
}

/// Returns the topic permissions of a user for an exchange.
#[utoipa::path(get, path = "/topic-permissions/{vhost}/{user}/{exchange}",
    params(list::ItemParams),
    responses((status = 200, body = TopicPermissionBody<'_>)))]
async fn get_topic(cx: RequestContext) -> ApiResult {
    let [vhost, user, exchange] = cx.params();
    let found = find_topics(&cx, vhost, user, Some(exchange));
    let permission = found.first().ok_or_else(ApiError::not_found)?;
    Ok(list::respond_one(TopicPermissionBody::new(permission), &cx.query))
}

/// Sets the `write` and `read` routing key patterns of a user for `exchange`.
#[utoipa::path(put, path = "/topic-permissions/{vhost}/{user}",
    request_body = TopicPermissionSettings, responses((status = 201), (status = 204)))]
async fn put_topic(cx: RequestContext) -> ApiResult {
    let [vhost, user] = cx.params();
    require_vhost_and_user(&cx, vhost, user)?;
    let permission = parse_topic(&cx.body, vhost, user)?;
    cx.state.check_namesakes(&permission)?;
    let command = Command::PutTopicPermission(permission);
    Ok(ApiResponse::for_put(cx.submit(command).await?))
}

/// Revokes topic permissions of a user.
#[utoipa::path(delete, path = "/topic-permissions/{vhost}/{user}", responses((status = 204)))]
async fn delete_topics(cx: RequestContext) -> ApiResult {
    let [vhost, user] = cx.params();
    let exchange = cx.param("exchange");
    if find_topics(&cx, vhost, user, exchange).is_empty() {
        return Err(ApiError::not_found());
    }
    let command = Command::DeleteTopicPermission {
        vhost: vhost.into(),
        user: user.into(),
        exchange: exchange.map(Into::into),
    };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Parses a permission from a request body or a definitions entry.
pub(super) fn parse(body: &JsonObject, vhost: &str, user: &str) -> ApiResult<Permission> {
    let PermissionSettings { configure, write, read } = decode(body)?;
    Ok(Permission { vhost: vhost.into(), user: user.into(), configure, write, read })
}

/// Parses a topic permission from a request body or a definitions entry.
pub(super) fn parse_topic(
    body: &JsonObject,
    vhost: &str,
    user: &str,
) -> ApiResult<TopicPermission> {
    let TopicPermissionSettings { exchange, write, read } = decode(body)?;
    let exchange = if exchange == "amq.default" { "".into() } else { exchange.into() };
    Ok(TopicPermission { vhost: vhost.into(), user: user.into(), exchange, write, read })
}

fn require_vhost_and_user(cx: &RequestContext, vhost: &str, user: &str) -> ApiResult<()> {
    match (cx.state.vhost(vhost), cx.state.user(user)) {
        (Some(_), Some(_)) => Ok(()),
        _ => Err(ApiError::bad_request("vhost_or_user_not_found")),
    }
}

fn respond(cx: &RequestContext, is_selected: impl Fn(&Permission) -> bool) -> ApiResult {
    let vhosts = cx.state.vhosts();
    let permissions = vhosts.flat_map(|vhost| cx.state.permissions(&vhost.name));
    let items = permissions.filter(|permission| is_selected(permission)).map(PermissionBody::new);
    list::respond(items, &cx.query)
}

fn respond_topics(
    cx: &RequestContext,
    is_selected: impl Fn(&TopicPermission) -> bool,
) -> ApiResult {
    let vhosts = cx.state.vhosts();
    let permissions = vhosts.flat_map(|vhost| cx.state.topic_permissions(&vhost.name));
    let selected = permissions.filter(|permission| is_selected(permission));
    list::respond(selected.map(|permission| TopicPermissionBody::new(permission)), &cx.query)
}

fn find_topics<'a>(
    cx: &'a RequestContext,
    vhost: &str,
    user: &str,
    exchange: Option<&str>,
) -> Vec<&'a TopicPermission> {
    let permissions = cx.state.topic_permissions(vhost).map(AsRef::as_ref);
    let is_selected = |permission: &&TopicPermission| {
        &*permission.user == user && exchange.is_none_or(|name| &*permission.exchange == name)
    };
    permissions.filter(is_selected).collect()
}
