//! Minimal reference model of RabbitMQ's continuous membership reconciliation (PR 8218). Shares no
//! code with the planner.

/// A queue in a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    /// In evaluation order, including the leader.
    pub(crate) members: Vec<u64>,
    /// Empty if the node list could not be read.
    pub(crate) nodes: Vec<u64>,
    pub(crate) running: Vec<u64>,
    pub(crate) drained: Vec<u64>,
    pub(crate) target: u64,
    pub(crate) auto_remove: bool,
    pub(crate) leader: u64,
}

/// The action taken in one pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Nothing,
    Remove(u64),
    AddOneOf(Vec<u64>),
}

pub(crate) fn decide(world: &Cluster) -> Decision {
    let Cluster { members, nodes, running, drained, target, auto_remove, leader } = world;
    if nodes.is_empty() || drained.contains(leader) {
        return Decision::Nothing;
    }
    let forgotten = members.iter().find(|member| !nodes.contains(member));
    if let (Some(forgotten), true) = (forgotten, auto_remove) {
        return Decision::Remove(*forgotten);
    }
    let candidates: Vec<u64> = running
        .iter()
        .filter(|node| !members.contains(node) && !drained.contains(node))
        .copied()
        .collect();
    let size = members.len() as u64;
    let all_running = members
        .iter()
        .all(|member| member == leader || running.contains(member) && nodes.contains(member));
    if !candidates.is_empty()
        && size < *target
        && (size.is_multiple_of(2) || candidates.len() > 1)
        && all_running
    {
        return Decision::AddOneOf(candidates);
    }
    Decision::Nothing
}

/// The successive group sizes if every step succeeds.
pub(crate) fn sizes(mut world: Cluster) -> Vec<u64> {
    let mut sizes = vec![world.members.len() as u64];
    while sizes.len() < 12 {
        match decide(&world) {
            Decision::Nothing => break,
            Decision::Remove(removed) => world.members.retain(|member| *member != removed),
            Decision::AddOneOf(candidates) => world.members.push(candidates[0]),
        }
        sizes.push(world.members.len() as u64);
    }
    sizes
}
