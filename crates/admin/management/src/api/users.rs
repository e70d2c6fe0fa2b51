//! `/users`, `/whoami`.

use admin_api::body::definitions::{self, PasswordHash, UserSettings};
use admin_api::{AdminApi, response};
use auth::Principal;
use auth::password::{ARGON2_LIMITS, is_valid_argon2};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metadata::access::password::is_argon2;
use metadata::command::Command;
use metadata::objects::limit::UserLimit;
use metadata::objects::user::{HashingAlgorithm, User};
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::body::{JsonObject, decode};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Administrator, handler!(list)),
        Route::new(Access::Administrator, handler!(list_without_permissions)),
        Route::new(Access::Administrator, handler!(get)),
        Route::new(Access::Administrator, handler!(put)),
        Route::new(Access::Administrator, handler!(delete)),
        Route::new(Access::Administrator, handler!(bulk_delete)),
        Route::new(Access::Management, handler!(whoami)),
        Route::new(Access::Administrator, handler!(hash_password)),
    ]
}

/// The users to delete.
#[derive(Deserialize, ToSchema)]
#[schema(examples(json!({"users": ["app"]})))]
struct UserNames {
    users: Vec<String>,
}

response! {
    /// The authenticated user.
    struct CurrentUser<'a>(user: &'a Principal) {
        name: &'a str = &user.name,
        tags: &'a [String] = &user.tags,
        is_internal_user: bool = user.is_internal(),
    }
}

/// Lists users.
#[utoipa::path(get, path = "/users", params(list::ListParams),
    responses((status = 200, body = Vec<definitions::User>)))]
async fn list(cx: RequestContext) -> ApiResult {
    list::respond(cx.state.users().map(|user| describe(&cx, user)), &cx.query)
}

/// Lists the users that have no permissions in any virtual host.
#[utoipa::path(get, path = "/users/without-permissions", params(list::ListParams),
    responses((status = 200, body = Vec<definitions::User>)))]
async fn list_without_permissions(cx: RequestContext) -> ApiResult {
    let has_permissions = |user: &User| {
        cx.state.vhosts().any(|vhost| cx.state.permission(&vhost.name, &user.name).is_some())
    };
    let users = cx.state.users().filter(|user| !has_permissions(user));
    list::respond(users.map(|user| describe(&cx, user)), &cx.query)
}

/// Returns a user.
#[utoipa::path(get, path = "/users/{user}", params(list::ItemParams),
    responses((status = 200, body = definitions::User)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    Ok(list::respond_one(describe(&cx, find(&cx, name)?), &cx.query))
}

/// Creates or updates a user.
///
/// Omitting the password clears any existing password.
#[utoipa::path(put, path = "/users/{user}", request_body = UserSettings,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let NewUser { mut user, password, limits } = parse(&cx.body, name)?;
    set_password(&*cx.node, &mut user, password.as_deref()).await?;
    let is_new = cx.submit(Command::PutUser(user)).await?;
    for (limit, value) in limits {
        let command = Command::PutUserLimit { user: name.into(), limit, value };
        cx.submit(command).await?;
    }
    Ok(ApiResponse::for_put(is_new))
}

/// Deletes a user.
#[utoipa::path(delete, path = "/users/{user}", responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    find(&cx, name)?;
    cx.submit(Command::DeleteUser { name: name.into() }).await?;
    Ok(ApiResponse::NoContent)
}

/// Deletes the users named in `users`, skipping unknown names.
#[utoipa::path(post, path = "/users/bulk-delete", request_body = UserNames,
    responses((status = 204)))]
async fn bulk_delete(cx: RequestContext) -> ApiResult {
    for name in cx.decode::<UserNames>()?.users {
        if cx.state.user(&name).is_some() {
            cx.submit(Command::DeleteUser { name: name.into() }).await?;
        }
    }
    Ok(ApiResponse::NoContent)
}

/// Returns the authenticated user.
#[utoipa::path(get, path = "/whoami", responses((status = 200, body = CurrentUser<'_>)))]
async fn whoami(cx: RequestContext) -> ApiResponse {
    ApiResponse::json(&CurrentUser::new(&cx.user))
}

/// Returns a salted hash of a password.
#[utoipa::path(method(get, put), path = "/auth/hash_password/{password}",
    responses((status = 200, body = PasswordHash)))]
async fn hash_password(cx: RequestContext) -> ApiResult {
    let [text] = cx.params();
    let (_, hash) = cx.node.hash_password(text).await?;
    Ok(ApiResponse::json(&PasswordHash { ok: hash }))
}

/// A user that is about to be stored.
pub(super) struct NewUser {
    pub(super) user: User,
    /// The plain password, for [`set_password`].
    pub(super) password: Option<String>,
    pub(super) limits: Vec<(UserLimit, i64)>,
}

/// Parses a user from a request body or a definitions entry.
pub(super) fn parse(body: &JsonObject, name: &str) -> ApiResult<NewUser> {
    if name.is_empty() {
        return Err(ApiError::bad_request("a user's name must not be empty"));
    }
    if body.get("tags").is_none_or(Value::is_null) {
        return Err(ApiError::bad_request("tags_not_present"));
    }
    let UserSettings { tags, password, password_hash, hashing_algorithm, limits } = decode(body)?;
    let algorithm = match hashing_algorithm {
        Some(name) => HashingAlgorithm::parse(&name)
            .ok_or_else(|| ApiError::bad_request(format!("unknown hashing_algorithm: {name}")))?,
        None => HashingAlgorithm::default(),
    };
    let (hashing_algorithm, password_hash) = match (&password, password_hash) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("both_password_and_password_hash_are_provided"));
        }
        // An empty hash matches no password.
        (Some(_), None) => (HashingAlgorithm::default(), String::new()),
        (None, Some(hash)) => {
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
    let user = User {
        name: name.into(),
        password_hash,
        hashing_algorithm,
        tags,
        incarnation: 0,
        password_changes: 0,
    };
    let limits = limits.into_iter().flatten().map(|(name, value)| {
        let unknown = || ApiError::bad_request(format!("unknown user limit: {name}"));
        Ok((UserLimit::parse(&name).ok_or_else(unknown)?, value))
    });
    let password = password.filter(|password| !password.is_empty());
    Ok(NewUser { user, password, limits: limits.collect::<ApiResult<_>>()? })
}

pub(super) async fn set_password(
    node: &dyn AdminApi,
    user: &mut User,
    password: Option<&str>,
) -> ApiResult<()> {
    if let Some(password) = password {
        (user.hashing_algorithm, user.password_hash) = node.hash_password(password).await?;
    }
    Ok(())
}

pub(super) fn find<'a>(cx: &'a RequestContext, name: &str) -> ApiResult<&'a User> {
    cx.state.user(name).map(AsRef::as_ref).ok_or_else(|| ApiError::missing("User", name))
}

pub(super) fn describe(cx: &RequestContext, user: &User) -> definitions::User {
    let limits = cx.state.user_limits(&user.name);
    let limits = limits.map(|(limit, value)| (limit.as_str().to_owned(), value));
    let settings = UserSettings {
        tags: user.tags.clone(),
        password: None,
        password_hash: Some(user.password_hash.clone()),
        hashing_algorithm: Some(user.hashing_algorithm.as_str().to_owned()),
        limits: Some(limits.collect()),
    };
    definitions::User { name: user.name.to_string(), settings }
}
