//! Authentication of HTTP requests, `/login` and `/auth`.

use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::AdminApi;
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use axum::http::request::Parts;
use metadata::access::LoginRefusal;
use metadata::objects::user::User;
use serde_json::json;
use utoipa_axum::routes;

use super::access::Access;
use super::context::Api;
use super::router::Route;
use crate::http::credentials::Credentials;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::http::upload::Upload;
use crate::http::uri::Query;

/// Maximum size of a login body. Kept small because the request is unauthenticated.
const MAX_LOGIN_BYTES: usize = 16_384;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![Route::new(Access::Public, routes!(login)), Route::new(Access::Public, routes!(settings))]
}

/// Verifies `username` and `password` from a form, for browsers.
#[utoipa::path(post, path = "/login",
    request_body(content = Object, content_type = "application/x-www-form-urlencoded"))]
async fn login<N: AdminApi>(State(api): State<Api<N>>, parts: Parts, body: Body) -> ApiResult {
    let bytes = Upload::read(body, MAX_LOGIN_BYTES, None).await?.bytes;
    let form = Query::parse(&String::from_utf8_lossy(&bytes));
    let (Some(user), Some(password)) = (form.get("username"), form.get("password")) else {
        return Err(ApiError::bad_request("username and password are required"));
    };
    check_credentials(&*api.node, &parts, user, password.as_bytes()).await?;
    Ok(ApiResponse::Json(json!("ok")))
}

/// Returns the authentication settings.
#[utoipa::path(get, path = "/auth")]
async fn settings() -> ApiResponse {
    ApiResponse::Json(json!({"oauth_enabled": false}))
}

/// Authenticates a request by its Basic credentials.
pub(super) async fn authenticate<N: AdminApi>(node: &N, parts: &Parts) -> ApiResult<Arc<User>> {
    let Credentials { user, password } = Credentials::from_headers(&parts.headers)
        .ok_or_else(|| ApiError::not_authenticated("Not_Authorized"))?;
    check_credentials(node, parts, &user, &password).await
}

/// Verifies the credentials and checks that the user has a management tag.
async fn check_credentials<N: AdminApi>(
    node: &N,
    parts: &Parts,
    user: &str,
    password: &[u8],
) -> ApiResult<Arc<User>> {
    let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>().map(|info| info.0.ip());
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
