//! Chooses between the control socket of a local node and a URL.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ureq::http::Uri;
use ureq::unversioned::resolver::DefaultResolver;

use super::{socket, tls};
use crate::cli::ConnectionOptions;
use crate::exit::{CommandError, Exit, Result};

const SOCKET_NAME: &str = "control.sock";
/// The data directories of a node without configuration and of a packaged node.
const DEFAULT_DATA_DIRS: [&str; 2] = ["./data", "/var/lib/leveret/data"];
const DEFAULT_PORT: u16 = 15672;

/// Where requests are sent.
#[derive(Debug, Clone, derive_more::Display)]
pub(super) enum Endpoint {
    #[display("{}", _0.display())]
    Socket(PathBuf),
    #[display("{base}")]
    Url {
        /// The URL without `/api`.
        base: String,
        /// Why a socket in a default location was not used.
        skipped_socket: Option<String>,
    },
}

impl Endpoint {
    /// # Errors
    /// Fails if the options or the environment name a socket that cannot be used. The default URL
    /// is not tried then, because it may belong to another node.
    pub(super) fn select(options: &ConnectionOptions) -> Result<Self> {
        let may_use_socket =
            options.url.is_none() && options.user.is_none() && options.password.is_none();
        let configured = || if may_use_socket { socket_from_environment() } else { None };
        if let Some(path) = options.socket.clone().or_else(configured) {
            return match socket::connect(&path) {
                Ok(_) => Ok(Self::Socket(path)),
                Err(error) => Err(CommandError::unavailable(describe_failure(&path, &error))),
            };
        }
        let mut skipped_socket = None;
        if may_use_socket && !is_socket_disabled() {
            let paths = DEFAULT_DATA_DIRS.map(|directory| format!("{directory}/{SOCKET_NAME}"));
            skipped_socket = Some(format!(
                "found no control socket at {}. If the node runs on this host, give --socket with \
                 the path of {SOCKET_NAME} in its data directory",
                paths.join(" or ")
            ));
            for path in paths.map(PathBuf::from) {
                match socket::connect(&path) {
                    Ok(_) => return Ok(Self::Socket(path)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => skipped_socket = Some(describe_failure(&path, &error)),
                }
            }
        }
        let base = match &options.url {
            Some(url) => url.trim_end_matches('/').trim_end_matches("/api").to_owned(),
            None => {
                format!("http://{}:{DEFAULT_PORT}", target_host(options).unwrap_or("127.0.0.1"))
            }
        };
        Ok(Self::Url { base, skipped_socket })
    }

    /// `timeout` limits each wait for the node, so a response that keeps arriving may take longer.
    pub(super) fn agent(
        &self,
        options: &ConnectionOptions,
        timeout: Duration,
    ) -> Result<ureq::Agent> {
        let (config, limit) = (ureq::Agent::config_builder(), Some(timeout));
        let config = config.timeout_resolve(limit).timeout_connect(limit).timeout_per_write(limit);
        let config = config.timeout_per_read(limit).http_status_as_error(false);
        Ok(match self {
            Self::Socket(path) => ureq::Agent::with_parts(
                config.proxy(None).build(),
                socket::SocketConnector(path.clone()),
                DefaultResolver::default(),
            ),
            Self::Url { base, .. } if base.to_ascii_lowercase().starts_with("https:") => {
                config.tls_config(tls::config(options)?).build().into()
            }
            // A redirect to HTTPS would find no TLS configuration.
            Self::Url { .. } => config.max_redirects(0).build().into(),
        })
    }

    pub(super) fn base_url(&self) -> &str {
        match self {
            // An address needs no name resolution. The connector ignores it.
            Self::Socket(_) => "http://127.0.0.1",
            Self::Url { base, .. } => base,
        }
    }

    /// The host of the URL, unless it is the local host.
    pub(super) fn remote_host(&self) -> Option<String> {
        let uri: Uri = self.base_url().parse().ok()?;
        let host = uri.host()?.trim_matches(['[', ']']);
        let is_local =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        (!is_local).then(|| host.to_owned())
    }

    pub(super) fn transport_error(&self, error: &ureq::Error) -> CommandError {
        let exit = match error {
            ureq::Error::Timeout(_) => Exit::Timeout,
            _ => Exit::Unavailable,
        };
        let mut lines = vec![match error {
            ureq::Error::Timeout(ureq::Timeout::PerRead) => format!(
                "the node at {self} did not respond in time; raise --timeout. If the command \
                 changes something, that may still complete"
            ),
            _ => format!("unable to reach the node at {self}: {error}"),
        }];
        if let Self::Url { skipped_socket: Some(problem), .. } = self {
            lines.push(problem.clone());
        }
        CommandError::new(exit, lines.join("\n"))
    }
}

fn is_socket_disabled() -> bool {
    std::env::var_os("LEVERET_CONTROL_SOCKET").is_some_and(|path| path.is_empty())
}

/// The socket of a node that has the same environment variables as this process.
fn socket_from_environment() -> Option<PathBuf> {
    let socket = std::env::var_os("LEVERET_CONTROL_SOCKET");
    let data_dir = std::env::var_os("LEVERET_DATA_DIR");
    if is_socket_disabled() || (socket.is_none() && data_dir.is_none()) {
        return None;
    }
    Some(
        PathBuf::from(data_dir.unwrap_or_default())
            .join(socket.unwrap_or_else(|| SOCKET_NAME.into())),
    )
}

fn describe_failure(path: &Path, error: &io::Error) -> String {
    let other = error.to_string();
    let cause = match error.kind() {
        io::ErrorKind::NotFound => {
            "it does not exist. Start the node, or give --url and credentials if it runs on another \
             host or in another container, or if its control_socket is disabled"
        }
        io::ErrorKind::ConnectionRefused => "the node is not running",
        io::ErrorKind::PermissionDenied => {
            "permission denied. Run this as the node's OS user, or give --url and credentials"
        }
        _ => other.as_str(),
    };
    format!("cannot use the control socket {}: {cause}", path.display())
}

/// The host that `--node` names, or `None` for the local node. As in RabbitMQ, `rabbit` is short
/// for the node on the local host.
pub(super) fn target_host(options: &ConnectionOptions) -> Option<&str> {
    let host = options.target_node.as_deref()?.rsplit('@').next()?;
    (!matches!(host, "rabbit" | "leveret" | "localhost")).then_some(host)
}

/// Whether two names are equal, or one is the other followed by a domain.
pub(super) fn is_same_host(a: &str, b: &str) -> bool {
    let extends = |long: &str, short: &str| {
        long.strip_prefix(short).is_some_and(|domain| domain.starts_with('.'))
    };
    a == b || extends(a, b) || extends(b, a)
}
