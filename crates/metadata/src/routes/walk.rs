//! One message's way through the exchanges of a vhost.

use std::collections::BTreeSet;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::routes::content::Content;
use crate::routes::exchange::ExchangeRoutes;
use crate::routes::hop::{Hop, Hops};
use crate::routes::targets::RouteSet;
use crate::routes::{Routed, VhostRoutes};

/// The cost of entering an exchange, relative to visiting a binding.
const EXCHANGE_STEPS: usize = 8;

/// Visits every exchange that the message reaches, each once, so that cycles end. An exchange in
/// which nothing matches hands on to its alternate exchange, wherever in the walk it stands.
pub(super) fn walk(
    vhost: &VhostRoutes,
    first: &ExchangeRoutes,
    routing_keys: &[&str],
    content: &dyn Content,
    out: &mut RouteSet,
) -> Routed {
    let lists = usize::from(!out.is_empty());
    let added = (routing_keys.len() > 1).then(BTreeSet::new);
    let mut sink =
        Sink { vhost, out, lists, added, steps: 0, queues: 0, exchanges: SmallVec::new() };
    let mut seen = Seen::default();
    let mut via_alternate = false;
    let mut by_keys_alone = true;
    let mut exchange = first;
    seen.insert(&*first.name);
    while sink.spend(EXCHANGE_STEPS) {
        let before = (sink.queues, sink.exchanges.len());
        by_keys_alone &= exchange.table.reads_keys_alone();
        exchange.table.route(routing_keys, content, &mut sink);
        if before == (sink.queues, sink.exchanges.len())
            && let Some(alternate) = &exchange.alternate
            && vhost.exchanges.contains_key(alternate)
        {
            via_alternate = true;
            sink.exchanges.push(alternate);
        }
        let next = std::iter::from_fn(|| sink.exchanges.pop())
            .filter(|name| seen.insert(*name))
            .find_map(|name| vhost.exchanges.get(name).map(Arc::as_ref));
        match next {
            Some(next) => exchange = next,
            None => break,
        }
    }
    let routed =
        Routed { matched: sink.queues > 0, via_alternate, by_keys_alone, steps: sink.steps };
    if routed.is_too_expensive() {
        *sink.out = RouteSet::new();
        return Routed { matched: false, ..routed };
    }
    if sink.lists > 1 {
        sink.out.dedup();
    }
    routed
}

/// Where tables put the hops that match.
pub(crate) struct Sink<'r, 'o> {
    vhost: &'r VhostRoutes,
    out: &'o mut RouteSet,
    /// How many lists went to `out`: only several can repeat a queue.
    lists: usize,
    /// Lists already added, if the message has several keys that could match the same one.
    added: Option<BTreeSet<*const Hops>>,
    /// See [`Routed::steps`].
    steps: usize,
    /// How many queues matched, with repetitions.
    queues: usize,
    /// Exchanges that the message goes on to.
    exchanges: SmallVec<[&'r str; 8]>,
}

impl<'r> Sink<'r, '_> {
    /// Counts work. Returns `false` once the limit is exceeded and the caller should stop.
    pub(crate) fn spend(&mut self, steps: usize) -> bool {
        self.steps += steps;
        self.steps <= Routed::STEPS_MAX
    }

    /// Looks up each key, within the limit. Keys from `CC` headers can be of any length.
    pub(crate) fn each_key(&mut self, keys: &[&str], mut look_up: impl FnMut(&mut Self, &str)) {
        for key in keys {
            if !self.spend(1 + key.len() / 64) {
                return;
            }
            look_up(self, key);
        }
    }

    pub(crate) fn queue_named(&mut self, name: &str) {
        if let Some(queue) = self.vhost.queues.get(name) {
            self.lists += 1;
            self.queues += 1;
            self.out.push(super::Target { id: queue.id, durable: queue.durable });
        }
    }

    pub(crate) fn hops(&mut self, hops: &'r Hops) {
        if self.added.as_mut().is_some_and(|added| !added.insert(hops)) {
            return;
        }
        self.lists += 1;
        hops.for_each(|hop| self.push(hop));
    }

    pub(crate) fn hop(&mut self, hop: Option<&'r Hop>) {
        if let Some(hop) = hop {
            self.lists += 1;
            self.push(hop);
        }
    }

    fn push(&mut self, hop: &'r Hop) {
        self.steps += 1;
        match hop {
            Hop::Queue(target) => {
                self.queues += 1;
                self.out.push(*target);
            }
            Hop::Exchange(name) => self.exchanges.push(name),
        }
    }
}

/// A set that does not allocate while it is small.
#[derive(Default)]
pub(super) struct Seen<T> {
    few: SmallVec<[T; 8]>,
    many: BTreeSet<T>,
}

impl<T: Ord> Seen<T> {
    /// Returns whether the item is new.
    pub(super) fn insert(&mut self, item: T) -> bool {
        if self.few.contains(&item) {
            false
        } else if self.few.len() < 8 {
            self.few.push(item);
            true
        } else {
            self.many.insert(item)
        }
    }
}
