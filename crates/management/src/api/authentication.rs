//! Authentication of HTTP requests, `/login` and `/auth`.

use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderName, header};
use metadata::access::LoginRefusal;
use metadata::objects::user::User;
use model::address::ClientAddress;
use serde_json::json;
use utoipa_axum::routes;

use super::access::Access;
use super::context::Api;
use super::router::Route;
use crate::clock::now_ms;
use crate::http::client::Https;
use crate::http::credentials::Credentials;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::http::upload::Upload;
use crate::http::uri::Query;
use crate::session;

/// Maximum size of a login body. Kept small because the request is unauthenticated.
const MAX_LOGIN_BYTES: usize = 16_384;

type SetCookie = [(HeaderName, String); 1];

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Public, routes!(login)),
        Route::new(Access::Public, routes!(logout)),
        Route::new(Access::Public, routes!(settings)),
    ]
}

/// Verifies `username` and `password` from a form and starts a login session.
///
/// The response sets a cookie, which authenticates same-origin requests that have the header
/// `X-Requested-With`.
#[utoipa::path(post, path = "/login")]
async fn login<N: AdminApi>(
    State(api): State<Api<N>>,
    parts: Parts,
    body: Body,
) -> ApiResult<(SetCookie, ApiResponse)> {
    let bytes = Upload::read(body, MAX_LOGIN_BYTES, None).await?.bytes;
    let form = Query::parse(&String::from_utf8_lossy(&bytes));
    let (Some(user), Some(password)) = (form.get("username"), form.get("password")) else {
        return Err(ApiError::bad_request("username and password are required"));
    };
    let user = check_credentials(&*api.node, &parts, user, Some(password.as_bytes())).await?;
    let token = api.session_key.issue(&user, now_ms());
    let cookie = set_cookie(&api, &parts, &token, api.config.session_lifetime);
    Ok((cookie, ApiResponse::Json(json!("ok"))))
}

/// Clears the session cookie.
#[utoipa::path(delete, path = "/login", responses((status = 204)))]
async fn logout<N: AdminApi>(State(api): State<Api<N>>, parts: Parts) -> (SetCookie, ApiResponse) {
    (set_cookie(&api, &parts, "", Duration::ZERO), ApiResponse::NoContent)
}

fn set_cookie<N: AdminApi>(
    api: &Api<N>,
    request: &Parts,
    token: &str,
    max_age: Duration,
) -> SetCookie {
    let (name, max_age) = (session::cookie_name(&api.node.state()), max_age.as_secs());
    let prefix = api.config.path_prefix.as_str();
    let path = if prefix.is_empty() { "/" } else { prefix };
    // Behind an undeclared proxy, only the origin reveals whether the browser uses TLS.
    let origin = request.headers.get(header::ORIGIN);
    let is_https = request.extensions.get::<Https>().is_some()
        || origin.is_some_and(|origin| origin.as_bytes().starts_with(b"https://"));
    let secure = if is_https { "; Secure" } else { "" };
    let attributes = format!("Path={path}; Max-Age={max_age}; HttpOnly; SameSite=Strict{secure}");
    [(header::SET_COOKIE, format!("{name}={token}; {attributes}"))]
}

/// Returns the authentication settings.
#[utoipa::path(get, path = "/auth")]
async fn settings() -> ApiResponse {
    ApiResponse::Json(json!({"oauth_enabled": false}))
}

/// Authenticates a request by its session cookie or, failing that, by its Basic credentials.
///
/// The session comes first, because a browser adds the Basic credentials that it remembers. Cookies
/// that another origin may have caused to be sent have been removed by `http::browser::protect`.
pub(super) async fn authenticate<N: AdminApi>(api: &Api<N>, parts: &Parts) -> ApiResult<Arc<User>> {
    let (node, lifetime) = (&*api.node, api.config.session_lifetime);
    let session_user = api.session_key.verify(&node.state(), &parts.headers, lifetime, now_ms());
    // A user who could not log in now counts as logged out.
    if let Some(user) = session_user
        && check_credentials(node, parts, &user.name, None).await.is_ok()
    {
        return Ok(user);
    }
    let Credentials { user, password } = Credentials::from_headers(&parts.headers)
        .ok_or_else(|| ApiError::not_authenticated("Not_Authorized"))?;
    check_credentials(node, parts, &user, Some(password.as_slice())).await
}

/// Verifies the credentials and checks that the user has a management tag. `password` is `None`
/// if a session identifies the user.
async fn check_credentials<N: AdminApi>(
    node: &N,
    parts: &Parts,
    user: &str,
    password: Option<&[u8]>,
) -> ApiResult<Arc<User>> {
    let peer = parts.extensions.get::<ClientAddress>().copied();
    let user = node.authenticate(user, password, peer).await.map_err(|refusal| match refusal {
        LoginRefusal::LoopbackOnly => {
            ApiError::not_authorised("User can only log in via localhost")
        }
        LoginRefusal::UnknownUser | LoginRefusal::WrongPassword => {
            ApiError::not_authenticated("Not_Authorized")
        }
    })?;
    if !user.is_management() {
        let peer = peer.map(tracing::field::display);
        tracing::warn!(peer, user = &*user.name, "HTTP access refused: no management tag");
        return Err(ApiError::not_authorised("Not management user"));
    }
    Ok(user)
}
