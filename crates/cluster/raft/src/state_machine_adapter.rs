//! Adapts the broker's state machine to openraft's `RaftStateMachine` trait.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::api::CommittedEntry;
use crate::group::GroupId;
use crate::group_log::GroupLog;
use crate::hibernation::MembershipSummary;
use crate::maintenance::MaintenanceEvent;
use crate::snapshot::SnapshotPayload;
use crate::state_machine_handle::StateMachineHandle;
use crate::types::{
    Entry, LogId, Payload, Snapshot, SnapshotMeta, StoredMembership, Types, is_joint,
};

/// Limits per `apply` call, so that replaying a long log does not load it into memory at once.
const MAX_APPLY_ENTRIES: usize = 4096;
const MAX_APPLY_BYTES: usize = 4 << 20;

/// The last applied entry and membership. Persists across openraft instances.
#[derive(Debug, Default)]
pub(crate) struct AppliedState {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

/// The `RaftStateMachine` of one openraft instance.
pub(crate) struct StateMachineAdapter {
    group: GroupId,
    instance_id: u64,
    events: mpsc::UnboundedSender<MaintenanceEvent>,
    log: Arc<GroupLog>,
    state_machine: Arc<StateMachineHandle>,
    /// Written only by this adapter while it exists.
    applied_state: Arc<Mutex<AppliedState>>,
    /// Closes the channel when the adapter is dropped.
    _alive: oneshot::Sender<Infallible>,
}

/// Waits for the serialized state and stores it as a snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    log: Arc<GroupLog>,
    meta: SnapshotMeta,
    state: oneshot::Receiver<Bytes>,
}

impl StateMachineAdapter {
    pub(crate) fn new(
        group: GroupId,
        instance_id: u64,
        log: Arc<GroupLog>,
        state_machine: Arc<StateMachineHandle>,
        applied_state: Arc<Mutex<AppliedState>>,
        events: mpsc::UnboundedSender<MaintenanceEvent>,
        alive: oneshot::Sender<Infallible>,
    ) -> Self {
        Self { group, instance_id, events, log, state_machine, applied_state, _alive: alive }
    }

    fn send_event(&self, event: MaintenanceEvent) {
        // The host may already have been dropped.
        self.events.send(event).ok();
    }

    fn meta(&self) -> SnapshotMeta {
        let applied_state = self.applied_state.lock();
        SnapshotMeta {
            last_log_id: applied_state.applied,
            last_membership: applied_state.membership.clone(),
        }
    }

    /// Applies and drains `entries`, then reports the last membership among them.
    fn apply_batch(&mut self, entries: &mut Vec<Entry>) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let (first, last) = (first.log_id, last.log_id);
        let positions = self.log.positions(first.index..last.index + 1);
        let mut membership = None;
        let mut committed = Vec::with_capacity(entries.len());
        for (entry, position) in entries.drain(..).zip(positions) {
            let id = entry.log_id;
            let payload = match entry.payload {
                Payload::Normal(data) => data.bytes().clone(),
                Payload::Blank => Bytes::new(),
                Payload::Membership(members) => {
                    membership = Some(StoredMembership::new(Some(id), members));
                    Bytes::new()
                }
            };
            let (index, term) = (id.index, id.leader_id.term);
            committed.push(CommittedEntry { index, term, position, payload });
        }
        self.state_machine.on_committed(committed);
        self.applied_state.lock().applied = Some(last);
        if self.log.on_applied(last.index) {
            self.send_event(MaintenanceEvent::SnapshotDue(self.group));
        }
        if let Some(membership) = membership {
            self.state_machine.on_membership(membership.membership());
            self.applied_state.lock().membership = membership;
        }
        if is_joint(&self.applied_state.lock().membership) {
            self.send_event(MaintenanceEvent::JointMembership(self.group));
        }
    }
}

impl Drop for StateMachineAdapter {
    fn drop(&mut self) {
        self.send_event(MaintenanceEvent::InstanceStopped(self.group, self.instance_id));
    }
}

impl RaftStateMachine<Types> for StateMachineAdapter {
    type SnapshotData = SnapshotPayload;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied_state = self.applied_state.lock();
        Ok((applied_state.applied, applied_state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + Send,
    {
        let (mut batch, mut responders, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if let Payload::Normal(data) = &entry.payload {
                bytes += data.bytes().len();
            }
            batch.push(entry);
            responders.extend(responder);
            if batch.len() >= MAX_APPLY_ENTRIES || bytes >= MAX_APPLY_BYTES {
                self.apply_batch(&mut batch);
                responders.drain(..).for_each(|responder| responder.send(()));
                bytes = 0;
            }
        }
        self.apply_batch(&mut batch);
        for responder in responders {
            responder.send(());
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (reply, state) = oneshot::channel();
        self.state_machine.call(|machine| machine.snapshot(reply));
        SnapshotBuilder { log: Arc::clone(&self.log), meta: self.meta(), state }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        payload: SnapshotPayload,
    ) -> io::Result<()> {
        let Some(last) = meta.last_log_id else { return Ok(()) };
        if let SnapshotPayload::Received { state, bodies } = &payload {
            let bodies = std::mem::take(&mut *bodies.lock());
            self.log.save_received_snapshot(meta, state, &bodies).await?;
        }
        let (state, bodies) = (payload.state().clone(), self.log.take_bodies(last.index));
        let (done, installed) = oneshot::channel();
        self.state_machine
            .call(|machine| machine.install_snapshot(last.index, state, bodies, done));
        let to_error = |_| io::Error::other("the state machine failed to install the snapshot");
        installed.await.map_err(to_error)?;
        let membership = meta.last_membership.clone();
        *self.applied_state.lock() = AppliedState { applied: Some(last), membership };
        self.state_machine.on_membership(meta.last_membership.membership());
        if let Some(purged) = self.log.purged() {
            self.state_machine.call(|machine| machine.on_purged(purged.index.min(last.index)));
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let stored = self.log.read_snapshot().await?;
        Ok(stored.map(|stored| Snapshot {
            meta: stored.meta,
            snapshot: SnapshotPayload::Local { state: stored.state },
        }))
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotPayload;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let to_error = |_| io::Error::other("the state machine failed to produce a snapshot");
        let state = (&mut self.state).await.map_err(to_error)?;
        // If the snapshot does not fit, the log stays: the host purges only what a stored one covers.
        self.log.save_snapshot(&self.meta, &state).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotPayload::Local { state } })
    }
}

/// Installs the latest snapshot and applies the entries known to be committed. Mirrors openraft's
/// startup so that a group can start out hibernating.
pub(crate) async fn restore_state_machine(
    log: &Arc<GroupLog>,
    state_machine: &Arc<StateMachineHandle>,
    applied_state: &Arc<Mutex<AppliedState>>,
) -> io::Result<MembershipSummary> {
    let (events, _) = mpsc::unbounded_channel();
    let (alive, _) = oneshot::channel();
    let (log, state_machine, applied_state) =
        (Arc::clone(log), Arc::clone(state_machine), Arc::clone(applied_state));
    let mut adapter =
        StateMachineAdapter::new(GroupId(0), 0, log, state_machine, applied_state, events, alive);
    if let Some(Snapshot { meta, snapshot }) = adapter.get_current_snapshot().await? {
        adapter.install_snapshot(&meta, snapshot).await?;
    }
    let committed = adapter.log.committed().map_or(0, |id| id.index + 1);
    loop {
        let applied = adapter.applied_state.lock().applied;
        let from = applied.map_or(0, |id| id.index + 1);
        if from >= committed {
            break;
        }
        let mut entries = adapter.log.read(from..committed, MAX_APPLY_BYTES as u64).await?;
        if entries.first().is_none_or(|first| first.log_id.index != from) {
            return Err(io::Error::other(format!("committed entry {from} is not in the log")));
        }
        adapter.apply_batch(&mut entries);
    }
    let SnapshotMeta { last_log_id: applied, last_membership: membership } = adapter.meta();
    // Compare indexes: an uncommitted entry before the snapshot can have a higher term.
    let last_index = adapter.log.last().map(|id| id.index);
    if let Some(applied) = applied.filter(|applied| last_index < Some(applied.index)) {
        // The node stopped after storing a received snapshot but before purging the log.
        adapter.log.purge(applied);
        adapter.state_machine.call(|machine| machine.on_purged(applied.index));
    }
    let uncommitted = adapter.log.memberships_after(applied.map(|id| id.index)).await?.pop();
    let is_changing = uncommitted.is_some();
    let membership = Arc::new(uncommitted.unwrap_or(membership));
    Ok(MembershipSummary { membership, is_changing, matched: Vec::new() })
}
