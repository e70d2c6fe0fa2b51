//! `/users`, `/whoami`.

use admin_api::AdminApi;
use auth::password::{ARGON2_LIMITS, is_valid_argon2};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metadata::access::password::is_argon2;
use metadata::command::Command;
use metadata::objects::limit::UserLimit;
use metadata::objects::user::{HashingAlgorithm, User};
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::router::Route;
use crate::http::body::{JsonBody, missing_field};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Administrator, routes!(list)),
        Route::new(Access::Administrator, routes!(list_without_permissions)),
        Route::new(Access::Administrator, routes!(get)),
        Route::new(Access::Administrator, routes!(put)),
        Route::new(Access::Administrator, routes!(delete)),
        Route::new(Access::Administrator, routes!(bulk_delete)),
        Route::new(Access::Management, routes!(whoami)),
        Route::new(Access::Administrator, routes!(hash_password)),
    ]
}

/// Lists users.
#[utoipa::path(get, path = "/users", params(list::ListParams))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    list::respond(cx.state.users().map(|user| to_json(&cx, user)), &cx.query)
}

/// Lists the users that have no permissions in any virtual host.
#[utoipa::path(get, path = "/users/without-permissions", params(list::ListParams))]
async fn list_without_permissions<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let has_permissions = |user: &User| {
        cx.state.vhosts().any(|vhost| cx.state.permission(&vhost.name, &user.name).is_some())
    };
    let users = cx.state.users().filter(|user| !has_permissions(user));
    list::respond(users.map(|user| to_json(&cx, user)), &cx.query)
}

/// Returns a user.
#[utoipa::path(get, path = "/users/{user}")]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    Ok(list::respond_one(to_json(&cx, find(&cx, name)?), &cx.query))
}

/// Creates or updates a user with `tags`, `limits`, and `password` or `password_hash`.
///
/// Omitting the password clears any existing password.
#[utoipa::path(put, path = "/users/{user}", responses((status = 201), (status = 204)))]
async fn put<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let (mut user, password) = parse(&cx.body, name)?;
    set_password(&*cx.node, &mut user, password.as_deref()).await?;
    let limits = parse_limits(&cx.body)?;
    let is_new = cx.submit(Command::PutUser(user)).await?;
    for (limit, value) in limits {
        let command = Command::PutUserLimit { user: name.into(), limit, value };
        cx.submit(command).await?;
    }
    Ok(ApiResponse::for_put(is_new))
}

/// Deletes a user.
#[utoipa::path(delete, path = "/users/{user}", responses((status = 204)))]
async fn delete<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    find(&cx, name)?;
    cx.submit(Command::DeleteUser { name: name.into() }).await?;
    Ok(ApiResponse::NoContent)
}

/// Deletes the users named in `users`, skipping unknown names.
#[utoipa::path(post, path = "/users/bulk-delete", responses((status = 204)))]
async fn bulk_delete<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let names = cx.body.string_list("users")?.ok_or_else(|| missing_field("users"))?;
    for name in names {
        if cx.state.user(&name).is_some() {
            cx.submit(Command::DeleteUser { name: name.into() }).await?;
        }
    }
    Ok(ApiResponse::NoContent)
}

/// Returns the authenticated user.
#[utoipa::path(get, path = "/whoami")]
async fn whoami<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    ApiResponse::Json(json!({
        "name": cx.username(), "tags": cx.user.tags, "is_internal_user": cx.user.is_internal(),
    }))
}

/// Returns a salted hash of a password.
#[utoipa::path(method(get, put), path = "/auth/hash_password/{password}")]
async fn hash_password<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [text] = cx.params();
    let (_, hash) = cx.node.hash_password(text).await?;
    Ok(ApiResponse::Json(json!({ "ok": hash })))
}

/// Parses a user from a request body or a definitions entry. A plain password is returned
/// separately, for [`set_password`].
pub(super) fn parse(body: &JsonBody, name: &str) -> ApiResult<(User, Option<String>)> {
    if name.is_empty() {
        return Err(ApiError::bad_request("a user's name must not be empty"));
    }
    let Some(tags) = body.string_list("tags")? else {
        return Err(ApiError::bad_request("tags_not_present"));
    };
    let algorithm = match body.get("hashing_algorithm") {
        Some(value) => value
            .as_str()
            .and_then(HashingAlgorithm::parse)
            .ok_or_else(|| ApiError::bad_request(format!("unknown hashing_algorithm: {value}")))?,
        None => HashingAlgorithm::default(),
    };
    let (hashing_algorithm, password_hash) = match (body.get("password"), body.get("password_hash"))
    {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("both_password_and_password_hash_are_provided"));
        }
        // An empty hash matches no password.
        (Some(_), None) => (HashingAlgorithm::default(), String::new()),
        (None, Some(_)) => {
            let hash = body.string("password_hash")?;
            let claims_argon2 = algorithm == HashingAlgorithm::Argon2id && !hash.is_empty();
            if (claims_argon2 || is_argon2(&hash)) && !is_valid_argon2(&hash) {
                return Err(ApiError::bad_request(format!(
                    "the Argon2id hash of user '{name}' is malformed or exceeds {ARGON2_LIMITS}"
                )));
            }
            if !is_argon2(&hash) && STANDARD.decode(&hash).is_err() {
                return Err(ApiError::bad_request(format!("not_base64: {hash}")));
            }
            (algorithm, hash)
        }
        (None, None) => (algorithm, String::new()),
    };
    let user = User { name: name.into(), password_hash, hashing_algorithm, tags, incarnation: 0 };
    Ok((user, Some(body.string_or("password", "")?).filter(|password| !password.is_empty())))
}

pub(super) async fn set_password(
    node: &impl AdminApi,
    user: &mut User,
    password: Option<&str>,
) -> ApiResult<()> {
    if let Some(password) = password {
        (user.hashing_algorithm, user.password_hash) = node.hash_password(password).await?;
    }
    Ok(())
}

pub(super) fn parse_limits(body: &JsonBody) -> ApiResult<Vec<(UserLimit, i64)>> {
    let fields = JsonBody::from(body.object("limits")?);
    let mut limits = Vec::new();
    for name in fields.keys() {
        let limit = UserLimit::parse(name)
            .ok_or_else(|| ApiError::bad_request(format!("unknown user limit: {name}")))?;
        limits.push((limit, fields.required_integer(name)?));
    }
    Ok(limits)
}

pub(super) fn find<'a, N: AdminApi>(cx: &'a RequestContext<N>, name: &str) -> ApiResult<&'a User> {
    cx.state.user(name).map(AsRef::as_ref).ok_or_else(ApiError::not_found)
}

pub(super) fn to_json<N: AdminApi>(cx: &RequestContext<N>, user: &User) -> Value {
    json!({
        "name": &*user.name,
        "password_hash": user.password_hash,
        "hashing_algorithm": user.hashing_algorithm.as_str(),
        "tags": user.tags,
        "limits": super::limits::user_limits(cx, &user.name),
    })
}
