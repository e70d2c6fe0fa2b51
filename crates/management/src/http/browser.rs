//! Protection for users of browsers: cross-site request forgery, framing and content sniffing.
//!
//! A browser attaches remembered Basic credentials to requests that other sites make. It also marks
//! them with `Sec-Fetch-Site` or `Origin`, which a page cannot forge. Other clients send neither.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::error::ApiError;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; \
    style-src 'unsafe-inline'; connect-src 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Refuses cross-origin changes with 403, and adds security headers to every response.
pub(crate) async fn protect(request: Request, next: Next) -> Response {
    let mut response = if !request.method().is_safe() && is_cross_origin(request.headers()) {
        let reason = "cross-origin requests may not make changes";
        ApiError::new(StatusCode::FORBIDDEN, "forbidden", reason).into_response()
    } else {
        next.run(request).await
    };
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn is_cross_origin(headers: &HeaderMap) -> bool {
    // Preferred, because it also works behind a proxy that rewrites `Host`.
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    match (origin, headers.get(header::HOST)) {
        (Some((_, origin)), Some(host)) => !host.as_bytes().eq_ignore_ascii_case(origin.as_bytes()),
        _ => true,
    }
}
