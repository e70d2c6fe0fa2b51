//! A connection's cached route, and the pauses that its routing work causes.

use std::time::Duration;

use metadata::objects::Name;
use metadata::routes::RouteResult;
use metadata::routes::exchange::ExchangeRoutes;
use metadata::routes::targets::{RouteSet, Target};
use model::message::Message;
use queue_shard::router::MessageContent;
use tokio::time::Instant;

use crate::phase::VhostSession;

/// Routing work after which a connection yields its worker thread; about a millisecond.
const MAX_STEPS_PER_BATCH: usize = 100_000;
/// Up to this, routing costs no more than the rest of a publish, and never causes a pause.
const FREE_STEPS: usize = 200;

#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// Reused, so that routing does not allocate.
    found: RouteSet,
    /// The [`Message::route`] of the last cacheable result; empty if there is none.
    cached_route: Vec<u8>,
    cached_targets: Vec<Target>,
    cached_exchanges: Option<Vec<Name>>,
    /// Routing work since the end of the last batch.
    steps: usize,
    /// The end of the pause that the account of the virtual host has demanded.
    paused_until: Option<Instant>,
}

impl Routing {
    /// Call before each message, with whether its virtual host has a [tap](queue_shard::taps).
    #[inline]
    pub(crate) fn set_watched(&mut self, is_watched: bool) {
        if is_watched != self.found.exchanges.is_some() {
            self.clear_cache();
        }
        self.found.exchanges = is_watched.then(Vec::new);
    }

    /// The exchanges that have routed the current message; `None` unless it is watched.
    #[inline]
    pub(crate) fn watched_exchanges(&self) -> Option<&[Name]> {
        self.found.exchanges.as_deref()
    }

    /// Call if the current message takes the cached route.
    #[inline]
    pub(crate) fn use_cached_exchanges(&mut self) {
        if let Some(exchanges) = &mut self.found.exchanges {
            exchanges.extend(self.cached_exchanges.iter().flatten().cloned());
        }
    }

    /// Finds the queues for `keys`, and charges the work to the batch and to the virtual host.
    pub(crate) fn route(
        &mut self,
        session: &VhostSession,
        exchange: &ExchangeRoutes,
        keys: &[&str],
        content: &MessageContent<'_>,
    ) -> (RouteResult, &[Target]) {
        self.found.clear();
        let started = Instant::now();
        let routed = session.routes.route_keys(exchange, keys, content, &mut self.found);
        self.steps += routed.steps;
        if routed.steps > FREE_STEPS {
            self.set_pause(session.account.charge_routing(started.elapsed()));
        }
        (routed, self.found.targets())
    }

    /// Later messages with the same route skip the permission checks too, until [`Self::clear_cache`].
    pub(crate) fn cache(&mut self, message: &Message, targets: &[Target]) {
        message.route().clone_into(&mut self.cached_route);
        targets.clone_into(&mut self.cached_targets);
        self.cached_exchanges.clone_from(&self.found.exchanges);
    }

    /// Call when the metadata snapshot, the permissions or the metered exchange change.
    pub(crate) fn clear_cache(&mut self) {
        self.cached_route.clear();
    }

    #[inline]
    pub(crate) fn is_cached(&self, message: &Message) -> bool {
        !self.cached_route.is_empty() && self.cached_route == message.route()
    }

    /// Lends the cached targets without copying them. A second call with the result returns them.
    #[inline]
    pub(crate) fn swap_cached(&mut self, targets: Vec<Target>) -> Vec<Target> {
        std::mem::replace(&mut self.cached_targets, targets)
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.steps < MAX_STEPS_PER_BATCH && !self.is_paused()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    pub(crate) fn set_pause(&mut self, pause: Option<Duration>) {
        self.paused_until = pause.map(|pause| Instant::now() + pause);
    }

    pub(crate) async fn wait_out_pause(&mut self) {
        if let Some(until) = self.paused_until {
            tokio::time::sleep_until(until).await;
            self.paused_until = None;
        }
    }

    /// Restores the capacity in the middle of a transaction, which cannot end its batch.
    pub(crate) async fn wait_for_capacity(&mut self) {
        if self.steps >= MAX_STEPS_PER_BATCH {
            self.steps = 0;
            tokio::task::yield_now().await;
        }
        self.wait_out_pause().await;
    }

    pub(crate) fn end_of_batch(&mut self) {
        self.steps = 0;
        self.paused_until.take_if(|at| *at <= Instant::now());
    }
}
