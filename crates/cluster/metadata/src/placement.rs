//! Chooses the nodes of a new queue.
//!
//! The declaring node decides once and records the result in the command, because the inputs may
//! change before the command is applied.

use std::borrow::Cow;

use amq_protocol_types::FieldTable;
use model::id::NodeId;

use crate::arguments;
use crate::checks::arguments::requested_kind;
use crate::command::DeclareQueue;
use crate::objects::node::Node;
use crate::objects::queue::QueueKind;
use crate::state::State;

/// With more queues than this, balanced placement uses a hash instead of counting queues per node.
const MAX_COUNTED_QUEUES: usize = 1000;

/// Selects the node that leads a new queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locator {
    /// The declaring node.
    ClientLocal,
    /// Spreads the queues over the nodes.
    Balanced,
}

impl Locator {
    /// Parses a locator, including the older names that RabbitMQ treats as `balanced`.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "client-local" => Some(Self::ClientLocal),
            "balanced" | "least-leaders" | "min-masters" | "random" => Some(Self::Balanced),
            _ => None,
        }
    }
}

/// The settings for a queue whose arguments and policy do not specify them.
#[derive(Debug, Clone, Copy)]
pub struct Defaults {
    /// The number of members of a quorum queue or stream.
    pub group_size: u64,
    /// The number of copies of a durable classic queue.
    pub classic_group_size: u64,
    pub locator: Locator,
}

/// What the declaring node knows about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Healthy,
    /// The node runs, but its disk is full or stalled.
    Impaired,
    Down,
}

impl Condition {
    /// The lower, the better the node suits a new queue.
    fn rank(self) -> u8 {
        match self {
            Self::Healthy => 0,
            Self::Impaired => 1,
            Self::Down => 2,
        }
    }
}

/// Chooses the home node and the members of a new queue.
pub fn place(
    state: &State,
    declaring_node: NodeId,
    declare: &mut DeclareQueue,
    defaults: Defaults,
    condition: impl Fn(NodeId) -> Condition,
) {
    let DeclareQueue { vhost, name, .. } = &*declare;
    let arguments = state.resolve_queue_arguments(declare);
    let kind = requested_kind(&arguments);
    let size = match kind {
        QueueKind::Classic => {
            let has_history =
                arguments.contains_key("x-history-length") && state.may_start_in_group(declare);
            Some(state.initial_copies(declare, defaults.classic_group_size))
                .filter(|it| *it > 1 || has_history)
        }
        QueueKind::Quorum | QueueKind::Stream => {
            Some(declared_size(state, vhost, name, &arguments, defaults.group_size))
        }
    };
    let locator = locator(state, kind, vhost, name, &arguments, defaults);
    let home = || choose_home(state, declaring_node, declare, locator, &condition);
    let first = match (kind, locator) {
        (_, Locator::ClientLocal) => Some(declaring_node),
        (QueueKind::Classic, Locator::Balanced) => Some(home()),
        (QueueKind::Quorum | QueueKind::Stream, Locator::Balanced) => None,
    };
    let (home, members) = match size {
        Some(_) if state.storing_node_count() == 0 => (declaring_node, vec![declaring_node]),
        Some(size) => (declaring_node, choose_members(state, first, declare, size, &condition)),
        None => (home(), Vec::new()),
    };
    declare.offline_members = late_members(&members, |node| condition(node) != Condition::Down);
    (declare.home, declare.members) = (home, members);
}

/// Returns the home node of a new classic queue.
///
/// A non-exclusive queue that has the `balanced` locator, or is declared on a witness, a drained node
/// or a failing disk, goes to the healthy node with the fewest such queues, or to one chosen by hash
/// if the cluster has more than `MAX_COUNTED_QUEUES` queues. Any other goes to the declaring node.
fn choose_home(
    state: &State,
    declaring_node: NodeId,
    declare: &DeclareQueue,
    locator: Locator,
    condition: impl Fn(NodeId) -> Condition,
) -> NodeId {
    let DeclareQueue { vhost, name, exclusive_owner, .. } = declare;
    let is_preferred =
        |node: &Node| node.accepts_new_queues() && condition(node.id) == Condition::Healthy;
    let can_host = state.node(declaring_node).is_none_or(|node| node.can_host_queues());
    let accepts = state.node(declaring_node).is_none_or(|node| is_preferred(node));
    if exclusive_owner.is_some() || (locator == Locator::ClientLocal && accepts) {
        return declaring_node;
    }
    let load = |node: NodeId| {
        let classic = state.all_queues().filter(|queue| queue.kind == QueueKind::Classic);
        (state.queues_by_id.len() <= MAX_COUNTED_QUEUES)
            .then(|| classic.filter(|queue| queue.home == node).count())
    };
    state
        .nodes()
        .filter(|node| if can_host { is_preferred(node) } else { node.can_host_queues() })
        .min_by_key(|node| {
            let hash = placement_hash(vhost, name, node.id);
            (condition(node.id).rank(), node.maintenance, load(node.id), hash)
        })
        .map_or(declaring_node, |node| node.id)
}

/// Returns up to `size` member nodes of a new Raft group, initial leader first.
///
/// Nodes are chosen as [`spread_across_zones`] does, starting with `first` and continuing in a
/// per-queue hash order. Outages and drains are temporary, so they never reduce the number of members.
fn choose_members(
    state: &State,
    first: Option<NodeId>,
    declare: &DeclareQueue,
    size: u64,
    condition: impl Fn(NodeId) -> Condition,
) -> Vec<NodeId> {
    let mut nodes: Vec<&Node> =
        state.nodes().filter(|node| node.can_host_queues()).map(AsRef::as_ref).collect();
    nodes.sort_by_key(|node| {
        (Some(node.id) != first, placement_hash(&declare.vhost, &declare.name, node.id))
    });
    let size = round_size(size.min(nodes.len() as u64));
    spread_across_zones(nodes, usize::try_from(size).unwrap_or(usize::MAX), condition)
}

/// Rounds an even size down, because its last member tolerates no further failure. The second
/// member stays, because it is the only copy that survives the loss of the first.
fn round_size(size: u64) -> u64 {
    if size == 2 { size } else { size.saturating_sub(1) | 1 }
}

/// Returns the `members` that join the group later, because waiting for their nodes would leave it
/// without a majority. If all are offline, they bootstrap the group when they return.
pub(crate) fn late_members(members: &[NodeId], is_up: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let offline: Vec<NodeId> = members.iter().copied().filter(|node| !is_up(*node)).collect();
    let lacks_majority = offline.len() * 2 >= members.len();
    if lacks_majority && offline.len() < members.len() { offline } else { Vec::new() }
}

/// Returns the group size that a queue requests, or else `default`. Unless it is 2, it is rounded
/// to an odd number. A quorum queue uses `x-quorum-initial-group-size`. A stream uses the policy key
/// `initial-cluster-size`, or else `x-initial-cluster-size`.
pub fn declared_size(
    state: &State,
    vhost: &str,
    queue: &str,
    table: &FieldTable,
    default: u64,
) -> u64 {
    let requested = if requested_kind(table) == QueueKind::Stream {
        let vhost = state.vhosts.get(vhost);
        let policy = vhost.and_then(|vhost| vhost.policy_for_new_queue(QueueKind::Stream, queue));
        let size =
            policy.and_then(|policy| policy.definition.get("initial-cluster-size")?.as_i64());
        size.filter(|size| *size > 0)
            .or_else(|| arguments::integer(table, "x-initial-cluster-size"))
    } else {
        arguments::integer(table, "x-quorum-initial-group-size")
    };
    round_size(requested.and_then(|size| u64::try_from(size).ok()).unwrap_or(default))
}

/// As in RabbitMQ, the policy takes precedence over the arguments, and an unknown name in the
/// unvalidated `x-queue-master-locator` means `client-local`.
fn locator(
    state: &State,
    kind: QueueKind,
    vhost: &str,
    queue: &str,
    table: &FieldTable,
    defaults: Defaults,
) -> Locator {
    let policy = state.vhosts.get(vhost).and_then(|vhost| vhost.policy_for_new_queue(kind, queue));
    policy
        .and_then(|policy| policy.definition.get("queue-leader-locator")?.as_str().map(Cow::from))
        .or_else(|| arguments::string(table, "x-queue-leader-locator"))
        .or_else(|| arguments::string(table, "x-queue-master-locator"))
        .map_or(defaults.locator, |name| Locator::parse(&name).unwrap_or(Locator::ClientLocal))
}

/// Picks `size` nodes, preferring healthy nodes, then those that are not drained, then the least used
/// zone, then the given order. All nodes without a zone count as one zone.
fn spread_across_zones(
    mut nodes: Vec<&Node>,
    size: usize,
    condition: impl Fn(NodeId) -> Condition,
) -> Vec<NodeId> {
    let mut chosen: Vec<&Node> = Vec::new();
    while chosen.len() < size && !nodes.is_empty() {
        let zone_count =
            |node: &Node| chosen.iter().filter(|other| other.zone == node.zone).count();
        // `min_by_key` returns the first minimum, which preserves the given order.
        let rank = |node: &Node| (condition(node.id).rank(), node.maintenance, zone_count(node));
        let index =
            (0..nodes.len()).min_by_key(|index| rank(nodes[*index])).expect("nodes is not empty");
        chosen.push(nodes.remove(index));
    }
    chosen.into_iter().map(|node| node.id).collect()
}

fn placement_hash(vhost: &str, queue: &str, node: NodeId) -> u64 {
    model::hash::placement(&[vhost.as_bytes(), &[0], queue.as_bytes(), &[0], &node.0.to_le_bytes()])
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde_json::json;

    use super::*;
    use crate::command::{Command, PutNode};
    use crate::fixture::{integer, policy, table, text};
    use crate::objects::node::NodeRole;
    use crate::objects::vhost::Vhost;

    const DEFAULTS: Defaults =
        Defaults { group_size: 3, classic_group_size: 1, locator: Locator::ClientLocal };

    fn cluster(queue_hosts: u64, witnesses: u64) -> State {
        let mut state = State::new();
        for id in 1..=queue_hosts + witnesses {
            let role = if id <= queue_hosts { NodeRole::Full } else { NodeRole::Witness };
            let name = format!("n{id}").into();
            let put = PutNode {
                id,
                name,
                address: String::new(),
                role,
                boot: 1,
                boot_nonces: Vec::new(),
                boot_ends: Vec::new(),
                zone: None,
                max_version: None,
            };
            state.apply(Command::PutNode(put)).unwrap();
        }
        state
    }

    fn placed(
        state: &State,
        node: NodeId,
        mut declare: DeclareQueue,
        defaults: Defaults,
        is_up: impl Fn(NodeId) -> bool,
    ) -> DeclareQueue {
        let condition = |node| if is_up(node) { Condition::Healthy } else { Condition::Down };
        super::place(state, node, &mut declare, defaults, condition);
        declare
    }

    fn quorum(name: &str, arguments: &FieldTable) -> DeclareQueue {
        let mut declare = crate::fixture::queue(name);
        declare.arguments = arguments.clone();
        declare.arguments.insert("x-queue-type".into(), text("quorum"));
        declare
    }

    fn place(state: &State, queue: &str, arguments: &FieldTable) -> Vec<u64> {
        let declare = placed(state, NodeId(2), quorum(queue, arguments), DEFAULTS, |_| true);
        declare.members.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn new_queues_avoid_a_failing_disk_while_a_healthy_one_exists() {
        let (state, local) = (cluster(4, 0), NodeId(2));
        let place = |mut declare, failing: &[u64]| {
            let condition = |node: NodeId| {
                if failing.contains(&node.0) { Condition::Impaired } else { Condition::Healthy }
            };
            super::place(&state, local, &mut declare, DEFAULTS, condition);
            declare
        };
        for name in ["a", "b", "c", "d", "e", "f"] {
            let (classic, group) =
                (crate::fixture::queue(name), quorum(name, &FieldTable::default()));
            assert_eq!(place(classic.clone(), &[1, 2, 4]).home, NodeId(3));
            assert_eq!(place(classic, &[1, 2, 3, 4]).home, local);
            assert!(!place(group.clone(), &[2]).members.contains(&local));
            let group = place(group, &[1, 2, 4]);
            assert_eq!((group.members[0], group.members.len()), (NodeId(3), 3));
            assert_eq!(group.offline_members, []);
        }
    }

    #[test]
    fn a_witness_is_the_home_only_of_exclusive_queues() {
        let (state, witness) = (cluster(2, 1), NodeId(3));
        let mut declare = crate::fixture::queue("q");
        let home = |declare: &DeclareQueue, up: &[u64]| {
            placed(&state, witness, declare.clone(), DEFAULTS, |node| up.contains(&node.0)).home
        };
        assert_eq!([home(&declare, &[1, 3]), home(&declare, &[2, 3])], [NodeId(1), NodeId(2)]);
        assert_ne!(home(&declare, &[3]), witness);
        declare.exclusive_owner = Some(model::id::ConnectionId(1));
        assert_eq!(home(&declare, &[1, 2, 3]), witness);
    }

    #[test]
    fn declaring_node_leads_and_group_size_is_odd_or_two() {
        let no_arguments = FieldTable::default();
        assert_eq!(place(&State::new(), "q", &no_arguments), [2], "no registered nodes");
        for (queue_hosts, expected) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 3)] {
            let placed = place(&cluster(queue_hosts, 1), "q", &no_arguments);
            assert_eq!(placed.len(), expected, "{queue_hosts} nodes");
            assert!(placed.iter().all(|node| *node <= queue_hosts), "no witness");
            assert!(queue_hosts < 2 || placed[0] == 2);
        }
        let state = cluster(7, 0);
        for (size, expected) in [(1, 1), (2, 2), (4, 3), (5, 5), (100, 7), (0, 1)] {
            let arguments = table([("x-quorum-initial-group-size", integer(size))]);
            assert_eq!(place(&state, "q", &arguments).len(), expected, "requested size {size}");
        }
    }

    #[test]
    fn prefers_online_nodes_and_then_those_that_are_not_drained() {
        let mut state = cluster(5, 0);
        let no_arguments = FieldTable::default();
        let is_up = |node: NodeId| node.0 != 4 && node.0 != 5;
        let place = |state: &State| {
            let members =
                placed(state, NodeId(2), quorum("q", &no_arguments), DEFAULTS, is_up).members;
            members.into_iter().map(|node| node.0).collect::<Vec<u64>>()
        };
        let mut found = place(&state);
        assert_eq!(found[0], 2);
        found.sort_unstable();
        assert_eq!(found, [1, 2, 3]);
        state.apply(Command::SetMaintenance { id: 2, enabled: true }).unwrap();
        let found = place(&state);
        assert!(found == [1, 3, 2] || found == [3, 1, 2], "{found:?}");
        for id in [1, 3] {
            state.apply(Command::SetMaintenance { id, enabled: true }).unwrap();
        }
        assert!(place(&state).iter().all(|node| *node <= 3), "the other nodes are offline");
        for id in [4, 5] {
            state.apply(Command::SetMaintenance { id, enabled: true }).unwrap();
        }
        assert_eq!(place(&state)[0], 2, "drained nodes are used as a last resort");
    }

    #[test]
    fn drained_node_is_a_follower_unless_another_node_can_replace_it() {
        let stream = table([("x-queue-type", text("stream"))]);
        for (queue_hosts, size) in [(2, 2), (3, 3), (4, 3)] {
            let mut state = cluster(queue_hosts, 0);
            state.apply(Command::SetMaintenance { id: 2, enabled: true }).unwrap();
            for number in 0..20 {
                for arguments in [&FieldTable::default(), &stream] {
                    let found = place(&state, &format!("q{number}"), arguments);
                    assert!(found.len() == size && found[0] != 2, "{found:?}");
                    assert_eq!(found.contains(&2), queue_hosts < 4, "{found:?}");
                }
            }
        }
    }

    #[test]
    fn offline_members_are_voters_unless_they_would_block_the_group() {
        let members = [NodeId(1), NodeId(2), NodeId(3)];
        assert_eq!(late_members(&members, |node| node != NodeId(3)), []);
        assert_eq!(late_members(&members, |node| node == NodeId(1)), members[1..]);
        assert_eq!(late_members(&members, |_| false), []);
        assert_eq!(late_members(&members[..2], |node| node == NodeId(1)), [NodeId(2)]);
    }

    #[test]
    fn members_are_spread_over_zones() {
        let mut state = State::new();
        for (id, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "b"), (6, "c")] {
            let (role, zone) = (NodeRole::Full, Some(zone.into()));
            let name = format!("n{id}").into();
            let put = PutNode {
                id,
                name,
                address: String::new(),
                role,
                boot: 1,
                boot_nonces: Vec::new(),
                boot_ends: Vec::new(),
                zone,
                max_version: None,
            };
            state.apply(Command::PutNode(put)).unwrap();
        }
        let zone = |node: &u64| state.node(NodeId(*node)).unwrap().zone.clone().unwrap();
        for number in 0..100 {
            let found = place(&state, &format!("queue-{number}"), &FieldTable::default());
            assert_eq!(found[0], 2, "the declaring node leads");
            let mut zones: Vec<_> = found.iter().map(zone).collect();
            zones.sort();
            assert_eq!(zones.iter().map(|zone| &**zone).collect::<Vec<_>>(), ["a", "b", "c"]);
        }
        let five = table([("x-quorum-initial-group-size", integer(5))]);
        let mut zones: Vec<_> = place(&state, "q", &five).iter().map(zone).collect();
        zones.sort();
        assert_eq!(zones.iter().map(|zone| &**zone).collect::<Vec<_>>(), ["a", "a", "b", "b", "c"]);
    }

    /// The policy takes precedence over the argument. A policy that does not apply is ignored.
    #[test]
    fn leader_locator_comes_from_argument_or_policy() {
        let mut state = cluster(5, 0);
        state.apply(Command::PutVhost(Vhost::named("/"))).unwrap();
        let leaders = |state: &State, arguments: &FieldTable| {
            let names = (0..50).map(|number| format!("q-{number}"));
            names.map(|name| place(state, &name, arguments)[0]).collect::<BTreeSet<u64>>()
        };
        let argument = |locator| table([("x-queue-leader-locator", text(locator))]);
        let (no_arguments, local, balanced) =
            (FieldTable::default(), argument("client-local"), argument("balanced"));
        let only_declaring_node = BTreeSet::from([2]);
        let all_nodes = BTreeSet::from([1, 2, 3, 4, 5]);
        assert_eq!(leaders(&state, &no_arguments), only_declaring_node);
        assert_eq!(leaders(&state, &balanced), all_nodes);
        for older_name in ["least-leaders", "min-masters", "random"] {
            assert_eq!(leaders(&state, &argument(older_name)), all_nodes);
        }
        let put = |pattern, definition| Command::PutPolicy(policy("p", pattern, 0, definition));
        let spread = json!({"queue-leader-locator": "least-leaders"});
        state.apply(put("^other-", spread.clone())).unwrap();
        assert_eq!(leaders(&state, &no_arguments), only_declaring_node);
        state.apply(put("^q-", spread)).unwrap();
        assert_eq!(leaders(&state, &no_arguments), all_nodes);
        assert_eq!(leaders(&state, &local), all_nodes);
        state.apply(put("^q-", json!({"queue-leader-locator": "client-local"}))).unwrap();
        assert_eq!(leaders(&state, &no_arguments), only_declaring_node);
        assert_eq!(leaders(&state, &balanced), only_declaring_node);
        let classic_only = json!({"queue-leader-locator": "balanced", "queue-mode": "lazy"});
        state.apply(put("^q-", classic_only)).unwrap();
        assert_eq!(leaders(&state, &no_arguments), only_declaring_node);
        let defaults = Defaults { locator: Locator::Balanced, ..DEFAULTS };
        let with_default = |table| locator(&state, QueueKind::Quorum, "/", "q", table, defaults);
        assert_eq!(with_default(&no_arguments), Locator::Balanced);
        assert_eq!(with_default(&local), Locator::ClientLocal);
        // A drained node is not chosen as leader, even if it declares the queue.
        state.apply(Command::SetMaintenance { id: 2, enabled: true }).unwrap();
        assert!(!leaders(&state, &local).contains(&2) && !leaders(&state, &balanced).contains(&2));
    }

    #[test]
    fn balanced_locator_spreads_queues_evenly() {
        let state = cluster(5, 0);
        let balanced = table([("x-queue-leader-locator", text("balanced"))]);
        let (mut leaders, mut member_counts) = (BTreeMap::new(), BTreeMap::new());
        for number in 0..1000 {
            let placed = place(&state, &format!("queue-{number}"), &balanced);
            *leaders.entry(placed[0]).or_insert(0) += 1;
            for node in placed {
                *member_counts.entry(node).or_insert(0) += 1;
            }
        }
        assert!(leaders.values().all(|count| (140..260).contains(count)), "{leaders:?}");
        assert!(
            member_counts.values().all(|count| (500..700).contains(count)),
            "{member_counts:?}"
        );
    }
}
