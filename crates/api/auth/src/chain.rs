//! Tries the configured backends in order.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use metadata::access::LoginRefusal;
use metadata::objects::client_claim::{ClientClaim, StoredLogin};
use metadata::objects::user::User;
use metadata::refusal::Refusal;
use metadata::state::State;

use crate::config::{AuthConfig, Backend, ChainEntry, DEFAULT_PASSWORD};
use crate::http::HttpBackend;
use crate::ldap::{Account, LdapBackend};
use crate::oauth2::{OAuth2Backend, Token};
use crate::password::Passwords;
use crate::principal::{Authority, Principal, external_user};
use crate::remote::{Remote, RemoteUser};

/// Maximum length of the name of an external user, in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 255;

/// The proof of a user's identity.
#[derive(Clone, Copy)]
pub enum Secret<'a> {
    /// A password or an OAuth 2 token.
    Password(&'a [u8]),
    /// No password is checked: the name comes from a verified client certificate or from
    /// `auth.anonymous_user`.
    Preauthenticated,
    /// The caller has verified the login session of an internal user.
    Session,
}

/// The credentials and the origin of a client.
#[derive(Clone, Copy)]
pub struct Login<'a> {
    /// Ignored for a token, which names its user. If empty, only a token is accepted.
    pub user: &'a str,
    pub secret: Secret<'a>,
    pub address: IpAddr,
    /// Whether the client is known to run on this host.
    pub from_loopback: bool,
    /// The names that are refused unless `from_loopback` is set.
    pub loopback_users: &'a [String],
    /// The client ID of an MQTT client, on which its permissions may depend.
    pub client_id: Option<&'a str>,
    /// The virtual host that an MQTT client is about to open.
    pub vhost: Option<&'a str>,
    /// Whether the user has logged in from this address before, or needs no password.
    pub is_established: bool,
}

/// The result of authentication, before a backend authorises the user.
enum Identity {
    Internal(Arc<User>),
    Http {
        name: String,
        tags: Vec<String>,
    },
    /// With the name as the client has spelt it.
    Ldap(String, Account),
    Token(Arc<Token>),
}

/// The authentication and authorization backends of a node.
#[derive(Debug)]
pub struct Authenticator {
    chain: Vec<ChainEntry>,
    passwords: Passwords,
    is_password_implicit: bool,
    defined_users: BTreeSet<String>,
    http: Option<Arc<HttpBackend>>,
    ldap: Option<Arc<LdapBackend>>,
    oauth2: Option<OAuth2Backend>,
}

impl Default for Authenticator {
    /// Internal users only.
    fn default() -> Self {
        Self::new(AuthConfig::default()).expect("the internal backend opens no file")
    }
}

impl Authenticator {
    /// Creates the backends without contacting them. External backends need a Tokio runtime.
    ///
    /// # Errors
    /// Returns a message for the operator if a CA file is unreadable or invalid.
    pub fn new(config: AuthConfig) -> Result<Self, String> {
        Ok(Self {
            chain: config.chain,
            passwords: Passwords::new(config.password_hashing),
            is_password_implicit: config.is_password_implicit,
            defined_users: config.defined_users,
            http: config.http.map(HttpBackend::new).transpose()?.map(Arc::new),
            ldap: config.ldap.map(LdapBackend::new).transpose()?.map(Arc::new),
            oauth2: config.oauth2.map(OAuth2Backend::new).transpose()?,
        })
    }

    pub fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Whether a login can succeed without an internal user of that name.
    pub fn accepts_users_without_account(&self) -> bool {
        self.chain.iter().any(|entry| !entry.uses(Backend::Internal))
    }

    /// Logs in through the first element of the chain that accepts the credentials.
    ///
    /// # Errors
    /// Returns the most specific reason that any backend gave.
    pub async fn authenticate(
        &self,
        state: &State,
        login: Login<'_>,
    ) -> Result<Principal, LoginRefusal> {
        let mut refusals = Vec::new();
        // A token of the issuer, even a refused one, must not be disclosed to another backend.
        let mut is_issuer_token = false;
        for &entry in &self.chain {
            let expects_token = entry.authentication == Backend::OAuth2;
            if is_issuer_token && !expects_token {
                continue;
            }
            if matches!(login.secret, Secret::Session) && entry != ChainEntry::INTERNAL {
                continue;
            }
            let identified = self.identify(state, entry.authentication, login).await;
            // While the keys are unavailable, any token may come from the issuer.
            is_issuer_token |= expects_token
                && matches!(
                    identified,
                    Ok(_) | Err(LoginRefusal::InvalidToken(_) | LoginRefusal::Unavailable)
                );
            let result = match identified {
                Ok(identity) => {
                    let client = [login.client_id, login.vhost];
                    self.authorize(state, entry, identity, login.address, client).await
                }
                Err(reason) => Err(reason),
            };
            match result {
                Ok(principal) => {
                    let is_restricted =
                        login.loopback_users.iter().any(|name| principal.has_name(name));
                    if is_restricted && !login.from_loopback {
                        return Err(LoginRefusal::LoopbackOnly);
                    }
                    let is_internal = entry.authentication == Backend::Internal;
                    if is_internal && !login.from_loopback && self.is_unchosen(state, login) {
                        return Err(LoginRefusal::DefaultPassword);
                    }
                    return Ok(principal);
                }
                Err(reason) => refusals.push(reason),
            }
        }
        if let Secret::Password(password) = login.secret
            && self.chain.iter().any(|entry| entry.authentication == Backend::Internal)
        {
            refusals
                .extend(self.passwords.equalize_failure_time(state, login.user, password).await);
        }
        // Otherwise the answer during an outage would reveal which users the other backends know.
        if [LoginRefusal::Unavailable, LoginRefusal::WrongPassword]
            .iter()
            .all(|it| refusals.contains(it))
        {
            refusals.push(LoginRefusal::Undecided);
        }
        Err(refusals.into_iter().max().unwrap_or(LoginRefusal::UnknownUser))
    }

    /// Whether the verified password of `login` is one that no operator has chosen. The stored user
    /// does not say so, because the rule must also cover the data of earlier releases.
    fn is_unchosen(&self, state: &State, login: Login<'_>) -> bool {
        self.is_password_implicit
            && matches!(login.secret, Secret::Password(DEFAULT_PASSWORD))
            && !self.defined_users.contains(login.user)
            && state.user(login.user).is_some_and(|user| user.has_first_password())
    }

    /// The user of `claim`, only for publishing its will. Scopes cannot change, and were checked when
    /// the will was stored, so the user of a token is allowed everything.
    ///
    /// # Errors
    /// 403 if the token has expired, the user was deleted, or this node lacks its backend.
    pub fn restore(
        &self,
        state: &State,
        claim: &ClientClaim,
        login: &StoredLogin,
    ) -> Result<Principal, Refusal> {
        let (name, id) = (&*claim.user, claim.requested_id());
        let refusal = |reason: &str| Refusal::access_refused(format!("user '{name}' {reason}"));
        if login.expires_at_ms.is_some_and(|at| at <= runtime::clock::system_time_ms()) {
            return Err(refusal("has a token that has expired"));
        }
        let account = state.user(name).filter(|it| Some(it.incarnation) == login.account).cloned();
        let (user, authority) = match (&account, &login.http) {
            (None, _) if login.account.is_some() => return Err(refusal("is deleted")),
            (_, Some((tags, address))) => {
                let remote = self.http.clone().zip(address.parse::<IpAddr>().ok());
                let (backend, ip) = remote.ok_or_else(|| refusal("needs the HTTP backend"))?;
                remote_user(Remote::Http { backend, address: ip }, name, tags.clone(), Some(id))
            }
            _ if let Some((tags, dn)) = login.ldap.clone() => {
                let backend = self.ldap.clone().ok_or_else(|| refusal("needs the LDAP backend"))?;
                remote_user(Remote::Ldap { backend, dn }, name, tags, Some(id))
            }
            _ if login.has_scopes => (external_user(name, Vec::new()), Authority::Unrestricted),
            (Some(user), None) => (Arc::clone(user), Authority::Metadata),
            (None, None) => return Err(refusal("is unknown")),
        };
        let client_id = Some(id.into());
        Ok(Principal { user, authority, entry: None, account, token: None, client_id })
    }

    /// Replaces the token of a principal.
    ///
    /// # Errors
    /// Fails if the principal has no token, or if the new one is invalid or for another user.
    pub async fn renew(
        &self,
        state: &State,
        principal: &Principal,
        token: &[u8],
        address: IpAddr,
    ) -> Result<Principal, LoginRefusal> {
        let (Some(backend), Some(entry), Some(old)) =
            (&self.oauth2, principal.entry, &principal.token)
        else {
            return Err(LoginRefusal::UnknownUser);
        };
        let new = backend.verify(token).await?;
        if new.user != old.user || new.subject != old.subject {
            return Err(LoginRefusal::InvalidToken("it belongs to another user"));
        }
        principal.refreshed(state).ok_or(LoginRefusal::UnknownUser)?;
        self.authorize(state, entry, Identity::Token(Arc::new(new)), address, [None; 2]).await
    }

    async fn identify(
        &self,
        state: &State,
        backend: Backend,
        login: Login<'_>,
    ) -> Result<Identity, LoginRefusal> {
        let Login { user, secret, .. } = login;
        let password = match secret {
            Secret::Password(password) => Some(password),
            Secret::Preauthenticated | Secret::Session => None,
        };
        match (backend, password) {
            (Backend::OAuth2, Some(token)) => {
                let backend = self.oauth2.as_ref().ok_or(LoginRefusal::Unavailable)?;
                Ok(Identity::Token(Arc::new(backend.verify(token).await?)))
            }
            (Backend::Internal, Some(password)) if !user.is_empty() => {
                self.passwords.verify(state, user, password).await.map(Identity::Internal)
            }
            (Backend::Internal, None) => {
                state.user(user).cloned().map(Identity::Internal).ok_or(LoginRefusal::UnknownUser)
            }
            (Backend::Http, _) if (1..=MAX_NAME_BYTES).contains(&user.len()) => {
                let backend = self.http.as_ref().ok_or(LoginRefusal::Unavailable)?;
                let client = [login.client_id, login.vhost];
                let tags = backend.log_in(user, password, client, login.is_established).await?;
                Ok(Identity::Http { name: user.to_owned(), tags })
            }
            (Backend::Ldap, _) if (1..=MAX_NAME_BYTES).contains(&user.len()) => {
                let backend = self.ldap.as_ref().ok_or(LoginRefusal::Unavailable)?;
                let account =
                    Box::pin(backend.log_in(user, password, login.vhost, login.is_established))
                        .await?;
                Ok(Identity::Ldap(user.to_owned(), account))
            }
            _ => Err(LoginRefusal::UnknownUser),
        }
    }

    async fn authorize(
        &self,
        state: &State,
        entry: ChainEntry,
        identity: Identity,
        address: IpAddr,
        client @ [client_id, vhost]: [Option<&str>; 2],
    ) -> Result<Principal, LoginRefusal> {
        let (name, mut account, token) = match &identity {
            Identity::Internal(user) => (user.name.to_string(), Some(Arc::clone(user)), None),
            Identity::Http { name, .. } => (name.clone(), None, None),
            // The directory ignores case, so a spelling must not choose among internal users.
            Identity::Ldap(spelt, Account { name, .. }) => {
                let needs_spelling =
                    entry.authorization == Backend::Internal && state.user(name).is_none();
                (if needs_spelling { spelt } else { name }.clone(), None, None)
            }
            Identity::Token(token) => (token.user.clone(), None, Some(Arc::clone(token))),
        };
        let (user, authority) = match entry.authorization {
            Backend::Internal => {
                let user = state.user(&name).ok_or(LoginRefusal::UnknownUser)?;
                account = Some(Arc::clone(user));
                (Arc::clone(user), Authority::Metadata)
            }
            Backend::Http => {
                let backend = self.http.as_ref().ok_or(LoginRefusal::Unavailable)?;
                let tags = match identity {
                    Identity::Http { tags, .. } => tags,
                    _ => backend.log_in(&name, None, client, true).await?,
                };
                remote_user(
                    Remote::Http { backend: Arc::clone(backend), address },
                    &name,
                    tags,
                    client_id,
                )
            }
            Backend::Ldap => {
                let backend = self.ldap.clone().ok_or(LoginRefusal::Unavailable)?;
                let Account { name, dn, tags } = match identity {
                    Identity::Ldap(_, account) => account,
                    _ => Account {
                        name: name.clone(),
                        ..Box::pin(backend.log_in(&name, None, vhost, true)).await?
                    },
                };
                remote_user(Remote::Ldap { backend, dn }, &name, tags, client_id)
            }
            Backend::OAuth2 => {
                let scopes = &token.as_ref().ok_or(LoginRefusal::UnknownUser)?.scopes;
                (external_user(&name, scopes.tags.clone()), Authority::Scopes(Arc::clone(scopes)))
            }
        };
        Ok(Principal {
            user,
            authority,
            entry: Some(entry),
            account,
            token,
            client_id: client_id.map(Arc::from),
        })
    }
}

fn remote_user(
    remote: Remote,
    name: &str,
    tags: Vec<String>,
    client_id: Option<&str>,
) -> (Arc<User>, Authority) {
    let authority =
        Authority::Remote(Arc::new(RemoteUser::new(remote, name, tags.clone(), client_id)));
    (external_user(name, tags), authority)
}
