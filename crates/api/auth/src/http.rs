//! The HTTP backend, which speaks the protocol of RabbitMQ's `rabbitmq_auth_backend_http`.

use std::time::Duration;

use hyper::StatusCode;
use metadata::access::LoginRefusal;

use crate::client::{FetchError, HttpClient};
use crate::config::HttpConfig;
use crate::remote::{Endpoint, OnOutage, Question, RemoteUser, encode};

const MAX_RESPONSE_BYTES: usize = 4096;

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

    pub(crate) fn cache_ttl(&self) -> Duration {
        self.config.cache_ttl
    }

    /// Returns `None` during an outage.
    pub(crate) async fn decide(
        &self,
        user: &RemoteUser,
        (endpoint, parameters): &Question,
        outage: OnOutage,
    ) -> Option<bool> {
        let Self { config, login_client, permission_client, .. } = self;
        let (client, url) = match endpoint {
            // A flood of logins must not be able to postpone a revocation.
            Endpoint::Vhost if outage == OnOutage::Allow => (permission_client, &config.vhost_path),
            Endpoint::Vhost => (login_client, &config.vhost_path),
            Endpoint::Resource => (permission_client, &config.resource_path),
            Endpoint::Topic => (permission_client, &config.topic_path),
        };
        let Some(url) = url else {
            tracing::warn!(?endpoint, "auth.http has no path for this check; access is denied");
            return Some(false);
        };
        let subject = encode(&[("username", &user.name), ("tags", &user.tags.join(" "))])
            + &client_parameter(user.client_id.as_deref());
        match self.request(client, &user.name, url, format!("{subject}&{parameters}")).await {
            Err(LoginRefusal::Unavailable) => None,
            answer => Some(answer.is_ok()),
        }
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
