//! The Raft log of one group: an in-memory index over records in the node's journal.
//!
//! This file writes the records and waits for them. [`entries`] indexes and caches the entries,
//! [`snapshots`] schedules and stores snapshots, [`reserve`] rations the space of a full disk, and
//! [`storage`] is the interface to openraft. After a restart, [`RecoveredLog`] collects the records
//! and [`GroupLog::new`] rebuilds the state from them.
//!
//! # Durability
//!
//! A *position* identifies a record in the group's keyspace, and an *LSN* a submitted batch of
//! operations. Positions are allocated and operations submitted under one lock, so operations reach
//! the journal in position order. They become durable in that order too, with one exception: on a
//! full disk, *log puts* wait for space, and *reserved puts*, updates and releases overtake them.
//! Submission order therefore does not protect a record that depends on a log put. Its writer must
//! first call [`GroupLog::wait_durable`], or recovery must tolerate the loss of that put.
//!
//! | [Record](crate::record) | Writer | Put class | Is submitted after | The writer then waits for |
//! |---|---|---|---|---|
//! | `Entry` | `append` | The log's `class`. On a full disk, a queue's entries without bodies may be reserved (`entry_class`) | If reserved for that reason: the log's earlier log puts are durable | Nothing. openraft is told once the record is durable, or at once with early commit |
//! | `Vote` | `save_vote` | Reserved | If it replaces a committed vote with an uncommitted one: all entries are durable | The record, and all earlier entries |
//! | `Committed` | `save_committed` | Reserved, then updated in place | Nothing. Recovery ignores an index beyond the log | Nothing |
//! | `Purged` | `purge` | Reserved | A snapshot that covers it is durable, which the caller ensures | Nothing |
//! | `Snapshot` | `save_snapshot` | Reserved if small, otherwise log (`try_put_snapshot`) | The entries that it covers are durable. If received: all earlier operations are | The record. If that does not fit, a local snapshot is skipped and a received one retried |
//! | `Body` | `store_bodies` | Reserved if relocated, log if received or restored | Nothing | Nothing. The caller gets the LSN |
//! | `RestoredEntry` | `restore_entry` | The log's `class` | Nothing | The record |
//!
//! The first `Vote` and `Entry` of a [bootstrapped](crate::bootstrap) group are reserved puts. Like
//! a deferred update of `Committed`, they precede the next operation that is submitted.
//!
//! # Adding a record
//!
//! 1. Add a [`RecordHeader`] with a new code. An older release treats a log with an unknown code as
//!    corrupt, so write it only once the [cluster version](model::version) includes it.
//! 2. Add a row above. Only small records may be reserved puts, and one that releases its
//!    predecessor must be. For a single current value, use [`GroupLog::replace_record`].
//! 3. Recover it in `RecoveredLog::apply_record` and [`GroupLog::new`]. A crash can leave both a
//!    record and its predecessor, which recovery must add to the stale records.
//! 4. Check whether [`crate::offline`] and [`crate::salvage`], which write logs without a
//!    `GroupLog`, must write it too.
//!
//! # Locking
//!
//! The state machine may release records while it is locked, so never call it with `state` locked.
//! `state` is unlocked at every `.await`: afterwards, check that the entry or snapshot is current.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use journal::handle::JournalHandle;
use journal::op::{self, DividedBytes, Lsn, Op, PutClass};
use model::DecodeError;
use model::id::{KeyspaceId, Seq};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use self::entries::{CacheMiss, Entries};
use self::snapshots::Snapshots;
use crate::bootstrap::Bootstrap;
use crate::cache_budget::{EntryCacheBudget, GROUP_ALLOWANCE_BYTES};
use crate::codec::{decode_membership, encode_membership};
use crate::record::{EntryKind, RecordHeader};
use crate::recovered::RecoveredLog;
use crate::state_machine_handle::StateMachineHandle;
use crate::types::{
    Entry, FlushCallback, LogId, Payload, ProposalData, StoredMembership, Types, Vote, log_id,
};
use crate::watermark::{Durability, Watermark};

mod entries;
mod reserve;
mod restore;
mod snapshots;
pub(crate) mod storage;

/// Storage resources shared by all group logs of a node.
#[derive(Clone)]
pub(crate) struct SharedStorage {
    pub(crate) log: Arc<dyn JournalHandle>,
    pub(crate) watermark: Arc<Watermark>,
    pub(crate) budget: Arc<EntryCacheBudget>,
    pub(crate) limits: LogLimits,
}

/// [`LogLimits::reserve_bytes`] is this fraction of a segment. The reserve takes no record above a
/// quarter of a segment.
pub(crate) const RESERVE_DIVISOR: u64 = 5;

/// Snapshot thresholds and log retention; see [`Options`](crate::host::Options).
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogLimits {
    pub(crate) snapshot_entries: u64,
    pub(crate) snapshot_bytes: u64,
    pub(crate) retain_entries: u64,
    pub(crate) retain_bytes: u64,
    /// How much of the journal's reserve the entries of all queues may use. A snapshot may use half
    /// as much. Anything beyond that needs the log reserve.
    pub(crate) reserve_bytes: u64,
}

/// The Raft log, vote and snapshot of one group.
pub(crate) struct GroupLog {
    keyspace: KeyspaceId,
    /// The put class of entries while the disk is not full: log for queues, and reserved for the
    /// metadata group.
    class: PutClass,
    storage: SharedStorage,
    state_machine: Arc<StateMachineHandle>,
    state: Mutex<State>,
    /// LSN of the last operation submitted to the journal.
    submitted_lsn: AtomicU64,
    /// Notified once, when the group stops for good.
    pub(crate) stopping: Notify,
}

/// A value that is paired with a [`Seq`] is stored in the record at that position.
#[derive(Default)]
struct State {
    entries: Entries,
    snapshots: Snapshots,

    // The records that hold a single current value; see `GroupLog::replace_record`.
    vote: Option<(Vote, Seq)>,
    /// A later vote, which is not stored until the entries before it are.
    deferred_vote: Option<Vote>,
    purged: Option<(LogId, Seq)>,
    committed: Option<(LogId, Seq)>,
    /// The record of `committed` is outdated, and is updated together with the next operation.
    is_commit_unsaved: bool,

    // Writing to the journal; see `GroupLog::submit`.
    next_position: u64,
    /// Bootstrap records, submitted together with the next operation.
    bootstrap_ops: Vec<Op>,
    /// The keyspace has been dropped and must not be written again.
    deleted: bool,
    /// See [`GroupRecords::set_early_commit`](crate::records::GroupRecords::set_early_commit).
    commits_early: bool,
    /// LSN of the last entry that was reported as flushed before its sync.
    early_lsn: Lsn,

    // A full disk; see `reserve`.
    /// LSN of the last log put of an entry or a body.
    log_put_lsn: Lsn,
    /// This log's part of [`Watermark::reserved_bytes`].
    reserved_bytes: u64,
}

/// Positions and sizes of a log, for status reporting.
#[derive(Debug)]
pub(crate) struct LogStats {
    pub(crate) vote: Option<Vote>,
    pub(crate) last: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    pub(crate) snapshot_id: Option<LogId>,
    /// Total payload size of all entries.
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
    /// Approximate size of their records.
    pub(crate) disk_bytes: u64,
    /// Size of the last snapshot stored since the group was started.
    pub(crate) snapshot_bytes: u64,
    /// The cost of the last snapshot, if that did not fit on a full disk.
    pub(crate) skipped_cost: Option<u64>,
}

/// The approximate size of an entry's record header and index entry in the journal.
const RECORD_OVERHEAD_BYTES: u64 = 64;

impl fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupLog").field("keyspace", &self.keyspace).finish_non_exhaustive()
    }
}

impl State {
    fn latest_vote(&self) -> Option<Vote> {
        self.deferred_vote.or(self.vote.map(|(vote, _)| vote))
    }

    /// The ID of the last entry, or of the last purged entry if the log is empty.
    fn last(&self) -> Option<LogId> {
        self.entries.last_id().or(self.purged.map(|(id, _)| id))
    }

    fn allocate_position(&mut self) -> Seq {
        let position = Seq(self.next_position);
        self.next_position += 1;
        position
    }
}

impl GroupLog {
    /// Builds the log from recovered records (possibly none) and releases stale records.
    pub(crate) fn new(
        keyspace: KeyspaceId,
        class: PutClass,
        storage: SharedStorage,
        state_machine: Arc<StateMachineHandle>,
        mut recovered: RecoveredLog,
    ) -> Self {
        let mut stale = std::mem::take(&mut recovered.stale);
        if recovered.snapshot.is_none() {
            // The bodies belong to an unfinished transfer.
            stale.extend(recovered.bodies.drain(..).map(|(_, position)| position));
        }
        // On a full disk the saved commit index may have overtaken entries that were then lost.
        let committed = recovered.committed.filter(|(id, _)| Some(*id) <= recovered.last());
        stale.extend(recovered.committed.filter(|_| committed.is_none()).map(|(_, at)| at));
        let state = State {
            next_position: recovered.highest + 1,
            vote: recovered.vote,
            purged: recovered.purged,
            committed,
            entries: Entries::recover(&recovered),
            snapshots: Snapshots::recover(&recovered),
            ..State::default()
        };
        let (state, submitted_lsn) = (Mutex::new(state), AtomicU64::new(0));
        let stopping = Notify::new();
        let log = Self { keyspace, class, storage, state_machine, state, submitted_lsn, stopping };
        log.release(&stale);
        log
    }

    /// Initializes an empty log with the bootstrap vote and membership. The records are submitted
    /// with the next operation or by [`GroupLog::flush_bootstrap`].
    pub(crate) fn bootstrap(&self, bootstrap: &Bootstrap) {
        let Some(vote) = bootstrap.vote() else { return };
        let mut state = self.state.lock();
        let position = state.allocate_position();
        let old = state.vote.replace((vote, position));
        let (keyspace, class) = (self.keyspace, PutClass::Reserved);
        let vote_op = RecordHeader::Vote(vote).put(keyspace, position, class, Bytes::new());
        let (id, position) = (Bootstrap::entry_id(), state.allocate_position());
        state.entries.start_at(id.index);
        let (kind, bytes) =
            state.entries.push(id, position, Payload::Membership(bootstrap.membership()));
        // `submit` sets the LSN.
        state.entries.finish_append(1, Lsn(0), &self.storage.budget);
        let membership_op = RecordHeader::Entry { kind, id }.put(keyspace, position, class, bytes);
        let old = old.map(|(_, at)| Op::Release { keyspace, first: at, last: at });
        state.bootstrap_ops = [vote_op, membership_op].into_iter().chain(old).collect();
    }

    /// Submits the bootstrap records if they are still pending.
    pub(crate) fn flush_bootstrap(&self) {
        let mut state = self.state.lock();
        if !state.bootstrap_ops.is_empty() {
            self.submit(&mut state, Vec::new());
        }
    }

    /// Submits the commit index if its record is outdated.
    pub(crate) fn flush_commit(&self) {
        let mut state = self.state.lock();
        if state.is_commit_unsaved {
            self.submit(&mut state, Vec::new());
        }
    }

    /// Submits `ops` to the journal, preceded by any pending bootstrap records and commit index.
    fn submit(&self, state: &mut State, mut ops: Vec<Op>) -> Lsn {
        if state.deleted {
            // LSN 0 is always durable, so remaining waiters complete immediately.
            return Lsn(0);
        }
        if std::mem::take(&mut state.is_commit_unsaved)
            && let Some((id, seq)) = state.committed
        {
            let meta = RecordHeader::Committed(id).encode();
            ops.insert(0, Op::UpdateMeta { keyspace: self.keyspace, seq, meta });
        }
        let has_bootstrap_ops = !state.bootstrap_ops.is_empty();
        if has_bootstrap_ops {
            ops = std::mem::take(&mut state.bootstrap_ops).into_iter().chain(ops).collect();
        }
        let has_log_put = ops.iter().any(|op| matches!(op, Op::Put { class: PutClass::Log, .. }));
        // Few of those who commit early wait for the sync, and they request it.
        let journal = &self.storage.log;
        let lsn =
            if state.commits_early { journal.submit_deferred(ops) } else { journal.submit(ops) };
        if has_log_put {
            state.log_put_lsn = lsn;
        }
        if has_bootstrap_ops {
            state.entries.set_first_lsn(lsn);
        }
        self.submitted_lsn.fetch_max(lsn.0, Ordering::AcqRel);
        lsn
    }

    pub(crate) fn last_entry_bytes(&self) -> u64 {
        self.state.lock().entries.last().map_or(0, |slot| slot.bytes.into())
    }

    /// Returns whether all submitted operations are durable.
    pub(crate) fn is_durable(&self) -> bool {
        self.storage.watermark.durable().0 >= self.submitted_lsn.load(Ordering::Acquire)
    }

    /// Waits until all submitted operations are durable.
    pub(crate) async fn wait_synced(&self) -> io::Result<()> {
        self.wait_durable(Lsn(self.submitted_lsn.load(Ordering::Acquire))).await
    }

    /// Shrinks the cache for hibernation, keeping enough that a short log need not be read on
    /// wake-up. All entries must be durable.
    pub(crate) fn trim_cache(&self) {
        self.state.lock().entries.trim_cache(&self.storage.budget);
    }

    /// Returns the membership entries after `index`, oldest first.
    pub(crate) async fn memberships_after(
        &self,
        index: Option<u64>,
    ) -> io::Result<Vec<StoredMembership>> {
        let indexes: Vec<u64> = {
            let state = self.state.lock();
            let slots = state.entries.iter_from(index.map_or(0, |index| index + 1));
            slots.filter(|(_, slot)| slot.kind == EntryKind::Membership).map(|it| it.0).collect()
        };
        let mut memberships = Vec::new();
        for index in indexes {
            for entry in self.read(index..index + 1, u64::MAX).await? {
                if let Payload::Membership(membership) = entry.payload {
                    memberships.push(StoredMembership::new(Some(entry.log_id), membership));
                }
            }
        }
        Ok(memberships)
    }

    /// The term of the latest vote, or 0.
    pub(crate) fn term(&self) -> u64 {
        self.vote().map_or(0, |vote| vote.leader_id.term)
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        self.state.lock().latest_vote()
    }

    /// The ID of the last entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.state.lock().last()
    }

    /// Returns the last log ID of each term in `first..=last`.
    fn key_log_ids(&self, first: u64, last: u64) -> Vec<LogId> {
        let state = self.state.lock();
        let mut keys: Vec<LogId> = Vec::new();
        for id in (first..=last).filter_map(|index| Some(state.entries.slot(index)?.id(index))) {
            match keys.last_mut() {
                Some(key) if key.leader_id == id.leader_id => *key = id,
                Some(_) | None => keys.push(id),
            }
        }
        keys
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.state.lock().purged.map(|(id, _)| id)
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        self.state.lock().committed.map(|(id, _)| id)
    }

    pub(crate) fn stats(&self) -> LogStats {
        let state = self.state.lock();
        LogStats {
            vote: state.latest_vote(),
            last: state.last(),
            purged: state.purged.map(|(id, _)| id),
            snapshot_id: state.snapshots.id(),
            bytes: state.entries.bytes(),
            entries: state.entries.count(),
            disk_bytes: state.entries.bytes() + state.entries.count() * RECORD_OVERHEAD_BYTES,
            snapshot_bytes: state.snapshots.last_bytes,
            skipped_cost: state.snapshots.skipped_cost,
        }
    }

    pub(crate) fn set_early_commit(&self, enabled: bool) -> Lsn {
        let mut state = self.state.lock();
        state.commits_early = enabled;
        state.early_lsn
    }

    /// Appends entries; `flushed` is called once they are durable, or at once with early commit.
    async fn append(&self, entries: Vec<Entry>, flushed: FlushCallback) -> io::Result<()> {
        let class = self.entry_class(&entries).await?;
        let entries: Vec<_> = entries.into_iter().map(|entry| self.with_parts(entry)).collect();
        self.append_locked(self.state.lock(), class, entries, flushed);
        Ok(())
    }

    /// Asks the state machine for the parts of an entry. The log must not be locked.
    fn with_parts(&self, entry: Entry) -> (Entry, Option<Vec<Range<u32>>>) {
        let parts = match &entry.payload {
            Payload::Normal(data) => self.parts(data.bytes()),
            Payload::Blank | Payload::Membership(_) => None,
        };
        (entry, parts)
    }

    fn parts(&self, payload: &[u8]) -> Option<Vec<Range<u32>>> {
        /// A smaller entry takes no longer to read than one of its parts.
        const MIN_BYTES: usize = 4 << 10;
        (payload.len() >= MIN_BYTES).then(|| self.state_machine.call(|it| it.parts(payload)))?
    }

    pub(crate) fn commits_early(&self) -> bool {
        self.state.lock().commits_early
    }

    /// Appends and commits a proposal if early commit is enabled. openraft must not be running.
    pub(crate) fn commit_early(&self, term: u64, payload: &Bytes) -> Option<(LogId, Seq)> {
        let parts = self.commits_early().then(|| self.parts(payload))?;
        let state = Some(self.state.lock()).filter(|state| state.commits_early)?;
        let (id, position) = (log_id(term, state.entries.next_index()), Seq(state.next_position));
        let entry =
            Entry { log_id: id, payload: Payload::Normal(ProposalData::Opaque(payload.clone())) };
        self.append_locked(state, self.class, [(entry, parts)], FlushCallback::noop());
        self.save_committed(id);
        Some((id, position))
    }

    fn append_locked(
        &self,
        mut state: MutexGuard<'_, State>,
        class: PutClass,
        entries: impl IntoIterator<Item = (Entry, Option<Vec<Range<u32>>>)>,
        flushed: FlushCallback,
    ) {
        let mut ops = Vec::new();
        for (Entry { log_id: id, payload }, parts) in entries {
            if state.entries.count() == 0 && state.purged.is_none() {
                state.entries.start_at(id.index);
            }
            let position = state.allocate_position();
            let (kind, bytes) = state.entries.push(id, position, payload);
            state.snapshots.on_appended(bytes.len() as u64);
            let payload = match parts {
                Some(parts) => op::Payload::Divided(Box::new(DividedBytes { bytes, parts })),
                None => op::Payload::Bytes(bytes),
            };
            let meta = RecordHeader::Entry { kind, id }.encode();
            ops.push(Op::Put { keyspace: self.keyspace, seq: position, class, meta, payload });
        }
        let count = ops.len();
        let lsn = self.submit(&mut state, ops);
        state.entries.finish_append(count, lsn, &self.storage.budget);
        if state.commits_early {
            state.early_lsn = lsn;
            drop(state);
            return flushed.io_completed(Ok(()));
        }
        drop(state);
        let on_flushed = move |result| flushed.io_completed(result);
        self.storage.watermark.on_reached(class.into(), lsn, on_flushed);
    }

    /// Removes all entries after `last`.
    fn truncate(&self, last: Option<LogId>) {
        let keep = last.map_or(0, |id| id.index + 1);
        let mut state = self.state.lock();
        let removed = state.entries.truncate(keep, &self.storage.budget);
        if !removed.is_empty() {
            self.submit(&mut state, release_ops(self.keyspace, &removed));
        }
    }

    /// Removes all entries through `up_to`. Ownership of their records passes to the state machine.
    pub(crate) fn purge(&self, up_to: LogId) {
        let mut state = self.state.lock();
        state.entries.purge(up_to.index, &self.storage.budget);
        self.release_reserve(&mut state);
        self.replace_record(&mut state, |it| &mut it.purged, RecordHeader::Purged, up_to);
    }

    /// Sets `field` to `value`, stores it in a new header-only record and releases the previous one.
    /// The record must be a reserved put so that the release cannot overtake it on a full disk.
    fn replace_record<T: Copy>(
        &self,
        state: &mut State,
        field: fn(&mut State) -> &mut Option<(T, Seq)>,
        header: fn(T) -> RecordHeader,
        value: T,
    ) -> Lsn {
        let position = state.allocate_position();
        let old = field(state).replace((value, position)).map(|(_, at)| at);
        let put = header(value).put(self.keyspace, position, PutClass::Reserved, Bytes::new());
        let old = old.map(|at| Op::Release { keyspace: self.keyspace, first: at, last: at });
        self.submit(state, [put].into_iter().chain(old).collect())
    }

    /// Stores the vote, and returns once it and all earlier entries are durable.
    async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        let (entries_lsn, ends_leadership) = {
            let mut state = self.state.lock();
            let ends_leadership =
                !vote.committed && state.vote.is_some_and(|(old, _)| old.committed);
            state.deferred_vote = ends_leadership.then_some(vote);
            (state.entries.last().map_or(Lsn(0), |slot| slot.lsn), ends_leadership)
        };
        if ends_leadership {
            // Until its entries are stored, the leader's vote is the only sign that the log is
            // incomplete. Without it, a former sole voter could elect itself after a restart.
            self.state_machine.on_vote(vote);
            self.wait_for_entries(entries_lsn).await?;
        }
        let lsn = {
            let mut state = self.state.lock();
            state.deferred_vote = None;
            self.replace_record(&mut state, |it| &mut it.vote, RecordHeader::Vote, vote)
        };
        if !ends_leadership {
            self.state_machine.on_vote(vote);
        }
        self.storage.watermark.wait_for(Durability::Reserved, lsn).await?;
        // openraft assumes that earlier appends are durable once the vote is, and reports them to
        // the next leader.
        self.wait_for_entries(entries_lsn).await
    }

    /// Waits until the entries up to `entries_lsn` are durable, even if a full disk blocks them.
    async fn wait_for_entries(&self, entries_lsn: Lsn) -> io::Result<()> {
        tokio::select! {
            biased;
            durable = self.wait_durable(entries_lsn) => durable,
            // openraft cannot shut down meanwhile, and only deleting this log may free the disk.
            () = self.stopping.notified() => {
                Err(io::Error::other("the member was stopped while its disk was full"))
            }
        }
    }

    /// Requests the repair of this replica.
    pub(crate) fn mark_damaged(&self) {
        self.storage.watermark.damaged.insert(self.keyspace);
    }

    /// Requests the repair of this replica for as long as it stores entry `index`.
    fn mark_entry_damaged(&self, index: u64) {
        let position = self.state.lock().entries.slot(index).map(|slot| slot.position);
        if let Some(position) = position {
            self.storage.watermark.damaged.insert_record(self.keyspace, position);
        }
    }

    pub(crate) fn mark_halted(&self) {
        self.storage.watermark.damaged.mark_halted(self.keyspace);
    }

    /// Stores the vote and the commit index in new records.
    pub(crate) fn rewrite_vote_and_commit(&self) {
        let mut state = self.state.lock();
        if let Some((vote, _)) = state.vote {
            self.replace_record(&mut state, |it| &mut it.vote, RecordHeader::Vote, vote);
        }
        if let Some((id, _)) = state.committed {
            self.replace_record(&mut state, |it| &mut it.committed, RecordHeader::Committed, id);
        }
    }

    /// Updates the saved commit index without waiting for a sync.
    ///
    /// The saved index only determines how much is applied before the first election after a
    /// restart. Queues commit too often to write and sync it separately, so they leave it to the
    /// next operation. A follower that has no later entry saves it at once: its leader is idle.
    ///
    /// The metadata group must never defer it. Its entries start replicas, whose records must not
    /// survive a crash that the commit index of those entries does not.
    fn save_committed(&self, id: LogId) {
        let mut state = self.state.lock();
        let is_queue = self.class == PutClass::Log;
        let is_leader = self.state_machine.leader_term().is_some();
        let can_wait = is_queue && (is_leader || state.last() > Some(id));
        if let Some((old, _)) = &mut state.committed {
            *old = id;
            state.is_commit_unsaved = true;
            if !can_wait {
                self.submit(&mut state, Vec::new());
            }
        } else {
            self.replace_record(&mut state, |it| &mut it.committed, RecordHeader::Committed, id);
        }
    }

    /// Returns the journal positions of entries, which must be in the log.
    pub(crate) fn positions(&self, indexes: Range<u64>) -> Vec<Seq> {
        let state = self.state.lock();
        let position =
            |index| state.entries.slot(index).expect("applied entries are in the log").position;
        indexes.map(position).collect()
    }

    /// Reads the entries in `range` that the log contains, up to `max_bytes`. The first entry is
    /// returned regardless of its size.
    pub(crate) async fn read(&self, range: Range<u64>, max_bytes: u64) -> io::Result<Vec<Entry>> {
        // A read can fail because the entry was concurrently truncated or purged. Retry only in
        // that case, which cannot recur indefinitely.
        loop {
            let (mut entries, missing) =
                self.state.lock().entries.read_cached(range.clone(), max_bytes);
            if missing.is_empty() {
                return Ok(entries.into_iter().flatten().collect());
            }
            let positions = missing.iter().map(|missing| missing.position).collect();
            let payloads = self.read_payloads(positions).await?;
            let mut failure = None;
            for (missing, payload) in missing.iter().zip(payloads) {
                let decode = |bytes| decode_payload(missing.kind, bytes).map_err(io::Error::other);
                match payload.and_then(decode) {
                    Ok(payload) => {
                        entries[missing.offset] = Some(Entry { log_id: missing.id, payload });
                    }
                    Err(error) => failure = Some(error),
                }
            }
            let Some(error) = failure else {
                return Ok(entries.into_iter().flatten().collect());
            };
            let state = self.state.lock();
            let is_current = |missing: &CacheMiss| {
                let slot = state.entries.slot(missing.id.index);
                slot.is_some_and(|slot| slot.position == missing.position)
            };
            if missing.iter().all(is_current) {
                return Err(error);
            }
        }
    }

    /// Reads record payloads on a blocking thread. Fails with `Interrupted` if the journal is
    /// closing.
    pub(crate) async fn read_payloads(
        &self,
        positions: Vec<Seq>,
    ) -> io::Result<Vec<io::Result<Bytes>>> {
        let (sender, receiver) = oneshot::channel();
        let callback = Box::new(move |payloads| drop(sender.send(payloads)));
        Arc::clone(&self.storage.log).read_in_background(self.keyspace, positions, callback);
        let payloads: Vec<_> = receiver.await.map_err(|_| io::ErrorKind::Interrupted)?;
        Ok(payloads.into_iter().map(|result| result.map_err(io::Error::other)).collect())
    }

    /// Stores each body in its own record. Returns the positions and the LSN of the write.
    pub(crate) fn store_bodies(
        &self,
        class: PutClass,
        bodies: Vec<(u64, op::Payload)>,
    ) -> (Vec<Seq>, Lsn) {
        let mut state = self.state.lock();
        let mut positions = Vec::with_capacity(bodies.len());
        let put = |(key, payload)| {
            let (seq, meta) = (state.allocate_position(), RecordHeader::Body { key }.encode());
            positions.push(seq);
            Op::Put { keyspace: self.keyspace, seq, class, meta, payload }
        };
        let ops = bodies.into_iter().map(put).collect();
        let lsn = self.submit(&mut state, ops);
        (positions, lsn)
    }

    /// Invokes `callback` once all reserved puts through `lsn` are durable.
    pub(crate) fn on_reserved_durable(
        &self,
        lsn: Lsn,
        callback: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        self.storage.watermark.on_reached(Durability::Reserved, lsn, callback);
    }

    /// Releases records, coalescing consecutive positions into ranges.
    pub(crate) fn release(&self, positions: &[Seq]) {
        let ops = release_ops(self.keyspace, positions);
        let mut state = self.state.lock();
        if !ops.is_empty() {
            self.submit(&mut state, ops);
        }
    }

    /// Waits until this log's operations through `lsn` are durable, even if other logs are blocked.
    ///
    /// The log watermark stops at the first blocked put of any group, so it is awaited only up to
    /// this log's last log put. The reserved watermark covers the remaining operations.
    pub(crate) async fn wait_durable(&self, lsn: Lsn) -> io::Result<()> {
        let log_put_lsn = self.state.lock().log_put_lsn.min(lsn);
        self.storage.watermark.wait_for(Durability::Reserved, lsn).await?;
        self.storage.watermark.wait_for(Durability::Log, log_put_lsn).await
    }

    /// Drops the group's keyspace from the journal.
    pub(crate) fn delete(&self) -> Lsn {
        let mut state = self.state.lock();
        state.bootstrap_ops.clear();
        let lsn = self.submit(&mut state, vec![Op::Drop { keyspace: self.keyspace }]);
        state.deleted = true;
        self.release_reserve(&mut state);
        lsn
    }

    /// Drops the payloads of durable entries up to `index` while the cache exceeds its allowance.
    fn evict(self: &Arc<Self>, index: u64) {
        let durable = self.storage.watermark.durable();
        let allowance = self.storage.budget.group_allowance();
        let mut state = self.state.lock();
        state.entries.evict(index, durable, allowance, &self.storage.budget);
        // An entry can be applied before it is locally durable. An idle group would never evict
        // that entry, so retry after the sync.
        let lsn = state.entries.slot(index).map(|slot| slot.lsn);
        let is_large = state.entries.cached_bytes() > 2 * GROUP_ALLOWANCE_BYTES;
        let Some(lsn) = lsn.filter(|lsn| *lsn > durable && is_large) else { return };
        drop(state);
        let (log, (sender, synced)) = (Arc::downgrade(self), oneshot::channel());
        let watermark = &self.storage.watermark;
        watermark.on_reached(Durability::Log, lsn, move |result| drop(sender.send(result)));
        drop(Types::spawn(async move {
            if let (Ok(Ok(())), Some(log)) = (synced.await, log.upgrade()) {
                log.evict(index);
            }
        }));
    }
}

impl Drop for GroupLog {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        self.storage.budget.sub(state.entries.cached_bytes());
        self.release_reserve(&mut state);
    }
}

pub(crate) fn encode_payload(payload: &Payload) -> (EntryKind, Bytes) {
    match payload {
        Payload::Blank => (EntryKind::Blank, Bytes::new()),
        Payload::Normal(data) => (EntryKind::Normal, data.bytes().clone()),
        Payload::Membership(membership) => (EntryKind::Membership, encode_membership(membership)),
    }
}

pub(crate) fn decode_payload(kind: EntryKind, bytes: Bytes) -> Result<Payload, DecodeError> {
    Ok(match kind {
        EntryKind::Blank => Payload::Blank,
        EntryKind::Normal => Payload::Normal(ProposalData::Opaque(bytes)),
        EntryKind::Membership => Payload::Membership(decode_membership(&bytes)?),
    })
}

/// Builds release operations, coalescing consecutive positions.
fn release_ops(keyspace: KeyspaceId, positions: &[Seq]) -> Vec<Op> {
    let mut ops: Vec<Op> = Vec::new();
    for &position in positions {
        if let Some(Op::Release { last, .. }) = ops.last_mut()
            && last.next() == position
        {
            *last = position;
        } else {
            ops.push(Op::Release { keyspace, first: position, last: position });
        }
    }
    ops
}
