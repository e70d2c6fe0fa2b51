//! Derives the possible routes of dead letters and shovelled messages from the definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_api::shovels::{Origin, Target};
use metadata::objects::Name;
use metadata::objects::binding::Destination;
use metadata::objects::queue::Queue;
use metadata::state::State;

use super::{describe, is_saved, shovels};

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
/// exchanges, and the default exchange is followed only if the `key` is known.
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
            let routes = state.routes().vhost(vhost).and_then(|routes| routes.exchange(&name));
            pending.extend(routes.and_then(|routes| routes.alternate.clone()));
            if may_delay {
                targets.extend(state.delay_queue(vhost, &name).map(|delay| delay.name.clone()));
            }
            let exact_key = key.filter(|_| exchange.routing_kind().as_str() == "direct");
            for binding in state.bindings_from(vhost, &name) {
                if exact_key.is_some_and(|key| *key != binding.routing_key) {
                    continue;
                }
                match &binding.destination {
                    Destination::Exchange(next) => pending.push(next.clone()),
                    Destination::Queue(target) => {
                        targets.insert(target.clone());
                    }
                }
            }
        }
    }
    targets.iter().filter_map(|name| state.queue(vhost, name)).collect()
}

/// Returns the queues to which shovels may move the messages of a queue, by the ID of that queue.
fn shovel_targets(state: &State) -> BTreeMap<u64, Vec<&Arc<Queue>>> {
    let mut all: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    let parameters = state.vhosts().flat_map(|vhost| state.parameters(&vhost.name));
    for spec in parameters.filter_map(|parameter| shovels::parse(parameter)) {
        let Origin::Queue(source) = &spec.source.origin else { continue };
        let (exchange, key) = match &spec.destination.target {
            Target::Queue { queue, .. } => ("", Some(&queue.name)),
            Target::Exchange { name, routing_key } => {
                (name.as_deref().unwrap_or(""), routing_key.as_ref())
            }
        };
        let key = key.map(|key| Name::from(&**key));
        let sources = shovels::local_vhosts(&spec.source.uris);
        for source in sources.filter_map(|vhost| state.queue(vhost, &source.name)) {
            let targets = shovels::local_vhosts(&spec.destination.uris)
                .flat_map(|vhost| route(state, vhost, exchange.into(), key.as_ref(), true));
            all.entry(source.id.0).or_default().extend(targets);
        }
    }
    all
}

/// Returns the queues to save, each before those that its messages may move to. Warns about cycles.
pub(super) fn sort_queues(state: &State) -> Vec<&Arc<Queue>> {
    let shovel_targets = shovel_targets(state);
    let mut stack: Vec<_> = state.all_queues().map(|queue| (queue, false)).collect();
    // Enters a cycle at its delay queue, whose messages move on without any client.
    stack.sort_by_key(|(queue, _)| queue.delayed_exchange.is_some());
    let (mut visited, mut ancestors, mut sorted) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    while let Some((queue, is_expanded)) = stack.pop() {
        if is_expanded {
            ancestors.remove(&queue.id.0);
            sorted.push(queue);
        } else if visited.insert(queue.id.0) {
            ancestors.insert(queue.id.0);
            stack.push((queue, true));
            let mut targets = find_targets(state, queue);
            targets.extend(shovel_targets.get(&queue.id.0).into_iter().flatten());
            if targets.iter().any(|target| ancestors.contains(&target.id.0)) {
                eprintln!(
                    "Warning: {} may be in a cycle of dead letters or shovels; messages that leave \
                     it during the backup can be missed",
                    describe(queue)
                );
            }
            stack.extend(targets.into_iter().map(|target| (target, false)));
        }
    }
    sorted.retain(|queue| is_saved(state, queue));
    sorted.reverse();
    // Any queue can be a target through the default exchange and a message's own routing key.
    sorted.sort_by_cached_key(|queue| {
        state.effective_queue(queue).dead_letter_exchange.is_none()
            && !shovel_targets.contains_key(&queue.id.0)
    });
    sorted
}
