//! Responses of API handlers.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::Value;

const JSON: [(&str, &str); 1] = [("content-type", "application/json")];
/// The media type of a body with one JSON value per line.
pub(crate) const JSON_LINES: &str = "application/x-ndjson";

/// The response of a handler that did not fail with an `ApiError`.
#[derive(Debug)]
pub enum ApiResponse {
    /// 200 with JSON that is already serialized.
    RawJson(Vec<u8>),
    /// 200 with JSON that is streamed.
    Stream(axum::body::Body),
    /// 202 with one JSON value per line, for an operation that runs while they are sent.
    Lines(axum::body::Body),
    /// 200 with `application/octet-stream`.
    Binary(bytes::Bytes),
    /// 200 with JSON as an attachment with the given file name.
    Download(Value, String),
    /// Another status with JSON.
    Status(StatusCode, Value),
    /// 201.
    Created,
    /// 201 with a relative `Location` header.
    CreatedAt(String),
    /// 202.
    Accepted,
    /// 204.
    NoContent,
}

impl ApiResponse {
    /// 200 with `body` as JSON.
    pub fn json(body: &impl Serialize) -> Self {
        Self::RawJson(serde_json::to_vec(body).expect("all map keys are strings"))
    }

    /// Returns 201 if the object was created, otherwise 204.
    pub fn for_put(is_new: bool) -> Self {
        if is_new { Self::Created } else { Self::NoContent }
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(self) -> Response {
        let json =
            |status: StatusCode, value: &Value| (status, JSON, value.to_string()).into_response();
        match self {
            Self::RawJson(text) => (JSON, text).into_response(),
            Self::Stream(body) => (JSON, body).into_response(),
            Self::Lines(body) => {
                (StatusCode::ACCEPTED, [(header::CONTENT_TYPE, JSON_LINES)], body).into_response()
            }
            Self::Binary(bytes) => bytes.into_response(),
            Self::Download(value, name) => {
                let mut response = json(StatusCode::OK, &value);
                let name: String = name.chars().filter(|c| !c.is_control() && *c != '"').collect();
                let disposition = format!("attachment; filename=\"{name}\"");
                if let Ok(disposition) = HeaderValue::from_bytes(disposition.as_bytes()) {
                    response.headers_mut().insert(header::CONTENT_DISPOSITION, disposition);
                }
                response
            }
            Self::Status(status, value) => json(status, &value),
            Self::Created => StatusCode::CREATED.into_response(),
            Self::CreatedAt(location) => {
                let mut response = StatusCode::CREATED.into_response();
                if let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) {
                    response.headers_mut().insert(header::LOCATION, location);
                }
                response
            }
            Self::Accepted => StatusCode::ACCEPTED.into_response(),
            Self::NoContent => StatusCode::NO_CONTENT.into_response(),
        }
    }
}
