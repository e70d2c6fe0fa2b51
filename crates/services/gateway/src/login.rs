//! Authentication for all protocols. Failed logins are logged, counted and throttled here.

pub mod throttle;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use auth::{Login, Principal, Secret};
use client_api::status::ClientProtocol;
use metadata::access::LoginRefusal;
use model::address::ClientAddress;
use queue_shard::totals::Counters;
pub use throttle::Throttle;
use throttle::{Outcome, Subject};

use crate::context::GatewayContext;

/// The listener that a login arrived on.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    Client { protocol: ClientProtocol, mechanism: &'static str },
    Http,
}

/// The credentials that a client presents.
pub struct Attempt<'a> {
    pub protocol: Protocol,
    pub source: ClientAddress,
    pub user: &'a str,
    pub secret: Secret<'a>,
    /// Present for an MQTT client.
    pub client_id: Option<&'a str>,
    /// Present for an MQTT client.
    pub vhost: Option<&'a str>,
}

/// Authenticates a client, after a delay if its source address is throttled.
///
/// # Errors
/// Returns the reason for the refusal. A password that the throttle leaves unchecked is reported as
/// wrong, because a distinct error would reveal that the user exists.
pub async fn authenticate(
    cx: &GatewayContext,
    attempt: Attempt<'_>,
) -> Result<Principal, LoginRefusal> {
    let Attempt { protocol, source, user, secret, client_id, vhost } = attempt;
    let from_loopback = source.is_local();
    // A dual-stack listener reports IPv4 clients as mapped IPv6 addresses.
    let source = source.ip.to_canonical();
    let login = Login {
        user,
        secret,
        address: source,
        from_loopback,
        client_id,
        vhost,
        loopback_users: &cx.config.loopback_users,
        is_established: !matches!(secret, Secret::Password(_)),
    };
    let result = if matches!(secret, Secret::Password(_)) {
        check_throttled(cx, login).await
    } else {
        let state = cx.router.state();
        Some(cx.authenticator.authenticate(&state, login).await)
    };
    let user = truncate_for_log(user);
    let failure = match &result {
        Some(Ok(_)) => None,
        Some(Err(refusal)) => Some(refusal.reason(user)),
        None => Some("too many failed logins from this address; password not checked".to_owned()),
    };
    let failures = u64::from(failure.is_some());
    let mut counters = Counters::default();
    let (protocol, mechanism) = match protocol {
        Protocol::Client { protocol, mechanism } => {
            (counters.auth_attempts, counters.auth_failures) = (1, failures);
            (protocol.label(), Some(mechanism))
        }
        Protocol::Http => {
            (counters.http_auth_attempts, counters.http_auth_failures) = (1, failures);
            ("http", None)
        }
    };
    cx.totals.add(&mut counters);
    if let Some(reason) = failure {
        tracing::warn!(peer = %source, protocol, mechanism, user, reason, "login refused");
    }
    result.unwrap_or(Err(LoginRefusal::WrongPassword))
}

/// Checks a password or token under the throttle. Returns `None` if it was left unchecked.
async fn check_throttled(
    cx: &GatewayContext,
    login: Login<'_>,
) -> Option<Result<Principal, LoginRefusal>> {
    let incarnation = cx.router.state().user(login.user).map(|user| user.incarnation);
    let subject = match incarnation {
        Some(incarnation) => Subject::Internal(incarnation),
        None if cx.authenticator.accepts_users_without_account() => {
            Subject::External(BuildHasherDefault::<DefaultHasher>::default().hash_one(login.user))
        }
        None => Subject::Source,
    };
    let ticket = cx.login_throttle.acquire(login.address, subject).await;
    let state = cx.router.state();
    let Some(ticket) = ticket else {
        // A token cannot be guessed, so a valid one is accepted regardless of the throttle.
        let token_only = Login { user: "", ..login };
        return cx.authenticator.authenticate(&state, token_only).await.ok().map(Ok);
    };
    let login = Login { is_established: ticket.is_established, ..login };
    let result = cx.authenticator.authenticate(&state, login).await;
    let is_claimed_user = |user: &Principal| match incarnation {
        Some(_) => user.account().map(|account| account.incarnation) == incarnation,
        None => login.user.is_empty() || login.user == &*user.name,
    };
    ticket.finish(match (&result, incarnation) {
        (Ok(user), _) if is_claimed_user(user) => Outcome::Success,
        // A login as a different user, by token or through another backend, must not lift the limit
        // on guessing this user's password.
        (Ok(_), _) => Outcome::Neutral,
        // An outage must not slow down the internal users at the same address.
        (Err(LoginRefusal::Unavailable), None) => Outcome::Neutral,
        (Err(_), _) => Outcome::Failure,
    });
    Some(result)
}

/// Truncates text from an unauthenticated client to 255 bytes.
pub(crate) fn truncate_for_log(text: &str) -> &str {
    text.split_at(text.floor_char_boundary(255)).0
}
