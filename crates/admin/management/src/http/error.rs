//! Error responses.

use admin_api::body::ErrorBody;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use metadata::refusal::{Refusal, RefusalKind};
use serde_json::json;

use super::response::ApiResponse;

/// An HTTP status with the fields of an [`ErrorBody`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ApiError {
    pub status: StatusCode,
    pub error: &'static str,
    pub reason: String,
    pub detail: Option<String>,
}

/// The result of an API handler.
pub type ApiResult<T = ApiResponse> = Result<T, ApiError>;

impl ApiError {
    pub fn new(status: StatusCode, error: &'static str, reason: impl Into<String>) -> Self {
        Self { status, error, reason: reason.into(), detail: None }
    }

    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: Some(detail.into()), ..self }
    }

    pub fn body(&self) -> ErrorBody {
        let detail = self.detail.clone().or_else(|| super::sentences::explain(&self.reason));
        ErrorBody { error: Some(self.error.to_owned()), reason: self.reason.clone(), detail }
    }

    pub fn bad_request(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", reason)
    }

    pub fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    /// 404 for an object of a `kind` such as `User`.
    pub fn missing(kind: &str, name: &str) -> Self {
        Self::not_found().with_detail(format!("{kind} '{name}' does not exist"))
    }

    pub fn missing_in(kind: &str, vhost: &str, name: &str) -> Self {
        Self::not_found()
            .with_detail(format!("{kind} '{name}' in virtual host '{vhost}' does not exist"))
    }

    pub fn unknown_node(name: &str) -> Self {
        Self::not_found().with_detail(format!("Node {name} is not a member of the cluster"))
    }

    /// 404 for an operation in a virtual host that does not exist.
    pub fn vhost_not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", "vhost_not_found")
    }

    /// 401 for an authenticated user who lacks access. RabbitMQ uses the British spelling for this
    /// case.
    pub fn not_authorised(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorised", reason)
    }

    /// 401 for missing or invalid credentials. The response carries a Basic challenge.
    pub fn not_authenticated(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorized", reason)
    }

    pub fn method_not_allowed() -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "Method Not Allowed")
    }

    pub fn precondition_failed(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "precondition_failed", reason)
    }

    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", reason)
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal.kind {
            RefusalKind::NotFound => Self::new(StatusCode::NOT_FOUND, "not_found", refusal.text),
            RefusalKind::AccessRefused => Self::not_authorised(refusal.text),
            RefusalKind::LimitReached => {
                Self::new(StatusCode::BAD_REQUEST, "limit_reached", refusal.text)
            }
            RefusalKind::Protected => Self::precondition_failed(refusal.text),
            RefusalKind::Unavailable => Self::unavailable(refusal.text),
            RefusalKind::Invalid
            | RefusalKind::Locked
            | RefusalKind::Precondition
            | RefusalKind::InUse
            | RefusalKind::NotAllowed => Self::bad_request(refusal.text),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = ApiResponse::Status(self.status, json!(self.body())).into_response();
        if self.error == "not_authorized" {
            let challenge = HeaderValue::from_static("Basic realm=\"RabbitMQ Management\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}
