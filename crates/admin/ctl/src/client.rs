//! HTTP API client.

mod endpoint;
mod socket;
mod tls;

use std::io::{self, BufRead as _, BufReader};
use std::sync::OnceLock;
use std::time::Duration;

use admin_api::body::ErrorBody;
use admin_api::body::cluster::{Node, Overview};
use admin_api::{NODES_BEHIND, NODES_MISSING, WARNING};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use model::address::short_node_name;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::{Method, Request};

use self::endpoint::{Endpoint, is_same_host};
use crate::cli::ConnectionOptions;
use crate::exit::{CommandError, Exit, Result};

/// Formats an API path, with each argument percent-encoded as one segment.
macro_rules! encoded_path {
    ($format:literal, $($segment:expr),+) => {
        &format!($format, $($crate::client::encode_segment(&$segment)),+)
    };
}
pub(crate) use encoded_path as path;

/// The default user name and password.
const GUEST: &str = "guest";
const JSON: (&str, &str) = ("content-type", "application/json");

pub(crate) type Lines = Box<dyn Iterator<Item = Result<String>>>;
/// The error code of a 401 response to valid credentials. Invalid ones get `not_authorized`.
const NO_PERMISSION: &str = "not_authorised";

/// A blocking client for one node's HTTP API.
#[derive(Debug)]
pub struct Client {
    options: ConnectionOptions,
    timeout: Duration,
    /// Whether a node other than the one that `--node` names may answer.
    allows_relay: bool,
    /// Set once a node has answered. Until then every request looks for the node again, because a
    /// starting node has no control socket yet. Offline commands never look.
    connection: OnceLock<Connection>,
    /// The first [`NODES_BEHIND`] header that a response had.
    pub(crate) nodes_behind: OnceLock<String>,
    /// The first [`NODES_MISSING`] header.
    pub(crate) nodes_missing: OnceLock<String>,
    /// The first [`WARNING`] header.
    pub(crate) warning: OnceLock<String>,
}

#[derive(Debug)]
struct Connection {
    endpoint: Endpoint,
    agent: ureq::Agent,
}

/// A response whose body has not been read, with its status and its sender.
struct Incoming(u16, ureq::Body, Endpoint);

impl Incoming {
    fn read(mut self) -> Result<(u16, Vec<u8>)> {
        let body = self.1.with_config().limit(1 << 30).read_to_vec();
        Ok((self.0, body.map_err(|error| self.2.transport_error(&error))?))
    }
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

    /// The body, if it is that of an error.
    pub(crate) fn error(&self) -> ErrorBody {
        let reason = format!("HTTP status {}", self.status);
        decode(&self.body).unwrap_or(ErrorBody { reason, ..ErrorBody::default() })
    }

    /// Whether the body has the error code `code`.
    pub(crate) fn is_error(&self, code: &str) -> bool {
        self.error().error.is_some_and(|error| error == code)
    }

    /// The explanation in an error response, falling back to the status code.
    pub fn reason(&self) -> String {
        let ErrorBody { reason, detail, .. } = self.error();
        detail.unwrap_or(reason)
    }
}

impl Client {
    /// Creates a client without connecting. `timeout` applies to each wait for the node.
    pub fn new(options: ConnectionOptions, timeout: Duration) -> Self {
        Self {
            options,
            timeout,
            allows_relay: false,
            connection: OnceLock::new(),
            nodes_behind: OnceLock::new(),
            nodes_missing: OnceLock::new(),
            warning: OnceLock::new(),
        }
    }

    /// Accepts any node, for commands whose requests name [`Client::target_node`].
    pub(crate) fn allow_relay(&mut self) {
        self.allows_relay = true;
    }

    /// The full name of the node that `--node` names, or else of the node that answers.
    pub(crate) fn target_node(&self) -> Result<String> {
        if let Some(target) = &self.options.target_node {
            let nodes: Vec<Node> = self.get("nodes")?;
            let names = nodes.iter().map(|node| node.name.as_str());
            let host = short_node_name(target);
            if let Some(name) = names.clone().find(|name| short_node_name(name) == host) {
                return Ok(name.to_owned());
            }
            if endpoint::target_host(&self.options).is_some() {
                let mut similar = names.filter(|name| is_same_host(host, short_node_name(name)));
                return match (similar.next(), similar.next()) {
                    (Some(name), None) => Ok(name.to_owned()),
                    _ => Err(CommandError::unknown_node(target)),
                };
            }
        }
        node_name(&self.get("overview")?)
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self::new(self.options.clone(), timeout)
    }

    fn endpoint(&self) -> Result<Endpoint> {
        match self.connection.get() {
            Some(connection) => Ok(connection.endpoint.clone()),
            None => Endpoint::select(&self.options),
        }
    }

    /// The user who sends the requests; empty for the control socket.
    pub(crate) fn user(&self) -> Result<&str> {
        Ok(match self.endpoint()? {
            Endpoint::Socket(_) => "",
            Endpoint::Url { .. } => self.options.user.as_deref().unwrap_or(GUEST),
        })
    }

    /// The host of the node, or `None` if it is the local host.
    pub(crate) fn remote_host(&self) -> Result<Option<String>> {
        Ok(self.endpoint()?.remote_host())
    }

    /// Sends a request that the node accepts only if the credentials are valid.
    pub(crate) fn try_login(&self, user: &str, password: &str) -> Result<Response> {
        if let Endpoint::Url { base, .. } = self.endpoint()? {
            let options = ConnectionOptions {
                url: Some(base),
                // Checking the node's name requires a tag that this user may lack.
                target_node: None,
                user: Some(user.to_owned()),
                password: Some(password.to_owned()),
                ..self.options.clone()
            };
            return Self::new(options, self.timeout).get_response("whoami");
        }
        // The control socket answers `whoami` regardless of the credentials.
        let form =
            format!("username={}&password={}", encode_segment(user), encode_segment(password));
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        let (status, body) = self.send_bytes(Method::POST, "login", form.as_bytes(), &headers)?;
        Ok(Response::parse(status, &body))
    }

    /// Sends a request to `/api/{path}` and returns the response regardless of its status.
    pub fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        headers: &[(&str, &str)],
    ) -> Result<Response> {
        let body = body.map_or_default(Value::to_string);
        let headers = [&[JSON], headers].concat();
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
        self.open(method, path, body, headers)?.read()
    }

    /// Posts JSON, and returns the lines of the response as they arrive, or `None` if it has no body.
    pub(crate) fn post_for_lines(&self, path: &str, body: &str) -> Result<Option<Lines>> {
        let response = self.open(Method::POST, path, body.as_bytes(), &[JSON])?;
        let Incoming(200 | 202, body, endpoint) = response else {
            let (status, body) = response.read()?;
            return error_for_status(Response::parse(status, &body)).map(|_| None);
        };
        let fail = move |error: io::Error| endpoint.transport_error(&ureq::Error::from(error));
        let lines = BufReader::new(body.into_reader()).lines();
        Ok(Some(Box::new(lines.map(move |line| line.map_err(&fail)))))
    }

    fn open(
        &self,
        method: Method,
        path: &str,
        body: &[u8],
        headers: &[(&str, &str)],
    ) -> Result<Incoming> {
        if let Some(connection) = self.connection.get() {
            return self.exchange(connection, method, path, body, headers);
        }
        let endpoint = Endpoint::select(&self.options)?;
        let connection =
            Connection { agent: endpoint.agent(&self.options, self.timeout)?, endpoint };
        if !self.allows_relay {
            self.check_target_node(&connection)?;
        }
        let response = self.exchange(&connection, method, path, body, headers)?;
        self.connection.get_or_init(|| connection);
        Ok(response)
    }

    /// Fails if `--node` names a node other than the one that answers.
    fn check_target_node(&self, connection: &Connection) -> Result<()> {
        let Some(host) = endpoint::target_host(&self.options) else { return Ok(()) };
        let (status, body) =
            self.exchange(connection, Method::GET, "overview", &[], &[])?.read()?;
        let name = node_name(&decode(&error_for_status(Response::parse(status, &body))?.body)?)?;
        if is_same_host(host, short_node_name(&name)) {
            return Ok(());
        }
        let reason = format!(
            "--node names {host}, but the node at {} is {name}. To reach another node, give its \
             --url and credentials",
            connection.endpoint
        );
        Err(CommandError::new(Exit::Usage, reason))
    }

    fn exchange(
        &self,
        Connection { endpoint, agent }: &Connection,
        method: Method,
        path: &str,
        body: &[u8],
        headers: &[(&str, &str)],
    ) -> Result<Incoming> {
        let uri = format!("{}/api/{path}", endpoint.base_url());
        let mut request = Request::builder().method(method).uri(uri);
        if let Endpoint::Url { .. } = endpoint {
            let user = self.options.user.as_deref().unwrap_or(GUEST);
            let password = self.options.password.as_deref().unwrap_or(GUEST);
            let credentials = STANDARD.encode(format!("{user}:{password}"));
            request = request.header("authorization", format!("Basic {credentials}"));
        }
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let request = request
            .body(body)
            .map_err(|error| CommandError::new(Exit::Usage, error.to_string()))?;
        let response = agent.run(request).map_err(|error| endpoint.transport_error(&error))?;
        let status = response.status().as_u16();
        for (name, first) in [
            (NODES_BEHIND, &self.nodes_behind),
            (NODES_MISSING, &self.nodes_missing),
            (WARNING, &self.warning),
        ] {
            if let Some(text) = response.headers().get(name).and_then(|it| it.to_str().ok()) {
                first.get_or_init(|| text.to_owned());
            }
        }
        let incoming = Incoming(status, response.into_body(), endpoint.clone());
        if let (401, Endpoint::Url { base, skipped_socket }) = (status, endpoint) {
            let refusal = Response::parse(status, &incoming.read()?.1);
            let reason = self.explain_refusal(&refusal, base, skipped_socket.as_deref());
            let body = json!({"error": refusal.error().error, "reason": reason});
            let body = ureq::Body::builder().data(body.to_string());
            return Ok(Incoming(status, body, endpoint.clone()));
        }
        Ok(incoming)
    }

    /// Adds what a 401 response lacks: who was refused where, and what to do.
    fn explain_refusal(&self, refusal: &Response, url: &str, socket: Option<&str>) -> String {
        let user = self.options.user.as_deref().unwrap_or(GUEST);
        let cause = if refusal.is_error(NO_PERMISSION) {
            format!("user '{user}' is not allowed to do this at {url}: {}", refusal.reason())
        } else {
            format!("cannot log in to {url} as '{user}': unknown user or wrong password")
        };
        let advice = "To log in with other credentials, give --user and --password-stdin";
        let advice = self.options.password.is_none().then_some(advice);
        [Some(cause.as_str()), socket, advice].into_iter().flatten().collect::<Vec<_>>().join("\n")
    }

    /// Sends a `GET` request and returns the response regardless of its status.
    pub fn get_response(&self, path: &str) -> Result<Response> {
        self.send(Method::GET, path, None, &[])
    }

    /// Sends a `GET` request and returns the body of a 2xx response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        decode(&error_for_status(self.get_response(path)?)?.body)
    }

    /// Sends a request with a body, and returns the body of a 2xx response.
    pub(crate) fn request(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Value> {
        Ok(error_for_status(self.send(method, path, Some(&json!(body)), &[])?)?.body)
    }

    pub fn put(&self, path: &str, body: &impl Serialize) -> Result<()> {
        self.request(Method::PUT, path, body).map(drop)
    }

    pub(crate) fn post(&self, path: &str, body: &impl Serialize) -> Result<Value> {
        self.request(Method::POST, path, body)
    }

    pub(crate) fn delete_if_exists(&self, path: &str) -> Result<()> {
        let response = self.send(Method::DELETE, path, None, &[])?;
        if response.status == 404 { Ok(()) } else { error_for_status(response).map(drop) }
    }

    pub fn delete(&self, path: &str) -> Result<()> {
        error_for_status(self.send(Method::DELETE, path, None, &[])?).map(drop)
    }
}

/// Converts the body of a response to the type that its endpoint declares.
pub(crate) fn decode<T: DeserializeOwned>(body: &Value) -> Result<T> {
    T::deserialize(body).map_err(|error| {
        CommandError::data(format!("unexpected response from the node: {error}; check --url"))
    })
}

/// The name of the node that answered.
pub(crate) fn node_name(overview: &Overview) -> Result<String> {
    overview.node.clone().ok_or_else(|| {
        CommandError::new(Exit::NoPermission, "the user needs the monitoring or administrator tag")
    })
}

/// Maps an HTTP error status to an exit code.
pub fn error_for_status(response: Response) -> Result<Response> {
    let exit = match response.status {
        200..=299 => return Ok(response),
        401 if response.is_error(NO_PERMISSION) => Exit::NoPermission,
        401 => Exit::NoUser,
        409 => Exit::Busy,
        503 => Exit::Unavailable,
        500 => Exit::Software,
        _ => Exit::Data,
    };
    Err(CommandError::new(exit, response.reason()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_default_login_says_why_no_socket_was_used() {
        let client = Client::new(ConnectionOptions::default(), Duration::ZERO);
        let refusal = Response::parse(401, br#"{"error":"not_authorized","reason":""}"#);
        assert_eq!(
            client.explain_refusal(&refusal, "http://a", Some("found no control socket")),
            "cannot log in to http://a as 'guest': unknown user or wrong password\n\
             found no control socket\n\
             To log in with other credentials, give --user and --password-stdin"
        );
    }
}
