//! The per-host task that takes snapshots as logs grow and reports groups that have failed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use tokio::sync::mpsc;

use crate::group::{Group, GroupId};
use crate::host::{GroupError, Host, HostShared};
use crate::types::Types;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(5);
/// How often a purge ends the sessions that block it. The delay doubles each time.
const PURGE_INTERRUPTS: u32 = 8;
const FIRST_INTERRUPT_DELAY: Duration = Duration::from_millis(5);

/// An event sent by a group's state machine adapter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MaintenanceEvent {
    /// The log has reached a snapshot threshold.
    SnapshotDue(GroupId),
    /// An entry was applied under a joint membership.
    JointMembership(GroupId),
    /// The openraft instance with this ID dropped its state machine adapter.
    InstanceStopped(GroupId, u64),
}

/// Runs until the host is dropped.
pub(crate) async fn run(
    shared: Weak<HostShared>,
    mut events: mpsc::UnboundedReceiver<MaintenanceEvent>,
) {
    while let Some(event) = events.recv().await {
        let Some(shared) = shared.upgrade() else { return };
        match event {
            MaintenanceEvent::SnapshotDue(id) => {
                if let Some(group) = shared.group(id) {
                    drop(Types::spawn(async move {
                        if let Err(error) = group.take_snapshot().await {
                            tracing::warn!(
                                group = group.state_machine.display_name.as_str(), %error,
                                "failed to take snapshot; the Raft log was not purged"
                            );
                        }
                    }));
                }
            }
            MaintenanceEvent::JointMembership(id) => {
                if let Some(group) =
                    shared.group(id).filter(|group| group.state_machine.elected_term().is_some())
                {
                    drop(Types::spawn(group.leave_joint_membership(shared.options.local_id)));
                }
            }
            MaintenanceEvent::InstanceStopped(id, instance_id) => {
                shared.on_instance_stopped(id, instance_id);
            }
        }
    }
}

impl Host {
    /// Starts no further snapshots. Call before the state machines stop, because a group fails if
    /// its request for a snapshot is dropped.
    pub fn stop_snapshots(&self) {
        self.shared.takes_snapshots.store(false, Ordering::Relaxed);
    }
}

impl HostShared {
    /// Marks the group as failed unless the instance was stopped or hibernated deliberately.
    fn on_instance_stopped(&self, id: GroupId, instance_id: u64) {
        // A snapshot that was already under way finds its state machine stopped.
        if !self.takes_snapshots.load(Ordering::Relaxed) {
            return;
        }
        let Some(group) = self.group(id) else { return };
        let Some(instance) = group.instance_with_id(instance_id) else { return };
        let state = instance.raft.metrics().borrow_watched().running_state.clone();
        let error = state
            .err()
            .map_or_else(|| "openraft stopped unexpectedly".into(), |error| error.to_string());
        tracing::error!(
            group = group.state_machine.display_name.as_str(),
            error,
            "Raft group failed; the local replica is offline until it is replaced or restarted"
        );
        group.fail(error);
    }
}

impl Group {
    /// Takes a snapshot and purges the log entries that are no longer needed.
    pub(crate) async fn take_snapshot(self: &Arc<Self>) -> Result<(), GroupError> {
        let instance = self.wake().await?;
        if self.host.upgrade().is_none_or(|host| !host.takes_snapshots.load(Ordering::Relaxed)) {
            return Err(GroupError::refused("the node is shutting down"));
        }
        let previous = self.log.snapshot_id();
        // Do not use openraft's metrics here: they lag, and a skipped snapshot is not retried.
        let applied = self.applied();
        if applied > previous {
            // openraft also knows the snapshots that did not fit on the disk.
            let built = instance.raft.metrics().borrow_watched().snapshot.max(previous);
            instance.raft.trigger().snapshot().await.map_err(GroupError::refused)?;
            let is_built = move |metrics: &openraft::RaftMetrics<Types>| {
                metrics.snapshot > built || built >= applied || metrics.running_state.is_err()
            };
            let wait = instance.raft.wait(Some(SNAPSHOT_TIMEOUT));
            wait.metrics(is_built, "snapshot built").await.map_err(GroupError::refused)?;
            if self.log.stats().skipped_cost.is_some() {
                return Err(GroupError::refused("the disk has no space for the snapshot"));
            }
        }
        let Some(up_to) = self.log.purgeable_index() else { return Ok(()) };
        self.purge(up_to).await
    }

    /// Takes a snapshot and purges all entries that it covers.
    pub(crate) async fn compact_log(self: &Arc<Self>) -> Result<(), GroupError> {
        self.take_snapshot().await?;
        let Some(snapshot) = self.log.snapshot_id() else { return Ok(()) };
        self.purge(snapshot.index).await
    }

    async fn purge(self: &Arc<Self>, up_to: u64) -> Result<(), GroupError> {
        let instance = self.wake().await?;
        instance.raft.trigger().purge_log(up_to).await.map_err(GroupError::refused)?;
        // After openraft has processed the trigger, end sessions to disconnected members if
        // they block the purge.
        instance.raft.with_raft_state(|_| ()).await.map_err(GroupError::refused)?;
        let log = Arc::clone(&self.log);
        drop(Types::spawn(async move {
            // openraft releases the entries between two sessions, and may open the next one before
            // it has seen the end of the previous one.
            for attempt in 0..PURGE_INTERRUPTS {
                if log.purged().is_some_and(|purged| purged.index >= up_to) {
                    break;
                }
                instance.sessions.interrupt_disconnected();
                Types::sleep(FIRST_INTERRUPT_DELAY * (1 << attempt)).await;
            }
        }));
        Ok(())
    }
}
