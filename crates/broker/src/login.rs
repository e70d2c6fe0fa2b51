//! Authentication for AMQP and HTTP. Failed logins are logged, counted and throttled here.

mod throttle;

use std::net::IpAddr;
use std::sync::Arc;

use metadata::access::LoginRefusal;
use metadata::objects::user::User;

use crate::node::Node;
use crate::totals::Counters;

pub(crate) use throttle::Throttle;

/// The listener that a login arrived on.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Protocol {
    Amqp { mechanism: &'static str },
    Http,
}

/// The credentials that a client presents.
pub(crate) struct Attempt<'a> {
    pub(crate) protocol: Protocol,
    pub(crate) source: IpAddr,
    pub(crate) user: &'a str,
    /// `None`: a verified certificate or the configuration names the user.
    pub(crate) password: Option<&'a [u8]>,
}

/// Checks a login, after a delay if its source is throttled.
///
/// # Errors
/// Why the login is refused. A password that the throttle leaves unchecked is reported as wrong:
/// a distinct answer would reveal that the user exists.
pub(crate) async fn authenticate(
    node: &Node,
    attempt: Attempt<'_>,
) -> Result<Arc<User>, LoginRefusal> {
    let Attempt { protocol, source, user, password } = attempt;
    // A dual-stack listener reports IPv4 clients as mapped IPv6 addresses.
    let source = source.to_canonical();
    let (loopback, loopback_users) = (source.is_loopback(), &node.limits.loopback_users);
    let checked = match password {
        Some(password) => {
            let incarnation = node.router.state().user(user).map(|user| user.incarnation);
            let check =
                || node.router.state().authenticate(user, password, loopback, loopback_users);
            node.login_throttle.attempt(source, incarnation, check).await
        }
        None => Some(node.router.state().identify(user, loopback, loopback_users)),
    };
    let user = for_log(user);
    let failure = match &checked {
        Some(Ok(_)) => None,
        Some(Err(refusal)) => Some(refusal.reason(user)),
        None => Some("too many failed logins from this address; password not checked".to_owned()),
    };
    let failures = u64::from(failure.is_some());
    let mut counted = Counters::default();
    let (protocol, mechanism) = match protocol {
        Protocol::Amqp { mechanism } => {
            (counted.auth_attempts, counted.auth_failures) = (1, failures);
            ("amqp", Some(mechanism))
        }
        Protocol::Http => {
            (counted.http_auth_attempts, counted.http_auth_failures) = (1, failures);
            ("http", None)
        }
    };
    node.totals.add(&mut counted);
    if let Some(reason) = failure {
        tracing::warn!(peer = %source, protocol, mechanism, user, reason, "login refused");
    }
    checked.unwrap_or(Err(LoginRefusal::WrongPassword))
}

/// Truncates text from an unauthenticated client to 255 bytes.
pub(crate) fn for_log(text: &str) -> &str {
    text.split_at(text.floor_char_boundary(255)).0
}
