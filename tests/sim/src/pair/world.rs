//! Shared state of a journal pair simulation run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use cluster::proposal::Proposal;
use cluster::proposer::Proposer;
use journal::journal::Journal;
use journal::listener::NoopListener;
use journal::options::Options;
use journal::sim::SimDisk;
use journal_pair::registry::PairRegistry;
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command, DeclareQueue, JournalChange, PutNode};
use metadata::objects::node::NodeRole;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use queue_shard::shards::Shards;
use raft::sim::watch;
use tokio::time::Instant;

use super::crash_point::{ArmedFault, CrashPoint};
use super::disk::Drive;
use super::group::MetadataGroup;
use super::net::Network;
use super::node::{self, Node};
use super::oracle::Oracle;
use super::plan::Plan;
use crate::quorum_queue::rng::{Rng, mix};

pub(super) const JOURNAL_UID: &str = "0123456789abcdef0123456789abcdef";
pub(super) const JOURNAL_NAME: &str = "orders";

/// Initial node IDs of the pair. A wipe gives a node a new ID.
pub(super) const PAIR: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// Added to a node's ID each time the node is wiped.
const WIPED_ID_OFFSET: u64 = 100;

/// The way in which a node crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CrashKind {
    /// The process is killed. Unsynced writes survive.
    Kill,
    /// Unsynced writes may be lost.
    PowerLoss,
}

/// State from which a crashed node restarts.
#[derive(Debug, Clone, Copy)]
struct DownNode {
    boot: u64,
    applied: u64,
}

/// The nodes, drives, network, metadata group and oracle of a run.
pub(super) struct World {
    pub(super) this: Weak<World>,
    pub(super) plan: Plan,
    pub(super) start: Instant,
    pub(super) rng: Mutex<Rng>,
    pub(super) net: Mutex<Network>,
    pub(super) oracle: Mutex<Oracle>,
    pub(super) group: Mutex<MetadataGroup>,
    /// Placeholder for components that require a journal but never write to it.
    pub(super) idle_journal: Arc<Journal>,
    drives: Mutex<BTreeMap<NodeId, Arc<Drive>>>,
    /// Current IDs of the pair. The primary, or its latest incarnation, comes first.
    pair: Mutex<[NodeId; 2]>,
    nodes: Mutex<BTreeMap<NodeId, Arc<Node>>>,
    down_nodes: Mutex<BTreeMap<NodeId, DownNode>>,
    pub(super) armed_faults: Mutex<Vec<ArmedFault>>,
    /// Makes the node's disk hang when the node reaches the crash point.
    pub(super) hangs_at: Mutex<Option<(NodeId, CrashPoint)>>,
    /// Set at the end of the fault phase.
    pub(super) faults_ended: AtomicBool,
    /// A node that must not be restarted yet.
    pub(super) absent: Mutex<Option<NodeId>>,
    /// Incremented to wake tasks that wait for node, network or log changes.
    pub(super) changed: watch::Sender<u64>,
    trace_digest: Mutex<u64>,
    verbose: bool,
    failure: Mutex<Option<String>>,
    pub(super) failed: watch::Sender<bool>,
}

impl World {
    pub(super) fn new(plan: Plan) -> Arc<Self> {
        let mut rng = Rng::new(plan.seed ^ 0x51);
        let net = Network::new(rng.fork(), plan.net);
        let count = if plan.dedicated_metadata_nodes { 5 } else { 3 };
        let node_ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let idle_journal =
            Journal::open(Options::new("/idle"), Arc::new(SimDisk::new(0)), Arc::new(NoopListener));
        let (idle_journal, recovery) = idle_journal.expect("journal opens on an empty disk");
        drop(recovery);
        let drives = node_ids
            .iter()
            .map(|node| (*node, Drive::new(*node, rng.fork(), plan.sync_latency)))
            .collect();
        let down_nodes =
            node_ids.iter().map(|node| (*node, DownNode { boot: 1, applied: 1 })).collect();
        let placeholder = NodeBoot { node: NodeId(0), boot: 0 };
        let (shards, pairs) = (Arc::new(Shards::new(1)), Arc::<PairRegistry>::default());
        let proposer = Arc::new(Proposer::new(placeholder));
        let idle_journal = Arc::new(idle_journal);
        let reference =
            node::new_metadata_store(&idle_journal, placeholder, &shards, &pairs, &proposer).0;
        let group = MetadataGroup::new(rng.fork(), reference);
        let world = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            start: Instant::now(),
            net: Mutex::new(net),
            oracle: Mutex::new(Oracle::default()),
            group: Mutex::new(group),
            idle_journal,
            drives: Mutex::new(drives),
            pair: Mutex::new(PAIR),
            nodes: Mutex::default(),
            down_nodes: Mutex::new(down_nodes),
            armed_faults: Mutex::default(),
            hangs_at: Mutex::default(),
            faults_ended: AtomicBool::new(false),
            absent: Mutex::default(),
            changed: watch::Sender::new(0),
            trace_digest: Mutex::new(plan.seed),
            verbose: std::env::var_os("SIM_TRACE").is_some(),
            failure: Mutex::default(),
            failed: watch::Sender::new(false),
            rng: Mutex::new(rng),
            plan,
        });
        let first =
            Proposal { sender: placeholder, first_seq: 1, commands: world.bootstrap_commands() };
        world.bootstrap(first.encode());
        world
    }

    /// Returns the encoded commands that create the nodes, the journal and its queues.
    fn bootstrap_commands(&self) -> Vec<bytes::Bytes> {
        let user =
            DefaultUser { name: "guest".into(), password_hash: String::new(), tags: Vec::new() };
        let node = |node: NodeId| {
            Command::PutNode(PutNode {
                id: node.0,
                name: Self::node_name(node).into(),
                address: String::new(),
                role: NodeRole::Full,
                boot: 0,
                boot_nonces: Vec::new(),
                zone: None,
            })
        };
        let backup = if self.plan.pair_later { 0 } else { PAIR[1].0 };
        let create = Command::ChangeJournal(JournalChange::Create {
            name: JOURNAL_NAME.into(),
            uid: JOURNAL_UID.into(),
            node: PAIR[0].0,
            backup,
            incarnation: 77,
        });
        let declare = |queue: u64| {
            let mut arguments = amq_protocol_types::FieldTable::default();
            let journal = amq_protocol_types::AMQPValue::LongString(JOURNAL_NAME.into());
            arguments.insert("x-journal".into(), journal);
            Command::DeclareQueue(DeclareQueue {
                vhost: "/".into(),
                name: format!("q{queue}").into(),
                generated: false,
                durable: true,
                auto_delete: false,
                exclusive_owner: None,
                arguments,
                user: "guest".into(),
                home: PAIR[0],
                members: Vec::new(),
                offline_members: Vec::new(),
            })
        };
        let commands = boot::commands("/", user)
            .into_iter()
            .chain(self.node_ids().into_iter().map(node))
            .chain([create])
            .chain((0..self.plan.queues).map(declare));
        commands.map(|command| command.encode()).collect()
    }

    /// Returns the node's name, which is the same for all of its incarnations.
    pub(super) fn node_name(node: NodeId) -> String {
        format!("node-{}", node.0 % WIPED_ID_OFFSET)
    }

    /// Returns the current node IDs of the pair.
    pub(super) fn pair(&self) -> [NodeId; 2] {
        *self.pair.lock()
    }

    pub(super) fn drive(&self, node: NodeId) -> Arc<Drive> {
        Arc::clone(&self.drives.lock()[&node])
    }

    pub(super) fn drives(&self) -> Vec<Arc<Drive>> {
        self.drives.lock().values().map(Arc::clone).collect()
    }

    /// Mixes an event and its time into the digest that is used to check determinism.
    pub(super) fn trace(&self, kind: u64, values: &[u64]) {
        let now = self.elapsed();
        let mut trace = self.trace_digest.lock();
        for value in [now, kind].iter().chain(values) {
            *trace = mix(*trace ^ value).wrapping_add(*value);
        }
        drop(trace);
        if self.verbose {
            println!("{now:>6} {kind} {values:?}");
        }
    }

    pub(super) fn log(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>6} {}", self.elapsed(), message());
        }
    }

    pub(super) fn digest(&self) -> u64 {
        *self.trace_digest.lock()
    }

    /// Returns the virtual milliseconds since the start of the run.
    pub(super) fn elapsed(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn notify_changed(&self) {
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Fails the run. Only the first failure is kept.
    pub(super) fn fail(&self, reason: String) {
        self.log(|| reason.clone());
        let now = self.elapsed();
        self.failure.lock().get_or_insert_with(|| format!("at {now} ms: {reason}"));
        self.failed.send_replace(true);
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Returns the journal's queues.
    pub(super) fn queues(&self) -> Vec<QueueId> {
        let state = self.group.lock().reference.state();
        state.queues_in_journal(JOURNAL_NAME).map(|queue| queue.id).collect()
    }

    pub(super) fn node_ids(&self) -> Vec<NodeId> {
        self.drives.lock().keys().copied().collect()
    }

    /// Returns the voters and learners of the metadata group.
    pub(super) fn voters_and_learners(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let pair = self.pair();
        self.node_ids()
            .into_iter()
            .partition(|node| !self.plan.dedicated_metadata_nodes || !pair.contains(node))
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
        if *self.absent.lock() == Some(id) {
            return;
        }
        let Some(DownNode { boot, applied }) = self.down_nodes.lock().remove(&id) else { return };
        self.trace(1, &[id.0, boot]);
        self.log(|| format!("node {id} starts"));
        let drive = self.drive(id);
        drive.disk.clear_faults();
        let node = Node::start(self, NodeBoot { node: id, boot }, drive, applied);
        self.nodes.lock().insert(id, node);
        self.notify_changed();
    }

    /// Crashes a node. Does nothing if the node is already down.
    pub(super) fn crash_node(&self, id: NodeId, kind: CrashKind) {
        let Some(node) = self.nodes.lock().remove(&id) else { return };
        self.trace(2, &[id.0, u64::from(kind == CrashKind::PowerLoss)]);
        self.log(|| format!("node {id} crashed: {kind:?}"));
        node.process.kill();
        node.dead.send_replace(true);
        self.on_node_crash(node.local);
        let drive = self.drive(id);
        let disk = &drive.disk;
        match kind {
            CrashKind::Kill => disk.kill(),
            CrashKind::PowerLoss => disk.crash(),
        }
        disk.clear_faults();
        // The persisted commit index may lag behind the entries that the node had applied.
        let lag = self.rng.lock().below(4);
        let down_node = DownNode {
            boot: node.local.boot + 1,
            applied: node.applied().saturating_sub(lag).max(1),
        };
        self.down_nodes.lock().insert(id, down_node);
        self.notify_changed();
    }

    /// Restarts a crashed node of the pair with an empty disk, a new ID and the same name. Does
    /// nothing if the node has the only copy of confirmed messages, a loss that no protocol
    /// survives.
    pub(super) fn wipe(self: &Arc<Self>, id: NodeId) {
        let mut down_nodes = self.down_nodes.lock();
        let Some(slot) = self.pair().iter().position(|node| *node == id) else { return };
        if !down_nodes.contains_key(&id)
            || self.faults_ended.load(Ordering::Relaxed)
            || *self.absent.lock() == Some(id)
            || !self.can_wipe(id)
        {
            return;
        }
        let new_id = NodeId(id.0 + WIPED_ID_OFFSET);
        self.log(|| format!("node {id} was wiped and is now node {new_id}"));
        self.trace(4, &[id.0, new_id.0]);
        down_nodes.remove(&id);
        down_nodes.insert(new_id, DownNode { boot: 1, applied: 1 });
        drop(down_nodes);
        let (drive, mut link_rng) = {
            let mut rng = self.rng.lock();
            (Drive::new(new_id, rng.fork(), self.plan.sync_latency), rng.fork())
        };
        {
            let mut drives = self.drives.lock();
            drives.remove(&id);
            drives.insert(new_id, drive);
        }
        self.pair.lock()[slot] = new_id;
        self.oracle.lock().on_wiped(id);
        let (voters, learners) = self.voters_and_learners();
        for node in self.live_nodes() {
            node.on_members_changed(voters.clone(), learners.clone());
        }
        for other in self.node_ids().into_iter().filter(|other| *other != new_id) {
            let (low, high) = (new_id.min(other), new_id.max(other));
            tokio::spawn(Arc::clone(self).run_link(low, high, link_rng.fork()));
        }
        self.boot(new_id);
    }

    /// Returns whether the journal can survive the loss of the node's disk.
    fn can_wipe(&self, id: NodeId) -> bool {
        let group = self.group.lock();
        // None of the node's proposals may still be in flight.
        let is_quiet = !group.has_pending();
        let state = group.reference.state();
        drop(group);
        let Some(journal) = state.journal(JOURNAL_NAME) else { return false };
        let never_activated = journal.term == 0
            && state
                .coordination_view(JOURNAL_UID)
                .register
                .is_some_and(|register| register.value <= 0);
        let has_no_copy = !journal.paired && journal.node != id;
        is_quiet
            && (never_activated || has_no_copy || self.oracle.lock().has_other_eligible_copy(id))
    }

    /// Restarts a node whose disk has failed, as its operator would.
    pub(super) async fn supervise(self: Arc<Self>, node: Arc<Node>) {
        let mut failed = node.failed.subscribe();
        let mut dead = node.dead.subscribe();
        let reason = tokio::select! {
            biased;
            _ = dead.wait_for(|dead| *dead) => return,
            failed = failed.wait_for(Option::is_some) => {
                failed.ok().and_then(|failed| failed.clone()).unwrap_or_default()
            }
        };
        if reason.contains("panicked") {
            return self.fail(format!("on node {}: {reason}", node.local.node));
        }
        if !self.is_alive(node.local) {
            return;
        }
        self.log(|| format!("node {} fails: {reason}", node.local.node));
        self.crash_node(node.local.node, CrashKind::Kill);
        let delay = self.rng.lock().millis(100, 2_000);
        tokio::time::sleep(delay).await;
        self.boot(node.local.node);
    }

    /// Kills and drops all nodes to break reference cycles.
    pub(super) fn shutdown(&self) {
        let nodes = std::mem::take(&mut *self.nodes.lock());
        for node in nodes.into_values() {
            node.process.kill();
            node.dead.send_replace(true);
        }
    }
}
