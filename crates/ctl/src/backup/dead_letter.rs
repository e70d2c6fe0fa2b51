//! Derives the possible routes of dead letters from the definitions.

use std::collections::BTreeSet;
use std::sync::Arc;

use metadata::objects::binding::Destination;
use metadata::objects::queue::Queue;
use metadata::state::State;

use super::describe;

/// Returns the queues that may receive the dead letters of `queue`. Binding keys are compared only
/// for direct exchanges, and the default exchange is followed only with a dead letter routing key.
///
/// The due messages of a delay queue are dead letters for its exchange.
pub(super) fn find_targets<'a>(state: &'a State, queue: &Queue) -> Vec<&'a Arc<Queue>> {
    let (settings, vhost) = (state.effective_queue(queue), &queue.vhost);
    let key = settings.dead_letter_routing_key;
    let mut pending: Vec<_> = settings.dead_letter_exchange.into_iter().collect();
    let (mut visited, mut targets) = (BTreeSet::new(), BTreeSet::new());
    while let Some(name) = pending.pop() {
        if name.is_empty() {
            targets.extend(key.clone());
        } else if let Some(exchange) = state.exchange(vhost, &name)
            && visited.insert(name.clone())
        {
            let routes = state.routes().vhost(vhost).and_then(|routes| routes.exchange(&name));
            pending.extend(routes.and_then(|routes| routes.alternate.clone()));
            // A due message has a negative `x-delay`, so no exchange delays it again.
            if queue.delayed_exchange.is_none() {
                targets.extend(state.delay_queue(vhost, &name).map(|delay| delay.name.clone()));
            }
            let exact_key = key.as_ref().filter(|_| exchange.routing_kind().as_str() == "direct");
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

/// Returns the durable queues, each before its dead-letter targets, and warns about cycles.
pub(super) fn sort_queues(state: &State) -> Vec<&Arc<Queue>> {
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
            let targets = find_targets(state, queue);
            if targets.iter().any(|target| ancestors.contains(&target.id.0)) {
                eprintln!(
                    "Warning: {} may be in a dead-letter cycle; messages that it dead-letters \
                     during the backup can be missed",
                    describe(queue)
                );
            }
            stack.extend(targets.into_iter().map(|target| (target, false)));
        }
    }
    sorted.retain(|queue| queue.durable);
    sorted.reverse();
    // Any queue can be a target through the default exchange and a message's own routing key.
    sorted.sort_by_cached_key(|queue| state.effective_queue(queue).dead_letter_exchange.is_none());
    sorted
}
