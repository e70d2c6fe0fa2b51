//! The routing table, which maps messages to queues.
//!
//! ```text
//!  Routes ─► VhostRoutes ─┬─► queues     name → QueueRoute        (the default exchange)
//!                         └─► exchanges  name → ExchangeRoutes
//!                                                └─ table: direct │ fanout │ topic │ headers │ …
//!                                                            └─► hops: queue IDs, exchange names
//! ```
//!
//! `Routes` is cloned in constant time, and an update copies only the path to the changed entry.
//! Readers therefore see a consistent snapshot without locking.

mod direct;
mod headers;
mod hop;
mod index;
mod modulo;
pub(crate) mod rendezvous;
mod table;
mod topic;
mod walk;

pub mod content;
pub mod exchange;
pub mod federation;
pub mod near_match;
pub mod targets;
pub mod trace;

use std::sync::Arc;

use imbl::OrdMap;
use model::id::QueueId;

use crate::objects::Name;
use crate::objects::binding::{Binding, Destination};
use crate::objects::exchange::Exchange;
use crate::objects::queue::Queue;
use crate::routes::content::Content;
use crate::routes::exchange::ExchangeRoutes;
use crate::routes::hop::Hop;
use crate::routes::index::NameIndex;
use crate::routes::targets::{RouteSet, Target};

/// The routing table of the node.
#[derive(Debug, Clone, Default)]
pub struct Routes {
    vhosts: OrdMap<Name, Arc<VhostRoutes>>,
}

/// The routing table of one vhost.
#[derive(Debug, Clone, Default)]
pub struct VhostRoutes {
    queues: NameIndex<QueueRoute>,
    exchanges: NameIndex<Arc<ExchangeRoutes>>,
}

/// The queue properties needed for publishing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueRoute {
    pub id: QueueId,
    pub durable: bool,
    pub name: Name,
}

/// A summary of routing one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteResult {
    /// At least one queue matched.
    pub matched: bool,
    /// The result depends only on the routing keys, so it can be cached for this snapshot.
    pub depends_only_on_keys: bool,
    /// The work done: keys looked up, and exchanges, trie nodes and bindings visited.
    pub steps: usize,
}

impl RouteResult {
    /// Maximum work for one message; some tens of milliseconds.
    pub const MAX_STEPS: usize = 1_000_000;

    /// Whether routing was abandoned at [`RouteResult::MAX_STEPS`]. The message then has no
    /// targets.
    pub fn is_too_expensive(&self) -> bool {
        self.steps > Self::MAX_STEPS
    }
}

impl Routes {
    pub fn vhost(&self, name: &str) -> Option<&Arc<VhostRoutes>> {
        self.vhosts.get(name)
    }

    pub(crate) fn add_vhost(&mut self, name: Name) {
        self.vhosts.entry(name).or_default();
    }

    pub(crate) fn remove_vhost(&mut self, name: &str) {
        self.vhosts.remove(name);
    }

    /// # Panics
    /// If the vhost is missing. The state machine adds a vhost before its objects.
    pub(crate) fn vhost_mut(&mut self, name: &str) -> &mut VhostRoutes {
        let vhost = self.vhosts.get_mut(name).expect("every vhost has a routing table");
        Arc::make_mut(vhost)
    }
}

impl VhostRoutes {
    /// Looks up a queue by name, which is its routing key on the default exchange.
    pub fn queue(&self, name: &str) -> Option<&QueueRoute> {
        self.queues.get(name)
    }

    /// Looks up an exchange. The empty name is the default exchange.
    pub fn exchange(&self, name: &str) -> Option<&Arc<ExchangeRoutes>> {
        self.exchanges.get(name)
    }

    /// Adds the message's target queues to `out`, without duplicates. Does not clear `out` first.
    ///
    /// Does not allocate for direct exchanges and the default exchange, once `out` is large enough.
    pub fn route(
        &self,
        exchange: &ExchangeRoutes,
        routing_key: &str,
        content: &dyn Content,
        out: &mut RouteSet,
    ) -> RouteResult {
        self.route_keys(exchange, &[routing_key], content, out)
    }

    /// Like [`Self::route`], for a message with several keys (`CC` and `BCC` headers). The targets
    /// are the union over all keys. The alternate exchange is used only if no key matches.
    pub fn route_keys(
        &self,
        exchange: &ExchangeRoutes,
        routing_keys: &[&str],
        content: &dyn Content,
        out: &mut RouteSet,
    ) -> RouteResult {
        walk::walk(self, exchange, routing_keys, content, out, |_| {})
    }

    /// A delay queue is reachable only through its exchange, which must have been added.
    pub(crate) fn add_queue(&mut self, queue: &Queue) {
        if let Some(exchange) = &queue.delayed_exchange
            && let Some(routes) = self.exchanges.get_mut(exchange)
        {
            Arc::make_mut(routes).delay_queue = Some(Target::new(queue.id, true));
        }
        if queue.is_internal() {
            return;
        }
        let route =
            QueueRoute { id: queue.id, durable: queue.durable, name: Arc::clone(&queue.name) };
        self.queues.insert(Arc::clone(&queue.name), route);
    }

    pub(crate) fn remove_queue(&mut self, name: &str) {
        self.queues.remove(name);
    }

    pub(crate) fn add_exchange(&mut self, exchange: &Exchange, alternate: Option<Name>) {
        let routes = Arc::new(ExchangeRoutes::new(exchange, alternate));
        self.exchanges.insert(Arc::clone(&exchange.name), routes);
    }

    pub(crate) fn remove_exchange(&mut self, name: &str) {
        self.exchanges.remove(name);
    }

    /// Copies the routes of `exchange`, which snapshots share, only if they change.
    pub(crate) fn set_alternate(&mut self, exchange: &str, alternate: Option<Name>) {
        if let Some(routes) = self.exchanges.get_mut(exchange)
            && routes.alternate != alternate
        {
            Arc::make_mut(routes).alternate = alternate;
        }
    }

    /// # Panics
    /// If the source or destination is missing. The state machine checks both first.
    pub(crate) fn bind(&mut self, binding: &Binding) {
        let hop = self.hop(binding);
        self.source_mut(binding).table.bind(hop, binding);
    }

    /// # Panics
    /// If the source or destination is missing. The state machine removes bindings first.
    pub(crate) fn unbind(&mut self, binding: &Binding) {
        let hop = self.hop(binding);
        self.source_mut(binding).table.unbind(&hop, binding);
    }

    fn source_mut(&mut self, binding: &Binding) -> &mut ExchangeRoutes {
        let source = self.exchanges.get_mut(&binding.source).expect("the source exists");
        Arc::make_mut(source)
    }

    fn hop(&self, binding: &Binding) -> Hop {
        match &binding.destination {
            Destination::Queue(name) => {
                let QueueRoute { id, durable, .. } = self.queues[name];
                Hop::Queue(Target { id, durable, mqtt_qos: binding.mqtt_qos() })
            }
            Destination::Exchange(name) => Hop::Exchange(Arc::clone(name)),
        }
    }
}

#[cfg(test)]
mod tests;
