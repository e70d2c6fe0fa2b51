//! The local replica of the metadata Raft group. It applies committed entries to the metadata store
//! and passes the results to the proposer.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use journal::op::Lsn;
use model::id::{NodeId, Seq};
use parking_lot::Mutex;
use raft::api::{BodyRecord, BodyRecords, CommittedEntry, Role, StateMachine, Transport as _};
use raft::records::GroupRecords;
use tokio::sync::{Notify, oneshot, watch};

use crate::channel;
use crate::metadata_store::{ApplyResult, MetadataStore};
use crate::proposer::Proposer;
use crate::transport::PeerTransport;

/// Adapts the [`MetadataStore`] to the Raft [`StateMachine`] interface.
pub struct MetadataReplica {
    pub local_id: NodeId,
    pub metadata: Arc<MetadataStore>,
    pub proposer: Arc<Proposer>,
    pub transport: PeerTransport,
    /// Wakes the cluster controller after a change of state, role or membership.
    pub changed: Arc<Notify>,
    pub failed: watch::Sender<Option<String>>,
    pub retained: Mutex<RetainedRecords>,
}

/// Journal records of log entries, which the state machine must release once they are purged.
#[derive(Debug, Default)]
pub struct RetainedRecords {
    records: Option<GroupRecords>,
    /// `(log index, journal sequence number)`, sorted by index.
    entries: VecDeque<(u64, Seq)>,
    is_sole_member: bool,
}

impl MetadataReplica {
    pub(crate) fn is_sole_member(&self) -> bool {
        self.retained.lock().is_sole_member
    }

    /// Returns the LSN of the last entry that was committed before its sync.
    pub(crate) fn set_sole_member(&self, is_sole_member: bool) -> Lsn {
        self.retained.lock().is_sole_member = is_sole_member;
        self.update_early_commit()
    }

    /// Early commit relies on a message being synced after the declaration of its queue, which
    /// holds only while both are in the node's journal.
    fn update_early_commit(&self) -> Lsn {
        let retained = self.retained.lock();
        let enabled = retained.is_sole_member && self.metadata.state().journals().next().is_none();
        retained.records.as_ref().map_or(Lsn(0), |records| records.set_early_commit(enabled))
    }

    fn fail(&self, reason: String) {
        tracing::error!(%reason, "local metadata replica failed; stopping the node");
        self.failed.send_replace(Some(reason));
    }
}

impl StateMachine for MetadataReplica {
    fn display_name(&self) -> String {
        "metadata".to_owned()
    }

    fn on_open(&self, records: GroupRecords) {
        self.retained.lock().records = Some(records);
    }

    fn apply(&self, entries: Vec<CommittedEntry>) {
        let Some(last) = entries.last().map(|last| last.index) else { return };
        let positions = entries.iter().map(|entry| (entry.index, entry.position));
        self.retained.lock().entries.extend(positions);
        self.metadata.set_early_lsn(self.update_early_commit());
        let (results, is_awaited) = match self.metadata.apply_committed(&entries) {
            Ok(applied) => applied,
            Err(error) => return self.fail(error.to_string()),
        };
        self.update_early_commit();
        for result in results {
            match result {
                ApplyResult::Applied { sender, seq, result } if sender == self.proposer.local() => {
                    self.proposer.on_command_applied(seq, *result);
                }
                ApplyResult::Gap { sender, seq } if sender == self.proposer.local() => {
                    self.proposer.on_gap(seq);
                }
                ApplyResult::Applied { .. } | ApplyResult::Gap { .. } => {}
            }
        }
        if is_awaited {
            for node in self.metadata.read_lease.other_members() {
                let applied_index = Bytes::copy_from_slice(&last.to_le_bytes());
                // If this fails, the node learns the index from the leader.
                self.transport.send(node, channel::READ_LEASES, applied_index);
            }
        }
        self.changed.notify_one();
    }

    fn on_role_change(&self, role: Role) {
        if let Role::Follower { term, leader: Some(leader) } = role {
            let role = format!("follower of {} in term {term}", self.transport.node_name(leader));
            tracing::info!(%role, "metadata group role changed");
        } else {
            tracing::info!(%role, "metadata group role changed");
        }
        self.metadata.set_lease_tracking(matches!(role, Role::Leader { .. }));
        let (term, leader) = match role {
            Role::Leader { term } => (term, Some(self.local_id)),
            Role::Follower { term, leader } => (term, leader),
        };
        self.metadata.read_lease.update(|table, now| table.on_leader_changed(term, leader, now));
        self.proposer.on_leader_changed(term, leader);
        self.changed.notify_one();
    }

    fn snapshot(&self, reply: oneshot::Sender<Bytes>) {
        // The log is purged next, so the store can no longer catch up from an earlier position.
        let (serialise, metadata) = (self.metadata.snapshot(), Arc::clone(&self.metadata));
        runtime::task::spawn(async move {
            if let Err(error) = metadata.flush().await {
                tracing::error!(%error, "failed to flush the metadata store");
            }
            // Dropping `reply` stops the group.
            let Ok(snapshot) = runtime::task::spawn_blocking(serialise).await else { return };
            // The receiver is gone if the group is stopping.
            drop(reply.send(snapshot));
        });
    }

    fn install_snapshot(
        &self,
        index: u64,
        state: Bytes,
        bodies: BodyRecords,
        done: oneshot::Sender<()>,
    ) {
        let mut relocated = Vec::new();
        {
            let mut retained = self.retained.lock();
            retained.entries.retain(|(entry, _)| *entry > index);
            for body in bodies.iter() {
                match body {
                    BodyRecord::Entry { index, position, .. } => {
                        retained.entries.push_back((index, position));
                    }
                    BodyRecord::Standalone { position, .. } => relocated.push(position),
                }
            }
            retained.entries.make_contiguous().sort_unstable();
            if let (Some(records), false) = (&retained.records, relocated.is_empty()) {
                records.release(&relocated);
            }
        }
        match self.metadata.install_snapshot(index, state) {
            Ok(dedup) => {
                self.proposer.on_snapshot_installed(dedup.last_applied(self.proposer.local()));
                self.changed.notify_one();
                // The receiver is gone if the group is stopping.
                let _stopping = done.send(());
            }
            Err(error) => self.fail(error.to_string()),
        }
    }

    fn on_purged(&self, up_to: u64) {
        let mut retained = self.retained.lock();
        let count = retained.entries.partition_point(|(index, _)| *index <= up_to);
        let positions: Vec<Seq> =
            retained.entries.drain(..count).map(|(_, position)| position).collect();
        if let (Some(records), false) = (&retained.records, positions.is_empty()) {
            records.release(&positions);
        }
    }

    fn on_membership_change(&self, voters: Vec<NodeId>, learners: Vec<NodeId>) {
        let members = [&voters[..], &learners].concat();
        self.metadata.read_lease.update(|table, now| table.on_members_changed(members, now));
        self.proposer.on_members_changed(voters, learners);
        self.changed.notify_one();
    }

    fn on_failure(&self, error: String) {
        self.fail(error);
    }
}
