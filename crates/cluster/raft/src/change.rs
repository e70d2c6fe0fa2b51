//! Infrequent operations: membership changes, leadership transfer, linearizable reads and on-demand
//! snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::type_config::TypeConfigExt;
use openraft::{ChangeMembers, Precondition, ReadPolicy};

use crate::api::Role;
use crate::group::{Group, GroupId};
use crate::host::{GroupError, Host, HostShared};
use crate::types::{Membership, Payload, Types, is_joint};

/// Time allowed for a new leader to emerge after a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time allowed for a majority to confirm this node's leadership.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// A change to the membership of a group, which takes effect as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a non-voting member.
    AddLearner(NodeId),
    /// Promotes a learner to voter. Wait until the learner has caught up ([`Host::status`]).
    Promote(NodeId),
    /// Promotes two learners, so that one voter becomes three without ever depending on two.
    PromoteBoth(NodeId, NodeId),
    /// Promotes the learner `new` and removes the voter `old`, so that the size stays odd.
    Swap { old: NodeId, new: NodeId },
    /// Turns a voter into a learner.
    Demote(NodeId),
    /// Removes a voter or learner.
    Remove(NodeId),
}

/// Returns the joint membership and the final one of a change to the voters.
///
/// openraft would skip the joint one. The vote guard, the read lease and the removal of replicas all
/// rely on a change being committed by a majority of the old voters too.
fn voter_change(
    current: &Membership,
    change: MembershipChange,
) -> Result<[Membership; 2], GroupError> {
    let (promoted, demoted, removed) = match change {
        MembershipChange::AddLearner(_) => (vec![], None, None),
        MembershipChange::Promote(node) => (vec![node], None, None),
        MembershipChange::PromoteBoth(first, second) => (vec![first, second], None, None),
        MembershipChange::Swap { old, new } => (vec![new], None, Some(old)),
        MembershipChange::Demote(node) => (vec![], Some(node), None),
        MembershipChange::Remove(node) => (vec![], None, Some(node)),
    };
    let old = current.get_joint_config().last().cloned().unwrap_or_default();
    let mut new = old.clone();
    new.extend(promoted.iter().map(|node| node.0));
    new.retain(|id| Some(NodeId(*id)) != demoted.or(removed));
    let mut nodes: BTreeSet<u64> = current.nodes().map(|(id, ())| *id).collect();
    let joint = Membership::new(vec![old, new.clone()], nodes.clone());
    nodes.retain(|id| Some(NodeId(*id)) != removed);
    let target = Membership::new(vec![new], nodes);
    Ok([joint.map_err(GroupError::refused)?, target.map_err(GroupError::refused)?])
}

/// Transfers leadership to `to`. On timeout, moves to a later term to force an election.
async fn run_transfer(
    shared: &HostShared,
    group: &Arc<Group>,
    to: NodeId,
) -> Result<(), GroupError> {
    let instance = group.wake().await?;
    let Some(term) = group.state_machine.stop_proposing() else {
        return Err(GroupError::Refused("this node is not the leader".into()));
    };
    instance.raft.trigger().transfer_leader(to.0).await.map_err(GroupError::refused)?;
    let has_new_leader = move |metrics: &openraft::RaftMetrics<Types>| {
        metrics.current_term > term && metrics.current_leader.is_some()
    };
    let wait = instance.raft.wait(Some(TRANSFER_TIMEOUT));
    if wait.metrics(has_new_leader, "new leader elected").await.is_ok() {
        return Ok(());
    }
    group.abandon_term(term).await?;
    shared.wakeup.check_group(group.id);
    Err(GroupError::Refused(format!("leadership transfer to {to} timed out")))
}

impl Host {
    /// Changes the membership of a group and waits until the change is committed and visible in
    /// [`Host::status`]. Must be called on the leader, with no other change in progress.
    ///
    /// # Errors
    /// Fails if this node is not the leader or openraft rejects the change. Returns
    /// [`GroupError::Interrupted`] if leadership was lost during the call, leaving the outcome
    /// unknown.
    pub async fn change(&self, id: GroupId, change: MembershipChange) -> Result<(), GroupError> {
        let group = self.group(id)?;
        let instance = group.wake_as_leader(QUORUM_TIMEOUT).await?;
        // openraft refuses changes until the initial membership and the no-op entry are committed.
        let no_op = instance.is_resumed.then_some(instance.first_index + 1);
        let is_initialized = |metrics: &openraft::RaftMetrics<Types>| {
            (metrics.committed_membership_config.log_id().is_some()
                && metrics.local_committed.map(|id| id.index) >= no_op)
                || metrics.current_leader != Some(metrics.id)
                || metrics.running_state.is_err()
        };
        let wait = instance.raft.wait(Some(QUORUM_TIMEOUT));
        let initialized = wait.metrics(is_initialized, "initial membership committed").await;
        initialized.map_err(GroupError::refused)?;
        let was_leader = matches!(group.state_machine.role(), Role::Leader { .. });
        let to_error = |error: &RaftError<Types, ClientWriteError<Types>>| {
            if was_leader && error.forward_to_leader().is_some() {
                return GroupError::Interrupted;
            }
            GroupError::refused(error)
        };
        let raft = &instance.raft;
        let changed = match change {
            MembershipChange::AddLearner(node) => raft.add_learner(node.0, (), false).await,
            MembershipChange::Remove(node) if !group.voters().contains(&node) => {
                let _in_progress = group.changes.read().await;
                raft.change_membership(ChangeMembers::RemoveNodes([node.0].into()), false).await
            }
            _ => {
                let _in_progress = group.changes.read().await;
                let current = Arc::clone(&raft.metrics().borrow_watched().membership_config);
                let [joint, target] = voter_change(current.membership(), change)?;
                let append = |membership, last_membership_log_id| {
                    let unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
                    raft.append_membership(membership, Payload::Blank, [unchanged])
                };
                let entered = append(joint, *current.log_id()).await;
                append(target, Some(entered.map_err(|error| to_error(&error))?.log_id)).await
            }
        };
        let committed = Some(changed.map_err(|error| to_error(&error))?.log_id);
        // openraft can respond before it publishes the metrics from which the status is read.
        let is_published = move |metrics: &openraft::RaftMetrics<Types>| {
            *metrics.committed_membership_config.log_id() >= committed
        };
        // An error means that openraft has stopped, which does not undo the change.
        drop(wait.metrics(is_published, "membership published").await);
        Ok(())
    }

    /// Transfers leadership to another voter.
    ///
    /// Proposals stop immediately and the state machine is notified of the role change. If the
    /// target does not take over, an election is held in a new term, which this node may win.
    ///
    /// # Errors
    /// Fails if this node is not the leader, `to` is not a voter, or the transfer times out.
    pub async fn transfer_leadership(&self, id: GroupId, to: NodeId) -> Result<(), GroupError> {
        let group = self.group(id)?;
        if !group.voters().contains(&to) {
            return Err(GroupError::Refused(format!("{to} is not a voter")));
        }
        // Spawn for cancellation safety: nothing else would abandon the term after a failed
        // transfer.
        let shared = Arc::clone(&self.shared);
        let task = Types::spawn(async move { run_transfer(&shared, &group, to).await });
        task.await.unwrap_or_else(|error| Err(GroupError::refused(error)))
    }

    /// Confirms leadership with a majority and waits until everything committed before the call is
    /// applied. Returns the read index.
    ///
    /// # Errors
    /// Fails if this node is not the leader or cannot reach a majority.
    pub async fn read_index(&self, id: GroupId) -> Result<u64, GroupError> {
        let instance = self.group(id)?.wake().await?;
        // Leases never expire in groups without heartbeats, so a lease read would be unsafe.
        // A majority must acknowledge a message sent after the read began.
        let option =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(QUORUM_TIMEOUT);
        let read = Types::timeout(QUORUM_TIMEOUT, instance.raft.ensure_linearizable(option)).await;
        let timed_out = "timed out waiting for a majority to confirm leadership";
        let read = read.map_err(|_| GroupError::refused(timed_out))?;
        Ok(read.map_err(GroupError::refused)?.log_id().index)
    }

    /// Returns the proposals in the local log after `index`, whether or not they are committed.
    ///
    /// # Errors
    /// Fails if they cannot be read, or if a snapshot has replaced any of them.
    pub async fn proposals_after(&self, id: GroupId, index: u64) -> Result<Vec<Bytes>, GroupError> {
        let log = &self.group(id)?.log;
        let entries = log.read(index + 1..u64::MAX, u64::MAX).await.map_err(GroupError::refused)?;
        if log.purged().is_some_and(|purged| purged.index > index) {
            return Err(GroupError::refused("a snapshot has replaced the entries"));
        }
        let proposals = entries.into_iter().filter_map(|entry| match entry.payload {
            Payload::Normal(data) => Some(data.bytes().clone()),
            Payload::Blank | Payload::Membership(_) => None,
        });
        Ok(proposals.collect())
    }

    /// Takes a snapshot and purges the log entries that are no longer needed.
    pub async fn take_snapshot(&self, id: GroupId) -> Result<(), GroupError> {
        self.group(id)?.take_snapshot().await
    }

    /// Like [`Self::take_snapshot`], but retains no entries for members that lag.
    pub async fn compact_log(&self, id: GroupId) -> Result<(), GroupError> {
        self.group(id)?.compact_log().await
    }

    /// Requests a snapshot without waiting for the result.
    ///
    /// A broken state machine can drop the request to fail the group on this node until the next
    /// restart. The replica then neither leads nor votes, and its log is left untouched.
    pub async fn trigger_snapshot(&self, id: GroupId) {
        let Ok(group) = self.group(id) else { return };
        if let Ok(instance) = group.wake().await {
            // An error means that the group has already stopped.
            drop(instance.raft.trigger().snapshot().await);
        }
    }
}

impl Group {
    /// Ends a voter change whose caller was cancelled or whose leader failed after the first entry.
    /// openraft would keep the joint membership forever, in which one failure can stop the group.
    pub(crate) async fn leave_joint_membership(self: Arc<Self>, leader: NodeId) {
        let _exclusive = self.changes.write().await;
        let is_unfinished = is_joint(&self.applied_state.lock().membership);
        if is_unfinished && let Ok(instance) = self.wake().await {
            // This completes the change, or reverts it if it would remove the leader.
            let keep_leader = ChangeMembers::AddVoterIds(BTreeSet::from([leader.0]));
            // After an error, the next applied entry causes another attempt.
            drop(instance.raft.change_membership(keep_leader, false).await);
        }
    }

    /// Moves past `term`, in which openraft permanently rejects proposals after a failed transfer.
    async fn abandon_term(self: &Arc<Self>, term: u64) -> Result<(), GroupError> {
        let current = self.log.vote().map(|vote| (vote.leader_id.term, vote.committed));
        if current != Some((term, true)) {
            return Ok(());
        }
        self.advance_term(term + 1).await
    }
}
