//! Settings of the HTTP listener.

use std::time::Duration;

/// The `management.*` settings. `config/leveret.toml` documents their defaults and bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagementConfig {
    /// The path below which the API and the console are served. Must satisfy
    /// [`is_valid_path_prefix`].
    pub path_prefix: String,
    /// Time from a login to the end of its session.
    pub session_lifetime: Duration,
    /// Origins whose pages may call the API; `*` stands for all.
    pub cors_origins: Vec<String>,
    /// How long a browser may cache the response to a preflight request.
    pub cors_max_age: Duration,
    /// Present if the console offers single sign-on.
    pub oauth: Option<SingleSignOn>,
}

/// The settings with which the console obtains a token from an OAuth 2 provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SingleSignOn {
    pub client_id: String,
    /// The URL of the issuer.
    pub provider_url: String,
    /// Separated by spaces.
    pub scopes: String,
    pub resource_id: String,
}

impl ManagementConfig {
    pub(crate) fn strip_path_prefix<'a>(&self, path: &'a str) -> &'a str {
        path.strip_prefix(self.path_prefix.as_str()).unwrap_or(path)
    }
}

/// Whether `prefix` is empty or a path without a trailing slash that clients send unchanged. It
/// must not end with `/api`, which `leveretctl` removes from a base URL.
pub fn is_valid_path_prefix(prefix: &str) -> bool {
    let is_valid_segment = |segment: &str| {
        !matches!(segment, "" | "." | "..")
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
    };
    let mut segments = prefix.split('/');
    segments.next() == Some("") && segments.all(is_valid_segment) && !prefix.ends_with("/api")
}

/// Whether `origin` is `*` or has the form `SCHEME://HOST[:PORT]`.
pub fn is_valid_cors_origin(origin: &str) -> bool {
    let is_valid_part = |part: &str| !part.is_empty() && !part.contains(['/', '*', ' ']);
    match origin.split_once("://") {
        Some((scheme, authority)) => is_valid_part(scheme) && is_valid_part(authority),
        None => origin == "*",
    }
}
