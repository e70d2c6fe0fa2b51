//! A simulated node: one shard and a Raft host on a simulated disk, plus the handling of peer
//! connects and disconnects.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use journal_activation::file::JournalUid;
use model::id::{ConsumerId, NodeId, QueueId, Seq, StreamId};
use model::sequencing::NodeBoot;
use model::settings::{DelayedRetry, Overflow, RetryType};
use model::time::Millis;
use parking_lot::Mutex;
use queue_classic::local_queues::ClassicQueues;
use queue_core::settings::{Semantics, Settings};
use queue_quorum::body_fetch::FetchedBody;
use queue_quorum::queue::QuorumQueue;
use queue_quorum::replica_host::{ReplicaHost, ReplicaSpec};
use queue_rpc::client::Leader;
use queue_rpc::queues::RpcQueues;
use queue_rpc::response::QueueResponse;
use queue_rpc::transport::QueueTransport;
use queue_rpc::version;
use queue_shard::Shard;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Batch, Command, ShardEvent};
use queue_shard::context::{ShardConfig, ShardContext};
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use queue_shard::spec::{DeadLetterTarget, Placement, QueueSpec};
use queue_shard::storage::ShardStorage;
use raft::api::{BodyRecord, CommittedEntry, EntryBodies, Role, StateMachine};
use raft::group::GroupId;
use raft::hibernation::policy::HibernationPolicy;
use raft::host::{FailureDetection, Host, Options};
use raft::records::GroupRecords;
use raft::recovered::RecoveredLog;
use raft::sim::stall::with_stalls;
use raft::sim::watch;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::disk::{Disk, DurableState};
use super::net::{Packet, SimTransport};
use super::world::World;

/// The grace period: how long the consumers of an unreachable node keep their unacked messages.
const NODE_LOSS_TIMEOUT: Duration = Duration::from_secs(6);

/// The reason that a link session with a peer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DisconnectReason {
    /// The peer's process has exited.
    Refused,
    /// The session broke and will be re-established.
    Reset,
    /// The peer stopped responding.
    TimedOut,
}

/// One boot of a simulated node.
pub(super) struct Node {
    pub(super) local: NodeBoot,
    pub(super) shards: Arc<Shards>,
    pub(super) host: Host,
    pub(super) disk: Arc<Disk>,
    /// Becomes `true` when the node crashes.
    pub(super) dead: watch::Sender<bool>,
    world: Weak<World>,
    shard: Mutex<Option<tokio::task::JoinHandle<()>>>,
    led_queues: Mutex<BTreeMap<QueueId, Leader>>,
    peers: Mutex<BTreeMap<NodeId, NodeBoot>>,
    lost_since: Mutex<BTreeMap<NodeId, Instant>>,
    recovered: Mutex<BTreeMap<GroupId, RecoveredLog>>,
    last_id: AtomicU64,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("me", &self.local).finish_non_exhaustive()
    }
}

impl Node {
    /// Boots a node from the given disk contents.
    pub(super) fn start(
        world: &Arc<World>,
        local: NodeBoot,
        durable_state: DurableState,
    ) -> Arc<Self> {
        let plan = &world.plan;
        let shards = Arc::new(Shards::new(1));
        let (rng, clock_skew_ms) = {
            let mut rng = world.rng.lock();
            (rng.fork(), rng.below(plan.max_clock_skew_ms + 1))
        };
        let disk = Disk::new(durable_state, Arc::clone(&shards), rng, world.start, clock_skew_ms);
        disk.set_latency(plan.sync_latency_for(local.node));
        let recovered = disk.recovered();
        let transport = SimTransport { local, world: Arc::downgrade(world) };
        let options = Options {
            entry_cache_bytes: plan.entry_cache_bytes,
            snapshot_entries: plan.snapshot_entries,
            retain_entries: plan.keep_entries,
            hibernation: HibernationPolicy {
                idle_timeout: (plan.hibernate_after_ms > 0)
                    .then(|| Duration::from_millis(plan.hibernate_after_ms)),
                max_awake: plan.max_awake,
            },
            ..Options::new(local.node)
        };
        let log = Arc::clone(&disk) as Arc<dyn journal::handle::JournalHandle>;
        let host = Host::new(options, log, disk.watermark(), Arc::new(transport));
        let node = Arc::new(Self {
            local,
            shards: Arc::clone(&shards),
            host,
            disk: Arc::clone(&disk),
            dead: watch::Sender::new(false),
            world: Arc::downgrade(world),
            shard: Mutex::default(),
            led_queues: Mutex::default(),
            peers: Mutex::default(),
            lost_since: Mutex::default(),
            recovered: Mutex::new(recovered),
            last_id: AtomicU64::new(0),
        });
        let storage = disk as Arc<dyn ShardStorage>;
        let (delete_requests, _) = mpsc::unbounded_channel();
        let cluster = Arc::new(SimCluster(Arc::clone(&node)));
        let mut cx = ShardContext::new(ShardConfig {
            totals: Arc::default(),
            budget: MemoryUsage { cached: plan.cache_bytes, memory_only: 1 << 20 },
            consumer_window: plan.consumer_window,
            memory: memory_budget::MemoryBudget::default(),
            journal: storage,
            inbox: Arc::clone(shards.inbox(0)),
            shards,
            router: Arc::new(Router::new(world.metadata.clone())),
            cluster: Arc::clone(&cluster) as _,
            publish_timeout: Millis(plan.publish_timeout),
            delete_requests,
        });
        let classic = ClassicQueues::new(&mut cx, Arc::clone(&cluster) as _, Vec::new());
        let shard = Shard::new(cx, classic).with_type(RpcQueues::<QuorumQueue>::new(cluster));
        *node.shard.lock() = Some(tokio::spawn(with_stalls(shard.run())));
        node
    }

    /// Simulates a power loss and returns the surviving disk contents. Tasks that still run
    /// afterwards have no effect.
    pub(super) fn crash(&self) -> DurableState {
        self.dead.send_replace(true);
        let durable_state = self.disk.crash();
        if let Some(shard) = self.shard.lock().take() {
            shard.abort();
        }
        let host = self.host.clone();
        if let Some(world) = self.world.upgrade() {
            world.oracle.lock().stats.hibernations += host.hibernation_stats().1;
        }
        tokio::spawn(async move {
            for group in host.groups() {
                host.stop(group).await;
            }
        });
        durable_state
    }

    /// Returns an ID that is unique across nodes and boots.
    pub(super) fn next_id(&self) -> u64 {
        let number = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        (self.local.node.0 << 40) | (self.local.boot << 24) | number
    }

    pub(super) fn next_consumer_id(&self) -> ConsumerId {
        ConsumerId(self.next_id())
    }

    pub(super) fn post(&self, command: Command) {
        self.shards.inbox(0).post(Batch::single(command));
    }

    pub(super) fn queue_spec(queue: QueueId, world: &World) -> Box<QueueSpec> {
        let plan = &world.plan;
        let target = world.dead_letter_target(queue);
        let (min, max) = (Millis(plan.retry_delay_ms), Millis(plan.retry_delay_ms * 4));
        let settings = Settings {
            delivery_limit: (plan.delivery_limit > 0).then_some(plan.delivery_limit),
            // Enabled even without a target, so that the oracle sees the dead-letter reason.
            dead_letter: plan.delivery_limit > 0 || target.is_some(),
            at_least_once: target.is_some(),
            overflow: Overflow::RejectPublish,
            delayed_retry: (plan.retry_delay_ms > 0).then_some(DelayedRetry {
                retry_type: RetryType::All,
                min,
                max,
            }),
            ..Settings::new(Semantics::Quorum)
        };
        Box::new(QueueSpec {
            id: queue,
            vhost: "/".into(),
            name: World::queue_name(queue).into(),
            durable: true,
            settings,
            dead_letter: target.map(|target| DeadLetterTarget {
                exchange: "".into(),
                routing_key: Some(World::queue_name(target).into()),
            }),
            placement: Placement::Quorum {
                members: world
                    .members(queue)
                    .iter()
                    .map(|node| metadata::objects::member::Member::initial(queue, *node))
                    .collect(),
                initial_leader: plan
                    .bootstrap_with_leader
                    .then(|| NodeBoot { node: world.members(queue)[0], boot: 1 }),
            },
        })
    }

    pub(super) fn on_up(&self, peer: NodeBoot) {
        self.peers.lock().insert(peer.node, peer);
        self.lost_since.lock().remove(&peer.node);
        self.host.on_up(peer.node);
        self.post(Command::Event(ShardEvent::NodeUp(peer)));
        let Some(world) = self.world.upgrade() else { return };
        let led_queues = self.led_queues.lock().clone();
        for (queue, leader) in led_queues {
            world.send(self.local, peer.node, Packet::LeaderAnnouncement { queue, leader });
        }
    }

    pub(super) fn on_down(&self, node: NodeId, reason: DisconnectReason) {
        self.peers.lock().remove(&node);
        self.host.on_down(node);
        self.post(Command::Event(ShardEvent::NodeLost(node)));
        match reason {
            DisconnectReason::Refused => self.post(Command::Event(ShardEvent::NodeExpired(node))),
            DisconnectReason::Reset => {}
            DisconnectReason::TimedOut => {
                let since = Instant::now();
                self.lost_since.lock().insert(node, since);
                let (world, local) = (self.world.clone(), self.local);
                tokio::spawn(async move {
                    tokio::time::sleep(NODE_LOSS_TIMEOUT).await;
                    let Some(this) = world.upgrade().and_then(|world| world.node(local.node))
                    else {
                        return;
                    };
                    let mut lost_since = this.lost_since.lock();
                    if this.local == local && lost_since.get(&node) == Some(&since) {
                        lost_since.remove(&node);
                        drop(lost_since);
                        this.post(Command::Event(ShardEvent::NodeExpired(node)));
                    }
                });
            }
        }
    }

    /// Stops announcing local leadership once a peer announces a later term.
    pub(super) fn on_announcement(&self, queue: QueueId, leader: Leader) {
        let mut led_queues = self.led_queues.lock();
        if led_queues.get(&queue).is_some_and(|current| current.term < leader.term) {
            led_queues.remove(&queue);
        }
    }
}

/// The simulated cluster as seen by the shard.
#[derive(Debug)]
struct SimCluster(Arc<Node>);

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
        self.0.local
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        if node == self.0.local.node {
            Some(self.0.local)
        } else {
            self.0.peers.lock().get(&node).copied()
        }
    }

    fn is_disk_full(&self, _: NodeId) -> bool {
        false
    }

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        if let Some(world) = self.0.world.upgrade() {
            world.send(self.0.local, to, Packet::QueueCommands { queue, batch });
        }
    }

    fn send_to_journal(&self, _: JournalUid, _: QueueId, _: Bytes) {}

    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        if let Some(world) = self.0.world.upgrade() {
            world.send(self.0.local, to, Packet::QueueResponse(response.encode()));
        }
    }
}

impl ReplicaHost for SimCluster {
    fn is_presumed_down(&self, _: NodeId) -> bool {
        false
    }

    fn max_machine_version(&self, node: NodeId) -> Option<u8> {
        self.boot_of(node).map(|_| version::LATEST)
    }

    fn halt_replica(&self, _: QueueId) {}

    fn node_loss_timeout(&self) -> Millis {
        Millis(NODE_LOSS_TIMEOUT.as_millis() as u64)
    }

    fn fetch_bodies(&self, _: NodeId, _: QueueId, _: Vec<Seq>) {}

    fn send_bodies(&self, _: NodeId, _: QueueId, _: Vec<(Seq, FetchedBody)>) {}

    fn propose(&self, queue: QueueId, entry: Bytes) -> bool {
        self.0.host.propose(GroupId::from(queue), entry).is_ok()
    }

    fn request_leader(&self, queue: QueueId) {
        self.0.host.prioritize_election(GroupId::from(queue));
    }

    fn announce_leader(&self, queue: QueueId, leader: Leader) {
        self.0.led_queues.lock().insert(queue, leader);
        let Some(world) = self.0.world.upgrade() else { return };
        let peers: Vec<NodeId> = self.0.peers.lock().keys().copied().collect();
        for peer in peers {
            world.send(self.0.local, peer, Packet::LeaderAnnouncement { queue, leader });
        }
    }

    fn leader_of(&self, _: QueueId) -> Option<Leader> {
        None
    }

    fn start_replica(
        &self,
        queue: QueueId,
        state_machine: Arc<dyn StateMachine>,
        spec: ReplicaSpec,
    ) {
        let (host, local) = (self.0.host.clone(), self.0.local);
        let bootstrap = spec.bootstrap(|node| self.boot_of(node));
        let recovered = self.0.recovered.lock().remove(&queue.into()).unwrap_or_default();
        let recovered = recovered.with_bootstrap(bootstrap);
        let world = self.0.world.clone();
        let state_machine =
            Arc::new(ObservedStateMachine { local, queue, state_machine, world: world.clone() });
        tokio::spawn(with_stalls(async move {
            let started = host
                .start(queue.into(), FailureDetection::Supervised, state_machine, recovered)
                .await;
            let Some(world) = world.upgrade().filter(|world| world.is_alive(local)) else { return };
            if let Err(error) = started {
                world.fail(format!("node {} failed to start queue {queue}: {error}", local.node));
            }
        }));
    }

    fn change_group(&self, queue: QueueId, spec: ReplicaSpec) {
        let (group, is_sole_survivor) = (spec.group, spec.is_sole_survivor());
        let host = self.0.host.clone();
        tokio::spawn(async move {
            if is_sole_survivor {
                drop(host.force_shrink(queue.into(), group).await);
            } else {
                drop(host.set_address(queue.into(), group));
            }
        });
    }

    fn delete_replica(&self, queue: QueueId, _: StreamId) {
        let host = self.0.host.clone();
        tokio::spawn(async move { host.delete(queue.into()).await });
    }

    fn forget_queue(&self, _: QueueId) {}
}

/// Wraps a state machine and reports its callbacks to the oracle.
struct ObservedStateMachine {
    local: NodeBoot,
    queue: QueueId,
    state_machine: Arc<dyn StateMachine>,
    world: Weak<World>,
}

impl ObservedStateMachine {
    /// Returns the world, or `None` if the node has crashed.
    fn world(&self) -> Option<Arc<World>> {
        self.world.upgrade().filter(|world| world.is_alive(self.local))
    }
}

impl StateMachine for ObservedStateMachine {
    fn display_name(&self) -> String {
        self.state_machine.display_name()
    }

    fn on_open(&self, records: GroupRecords) {
        self.state_machine.on_open(records);
    }

    fn apply(&self, entries: Vec<CommittedEntry>) {
        if let Some(world) = self.world() {
            world.on_committed(self.queue, self.local, &entries);
            self.state_machine.apply(entries);
        }
    }

    fn on_role_change(&self, role: Role) {
        if let Some(world) = self.world() {
            world.on_role(self.queue, self.local, role);
            self.state_machine.on_role_change(role);
        }
    }

    fn snapshot(&self, reply: oneshot::Sender<Bytes>) {
        self.state_machine.snapshot(reply);
    }

    fn install_snapshot(
        &self,
        index: u64,
        state: Bytes,
        bodies: Vec<BodyRecord>,
        done: oneshot::Sender<()>,
    ) {
        if let Some(world) = self.world() {
            world.on_snapshot_installed(self.queue, self.local, index, &state);
            self.state_machine.install_snapshot(index, state, bodies, done);
        }
    }

    fn export_bodies(&self, indexes: std::ops::Range<u64>) -> Option<EntryBodies> {
        self.state_machine.export_bodies(indexes)
    }

    fn on_purged(&self, up_to: u64) {
        self.state_machine.on_purged(up_to);
    }

    fn on_membership_change(&self, voters: Vec<NodeId>, learners: Vec<NodeId>) {
        self.state_machine.on_membership_change(voters, learners);
    }

    fn on_failure(&self, error: String) {
        if let Some(world) = self.world() {
            world.fail(format!(
                "replica of queue {} on node {} failed: {error}",
                self.queue, self.local.node
            ));
        }
        self.state_machine.on_failure(error);
    }
}
