//! The HTTP backend, which speaks the protocol of RabbitMQ's `rabbitmq_auth_backend_http`.
//!
//! Permission checks are synchronous, but this backend is not. A check therefore runs against
//! [`Decisions`], which denies and records the first question that it cannot answer. The question
//! is sent to the backend, and the check runs again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use metadata::access::{Access, ExternalPermissions, LoginRefusal, Resource, Right};
use metadata::refusal::Refusal;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client::{FetchError, HttpClient};
use crate::config::HttpConfig;

const MAX_RESPONSE_BYTES: usize = 4096;
/// Maximum size of the decisions that one login caches.
const MAX_CACHE_BYTES: usize = 64 << 10;
/// Estimated size of a cache entry, without its parameters.
const CACHE_ENTRY_BYTES: usize = 96;
/// Maximum requests for one operation. A message needs one for each CC and BCC key.
const MAX_REQUESTS_PER_OPERATION: usize = 256;

#[derive(Debug)]
pub(crate) struct HttpBackend {
    config: HttpConfig,
    /// For the password logins of unknown clients, which anyone can cause under any name.
    first_login_client: HttpClient,
    /// For other logins, and for the virtual host check that follows each one.
    login_client: HttpClient,
    /// For the checks of open connections, which must not wait behind a flood of logins.
    permission_client: HttpClient,
}

impl HttpBackend {
    pub(crate) fn new(config: HttpConfig) -> Result<Self, String> {
        let client = HttpClient::new(config.ca.as_deref(), config.timeout, MAX_RESPONSE_BYTES)
            .map_err(|error| format!("auth.http.ca: {error}"))?;
        Ok(Self {
            config,
            first_login_client: client.with_separate_limit(),
            login_client: client.with_separate_limit(),
            permission_client: client,
        })
    }

    /// Returns the tags of a user. Without a password, asks only whether the user is known.
    pub(crate) async fn log_in(
        &self,
        user: &str,
        password: Option<&[u8]>,
        [client_id, vhost]: [Option<&str>; 2],
        is_established: bool,
    ) -> Result<Vec<String>, LoginRefusal> {
        let mut form = encode(&[("username", user)]) + &client_parameter(client_id);
        form.extend(vhost.map(|vhost| format!("&{}", encode(&[("vhost", vhost)]))));
        if let Some(password) = password {
            // A service could mistake an empty password for a login by certificate.
            if password.is_empty() {
                return Err(LoginRefusal::WrongPassword);
            }
            form.push_str("&password=");
            form.extend(form_urlencoded::byte_serialize(password));
        }
        let client = if is_established { &self.login_client } else { &self.first_login_client };
        self.request(client, user, &self.config.user_path, form).await
    }

    /// Returns the words that follow `allow` in the response.
    async fn request(
        &self,
        client: &HttpClient,
        user: &str,
        url: &str,
        form: String,
    ) -> Result<Vec<String>, LoginRefusal> {
        let body = if self.config.use_post {
            client.fetch(user, url, Some(form)).await
        } else {
            let separator = if url.contains('?') { '&' } else { '?' };
            client.fetch(user, &format!("{url}{separator}{form}"), None).await
        };
        let reason = match body {
            Ok(body) => {
                let text = String::from_utf8_lossy(&body).to_ascii_lowercase();
                let mut words = text.split_whitespace();
                match words.next() {
                    Some("allow") => return Ok(words.map(str::to_owned).collect()),
                    Some("deny") => return Err(LoginRefusal::WrongPassword),
                    _ => "the response is neither \"allow\" nor \"deny\"".to_owned(),
                }
            }
            Err(FetchError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => {
                return Err(LoginRefusal::WrongPassword);
            }
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            url,
            reason,
            "request to the HTTP auth backend failed; new access is denied"
        );
        Err(LoginRefusal::Unavailable)
    }
}

/// The `client_id` parameter with a leading `&`, or nothing.
fn client_parameter(client_id: Option<&str>) -> String {
    client_id.map_or_default(|id| format!("&{}", encode(&[("client_id", id)])))
}

fn encode(pairs: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Endpoint {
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
type Question = (Endpoint, String);

#[derive(Debug, Default)]
struct Cache {
    /// Each decision with the time at which it expires.
    entries: BTreeMap<Question, (bool, Instant)>,
    bytes: usize,
}

/// A login that the HTTP backend authorises.
#[derive(Debug)]
pub(crate) struct HttpUser {
    backend: Arc<HttpBackend>,
    name: String,
    /// Separated by spaces.
    tags: String,
    pub(crate) address: IpAddr,
    client_id: Option<String>,
    cache: Mutex<Cache>,
}

impl HttpUser {
    pub(crate) fn new(
        backend: Arc<HttpBackend>,
        name: &str,
        tags: &[String],
        address: IpAddr,
        client_id: Option<&str>,
    ) -> Self {
        let (name, tags) = (name.to_owned(), tags.join(" "));
        Self {
            backend,
            name,
            tags,
            address,
            client_id: client_id.map(str::to_owned),
            cache: Mutex::default(),
        }
    }

    pub(crate) fn cache_ttl(&self) -> Duration {
        self.backend.config.cache_ttl
    }

    pub(crate) async fn allows_vhost(
        &self,
        vhost: &str,
        outage: OnOutage,
    ) -> Result<bool, Refusal> {
        let parameters = encode(&[("vhost", vhost), ("ip", self.address.to_string().as_str())]);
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
        let HttpBackend { config, login_client, permission_client, .. } = &*self.backend;
        let (endpoint, parameters) = question;
        let (client, url) = match endpoint {
            // A flood of logins must not be able to postpone a revocation.
            Endpoint::Vhost if outage == OnOutage::Allow => (permission_client, &config.vhost_path),
            Endpoint::Vhost => (login_client, &config.vhost_path),
            Endpoint::Resource => (permission_client, &config.resource_path),
            Endpoint::Topic => (permission_client, &config.topic_path),
        };
        let Some(url) = url else {
            tracing::warn!(?endpoint, "auth.http has no path for this check; access is denied");
            return Ok(false);
        };
        let user = encode(&[("username", self.name.as_str()), ("tags", self.tags.as_str())])
            + &client_parameter(self.client_id.as_deref());
        let is_allowed = match self
            .backend
            .request(client, &self.name, url, format!("{user}&{parameters}"))
            .await
        {
            Ok(_) => true,
            // Not cached, so that the backend decides again as soon as it can.
            Err(LoginRefusal::Unavailable) if outage == OnOutage::Allow => return Ok(true),
            Err(LoginRefusal::Unavailable) => {
                return Err(Refusal::unavailable(format!(
                    "cannot check the permissions of user '{}', because the HTTP auth backend is \
                     unavailable; try again",
                    self.name
                )));
            }
            Err(_) => false,
        };
        let bytes = CACHE_ENTRY_BYTES + parameters.len();
        let mut cache = self.cache.lock();
        if cache.bytes + bytes > MAX_CACHE_BYTES {
            *cache = Cache::default();
        }
        let entry = (is_allowed, Instant::now() + config.cache_ttl);
        if cache.entries.insert(question.clone(), entry).is_none() {
            cache.bytes += bytes;
        }
        Ok(is_allowed)
    }
}

/// The decisions for one operation. Unlike cache entries, they do not expire while it runs.
#[derive(Debug)]
struct Decisions {
    user: Arc<HttpUser>,
    answers: Mutex<BTreeMap<Question, bool>>,
    unanswered: Mutex<Option<Question>>,
}

impl Decisions {
    fn new(user: &Arc<HttpUser>) -> Self {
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
