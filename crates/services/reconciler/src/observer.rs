//! Builds the planner's input from the metadata and the local Raft status.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::objects::node::NodeRole;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};
use raft::api::Role;
use raft::status::MemberStatus;
use reconciler_planner::observed::{Member, Node, ObservedState};

use crate::membership_backend::MembershipBackend;

/// How long the per-node member counts are cached.
const LOAD_CACHE_TTL: Millis = Millis(1000);

/// Returns what mandatory steps depend on, or `None` unless this node leads the queue.
pub(crate) fn observe(backend: &impl MembershipBackend, id: QueueId) -> Option<ObservedState> {
    let state = backend.state();
    let queue = state.queue_by_id(id)?;
    let status = backend.status(id).filter(|status| matches!(status.role, Role::Leader { .. }))?;
    let member = |member: &MemberStatus| Member {
        node: member.node,
        name: state.node(member.node).map(|node| Arc::from(&*node.name)),
        is_voter: member.is_voter,
        match_index: member.matched,
    };
    Some(ObservedState {
        queue: id,
        local_id: backend.local_id(),
        nodes: nodes(&state, |node| backend.is_up(node)),
        members: status.members.iter().map(member).collect(),
        records: queue.members.clone(),
        is_changing: status.is_changing,
        last_index: status.last.unwrap_or(0),
        transfer_bytes: status.catch_up_bytes,
        disk_headroom: BTreeMap::new(),
        failed_nodes: Vec::new(),
    })
}

/// Returns the current incarnations of the cluster's nodes.
fn nodes(state: &State, is_up: impl Fn(NodeId) -> bool) -> Vec<Node> {
    let (previous, current): (Vec<_>, Vec<_>) = state.nodes().partition(|node| node.lost);
    let node = |node: &Arc<metadata::objects::node::Node>| Node {
        id: node.id,
        previous_ids: previous
            .iter()
            .filter(|old| old.name == node.name)
            .map(|old| old.id)
            .collect(),
        name: Arc::from(&*node.name),
        is_up: is_up(node.id),
        downtime: None,
        is_drained: node.maintenance,
        hosts_queues: node.role == NodeRole::Full,
        zone: node.zone.as_deref().map(Arc::from),
        load: 0,
    };
    current.into_iter().map(node).collect()
}

/// Caches the facts about nodes that only optional steps depend on.
#[derive(Debug, Default)]
pub(crate) struct NodeCache {
    /// Number of quorum queue members on each node.
    load: BTreeMap<NodeId, u64>,
    load_updated_at: Option<Timestamp>,
    /// The latest result of [`Cluster::downtimes`](cluster::Cluster::downtimes).
    pub(crate) downtimes: BTreeMap<NodeId, Millis>,
}

impl NodeCache {
    /// Counts a member that is about to be added to `node`, until the next refresh.
    pub(crate) fn add_expected_member(&mut self, node: NodeId) {
        *self.load.entry(node).or_insert(0) += 1;
    }

    /// Sets the load and the downtime of `nodes`.
    pub(crate) fn fill(&mut self, now: Timestamp, state: &State, nodes: &mut [Node]) {
        if !self.load_updated_at.is_some_and(|at| at <= now && at + LOAD_CACHE_TTL > now) {
            self.load_updated_at = Some(now);
            self.load.clear();
            for member in state.all_queues().flat_map(|queue| &queue.members) {
                self.add_expected_member(member.node);
            }
        }
        for node in nodes {
            node.load = self.load.get(&node.id).copied().unwrap_or(0);
            node.downtime = self.downtimes.get(&node.id).copied();
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};

    use super::*;

    /// Nodes a and b, a witness, and a node c that was wiped: 3 became 4.
    fn state() -> State {
        let mut state = State::new();
        for (id, name, role, zone) in [
            (1, "a", NodeRole::Full, Some("east")),
            (2, "b", NodeRole::Full, None),
            (3, "c", NodeRole::Full, None),
            (5, "w", NodeRole::Witness, None),
            (4, "c", NodeRole::Full, None),
        ] {
            let (address, zone) = (String::new(), zone.map(Into::into));
            let put = PutNode {
                id,
                name: name.into(),
                address,
                role,
                boot: 1,
                boot_nonces: Vec::new(),
                boot_ends: Vec::new(),
                zone,
                max_version: None,
            };
            state.apply(Command::PutNode(put)).unwrap();
        }
        state
    }

    #[test]
    fn previous_incarnations_belong_to_the_current_node_of_their_name() {
        let mut state = state();
        let summary = |state: &State| -> Vec<(u64, Vec<NodeId>, bool, bool)> {
            let nodes = nodes(state, |node| node != NodeId(4)).into_iter();
            nodes
                .map(|node| (node.id.0, node.previous_ids, node.is_up, node.hosts_queues))
                .collect()
        };
        let mut expected = vec![
            (1, vec![], true, true),
            (2, vec![], true, true),
            (4, vec![NodeId(3)], false, true),
            (5, vec![], true, false),
        ];
        assert_eq!(summary(&state), expected);
        assert_eq!(nodes(&state, |_| true)[0].zone.as_deref(), Some("east"));
        state.apply(Command::ForgetNode { id: 4 }).unwrap();
        expected.remove(2);
        assert_eq!(summary(&state), expected);
    }

    #[test]
    fn expected_member_is_counted_until_the_cache_expires() {
        let (state, mut cache) = (state(), NodeCache::default());
        let mut nodes = nodes(&state, |_| true);
        cache.fill(Timestamp(1), &state, &mut nodes);
        cache.add_expected_member(NodeId(2));
        for (now, load) in [(LOAD_CACHE_TTL.0, 1), (LOAD_CACHE_TTL.0 + 1, 0)] {
            cache.fill(Timestamp(now), &state, &mut nodes);
            assert_eq!(nodes[1].load, load);
        }
    }
}
