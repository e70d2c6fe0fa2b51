//! An in-memory node with the real metadata state machine and queues that only store messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::browse::{BrowseError, BrowseQuery, BrowsedMessage, Page};
use admin_api::cluster_stats::NodeNames;
use admin_api::links::{LinkStatus, check};
use admin_api::member_health::{ClusterHealth, NodeProgress, ReplicaProgress};
use admin_api::members::{MemberChangeOutcome, MemberChangeResult, MemberError};
use admin_api::moves::{MoveRequest, MoveState, MoveStatus};
use admin_api::request::{AdminRequest, Answer, Nodes as _, Payload as _};
use admin_api::stats_query::StatsQuery;
use admin_api::view::connection::ConnectionInfo;
use admin_api::view::message::{
    FetchedMessage, GetMode, GetRequest, PeekedMessage, PublishRequest,
};
use admin_api::view::node::{Listener, ListenerCertificates, NodeStats, RemoteNodeStatus};
use admin_api::view::queue::QueueStats;
use admin_api::view::raft::{MemberReport, RaftMember, RaftRole};
use admin_api::view::reconciliation::{PlanReport, PlannedStep, ReconciliationReport};
use admin_api::view::report::{ExchangeReport, NodeReport, QueueReport, ReplicaReport};
use amq_protocol_types::{AMQPValue, FieldTable};
use auth::{Authenticator, Login, Principal, Secret};
use bytes::Bytes;
use client_api::request::{PublishOutcome, Request};
use futures_util::future::BoxFuture;
use journal_activation::status::{CopyAmendment, JournalCopy, NodeAbandonedJournals, NodeCopies};
use metadata::access::{Access, LoginRefusal};
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command, DeclareQueue, MemberRef, PutNode};
use metadata::declarations::Declarations;
use metadata::limits::Limits;
use metadata::objects::node::NodeRole;
use metadata::objects::queue::{Queue, QueueKind};
use metadata::objects::user::HashingAlgorithm;
use metadata::outcome::Outcome;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::ClientAddress;
use model::counters::{GlobalCounters, JournalStats, QueueExchangeCounter};
use model::cursor::DelayedPosition;
use model::flow::FlowReason;
use model::gauges::{QueueGauges, QueueSums};
use model::groups::ParkedAction;
use model::id::{NodeId, QueueId, Seq};
use model::message::Message;
use model::scheduling::GroupId;
use model::stream::{OffsetCommand, OffsetReply};
use parking_lot::Mutex;

use self::clients::channel;
pub(crate) use self::clients::{connection, consumer};

mod browse;
mod clients;
mod delayed;
mod faults;
mod groups;
mod requests;
mod shovels;
mod stream;
mod taps;

pub(crate) const LOCAL_NAME: &str = "leveret@test";
pub(crate) const LOCAL_ID: NodeId = NodeId(100);
pub(crate) const MAX_SHOVELS: u64 = 10;

/// An implementation of `AdminApi` whose peers, journal copies and failures are set by the test.
#[derive(Default)]
pub(crate) struct FakeNode {
    inner: Mutex<Inner>,
    memory: runtime::memory::MemoryBudget,
    replica_operations_disabled: AtomicBool,
    no_majority: AtomicBool,
    rebalancing: AtomicBool,
}

#[derive(Default)]
struct Inner {
    state: State,
    queues: BTreeMap<QueueId, VecDeque<(Message, bool)>>,
    /// The messages that were deleted by ID, in order. They keep their positions in `queues`.
    deleted: Vec<(QueueId, Seq)>,
    /// The pending messages of delay queues.
    delayed: BTreeMap<QueueId, BTreeSet<DelayedPosition>>,
    /// Replaces the default statistics of quorum queues that this node leads.
    leader_stats: BTreeMap<QueueId, QueueStats>,
    exchanges: Vec<ExchangeReport>,
    /// The tracked offsets of streams.
    offsets: BTreeMap<QueueId, BTreeMap<String, u64>>,
    /// The ID of a move is its index.
    moves: Vec<MoveStatus>,
    shovels: Vec<LinkStatus>,
    tap_batch: message::tap::TapBatch,
    polled_taps: Vec<message::tap::TapSpec>,
    connections: Vec<ConnectionInfo>,
    peers: Vec<(String, NodeReport)>,
    unreachable: BTreeMap<NodeId, String>,
    stopped: Vec<NodeId>,
    lost_members: BTreeSet<QueueId>,
    /// If set, forgetting a node is refused with this reason.
    forget_refusal: Option<String>,
    members: Vec<RaftMember>,
    /// Members on other nodes. None of them is intact.
    remote_members: BTreeMap<(QueueId, NodeId), RaftMember>,
    closed_connections: Vec<(String, String)>,
    discards: Vec<model::discards::DiscardSeries>,
    stats_queries: Vec<StatsQuery>,
    copies: Vec<NodeCopies>,
    amendments: Vec<(NodeId, CopyAmendment)>,
    /// Applied once, right after the journal copies are next read.
    concurrent_commands: Vec<Command>,
    /// Number of submitted commands that succeed before one fails for lack of a majority.
    fail_after: Option<usize>,
    abandoned: Vec<NodeAbandonedJournals>,
    declarations: Vec<Declarations>,
    counters: GlobalCounters,
    alarm: bool,
    /// Names of the peers with an active disk alarm.
    remote_alarms: Vec<String>,
    /// The nodes of `unreachable` whose names are in use by nodes without data.
    wiped: Vec<String>,
    /// Number of peers that are not yet voters in the metadata group.
    metadata_learners: usize,
    /// Nodes whose queue members do not vote.
    queue_learners: Vec<NodeId>,
    stalled_node: Option<NodeId>,
    /// A node whose replicas lack 100 committed entries.
    lagging_node: Option<NodeId>,
    not_serving: bool,
    reject: bool,
}

impl FakeNode {
    /// Creates a node with the virtual host `/` and the administrator `guest`.
    pub(crate) fn new() -> Self {
        let fake = Self {
            inner: Mutex::new(Inner { state: State::new(), ..Inner::default() }),
            memory: runtime::memory::MemoryBudget::default(),
            replica_operations_disabled: AtomicBool::new(false),
            no_majority: AtomicBool::new(false),
            rebalancing: AtomicBool::new(false),
        };
        let user = DefaultUser {
            name: "guest".into(),
            password_hash: metadata::access::password::hash(
                HashingAlgorithm::Sha256,
                [1, 2, 3, 4],
                b"guest",
            ),
            hashing_algorithm: HashingAlgorithm::Sha256,
            tags: vec!["administrator".into()],
        };
        for command in boot::commands("/", user) {
            fake.apply(command).unwrap();
        }
        fake
    }

    /// Adds a `guest` connection to `/` with one channel. It consumes from the queue named `queue`,
    /// if that exists.
    pub(crate) fn add_connection(&self, port: u16) {
        self.inner.lock().connections.push(connection(LOCAL_NAME, port));
    }

    /// Like [`Self::add_connection`], for a user of the given backend.
    pub(crate) fn add_user_connection(&self, port: u16, user: &str, backend: Option<&str>) {
        let (user, user_backend) = (user.to_owned(), backend.map(str::to_owned));
        let added = ConnectionInfo { user, user_backend, ..connection(LOCAL_NAME, port) };
        self.inner.lock().connections.push(added);
    }

    /// Adds a reachable peer that returns `report`.
    pub(crate) fn add_node(&self, name: &str, report: NodeReport) {
        self.inner.lock().peers.push((name.to_owned(), report));
    }

    /// Like [`Self::add_node`], but replaces the peer's previous report.
    pub(crate) fn set_node(&self, name: &str, report: NodeReport) {
        self.inner.lock().peers.retain(|(peer, _)| peer != name);
        self.add_node(name, report);
    }

    /// Returns the statistics queries since the last call. This node answers
    /// them with all its queues and without sums.
    pub(crate) fn take_stats_queries(&self) -> Vec<StatsQuery> {
        std::mem::take(&mut self.inner.lock().stats_queries)
    }

    /// Adds a peer that does not respond.
    pub(crate) fn add_unreachable(&self, id: NodeId, name: &str) {
        self.inner.lock().unreachable.insert(id, name.to_owned());
    }

    pub(crate) fn add_wiped(&self, id: NodeId, name: &str) {
        self.add_unreachable(id, name);
        self.inner.lock().wiped.push(name.to_owned());
    }

    /// Registers a node in the metadata so that it can host journal copies.
    pub(crate) fn register_node(&self, id: NodeId, name: &str) {
        let short = name.rsplit_once('@').map_or(name, |(_, short)| short);
        let put = PutNode {
            id: id.0,
            name: short.into(),
            address: "x:1".to_owned(),
            role: NodeRole::Full,
            boot: 1,
            zone: None,
            max_version: None,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
        };
        self.apply(Command::PutNode(put)).unwrap();
        if id != LOCAL_ID {
            self.inner.lock().unreachable.insert(id, name.to_owned());
        }
    }

    /// Replaces the journal copies that `node` reports.
    pub(crate) fn set_copies(&self, node: &str, copies: Vec<JournalCopy>) {
        let mut inner = self.inner.lock();
        inner.copies.retain(|entry| entry.node != node);
        inner.copies.push(NodeCopies { node: node.to_owned(), copies });
    }

    /// Simulates a race: applies `commands` right after the journal copies are next read.
    pub(crate) fn set_concurrent_commands(&self, commands: Vec<Command>) {
        self.inner.lock().concurrent_commands = commands;
    }

    /// Lets the given number of submitted commands succeed, then fails one.
    pub(crate) fn fail_submit_after(&self, commands: usize) {
        self.inner.lock().fail_after = Some(commands);
    }

    /// Returns the amendments requested for journal copies so far.
    pub(crate) fn amendments(&self) -> Vec<(NodeId, CopyAmendment)> {
        self.inner.lock().amendments.clone()
    }

    /// Sets the journals that exist on disk but not in the metadata.
    pub(crate) fn set_abandoned_journals(
        &self,
        abandoned: Vec<NodeAbandonedJournals>,
        declarations: Declarations,
    ) {
        let mut inner = self.inner.lock();
        inner.abandoned = abandoned;
        inner.declarations = vec![declarations];
    }

    /// Makes catching up with the metadata group fail from now on.
    pub(crate) fn lose_majority(&self) {
        self.no_majority.store(true, Ordering::Relaxed);
    }

    /// Declares a quorum queue in the virtual host `/`.
    pub(crate) fn declare_quorum_queue(&self, name: &str, members: &[NodeId]) -> QueueId {
        self.declare_replicated_queue("quorum", name, members)
    }

    /// Declares a queue of the type `kind` in the virtual host `/`.
    pub(crate) fn declare_replicated_queue(
        &self,
        kind: &str,
        name: &str,
        members: &[NodeId],
    ) -> QueueId {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        self.apply(Command::DeclareQueue(DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            generated: false,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            home: LOCAL_ID,
            members: members.to_vec(),
            offline_members: Vec::new(),
            arguments,
            user: "guest".into(),
        }))
        .unwrap();
        self.queue_id("/", name).unwrap()
    }

    /// Adds a local quorum queue member.
    pub(crate) fn add_member(&self, member: RaftMember) {
        self.inner.lock().members.push(member);
    }

    pub(crate) fn add_remote_member(&self, node: NodeId, member: RaftMember) {
        self.inner.lock().remote_members.insert((member.queue, node), member);
    }

    /// Sets the statistics of a quorum queue that this node leads.
    pub(crate) fn set_leader_stats(&self, queue: QueueId, stats: QueueStats) {
        self.inner.lock().leader_stats.insert(queue, stats);
    }

    /// Adds the counters that this node reports for an exchange.
    pub(crate) fn add_exchange_report(&self, report: ExchangeReport) {
        self.inner.lock().exchanges.push(report);
    }

    /// Returns the local member of `queue`.
    pub(crate) fn member(&self, queue: QueueId) -> RaftMember {
        *self.inner.lock().members.iter().find(|replica| replica.queue == queue).unwrap()
    }

    fn local_report(&self) -> NodeReport {
        let inner = self.inner.lock();
        let find_queue = |id: QueueId| inner.state.queue_by_id(id);
        let classic = inner.queues.iter().filter(|(id, _)| {
            find_queue(**id).is_some_and(|queue| match queue.kind {
                QueueKind::Classic => true,
                QueueKind::Quorum | QueueKind::Stream => false,
            })
        });
        let queue = |(id, messages): (&QueueId, &VecDeque<_>)| QueueReport {
            id: *id,
            term: 0,
            stats: queue_stats(messages),
            voters: Vec::new(),
            learners: Vec::new(),
            catching_up: Vec::new(),
            consumers: match find_queue(*id).map(|queue| &*queue.name) {
                Some("queue") => inner.connections.iter().map(consumer).collect(),
                _ => Vec::new(),
            },
        };
        let member = |replica: &RaftMember| ReplicaReport {
            queue: replica.queue,
            term: replica.term,
            leader: if replica.role == RaftRole::Leader { LOCAL_ID } else { NodeId(0) },
        };
        let leaders = inner.members.iter().filter(|replica| replica.role == RaftRole::Leader);
        let leaders = leaders.map(|replica| QueueReport {
            id: replica.queue,
            term: replica.term,
            stats: inner.leader_stats.get(&replica.queue).cloned().unwrap_or_else(|| QueueStats {
                ready: replica.last_index,
                ..QueueStats::default()
            }),
            // A delay queue is declared without placement, so its member has no real node.
            voters: find_queue(replica.queue).map_or_default(|queue| {
                match queue.delayed_exchange {
                    Some(_) => vec![LOCAL_ID],
                    None => queue.nodes().collect(),
                }
            }),
            learners: Vec::new(),
            catching_up: Vec::new(),
            consumers: Vec::new(),
        });
        let mut queues: Vec<QueueReport> = classic.map(queue).chain(leaders).collect();
        queues.sort_by_key(|queue| queue.id);
        NodeReport {
            queues,
            members: inner.members.iter().map(member).collect(),
            channels: inner.connections.iter().map(channel).collect(),
            connections: inner.connections.clone(),
            exchanges: inner.exchanges.clone(),
            messages: inner.counters.messages(),
            churn: inner.counters.churn,
            ..NodeReport::empty(LOCAL_ID)
        }
    }

    pub(crate) fn add_discards(&self, series: model::discards::DiscardSeries) {
        self.inner.lock().discards.push(series);
    }

    /// Returns the name and close reason of each closed connection.
    pub(crate) fn closed_connections(&self) -> Vec<(String, String)> {
        self.inner.lock().closed_connections.clone()
    }

    /// Sets or clears the memory and disk alarms.
    pub(crate) fn set_alarm(&self, enabled: bool) {
        self.inner.lock().alarm = enabled;
    }

    /// Sets the disk alarm of a peer.
    pub(crate) fn add_remote_alarm(&self, name: &str) {
        self.inner.lock().remote_alarms.push(name.to_owned());
    }

    pub(crate) fn stall_disk(&self, node: NodeId) {
        self.inner.lock().stalled_node = Some(node);
    }

    /// Sets how many running peers are not yet metadata voters.
    pub(crate) fn set_metadata_learners(&self, count: usize) {
        self.inner.lock().metadata_learners = count;
    }

    pub(crate) fn set_queue_learners(&self, nodes: &[NodeId]) {
        self.inner.lock().queue_learners = nodes.to_vec();
    }

    /// Pass `false` to simulate a node that is still recovering.
    pub(crate) fn set_serving(&self, enabled: bool) {
        self.inner.lock().not_serving = !enabled;
    }

    /// Sets whether all queues reject publishes.
    pub(crate) fn set_reject(&self, enabled: bool) {
        self.inner.lock().reject = enabled;
    }

    pub(crate) fn apply(&self, command: Command) -> Result<Outcome, Refusal> {
        let mut inner = self.inner.lock();
        let outcome = inner.state.apply(command)?;
        for queue in &outcome.queues_created {
            inner.queues.insert(queue.id, VecDeque::new());
        }
        for queue in &outcome.queues_deleted {
            inner.queues.remove(&queue.id);
        }
        Ok(outcome)
    }

    fn queue_id(&self, vhost: &str, queue: &str) -> Result<QueueId, Refusal> {
        let state = self.state();
        let found = state.queue(vhost, queue);
        found
            .map(|queue| queue.id)
            .ok_or_else(|| Refusal::not_found(format!("no queue '{queue}' in vhost '{vhost}'")))
    }
}

fn gauges(stats: &QueueStats) -> QueueGauges {
    let sums = QueueSums {
        queues: 1,
        messages: stats.messages(),
        bytes: stats.message_bytes(),
        ready: stats.ready,
        ready_bytes: stats.ready_bytes,
        unsettled: stats.unsettled,
        consumers: stats.consumers,
        ..QueueSums::default()
    };
    QueueGauges {
        sums,
        oldest_ready_at: stats.oldest_ready_ms.filter(|_| stats.stream.is_none()),
        oldest_unsettled_at: stats.oldest_unsettled_ms,
        commit_latency: stats.commit_latency.map(Duration::from_secs_f64),
    }
}

fn queue_stats(messages: &VecDeque<(Message, bool)>) -> QueueStats {
    QueueStats {
        ready: messages.len() as u64,
        ready_bytes: messages.iter().map(|(message, _)| message.body().len() as u64).sum(),
        memory: 1000,
        ..QueueStats::default()
    }
}

impl AdminApi for FakeNode {
    fn state(&self) -> Arc<State> {
        Arc::new(self.inner.lock().state.clone())
    }

    fn memory(&self) -> &runtime::memory::MemoryBudget {
        &self.memory
    }

    fn submit<'a>(&'a self, mut command: Command, _user: &'a str) -> Answer<'a, bool> {
        Box::pin(async move {
            let parts = match &mut command {
                Command::Atomic(parts) => parts.as_mut_slice(),
                other => std::slice::from_mut(other),
            };
            for part in parts {
                if let Command::DeclareQueue(declare) = part {
                    declare.home = LOCAL_ID;
                }
            }
            let fail_after = self.inner.lock().fail_after.take();
            if fail_after == Some(0) {
                return Err(Refusal::unavailable("no majority of the cluster is reachable"));
            }
            self.inner.lock().fail_after = fail_after.map(|commands| commands - 1);
            Ok(self.apply(check(&self.state(), command, Some(MAX_SHOVELS))?)?.created)
        })
    }

    fn submit_imported<'a>(&'a self, command: Command, user: &'a str) -> Answer<'a, bool> {
        Box::pin(async move {
            command.encode_checked()?;
            self.submit(command, user).await
        })
    }

    fn dry_run(
        &self,
        state: &mut State,
        command: Command,
        limits: Limits,
    ) -> Result<bool, Refusal> {
        command.encode_checked()?;
        state.check_limits(&command, limits, usize::MAX)?;
        Ok(state.apply(check(state, command, Some(MAX_SHOVELS))?)?.created)
    }

    fn authenticate<'a>(
        &'a self,
        user: &'a str,
        password: Option<&'a [u8]>,
        from: Option<ClientAddress>,
    ) -> BoxFuture<'a, Result<Principal, LoginRefusal>> {
        Box::pin(async move {
            let (state, loopback_users) = (self.state(), ["guest".to_owned()]);
            let address = from.unwrap_or(ClientAddress::direct([127, 0, 0, 1].into()));
            let login = Login {
                client_id: None,
                vhost: None,
                user,
                secret: password.map_or(Secret::Session, Secret::Password),
                address: address.ip,
                from_loopback: address.is_local(),
                loopback_users: &loopback_users,
                is_established: false,
            };
            Authenticator::default().authenticate(&state, login).await
        })
    }

    fn admit_client(&self) -> Answer<'_, ()> {
        Box::pin(self.sync_metadata())
    }

    fn nodes_behind(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move { Vec::new() })
    }

    fn hash_password<'a>(&'a self, password: &'a str) -> Answer<'a, (HashingAlgorithm, String)> {
        Box::pin(async { Authenticator::default().passwords().hash(password.as_bytes()).await })
    }

    fn perform<'a>(
        &'a self,
        user: &'a Principal,
        vhost: &'a str,
        request: Request,
    ) -> Answer<'a, ()> {
        Box::pin(async move {
            let access = user.access(&self.state(), vhost).await?;
            self.perform_as(&access, request)
        })
    }

    fn send_audited<'a>(
        &'a self,
        node: NodeId,
        request: AdminRequest,
        timeout: Duration,
        _: &'a str,
    ) -> Answer<'a, Bytes> {
        Box::pin(self.send(node, request, timeout))
    }

    fn forget(&self, node: NodeId, dry_run: bool) -> Answer<'_, ()> {
        Box::pin(async move {
            let refusal = self.inner.lock().forget_refusal.clone();
            match refusal {
                Some(reason) if dry_run => Err(Refusal::unavailable(reason)),
                _ if dry_run => Ok(()),
                _ => self.apply(Command::ForgetNode { id: node.0 }).map(drop),
            }
        })
    }

    fn publish(&self, request: PublishRequest) -> Answer<'_, PublishOutcome> {
        Box::pin(async move {
            let state = self.state();
            let (exchange, key) = (request.message.exchange(), request.message.routing_key());
            let targets: Vec<QueueId> = if exchange.is_empty() {
                state.queue(&request.vhost, key).map(|queue| queue.id).into_iter().collect()
            } else {
                let bindings = state.bindings_from(&request.vhost, exchange);
                let names = bindings.filter(|binding| &*binding.routing_key == key);
                names
                    .filter_map(|binding| state.queue(&request.vhost, binding.destination.name()))
                    .map(|queue| queue.id)
                    .collect()
            };
            let mut inner = self.inner.lock();
            if inner.alarm {
                return Ok(PublishOutcome::Blocked(FlowReason::MemoryAlarm.into()));
            }
            if inner.reject {
                return Ok(PublishOutcome::Rejected(FlowReason::QueueFull.into()));
            }
            inner.counters.clients.publishes.publish += 1;
            for id in &targets {
                inner.queues.get_mut(id).unwrap().push_back((request.message.clone(), false));
            }
            Ok(if targets.is_empty() { PublishOutcome::Unroutable } else { PublishOutcome::Routed })
        })
    }

    fn get<'a>(
        &'a self,
        request: GetRequest,
        _memory: &'a mut runtime::memory::Reservation,
    ) -> Answer<'a, Vec<FetchedMessage>> {
        Box::pin(async move {
            let id = self.queue_id(&request.vhost, &request.queue)?;
            let mut inner = self.inner.lock();
            let messages = inner.queues.get_mut(&id).unwrap();
            let mut bytes = 0;
            let fitting = messages.iter().take_while(|(message, _)| {
                let fits = bytes < request.max_bytes;
                bytes += message.body().len();
                fits
            });
            let count = fitting.count().min(request.count as usize);
            let taken: Vec<_> = messages.drain(..count).collect();
            let remaining = messages.len();
            let fetched =
                taken.iter().enumerate().map(|(index, (message, redelivered))| FetchedMessage {
                    message: message.clone(),
                    redelivered: *redelivered,
                    message_count: (remaining + count - 1 - index) as u64,
                });
            let fetched = fetched.collect();
            if matches!(request.mode, GetMode::NackRequeue | GetMode::RejectRequeue) {
                for (message, _) in taken.into_iter().rev() {
                    messages.push_front((message, true));
                }
            }
            Ok(fetched)
        })
    }

    fn collect_reports(&self, request: StatsQuery) -> BoxFuture<'_, Vec<NodeReport>> {
        Box::pin(async move {
            let node = request.nodes.then(|| self.stats());
            let queue_counts = request.queue_counts.then(Vec::new);
            let mut parts = vec![NodeReport { node, queue_counts, ..self.local_report() }];
            if request.cluster_wide {
                parts.extend(self.inner.lock().peers.iter().map(|(_, report)| report.clone()));
            }
            self.inner.lock().stats_queries.push(request);
            // Round-trip through the wire encoding, as reports from peers do.
            let round_trip = |report| {
                NodeReport::decode_outcome(NodeReport::encode_outcome(Ok(report)).into()).unwrap()
            };
            let mut parts: Vec<NodeReport> = parts.into_iter().map(round_trip).collect();
            let NodeReport { queues, queue_gauges, .. } = &mut parts[0];
            for queue in queues {
                queue_gauges.add(&gauges(&queue.stats));
            }
            parts
        })
    }

    fn node_names(&self) -> NodeNames {
        let inner = self.inner.lock();
        let peers = inner.peers.iter().map(|(name, report)| (report.id, name.clone()));
        let unreachable = inner.unreachable.iter().map(|(id, name)| (*id, name.clone()));
        let local = (LOCAL_ID, LOCAL_NAME.to_owned());
        NodeNames::new(peers.chain(unreachable).chain([local]).collect())
    }

    fn hibernations(&self) -> u64 {
        7
    }

    fn raft_members(&self) -> Vec<RaftMember> {
        self.inner.lock().members.clone()
    }

    fn quorum_status(&self, queue: QueueId) -> BoxFuture<'_, Vec<MemberReport>> {
        Box::pin(async move {
            let member =
                self.inner.lock().members.iter().find(|replica| replica.queue == queue).copied();
            let (state, names) = (self.state(), self.node_names());
            let nodes = state.queue_by_id(queue).into_iter().flat_map(|queue| queue.nodes());
            let report = |node: NodeId| MemberReport {
                node: names.name_of(node).to_owned(),
                member: if node == LOCAL_ID {
                    member.ok_or("noproc")
                } else {
                    self.inner.lock().remote_members.get(&(queue, node)).copied().ok_or("nodedown")
                },
            };
            nodes.map(report).collect()
        })
    }

    fn target_size(&self, _: &State, _: &Queue) -> u64 {
        3
    }

    fn local_reconciliation_report(&self) -> ReconciliationReport {
        ReconciliationReport {
            node: LOCAL_NAME.to_owned(),
            enabled: true,
            queues: 7,
            below_target: 2,
            blocked: [("member_down".to_owned(), 2)].into(),
            done: [("add".to_owned(), 3)].into(),
            last_pass: Some(1500),
            last_duration: Some(250),
            ..ReconciliationReport::default()
        }
    }

    fn reconciliation_plan(&self, _queue: QueueId) -> Answer<'_, PlanReport> {
        Box::pin(async move {
            let step = PlannedStep {
                kind: "add".to_owned(),
                step: "add a member on c".to_owned(),
                reason: "the queue has 2 of 3 members".to_owned(),
            };
            Ok(PlanReport {
                leader: LOCAL_NAME.to_owned(),
                target: 3,
                steps: vec![step],
                ..PlanReport::default()
            })
        })
    }

    fn add_member(&self, queue: QueueId, node: NodeId) -> BoxFuture<'_, MemberChangeResult> {
        Box::pin(async move {
            let added = self.apply(Command::AddMember { queue, node: node.0 });
            let added = added.map_err(|refusal| MemberError::Failed(refusal.text))?;
            let size = added.queue.map_or(0, |queue| queue.members.len());
            Ok(MemberChangeOutcome { changed: added.created, size })
        })
    }

    fn snapshot_queues(&self, queues: Vec<QueueId>) -> BoxFuture<'_, BTreeMap<QueueId, String>> {
        Box::pin(async move {
            let state = self.state();
            let failing = queues.into_iter().filter(|id| {
                state.queue_by_id(*id).is_some_and(|queue| queue.name.starts_with("ill"))
            });
            failing.map(|id| (id, "on leveret@n2: the disk is full".to_owned())).collect()
        })
    }

    fn begin_rebalance(&self) -> Answer<'_, u64> {
        Box::pin(async move {
            if self.rebalancing.swap(true, Ordering::Relaxed) {
                return Err(Refusal::unavailable("another rebalance is in progress"));
            }
            Ok(1)
        })
    }

    fn renew_rebalance(&self, _grant: u64) -> Answer<'_, ()> {
        Box::pin(async move { Ok(()) })
    }

    fn end_rebalance(&self, _grant: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            assert!(
                self.rebalancing.swap(false, Ordering::Relaxed),
                "rebalance lock released twice"
            );
        })
    }

    fn peek(
        &self,
        _queue: QueueId,
        offset: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Option<PeekedMessage>, BrowseError>> {
        Box::pin(async move {
            let texts = ["first, and rather long", "second"];
            match usize::try_from(offset).ok().and_then(|offset| texts.get(offset)) {
                Some(text) => Ok(Some(PeekedMessage {
                    message: Message::from_parts(
                        "x",
                        "k",
                        &[0, 0],
                        &text.as_bytes()[..max_bytes.min(6)],
                    ),
                    payload_bytes: text.len() as u64,
                    redelivered: offset == 0,
                })),
                None if offset < 9 => Ok(None),
                None => Err(BrowseError::NoLeader),
            }
        })
    }

    fn browse(&self, query: BrowseQuery) -> BoxFuture<'_, Result<Page, BrowseError>> {
        Box::pin(async move { Ok(self.read_page(query)) })
    }

    fn find_server(&self, _: QueueId) -> BoxFuture<'_, Option<NodeId>> {
        Box::pin(async { Some(LOCAL_ID) })
    }

    fn delete_messages<'a>(
        &'a self,
        _: &'a Principal,
        queue: &'a Queue,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>> {
        Box::pin(async move { Ok(self.delete_seqs(queue.id, seqs)) })
    }

    fn resolve_parked<'a>(
        &'a self,
        _: &'a Principal,
        queue: &'a Queue,
        action: ParkedAction,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>> {
        Box::pin(async move { Ok(self.resolve_seqs(queue.id, action, seqs)) })
    }

    fn end_delays<'a>(
        &'a self,
        _: &'a Principal,
        queue: &'a Queue,
        _: Option<GroupId>,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>> {
        Box::pin(async move { self.end_delayed(queue.id, &seqs) })
    }

    fn stream_offsets(&self, queue: QueueId, command: OffsetCommand) -> Answer<'_, OffsetReply> {
        Box::pin(async move { self.apply_offset_command(queue, command) })
    }

    fn link_limit(&self) -> Option<u64> {
        None
    }

    fn local_links(&self) -> Vec<LinkStatus> {
        let inner = self.inner.lock();
        inner.shovels.iter().filter(|status| status.node == LOCAL_NAME).cloned().collect()
    }

    fn cancel_delayed(&self, queue: QueueId, id: u64) -> Answer<'_, bool> {
        Box::pin(async move { Ok(self.remove_delayed(queue, Some(id))? > 0) })
    }

    fn purge_delayed(&self, queue: QueueId) -> Answer<'_, u64> {
        Box::pin(async move { self.remove_delayed(queue, None) })
    }

    fn wait_for_settings(&self, _: QueueId) -> Answer<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn restore_messages(&self, _: QueueId, _: Vec<BrowsedMessage>) -> Answer<'_, ()> {
        Box::pin(async move { Ok(()) })
    }

    fn start_move(
        &self,
        _: Principal,
        access: Access,
        request: MoveRequest,
    ) -> Result<MoveStatus, Refusal> {
        let user = access.user.name.to_string();
        let MoveRequest { vhost, source, destination, ids, user_backend, .. } = request;
        let mut inner = self.inner.lock();
        let (id, total) = (inner.moves.len().to_string(), ids.map(|ids| ids.len() as u64));
        let status = MoveStatus {
            id,
            vhost,
            source,
            destination,
            total,
            user,
            user_backend,
            ..MoveStatus::default()
        };
        inner.moves.push(status.clone());
        Ok(status)
    }

    fn move_status(&self, id: u64, cancel: bool) -> Answer<'_, Option<MoveStatus>> {
        Box::pin(async move {
            let mut inner = self.inner.lock();
            Ok(inner.moves.get_mut(usize::try_from(id).unwrap()).map(|status| {
                if cancel {
                    status.state = MoveState::Cancelled;
                }
                status.clone()
            }))
        })
    }

    fn force_shrink(&self, queue: QueueId, node: NodeId) -> BoxFuture<'_, MemberChangeResult> {
        Box::pin(async move {
            let found =
                self.state().queue_by_id(queue).map(Arc::clone).ok_or(MemberError::NotFound)?;
            let Some(member) = found.member(node) else { return Err(MemberError::NoLocalMember) };
            let keyspace = member.keyspace.0;
            let name = MemberRef { queue, node: node.0, keyspace };
            self.apply(Command::MembersStarted(vec![name])).expect("member exists");
            self.apply(Command::ForceShrink(name)).expect("member has started");
            Ok(MemberChangeOutcome { changed: true, size: 1 })
        })
    }

    fn delete_member(
        &self,
        queue: QueueId,
        node: NodeId,
        force: bool,
    ) -> BoxFuture<'_, MemberChangeResult> {
        Box::pin(async move {
            let found =
                self.state().queue_by_id(queue).map(Arc::clone).ok_or(MemberError::NotFound)?;
            let Some(member) = found.member(node) else {
                return Ok(MemberChangeOutcome { changed: false, size: found.members.len() });
            };
            let stopped = self.inner.lock().stopped.clone();
            let running = found.nodes().filter(|node| !stopped.contains(node)).count();
            match found.members.len() {
                // As on a real node, there is no leader without a majority.
                voters if running * 2 <= voters => return Err(MemberError::NoLeader),
                1 => return Err(MemberError::LastMember),
                2 if !force => return Err(MemberError::WouldLoseQuorum { running: 0, voters: 1 }),
                _ => {}
            }
            let keyspace = member.keyspace.0;
            let name = MemberRef { queue, node: node.0, keyspace };
            self.apply(Command::RemoveMember(name)).expect("member exists");
            Ok(MemberChangeOutcome { changed: true, size: found.members.len() - 1 })
        })
    }

    fn delete_lost_queue(&self, queue: QueueId) -> Answer<'_, ()> {
        Box::pin(async move {
            let queue = self.state().queue_by_id(queue).map(Arc::clone).expect("queue exists");
            let (vhost, name) = (Arc::clone(&queue.vhost), Arc::clone(&queue.name));
            let id = Some(queue.id);
            self.apply(Command::DeleteQueue { vhost, name, id, term: None }).map(drop)
        })
    }

    fn sample_history_bytes(&self) -> usize {
        1 << 20
    }

    fn allows_replica_operations(&self) -> bool {
        !self.replica_operations_disabled.load(Ordering::Relaxed)
    }

    fn running_nodes(&self) -> Vec<NodeId> {
        let stopped = self.inner.lock().stopped.clone();
        let state = self.state();
        state.nodes().map(|node| node.id).filter(|node| !stopped.contains(node)).collect()
    }

    fn journal_copies(&self) -> Vec<JournalCopy> {
        let inner = self.inner.lock();
        let local = inner.copies.iter().find(|entry| entry.node == LOCAL_NAME);
        local.map_or_default(|entry| entry.copies.clone())
    }

    fn sync_metadata(&self) -> Answer<'_, ()> {
        Box::pin(async move {
            if self.no_majority.load(Ordering::Relaxed) {
                return Err(Refusal::unavailable("no majority of the cluster is reachable"));
            }
            Ok(())
        })
    }

    fn member_health(&self, _: Option<QueueId>) -> BoxFuture<'_, ClusterHealth> {
        Box::pin(async move {
            let (state, mut reports) = (self.state(), vec![self.local_report()]);
            let inner = self.inner.lock();
            reports.extend(inner.peers.iter().map(|(_, report)| report.clone()));
            let mut voters: Vec<NodeId> = reports.iter().map(|report| report.id).collect();
            voters.truncate(reports.len() - inner.metadata_learners);
            voters.extend(inner.unreachable.keys());
            let replica = |queue: Option<u64>, voters: Vec<NodeId>| ReplicaProgress {
                queue,
                voters: voters.into_iter().map(|node| (node.0, 0)).collect(),
                ..ReplicaProgress::default()
            };
            // Nodes that are only in the metadata may still report journal copies.
            let mut sample: BTreeMap<NodeId, NodeProgress> =
                state.nodes().map(|node| (node.id, NodeProgress::default())).collect();
            for report in &reports {
                let replicas = &mut sample.entry(report.id).or_default().replicas;
                replicas.push(replica(None, voters.clone()));
                for queue in
                    report.members.iter().filter_map(|member| state.queue_by_id(member.queue))
                {
                    let voters = queue.nodes().filter(|node| !inner.queue_learners.contains(node));
                    replicas.push(replica(Some(queue.id.0), voters.collect()));
                }
            }
            if let Some(node) = inner.stalled_node {
                sample.entry(node).or_default().disk_stalled = true;
            }
            if let Some(lagging) = inner.lagging_node {
                let others = sample.iter_mut().filter(|(node, _)| **node != lagging);
                for replica in others.flat_map(|(_, progress)| &mut progress.replicas) {
                    replica.committed = 100;
                }
            }
            let mut health = ClusterHealth::default();
            health.update(&sample);
            health
        })
    }

    fn other_nodes(&self) -> Vec<RemoteNodeStatus> {
        let inner = self.inner.lock();
        let is_wiped = |name: &str| inner.wiped.iter().any(|wiped| wiped == name);
        let node = |name: &str, running: bool| RemoteNodeStatus {
            name: name.into(),
            running: running || is_wiped(name),
            is_wiped: is_wiped(name),
            has_cluster: running,
            has_stopped: false,
            error: None,
            memory_alarm: false,
            disk_alarm: inner.remote_alarms.iter().any(|alarmed| alarmed == name),
        };
        let up = inner.peers.iter().map(|(name, _)| node(name, true));
        up.chain(inner.unreachable.values().map(|name| node(name, false))).collect()
    }

    fn counters(&self) -> GlobalCounters {
        self.inner.lock().counters
    }

    fn queue_exchange_counters(&self) -> Vec<QueueExchangeCounter> {
        let inner = self.inner.lock();
        let counters = inner.queues.iter().map(|(queue, messages)| QueueExchangeCounter {
            queue: *queue,
            exchange: String::new(),
            published: messages.len() as u64,
        });
        counters.collect()
    }

    fn certificates(&self) -> Vec<ListenerCertificates> {
        Vec::new()
    }

    fn stats(&self) -> NodeStats {
        let inner = self.inner.lock();
        let listener = |protocol: &str, port| Listener {
            protocol: protocol.into(),
            address: "::".into(),
            tls: false,
            port,
        };
        NodeStats {
            name: LOCAL_NAME.into(),
            cluster_name: inner
                .state
                .global_parameter("cluster_name")
                .and_then(|name| name.value.as_str())
                .unwrap_or(LOCAL_NAME)
                .to_owned(),
            pid: 42,
            processors: 2,
            started_at_ms: 1_700_000_000_000,
            serving: !inner.not_serving,
            metadata_current: true,
            memory_used: 50_000_000,
            memory_limit: 1_000_000_000,
            memory_alarm: inner.alarm,
            disk_free: 10_000_000_000,
            disk_free_limit: 50_000_000,
            disk_alarm: inner.alarm,
            fd_used: 30,
            fd_total: 1024,
            sockets_used: inner.connections.len() as u64,
            connections: inner.connections.len() as u64,
            connection_limit: Some(2),
            data_dir: "/data".into(),
            listeners: vec![
                listener("amqp", 5672),
                listener("http", 15_672),
                listener("http/prometheus", 15_692),
            ],
            auth_mechanisms: vec!["PLAIN".into(), "AMQPLAIN".into()],
            exchange_types: ["direct", "fanout", "headers", "topic"].map(str::to_owned).to_vec(),
            default_queue_type: "classic".into(),
            journal: JournalStats { syncs: 4, sync_micros: 2_000, ..JournalStats::default() },
            ..NodeStats::default()
        }
    }
}
