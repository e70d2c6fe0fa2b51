//! The URIs of a link's endpoints.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use url::{Host, Url};

pub(super) const DEFAULT_VHOST: &str = "/";
/// The maximum of `heartbeat` and `connection_timeout`, which bound how long a silent server holds
/// a socket.
const MAX_TIMEOUT_SECS: u16 = 60;
/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A virtual host of this cluster or of another broker. Displays as a URI without credentials and
/// query parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointUri {
    pub vhost: String,
    pub credentials: Option<Credentials>,
    /// `None` for this cluster.
    pub remote: Option<RemoteUri>,
}

/// A user name and password. The debug output hides both.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub user: String,
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// The address and connection options of another broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteUri {
    /// A DNS name or an IP address, without brackets.
    pub host: String,
    pub port: u16,
    /// Set for `amqps`.
    pub tls: Option<TlsOptions>,
    /// `heartbeat`, in seconds: from 1 to 60.
    pub heartbeat: Option<u16>,
    /// `connection_timeout`, in milliseconds: at most 60,000.
    pub connection_timeout_ms: Option<u64>,
    /// `auth_mechanism=external`: log in with the client certificate.
    pub is_external_auth: bool,
}

/// The TLS query parameters of a URI. Files are read on the node that runs the link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsOptions {
    /// `cacertfile`. The system's authorities are trusted by default.
    pub ca: Option<PathBuf>,
    /// `certfile` and `keyfile`.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// `server_name_indication`: the name to request and verify instead of the host.
    pub server_name: Option<String>,
    /// Whether the server's certificate is verified. Only `verify=verify_none` clears this.
    pub verifies_peer: bool,
}

impl fmt::Display for EndpointUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remote {
            None => f.write_str("amqp://")?,
            Some(RemoteUri { host, port, tls, .. }) => {
                let scheme = if tls.is_some() { "amqps" } else { "amqp" };
                if host.contains(':') {
                    write!(f, "{scheme}://[{host}]:{port}")?;
                } else {
                    write!(f, "{scheme}://{host}:{port}")?;
                }
            }
        }
        if self.vhost == DEFAULT_VHOST {
            return Ok(());
        }
        write!(f, "/{}", utf8_percent_encode(&self.vhost, ESCAPED))
    }
}

impl FromStr for EndpointUri {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, DEFAULT_VHOST)
    }
}

impl EndpointUri {
    /// Parses `amqp[s]://[USER:PASSWORD@][HOST[:PORT]][/VHOST][?QUERY]`. Unknown query parameters
    /// are ignored, as in RabbitMQ. The error never contains any part of the URI.
    pub(super) fn parse(text: &str, default_vhost: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let is_tls = scheme.eq_ignore_ascii_case("amqps");
        if !is_tls && !scheme.eq_ignore_ascii_case("amqp") {
            return Err("it must start with amqp:// or amqps://".to_owned());
        }
        let (authority, tail) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        // An unescaped delimiter in a password would turn its remainder into a host or a virtual
        // host, which are logged.
        if tail.contains('@') || rest.contains(|c: char| c == '#' || c.is_control()) {
            return Err("special characters in credentials, the virtual host and the query must \
                        be percent-encoded"
                .to_owned());
        }
        let is_local = authority.is_empty() || authority.ends_with('@');
        if is_local && is_tls {
            return Err("amqps:// needs a host".to_owned());
        }
        // `Url` rejects credentials without a host, resolves dots in paths, and reads `+` in a
        // query as a space. AMQP URIs do none of these.
        let default_host = if is_local { "localhost" } else { "" };
        let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
        let query = query.replace('+', "%2B");
        let url = Url::parse(&format!("{scheme}://{authority}{default_host}/?{query}"))
            .map_err(|error| error.to_string())?;
        let credentials = match (url.username(), url.password()) {
            ("", None) => None,
            (_, None) if is_local => {
                return Err("a user name without a host needs a password".to_owned());
            }
            (user, password) => {
                // `Url` does not distinguish an empty password from a missing one.
                let default = if authority.contains(":@") { "" } else { "guest" };
                let password = decode(password.unwrap_or(default))?;
                Some(Credentials { user: decode(user)?, password })
            }
        };
        let remote = if is_local { None } else { Some(parse_remote(&url, is_tls)?) };
        Ok(Self { vhost: parse_vhost(path, default_vhost)?, credentials, remote })
    }
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| "percent-encoded text must be UTF-8")?.into_owned())
}

fn parse_vhost(path: &str, default: &str) -> Result<String, String> {
    let encoded = path.strip_prefix('/').unwrap_or(path);
    if encoded.contains('/') {
        return Err("a slash in the virtual host must be written as %2F".to_owned());
    }
    // No virtual host has an empty name, so a trailing slash also selects the default.
    let vhost = if encoded.is_empty() { default.to_owned() } else { decode(encoded)? };
    if vhost.len() > usize::from(u8::MAX) {
        return Err("the virtual host is longer than 255 bytes".to_owned());
    }
    Ok(vhost)
}

/// Returns the first value of a query parameter.
fn parameter(url: &Url, key: &str) -> Option<String> {
    url.query_pairs().find(|(name, _)| name == key).map(|(_, value)| value.into_owned())
}

fn integer_parameter<T: FromStr>(url: &Url, key: &str) -> Result<Option<T>, String> {
    let number = parameter(url, key).map(|value| value.parse::<T>()).transpose();
    number.map_err(|_| format!("{key} is not an integer in the allowed range"))
}

fn parse_remote(url: &Url, is_tls: bool) -> Result<RemoteUri, String> {
    let host = match url.host().ok_or("the host is missing")? {
        Host::Ipv6(address) => address.to_string(),
        other => other.to_string(),
    };
    let port = url.port().unwrap_or(if is_tls { 5671 } else { 5672 });
    if port == 0 {
        return Err("invalid port number".to_owned());
    }
    let is_external_auth = match parameter(url, "auth_mechanism").as_deref() {
        None | Some("plain" | "amqplain") => false,
        Some("external") => true,
        Some(_) => return Err("auth_mechanism must be plain, amqplain or external".to_owned()),
    };
    // An interval of 0 would disable heartbeats.
    let heartbeat = integer_parameter::<u64>(url, "heartbeat")?.map(|secs| {
        let secs = u16::try_from(secs).ok().filter(|secs| (1..MAX_TIMEOUT_SECS).contains(secs));
        secs.unwrap_or(MAX_TIMEOUT_SECS)
    });
    let timeout_ms = integer_parameter::<u64>(url, "connection_timeout")?;
    Ok(RemoteUri {
        host,
        port,
        tls: is_tls.then(|| parse_tls(url)).transpose()?,
        heartbeat,
        connection_timeout_ms: timeout_ms.map(|ms| ms.min(u64::from(MAX_TIMEOUT_SECS) * 1000)),
        is_external_auth,
    })
}

fn parse_tls(url: &Url) -> Result<TlsOptions, String> {
    if parameter(url, "password").is_some() {
        return Err("encrypted private keys are not supported".to_owned());
    }
    let path = |key: &str| parameter(url, key).map(PathBuf::from);
    let identity = match (path("certfile"), path("keyfile")) {
        (None, None) => None,
        (None, Some(_)) => return Err("keyfile needs certfile".to_owned()),
        // As in Erlang, the certificate's file may also contain the key.
        (Some(certificate), None) => Some((certificate.clone(), certificate)),
        (Some(certificate), Some(key)) => Some((certificate, key)),
    };
    let verifies_peer = match parameter(url, "verify").as_deref() {
        None | Some("verify_peer") => true,
        Some("verify_none") => false,
        Some(_) => return Err("verify must be verify_peer or verify_none".to_owned()),
    };
    let server_name = parameter(url, "server_name_indication").filter(|name| name != "disable");
    Ok(TlsOptions { ca: path("cacertfile"), identity, server_name, verifies_peer })
}
