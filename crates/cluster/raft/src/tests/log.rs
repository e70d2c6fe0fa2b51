//! Persistence and recovery of a group log on an in-memory journal.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use journal::listener::Listener;
use journal::op::PutClass;
use model::id::NodeId;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use runtime::memory::LinkBudget;

use crate::append_budget::SessionBudget;
use crate::cache_budget::EntryCacheBudget;
use crate::group::GroupId;
use crate::group_log::storage::{LogStore, strip_placeholder};
use crate::group_log::{GroupLog, LogLimits, SharedStorage};
use crate::recovered::RecoveredLog;
use crate::state_machine_handle::StateMachineHandle;
use crate::supervisor::ballot::Ballot;
use crate::tests::support::{LIMITS, MemoryJournal, Recorder};
use crate::types::{
    AppendRequest, Entry, FlushCallback, Payload, ProposalData, SnapshotMeta, log_id, vote,
};

const GROUP: GroupId = GroupId(40);

fn open(log: &Arc<MemoryJournal>, budget: usize) -> LogStore {
    open_recovered(log, budget, log.recovered(GROUP.keyspace()))
}

fn open_recovered(log: &Arc<MemoryJournal>, budget: usize, recovered: RecoveredLog) -> LogStore {
    open_with_limits(log, budget, recovered, LIMITS, Recorder::new())
}

fn open_with_limits(
    log: &Arc<MemoryJournal>,
    budget: usize,
    mut recovered: RecoveredLog,
    limits: LogLimits,
    recorder: Arc<Recorder>,
) -> LogStore {
    recovered.validate();
    assert_eq!(recovered.corruption(), None);
    let watermark = log.watermark();
    let budget = Arc::new(EntryCacheBudget::new(budget));
    let storage = SharedStorage { log: Arc::clone(log) as _, watermark, budget, limits };
    let ballot = Ballot::new(GROUP, Arc::default());
    let state_machine = Arc::new(StateMachineHandle::new(NodeId(1), recorder, 0, ballot));
    LogStore(Arc::new(GroupLog::new(
        GROUP.keyspace(),
        PutClass::Log,
        storage,
        state_machine,
        recovered,
    )))
}

fn entry(term: u64, index: u64) -> Entry {
    let payload = Payload::Normal(ProposalData::Opaque(Bytes::from(format!("{term}/{index}"))));
    Entry { log_id: log_id(term, index), payload }
}

async fn append(store: &mut LogStore, term: u64, indexes: std::ops::Range<u64>) {
    let entries: Vec<Entry> = indexes.map(|index| entry(term, index)).collect();
    store.append(entries, FlushCallback::noop()).await.unwrap();
}

async fn ids(store: &mut LogStore) -> Vec<(u64, u64)> {
    let entries = store.try_get_log_entries(..).await.unwrap();
    for actual in &entries {
        assert_eq!(*actual, entry(actual.log_id.leader_id.term, actual.log_id.index));
    }
    entries.iter().map(|entry| (entry.log_id.leader_id.term, entry.log_id.index)).collect()
}

#[tokio::test]
async fn entries_for_a_follower_are_reserved() {
    let mut store = open(&MemoryJournal::new(), 1 << 20);
    append(&mut store, 1, 0..3).await;
    let session = SessionBudget::new(LinkBudget::default());
    let entries = session.scope(|| store.limited_get_log_entries(0, 3).now_or_never());
    assert_eq!(entries.unwrap().unwrap().len(), 3);
    assert!(session.take_reservation().unwrap().bytes() > 0);
}

#[tokio::test]
async fn snapshot_work_per_entry_is_independent_of_backlog() {
    const ENTRIES: u64 = 20_000;
    let by_entries = LogLimits { snapshot_entries: 20, ..LIMITS };
    let by_bytes = LogLimits { snapshot_bytes: 100, ..LIMITS };
    // Each entry adds to either the size or the reported cost of a snapshot.
    for (limits, size, cost) in
        [(by_entries, 16, 0), (by_entries, 0, 16), (by_bytes, 16, 0), (by_bytes, 0, 16)]
    {
        let (log, recorder) = (MemoryJournal::new(), Recorder::new());
        let recovered = log.recovered(GROUP.keyspace());
        let mut store = open_with_limits(&log, 1 << 20, recovered, limits, Arc::clone(&recorder));
        let mut entries_encoded = 0;
        for index in 0..ENTRIES {
            append(&mut store, 1, index..index + 1).await;
            recorder.recorded.send_modify(|recorded| recorded.snapshot_cost += cost);
            if store.0.on_applied(index) {
                let state = Bytes::from(vec![0; usize::try_from(index * size).unwrap()]);
                store.0.save_snapshot(&meta_at(index), &state).await.unwrap();
                entries_encoded += index;
            }
        }
        // At fixed intervals, each entry would be encoded 500 times on average.
        assert!((ENTRIES..10 * ENTRIES).contains(&entries_encoded), "{entries_encoded}");
    }
}

#[tokio::test]
async fn recovery_prefers_newest_snapshot_to_last_written() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    append(&mut store, 1, 0..6).await;
    store.0.save_received_snapshot(&meta_at(9), &Bytes::from("new"), &[]).await.unwrap();
    store.purge(log_id(1, 9)).await.unwrap();
    let before = log.positions(GROUP.keyspace());
    // A local snapshot finishes late, and the node crashes before releasing it.
    log.stop_after(1);
    store.0.save_snapshot(&meta_at(5), &Bytes::from("old")).await.unwrap();
    let log = log.crash();
    let store = open(&log, 1 << 20);
    assert_eq!(store.0.read_snapshot().await.unwrap().unwrap().state, "new");
    assert_eq!(log.positions(GROUP.keyspace()), before);
}

#[tokio::test]
async fn log_state_survives_restart() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    store.save_vote(&vote(1, 9, false)).await.unwrap();
    store.save_vote(&vote(2, 9, true)).await.unwrap();
    append(&mut store, 2, 0..6).await;
    store.save_committed(Some(log_id(2, 3))).await.unwrap();
    store.save_committed(Some(log_id(2, 4))).await.unwrap();
    let meta = SnapshotMeta { last_log_id: Some(log_id(2, 2)), ..SnapshotMeta::default() };
    store.0.save_snapshot(&meta, &Bytes::from("old")).await.unwrap();
    store.0.save_snapshot(&meta, &Bytes::from("state")).await.unwrap();
    store.purge(log_id(2, 1)).await.unwrap();
    store.purge(log_id(2, 2)).await.unwrap();
    // All six entry records remain, plus one vote, commit index, snapshot and purge marker.
    assert_eq!(log.positions(GROUP.keyspace()).len(), 6 + 4);
    drop(store);
    let mut store = open(&log.crash(), 1 << 20);
    assert_eq!(store.read_vote().await.unwrap(), Some(vote(2, 9, true)));
    assert_eq!(store.read_committed().await.unwrap(), Some(log_id(2, 4)));
    let state = store.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(2, 2)));
    assert_eq!(state.last_log_id, Some(log_id(2, 5)));
    assert_eq!(ids(&mut store).await, [(2, 3), (2, 4), (2, 5)]);
    assert_eq!(store.0.read_snapshot().await.unwrap().unwrap().state, "state");
    append(&mut store, 3, 6..8).await;
    assert_eq!(ids(&mut store).await.last(), Some(&(3, 7)));
}

/// A node that ran the replica of a new member must not restart with metadata that predates it.
#[tokio::test]
async fn commit_index_of_the_metadata_is_durable_before_a_later_vote_of_another_group() {
    let (log, keyspace) = (MemoryJournal::new(), GroupId(1).keyspace());
    let budget = Arc::new(EntryCacheBudget::new(1 << 20));
    let (watermark, limits) = (log.watermark(), LIMITS);
    let storage = SharedStorage { log: Arc::clone(&log) as _, watermark, budget, limits };
    let ballot = Ballot::new(GroupId(1), Arc::default());
    let machine = Arc::new(StateMachineHandle::new(NodeId(1), Recorder::new(), 0, ballot));
    let metadata =
        GroupLog::new(keyspace, PutClass::Reserved, storage, machine, RecoveredLog::default());
    let mut metadata = LogStore(Arc::new(metadata));
    append(&mut metadata, 1, 0..6).await;
    // A queue would defer the second, because it has later entries.
    for index in [2, 3] {
        metadata.save_committed(Some(log_id(1, index))).await.unwrap();
    }
    open(&log, 1 << 20).save_vote(&vote(1, 9, true)).await.unwrap();
    assert_eq!(log.crash().recovered(keyspace).committed.map(|(id, _)| id.index), Some(3));
}

fn meta_at(index: u64) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(log_id(1, index)), ..SnapshotMeta::default() }
}

#[tokio::test]
async fn snapshot_blocked_on_full_disk_keeps_previous_state() {
    for is_received in [false, true] {
        let log = MemoryJournal::new();
        let mut store = open(&log, 1 << 20);
        append(&mut store, 1, 0..6).await;
        store.0.save_snapshot(&meta_at(2), &Bytes::from("old")).await.unwrap();
        let before = log.positions(GROUP.keyspace()).len();
        log.set_full(true);
        let (meta, state) = (meta_at(5), Bytes::from("too large for the reserve".repeat(100)));
        let saved = if is_received {
            store.0.save_received_snapshot(&meta, &state, &[]).now_or_never()
        } else {
            store.0.save_snapshot(&meta, &state).map(|saved| saved.map(drop)).now_or_never()
        };
        assert!(saved.is_none(), "the disk is full");
        let log = log.crash();
        let mut store = open(&log, 1 << 20);
        assert_eq!(store.0.read_snapshot().await.unwrap().unwrap().state, "old");
        assert_eq!(ids(&mut store).await.len(), 6);
        assert_eq!(log.positions(GROUP.keyspace()).len(), before);
        // With free space the old snapshot is replaced.
        if is_received {
            store.0.save_received_snapshot(&meta_at(9), &state, &[]).await.unwrap();
        } else {
            store.0.save_snapshot(&meta, &state).await.unwrap();
        }
        assert_eq!(store.0.read_snapshot().await.unwrap().unwrap().state, state);
        assert_eq!(log.positions(GROUP.keyspace()).len(), before);
    }
}

/// Opens a log with three entries on a disk that is then reported to be full.
async fn open_on_full_disk() -> (Arc<MemoryJournal>, LogStore) {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    append(&mut store, 1, 0..3).await;
    log.set_full(true);
    log.watermark().on_full(true);
    (log, store)
}

#[tokio::test]
async fn entries_without_bodies_use_the_reserve_but_overtake_no_entry() {
    let (log, mut store) = open_on_full_disk().await;
    append(&mut store, 1, 3..5).await;
    assert!(!store.0.is_blocked());
    let payload = Payload::Normal(ProposalData::Opaque(Bytes::from("body")));
    store.append([Entry { log_id: log_id(1, 5), payload }], FlushCallback::noop()).await.unwrap();
    append(&mut store, 1, 6..7).await;
    assert!(store.0.is_blocked());
    assert_eq!(ids(&mut open(&log.crash(), 1 << 20)).await.len(), 5);
}

#[tokio::test]
async fn entries_cannot_use_up_the_reserve() {
    let (log, mut store) = open_on_full_disk().await;
    for index in 3..100 {
        append(&mut store, 1, index..index + 1).await;
    }
    assert!((10..20).contains(&ids(&mut open(&log.crash(), 1 << 20)).await.len()));
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_does_not_fit_on_a_full_disk_does_not_hold_up_the_next() {
    let (log, store) = open_on_full_disk().await;
    assert!(!store.0.save_snapshot(&meta_at(1), &vec![0; 1000].into()).await.unwrap());
    let (meta, large) = (meta_at(9), vec![0; 1000].into());
    let save = store.0.save_received_snapshot(&meta, &large, &[]);
    assert!(tokio::time::timeout(std::time::Duration::from_millis(1500), save).await.is_err());
    assert!(store.0.is_blocked(), "the member must be replaced");
    assert!(store.0.save_snapshot(&meta_at(2), &Bytes::from("small")).await.unwrap());
    let store = open(&log.crash(), 1 << 20);
    assert_eq!(store.0.read_snapshot().await.unwrap().unwrap().state, "small");
}

#[tokio::test]
async fn save_vote_waits_for_earlier_entries() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    append(&mut store, 1, 0..3).await;
    log.set_full(true);
    assert!(store.save_vote(&vote(2, 9, false)).now_or_never().is_some(), "no entry is blocked");
    append(&mut store, 1, 3..5).await;
    let (mut other, later) = (store.clone(), vote(3, 9, true));
    let mut saving = std::pin::pin!(other.save_vote(&later));
    assert!(saving.as_mut().now_or_never().is_none());
    log.set_full(false);
    saving.await.unwrap();
}

#[tokio::test]
async fn vote_of_the_leader_stays_stored_until_its_entries_are() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    let (leader, candidate) = (vote(2, 9, true), vote(3, 8, false));
    store.save_vote(&leader).await.unwrap();
    log.set_full(true);
    append(&mut store, 2, 0..3).await;
    let mut other = store.clone();
    let mut saving = std::pin::pin!(other.save_vote(&candidate));
    assert!(saving.as_mut().now_or_never().is_none());
    store.0.rewrite_vote_and_commit();
    let stored = || log.recovered(GROUP.keyspace()).vote.map(|(vote, _)| vote);
    assert_eq!((store.0.vote(), stored()), (Some(candidate), Some(leader)));
    log.set_full(false);
    saving.await.unwrap();
    assert_eq!(stored(), Some(candidate));
}

#[tokio::test]
async fn stop_ends_a_vote_that_waits_for_disk_space() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    log.set_full(true);
    append(&mut store, 1, 0..3).await;
    store.0.stopping.notify_one();
    assert!(store.save_vote(&vote(2, 9, false)).now_or_never().unwrap().is_err());
}

#[tokio::test]
async fn crash_loses_only_unsynced_entries() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    append(&mut store, 1, 0..3).await;
    log.set_stalled(true);
    append(&mut store, 1, 3..9).await;
    // Entries can be read before they are durable.
    assert_eq!(ids(&mut store).await.len(), 9);
    let mut store = open(&log.crash(), 1 << 20);
    assert_eq!(ids(&mut store).await, [(1, 0), (1, 1), (1, 2)]);
    append(&mut store, 2, 3..5).await;
    assert_eq!(ids(&mut store).await[3..], [(2, 3), (2, 4)]);
}

#[tokio::test]
async fn lost_truncation_is_superseded_by_later_entries() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    append(&mut store, 1, 0..10).await;
    log.set_stalled(true);
    store.truncate_after(Some(log_id(1, 3))).await.unwrap();
    assert_eq!(ids(&mut store).await.len(), 4);
    // The truncation is lost and the old tail reappears, which Raft tolerates.
    let after_crash = log.crash();
    let mut store = open(&after_crash, 1 << 20);
    assert_eq!(ids(&mut store).await.len(), 10);
    store.truncate_after(Some(log_id(1, 3))).await.unwrap();
    append(&mut store, 2, 4..6).await;
    let mut store = open(&after_crash.crash(), 1 << 20);
    assert_eq!(ids(&mut store).await, [(1, 0), (1, 1), (1, 2), (1, 3), (2, 4), (2, 5)]);
}

#[tokio::test]
async fn evicted_entries_are_read_from_journal() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 0);
    append(&mut store, 1, 0..100).await;
    store.0.on_applied(59);
    assert_eq!(ids(&mut store).await.len(), 100);
    assert_eq!(store.limited_get_log_entries(50, 70).await.unwrap().len(), 20);
    // Entries that are not durable must stay cached.
    log.set_stalled(true);
    append(&mut store, 1, 100..110).await;
    store.0.on_applied(109);
    assert_eq!(ids(&mut store).await.len(), 110);
}

#[tokio::test]
async fn reads_for_followers_are_bounded_but_never_empty() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    let big = Payload::Normal(ProposalData::Opaque(Bytes::from(vec![7; 3 << 20])));
    let entries = (0..4).map(|index| Entry { log_id: log_id(1, index), payload: big.clone() });
    store.append(entries, FlushCallback::noop()).await.unwrap();
    assert_eq!(store.limited_get_log_entries(1, 4).await.unwrap().len(), 1);
    assert_eq!(store.try_get_log_entries(1..4).await.unwrap().len(), 3);
    assert_eq!(store.limited_get_log_entries(9, 12).await.unwrap().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn unreadable_entry_is_not_sent_wherever_it_is_in_an_append() {
    let log = MemoryJournal::new();
    append(&mut open(&log, 1 << 20), 1, 0..4).await;
    let log = log.crash();
    let mut store = open(&log, 1 << 20);
    log.set_unreadable(true);
    let placeholder = store.limited_get_log_entries(2, 4).await.unwrap();
    for (before, after) in [(vec![], vec![]), (vec![entry(1, 1)], vec![entry(1, 3)])] {
        let mut request = AppendRequest {
            vote: vote(1, 1, true),
            prev_log_id: Some(log_id(1, 1 - before.len() as u64)),
            entries: [before, placeholder.clone(), after.clone()].concat(),
            leader_commit: None,
        };
        strip_placeholder(&mut request);
        assert_eq!((request.prev_log_id, request.entries), (Some(log_id(1, 2)), after));
    }
}

#[tokio::test]
async fn index_gap_is_reported_as_corruption() {
    let log = MemoryJournal::new();
    let mut store = open(&log, 1 << 20);
    append(&mut store, 1, 0..10).await;
    let mut recovered = RecoveredLog::new(model::id::Seq(0));
    let complete = log.recovered(GROUP.keyspace());
    for actual in complete.entries().filter(|actual| actual.id.index != 5) {
        let header =
            crate::record::RecordHeader::Entry { kind: actual.kind, id: actual.id }.encode();
        recovered.add_record(actual.position, header.as_slice(), actual.bytes);
    }
    recovered.validate();
    assert_eq!(recovered.corruption(), Some("entry 5 is missing before 6"));
}

#[tokio::test]
async fn large_entry_applied_before_sync_is_evicted_after_sync() {
    let log = MemoryJournal::new();
    let budget = Arc::new(EntryCacheBudget::new(0));
    let storage = SharedStorage {
        log: Arc::clone(&log) as _,
        watermark: log.watermark(),
        budget: Arc::clone(&budget),
        limits: LIMITS,
    };
    let state_machine = Arc::new(StateMachineHandle::new(
        NodeId(1),
        Recorder::new(),
        0,
        Ballot::new(GROUP, Arc::default()),
    ));
    let recovered = log.recovered(GROUP.keyspace());
    let mut store = LogStore(Arc::new(GroupLog::new(
        GROUP.keyspace(),
        PutClass::Log,
        storage,
        state_machine,
        recovered,
    )));
    log.set_stalled(true);
    let payload = Payload::Normal(ProposalData::Opaque(Bytes::from(vec![0; 1 << 20])));
    store.append([Entry { log_id: log_id(1, 0), payload }], FlushCallback::noop()).await.unwrap();
    store.0.on_applied(0);
    assert!(budget.used_bytes() > 0);
    log.set_stalled(false);
    let evicted = async {
        while budget.used_bytes() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), evicted).await.unwrap();
}

#[tokio::test]
async fn committed_entries_are_never_truncated() {
    let journal = MemoryJournal::new();
    let mut store = open(&journal, 1 << 20);
    append(&mut store, 1, 0..4).await;
    store.save_committed(Some(log_id(1, 1))).await.unwrap();
    store.truncate_after(None).await.unwrap_err();
    store.truncate_after(Some(log_id(1, 0))).await.unwrap_err();
    store.0.mark_damaged();
    assert!(journal.watermark().damaged.to_set().is_empty(), "a repair would discard them");
    store.truncate_after(Some(log_id(1, 1))).await.unwrap();
    assert_eq!(ids(&mut store).await, [(1, 0), (1, 1)]);
}
