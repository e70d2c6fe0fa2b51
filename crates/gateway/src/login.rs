//! Authentication for AMQP and HTTP. Failed logins are logged, counted and throttled here.

pub mod throttle;

use std::sync::Arc;

use metadata::access::LoginRefusal;
use metadata::objects::user::User;
use model::address::ClientAddress;
use queue_shard::totals::Counters;

use crate::context::GatewayContext;

pub use throttle::Throttle;

/// The listener that a login arrived on.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    Amqp { mechanism: &'static str },
    Http,
}

/// The credentials that a client presents.
pub struct Attempt<'a> {
    pub protocol: Protocol,
    pub source: ClientAddress,
    pub user: &'a str,
    /// `None` if a verified certificate or the configuration identifies the user.
    pub password: Option<&'a [u8]>,
}

/// Authenticates a client, after a delay if its source address is throttled.
///
/// # Errors
/// Returns the reason for the refusal. A password that the throttle leaves unchecked is reported as
/// wrong, because a distinct error would reveal that the user exists.
pub async fn authenticate(
    cx: &GatewayContext,
    attempt: Attempt<'_>,
) -> Result<Arc<User>, LoginRefusal> {
    let Attempt { protocol, source, user, password } = attempt;
    let (loopback, loopback_users) = (source.is_local(), &cx.config.loopback_users);
    // A dual-stack listener reports IPv4 clients as mapped IPv6 addresses.
    let source = source.ip.to_canonical();
    let result = match password {
        Some(password) => {
            let incarnation = cx.router.state().user(user).map(|user| user.incarnation);
            let check = || cx.router.state().authenticate(user, password, loopback, loopback_users);
            cx.login_throttle.attempt(source, incarnation, check).await
        }
        None => Some(cx.router.state().identify(user, loopback, loopback_users)),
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
        Protocol::Amqp { mechanism } => {
            (counters.auth_attempts, counters.auth_failures) = (1, failures);
            ("amqp", Some(mechanism))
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

/// Truncates text from an unauthenticated client to 255 bytes.
pub(crate) fn truncate_for_log(text: &str) -> &str {
    text.split_at(text.floor_char_boundary(255)).0
}
