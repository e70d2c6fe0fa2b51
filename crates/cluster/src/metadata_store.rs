//! Owns the metadata state machine on this node.
//!
//! ```text
//!  standalone  command ─► State::apply ─► journal (stream 1) ─► RocksDB ─► observer ─► publish
//!                         └──────────── serialised by one lock ─────────────────────────────┘
//!  clustered   command ─► proposer ─► metadata Raft log ─► State::apply ─► observer ─► publish
//! ```
//!
//! On a clustered node the state is rebuilt from the last Raft snapshot and the log after it;
//! RocksDB is not used.
//!
//! On a standalone node every accepted command is written to the journal in apply order, so that a
//! replay assigns the same queue IDs. Callers wait for the sync outside the lock, and only if the
//! command affects a durable object. RocksDB is written without sync, and journal records are
//! released once RocksDB has flushed them.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use journal::journal::Journal;
use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use metadata::command::{Command, CommandDecodeError};
use metadata::leases::LeaseTracker;
use metadata::objects::Name;
use metadata::objects::binding::Destination;
use metadata::objects::queue::QueueKind;
use metadata::outcome::Outcome;
use metadata::placement;
use metadata::refusal::Refusal;
use metadata::state::State;
use metadata::store::{self, KvStore, dump};
use model::id::{NodeId, QueueId, Seq, StreamId};
use model::sequencing::{DedupTable, NodeBoot, SeqCheck};
use model::time::Millis;
use parking_lot::Mutex;
use raft::api::CommittedEntry;
use runtime::lease_clock;
use tokio::sync::{Notify, watch};

use crate::observer::MetadataObserver;
use crate::proposal::Proposal;
use crate::proposer::{CommandResult, Proposer};

/// Journal stream that holds the metadata commands of a standalone node.
pub const METADATA_STREAM: StreamId = StreamId(1);
/// Number of commands after which the key-value store is flushed and their journal records are
/// released.
const COMMANDS_PER_FLUSH: u64 = 4096;
/// Format version of metadata Raft snapshots.
const SNAPSHOT_VERSION: u8 = 1;

/// Applies metadata commands, notifies the observer and publishes the resulting state.
pub struct MetadataStore {
    inner: Mutex<Inner>,
    published: Arc<ArcSwap<State>>,
    journal: Arc<Journal>,
    observer: Box<dyn MetadataObserver>,
    kv: Arc<dyn KvStore>,
    durable: watch::Receiver<Lsn>,
    pub local_node: LocalNode,
    access_changed: Notify,
}

/// Identity and settings of the local node that determine how it interprets the metadata.
#[derive(Debug, Clone)]
pub struct LocalNode {
    pub local: NodeBoot,
    /// Number of members for a quorum queue that does not specify an initial group size.
    pub default_group_size: u64,
    /// Default for queues and consumers that do not set their own timeout.
    pub consumer_timeout: Option<Millis>,
    /// Memory limit for declared objects, in bytes; see [`State::check_capacity`].
    pub capacity: usize,
    /// `None` on a standalone node.
    pub proposer: Option<Arc<Proposer>>,
}

impl LocalNode {
    /// Returns the latest recorded boot of `node`. If that boot is still running, it is applying
    /// the current command for the first time rather than replaying it.
    pub fn recorded_boot(&self, state: &State, node: NodeId) -> Option<NodeBoot> {
        match &self.proposer {
            Some(_) => state.node(node).map(|record| NodeBoot { node, boot: record.boot }),
            None => (node == self.local.node).then_some(self.local),
        }
    }
}

/// The result of processing one command from the Raft log.
#[derive(Debug)]
pub enum ApplyResult {
    /// The command was executed or refused at log index `index`.
    Applied { sender: NodeBoot, seq: u64, index: u64, result: Box<CommandResult> },
    /// The sender's command `seq` is missing from the log, so its later commands were skipped.
    Gap { sender: NodeBoot, seq: u64 },
}

/// A Raft entry or snapshot that this node cannot read.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("entry {index} of the metadata group cannot be applied: {reason}")]
    UnsupportedEntry { index: u64, reason: String },
    #[error("unsupported metadata snapshot version {0} (expected {SNAPSHOT_VERSION})")]
    SnapshotVersion(u8),
    #[error("metadata snapshot is truncated")]
    TruncatedSnapshot(#[from] bytes::TryGetError),
    #[error("{0}")]
    CorruptSnapshot(String),
}

struct Inner {
    state: State,
    /// Number of applied commands (standalone) or last applied log index (clustered).
    applied: u64,
    /// Last applied sequence number of each proposer.
    dedup: DedupTable,
    /// Suppresses `before_publish` during startup, when the shards are built from the full
    /// state.
    starting: bool,
    /// Journal records up to this sequence number have been released.
    flushed: u64,
    /// A write to the key-value store has failed. Later writes are skipped, because the store would
    /// otherwise claim a position whose commands it lacks. The next flush rewrites the whole state.
    kv_stale: bool,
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
    /// Receives each new state. Must initially hold the state passed to [`MetadataStore::new`].
    pub published: Arc<ArcSwap<State>>,
    pub journal: Arc<Journal>,
    pub observer: Box<dyn MetadataObserver>,
    pub kv: Arc<dyn KvStore>,
    pub durable: watch::Receiver<Lsn>,
    pub local_node: LocalNode,
}

impl MetadataStore {
    /// Creates the store from a recovered `state` that reflects `applied` commands, of which
    /// `flushed` are durable in the key-value store. Change notifications begin with
    /// [`MetadataStore::finish_startup`].
    pub fn new(deps: MetadataStoreDeps, state: State, applied: u64, flushed: u64) -> Self {
        let MetadataStoreDeps { published, journal, observer, kv, durable, local_node } = deps;
        let inner = Mutex::new(Inner {
            state,
            applied,
            dedup: DedupTable::default(),
            starting: true,
            flushed,
            kv_stale: false,
            leases: LeaseTracker::new(),
        });
        let access_changed = Notify::new();
        Self { inner, published, journal, observer, kv, durable, local_node, access_changed }
    }

    /// Runs `callback` while changes are blocked. The observer has already been notified of the
    /// given state.
    pub fn with_locked_state<T>(&self, callback: impl FnOnce(&State) -> T) -> T {
        callback(&self.inner.lock().state)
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
        let (expired, next) = {
            let inner = self.inner.lock();
            let now = lease_clock::now();
            let time_until = |end: Millis| Duration::from_millis(end.0.saturating_sub(now.0));
            let next = inner.leases.deadline(&inner.state).map(time_until);
            (inner.leases.expired(&inner.state, now), next)
        };
        for expire in expired {
            self.submit_detached(Command::Coordinate(expire));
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
    pub fn finish_startup(&self) -> State {
        let mut inner = self.inner.lock();
        inner.starting = false;
        inner.state.clone()
    }

    /// Waits until commands can be submitted. Returns `false` if the metadata group has been
    /// unavailable for too long.
    pub async fn wait_available(&self) -> bool {
        match &self.local_node.proposer {
            Some(proposer) => proposer.wait_available().await,
            None => true,
        }
    }

    /// Applies a command. On return the change is visible and, if it affects a durable object,
    /// synced locally (standalone) or on a majority (clustered).
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// Returns the state machine's refusal, in which case nothing has changed. A clustered node
    /// also fails if no majority is reachable; a command that was already sent may then still be
    /// applied.
    pub async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        let (outcome, lsn) = self.submit_unsynced(command).await?;
        if let Some(lsn) = lsn {
            self.wait_durable(lsn).await;
        }
        Ok(outcome)
    }

    /// Waits until the journal has synced `lsn` or has shut down.
    pub async fn wait_durable(&self, lsn: Lsn) {
        drop(self.durable.clone().wait_for(|durable| *durable >= lsn).await);
    }

    /// Applies a command without waiting for the local sync. If an [`Lsn`] is returned, the caller
    /// must await [`MetadataStore::wait_durable`] before acknowledging the change.
    pub async fn submit_unsynced(
        &self,
        command: Command,
    ) -> Result<(Outcome, Option<Lsn>), Refusal> {
        let command = self.assign_placement(command);
        let encoded = command.encode_checked()?;
        self.state().check_capacity(&command, self.local_node.capacity)?;
        let Some(proposer) = &self.local_node.proposer else {
            return self.apply_standalone(command, encoded);
        };
        let outcome = proposer.submit(encoded, must_apply(&command)).await?;
        Ok((outcome, None))
    }

    /// Submits a command without waiting for its result.
    pub fn submit_detached(&self, command: Command) {
        let encoded = command.encode();
        match &self.local_node.proposer {
            Some(proposer) => proposer.submit_detached(encoded),
            None => {
                if let Err(refusal) = self.apply_standalone(command, encoded) {
                    tracing::error!(%refusal, "failed to apply background metadata command");
                }
            }
        }
    }

    /// Fills in the home node and initial members of a queue declaration. Other commands are
    /// returned unchanged.
    fn assign_placement(&self, mut command: Command) -> Command {
        let Command::DeclareQueue(declare) = &mut command else { return command };
        let (state, local_id) = (self.state(), self.local_id());
        let proposer = self.local_node.proposer.as_ref();
        let is_reachable = |node: NodeId| {
            node == local_id || proposer.is_some_and(|proposer| proposer.is_connected(node))
        };
        let kind = state.resolve_queue_kind(declare);
        if kind.capabilities().raft_group {
            declare.members = placement::choose_members(
                &state,
                local_id,
                &declare.vhost,
                &declare.name,
                &declare.arguments,
                self.local_node.default_group_size,
                is_reachable,
            );
            declare.offline_members =
                declare.members.iter().copied().filter(|node| !is_reachable(*node)).collect();
        }
        if proposer.is_some() {
            declare.home = match kind {
                QueueKind::Classic => {
                    placement::choose_home(&state, local_id, declare, is_reachable)
                }
                QueueKind::Quorum => local_id,
            };
        }
        command
    }

    fn apply_standalone(
        &self,
        command: Command,
        encoded: Bytes,
    ) -> Result<(Outcome, Option<Lsn>), Refusal> {
        let mut inner = self.inner.lock();
        let durable = needs_sync(&inner.state, &command);
        // Apply to a copy: a panic ends only the calling connection and must not leave a partial
        // update.
        let mut new_state = inner.state.clone();
        let outcome = new_state.apply(command)?;
        inner.state = new_state;
        inner.applied += 1;
        let put = Op::Put {
            stream: METADATA_STREAM,
            seq: Seq(inner.applied),
            class: PutClass::Reserved,
            meta: RecordMeta::default(),
            payload: Payload::Bytes(encoded),
        };
        let lsn = self.journal.submit(vec![put]);
        if !inner.kv_stale
            && let Err(error) = store::save(&*self.kv, &outcome, inner.applied)
        {
            // The command is in the journal and is replayed on the next boot.
            inner.kv_stale = true;
            tracing::error!(%error, "failed to write the metadata store; it will be rewritten at the next flush");
        }
        if inner.applied - inner.flushed >= COMMANDS_PER_FLUSH {
            self.flush(&mut inner);
        }
        // Notify first: a connection may post to a new queue as soon as it is published.
        self.observer.before_publish(&self.local_node, &inner.state, &outcome, true);
        self.publish(&inner.state, outcome.access_changed);
        Ok((outcome, durable.then_some(lsn)))
    }

    /// Applies committed Raft entries. Malformed entries and commands are rejected identically on
    /// every replica and in every replay.
    ///
    /// # Errors
    /// Fails if an entry has an unknown version, because skipping it would make this replica
    /// diverge.
    pub fn apply_committed(
        &self,
        entries: &[CommittedEntry],
    ) -> Result<Vec<ApplyResult>, ApplyError> {
        let mut results = Vec::new();
        let mut access_changed = false;
        let mut inner = self.inner.lock();
        for entry in entries {
            inner.applied = entry.index;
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
                match inner.dedup.check_and_record(sender, seq) {
                    SeqCheck::Duplicate => continue,
                    SeqCheck::Gap { expected } => {
                        results.push(ApplyResult::Gap { sender, seq: expected });
                        break;
                    }
                    SeqCheck::New => {}
                }
                let result = if bytes.is_empty() {
                    Ok(Outcome::default())
                } else {
                    match Command::decode(&bytes) {
                        Ok(command) => self.apply_replicated(&mut inner, command),
                        Err(CommandDecodeError::Malformed(reason)) => Err(reject(&reason)),
                        Err(error @ CommandDecodeError::UnknownVersion(_)) => {
                            return Err(unreadable(&error));
                        }
                    }
                };
                access_changed |= result.as_ref().is_ok_and(|outcome| outcome.access_changed);
                let result = Box::new(result);
                results.push(ApplyResult::Applied { sender, seq, index: entry.index, result });
            }
        }
        let Inner { state, leases, .. } = &mut *inner;
        leases.on_applied(state, lease_clock::now());
        // Publish once per batch, before any caller receives its result.
        self.publish(&inner.state, access_changed);
        Ok(results)
    }

    fn apply_replicated(&self, inner: &mut Inner, command: Command) -> CommandResult {
        if let Command::PutNode(put) = &command {
            inner.dedup.remove_earlier_boots(NodeBoot { node: NodeId(put.id), boot: put.boot });
        }
        let mut new_state = inner.state.clone();
        // A deterministic panic would otherwise stop every node in the cluster.
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| new_state.apply(command)));
        let outcome = result.unwrap_or_else(|_| {
            Err(Refusal::unavailable("metadata: internal error while applying the command"))
        })?;
        inner.state = new_state;
        if !inner.starting {
            self.observer.before_publish(&self.local_node, &inner.state, &outcome, true);
        }
        Ok(outcome)
    }

    /// Makes `state` visible to connections.
    fn publish(&self, state: &State, access_changed: bool) {
        self.published.store(Arc::new(state.clone()));
        self.observer.after_publish();
        if access_changed {
            self.access_changed.notify_one();
        }
    }

    /// Resolves once a state has been published in which a connection may have lost rights.
    /// Supports one waiter; changes since the previous call are coalesced, not lost.
    pub async fn access_changed(&self) {
        self.access_changed.notified().await;
    }

    /// Returns the number of applied commands (standalone) or the last applied log index
    /// (clustered).
    pub fn applied(&self) -> u64 {
        self.inner.lock().applied
    }

    /// Serialises the applied state and the deduplication table as a Raft snapshot.
    pub fn snapshot(&self) -> Bytes {
        let inner = self.inner.lock();
        let (state, dedup) = (inner.state.clone(), inner.dedup.clone());
        drop(inner);
        let mut out = BytesMut::new();
        out.put_u8(SNAPSHOT_VERSION);
        let entries = dedup.entries();
        out.put_u32_le(u32::try_from(entries.len()).expect("proposer count fits in u32"));
        for (sender, last) in entries {
            for value in [sender.node.0, sender.boot, last] {
                out.put_u64_le(value);
            }
        }
        dump::write(&state, &mut out);
        out.freeze()
    }

    /// Replaces the state with a local or received snapshot and returns its deduplication table.
    pub fn install_snapshot(
        &self,
        index: u64,
        mut snapshot: Bytes,
    ) -> Result<DedupTable, ApplyError> {
        let version = snapshot.try_get_u8()?;
        if version != SNAPSHOT_VERSION {
            return Err(ApplyError::SnapshotVersion(version));
        }
        let mut entries = Vec::new();
        for _ in 0..snapshot.try_get_u32_le()? {
            let mut get_u64 = || snapshot.try_get_u64_le();
            let sender = NodeBoot { node: NodeId(get_u64()?), boot: get_u64()? };
            entries.push((sender, get_u64()?));
        }
        let dedup = DedupTable::restore(entries);
        let state =
            dump::read(&snapshot).map_err(|error| ApplyError::CorruptSnapshot(error.reason))?;
        let mut inner = self.inner.lock();
        let outcome = diff_states(&inner.state, &state);
        (inner.state, inner.dedup, inner.applied) = (state, dedup.clone(), index);
        let Inner { state, leases, .. } = &mut *inner;
        leases.on_applied(state, lease_clock::now());
        if !inner.starting {
            self.observer.before_publish(&self.local_node, &inner.state, &outcome, false);
        }
        self.publish(&inner.state, true);
        Ok(dedup)
    }

    /// Flushes the key-value store and releases the journal records that it covers.
    fn flush(&self, inner: &mut Inner) {
        let caught_up = if inner.kv_stale {
            store::save_all(&*self.kv, &inner.state, inner.applied)
        } else {
            Ok(())
        };
        match caught_up.and_then(|()| self.kv.flush()) {
            Ok(()) => {
                inner.kv_stale = false;
                let (first, last) = (Seq(1), Seq(inner.applied));
                self.journal.submit(vec![Op::Release { stream: METADATA_STREAM, first, last }]);
                inner.flushed = inner.applied;
            }
            Err(error) => tracing::error!(%error, "failed to flush the metadata store"),
        }
    }

    /// Flushes the key-value store before shutdown. Does nothing on a clustered node.
    pub fn flush_all(&self) {
        if self.local_node.proposer.is_none() {
            self.flush(&mut self.inner.lock());
        }
    }
}

/// Returns whether `command` must be applied even after a timeout, because the shard has already
/// deleted the queue or no client remains to retry.
fn must_apply(command: &Command) -> bool {
    matches!(
        command,
        Command::DeleteQueue { id: Some(_), .. } | Command::DeleteExclusiveQueues { .. }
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
    outcome.journals_changed.extend(after.journals().map(|journal| Name::clone(&journal.name)));
    outcome
}

/// Returns whether clients can expect the change to survive a power failure.
fn needs_sync(state: &State, command: &Command) -> bool {
    let is_durable_queue =
        |vhost: &str, name: &str| state.queue(vhost, name).is_some_and(|queue| queue.durable);
    let is_durable_exchange = |vhost: &str, name: &str| {
        state.exchange(vhost, name).is_some_and(|exchange| exchange.durable)
    };
    match command {
        Command::DeclareQueue(declare) => declare.durable && declare.exclusive_owner.is_none(),
        Command::DeclareExchange(declare) => declare.durable,
        Command::DeleteQueue { vhost, name, .. } => is_durable_queue(vhost, name),
        Command::DeleteExchange { vhost, name, .. } => is_durable_exchange(vhost, name),
        Command::Bind(binding) | Command::Unbind(binding) => {
            is_durable_exchange(&binding.vhost, &binding.source)
                && match &binding.destination {
                    Destination::Queue(name) => is_durable_queue(&binding.vhost, name),
                    Destination::Exchange(name) => is_durable_exchange(&binding.vhost, name),
                }
        }
        Command::DeleteExclusiveQueues { .. } | Command::Restarted => false,
        _ => true,
    }
}
