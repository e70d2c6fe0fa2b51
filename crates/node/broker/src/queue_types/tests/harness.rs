//! An in-process test cluster with a simulated network.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use client_api::mailbox::Mailbox;
use client_api::request::{Event, Flow, Unsettled};
use journal::disk::real::RealDisk;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::journal::Journal;
use journal::listener::Listener;
use journal::op::{Listing, Lsn, Op};
use journal_activation::file::JournalUid;
use metadata::objects::member::Member as MemberRecord;
use model::id::{ConnectionId, ConsumerId, KeyspaceId, NodeId, QueueId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::settings::Deduplication;
use model::time::Millis;
use parking_lot::Mutex;
use queue_core::settings::{Semantics, Settings};
use queue_quorum::body_fetch::{BodyFetch, FetchedBody};
use queue_quorum::local_replicas::LocalReplicas;
use queue_quorum::queue::QuorumEvent;
use queue_quorum::replica_host::{ReplicaHost, ReplicaSpec};
use queue_quorum::stream::StreamEvent;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{
    Batch, Command, ConfirmTarget, ConsumeRequest, ConsumeResult, Content, DeleteConditions,
    DeleteResult, Enqueue, IfEmpty, QueueOp, Settlement, ShardEvent,
};
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::context::{ShardConfig, ShardContext};
use queue_shard::credit::BaseCredit;
use queue_shard::event_sink::EventSink;
use queue_shard::router::Router;
use queue_shard::rpc::client::Leader;
use queue_shard::rpc::command::{AckMode, Admission, ConsumerSpec, QueueCommand, to_ranges};
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::{QueueResponse, Reply};
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::settings::TypeSettings;
use queue_shard::shards::Shards;
use queue_shard::spec::{Placement, QueueSpec};
use queue_shard::storage::ShardStorage;
use raft::api::{BoxedFuture, NotConnected, RequestError, Role, StateMachine, Transport};
use raft::change::MembershipChange;
use raft::host::{Host, Options};
use raft::recovered::RecoveredLog;
use raft::watermark::Watermark;
use runtime::memory::{LinkBudget, Reservation};
use tokio::sync::{mpsc, oneshot};

use crate::queue_types::new_shard;

/// Polls until `condition` holds. Panics after [`TIMEOUT`].
pub(super) async fn wait_until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.expect("the condition holds before the timeout");
}

const TIMEOUT: Duration = Duration::from_secs(20);
const CONSUMER_WINDOW: u32 = 1 << 20;
const SEGMENT_BYTES: u64 = 4 << 20;

/// A message between two nodes.
enum Packet {
    Raft(Bytes),
    Command(Command),
}

#[derive(Default)]
struct Network {
    /// The running nodes.
    hosts: Mutex<BTreeMap<NodeId, (Host, Arc<Shards>)>>,
    links: Mutex<BTreeMap<(NodeId, NodeId), mpsc::UnboundedSender<Packet>>>,
    /// Bytes of Raft traffic and fetched bodies sent to each node.
    received_bytes: Mutex<BTreeMap<NodeId, usize>>,
    /// The nodes that report a full journal.
    full_journals: Mutex<BTreeSet<NodeId>>,
    chunk_budget: LinkBudget,
    /// The offset and memory of each chunk that was sent, as if it still waited for the link.
    unwritten_chunks: Mutex<Vec<(u64, Option<Arc<Reservation>>)>>,
}

impl Network {
    fn count(&self, to: NodeId, payload: &Bytes) {
        *self.received_bytes.lock().entry(to).or_default() += payload.len();
    }

    /// Sends a packet, preserving order per link. Returns `false` if either node is down.
    fn send(self: &Arc<Self>, from: NodeId, to: NodeId, packet: Packet) -> bool {
        if !self.hosts.lock().contains_key(&to) || !self.hosts.lock().contains_key(&from) {
            return false;
        }
        let mut links = self.links.lock();
        let link = links.entry((from, to)).or_insert_with(|| {
            let (sender, mut packets) = mpsc::unbounded_channel();
            let network = Arc::clone(self);
            tokio::spawn(async move {
                while let Some(packet) = packets.recv().await {
                    let target = network.hosts.lock().get(&to).cloned();
                    let Some((host, shards)) = target else { continue };
                    match packet {
                        Packet::Raft(bytes) => host.on_messages(from, &mut vec![bytes]),
                        Packet::Command(command) => {
                            shards.inbox(0).post(Batch::single(command));
                        }
                    }
                }
            });
            sender
        });
        link.send(packet).is_ok()
    }
}

struct SimTransport {
    local: NodeId,
    network: Arc<Network>,
}

impl Transport for SimTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        self.network.count(to, &payload);
        let sent =
            self.network.send(self.local, to, Packet::Raft(Bytes::copy_from_slice(&payload)));
        sent.then_some(()).ok_or(NotConnected)
    }

    fn request(
        &self,
        to: NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        self.network.count(to, &payload);
        let (from, host) =
            (self.local, self.network.hosts.lock().get(&to).map(|(host, _)| host.clone()));
        Box::pin(async move {
            let Some(host) = host else { return Err(RequestError::NotConnected) };
            let (reply_to, reply) = oneshot::channel();
            host.on_request(from, payload, Box::new(move |bytes| drop(reply_to.send(bytes))));
            match tokio::time::timeout(timeout, reply).await {
                Ok(Ok(bytes)) => Ok(bytes),
                Ok(Err(_)) => Err(RequestError::Refused("dropped".into())),
                Err(_) => Err(RequestError::TimedOut),
            }
        })
    }
}

struct TestClusterHandle {
    local: NodeBoot,
    host: Host,
    network: Arc<Network>,
    replicas: LocalReplicas,
    send_budget: runtime::memory::Pool,
}

impl std::fmt::Debug for TestClusterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestClusterHandle").field("local", &self.local).finish_non_exhaustive()
    }
}

impl ClusterStatus for TestClusterHandle {
    fn has_alarm(&self) -> bool {
        !self.full_journals().is_empty()
    }

    fn has_current_metadata(&self) -> bool {
        true
    }

    fn may_consume(&self, _: &str, _: u64, _: &QueueSpec) -> bool {
        true
    }
}

impl QueueTransport for TestClusterHandle {
    fn local_boot(&self) -> NodeBoot {
        self.local
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        let is_up = self.network.hosts.lock().contains_key(&node);
        is_up.then_some(NodeBoot { node, boot: 1 })
    }

    fn is_overloaded(&self, _: NodeId, _: QueueId) -> bool {
        false
    }

    fn is_disk_full(&self, _: NodeId) -> bool {
        false
    }

    fn discard_commands(&self, _: QueueId) {}

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        let command = Command::Queue(queue, QueueOp::RemoteCommands { batch });
        self.network.send(self.local.node, to, Packet::Command(command));
    }

    fn send_to_journal(&self, _: JournalUid, _: QueueId, _: Bytes) {}

    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        let response = QueueResponse::decode(response.encode()).expect("valid encoding");
        self.network.send(self.local.node, to, Packet::Command(Command::response(response)));
    }
}

impl ReplicaHost for TestClusterHandle {
    fn is_presumed_down(&self, _: NodeId) -> bool {
        false
    }

    fn full_journals(&self) -> BTreeSet<NodeId> {
        self.network.full_journals.lock().clone()
    }

    fn send_budget(&self) -> &runtime::memory::Pool {
        &self.send_budget
    }

    fn halt_replica(&self, queue: QueueId) {
        let host = self.host.clone();
        tokio::spawn(async move { host.trigger_snapshot(queue.into()).await });
    }

    fn node_loss_timeout(&self) -> Millis {
        Millis(60_000)
    }

    fn fetch_bodies(&self, from: NodeId, queue: QueueId, seqs: Vec<Seq>) {
        let command =
            Command::internal(queue, QuorumEvent::ServeBodies { to: self.local.node, seqs });
        self.network.send(self.local.node, from, Packet::Command(command));
    }

    fn send_bodies(&self, to: NodeId, queue: QueueId, bodies: Vec<(Seq, FetchedBody)>) {
        let encoded = model::codec::encode(&BodyFetch::Response(queue, bodies));
        self.network.count(to, &encoded);
        let decoded = model::codec::decode_shared(encoded);
        let Ok(BodyFetch::Response(queue, bodies)) = decoded else {
            panic!("expected a body fetch response")
        };
        let command =
            Command::internal(queue, QuorumEvent::BodiesFetched { from: self.local.node, bodies });
        self.network.send(self.local.node, to, Packet::Command(command));
    }

    fn chunk_budget(&self, _: NodeId) -> LinkBudget {
        self.network.chunk_budget.clone()
    }

    fn send_stream_read(
        &self,
        to: NodeId,
        queue: QueueId,
        message: &stream_core::protocol::ReadMessage,
        memory: Option<Arc<Reservation>>,
    ) {
        if let stream_core::protocol::ReadMessage::Chunk(chunk) = message {
            self.network.unwritten_chunks.lock().push((chunk.offset, memory));
        }
        let (from, message) = (self.local.node, message.clone());
        let event = QuorumEvent::Stream(StreamEvent::Received { from, message });
        self.network.send(from, to, Packet::Command(Command::internal(queue, event)));
    }

    fn propose(&self, queue: QueueId, entry: Bytes) -> bool {
        self.host.propose(queue.into(), entry).is_ok()
    }

    fn confirm_leadership(&self, queue: QueueId, term: u64) -> BoxedFuture<bool> {
        let host = self.host.clone();
        Box::pin(async move { host.confirm_leadership(queue.into(), term).await })
    }

    fn request_leader(&self, _: QueueId) {}

    fn announce_leader(&self, queue: QueueId, leader: Leader) {
        let others: Vec<NodeId> = self.network.hosts.lock().keys().copied().collect();
        for to in others.into_iter().filter(|to| *to != self.local.node) {
            let command = Command::internal(queue, QuorumEvent::LeaderAnnounced { leader });
            self.network.send(self.local.node, to, Packet::Command(command));
        }
    }

    fn leader_of(&self, _: QueueId) -> Option<Leader> {
        None
    }

    fn start_replica(
        &self,
        queue: QueueId,
        member: Arc<dyn StateMachine>,
        replica_spec: ReplicaSpec,
    ) {
        let bootstrap = replica_spec.bootstrap(|node| self.boot_of(node));
        self.replicas.start(queue, member, replica_spec, bootstrap);
    }

    fn change_group(&self, queue: QueueId, spec: ReplicaSpec) {
        self.replicas.set_address(queue, spec);
    }

    fn delete_replica(&self, queue: QueueId, keyspace: KeyspaceId) {
        self.replicas.delete(queue, keyspace);
    }

    fn forget_queue(&self, _: QueueId) {}
}

#[derive(Debug)]
struct TestJournalListener {
    watermark: Arc<Watermark>,
    shards: Arc<Shards>,
}

impl Listener for TestJournalListener {
    fn on_durable(&self, _: Lsn) {
        self.shards.on_sync();
    }

    fn on_log_durable(&self, lsn: Lsn) {
        self.watermark.advance(lsn);
    }

    fn on_full(&self, _: bool) {}

    fn on_failed(&self, error: &std::io::Error) {
        panic!("the journal has failed: {error}");
    }
}

/// The journal as a shard sees it, with injected read errors.
#[derive(Debug)]
struct FaultyStorage {
    journal: Arc<Journal>,
    read_errors: Arc<Mutex<Vec<ReadError>>>,
}

impl JournalHandle for FaultyStorage {
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        JournalHandle::submit(&*self.journal, ops)
    }

    fn read(&self, keyspace: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        let error = self.read_errors.lock().pop();
        match error {
            Some(error) => out.extend(seqs.iter().map(|_| Err(error.clone()))),
            None => self.journal.read(keyspace, seqs, out),
        }
    }

    fn list(&self, keyspace: KeyspaceId, seqs: &RangeInclusive<Seq>) -> std::io::Result<Listing> {
        self.journal.list(keyspace, seqs)
    }
}

impl ShardStorage for FaultyStorage {
    fn durable(&self) -> Lsn {
        self.journal.durable()
    }
}

/// A node with one shard, a journal and a Raft host.
pub(super) struct TestNode {
    pub(super) local: NodeBoot,
    shards: Arc<Shards>,
    host: Host,
    replicas: LocalReplicas,
    journal: Arc<Journal>,
    /// Each error fails one read of the shard.
    pub(super) read_errors: Arc<Mutex<Vec<ReadError>>>,
    shard: tokio::task::JoinHandle<()>,
    dead: AtomicBool,
    last_connection: AtomicU16,
}

/// The nodes of a test, with a stand-in for the queue metadata.
pub(super) struct TestCluster {
    network: Arc<Network>,
    nodes: Vec<TestNode>,
    directories: Vec<tempfile::TempDir>,
    queues: Mutex<BTreeMap<QueueId, Vec<MemberRecord>>>,
}

impl TestCluster {
    pub(super) fn new(count: u64) -> Self {
        let network: Arc<Network> = Arc::default();
        let mut cluster =
            Self { network, nodes: Vec::new(), directories: Vec::new(), queues: Mutex::default() };
        for node in 1..=count {
            let directory = tempfile::tempdir().expect("create a temporary directory");
            let local = NodeBoot { node: NodeId(node), boot: 1 };
            cluster.nodes.push(TestNode::start(local, directory.path().into(), &cluster.network));
            cluster.directories.push(directory);
        }
        for node in &cluster.nodes {
            for other in cluster.nodes.iter().filter(|other| other.local != node.local) {
                node.host.on_up(other.local.node);
            }
        }
        cluster
    }

    pub(super) fn report_full_journal(&self, node: NodeId) {
        self.network.full_journals.lock().insert(node);
    }

    pub(super) fn nodes(&self) -> &[TestNode] {
        &self.nodes
    }

    /// Returns the bytes of Raft traffic and fetched bodies sent to `node` since the last call.
    pub(super) fn take_received_bytes(&self, node: NodeId) -> usize {
        self.network.received_bytes.lock().remove(&node).unwrap_or(0)
    }

    /// Corrupts every occurrence of `bytes` in a node's journal, and returns their number.
    pub(super) fn corrupt(&self, node: NodeId, bytes: &[u8]) -> usize {
        use std::os::unix::fs::FileExt;

        let index = self
            .nodes
            .iter()
            .position(|candidate| candidate.local.node == node)
            .expect("the node exists");
        let mut corrupted = 0;
        let files =
            std::fs::read_dir(self.directories[index].path()).expect("list the journal directory");
        for file in files.map(|file| file.expect("read a directory entry").path()) {
            let content = std::fs::read(&file).expect("read a journal file");
            for offset in memchr::memmem::find_iter(&content, bytes) {
                let file =
                    std::fs::File::options().write(true).open(&file).expect("open a journal file");
                file.write_all_at(b"damaged!", offset as u64).expect("write a journal file");
                corrupted += 1;
            }
        }
        corrupted
    }

    /// Declares a queue on all nodes and waits for its leader.
    pub(super) async fn declare(&self, queue: QueueId) {
        self.declare_with(queue, &TestNode::spec(queue, Vec::new()).settings).await;
    }

    pub(super) async fn declare_with(&self, queue: QueueId, settings: &TypeSettings) {
        let initial_member = |node: &TestNode| MemberRecord::initial(queue, node.local.node);
        let members: Vec<MemberRecord> = self.nodes.iter().map(initial_member).collect();
        self.queues.lock().insert(queue, members.clone());
        for node in &self.nodes {
            let mut spec = TestNode::spec(queue, members.clone());
            spec.settings = settings.clone();
            if let Placement::Quorum { initial_leader, .. } = &mut spec.placement {
                *initial_leader = self.nodes.first().map(|first| first.local);
            }
            node.post(Command::Open(spec));
        }
        self.leader(queue).await;
    }

    /// Asks the first node for a chunk of a stream, on behalf of a node outside the cluster.
    pub(super) fn request_chunk(&self, queue: QueueId, offset: u64) {
        let message = stream_core::protocol::ReadMessage::Request { offset };
        let event = QuorumEvent::Stream(StreamEvent::Received { from: NodeId(99), message });
        self.nodes[0].post(Command::internal(queue, event));
    }

    pub(super) fn chunk_budget(&self) -> &LinkBudget {
        &self.network.chunk_budget
    }

    /// The offsets of the chunks that were sent, in ascending order.
    pub(super) fn sent_chunks(&self) -> Vec<u64> {
        let mut offsets: Vec<u64> =
            self.network.unwritten_chunks.lock().iter().map(|it| it.0).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Replaces a queue's settings on all nodes.
    pub(super) fn configure(&self, queue: QueueId, settings: &TypeSettings) {
        for node in &self.nodes {
            let mut spec = TestNode::spec(queue, self.queues.lock()[&queue].clone());
            spec.settings = settings.clone();
            node.post(Command::configure(spec));
        }
    }

    /// Updates a queue's member records and notifies all running nodes.
    pub(super) fn set_members(&self, queue: QueueId, members: &[MemberRecord]) {
        self.queues.lock().insert(queue, members.to_vec());
        for node in self.nodes.iter().filter(|node| !node.dead.load(Ordering::Relaxed)) {
            node.post(Command::configure(TestNode::spec(queue, members.to_vec())));
        }
    }

    /// Sets the member records that restarted nodes see, without notifying running nodes.
    pub(super) fn set_stale_members(&self, queue: QueueId, members: &[MemberRecord]) {
        self.queues.lock().insert(queue, members.to_vec());
    }

    /// Changes the Raft membership and waits for the commit.
    pub(super) async fn change(&self, queue: QueueId, change: MembershipChange) {
        let leader = self.leader(queue).await;
        leader.host.change(queue.into(), change).await.expect("the change is committed");
    }

    /// Waits until `node` has replicated the leader's whole log.
    pub(super) async fn wait_caught_up(&self, queue: QueueId, node: NodeId) {
        let condition = || {
            self.nodes.iter().filter(|candidate| candidate.is_leader(queue)).any(|leader| {
                let status = leader.host.status(queue.into()).expect("the leader has a status");
                let member = status.members.iter().find(|candidate| candidate.node == node);
                member.is_some_and(|candidate| {
                    candidate.matched.is_some() && candidate.matched >= status.last
                })
            })
        };
        let wait = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, wait).await.is_err() {
            let all = self
                .nodes
                .iter()
                .map(|candidate| (candidate.local.node, candidate.host.status(queue.into())));
            panic!("{node} did not catch up: {:#?}", all.collect::<Vec<_>>());
        }
    }

    /// Declares a durable classic queue whose home node is the first node.
    pub(super) async fn declare_classic(&self, queue: QueueId) {
        for node in &self.nodes {
            node.post(Command::Open(Box::new(QueueSpec {
                settings: Settings::new(Semantics::Classic).into(),
                placement: Placement::Home(NodeId(1)),
                ..*TestNode::spec(queue, Vec::new())
            })));
        }
        // Wait until the home node has created the queue, before other nodes use it.
        self.nodes[0].client().purge(queue).await;
    }

    /// Waits for a queue's leader.
    pub(super) async fn leader(&self, queue: QueueId) -> &TestNode {
        let wait = async {
            loop {
                if let Some(node) = self.nodes.iter().find(|node| node.is_leader(queue)) {
                    return node;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, wait).await.expect("a leader is elected")
    }

    /// Stops a node and notifies the others.
    pub(super) async fn kill(&self, node: NodeId) {
        self.network.hosts.lock().remove(&node);
        let victim = self
            .nodes
            .iter()
            .find(|candidate| candidate.local.node == node)
            .expect("the node exists");
        victim.dead.store(true, Ordering::Relaxed);
        victim.shard.abort();
        // Unprocessed events can refer to the journal, whose listener in turn owns the inbox.
        victim.shards.inbox(0).close();
        let queues = self.queues.lock().clone();
        for id in queues.keys() {
            victim.host.stop((*id).into()).await;
        }
        // A replica that is still starting would otherwise keep the journal open.
        victim.host.close().await;
        for other in self.nodes.iter().filter(|other| !other.dead.load(Ordering::Relaxed)) {
            other.host.on_down(node);
            other
                .shards
                .inbox(0)
                .post(Batch::single(Command::Event(ShardEvent::NodeDisconnected(node))));
        }
    }

    /// Kills a node and restarts it from its journal.
    pub(super) async fn restart(&mut self, index: usize) {
        self.restart_with(index, false).await;
    }

    /// Kills a node and restarts it with an empty journal.
    pub(super) async fn wipe(&mut self, index: usize) {
        self.restart_with(index, true).await;
    }

    async fn restart_with(&mut self, index: usize, wiped: bool) {
        self.kill(self.nodes[index].local.node).await;
        let old = self.nodes.remove(index);
        let local = NodeBoot { boot: old.local.boot + 1, ..old.local };
        let TestNode { journal, shards, host, replicas, shard, .. } = old;
        drop((shards, host, replicas, shard.await));
        let closed = async {
            let mut journal = journal;
            loop {
                match Arc::try_unwrap(journal) {
                    Ok(owned) => return drop(owned),
                    Err(shared) => journal = shared,
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, closed).await.expect("all journal handles are dropped");
        if wiped {
            self.directories[index] = tempfile::tempdir().expect("create a temporary directory");
        }
        let node = TestNode::start(local, self.directories[index].path().into(), &self.network);
        for (queue, members) in self.queues.lock().iter() {
            node.post(Command::Open(TestNode::spec(*queue, members.clone())));
        }
        for other in &self.nodes {
            other.host.on_up(local.node);
            node.host.on_up(other.local.node);
            other.reannounce(&self.queues.lock(), &self.network);
        }
        self.nodes.insert(index, node);
        let queues = self.queues.lock().clone();
        for queue in queues.into_keys() {
            self.leader(queue).await;
        }
    }
}

impl TestNode {
    fn is_leader(&self, queue: QueueId) -> bool {
        !self.dead.load(Ordering::Relaxed)
            && matches!(self.host.role(queue.into()), Some(Role::Leader { .. }))
    }

    fn start(local: NodeBoot, directory: PathBuf, network: &Arc<Network>) -> Self {
        let shards = Arc::new(Shards::new(1));
        let watermark = Arc::new(Watermark::default());
        let listener =
            TestJournalListener { watermark: Arc::clone(&watermark), shards: Arc::clone(&shards) };
        let mut options = journal::options::Options::new(directory);
        options.segment_bytes = SEGMENT_BYTES;
        // The scrub would move records while a test is corrupting them.
        options.scrub_rate = 0;
        let (journal, recovery) = Journal::open(options, Arc::new(RealDisk), Arc::new(listener))
            .expect("open the journal");
        let journal = Arc::new(journal);
        let mut recovered: BTreeMap<KeyspaceId, RecoveredLog> = recovery
            .keyspaces()
            .iter()
            .map(|info| (info.keyspace, RecoveredLog::new(info.highest_seq)))
            .collect();
        recovery
            .for_each(|keyspace, seq, meta, bytes| {
                if let Some(group) = recovered.get_mut(&keyspace) {
                    group.add_record(seq, meta, bytes);
                }
            })
            .expect("replay the journal");
        let transport = SimTransport { local: local.node, network: Arc::clone(network) };
        let log = Arc::clone(&journal) as Arc<dyn JournalHandle>;
        let options = Options::new(local.node).with_segment_bytes(SEGMENT_BYTES);
        let host = Host::new(options, Arc::clone(&log), watermark, Arc::new(transport));
        let replicas = LocalReplicas::new(host.clone(), log, Arc::new(|_: &str| Ok(())));
        replicas.add_recovered(recovered);
        network.hosts.lock().insert(local.node, (host.clone(), Arc::clone(&shards)));
        let cluster = Arc::new(TestClusterHandle {
            local,
            host: host.clone(),
            network: Arc::clone(network),
            replicas: replicas.clone(),
            send_budget: runtime::memory::Pool::new(host.segment_bytes() / 3),
        });
        let (reaper_requests, _) = mpsc::unbounded_channel();
        let read_errors = Arc::default();
        let storage =
            FaultyStorage { journal: Arc::clone(&journal), read_errors: Arc::clone(&read_errors) };
        let cx = ShardContext::new(ShardConfig {
            totals: Arc::default(),
            budget: MemoryUsage { cached: 1 << 20, memory_only: 1 << 20 },
            resident_messages: 8,
            consumer_window: CONSUMER_WINDOW,
            memory: runtime::memory::MemoryBudget {
                deduplication: runtime::memory::Quota::new(100 * Deduplication::KEY_BYTES),
                ..runtime::memory::MemoryBudget::default()
            },
            journal: Arc::new(storage),
            inbox: Arc::clone(shards.inbox(0)),
            shards: Arc::clone(&shards),
            router: Arc::new(Router::new(metadata::state::State::new())),
            cluster: Arc::clone(&cluster) as _,
            publish_timeout: Millis(8000),
            ack_delay: Millis(20),
            reaper_requests,
        });
        let shard = tokio::spawn(new_shard(cx, cluster, Vec::new(), Seq(0)).run());
        let dead = AtomicBool::new(false);
        let last_connection = AtomicU16::new(0);
        Self { local, shards, host, replicas, journal, read_errors, shard, dead, last_connection }
    }

    fn spec(queue: QueueId, members: Vec<MemberRecord>) -> Box<QueueSpec> {
        Box::new(QueueSpec {
            id: queue,
            vhost: "/".into(),
            name: "q".into(),
            durable: true,
            keeps_transient: false,
            settings: Settings::new(Semantics::Quorum).into(),
            dead_letter: None,
            placement: Placement::Quorum { members, initial_leader: None },
        })
    }

    fn post(&self, command: Command) {
        self.shards.inbox(0).post(Batch::single(command));
    }

    /// Waits until this node leads a group with exactly these voters.
    pub(super) async fn wait_for_leadership(&self, queue: QueueId, voters: &[NodeId]) {
        wait_until(|| {
            let status = self.host.status(queue.into());
            status.is_some_and(|status| {
                let members =
                    status.members.iter().map(|candidate| (candidate.node, candidate.is_voter));
                let expected = voters.iter().map(|voter| (*voter, true));
                matches!(status.role, Role::Leader { .. }) && members.eq(expected)
            })
        })
        .await;
    }

    /// Notifies the other nodes again of the queues that this node leads.
    fn reannounce(&self, queues: &BTreeMap<QueueId, Vec<MemberRecord>>, network: &Arc<Network>) {
        for &queue in queues.keys() {
            if let Some(Role::Leader { term }) = self.host.role(queue.into()) {
                let leader = Leader { node: self.local.node, term };
                let others: Vec<NodeId> = network.hosts.lock().keys().copied().collect();
                for to in others.into_iter().filter(|to| *to != self.local.node) {
                    let command = Command::internal(queue, QuorumEvent::LeaderAnnounced { leader });
                    network.send(self.local.node, to, Packet::Command(command));
                }
            }
        }
    }

    /// Waits until the local replica is running, or absent if `present` is false.
    pub(super) async fn wait_for_replica(&self, queue: QueueId, present: bool) {
        wait_until(|| self.host.role(queue.into()).is_some() == present).await;
    }

    /// Waits until the local replica is reported as having lost its data.
    pub(super) async fn wait_for_lost_replica(&self, queue: QueueId) {
        wait_until(|| self.replicas.lost_reason(queue).is_some()).await;
        assert!(self.host.role(queue.into()).is_none(), "a lost replica must not run");
    }

    /// Waits until `keyspace` has records, or has none if `present` is false.
    pub(super) async fn wait_for_keyspace(&self, keyspace: KeyspaceId, present: bool) {
        let positions: Vec<Seq> = (1..500).map(Seq).collect();
        wait_until(|| {
            let mut found = Vec::new();
            self.journal.read(keyspace, &positions, &mut found);
            found.iter().any(Result::is_ok) == present
        })
        .await;
    }

    pub(super) fn host(&self) -> &Host {
        &self.host
    }

    /// Opens a connection to this node.
    pub(super) fn client(&self) -> TestClient {
        let id = self.last_connection.fetch_add(1, Ordering::Relaxed) + 1;
        let mailbox = Mailbox::new();
        let origin = Arc::new(ConnectionHandle::new(
            ConnectionId(id.into()),
            EventSink::new(mailbox.clone()),
            Arc::default(),
        ));
        TestClient { local: self.local, shards: Arc::clone(&self.shards), origin, mailbox }
    }
}

/// A client connection that posts commands directly to the shard.
pub(super) struct TestClient {
    local: NodeBoot,
    shards: Arc<Shards>,
    origin: Arc<ConnectionHandle>,
    mailbox: Mailbox,
}

impl TestClient {
    fn post(&self, bytes: usize, command: Command) {
        let connection = Some(Arc::clone(&self.origin));
        self.shards.inbox(0).post(Batch { connection, bytes, commands: vec![command] });
    }

    pub(super) fn publish(&self, queue: QueueId, number: u64, body: &[u8]) {
        self.publish_message(queue, number, Message::from_parts("", "q", &[0, 0], body));
    }

    pub(super) fn publish_message(&self, queue: QueueId, number: u64, message: Message) {
        let enqueue = Enqueue {
            queue,
            content: Content::Owned(message),
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            admission: Admission::Normal,
            confirm_target: ConfirmTarget::Confirm { channel: 1, number, requires_queue: false },
        };
        let size = enqueue.in_flight_bytes();
        self.origin.in_flight.add(size);
        self.post(size, Command::Publish(enqueue));
    }

    async fn collect_events(&self, count: usize, filter: impl Fn(&Event) -> bool) -> Vec<Event> {
        let mut all = Vec::new();
        let collect = async {
            while all.len() < count {
                let events = self.mailbox.recv().await;
                all.extend(events.into_iter().filter(|event| filter(event)));
            }
        };
        let in_time = tokio::time::timeout(TIMEOUT, collect).await.is_ok();
        assert!(in_time, "{} of {count} events: {all:?}", all.len());
        all
    }

    /// Waits for at least `count` events.
    pub(super) async fn events(&self, count: usize) -> Vec<Event> {
        self.collect_events(count, |_| true).await
    }

    /// Waits for `count` distinct deliveries with sequence numbers above `last`.
    pub(super) async fn new_events(&self, last: Seq, count: usize) -> Vec<Event> {
        let seen = Mutex::new(BTreeSet::new());
        let is_new = |event: &Event| match event {
            Event::Deliver(delivery) => delivery.seq > last && seen.lock().insert(delivery.seq),
            _ => false,
        };
        self.collect_events(count, is_new).await
    }

    /// Waits for `count` positive confirms and checks that none is duplicated.
    pub(super) async fn wait_for_confirms(&self, count: usize) {
        let events = self.events(count).await;
        let mut numbers = BTreeSet::new();
        for event in events {
            let Event::Confirmed { number, .. } = event else {
                panic!("{event:?} instead of a confirm");
            };
            assert!(numbers.insert(number), "{number} is confirmed twice");
        }
        self.origin.in_flight.wait_below(1).await;
    }

    async fn request(&self, command: impl FnOnce(ReplyTo) -> Command) -> Reply {
        let (reply_to, reply) = ReplyTo::channel();
        self.post(0, command(reply_to));
        tokio::time::timeout(TIMEOUT, reply).await.expect("no timeout").expect("the shard replies")
    }

    pub(super) async fn consume(
        &self,
        queue: QueueId,
        consumer: ConsumerId,
        flow: Flow,
    ) -> ConsumeResult {
        let spec = ConsumerSpec {
            node_boot: self.local,
            connection: self.origin.id,
            channel: 1,
            consumer,
            tag: "tag".into(),
            acks: AckMode::Client,
            exclusive: false,
            priority: 0,
            timeout: None,
            flow,
            window: CONSUMER_WINDOW,
            credit: 0,
            arguments: amq_protocol_types::FieldTable::default().into(),
            user: "guest".into(),
            user_incarnation: 1,
        };
        let (connection, credit) = (Arc::clone(&self.origin), BaseCredit::default());
        let consume = |reply_to| {
            Command::consume(queue, ConsumeRequest { spec, connection, credit, reply_to })
        };
        match self.request(consume).await {
            Reply::Consumed(result) => result,
            Reply::NoQueue => ConsumeResult::NoQueue,
            other => panic!("{other:?}"),
        }
    }

    async fn call(&self, queue: QueueId, command: QueueCommand) -> Reply {
        self.request(|reply_to| Command::request(queue, command, reply_to)).await
    }

    pub(super) async fn cancel(&self, queue: QueueId, consumer: ConsumerId) {
        self.call(queue, QueueCommand::Cancel { consumer }).await;
    }

    pub(super) fn settle(&self, queue: QueueId, unsettled: Vec<Unsettled>, outcome: Settlement) {
        let settle = QueueCommand::Settle { ranges: to_ranges(unsettled), outcome };
        self.post(0, Command::cast(queue, settle));
    }

    /// Settles messages and cancels the consumer in one batch.
    pub(super) async fn settle_and_cancel(
        &self,
        queue: QueueId,
        unsettled: Vec<Unsettled>,
        outcome: Settlement,
        consumer: ConsumerId,
    ) {
        let (reply_to, reply) = ReplyTo::channel();
        let connection = Some(Arc::clone(&self.origin));
        let settle = QueueCommand::Settle { ranges: to_ranges(unsettled), outcome };
        let cancel = Command::request(queue, QueueCommand::Cancel { consumer }, reply_to);
        let commands = vec![Command::cast(queue, settle), cancel];
        self.shards.inbox(0).post(Batch { connection, bytes: 0, commands });
        tokio::time::timeout(TIMEOUT, reply).await.expect("no timeout").expect("the shard replies");
    }

    /// Returns the events already in the mailbox.
    pub(super) async fn drain_events(&self) -> Vec<Event> {
        self.mailbox.post_one(Event::Unblocked);
        let mut events = self.mailbox.recv().await;
        events.pop();
        events
    }

    pub(super) async fn get(&self, queue: QueueId) -> Reply {
        self.call(queue, QueueCommand::get(self.origin.id, AckMode::Client, u64::MAX)).await
    }

    pub(super) async fn purge(&self, queue: QueueId) -> Option<u64> {
        let reply = self.call(queue, QueueCommand::Purge).await;
        if let Reply::Purged(count) = reply { Some(count) } else { None }
    }

    pub(super) async fn delete(
        &self,
        queue: QueueId,
        if_unused: bool,
        if_empty: bool,
    ) -> DeleteResult {
        let conditions = DeleteConditions {
            unused: if_unused,
            empty: if if_empty { IfEmpty::Yes } else { IfEmpty::No },
            expired: false,
        };
        match self.call(queue, QueueCommand::Delete(conditions)).await {
            Reply::Deleted(result) => result,
            other => panic!("{other:?}"),
        }
    }
}
