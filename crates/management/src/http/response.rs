//! Responses of API handlers.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use serde_json::Value;

const JSON: [(&str, &str); 1] = [("content-type", "application/json")];

/// The response of a handler that did not fail with an `ApiError`.
#[derive(Debug)]
pub enum ApiResponse {
    /// 200 with JSON.
    Json(Value),
    /// 200 with JSON that is already serialized.
    RawJson(Vec<u8>),
    /// 200 with JSON that is streamed.
    Stream(axum::body::Body),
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
            Self::Json(value) => json(StatusCode::OK, &value),
            Self::RawJson(text) => (JSON, text).into_response(),
            Self::Stream(body) => {
                // The compression layer polls a body again after its end.
                let chunks = body.into_data_stream().fuse();
                (JSON, axum::body::Body::from_stream(chunks)).into_response()
            }
            Self::Binary(bytes) => bytes.into_response(),
            Self::Download(value, name) => {
                let mut response = json(StatusCode::OK, &value);
                let name: String = name.chars().filter(|c| !c.is_control() && *c != '"').collect();
                let disposition = format!("attachment; filename=\"{name}\"");
                if let Ok(disposition) = HeaderValue::from_str(&disposition) {
                    response.headers_mut().insert(header::CONTENT_DISPOSITION, disposition);
                }
                response
            }
            Self::Status(status, value) => json(status, &value),
            Self::Created => StatusCode::CREATED.into_response(),
            Self::CreatedAt(location) => {
                let mut response = StatusCode::CREATED.into_response();
                if let Ok(location) = HeaderValue::from_str(&location) {
                    response.headers_mut().insert(header::LOCATION, location);
                }
                response
            }
            Self::Accepted => StatusCode::ACCEPTED.into_response(),
            Self::NoContent => StatusCode::NO_CONTENT.into_response(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stream_is_not_polled_after_its_end() {
        let mut items = [None, Some(Err::<String, _>("polled after the end"))].into_iter();
        let stream =
            futures_util::stream::poll_fn(move |_| std::task::Poll::Ready(items.next().flatten()));
        let response = ApiResponse::Stream(axum::body::Body::from_stream(stream)).into_response();
        let mut chunks = response.into_body().into_data_stream();
        assert!(chunks.next().await.is_none());
        assert!(chunks.next().await.is_none());
    }
}
