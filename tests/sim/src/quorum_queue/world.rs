//! Shared state of a quorum queue simulation run.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::boot::{self, DefaultUser};
use metadata::command::{Command as Declared, DeclareQueue};
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use queue_shard::command::Command;
use raft::sim::watch;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::disk::DurableState;
use super::net::Network;
use super::node::Node;
use super::oracle::Oracle;
use super::plan::Plan;
use super::rng::{Rng, mix};

const FIRST_QUEUE_ID: u64 = State::FIRST_QUEUE_ID.0;

/// The nodes, network and oracle of a run.
pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) start: Instant,
    pub(super) rng: Mutex<Rng>,
    pub(super) net: Mutex<Network>,
    pub(super) oracle: Mutex<Oracle>,
    /// Used by the nodes to route dead letters.
    pub(super) metadata: State,
    nodes: Mutex<BTreeMap<NodeId, Arc<Node>>>,
    /// Next boot number and disk contents of each node that is down.
    down_nodes: Mutex<BTreeMap<NodeId, (u64, DurableState)>>,
    /// Incremented to wake tasks that wait for node or network changes.
    pub(super) changed: watch::Sender<u64>,
    /// Wakes senders that wait on a full link.
    pub(super) capacity_freed: Notify,
    trace_digest: Mutex<u64>,
    verbose: bool,
    failure: Mutex<Option<String>>,
    pub(super) failed: watch::Sender<bool>,
}

/// Builds metadata with one virtual host that contains all queues.
fn initial_metadata(queues: u64) -> State {
    let mut state = State::new();
    let user = DefaultUser { name: "guest".into(), password_hash: String::new(), tags: Vec::new() };
    let declare = |queue| {
        Declared::DeclareQueue(DeclareQueue {
            vhost: "/".into(),
            name: World::queue_name(QueueId(FIRST_QUEUE_ID + queue)).into(),
            generated: false,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: amq_protocol_types::FieldTable::default(),
            user: "guest".into(),
            home: NodeId(0),
            members: Vec::new(),
            offline_members: Vec::new(),
        })
    };
    for command in boot::commands("/", user).into_iter().chain((0..queues).map(declare)) {
        state.apply(command).expect("bootstrap command applies");
    }
    state
}

impl World {
    pub(super) fn new(plan: Plan) -> Arc<Self> {
        let mut rng = Rng::new(plan.seed ^ 0x51);
        let net = Network::new(rng.fork(), plan.net);
        let down_nodes = (1..=plan.nodes).map(|node| (NodeId(node), (1, DurableState::default())));
        Arc::new(Self {
            start: Instant::now(),
            net: Mutex::new(net),
            oracle: Mutex::new(Oracle::new(&plan)),
            metadata: initial_metadata(plan.queues),
            nodes: Mutex::default(),
            down_nodes: Mutex::new(down_nodes.collect()),
            changed: watch::Sender::new(0),
            capacity_freed: Notify::new(),
            trace_digest: Mutex::new(plan.seed),
            verbose: std::env::var_os("SIM_TRACE").is_some(),
            failure: Mutex::default(),
            failed: watch::Sender::new(false),
            rng: Mutex::new(rng),
            plan,
        })
    }

    /// Mixes an event and its time into the digest that is used to check determinism.
    pub(super) fn trace(&self, kind: u64, values: &[u64]) {
        let now = self.elapsed();
        let mut trace = self.trace_digest.lock();
        for value in [now, kind].iter().chain(values) {
            *trace = mix(trace.wrapping_mul(31).wrapping_add(*value));
        }
        if self.verbose {
            println!("{now:>7} {kind} {values:?}");
        }
    }

    /// Prints a message if `SIM_TRACE` is set.
    pub(super) fn log(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>7} -- {}", self.elapsed(), message());
        }
    }

    pub(super) fn digest(&self) -> u64 {
        *self.trace_digest.lock()
    }

    /// Returns the virtual milliseconds since the start of the run.
    pub(super) fn elapsed(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Fails the run. Only the first failure is kept.
    pub(super) fn fail(&self, message: String) {
        self.log(|| format!("FAILED: {message}"));
        let mut failure = self.failure.lock();
        if failure.is_none() {
            *failure = Some(format!("at {} ms: {message}", self.elapsed()));
        }
        drop(failure);
        self.failed.send_replace(true);
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(super) fn queues(&self) -> Vec<QueueId> {
        (0..self.plan.queues).map(|queue| QueueId(FIRST_QUEUE_ID + queue)).collect()
    }

    pub(super) fn queue_name(queue: QueueId) -> String {
        format!("q{}", queue.0 - FIRST_QUEUE_ID)
    }

    /// Returns the queue's target for at-least-once dead-lettering, if any.
    pub(super) fn dead_letter_target(&self, queue: QueueId) -> Option<QueueId> {
        let next = QueueId(queue.0 + 1);
        (self.plan.at_least_once && next.0 < FIRST_QUEUE_ID + self.plan.queues).then_some(next)
    }

    /// Returns the queue's members, starting with the node that bootstraps the group.
    pub(super) fn members(&self, queue: QueueId) -> Vec<NodeId> {
        let nodes = self.plan.nodes;
        (0..self.plan.members).map(|offset| NodeId((queue.0 + offset) % nodes + 1)).collect()
    }

    pub(super) fn node_ids(&self) -> Vec<NodeId> {
        (1..=self.plan.nodes).map(NodeId).collect()
    }

    /// Returns the nodes that are up, ordered by ID.
    pub(super) fn live_nodes(&self) -> Vec<Arc<Node>> {
        self.nodes.lock().values().cloned().collect()
    }

    pub(super) fn node(&self, id: NodeId) -> Option<Arc<Node>> {
        self.nodes.lock().get(&id).cloned()
    }

    pub(super) fn is_alive(&self, local: NodeBoot) -> bool {
        self.nodes.lock().get(&local.node).is_some_and(|node| node.local == local)
    }

    /// Starts a node that is down.
    pub(super) fn boot(self: &Arc<Self>, id: NodeId) {
        let Some((boot, durable_state)) = self.down_nodes.lock().remove(&id) else { return };
        self.trace(1, &[id.0, boot]);
        self.oracle.lock().on_node_started(id);
        let local = NodeBoot { node: id, boot };
        let node = Node::start(self, local, durable_state);
        self.nodes.lock().insert(id, Arc::clone(&node));
        if boot > 1 {
            for queue in self.queues() {
                node.post(Command::Open(Node::queue_spec(queue, self)));
            }
        }
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Declares all queues, on nodes that have just started for the first time.
    pub(super) fn declare_queues(&self) {
        for node in self.live_nodes() {
            for queue in self.queues() {
                node.post(Command::Open(Node::queue_spec(queue, self)));
            }
        }
    }

    /// Simulates a power loss on a node.
    pub(super) fn crash(&self, id: NodeId) {
        let Some(node) = self.nodes.lock().remove(&id) else { return };
        self.trace(2, &[id.0]);
        let durable_state = node.crash();
        self.down_nodes.lock().insert(id, (node.local.boot + 1, durable_state));
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Crashes and drops all nodes to break reference cycles.
    pub(super) fn shutdown(&self) {
        let nodes = std::mem::take(&mut *self.nodes.lock());
        for node in nodes.into_values() {
            drop(node.crash());
        }
    }
}
