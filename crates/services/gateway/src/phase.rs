//! The phases of a connection, and what it owns in each.
//!
//! ```text
//!  Accepted ─► Ready ─► LoggedIn ─► Open ─► Closed
//!     └─► Unavailable
//! ```
//!
//! A connection can close in any phase. The gateway of a management request starts as `Open`.

use std::sync::{Arc, LazyLock};

use auth::Principal;
use client_api::request::Error;
use metadata::access::Access;
use metadata::objects::Name;
use metadata::routes::VhostRoutes;
use metadata::state::State;
use model::id::QueueId;
use model::refusal::code;
use model::time::Millis;
use runtime::account::VhostAccount;
use runtime::task::AbortOnDrop;

use crate::connection_limits::Permit;

/// The tasks that end a login when its token expires, or when the HTTP backend revokes it.
type LoginTimers = [Option<AbortOnDrop>; 2];

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a connection spends its life in the largest")]
pub(crate) enum Phase {
    /// It is not yet known whether the node can check a login.
    Accepted,
    /// The node cannot, so the login fails with this error.
    Unavailable(Error),
    /// The node can check the login.
    Ready,
    LoggedIn(Principal, LoginTimers),
    Open(VhostSession),
    /// The connection has shut down cleanly and released its resources.
    Closed,
}

impl Phase {
    #[inline]
    pub(crate) fn as_open(&self) -> Option<&VhostSession> {
        if let Self::Open(session) = self { Some(session) } else { None }
    }

    /// Like [`Self::as_open`], for a request that fails without a virtual host.
    #[inline]
    pub(crate) fn session(&self) -> Result<&VhostSession, Error> {
        self.as_open().ok_or_else(|| Error::new(code::CHANNEL_ERROR, "expected 'connection.open'"))
    }

    pub(crate) fn user(&self) -> Result<&Principal, Error> {
        match self {
            Self::LoggedIn(user, _) | Self::Open(VhostSession { principal: user, .. }) => Ok(user),
            _ => Err(Error::new(code::CHANNEL_ERROR, "expected 'connection.start-ok'")),
        }
    }

    /// Records a login, or its renewal with a new token, which stops the earlier timers.
    pub(crate) fn set_user(&mut self, user: Principal, timers: LoginTimers) {
        match self {
            Self::Open(session) => (session.principal, session.timers) = (user, timers),
            _ => *self = Self::LoggedIn(user, timers),
        }
    }

    /// Opens the virtual host of `access`, which was derived from `state`. The timers keep running.
    pub(crate) fn open(
        &mut self,
        principal: Principal,
        access: Access,
        state: Arc<State>,
        account: Arc<VhostAccount>,
        permits: Vec<Permit>,
    ) {
        let vhost = Arc::clone(&access.vhost);
        let timers = match self {
            Self::LoggedIn(_, timers) => std::mem::take(timers),
            _ => LoginTimers::default(),
        };
        *self = Self::Open(VhostSession {
            routes: state.routes().vhost(&vhost).map_or_default(Arc::clone),
            is_traced: state.vhost(&vhost).is_some_and(|vhost| vhost.tracing),
            vhost,
            principal,
            access,
            state,
            account,
            permits,
            last_timeout: None,
            timers,
        });
    }
}

/// The virtual host that a connection has opened, with the user's permissions in it.
#[derive(Debug)]
pub(crate) struct VhostSession {
    pub(crate) vhost: Name,
    pub(crate) account: Arc<VhostAccount>,
    pub(crate) principal: Principal,
    pub(crate) access: Access,
    /// The metadata snapshot that `access`, `routes`, `is_traced` and `last_timeout` are derived from.
    pub(crate) state: Arc<State>,
    pub(crate) routes: Arc<VhostRoutes>,
    /// Whether firehose tracing is enabled for the virtual host.
    pub(crate) is_traced: bool,
    /// Counts the connection against the connection limits.
    pub(crate) permits: Vec<Permit>,
    /// The consumer timeout looked up last, so that polling does not match policies every time.
    last_timeout: Option<(QueueId, Option<Millis>)>,
    timers: LoginTimers,
}

impl VhostSession {
    /// Runs a check that needs the user's permissions.
    pub(crate) async fn authorize<T>(
        &self,
        check: impl Fn(Option<&Access>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.principal.authorize(&self.access, |access| check(Some(access))).await
    }

    /// Holds an empty snapshot until the next refresh. An old one keeps alive whatever has changed since,
    /// which for each of many idle clients would be more than its other memory.
    pub(crate) fn release_snapshot(&mut self) {
        static EMPTY: LazyLock<(Arc<State>, Arc<VhostRoutes>)> =
            LazyLock::new(|| (Arc::new(State::new()), Arc::default()));
        (self.state, self.routes) = EMPTY.clone();
    }

    /// Switches to a newer metadata snapshot.
    pub(crate) fn refresh(&mut self, state: Arc<State>) {
        if let Some(routes) = state.routes().vhost(&self.vhost) {
            self.routes = Arc::clone(routes);
        }
        self.is_traced = state.vhost(&self.vhost).is_some_and(|vhost| vhost.tracing);
        self.access.refresh(&state);
        (self.state, self.last_timeout) = (state, None);
    }

    /// The acknowledgement timeout of a queue, from its arguments, its policies or `default`.
    pub(crate) fn consumer_timeout(
        &mut self,
        id: QueueId,
        default: Option<Millis>,
    ) -> Option<Millis> {
        if self.last_timeout.is_none_or(|(cached, _)| cached != id) {
            let queue = self.state.queue_by_id(id)?;
            let default = default.filter(|_| queue.takes_default_timeout());
            self.last_timeout =
                Some((id, self.state.effective_queue(queue).consumer_timeout.or(default)));
        }
        self.last_timeout?.1
    }
}
