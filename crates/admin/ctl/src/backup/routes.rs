//! Derives the possible routes of messages between queues from the definitions and the moves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_api::links::federation::{self, Footprint};
use admin_api::links::{ExchangeQueue, Origin, Target};
use admin_api::moves::MoveStatus;
use metadata::objects::Name;
use metadata::objects::binding::Destination;
use metadata::objects::exchange::SCHEDULE_EXCHANGE;
use metadata::objects::queue::Queue;
use metadata::routes::content::NoContent;
use metadata::routes::targets::RouteSet;
use metadata::state::State;

use super::{is_saved, shovels};

/// Where messages may move at one time.
pub(super) struct Routes {
    pub(super) state: State,
    moves: Vec<MoveStatus>,
    shovel_targets: BTreeMap<u64, Vec<Arc<Queue>>>,
}

impl Routes {
    pub(super) fn new(state: State, moves: Vec<MoveStatus>) -> Self {
        Self { shovel_targets: shovel_targets(&state), state, moves }
    }

    /// Returns the queues to which the broker may move the messages of `queue`.
    pub(super) fn targets(&self, queue: &Queue) -> Vec<&Arc<Queue>> {
        let (state, vhost) = (&self.state, &*queue.vhost);
        let mut targets = find_targets(state, queue);
        targets.extend(self.shovel_targets.get(&queue.id.0).into_iter().flatten());
        targets.extend(
            state.queue(vhost, model::set_aside::QUEUE).filter(|store| store.id != queue.id),
        );
        // The default exchange routes a message with its own key to any queue, and so does a replay.
        // A scheduled message has its own exchange.
        let settings = state.effective_queue(queue);
        let mut is_unknown = settings.dead_letter_exchange.as_deref() == Some("")
            && settings.dead_letter_routing_key.is_none();
        is_unknown |= queue.delayed_exchange.as_deref() == Some(SCHEDULE_EXCHANGE);
        for status in self.moves.iter().filter(|it| it.vhost == vhost && it.source == *queue.name) {
            is_unknown |= status.replay;
            targets.extend(status.destination.as_ref().and_then(|name| state.queue(vhost, name)));
        }
        targets.extend(state.queues(vhost).take_while(|_| is_unknown));
        targets
    }

    /// Whether a shovel or move may have come and gone since `earlier`. A shovel takes a lock, and
    /// a node forgets its moves when it restarts.
    pub(super) fn may_have_missed_routes(&self, earlier: &Self) -> bool {
        let boots = |state: &State| state.nodes().map(|node| node.boot).collect::<Vec<_>>();
        self.state.last_token() != earlier.state.last_token()
            || boots(&self.state) != boots(&earlier.state)
    }

    /// Returns the queues to save, each before those that its messages may move to, except in cycles.
    pub(super) fn sort_queues(&self) -> Vec<&Arc<Queue>> {
        let state = &self.state;
        let mut stack: Vec<_> = state.all_queues().map(|queue| (queue, false)).collect();
        // Enters a cycle at its delay queue, whose messages move on without any client.
        stack.sort_by_key(|(queue, _)| queue.delayed_exchange.is_some());
        let (mut visited, mut sorted) = (BTreeSet::new(), Vec::new());
        while let Some((queue, is_expanded)) = stack.pop() {
            if is_expanded {
                sorted.push(queue);
            } else if visited.insert(queue.id) {
                stack.push((queue, true));
                stack.extend(self.targets(queue).into_iter().map(|target| (target, false)));
            }
        }
        sorted.retain(|queue| is_saved(state, queue));
        sorted.reverse();
        sorted
    }
}

/// Returns the queues that may receive the dead letters of `queue`.
///
/// The due messages of a delay queue are dead letters for its exchange.
pub(super) fn find_targets<'a>(state: &'a State, queue: &Queue) -> Vec<&'a Arc<Queue>> {
    let settings = state.effective_queue(queue);
    let Some(exchange) = settings.dead_letter_exchange else { return Vec::new() };
    // A due message has a negative `x-delay`, so no exchange delays it again.
    let may_delay = queue.delayed_exchange.is_none();
    route(state, &queue.vhost, exchange, settings.dead_letter_routing_key.as_ref(), may_delay)
}

/// Returns the queues that `exchange` may route to. Binding keys are compared only for direct
/// and topic exchanges, and the default exchange is followed only if the `key` is known.
fn route<'a>(
    state: &'a State,
    vhost: &str,
    exchange: Name,
    key: Option<&Name>,
    may_delay: bool,
) -> Vec<&'a Arc<Queue>> {
    let mut pending = vec![exchange];
    let (mut visited, mut targets) = (BTreeSet::new(), BTreeSet::new());
    while let Some(name) = pending.pop() {
        if name.is_empty() {
            targets.extend(key.cloned());
        } else if let Some(exchange) = state.exchange(vhost, &name)
            && visited.insert(name.clone())
        {
            let Some(table) = state.routes().vhost(vhost) else { break };
            let Some(routes) = table.exchange(&name) else { continue };
            pending.extend(routes.alternate.clone());
            if may_delay {
                targets.extend(state.delay_queue(vhost, &name).map(|delay| delay.name.clone()));
            }
            let exact_key = key.filter(|_| exchange.routing_kind().as_str() == "direct");
            let topic_key = key.filter(|_| exchange.routing_kind().as_str() == "topic");
            if let Some(key) = topic_key {
                let mut set = RouteSet::new();
                table.route(routes, key, &NoContent, &mut set);
                let matched = set.targets().iter().filter_map(|it| state.queue_by_id(it.id));
                targets.extend(matched.map(|queue| queue.name.clone()));
            }
            for binding in state.bindings_from(vhost, &name) {
                if exact_key.is_some_and(|key| *key != binding.routing_key) {
                    continue;
                }
                match &binding.destination {
                    Destination::Exchange(next) => pending.push(next.clone()),
                    Destination::Queue(_) if topic_key.is_some() => {}
                    Destination::Queue(target) => drop(targets.insert(target.clone())),
                }
            }
        }
    }
    targets.iter().filter_map(|name| state.queue(vhost, name)).collect()
}

/// Returns the queues to which links may move the messages of a queue, by the ID of that queue.
fn shovel_targets(state: &State) -> BTreeMap<u64, Vec<Arc<Queue>>> {
    let mut all: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    let parameters = state.vhosts().flat_map(|vhost| state.parameters(&vhost.name));
    let shovels = parameters.filter_map(|it| Some((shovels::parse(it)?, Some(it))));
    // Only the footprint of an exchange link has the name of its queue.
    let links = state.vhosts().flat_map(|vhost| federation::links(state, &vhost.name, ""));
    let links =
        links.chain(state.locks().filter_map(|lock| Some(Footprint::from_lock(lock)?.link)));
    for (spec, shovel) in shovels.chain(links.map(|link| (link.spec(state), None))) {
        let source = match spec.source.origin {
            Origin::Queue(queue) => queue.name,
            Origin::Exchange { .. } => shovel
                .and_then(|it| ExchangeQueue::load(state, it))
                .map_or_default(|queue| queue.name),
        };
        let (exchange, key) = match &spec.destination.target {
            Target::Queue { queue, .. } => (Some(""), Some(&queue.name)),
            Target::Exchange { name, routing_key } => (name.as_deref(), routing_key.as_ref()),
        };
        let key = key.map(|key| Name::from(&**key));
        let sources = shovels::local_vhosts(&spec.source.uris);
        for source in sources.filter_map(|vhost| state.queue(vhost, &source)) {
            let targets = shovels::local_vhosts(&spec.destination.uris).flat_map(|vhost| {
                match exchange.filter(|name| !name.is_empty() || key.is_some()) {
                    Some(exchange) => route(state, vhost, exchange.into(), key.as_ref(), true),
                    None => state.queues(vhost).collect(),
                }
            });
            all.entry(source.id.0).or_default().extend(targets.cloned());
        }
    }
    all
}
