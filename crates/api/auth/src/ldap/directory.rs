//! Connections to the servers of a directory: their reuse, their number, and the change to another server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ldap3::{
    Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, SearchResult, StdStream,
};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};
use url::Url;

use crate::config::{LdapConfig, Searcher};

/// The operations of each [`Lane`] that may run at once.
const LANE_WIDTH: usize = 16;
/// An older connection is not reused, because a firewall may have dropped it silently.
const MAX_IDLE: Duration = Duration::from_mins(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const NO_SUCH_OBJECT: u32 = 32;
/// The result codes that concern the request or the user, and not the state of the server: exceeded sizes,
/// referrals, locked accounts, wrong credentials and missing rights.
const REFUSALS: [u32; 9] = [4, 10, 19, 32, 34, 48, 49, 50, 53];

/// Why an operation has no result. An outage ranks higher, because its end can change the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failure {
    Refused,
    Outage,
}

/// Operations that must not wait behind each other.
#[derive(Debug, Clone, Copy)]
pub(super) enum Lane {
    /// Password logins of unknown clients, which anyone can cause under any name.
    FirstLogins,
    Logins,
    /// The checks of open connections.
    Checks,
}

/// The account as which a connection is bound.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    User { dn: &'a str, password: &'a str },
    Lookup,
    Queries,
}

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) config: LdapConfig,
    tls: Option<Arc<rustls::ClientConfig>>,
    lanes: [Semaphore; 3],
    /// The unused connections of each role, with the time of their last use.
    idle: [Mutex<Vec<(Ldap, Instant)>>; 3],
    /// The index of the server that has last answered.
    preferred: AtomicUsize,
    /// By subject, so that a server that is down does not hide the error of the next.
    warned_at: Mutex<BTreeMap<String, Instant>>,
}

impl Directory {
    pub(super) fn new(config: LdapConfig) -> Result<Self, String> {
        let is_plain = |url: &&Url| url.scheme() == "ldap" && !config.start_tls;
        for url in config.servers.iter().filter(is_plain) {
            tracing::warn!(%url, "passwords reach the directory unencrypted; use ldaps or auth.ldap.start_tls");
        }
        let load = || {
            runtime::sockets::tls::client_config(
                config.ca.as_deref(),
                config.identity.as_ref(),
                config.verifies_server,
            )
        };
        let tls = config.servers.iter().any(|url| !is_plain(&url)).then(load).transpose();
        Ok(Self {
            tls: tls.map_err(|error| format!("auth.ldap: failed to load {error}"))?.map(Arc::new),
            config,
            lanes: std::array::from_fn(|_| Semaphore::new(LANE_WIDTH)),
            idle: <_>::default(),
            preferred: AtomicUsize::new(0),
            warned_at: Mutex::default(),
        })
    }

    pub(super) async fn admit(&self, lane: Lane) -> Result<SemaphorePermit<'_>, Failure> {
        let permit = timeout(self.config.timeout, self.lanes[lane as usize].acquire()).await;
        permit.ok().and_then(Result::ok).ok_or(Failure::Outage)
    }

    /// Connects only when the session is used.
    pub(super) fn session<'a>(&'a self, role: Role<'a>) -> Session<'a> {
        Session { directory: self, role, state: State::Unopened }
    }

    async fn connect(&self, url: &Url) -> Result<Ldap, LdapError> {
        let (host, is_tls) = (url.host_str().unwrap_or_default(), url.scheme() == "ldaps");
        let stream = TcpStream::connect(format!(
            "{host}:{}",
            url.port().unwrap_or(if is_tls { 636 } else { 389 })
        ))
        .await?;
        stream.set_nodelay(true)?;
        let mut settings =
            LdapConnSettings::new().set_std_stream(StdStream::Tcp(stream.into_std()?));
        if let Some(tls) = &self.tls {
            settings =
                settings.set_config(Arc::clone(tls)).set_starttls(self.config.start_tls && !is_tls);
        }
        let name = self.config.server_name.as_deref().unwrap_or(host);
        let (driver, ldap) =
            LdapConnAsync::with_settings(settings, &format!("{}://{name}", url.scheme())).await?;
        // It ends when the handle is dropped, and reports errors through that.
        runtime::task::spawn(async { drop(driver.drive().await) });
        Ok(ldap)
    }

    fn may_warn(&self, subject: &str) -> bool {
        let mut warned_at = self.warned_at.lock();
        let is_due = warned_at.get(subject).is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        warned_at.extend(is_due.then(|| (subject.to_owned(), Instant::now())));
        is_due
    }
}

/// Operations as one account. The connection is kept for reuse when this is dropped.
pub(super) struct Session<'a> {
    directory: &'a Directory,
    role: Role<'a>,
    state: State,
}

enum State {
    /// Also while an operation runs, so that one that is cancelled drops its connection.
    Unopened,
    Bound(Ldap),
    /// No server has answered. Further operations fail at once.
    Failed,
}

/// The base, the scope, the filter and the attribute of a search.
type Search<'a> = (&'a str, Scope, &'a str, Option<&'a str>);

impl<'a> Session<'a> {
    pub(super) fn config(&self) -> &'a LdapConfig {
        &self.directory.config
    }

    /// Verifies the credentials.
    pub(super) async fn open(&mut self) -> Result<(), Failure> {
        self.run(None).await.map(drop)
    }

    /// Fails if `base` does not exist, or if the result may be incomplete.
    pub(super) async fn search(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        attribute: Option<&str>,
    ) -> Result<Vec<SearchEntry>, Failure> {
        let found = self.run(Some((base, scope, filter, attribute))).await?;
        let SearchResult(entries, result) = found.ok_or(Failure::Refused)?;
        if result.rc == 0 {
            return Ok(entries.into_iter().map(SearchEntry::construct).collect());
        }
        // A query often names a group that does not exist, but the base of a lookup must.
        if (scope != Scope::Base || result.rc != NO_SUCH_OBJECT)
            && self.directory.may_warn("search")
        {
            tracing::warn!(base, %result, "the directory refused a search, which denies access");
        }
        Err(Failure::Refused)
    }

    fn pool(&self) -> &'a Mutex<Vec<(Ldap, Instant)>> {
        let [users, lookups, queries] = &self.directory.idle;
        match self.role {
            Role::User { .. } => users,
            Role::Lookup => lookups,
            Role::Queries => queries,
        }
    }

    /// Tries a connection that exists, and then each server.
    async fn run(&mut self, search: Option<Search<'_>>) -> Result<Option<SearchResult>, Failure> {
        let (directory, config) = (self.directory, self.config());
        let existing = match std::mem::replace(&mut self.state, State::Unopened) {
            State::Bound(ldap) => Some((ldap, true)),
            State::Unopened => {
                let mut pool = self.pool().lock();
                pool.retain(|(_, at)| at.elapsed() < MAX_IDLE);
                pool.pop().map(|(ldap, _)| (ldap, !matches!(self.role, Role::User { .. })))
            }
            State::Failed => {
                self.state = State::Failed;
                return Err(Failure::Outage);
            }
        };
        let (mut existing, mut remaining) = (existing, config.servers.len());
        while remaining > 0 {
            let index = directory.preferred.load(Ordering::Relaxed);
            let (server, is_new) = (&config.servers[index], existing.is_none());
            let attempt = async {
                let (mut ldap, is_bound) = match existing.take() {
                    Some(existing) => existing,
                    None => (directory.connect(server).await?, false),
                };
                let outcome = self.operate(&mut ldap, is_bound, search).await?;
                Ok::<_, LdapError>((ldap, outcome))
            };
            let error = match timeout(config.timeout, attempt).await {
                Ok(Ok((ldap, outcome))) => {
                    match outcome {
                        Ok(_) => self.state = State::Bound(ldap),
                        Err(_) => self.pool().lock().push((ldap, Instant::now())),
                    }
                    return outcome;
                }
                // The server or a firewall may only have closed an idle connection.
                _ if !is_new => continue,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {:?}", config.timeout),
            };
            if directory.may_warn(server.as_str()) {
                tracing::warn!(%server, error, "request to the LDAP auth backend failed; check the server, and the service accounts in auth.ldap");
            }
            directory.idle.iter().for_each(|pool| pool.lock().clear());
            let next = (index + 1) % config.servers.len();
            // Fails if another request has already moved on.
            let _ = directory.preferred.compare_exchange(
                index,
                next,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            remaining -= 1;
        }
        self.state = State::Failed;
        Err(Failure::Outage)
    }

    /// The outer error is one of the server or of the service account, and the inner one of the user.
    async fn operate(
        &self,
        ldap: &mut Ldap,
        is_bound: bool,
        search: Option<Search<'_>>,
    ) -> Result<Result<Option<SearchResult>, Failure>, LdapError> {
        let searcher = match self.role {
            _ if is_bound && search.is_some() => None,
            Role::User { dn, password } => {
                let result = ldap.simple_bind(dn, password).await?;
                if REFUSALS.contains(&result.rc) {
                    return Ok(Err(Failure::Refused));
                }
                result.success().and(Ok(None))?
            }
            Role::Lookup => self.config().dn_lookup.as_ref().map(|lookup| &lookup.searcher),
            Role::Queries => Some(&self.config().other_bind),
        };
        if let Some(Searcher::Service { dn, password }) = searcher {
            ldap.simple_bind(dn, password).await?.success()?;
        }
        let Some((base, scope, filter, attribute)) = search else { return Ok(Ok(None)) };
        // `1.1` asks for no attribute.
        let found = ldap.search(base, scope, filter, [attribute.unwrap_or("1.1")]).await?;
        if !REFUSALS.contains(&found.1.rc) {
            found.1.clone().success()?;
        }
        Ok(Ok(Some(found)))
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        if let State::Bound(ldap) = std::mem::replace(&mut self.state, State::Unopened) {
            self.pool().lock().push((ldap, Instant::now()));
        }
    }
}
