//! A small HTTP client for the management API: one request per connection, JSON in and out.

use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use base64::Engine;
use serde_json::Value;

/// A management API client.
#[derive(Debug, Clone)]
pub struct Api {
    pub address: SocketAddr,
    /// User name and password; `None` for anonymous requests.
    pub credentials: Option<(String, String)>,
}

/// A fully buffered HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: u16,
    /// Name and value pairs, with lower-case names.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Parses the body as JSON. Returns `Null` if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the value of a header. `name` must be in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The `reason` of an error body.
    pub fn reason(&self) -> String {
        self.json().get("reason").and_then(Value::as_str).unwrap_or_default().to_owned()
    }
}

/// Percent-encodes one path segment.
pub fn encode_segment(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            write!(out, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    out
}

impl Api {
    /// Returns a client that authenticates as `guest`.
    pub fn new(address: SocketAddr) -> Self {
        Self { address, credentials: Some(("guest".into(), "guest".into())) }
    }

    /// Returns a client that authenticates as another user.
    #[must_use]
    pub fn login(&self, user: &str, password: &str) -> Self {
        Self { address: self.address, credentials: Some((user.into(), password.into())) }
    }

    /// Returns a client that sends no credentials.
    #[must_use]
    pub fn anonymous(&self) -> Self {
        Self { address: self.address, credentials: None }
    }

    /// `GET /api/PATH`.
    pub fn get(&self, path: &str) -> HttpResponse {
        self.call("GET", path, None)
    }

    /// Sends `GET /api/PATH`, asserts status 200 and returns the JSON body.
    pub fn get_json(&self, path: &str) -> Value {
        let response = self.get(path);
        assert_eq!(response.status, 200, "GET {path}: {}", response.text());
        response.json()
    }

    /// Returns the body, reason and source of each message that `/` has set aside, sorted.
    pub fn set_aside(&self) -> Vec<String> {
        let page = self.get("queues/%2F/amq.set-aside/messages");
        let page = if page.status == 200 { page.json() } else { Value::Null };
        let describe = |item: &Value| {
            let headers = &item["properties"]["headers"];
            let fields =
                [&item["payload"], &headers["x-set-aside-reason"], &headers["x-set-aside-source"]];
            fields.map(|field| field.as_str().unwrap_or("?")).join(" ")
        };
        let items = page["items"].as_array().into_iter().flatten();
        let mut found: Vec<_> = items.map(describe).collect();
        found.sort();
        found
    }

    /// `PUT /api/PATH`.
    pub fn put(&self, path: &str, body: &Value) -> HttpResponse {
        self.call("PUT", path, Some(&body.to_string()))
    }

    /// `POST /api/PATH`.
    pub fn post(&self, path: &str, body: &Value) -> HttpResponse {
        self.call("POST", path, Some(&body.to_string()))
    }

    /// `DELETE /api/PATH`.
    pub fn delete(&self, path: &str) -> HttpResponse {
        self.call("DELETE", path, None)
    }

    /// Sends a request to a path under `/api/`. Panics on I/O errors.
    pub fn call(&self, method: &str, path: &str, body: Option<&str>) -> HttpResponse {
        self.request(method, &format!("/api/{path}"), body)
            .unwrap_or_else(|error| panic!("{method} /api/{path}: {error}"))
    }

    /// Sends a request to an absolute path.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&str>,
    ) -> std::io::Result<HttpResponse> {
        let content_type = body.map(|_| ("content-type", "application/json"));
        self.request_with_headers(method, path, content_type.as_slice(), body)
    }

    /// Like [`Api::request`], with the given headers instead of the JSON content type.
    pub fn request_with_headers(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> std::io::Result<HttpResponse> {
        let mut head = format!("{method} {path} HTTP/1.1\r\nhost: {}\r\n", self.address);
        for (name, value) in headers {
            let _ = write!(head, "{name}: {value}\r\n");
        }
        if let Some((user, password)) = &self.credentials {
            let token =
                base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
            let _ = write!(head, "authorization: Basic {token}\r\n");
        }
        if let Some(body) = body {
            let _ = write!(head, "content-length: {}\r\n", body.len());
        }
        head.push_str("connection: close\r\n\r\n");
        let mut stream = TcpStream::connect_timeout(&self.address, Duration::from_secs(5))?;
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        stream.write_all(head.as_bytes())?;
        stream.write_all(body.unwrap_or_default().as_bytes())?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes)?;
        parse_response(&bytes).ok_or_else(|| {
            std::io::Error::other(format!(
                "invalid HTTP response: {:?}",
                String::from_utf8_lossy(&bytes)
            ))
        })
    }
}

/// Formats a request to `localhost` that closes its connection, for other transports than TCP.
pub fn format_request(method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> String {
    let mut head = format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n");
    for (name, value) in headers {
        let _ = write!(head, "{name}: {value}\r\n");
    }
    format!("{head}content-length: {}\r\n\r\n{body}", body.len())
}

/// Parses a complete response. Returns `None` if it is malformed.
pub fn parse_response(bytes: &[u8]) -> Option<HttpResponse> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = String::from_utf8_lossy(bytes.get(..end)?).into_owned();
    let mut rest = bytes.get(end + 4..)?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
    let headers: Vec<(String, String)> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.trim().to_lowercase(), value.trim().to_owned()))
        .collect();
    let chunked =
        headers.iter().any(|(name, value)| name == "transfer-encoding" && value == "chunked");
    let mut body = Vec::new();
    if chunked {
        loop {
            let line_end = rest.windows(2).position(|window| window == b"\r\n")?;
            let line = std::str::from_utf8(rest.get(..line_end)?).ok()?;
            let size = usize::from_str_radix(line.split(';').next()?.trim(), 16).ok()?;
            rest = rest.get(line_end + 2..)?;
            if size == 0 {
                break;
            }
            body.extend_from_slice(rest.get(..size)?);
            rest = rest.get(size + 2..)?;
        }
    } else {
        body.extend_from_slice(rest);
    }
    Some(HttpResponse { status, headers, body })
}
