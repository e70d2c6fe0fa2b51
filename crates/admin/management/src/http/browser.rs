//! Rules for browsers: cross-site request forgery, CORS, caching, framing and content sniffing.
//!
//! A browser attaches remembered Basic credentials to requests that other sites make, and cookies
//! to requests from other ports of the same host. It also marks such requests with `Sec-Fetch-Site`
//! or `Origin`, which a page cannot forge. Other clients send neither.
//!
//! `Access-Control-Allow-Credentials` is never sent. A cross-origin request that has passed a
//! preflight therefore carries only the credentials that its page supplied.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::client::Https;
use super::error::ApiError;
use crate::config::ManagementConfig;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; font-src 'self'; form-action 'none'; base-uri 'none'; \
    frame-ancestors 'none'; connect-src 'self'";

/// Refuses cross-origin changes with 403 unless CORS allows them, removes cookies that must not be
/// trusted, and adds security headers to every response.
pub(crate) async fn protect(
    State(config): State<Arc<ManagementConfig>>,
    mut request: Request,
    next: Next,
) -> Response {
    let cors = cors_headers(&config, &request);
    let is_cross_origin = is_cross_origin(&request);
    let is_scripted = request.headers().contains_key("x-requested-with");
    // A logout must see the session that it ends. No form or link can send `DELETE`.
    let is_logout = request.method() == Method::DELETE
        && request.uri().path().trim_end_matches('/')
            == format!("{}/api/login", config.path_prefix);
    if is_cross_origin || !(is_scripted || is_logout) {
        request.headers_mut().remove(header::COOKIE);
    }
    let refusal = if !is_cross_origin || request.method().is_safe() {
        None
    } else if cors.is_empty() {
        Some("cross-origin requests may not make changes")
    } else if needs_preflight(&request) {
        None
    } else {
        Some("a cross-origin POST needs the content type application/json")
    };
    let mut response = match refusal {
        Some(reason) => ApiError::new(StatusCode::FORBIDDEN, "forbidden", reason).into_response(),
        None => next.run(request).await,
    };
    let headers = response.headers_mut();
    headers.extend(cors);
    if is_scripted {
        // A challenge would open the browser's login dialog.
        headers.remove(header::WWW_AUTHENTICATE);
    }
    let policy = single_sign_on_policy(&config)
        .unwrap_or_else(|| HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(policy);
    for (name, value) in [
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers may send `Origin: null` in same-origin requests.
        (header::REFERRER_POLICY, "same-origin"),
        // Only the console's files set their own value.
        (header::CACHE_CONTROL, "no-cache, no-store"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// The content security policy that also lets the console connect to the OAuth 2 provider.
fn single_sign_on_policy(config: &ManagementConfig) -> Option<HeaderValue> {
    let provider: Uri = config.oauth.as_ref()?.provider_url.parse().ok()?;
    let (scheme, authority) = (provider.scheme_str()?, provider.authority()?);
    HeaderValue::try_from(format!("{CONTENT_SECURITY_POLICY} {scheme}://{authority}")).ok()
}

fn is_cross_origin(request: &Request) -> bool {
    let headers = request.headers();
    // Preferred, because it also works behind a proxy that rewrites `Host`.
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    // Without `Https`, TLS may still end at an untrusted proxy, so both schemes are accepted.
    let is_https = request.extensions().get::<Https>().is_some();
    let origin = origin.filter(|(scheme, _)| !is_https || *scheme == "https");
    match (origin, headers.get(header::HOST)) {
        (Some((_, origin)), Some(host)) => !host.as_bytes().eq_ignore_ascii_case(origin.as_bytes()),
        _ => true,
    }
}

/// Whether a browser sends this change to another origin only after a preflight. `X-Requested-With`
/// does not prove that, because Android web views add it to form submissions.
fn needs_preflight(request: &Request) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let media_type = content_type.and_then(|value| value.to_str().ok()?.split(';').next());
    request.method() != Method::POST
        || matches!(media_type, Some("application/json" | "application/octet-stream"))
}

/// The CORS headers of the response; empty unless the request comes from an allowed origin.
fn cors_headers(config: &ManagementConfig, request: &Request) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let Some(origin) = request.headers().get(header::ORIGIN) else { return headers };
    let is_match = |allowed: &String| {
        allowed == "*" || allowed.as_bytes().eq_ignore_ascii_case(origin.as_bytes())
    };
    if !config.cors_origins.iter().any(is_match) {
        return headers;
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    if request.method() == Method::OPTIONS {
        let methods = HeaderValue::from_static("HEAD, GET, PUT, POST, DELETE");
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        let max_age = HeaderValue::from(config.cors_max_age.as_secs());
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, max_age);
        if let Some(requested) = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
        }
    }
    headers
}
