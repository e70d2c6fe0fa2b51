//! HTTP API client.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use ureq::http::{Method, Request};

use crate::exit::{CommandError, Exit, Result};

/// A blocking client for one node's HTTP API.
#[derive(Debug)]
pub struct Client {
    agent: ureq::Agent,
    base_url: String,
    authorization: String,
}

/// An HTTP response with a JSON body.
#[derive(Debug, Clone, PartialEq)]
pub struct Response {
    pub status: u16,
    /// `Null` if the body was empty or not valid JSON.
    pub body: Value,
}

impl Response {
    pub(crate) fn parse(status: u16, body: &[u8]) -> Self {
        Self { status, body: serde_json::from_slice(body).unwrap_or_default() }
    }

    /// The `reason` field of an error response, falling back to the status code.
    pub fn reason(&self) -> String {
        match self.body.get("reason").and_then(Value::as_str) {
            Some(reason) => reason.to_owned(),
            None => format!("HTTP status {}", self.status),
        }
    }
}

impl Client {
    /// Creates a client for the node at `url`, such as `http://127.0.0.1:15672`.
    pub fn new(url: &str, user: &str, password: &str, timeout: Duration) -> Self {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(timeout))
            .http_status_as_error(false)
            .build();
        Self {
            agent: config.into(),
            base_url: url.trim_end_matches('/').trim_end_matches("/api").to_owned(),
            authorization: format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))),
        }
    }

    /// Sends a request to `/api/{path}` and returns the response regardless of its status.
    pub fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        headers: &[(&str, &str)],
    ) -> Result<Response> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let headers = [&[("content-type", "application/json")], headers].concat();
        let (status, bytes) = self.send_bytes(method, path, body.as_bytes(), &headers)?;
        Ok(Response::parse(status, &bytes))
    }

    /// Like [`Client::send`], for binary bodies. Returns the status and the body.
    pub(crate) fn send_bytes(
        &self,
        method: Method,
        path: &str,
        body: &[u8],
        headers: &[(&str, &str)],
    ) -> Result<(u16, Vec<u8>)> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}/api/{path}", self.base_url))
            .header("authorization", &self.authorization);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request
            .body(body)
            .map_err(|error| CommandError::new(Exit::Usage, error.to_string()))?;
        let mut response = self.agent.run(request).map_err(|error| self.transport_error(&error))?;
        let status = response.status().as_u16();
        let body = response.body_mut().with_config().limit(1 << 30);
        Ok((status, body.read_to_vec().map_err(|error| self.transport_error(&error))?))
    }

    /// Sends a `GET` request and returns the response regardless of its status.
    pub fn get_response(&self, path: &str) -> Result<Response> {
        self.send(Method::GET, path, None, &[])
    }

    /// Sends a `GET` request and returns the body of a 2xx response.
    pub fn get(&self, path: &str) -> Result<Value> {
        Ok(error_for_status(self.get_response(path)?)?.body)
    }

    pub fn put(&self, path: &str, body: &Value) -> Result<()> {
        error_for_status(self.send(Method::PUT, path, Some(body), &[])?).map(drop)
    }

    pub fn delete(&self, path: &str) -> Result<()> {
        error_for_status(self.send(Method::DELETE, path, None, &[])?).map(drop)
    }

    fn transport_error(&self, error: &ureq::Error) -> CommandError {
        let exit = match error {
            ureq::Error::Timeout(_) => Exit::Timeout,
            _ => Exit::Unavailable,
        };
        CommandError::new(exit, format!("unable to reach the node at {}: {error}", self.base_url))
    }
}

/// Maps an HTTP error status to an exit code.
pub fn error_for_status(response: Response) -> Result<Response> {
    let exit = match response.status {
        200..=299 => return Ok(response),
        401 => Exit::NoUser,
        503 => Exit::Unavailable,
        500 => Exit::Software,
        _ => Exit::Data,
    };
    Err(CommandError::new(exit, response.reason()))
}

/// Like [`error_for_status`], but maps 409 to [`Exit::Busy`].
pub(crate) fn error_for_status_or_busy(response: Response) -> Result<Response> {
    if response.status == 409 {
        return Err(CommandError::new(Exit::Busy, response.reason()));
    }
    error_for_status(response)
}

/// The elements of a JSON array; empty for any other value.
pub(crate) fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Percent-encodes a URL path segment.
pub fn encode_segment(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
