//! Explains how a message is routed, by observing the traversal that publishers use.
//!
//! The routing tables merge bindings and store only their destinations. To name the bindings that
//! led to a destination, the message is routed again through a table for each single binding.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::id::QueueId;

use crate::objects::Name;
use crate::objects::binding::{Binding, Destination};
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::objects::queue::Queue;
use crate::routes::content::Content;
use crate::routes::exchange::ExchangeRoutes;
use crate::routes::hop::Hop;
use crate::routes::targets::{RouteSet, Target};
use crate::routes::walk::walk;
use crate::routes::{RouteResult, VhostRoutes};
use crate::state::State;

/// Maximum number of bindings in a trace.
const MAX_BINDINGS: usize = 1000;

/// The route of one message.
#[derive(Debug)]
pub struct Trace {
    /// The distinct target queues, sorted by name.
    pub queues: Vec<Arc<Queue>>,
    /// The exchanges in the order of their visit. Each is visited once.
    pub steps: Vec<Step>,
    /// Some matching bindings are not listed. `queues` is complete regardless.
    pub is_truncated: bool,
    pub result: RouteResult,
}

/// The routing result of one exchange.
#[derive(Debug)]
pub struct Step {
    pub exchange: Arc<Exchange>,
    /// Each matching binding with the index of the first routing key that it matches. Exchange
    /// types that select one destination list all bindings to that destination.
    pub bindings: Vec<(Arc<Binding>, usize)>,
    /// The queue in which a delayed exchange holds the message, instead of routing it.
    pub delay_queue: Option<Arc<Queue>>,
    /// The alternate exchange, if no binding has matched. It need not exist.
    pub alternate: Option<Name>,
}

impl State {
    /// Routes a message like [`VhostRoutes::route_keys`] and records the steps. Returns `None` if
    /// the exchange does not exist.
    pub fn trace_route(
        &self,
        vhost: &str,
        exchange: &str,
        routing_keys: &[&str],
        content: &dyn Content,
    ) -> Option<Trace> {
        let routes = self.routes().vhost(vhost)?;
        let first = routes.exchange(exchange)?;
        let find_queue = |target: &Target| self.queue_by_id(target.id).cloned();
        let mut matcher = BindingMatcher { routing_keys, content, steps: 0, matches: 0 };
        let (mut targets, mut steps, mut is_truncated) = (RouteSet::new(), Vec::new(), false);
        let result = walk(routes, first, routing_keys, content, &mut targets, |visit| {
            let Some(exchange) = self.exchange(vhost, &visit.exchange.name) else { return };
            let queues = visit.queues.iter().filter_map(find_queue);
            let destinations: BTreeSet<Destination> = queues
                .map(|queue| Destination::Queue(Arc::clone(&queue.name)))
                .chain(visit.exchanges.iter().map(|name| Destination::Exchange(Name::from(*name))))
                .collect();
            let mut bindings = Vec::new();
            for binding in self.bindings_between(exchange, &destinations) {
                if matcher.is_exhausted() {
                    is_truncated = true;
                    break;
                }
                if let Some(key) = matcher.first_matching_key(exchange, &binding) {
                    bindings.push((binding, key));
                }
            }
            let alternate = visit.alternate.map(Name::from);
            let delay_queue = visit.exchange.delay_queue.filter(|_| content.is_delayed());
            let delay_queue = delay_queue.as_ref().and_then(find_queue);
            steps.push(Step { exchange: Arc::clone(exchange), bindings, delay_queue, alternate });
        });
        let mut queues: Vec<_> = targets.targets().iter().filter_map(find_queue).collect();
        queues.sort_by(|left, right| left.name.cmp(&right.name));
        Some(Trace { queues, steps, is_truncated, result })
    }

    /// The bindings from `source` to any of `destinations`, including implicit bindings.
    fn bindings_between(
        &self,
        source: &Exchange,
        destinations: &BTreeSet<Destination>,
    ) -> Vec<Arc<Binding>> {
        if source.name.is_empty() {
            let queues = destinations.iter().filter_map(|to| self.queue(&source.vhost, to.name()));
            return queues.map(|queue| Arc::new(Self::default_binding(queue))).collect();
        }
        let bindings = self.bindings_from(&source.vhost, &source.name);
        bindings.filter(|binding| destinations.contains(&binding.destination)).cloned().collect()
    }
}

/// Tests single bindings against a message, within a limit on the total work.
struct BindingMatcher<'a> {
    routing_keys: &'a [&'a str],
    content: &'a dyn Content,
    /// See [`RouteResult::steps`].
    steps: usize,
    matches: usize,
}

impl BindingMatcher<'_> {
    fn is_exhausted(&self) -> bool {
        self.steps > RouteResult::MAX_STEPS || self.matches == MAX_BINDINGS
    }

    fn first_matching_key(&mut self, exchange: &Exchange, binding: &Binding) -> Option<usize> {
        // The table of the default exchange stores no bindings, but they match like direct ones.
        let mut single = if exchange.name.is_empty() {
            let direct = Exchange { name: "direct".into(), ..exchange.clone() };
            ExchangeRoutes::new(&direct, None)
        } else {
            ExchangeRoutes::new(exchange, None)
        };
        single.table.bind(Hop::Queue(Target::new(QueueId(0), false)), binding);
        let key_count = if matches_keys(exchange.routing_kind()) { usize::MAX } else { 1 };
        let (vhost, mut targets) = (VhostRoutes::default(), RouteSet::new());
        let (routing_keys, content) = (self.routing_keys, self.content);
        let index = routing_keys.iter().take(key_count).position(|key| {
            let result = vhost.route(&single, key, content, &mut targets);
            self.steps += result.steps;
            result.matched
        })?;
        self.matches += 1;
        Some(index)
    }
}

/// Whether exchanges of this type compare routing keys with binding keys.
pub fn matches_keys(kind: ExchangeKind) -> bool {
    matches!(kind, ExchangeKind::Direct | ExchangeKind::Topic)
}
