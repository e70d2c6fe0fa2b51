//! Owns the metadata state machine on this node.
//!
//! ```text
//!  command ─► proposer ─► Raft log ─► State::apply ─► observer ─► publish ─► key-value store
//! ```
//!
//! The key-value store is written in the background and without sync, so a slow disk does not delay
//! changes. A start loads it and applies the later entries, or rebuilds it from the Raft snapshot
//! and log.
//!
//! A cluster of one commits entries before they are synced. Callers then wait for the sync only if
//! the command affects a durable object.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use journal::op::Lsn;
use metadata::command::{Command, CommandDecodeError, DeclareQueue, InitialMembers, JournalChange};
use metadata::leases::LeaseTracker;
use metadata::limits::Limits;
use metadata::objects::Name;
use metadata::objects::binding::Destination;
use metadata::objects::client_claim::ClientClaim;
use metadata::objects::queue::{Queue, QueueKind};
use metadata::outcome::Outcome;
use metadata::placement;
use metadata::placement::Condition;
use metadata::refusal::Refusal;
use metadata::state::State;
use metadata::store::{KvStore, StoreError, WriteOp};
use metadata::vhost_defaults::VhostDefaults;
use model::id::{NodeId, QueueId};
use model::sequencing::{DedupTable, NodeBoot, SeqCheck};
use model::settings::NodeDefaults;
use model::time::Millis;
use model::version;
use parking_lot::Mutex;
use raft::api::CommittedEntry;
use raft::offline::LogEnd;
use runtime::lease_clock;
use tokio::sync::{Notify, watch};

use crate::declaration_allowance::DeclarationAllowance;
use crate::observer::MetadataObserver;
use crate::proposal::Proposal;
use crate::proposer::{CommandResult, Proposer};
use crate::read_lease::{ReadLease, changes_access};
use crate::resource_alarms::ResourceAlarms;
use crate::stored_metadata::{AppliedMetadata, StoreWriter, VERSION};

/// Beyond this many unsaved records, the key-value store is rewritten instead of updated.
const MAX_UNSAVED_RECORDS: usize = 100_000;
/// The changes of this period share one write to the key-value store.
const SAVE_INTERVAL: Duration = Duration::from_millis(20);

/// Applies metadata commands, notifies the observer and publishes the resulting state.
pub struct MetadataStore {
    inner: Mutex<Inner>,
    published: Arc<ArcSwap<State>>,
    observer: Box<dyn MetadataObserver>,
    /// The log index at which the key-value store was loaded. Raft replays earlier entries too.
    loaded_index: Option<u64>,
    /// LSN of the last entry that was committed before its sync.
    early_lsn: AtomicU64,
    last_submitted: Box<dyn Fn(bool) -> Lsn + Send + Sync>,
    durable: watch::Receiver<Lsn>,
    pub local_node: LocalNode,
    pub read_lease: ReadLease,
    writer: Arc<tokio::sync::Mutex<StoreWriter>>,
    needs_save: Notify,
    access_changed: Notify,
    assignments_changed: Notify,
    any_change: watch::Sender<()>,
}

/// Identity and settings of the local node that determine how it interprets the metadata.
#[derive(Debug)]
pub struct LocalNode {
    pub local: NodeBoot,
    /// Number of members for a quorum queue or stream that does not specify an initial size.
    pub default_group_size: u64,
    /// `classic_queue.group_size`, which a reload can change.
    pub classic_group_size: AtomicU64,
    /// Leader locator of a queue that does not specify one.
    pub default_locator: placement::Locator,
    /// Default queue type of a new virtual host that does not specify one.
    pub default_queue_type: QueueKind,
    pub vhost_defaults: VhostDefaults,
    pub queue_defaults: NodeDefaults,
    /// How long the requests of clients wait for a majority: `quorum_queue.publish_timeout`.
    pub outage_timeout: Duration,
    /// Memory limit for declared objects, in bytes; see [`State::check_limits`].
    pub capacity: AtomicUsize,
    pub allowance: Arc<DeclarationAllowance>,
    pub alarms: Arc<ResourceAlarms>,
    pub proposer: Arc<Proposer>,
}

/// The result of processing one command from the Raft log.
#[derive(Debug)]
pub enum ApplyResult {
    /// The command was executed or refused.
    Applied { sender: NodeBoot, seq: u64, result: Box<CommandResult> },
    /// The sender's command `seq` is missing from the log, so its later commands were skipped.
    Gap { sender: NodeBoot, seq: u64 },
}

/// A Raft entry or snapshot that this node cannot read.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("entry {index} of the metadata group cannot be applied: {reason}")]
    UnsupportedEntry { index: u64, reason: String },
    #[error("unsupported metadata snapshot version {0} (expected {VERSION})")]
    SnapshotVersion(u8),
    #[error("invalid header of a metadata snapshot: {0}")]
    SnapshotHeader(#[from] model::DecodeError),
    #[error("{0}")]
    CorruptSnapshot(String),
}

/// The notifications that a new state requires.
#[derive(Clone, Copy)]
struct Changes {
    /// The index of the last entry that [`needs_propagation`]. Other nodes report only those, so a
    /// later entry of the same batch must not be waited for.
    awaited: Option<u64>,
    access_changed: bool,
    assignments_changed: bool,
}

struct Inner {
    applied: AppliedMetadata,
    /// The changes that the key-value store lacks, or `None` if it must be rewritten.
    unsaved: Option<Vec<WriteOp>>,
    /// Suppresses `before_publish` during startup, when the shards are built from the full
    /// state.
    starting: bool,
    /// Lock lease timers, tracked only on the metadata leader.
    leases: LeaseTracker,
}

impl std::fmt::Debug for MetadataStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetadataStore").finish_non_exhaustive()
    }
}

/// Node components and settings needed to construct a [`MetadataStore`].
pub struct MetadataStoreDeps {
    /// Receives each new state.
    pub published: Arc<ArcSwap<State>>,
    pub observer: Box<dyn MetadataObserver>,
    pub kv: Arc<dyn KvStore>,
    /// Returns the LSN of the journal's latest operation. With `true`, the journal syncs it without
    /// waiting for its sync delay.
    pub last_submitted: Box<dyn Fn(bool) -> Lsn + Send + Sync>,
    pub durable: watch::Receiver<Lsn>,
    pub local_node: LocalNode,
}

impl MetadataStore {
    /// Creates the store. Without `loaded`, the state starts empty and replaces the contents of the
    /// key-value store after [`MetadataStore::finish_startup`].
    pub fn new(deps: MetadataStoreDeps, loaded: Option<AppliedMetadata>) -> Self {
        let MetadataStoreDeps { published, observer, kv, last_submitted, durable, local_node } =
            deps;
        let loaded_index = loaded.as_ref().map(|loaded| loaded.last.index);
        let applied = loaded.unwrap_or_else(AppliedMetadata::empty);
        published.store(Arc::new(applied.state.clone()));
        let writer = StoreWriter { kv, owner: local_node.local.node, index: loaded_index };
        let read_lease =
            ReadLease::new(local_node.local.node, applied.last.index, local_node.outage_timeout);
        let unsaved = loaded_index.map(|_| Vec::new());
        let inner =
            Mutex::new(Inner { applied, unsaved, starting: true, leases: LeaseTracker::new() });
        let (early_lsn, access_changed) = (AtomicU64::new(0), Notify::new());
        Self {
            inner,
            published,
            observer,
            loaded_index,
            early_lsn,
            last_submitted,
            durable,
            local_node,
            read_lease,
            writer: Arc::new(writer.into()),
            needs_save: Notify::new(),
            access_changed,
            assignments_changed: Notify::new(),
            any_change: watch::Sender::new(()),
        }
    }

    /// Runs `callback` while changes are blocked. The observer has already been notified of the
    /// given state.
    pub fn with_locked_state<T>(&self, callback: impl FnOnce(&State) -> T) -> T {
        callback(&self.inner.lock().applied.state)
    }

    /// Starts or stops tracking lock leases when this node gains or loses metadata leadership.
    pub fn set_lease_tracking(&self, is_leader: bool) {
        let mut inner = self.inner.lock();
        if is_leader {
            inner.leases.on_became_leader(lease_clock::now());
        } else {
            inner.leases.on_stepped_down();
        }
    }

    /// Proposes the release of locks whose leases have expired. Returns the time until the next
    /// possible expiry, or `None` if no lock is held or this node is not the leader.
    pub fn expire_leases(&self) -> Option<Duration> {
        let (due, next) = {
            let inner = self.inner.lock();
            let now = lease_clock::now();
            let time_until = |end: Millis| Duration::from_millis(end.0.saturating_sub(now.0));
            let next = inner.leases.deadline().map(time_until);
            (inner.leases.due_commands(now), next)
        };
        for command in due {
            let command = Command::Coordinate(command).encode();
            // Copies would accumulate for as long as the leader cannot commit.
            if !self.local_node.proposer.is_pending(&command) {
                self.local_node.proposer.submit_detached(command);
            }
        }
        next
    }

    /// Returns the most recently published state.
    pub fn state(&self) -> Arc<State> {
        self.published.load_full()
    }

    pub fn local_id(&self) -> NodeId {
        self.local_node.local.node
    }

    /// Returns the initial state for the shards and enables notifications for later changes.
    /// `initialize` runs first, so that no notification overtakes the commands that it posts.
    pub fn finish_startup(&self, initialize: impl FnOnce(&State)) -> State {
        let mut inner = self.inner.lock();
        initialize(&inner.applied.state);
        inner.starting = false;
        self.needs_save.notify_one();
        inner.applied.state.clone()
    }

    /// Applies a command. On return the change is visible on every node that is current and, if it
    /// affects a durable object, synced on a majority.
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// Returns the state machine's refusal, in which case nothing has changed. Also fails if no
    /// majority is reachable; a command that was already sent may then still be applied.
    pub async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        self.submit_within(command, Limits::Client).await
    }

    /// Like [`MetadataStore::submit`], with other limits, such as those of an import.
    pub async fn submit_within(
        &self,
        command: Command,
        limits: Limits,
    ) -> Result<Outcome, Refusal> {
        let give_up = self.local_node.proposer.time_out(Duration::ZERO);
        let (outcome, lsn) = self.propose(command, limits, None, give_up).await?;
        if let Some(lsn) = lsn {
            self.wait_durable(lsn).await;
        }
        Ok(outcome)
    }

    /// Makes the journal sync `lsn`, and waits until it has done so or has shut down.
    pub async fn wait_durable(&self, lsn: Lsn) {
        if *self.durable.borrow() < lsn {
            (self.last_submitted)(true);
        }
        drop(self.durable.clone().wait_for(|durable| *durable >= lsn).await);
    }

    /// Applies a command without waiting for the local sync. If an [`Lsn`] is returned, the caller
    /// must await [`MetadataStore::wait_durable`] before acknowledging the change.
    ///
    /// With a `fence`, the command is [`Command::Fenced`]. `give_up` ends the wait for a majority.
    pub async fn submit_unsynced(
        &self,
        command: Command,
        fence: Option<ClientClaim>,
        give_up: impl Future<Output = ()>,
    ) -> Result<(Outcome, Option<Lsn>), Refusal> {
        self.propose(command, Limits::Client, fence, give_up).await
    }

    /// Waits until no current node knows `queue`, or until its [`State::term_of`] is no longer `term`.
    /// Returns an [`Lsn`] like [`Self::submit_unsynced`].
    pub async fn wait_removed(&self, queue: &Queue, term: Option<u64>) -> Option<Lsn> {
        let is_pending =
            |state: &State| state.queue_by_id(queue.id).is_some() && state.term_of(queue) == term;
        self.read_lease.wait_for(|_| !is_pending(&self.state())).await;
        let lsn = Lsn(self.early_lsn.load(Ordering::Acquire));
        self.read_lease.wait_propagated(self.read_lease.last_change()).await;
        (queue.durable && lsn > *self.durable.borrow()).then_some(lsn)
    }

    async fn propose(
        &self,
        command: Command,
        limits: Limits,
        fence: Option<ClientClaim>,
        give_up: impl Future<Output = ()>,
    ) -> Result<(Outcome, Option<Lsn>), Refusal> {
        let (command, encoded) = self.prepare(&self.state(), command, limits)?;
        let encoded = fence.map_or(encoded, |claim| {
            Command::Fenced { claim, command: Box::new(command.clone()) }.encode()
        });
        self.local_node.allowance.charge(&self.state(), &command)?;
        let was_durable = needs_sync(&self.state(), &command);
        let outcome =
            self.local_node.proposer.submit(encoded, must_apply(&command), give_up).await?;
        // Another connection may have declared the affected object in the meantime.
        let is_durable = was_durable
            || needs_sync(&self.state(), &command)
            // After a power failure, the state that this or the previous claim has taken from an MQTT
            // session would be outdated and look current.
            || outcome.session_state.is_some()
            || outcome.previous_owner.is_some()
            || outcome.queues_deleted.iter().any(|queue| queue.durable)
            || outcome.exchanges_deleted.iter().any(|exchange| exchange.durable);
        let lsn = Lsn(self.early_lsn.load(Ordering::Acquire));
        if needs_propagation(&command) {
            let change = self.read_lease.last_change();
            self.read_lease.wait_propagated(change).await;
            if changes_access(&command) {
                self.read_lease.wait_for_lagging_nodes(change).await;
            }
        }
        Ok((outcome, (is_durable && lsn > *self.durable.borrow()).then_some(lsn)))
    }

    /// Changes [`LocalNode::capacity`].
    pub fn set_capacity(&self, bytes: usize) {
        self.local_node.capacity.store(bytes, Ordering::Relaxed);
    }

    /// Applies a command to a copy of the state, with the checks of a proposal.
    pub fn dry_run(
        &self,
        state: &mut State,
        command: Command,
        limits: Limits,
    ) -> Result<Outcome, Refusal> {
        let (command, _) = self.prepare(state, command, limits)?;
        state.apply(command)
    }

    /// Completes, checks and encodes a command before it is proposed.
    fn prepare(
        &self,
        state: &State,
        mut command: Command,
        limits: Limits,
    ) -> Result<(Command, Bytes), Refusal> {
        if let Command::Atomic(parts) = &mut command {
            // The placement of a queue depends on the policies and queues before it.
            let mut draft = state.clone();
            for part in parts {
                (*part, _) = self.prepare(&draft, part.clone(), limits)?;
                draft.apply(part.clone())?;
            }
        }
        if let Command::PutVhost(vhost) = &mut command
            && state.vhost(&vhost.name).is_none()
        {
            let default = self.local_node.default_queue_type.as_str();
            vhost.default_queue_type.get_or_insert_with(|| default.to_owned());
        }
        self.assign_placement(state, &mut command);
        let encoded = command.encode_checked()?;
        let capacity = self.local_node.capacity.load(Ordering::Relaxed);
        state.check_limits(&command, limits, capacity)?;
        let defaults = self.local_node.vhost_defaults.commands_after(state, &command);
        if defaults.is_empty() {
            return state.check_features(&command).map(|()| (command, encoded));
        }
        let command = Command::Atomic([vec![command], defaults].concat());
        state.check_features(&command)?;
        command.encode_checked().map(|encoded| (command, encoded))
    }

    /// Must be called before entries that were committed early are applied.
    pub(crate) fn set_early_lsn(&self, lsn: Lsn) {
        self.early_lsn.store(lsn.0, Ordering::Release);
    }

    /// Submits a command without waiting for its result.
    #[expect(clippy::needless_pass_by_value, reason = "same signature as `submit`")]
    pub fn submit_detached(&self, command: Command) {
        match self.state().check_features(&command) {
            Ok(()) => self.local_node.proposer.submit_detached(command.encode()),
            Err(refusal) => tracing::error!(%refusal, "failed to submit a metadata command"),
        }
    }

    /// Chooses the nodes of the queues that `command` declares.
    fn assign_placement(&self, state: &State, command: &mut Command) {
        let exchanges = match command {
            Command::DeclareQueue(declare) => return self.place_queue(state, declare),
            Command::DeclareExchange(declare) => std::slice::from_mut(declare),
            Command::ChangeJournal(JournalChange::Adopt { exchanges, .. }) => exchanges,
            _ => return,
        };
        for exchange in exchanges {
            if let Some(mut queue) = exchange.delay_queue() {
                self.place_queue(state, &mut queue);
                exchange.members =
                    InitialMembers { nodes: queue.members, offline: queue.offline_members };
            }
        }
    }

    fn place_queue(&self, state: &State, declare: &mut DeclareQueue) {
        let (node, local_id) = (&self.local_node, self.local_id());
        let defaults = placement::Defaults {
            group_size: node.default_group_size,
            classic_group_size: node.classic_group_size.load(Ordering::Relaxed),
            locator: node.default_locator,
        };
        let condition = |id: NodeId| {
            if id != local_id && !node.proposer.is_connected(id) {
                Condition::Down
            } else if node.alarms.holds().has_failing_disk(local_id, id) {
                Condition::Impaired
            } else {
                Condition::Healthy
            }
        };
        placement::place(state, local_id, declare, defaults, condition);
    }

    /// Applies committed Raft entries, and also returns whether other nodes wait for that. Malformed
    /// entries and commands are rejected identically on every replica and in every replay.
    ///
    /// # Errors
    /// Fails if an entry has an unknown version, because skipping it would make this replica
    /// diverge.
    pub fn apply_committed(
        &self,
        entries: &[CommittedEntry],
    ) -> Result<(Vec<ApplyResult>, bool), ApplyError> {
        let (mut results, mut records) = (Vec::new(), Vec::new());
        let (mut access_changed, mut assignments_changed, mut awaited) = (false, false, None);
        let mut inner = self.inner.lock();
        for entry in entries.iter().filter(|entry| Some(entry.index) > self.loaded_index) {
            inner.applied.last = LogEnd { term: entry.term, index: entry.index };
            if entry.payload.is_empty() {
                continue;
            }
            let unreadable = |error: &dyn std::fmt::Display| ApplyError::UnsupportedEntry {
                index: entry.index,
                reason: error.to_string(),
            };
            let reject = |error: &dyn std::fmt::Display| {
                tracing::error!(index = entry.index, %error, "rejected a malformed metadata command");
                Refusal::invalid(format!("malformed metadata command: {error}"))
            };
            let Proposal { sender, first_seq, commands } =
                match Proposal::decode(entry.payload.clone()) {
                    Ok(proposal) => proposal,
                    Err(error @ Proposal::UNKNOWN_VERSION) => return Err(unreadable(&error)),
                    Err(error) => {
                        reject(&error);
                        continue;
                    }
                };
            for (seq, bytes) in (first_seq..).zip(commands) {
                match inner.applied.dedup.check_and_record(sender, seq) {
                    SeqCheck::Duplicate => continue,
                    SeqCheck::Gap { expected } => {
                        results.push(ApplyResult::Gap { sender, seq: expected });
                        break;
                    }
                    SeqCheck::New => {}
                }
                let mut result = if bytes.is_empty() {
                    Ok(Outcome::default())
                } else {
                    match Command::decode(&bytes) {
                        Ok(command) => {
                            assignments_changed |= affects_assignments(&command);
                            awaited =
                                needs_propagation(&command).then_some(entry.index).or(awaited);
                            self.apply_command(&mut inner, command)
                        }
                        Err(CommandDecodeError::Malformed(reason)) => Err(reject(&reason)),
                        Err(error @ CommandDecodeError::Unsupported(_)) => {
                            return Err(unreadable(&error));
                        }
                    }
                };
                // This node was downgraded at the moment when the upgrade was finalised.
                if inner.applied.state.version() > version::LATEST {
                    return Err(unreadable(&version::too_new(inner.applied.state.version())));
                }
                if let Ok(outcome) = &mut result {
                    access_changed |= outcome.access_changed;
                    records.append(&mut outcome.records);
                }
                let result = Box::new(result);
                results.push(ApplyResult::Applied { sender, seq, result });
            }
        }
        let Inner { applied, leases, unsaved, .. } = &mut *inner;
        unsaved.take_if(|unsaved| {
            unsaved.append(&mut records);
            unsaved.len() > MAX_UNSAVED_RECORDS
        });
        leases.on_applied(&applied.state, lease_clock::now());
        // Publish once per batch, before any caller receives its result.
        self.publish(applied, Changes { awaited, access_changed, assignments_changed });
        Ok((results, awaited.is_some()))
    }

    fn apply_command(&self, inner: &mut Inner, command: Command) -> CommandResult {
        if let Command::PutNode(put) = &command {
            inner
                .applied
                .dedup
                .remove_earlier_boots(NodeBoot { node: NodeId(put.id), boot: put.boot });
        }
        let mut new_state = inner.applied.state.clone();
        // A deterministic panic would otherwise stop every node in the cluster.
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| new_state.apply(command)));
        let outcome = result.unwrap_or_else(|_| {
            Err(Refusal::unavailable("metadata: internal error while applying the command"))
        })?;
        inner.applied.state = new_state;
        if !inner.starting {
            self.observer.before_publish(&self.local_node, &inner.applied.state, &outcome, true);
        }
        Ok(outcome)
    }

    /// Makes the applied state visible to connections.
    fn publish(&self, applied: &AppliedMetadata, changes: Changes) {
        let index = applied.last.index;
        self.read_lease.update(|table, now| {
            if let Some(index) = changes.awaited {
                table.on_change(index, now);
            }
        });
        self.published.store(Arc::new(applied.state.clone()));
        self.observer.after_publish();
        self.read_lease.update(|table, _| table.on_applied(self.local_id(), index));
        self.needs_save.notify_one();
        self.any_change.send_replace(());
        if changes.access_changed {
            self.access_changed.notify_one();
        }
        if changes.assignments_changed {
            self.assignments_changed.notify_one();
        }
    }

    /// Resolves once a state has been published in which a connection may have lost rights.
    /// Supports one waiter; changes since the previous call are coalesced, not lost.
    pub async fn access_changed(&self) {
        self.access_changed.notified().await;
    }

    /// Resolves once a state has been published in which parameters, locks or nodes may have
    /// changed. Supports one waiter, like [`Self::access_changed`].
    pub async fn assignments_changed(&self) {
        self.assignments_changed.notified().await;
    }

    /// Returns a receiver that is notified of every published state.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.any_change.subscribe()
    }

    /// Returns the last applied log index.
    pub fn applied(&self) -> u64 {
        self.inner.lock().applied.last.index
    }

    /// Captures the applied state and the deduplication table. The returned function serialises
    /// them as a Raft snapshot, which can take seconds.
    pub fn snapshot(&self) -> impl FnOnce() -> Bytes + use<> {
        let applied = self.inner.lock().applied.clone();
        move || applied.to_snapshot()
    }

    /// Replaces the state with a local or received snapshot and returns its deduplication table.
    pub fn install_snapshot(&self, index: u64, snapshot: Bytes) -> Result<DedupTable, ApplyError> {
        if Some(index) <= self.loaded_index {
            return Ok(self.inner.lock().applied.dedup.clone());
        }
        let applied = AppliedMetadata::from_snapshot(index, snapshot)?;
        let mut inner = self.inner.lock();
        let outcome = diff_states(&inner.applied.state, &applied.state);
        inner.leases.on_applied(&applied.state, lease_clock::now());
        (inner.applied, inner.unsaved) = (applied, None);
        if !inner.starting {
            self.observer.before_publish(&self.local_node, &inner.applied.state, &outcome, false);
        }
        let all = Changes { awaited: Some(index), access_changed: true, assignments_changed: true };
        self.publish(&inner.applied, all);
        Ok(inner.applied.dedup.clone())
    }

    /// Makes the current state durable in the key-value store, once it is durable in the journal.
    pub async fn flush(&self) -> Result<(), StoreError> {
        self.save(true).await
    }

    /// Keeps the key-value store up to date. Runs until shutdown.
    pub async fn save_changes(self: Arc<Self>) {
        loop {
            self.needs_save.notified().await;
            if let Err(error) = self.save(false).await {
                tracing::error!(
                    %error,
                    "failed to write the metadata store; it will be rewritten at the next snapshot"
                );
            }
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
    }

    async fn save(&self, sync: bool) -> Result<(), StoreError> {
        let mut writer = Arc::clone(&self.writer).lock_owned().await;
        let (applied, unsaved) = {
            let mut inner = self.inner.lock();
            // The state of a starting node may be less complete than the store that it replaces.
            if !sync && inner.starting && inner.unsaved.is_none() {
                return Ok(());
            }
            (inner.applied.clone(), inner.unsaved.replace(Vec::new()))
        };
        // The store must never be ahead of the durable log, because that reveals a journal that
        // has lost data. If this wait is cancelled, `unsaved` is lost and the store needs a rewrite.
        let (index, lsn) = (writer.index.take(), (self.last_submitted)(sync));
        if self.durable.clone().wait_for(|durable| *durable >= lsn).await.is_err() {
            return Err(StoreError { reason: "the journal has stopped".into() });
        }
        writer.index = index;
        let save = move || {
            match unsaved {
                Some(records) if !sync || writer.index.is_some() => {
                    writer.append(&applied, records)?;
                }
                _ => writer.rewrite(&applied)?,
            }
            if sync { writer.kv.flush() } else { Ok(()) }
        };
        let saved = runtime::task::spawn_blocking(save).await;
        saved.map_err(|error| StoreError { reason: error.to_string() })?
    }
}

/// Returns whether the result of `command` waits until other nodes have applied it. Locks must be
/// renewed promptly after a node has failed, and their users read them through the log.
pub(crate) fn needs_propagation(command: &Command) -> bool {
    !matches!(
        command,
        Command::Coordinate(_) | Command::ReleaseClientId { .. } | Command::SaveSession { .. }
    )
}

/// Returns whether `command` must be applied even after a timeout, because no client remains to retry.
fn must_apply(command: &Command) -> bool {
    matches!(
        command,
        Command::DeleteQueue { term: Some(_), .. } | Command::DeleteExclusiveQueues { .. }
    )
}

/// Returns whether `command` can change whether and where a shovel runs. Declarations cannot, so
/// their churn wakes the supervisor only in a cluster with federation.
fn affects_assignments(command: &Command) -> bool {
    if let Command::Atomic(parts) = command {
        return parts.iter().any(affects_assignments);
    }
    matches!(
        command,
        Command::PutParameter(_)
            | Command::DeleteParameter { .. }
            | Command::DeleteVhost { .. }
            | Command::PutUser(_)
            | Command::DeleteUser { .. }
            | Command::PutPermission(_)
            | Command::DeletePermission { .. }
            | Command::Coordinate(_)
            | Command::PutNode(_)
            | Command::ForgetNode { .. }
            | Command::SetMaintenance { .. }
    )
}

/// Computes the changes to report to the observer when `after` replaces `before`.
fn diff_states(before: &State, after: &State) -> Outcome {
    let existing: BTreeSet<QueueId> = before.all_queues().map(|queue| queue.id).collect();
    let mut outcome = Outcome::default();
    for queue in after.all_queues() {
        if existing.contains(&queue.id) {
            outcome.queues_changed.push(queue.id);
        } else {
            outcome.queues_created.push(Arc::clone(queue));
        }
    }
    let deleted = before.all_queues().filter(|queue| after.queue_by_id(queue.id).is_none());
    outcome.queues_deleted.extend(deleted.map(Arc::clone));
    let exchanges = before.vhosts().flat_map(|vhost| before.exchanges(&vhost.name));
    let deleted = exchanges.filter(|old| after.exchange(&old.vhost, &old.name).is_none());
    outcome.exchanges_deleted.extend(deleted.map(Arc::clone));
    let created = after
        .vhosts()
        .filter(|new| before.vhost(&new.name).is_none_or(|old| old.incarnation != new.incarnation));
    outcome.vhosts_created.extend(created.map(|vhost| Name::clone(&vhost.name)));
    outcome.journals_changed.extend(after.journals().map(|journal| Name::clone(&journal.name)));
    outcome
}

/// Returns whether clients can expect the change to survive a power failure.
fn needs_sync(state: &State, command: &Command) -> bool {
    let is_durable_queue =
        |vhost: &str, name: &str| state.queue(vhost, name).is_some_and(|queue| queue.durable);
    let is_durable_exchange = |vhost: &str, name: &str| {
        state.exchange(vhost, name).is_some_and(|exchange| exchange.survives_restart())
    };
    match command {
        Command::DeclareQueue(declare) => declare.durable && declare.exclusive_owner.is_none(),
        Command::DeclareExchange(declare) => declare.durable || declare.is_delayed(),
        Command::DeleteQueue { vhost, name, .. } => is_durable_queue(vhost, name),
        Command::DeleteExchange { vhost, name, .. } => is_durable_exchange(vhost, name),
        Command::Bind(binding) | Command::Unbind(binding) => {
            is_durable_exchange(&binding.vhost, &binding.source)
                && match &binding.destination {
                    Destination::Queue(name) => is_durable_queue(&binding.vhost, name),
                    Destination::Exchange(name) => is_durable_exchange(&binding.vhost, name),
                }
        }
        Command::ClaimClientId(claim) => claim.will.is_some(),
        Command::DeleteExclusiveQueues { .. } | Command::ReleaseClientId { .. } => false,
        _ => true,
    }
}
