//! [`Host`] starts and stops the Raft groups of a node and dispatches their messages.
//!
//! This file keeps the registry of running groups. Callers name a group by its ID, and other
//! nodes by its address (`GroupAddress`). One-way messages carry replication, and are
//! dispatched here in the order of arrival, without waiting. Each request runs in a task of its own
//! (`host/requests.rs`). Modules such as [`crate::change`] add their own methods to `Host`.
//!
//! A new message or request may be sent only once the [cluster version](model::version) includes
//! it, because an older node cannot decode it. `rpc.rs` lists the steps.
//!
//! # Start order
//!
//! 1. **Validate** the records. A corrupt replica must not vote, and opening its log would already
//!    release records.
//! 2. **Open** the group: build its log, then bootstrap it or restore its state machine. Nothing can
//!    reach the group yet, so no message meets a partly restored state. It is now hibernating.
//! 3. **Register** its ID and address. This step decides a race with another start of the same ID or
//!    with [`Host::close`]. The loser stops its group, which would otherwise never be freed: the log
//!    and the state machine refer to each other.
//! 4. **Wake** it, unless it may hibernate. A leader sends at once, and the responses must find the
//!    group, so this follows the registration. A failure unregisters the group.
//! 5. **Resume the requests** that wait for it. This also follows the registration: a request then
//!    either finds the group or is already in `start_waiters`.
//! 6. **Schedule** the write of its bootstrap records, and a check by the supervisor, which elects a
//!    leader if necessary. Both look the group up by its ID.
//!
//! # Lock order
//!
//! A lock may be taken while one to its left is held, but never the reverse:
//!
//! ```text
//! host    start_waiters ──► groups ──► by_address
//!         unflushed_bootstraps ──► groups, log
//! group   hibernation phase ──► state machine ──────┬─► log ──► watermark
//!                           ├─► incoming_snapshot ──┘
//!                           └─► inbox, sessions, applied_state, awake_groups, links
//! ```
//!
//! Clone a group out of `groups` before using it, so that no lock of a group is taken under that of
//! the registry. Most queries of a group, such as `Group::voters`, lock its phase, so make them
//! before taking any other lock. Only `Group::changes` may be held across an `.await`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use journal::handle::JournalHandle;
use model::id::NodeId;
use openraft::errors::{InitializeError, RaftError};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::api::{Role, StateMachine, Transport};
use crate::cache_budget::EntryCacheBudget;
use crate::group::{Group, GroupId};
use crate::group_log::{LogLimits, RESERVE_DIVISOR, SharedStorage};
use crate::hibernation::policy::HibernationPolicy;
use crate::inbox::SessionOrigin;
use crate::links::Links;
use crate::maintenance::{self, MaintenanceEvent};
use crate::recovered::RecoveredLog;
use crate::rpc::{Message, Request};
use crate::session::FollowerResponse;
use crate::snapshot_transfer::IncomingTransfer;
use crate::supervisor::wanted::WantedGroups;
use crate::supervisor::{self, Wakeup};
use crate::types::Types;
use crate::vote_guard::ContactSource::{self, Session, Sessionless};
use crate::vote_guard::LeaderContact;
use crate::watermark::Watermark;
use crate::{hibernation, log_budget};

mod requests;

/// How long an incoming request waits for its group to be started.
const GROUP_START_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_STOPS: usize = 64;

/// Host configuration.
#[derive(Debug, Clone)]
pub struct Options {
    pub local_id: NodeId,
    /// Node-wide budget for applied entries that stay cached for slightly lagging followers.
    /// Default: 64 MiB.
    pub entry_cache_bytes: usize,
    /// Number of applied entries after which a group takes a snapshot. Together with
    /// `snapshot_bytes`, this bounds the log's disk usage beyond live data. Default: 16,384.
    pub snapshot_entries: u64,
    /// Log growth after which a group takes a snapshot. Either threshold also waits until the log
    /// has grown by the size of the last snapshot and by [`StateMachine::snapshot_cost`].
    /// Default: 16 MiB.
    pub snapshot_bytes: u64,
    /// Maximum number of entries retained before the last snapshot, so that briefly disconnected
    /// members can catch up from the log. Default: 1,024.
    pub retain_entries: u64,
    /// Maximum total size of the retained entries. Default: 8 MiB.
    pub retain_bytes: u64,
    /// The journal's segment size. It is also the node-wide limit on the log entries that hold no
    /// live messages. Default: 32 MiB.
    pub segment_bytes: u64,
    /// Hibernation policy for groups without heartbeats. Default: disabled.
    pub hibernation: HibernationPolicy,
}

impl Options {
    /// Returns the default options for node `local_id`.
    pub fn new(local_id: NodeId) -> Self {
        Self {
            local_id,
            entry_cache_bytes: 64 << 20,
            snapshot_entries: 16_384,
            snapshot_bytes: 16 << 20,
            retain_entries: 1024,
            retain_bytes: 8 << 20,
            segment_bytes: 32 << 20,
            hibernation: HibernationPolicy::NEVER,
        }
    }

    /// Scales the log limits to the journal's segment size. Segments of 32 MiB give the defaults.
    #[must_use]
    pub fn with_segment_bytes(self, segment_bytes: u64) -> Self {
        Self {
            snapshot_bytes: segment_bytes / 2,
            retain_bytes: segment_bytes / 4,
            segment_bytes,
            ..self
        }
    }
}

/// How a group detects the loss of its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureDetection {
    /// The host's supervisor watches node links. Scales to many groups.
    Supervised,
    /// In addition, the group sends Raft heartbeats, which detect a stuck leader on a connected
    /// node. Intended for the few groups that the node depends on: they are elected first, and
    /// their entries are small and infrequent, and may use the reserve of a full disk.
    Heartbeats,
}

/// Error returned by [`Host::start`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    #[error("the Raft group is already started")]
    AlreadyStarted(GroupId),
    /// The group's records are corrupt. The member must be replaced.
    #[error("the Raft log is damaged: {1}")]
    Corrupt(GroupId, String),
    /// The log could not be read or openraft failed to start.
    #[error("failed to start the Raft group: {1}")]
    Failed(GroupId, String),
    #[error("cannot start the Raft group: the node is shutting down")]
    ShuttingDown(GroupId),
}

/// This node is not the leader of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not the leader")]
pub struct NotLeader;

/// Error returned by operations on a group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    #[error("the Raft group is not started on this node")]
    NotStarted(GroupId),
    /// The operation was rejected or timed out, or the group has stopped.
    #[error("{0}")]
    Refused(String),
    /// Leadership was lost during the operation, which may still take effect.
    #[error("this node lost leadership; the outcome of the membership change is unknown")]
    Interrupted,
}

impl GroupError {
    pub(crate) fn refused(reason: impl fmt::Display) -> Self {
        Self::Refused(reason.to_string())
    }
}

/// Sends the response to a request from another host.
pub type ReplyCallback = Box<dyn FnOnce(Bytes) + Send>;

/// Runs all Raft groups of a node. Clones share the same state.
#[derive(Clone)]
pub struct Host {
    pub(crate) shared: Arc<HostShared>,
}

/// State shared by all tasks of a host.
pub(crate) struct HostShared {
    pub(crate) options: Options,
    pub(crate) storage: SharedStorage,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) links: Arc<Links>,
    groups: RwLock<BTreeMap<GroupId, Arc<Group>>>,
    /// Maps address to ID for groups whose address differs from their ID.
    by_address: RwLock<BTreeMap<GroupId, GroupId>>,
    /// Requests waiting for a group to be started, by group address.
    pub(crate) start_waiters: Mutex<BTreeMap<GroupId, Vec<oneshot::Sender<Arc<Group>>>>>,
    pub(crate) wakeup: Arc<Wakeup>,
    pub(crate) wanted: Mutex<WantedGroups>,
    pub(crate) events: mpsc::UnboundedSender<MaintenanceEvent>,
    /// Awake groups that are subject to hibernation.
    pub(crate) awake_groups: Mutex<BTreeSet<GroupId>>,
    /// Limits the leaders that wake at the same time.
    pub(crate) wake_permits: Arc<Semaphore>,
    /// Groups whose bootstrap records (initial vote and membership) may not have been submitted to
    /// the journal yet.
    pub(crate) unflushed_bootstraps: Mutex<Vec<GroupId>>,
    /// Total number of times a group entered hibernation.
    pub(crate) hibernation_count: AtomicU64,
    /// See [`Host::set_space_short`].
    pub(crate) is_space_short: AtomicBool,
    /// See [`Host::stop_snapshots`].
    pub(crate) takes_snapshots: AtomicBool,
    pub(crate) started_at: InstantOf<Types>,
    /// Prevents further starts. Written while holding the `groups` lock.
    closed: AtomicBool,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = self.shared.groups.read().len();
        f.debug_struct("Host")
            .field("local_id", &self.shared.options.local_id)
            .field("groups", &groups)
            .finish()
    }
}

impl Host {
    /// Creates a host without groups. The journal listener must advance `watermark`.
    ///
    /// This and all other methods must be called within a Tokio runtime.
    pub fn new(
        options: Options,
        log: Arc<dyn JournalHandle>,
        watermark: Arc<Watermark>,
        transport: Arc<dyn Transport>,
    ) -> Self {
        let limits = LogLimits {
            snapshot_entries: options.snapshot_entries,
            snapshot_bytes: options.snapshot_bytes,
            retain_entries: options.retain_entries,
            retain_bytes: options.retain_bytes,
            reserve_bytes: options.segment_bytes / RESERVE_DIVISOR,
        };
        let budget = Arc::new(EntryCacheBudget::new(options.entry_cache_bytes));
        let storage = SharedStorage { log, watermark, budget, limits };
        let (events, receiver) = mpsc::unbounded_channel();
        let wakeup = Arc::new(Wakeup::default());
        let shared = Arc::new(HostShared {
            options,
            storage,
            transport,
            links: Arc::default(),
            groups: RwLock::default(),
            by_address: RwLock::default(),
            start_waiters: Mutex::default(),
            wakeup: Arc::clone(&wakeup),
            wanted: Mutex::default(),
            events,
            awake_groups: Mutex::default(),
            wake_permits: Arc::new(Semaphore::new(hibernation::policy::MAX_WAKING_LEADERS)),
            unflushed_bootstraps: Mutex::default(),
            hibernation_count: AtomicU64::new(0),
            is_space_short: AtomicBool::new(false),
            takes_snapshots: AtomicBool::new(true),
            started_at: Types::now(),
            closed: AtomicBool::new(false),
        });
        drop(Types::spawn(supervisor::run(Arc::downgrade(&shared), wakeup)));
        drop(Types::spawn(maintenance::run(Arc::downgrade(&shared), receiver)));
        drop(Types::spawn(log_budget::run(Arc::downgrade(&shared))));
        drop(Types::spawn(hibernation::task::run(Arc::downgrade(&shared))));
        Self { shared }
    }

    /// Starts a group from its recovered records.
    ///
    /// Installs the latest snapshot and applies the entries known to be committed. The group has no
    /// leader yet unless it is bootstrapped with one ([`RecoveredLog::with_bootstrap`]).
    pub async fn start(
        &self,
        id: GroupId,
        detection: FailureDetection,
        machine: Arc<dyn StateMachine>,
        mut recovered: RecoveredLog,
    ) -> Result<(), StartError> {
        let shared = &self.shared;
        // 1. Validate. The module header gives the reasons for the order of these steps.
        if shared.group(id).is_some() {
            return Err(StartError::AlreadyStarted(id));
        }
        if let Some(corruption) = recovered.validate() {
            return Err(StartError::Corrupt(id, corruption.into()));
        }
        // 2. Open. A replica with a history of its own ignores the bootstrap.
        let bootstrap = recovered.bootstrap.take();
        let bootstrap = bootstrap.filter(|bootstrap| recovered.can_bootstrap(bootstrap));
        let group =
            Group::open(shared, id, detection, machine, recovered, bootstrap.as_ref()).await?;
        let has_hibernation = shared.options.hibernation.idle_timeout.is_some();
        let may_hibernate = has_hibernation && detection == FailureDetection::Supervised;
        // 3. Register.
        if let Err(error) = shared.add(&group) {
            group.stop().await;
            return Err(error);
        }
        let address = group.address.get();
        shared.update_address(id, address);
        // 4. Wake.
        if !may_hibernate && let Err(error) = group.wake().await {
            shared.remove(&group);
            return Err(StartError::Failed(id, error.to_string()));
        }
        // 5. Resume the requests.
        for waiter in shared.start_waiters.lock().remove(&address).unwrap_or_default() {
            drop(waiter.send(Arc::clone(&group)));
        }
        // 6. Schedule.
        if bootstrap.is_some() && has_hibernation {
            shared.unflushed_bootstraps.lock().push(id);
        } else if bootstrap.is_some() {
            // The hibernation task, which normally flushes these records, is not running.
            group.log.flush_bootstrap();
        }
        shared.wakeup.check_group(id);
        Ok(())
    }

    /// Initializes a group and campaigns. Call this on one member; the others only start the group.
    /// Idempotent.
    ///
    /// # Errors
    /// Fails if the group is not started on this node or this node is not in `members`.
    pub async fn initialise(&self, id: GroupId, members: &[NodeId]) -> Result<(), GroupError> {
        let group = self.group(id)?;
        // openraft campaigns by itself after initialization; make the supervisor wait for that.
        group.state_machine.ballot.start_campaign(Vec::new());
        let nodes: BTreeMap<u64, ()> = members.iter().map(|node| (node.0, ())).collect();
        match group.wake().await?.raft.initialize(nodes).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                self.shared.wakeup.check_group(id);
                Ok(())
            }
            Err(error) => Err(GroupError::refused(error)),
        }
    }

    /// Starts an election even if there is a leader. Other members grant their vote only if they
    /// have lost the leader, but the higher term deposes it. The supervisor holds the elections
    /// that are needed after a failure.
    pub async fn campaign(&self, id: GroupId) -> Result<(), GroupError> {
        self.group(id)?.campaign(0).await
    }

    /// Tries to stop the openraft instance of a group that [commits
    /// early](crate::records::GroupRecords::set_early_commit), so that [`Host::propose`] applies
    /// entries directly.
    /// No membership change may run concurrently. Not cancel safe.
    pub async fn hibernate_sole_member(&self, id: GroupId) {
        if let Some(group) = self.shared.group(id).filter(|group| group.log.commits_early()) {
            group.try_hibernate(&self.shared, Duration::ZERO).await;
        }
    }

    /// Pauses or resumes the election timer of a group with heartbeats, and the supervisor's
    /// elections. Does nothing if the group has stopped.
    pub async fn set_election_timer(&self, id: GroupId, enabled: bool) {
        if let Ok(group) = self.group(id)
            && let Ok(instance) = group.wake().await
        {
            instance.raft.runtime_config().elect(enabled);
            group.election.lock().is_paused = !enabled;
            self.shared.wakeup.check_group(id);
        }
    }

    /// Wakes a hibernating group. A leader replicates to lagging members and stays awake for a
    /// while to let them catch up.
    pub async fn wake(&self, id: GroupId) -> Result<(), GroupError> {
        self.group(id)?.wake().await.map(drop)
    }

    /// Proposes an entry without blocking. The caller must bound the proposals in flight.
    ///
    /// The state machine observes the outcome: either the entry is applied or leadership is lost.
    pub fn propose(&self, id: GroupId, payload: Bytes) -> Result<(), NotLeader> {
        self.shared.group(id).ok_or(NotLeader)?.propose(payload)
    }

    /// Makes all nodes elect this group first, because a client is waiting for its leader. This
    /// node need not be a member.
    pub fn prioritize_election(&self, id: GroupId) {
        self.shared.request_leader(id);
        if let Some(group) = self.shared.group(id) {
            group.state_machine.mark_used();
            self.shared.wakeup.check_group(id);
        }
    }

    /// Stops a group on this node; it can be started again.
    pub async fn stop(&self, id: GroupId) {
        let group = self.shared.groups.write().remove(&id);
        if let Some(group) = group {
            self.shared.update_address(id, id);
            group.stop().await;
        }
    }

    /// Permanently stops all groups, marks all other nodes as down and releases the groups'
    /// references to the journal.
    pub async fn close(&self) {
        let groups: Vec<Arc<Group>> = {
            // Hold both locks so that no request can start waiting in between.
            let mut start_waiters = self.shared.start_waiters.lock();
            let groups = self.shared.groups.write();
            self.shared.closed.store(true, Ordering::Release);
            start_waiters.clear();
            groups.values().cloned().collect()
        };
        self.shared.flush_bootstraps();
        for node in self.shared.links.connected_nodes() {
            self.on_down(node);
        }
        self.shared.groups.write().clear();
        let stop = |group: Arc<Group>| async move { group.stop().await };
        stream::iter(groups).map(stop).buffer_unordered(MAX_CONCURRENT_STOPS).collect::<()>().await;
    }

    /// Stops a group on this node and deletes its keyspace.
    pub async fn delete(&self, id: GroupId) {
        let group = self.shared.group(id);
        self.stop(id).await;
        if let Some(group) = group {
            group.log.delete();
        }
    }

    /// Returns this node's role, or `None` if the group is not started.
    pub fn role(&self, id: GroupId) -> Option<Role> {
        Some(self.shared.group(id)?.state_machine.role())
    }

    /// Reports that a connection to `node` was established.
    pub fn on_up(&self, node: NodeId) {
        self.shared.links.on_up(node);
        let wanted = self.shared.wanted.lock().ids();
        self.shared.notify_wanted(node, &wanted);
        // A member that was down when its group was created does not know that it is behind.
        let mut lagging = self.shared.all_groups();
        lagging.retain(|group| {
            group.state_machine.leader_term().is_some()
                && group.needs_catch_up(node, group.log.last())
        });
        drop(Types::spawn(supervisor::catch_up(lagging, node)));
        self.shared.wakeup.check_all();
    }

    /// Reports that the connection to `node` was lost.
    pub fn on_down(&self, node: NodeId) {
        self.shared.links.on_down(node);
        for group in self.shared.all_groups() {
            group.inbox.on_down(node);
            IncomingTransfer::on_down(&mut group.incoming_snapshot.lock(), &group.log, node);
            self.shared.on_node_lost(&group, node);
        }
        self.shared.wakeup.check_all();
    }

    /// Handles and drains messages from another host, which must be in send order.
    pub fn on_messages(&self, from: NodeId, messages: &mut Vec<Bytes>) {
        for bytes in messages.drain(..) {
            match Message::decode(bytes) {
                Ok(message) => self.on_message(from, message),
                Err(error) => {
                    let node = self.shared.transport.node_name(from);
                    tracing::error!(%node, %error, "dropping malformed Raft message");
                }
            }
        }
    }

    fn on_message(&self, from: NodeId, message: Message) {
        match message {
            Message::Append { group, session, seq, request } => {
                let transport = Arc::clone(&self.shared.transport);
                let mut origin =
                    SessionOrigin { group, from, session, is_answered: false, transport };
                match self.shared.group_by_address(group) {
                    Some(group) => {
                        // A session never outlives its connection, so recording the contact once
                        // suffices.
                        if seq == 0 {
                            let term = request.vote.leader_id.term;
                            self.shared.on_leader_contact(&group, from, term, Session(session));
                            // A reconnected follower already knows the term, so it saves no new
                            // vote from which it would learn the leader.
                            group.state_machine.on_leader(term, from);
                            origin.is_answered = group.detection == FailureDetection::Heartbeats
                                && !group.state_machine.has_failed()
                                && group.inbox.is_heartbeat(&request, group.log.vote())
                                && origin.respond(seq, Ok(request.prev_log_id));
                        }
                        group.deliver_append(|raft| {
                            group.inbox.on_append(raft, &origin, seq, request);
                        });
                    }
                    None if seq == 0 => self.end_session_after_start(origin),
                    // The session's first append is already waiting for the group.
                    None => {}
                }
            }
            Message::AppendResponse { group, session, seq, result } => {
                if let Some(group) = self.shared.group_by_address(group) {
                    group.on_append_response(session, FollowerResponse::Appended(seq, result));
                }
            }
            Message::FollowerClosed { group, session } => {
                if let Some(group) = self.shared.group_by_address(group) {
                    group.on_append_response(session, FollowerResponse::Closed);
                }
            }
            Message::LeaderClosed { group, session } => {
                if let Some(group) = self.shared.group_by_address(group) {
                    group.inbox.on_closed(from, session);
                    self.shared.on_session_closed(&group, from, session);
                }
            }
            Message::LeaderHibernated { group, session, term } => {
                if let Some(group) = self.shared.group_by_address(group) {
                    group.inbox.on_closed(from, session);
                    group.on_leader_hibernated(from, term);
                }
            }
        }
    }

    /// Ends an append session once its group has started, so that the leader opens a new session.
    fn end_session_after_start(&self, origin: SessionOrigin) {
        let shared = Arc::clone(&self.shared);
        drop(Types::spawn(async move {
            // End the session on timeout too; the leader retries with its own backoff.
            drop(shared.wait_for_group(origin.group).await);
            origin.end();
        }));
    }

    /// Handles a request from another host. `reply` is called later from any thread, or dropped to
    /// reject the request.
    pub fn on_request(&self, from: NodeId, payload: Bytes, reply: ReplyCallback) {
        let request = match Request::decode(payload) {
            Ok(request) => request,
            Err(error) => {
                let node = self.shared.transport.node_name(from);
                return tracing::error!(%node, %error, "rejecting malformed Raft request");
            }
        };
        let shared = Arc::clone(&self.shared);
        drop(Types::spawn(async move {
            if let Some(response) = shared.handle_request(from, request).await {
                reply(response);
            }
        }));
    }

    pub(crate) fn group(&self, id: GroupId) -> Result<Arc<Group>, GroupError> {
        self.shared.group(id).ok_or(GroupError::NotStarted(id))
    }
}

impl Drop for HostShared {
    fn drop(&mut self) {
        // Wake the supervisor so that it exits.
        self.wakeup.check_all();
    }
}

impl HostShared {
    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.groups.read().get(&id).cloned()
    }

    pub(crate) fn group_by_address(&self, address: GroupId) -> Option<Arc<Group>> {
        let id = self.by_address.read().get(&address).copied().unwrap_or(address);
        self.group(id).filter(|group| group.address.get() == address)
    }

    /// Routes `address` to group `id`, replacing its previous address.
    pub(crate) fn update_address(&self, id: GroupId, address: GroupId) {
        let mut by_address = self.by_address.write();
        by_address.retain(|_, group| *group != id);
        if address != id {
            by_address.insert(address, id);
        }
    }

    /// Registers a group. Fails if the host is closed or a concurrent start registered the ID
    /// first.
    fn add(&self, group: &Arc<Group>) -> Result<(), StartError> {
        let mut groups = self.groups.write();
        if self.is_closed() {
            return Err(StartError::ShuttingDown(group.id));
        }
        if groups.contains_key(&group.id) {
            return Err(StartError::AlreadyStarted(group.id));
        }
        groups.insert(group.id, Arc::clone(group));
        Ok(())
    }

    /// Unregisters a group that failed to start.
    fn remove(&self, group: &Arc<Group>) {
        let mut groups = self.groups.write();
        if groups.get(&group.id).is_some_and(|current| Arc::ptr_eq(current, group)) {
            groups.remove(&group.id);
            self.update_address(group.id, group.id);
        }
    }

    /// Submits pending bootstrap records to the journal without waiting for a sync.
    pub(crate) fn flush_bootstraps(&self) {
        for id in std::mem::take(&mut *self.unflushed_bootstraps.lock()) {
            if let Some(group) = self.group(id) {
                group.log.flush_bootstrap();
            }
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn all_groups(&self) -> Vec<Arc<Group>> {
        self.groups.read().values().cloned().collect()
    }

    /// Waits up to [`GROUP_START_TIMEOUT`] for the group with the given address to be started.
    async fn wait_for_group(&self, id: GroupId) -> Option<Arc<Group>> {
        let receiver = {
            // Look up the group under the waiters lock so that a concurrent start is not missed.
            let mut start_waiters = self.start_waiters.lock();
            if let Some(group) = self.group_by_address(id) {
                return Some(group);
            }
            if self.is_closed() {
                return None;
            }
            let (sender, receiver) = oneshot::channel();
            let waiters = start_waiters.entry(id).or_default();
            waiters.retain(|waiter| !waiter.is_closed());
            waiters.push(sender);
            receiver
        };
        let started = Types::timeout(GROUP_START_TIMEOUT, receiver).await.ok().and_then(Result::ok);
        if started.is_none() {
            // Clean up now: the group may never be started or requested again.
            let mut start_waiters = self.start_waiters.lock();
            if let Some(waiters) = start_waiters.get_mut(&id) {
                waiters.retain(|waiter| !waiter.is_closed());
                if waiters.is_empty() {
                    start_waiters.remove(&id);
                }
            }
        }
        started
    }

    /// Records that `leader` asserted leadership of `term`.
    pub(crate) fn on_leader_contact(
        &self,
        group: &Group,
        leader: NodeId,
        term: u64,
        source: ContactSource,
    ) {
        let Some(link) = self.links.generation(leader) else { return };
        // Each heartbeat has its own session, so the contact must outlive the session.
        let source =
            if group.detection == FailureDetection::Heartbeats { Sessionless } else { source };
        let mut contact = group.contact.lock();
        // A probe reply must not overwrite an open session, whose end is reported separately.
        let is_known = |contact: LeaderContact| {
            source == Sessionless
                && (contact.leader, contact.term, contact.link) == (leader, term, link)
        };
        if contact.is_none_or(|contact| contact.term <= term && !is_known(contact)) {
            *contact = Some(LeaderContact { leader, term, link, source });
        }
    }

    /// Clears the known leader if it was `node`, and steps down if this node leads and has lost its
    /// majority.
    fn on_node_lost(&self, group: &Group, node: NodeId) {
        group.state_machine.on_node_lost(node);
        if group.check_quorum_if_hibernating(|node| self.is_up(node)) {
            return;
        }
        let Some(term) = group.state_machine.elected_term() else { return };
        if !self.has_majority(group) {
            group.state_machine.stop_proposing();
            group.election.lock().quorum_lost_term = Some(term);
        }
    }
}
