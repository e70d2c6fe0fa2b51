//! Login sessions: signed cookies that every node of a cluster can verify. Only logouts are stored.
//!
//! A token is `USER.ISSUED_AT.SIGNATURE`: the user name in Base64, Unix milliseconds, and an
//! HMAC-SHA256 in Base64. The signature also covers the user's incarnation and password hash, so a
//! token becomes invalid when either changes, even if the change is reverted.
//!
//! Only its backend can tell whether the login of an external user is still valid. Such a token is
//! therefore the credentials and the time, encrypted with AES-256-GCM.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use metadata::boot::INTERNAL_CLUSTER_ID;
use metadata::command::Command;
use metadata::objects::parameter::{GlobalParameter, INTERNAL_PREFIX};
use metadata::objects::user::User;
use metadata::state::State;
use ring::{aead, digest, hkdf, hmac};
use serde_json::json;

use crate::http::credentials::Credentials;

/// Separates the session key from other uses of the cluster secret.
const KEY_SALT: &[u8] = b"leveret management session v1";
const SEALING_INFO: &[&[u8]] = &[b"sealing"];
/// The kind of the internal parameters that record logouts.
const LOGOUT: &str = "logout.";
/// The logouts that are kept for one user. Once there are this many, older sessions count as ended.
const MAX_LOGOUTS: usize = 100;
/// The longest `management.session_lifetime`. Raising that key must not revive a session.
pub const MAX_LIFETIME_MS: u64 = 30 * 24 * 3_600_000;

/// The keys that protect session tokens.
#[derive(Debug)]
pub struct SessionKey {
    signing: hmac::Key,
    sealing: aead::LessSafeKey,
    /// Verifies sessions, but issues none.
    accepted: Option<Box<Self>>,
}

/// A valid login session.
#[derive(Debug)]
pub(crate) enum Session {
    Internal(Arc<User>),
    /// The credentials must be verified again.
    External(Credentials),
}

impl Session {
    /// The start of the names of the parameters that record the logouts of the session's user.
    fn logout_prefix(&self) -> String {
        let user = match self {
            Self::Internal(user) => &*user.name,
            Self::External(credentials) => &credentials.user,
        };
        let hash = digest::digest(&digest::SHA256, user.as_bytes());
        format!("{LOGOUT}{}.", URL_SAFE_NO_PAD.encode(&hash.as_ref()[..12]))
    }

    fn is_logged_out(&self, state: &State, issued_at_ms: u64) -> bool {
        let prefix = self.logout_prefix();
        let ended: Vec<u64> =
            state.internal_parameters(&prefix).filter_map(|it| it.value.as_u64()).collect();
        ended.contains(&issued_at_ms) || (ended.len() >= MAX_LOGOUTS && issued_at_ms < ended[0])
    }

    /// The commands that record a logout, and then delete the records that are no longer needed.
    pub(crate) fn log_out(&self, state: &State, issued_at_ms: u64, now_ms: u64) -> Vec<Command> {
        let prefix = self.logout_prefix();
        let name = format!("{INTERNAL_PREFIX}{prefix}{issued_at_ms:016}").into();
        let record = GlobalParameter { name, value: issued_at_ms.into() };
        let surplus = (state.internal_parameters(&prefix).count() + 1).saturating_sub(MAX_LOGOUTS);
        let expired = state.internal_parameters(LOGOUT).filter(|it| {
            it.value.as_u64().is_none_or(|at| now_ms.saturating_sub(at) > MAX_LIFETIME_MS)
        });
        let old = state.internal_parameters(&prefix).take(surplus).chain(expired.take(2));
        let deletions = old.map(|it| Command::DeleteGlobalParameter { name: it.name.clone() });
        std::iter::once(Command::PutGlobalParameter(record)).chain(deletions).collect()
    }
}

impl SessionKey {
    /// Derives the keys from `cluster.secret`. If that is empty, the keys are random, and sessions
    /// end with the process.
    pub fn new(cluster_secret: &str) -> Self {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, KEY_SALT);
        let material = if cluster_secret.is_empty() {
            salt.extract(&rand::random::<[u8; 32]>())
        } else {
            salt.extract(cluster_secret.as_bytes())
        };
        let signing = material.expand(&[], hmac::HMAC_SHA256).expect("HKDF can produce one block");
        let sealing =
            material.expand(SEALING_INFO, &aead::AES_256_GCM).expect("HKDF can produce one block");
        let sealing = aead::LessSafeKey::new(aead::UnboundKey::from(sealing));
        Self { signing: hmac::Key::from(signing), sealing, accepted: None }
    }

    /// Also accepts the sessions of `cluster.accepted_secret`, unless that is empty.
    #[must_use]
    pub fn with_accepted(self, secret: &str) -> Self {
        Self { accepted: (!secret.is_empty()).then(|| Box::new(Self::new(secret))), ..self }
    }

    /// Creates the token of an external user's session that starts at `now_ms`.
    pub(crate) fn seal(&self, user: &str, password: &str, now_ms: u64) -> String {
        let nonce: [u8; aead::NONCE_LEN] = rand::random();
        let mut text = json!([user, password, now_ms]).to_string().into_bytes();
        let unique = aead::Nonce::assume_unique_for_key(nonce);
        let sealed = self.sealing.seal_in_place_append_tag(unique, aead::Aad::empty(), &mut text);
        sealed.expect("the login form is small");
        URL_SAFE_NO_PAD.encode([nonce.as_slice(), text.as_slice()].concat())
    }

    /// Returns the session of a sealed token, and when it was issued.
    fn open(&self, token: &str) -> Option<(Session, u64)> {
        let mut bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(aead::NONCE_LEN)?;
        let nonce = aead::Nonce::try_assume_unique_for_key(nonce).ok()?;
        let text = self.sealing.open_in_place(nonce, aead::Aad::empty(), sealed).ok()?;
        let (user, password, issued_at_ms): (String, String, u64) =
            serde_json::from_slice(text).ok()?;
        Some((
            Session::External(Credentials { user, password: password.into_bytes() }),
            issued_at_ms,
        ))
    }

    /// Returns the session of a signed token, and when it was issued.
    fn verify_signed(&self, state: &State, token: &str) -> Option<(Session, u64)> {
        let (name, rest) = token.split_once('.')?;
        let (issued_at_ms, signature) = rest.split_once('.')?;
        let issued_at_ms: u64 = issued_at_ms.parse().ok()?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let name = String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?;
        let user = state.user(&name)?;
        hmac::verify(&self.signing, signed_text(user, issued_at_ms).as_bytes(), &signature).ok()?;
        Some((Session::Internal(Arc::clone(user)), issued_at_ms))
    }

    /// Creates the token of an internal user's session that starts at `now_ms`.
    pub(crate) fn issue(&self, user: &User, now_ms: u64) -> String {
        let signature = hmac::sign(&self.signing, signed_text(user, now_ms).as_bytes());
        let name = URL_SAFE_NO_PAD.encode(user.name.as_bytes());
        format!("{name}.{now_ms}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    /// Returns the session of the request's cookie and when it was issued, unless the cookie is
    /// invalid, logged out or older than `lifetime`. Does not check the user's tags or address.
    pub(crate) fn verify(
        &self,
        state: &State,
        headers: &HeaderMap,
        lifetime: Duration,
        now_ms: u64,
    ) -> Option<(Session, u64)> {
        let cookies = headers.get(header::COOKIE)?;
        // The cookies of other applications on the same host need not be ASCII.
        let cookies = String::from_utf8_lossy(cookies.as_bytes());
        let prefix = cookie_name(state) + "=";
        // Cookies with different paths can have the same name.
        let mut tokens =
            cookies.split(';').filter_map(|cookie| cookie.trim().strip_prefix(prefix.as_str()));
        tokens.find_map(|token| {
            let mut keys = std::iter::once(self).chain(self.accepted.as_deref());
            let (session, issued_at_ms) =
                keys.find_map(|key| key.verify_signed(state, token).or_else(|| key.open(token)))?;
            // The clock of the issuing node may be ahead.
            let age = Duration::from_millis(now_ms.saturating_sub(issued_at_ms));
            let is_live = age < lifetime && !session.is_logged_out(state, issued_at_ms);
            is_live.then_some((session, issued_at_ms))
        })
    }
}

fn signed_text(user: &User, issued_at_ms: u64) -> String {
    let algorithm = user.hashing_algorithm.as_str();
    let password = json!([algorithm, user.password_hash, user.password_changes]);
    json!([user.name, user.incarnation, password, issued_at_ms]).to_string()
}

/// Cookies ignore ports, so each cluster has its own name. It is public, and therefore must not be
/// derived from the cluster secret.
pub(crate) fn cookie_name(state: &State) -> String {
    let id = state.global_parameter(INTERNAL_CLUSTER_ID).and_then(|id| id.value.as_str());
    let hash = digest::digest(&digest::SHA256, id.unwrap_or_default().as_bytes());
    format!("leveret_session_{}", URL_SAFE_NO_PAD.encode(&hash.as_ref()[..6]))
}
