//! Builds the planner's input from the metadata and the local Raft status.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::objects::member::MemberStage;
use metadata::objects::node::NodeRole;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};
use raft::api::Role;
use raft::status::MemberStatus;
use reconciler_planner::desired::DesiredState;
use reconciler_planner::observed::{Leadership, Member, Node, ObservedState, ReplicaData};

use crate::config::ReconciliationConfig;
use crate::membership_backend::MembershipBackend;

/// How long the per-node member counts are cached.
const LOAD_CACHE_TTL: Millis = Millis(1000);

/// Reconciler state that is included in an observation.
#[derive(Debug)]
pub struct ObserveContext {
    pub now: Timestamp,
    pub settings: ReconciliationConfig,
    /// A membership change or change recovery is in progress for the queue.
    pub is_busy: bool,
    /// Nodes that the planner should skip.
    pub failed_nodes: Vec<NodeId>,
}

/// Caches the observations that are shared between queues.
#[derive(Debug, Default)]
pub struct Observer {
    /// Number of quorum queue members on each node.
    load: BTreeMap<NodeId, u64>,
    load_updated_at: Option<Timestamp>,
    /// The latest result of [`Cluster::downtimes`](cluster::Cluster::downtimes).
    pub(crate) downtimes: BTreeMap<NodeId, Millis>,
}

impl Observer {
    /// Counts a member that is about to be added to `node`, until the next refresh.
    pub(crate) fn add_expected_member(&mut self, node: NodeId) {
        *self.load.entry(node).or_insert(0) += 1;
    }

    fn refresh_load(&mut self, now: Timestamp, state: &State) {
        if self.load_updated_at.is_some_and(|at| at <= now && at + LOAD_CACHE_TTL > now) {
            return;
        }
        self.load_updated_at = Some(now);
        self.load.clear();
        for member in state.all_queues().flat_map(|queue| &queue.members) {
            *self.load.entry(member.node).or_insert(0) += 1;
        }
    }

    /// Returns the cluster's nodes, excluding previous incarnations.
    fn nodes(&self, state: &State, is_up: impl Fn(NodeId) -> bool) -> Vec<Node> {
        let nodes = state.nodes().filter(|node| !node.lost);
        let node = |node: &Arc<metadata::objects::node::Node>| Node {
            id: node.id,
            name: Arc::from(&*node.name),
            is_up: is_up(node.id),
            downtime: self.downtimes.get(&node.id).copied(),
            is_drained: node.maintenance,
            hosts_queues: node.role == NodeRole::Full,
            zone: node.zone.as_deref().map(Arc::from),
            load: self.load.get(&node.id).copied().unwrap_or(0),
        };
        nodes.map(node).collect()
    }

    fn member(state: &State, queue: QueueId, member: &MemberStatus) -> Member {
        let node = state.node(member.node);
        // A previous incarnation has lost all its data; the current node of that name inherits its
        // members.
        let replaced_by = node.filter(|node| node.lost).and_then(|node| {
            state.nodes().find(|other| !other.lost && other.name == node.name).map(|other| other.id)
        });
        let recorded = state.queue_by_id(queue).and_then(|queue| queue.member(member.node));
        let is_lost = recorded.is_some_and(|recorded| recorded.stage == MemberStage::Lost);
        let replacement = replaced_by.or(is_lost.then_some(member.node));
        Member {
            node: member.node,
            name: node.map(|node| Arc::from(&*node.name)),
            is_voter: member.is_voter,
            match_index: member.matched,
            data: replacement
                .map_or(ReplicaData::Intact, |replacement| ReplicaData::Lost { replacement }),
        }
    }

    /// Returns the desired and observed state of a queue, or `None` if it does not exist or has no
    /// local replica.
    pub fn observe(
        &mut self,
        backend: &impl MembershipBackend,
        id: QueueId,
        cx: ObserveContext,
    ) -> Option<(DesiredState, ObservedState)> {
        let state = backend.state();
        let queue = state.queue_by_id(id)?;
        let status = backend.status(id)?;
        let desired = cx.settings.desired(&state, queue);
        self.refresh_load(cx.now, &state);
        let nodes = self.nodes(&state, |node| backend.is_up(node));
        let members = status.members.iter().map(|member| Self::member(&state, id, member));
        let members: Vec<Member> = members.collect();
        let unstarted = queue.members.iter().filter(|member| {
            let is_member = members.iter().any(|peer| peer.node == member.node);
            matches!(member.stage, MemberStage::Unstarted | MemberStage::Lost) && !is_member
        });
        let observed = ObservedState {
            queue: id,
            local_id: backend.local_id(),
            leadership: match status.role {
                Role::Leader { .. } => Leadership::Local,
                Role::Follower { leader, .. } => Leadership::NotLeader(leader),
            },
            nodes: nodes.into(),
            unstarted: unstarted.map(|member| member.node).collect(),
            outgoing: queue.members.iter().filter_map(|member| member.replaces).collect(),
            members,
            is_changing: status.is_changing || cx.is_busy,
            last_index: status.last.unwrap_or(0),
            transfer_bytes: status.catch_up_bytes,
            disk_headroom: BTreeMap::new(),
            failed_nodes: cx.failed_nodes,
        };
        Some((desired, observed))
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};

    use super::*;

    const QUEUE: QueueId = QueueId(7);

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
                zone,
                feature_level: None,
            };
            state.apply(Command::PutNode(put)).unwrap();
        }
        state
    }

    fn data(state: &State, node: u64) -> (Option<String>, ReplicaData) {
        let status = MemberStatus { node: NodeId(node), is_voter: true, matched: Some(3) };
        let member = Observer::member(state, QUEUE, &status);
        assert_eq!(
            (member.node, member.is_voter, member.match_index),
            (NodeId(node), true, Some(3))
        );
        (member.name.map(|name| name.to_string()), member.data)
    }

    #[test]
    fn previous_incarnations_are_excluded() {
        let (state, mut observer) = (state(), Observer::default());
        observer.refresh_load(Timestamp(1), &state);
        observer.add_expected_member(NodeId(2));
        let summary = |observer: &Observer| -> Vec<(u64, bool, bool, u64)> {
            let nodes = observer.nodes(&state, |node| node != NodeId(4));
            nodes.iter().map(|node| (node.id.0, node.is_up, node.hosts_queues, node.load)).collect()
        };
        let expected = [(1, true, true, 0), (2, true, true, 1), (4, false, true, 0)];
        let witness = (5, true, false, 0);
        assert_eq!(summary(&observer), [&expected[..], &[witness]].concat());
        assert_eq!(observer.nodes(&state, |_| true)[0].zone.as_deref(), Some("east"));
        // The expected member is counted until the cache expires.
        observer.refresh_load(Timestamp(LOAD_CACHE_TTL.0), &state);
        assert_eq!(summary(&observer)[1].3, 1);
        observer.refresh_load(Timestamp(LOAD_CACHE_TTL.0 + 1), &state);
        assert_eq!(summary(&observer)[1].3, 0);
    }

    #[test]
    fn lost_member_points_to_current_incarnation() {
        let mut state = state();
        let c = || Some("c".to_owned());
        assert_eq!(data(&state, 3), (c(), ReplicaData::Lost { replacement: NodeId(4) }));
        assert_eq!(data(&state, 4), (c(), ReplicaData::Intact));
        assert_eq!(data(&state, 9), (None, ReplicaData::Intact), "unknown node");
        // Forgetting the new incarnation leaves the member without a node.
        state.apply(Command::ForgetNode { id: 4 }).unwrap();
        assert_eq!(data(&state, 3), (c(), ReplicaData::Intact));
    }
}
