//! The LDAP backend, which understands the settings of RabbitMQ's `rabbitmq_auth_backend_ldap`.

mod directory;
pub mod query;
mod variables;

use std::collections::BTreeMap;
use std::time::Duration;

use ldap3::{Scope, ldap_escape};
use metadata::access::LoginRefusal;
use parking_lot::Mutex;
use ring::hmac;
use tokio::time::Instant;

use self::directory::{Directory, Failure, Lane, Role, Session};
use self::query::Query;
use self::variables::Variables;
use crate::config::{DnLookup, LdapConfig, Searcher};
use crate::remote::{Endpoint, OnOutage, Question, RemoteUser};

/// How long a login is remembered at most. The HTTP API logs in with each request.
const MAX_LOGIN_TTL: Duration = Duration::from_secs(5);
const MAX_CACHED_LOGINS: usize = 4096;

/// A user whom the directory has accepted.
#[derive(Debug, Clone)]
pub(crate) struct Account {
    /// In lower case, because the directory accepts every spelling.
    pub(crate) name: String,
    pub(crate) dn: String,
    pub(crate) tags: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct LdapBackend {
    directory: Directory,
    /// Successful logins with their expiry, by a keyed hash of their credentials.
    logins: Mutex<BTreeMap<Vec<u8>, (Account, Instant)>>,
    key: hmac::Key,
}

impl LdapBackend {
    pub(crate) fn new(config: LdapConfig) -> Result<Self, String> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        Ok(Self { directory: Directory::new(config)?, logins: Mutex::default(), key })
    }

    pub(crate) fn cache_ttl(&self) -> Duration {
        self.directory.config.cache_ttl
    }

    /// Without a password, the caller has authenticated the user.
    pub(crate) async fn log_in(
        &self,
        user: &str,
        password: Option<&[u8]>,
        vhost: Option<&str>,
        is_established: bool,
    ) -> Result<Account, LoginRefusal> {
        let name = normal_name(user).ok_or(LoginRefusal::UnknownUser)?;
        // A directory treats a bind with an empty password as anonymous, and accepts it.
        let usable =
            |bytes| str::from_utf8(bytes).ok().filter(|it| !it.is_empty() && !it.contains('\0'));
        let password =
            password.map(|it| usable(it).ok_or(LoginRefusal::WrongPassword)).transpose()?;
        let key = hmac::sign(&self.key, format!("{:?}", (&name, password, vhost)).as_bytes())
            .as_ref()
            .to_vec();
        if let Some((account, _)) =
            self.logins.lock().get(&key).filter(|(_, until)| Instant::now() < *until)
        {
            return Ok(account.clone());
        }
        let lane = if is_established { Lane::Logins } else { Lane::FirstLogins };
        let account =
            self.authenticate(name, password, vhost, lane).await.map_err(
                |failure| match failure {
                    Failure::Outage => LoginRefusal::Unavailable,
                    Failure::Refused => LoginRefusal::WrongPassword,
                },
            )?;
        let mut logins = self.logins.lock();
        if logins.len() >= MAX_CACHED_LOGINS {
            logins.clear();
        }
        logins.insert(key, (account.clone(), Instant::now() + MAX_LOGIN_TTL.min(self.cache_ttl())));
        Ok(account)
    }

    async fn authenticate(
        &self,
        name: String,
        password: Option<&str>,
        vhost: Option<&str>,
        lane: Lane,
    ) -> Result<Account, Failure> {
        let (directory, config) = (&self.directory, &self.directory.config);
        let _permit = directory.admit(lane).await?;
        let mut variables = Variables::of_user(&name);
        let value = variables.fill_login(&config.user_dn_pattern)?;
        let lookup = config.dn_lookup.as_ref();
        let early_lookup = lookup.filter(|it| it.searcher != Searcher::User);
        let bind_name = match early_lookup {
            Some(lookup) => find_dn(&mut directory.session(Role::Lookup), lookup, &value)
                .await?
                .ok_or(Failure::Refused)?,
            None => variables.fill_login(&config.user_bind_pattern)?,
        };
        let mut own = match password {
            Some(password) => directory.session(Role::User { dn: &bind_name, password }),
            None if config.other_bind == Searcher::User => return Err(Failure::Refused),
            None => directory.session(Role::Queries),
        };
        own.open().await?;
        let dn = match (early_lookup, lookup) {
            (Some(_), _) => bind_name.clone(),
            (None, Some(lookup)) => {
                let found = find_dn(&mut own, lookup, &value).await?;
                // The directory has accepted the password of a user outside the base.
                found.or(password.and(Some(value))).ok_or(Failure::Refused)?
            }
            (None, None) => value,
        };
        if config.other_bind != Searcher::User {
            own = directory.session(Role::Queries);
        }
        variables.set("user_dn", &dn);
        if let Some(vhost) = vhost {
            variables.set("vhost", vhost);
        }
        let mut tags = Vec::new();
        for (tag, query) in &config.tag_queries {
            if allows(query, &mut own, &variables).await.ok_or(Failure::Outage)? {
                tags.push(tag.clone());
            }
        }
        Ok(Account { name, dn, tags })
    }

    /// Returns `None` during an outage.
    pub(crate) async fn decide(
        &self,
        user: &RemoteUser,
        dn: &str,
        (endpoint, parameters): &Question,
        outage: OnOutage,
    ) -> Option<bool> {
        let config = &self.directory.config;
        let (query, lane) = match endpoint {
            // A flood of logins must not be able to postpone a revocation.
            Endpoint::Vhost if outage == OnOutage::Allow => (&config.vhost_query, Lane::Checks),
            Endpoint::Vhost => (&config.vhost_query, Lane::Logins),
            Endpoint::Resource => (&config.resource_query, Lane::Checks),
            Endpoint::Topic => (&config.topic_query, Lane::Checks),
        };
        let mut variables = Variables::of_user(&user.name);
        variables.set("user_dn", dn);
        if let Some(id) = &user.client_id {
            variables.set("client_id", id);
        }
        for (name, value) in form_urlencoded::parse(parameters.as_bytes()) {
            variables.set(&name, &value);
        }
        let _permit =
            if query.searches() { Some(self.directory.admit(lane).await.ok()?) } else { None };
        allows(query, &mut self.directory.session(Role::Queries), &variables).await
    }
}

/// Returns `None` during an outage. Any other error denies.
async fn allows(query: &Query, session: &mut Session<'_>, variables: &Variables) -> Option<bool> {
    match query.evaluate(session, variables).await {
        Err(Failure::Outage) => None,
        result => Some(result == Ok(true)),
    }
}

/// Returns `None` unless exactly one entry has the value.
async fn find_dn(
    session: &mut Session<'_>,
    lookup: &DnLookup,
    value: &str,
) -> Result<Option<String>, Failure> {
    let filter = format!("({}={})", lookup.attribute, ldap_escape(value));
    let entries = session.search(&lookup.base, Scope::Subtree, &filter, None).await?;
    Ok(<[_; 1]>::try_from(entries).ok().map(|[entry]| entry.dn))
}

/// Returns `None` for a name that a directory would read as another one, apart from its case. Its user
/// could otherwise evade every rule and limit that names it.
fn normal_name(name: &str) -> Option<String> {
    let is_plain = name.split(' ').all(|word| !word.is_empty())
        && !name.contains(|it: char| it.is_control() || (it.is_whitespace() && it != ' '))
        && unicode_normalization::is_nfkc(name);
    is_plain.then(|| name.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_has_one_name() {
        assert_eq!(normal_name("Zoë O'Neil").as_deref(), Some("zoë o'neil"));
        for name in ["", " bob", "bob ", "a  b", "bob\0", "a\tb", "ｂob", "zoe\u{308}"] {
            assert_eq!(normal_name(name), None, "{name:?}");
        }
    }
}
