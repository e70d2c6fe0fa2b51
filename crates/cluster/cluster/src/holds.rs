//! Decides which publishes wait for memory or disk space.
//!
//! | Condition | Holds the publishes |
//! |---|---|
//! | A node has marked a queue as the cause of a shortage | To that queue |
//! | A node has an alarm | To the queues that cannot store a message without that node |
//! | Too many publishes of this node wait for unresponsive queues | Of its clients to those queues |
//! | This node has a memory alarm | Of all its connections, which would buffer them |
//! | A virtual host has reached its storage limit | Of all its connections |

use std::collections::{BTreeMap, BTreeSet};

use metadata::objects::Name;
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::flow::{FlowCause, FlowReason};
use model::id::{NodeId, QueueId};

use crate::Cluster;
use crate::alarms::ResourceReport;

/// A snapshot of the conditions that hold publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holds {
    pub(crate) local: ResourceReport,
    /// The last report of each connected peer.
    pub(crate) peers: BTreeMap<NodeId, ResourceReport>,
    /// The unresponsive queues for which this node buffers no further publishes.
    pub(crate) stalled: BTreeSet<QueueId>,
    /// The virtual hosts that have reached their storage limit.
    pub(crate) full_vhosts: BTreeSet<Name>,
    /// Those among them whose messages must not multiply.
    pub(crate) paused_vhosts: BTreeSet<Name>,
}

impl Holds {
    /// Why a connection to this node may publish nothing. `vhost` is `None` before it has named one.
    pub fn of_connection(&self, vhost: Option<&str>) -> Option<FlowReason> {
        if self.local.alarms.memory {
            return Some(FlowReason::MemoryAlarm);
        }
        self.full_vhosts.contains(vhost?).then_some(FlowReason::StorageLimit)
    }

    /// Whether the disk of `node` is full or stalled. `local` is this node.
    pub fn has_failing_disk(&self, local: NodeId, node: NodeId) -> bool {
        let report = if node == local { Some(&self.local) } else { self.peers.get(&node) };
        report.is_some_and(|report| report.alarms.disk || report.is_disk_stalled)
    }

    pub(crate) fn may_hold_queues(&self) -> bool {
        !self.stalled.is_empty() || self.reports().any(|it| *it != ResourceReport::default())
    }

    pub(crate) fn reports(&self) -> impl Iterator<Item = &ResourceReport> {
        self.peers.values().chain([&self.local])
    }

    /// Why publishes to `queue` wait, and for which node. Ignores the marks of the nodes `exempt`.
    fn of_queue(
        &self,
        local: NodeId,
        state: &State,
        queue: &Queue,
        exempt: &[NodeId],
    ) -> Option<(FlowReason, NodeId)> {
        let nodes = state.storing_nodes(queue);
        let connected = || {
            let report =
                |node| if node == local { Some(&self.local) } else { self.peers.get(&node) };
            nodes.iter().filter_map(move |&node| Some((node, report(node)?)))
        };
        let mark = connected()
            .filter(|(node, _)| !exempt.contains(node))
            .find_map(|(node, report)| Some((*report.marks.get(&queue.id)?, node)));
        mark.or_else(|| {
            let alarm = connected().find_map(|(node, it)| Some((it.alarms.reason()?, node)))?;
            let with_space = connected().filter(|(_, report)| !report.alarms.any()).count();
            (!queue.has_raft_group() || with_space * 2 <= nodes.len()).then_some(alarm)
        })
    }
}

impl Cluster {
    /// Why publishes to `queue` wait, apart from the holds [of a connection](Holds::of_connection).
    pub fn queue_hold(&self, state: &State, queue: &Queue) -> Option<FlowCause> {
        self.hold_except(state, queue, &[])
    }

    /// Like [`Self::queue_hold`], for a publish that this node has not buffered yet.
    pub fn publisher_hold(&self, state: &State, queue: &Queue) -> Option<FlowCause> {
        self.queue_hold(state, queue).or_else(|| {
            let is_stalled = self.alarms.holds().stalled.contains(&queue.id);
            is_stalled.then(|| FlowReason::QueueUnavailable.of_queue(&queue.name))
        })
    }

    /// Like [`Self::queue_hold`], for messages that are removed from `source`. They do not fill a node
    /// that stores both queues.
    pub fn move_hold(&self, state: &State, source: &Queue, target: &Queue) -> Option<FlowCause> {
        self.hold_except(state, target, &state.storing_nodes(source))
    }

    /// Like [`Self::queue_hold`], without the marks.
    pub fn alarm_hold(&self, state: &State, queue: &Queue) -> Option<FlowCause> {
        self.hold_except(state, queue, &state.storing_nodes(queue))
    }

    fn hold_except(&self, state: &State, queue: &Queue, exempt: &[NodeId]) -> Option<FlowCause> {
        let (reason, node) = self.alarms.holds().of_queue(self.local.node, state, queue, exempt)?;
        let (node, queue) = (state.node_name(node).into(), Name::clone(&queue.name));
        Some(FlowCause { reason, node: Some(node), queue: Some(queue) })
    }
}

#[cfg(test)]
mod tests {
    use metadata::objects::member::Member;
    use metadata::objects::queue::QueueKind;
    use model::id::QueueId;

    use super::*;
    use crate::alarms::Alarms;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn queue(kind: QueueKind, nodes: &[NodeId]) -> Queue {
        let member = |node: &NodeId| Member::initial(QueueId(7), *node);
        let is_classic = kind == QueueKind::Classic;
        Queue {
            id: QueueId(7),
            vhost: "/".into(),
            name: "q".into(),
            kind,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: amq_protocol_types::FieldTable::default(),
            user_who_performed_action: "guest".into(),
            home: if is_classic { nodes[0] } else { NodeId(0) },
            journal: None,
            members: nodes.iter().filter(|_| !is_classic).map(member).collect(),
            delayed_exchange: None,
            is_paused: false,
            paused_groups: <_>::default(),
            overrides: <_>::default(),
            conversion: None,
        }
    }

    /// The view of the first node. Each letter is a node: `d` has a disk alarm, `m` has a memory alarm,
    /// `q` has marked the queue, `-` is healthy and `x` is not connected.
    fn holds(nodes: &str) -> Holds {
        let report = |letter| {
            let mark = (letter == 'q').then_some((QueueId(7), FlowReason::DiskShortage));
            let alarms = Alarms { memory: letter == 'm', disk: letter == 'd', journal_full: false };
            ResourceReport { alarms, marks: mark.into_iter().collect(), is_disk_stalled: false }
        };
        let connected = NODES.into_iter().zip(nodes.chars()).filter(|(_, letter)| *letter != 'x');
        let mut peers: BTreeMap<_, _> = connected.map(|(node, it)| (node, report(it))).collect();
        Holds { local: peers.remove(&NODES[0]).unwrap(), peers, ..Holds::default() }
    }

    fn reason(nodes: &str, queue: &Queue) -> Option<FlowReason> {
        holds(nodes).of_queue(NODES[0], &State::new(), queue, &[]).map(|(reason, _)| reason)
    }

    #[test]
    fn an_alarm_holds_only_the_classic_queues_of_its_node() {
        let queue = queue(QueueKind::Classic, &NODES[1..2]);
        assert_eq!(reason("d-m", &queue), None);
        assert_eq!(reason("-d-", &queue), Some(FlowReason::DiskAlarm));
        assert_eq!(reason("-m-", &queue), Some(FlowReason::MemoryAlarm));
    }

    #[test]
    fn a_replicated_queue_continues_while_a_connected_majority_has_space() {
        let queue = queue(QueueKind::Quorum, &NODES);
        for nodes in ["d--", "-m-", "--x", "-xx"] {
            assert_eq!(reason(nodes, &queue), None, "{nodes}");
        }
        for nodes in ["dd-", "-dx", "d-m"] {
            assert_eq!(reason(nodes, &queue), Some(FlowReason::DiskAlarm), "{nodes}");
        }
    }

    #[test]
    fn the_mark_of_one_member_holds_a_queue_unless_that_node_is_exempt() {
        let queue = queue(QueueKind::Stream, &NODES);
        let hold = |exempt| holds("--q").of_queue(NODES[0], &State::new(), &queue, exempt);
        assert_eq!(hold(&NODES[..2]), Some((FlowReason::DiskShortage, NODES[2])));
        assert_eq!(hold(&NODES[2..]), None);
    }

    #[test]
    fn only_a_local_memory_alarm_or_the_storage_limit_holds_a_whole_connection() {
        assert_eq!(holds("m--").of_connection(None), Some(FlowReason::MemoryAlarm));
        let holds = Holds { full_vhosts: ["full".into()].into(), ..holds("dmq") };
        assert_eq!(holds.of_connection(Some("/")), None);
        assert_eq!(holds.of_connection(Some("full")), Some(FlowReason::StorageLimit));
    }
}
