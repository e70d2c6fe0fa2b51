//! Users whose permissions the HTTP backend or a directory decides.
//!
//! Permission checks are synchronous, but these backends are not. A check therefore runs against
//! [`Decisions`], which denies and records the first question that it cannot answer. The question
//! is sent to the backend, and the check runs again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use metadata::access::{Access, ExternalPermissions, Resource, Right};
use metadata::refusal::Refusal;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::http::HttpBackend;
use crate::ldap::LdapBackend;

/// Maximum size of the decisions that one login caches.
const MAX_CACHE_BYTES: usize = 64 << 10;
/// Estimated size of a cache entry, without its parameters.
const CACHE_ENTRY_BYTES: usize = 96;
/// Maximum requests for one operation. A message needs one for each CC and BCC key.
const MAX_REQUESTS_PER_OPERATION: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    Vhost,
    Resource,
    Topic,
}

/// The result of a permission check that the backend fails to answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnOutage {
    Deny,
    /// For work that the backend has allowed before. An outage must not cancel all consumers.
    Allow,
}

/// A permission check: an endpoint with its encoded parameters, except those that name the user.
pub(crate) type Question = (Endpoint, String);

#[derive(Debug, Default)]
struct Cache {
    /// Each decision with the time at which it expires.
    entries: BTreeMap<Question, (bool, Instant)>,
    bytes: usize,
}

pub(crate) fn encode(pairs: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

/// The backend that authorises a user, with what it needs besides the name.
#[derive(Debug)]
pub(crate) enum Remote {
    Http { backend: Arc<HttpBackend>, address: IpAddr },
    Ldap { backend: Arc<LdapBackend>, dn: String },
}

/// A login that a remote backend authorises.
#[derive(Debug)]
pub(crate) struct RemoteUser {
    pub(crate) remote: Remote,
    pub(crate) name: String,
    pub(crate) tags: Vec<String>,
    pub(crate) client_id: Option<String>,
    cache: Mutex<Cache>,
}

impl RemoteUser {
    pub(crate) fn new(
        remote: Remote,
        name: &str,
        tags: Vec<String>,
        client_id: Option<&str>,
    ) -> Self {
        let (name, client_id) = (name.to_owned(), client_id.map(str::to_owned));
        Self { remote, name, tags, client_id, cache: Mutex::default() }
    }

    pub(crate) fn backend_name(&self) -> &'static str {
        match self.remote {
            Remote::Http { .. } => "http",
            Remote::Ldap { .. } => "ldap",
        }
    }

    pub(crate) fn cache_ttl(&self) -> Duration {
        match &self.remote {
            Remote::Http { backend, .. } => backend.cache_ttl(),
            Remote::Ldap { backend, .. } => backend.cache_ttl(),
        }
    }

    pub(crate) async fn allows_vhost(
        &self,
        vhost: &str,
        outage: OnOutage,
    ) -> Result<bool, Refusal> {
        let parameters = match self.remote {
            Remote::Http { address, .. } => {
                encode(&[("vhost", vhost), ("ip", &address.to_string())])
            }
            Remote::Ldap { .. } => encode(&[("vhost", vhost)]),
        };
        let question = (Endpoint::Vhost, parameters);
        match self.cached(&question) {
            Some(is_allowed) => Ok(is_allowed),
            None => self.ask(&question, outage).await,
        }
    }

    /// See [`crate::Principal::prefetch_decisions`].
    pub(crate) async fn prefetch_decisions(
        self: &Arc<Self>,
        access: &Access,
        outage: OnOutage,
        check: impl Fn(&Access) -> bool,
    ) -> Result<Access, Refusal> {
        let decisions = Arc::new(Decisions::new(self));
        let access = access.with_external_permissions(Arc::clone(&decisions) as _);
        for _ in 0..MAX_REQUESTS_PER_OPERATION {
            if check(&access) {
                break;
            }
            let unanswered = decisions.unanswered.lock().take();
            let Some(question) = unanswered else { break };
            let is_allowed = self.ask(&question, outage).await?;
            decisions.answers.lock().insert(question, is_allowed);
        }
        Ok(access)
    }

    fn cached(&self, question: &Question) -> Option<bool> {
        let (is_allowed, expires_at) = *self.cache.lock().entries.get(question)?;
        (Instant::now() < expires_at).then_some(is_allowed)
    }

    async fn ask(&self, question: &Question, outage: OnOutage) -> Result<bool, Refusal> {
        let decision = match &self.remote {
            Remote::Http { backend, .. } => backend.decide(self, question, outage).await,
            Remote::Ldap { backend, dn } => {
                Box::pin(backend.decide(self, dn, question, outage)).await
            }
        };
        let is_allowed = match decision {
            Some(is_allowed) => is_allowed,
            // Not cached, so that the backend decides again as soon as it can.
            None if outage == OnOutage::Allow => return Ok(true),
            None => {
                return Err(Refusal::unavailable(format!(
                    "cannot check the permissions of user '{}', because the {} auth backend is \
                     unavailable; try again",
                    self.name,
                    self.backend_name().to_uppercase()
                )));
            }
        };
        let bytes = CACHE_ENTRY_BYTES + question.1.len();
        let mut cache = self.cache.lock();
        if cache.bytes + bytes > MAX_CACHE_BYTES {
            *cache = Cache::default();
        }
        let entry = (is_allowed, Instant::now() + self.cache_ttl());
        if cache.entries.insert(question.clone(), entry).is_none() {
            cache.bytes += bytes;
        }
        Ok(is_allowed)
    }
}

/// The decisions for one operation. Unlike cache entries, they do not expire while it runs.
#[derive(Debug)]
struct Decisions {
    user: Arc<RemoteUser>,
    answers: Mutex<BTreeMap<Question, bool>>,
    unanswered: Mutex<Option<Question>>,
}

impl Decisions {
    fn new(user: &Arc<RemoteUser>) -> Self {
        Self { user: Arc::clone(user), answers: Mutex::default(), unanswered: Mutex::default() }
    }
}

impl ExternalPermissions for Decisions {
    fn allows(&self, vhost: &str, right: Right, resource: Resource<'_>) -> bool {
        let (endpoint, kind, name) = match resource {
            Resource::Queue(name) => (Endpoint::Resource, "queue", name),
            Resource::Exchange(name) => (Endpoint::Resource, "exchange", name),
            Resource::Topic { exchange, .. } | Resource::MqttTopic { exchange, .. } => {
                (Endpoint::Topic, "topic", exchange)
            }
        };
        let mut parameters = vec![
            ("vhost", vhost),
            ("resource", kind),
            ("name", name),
            ("permission", right.as_str()),
        ];
        if let Resource::Topic { routing_key, .. } | Resource::MqttTopic { routing_key, .. } =
            resource
        {
            parameters.extend([
                ("routing_key", routing_key),
                ("variable_map.username", self.user.name.as_str()),
                ("variable_map.vhost", vhost),
            ]);
            parameters
                .extend(self.user.client_id.as_deref().map(|id| ("variable_map.client_id", id)));
        }
        let question = (endpoint, encode(&parameters));
        let mut answers = self.answers.lock();
        let known = answers.get(&question).copied().or_else(|| self.user.cached(&question));
        if let Some(is_allowed) = known {
            answers.insert(question, is_allowed);
            return is_allowed;
        }
        self.unanswered.lock().get_or_insert(question);
        false
    }
}
