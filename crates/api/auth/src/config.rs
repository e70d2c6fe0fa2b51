//! The `auth.*` settings of the backends. `config/leveret.toml` documents defaults and bounds.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use url::Url;

use crate::ldap::query::Query;

/// The default of `default_pass`.
pub const DEFAULT_PASSWORD: &[u8] = b"guest";

/// The backends of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// In the order in which they are tried.
    pub chain: Vec<ChainEntry>,
    pub password_hashing: PasswordHashing,
    /// Whether the first user has [`DEFAULT_PASSWORD`] only because none is configured.
    pub is_password_implicit: bool,
    /// The users whose passwords the definitions file sets.
    pub defined_users: BTreeSet<String>,
    /// Present if the chain uses the HTTP backend.
    pub http: Option<HttpConfig>,
    /// Present if the chain uses the LDAP backend.
    pub ldap: Option<LdapConfig>,
    /// Present if the chain uses the OAuth 2 backend.
    pub oauth2: Option<OAuth2Config>,
}

impl Default for AuthConfig {
    /// Internal users only.
    fn default() -> Self {
        Self {
            chain: vec![ChainEntry::INTERNAL],
            password_hashing: PasswordHashing::Sha256,
            is_password_implicit: false,
            defined_users: BTreeSet::new(),
            http: None,
            ldap: None,
            oauth2: None,
        }
    }
}

/// A source of identities or permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    Internal,
    Http,
    Ldap,
    OAuth2,
}

/// An element of `auth.backends`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChainEntry {
    /// Verifies the credentials.
    pub authentication: Backend,
    /// Supplies the tags and permissions.
    pub authorization: Backend,
}

impl ChainEntry {
    pub const INTERNAL: Self =
        Self { authentication: Backend::Internal, authorization: Backend::Internal };

    /// Parses `BACKEND` or `AUTHENTICATION+AUTHORIZATION`. The OAuth 2 backend can authorise only
    /// its own logins, because it needs their token.
    pub fn parse(text: &str) -> Option<Self> {
        let backend = |name: &str| match name {
            "internal" => Some(Backend::Internal),
            "http" => Some(Backend::Http),
            "ldap" => Some(Backend::Ldap),
            "oauth2" => Some(Backend::OAuth2),
            _ => None,
        };
        let (first, second) = text.split_once('+').unwrap_or((text, text));
        let (authentication, authorization) = (backend(first)?, backend(second)?);
        (authorization != Backend::OAuth2 || authentication == Backend::OAuth2)
            .then_some(Self { authentication, authorization })
    }

    pub fn uses(self, backend: Backend) -> bool {
        self.authentication == backend || self.authorization == backend
    }
}

/// The hash function for new passwords.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordHashing {
    Sha256,
    Sha512,
    Argon2,
}

/// `auth.http.*`. The paths are URLs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// Whether the parameters are sent as a POST form instead of a GET query.
    pub use_post: bool,
    pub user_path: String,
    /// A check whose path is `None` is denied.
    pub vhost_path: Option<String>,
    pub resource_path: Option<String>,
    pub topic_path: Option<String>,
    /// Time limit of a request, including the wait for a connection.
    pub timeout: Duration,
    /// PEM file of the trusted CA certificates; `None` for those of the system.
    pub ca: Option<PathBuf>,
    /// How long a connection caches a decision.
    pub cache_ttl: Duration,
}

/// `auth.ldap.*`. Patterns may contain variables such as `${username}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LdapConfig {
    /// Alternatives with the scheme `ldap` or `ldaps`, and a host. Never empty.
    pub servers: Vec<Url>,
    /// Whether `ldap` connections switch to TLS before anything else.
    pub start_tls: bool,
    /// PEM file of the trusted CA certificates; `None` for those of the system.
    pub ca: Option<PathBuf>,
    /// PEM files of a client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    pub verifies_server: bool,
    /// The name to request and verify instead of a server's host.
    pub server_name: Option<String>,
    /// Time limit of an operation on one server.
    pub timeout: Duration,
    /// How long a connection caches a decision.
    pub cache_ttl: Duration,
    /// Yields the user's DN or, with `dn_lookup`, the value to look up.
    pub user_dn_pattern: String,
    /// Yields the name with which the user binds, unless the DN is looked up first.
    pub user_bind_pattern: String,
    pub dn_lookup: Option<DnLookup>,
    /// The account that runs the queries.
    pub other_bind: Searcher,
    /// The base of the search for nested groups.
    pub group_lookup_base: String,
    pub vhost_query: Query,
    pub resource_query: Query,
    pub topic_query: Query,
    pub tag_queries: Vec<(String, Query)>,
}

/// A search for the entry of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnLookup {
    pub base: String,
    pub attribute: String,
    pub searcher: Searcher,
}

/// The account with which a directory is searched. The debug output hides its password.
#[derive(Clone, PartialEq, Eq)]
pub enum Searcher {
    /// The user who is logging in. Its password is not kept for later searches.
    User,
    Anonymous,
    Service {
        dn: String,
        password: String,
    },
}

impl std::fmt::Debug for Searcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::User => "as_user",
            Self::Anonymous => "anon",
            Self::Service { dn, .. } => dn,
        })
    }
}

/// `auth.oauth2.*`. At least one of `issuer` and `jwks_uri` is present.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OAuth2Config {
    pub resource_server_id: String,
    /// The required `iss` claim, and the base URL of the discovery document.
    pub issuer: Option<String>,
    /// The URL of the signing keys; takes precedence over discovery.
    pub jwks_uri: Option<String>,
    /// PEM file of the trusted CA certificates; `None` for those of the system.
    pub ca: Option<PathBuf>,
    /// Scopes without this prefix are ignored.
    pub scope_prefix: String,
    /// Claims that contain scopes, besides `scope`.
    pub additional_scope_claims: Vec<String>,
    /// Claims that name the user, tried before `sub` and `client_id`.
    pub preferred_username_claims: Vec<String>,
    pub verify_aud: bool,
    /// The accepted subset of [`SIGNATURE_ALGORITHMS`].
    pub algorithms: Vec<String>,
}

/// The supported signature algorithms. All are asymmetric, because the keys are public.
pub const SIGNATURE_ALGORITHMS: &[&str] =
    &["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"];
