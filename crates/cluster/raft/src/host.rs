//! [`Host`] starts and stops the Raft groups of a node and dispatches their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use journal::handle::JournalHandle;
use journal::op::PutClass;
use model::codec;
use model::id::NodeId;
use openraft::Instant as _;
use openraft::errors::{InitializeError, RaftError};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::api::{Role, StateMachine, Transport};
use crate::cache_budget::EntryCacheBudget;
use crate::group::{GroupAddress, GroupId};
use crate::group_log::{GroupLog, LogLimits, RESERVE_DIVISOR, SharedStorage};
use crate::hibernation::policy::HibernationPolicy;
use crate::hibernation::{self, HibernationState};
use crate::inbox::{Inbox, SessionOrigin};
use crate::links::Links;
use crate::maintenance::{self, MaintenanceEvent};
use crate::records::GroupRecords;
use crate::recovered::RecoveredLog;
use crate::rpc::{Message, Request};
use crate::session::{AppendSessions, FollowerResponse};
use crate::snapshot_transfer::{self, Chunk, IncomingTransfer, TransferProgress};
use crate::state_machine_adapter::{AppliedState, restore_state_machine};
use crate::state_machine_handle::StateMachineHandle;
use crate::supervisor::ballot::Ballot;
use crate::supervisor::wanted::WantedGroups;
use crate::supervisor::{self, ElectionState, Wakeup};
use crate::types::{AppendRequest, Types, VoteRequest, VoteResponse, log_id, vote};
use crate::vote_guard::ContactSource::{self, Session, Sessionless};
use crate::vote_guard::{LeaderContact, VoteGuard};
use crate::watermark::Watermark;
use crate::{bootstrap, log_budget};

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
    started_at: InstantOf<Types>,
    /// Prevents further starts. Written while holding the `groups` lock.
    closed: AtomicBool,
}

/// The local replica of a group.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) address: GroupAddress,
    pub(crate) detection: FailureDetection,
    pub(crate) host: Weak<HostShared>,
    pub(crate) log: Arc<GroupLog>,
    pub(crate) state_machine: Arc<StateMachineHandle>,
    pub(crate) applied_state: Arc<Mutex<AppliedState>>,
    pub(crate) hibernation: HibernationState,
    /// Routes follower responses. Set before the openraft instance is created, because openraft
    /// starts sending before its constructor returns.
    pub(crate) sessions: Mutex<Option<Arc<AppendSessions>>>,
    pub(crate) inbox: Inbox,
    /// The latest contact with a leader.
    pub(crate) contact: Mutex<Option<LeaderContact>>,
    pub(crate) election: Mutex<ElectionState>,
    /// Held for reading by each [`Host::change`] that is in progress.
    pub(crate) changes: tokio::sync::RwLock<()>,
    pub(crate) incoming_snapshot: Mutex<Option<IncomingTransfer>>,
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
        if shared.group(id).is_some() {
            return Err(StartError::AlreadyStarted(id));
        }
        recovered.validate();
        if let Some(corruption) = recovered.corruption() {
            return Err(StartError::Corrupt(id, corruption.into()));
        }
        let local_id = shared.options.local_id;
        let bootstrap = recovered.bootstrap.take();
        let bootstrap = bootstrap.filter(|bootstrap| recovered.can_bootstrap(bootstrap));
        let term = match &bootstrap {
            Some(_) => bootstrap::INITIAL_TERM,
            None => recovered.vote.map_or(0, |(vote, _)| vote.leader_id.term),
        };
        let ballot = Ballot::new(id, Arc::clone(&shared.wakeup));
        let state_machine = Arc::new(StateMachineHandle::new(local_id, machine, term, ballot));
        let class = match detection {
            FailureDetection::Supervised => PutClass::Log,
            FailureDetection::Heartbeats => PutClass::Reserved,
        };
        let (storage, handle) = (shared.storage.clone(), Arc::clone(&state_machine));
        let keyspace = recovered.keyspace.unwrap_or_else(|| id.keyspace());
        let address = GroupAddress::new(recovered.address.unwrap_or(id));
        let log = Arc::new(GroupLog::new(keyspace, class, storage, handle, recovered));
        state_machine.call(|machine| machine.on_open(GroupRecords { log: Arc::clone(&log) }));
        let to_error = |error: &dyn fmt::Display| StartError::Failed(id, error.to_string());
        let applied_state = Arc::<Mutex<AppliedState>>::default();
        let may_hibernate = detection == FailureDetection::Supervised
            && shared.options.hibernation.idle_timeout.is_some();
        let summary = if let Some(bootstrap) = &bootstrap {
            log.bootstrap(bootstrap);
            state_machine.on_membership(&bootstrap.membership());
            let is_leader = bootstrap.has_leader && bootstrap.initial_leader() == Some(local_id);
            if is_leader {
                state_machine.become_initial_leader(bootstrap::INITIAL_TERM);
            }
            bootstrap.summary(is_leader)
        } else {
            restore_state_machine(&log, &state_machine, &applied_state).await.map_err(|error| {
                match error.kind() {
                    io::ErrorKind::Interrupted => StartError::ShuttingDown(id),
                    _ => to_error(&error),
                }
            })?
        };
        let group = Arc::new(Group {
            id,
            address,
            detection,
            host: Arc::downgrade(shared),
            log,
            state_machine,
            applied_state,
            hibernation: HibernationState::new(summary),
            sessions: Mutex::default(),
            inbox: Inbox::default(),
            contact: Mutex::default(),
            election: Mutex::default(),
            changes: tokio::sync::RwLock::default(),
            incoming_snapshot: Mutex::default(),
        });
        if let Some(bootstrap) = bootstrap.as_ref().filter(|bootstrap| bootstrap.has_leader)
            && let Some(leader) = bootstrap.initial_leader().filter(|leader| *leader != local_id)
        {
            shared.on_leader_contact(&group, leader, bootstrap::INITIAL_TERM, Sessionless);
            group.state_machine.on_leader(bootstrap::INITIAL_TERM, leader);
        }
        if let Err(error) = shared.add(&group) {
            group.stop().await;
            return Err(error);
        }
        let address = group.address.get();
        shared.update_address(id, address);
        // Wake only after registering the group: a leader sends immediately, and the responses must
        // find the group.
        if !may_hibernate && let Err(error) = group.wake().await {
            shared.remove(&group);
            return Err(to_error(&error));
        }
        for waiter in shared.start_waiters.lock().remove(&address).unwrap_or_default() {
            drop(waiter.send(Arc::clone(&group)));
        }
        if bootstrap.is_some() && shared.options.hibernation.idle_timeout.is_some() {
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
    /// early](GroupRecords::set_early_commit), so that [`Host::propose`] applies entries directly.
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

    async fn handle_request(&self, from: NodeId, request: Request) -> Option<Bytes> {
        match request {
            Request::Vote { group, request } => {
                let group = self.wait_for_group(group).await?;
                let response = self.handle_vote(&group, from, request).await?;
                Some(codec::encode(&response))
            }
            Request::PreVote { group, request } => {
                let group = self.wait_for_group(group).await?;
                let response = group.wake().await.ok()?.raft.pre_vote(request).await.ok()?;
                Some(codec::encode(&response))
            }
            Request::Transfer { group, request } => {
                let group = self.wait_for_group(group).await?;
                // Only the leader itself may request a transfer.
                if request.from_leader().leader_id.voted_for != from.0 {
                    return None;
                }
                let instance = group.wake().await.ok()?;
                let last = request.last_log_id().copied();
                if *request.to_node_id() == self.options.local_id.0 && last == group.log.last() {
                    // A new openraft instance reports its log as flushed only after an append, and
                    // an idle leader sends none. The request implies this heartbeat.
                    let heartbeat = AppendRequest {
                        vote: *request.from_leader(),
                        prev_log_id: last,
                        entries: Vec::new(),
                        leader_commit: None,
                    };
                    drop(instance.raft.append_entries(heartbeat).await.ok()?);
                }
                instance.raft.handle_transfer_leader(request).await.ok()?.ok()?;
                Some(Bytes::new())
            }
            Request::LeaderProbe { groups } => {
                Some(codec::encode(&self.handle_probe(from, &groups)))
            }
            Request::LeadersWanted { groups } => {
                self.add_wanted(groups);
                Some(Bytes::new())
            }
            Request::SnapshotChunk { group, session, seq, chunk } => {
                let group = self.wait_for_group(group).await?;
                group.on_snapshot_chunk(from, session, seq, chunk).await
            }
            Request::Term { group } => {
                Some(codec::encode(&self.group_by_address(group)?.log.term()))
            }
        }
    }

    async fn handle_vote(
        &self,
        group: &Arc<Group>,
        from: NodeId,
        mut request: VoteRequest,
    ) -> Option<VoteResponse> {
        let voters = group.voters();
        let guard = self.vote_guard(group, &voters);
        match guard.check_request(from, &request, |node| self.links.generation(node)) {
            Ok(()) => {
                // The supervisor must follow up in case the candidate loses.
                self.wakeup.check_group(group.id);
                // Bypass openraft's lease; the vote guard replaces it.
                request.leadership_transfer_from = guard.vote;
                group.wake().await.ok()?.raft.vote(request).await.ok()
            }
            // A connected leader may have stopped sending heartbeats, so openraft's lease decides.
            Err(_) if group.detection == FailureDetection::Heartbeats => {
                group.wake().await.ok()?.raft.vote(request).await.ok()
            }
            Err(rejection) => {
                tracing::info!(
                    group = group.state_machine.display_name.as_str(),
                    from = %self.transport.node_name(from), reason = ?rejection,
                    "rejected vote request"
                );
                let local_vote =
                    group.log.vote().unwrap_or_else(|| vote(0, self.options.local_id.0, false));
                Some(VoteResponse::new(local_vote, group.log.last(), false))
            }
        }
    }

    /// Captures the state needed to check a vote request.
    pub(crate) fn vote_guard<'a>(&self, group: &Group, voters: &'a [NodeId]) -> VoteGuard<'a> {
        VoteGuard {
            local_id: self.options.local_id,
            vote: group.log.vote(),
            is_leader: self.is_leader(group),
            voters,
            contact: *group.contact.lock(),
        }
    }
}

impl Group {
    /// Milliseconds since the host was created.
    pub(crate) fn now_millis(&self) -> u64 {
        let uptime = self.host.upgrade().map(|shared| shared.started_at.elapsed());
        uptime.map_or(0, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }

    fn on_append_response(&self, session: u64, response: FollowerResponse) {
        // A hibernating leader has no appends in flight.
        let sessions = self.sessions.lock().clone();
        if let Some(sessions) = sessions {
            sessions.on_response(session, response);
        }
    }

    /// Keeps the leader contact valid without a session, and lets this follower hibernate too.
    fn on_leader_hibernated(&self, leader: NodeId, term: u64) {
        let mut contact = self.contact.lock();
        if let Some(contact) = contact.as_mut()
            && (contact.leader, contact.term) == (leader, term)
        {
            contact.source = Sessionless;
        }
        drop(contact);
        self.mark_idle();
    }

    /// Starts an election in a term greater than `above_term`.
    pub(crate) async fn campaign(self: &Arc<Self>, above_term: u64) -> Result<(), GroupError> {
        if self.has_outdated_sole_membership() {
            return Err(GroupError::refused("the replica has not caught up with its leader"));
        }
        if self.log.term() < above_term {
            self.advance_term(above_term).await?;
        }
        self.state_machine.ballot.start_campaign(self.voter_sets());
        let result = self.wake().await?.raft.trigger().elect(false).await;
        result.map_err(GroupError::refused)
    }

    /// Returns whether the log names one voter although another node has led since its last entry.
    /// A member that was removed and added again passes through this state while it receives the
    /// entries from before the group grew, and would win an election on its own.
    fn has_outdated_sole_membership(&self) -> bool {
        let (Some(vote), [voter]) = (self.log.vote(), &self.voters()[..]) else { return false };
        // The vote of a mere candidate comes from a learner whose promotion this node has lost in a
        // crash, and which cannot win. With heartbeats, it can also have replaced a leader's vote.
        (vote.committed || self.detection == FailureDetection::Heartbeats)
            && ![voter.0, u64::MAX].contains(&vote.leader_id.voted_for)
            && self.log.last().is_some_and(|last| last.leader_id.term < vote.leader_id.term)
    }

    /// Advances to `term` by voting for a nonexistent node, which ends any earlier leadership or
    /// vote. This is safe because no candidate ever counts the vote.
    pub(crate) async fn advance_term(self: &Arc<Self>, term: u64) -> Result<(), GroupError> {
        let instance = self.wake().await?;
        let request = VoteRequest {
            vote: vote(term, u64::MAX, false),
            // Greater than any local log ID, even with concurrent appends.
            last_log_id: Some(log_id(term, u64::MAX)),
            // Bypass openraft's lease.
            leadership_transfer_from: self.log.vote(),
        };
        let result = instance.raft.vote(request).await;
        // A former leader's heartbeat must not wait for a member to return.
        instance.sessions.interrupt_disconnected();
        result.map(drop).map_err(GroupError::refused)
    }

    /// The voter sets of the latest membership, committed or not. A quorum needs a majority of
    /// each.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        hibernation::voter_sets(&self.membership())
    }

    /// Returns whether `node` is a voter or learner in the latest membership, committed or not.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.membership().membership().get_node(&node.0).is_some()
    }

    /// The voters of the latest membership, committed or not.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.membership().membership().voter_ids().map(NodeId).collect()
    }

    /// Handles a snapshot chunk. Returns the response, or `None` to reject the chunk.
    async fn on_snapshot_chunk(
        self: &Arc<Self>,
        from: NodeId,
        session: u64,
        seq: u64,
        chunk: Chunk,
    ) -> Option<Bytes> {
        let instance = self.wake().await.ok()?;
        let progress = {
            let mut transfer = self.incoming_snapshot.lock();
            IncomingTransfer::on_chunk(&mut transfer, &self.log, from, session, seq, chunk)?
        };
        let vote = match progress {
            TransferProgress::InProgress { last_lsn } => {
                // Apply backpressure if the disk is full or slower than the network.
                self.log.wait_durable(last_lsn).await.ok()?;
                return Some(codec::encode(&self.applied()));
            }
            TransferProgress::Complete(complete) => {
                snapshot_transfer::install(&instance.raft, &self.log, *complete).await?
            }
        };
        Some(codec::encode(&vote))
    }
}
