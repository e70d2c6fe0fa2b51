//! Reads the settings of the authentication backends and of single sign-on.

use std::path::PathBuf;

use auth::client::{is_secure_url, is_valid_url};
use auth::config::{AuthConfig, Backend, ChainEntry, HttpConfig, OAuth2Config, PasswordHashing};
use management::config::SingleSignOn;

use super::EffectiveConfig;

impl EffectiveConfig {
    /// Calls `reject` with the key and the problem for each invalid setting.
    pub(super) fn auth_backends(&self, reject: &mut impl FnMut(&str, &str)) -> AuthConfig {
        let mut chain = Vec::new();
        for text in self.list("auth.backends") {
            if let Some(entry) = ChainEntry::parse(&text) {
                chain.push(entry);
            } else {
                let allowed = "internal, http, oauth2, internal+http, http+internal, \
                               oauth2+internal or oauth2+http";
                reject("auth.backends", &format!("{text:?} is not {allowed}"));
            }
        }
        if chain.is_empty() {
            reject("auth.backends", "no backend is enabled");
        }
        let uses = |backend| chain.iter().any(|entry| entry.uses(backend));
        let http = uses(Backend::Http).then(|| self.http_backend(&chain, reject));
        let oauth2 = uses(Backend::OAuth2).then(|| self.oauth2_backend(reject));
        let password_hashing = match self.text("auth.password_hashing").as_str() {
            "argon2" => PasswordHashing::Argon2,
            "sha512" => PasswordHashing::Sha512,
            _ => PasswordHashing::Sha256,
        };
        AuthConfig { chain, password_hashing, http, oauth2 }
    }

    fn http_backend(
        &self,
        chain: &[ChainEntry],
        reject: &mut impl FnMut(&str, &str),
    ) -> HttpConfig {
        let is_authorizer = chain.iter().any(|entry| entry.authorization == Backend::Http);
        let mut url = |name: &str, is_required: bool| {
            let url = self.optional_text(name);
            if url.as_deref().is_some_and(|url| !is_valid_url(url)) {
                reject(name, "must be an http or https URL without credentials");
            } else if url.is_none() && is_required {
                reject(name, "required when auth.backends includes http");
            }
            url
        };
        HttpConfig {
            use_post: self.text("auth.http.method") == "post",
            user_path: url("auth.http.user_path", true).unwrap_or_default(),
            vhost_path: url("auth.http.vhost_path", is_authorizer),
            resource_path: url("auth.http.resource_path", is_authorizer),
            topic_path: url("auth.http.topic_path", false),
            timeout: self.duration("auth.http.timeout"),
            ca: self.optional_text("auth.http.ca").map(PathBuf::from),
            cache_ttl: self.duration("auth.http.cache_ttl"),
        }
    }

    fn oauth2_backend(&self, reject: &mut impl FnMut(&str, &str)) -> OAuth2Config {
        let [issuer, jwks_uri] = ["auth.oauth2.issuer", "auth.oauth2.jwks_uri"].map(|name| {
            let url = self.optional_text(name);
            if url.as_deref().is_some_and(|url| !is_secure_url(url)) {
                reject(name, "must be an https URL, or an http URL of a loopback address");
            }
            url
        });
        if issuer.is_none() && jwks_uri.is_none() {
            reject("auth.backends", "oauth2 requires auth.oauth2.issuer or auth.oauth2.jwks_uri");
        }
        let resource_server_id = self.text("auth.oauth2.resource_server_id");
        if resource_server_id.is_empty() {
            reject("auth.backends", "oauth2 requires auth.oauth2.resource_server_id");
        }
        let algorithms = self.list("auth.oauth2.algorithms");
        if algorithms.is_empty() {
            reject("auth.oauth2.algorithms", "no algorithm is enabled");
        }
        let scope_prefix = match self.text("auth.oauth2.scope_prefix").as_str() {
            "" => format!("{resource_server_id}."),
            "''" => String::new(),
            prefix => prefix.to_owned(),
        };
        let claims = self.text("auth.oauth2.additional_scopes_key");
        OAuth2Config {
            resource_server_id,
            issuer,
            jwks_uri,
            ca: self.optional_text("auth.oauth2.ca").map(PathBuf::from),
            scope_prefix,
            additional_scope_claims: claims.split_whitespace().map(str::to_owned).collect(),
            preferred_username_claims: self.list("auth.oauth2.preferred_username_claims"),
            verify_aud: self.flag("auth.oauth2.verify_aud"),
            algorithms,
        }
    }

    pub(super) fn single_sign_on(
        &self,
        backends: &AuthConfig,
        reject: &mut impl FnMut(&str, &str),
    ) -> Option<SingleSignOn> {
        if !self.flag("management.oauth.enabled") {
            return None;
        }
        let settings = backends.oauth2.as_ref().and_then(|oauth2| {
            Some(SingleSignOn {
                client_id: self.optional_text("management.oauth.client_id")?,
                provider_url: oauth2.issuer.clone()?,
                scopes: self.text("management.oauth.scopes"),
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
