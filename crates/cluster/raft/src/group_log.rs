//! The Raft log of one group: an in-memory index over records in the node's journal.
//!
//! ```text
//!  purged   first index                   applied            next index
//!    |        |                              |                   |
//!    | purged |  slots: term, position       |  + payload        |
//!             |  (payload if budget allows)  |                   |
//! ```
//!
//! Positions are allocated and operations submitted under one lock, so operations reach the journal
//! in position order. The journal is FIFO, except that on a full disk reserved puts overtake log
//! puts that are waiting for free space; see [`reserve`].

use std::collections::VecDeque;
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

use crate::api::{BodyRecord, BodyRecords, StateMachine};
use crate::bootstrap::Bootstrap;
use crate::cache_budget::{EntryCacheBudget, GROUP_ALLOWANCE_BYTES};
use crate::codec::{decode_membership, encode_membership};
use crate::record::{EntryKind, RecordHeader};
use crate::recovered::{RecoveredEntry, RecoveredLog};
use crate::snapshot::{self, StoredSnapshot};
use crate::state_machine_handle::StateMachineHandle;
use crate::types::{
    Entry, FlushCallback, LogId, Payload, ProposalData, SnapshotMeta, StoredMembership, Types,
    Vote, log_id,
};
use crate::watermark::{Durability, Watermark};

mod reserve;
mod restore;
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
    /// Whether log or reserved puts store log entries while the disk is not full.
    class: PutClass,
    storage: SharedStorage,
    state_machine: Arc<StateMachineHandle>,
    state: Mutex<State>,
    /// LSN of the last operation submitted to the journal.
    submitted_lsn: AtomicU64,
    /// Notified once, when the group stops for good.
    pub(crate) stopping: Notify,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct State {
    next_position: u64,
    vote: Option<(Vote, Seq)>,
    /// A later vote, which is not stored until the entries before it are.
    deferred_vote: Option<Vote>,
    purged: Option<(LogId, Seq)>,
    committed: Option<(LogId, Seq)>,
    /// The record of `committed` is outdated, and is updated together with the next operation.
    is_commit_unsaved: bool,
    snapshot: Option<(LogId, Seq)>,
    /// Size of the last snapshot stored since the group was started.
    snapshot_bytes: u64,
    /// Log index of the first slot.
    first_index: u64,
    slots: VecDeque<EntrySlot>,
    /// No payload is cached below this index.
    cached_from: u64,
    cached_bytes: usize,
    /// Total payload size of all entries.
    bytes: u64,
    /// Index at which a snapshot was last requested.
    snapshot_request_index: u64,
    bytes_since_request: u64,
    /// The keyspace has been dropped and must not be written again.
    deleted: bool,
    /// See [`GroupRecords::set_early_commit`](crate::records::GroupRecords::set_early_commit).
    commits_early: bool,
    /// LSN of the last entry that was reported as flushed before its sync.
    early_lsn: Lsn,
    /// LSN of the last log put of an entry or a body.
    log_put_lsn: Lsn,
    /// This log's part of [`Watermark::reserved_bytes`].
    reserved_bytes: u64,
    /// A received snapshot is waiting for disk space.
    awaits_space: bool,
    /// The [`StateMachine::snapshot_cost`] at the last snapshot, if that did not fit on a full disk.
    skipped_cost: Option<u64>,
    /// Bootstrap records, submitted together with the next operation.
    bootstrap_ops: Vec<Op>,
    /// Recovered or received records outside the log, kept until the snapshot is installed.
    bodies: BodyRecords,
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

/// Index data for one log entry.
struct EntrySlot {
    term: u64,
    position: Seq,
    /// The entry is durable once the watermark reaches this LSN.
    lsn: Lsn,
    kind: EntryKind,
    bytes: u32,
    cached: Option<Payload>,
}

/// An entry that must be read from the journal, with its offset in the result.
struct CacheMiss {
    offset: usize,
    id: LogId,
    kind: EntryKind,
    position: Seq,
}

/// Payload bytes that a hibernating group keeps cached.
const HIBERNATION_CACHE_BYTES: usize = 1024;

/// The approximate size of an entry's record header and index entry in the journal.
const RECORD_OVERHEAD_BYTES: u64 = 64;

/// Per-entry overhead charged to the cache budget.
const SLOT_BYTES: usize = size_of::<EntrySlot>();

impl fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupLog").field("keyspace", &self.keyspace).finish_non_exhaustive()
    }
}

impl EntrySlot {
    fn id(&self, index: u64) -> LogId {
        log_id(self.term, index)
    }
}

impl State {
    fn latest_vote(&self) -> Option<Vote> {
        self.deferred_vote.or(self.vote.map(|(vote, _)| vote))
    }

    fn next_index(&self) -> u64 {
        self.first_index + self.slots.len() as u64
    }

    /// The ID of the last entry, or of the last purged entry if the log is empty.
    fn last(&self) -> Option<LogId> {
        let last = self.slots.back().map(|slot| slot.id(self.next_index() - 1));
        last.or(self.purged.map(|(id, _)| id))
    }

    /// Returns the entries that [`GroupLog::read`] would return, and their size.
    fn prefix(&self, range: Range<u64>, max_bytes: u64) -> (Range<u64>, u64) {
        let start = range.start.max(self.first_index);
        let (mut end, mut bytes) = (start, 0);
        while end < range.end
            && let Some(slot) = self.slot(end)
            && (end == start || bytes + u64::from(slot.bytes) <= max_bytes)
        {
            (end, bytes) = (end + 1, bytes + u64::from(slot.bytes));
        }
        (start..end, bytes)
    }

    fn slot(&self, index: u64) -> Option<&EntrySlot> {
        let offset = index.checked_sub(self.first_index)?;
        self.slots.get(usize::try_from(offset).ok()?)
    }

    fn allocate_position(&mut self) -> Seq {
        let position = Seq(self.next_position);
        self.next_position += 1;
        position
    }

    fn evict_payload(&mut self, offset: usize, budget: &EntryCacheBudget) {
        if self.slots[offset].cached.take().is_some() {
            let bytes = self.slots[offset].bytes as usize + SLOT_BYTES;
            self.cached_bytes -= bytes;
            budget.sub(bytes);
        }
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
        let snapshot = recovered.snapshot;
        let mut stale = std::mem::take(&mut recovered.stale);
        if snapshot.is_none() {
            // The bodies belong to an unfinished transfer.
            stale.extend(recovered.bodies.drain(..).map(|(_, position)| position));
        }
        let first_index = recovered.first_index();
        let purged_entries = recovered.stored.iter().take_while(|it| it.id.index < first_index);
        let purged_entries = purged_entries.map(|entry| BodyRecord::Entry {
            index: entry.id.index,
            term: entry.id.leader_id.term,
            position: entry.position,
        });
        let bodies = purged_entries.chain(standalone_records(&recovered.bodies)).collect();
        let slot = |entry: RecoveredEntry| EntrySlot {
            term: entry.id.leader_id.term,
            position: entry.position,
            lsn: Lsn(0),
            kind: entry.kind,
            bytes: entry.bytes,
            cached: None,
        };
        let slots: VecDeque<EntrySlot> = recovered.entries().map(slot).collect();
        let bytes = slots.iter().map(|slot| u64::from(slot.bytes)).sum();
        let snapshot_request_index = snapshot.map_or(0, |(id, _)| id.index);
        let after_snapshot =
            recovered.entries().filter(|entry| entry.id.index > snapshot_request_index);
        let bytes_since_request = after_snapshot.map(|entry| u64::from(entry.bytes)).sum();
        let last = recovered.last_entry().map(|entry| entry.id);
        let last = last.or(recovered.purged.map(|(id, _)| id));
        // On a full disk the saved commit index may have overtaken entries that were then lost.
        let committed = recovered.committed.filter(|(id, _)| Some(*id) <= last);
        stale.extend(recovered.committed.filter(|_| committed.is_none()).map(|(_, at)| at));
        let state = State {
            next_position: recovered.highest + 1,
            vote: recovered.vote,
            purged: recovered.purged,
            committed,
            snapshot,
            first_index,
            cached_from: first_index + slots.len() as u64,
            slots,
            bytes,
            snapshot_request_index,
            bytes_since_request,
            bodies,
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
        let vote_op =
            self.put_op(position, PutClass::Reserved, &RecordHeader::Vote(vote), Bytes::new());
        let payload = Payload::Membership(bootstrap.membership());
        let (kind, bytes) = encode_payload(&payload);
        let (id, position) = (Bootstrap::entry_id(), state.allocate_position());
        let header = RecordHeader::Entry { kind, id };
        let membership_op = self.put_op(position, PutClass::Reserved, &header, bytes.clone());
        (state.first_index, state.cached_from) = (id.index, id.index);
        state.bytes += bytes.len() as u64;
        state.cached_bytes += bytes.len() + SLOT_BYTES;
        self.storage.budget.add(bytes.len() + SLOT_BYTES);
        state.slots.push_back(EntrySlot {
            term: id.leader_id.term,
            position,
            lsn: Lsn(0),
            kind,
            bytes: u32::try_from(bytes.len()).expect("the membership size fits in u32"),
            cached: Some(payload),
        });
        let old = old.map(|(_, at)| Op::Release { keyspace: self.keyspace, first: at, last: at });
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
            let later_ops = std::mem::replace(&mut ops, std::mem::take(&mut state.bootstrap_ops));
            ops.extend(later_ops);
        }
        let has_log_put = ops.iter().any(|op| matches!(op, Op::Put { class: PutClass::Log, .. }));
        let lsn = self.storage.log.submit(ops);
        if has_log_put {
            state.log_put_lsn = lsn;
        }
        if has_bootstrap_ops && let Some(slot) = state.slots.front_mut() {
            slot.lsn = lsn;
        }
        self.submitted_lsn.fetch_max(lsn.0, Ordering::AcqRel);
        lsn
    }

    pub(crate) fn last_entry_bytes(&self) -> u64 {
        self.state.lock().slots.back().map_or(0, |slot| slot.bytes.into())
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
        let mut state = self.state.lock();
        let mut kept = 0;
        for offset in 0..state.slots.len() {
            kept += state.slots[offset].bytes as usize;
            if kept > HIBERNATION_CACHE_BYTES {
                state.evict_payload(offset, &self.storage.budget);
            }
        }
        // The retained payloads are evicted normally once the log grows.
        state.cached_from = state.first_index;
        state.slots.shrink_to_fit();
    }

    /// Returns the membership entries after `index`, oldest first.
    pub(crate) async fn memberships_after(
        &self,
        index: Option<u64>,
    ) -> io::Result<Vec<StoredMembership>> {
        let indexes: Vec<u64> = {
            let state = self.state.lock();
            let from = index.map_or(state.first_index, |index| (index + 1).max(state.first_index));
            let is_membership = |index: &u64| {
                state.slot(*index).is_some_and(|slot| slot.kind == EntryKind::Membership)
            };
            (from..state.next_index()).filter(is_membership).collect()
        };
        let mut memberships = Vec::new();
        for index in indexes {
            let entries = self.read(index..index + 1, u64::MAX).await?;
            memberships.extend(entries.into_iter().filter_map(|entry| match entry.payload {
                Payload::Membership(membership) => {
                    Some(StoredMembership::new(Some(entry.log_id), membership))
                }
                Payload::Blank | Payload::Normal(_) => None,
            }));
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
        for id in (first..=last).filter_map(|index| Some(state.slot(index)?.id(index))) {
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

    pub(crate) fn snapshot_id(&self) -> Option<LogId> {
        self.state.lock().snapshot.map(|(id, _)| id)
    }

    pub(crate) fn stats(&self) -> LogStats {
        let state = self.state.lock();
        LogStats {
            vote: state.latest_vote(),
            last: state.last(),
            purged: state.purged.map(|(id, _)| id),
            snapshot_id: state.snapshot.map(|(id, _)| id),
            bytes: state.bytes,
            entries: state.slots.len() as u64,
            disk_bytes: state.bytes + state.slots.len() as u64 * RECORD_OVERHEAD_BYTES,
            snapshot_bytes: state.snapshot_bytes,
            skipped_cost: state.skipped_cost,
        }
    }

    /// Returns the highest index that is covered by the snapshot and outside the retention limits.
    pub(crate) fn purgeable_index(&self) -> Option<u64> {
        let limits = &self.storage.limits;
        let state = self.state.lock();
        let (snapshot, _) = state.snapshot?;
        let mut up_to = snapshot.index;
        let (mut entries, mut bytes) = (0, 0);
        while let Some(slot) = state.slot(up_to) {
            entries += 1;
            bytes += u64::from(slot.bytes);
            if entries > limits.retain_entries || bytes > limits.retain_bytes {
                return Some(up_to);
            }
            up_to = up_to.checked_sub(1)?;
        }
        None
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
        let (id, position) = (log_id(term, state.next_index()), Seq(state.next_position));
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
        let mut added = 0;
        let old_len = state.slots.len();
        for (entry, parts) in entries {
            let (id, payload) = (entry.log_id, entry.payload);
            if state.slots.is_empty() && state.purged.is_none() {
                state.first_index = id.index;
                state.cached_from = id.index;
            }
            assert_eq!(id.index, state.next_index(), "log indexes must be contiguous");
            let position = state.allocate_position();
            let (kind, bytes) = encode_payload(&payload);
            added += bytes.len() + SLOT_BYTES;
            state.bytes += bytes.len() as u64;
            state.bytes_since_request += bytes.len() as u64;
            let slot = EntrySlot {
                term: id.leader_id.term,
                position,
                lsn: Lsn(0),
                kind,
                bytes: u32::try_from(bytes.len()).expect("a proposal is smaller than 1 GiB"),
                cached: Some(payload),
            };
            state.slots.push_back(slot);
            let payload = match parts {
                Some(parts) => op::Payload::Divided(Box::new(DividedBytes { bytes, parts })),
                None => op::Payload::Bytes(bytes),
            };
            let meta = RecordHeader::Entry { kind, id }.encode();
            ops.push(Op::Put { keyspace: self.keyspace, seq: position, class, meta, payload });
        }
        let lsn = self.submit(&mut state, ops);
        state.slots.range_mut(old_len..).for_each(|slot| slot.lsn = lsn);
        state.cached_bytes += added;
        self.storage.budget.add(added);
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
        let mut removed = Vec::new();
        while state.next_index() > keep && !state.slots.is_empty() {
            let offset = state.slots.len() - 1;
            state.evict_payload(offset, &self.storage.budget);
            if let Some(slot) = state.slots.pop_back() {
                state.bytes -= u64::from(slot.bytes);
                removed.push(slot.position);
            }
        }
        let end = state.next_index();
        state.cached_from = state.cached_from.min(end);
        removed.reverse();
        let ops = release_ops(self.keyspace, &removed);
        if !ops.is_empty() {
            self.submit(&mut state, ops);
        }
    }

    /// Removes all entries through `up_to`. Ownership of their records passes to the state machine.
    pub(crate) fn purge(&self, up_to: LogId) {
        let mut state = self.state.lock();
        let state = &mut *state;
        while state.first_index <= up_to.index && !state.slots.is_empty() {
            state.evict_payload(0, &self.storage.budget);
            if let Some(slot) = state.slots.pop_front() {
                state.bytes -= u64::from(slot.bytes);
            }
            state.first_index += 1;
        }
        let len = state.slots.len();
        state.slots.shrink_to(2 * len);
        state.first_index = state.first_index.max(up_to.index + 1);
        self.release_reserve(state);
        state.cached_from = state.cached_from.max(state.first_index);
        let position = state.allocate_position();
        let old = state.purged.replace((up_to, position)).map(|(_, at)| at);
        self.replace_record(state, &RecordHeader::Purged(up_to), position, old);
    }

    /// Writes a header-only record and releases its predecessor `old`. The record must be a
    /// reserved put so that the release cannot overtake it on a full disk.
    fn replace_record(
        &self,
        state: &mut State,
        header: &RecordHeader,
        position: Seq,
        old: Option<Seq>,
    ) -> Lsn {
        let mut ops = vec![self.put_op(position, PutClass::Reserved, header, Bytes::new())];
        ops.extend(old.map(|at| Op::Release { keyspace: self.keyspace, first: at, last: at }));
        self.submit(state, ops)
    }

    async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        let (entries_lsn, ends_leadership) = {
            let mut state = self.state.lock();
            let ends_leadership =
                !vote.committed && state.vote.is_some_and(|(old, _)| old.committed);
            state.deferred_vote = ends_leadership.then_some(vote);
            (state.slots.back().map_or(Lsn(0), |slot| slot.lsn), ends_leadership)
        };
        if ends_leadership {
            // Until its entries are stored, the leader's vote is the only sign that the log is
            // incomplete. Without it, a former sole voter could elect itself after a restart.
            self.state_machine.on_vote(vote);
            self.wait_for_entries(entries_lsn).await?;
        }
        let lsn = {
            let mut state = self.state.lock();
            let position = state.allocate_position();
            state.deferred_vote = None;
            let old = state.vote.replace((vote, position)).map(|(_, at)| at);
            self.replace_record(&mut state, &RecordHeader::Vote(vote), position, old)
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
        let position = self.state.lock().slot(index).map(|slot| slot.position);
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
        if let Some((vote, old)) = state.vote {
            let position = state.allocate_position();
            state.vote = Some((vote, position));
            self.replace_record(&mut state, &RecordHeader::Vote(vote), position, Some(old));
        }
        if let Some((id, old)) = state.committed {
            let position = state.allocate_position();
            state.committed = Some((id, position));
            self.replace_record(&mut state, &RecordHeader::Committed(id), position, Some(old));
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
            let position = state.allocate_position();
            state.committed = Some((id, position));
            self.replace_record(&mut state, &RecordHeader::Committed(id), position, None);
        }
    }

    /// Returns the journal positions of entries, which must be in the log.
    pub(crate) fn positions(&self, indexes: Range<u64>) -> Vec<Seq> {
        let state = self.state.lock();
        let position = |index| state.slot(index).expect("applied entries are in the log").position;
        indexes.map(position).collect()
    }

    /// Evicts durable entries through the applied `index` and returns whether a snapshot is due.
    pub(crate) fn on_applied(self: &Arc<Self>, index: u64) -> bool {
        self.evict(index);
        let limits = &self.storage.limits;
        let (entries, bytes, snapshot_bytes) = {
            let state = self.state.lock();
            let entries = index.saturating_sub(state.snapshot_request_index);
            (entries, state.bytes_since_request, state.snapshot_bytes)
        };
        // The log must also grow by as much as a snapshot costs, so that the cost per entry does
        // not depend on the size of the state.
        let growth = bytes + entries * SLOT_BYTES as u64;
        let is_due = (entries >= limits.snapshot_entries || bytes >= limits.snapshot_bytes)
            && growth >= snapshot_bytes
            && growth >= self.state_machine.call(StateMachine::snapshot_cost);
        if is_due {
            let mut state = self.state.lock();
            (state.snapshot_request_index, state.bytes_since_request) = (index, 0);
        }
        is_due
    }

    /// Reads the entries in `range` that the log contains, up to `max_bytes`. The first entry is
    /// returned regardless of its size.
    pub(crate) async fn read(&self, range: Range<u64>, max_bytes: u64) -> io::Result<Vec<Entry>> {
        // A read can fail because the entry was concurrently truncated or purged. Retry only in
        // that case, which cannot recur indefinitely.
        loop {
            let (mut entries, missing) = self.read_cached(range.clone(), max_bytes);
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
                let slot = state.slot(missing.id.index);
                slot.is_some_and(|slot| slot.position == missing.position)
            };
            if missing.iter().all(is_current) {
                return Err(error);
            }
        }
    }

    /// Returns the entries in `range`, with `None` and a [`CacheMiss`] for each uncached entry.
    fn read_cached(
        &self,
        range: Range<u64>,
        max_bytes: u64,
    ) -> (Vec<Option<Entry>>, Vec<CacheMiss>) {
        let state = self.state.lock();
        let (range, _) = state.prefix(range, max_bytes);
        let (mut entries, mut missing) = (Vec::new(), Vec::new());
        for index in range {
            let Some(slot) = state.slot(index) else { break };
            let (id, kind, position) = (slot.id(index), slot.kind, slot.position);
            if slot.cached.is_none() {
                missing.push(CacheMiss { offset: entries.len(), id, kind, position });
            }
            entries.push(slot.cached.clone().map(|payload| Entry { log_id: id, payload }));
        }
        (entries, missing)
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
            let header = RecordHeader::Body { key };
            let seq = state.allocate_position();
            positions.push(seq);
            Op::Put { keyspace: self.keyspace, seq, class, meta: header.encode(), payload }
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
    pub(crate) async fn wait_durable(&self, lsn: Lsn) -> io::Result<()> {
        let log_put_lsn = self.state.lock().log_put_lsn.min(lsn);
        self.storage.watermark.wait_for(Durability::Reserved, lsn).await?;
        self.storage.watermark.wait_for(Durability::Log, log_put_lsn).await
    }

    /// Durably replaces the stored snapshot. Returns `false`, and keeps the old snapshot, if the new
    /// one does not fit on a full disk.
    pub(crate) async fn save_snapshot(
        &self,
        meta: &SnapshotMeta,
        state: &Bytes,
    ) -> io::Result<bool> {
        let Some(id) = meta.last_log_id else { return Ok(true) };
        let payload = snapshot::encode(meta, state);
        let snapshot_bytes = payload.len() as u64;
        // The snapshot references bodies in log entries, so it must not overtake entries that are
        // blocked on a full disk.
        let entries_lsn = self.state.lock().slot(id.index).map_or(Lsn(0), |slot| slot.lsn);
        self.wait_durable(entries_lsn).await?;
        let position = self.try_put_snapshot(id, payload).await?;
        let cost = position.is_none().then(|| self.state_machine.call(StateMachine::snapshot_cost));
        self.state.lock().skipped_cost = cost;
        let Some(position) = position else { return Ok(false) };
        // Publish the position only now that the record is readable. A newer snapshot may have been
        // received in the meantime.
        let old = {
            let mut state = self.state.lock();
            state.snapshot_bytes = snapshot_bytes;
            match state.snapshot {
                Some((newer, _)) if newer > id => position,
                _ => match state.snapshot.replace((id, position)) {
                    Some((_, old)) => old,
                    None => return Ok(true),
                },
            }
        };
        self.release(&[old]);
        Ok(true)
    }

    /// Durably stores a snapshot received from another node, with the key and position of the
    /// bodies that came with it. Entries and older bodies stay until the state machine releases them.
    pub(crate) async fn save_received_snapshot(
        &self,
        meta: &SnapshotMeta,
        data: &Bytes,
        bodies: &[(u64, Seq)],
    ) -> io::Result<()> {
        let Some(id) = meta.last_log_id else { return Ok(()) };
        // The snapshot relies on the received bodies, the applied entries and the truncation of
        // conflicting entries, so it must not survive a crash without them.
        self.wait_synced().await?;
        while !self.save_snapshot(meta, data).await? {
            self.state.lock().awaits_space = true;
            Types::sleep(reserve::RETRY_INTERVAL).await;
            if self.state.lock().deleted {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        let mut state = self.state.lock();
        state.awaits_space = false;
        (state.snapshot_request_index, state.bytes_since_request) = (id.index, 0);
        state.bodies.extend(standalone_records(bodies));
        Ok(())
    }

    fn put_op(&self, seq: Seq, class: PutClass, header: &RecordHeader, payload: Bytes) -> Op {
        let (meta, payload) = (header.encode(), op::Payload::Bytes(payload));
        Op::Put { keyspace: self.keyspace, seq, class, meta, payload }
    }

    /// Reads the latest snapshot from the journal.
    pub(crate) async fn read_snapshot(&self) -> io::Result<Option<StoredSnapshot>> {
        loop {
            let Some((_, position)) = self.state.lock().snapshot else { return Ok(None) };
            let payload = self.read_payloads(vec![position]).await?.pop();
            let payload = payload.unwrap_or_else(|| {
                Err(io::Error::other("the journal returned no snapshot record"))
            });
            match payload {
                Ok(payload) => {
                    return snapshot::decode(payload).map(Some).map_err(io::Error::other);
                }
                // A newer snapshot replaced the record during the read; retry.
                Err(_) if self.state.lock().snapshot.is_some_and(|(_, at)| at != position) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the recovered or received records and adds the log entries through `up_to`; see
    /// [`StateMachine::install_snapshot`].
    pub(crate) fn take_bodies(&self, up_to: u64) -> BodyRecords {
        let mut state = self.state.lock();
        let mut bodies = std::mem::take(&mut state.bodies);
        bodies.extend((state.first_index..=up_to).zip(&state.slots).map(|(index, slot)| {
            BodyRecord::Entry { index, term: slot.term, position: slot.position }
        }));
        bodies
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
        while state.cached_from <= index && state.cached_bytes > allowance {
            let Some(offset) = state.cached_from.checked_sub(state.first_index) else { return };
            let offset = usize::try_from(offset).expect("the slot offset fits in usize");
            if state.slots.get(offset).is_none_or(|slot| slot.lsn > durable) {
                break;
            }
            state.evict_payload(offset, &self.storage.budget);
            state.cached_from += 1;
        }
        // An entry can be applied before it is locally durable. An idle group would never evict
        // that entry, so retry after the sync.
        let lsn = state.slot(index).map(|slot| slot.lsn);
        let is_large = state.cached_bytes > 2 * GROUP_ALLOWANCE_BYTES;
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
        self.storage.budget.sub(state.cached_bytes);
        self.release_reserve(&mut state);
    }
}

fn standalone_records(bodies: &[(u64, Seq)]) -> impl Iterator<Item = BodyRecord> {
    bodies.iter().map(|&(key, position)| BodyRecord::Standalone { key, position })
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
