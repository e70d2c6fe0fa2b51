//! Selects the node for a new member.
//!
//! Prefers the zone with the fewest members of the queue, then the node with the fewest members
//! overall. Ties are broken by a hash of the queue and node IDs, which is deterministic and spreads
//! queues that grow at the same time.

use model::id::{NodeId, QueueId};

use crate::observed::{Node, ObservedState};

/// Returns the best candidate, or `None` if there are none. The member on `leaving` does not count
/// towards its zone.
pub fn choose(
    candidates: &[&Node],
    observed: &ObservedState,
    leaving: Option<NodeId>,
) -> Option<NodeId> {
    let best = candidates.iter().min_by_key(|node| {
        let tie_breaker = placement_hash(observed.queue, node.id);
        (members_in_zone(node, observed, leaving), node.load, tie_breaker, node.id)
    });
    best.map(|node| node.id)
}

/// Counts the intact members in the zone of `node`. All nodes without a zone form one zone.
fn members_in_zone(node: &Node, observed: &ObservedState, leaving: Option<NodeId>) -> usize {
    let intact = observed
        .members
        .iter()
        .filter(|member| !observed.is_lost(member.node) && Some(member.node) != leaving);
    let zones = intact.filter_map(|member| observed.node(member.node)).map(|node| &node.zone);
    zones.filter(|zone| **zone == node.zone).count()
}

fn placement_hash(queue: QueueId, node: NodeId) -> u64 {
    model::hash::placement(&[&queue.0.to_le_bytes(), &node.0.to_le_bytes()])
}
