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

/// Uses FNV-1a, which is stable across platforms and versions.
fn placement_hash(queue: QueueId, node: NodeId) -> u64 {
    let bytes = queue.0.to_le_bytes().into_iter().chain(node.0.to_le_bytes());
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, mix);
    // Mix again, because the last byte affects only a few bits.
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
