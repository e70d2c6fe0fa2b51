//! The OAuth 2 backend, which accepts signed JSON Web Tokens (RFC 7519).

mod keys;
pub(crate) mod scopes;
#[cfg(test)]
mod tests;
mod verifier;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, Header, Validation};
use metadata::access::LoginRefusal;
use serde_json::{Map, Value};
use tokio::time::Instant;

use self::keys::{Key, KeyStore};
use self::scopes::Scopes;
use crate::chain::MAX_NAME_BYTES;
use crate::config::OAuth2Config;

const MAX_TOKEN_BYTES: usize = 64 << 10;
/// How far the clock of the issuer may be ahead, for the `nbf` claim.
const CLOCK_SKEW_MS: u64 = 5000;

type Claims = Map<String, Value>;

/// The contents of a verified token.
#[derive(Debug)]
pub(crate) struct Token {
    pub(crate) user: String,
    /// The `sub` claim. Unlike a preferred user name, it is unique.
    pub(crate) subject: Option<String>,
    pub(crate) expires_at_ms: u64,
    /// When the token was verified, on the system clock and on the monotonic clock.
    verified_at: (u64, Instant),
    pub(crate) scopes: Arc<Scopes>,
}

impl Token {
    /// The time until the token expires. The system clock, which reads `now_ms`, can be stepped in
    /// either direction, and the earlier expiry applies.
    pub(crate) fn remaining(&self, now_ms: u64) -> Duration {
        let left_at = |ms| Duration::from_millis(self.expires_at_ms.saturating_sub(ms));
        let (verified_ms, verified) = self.verified_at;
        left_at(now_ms).min(left_at(verified_ms).saturating_sub(verified.elapsed()))
    }
}

#[derive(Debug)]
pub(crate) struct OAuth2Backend {
    config: OAuth2Config,
    keys: Arc<KeyStore>,
}

impl OAuth2Backend {
    pub(crate) fn new(config: OAuth2Config) -> Result<Self, String> {
        let keys = KeyStore::new(&config).map_err(|error| format!("auth.oauth2.ca: {error}"))?;
        Ok(Self { config, keys: Arc::new(keys) })
    }

    pub(crate) async fn verify(&self, token: &[u8]) -> Result<Token, LoginRefusal> {
        // A token has three parts. Any other input is a password for another backend.
        let token = std::str::from_utf8(token).ok().filter(|text| text.split('.').count() == 3);
        let token = token.ok_or(LoginRefusal::UnknownUser)?;
        let header = parse_header(&self.config, token).map_err(LoginRefusal::UnrecognizedToken)?;
        let keys = self.keys.find(header.kid.as_deref()).await.ok_or(LoginRefusal::Unavailable)?;
        let claims =
            verify_signature(token, header.alg, &keys).map_err(LoginRefusal::UnrecognizedToken)?;
        validate(&self.config, token, &claims, runtime::clock::system_time_ms())
            .map_err(LoginRefusal::InvalidToken)
    }
}

fn parse_header(config: &OAuth2Config, token: &str) -> Result<Header, &'static str> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err("it is larger than 64 KiB");
    }
    let header = jsonwebtoken::decode_header(token)
        .map_err(|_| "its header is malformed or names an unsupported algorithm")?;
    if !config.algorithms.iter().any(|name| is_algorithm(name, header.alg)) {
        return Err("its algorithm is not in auth.oauth2.algorithms");
    }
    Ok(header)
}

fn is_algorithm(name: &str, algorithm: Algorithm) -> bool {
    name.parse::<Algorithm>().is_ok_and(|named| named == algorithm)
}

/// Returns the claims if any of `keys` verifies the signature.
fn verify_signature(
    token: &str,
    algorithm: Algorithm,
    keys: &[Key],
) -> Result<Claims, &'static str> {
    verifier::install();
    // The library would read the system clock, and ignore claims that have the wrong type.
    let mut signature_only = Validation::new(algorithm);
    signature_only.required_spec_claims.clear();
    signature_only.validate_exp = false;
    signature_only.validate_aud = false;
    keys.iter()
        .filter(|key| key.algorithm.as_deref().is_none_or(|name| is_algorithm(name, algorithm)))
        .find_map(|key| jsonwebtoken::decode::<Claims>(token, &key.public, &signature_only).ok())
        .map(|decoded| decoded.claims)
        .ok_or("it is malformed or not signed with a current key of the issuer")
}

/// Decodes the header including the parameters that the library discards.
fn header_parameters(token: &str) -> Option<Map<String, Value>> {
    let (encoded, _) = token.split_once('.')?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}

/// Checks a token whose signature has been verified.
fn validate(
    config: &OAuth2Config,
    token: &str,
    claims: &Claims,
    now_ms: u64,
) -> Result<Token, &'static str> {
    // No extension is supported, so none may be critical (RFC 7515, section 4.1.11).
    if header_parameters(token).is_none_or(|header| header.contains_key("crit")) {
        return Err("its header requires an unsupported extension (crit)");
    }
    let expires_at_ms = claims.get("exp").and_then(to_millis).ok_or("it has no valid exp claim")?;
    if expires_at_ms <= now_ms {
        return Err("it has expired");
    }
    if let Some(not_before) = claims.get("nbf")
        && to_millis(not_before).is_none_or(|start| start > now_ms + CLOCK_SKEW_MS)
    {
        return Err("it is not valid yet");
    }
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    if let Some(issuer) = &config.issuer
        && text("iss").map(|iss| iss.trim_end_matches('/')) != Some(issuer.trim_end_matches('/'))
    {
        tracing::warn!(iss = text("iss"), issuer, "a signed token names another issuer");
        return Err("its iss claim differs from auth.oauth2.issuer");
    }
    if config.verify_aud && !strings(claims.get("aud")).contains(&&*config.resource_server_id) {
        return Err("its aud claim does not include auth.oauth2.resource_server_id");
    }
    let preferred = config.preferred_username_claims.iter().map(String::as_str);
    let user = preferred
        .chain(["sub", "client_id"])
        .find_map(|claim| text(claim).filter(|name| (1..=MAX_NAME_BYTES).contains(&name.len())))
        .ok_or("it names no user")?;
    Ok(Token {
        user: user.to_owned(),
        subject: text("sub").map(str::to_owned),
        expires_at_ms,
        verified_at: (now_ms, Instant::now()),
        scopes: Arc::new(extract_scopes(config, claims)),
    })
}

/// Keycloak's authorization services issue the second.
const SCOPE_CLAIMS: [&str; 2] = ["scope", "authorization.permissions.scopes"];

fn extract_scopes(config: &OAuth2Config, claims: &Claims) -> Scopes {
    let names = config.additional_scope_claims.iter().map(String::as_str);
    let mut scopes = Vec::new();
    for value in names.chain(SCOPE_CLAIMS).flat_map(|name| find_claims(claims, name)) {
        // An object lists the scopes of each resource server, without their prefix.
        let id = &config.resource_server_id;
        let own = words(value.get(id)).map(|scope| format!("{id}.{scope}"));
        scopes.extend(words(Some(value)).map(str::to_owned).chain(own));
    }
    let scopes = scopes.iter().filter_map(|scope| scope.strip_prefix(config.scope_prefix.as_str()));
    let variables =
        claims.iter().filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
    Scopes::parse(scopes, variables.collect())
}

/// Finds a claim by its name, or else by a path such as `realm_access.roles`, which can lead through
/// lists of objects.
fn find_claims<'a>(claims: &'a Claims, name: &str) -> Vec<&'a Value> {
    if let Some(value) = claims.get(name) {
        return vec![value];
    }
    let Some((first, rest)) = name.split_once('.') else { return Vec::new() };
    let items = claims.get(first).into_iter().flat_map(|value| match value {
        Value::Array(items) => items.as_slice(),
        _ => std::slice::from_ref(value),
    });
    items.filter_map(Value::as_object).flat_map(|object| find_claims(object, rest)).collect()
}

fn words(claim: Option<&Value>) -> impl Iterator<Item = &str> {
    strings(claim).into_iter().flat_map(str::split_whitespace)
}

/// The values of a claim that is a string or a list of strings.
fn strings(claim: Option<&Value>) -> Vec<&str> {
    match claim {
        Some(Value::String(text)) => vec![text.as_str()],
        Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Converts a number of seconds, which may have a fraction.
fn to_millis(seconds: &Value) -> Option<u64> {
    let duration = Duration::try_from_secs_f64(seconds.as_f64()?).ok()?;
    u64::try_from(duration.as_millis()).ok()
}
