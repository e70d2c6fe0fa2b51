//! Authentication of HTTP requests, `/login` and `/auth`.

use std::time::Duration;

use admin_api::{AdminApi, response};
use auth::Principal;
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode, header};
use metadata::access::LoginRefusal;
use metadata::boot::INTERNAL_USER;
use model::address::ClientAddress;
use serde::Deserialize;
use utoipa::ToSchema;

use super::access::Access;
use super::context::Api;
use super::router::{Route, handler};
use crate::clock::now_ms;
use crate::config::SingleSignOn;
use crate::http::body::decode;
use crate::http::client::{ControlSocket, Https};
use crate::http::credentials::Credentials;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::http::upload::Upload;
use crate::session::{self, Session};

/// Maximum size of a login body. Kept small because the request is unauthenticated.
const MAX_LOGIN_BYTES: usize = 16_384;

/// Browsers need not store larger cookies, including their attributes (RFC 6265, section 6.1).
const MAX_COOKIE_BYTES: usize = 4096;

/// The name under which requests on the control socket are logged. It grants nothing by itself.
const CONTROL_USER: &str = "(control socket)";

type SetCookie = [(HeaderName, String); 1];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Public, handler!(login)),
        Route::new(Access::Public, handler!(logout)),
        Route::new(Access::Public, handler!(settings)),
    ]
}

/// The credentials of a login.
#[derive(Deserialize, ToSchema)]
struct LoginForm {
    username: String,
    password: String,
}

response! {
    /// How the web console logs in.
    struct AuthSettings<'a>(oauth: Option<&'a SingleSignOn>) {
        /// Whether the console offers single sign-on. If not, the other fields are absent.
        oauth_enabled: bool = oauth.is_some(),
    } optional {
        oauth_client_id: &'a str = oauth.map(|oauth| &*oauth.client_id),
        oauth_provider_url: &'a str = oauth.map(|oauth| &*oauth.provider_url),
        /// Separated by spaces.
        oauth_scopes: &'a str = oauth.map(|oauth| &*oauth.scopes),
        oauth_resource_id: &'a str = oauth.map(|oauth| &*oauth.resource_id),
    }
}

/// Verifies `username` and `password` from a form and starts a login session.
///
/// The response sets a cookie, which authenticates same-origin requests that have the header
/// `X-Requested-With`. If the credentials are valid but the cookie would exceed 4,096 bytes, the
/// status is 400 and the error is `cookie_too_large`.
#[utoipa::path(post, path = "/login",
    request_body(content = LoginForm, content_type = "application/x-www-form-urlencoded"),
    responses((status = 200, body = String, content_type = "application/json"), (status = 401)))]
async fn login(
    State(api): State<Api>,
    parts: Parts,
    body: Body,
) -> ApiResult<(SetCookie, ApiResponse)> {
    let bytes = Upload::read(body, MAX_LOGIN_BYTES, None).await?.bytes;
    let form = form_urlencoded::parse(&bytes).map(|(key, value)| (key.into(), value.into()));
    let LoginForm { username: user, password } = &decode(&form.collect())?;
    let principal = check_credentials(&*api.node, &parts, user, Some(password.as_bytes())).await?;
    let token = if principal.is_internal() {
        api.session_key.issue(&principal, now_ms())
    } else {
        api.session_key.seal(user, password, now_ms())
    };
    let cookie = set_cookie(&api, &parts, &token, api.config.session_lifetime);
    let [(_, value)] = &cookie;
    if value.len() > MAX_COOKIE_BYTES {
        let reason = format!(
            "the password or token is too long for a login session: the cookie would have {} bytes, \
             and browsers accept {MAX_COOKIE_BYTES}; use single sign-on or the Authorization header",
            value.len()
        );
        return Err(ApiError::new(StatusCode::BAD_REQUEST, "cookie_too_large", reason));
    }
    Ok((cookie, ApiResponse::json(&"ok")))
}

/// Ends the login session on all nodes, and clears its cookie.
///
/// If the status is 503, the session stays valid, and the request can be repeated.
#[utoipa::path(delete, path = "/login", responses((status = 204)))]
async fn logout(State(api): State<Api>, parts: Parts) -> ApiResult<(SetCookie, ApiResponse)> {
    let (state, cookie) = (api.node.state(), set_cookie(&api, &parts, "", Duration::ZERO));
    let found = api.session_key.verify(&state, &parts.headers, Duration::MAX, now_ms());
    let commands = found.map(|(session, issued)| session.log_out(&state, issued, now_ms()));
    for (index, command) in commands.into_iter().flatten().enumerate() {
        // Another node may have deleted an old record already.
        if let (0, Err(refusal)) = (index, api.node.submit_imported(command, INTERNAL_USER).await) {
            return Err(refusal.into());
        }
    }
    Ok((cookie, ApiResponse::NoContent))
}

fn set_cookie(api: &Api, request: &Parts, token: &str, max_age: Duration) -> SetCookie {
    let (name, max_age) = (session::cookie_name(&api.node.state()), max_age.as_secs());
    let prefix = api.config.path_prefix.as_str();
    let path = if prefix.is_empty() { "/" } else { prefix };
    // Behind a proxy that is not trusted, only the origin reveals whether the browser uses TLS.
    let origin = request.headers.get(header::ORIGIN);
    let is_https = request.extensions.get::<Https>().is_some()
        || origin.is_some_and(|origin| origin.as_bytes().starts_with(b"https://"));
    let secure = if is_https { "; Secure" } else { "" };
    let attributes = format!("Path={path}; Max-Age={max_age}; HttpOnly; SameSite=Strict{secure}");
    [(header::SET_COOKIE, format!("{name}={token}; {attributes}"))]
}

/// Returns the authentication settings.
#[utoipa::path(get, path = "/auth", responses((status = 200, body = AuthSettings<'_>)))]
async fn settings(State(api): State<Api>) -> ApiResponse {
    ApiResponse::json(&AuthSettings::new(api.config.oauth.as_ref()))
}

/// Authenticates a request by its socket, bearer token, session cookie or Basic credentials.
///
/// Basic credentials come last, because a browser adds those that it remembers. Cookies
/// that another origin may have caused to be sent have been removed by `http::browser::protect`.
pub(super) async fn authenticate(api: &Api, parts: &Parts) -> ApiResult<Principal> {
    if parts.extensions.get::<ControlSocket>().is_some() {
        return Ok(Principal::unrestricted(CONTROL_USER));
    }
    let (node, lifetime) = (&*api.node, api.config.session_lifetime);
    if let Some(Credentials { user, password }) = Credentials::from_bearer(&parts.headers) {
        return check_credentials(node, parts, &user, Some(password.as_slice())).await;
    }
    let session = api.session_key.verify(&node.state(), &parts.headers, lifetime, now_ms());
    // A user who could not log in now counts as logged out, unless a backend is only unavailable.
    let unless_denied = |result: ApiResult<Principal>| match result {
        Err(error) if error.status.is_server_error() => Err(error),
        result => Ok(result.ok()),
    };
    let session_user = match session.map(|(session, _)| session) {
        Some(Session::Internal(user)) => {
            let principal = unless_denied(check_credentials(node, parts, &user.name, None).await)?;
            principal.filter(|principal| principal.incarnation == user.incarnation)
        }
        Some(Session::External(Credentials { user, password })) => {
            unless_denied(check_credentials(node, parts, &user, Some(password.as_slice())).await)?
        }
        None => None,
    };
    if let Some(user) = session_user {
        return Ok(user);
    }
    let Credentials { user, password } = Credentials::from_headers(&parts.headers)
        .ok_or_else(|| ApiError::not_authenticated("Not_Authorized"))?;
    check_credentials(node, parts, &user, Some(password.as_slice())).await
}

/// Verifies the credentials and checks that the user has a management tag. `password` is `None`
/// if a session identifies an internal user.
pub(crate) async fn check_credentials(
    node: &dyn AdminApi,
    parts: &Parts,
    user: &str,
    password: Option<&[u8]>,
) -> ApiResult<Principal> {
    let peer = parts.extensions.get::<ClientAddress>().copied();
    let user = node.authenticate(user, password, peer).await.map_err(|refusal| match refusal {
        LoginRefusal::LoopbackOnly => {
            ApiError::not_authorised("User can only log in via localhost")
        }
        LoginRefusal::DefaultPassword => ApiError::not_authorised(refusal.reason(user)),
        _ if refusal.is_temporary() => ApiError::unavailable(refusal.reason(user)),
        _ if has_no_metadata(node) => ApiError::unavailable(
            "this node has no metadata yet, so it knows no users: it is new or wiped, and has not \
             joined its cluster; ask another node, or use this node's control socket",
        ),
        _ => ApiError::not_authenticated("Not_Authorized"),
    })?;
    if !user.is_management() {
        let peer = peer.map(tracing::field::display);
        tracing::warn!(peer, user = &*user.name, "HTTP access refused: no management tag");
        return Err(ApiError::not_authorised("Not management user"));
    }
    Ok(user)
}

fn has_no_metadata(node: &dyn AdminApi) -> bool {
    let state = node.state();
    state.nodes().next().is_none() && state.users().next().is_none()
}
