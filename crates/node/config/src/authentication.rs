//! Reads the settings of the authentication backends and of single sign-on.

use auth::client::{is_secure_url, is_valid_url};
use auth::config::{AuthConfig, Backend, ChainEntry, DEFAULT_PASSWORD, HttpConfig, OAuth2Config};
use client_api::status::SaslMechanism;
use management::config::SingleSignOn;

use super::keys::Settings;
use super::{Auth, HttpMethod, Reject};

impl Settings {
    pub(super) fn auth(&self, has_password: bool, reject: Reject<'_>) -> Auth {
        let anonymous_user = Some(self.auth.anonymous_user.clone()).filter(|user| user != "none");
        let parse = |name: &String| match name.as_str() {
            "PLAIN" => Some(SaslMechanism::Plain),
            "AMQPLAIN" => Some(SaslMechanism::Amqplain),
            "EXTERNAL" => Some(SaslMechanism::External),
            _ => anonymous_user.is_some().then_some(SaslMechanism::Anonymous),
        };
        let mechanisms: Vec<_> = self.auth.mechanisms.iter().filter_map(parse).collect();
        if mechanisms.is_empty() {
            reject("auth.mechanisms", "no usable mechanism is enabled");
        }
        let loopback_users = self.logins.loopback_users.clone();
        // Any other value applies only to a first boot, so an existing user can still have the default.
        let is_chosen = has_password && self.defaults.default_pass.as_bytes() == DEFAULT_PASSWORD;
        let backends = AuthConfig { is_password_implicit: !is_chosen, ..self.backends(reject) };
        Auth { mechanisms, anonymous_user, loopback_users, backends }
    }

    fn backends(&self, reject: Reject<'_>) -> AuthConfig {
        let mut chain = Vec::new();
        for text in &self.auth.backends {
            if let Some(entry) = ChainEntry::parse(text) {
                chain.push(entry);
            } else {
                let allowed = "internal, http, ldap or oauth2, or one of them followed by +internal, +http or +ldap";
                reject("auth.backends", &format!("{text:?} is not {allowed}"));
            }
        }
        if chain.is_empty() {
            reject("auth.backends", "no backend is enabled");
        }
        let uses = |backend| chain.iter().any(|entry| entry.uses(backend));
        let http = uses(Backend::Http).then(|| self.http_backend(&chain, reject));
        let ldap = uses(Backend::Ldap).then(|| self.ldap_backend(&chain, reject));
        let oauth2 = uses(Backend::OAuth2).then(|| self.oauth2_backend(reject));
        AuthConfig {
            chain,
            password_hashing: self.auth.password_hashing,
            http,
            ldap,
            oauth2,
            ..AuthConfig::default()
        }
    }

    fn http_backend(&self, chain: &[ChainEntry], reject: Reject<'_>) -> HttpConfig {
        let is_authorizer = chain.iter().any(|entry| entry.authorization == Backend::Http);
        let keys = self.auth_http.clone();
        let mut url = |name: &str, url: Option<String>, is_required: bool| {
            if url.as_deref().is_some_and(|url| !is_valid_url(url)) {
                reject(name, "must be an http or https URL without credentials");
            } else if url.is_none() && is_required {
                reject(name, "required when auth.backends includes http");
            }
            url
        };
        HttpConfig {
            use_post: keys.method == HttpMethod::Post,
            user_path: url("auth.http.user_path", keys.user_path, true).unwrap_or_default(),
            vhost_path: url("auth.http.vhost_path", keys.vhost_path, is_authorizer),
            resource_path: url("auth.http.resource_path", keys.resource_path, is_authorizer),
            topic_path: url("auth.http.topic_path", keys.topic_path, false),
            timeout: keys.timeout,
            ca: keys.ca,
            cache_ttl: keys.cache_ttl,
        }
    }

    fn oauth2_backend(&self, reject: Reject<'_>) -> OAuth2Config {
        let keys = self.oauth2.clone();
        let (issuer, jwks_uri) = (keys.issuer, keys.jwks_uri);
        for (name, url) in [("auth.oauth2.issuer", &issuer), ("auth.oauth2.jwks_uri", &jwks_uri)] {
            if url.as_deref().is_some_and(|url| !is_secure_url(url)) {
                reject(name, "must be an https URL, or an http URL of a loopback address");
            }
        }
        if issuer.is_none() && jwks_uri.is_none() {
            reject("auth.backends", "oauth2 requires auth.oauth2.issuer or auth.oauth2.jwks_uri");
        }
        let resource_server_id = keys.resource_server_id;
        if resource_server_id.is_empty() {
            reject("auth.backends", "oauth2 requires auth.oauth2.resource_server_id");
        }
        let algorithms = keys.algorithms;
        if algorithms.is_empty() {
            reject("auth.oauth2.algorithms", "no algorithm is enabled");
        }
        let scope_prefix = match keys.scope_prefix.as_str() {
            "" => format!("{resource_server_id}."),
            "''" => String::new(),
            prefix => prefix.to_owned(),
        };
        let claims = keys.additional_scopes_key;
        OAuth2Config {
            resource_server_id,
            issuer,
            jwks_uri,
            ca: keys.ca,
            scope_prefix,
            additional_scope_claims: claims.split_whitespace().map(str::to_owned).collect(),
            preferred_username_claims: keys.preferred_username_claims,
            verify_aud: keys.verify_aud,
            algorithms,
        }
    }

    pub(super) fn single_sign_on(
        &self,
        backends: &AuthConfig,
        reject: Reject<'_>,
    ) -> Option<SingleSignOn> {
        if !self.single_sign_on.enabled {
            return None;
        }
        let settings = backends.oauth2.as_ref().and_then(|oauth2| {
            Some(SingleSignOn {
                client_id: self.single_sign_on.client_id.clone()?,
                provider_url: oauth2.issuer.clone()?,
                scopes: self.single_sign_on.scopes.clone(),
                resource_id: oauth2.resource_server_id.clone(),
            })
        });
        if settings.is_none() {
            let required =
                "oauth2 in auth.backends, auth.oauth2.issuer and management.oauth.client_id";
            reject("management.oauth.enabled", &format!("requires {required}"));
        }
        settings
    }
}
