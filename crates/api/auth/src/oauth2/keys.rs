//! The signing keys of the issuer, fetched as a JSON Web Key Set (RFC 7517) when logins need them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::Jwk;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::client::{HttpClient, is_secure_url};
use crate::config::OAuth2Config;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Bounds the work for a token without a key ID, which is checked against every key.
const MAX_KEYS: usize = 64;
/// Minimum time between fetches. Anyone can cause one by presenting an unknown key ID.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// Older keys are fetched again in the background.
const REFRESH_AGE: Duration = Duration::from_mins(1);
/// Older keys are not used. This bounds how long a withdrawn key works.
const MAX_AGE: Duration = Duration::from_mins(15);

/// A public key for verifying signatures.
#[derive(Clone)]
pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the issuer names one.
    pub(super) algorithm: Option<String>,
    pub(super) public: DecodingKey,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Key {
    /// Returns `None` for symmetric keys, encryption keys and unsupported keys.
    pub(super) fn parse(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk.get(name).and_then(Value::as_str);
        let is_asymmetric = matches!(text("kty")?, "RSA" | "EC" | "OKP") && text("k").is_none();
        if !is_asymmetric || text("use").is_some_and(|usage| usage != "sig") {
            return None;
        }
        let parsed: Jwk = serde_json::from_value(jwk.clone()).ok()?;
        Some(Self {
            id: text("kid").map(str::to_owned),
            algorithm: text("alg").map(str::to_owned),
            public: DecodingKey::from_jwk(&parsed).ok()?,
        })
    }
}

#[derive(Debug)]
pub(super) struct KeyStore {
    client: HttpClient,
    issuer: String,
    jwks_uri: Option<String>,
    /// The keys, and when they were fetched.
    keys: Mutex<Option<(Vec<Key>, Instant)>>,
    /// When the last fetch ended. Locked during a fetch, so that only one runs at a time.
    last_fetch: tokio::sync::Mutex<Option<Instant>>,
}

impl KeyStore {
    pub(super) fn new(config: &OAuth2Config) -> Result<Self, String> {
        Ok(Self {
            client: HttpClient::new(config.ca.as_deref(), REQUEST_TIMEOUT, MAX_RESPONSE_BYTES)?,
            issuer: config.issuer.clone().unwrap_or_default(),
            jwks_uri: config.jwks_uri.clone(),
            keys: Mutex::default(),
            last_fetch: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the keys with the given ID, or all keys if `id` is `None`. Waits for the issuer only
    /// if no such key is known. Returns `None` if no current key set is available.
    pub(super) async fn find(self: &Arc<Self>, id: Option<&str>) -> Option<Vec<Key>> {
        if let Some((keys, age)) = self.cached(id).filter(|(keys, _)| !keys.is_empty()) {
            if age >= REFRESH_AGE && self.last_fetch.try_lock().is_ok() {
                drop(runtime::task::spawn(Arc::clone(self).refresh()));
            }
            return Some(keys);
        }
        // In a task, so that a client cannot evade the rate limit by disconnecting.
        runtime::task::spawn(Arc::clone(self).refresh()).await.ok()?;
        self.cached(id).map(|(keys, _)| keys)
    }

    fn cached(&self, id: Option<&str>) -> Option<(Vec<Key>, Duration)> {
        let guard = self.keys.lock();
        let (keys, fetched_at) = guard.as_ref()?;
        let matching = keys.iter().filter(|key| id.is_none() || key.id.as_deref() == id);
        let (matching, age) = (matching.cloned().collect(), fetched_at.elapsed());
        (age < MAX_AGE).then_some((matching, age))
    }

    async fn refresh(self: Arc<Self>) {
        let mut last_fetch = self.last_fetch.lock().await;
        if last_fetch.is_some_and(|ended_at| ended_at.elapsed() < MIN_FETCH_INTERVAL) {
            return;
        }
        match self.fetch_keys().await {
            Ok(keys) => *self.keys.lock() = Some((keys, Instant::now())),
            Err(reason) => tracing::warn!(reason, "failed to fetch the OAuth 2 signing keys"),
        }
        *last_fetch = Some(Instant::now());
    }

    async fn fetch_keys(&self) -> Result<Vec<Key>, String> {
        let url = match &self.jwks_uri {
            Some(url) => url.clone(),
            None => self.discover().await?,
        };
        let set = self.fetch_json(&url).await?;
        let keys = set["keys"].as_array().ok_or_else(|| format!("{url}: not a key set"))?;
        Ok(keys.iter().filter_map(Key::parse).take(MAX_KEYS).collect())
    }

    async fn discover(&self) -> Result<String, String> {
        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let document = self.fetch_json(&url).await?;
        let jwks_uri = document["jwks_uri"].as_str().filter(|uri| is_secure_url(uri));
        jwks_uri.map(str::to_owned).ok_or_else(|| format!("{url}: jwks_uri is not an https URL"))
    }

    async fn fetch_json(&self, url: &str) -> Result<Value, String> {
        let body =
            self.client.fetch("", url, None).await.map_err(|error| format!("{url}: {error}"))?;
        serde_json::from_slice(&body).map_err(|error| format!("{url}: {error}"))
    }
}
