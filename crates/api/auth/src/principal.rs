//! An authenticated user, together with the backend that authorises it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use metadata::access::{self, Access, ExternalPermissions, Resource, Right};
use metadata::objects::client_claim::StoredLogin;
use metadata::objects::user::{HashingAlgorithm, User};
use metadata::refusal::Refusal;
use metadata::state::State;

use crate::config::{Backend, ChainEntry};
use crate::oauth2::Token;
use crate::oauth2::scopes::Scopes;
use crate::remote::{OnOutage, Remote, RemoteUser};

/// Bounds the load on a remote backend when its decisions are not cached.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a login. Dereferences to the user's name and tags, and is cheap to clone.
#[derive(Debug, Clone)]
pub struct Principal {
    pub(crate) user: Arc<User>,
    pub(crate) authority: Authority,
    /// The element of the chain that accepted the login; `None` for a built-in user.
    pub(crate) entry: Option<ChainEntry>,
    /// The internal user that authenticated or authorises the login, if any.
    pub(crate) account: Option<Arc<User>>,
    pub(crate) token: Option<Arc<Token>>,
    /// The client ID, if this is the login of an MQTT client.
    pub client_id: Option<Arc<str>>,
}

/// The source of a user's permissions.
#[derive(Debug, Clone)]
pub(crate) enum Authority {
    Metadata,
    Scopes(Arc<Scopes>),
    Remote(Arc<RemoteUser>),
    Unrestricted,
}

/// Gives the same answer to every check.
#[derive(Debug)]
struct Constant(bool);

impl ExternalPermissions for Constant {
    fn allows(&self, _: &str, _: Right, _: Resource<'_>) -> bool {
        self.0
    }
}

/// The record of a user that is not in the metadata.
pub(crate) fn external_user(name: &str, tags: Vec<String>) -> Arc<User> {
    Arc::new(User {
        name: name.into(),
        password_hash: String::new(),
        hashing_algorithm: HashingAlgorithm::default(),
        tags,
        incarnation: User::EXTERNAL_INCARNATION,
        password_changes: 0,
    })
}

impl Principal {
    /// A user of the metadata, whom the caller has authenticated.
    pub fn internal(user: &Arc<User>) -> Self {
        Self {
            user: Arc::clone(user),
            authority: Authority::Metadata,
            entry: Some(ChainEntry::INTERNAL),
            account: Some(Arc::clone(user)),
            token: None,
            client_id: None,
        }
    }

    /// An administrator with all permissions in all virtual hosts, who is not in the metadata.
    pub fn unrestricted(name: &str) -> Self {
        Self {
            user: external_user(name, vec!["administrator".to_owned(), "impersonator".to_owned()]),
            authority: Authority::Unrestricted,
            entry: None,
            account: None,
            token: None,
            client_id: None,
        }
    }

    /// Whether the internal backend both authenticated and authorises the user.
    pub fn is_internal(&self) -> bool {
        self.entry == Some(ChainEntry::INTERNAL)
    }

    /// Whether the permissions are those in the metadata.
    pub fn has_internal_permissions(&self) -> bool {
        matches!(self.authority, Authority::Metadata)
    }

    /// Whether permission checks are sent to a remote backend.
    pub fn has_remote_permissions(&self) -> bool {
        matches!(self.authority, Authority::Remote(_))
    }

    /// The internal user that the login depends on, as of the login.
    pub fn account(&self) -> Option<&User> {
        self.account.as_deref()
    }

    /// The backend that defines the user; `None` for the internal backend. Two logins belong to the
    /// same user if they have the same name and backend. The values are sent between nodes.
    pub fn user_backend(&self) -> Option<&'static str> {
        if self.account.is_some() {
            return None;
        }
        match self.authority {
            Authority::Metadata => None,
            Authority::Scopes(_) => Some("oauth2"),
            Authority::Remote(ref user) => Some(user.backend_name()),
            Authority::Unrestricted => Some("control_socket"),
        }
    }

    /// Whether `name` is a spelling of the user's name. A directory ignores case.
    pub fn has_name(&self, name: &str) -> bool {
        let ignores_case = self.entry.is_some_and(|it| it.authentication == Backend::Ldap);
        *self.user.name == *name
            || (ignores_case && self.user.name.to_lowercase() == name.to_lowercase())
    }

    /// Whether `name` refers to this user, and not to another one who is internal.
    pub fn is_own_name(&self, state: &State, name: &str) -> bool {
        let is_account = self.account.is_some() && *self.user.name == *name;
        is_account || (self.has_name(name) && state.user(name).is_none())
    }

    /// When the user's token expires, in milliseconds since the Unix epoch; `None` without a token.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.token.as_ref().map(|token| token.expires_at_ms)
    }

    /// The time until the user's token expires; `None` without a token.
    pub fn time_to_expiry(&self) -> Option<Duration> {
        self.token.as_ref().map(|token| token.remaining(runtime::clock::system_time_ms()))
    }

    /// Refuses work that outlasts the user's token, such as a move or a will.
    pub fn check_not_expired(&self) -> Result<(), Refusal> {
        if self.time_to_expiry().is_some_and(|time| time.is_zero()) {
            let text = format!("the token of user '{}' has expired", self.user.name);
            return Err(Refusal::access_refused(text));
        }
        Ok(())
    }

    /// The inverse of [`crate::Authenticator::restore`].
    pub fn to_stored(&self) -> StoredLogin {
        let mut stored = StoredLogin {
            account: self.account().map(|user| user.incarnation),
            expires_at_ms: self.expires_at_ms(),
            has_scopes: matches!(self.authority, Authority::Scopes(_)),
            ..StoredLogin::default()
        };
        if let Authority::Remote(user) = &self.authority {
            match &user.remote {
                Remote::Http { address, .. } => {
                    stored.http = Some((self.tags.clone(), address.to_string()));
                }
                Remote::Ldap { dn, .. } => stored.ldap = Some((self.tags.clone(), dn.clone())),
            }
        }
        stored
    }

    /// The principal with its current tags; `None` if its internal user has been deleted.
    pub fn refreshed(&self, state: &State) -> Option<Self> {
        let mut refreshed = self.clone();
        if let Some(account) = &self.account {
            let current = state.current_user(account)?;
            if self.has_internal_permissions() {
                refreshed.user = Arc::clone(current);
            }
        }
        Some(refreshed)
    }

    /// Authorises the user to open a virtual host.
    ///
    /// # Errors
    /// 530 if the virtual host does not exist or the user has no access to it, and 541 if a remote
    /// backend is unavailable.
    pub async fn access(&self, state: &State, vhost: &str) -> Result<Access, Refusal> {
        state.check_vhost(vhost)?;
        let refusal = || access::vhost_access_error(vhost, &self.user.name);
        let user = self.refreshed(state).ok_or_else(refusal)?.user;
        let permissions: Arc<dyn ExternalPermissions> = match &self.authority {
            Authority::Metadata => {
                return Ok(state.access(&user.name, vhost)?.for_client(self.client_id.clone()));
            }
            Authority::Unrestricted => Arc::new(Constant(true)),
            Authority::Scopes(scopes) if scopes.allows_vhost(vhost) => {
                Arc::clone(scopes) as Arc<dyn ExternalPermissions>
            }
            Authority::Scopes(_) => return Err(refusal()),
            Authority::Remote(remote) => {
                if !remote.allows_vhost(vhost, OnOutage::Deny).await? {
                    return Err(refusal());
                }
                // A check that bypasses `prefetch_decisions` fails.
                Arc::new(Constant(false))
            }
        };
        let mut access = state.external_access(user, vhost, permissions)?;
        access.user_backend = self.user_backend();
        Ok(access.for_client(self.client_id.clone()))
    }

    /// Returns a copy of `access` that includes the backend's decisions on everything that `check`
    /// asks. `check` runs repeatedly and returns whether the operation is allowed.
    ///
    /// This enforces nothing; it prepares `access` for code that checks it later. To enforce a
    /// check, use [`Self::authorize`].
    pub async fn prefetch_decisions(
        &self,
        access: &Access,
        check: impl Fn(&Access) -> bool,
    ) -> Result<Access, Refusal> {
        match &self.authority {
            Authority::Remote(remote) => {
                remote.prefetch_decisions(access, OnOutage::Deny, check).await
            }
            _ => Ok(access.clone()),
        }
    }

    /// Runs a permission check and returns its result. `check` may run repeatedly, so it must have
    /// no side effects. Waits only for a remote backend.
    pub async fn authorize<T>(
        &self,
        access: &Access,
        check: impl Fn(&Access) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        if !self.has_remote_permissions() {
            return check(access);
        }
        let resolved = self.prefetch_decisions(access, |access| check(access).is_ok()).await?;
        check(&resolved)
    }

    /// How often running work must be authorised again, because the backend does not announce
    /// revocations; `None` if it does.
    pub fn recheck_interval(&self) -> Option<Duration> {
        let Authority::Remote(remote) = &self.authority else { return None };
        Some(remote.cache_ttl().max(MIN_RECHECK_INTERVAL))
    }

    /// Asks a remote backend, if it authorises the user, whether a virtual host may stay open. An
    /// outage revokes nothing.
    pub async fn reauthorize_vhost(&self, vhost: &str) -> Result<(), Refusal> {
        match &self.authority {
            Authority::Remote(remote) if !remote.allows_vhost(vhost, OnOutage::Allow).await? => {
                Err(access::vhost_access_error(vhost, &self.user.name))
            }
            _ => Ok(()),
        }
    }

    /// Repeats a check of [`Self::authorize`] for work that is still running. An outage of a remote
    /// backend revokes nothing.
    pub async fn reauthorize(
        &self,
        access: &Access,
        check: impl Fn(&Access) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let Authority::Remote(remote) = &self.authority else { return check(access) };
        let is_allowed = |access: &Access| check(access).is_ok();
        check(&remote.prefetch_decisions(access, OnOutage::Allow, is_allowed).await?)
    }
}

impl Deref for Principal {
    type Target = User;

    fn deref(&self) -> &User {
        &self.user
    }
}
