//! A simulated node that runs the production metadata store, pair drivers and one shard through
//! which clients reach the journal's queues.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cluster::metadata_store::{ApplyResult, LocalNode, MetadataStore, MetadataStoreDeps};
use cluster::proposer::{ProposalTransport, Proposer};
use cluster::resource_alarms::ResourceAlarms;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::journal::Journal;
use journal::op::{Lsn, Op};
use journal_pair::active::PairContext;
use journal_pair::registry::PairRegistry;
use journal_pair::supervisor;
use journal_pair::transport::PairTransport;
use metadata::command::{Command as Change, PutNode};
use metadata::objects::node::NodeRole;
use metadata::state::State;
use metadata::store::MemoryStore;
use model::id::{ConsumerId, NodeId, QueueId, Seq, StreamId};
use model::sequencing::NodeBoot;
use model::time::Millis;
use parking_lot::Mutex;
use queue_classic::local_queues::ClassicQueues;
use queue_classic::remote_queue::RemoteQueue;
use queue_rpc::queues::RpcQueues;
use queue_rpc::response::QueueResponse;
use queue_rpc::transport::QueueTransport;
use queue_shard::Shard;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Batch, Command, QueueOp, ShardEvent};
use queue_shard::context::{ShardConfig, ShardContext};
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use queue_shard::storage::ShardStorage;
use raft::sim::watch as dead;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::disk::{Drive, SimJournalDirs};
use super::fanout::SimFanout;
use super::net::Packet;
use super::probe::Probe;
use super::process::SimProcess;
use super::world::World;

/// The grace period: how long the consumers of an unreachable node keep their unacked messages.
const NODE_LOSS_TIMEOUT: Duration = Duration::from_secs(6);
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a publish waits for the journal to have an active node.
const PUBLISH_TIMEOUT: Millis = Millis(10_000);

/// One boot of a simulated node.
pub(super) struct Node {
    pub(super) local: NodeBoot,
    pub(super) process: Arc<SimProcess>,
    pub(super) shards: Arc<Shards>,
    pub(super) pairs: Arc<PairRegistry>,
    pub(super) metadata: Arc<MetadataStore>,
    /// Becomes `true` when the node crashes.
    pub(super) dead: dead::Sender<bool>,
    pub(super) failed: watch::Sender<Option<String>>,
    pub(super) alarms: Arc<ResourceAlarms>,
    proposer: Arc<Proposer>,
    world: Weak<World>,
    applied: AtomicU64,
    peers: Mutex<BTreeMap<NodeId, NodeBoot>>,
    lost_since: Mutex<BTreeMap<NodeId, Instant>>,
    paused_since: Mutex<Option<Instant>>,
    stop: Mutex<Option<oneshot::Sender<oneshot::Sender<()>>>>,
    last_id: AtomicU64,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("me", &self.local).finish_non_exhaustive()
    }
}

/// Creates an empty metadata store and its router.
pub(super) fn new_metadata_store(
    _idle_journal: &Arc<Journal>,
    local: NodeBoot,
    shards: &Arc<Shards>,
    pairs: &Arc<PairRegistry>,
    proposer: &Arc<Proposer>,
) -> (Arc<MetadataStore>, Arc<Router>) {
    let router = Arc::new(Router::new(State::new()));
    let local_node = LocalNode {
        local,
        default_group_size: 3,
        consumer_timeout: None,
        capacity: usize::MAX,
        proposer: Arc::clone(proposer),
    };
    let parts = MetadataStoreDeps {
        published: Arc::clone(&router.state),
        observer: Box::new(SimFanout { shards: Arc::clone(shards), pairs: Arc::clone(pairs) }),
        kv: Arc::new(MemoryStore::new()),
        durable: watch::channel(Lsn(0)).1,
        local_node,
    };
    (Arc::new(MetadataStore::new(parts, None)), router)
}

impl Node {
    /// Boots a node from `drive` with the first `applied` metadata entries applied.
    pub(super) fn start(
        world: &Arc<World>,
        local: NodeBoot,
        drive: Arc<Drive>,
        applied: u64,
    ) -> Arc<Self> {
        let plan = &world.plan;
        let process = SimProcess::new(local, world.rng.lock().fork(), plan.max_blocking_ms);
        let (shards, pairs) = (Arc::new(Shards::new(1)), Arc::<PairRegistry>::default());
        let proposer = Arc::new(Proposer::new(local));
        let (metadata, router) =
            new_metadata_store(&world.idle_journal, local, &shards, &pairs, &proposer);
        let (voters, learners) = world.voters_and_learners();
        proposer.on_members_changed(voters, learners);
        let (failed, _) = watch::channel(None);
        let (stop, stopped) = oneshot::channel();
        let node = Arc::new(Self {
            local,
            process,
            shards,
            pairs,
            metadata,
            dead: dead::Sender::new(false),
            failed,
            alarms: Arc::default(),
            proposer,
            world: Arc::downgrade(world),
            applied: AtomicU64::new(0),
            peers: Mutex::default(),
            lost_since: Mutex::default(),
            paused_since: Mutex::default(),
            stop: Mutex::new(Some(stop)),
            last_id: AtomicU64::new(0),
        });
        node.apply_up_to(world, applied);
        let state = node.metadata.finish_startup();
        for queue in state.all_queues() {
            node.post(Command::Open(Box::new(QueueSpec::new(&state, queue, None))));
        }
        node.metadata.submit_detached(Change::PutNode(PutNode {
            id: local.node.0,
            name: World::node_name(local.node).into(),
            address: String::new(),
            role: NodeRole::Full,
            boot: local.boot,
            boot_nonces: Vec::new(),
            zone: None,
        }));
        node.process.enter(|| node.spawn_tasks(world, router, drive, stopped));
        node
    }

    fn spawn_tasks(
        self: &Arc<Self>,
        world: &Arc<World>,
        router: Arc<Router>,
        drive: Arc<Drive>,
        stopped: oneshot::Receiver<oneshot::Sender<()>>,
    ) {
        let plan = &world.plan;
        let (delete_requests, _) = mpsc::unbounded_channel();
        let cluster = Arc::new(SimCluster(Arc::downgrade(self), self.local));
        let body_budget = MemoryUsage { cached: plan.cache_bytes, memory_only: 1 << 20 };
        let mut shard_cx = ShardContext::new(ShardConfig {
            totals: Arc::default(),
            budget: body_budget,
            consumer_window: plan.consumer_window,
            memory: memory_budget::MemoryBudget::default(),
            journal: Arc::new(NoopStorage),
            inbox: Arc::clone(self.shards.inbox(0)),
            shards: Arc::clone(&self.shards),
            router: Arc::clone(&router),
            cluster: Arc::clone(&cluster) as _,
            publish_timeout: PUBLISH_TIMEOUT,
            delete_requests: delete_requests.clone(),
        });
        let pair_cx = PairContext {
            local: self.local,
            transport: Arc::clone(&cluster) as Arc<dyn PairTransport>,
            observer: Some(Arc::new(Probe(Weak::clone(&self.world)))),
            cluster: Arc::clone(&cluster) as _,
            dirs: Arc::new(SimJournalDirs { drive, world: Weak::clone(&self.world) }),
            metadata: Arc::clone(&self.metadata),
            router,
            shards: Arc::clone(&self.shards),
            pairs: Arc::clone(&self.pairs),
            totals: Arc::default(),
            delete_requests,
            failed: self.failed.clone(),
            alarms: Arc::clone(&self.alarms),
            body_budget,
            consumer_window: plan.consumer_window,
            memory: memory_budget::MemoryBudget::default(),
            publish_timeout: PUBLISH_TIMEOUT,
            settings: plan.settings,
        };
        let classic = ClassicQueues::new(&mut shard_cx, Arc::clone(&cluster) as _, Vec::new());
        let shard = Shard::new(shard_cx, classic).with_type(RpcQueues::<RemoteQueue>::new(cluster));
        self.process.spawn(shard.run());
        let transport = Arc::new(SimProposalTransport(Arc::downgrade(self)));
        self.process.spawn(Arc::clone(&self.proposer).run(transport));
        let metadata = Arc::clone(&self.metadata);
        self.process.spawn(async move {
            loop {
                tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
                let _ = metadata.expire_leases();
            }
        });
        self.process.spawn(supervisor::run(pair_cx, stopped));
        tokio::spawn(Arc::clone(world).run_follower(Arc::clone(self)));
        tokio::spawn(Arc::clone(world).supervise(Arc::clone(self)));
    }

    pub(super) fn on_members_changed(&self, voters: Vec<NodeId>, learners: Vec<NodeId>) {
        self.proposer.on_members_changed(voters, learners);
    }

    /// Returns the index of the last applied metadata entry.
    pub(super) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    pub(super) fn apply_all(&self, world: &Arc<World>) {
        let length = world.group.lock().log.len() as u64;
        self.apply_up_to(world, length);
    }

    /// Applies the metadata log through index `up_to` and notifies the proposers.
    pub(super) fn apply_up_to(&self, world: &Arc<World>, up_to: u64) {
        let from = self.applied();
        if from >= up_to {
            return;
        }
        let entries = world.group.lock().log[from as usize..up_to as usize].to_vec();
        let results = self.metadata.apply_committed(&entries).expect("committed entries are valid");
        self.applied.store(up_to, Ordering::Release);
        let mut others = Vec::new();
        for result in results {
            match result {
                ApplyResult::Applied { sender, seq, index, result } => {
                    if sender == self.local {
                        self.proposer.on_command_applied(index, seq, *result);
                    } else {
                        others.push(sender);
                    }
                }
                ApplyResult::Gap { sender, seq } if sender == self.local => {
                    self.proposer.on_gap(seq);
                }
                ApplyResult::Gap { .. } => {}
            }
        }
        others.dedup();
        for other in others {
            let (world, local) = (Arc::clone(world), self.local.node);
            tokio::spawn(async move {
                tokio::time::sleep(world.delay(local, other.node)).await;
                if let Some(node) = world.node(other.node)
                    && node.local == other
                    && world.is_open(local, other.node)
                {
                    node.proposer.on_peer_applied(local, up_to);
                }
            });
        }
    }

    /// Called when the node learns of a new metadata leader.
    pub(super) fn on_leader_changed(&self, term: u64, leader: Option<NodeId>) {
        self.metadata.set_lease_tracking(leader == Some(self.local.node));
        self.proposer.on_leader_changed(term, leader);
    }

    pub(super) fn paused_since(&self) -> Option<Instant> {
        *self.paused_since.lock()
    }

    pub(super) fn pause(&self) {
        self.paused_since.lock().get_or_insert_with(Instant::now);
        self.process.pause();
    }

    pub(super) fn resume(&self) {
        *self.paused_since.lock() = None;
        self.process.resume();
    }

    /// Starts a clean shutdown. The receiver completes once the journals are closed.
    pub(super) fn stop(&self) -> Option<oneshot::Receiver<()>> {
        let (reply, reply_rx) = oneshot::channel();
        self.stop.lock().take()?.send(reply).ok()?;
        Some(reply_rx)
    }

    /// Returns an ID that is unique across nodes and boots.
    pub(super) fn next_id(&self) -> u64 {
        let number = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        model::id::unique_id(u16::try_from(self.local.node.0).unwrap(), self.local.boot, number)
    }

    pub(super) fn next_consumer_id(&self) -> ConsumerId {
        ConsumerId(self.next_id())
    }

    pub(super) fn post(&self, command: Command) {
        self.shards.inbox(0).post(Batch::single(command));
    }

    /// Posts a command to every shard, including those of journal pairs.
    fn broadcast(&self, command: impl Fn() -> Command) {
        self.pairs.post_all(&command);
        self.post(command());
    }

    pub(super) fn on_up(&self, peer: NodeBoot) {
        self.peers.lock().insert(peer.node, peer);
        self.lost_since.lock().remove(&peer.node);
        self.broadcast(|| Command::Event(ShardEvent::NodeUp(peer)));
        self.pairs.on_node_status(peer.node, true);
        self.proposer.on_up(peer.node);
    }

    /// Handles the end of a link session. A crashed peer gets no grace period.
    pub(super) fn on_down(self: &Arc<Self>, node: NodeId, peer_crashed: bool) {
        self.peers.lock().remove(&node);
        self.broadcast(|| Command::Event(ShardEvent::NodeLost(node)));
        self.pairs.on_node_status(node, false);
        self.proposer.on_down(node);
        if peer_crashed {
            return self.broadcast(|| Command::Event(ShardEvent::NodeExpired(node)));
        }
        let since = Instant::now();
        self.lost_since.lock().insert(node, since);
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(NODE_LOSS_TIMEOUT).await;
            let Some(this) = this.upgrade().filter(|this| !this.process.is_dead()) else { return };
            let lost = this.lost_since.lock().get(&node) == Some(&since);
            if lost {
                this.lost_since.lock().remove(&node);
                this.broadcast(|| Command::Event(ShardEvent::NodeExpired(node)));
            }
        });
    }

    pub(super) fn on_queue_commands(&self, queue: QueueId, batch: Bytes) {
        self.post(Command::Queue(queue, QueueOp::RemoteCommands { batch }));
    }

    pub(super) fn on_queue_response(&self, response: QueueResponse) {
        self.post(Command::internal(response.queue, response));
    }
}

/// Sends proposals to the leader of the simulated metadata group.
struct SimProposalTransport(Weak<Node>);

impl ProposalTransport for SimProposalTransport {
    fn propose_local(&self, proposal: Bytes) -> bool {
        let Some(node) = self.0.upgrade() else { return false };
        let Some(world) = node.world.upgrade() else { return false };
        world.accept_proposal(node.local.node, proposal)
    }

    async fn forward(&self, leader: NodeId, proposal: Bytes) -> bool {
        let Some(node) = self.0.upgrade() else { return false };
        let Some(world) = node.world.upgrade() else { return false };
        world.propose(node.local.node, leader, proposal).await
    }
}

/// The simulated cluster as seen by shards and pair drivers.
#[derive(Debug)]
struct SimCluster(Weak<Node>, NodeBoot);

impl SimCluster {
    fn send(&self, to: NodeId, packet: Packet) -> bool {
        let world = self.0.upgrade().and_then(|node| node.world.upgrade());
        world.is_some_and(|world| world.send(self.1, to, packet))
    }
}

impl PairTransport for SimCluster {
    fn send(&self, to: NodeId, message: Bytes) -> bool {
        SimCluster::send(self, to, Packet::Replication(message))
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.0.upgrade().is_some_and(|this| this.peers.lock().contains_key(&node))
    }
}

impl ClusterStatus for SimCluster {
    fn has_alarm(&self) -> bool {
        false
    }

    fn may_consume(&self, _: &str, _: u64, _: &QueueSpec) -> bool {
        true
    }
}

impl QueueTransport for SimCluster {
    fn local_boot(&self) -> NodeBoot {
        self.1
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        if node == self.1.node {
            return Some(self.1);
        }
        self.0.upgrade()?.peers.lock().get(&node).copied()
    }

    /// Disk alarms propagate instantly in the simulation.
    fn is_disk_full(&self, node: NodeId) -> bool {
        let world = self.0.upgrade().and_then(|this| this.world.upgrade());
        let node = world.and_then(|world| world.node(node));
        node.is_some_and(|node| node.alarms.local_alarms().disk)
    }

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        if to == self.1.node {
            if let Some(node) = self.0.upgrade() {
                node.on_queue_commands(queue, batch);
            }
        } else {
            self.send(to, Packet::QueueCommands { queue, batch });
        }
    }

    fn send_to_journal(
        &self,
        journal: journal_activation::file::JournalUid,
        queue: QueueId,
        batch: Bytes,
    ) {
        if let Some(node) = self.0.upgrade() {
            node.pairs.post_commands(journal, queue, batch);
        }
    }

    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        self.send(to, Packet::QueueResponse(response.encode()));
    }
}

/// Storage for the node's own shard, which hosts no queues.
#[derive(Debug)]
struct NoopStorage;

impl JournalHandle for NoopStorage {
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        assert!(ops.is_empty(), "unexpected write outside the journal pair: {ops:?}");
        Lsn(0)
    }

    fn read(&self, _: StreamId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        out.extend(seqs.iter().map(|_| Err(ReadError::Missing)));
    }
}

impl ShardStorage for NoopStorage {
    fn durable(&self) -> Lsn {
        Lsn(0)
    }
}
