//! Runs openraft's storage conformance suite.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use journal::op::PutClass;
use model::id::{KeyspaceId, NodeId, Seq};
use openraft::StorageError;
use openraft::storage::{EntryResponder, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::sync::{mpsc, oneshot};

use crate::cache_budget::EntryCacheBudget;
use crate::group::GroupId;
use crate::group_log::storage::LogStore;
use crate::group_log::{GroupLog, SharedStorage};
use crate::recovered::RecoveredLog;
use crate::snapshot::SnapshotPayload;
use crate::state_machine_adapter::{SnapshotBuilder, StateMachineAdapter};
use crate::state_machine_handle::StateMachineHandle;
use crate::supervisor::ballot::Ballot;
use crate::tests::support::{LIMITS, MemoryJournal, Recorder};
use crate::types::{FlushCallback, LogId, Snapshot, SnapshotMeta, StoredMembership, Types, log_id};

struct TestStoreBuilder;

/// Appends entries before applying them. Unlike a real group, the suite applies entries that are
/// not in the log.
struct AppendingAdapter {
    store: LogStore,
    adapter: StateMachineAdapter,
}

impl RaftStateMachine<Types> for AppendingAdapter {
    type SnapshotData = SnapshotPayload;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.adapter.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + Send,
    {
        let entries: Vec<_> = entries.collect().await;
        for (entry, _) in entries.iter().flatten() {
            let index = entry.log_id.index;
            let last = self.store.0.last().map(|last| last.index);
            if last.is_none_or(|last| last < index) {
                if last.map_or(0, |last| last + 1) < index {
                    self.store.purge(log_id(0, index - 1)).await?;
                }
                self.store.append([entry.clone()], FlushCallback::noop()).await?;
            }
        }
        self.adapter.apply(futures_util::stream::iter(entries)).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.adapter.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        payload: SnapshotPayload,
    ) -> io::Result<()> {
        let payload =
            SnapshotPayload::Received { state: payload.state().clone(), bodies: Arc::default() };
        self.adapter.install_snapshot(meta, payload).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        self.adapter.get_current_snapshot().await
    }
}

impl StoreBuilder<Types, LogStore, AppendingAdapter, ()> for TestStoreBuilder {
    async fn build(&self) -> Result<((), LogStore, AppendingAdapter), StorageError<Types>> {
        let log = MemoryJournal::new();
        let watermark = log.watermark();
        let storage = SharedStorage {
            log,
            watermark,
            budget: Arc::new(EntryCacheBudget::new(1 << 20)),
            limits: LIMITS,
        };
        // The suite applies entries with gaps.
        let state_machine = Arc::new(StateMachineHandle::new(
            NodeId(0),
            Recorder::lenient(),
            0,
            Ballot::new(GroupId(21), Arc::default()),
        ));
        // Applied entries go to a second keyspace so that they do not appear in the log under test.
        let open = |keyspace| {
            let (storage, state_machine) = (storage.clone(), Arc::clone(&state_machine));
            Arc::new(GroupLog::new(
                KeyspaceId(keyspace),
                PutClass::Log,
                storage,
                state_machine,
                RecoveredLog::new(Seq(0)),
            ))
        };
        let (log, applied) = (open(20), open(21));
        let adapter = StateMachineAdapter::new(
            GroupId(21),
            0,
            Arc::clone(&applied),
            state_machine,
            Arc::default(),
            mpsc::unbounded_channel().0,
            oneshot::channel().0,
        );
        Ok(((), LogStore(log), AppendingAdapter { store: LogStore(applied), adapter }))
    }
}

#[tokio::test]
async fn passes_openraft_storage_suite() {
    Suite::test_all(TestStoreBuilder).await.unwrap();
}
