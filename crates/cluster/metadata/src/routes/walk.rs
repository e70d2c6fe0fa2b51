//! Traversal of a vhost's exchange graph for one message.

use std::collections::BTreeSet;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::routes::content::Content;
use crate::routes::exchange::ExchangeRoutes;
use crate::routes::hop::{Hop, HopSet};
use crate::routes::targets::{RouteSet, Target};
use crate::routes::{RouteResult, VhostRoutes};

/// The cost of entering an exchange, relative to visiting a binding.
const EXCHANGE_STEPS: usize = 8;

/// Where one exchange forwarded a message. Destinations may repeat.
pub(super) struct Visit<'a> {
    pub(super) exchange: &'a ExchangeRoutes,
    pub(super) queues: &'a [Target],
    pub(super) exchanges: &'a [&'a str],
    pub(super) alternate: Option<&'a str>,
}

/// Visits each reachable exchange once, so cycles terminate. Any exchange without a matching
/// binding forwards the message to its alternate exchange.
pub(super) fn walk(
    vhost: &VhostRoutes,
    first: &ExchangeRoutes,
    routing_keys: &[&str],
    content: &dyn Content,
    out: &mut RouteSet,
    mut on_visit: impl FnMut(Visit<'_>),
) -> RouteResult {
    let set_count = usize::from(!out.is_empty());
    let added_sets = (routing_keys.len() > 1).then(BTreeSet::new);
    let mut sink = RouteSink {
        vhost,
        out,
        set_count,
        added_sets,
        steps: 0,
        queue_matches: 0,
        pending_exchanges: SmallVec::new(),
    };
    let mut visited = VisitedSet::default();
    let mut depends_only_on_keys = true;
    let mut exchange = first;
    visited.insert(&*first.name);
    while sink.charge(EXCHANGE_STEPS) {
        if let Some(exchanges) = &mut sink.out.exchanges {
            exchanges.push(Arc::clone(&exchange.name));
        }
        let (queues_before, exchanges_before) =
            (sink.out.targets().len(), sink.pending_exchanges.len());
        depends_only_on_keys &=
            exchange.table.depends_only_on_keys() && exchange.delay_queue.is_none();
        match exchange.delay_queue {
            Some(queue) if content.is_delayed() => sink.add_queue(queue),
            _ => exchange.table.route(routing_keys, content, &mut sink),
        }
        let queues = &sink.out.targets()[queues_before..];
        let exchanges = &sink.pending_exchanges[exchanges_before..];
        let is_unmatched = queues.is_empty() && exchanges.is_empty();
        let alternate = exchange.alternate.as_deref().filter(|_| is_unmatched);
        on_visit(Visit { exchange, queues, exchanges, alternate });
        if let Some(alternate) = alternate.filter(|name| vhost.exchanges.contains_key(*name)) {
            sink.pending_exchanges.push(alternate);
        }
        let next = std::iter::from_fn(|| sink.pending_exchanges.pop())
            .filter(|name| visited.insert(*name))
            .find_map(|name| vhost.exchanges.get(name).map(Arc::as_ref));
        match next {
            Some(next) => exchange = next,
            None => break,
        }
    }
    let result =
        RouteResult { matched: sink.queue_matches > 0, depends_only_on_keys, steps: sink.steps };
    if result.is_too_expensive() {
        *sink.out = RouteSet::new();
        return RouteResult { matched: false, ..result };
    }
    if sink.set_count > 1 {
        sink.out.dedup();
    }
    result
}

/// Collects the hops matched by binding tables and enforces the work limit.
pub(crate) struct RouteSink<'r, 'o> {
    vhost: &'r VhostRoutes,
    out: &'o mut RouteSet,
    /// The number of hop sets added to `out`. Duplicates are possible only if there are several.
    set_count: usize,
    /// The hop sets already added. Tracked only if the message has several keys, which could match
    /// the same set.
    added_sets: Option<BTreeSet<*const HopSet>>,
    /// See [`RouteResult::steps`].
    steps: usize,
    /// The number of matched queues, including duplicates.
    queue_matches: usize,
    pending_exchanges: SmallVec<&'r str, 8>,
}

impl<'r> RouteSink<'r, '_> {
    /// Counts work. Returns `false` once the limit is exceeded and the caller should stop.
    pub(crate) fn charge(&mut self, steps: usize) -> bool {
        self.steps += steps;
        self.steps <= RouteResult::MAX_STEPS
    }

    /// Looks up each key, within the limit. Keys from `CC` headers can be of any length.
    pub(crate) fn for_each_key(&mut self, keys: &[&str], mut look_up: impl FnMut(&mut Self, &str)) {
        for key in keys {
            if !self.charge(1 + key.len() / 64) {
                return;
            }
            look_up(self, key);
        }
    }

    /// Skips the queues of MQTT sessions, because only their owners may address them by name.
    pub(crate) fn add_queue_by_name(&mut self, name: &str) {
        if model::mqtt::parse_session_queue(name).is_none()
            && let Some(queue) = self.vhost.queues.get(name)
        {
            self.add_queue(Target::new(queue.id, queue.durable));
        }
    }

    fn add_queue(&mut self, queue: Target) {
        self.set_count += 1;
        self.queue_matches += 1;
        self.out.push(queue);
    }

    pub(crate) fn add_hops(&mut self, hops: &'r HopSet) {
        if self.added_sets.as_mut().is_some_and(|added_sets| !added_sets.insert(hops)) {
            return;
        }
        self.set_count += 1;
        hops.for_each(|hop| self.push(hop));
    }

    pub(crate) fn add_hop(&mut self, hop: Option<&'r Hop>) {
        if let Some(hop) = hop {
            self.set_count += 1;
            self.push(hop);
        }
    }

    fn push(&mut self, hop: &'r Hop) {
        self.steps += 1;
        match hop {
            Hop::Queue(target) => {
                self.queue_matches += 1;
                // The same set may have the queue again, with another QoS.
                self.set_count += usize::from(target.mqtt_qos.is_some());
                self.out.push(*target);
            }
            Hop::Exchange(name) => self.pending_exchanges.push(name),
        }
    }
}

/// A set that does not allocate while it is small.
#[derive(Default)]
pub(super) struct VisitedSet<T> {
    inline: SmallVec<T, 8>,
    overflow: BTreeSet<T>,
}

impl<T: Ord> VisitedSet<T> {
    /// Returns whether the item is new.
    pub(super) fn insert(&mut self, item: T) -> bool {
        if self.inline.contains(&item) {
            false
        } else if self.inline.len() < 8 {
            self.inline.push(item);
            true
        } else {
            self.overflow.insert(item)
        }
    }
}
